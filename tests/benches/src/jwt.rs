//! Measures logins with a JWT beside HashiCorp Vault, each with three nodes.

use std::{path::Path, sync::Arc};

use keystead_drill::{Builder, Cluster};
use serde_json::json;

use crate::{
    Result,
    access::measure_leader,
    args::Args,
    report::{Goal, Report, median},
    requests::Request,
    vault::start_vault,
};

/// The name of the benchmark.
pub const NAME: &str = "vault/jwt-login";
const CONNECTIONS: usize = 128;
/// Number of measurements of each cluster.
const TURNS: u32 = 3;

/// An RSA key with 2048 bits. Its private key has signed only [`JWT`], and was not kept.
const PUBLIC_KEY: &str = "-----BEGIN PUBLIC KEY-----
MIIBIjANBgkqhkiG9w0BAQEFAAOCAQ8AMIIBCgKCAQEAoe4KSbN68oBn9Khr1wDR
fGJBOjlvvvfPcGE0GKqNmjXR8RE9V8YjcbsJQZtSgm+84KIoMoBEhbqtn9gr1WXa
nZZre8QoBHZoo+coW88jrOD4WpI9qBkTTkIna+7Hl240nF4tHYh+UkiOAmr1+OE6
+VDhuwG9gB/6IEZ/GUUMyHNIDOKJZig2CGlwGeWt3iqzp+TmFP9KRFKCWzLRBv31
8JTYe6ERKhbrGi4ciAq4EoqBFwC+WEJLgB2QRfb/309D8l+SDBpo7IF77/rAErO4
L3j7J3xFhvgMm2JxZjC7UAIm/BD9/pn2svoEiHrUA+98E+Ng2i5+phM+pA7P28lf
XwIDAQAB
-----END PUBLIC KEY-----";
/// A token for the subject `job` and the audience `vault`. It expires in 2096.
const JWT: &str = "eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJqb2IiLCJhdWQiOiJ2YXVsdCIsImlhdCI6MTcwMDAwMDAwMCwiZXhwIjo0M\
    DAwMDAwMDAwfQ.WtKbbtVVz_dM_Vs6GPOeuVfraqoExwI8lAbz9Ig84An7gFbtTcbUW1U09P7_127V-ANDEgi0oyvR\
    UnAtTkifH9xeHFnad56-ywGh6u30T9m9tq3UmPQAGswlh5wCn-WUfe2yH4kx9-m0oWtJ7inrk3dtniuYraFXgcNS9a\
    oqfey2DYQ3lGDM8qImma7tFGmsnZ7KvgjzlLDDLJMYzsHLe2rObAWoeispJN83J_i7jJo70ZQ_2JHtKXvTgWD5qO19\
    JTyikZY_MpLk6CzK9eJw0CmV3CCGDcqjlJDRzvXCDoLDBDqdM7QP9er-9q2e0w0-DwqgYDJHuWtUyP2l6AhIGQ";

/// Measures Keystead and Vault in turns, so that other load affects both.
pub async fn compare(args: &Args, vault: &Path, report: &mut Report) -> Result<()> {
    let clusters =
        [Box::pin(Builder::new(&args.binary, 3).ready()).await?, Box::pin(start_vault(vault)).await?];
    let requests = [logins(&clusters[0]).await?, logins(&clusters[1]).await?];
    let mut rates = [Vec::new(), Vec::new()];
    for at in (0..TURNS).flat_map(|_| 0..2) {
        let seen =
            measure_leader(&clusters[at], requests[at].clone(), CONNECTIONS, true, args.window / TURNS);
        rates[at].push(seen.await?.per_second);
    }
    let [own, vault] = rates.map(median);
    report.result(
        NAME,
        &format!("logins per second: Keystead {own:.0}, Vault {vault:.0}"),
        &json!({ "keystead": own, "vault": vault }),
        &[Goal::at_least("times Vault's rate", 4.0, own / vault)],
    )
}

/// Enables the auth method jwt, and returns a login for each connection. All have the same alias.
async fn logins(cluster: &Cluster) -> Result<Arc<Vec<Request>>> {
    let leader = cluster.at(cluster.leader().await?);
    for (path, body) in [
        ("sys/auth/jwt", json!({ "type": "jwt" })),
        ("auth/jwt/config", json!({ "jwt_validation_pubkeys": PUBLIC_KEY })),
        ("auth/jwt/role/ci", json!({ "role_type": "jwt", "user_claim": "sub", "bound_audiences": "vault" })),
    ] {
        leader.call("POST", path, Some(&body)).await?.ok()?;
    }
    let body = json!({ "role": "ci", "jwt": JWT }).to_string();
    let login = |_| Request::new("PUT", "auth/jwt/login", None, &body, "\"client_token\":");
    Ok(Arc::new((0..CONNECTIONS).map(login).collect()))
}
