//! Sites: their names, a standby site, and the switch to it.

use std::{sync::Arc, time::Duration};

use keystead_chaos::{
    Cluster, Direction, Node, Response,
    linearizability::{Recording, Rng, Workload, check, clients::Clients},
    wait,
};
use serde_json::{Value, json};

use crate::common::{six_nodes, three_nodes};

const TIMEOUT: Duration = Duration::from_secs(60);
const SITES: &str = "sys/storage/raft/sites";
const CONFIGURATION: &str = "sys/storage/raft/sites/configuration";
const SWITCH: &str = "sys/storage/raft/sites/switch";

/// The name of a site, and the indexes of its nodes.
type Site = (&'static str, [usize; 3]);
const A: Site = ("a", [0, 1, 2]);
const B: Site = ("b", [3, 4, 5]);

async fn put(node: &Node, path: &str, body: Value) -> Response {
    node.call("PUT", path, Some(&body)).await.unwrap()
}

/// Repeats a request until it has this status, and its body contains `text`.
async fn wait_for_answer(node: &Node, path: &str, body: Value, status: u16, text: &str) {
    let answered = wait::until(path, TIMEOUT, || async {
        let response = node.call("PUT", path, Some(&body)).await.map_err(|error| error.to_string())?;
        if response.status == status && response.text().contains(text) {
            Ok(())
        } else {
            Err(response.text())
        }
    });
    answered.await.unwrap();
}

async fn wait_for_sites(node: &Node, fits: impl Fn(&Value) -> bool) {
    let found = wait::until("the state of the sites", TIMEOUT, || async {
        let response = node.call("GET", SITES, None).await.map_err(|error| error.to_string())?;
        if fits(&response.data()) { Ok(()) } else { Err(response.text()) }
    });
    found.await.unwrap();
}

/// Returns one field of all sites.
fn column(data: &Value, field: &str) -> Value {
    data["sites"].as_array().into_iter().flatten().map(|site| site[field].clone()).collect()
}

async fn wait_until_ready(node: &Node, active: Site) {
    let voters = if active == A { json!([3, 0]) } else { json!([0, 3]) };
    let is_ready =
        |data: &Value| column(data, "healthy") == json!([3, 3]) && data["switch_obstacles"] == json!([]);
    wait_for_sites(node, |data| {
        data["active"] == active.0 && column(data, "voters") == voters && is_ready(data)
    })
    .await;
}

async fn wait_for_metric(cluster: &Cluster, name: &str, fits: fn(f64) -> bool) {
    let found = wait::until(name, TIMEOUT, || async {
        let leader = cluster.at(cluster.leader().await.unwrap());
        let text = leader.call("GET", "sys/metrics?format=prometheus", None).await.unwrap().text();
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.rsplit(' ').next()?.parse().ok());
        if value.is_some_and(fits) { Ok(()) } else { Err(format!("{value:?}")) }
    });
    found.await.unwrap();
}

/// Starts the active site `a` and the standby site `b`. The roles are set before the other nodes join.
async fn two_sites() -> Cluster {
    let builder = six_nodes().with_net().configure(|at, config| {
        config.storage_lines.push(format!("site = {:?}", if at < 3 { A.0 } else { B.0 }));
    });
    let mut cluster = Box::pin(builder.start()).await.unwrap();
    cluster.init(0).await.unwrap();
    cluster.unseal(cluster.at(0)).await.unwrap();
    wait_for_answer(cluster.at(0), CONFIGURATION, json!({ "active": "a", "standby": "b" }), 204, "").await;
    cluster.unseal_all().await.unwrap();
    wait_until_ready(cluster.at(0), A).await;
    cluster.mount_kv().await.unwrap();
    cluster
}

#[tokio::test]
async fn three_sites_survive_the_loss_of_each() {
    let builder =
        three_nodes().configure(|at, config| config.storage_lines.push(format!("site = \"s{at}\"")));
    let cluster = Box::pin(builder.ready()).await.unwrap();
    let node = cluster.at(0);
    wait_for_sites(node, |data| column(data, "survives_loss") == json!([true, true, true])).await;
    let peers = cluster.cli(0).run(&["operator", "raft", "list-peers"]).await.unwrap().stdout;
    assert!(peers.lines().any(|line| line.starts_with("n3") && line.ends_with("s2")), "{peers}");
    assert!(peers.contains("Cluster Survives Its Loss"), "{peers}");
    for (path, body, why) in [
        (CONFIGURATION, json!({ "active": "s0" }), "both active and standby must name a site"),
        (CONFIGURATION, json!({ "active": "s0", "standby": "s0" }), "must differ"),
        (CONFIGURATION, json!({ "active": "s0", "standby": "s 1" }), "1 to 63 letters"),
        (CONFIGURATION, json!({ "active": "s0", "standby": "s1" }), "the voter n3 is in neither site"),
        (SWITCH, json!({ "site": "s1" }), "the cluster has no standby site"),
    ] {
        wait_for_answer(node, path, body, 400, why).await;
    }

    let policy = r#"path "sys/storage/raft/*" { capabilities = ["read", "update", "delete"] }"#;
    put(node, "sys/policies/acl/raft", json!({ "policy": policy })).await.ok().unwrap();
    let created = put(node, "auth/token/create", json!({ "policies": ["raft"] })).await.json();
    let client = node.client().with_token(created["auth"]["client_token"].as_str().unwrap());
    for (method, path, status) in [
        ("GET", SITES, 200),
        ("PUT", SWITCH, 403),
        ("PUT", CONFIGURATION, 403),
        ("DELETE", CONFIGURATION, 403),
    ] {
        assert_eq!(client.call(method, path, None).await.unwrap().status, status, "{method} {path}");
    }

    // A node moves to another site. Then the site with the leader becomes the standby site.
    cluster.at(2).kill();
    cluster.at(2).configure(|config| {
        config.storage_lines.iter_mut().for_each(|line| *line = line.replace("\"s2\"", "\"s1\""));
    });
    cluster.start_and_unseal(2).await.unwrap();
    wait_for_sites(node, |data| column(data, "survives_loss") == json!([true, false])).await;
    wait_for_metric(&cluster, "keystead_site_survives_loss{site=\"s1\"", |value| value == 0.0).await;
    wait_for_answer(node, CONFIGURATION, json!({ "active": "s1", "standby": "s0" }), 204, "").await;
    cluster.leader_among(&[1, 2], TIMEOUT).await.unwrap();
    let mistyped = ["operator", "raft", "site", "configure", "-active=s1", "-standby=so"];
    let warned = wait::until("both warnings", TIMEOUT, || async {
        let text = cluster.cli(0).run(&mistyped).await.unwrap().stderr;
        if text.contains("has only n2 and n3") && text.contains("no member has site") {
            Ok(())
        } else {
            Err(text)
        }
    });
    warned.await.unwrap();
    node.call("DELETE", CONFIGURATION, None).await.unwrap().ok().unwrap();
    wait_for_sites(node, |data| data["standby"] == "" && column(data, "voters") == json!([0, 2])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_site_takes_over_only_when_all_of_it_is_ready() {
    let cluster = two_sites().await;
    let node = cluster.at(0);
    let refused = async |path, body, why| wait_for_answer(node, path, body, 400, why).await;
    refused("sys/storage/raft/promote", json!({ "server_id": "n4" }), "n4 is not in the active site").await;
    refused(CONFIGURATION, json!({ "active": "b", "standby": "a" }), "has no voter").await;
    refused(SWITCH, json!({ "site": "c" }), "only the standby site can take over").await;
    put(node, "sys/mounts/transit", json!({ "type": "transit" })).await.ok().unwrap();
    put(node, "transit/keys/k", json!({})).await.ok().unwrap();
    wait_for_answer(node, "transit/keys/k/rotate", json!({}), 200, "\"warnings\":null").await;

    B.1.into_iter().for_each(|at| cluster.net().isolate(at));
    node.put("during", &json!({ "n": 1 })).await.unwrap();
    let rotated = put(node, "transit/keys/k/rotate", json!({})).await.ok().unwrap().text();
    assert!(rotated.contains("The standby site b has not confirmed this key"), "{rotated}");
    for metric in ["lag_entries", "lag_seconds", "unavailable"] {
        wait_for_metric(&cluster, &format!("keystead_standby_site_{metric}"), |value| value >= 1.0).await;
    }
    cluster.net().heal();

    cluster.at(5).kill();
    cluster.at(5).start().await.unwrap();
    refused(SWITCH, json!({ "site": "b" }), "n6 is sealed").await;
    cluster.net().block(3, 4, Direction::Requests);
    cluster.unseal(cluster.at(5)).await.unwrap();
    refused(SWITCH, json!({ "site": "b" }), "n4 does not reach the cluster port of n5").await;
    cluster.net().heal();
    assert_eq!(cluster.at(4).get("during").await.unwrap(), Some(json!({ "n": 1 })));

    for site in [B, B, A] {
        let switched = wait::until("the switch", TIMEOUT, || async {
            let output = cluster.cli(0).run(&["operator", "raft", "site", "switch", site.0]).await.unwrap();
            if output.code == 0 { Ok(()) } else { Err(output.stderr) }
        });
        switched.await.unwrap();
        // The leader answers this. Another node may show the former votes for a moment.
        let data = node.call("GET", SITES, None).await.unwrap().data();
        assert_eq!(column(&data, "voters"), if site == A { json!([3, 0]) } else { json!([0, 3]) });
        cluster.leader_among(&site.1, TIMEOUT).await.unwrap();
    }

    cluster.kill_together(&B.1).unwrap();
    let begun =
        put(node, "sys/rekey/init", json!({ "secret_shares": 1, "secret_threshold": 1 })).await.json();
    let mut answer = String::new();
    for share in cluster.shares() {
        answer = put(node, "sys/rekey/update", json!({ "key": share, "nonce": begun["nonce"] })).await.text();
    }
    assert!(answer.contains("only the previous keys work"), "{answer}");
}

/// Switches to the site `to`, and kills the leader `delay_ms` after it has logged `event`.
async fn switch_with_kill(cluster: &Cluster, to: Site, event: &str, delay_ms: u64) {
    let counts = || cluster.nodes().iter().map(|node| node.log().matches(event).count());
    let before: Vec<usize> = counts().collect();
    let logged = async {
        loop {
            match counts().zip(&before).position(|(now, before)| now > *before) {
                Some(leader) => break leader,
                None => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    // Each step then takes long enough for a kill.
    cluster.net().delay(&to.1, Duration::from_millis(100));
    let switch = |at| wait_for_answer(cluster.at(at), SWITCH, json!({ "site": to.0 }), 204, "");
    let leader = tokio::select! {
        leader = logged => leader,
        // After an election in the middle of a step, no node logs its end.
        () = switch(to.1[0]) => cluster.leader().await.unwrap(),
    };
    tokio::time::sleep(Duration::from_millis(delay_ms)).await;
    cluster.at(leader).kill();
    if to.1.contains(&leader) {
        // A switch that has not moved votes yet needs all nodes of the site.
        cluster.start_and_unseal(leader).await.unwrap();
    }
    switch(to.1[0]).await;
    cluster.net().heal();
    if !to.1.contains(&leader) {
        cluster.start_and_unseal(leader).await.unwrap();
    }
    wait_until_ready(cluster.at(0), to).await;
}

/// Switches back and forth under load, once for each kill.
async fn assert_linearizable(kills: impl IntoIterator<Item = (&'static str, u64)>) {
    let cluster = two_sites().await;
    let (recording, workload) = (Arc::new(Recording::default()), Workload::default());
    let nodes = cluster.nodes().iter().map(Node::client).collect();
    let clients = Arc::new(Clients::new(workload.clone(), "sites", nodes, recording.clone()));
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..workload.clients {
        let clients = clients.clone();
        tasks.spawn(async move { clients.run(number, Rng::new(number as u64)).await });
    }
    for ((event, delay_ms), to) in kills.into_iter().zip([B, A].into_iter().cycle()) {
        switch_with_kill(&cluster, to, event, delay_ms).await;
    }
    clients.stop();
    tasks.join_all().await;
    clients.read_all(Rng::new(0)).await.unwrap();
    let checked = check(&recording.operations()).unwrap_or_else(|violation| panic!("{violation}"));
    assert!(checked.answered >= 50, "{checked}: too few to prove anything");
}

const BEGINS: &str = "a switch of sites begins";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "tests/run --all: six nodes under load"]
async fn switch_is_linearizable_when_the_leader_dies() {
    assert_linearizable([(BEGINS, 20), (BEGINS, 220), ("voters are", 0), ("a switch of sites has ended", 0)])
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "tests/run --long: a kill at every 40 ms of a switch"]
async fn switch_is_linearizable_at_scale() {
    assert_linearizable((0..20).map(|step| (BEGINS, step * 40))).await;
}
