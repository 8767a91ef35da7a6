//! Routes that are declared with `returns_private_key`.

use serde_json::json;

use super::{data, start};
use crate::{
    core::{
        node::Node,
        test_replica::{Fault, cluster, leader, logical},
        tests::token::make,
    },
    logical::{
        ApiError,
        Operation::{Read, Update},
    },
    state::open_response,
};

#[tokio::test]
async fn log_entry_has_no_private_key() {
    let node = leader();
    let admin = start(&node).await;
    admin.write("sys/mounts/transit", json!({ "type": "transit" })).await.unwrap();
    admin
        .write("transit/keys/a", json!({ "exportable": true, "allow_plaintext_backup": true }))
        .await
        .unwrap();
    // Each use of this token is a write, even in a read.
    let counted = make(&admin, json!({ "policies": "root", "num_uses": 100 })).await;
    for (operation, path, fields, field) in [
        (Update, "ssh/issue/a", json!({ "key_type": "ed25519" }), "private_key"),
        (Update, "totp/keys/a", json!({ "generate": true, "issuer": "a", "account_name": "a" }), "url"),
        (Read, "transit/export/encryption-key/a", json!({}), "keys"),
        (Read, "transit/backup/a", json!({}), "backup"),
    ] {
        let response = node.core.handle(counted.request(operation, path, &fields)).await;
        assert!(logical(response.result.unwrap()).data.unwrap().contains_key(field), "{path}");
        let entry = node.replica.proposals.lock().pop().unwrap();
        let stored = open_response(&node.node.unsealed().unwrap().barrier, response.id, &entry.response);
        match (operation, stored.unwrap().result) {
            (Update, Err(ApiError::OutcomeUnknownBecause(_))) | (Read, Err(ApiError::Busy(_))) => {}
            _ => panic!("{path} has stored another response"),
        }
    }
}

#[tokio::test]
async fn lost_response_is_repeated_only_if_it_is_wrapped() {
    let (leader, standby) = cluster();
    let admin = start(&leader).await;
    let generate = async |fault: Fault, wrap_ttl_s| {
        let fields = json!({ "generate": true, "issuer": "a", "account_name": "a" });
        let mut request = admin.request(Update, "totp/keys/a", &fields);
        request.wrap_ttl_s = wrap_ttl_s;
        leader.replica.proposals.lock().clear();
        standby.replica.forward_faults.lock().push_back(fault);
        let result = standby.core.handle(request).await.result;
        assert_eq!(leader.replica.proposals.lock().len(), 1, "it runs exactly once");
        result.map(logical)
    };
    let lost = generate(Fault::LandedUnknown, None).await;
    assert!(matches!(lost, Err(ApiError::OutcomeUnknownBecause(text)) if text.contains("was executed")));
    assert!(generate(Fault::LostUnknown, None).await.unwrap().data.unwrap().contains_key("url"));
    let wrapped = generate(Fault::LandedUnknown, Some(60)).await.unwrap().wrap_info.unwrap();
    assert!(
        data(&admin, "sys/wrapping/unwrap", json!({ "token": wrapped.token.expose() })).await["url"]
            .is_string()
    );
}
