//! One-time passwords and codes.

use std::time::Duration;

use serde_json::json;

use super::{assert_refused, data, start};
use crate::{
    core::{
        test_replica::{leader, logical},
        tests::mount_view::pass,
    },
    logical::Operation::Delete,
};

#[tokio::test]
async fn password_needs_an_allowed_user_and_host() {
    let node = leader();
    let admin = start(&node).await;
    let role = json!({
        "key_type": "otp", "default_user": "ana", "allowed_users": "bob", "cidr_list": "10.0.0.0/8, ::/0",
        "exclude_cidr_list": "10.1.0.0/16", "allow_user_certificates": true,
    });
    admin.write("ssh/roles/o", role.clone()).await.unwrap();
    admin.write("ssh/creds/o", json!({ "ip": "fd00::1", "username": "bob" })).await.unwrap();
    assert_refused(&admin, "ssh/creds/o", json!({ "ip": "10.0.0.1", "username": "root" }), "allowed users")
        .await;
    assert_refused(&admin, "ssh/sign/o", json!({ "public_key": super::P256 }), "not allowed by role").await;
    for ip in ["192.0.2.1", "10.1.0.1", "::ffff:10.1.0.1"] {
        assert_refused(&admin, "ssh/creds/o", json!({ "ip": ip }), "IP does not belong to role").await;
        assert_eq!(data(&admin, "ssh/lookup", json!({ "ip": ip })).await, json!({ "roles": null }));
    }

    let elsewhere = json!({ "ip": "192.0.2.1", "username": "ana" });
    admin.write("ssh/config/zeroaddress", json!({ "roles": "a,o" })).await.unwrap();
    admin.write("ssh/creds/o", elsewhere.clone()).await.unwrap();
    assert_refused(&admin, "ssh/creds/a", elsewhere.clone(), "IP does not belong to role").await;
    admin.call(Delete, "ssh/roles/o", json!({})).await.unwrap();
    admin.write("ssh/roles/o", role).await.unwrap();
    assert_refused(&admin, "ssh/creds/o", elsewhere, "IP does not belong to role").await;
}

#[tokio::test]
async fn password_ends_with_its_lease() {
    let node = leader();
    let admin = start(&node).await;
    let role = json!({ "key_type": "otp", "default_user": "ana", "cidr_list": "10.0.0.0/8", "ttl": 60 });
    admin.write("ssh/roles/o", role).await.unwrap();
    let create = async || {
        let created = logical(admin.write("ssh/creds/o", json!({ "ip": "10.0.0.1" })).await.unwrap());
        (json!({ "otp": created.data.unwrap()["key"] }), created.lease_id)
    };
    let ((revoked, lease_id), (used, _), (late, _)) = (create().await, create().await, create().await);
    admin.write("sys/leases/revoke", json!({ "lease_id": lease_id })).await.unwrap();
    pass(&node, 5).await;
    assert_refused(&admin, "ssh/verify", revoked, "OTP not found").await;
    assert_eq!(data(&admin, "ssh/verify", used).await["username"], "ana");
    // No task runs here.
    node.replica.shared.advance(Duration::from_secs(60));
    assert_refused(&admin, "ssh/verify", late, "OTP not found").await;
}

#[tokio::test]
async fn code_is_valid_once_and_only_in_its_periods() {
    let node = leader();
    let admin = start(&node).await;
    let current = async || node.data("totp/code/a").await["code"].as_str().unwrap().to_owned();
    let is_valid =
        async |code: &str| data(&admin, "totp/code/a", json!({ "code": code })).await["valid"] == true;
    let wait = |periods: u64| node.replica.shared.advance(Duration::from_secs(30 * periods));
    for (skew, periods, expected) in [(0, 0, true), (0, 1, false), (1, 1, true), (1, 2, false)] {
        admin.write("totp/keys/a", json!({ "key": "jbswy3dpehpk3pxp", "skew": skew })).await.unwrap();
        wait(1);
        let code = current().await;
        wait(periods);
        assert_eq!(is_valid(&code).await, expected, "{skew} {periods}");
    }

    while !current().await.starts_with('0') {
        wait(1);
    }
    let code = current().await;
    assert!(is_valid(&code).await);
    admin.write("totp/keys/a", json!({ "key": "JBSWY3DPEHPK3PXP" })).await.unwrap();
    wait(1);
    assert_refused(&admin, "totp/code/a", json!({ "code": format!(" {code}") }), "code already used").await;
    for spelling in [code[1..].to_owned(), format!("+{}", &code[1..]), format!("0{code}")] {
        assert!(!is_valid(&spelling).await, "{spelling}");
    }
}

#[tokio::test]
async fn used_code_stays_used_after_its_key_is_deleted() {
    let node = leader();
    let key = r#"{"key":"MFRGGZDFMZTWQ2LK"}"#;
    node.write("sys/mounts/totp", r#"{"type":"totp"}"#).await.unwrap();
    node.write("totp/keys/a", key).await.unwrap();
    let code = node.data("totp/code/a").await.to_string();
    node.write("totp/code/a", &code).await.unwrap();
    node.call(crate::logical::Operation::Delete, "totp/keys/a", "{}").await.unwrap();
    node.write("totp/keys/a", key).await.unwrap();
    assert!(node.write("totp/code/a", &code).await.unwrap_err().to_string().contains("code already used"));
}
