//! The auth method ldap with a real directory.

mod faults;
pub(super) mod slapd;

use std::{path::Path, process::Command, time::Duration};

use futures_util::future::join_all;
use keystead_chaos::{Cluster, Node, Process, Response};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use self::slapd::Slapd;
use crate::common::{BINARY, one_node, ready_cluster, venv_program};

async fn post(node: &Node, path: &str, body: Value) -> Response {
    let client = node.client().with_timeout(Duration::from_secs(60));
    client.call("POST", path, Some(&body)).await.unwrap()
}

async fn write(node: &Node, path: &str, body: Value) -> Response {
    post(node, path, body).await.ok().unwrap()
}

async fn configure(node: &Node, settings: Value) {
    write(node, "auth/ldap/config", settings).await;
}

/// Enables the method, and gives each group a policy of its name.
async fn enable(node: &Node, config: Value) {
    write(node, "sys/auth/ldap", json!({ "type": "ldap" })).await;
    configure(node, config).await;
    for group in ["dev", "ops", "guests"] {
        write(node, &format!("auth/ldap/groups/{group}"), json!({ "policies": group })).await;
    }
}

async fn try_login(node: &Node, name: &str, password: &str) -> Response {
    let path = format!("auth/ldap/login/{}", utf8_percent_encode(name, NON_ALPHANUMERIC));
    let client = node.client().without_token().with_timeout(Duration::from_secs(60));
    client.call("POST", &path, Some(&json!({ "password": password }))).await.unwrap()
}

async fn login(node: &Node, name: &str, password: &str) -> Value {
    let response = try_login(node, name, password).await;
    assert_eq!(response.status, 200, "{name}: {}\n{}", response.text(), node.log());
    response.json()["auth"].clone()
}

async fn assert_refused(node: &Node, name: &str, password: &str) {
    let response = try_login(node, name, password).await;
    assert_eq!(
        (response.status, response.json()["errors"].clone()),
        (400, json!(["invalid credentials"])),
        "{name}"
    );
}

async fn single_node() -> Cluster {
    Box::pin(one_node().ready()).await.unwrap()
}

#[tokio::test]
#[ignore = "tests/run --all: needs slapd"]
async fn templates_get_the_username_in_lower_case() {
    let cluster = single_node().await;
    let Some(mut slapd) = Slapd::start(&cluster, "").await else { return };
    let node = cluster.at(0);
    let entry = "dn: uid=bob,ou=people,dc=example,dc=org\nchangetype: modify\n";
    slapd.modify(&format!("{entry}replace: sAMAccountName\nsAMAccountName: RDoe\n")).await;
    enable(node, slapd.config()).await;
    configure(node, json!({ "userattr": "sAMAccountName", "username_as_alias": true })).await;
    let id = login(node, "rdoe", "pw-bob").await["entity_id"].take();
    let entity = write(node, "identity/lookup/entity", json!({ "id": id })).await.data();
    let alias = &entity["aliases"][0];
    assert_eq!([&alias["name"], &alias["metadata"]["name"]], ["rdoe", "rdoe"]);
}

#[tokio::test]
#[ignore = "tests/run --all: needs slapd"]
async fn each_way_to_find_a_user_has_one_entity_for_all_spellings() {
    let cluster = single_node().await;
    let Some(slapd) = Slapd::start(&cluster, "").await else { return };
    let node = cluster.at(0);
    enable(node, slapd.config()).await;
    write(node, "sys/auth/ldap/tune", json!({ "user_lockout_config": { "lockout_disable": true } })).await;
    write(node, "auth/ldap/users/ANA", json!({ "policies": "own", "groups": "Guests" })).await;
    let entity = login(node, "ana", "pw-ana").await["entity_id"].clone();
    assert_ne!(entity, "");
    for settings in [
        json!({ "max_page_size": 1, "deny_null_bind": false }),
        json!({ "username_as_alias": true, "anonymous_group_search": true }),
        json!({ "binddn": "", "bindpass": "", "discoverdn": true }),
        json!({ "discoverdn": false }),
    ] {
        configure(node, settings.clone()).await;
        for name in ["ana", "ANA", " ana ", "ａｎａ"] {
            let auth = login(node, name, "pw-ana").await;
            assert_eq!(auth["policies"], json!(["default", "dev", "guests", "ops", "own"]), "{settings}");
            assert_eq!((&auth["entity_id"], &auth["metadata"]["username"]), (&entity, &json!("ana")));
        }
        // The directory takes this for "ana", too.
        assert_refused(node, "\u{aa}na", "pw-ana").await;
        // Characters of filters are only characters, in a username and in a DN.
        assert_eq!(login(node, "a*", "pw-a*").await["policies"], json!(["default"]));
        let eve = login(node, "eve (x) \\", "pw-eve (x) \\").await;
        assert_eq!(eve["policies"], json!(["default", "guests"]));
        for (name, password) in [("ana", "no"), ("an*", "pw-ana"), ("nobody", "no"), ("twin", "pw-twin")] {
            assert_refused(node, name, password).await;
        }
        assert_eq!(try_login(node, "ana", "").await.status, 400);
    }
    assert!(node.log().contains("2 entries match") && !node.log().contains("pw-ana"), "{}", node.log());

    configure(node, slapd.config()).await;
    configure(node, json!({ "userfilter": "(|(uid={{ .Username }})(mail={{.Username}}))" })).await;
    assert_eq!(login(node, "ana@example.org", "pw-ana").await["entity_id"], entity);
    // The directory returns this attribute as `uid`, so the entry shows no name for the alias.
    configure(node, json!({ "userfilter": "(userid={{.Username}})", "username_as_alias": true })).await;
    assert_refused(node, "ana", "pw-ana").await;
    configure(node, json!({ "userfilter": "", "upndomain": "corp.example" })).await;
    let bob = login(node, "bob", "pw-bob").await;
    assert_refused(node, "ana", "pw-ana").await;
    assert_refused(node, "robert", "pw-bob").await;
    configure(node, json!({ "enable_samaccountname_login": true })).await;
    assert_eq!(login(node, "robert", "pw-bob").await["entity_id"], bob["entity_id"]);
}

#[tokio::test]
#[ignore = "tests/run --all: needs slapd"]
async fn restrictions_are_enforced() {
    let cluster = single_node().await;
    let Some(slapd) = Slapd::start(&cluster, "").await else { return };
    let node = cluster.at(0);
    enable(node, slapd.config()).await;

    // Groups from an attribute of the user, such as memberOf.
    let people = slapd.config()["userdn"].clone();
    configure(
        node,
        json!({ "groupdn": people, "groupfilter": "(uid={{.Username}})", "groupattr": "seeAlso" }),
    )
    .await;
    write(node, "auth/ldap/groups/R,%20d", json!({ "policies": "research" })).await;
    assert_eq!(login(node, "ana", "pw-ana").await["policies"], json!(["default", "research"]));
    configure(node, json!({ "case_sensitive_names": true })).await;
    assert_eq!(login(node, "ana", "pw-ana").await["policies"], json!(["default"]));
    write(node, "auth/ldap/groups/R,%20D", json!({ "policies": "exact" })).await;
    assert_eq!(login(node, "ana", "pw-ana").await["policies"], json!(["default", "exact"]));
    write(node, "auth/ldap/users/bob", json!({ "policies": "root" })).await;
    assert_eq!(try_login(node, "bob", "pw-bob").await.status, 400);
    node.call("DELETE", "auth/ldap/users/bob", None).await.unwrap().ok().unwrap();

    let staff = "(&({{.UserAttr}}={{.Username}})(employeeType=staff))";
    for bindpass in ["", "search-secret"] {
        configure(node, json!({ "userfilter": staff, "bindpass": bindpass })).await;
        login(node, "ana", "pw-ana").await;
        assert_refused(node, "bob", "pw-bob").await;
    }
    configure(node, json!({ "token_bound_cidrs": "10.0.0.0/8" })).await;
    assert_eq!(try_login(node, "ana", "pw-ana").await.status, 403);
    configure(node, json!({ "token_bound_cidrs": "", "token_ttl": 70, "token_policies": "all" })).await;
    let auth = login(node, "ana", "pw-ana").await;
    assert_eq!((&auth["lease_duration"], &auth["policies"][0]), (&json!(70), &json!("all")));

    for name in ["ana", "ANA", " ana", "ａna", "Ana "] {
        assert_refused(node, name, "wrong").await;
    }
    assert_refused(node, "ana", "pw-ana").await;
    assert_refused(node, "\u{aa}na", "pw-ana").await;
    let locked = node.call("GET", "sys/locked-users", None).await.unwrap().data();
    let locked = &locked["by_namespace"][0]["mount_accessors"][0];
    assert_eq!(locked["alias_identifiers"], json!(["ana"]));
    let accessor = locked["mount_accessor"].as_str().unwrap();
    write(node, &format!("sys/locked-users/{accessor}/unlock/Ana"), json!({})).await;
    login(node, "ana", "pw-ana").await;
}

#[tokio::test]
async fn settings_that_cannot_be_enforced_are_refused() {
    let cluster = single_node().await;
    let node = cluster.at(0);
    enable(node, json!({ "binddn": "cn=a", "bindpass": "search-secret" })).await;
    let deep = format!("{}(a={{{{.Username}}}}){}", "(!".repeat(2_000), ")".repeat(2_000));
    for (field, value, message) in [
        ("userfilter", "(uid={{.Username | printf \"%s\"}})", "printf"),
        ("userfilter", "(objectClass=person)", "{{.Username}}"),
        ("userfilter", deep.as_str(), "nested"),
        ("groupfilter", "(member={{.UserDn}})", "{{.UserDn}}"),
        ("groupfilter", "(member={{.UserDN}}", "RFC 4515"),
        ("url", "ldap://a,https://b", "ldaps://HOST"),
        ("url", "ldap://a:70000", "ldaps://HOST"),
        ("url", "ldap://user:password@a", "ldaps://HOST"),
        ("certificate", "text", "TLS"),
        ("client_tls_cert", "text", "client_tls_key"),
        ("tls_max_version", "tls11", "tls12"),
        ("tls_min_version", "tls13", "tls_max_version"),
        ("dereference_aliases", "sometimes", "never"),
        ("schema", "racf", "openldap"),
        ("password_policy", "long", "password_policy"),
        ("rotation_period", "24h", "rotation_period"),
    ] {
        let response = post(node, "auth/ldap/config", json!({ field: value })).await;
        assert!(response.status == 400 && response.text().contains(message), "{field}: {}", response.text());
    }
    let shown = node.call("GET", "auth/ldap/config", None).await.unwrap();
    assert!(!shown.text().contains("search-secret"));
    configure(node, shown.data()).await;

    // No other spelling of a name gets around a deny.
    let policy = r#"path "auth/ldap/groups/*" { capabilities = ["update"] }
                    path "auth/ldap/groups/ops" { capabilities = ["deny"] }"#;
    write(node, "sys/policies/acl/groups", json!({ "policy": policy })).await;
    let created = write(node, "auth/token/create", json!({ "policies": ["groups"] })).await.json();
    let client = node.client().with_token(created["auth"]["client_token"].as_str().unwrap());
    for (name, status) in [("Dev", 204), ("OPS", 403), ("OPS/", 403)] {
        let response = client.call("POST", &format!("auth/ldap/groups/{name}"), Some(&json!({}))).await;
        assert_eq!(response.unwrap().status, status, "{name}");
    }
}

#[tokio::test]
#[ignore = "tests/run --all: needs slapd"]
async fn tls_is_verified_and_never_skipped() {
    let cluster = single_node().await;
    let settings = Slapd::tls_settings(&cluster) + "TLSVerifyClient demand\nsecurity tls=1";
    let Some(slapd) = Slapd::start(&cluster, &settings).await else { return };
    let without_tls = Slapd::start(&cluster, "").await.unwrap();
    let node = cluster.at(0);
    enable(node, slapd.config()).await;
    let files = cluster.pki().issue("client").unwrap();
    let [cert, key] = [files.cert, files.key].map(|file| std::fs::read_to_string(file).unwrap());
    let ca = cluster.pki().ca_pem();
    for (settings, status) in [
        (json!({}), 500),
        (json!({ "starttls": true, "certificate": ca }), 500),
        (json!({ "client_tls_cert": cert, "client_tls_key": key }), 200),
        (json!({ "url": format!("ldap://{}", without_tls.plain) }), 500),
        (json!({ "url": format!("ldaps://localhost:{}", slapd.tls.port()) }), 200),
        (json!({ "tls_min_version": "tls13", "tls_max_version": "tls13" }), 200),
        (json!({ "certificate": "" }), 500),
        (json!({ "insecure_tls": true }), 200),
    ] {
        configure(node, settings.clone()).await;
        assert_eq!(try_login(node, "ana", "pw-ana").await.status, status, "{settings}\n{}", node.log());
    }
}

#[tokio::test]
#[ignore = "tests/run --all: needs slapd"]
async fn renewal_asks_the_directory_again() {
    let cluster = ready_cluster().await;
    let Some(mut slapd) = Slapd::start(&cluster, "").await else { return };
    let node = cluster.at(cluster.others(cluster.leader().await.unwrap())[0]);
    enable(node, slapd.config()).await;
    node.call("DELETE", "auth/ldap/groups/ops", None).await.unwrap().ok().unwrap();
    let group =
        write(node, "identity/group", json!({ "type": "external", "policies": "external" })).await.data();
    let mount = node.call("GET", "sys/auth/ldap", None).await.unwrap().data();
    let alias = json!({ "name": "ops", "canonical_id": group["id"], "mount_accessor": mount["accessor"] });
    write(node, "identity/group-alias", alias).await;
    let renew = async |auth: &Value| {
        let by_token = post(node, "auth/token/renew", json!({ "token": auth["client_token"] })).await;
        let by_accessor =
            post(node, "auth/token/renew-accessor", json!({ "accessor": auth["accessor"] })).await;
        assert_eq!(by_token.status, by_accessor.status);
        by_token
    };
    let (ana, bob) = (login(node, "ana", "pw-ana").await, login(node, "bob", "pw-bob").await);
    assert_eq!(renew(&ana).await.json()["auth"]["identity_policies"], json!(["external"]));

    slapd.stop();
    assert_eq!(renew(&ana).await.status, 500);
    slapd
        .modify(
            "dn: cn=ops,ou=groups,dc=example,dc=org\nchangetype: modify\ndelete: memberUid\n\n\
             dn: cn=Dev,ou=groups,dc=example,dc=org\nchangetype: modify\ndelete: member\n\
             member: uid=bob,ou=people,dc=example,dc=org\n",
        )
        .await;
    assert_eq!(renew(&ana).await.json()["auth"]["policies"], json!(["default", "dev"]));
    assert!(renew(&bob).await.errors().contains("policies have changed"));

    let bob = login(node, "bob", "pw-bob").await;
    slapd
        .modify(
            "dn: uid=ana,ou=people,dc=example,dc=org\nchangetype: modify\nreplace: userPassword\n\
             userPassword: new\n\n\
             dn: uid=bob,ou=people,dc=example,dc=org\nchangetype: modify\nadd: uid\nuid: other\n-\n\
             delete: userPassword\n",
        )
        .await;
    assert_eq!(renew(&bob).await.status, 400);
    // A login with the new password does not help the tokens of the old one.
    let new = login(node, "ana", "new").await;
    assert_eq!((renew(&ana).await.status, renew(&new).await.status), (400, 200));
}

#[tokio::test]
#[ignore = "tests/run --all: needs slapd"]
async fn concurrent_requests_all_succeed() {
    let cluster = ready_cluster().await;
    let Some(slapd) = Slapd::start(&cluster, "").await else { return };
    enable(cluster.at(0), slapd.config()).await;
    let cluster = &cluster;
    let clients = (0..32).map(|n| async move {
        let node = cluster.at(n % 3);
        let auth = login(node, "ana", "pw-ana").await;
        write(node, "auth/ldap/config/rotate-root", json!({})).await;
        configure(node, json!({ "token_ttl": 600 + n })).await;
        write(node, "auth/ldap/groups/dev", json!({ "policies": "dev" })).await;
        write(node, "auth/ldap/users/bob", json!({ "policies": "own" })).await;
        write(node, "auth/token/renew", json!({ "token": auth["client_token"] })).await;
        login(node, "bob", "pw-bob").await;
    });
    join_all(clients).await;
    configure(cluster.at(0), slapd.config()).await;
    assert_eq!(try_login(cluster.at(0), "ana", "pw-ana").await.status, 500, "the first password is gone");
}

#[tokio::test]
#[ignore = "tests/run --all: needs slapd"]
async fn documented_commands_and_hvac_work() {
    let Some(python) = venv_program("python") else { return };
    let cluster = ready_cluster().await;
    let Some(slapd) = Slapd::start(&cluster, &Slapd::tls_settings(&cluster)).await else { return };
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let run = async |name: &str, mut command: Command| {
        let urls: Vec<_> = cluster.nodes().iter().map(Node::url).collect();
        command.current_dir(cluster.directory()).env("HOME", cluster.directory());
        command.env("VAULT_ADDR", &urls[0]).env("KEYSTEAD_URLS", urls.join(","));
        command.env("VAULT_CACERT", cluster.pki().ca_file()).env("VAULT_TOKEN", &cluster.keys().root_token);
        command.env("VAULT_LDAP_PASSWORD", "pw-ana").env("LDAP_URL", format!("ldap://{}", slapd.plain));
        let process = Process::start(name, command, &cluster.directory().join(name)).unwrap();
        assert!(process.wait(Duration::from_secs(120)).await.unwrap().success(), "{}", process.log());
        process.log()
    };
    let mut hvac = Command::new(python);
    hvac.arg(root.join("tests/hvac/ldap_login.py"));
    run("hvac", hvac).await;

    let guide = std::fs::read_to_string(root.join("docs/logins.md")).unwrap();
    let section = guide.split("\n## ").find(|section| section.starts_with("LDAP")).unwrap();
    let blocks = section.split("```console\n").skip(1).map(|block| block.split("```").next().unwrap());
    let script = blocks
        .collect::<String>()
        .replace("$ ", "")
        .replace("keystead ", &format!("{BINARY} "))
        .replace("ldap1.example.org", "localhost:1")
        .replace("ldap2.example.org", &format!("localhost:{}", slapd.tls.port()));
    std::fs::write(cluster.directory().join("directory-ca.pem"), cluster.pki().ca_pem()).unwrap();
    std::fs::write(cluster.directory().join("password.txt"), "search-secret").unwrap();
    let mut shell = Command::new("bash");
    shell.args(["-ec", &script]);
    let output = run("guide", shell).await;
    assert!(output.contains(r#"["admin" "default" "developer"]"#), "{output}");
}
