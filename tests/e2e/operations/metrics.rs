//! Metrics: Vault's names and formats, and servers that receive them.

use std::{
    net::{TcpListener, UdpSocket},
    time::{Duration, Instant},
};

use keystead_chaos::{Cluster, wait};
use serde_json::{Value, json};

use crate::common::{one_node, time_limit};

const TIMEOUT: Duration = Duration::from_secs(15);

async fn started_with(telemetry: String) -> Cluster {
    let configured =
        one_node().configure(move |_, config| config.lines.push(format!("telemetry {{\n{telemetry}\n}}")));
    Box::pin(configured.ready()).await.unwrap()
}

/// The sum of a metric over all labels; `None` if there is no such metric.
fn total(metrics: &str, name: &str) -> Option<f64> {
    let values = metrics.lines().filter(|line| line.split([' ', '{']).next() == Some(name));
    values.map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).reduce(|a, b| Some(a? + b?)).flatten()
}

/// It counts no pages of the executable, whose size depends on the build.
#[tokio::test]
async fn empty_node_needs_little_memory() {
    // Huge pages would make the result depend on the machine.
    let builder = one_node().configure(|_, config| {
        config.environment.push(("_RJEM_MALLOC_CONF".to_owned(), "thp:never".to_owned()));
    });
    let cluster = Box::pin(builder.ready()).await.unwrap();
    let small = wait::until("less than 52 MiB", TIMEOUT, || async {
        let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.at(0).pid())).unwrap();
        let mut words = status.split_whitespace().skip_while(|word| *word != "RssAnon:");
        let kib: u64 = words.nth(1).unwrap().parse().unwrap();
        if kib < 52 << 10 { Ok(()) } else { Err(format!("{kib} KiB")) }
    });
    small.await.unwrap();
}

#[tokio::test]
async fn metrics_have_the_names_of_vault() {
    let cluster = started_with(String::new()).await;
    let node = cluster.at(0);
    let call = async |method: &str, path: &str, body: Value| {
        node.call(method, path, Some(&body)).await.unwrap().ok().unwrap();
    };
    call("PUT", "sys/audit/file", json!({ "type": "file", "options": { "file_path": "audit.log" } })).await;
    call("PUT", "sys/auth/userpass", json!({ "type": "userpass" })).await;
    call("PUT", "auth/userpass/users/ana", json!({ "password": "x" })).await;
    call("PUT", "auth/userpass/login/ana", json!({ "password": "x" })).await;
    call("PUT", "secret/data/a", json!({ "data": { "b": "c" } })).await;
    node.call("GET", "secret/data/a", None).await.unwrap().ok().unwrap();
    node.call("LIST", "secret/metadata", None).await.unwrap().ok().unwrap();
    node.call("DELETE", "secret/metadata/a", None).await.unwrap().ok().unwrap();
    let positive = [
        "kms_http_request_duration_seconds_bucket",
        "kms_http_requests_total",
        "process_cpu_seconds_total",
        "process_open_fds",
        "process_resident_memory_bytes",
        "vault_audit_log_request_count",
        "vault_autopilot_healthy",
        "vault_barrier_delete_count",
        "vault_barrier_get_count",
        "vault_barrier_list_count",
        "vault_barrier_put_count",
        "vault_core_active",
        "vault_core_handle_login_request_count",
        "vault_core_handle_request_count",
        "vault_core_mount_table_num_entries",
        "vault_core_post_unseal_count",
        "vault_core_response_status_code",
        "vault_core_unsealed",
        "vault_expire_num_leases",
        "vault_raft_apply",
        "vault_raft_commitTime_count",
        "vault_raft_peers",
        "vault_raft_state_leader",
        "vault_raft_storage_stats_applied_index",
        "vault_route_delete_secret__count",
        "vault_route_read_secret__count",
        "vault_route_update_auth_userpass__count",
        "vault_runtime_alloc_bytes",
        "vault_runtime_num_goroutines",
        "vault_runtime_sys_bytes",
        "vault_token_count",
        "vault_token_creation",
    ];
    let zero = [
        "vault_audit_log_request_failure",
        "vault_autopilot_failure_tolerance",
        "vault_core_in_flight_requests",
        "vault_core_leadership_lost_count",
        "vault_core_leadership_setup_failed_count",
        "vault_core_performance_standby",
        "vault_core_step_down_count",
        "vault_expire_num_irrevocable_leases",
    ];
    wait::until("all metrics", time_limit(TIMEOUT), || async {
        let answer = node.call("GET", "sys/metrics?format=prometheus", None).await;
        let text = answer.map_err(|error| error.to_string())?.text();
        let mut missing: Vec<_> = positive.iter().filter(|name| total(&text, name) <= Some(0.0)).collect();
        missing.extend(zero.iter().filter(|name| total(&text, name).is_none()));
        if missing.is_empty() { Ok(()) } else { Err(format!("missing: {missing:?}")) }
    })
    .await
    .unwrap();

    let text = node.call("GET", "sys/metrics?format=prometheus", None).await.unwrap().text();
    let label = format!("{{cluster={}", node.seal_status().await.unwrap()["cluster_name"]);
    for (name, rest) in [("core_unsealed", "} 1"), ("core_active", "} 1"), ("token_creation", ",token_type=")]
    {
        assert!(text.contains(&format!("\nvault_{name}{label}{rest}")), "{name}: {text}");
    }

    let document = node.call("GET", "sys/metrics", None).await.unwrap().json();
    let names = |kind: &str| -> Vec<String> {
        let metrics = document[kind].as_array().unwrap().iter();
        metrics.map(|metric| metric["Name"].as_str().unwrap().to_owned()).collect()
    };
    assert!(names("Gauges").iter().any(|name| name.ends_with(".core.unsealed")), "{document}");
    assert!(names("Samples").contains(&"vault.core.handle_request".to_owned()), "{document}");
    assert!(names("Counters").contains(&"vault.core.response_status_code".to_owned()), "{document}");
    assert_eq!(node.call("GET", "sys/metrics?format=xml", None).await.unwrap().status, 400);
}

#[tokio::test]
async fn statsd_receives_metrics_while_other_servers_are_dead() {
    let statsd = UdpSocket::bind("127.0.0.1:0").unwrap();
    statsd.set_nonblocking(true).unwrap();
    // Accepts connections and never reads.
    let statsite = TcpListener::bind("127.0.0.1:0").unwrap();
    let cluster = started_with(format!(
        "statsd_address = \"{}\"\nstatsite_address = \"{}\"\ndogstatsd_addr = \"127.0.0.1:1\"\n\
         disable_hostname = true\nmetrics_prefix = \"kms\"\nprometheus_retention_time = 0",
        statsd.local_addr().unwrap(),
        statsite.local_addr().unwrap(),
    ))
    .await;
    let mut received = String::new();
    wait::until_now("metrics of an unsealed node", time_limit(TIMEOUT), || {
        let mut datagram = [0; 2_000];
        while let Ok(length) = statsd.recv(&mut datagram) {
            received.push_str(std::str::from_utf8(&datagram[..length]).unwrap());
            received.push('\n');
        }
        let found =
            received.contains("kms.core.unsealed:1|g\n") && received.contains("kms.core.handle_request:");
        if found { Ok(()) } else { Err(received.clone()) }
    })
    .await
    .unwrap();
    assert!(received.lines().all(|line| line.starts_with("kms.")), "{received}");

    let started = Instant::now();
    for n in 0..20 {
        cluster.at(0).put("a", &json!({ "n": n })).await.unwrap();
    }
    assert!(started.elapsed() < time_limit(Duration::from_secs(5)), "{:?}", started.elapsed());
    let disabled = cluster.at(0).call("GET", "sys/metrics?format=prometheus", None).await.unwrap();
    assert_eq!(disabled.status, 400);
    assert!(disabled.text().contains("prometheus is not enabled"), "{}", disabled.text());
}
