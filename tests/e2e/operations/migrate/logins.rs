//! `migrate vault` copies identities, and the auth methods that ask other servers.

use serde_json::{Value, json};

use super::{Vault, assert_to_do, migrate, read, read_only_token, total, write};
use crate::common::one_node;

async fn create(vault: &Vault, kind: &str, fields: Value) -> String {
    vault.write(&format!("identity/{kind}"), fields).await["id"].as_str().unwrap().to_owned()
}

async fn enable(vault: &Vault, method: &str) -> String {
    let path = format!("sys/auth/{method}");
    vault.write(&path, json!({ "type": method })).await;
    read(&vault.client, &path).await["accessor"].as_str().unwrap().to_owned()
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn identities_keep_their_ids_and_their_access() {
    let vault = Vault::start().await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let target = cluster.at(0).client();
    let (approle, github) = (enable(&vault, "approle").await, enable(&vault, "github").await);
    let mut entities = Vec::new();
    for name in ["ann", "bob"] {
        let role_id = format!("hunter2-{name}");
        let role =
            json!({ "role_id": role_id, "bind_secret_id": false, "secret_id_bound_cidrs": "127.0.0.0/8" });
        vault.write(&format!("auth/approle/role/{name}"), role).await;
        let entity = json!({ "name": name, "disabled": name == "bob", "metadata": { "a": "b" } });
        let id = create(&vault, "entity", entity).await;
        let alias = json!({
            "canonical_id": id, "name": role_id, "mount_accessor": approle, "custom_metadata": { "team": "red" },
        });
        create(&vault, "entity-alias", alias).await;
        entities.push(id);
    }
    let mut group = create(&vault, "group", json!({ "name": "0", "member_entity_ids": entities })).await;
    let innermost = format!("identity/group/id/{group}");
    for depth in 1..5 {
        let policies = if depth == 4 { "team" } else { "none" };
        let outer = json!({ "name": depth.to_string(), "member_group_ids": [group], "policies": policies });
        group = create(&vault, "group", outer).await;
    }
    for (name, accessor) in [("red", &approle), ("blue", &github)] {
        let id = create(&vault, "group", json!({ "name": name, "type": "external" })).await;
        create(
            &vault,
            "group-alias",
            json!({ "canonical_id": id, "name": name, "mount_accessor": accessor }),
        )
        .await;
    }
    let team = |accessor: &str| format!("{{{{identity.entity.aliases.{accessor}.custom_metadata.team}}}}");
    for (name, accessor) in [("team", &approle), ("lost", &github)] {
        let rule = |path: &str| format!("path \"{path}\" {{ capabilities = [\"read\"] }}\n");
        let policy = rule(&format!("secret/data/{}", team(accessor))) + &rule("identity/oidc/token/shop");
        vault.write(&format!("sys/policies/acl/{name}"), json!({ "policy": policy })).await;
    }
    vault.write("secret/data/red", json!({ "data": { "a": "b" } })).await;
    vault.write("identity/oidc/config", json!({ "issuer": "https://a.example" })).await;
    vault.write("identity/oidc/key/apps", json!({ "algorithm": "ES256", "allowed_client_ids": "*" })).await;
    let template = format!("{{\"team\": {} }}", team(&approle));
    vault.write("identity/oidc/role/shop", json!({ "key": "apps", "template": template })).await;
    let token = read_only_token(&vault).await;
    let run = async |flags: &[&str]| Box::pin(migrate(&vault, &cluster, &token, flags)).await;

    run(&["-dry-run"]).await;
    assert!(read(&target, "identity/entity/name/ann").await.is_null());
    let expected = [
        ("auth/github/", "are not copied"),
        ("identity/group-alias/", "the aliases of auth/github/ are not copied"),
        ("sys/policies/acl/lost", "of the mount auth/github/"),
    ];
    assert_to_do(&run(&[]).await, &expected);
    let login = async |name: &str| {
        let body = json!({ "role_id": format!("hunter2-{name}") });
        target.call("POST", "auth/approle/login", Some(&body)).await.unwrap()
    };
    assert_eq!(login("bob").await.status, 403);
    let auth = login("ann").await.json()["auth"].take();
    assert_eq!(auth["entity_id"], entities[0]);
    let ann = target.clone().with_token(auth["client_token"].as_str().unwrap());
    assert_eq!(read(&ann, "secret/data/red").await["data"]["a"], "b");
    let client_id = read(&vault.client, "identity/oidc/role/shop").await["client_id"].take();
    assert_eq!(read(&ann, "identity/oidc/token/shop").await["client_id"], client_id);
    let accessor = read(&target, "sys/auth/approle").await["accessor"].take();
    assert_eq!(read(&target, "identity/group/name/red").await["alias"]["mount_accessor"], accessor);
    let role = read(&target, "identity/oidc/role/shop").await;
    assert!(role["template"].as_str().unwrap().contains(accessor.as_str().unwrap()), "{role}");
    let second = run(&[]).await;
    assert_to_do(&second, &expected);
    assert_eq!(total(&second.1, "copied"), 0);

    // A member leaves in the source, and a client logs in at the target before its entity is copied.
    vault.write(&innermost, json!({ "member_entity_ids": [entities[1]] })).await;
    let id = create(&vault, "entity", json!({ "name": "eve" })).await;
    let mut alias = json!({ "name": "hunter2-eve", "mount_accessor": accessor });
    write(&target, "identity/entity-alias", alias.clone()).await;
    (alias["mount_accessor"], alias["canonical_id"]) = (json!(approle), json!(id));
    create(&vault, "entity-alias", alias).await;
    let eve = format!("identity/entity/id/{id}");
    let more = [(innermost.as_str(), "member_entity_ids; -force"), (eve.as_str(), "belongs to the entity")];
    assert_to_do(&run(&[]).await, &[&expected[..], &more].concat());
    assert_to_do(&run(&["-force", &format!("-path={innermost}"), &format!("-path={eve}")]).await, &[]);
    assert!(read(&ann, "secret/data/red").await.is_null());
    assert_eq!(read(&target, &eve).await["aliases"][0]["name"], "hunter2-eve");
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn methods_are_copied_and_their_secrets_are_items_to_do() {
    let vault = Vault::start().await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let target = cluster.at(0).client();
    for method in ["kubernetes", "jwt", "oidc", "ldap"] {
        enable(&vault, method).await;
    }
    let key = rcgen::KeyPair::generate().unwrap();
    let ca = cluster.pki().ca_pem();
    let with_secrets = [
        (
            "auth/kubernetes/config",
            json!({ "kubernetes_host": "https://a.example", "kubernetes_ca_cert": ca, "token_reviewer_jwt": "hunter2" }),
        ),
        (
            "auth/oidc/config",
            json!({
                "oidc_discovery_url": format!("{}/v1/identity/oidc", vault.address), "default_role": "web",
                "oidc_client_id": "web", "oidc_client_secret": "hunter2",
            }),
        ),
        (
            "auth/ldap/config",
            json!({ "url": "ldaps://a.example", "userdn": "ou=people", "binddn": "cn=vault", "bindpass": "hunter2" }),
        ),
    ];
    let others = [
        (
            "auth/jwt/config",
            json!({ "jwt_validation_pubkeys": [key.public_key_pem()], "bound_issuer": "ci" }),
        ),
        (
            "auth/jwt/role/ci",
            json!({
                "role_type": "jwt", "user_claim": "sub", "bound_audiences": "a", "token_policies": "app", "token_ttl": "5m",
                "bound_claims_type": "glob", "bound_claims": { "ref": ["v*", "main"], "/a/b": "c" },
                "claim_mappings": { "ref": "ref" }, "groups_claim": "groups", "clock_skew_leeway": -1,
            }),
        ),
        (
            "auth/oidc/role/web",
            json!({ "user_claim": "email", "allowed_redirect_uris": "http://localhost/a" }),
        ),
        (
            "auth/kubernetes/role/web",
            json!({ "bound_service_account_names": "web", "bound_service_account_namespaces": "a,b", "audience": "v" }),
        ),
        ("auth/ldap/groups/ops", json!({ "policies": "app" })),
        ("auth/ldap/users/ann", json!({ "groups": "ops,dev", "policies": "own" })),
    ];
    for (path, body) in with_secrets.iter().chain(&others) {
        vault.write(path, body.clone()).await;
    }
    let run = async || Box::pin(migrate(&vault, &cluster, "root", &[])).await;
    let expected = with_secrets.each_ref().map(|(path, _)| (*path, "cannot be read; write"));
    assert_to_do(&run().await, &expected);
    for (path, body) in &others {
        let (copied, original) = (read(&target, path).await, read(&vault.client, path).await);
        for name in body.as_object().unwrap().keys() {
            assert!(!copied[name].is_null() && copied[name] == original[name], "{path} {name}: {copied}");
        }
    }
    let second = run().await;
    assert_to_do(&second, &expected);
    assert_eq!(total(&second.1, "copied"), 0);
    for (path, body) in &with_secrets {
        write(&target, path, body.clone()).await;
    }
    assert_to_do(&run().await, &[]);
}
