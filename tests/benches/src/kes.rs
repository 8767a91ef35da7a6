//! Measures data keys over the KES API beside those of the transit engine, on the same leader.

use std::sync::Arc;

use keystead_drill::{Builder, ports};
use keystead_tls::{ClientTls, kes::ApiKey};
use serde_json::json;

use crate::{
    Result,
    args::Args,
    load::{self, Plan, Target, Until},
    rates::client_tls,
    report::{Goal, Report, median},
    requests::Request,
};

const NAME: &str = "kes/datakey";
const CONNECTIONS: usize = 64;
/// Number of measurements of each API.
const TURNS: u32 = 3;

/// Measures both APIs in turns, so that other load affects both.
pub async fn all(args: &Args, report: &mut Report) -> Result<()> {
    if !args.wants_long(NAME) {
        return Ok(());
    }
    let addresses = [ports::free()?, ports::free()?, ports::free()?];
    let builder = Builder::new(&args.binary, 3).configure(move |at, config| {
        let Some(files) = &config.tls else { return };
        config.lines.push(format!(
            "listener \"kes\" {{\n address = \"{}\"\n tls_cert_file = {:?}\n tls_key_file = {:?}\n}}",
            addresses[at], files.cert, files.key
        ));
    });
    let cluster = Box::pin(builder.ready()).await?;
    let (leader, api_key) = (cluster.leader().await?, ApiKey::generate());
    for (path, body) in [
        ("sys/mounts/transit", json!({ "type": "transit" })),
        ("transit/keys/bench", json!({})),
        ("transit/kes/policies/bench", json!({ "allow": "/v1/key/generate/*" })),
        (&format!("transit/kes/identities/{}", api_key.identity()), json!({ "policy": "bench" })),
    ] {
        cluster.at(leader).call("POST", path, Some(&body)).await?.ok()?;
    }
    let (cert, key) = api_key.certificate()?;
    let kes_tls = ClientTls {
        ca_file: Some(cluster.pki().ca_file()),
        client_cert_pem: Some(cert),
        client_key_pem: Some(key),
        ..ClientTls::default()
    };
    let token = Some(cluster.keys().root_token.as_str());
    let transit_api = cluster.at(leader).api();
    let apis = [
        (addresses[leader], kes_tls.build()?, "key/generate/bench", None, "context"),
        (transit_api, client_tls(&cluster), "transit/datakey/plaintext/bench", token, "associated_data"),
    ];
    let mut rates = [Vec::new(), Vec::new()];
    for _ in 0..TURNS {
        for ((address, tls, path, token, field), rates) in apis.iter().zip(&mut rates) {
            let body = json!({ *field: "e30=" }).to_string();
            let requests = (0..CONNECTIONS).map(|_| Request::new("POST", path, *token, &body, "plaintext"));
            let (requests, until) = (Arc::new(requests.collect()), Until::Elapsed(args.window / TURNS));
            let target = Target { address: *address, tls: Arc::clone(tls), pids: Vec::new() };
            let plan = Plan { requests, connections: CONNECTIONS, until, settle: false };
            rates.push(load::run(target, plan).await?.per_second);
        }
    }
    let [kes, transit] = rates.map(median);
    report.result(
        NAME,
        &format!("data keys per second: KES API {kes:.0}, transit {transit:.0}"),
        &json!({ "kes": kes, "transit": transit }),
        // Two measurements of the same thing differ by up to a tenth.
        &[Goal::at_least("times the rate of transit", 0.9, kes / transit)],
    )
}
