//! The rules of the engines `ssh` and `totp`, and responses that are not stored.

mod one_time;
mod unstored;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use super::token::{Client, auth, root};
use crate::{
    core::test_replica::{TestNode, cluster, leader, logical},
    logical::{ApiError, Operation::Delete},
};

const ED25519: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAID+cmycEEk9bELO3zOVkwsfLb3Ht1OHuNATgEqCSZBoE";
const P256: &str = "ecdsa-sha2-nistp256 AAAAE2VjZHNhLXNoYTItbmlzdHAyNTYAAAAIbmlzdHAyNTYAAABBBModr3boug3+YQvDJ4W1\
                    UIrlWj3+UFMnihVTflSS/WxVRHXXY6xmVtATzxR2bKEFRQ47mDrA1pYEemHUt9OmZo8=";

/// Mounts `ssh` with a CA and the role `a`, and `totp`.
async fn start(node: &TestNode) -> Client<'_> {
    let admin = root(node);
    for engine in ["ssh", "totp"] {
        admin.write(&format!("sys/mounts/{engine}"), json!({ "type": engine })).await.unwrap();
    }
    admin.write("ssh/config/ca", json!({ "key_type": "ed25519" })).await.unwrap();
    write_role(&admin, &json!({})).await;
    admin
}

/// Writes the role `a`, which allows everything except for `restrictions`.
async fn write_role(admin: &Client<'_>, restrictions: &Value) {
    let open = json!({
        "key_type": "ca", "allow_user_certificates": true, "allow_host_certificates": true, "allowed_users": "*",
        "allowed_domains": "*", "allow_bare_domains": true, "allow_subdomains": true, "allowed_extensions": "*",
        "allow_user_key_ids": true, "allow_empty_principals": true,
    });
    admin.write("ssh/roles/a", with(open, restrictions)).await.unwrap();
}

fn with(mut fields: Value, more: &Value) -> Value {
    fields.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    fields
}

async fn data(client: &Client<'_>, path: &str, fields: Value) -> Value {
    logical(client.write(path, fields).await.unwrap()).data.unwrap().into()
}

async fn assert_refused(client: &Client<'_>, path: &str, fields: Value, reason: &str) {
    let result = client.write(path, fields.clone()).await;
    assert!(
        matches!(&result, Err(ApiError::Invalid(text)) if text.contains(reason)),
        "{path} {fields}: {result:?}"
    );
}

#[tokio::test]
async fn every_restriction_of_a_role_is_enforced() {
    let (leader, standby) = cluster();
    let admin = start(&leader).await.at(&standby);
    let host = |name: &str| json!({ "cert_type": "host", "valid_principals": name });
    let (invalid, empty) =
        ("is not a valid value for valid_principals", "empty valid principals not allowed");
    let cases = json!([
        [{ "allow_user_certificates": false }, {}, "cert_type 'user' is not allowed"],
        [{ "allow_host_certificates": false }, host("a"), "cert_type 'host' is not allowed"],
        [{ "allowed_users": "" }, { "valid_principals": "ana" }, "not configured to allow any principals"],
        [{ "allowed_users": "ana" }, { "valid_principals": "ana,root" }, invalid],
        [{ "allowed_users": "ana" }, { "valid_principals": "x.ana" }, invalid],
        [{ "allowed_users": "ana", "default_user": "root" }, {}, invalid],
        [{ "allowed_domains": "" }, host("a"), "not configured to allow any principals"],
        [{ "allowed_domains": "ours.org" }, host("yours.org"), invalid],
        [{ "allowed_domains": "ours.org", "allow_bare_domains": false }, host("ours.org"), invalid],
        [{ "allowed_domains": "ours.org", "allow_subdomains": false }, host("a.ours.org"), invalid],
        [{ "allow_empty_principals": false }, {}, empty],
        [{ "allow_empty_principals": false }, { "valid_principals": "" }, empty],
        [{ "allowed_users": "ana", "default_user": "root" }, { "valid_principals": "," }, invalid],
        [{ "allow_empty_principals": false }, { "valid_principals": " , " }, empty],
        [{ "allow_empty_principals": false }, host(","), empty],
        [{ "max_ttl": 60 }, { "ttl": 61 }, "ttl is larger than maximum allowed 60"],
        [{ "allow_user_key_ids": false }, { "key_id": "a" }, "setting key_id is not allowed"],
        [{ "allowed_extensions": "" }, { "extensions": { "a": "" } }, "extensions [a] are not on"],
        [{ "allowed_extensions": "a" }, { "extensions": { "a": "", "b": "" } }, "extensions [b] are not on"],
        [{ "allowed_critical_options": "a" }, { "critical_options": { "b": "" } }, "not on allowed list: [b]"],
        [{ "allowed_user_key_lengths": { "ed25519": 0 } }, {}, "type"],
        [{ "allowed_user_key_lengths": { "ecdsa-sha2-nistp384": 0 } }, {}, "type"],
        [{ "allowed_user_key_lengths": { "ec": [384] } }, {}, "key"],
        [{ "algorithm_signer": "rsa-sha2-512" }, {}, "algorithm_signer"],
    ]);
    for case in cases.as_array().unwrap() {
        for (path, key) in
            [("ssh/sign/a", json!({ "public_key": P256 })), ("ssh/issue/a", json!({ "key_type": "ec" }))]
        {
            let fields = with(key, &case[1]);
            write_role(&admin, &json!({})).await;
            let entries = leader.replica.proposals.lock().len();
            admin.write(path, fields.clone()).await.unwrap();
            assert_eq!(leader.replica.proposals.lock().len(), entries, "signing needs no log entry");
            write_role(&admin, &case[0]).await;
            assert_refused(&admin, path, fields, case[2].as_str().unwrap()).await;
        }
    }
}

#[tokio::test]
async fn restriction_of_the_other_type_of_role_is_refused() {
    let node = leader();
    let admin = start(&node).await;
    for role in [
        json!({ "key_type": "ca", "allow_user_certificates": true, "cidr_list": "10.0.0.0/8" }),
        json!({ "key_type": "ca", "allow_user_certificates": true, "exclude_cidr_list": "10.0.0.0/8" }),
        json!({ "key_type": "otp", "default_user": "ana", "default_critical_options": { "force-command": "id" } }),
    ] {
        assert_refused(&admin, "ssh/roles/a", role, "cannot restrict").await;
    }
}

#[tokio::test]
async fn identity_values_never_widen_a_template() {
    let node = leader();
    let admin = start(&node).await;
    let template = "{{identity.entity.metadata.name}}";
    let role = json!({
        "allowed_users": template, "allowed_users_template": true, "allowed_domains": template,
        "allowed_domains_template": true, "default_user": template, "default_user_template": true,
        "default_extensions": { "login": format!("as-{template}") }, "default_extensions_template": true,
    });
    write_role(&admin, &role).await;
    let policy = r#"path "ssh/sign/a" { capabilities = ["update"] }"#;
    admin.write("sys/policies/acl/sign", json!({ "policy": policy })).await.unwrap();
    admin.write("auth/token/roles/a", json!({ "allowed_entity_aliases": "ana" })).await.unwrap();
    let login =
        auth(admin.write("auth/token/create/a", json!({ "entity_alias": "ana", "policies": "sign" })).await);
    let ana = Client { node: &node, token: login["client_token"].as_str().unwrap().to_owned() };
    let entity = format!("identity/entity/id/{}", login["entity_id"].as_str().unwrap());
    let ask = |kind: &str, name: Option<&str>| json!({ "public_key": ED25519, "cert_type": kind, "valid_principals": name });

    assert_refused(&admin, "ssh/sign/a", ask("user", None), "the token has no entity").await;
    assert_refused(&admin, "ssh/sign/a", ask("user", Some(template)), "not a valid value").await;
    assert_refused(&ana, "ssh/sign/a", ask("user", None), "no value could be found").await;
    for value in ["*", "ana,root", "", "r??t"] {
        admin.write(&entity, json!({ "metadata": { "name": value } })).await.unwrap();
        for fields in [ask("user", None), ask("user", Some("root")), ask("host", Some("root"))] {
            assert_refused(&ana, "ssh/sign/a", fields, "has a wildcard, a comma").await;
        }
    }
    admin.write(&entity, json!({ "metadata": { "name": "ana" } })).await.unwrap();
    assert_refused(&ana, "ssh/sign/a", ask("user", Some("root")), "root is not a valid value").await;
    assert_refused(&ana, "ssh/sign/a", ask("host", Some("bank\0.ana")), "not a valid value").await;
    ana.write("ssh/sign/a", ask("host", Some("web.ana"))).await.unwrap();
    let signed = data(&ana, "ssh/sign/a", ask("user", None)).await;
    let bytes =
        STANDARD.decode(signed["signed_key"].as_str().unwrap().split_whitespace().nth(1).unwrap()).unwrap();
    assert!(["\0\x03ana", "\0\x06as-ana"].iter().all(|part| String::from_utf8_lossy(&bytes).contains(part)));
}

#[tokio::test]
async fn import_never_generates_another_ca() {
    let node = leader();
    let admin = start(&node).await;
    let key = data(&admin, "ssh/issue/a", json!({ "key_type": "ed25519" })).await["private_key"].take();
    assert_refused(&admin, "ssh/config/ca", json!({ "private_key": key }), "already configured").await;
    let mut imported = Vec::new();
    for _ in 0..2 {
        admin.call(Delete, "ssh/config/ca", json!({})).await.unwrap();
        assert_refused(&admin, "ssh/sign/a", json!({ "public_key": P256 }), "haven't been configured").await;
        for (fields, reason) in [
            (json!({ "public_key": ED25519 }), "missing private_key"),
            (json!({ "public_key": ED25519, "private_key": key }), "does not belong to private_key"),
            (json!({ "private_key": "x" }), "Unable to parse private_key"),
            (json!({ "managed_key_name": "a" }), "managed keys"),
        ] {
            assert_refused(&admin, "ssh/config/ca", fields, reason).await;
        }
        imported.push(data(&admin, "ssh/config/ca", json!({ "private_key": key })).await);
    }
    assert_eq!(imported[0], imported[1]);
}
