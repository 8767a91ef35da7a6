//! `migrate vault` copies identities, and the auth methods that ask other servers.

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use keystead_chaos::Client;
use serde_json::{Value, json};

use super::{Vault, assert_to_do, delete, list, migrate, read, read_only_token, reason, total, write};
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
    for folder in ["identity/entity-alias/id", "identity/group-alias/id"] {
        let (original, copied) = (list(&vault.client, folder).await, list(&target, folder).await);
        assert!(!copied.is_empty() && copied.iter().all(|id| original.contains(id)), "{folder}");
    }
    let second = run(&[]).await;
    assert_to_do(&second, &expected);
    assert_eq!(total(&second.1, "copied"), 0);

    // A member leaves in the source, and the target gets an alias before its entity is copied.
    vault.write(&innermost, json!({ "member_entity_ids": [entities[1]] })).await;
    let id = create(&vault, "entity", json!({ "name": "eve" })).await;
    let mut alias = json!({ "name": "hunter2-eve", "mount_accessor": accessor });
    let own = write(&target, "identity/entity-alias", alias.clone()).await["canonical_id"].take();
    let own = format!("identity/entity/id/{}", own.as_str().unwrap());
    (alias["mount_accessor"], alias["canonical_id"]) = (json!(approle), json!(id));
    create(&vault, "entity-alias", alias).await;
    let eve = format!("identity/entity/id/{id}");
    let more = [
        (innermost.as_str(), "member_entity_ids; -force"),
        (eve.as_str(), "belongs to the entity"),
        (own.as_str(), "only the target has it"),
    ];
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

/// Creates an AppRole role that needs no secret ID, and an entity with its alias. Returns the entity's path.
async fn add_client(vault: &Vault, accessor: &str, name: &str) -> String {
    let role = json!({
        "role_id": name, "bind_secret_id": false, "secret_id_bound_cidrs": "127.0.0.0/8", "token_policies": "app",
    });
    vault.write(&format!("auth/approle/role/{name}"), role).await;
    let id = create(vault, "entity", json!({ "name": name })).await;
    create(vault, "entity-alias", json!({ "canonical_id": id, "name": name, "mount_accessor": accessor }))
        .await;
    format!("identity/entity/id/{id}")
}

async fn log_in(server: &Client, role_id: &str) -> Client {
    let login =
        server.call("POST", "auth/approle/login", Some(&json!({ "role_id": role_id }))).await.unwrap();
    server.clone().with_token(login.json()["auth"]["client_token"].as_str().unwrap())
}

async fn status(client: &Client, path: &str) -> u16 {
    client.call("GET", path, None).await.unwrap().status
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn an_entity_that_one_server_has_deleted_is_reported() {
    let vault = Vault::start().await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let target = cluster.at(0).client();
    let run = async |flags: &[&str]| Box::pin(migrate(&vault, &cluster, "root", flags)).await;
    let approle = enable(&vault, "approle").await;
    // The entity of a first login has such a name, too.
    let (ana, bob) =
        (add_client(&vault, &approle, "entity_1").await, add_client(&vault, &approle, "bob").await);
    let role = json!({ "role_id": "new", "bind_secret_id": false, "secret_id_bound_cidrs": "127.0.0.0/8" });
    vault.write("auth/approle/role/new", role).await;
    assert_to_do(&run(&[]).await, &[]);
    log_in(&target, "new").await;
    let token = log_in(&target, "bob").await;
    assert_to_do(&run(&[]).await, &[]);

    delete(&vault.client, &ana).await;
    delete(&target, &bob).await;
    let expected = [(ana.as_str(), "only the target has it"), (bob.as_str(), "was deleted in the target")];
    assert_to_do(&run(&[]).await, &expected);
    assert_to_do(&run(&["-force", "-path=identity/"]).await, &expected);
    assert_eq!(status(&token, "auth/token/lookup-self").await, 403);
    assert_to_do(&run(&["-force", &format!("-path={bob}")]).await, &[]);
    assert_eq!(read(&target, &bob).await["aliases"][0]["name"], "bob");
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn a_deny_of_an_external_group_applies_at_other_mounts() {
    let vault = Vault::start().await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let target = cluster.at(0).client();
    let run = async |flags: &[&str]| Box::pin(migrate(&vault, &cluster, "root", flags)).await;
    let (approle, jwt) = (enable(&vault, "approle").await, enable(&vault, "jwt").await);
    let entity = add_client(&vault, &approle, "ann").await;
    for (name, capability) in [("app", "read"), ("blocked", "deny")] {
        let policy = format!("path \"secret/data/a\" {{ capabilities = [\"{capability}\"] }}");
        vault.write(&format!("sys/policies/acl/{name}"), json!({ "policy": policy })).await;
    }
    vault.write("secret/data/a", json!({ "data": { "a": "b" } })).await;
    let group = create(&vault, "group", json!({ "type": "external", "policies": "blocked" })).await;
    for (kind, name, id) in
        [("group", "blocked", group.as_str()), ("entity", "ann", entity.rsplit('/').next().unwrap())]
    {
        let alias = json!({ "canonical_id": id, "name": name, "mount_accessor": jwt });
        create(&vault, &format!("{kind}-alias"), alias).await;
    }
    // A transit key of the source signs the JWTs.
    vault.write("sys/mounts/transit", json!({ "type": "transit" })).await;
    let key = json!({ "type": "ecdsa-p256", "exportable": true, "allow_plaintext_backup": true });
    let public_key = vault.write("transit/keys/jwt", key).await["keys"]["1"]["public_key"].take();
    vault.write("auth/jwt/config", json!({ "jwt_validation_pubkeys": [public_key] })).await;
    let role =
        json!({ "role_type": "jwt", "user_claim": "sub", "bound_subject": "ann", "groups_claim": "groups" });
    vault.write("auth/jwt/role/staff", role).await;
    let log_in_with = async |groups: Value| {
        let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let claims = json!({ "sub": "ann", "groups": groups, "iat": now, "exp": now + 600 });
        let signed = [json!({ "alg": "ES256" }), claims]
            .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
            .join(".");
        let body = json!({ "input": STANDARD.encode(&signed), "marshaling_algorithm": "jws" });
        let answer = vault.write("transit/sign/jwt", body).await;
        let signature = answer["signature"].as_str().unwrap().trim_start_matches("vault:v1:");
        vault
            .write("auth/jwt/login", json!({ "role": "staff", "jwt": format!("{signed}.{signature}") }))
            .await;
    };

    log_in_with(json!(["blocked"])).await;
    assert_to_do(&run(&[]).await, &[]);
    let ann = log_in(&target, "ann").await;
    assert_eq!(status(&ann, "secret/data/a").await, 403);

    log_in_with(json!(["other"])).await;
    assert_to_do(&run(&[]).await, &[(&entity, "other external groups")]);
    assert_to_do(&run(&["-force", "-path=identity/"]).await, &[]);
    assert_eq!(status(&ann, "secret/data/a").await, 200);
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn rules_with_another_effect_are_listed() {
    let vault = Vault::start().await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let target = cluster.at(0).client();
    let run = async || Box::pin(migrate(&vault, &cluster, "root", &[])).await;
    let (approle, ldap) = (enable(&vault, "approle").await, enable(&vault, "ldap").await);
    vault.write("sys/mounts/transit", json!({ "type": "transit" })).await;
    let entity = add_client(&vault, &approle, "ci").await;
    let metadata = json!({ "project": "acme/shop", "teams": "a,b" });
    vault.write(&entity, json!({ "metadata": metadata, "policies": "strict" })).await;
    let user = format!("kv/{{{{identity.entity.aliases.{ldap}.metadata.name}}}}");
    for (name, path, capabilities) in [
        ("app", "secret/data/{{identity.entity.metadata.project}}/*", json!(["read"])),
        ("teams", "kv/{{identity.entity.metadata.teams}}", json!(["read"])),
        ("strict", "kv/{{identity.entity.metadata.none}}", json!(["deny"])),
        ("people", user.as_str(), json!(["read"])),
        ("keys", "transit/*", json!(["update", "sudo"])),
        ("encrypt", "transit/*", json!(["update"])),
    ] {
        let policy = format!("path \"{path}\" {{\ncapabilities = {capabilities}\n}}");
        vault.write(&format!("sys/policies/acl/{name}"), json!({ "policy": policy })).await;
    }
    vault.write("secret/data/acme/shop/db", json!({ "data": { "a": "b" } })).await;
    let expected = [
        ("sys/policies/acl/app", "allow_slashes_in_identity_templates"),
        ("sys/policies/acl/teams", "grants nothing"),
        ("sys/policies/acl/strict", "denies all values"),
    ];
    let outcome = run().await;
    assert_to_do(&outcome, &expected);
    let note = |name: &str| reason(&outcome.1, &format!("sys/policies/acl/{name}"));
    assert!(
        note("people").contains("LDAP") && note("keys").contains("transit/kes/policies/"),
        "{:#}",
        outcome.1
    );
    assert_eq!([note("encrypt"), note("default")], ["", ""]);

    let policy = read(&target, expected[0].0).await["policy"].take();
    let policy = policy.as_str().unwrap().replace("\n}", "\nallow_slashes_in_identity_templates = true\n}");
    write(&target, expected[0].0, json!({ "policy": policy })).await;
    assert_to_do(&run().await, &expected[1..]);
    assert_eq!(status(&log_in(&target, "ci").await, "secret/data/acme/shop/db").await, 200);
}
