//! Every field that restricts access is enforced or refused. `docs/threat-model.md` lists them.

use std::{collections::BTreeSet, time::Duration};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};

use super::token::{Client, auth, make, root};
use crate::{
    config::{LockoutConfig, UserLockouts},
    core::{
        Settings,
        test_replica::{ROOT, TestNode, cluster_with, leader, logical, request},
    },
    logical::{
        ApiError,
        Operation::{self, Delete, Read, Update},
        Request, ResponseBody,
    },
    quota::rate_limit::RateLimitDecision,
    secret::SecretString,
};

const HOUR: Duration = Duration::from_secs(3_600);

/// The object that has a restricting field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Object {
    NewToken,
    TokenRole,
    User,
    AppRole,
    SecretId,
    CertRole,
    UserpassMount,
    AppRoleMount,
    Rule,
    RateLimit,
    LeaseCount,
}

/// What a client tries. It succeeds without the restriction.
#[derive(Debug, Clone, Copy)]
enum Attempt {
    Login,
    LoginTwice,
    LoginLater,
    LoginAfterFailures,
    AskForAdmin,
    Use,
    UseTwice,
    UseLater,
    UseLaterAfterRenewal,
    UseFromElsewhere,
    UseDefaultPolicy,
    Renew,
    CreateChild,
}

/// The restrictions: the objects that have the field, its name and value, and what it forbids.
fn restrictions() -> Vec<(&'static [Object], &'static str, Value, Attempt)> {
    use Attempt::*;
    use Object::*;
    const LOGINS: &[Object] = &[User, AppRole, CertRole];
    const ROLES: &[Object] = &[TokenRole, User, AppRole, CertRole];
    const MOUNTS: &[Object] = &[UserpassMount, AppRoleMount];
    vec![
        (&[NewToken], "policies", json!(["default"]), Use),
        (&[NewToken], "no_default_policy", json!(true), UseDefaultPolicy),
        (&[NewToken], "ttl", json!(60), UseLater),
        (&[NewToken], "lease", json!(60), UseLater),
        (&[NewToken], "explicit_max_ttl", json!(60), UseLaterAfterRenewal),
        (&[NewToken], "period", json!(60), UseLaterAfterRenewal),
        (&[NewToken], "num_uses", json!(1), UseTwice),
        (&[NewToken], "type", json!("batch"), CreateChild),
        (&[NewToken, TokenRole], "renewable", json!(false), Renew),
        (&[TokenRole], "allowed_policies", json!(["app"]), AskForAdmin),
        (&[TokenRole], "allowed_policies_glob", json!(["ap*"]), AskForAdmin),
        (&[TokenRole], "disallowed_policies", json!(["admin", "root"]), AskForAdmin),
        (&[TokenRole], "disallowed_policies_glob", json!(["adm*", "root"]), AskForAdmin),
        (&[TokenRole], "explicit_max_ttl", json!(60), UseLaterAfterRenewal),
        (ROLES, "token_bound_cidrs", json!(["10.0.0.1"]), UseFromElsewhere),
        (ROLES, "bound_cidrs", json!(["10.0.0.0/24"]), UseFromElsewhere),
        (ROLES, "token_explicit_max_ttl", json!(60), UseLaterAfterRenewal),
        (ROLES, "token_period", json!(60), UseLaterAfterRenewal),
        (ROLES, "period", json!(60), UseLaterAfterRenewal),
        (ROLES, "token_no_default_policy", json!(true), UseDefaultPolicy),
        (ROLES, "token_num_uses", json!(1), UseTwice),
        (ROLES, "token_type", json!("batch"), CreateChild),
        (LOGINS, "token_bound_cidrs", json!(["192.0.2.0/24"]), Login),
        (LOGINS, "token_policies", json!(["other"]), Use),
        (LOGINS, "token_ttl", json!(60), UseLater),
        (LOGINS, "ttl", json!(60), UseLater),
        (LOGINS, "token_max_ttl", json!(60), UseLaterAfterRenewal),
        (LOGINS, "max_ttl", json!(60), UseLaterAfterRenewal),
        (&[AppRole], "secret_id_bound_cidrs", json!(["192.0.2.0/24"]), Login),
        (&[AppRole], "bound_cidr_list", json!(["192.0.2.0/24"]), Login),
        (&[AppRole], "secret_id_num_uses", json!(1), LoginTwice),
        (&[AppRole], "secret_id_ttl", json!(60), LoginLater),
        (&[SecretId], "cidr_list", json!(["192.0.2.0/24"]), Login),
        (&[SecretId], "token_bound_cidrs", json!(["10.0.0.0/24"]), UseFromElsewhere),
        (&[SecretId], "num_uses", json!(1), LoginTwice),
        (&[SecretId], "ttl", json!(60), LoginLater),
        (&[CertRole], "allowed_names", json!(["admin"]), Login),
        (&[CertRole], "allowed_common_names", json!(["admin"]), Login),
        (&[CertRole], "allowed_dns_sans", json!(["*.ours"]), Login),
        (&[CertRole], "allowed_email_sans", json!(["*@ours"]), Login),
        (&[CertRole], "allowed_uri_sans", json!(["spiffe://ours/*"]), Login),
        (&[CertRole], "allowed_organizations", json!(["ours"]), Login),
        (&[CertRole], "allowed_organizational_units", json!(["ours"]), Login),
        (&[CertRole], "required_extensions", json!(["1.2.3.4:ours"]), Login),
        (&[CertRole], "lease", json!(60), UseLater),
        (MOUNTS, "default_lease_ttl", json!(60), UseLater),
        (MOUNTS, "max_lease_ttl", json!(60), UseLaterAfterRenewal),
        (MOUNTS, "token_type", json!("batch"), CreateChild),
        (MOUNTS, "user_lockout_config", json!({ "lockout_threshold": 2 }), LoginAfterFailures),
        (&[AppRoleMount], "max_lease_ttl", json!(60), LoginLater),
        (&[Rule], "capabilities", json!(["deny"]), Use),
        (&[Rule], "policy", json!("deny"), Use),
        (&[Rule], "allowed_parameters", json!({ "options": [] }), Use),
        (&[Rule], "denied_parameters", json!([{ "data": [] }, { "options": [] }]), Use),
        (&[Rule], "required_parameters", json!(["options"]), Use),
        (&[Rule], "min_wrapping_ttl", json!(60), Use),
        (&[Rule], "max_wrapping_ttl", json!(60), Use),
        (&[RateLimit], "rate", json!(1), LoginTwice),
        (&[LeaseCount], "max_leases", json!(1), LoginTwice),
    ]
}

#[tokio::test]
async fn every_restriction_is_enforced() {
    let (mut faults, mut tried) = (Vec::new(), BTreeSet::new());
    for (objects, field, value, attempt) in restrictions() {
        for object in objects {
            let case = format!("{object:?} {field} {attempt:?}");
            if tried.insert(format!("{object:?} {attempt:?}"))
                && let Err(error) = Vault::new(leader(), *object, json!({})).await.attempt(attempt).await
            {
                faults.push(format!("{case}: fails without the restriction: {error}"));
            }
            let restricted = Vault::new(leader(), *object, json!({ field: value })).await;
            if !restricted.shows(field, &value).await {
                faults.push(format!("{case}: is not read back"));
            }
            match restricted.attempt(attempt).await {
                Ok(()) | Err(ApiError::Internal(_)) => faults.push(format!("{case}: is not enforced")),
                Err(_) => {}
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

#[tokio::test]
async fn unsupported_restriction_is_refused_unless_empty() {
    let vault = Vault::new(leader(), Object::CertRole, json!({})).await;
    let rule = |methods: Value| json!(json!({ "path": { "a": { "mfa_methods": methods } } }).to_string());
    for (path, field, restricting, empty) in [
        ("auth/cert/certs/r", "ocsp_enabled", json!(true), json!(false)),
        ("auth/cert/certs/r", "alias_metadata", json!({ "team": "a" }), json!({})),
        ("auth/cert/certs/r", "token_strictly_bind_ip", json!(true), json!(false)),
        ("auth/token/create", "entity_alias", json!("a"), json!("")),
        ("sys/auth/token/tune", "token_type", json!("batch"), json!("")),
        ("sys/mounts/secret/tune", "token_type", json!("batch"), json!("")),
        ("sys/mounts/secret/tune", "identity_token_key", json!("a"), json!("")),
        ("sys/auth/cert/tune", "user_lockout_config", json!({ "lockout_threshold": 1 }), json!({})),
        ("sys/quotas/rate-limit/q", "group_by", json!("entity_then_ip"), json!("")),
        ("sys/quotas/rate-limit/q", "secondary_rate", json!(1), json!(0)),
        ("sys/policies/acl/p", "policy", rule(json!(["totp"])), rule(json!([]))),
    ] {
        let refused = root(&vault.node).write(path, json!({ "rate": 99, field: restricting })).await;
        assert!(matches!(refused, Err(ApiError::Invalid(_))), "{path} {field}: {refused:?}");
        let accepted = root(&vault.node).write(path, json!({ "rate": 99, field: empty })).await;
        assert!(accepted.is_ok(), "{path} {field}: {accepted:?}");
    }
}

/// A vault with one object, and the credentials of a client that the object applies to.
struct Vault {
    node: TestNode,
    object: Object,
    /// The path of the object.
    path: &'static str,
    /// The path and the body of the request that gets a token.
    login: (&'static str, Value),
    certificate: Option<Vec<u8>>,
}

/// Returns the fields of both objects. Those of `more` take precedence.
fn with(mut fields: Value, more: &Value) -> Value {
    fields.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    fields
}

/// Returns a CA in PEM, and its certificate for `/O=other/CN=admin/CN=web` in DER.
fn certificates() -> (String, Vec<u8>) {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let mut params = CertificateParams::new(vec!["web.other".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::OrganizationName, "other");
    params.distinguished_name.push(DnType::CommonName, "admin");
    params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), "web");
    (ca.pem(), params.signed_by(&KeyPair::generate().unwrap(), &ca).unwrap().der().to_vec())
}

impl Vault {
    /// Creates the object with the fields `restriction`. Its tokens have the policy `app`.
    async fn new(node: TestNode, object: Object, restriction: Value) -> Self {
        use Object::*;
        let (path, method) = match object {
            NewToken => ("auth/token/lookup", "token"),
            TokenRole => ("auth/token/roles/r", "token"),
            Rule => ("sys/policies/acl/app", "token"),
            User => ("auth/userpass/users/r", "userpass"),
            UserpassMount => ("sys/auth/userpass/tune", "userpass"),
            AppRole => ("auth/approle/role/r", "approle"),
            SecretId => ("auth/approle/role/r/secret-id/lookup", "approle"),
            AppRoleMount => ("sys/auth/approle/tune", "approle"),
            LeaseCount => ("sys/quotas/lease-count/q", "approle"),
            CertRole => ("auth/cert/certs/r", "cert"),
            RateLimit => ("sys/quotas/rate-limit/q", "cert"),
        };
        let of =
            |owner: Object, fields: Value| if object == owner { with(fields, &restriction) } else { fields };
        let write = async |path: &str, data: Value| drop(root(&node).write(path, data).await.unwrap());
        let rules = json!({ "path": {
            "secret/*": of(Rule, json!({ "capabilities": ["create", "update"] })),
            "auth/token/create": { "capabilities": ["update"] },
        } });
        write("sys/policies/acl/app", json!({ "policy": rules.to_string() })).await;
        if method != "token" {
            write(&format!("sys/auth/{method}"), json!({ "type": method })).await;
        }
        if matches!(object, UserpassMount | AppRoleMount) {
            write(path, restriction.clone()).await;
        }
        let (role, mut certificate) = (json!({ "token_policies": "app" }), None);
        let login = match method {
            "userpass" => {
                write("auth/userpass/users/r", of(User, with(role, &json!({ "password": "s" })))).await;
                ("auth/userpass/login/r", json!({ "password": "s" }))
            }
            "approle" => {
                let fields = json!({ "role_id": "ID", "secret_id_ttl": "9000h" });
                write("auth/approle/role/r", of(AppRole, with(role, &fields))).await;
                write("auth/approle/role/r/custom-secret-id", of(SecretId, json!({ "secret_id": "s" })))
                    .await;
                ("auth/approle/login", json!({ "role_id": "ID", "secret_id": "s" }))
            }
            "cert" => {
                let (ca, der) = certificates();
                certificate = Some(der);
                write("auth/cert/certs/r", of(CertRole, with(role, &json!({ "certificate": ca })))).await;
                ("auth/cert/login", json!({}))
            }
            _ if object == TokenRole => {
                write(path, restriction.clone()).await;
                ("auth/token/create/r", json!({ "policies": "app" }))
            }
            _ => ("auth/token/create", of(NewToken, json!({ "policies": "app" }))),
        };
        if matches!(object, RateLimit | LeaseCount) {
            let quota = json!({ "path": format!("auth/{method}"), "role": "r", "interval": "1h" });
            write(path, with(with(quota, &json!({ "rate": 9, "max_leases": 9 })), &restriction)).await;
        }
        Self { node, object, path, login, certificate }
    }

    /// Whether a read of the object shows the value of a field.
    async fn shows(&self, field: &str, value: &Value) -> bool {
        let look_up = async |data: Value| {
            Value::Object(logical(root(&self.node).write(self.path, data).await.unwrap()).data.unwrap())
        };
        let shown = match self.object {
            Object::NewToken => look_up(json!({ "token": self.log_in(json!({})).await.unwrap() })).await,
            Object::SecretId => look_up(json!({ "secret_id": "s" })).await,
            _ => self.node.data(self.path).await,
        };
        match (self.object, field) {
            (Object::Rule, _) => shown["policy"].as_str().unwrap().contains(&value.to_string()),
            (Object::NewToken, "no_default_policy") => shown["policies"] == json!(["app"]),
            (Object::NewToken, "ttl" | "lease") => shown["creation_ttl"] == *value,
            (Object::SecretId, "ttl" | "num_uses") => shown[format!("secret_id_{field}")] == *value,
            (_, "lease") => shown["token_ttl"] == *value,
            (_, "bound_cidr_list") => shown["secret_id_bound_cidrs"] == *value,
            (_, "user_lockout_config") => shown["user_lockout_threshold"] == value["lockout_threshold"],
            _ => shown[field] == *value,
        }
    }

    fn request(&self, token: Option<&str>, path: &str, data: &Value) -> Request {
        let mut request = request(Update, path, &data.to_string());
        request.token = token.map(|token| SecretString::new(token.to_owned()));
        request.client_address = "10.0.0.1:5".to_owned();
        request.client_certificates.clone_from(&self.certificate);
        request
    }

    async fn write(&self, token: &str, path: &str, data: Value) -> Result<(), ApiError> {
        self.node.core.handle(self.request(Some(token), path, &data)).await.result.map(drop)
    }

    /// Gets a token. `changes` replace fields of the request.
    async fn log_in(&self, changes: Value) -> Result<String, ApiError> {
        let (path, data) = (self.login.0, with(self.login.1.clone(), &changes));
        let request = self.request(path.starts_with("auth/token/").then_some(ROOT), path, &data);
        if let RateLimitDecision::Limited { allowed: false, .. } =
            self.node.core.check_rate_limit_by_role(&request)
        {
            return Err(ApiError::TooManyRequests("rate limit".to_owned()));
        }
        let auth = logical(self.node.core.handle(request).await.result?).auth.unwrap();
        Ok(auth.client_token.expose().to_owned())
    }

    async fn attempt(&self, attempt: Attempt) -> Result<(), ApiError> {
        use Attempt::*;
        let wait = || self.node.replica.shared.advance(HOUR);
        match attempt {
            LoginTwice => drop(self.log_in(json!({})).await.unwrap()),
            LoginLater => wait(),
            LoginAfterFailures => {
                for _ in 0..2 {
                    self.log_in(json!({ "password": "wrong", "secret_id": "wrong" })).await.unwrap_err();
                }
            }
            AskForAdmin => return self.log_in(json!({ "policies": "admin" })).await.map(drop),
            _ => {}
        }
        let token = self.log_in(json!({})).await;
        if matches!(attempt, Login | LoginTwice | LoginLater | LoginAfterFailures) {
            return token.map(drop);
        }
        let (token, data) = (token.unwrap(), json!({ "data": { "a": 1 } }));
        let renew = async || self.write(&token, "auth/token/renew-self", json!({ "increment": "9h" })).await;
        let mut request = self.request(Some(&token), "secret/data/a", &data);
        match attempt {
            UseTwice => self.write(&token, "secret/data/a", data).await.unwrap(),
            UseLater => wait(),
            UseLaterAfterRenewal => {
                renew().await.unwrap();
                wait();
            }
            UseFromElsewhere => request.client_address = "192.0.2.1:5".to_owned(),
            UseDefaultPolicy => return self.write(&token, "cubbyhole/a", data).await,
            Renew => return renew().await,
            CreateChild => return self.write(&token, "auth/token/create", json!({})).await,
            _ => {}
        }
        self.node.core.handle(request).await.result.map(drop)
    }
}

/// Creates a token whose only policy has these rules.
async fn limited<'a>(node: &'a TestNode, rules: &str) -> Client<'a> {
    root(node).write("sys/policies/acl/limited", json!({ "policy": rules })).await.unwrap();
    make(&root(node), json!({ "policies": "limited", "no_default_policy": true })).await
}

#[tokio::test]
async fn certificate_with_allowed_names_logs_in() {
    let allowed = json!({ "allowed_organizations": "ours,oth*", "allowed_common_names": "web" });
    let vault = Vault::new(leader(), Object::CertRole, allowed).await;
    assert_eq!(vault.attempt(Attempt::Login).await, Ok(()));
    // A new role with the same name does not get the organizations of the deleted one.
    let certificate = vault.node.data(vault.path).await["certificate"].clone();
    vault.node.call(Delete, vault.path, "{}").await.unwrap();
    let fields = json!({ "name": "r", "display_name": "", "certificate": certificate });
    assert_eq!(root(&vault.node).write(vault.path, fields).await, Ok(ResponseBody::NoContent));
    let shown = vault.node.data(vault.path).await;
    assert_eq!((&shown["allowed_organizations"], &shown["display_name"]), (&Value::Null, &json!("r")));
}

#[tokio::test]
async fn revoke_orphan_does_not_revive_tokens() {
    let node = leader();
    for revokes_grandparent in [false, true] {
        let grandparent = make(&root(&node), json!({ "ttl": "9h" })).await;
        let parent = make(&grandparent, json!({ "ttl": "60s" })).await;
        let child = make(&parent, json!({ "ttl": "9h" })).await;
        match revokes_grandparent {
            true => drop(grandparent.write("auth/token/revoke-self", json!({})).await.unwrap()),
            false => node.replica.shared.advance(HOUR),
        }
        let refused = root(&node).write("auth/token/revoke-orphan", json!({ "token": parent.token })).await;
        assert_eq!(refused, Err(ApiError::invalid("token to revoke not found")));
        assert_eq!(child.me().await, Err(ApiError::InvalidToken));
    }
}

#[tokio::test]
async fn renewal_uses_the_current_token_role() {
    let vault = Vault::new(leader(), Object::TokenRole, json!({ "token_period": "24h" })).await;
    let client = Client { node: &vault.node, token: vault.log_in(json!({})).await.unwrap() };
    let renew = async || client.write("auth/token/renew-self", json!({})).await;
    for (change, ttl_s) in [
        (json!({ "token_period": "1h" }), 3_600),
        (json!({ "token_explicit_max_ttl": "10m" }), 600),
        (json!({ "token_explicit_max_ttl": 0 }), 3_600),
    ] {
        root(&vault.node).write(vault.path, change).await.unwrap();
        let granted_s = auth(renew().await)["lease_duration"].as_u64().unwrap();
        assert!((ttl_s - 60..=ttl_s).contains(&granted_s), "{granted_s} instead of {ttl_s}");
    }
    vault.node.call(Delete, vault.path, "{}").await.unwrap();
    assert!(renew().await.unwrap_err().to_string().contains("could not be found, not renewing"));
}

/// Sends a request that asks for a wrapped response. Returns the wrapping token and its TTL.
async fn wrap(
    node: &TestNode,
    token: Option<&str>,
    operation: Operation,
    path: &str,
) -> Result<(String, u64), ApiError> {
    let mut request = request(operation, path, "{}");
    request.token = token.map(|token| SecretString::new(token.to_owned()));
    request.wrap_ttl_s = Some(876_000 * 3_600);
    let info = logical(node.core.handle(request).await.result?).wrap_info.unwrap();
    Ok((info.token.expose().to_owned(), info.ttl))
}

#[tokio::test]
async fn rewrap_and_unwrap_need_a_policy() {
    let node = leader();
    let denied = limited(&node, r#"path "sys/wrapping/*" { capabilities = ["deny"] }"#).await;
    let (token, _) = wrap(&node, Some(ROOT), Update, "sys/tools/random").await.unwrap();
    let body = json!({ "token": token });
    for path in ["sys/wrapping/rewrap", "sys/wrapping/unwrap"] {
        assert_eq!(denied.write(path, body.clone()).await, Err(ApiError::PermissionDenied));
        let mut anonymous = denied.request(Update, path, &body);
        anonymous.token = None;
        assert_eq!(node.core.handle(anonymous).await.result, Err(ApiError::unauthenticated()));
    }
    // Unwrapping into a new wrapping token would be a rewrap.
    let again = wrap(&node, Some(&token), Update, "sys/wrapping/unwrap").await;
    assert!(matches!(again, Err(ApiError::Forbidden(_))), "{again:?}");
    Client { node: &node, token }.write("sys/wrapping/unwrap", body).await.unwrap();
    let (token, _) = wrap(&node, Some(ROOT), Update, "sys/tools/random").await.unwrap();
    let own = Client { node: &node, token }.write("sys/wrapping/rewrap", json!({})).await;
    assert_eq!(own, Err(ApiError::PermissionDenied));
}

#[tokio::test]
async fn wrapping_needs_a_token_and_has_a_maximum_ttl() {
    let node = leader();
    let (wrapping, ttl_s) = wrap(&node, Some(ROOT), Read, "sys/internal/ui/mounts").await.unwrap();
    assert_eq!(ttl_s, Settings::default().max_lease_ttl_s);
    for (token, path) in [
        (None, "sys/internal/ui/mounts"),
        (Some(wrapping.as_str()), "sys/internal/ui/mounts"),
        (Some(wrapping.as_str()), "sys/wrapping/lookup"),
    ] {
        let refused = wrap(&node, token, Read, path).await;
        assert!(matches!(refused, Err(ApiError::Forbidden(_))), "{path}: {refused:?}");
    }
}

#[tokio::test]
async fn repeated_blocks_of_a_rule_all_apply() {
    let node = leader();
    let rule = |more: &str| format!("path \"secret/*\" {{\n capabilities = [\"create\"]\n {more}\n}}");
    let blocks = "denied_parameters { data = [] }\n denied_parameters { options = [] }";
    let client = limited(&node, &rule(blocks)).await;
    assert_eq!(client.write("secret/data/a", json!({ "data": {} })).await, Err(ApiError::PermissionDenied));
    let blocks = "allowed_parameters { data = [\"a\"] }\n allowed_parameters { data = [] }";
    let client = limited(&node, &rule(blocks)).await;
    assert_eq!(client.write("secret/data/a", json!({ "data": {} })).await, Err(ApiError::PermissionDenied));
    for twice in [
        "denied_parameters = { a = [] }\n denied_parameters = { b = [] }",
        "denied_parameters { a = [1], a = [2] }",
        "required_parameters = [\"a\"]\n required_parameters = [\"b\"]",
    ] {
        let refused = root(&node).write("sys/policies/acl/p", json!({ "policy": rule(twice) })).await;
        assert!(refused.unwrap_err().to_string().contains("can only be defined once"), "{twice}");
    }
}

#[tokio::test]
async fn role_that_disallows_default_leaves_it_out() {
    let node = leader();
    let root = root(&node);
    let role = json!({ "allowed_policies": "x", "disallowed_policies": "root,default" });
    root.write("auth/token/roles/r", role).await.unwrap();
    root.write("auth/token/create/r", json!({})).await.unwrap();
    assert!(root.write("auth/token/create/r", json!({ "policies": "default" })).await.is_err());
}

#[tokio::test]
async fn templated_deny_beats_every_other_rule() {
    let node = leader();
    let rules = r#"path "secret/*" { capabilities = ["read"] }
                   path "secret/data/ann/*" { capabilities = ["read"] }
                   path "secret/data/{{identity.entity.metadata.a/b}}/own/*" { capabilities = ["deny"] }"#;
    let client = limited(&node, rules).await;
    for path in ["secret/data/ann/own/a", "secret/data/bob/own/a"] {
        assert_eq!(client.read(path).await, Err(ApiError::PermissionDenied), "{path}");
    }
    assert_eq!(client.read("secret/data/ann/a").await, Err(ApiError::NotFound));
    let written = root(&node).write("sys/policies/acl/p", json!({ "policy": rules })).await;
    assert_eq!(written, Ok(ResponseBody::NoContent));
    let default = node.data("sys/policies/acl/default").await;
    assert_eq!(root(&node).write("sys/policies/acl/default", default).await, Ok(ResponseBody::NoContent));
}

#[tokio::test]
async fn path_of_one_field_changes_no_other() {
    let restriction = json!({ "token_bound_cidrs": "10.0.0.1/32" });
    for object in [Object::User, Object::AppRole] {
        let vault = Vault::new(leader(), object, restriction.clone()).await;
        let fields = json!({ "token_policies": "new", "token_bound_cidrs": [], "token_period": 9999 });
        root(&vault.node).write(&format!("{}/policies", vault.path), fields).await.unwrap();
        let shown = vault.node.data(vault.path).await;
        let shown = json!([shown["token_policies"], shown["token_bound_cidrs"], shown["token_period"]]);
        assert_eq!(shown, json!([["new"], ["10.0.0.1"], 0]), "{object:?}");
        let other_name =
            vault.node.write(&format!("{}/token-period", vault.path), r#"{"token_period":1}"#).await;
        assert_eq!(other_name, Err(ApiError::UnsupportedPath { authenticated: true }));
    }
}

#[tokio::test]
async fn batch_tokens_of_a_mount_keep_the_limits_of_the_role() {
    let vault = Vault::new(leader(), Object::AppRoleMount, json!({ "token_type": "batch" })).await;
    vault.node.write("auth/approle/role/r", r#"{"token_period":60}"#).await.unwrap();
    assert_eq!(vault.attempt(Attempt::UseLater).await, Err(ApiError::InvalidToken));
    vault.node.write("auth/approle/role/r", r#"{"token_num_uses":1}"#).await.unwrap();
    assert!(vault.attempt(Attempt::Login).await.unwrap_err().to_string().contains("limited use count"));
}

#[tokio::test]
async fn lockout_of_the_configuration_file_applies() {
    let config = LockoutConfig { threshold: 2, ..LockoutConfig::default() };
    let user_lockouts = UserLockouts { approle: config, ldap: config, userpass: config };
    for (object, method, name) in [(Object::User, "userpass", "r"), (Object::AppRole, "approle", "ID")] {
        let (node, _) = cluster_with(&Settings { user_lockouts, ..Settings::default() });
        let vault = Vault::new(node, object, json!({})).await;
        assert!(vault.attempt(Attempt::LoginAfterFailures).await.is_err(), "{method}");
        assert_eq!(vault.node.data("sys/locked-users").await["total"], 1);
        let mount = vault.node.data(&format!("sys/auth/{method}")).await;
        let unlock = format!("sys/locked-users/{}/unlock/{name}", mount["accessor"].as_str().unwrap());
        vault.node.write(&unlock, "{}").await.unwrap();
        assert_eq!(vault.attempt(Attempt::Login).await, Ok(()));
    }
}

#[tokio::test]
async fn reads_need_sudo_where_vault_needs_it() {
    let node = leader();
    let client = limited(&node, r#"path "sys/*" { capabilities = ["read"] }"#).await;
    for path in ["sys/auth/token", "sys/auth/token/tune", "sys/leases"] {
        assert_eq!(client.read(path).await, Err(ApiError::PermissionDenied), "{path}");
    }
    client.read("sys/mounts/auth/token/tune").await.unwrap();
}

#[tokio::test]
async fn mount_can_trim_the_slash_of_a_write() {
    let node = leader();
    let config = json!({ "trim_request_trailing_slashes": true, "allowed_managed_keys": ["k"] });
    root(&node).write("sys/mounts/c", json!({ "type": "kv", "config": config })).await.unwrap();
    let shown = node.data("sys/mounts/c/tune").await;
    assert_eq!(with(shown.clone(), &config), shown);
    let deep = format!("c/{}x", "a/".repeat(60));
    node.write(&format!("{deep}/"), r#"{"a":1}"#).await.unwrap();
    assert_eq!(node.data(&deep).await["a"], 1);
    let rules = r#"path "c/*" { capabilities = ["create", "update"] }
                   path "c/x" { capabilities = ["deny"] }"#;
    let refused = limited(&node, rules).await.write("c/x/", json!({ "a": 1 })).await;
    assert_eq!(refused, Err(ApiError::PermissionDenied));
    node.write("sys/mounts/c/tune", r#"{"trim_request_trailing_slashes":false}"#).await.unwrap();
    assert!(node.write("c/x/", r#"{"a":1}"#).await.is_err());
}
