use std::sync::Arc;

use serde_json::{Value, json};

use super::*;
use crate::logical::{Operation, RequestPath};

fn acl(texts: &[&str]) -> Acl {
    let policies: Vec<Arc<Policy>> = texts
        .iter()
        .enumerate()
        .map(|(n, text)| Arc::new(Policy::parse(&format!("p{n}"), text).unwrap()))
        .collect();
    Acl::new(&policies, |name| (name == "identity.entity.id").then(|| "e-1".to_owned()))
}

fn path(text: &str) -> RequestPath {
    RequestPath::from_decoded(text.to_owned()).unwrap()
}

fn allowed(acl: &Acl, operation: Operation, path: &str, data: Value) -> bool {
    let Value::Object(data) = data else { panic!("not an object") };
    let path = &self::path(path);
    acl.authorize(&AclRequest { operation, creates: false, path, data: &data, wrap_ttl_s: None }).allowed()
}

fn reads(acl: &Acl, path: &str) -> bool {
    allowed(acl, Operation::Read, path, json!({}))
}

#[test]
fn all_forms_of_a_policy_are_parsed() {
    for text in [
        "path \"secret/a\" { capabilities = [\"read\", \"list\"] }",
        "# a comment\npath \"/secret/a\" {\n  capabilities = [\"read\", \"list\",]\n}\n",
        "name = \"x\"\npath \"secret/a\" { policy = \"read\" }",
        r#"{"path": {"secret/a": {"capabilities": ["read", "list"]}}}"#,
        r#"{"path": [{"secret/a": [{"capabilities": ["read", "list"]}]}]}"#,
    ] {
        let acl = acl(&[text]);
        assert!(reads(&acl, "secret/a"), "{text}");
        assert_eq!(acl.capabilities(&path("secret/a")), ["list", "read"], "{text}");
        assert_eq!(acl.capabilities(&path("secret/b")), ["deny"], "{text}");
    }
}

#[test]
fn deny_with_an_unknown_template_denies_all_names() {
    for denied in [
        "secret/data/{{identity.entity.aliases.x.name}}",
        "secret/data/{{nothing}}*",
        "secret/data/a-{{nothing}}",
    ] {
        let policy = format!(
            "path \"secret/data/*\" {{ capabilities = [\"read\"] }} path \"{denied}\" {{ capabilities = [\"deny\"] }}"
        );
        assert!(!reads(&acl(&[&policy]), "secret/data/tim"), "{denied}");
    }
}

#[test]
fn invalid_policies_are_refused_with_a_reason() {
    for (text, part) in [
        ("path \"x\" { capabilities = [\"reed\"] }", "path \"x\": invalid capability \"reed\""),
        ("path \"x\" { caps = [\"read\"] }", "path \"x\": invalid key \"caps\" on line 1"),
        ("\npaths \"x\" { capabilities = [\"read\"] }", "invalid key \"paths\" on line 2"),
        ("path \"x\" {", "At 1:1:"),
        ("path \"+*\" { capabilities = [\"read\"] }", "'+*' is forbidden"),
        ("path \"x\" { min_wrapping_ttl = \"5s\" max_wrapping_ttl = \"1s\" }", "cannot be less"),
        ("path \"x\" { control_group = {} }", "control_group is not supported"),
        ("path = \"x\"", "a path needs a block"),
        ("path \"x\" { policy = \"all\" }", "invalid policy \"all\""),
    ] {
        let error = Policy::parse("p", text).unwrap_err().to_string();
        assert!(error.starts_with("failed to parse policy: "), "{error}");
        assert!(error.contains(part), "{text}: {error}");
    }
}

#[test]
fn the_most_specific_rule_applies() {
    let acl = acl(&[r#"
        path "secret/*" { capabilities = ["read"] }
        path "secret/app/*" { capabilities = ["deny"] }
        path "secret/app/open" { capabilities = ["read"] }
        path "secret/+/config" { capabilities = ["update"] }
        path "kv/+/+/end" { capabilities = ["read"] }
        path "kv/a/+/end" { capabilities = ["deny"] }
        path "team/+/x*" { capabilities = ["read"] }
    "#]);
    for (path, read) in [
        ("secret/a", true),
        ("secret/", true),
        ("secret", false),
        ("secret/app/x", false),
        ("secret/app/open", true),
        // The first wildcard of the prefix is further right.
        ("secret/app/config", false),
        ("kv/b/c/end", true),
        ("kv/a/c/end", false),
        ("kv/b/c/d/end", false),
        ("team/t/xyz", true),
        ("team/t/xyz/deep", true),
        ("team/t/yxz", false),
        ("team/x", false),
    ] {
        assert_eq!(reads(&acl, path), read, "{path}");
    }
    assert_eq!(
        acl.capabilities(&path("secret/b/config")),
        ["update"],
        "a pattern without a trailing * is more specific"
    );
}

#[test]
fn deny_takes_precedence_over_a_broader_list() {
    for text in [
        r#"path "x/*" { capabilities = ["deny"] } path "+" { capabilities = ["list"] }"#,
        r#"path "x/*" { capabilities = ["deny"] } path "*" { capabilities = ["list"] }"#,
        r#"path "x/*" { capabilities = ["deny"] } path "x" { capabilities = ["list"] }"#,
    ] {
        let acl = acl(&[text]);
        assert!(!allowed(&acl, Operation::List, "x/", json!({})), "{text}");
        assert!(!allowed(&acl, Operation::List, "x/y/", json!({})), "{text}");
    }
    let open = acl(&[r#"path "x" { capabilities = ["list"] }"#]);
    assert!(allowed(&open, Operation::List, "x/", json!({})), "the name without a slash is sufficient");
    assert!(!reads(&open, "x/"));
}

/// The results of Vault 2.0.1, except where it lets a broad rule permit what a more specific one
/// denies.
#[test]
fn list_tries_the_path_with_and_without_a_slash() {
    let (list, deny, read) = ("list", "deny", "read");
    for (rules, path, expected) in [
        (&[("kv/+", list)][..], "kv/a/", true),
        (&[("kv/+", list)], "kv/a/b/", false),
        (&[("kv/a", list), ("kv/a*", deny)], "kv/a/", true),
        (&[("kv/a/", list), ("kv/a/*", deny)], "kv/a/", true),
        (&[("kv/a", read), ("kv/*", list)], "kv/a/", false),
        (&[("kv/*", list), ("kv/+", deny)], "kv/a/", false),
        (&[("kv/*", list), ("kv/+", deny)], "kv/", false),
        (&[("kv/+", deny), ("kv/+/*", list)], "kv/a/", false),
        (&[("kv/+/+", deny), ("kv/a/+/*", list)], "kv/a/b/", false),
        (&[("kv/+/+", list), ("k*", deny)], "kv/a/b/", true),
        (&[("kv/+", deny), ("kv/+/+", list)], "kv/a/b/", true),
        (&[("kv/a/*", read), ("kv/*", list)], "kv/a/", true),
        // Vault permits these.
        (&[("kv/*", list), ("kv/a/*", deny)], "kv/a/", false),
        (&[("kv/*", list), ("kv/+/a/", deny)], "kv/b/a/", false),
        (&[("kv/a", list), ("kv/a/*", deny)], "kv/a/", false),
        (&[("kv", list), ("kv/*", deny)], "kv/", false),
    ] {
        let text: String = rules
            .iter()
            .map(|(path, capability)| format!("path \"{path}\" {{ capabilities = [\"{capability}\"] }}\n"))
            .collect();
        assert_eq!(allowed(&acl(&[&text]), Operation::List, path, json!({})), expected, "{path}\n{text}");
    }
}

#[test]
fn both_forms_of_a_path_must_be_permitted() {
    let acl = acl(&[r#"
        path "users/*" { capabilities = ["read", "sudo"] }
        path "users/admin" { capabilities = ["deny"] }
        path "users/Root" { capabilities = ["deny"] }
        path "users/guest" { capabilities = ["read", "update"] }
        path "sys/mounts/*" { capabilities = ["delete"] }
        path "sys/mounts/prod/" { capabilities = ["deny"] }
    "#]);
    for (sent, canonical, read, sudo) in [
        ("users/Ann", "users/ann", true, true),
        ("users/Admin", "users/admin", false, false),
        ("users/Root", "users/root", false, false),
        ("users/Guest", "users/guest", true, false),
    ] {
        let mut both = path(sent);
        both.set_canonical(canonical.to_owned(), None);
        let decision = acl.authorize(&AclRequest {
            operation: Operation::Read,
            creates: false,
            path: &both,
            data: &serde_json::Map::new(),
            wrap_ttl_s: None,
        });
        assert_eq!((decision.allowed(), decision.sudo), (read, sudo), "{sent}");
        assert_eq!(acl.capabilities(&both).contains(&"read"), read, "{sent}");
    }
    assert!(allowed(&acl, Operation::Delete, "sys/mounts/test", json!({})));
    assert!(!allowed(&acl, Operation::Delete, "sys/mounts/prod", json!({})));
}

#[test]
fn parameters_of_a_query_are_checked() {
    let acl = acl(&[r#"
        path "deny" { capabilities = ["read", "list", "delete"] denied_parameters = { "version" = [] } }
        path "allow" { capabilities = ["read", "list", "delete"] allowed_parameters = { "version" = ["1"] } }
        path "need" { capabilities = ["read", "list", "delete"] required_parameters = ["version"] }
    "#]);
    for operation in [Operation::Read, Operation::List, Operation::Delete] {
        for (path, data, expected) in [
            ("deny", json!({}), true),
            ("deny", json!({ "Version": "1" }), false),
            ("allow", json!({}), true),
            ("allow", json!({ "version": "1" }), true),
            ("allow", json!({ "version": "2" }), false),
            ("need", json!({ "version": "1" }), true),
            ("need", json!({}), operation != Operation::Read),
        ] {
            assert_eq!(allowed(&acl, operation, path, data.clone()), expected, "{operation:?} {path} {data}");
        }
    }
}

#[test]
fn help_needs_no_rule() {
    assert!(allowed(&acl(&[]), Operation::Help, "secret/a", json!({})));
}

#[test]
fn policies_are_combined_and_deny_takes_precedence() {
    let acl = acl(&[
        r#"path "a" { capabilities = ["read"] } path "b" { capabilities = ["read"] }"#,
        r#"path "a" { capabilities = ["update"] } path "b" { capabilities = ["deny"] }"#,
        r#"path "b" { capabilities = ["read", "sudo"] }"#,
    ]);
    assert_eq!(acl.capabilities(&path("a")), ["read", "update"]);
    assert_eq!(acl.capabilities(&path("b")), ["deny"]);
    let decision = acl.authorize(&AclRequest {
        operation: Operation::Read,
        creates: false,
        path: &path("b"),
        data: &serde_json::Map::new(),
        wrap_ttl_s: None,
    });
    assert_eq!(decision.reason, acl::Reason::Denied);
    assert!(!decision.sudo);
    let from: Vec<&str> = decision.sources.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(from, ["p0", "p1", "p2"]);
}

#[test]
fn parameter_names_are_compared_without_case() {
    let acl = acl(&[r#"
        path "allow" { capabilities = ["update"] allowed_parameters = { "A" = ["x", "y*"] "n" = [5, true] "any" = [] } }
        path "deny" { capabilities = ["update"] denied_parameters = { "a" = ["x"] "b" = [] } }
        path "none" { capabilities = ["update"] denied_parameters = { "*" = [] } }
        path "need" { capabilities = ["update"] required_parameters = ["a"] }
        path "rest" { capabilities = ["update"] allowed_parameters = { "a" = ["x"] "*" = [] } }
    "#]);
    for (path, data, expected) in [
        ("allow", json!({}), true),
        ("allow", json!({ "a": "x" }), true),
        ("allow", json!({ "A": "yes" }), true),
        ("allow", json!({ "a": "no" }), false),
        ("allow", json!({ "n": 5 }), true),
        ("allow", json!({ "n": true }), true),
        ("allow", json!({ "n": 6 }), false),
        ("allow", json!({ "any": { "deep": 1 } }), true),
        ("allow", json!({ "other": 1 }), false),
        ("allow", json!({ "a": "x", "A": "no" }), false),
        ("deny", json!({ "a": "y" }), true),
        ("deny", json!({ "a": "x" }), false),
        ("deny", json!({ "A": "x", "a": "y" }), false),
        ("deny", json!({ "B": 1 }), false),
        ("none", json!({ "anything": 1 }), false),
        ("none", json!({}), true),
        ("need", json!({}), false),
        ("need", json!({ "a": 1 }), true),
        ("need", json!({ "A": 1 }), false), // handlers read `a` only
        ("rest", json!({ "b": 1 }), true),
        ("rest", json!({ "a": "y" }), false),
    ] {
        assert_eq!(allowed(&acl, Operation::Update, path, data.clone()), expected, "{path} {data}");
    }
}

#[test]
fn other_names_of_parameters_are_checked() {
    let acl = acl(&[r#"
        path "sys/policy/*" { capabilities = ["update"] denied_parameters = { "policy" = [] } }
        path "auth/token/create" { capabilities = ["update"] denied_parameters = { "lease" = [] } }
        path "secret/*" { capabilities = ["update"] denied_parameters = { "policy" = [] } }
        path "auth/new" { capabilities = ["update"] denied_parameters = { "token_policies" = ["admin"] } }
        path "auth/old" { capabilities = ["update"] denied_parameters = { "policies" = ["admin"] } }
        path "auth/some" { capabilities = ["update"] allowed_parameters = { "token_policies" = ["dev"] "*" = [] } }
    "#]);
    assert!(!allowed(&acl, Operation::Update, "sys/policy/a", json!({ "rules": "" })));
    assert!(!allowed(&acl, Operation::Update, "auth/token/create", json!({ "ttl": "1h" })));
    assert!(
        allowed(&acl, Operation::Update, "secret/a", json!({ "rules": "" })),
        "a secret has no such fields"
    );
    for path in ["auth/new", "auth/old", "auth/some"] {
        for name in ["token_policies", "policies"] {
            assert!(!allowed(&acl, Operation::Update, path, json!({ name: "admin" })), "{path} {name}");
            assert!(allowed(&acl, Operation::Update, path, json!({ name: "dev" })), "{path} {name}");
        }
    }
}

#[test]
fn a_permitted_parameter_permits_no_similar_name() {
    let acl = acl(&[r#"
        path "secret/*" { capabilities = ["update"] allowed_parameters = { "password" = [] "policies" = [] } }
        path "kv/*" { capabilities = ["update"] denied_parameters = { "password" = [] } }
    "#]);
    assert!(allowed(&acl, Operation::Update, "secret/x", json!({ "password": "p", "policies": "a" })));
    for name in ["token_password", "token_policies"] {
        assert!(!allowed(&acl, Operation::Update, "secret/x", json!({ name: "p" })), "{name}");
    }
    assert!(allowed(&acl, Operation::Update, "kv/x", json!({ "token_password": "p" })));
}

#[test]
fn unclosed_templates_are_refused() {
    for path in ["a/{{identity.entity.id/*", "a/identity.entity.id}}", "{{a {{b}}", "{{a}} b}}"] {
        let text = format!(r#"path "{path}" {{ capabilities = ["read"] }}"#);
        let error = Policy::parse("p", &text).unwrap().check_new().unwrap_err().to_string();
        assert!(error.contains("unbalanced templating characters"), "{path}: {error}");
    }
}

#[test]
fn rules_can_require_wrapping() {
    let acl =
        acl(&[r#"path "x" { capabilities = ["read"] min_wrapping_ttl = "1m" max_wrapping_ttl = 120 }"#]);
    let (x, data) = (path("x"), serde_json::Map::new());
    for (wrap_ttl_s, expected) in
        [(None, false), (Some(59), false), (Some(60), true), (Some(120), true), (Some(121), false)]
    {
        let request =
            AclRequest { operation: Operation::Read, creates: false, path: &x, data: &data, wrap_ttl_s };
        assert_eq!(acl.authorize(&request).allowed(), expected, "{wrap_ttl_s:?}");
    }
}

#[test]
fn template_values_never_widen_a_policy() {
    let text = r#"path "secret/{{identity.entity.id}}/*" { capabilities = ["read"] }
                  path "open/{{ identity.entity.metadata.team }}" { capabilities = ["read"] }"#;
    let policy = Arc::new(Policy::parse("p", text).unwrap());
    let with = |value: &str| {
        let value = value.to_owned();
        Acl::new(&[Arc::clone(&policy)], move |name| (name == "identity.entity.id").then(|| value.clone()))
    };
    let plain = with("e-1");
    assert!(reads(&plain, "secret/e-1/a"));
    assert!(!reads(&plain, "secret/e-2/a"));
    assert!(!reads(&plain, "open/"), "a rule with an unknown value is ignored");
    for value in ["*", "+", "a/b", "", "..", "a,b", "x*", "{{identity.entity.id}}", "\n"] {
        let acl = with(value);
        for path in ["secret/e-1/a", "secret/a/b/c", "secret/x/a", "secret/+/a"] {
            assert!(!reads(&acl, path), "{value:?} {path}");
        }
    }
}

#[test]
fn rule_with_a_refused_value_still_hides_broader_rules() {
    let text = r#"path "kv/*" { capabilities = ["read", "update"] }
                  path "kv/approvals/{{identity.entity.name}}/*" { capabilities = ["read"] }"#;
    let policies = [Arc::new(Policy::parse("p", text).unwrap())];
    for team in ["acme/shop", "Doe, Bob", "a{b}"] {
        let acl = Acl::new(&policies, |_| Some(team.to_owned()));
        assert!(!allowed(&acl, Operation::Update, &format!("kv/approvals/{team}/x"), json!({})), "{team}");
        assert!(reads(&acl, "kv/approvals/other/x"), "{team}");
    }
    assert!(reads(&Acl::new(&policies, |_| None), "kv/approvals/any/x"), "a rule without a value is dropped");
}

#[test]
fn denied_canonical_id_denies_entity_id() {
    let acl = acl(&[
        r#"path "identity/*" { capabilities = ["update"] denied_parameters = { canonical_id = ["a"] } }"#,
    ]);
    assert!(!allowed(&acl, Operation::Update, "identity/entity-alias", json!({ "entity_id": "a" })));
}

#[test]
fn builtin_policies_grant_their_capabilities() {
    let acl = acl(&[super::builtin::DEFAULT, super::builtin::RESPONSE_WRAPPING]);
    assert!(reads(&acl, "auth/token/lookup-self"));
    assert!(allowed(&acl, Operation::Update, "cubbyhole/a/b", json!({})));
    assert!(!reads(&acl, "sys/mounts"));
    assert!(!reads(&acl, "secret/a"));
    assert!(acl.may_permit_below("cubbyhole/"));
    assert!(!acl.may_permit_below("secret/"));
}
