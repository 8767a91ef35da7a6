//! The login with a JWT: signatures, restrictions, and keys that change.

use futures_util::future::join_all;
use keystead_chaos::wait;
use keystead_client::{Config, Error, Login, Request};
use serde_json::{Value, json};

use super::{
    TIMEOUT, assert_accepted, assert_refused, claims, enable, log_in, now, post,
    provider::{Answer, Provider, Signer, encode},
    role, with,
};
use crate::common::{one_node, ready_cluster, test_size};

const WRONG_SIGNATURE: &str = "no known key successfully validated";

#[tokio::test]
async fn every_algorithm_works_with_every_source_of_keys() {
    let names = ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA"];
    let signers = names.map(|name| Signer::new(name, name));
    let all: Vec<&Signer> = signers.iter().collect();
    let (provider, other) = (Provider::start(&all).await, Provider::start(&[]).await);
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = cluster.at(0).client();
    let pairs = json!([{ "jwks_url": other.keys_url() }, { "jwks_url": provider.keys_url() }]);
    for (mount, config) in [
        ("static", json!({ "jwt_validation_pubkeys": signers.iter().map(Signer::pem).collect::<Vec<_>>() })),
        ("jwks", json!({ "jwks_url": provider.keys_url() })),
        ("pairs", json!({ "jwks_pairs": pairs })),
        ("discovery", json!({ "oidc_discovery_url": provider.url })),
    ] {
        enable(&root, mount, config).await;
        for signer in &signers {
            assert_accepted(&log_in(&root, mount, &signer.sign(&claims(json!({})))).await);
        }
    }
    assert_eq!(provider.requests("/keys").len(), 6, "for each mount: one check and one fetch");
    let token = &cluster.keys().root_token;
    assert!(provider.requests("/").iter().all(|request| !request.contains(token)));
}

#[tokio::test]
async fn forged_tokens_are_refused() {
    let (ours, theirs) = (Signer::new("RS256", "key"), Signer::new("RS256", "key"));
    let (ec, attacker) = (Signer::new("ES256", "ec"), Provider::start(&[&theirs]).await);
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = cluster.at(0).client();
    let config =
        json!({ "jwt_validation_pubkeys": [ours.pem(), ec.pem()], "jwt_supported_algs": "RS256,PS256" });
    enable(&root, "jwt", config).await;
    let claims = claims(json!({}));
    let valid = ours.sign(&claims);
    let (signed, _) = valid.rsplit_once('.').unwrap();
    let with_algorithm =
        |name: &str| format!("{}.{}", encode(json!({ "alg": name }).to_string()), encode(claims.to_string()));
    let public_key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, ours.pem().as_bytes());
    let hmac = encode(aws_lc_rs::hmac::sign(&public_key, with_algorithm("HS256").as_bytes()));
    let own_keys = json!({ "jwk": theirs.jwk(), "jku": attacker.keys_url(), "x5u": attacker.keys_url() });
    let admin = encode(with(claims.clone(), json!({ "sub": "admin" })).to_string());
    for (token, message) in [
        (format!("{}.", with_algorithm("none")), "unexpected algorithm"),
        (format!("{}.{hmac}", with_algorithm("HS256")), "unexpected algorithm"),
        (ec.sign(&claims), "unexpected algorithm"),
        (ours.sign_with_header(json!({ "alg": "PS256" }), &claims), WRONG_SIGNATURE),
        (ec.sign_with_header(json!({ "alg": "RS256" }), &claims), WRONG_SIGNATURE),
        (format!("{signed}."), WRONG_SIGNATURE),
        (valid.replace(&encode(claims.to_string()), &admin), WRONG_SIGNATURE),
        (theirs.sign_with_header(own_keys, &claims), WRONG_SIGNATURE),
        (ours.sign_with_header(json!({ "crit": ["b64"] }), &claims), "critical headers"),
        (ours.sign(&json!([])), "error validating token"),
        (signed.to_owned(), "three parts"),
        (format!("{valid}.x"), "three parts"),
    ] {
        assert_refused(&log_in(&root, "jwt", &token).await, message);
    }
    assert_eq!(attacker.requests("/"), [""; 0]);
    let accessors = root.call("LIST", "auth/token/accessors", None).await.unwrap();
    assert_eq!(accessors.data()["keys"].as_array().unwrap().len(), 1, "there is only the root token");
    assert_accepted(&log_in(&root, "jwt", &valid).await);
    assert_accepted(&log_in(&root, "jwt", &format!("{valid}\n")).await);
    assert!(!cluster.at(0).log().contains(valid.rsplit('.').next().unwrap()));
}

/// Fields of a role, claims that pass, claims that do not, and the check that the log names.
fn restrictions() -> Vec<(Value, Value, Value, &'static str)> {
    let (none, now) = (|| json!({}), now());
    let glob = json!({ "bound_claims_type": "glob", "bound_claims": { "repository": ["x", "acme/*"] } });
    let no_audience = json!({ "bound_audiences": [], "bound_subject": "job" });
    let pointer = json!({ "user_claim": "/run/actor", "user_claim_json_pointer": true });
    let issued = |age_s: i64| json!({ "exp": null, "iat": now - age_s });
    let ends = |in_s: i64| json!({ "iat": null, "exp": now + in_s });
    vec![
        (none(), none(), json!({ "iss": "https://ci.example.com/" }), "bound_issuer"),
        (none(), json!({ "aud": ["a", "vault"] }), json!({ "aud": ["a", "b"] }), "bound_audiences"),
        (none(), none(), json!({ "aud": "vault2" }), "bound_audiences"),
        (none(), none(), json!({ "aud": null }), "bound_audiences"),
        (no_audience.clone(), json!({ "aud": null }), none(), "bound_audiences"),
        (no_audience, json!({ "aud": [] }), json!({ "aud": ["vault"] }), "bound_audiences"),
        (json!({ "bound_subject": "job" }), none(), json!({ "sub": "Job" }), "bound_subject"),
        (
            json!({ "bound_claims": { "a": "x*" } }),
            json!({ "a": "x*" }),
            json!({ "a": "xy" }),
            "bound_claims",
        ),
        (json!({ "bound_claims": { "groups": "dev" } }), none(), json!({ "groups": null }), "bound_claims"),
        (
            json!({ "bound_claims": { "a": true } }),
            json!({ "a": true }),
            json!({ "a": "true" }),
            "bound_claims",
        ),
        (
            json!({ "bound_claims": { "/run/attempt": 1 } }),
            none(),
            json!({ "run": { "attempt": 2 } }),
            "bound_claims",
        ),
        (glob, none(), json!({ "repository": "evil/acme/shop" }), "bound_claims"),
        (none(), json!({ "exp": now - 5 }), json!({ "exp": now - 61 }), "exp"),
        (none(), none(), json!({ "exp": null, "iat": null }), "exp"),
        (none(), none(), json!({ "exp": "never" }), "format"),
        (none(), json!({ "nbf": now + 50 }), json!({ "nbf": now + 200 }), "nbf"),
        (none(), none(), json!({ "nbf": now, "iat": now + 200 }), "iat"),
        (json!({ "clock_skew_leeway": -1 }), issued(30), json!({ "exp": now - 5, "iat": now - 9 }), "exp"),
        (json!({ "expiration_leeway": "10m" }), issued(500), issued(700), "exp"),
        (json!({ "not_before_leeway": "10m" }), ends(500), ends(900), "nbf"),
        (pointer, none(), json!({ "run": { "actor": "" } }), "user_claim"),
        (
            json!({ "groups_claim": "groups" }),
            json!({ "groups": "dev" }),
            json!({ "groups": [1] }),
            "groups_claim",
        ),
        (json!({ "claim_mappings": { "a": "b" } }), none(), json!({ "a": [] }), "claim_mappings"),
    ]
}

#[tokio::test]
async fn every_restriction_is_enforced_and_named_in_the_log() {
    let signer = Signer::new("ES256", "key");
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (node, root) = (cluster.at(0), cluster.at(0).client());
    let config = json!({ "jwt_validation_pubkeys": signer.pem(), "bound_issuer": "https://ci.example.com" });
    enable(&root, "jwt", config).await;
    let attempt = async |fields: &Value, changes: Value| {
        root.call("DELETE", "auth/jwt/role/ci", None).await.unwrap();
        post(&root, "auth/jwt/role/ci", role(fields.clone())).await;
        log_in(&root, "jwt", &signer.sign(&claims(changes))).await
    };
    for (number, (fields, good, bad, check)) in restrictions().into_iter().enumerate() {
        let (accepted, refused) = (attempt(&fields, good).await, attempt(&fields, bad).await);
        assert_eq!((accepted.status, refused.status), (200, 400), "{number} {}", accepted.text());
        let logged = wait::until_now("the log line", TIMEOUT, || {
            let log = node.log();
            log.lines()
                .filter(|line| line.contains("login failed"))
                .nth(number)
                .map(str::to_owned)
                .ok_or(String::new())
        });
        let line = logged.await.unwrap();
        assert!(
            line.replace('"', "").contains(&format!("check={check} ")) && line.contains("request_id="),
            "{line}"
        );
    }
    assert_refused(
        &attempt(&json!({ "token_bound_cidrs": "192.0.2.0/24" }), json!({})).await,
        "permission denied",
    );
    let of_people = json!({ "role_type": "oidc", "allowed_redirect_uris": "http://localhost/" });
    assert_refused(&attempt(&of_people, json!({})).await, "oidc role_type is not allowed");
    let overage = json!({ "groups": null, "_claim_names": { "groups": "src1" } });
    assert_refused(&attempt(&json!({ "groups_claim": "groups" }), overage).await, "group overage");
    assert_eq!(attempt(&json!({ "num_uses": 3 }), json!({})).await.json()["auth"]["num_uses"], 3);

    let fields =
        json!({ "claim_mappings": { "/run/actor": "actor" }, "token_ttl": 60, "token_policies": "ci" });
    let auth = attempt(&fields, json!({})).await.json()["auth"].take();
    assert_eq!(auth["metadata"], json!({ "role": "ci", "actor": "ana" }));
    assert_eq!(auth["token_policies"], json!(["ci", "default"]));
    post(&root, "auth/jwt/role/CI", role(json!({ "token_ttl": 120 }))).await;
    let renewal = json!({ "token": auth["client_token"] });
    assert_eq!(post(&root, "auth/token/renew", renewal.clone()).await["auth"]["lease_duration"], 120);
    root.call("DELETE", "auth/jwt/role/ci", None).await.unwrap();
    assert_refused(&root.call("POST", "auth/token/renew", Some(&renewal)).await.unwrap(), "does not exist");
}

#[tokio::test]
async fn invalid_configurations_and_roles_are_refused() {
    let provider = Provider::start(&[]).await;
    provider.answer("/large", Answer::Json(200, json!({ "keys": [], "padding": "x".repeat(2 << 20) })));
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = cluster.at(0).client();
    post(&root, "sys/auth/jwt", json!({ "type": "jwt" })).await;
    let jwks = |changes: Value| with(json!({ "jwks_url": provider.keys_url() }), changes);
    for (path, body, message) in [
        ("config", json!({}), "exactly one of"),
        ("config", json!({ "jwt_validation_pubkeys": "key" }), "error parsing public key"),
        ("config", json!({ "jwks_url": format!("{}/none", provider.url) }), "status 404"),
        ("config", json!({ "jwks_url": format!("{}/large", provider.url) }), "error checking jwks URL"),
        ("config", json!({ "jwks_url": "file:///etc/passwd" }), "error checking jwks URL"),
        ("config", json!({ "jwks_url": cluster.at(0).url() }), "certificate"),
        ("config", json!({ "oidc_discovery_url": format!("{}/", provider.url) }), "use exactly this URL"),
        ("config", jwks(json!({ "jwt_supported_algs": "HS256" })), "unsupported signing algorithm"),
        ("config", jwks(json!({ "oidc_response_types": "id_token" })), "implicit flow"),
        ("role/ci", role(json!({ "max_age": 60 })), "max_age"),
        ("config", jwks(json!({ "provider_config": { "provider": "gsuite" } })), "provider_config"),
        ("role/a", role(json!({ "bound_audiences": null })), "at least one bound constraint"),
        ("role/a", role(json!({ "bound_claims": { "a": {} } })), "bound claim"),
        ("role/a", role(json!({ "claim_mappings": { "a": "role" } })), "reserved"),
        ("role/a", role(json!({ "callback_mode": "direct" })), "not supported"),
        ("login", json!({ "role": "a", "jwt": "a" }), "could not load configuration"),
    ] {
        assert_refused(&root.call("POST", &format!("auth/jwt/{path}"), Some(&body)).await.unwrap(), message);
    }
}

#[tokio::test]
async fn rotated_keys_are_fetched_and_unknown_ones_cause_few_requests() {
    let (old, new) = (Signer::new("ES256", "old"), Signer::new("EdDSA", "new"));
    let provider = Provider::start(&[&old]).await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = cluster.at(0).client();
    enable(&root, "jwt", json!({ "jwks_url": provider.keys_url() })).await;
    let claims = claims(json!({}));
    assert_accepted(&log_in(&root, "jwt", &old.sign(&claims)).await);
    provider.publish(&[&new]);
    assert_accepted(&log_in(&root, "jwt", &new.sign(&claims)).await);
    assert_refused(&log_in(&root, "jwt", &old.sign(&claims)).await, WRONG_SIGNATURE);

    let start = std::time::Instant::now();
    for id in 0..test_size(200, 1_000, 1_000) {
        let token = old.sign_with_header(json!({ "kid": format!("{id}") }), &claims);
        assert_refused(&log_in(&root, "jwt", &token).await, WRONG_SIGNATURE);
    }
    assert!(provider.requests("/keys").len() as u64 <= 7 + start.elapsed().as_secs() / 5);
}

#[tokio::test]
async fn dead_provider_delays_only_the_logins_that_need_it() {
    let (known, unknown) = (Signer::new("ES256", "known"), Signer::new("ES256", "unknown"));
    let provider = Provider::start(&[&known]).await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = cluster.at(0).client().with_timeout(TIMEOUT);
    enable(&root, "jwt", json!({ "jwks_url": provider.keys_url() })).await;
    let (good, bad) = (known.sign(&claims(json!({}))), unknown.sign(&claims(json!({}))));
    assert_accepted(&log_in(&root, "jwt", &good).await);

    provider.answer("/keys", Answer::Never);
    let mut waiting = Box::pin(join_all((0..8).map(|_| log_in(&root, "jwt", &bad))));
    let others = async {
        let asked = || (provider.requests("/keys").len() > 2).then_some(()).ok_or(String::new());
        wait::until_now("a fetch", TIMEOUT, asked).await.unwrap();
        assert_accepted(&log_in(&root, "jwt", &good).await);
        cluster.at(0).put("a", &json!({})).await.unwrap();
    };
    tokio::select! {
        _ = &mut waiting => panic!("other requests have waited for the provider"),
        () = Box::pin(others) => {}
    }
    for response in waiting.await {
        assert_refused(&response, "the provider gave no usable answer");
    }
    assert_eq!(provider.requests("/keys").len(), 3, "the logins share one fetch");
    assert_accepted(&log_in(&root, "jwt", &good).await);
}

#[tokio::test]
async fn concurrent_logins_succeed_within_the_role_quota() {
    let signer = Signer::new("ES256", "key");
    let provider = Provider::start(&[&signer]).await;
    let cluster = ready_cluster().await;
    let root = cluster.at(0).client();
    let config = json!({ "jwks_url": provider.keys_url(), "default_role": "ci" });
    enable(&root, "jwt", config.clone()).await;
    let jwt = signer.sign(&claims(json!({})));
    let clients: Vec<_> = (0..32).map(|n| cluster.at(n % 3).client().with_timeout(2 * TIMEOUT)).collect();
    join_all(clients.iter().map(async |client| {
        post(client, "auth/jwt/config", config.clone()).await;
        post(client, "auth/jwt/role/ci", role(json!({}))).await;
        assert_accepted(&log_in(client, "jwt", &jwt).await);
        post(client, "auth/jwt/role/other", role(json!({}))).await;
        assert_eq!(client.call("DELETE", "auth/jwt/role/other", None).await.unwrap().status, 204);
    }))
    .await;

    post(&root, "auth/jwt/role/other", role(json!({}))).await;
    let quota = json!({ "path": "auth/jwt/", "role": "ci", "rate": 1, "interval": "1h" });
    post(&root, "sys/quotas/rate-limit/ci", quota).await;
    assert_accepted(&log_in(&root, "jwt", &jwt).await);
    for (name, status) in [("", 429), ("CI", 429), ("other", 200)] {
        let response = root.call("POST", "auth/jwt/login", Some(&json!({ "role": name, "jwt": jwt }))).await;
        assert_eq!(response.unwrap().status, status, "{name}");
    }
}

#[tokio::test]
async fn command_line_and_rust_client_log_in_with_a_file() {
    let signer = Signer::new("ES256", "key");
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = cluster.at(0).client();
    enable(&root, "jwt", json!({ "jwt_validation_pubkeys": signer.pem() })).await;
    let file = cluster.directory().join("jwt");
    let write = |subject: &str| {
        std::fs::write(&file, signer.sign(&claims(json!({ "sub": subject }))) + "\n").unwrap()
    };
    write("first");
    let argument = format!("jwt=@{}", file.display());
    let output =
        cluster.cli(0).run(&["login", "-method=jwt", "-token-only", "role=ci", &argument]).await.unwrap();
    assert!(output.code == 0 && output.stdout.starts_with("hvs."), "{output:?}");

    let mut config =
        Config::new(&cluster.at(0).url(), Login::Jwt { role: None, file: file.clone() }).unwrap();
    config.tls.ca_file = Some(cluster.pki().ca_file());
    let client = keystead_client::Client::connect(config).await.unwrap();
    let own_name = async || -> Result<Value, Error> {
        let mut own: Value = client.send(Request::get("auth/token/lookup-self")).await?.data()?;
        post(&root, "auth/token/revoke-accessor", json!({ "accessor": own["accessor"] })).await;
        Ok(own["display_name"].take())
    };
    assert_eq!(own_name().await.unwrap(), "jwt-first");
    write("second");
    assert_eq!(own_name().await.unwrap(), "jwt-second");
    std::fs::remove_file(&file).unwrap();
    assert!(matches!(own_name().await, Err(Error::LoginFailed(why)) if why.contains("cannot read")));
}

#[tokio::test]
async fn keys_are_found_behind_several_redirects() {
    let signer = Signer::new("ES256", "key");
    let (provider, other) = (Provider::start(&[]).await, Provider::start(&[&signer]).await);
    provider.answer("/a", Answer::Redirect("/old/b".to_owned()));
    provider.answer("/old/b", Answer::Redirect("c".to_owned()));
    provider.answer("/old/c", Answer::Redirect(other.keys_url()));
    provider.answer("/loop", Answer::Redirect("/loop".to_owned()));
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = cluster.at(0).client();
    enable(&root, "jwt", json!({ "jwks_url": format!("{}/a", provider.url) })).await;
    assert_accepted(&log_in(&root, "jwt", &signer.sign(&claims(json!({})))).await);
    let endless = json!({ "jwks_url": format!("{}/loop", provider.url) });
    assert_refused(&root.call("POST", "auth/jwt/config", Some(&endless)).await.unwrap(), "10 redirects");
}

#[tokio::test]
async fn token_with_thousands_of_groups_logs_in() {
    let signer = Signer::new("ES256", "key");
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = cluster.at(0).client();
    enable(&root, "jwt", json!({ "jwt_validation_pubkeys": signer.pem() })).await;
    post(&root, "auth/jwt/role/ci", role(json!({ "groups_claim": "groups" }))).await;
    for (count, status) in [(4_000, 200), (6_000, 413)] {
        let groups: Vec<_> = (0..count).map(|id| format!("{id:036}")).collect();
        let jwt = signer.sign(&claims(json!({ "groups": groups })));
        assert_eq!(log_in(&root.clone().without_token(), "jwt", &jwt).await.status, status);
    }
}
