//! Measures the effect of very many entities, and of a token in many groups, on three nodes.

use std::sync::Arc;

use keystead_drill::{Builder, Cluster};
use serde_json::json;

use crate::{
    Result,
    args::Args,
    load::{self, Plan, Target, Until},
    rates::client_tls,
    report::{Goal, Report, median},
    requests::Request,
    transit::{failover_s, post, send},
    usage,
};

const NAME: &str = "identity/entities";
/// Default number of entities.
const MANY_ENTITIES: usize = 100_000;
const GROUPS: usize = 50;
const CONNECTIONS: usize = 64;
/// Number of measurements with each token.
const TURNS: u32 = 5;

/// Runs the benchmark, if it is selected.
pub async fn all(args: &Args, report: &mut Report) -> Result<()> {
    if !args.wants_long(NAME) {
        return Ok(());
    }
    let count = args.secrets.unwrap_or(MANY_ENTITIES);
    let cluster = Box::pin(Builder::new(&args.binary, 3).ready()).await?;
    let leader = cluster.leader().await?;
    let paths = (0..count).map(|n| format!("identity/entity/name/user-{n}"));
    let created =
        send(&cluster, leader, paths, &json!({ "metadata": { "team": "blue" } }), "user-", Until::Done)
            .await?;

    let tokens = tokens_without_and_with_groups(&cluster).await?;
    let mut rates = [Vec::new(), Vec::new()];
    for _ in 0..TURNS {
        for (token, rates) in tokens.iter().zip(&mut rates) {
            // Each connection needs a request of its own.
            let requests = (0..CONNECTIONS)
                .map(|_| Request::new("GET", "secret/data/a", Some(token), "", "of the test"));
            let requests = Arc::new(requests.collect());
            let target =
                Target { address: cluster.at(leader).api(), tls: client_tls(&cluster), pids: Vec::new() };
            let plan = Plan {
                requests,
                connections: CONNECTIONS,
                until: Until::Elapsed(args.window / TURNS),
                settle: false,
            };
            rates.push(load::run(target, plan).await?.per_second);
        }
    }
    let mut resident_kib = 0;
    for node in cluster.nodes() {
        resident_kib = resident_kib.max(usage::of_process(node.pid())?.resident_kib);
    }
    let ([plain, grouped], resident_mib) = (rates.map(median), resident_kib as f64 / 1024.0);
    let failover_s = failover_s(&cluster).await?;
    report.result(
        NAME,
        &format!(
            "{count} entities: {created:.0} created per second; reads per second: {grouped:.0} with a token in {GROUPS} \
             groups, {plain:.0} without an entity; {resident_mib:.0} MiB resident; kill -9 of the leader to the next \
             write {failover_s:.2} s"
        ),
        &json!({ "entities": count, "created_per_second": created, "reads_in_groups": grouped, "reads": plain,
            "resident_mib": resident_mib, "failover_s": failover_s }),
        &[
            Goal::at_least("reads in groups, as a part of those without", 0.9, grouped / plain),
            Goal::at_most("resident memory of a node, MiB", 256.0, resident_mib),
            Goal::at_most("kill -9 of the leader to the next write, s", 1.0, failover_s),
        ],
    )
}

/// Returns two tokens that may read `secret/a`: by a policy of the token, and by policies of groups.
async fn tokens_without_and_with_groups(cluster: &Cluster) -> Result<[String; 2]> {
    let node = cluster.at(0);
    post(cluster, "secret/data/a", json!({ "data": { "password": "of the test" } })).await?;
    post(cluster, "sys/auth/userpass", json!({ "type": "userpass" })).await?;
    post(cluster, "auth/userpass/users/ana", json!({ "password": "p" })).await?;
    let login =
        node.call("POST", "auth/userpass/login/ana", Some(&json!({ "password": "p" }))).await?.ok()?.json();
    for n in 0..GROUPS {
        let policy = format!(
            r#"path "secret/data/a" {{ capabilities = ["read"] }} path "team-{n}/*" {{ capabilities = ["read"] }}"#
        );
        post(cluster, &format!("sys/policies/acl/team-{n}"), json!({ "policy": policy })).await?;
        let group =
            json!({ "policies": [format!("team-{n}")], "member_entity_ids": [login["auth"]["entity_id"]] });
        post(cluster, &format!("identity/group/name/team-{n}"), group).await?;
    }
    let plain =
        node.call("POST", "auth/token/create", Some(&json!({ "policies": ["team-0"] }))).await?.ok()?.json();
    Ok([plain, login].map(|answer| answer["auth"]["client_token"].as_str().unwrap_or_default().to_owned()))
}
