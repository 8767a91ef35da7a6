//! Identity tokens below `identity/oidc`.

use std::process::Command;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use keystead_chaos::Client;
use serde_json::{Value, json};

use super::identity::{call, client, enable_approle, login, policy, post, read, text};
use crate::common::{ready_cluster, venv_program};

const ALGORITHMS: [&str; 7] = ["RS256", "RS384", "RS512", "ES256", "ES384", "ES512", "EdDSA"];

/// Verifies tokens with Python's `cryptography`. The arguments are a key set and the tokens.
const VERIFY: &str = r#"
import base64, json, sys
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa, utils
raw = lambda text: base64.urlsafe_b64decode(text + "==")
number = lambda data: int.from_bytes(data, "big")
keys = {key["kid"]: key for key in json.loads(sys.argv[1])["keys"]}
for token in sys.argv[2:]:
    signed, signature = token.rsplit(".", 1)
    header, signed, signature = json.loads(raw(signed.split(".")[0])), signed.encode(), raw(signature)
    key, half = keys[header["kid"]], len(signature) // 2
    assert key["alg"] == header["alg"] and "d" not in key
    if key["kty"] == "OKP":
        ed25519.Ed25519PublicKey.from_public_bytes(raw(key["x"])).verify(signature, signed)
    elif key["kty"] == "RSA":
        public = rsa.RSAPublicNumbers(number(raw(key["e"])), number(raw(key["n"]))).public_key()
        public.verify(signature, signed, padding.PKCS1v15(), getattr(hashes, "SHA" + key["alg"][2:])())
    else:
        curve = getattr(ec, "SECP%sR1" % key["crv"][2:])()
        public = ec.EllipticCurvePublicKey.from_encoded_point(curve, b"\4" + raw(key["x"]) + raw(key["y"]))
        der = utils.encode_dss_signature(number(signature[:half]), number(signature[half:]))
        public.verify(der, signed, ec.ECDSA(getattr(hashes, "SHA" + key["alg"][2:])()))
    print(key["alg"])
"#;

/// Logs in with a policy that allows identity tokens. Returns the token and the path of its entity.
async fn workload(root: &Client) -> (String, String) {
    enable_approle(root, "a").await;
    policy(root, "ids", r#"path "identity/oidc/token/*" { capabilities = ["read"] }"#).await;
    let (token, id) = login(root, "a", json!({})).await;
    let entity = format!("identity/entity/id/{id}");
    post(root, &entity, json!({ "policies": "ids" })).await;
    (token, entity)
}

async fn issue(node: &Client, token: &str) -> String {
    text(&read(&node.clone().with_token(token), "identity/oidc/token/shop").await["token"])
}

/// Returns the header (0) or the claims (1) of a token.
fn part(token: &str, index: usize) -> Value {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(index).unwrap()).unwrap()).unwrap()
}

async fn public(node: &Client, document: &str) -> Value {
    call(&node.clone().without_token(), "GET", &format!("identity/oidc/.well-known/{document}"), None).await
}

/// Returns why a token is not active, or `active`.
async fn state(root: &Client, token: &str) -> String {
    let answer = post(root, "identity/oidc/introspect", json!({ "token": token, "client_id": "shop" })).await;
    if answer["active"] == true { "active".to_owned() } else { text(&answer["error"]) }
}

#[tokio::test]
async fn tokens_of_every_node_and_algorithm_are_verified_by_others() {
    let cluster = ready_cluster().await;
    let root = client(&cluster, 0);
    let (token, entity) = workload(&root).await;
    let team = r#"a","sub":"admin"#;
    post(&root, &entity, json!({ "metadata": { "team": team, "claim": "sub" } })).await;
    let template = r#"{"team": {{identity.entity.metadata.team}}, {{identity.entity.metadata.claim}}: "admin",
        "more": {"none": {{identity.entity.metadata.none}}, "soon": {{ time.now.plus.1m }}}}"#;
    let role = json!({ "key": "default", "ttl": "1h", "client_id": "shop", "template": template });
    post(&root, "identity/oidc/role/shop", role).await;
    let issuer = public(&root, "openid-configuration").await["issuer"].take();
    let mut tokens = Vec::new();
    for (index, algorithm) in ALGORITHMS.into_iter().enumerate() {
        post(&root, "identity/oidc/key/default", json!({ "algorithm": algorithm })).await;
        tokens.push(issue(&client(&cluster, index % 3), &token).await);
    }
    let now_s = part(&tokens[1], 1)["iat"].as_u64().unwrap();
    let expected = json!({
        "iss": issuer, "sub": entity.rsplit('/').next(), "aud": "shop", "iat": now_s, "exp": now_s + 3_600,
        "namespace": "root", "team": team, "more": { "none": "", "soon": now_s + 60 },
    });
    assert_eq!(part(&tokens[1], 1), expected);

    post(&root, "sys/auth/jwt", json!({ "type": "jwt" })).await;
    let config = json!({
        "oidc_discovery_url": issuer, "oidc_discovery_ca_pem": cluster.pki().ca_pem(), "jwt_supported_algs": ALGORITHMS,
    });
    post(&root, "auth/jwt/config", config).await;
    let role = json!({ "role_type": "jwt", "user_claim": "sub", "bound_audiences": "shop" });
    post(&root, "auth/jwt/role/shop", role).await;
    for jwt in &tokens {
        post(&root, "auth/jwt/login", json!({ "role": "shop", "jwt": jwt })).await;
        assert_eq!(state(&client(&cluster, 1), jwt).await, "active");
        let parts: Vec<&str> = jwt.split('.').collect();
        let forged = [parts[0], &URL_SAFE_NO_PAD.encode("{}"), parts[2]].join(".");
        assert_eq!(state(&root, &forged).await, "unable to validate the token signature");
    }
    let keys = public(&client(&cluster, 2), "keys").await.to_string();
    let Some(python) = venv_program("python") else { return };
    let output = Command::new(python).args(["-c", VERIFY, &keys]).args(&tokens).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), ALGORITHMS.join("\n"), "{output:?}");
}
