//! Tokens, leases and quotas while the leader is killed or clocks are wrong.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use crate::common::{ready_cluster, three_nodes, time_limit};
use keystead_chaos::{Client, Clock, Cluster, Faults, wait};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Client of the node at `at` that sends `token`.
fn client_with_token(cluster: &Cluster, at: usize, token: &str) -> Client {
    cluster.at(at).client().with_token(token)
}

async fn status(client: &Client, method: &str, path: &str, body: Value) -> u16 {
    let body = (!body.is_null()).then_some(body);
    client.call(method, path, body.as_ref()).await.unwrap().status
}

/// Last acknowledged state of a token.
enum Fate {
    Alive(String),
    Revoked(String),
}

/// Results that one worker observed.
#[derive(Default)]
struct Work {
    fates: Vec<Fate>,
    logins: u64,
    /// Number of logins without a definite result.
    unknown: u64,
}

impl Work {
    /// Logs in and returns the token if the login was acknowledged.
    async fn log_in(&mut self, client: &Client, login: &Value) -> Option<String> {
        let Ok(answer) = client.call("PUT", "auth/approle/login", Some(login)).await else {
            self.unknown += 1;
            return None;
        };
        self.unknown += u64::from(answer.status == 409);
        if answer.status != 200 {
            return None;
        }
        self.logins += 1;
        Some(answer.json()["auth"]["client_token"].as_str().unwrap().to_owned())
    }

    /// Repeats login, renewal, revocation and a second login until `ends` is set.
    ///
    /// `rounds` counts the rounds in which the revocation and the second login were acknowledged.
    async fn run(client: Client, login: Value, ends: Arc<AtomicBool>, rounds: Arc<AtomicUsize>) -> Self {
        let mut work = Self::default();
        while !ends.load(Ordering::Acquire) {
            let Some(token) = work.log_in(&client, &login).await else { continue };
            let own = client.clone().with_token(&token);
            drop(own.call("PUT", "auth/token/renew-self", Some(&json!({}))).await);
            let revoked = own.call("PUT", "auth/token/revoke-self", Some(&json!({}))).await;
            // Without an acknowledgement the token may be alive or revoked, so the test cannot
            // check it.
            let is_revoked = revoked.is_ok_and(|answer| answer.status == 204);
            if is_revoked {
                work.fates.push(Fate::Revoked(token));
            }
            let alive = work.log_in(&client, &login).await;
            rounds.fetch_add(usize::from(is_revoked && alive.is_some()), Ordering::Relaxed);
            work.fates.extend(alive.map(Fate::Alive));
        }
        work
    }
}

#[tokio::test]
async fn tokens_are_created_and_revoked_atomically() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let root = cluster.at(leader).client();
    for (path, body) in [
        ("sys/auth/approle", json!({ "type": "approle" })),
        ("auth/approle/role/app", json!({ "token_ttl": "1h", "secret_id_num_uses": 0 })),
    ] {
        assert_eq!(status(&root, "PUT", path, body).await, 204);
    }
    let role =
        root.call("GET", "auth/approle/role/app/role-id", None).await.unwrap().data()["role_id"].clone();
    let secret =
        root.call("PUT", "auth/approle/role/app/secret-id", None).await.unwrap().data()["secret_id"].clone();
    // The number of uses left on this secret ID is compared with the number of logins.
    let counted =
        root.call("PUT", "auth/approle/role/app/secret-id", Some(&json!({ "num_uses": 500 }))).await;
    let counted = counted.unwrap().data()["secret_id"].clone();

    let ends = Arc::new(AtomicBool::new(false));
    let rounds = Arc::new(AtomicUsize::new(0));
    let mut working = tokio::task::JoinSet::new();
    for worker in 0..4 {
        let client = cluster.at(cluster.others(leader)[worker % 2]).client().without_token();
        let client = client.with_timeout(TIMEOUT);
        let secret = if worker == 0 { counted.clone() } else { secret.clone() };
        let login = json!({ "role_id": role, "secret_id": secret });
        let (ends, rounds) = (Arc::clone(&ends), Arc::clone(&rounds));
        working.spawn(async move { (worker, Work::run(client, login, ends, rounds).await) });
    }
    for _ in 0..2 {
        let leader = cluster.leader().await.unwrap();
        let done = || rounds.load(Ordering::Relaxed);
        wait::for_count("20 rounds under this leader", done() + 20, Duration::from_secs(60), done)
            .await
            .unwrap();
        cluster.kill_together(&[leader]).unwrap();
        cluster.start_and_unseal(leader).await.unwrap();
    }
    ends.store(true, Ordering::Release);
    let mut tokens = (Vec::new(), Vec::new());
    let mut counted_logins = (0, 0);
    while let Some(done) = working.join_next().await {
        let (worker, work) = done.unwrap();
        if worker == 0 {
            counted_logins = (work.logins, work.unknown);
        }
        for fate in work.fates {
            match fate {
                Fate::Alive(token) => tokens.0.push(token),
                Fate::Revoked(token) => tokens.1.push(token),
            }
        }
    }
    assert!(tokens.0.len() > 20 && tokens.1.len() > 20, "{} {}", tokens.0.len(), tokens.1.len());
    wait::until("the cluster to serve", time_limit(TIMEOUT), || {
        cluster.wait_writable(0, time_limit(TIMEOUT))
    })
    .await
    .unwrap();
    for at in 0..3 {
        for token in &tokens.0 {
            let client = client_with_token(&cluster, at, token);
            assert_eq!(status(&client, "GET", "auth/token/lookup-self", Value::Null).await, 200, "node {at}");
        }
        for token in &tokens.1 {
            let client = client_with_token(&cluster, at, token);
            assert_eq!(status(&client, "GET", "auth/token/lookup-self", Value::Null).await, 403, "node {at}");
        }
    }
    // Every acknowledged login used the secret ID once. Logins with an unknown result may have used
    // it.
    let client = cluster.at(0).client();
    let body = json!({ "secret_id": counted });
    let left = client.call("PUT", "auth/approle/role/app/secret-id/lookup", Some(&body));
    let left = left.await.unwrap().data()["secret_id_num_uses"].as_u64().unwrap();
    let (logins, unknown) = counted_logins;
    let used = 500 - left;
    assert!(
        (logins..=logins + unknown).contains(&used),
        "{used} uses, {logins} logins and {unknown} unknown"
    );
    assert_tokens_match_leases(&client).await;
}

/// Checks that every login token has an accessor and a lease.
/// Neither may exist without a token.
async fn assert_tokens_match_leases(client: &Client) {
    let listed = async |path: &str| -> BTreeSet<String> {
        let answer = client.call("LIST", path, None).await.unwrap().data();
        answer["keys"].as_array().unwrap().iter().map(|key| key.as_str().unwrap().to_owned()).collect()
    };
    let leases = listed("sys/leases/lookup/auth/approle/login").await;
    let accessors = listed("auth/token/accessors").await;
    assert_eq!(accessors.len(), leases.len() + 1, "one per login and one of the root token");
    for lease in &leases {
        let body = json!({ "lease_id": format!("auth/approle/login/{lease}") });
        assert_eq!(status(client, "PUT", "sys/leases/lookup", body).await, 200, "{lease}");
    }
    for accessor in &accessors {
        let body = json!({ "accessor": accessor });
        assert_eq!(status(client, "PUT", "auth/token/lookup-accessor", body).await, 200, "{accessor}");
    }
}

#[tokio::test]
async fn quotas_and_allow_lists_apply_on_every_node() {
    let cluster = ready_cluster().await;
    let root = cluster.at(0).client();
    let quota = json!({ "path": "auth/token", "max_leases": 5 });
    assert_eq!(status(&root, "PUT", "sys/quotas/lease-count/tokens", quota).await, 204);
    let token = json!({ "ttl": "1h", "policies": "default" });
    let mut making = tokio::task::JoinSet::new();
    for at in (0..3).cycle().take(12) {
        let (client, token) = (cluster.at(at).client(), token.clone());
        making.spawn(async move { status(&client, "PUT", "auth/token/create", token).await });
    }
    let mut made = 0;
    for status in making.join_all().await {
        assert!(matches!(status, 200 | 429), "{status}");
        made += usize::from(status == 200);
    }
    // Concurrent requests may have refused each other, so fewer than five tokens may exist here.
    while status(&root, "PUT", "auth/token/create", token.clone()).await == 200 {
        made += 1;
    }
    assert_eq!(made, 5);

    let quota = json!({ "path": "secret/", "rate": 2, "interval": "1h" });
    assert_eq!(status(&root, "PUT", "sys/quotas/rate-limit/kv", quota).await, 204);
    let get = async |at: usize| cluster.at(at).client().call("GET", "secret/data/none", None).await.unwrap();
    for at in 0..3 {
        wait::until("the quota to arrive", TIMEOUT, async || match get(at).await.status {
            429 => Ok(()),
            status => Err(status),
        })
        .await
        .unwrap();
        assert_eq!(get(at).await.headers["retry-after"], "3600", "node {at}");
    }

    let list = json!({ "client_authorized_addrs": "10.0.0.0/8" });
    assert_eq!(
        status(&root, "PUT", "sys/config/allow-list", list.clone()).await,
        400,
        "the list would lock out this client"
    );
    let mut forced = list;
    forced["force"] = true.into();
    // The response is 200 with a warning because the cluster members are not on the list either.
    assert_eq!(status(&root, "PUT", "sys/config/allow-list", forced).await, 200);
    for at in 0..3 {
        wait::until("the list to arrive", TIMEOUT, async || {
            match status(&cluster.at(at).client().without_token(), "GET", "sys/health", Value::Null).await {
                403 => Ok(()),
                status => Err(status),
            }
        })
        .await
        .unwrap();
    }
}

#[tokio::test]
async fn clock_steps_do_not_change_when_tokens_expire() {
    const LOOKUP: &str = "auth/token/lookup-self";
    const HOUR_MS: i64 = 3_600_000;
    let cluster = Box::pin(three_nodes().configure(Faults::preload).ready()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let made = async |ttl: &str| {
        let body = json!({ "ttl": ttl, "policies": ["default"] });
        let made = cluster.at(leader).call("POST", "auth/token/create", Some(&body)).await.unwrap();
        made.ok().unwrap().json()["auth"]["client_token"].as_str().unwrap().to_owned()
    };
    let (long, short) = (made("30m").await, made("5s").await);
    for (node, hours) in cluster.nodes().iter().zip([1, -1, 2]) {
        Faults::of(node).unwrap().set_ahead(Clock::Realtime, hours * HOUR_MS).unwrap();
    }
    for at in 0..3 {
        assert_eq!(
            status(&client_with_token(&cluster, at, &long), "GET", LOOKUP, Value::Null).await,
            200,
            "on {at}"
        );
    }
    // A new leader continues from the replicated cluster time, not from its own clock.
    cluster.at(leader).kill();
    for at in cluster.others(leader) {
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
        assert_eq!(
            status(&client_with_token(&cluster, at, &long), "GET", LOOKUP, Value::Null).await,
            200,
            "on {at}"
        );
        wait::until("the short-lived token to expire", TIMEOUT, || async {
            match status(&client_with_token(&cluster, at, &short), "GET", LOOKUP, Value::Null).await {
                403 => Ok(()),
                other => Err(other),
            }
        })
        .await
        .unwrap();
    }
}

#[tokio::test]
async fn one_wrong_clock_expires_no_token_after_a_power_failure() {
    const LOOKUP: &str = "auth/token/lookup-self";
    let cluster = Box::pin(three_nodes().configure(Faults::preload).ready()).await.unwrap();
    let body = json!({ "ttl": "24h", "policies": ["default"] });
    let made = cluster.at(0).call("POST", "auth/token/create", Some(&body)).await.unwrap().ok().unwrap();
    let token = made.json()["auth"]["client_token"].as_str().unwrap().to_owned();
    cluster.kill_together(&[0, 1, 2]).unwrap();
    Faults::of(cluster.at(1)).unwrap().set_ahead(Clock::Realtime, 48 * 3_600_000).unwrap();
    for node in cluster.nodes() {
        node.start().await.unwrap();
    }
    // Only the node with the wrong clock is unsealed, so it becomes the leader.
    cluster.unseal(cluster.at(1)).await.unwrap();
    cluster.wait_writable(1, TIMEOUT).await.unwrap();
    cluster.at(1).put("clock", &json!({ "n": 1 })).await.unwrap();
    cluster.unseal_all().await.unwrap();
    for at in 0..3 {
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
        assert_eq!(
            status(&client_with_token(&cluster, at, &token), "GET", LOOKUP, Value::Null).await,
            200,
            "on {at}"
        );
        wait::until("the wrong clock to be named", TIMEOUT, || async {
            let status = cluster.at(at).seal_status().await.map_err(|error| error.to_string())?.to_string();
            if status.contains("The clock of n2 is 2 days ahead") { Ok(()) } else { Err(status) }
        })
        .await
        .unwrap();
    }
    let metrics = cluster.at(1).call("GET", "sys/metrics?format=prometheus", None).await.unwrap().text();
    let offset = metrics.lines().find_map(|line| line.strip_prefix("keystead_clock_offset_seconds "));
    let offset: f64 = offset.unwrap().parse().unwrap();
    assert!((offset - 48.0 * 3_600.0).abs() < 5.0, "{offset}");
}
