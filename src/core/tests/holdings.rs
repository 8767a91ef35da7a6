//! The vault acts on what engines declare in their `Holdings`.

use serde_json::json;

use crate::core::{
    registry::ENGINES,
    test_replica::{leader, logical},
};

#[tokio::test]
async fn declared_keys_wait_for_the_standby_site_and_get_a_restore_warning() {
    let node = leader();
    *node.replica.lagging_site.lock() = Some("b".to_owned());
    assert_eq!(node.core.log_pending_deletions(), [""; 0]);
    for engine in ENGINES.iter().map(|engine| engine.description()).filter(|it| it.holdings.keys.is_some()) {
        let name = engine.name;
        let (path, body) = match name {
            "database" => (
                "config/c",
                json!({ "plugin_name": "mysql-database-plugin", "connection_url": "/", "verify_connection": false }),
            ),
            "identity" => ("oidc/key/k", json!({ "algorithm": "ES256" })),
            "pki" => ("keys/generate/internal", json!({ "key_type": "ec" })),
            "ssh" => ("config/ca", json!({ "key_type": "ed25519" })),
            "totp" => ("keys/k", json!({ "key": "MFRGGZDFMZTWQ2LK" })),
            "transit" => ("keys/k", json!({})),
            _ => panic!("add a request that creates a key of {name}"),
        };
        if name != "identity" {
            node.write(&format!("sys/mounts/{name}"), &json!({ "type": name }).to_string()).await.unwrap();
        }
        let response = logical(node.write(&format!("{name}/{path}"), &body.to_string()).await.unwrap());
        assert!(response.warnings.concat().contains("standby site b has not confirmed"), "{name}");
        let after_restore = node.core.log_pending_deletions();
        assert!(after_restore.iter().any(|warning| warning.starts_with(&format!("{name}/: "))), "{name}");
    }
    let code = node.data("totp/code/k").await;
    assert_eq!(logical(node.write("totp/code/k", &code.to_string()).await.unwrap()).warnings, [""; 0]);
}
