//! Roles: which service accounts may log in, and which token they get.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Map, Value};

use super::api_server::{ApiServer, Failure, ServiceAccount};
use crate::{
    framework::{EngineRequest, MountView, NamedRecord, TokenFields, TokenParams},
    logical::{ApiError, HandlerResult, ResponseBody, glob_matches, record::record, settings::settings},
};

const ROLES: &str = "role";
const MAX_NAME_BYTES: usize = 256;
/// Maximum number of audiences of a token that a review asks for. One valid audience is enough.
const MAX_AUDIENCES: usize = 64;
const MAX_SELECTOR_BYTES: usize = 8_192;

settings! {
    /// A role.
    #[derive(Clone)]
    pub struct Role from RoleFields {
        stored name: String,
        /// Names of the service accounts that may log in. "*" matches any text.
        bound_service_account_names: Vec<String>,
        /// Their namespaces. "*" matches any text.
        bound_service_account_namespaces: Vec<String> => |role| {
            Some(Some(&role.bound_service_account_namespaces).filter(|globs| !globs.is_empty()))
        },
        /// A label selector in JSON or YAML for further namespaces. The reviewer must get namespaces.
        bound_service_account_namespace_selector: String,
        /// Audience that a token must have. Without it, tokens for every audience can log in.
        audience: String => |role| (!role.audience.is_empty()).then_some(&role.audience),
        /// Name of the entity alias: serviceaccount_uid (the default) or serviceaccount_name.
        sent alias_name_source: String => |role| {
            Some(if role.alias_is_name { "serviceaccount_name" } else { "serviceaccount_uid" })
        },
        /// Whether the alias of a login is `namespace/name`, and not the UID.
        stored alias_is_name: bool,
        /// Former name of token_num_uses.
        sent num_uses: i64,
        stored token: TokenParams,
    }
}
record!(Role);

/// A label selector of Kubernetes. All of its conditions must hold.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct LabelSelector {
    match_labels: BTreeMap<String, String>,
    match_expressions: Vec<Requirement>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Requirement {
    key: String,
    operator: Operator,
    #[serde(default)]
    values: Vec<String>,
}

#[derive(Deserialize)]
enum Operator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
}

impl LabelSelector {
    /// Parses JSON or YAML. `None` also for a selector without a condition, which would match all.
    fn parse(text: &str) -> Option<Self> {
        let selector: Self =
            serde_saphyr::from_str(Some(text).filter(|text| text.len() <= MAX_SELECTOR_BYTES)?).ok()?;
        (selector.match_labels.len() + selector.match_expressions.len() > 0).then_some(selector)
    }

    fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        let holds = |Requirement { key, operator, values }: &Requirement| {
            let is_in = labels.get(key).is_some_and(|value| values.contains(value));
            match operator {
                Operator::In => is_in,
                Operator::NotIn => !is_in,
                Operator::Exists => labels.contains_key(key),
                Operator::DoesNotExist => !labels.contains_key(key),
            }
        };
        self.match_labels.iter().all(|(key, value)| labels.get(key) == Some(value))
            && self.match_expressions.iter().all(holds)
    }
}

impl Role {
    /// Returns the audiences for a TokenReview: that of the role, or else those in the token's `claims`.
    pub fn audiences(&self, claims: &Value) -> Vec<String> {
        match &claims["aud"] {
            _ if !self.audience.is_empty() => vec![self.audience.clone()],
            Value::String(audience) => vec![audience.clone()],
            other => {
                let audiences = other.as_array().into_iter().flatten().filter_map(Value::as_str);
                audiences.take(MAX_AUDIENCES).map(str::to_owned).collect()
            }
        }
    }

    /// Checks that the role admits a service account. `jwt` is the token of its login.
    pub async fn check(
        &self,
        account: &ServiceAccount,
        server: &ApiServer,
        jwt: &str,
    ) -> Result<(), Failure> {
        let is_listed = |globs: &[String], name: &str| globs.iter().any(|glob| glob_matches(glob, name));
        let is_bound_name = is_listed(&self.bound_service_account_names, &account.name);
        let is_bound_namespace = match LabelSelector::parse(&self.bound_service_account_namespace_selector) {
            _ if is_listed(&self.bound_service_account_namespaces, &account.namespace) => true,
            // The name is refused below, whatever the labels are.
            Some(_) if !is_bound_name => true,
            Some(selector) => selector.matches(&server.labels(&account.namespace, jwt).await?),
            None => false,
        };
        let check = match (is_bound_namespace, is_bound_name) {
            (true, true) => return Ok(()),
            (true, false) => "bound_service_account_names",
            (false, _) => "bound_service_account_namespaces",
        };
        Err(Failure::new(check, format!("the role does not admit {account}")))
    }
}

impl NamedRecord for Role {
    const FOLDER: &'static [&'static str] = &[ROLES];

    fn show(&self, _: &mut MountView) -> Result<Map<String, Value>, ApiError> {
        let mut data = self.to_json();
        self.token.add_to(&mut data);
        Ok(data)
    }

    fn load(name: &str, view: &mut MountView) -> Result<Option<Self>, ApiError> {
        if name.is_empty() || name.len() > MAX_NAME_BYTES { Ok(None) } else { view.get(&[ROLES, name]) }
    }
}

pub fn write(
    request: &EngineRequest<'_>,
    (mut fields, mut token): (RoleFields, TokenFields),
    view: &mut MountView,
) -> HandlerResult {
    let name = request.param("name");
    if name.len() > MAX_NAME_BYTES {
        return Err(ApiError::invalid(format!("the name of a role has at most {MAX_NAME_BYTES} bytes")));
    }
    let mut role = Role { name: name.to_owned(), ..Role::load(name, view)?.unwrap_or_default() };
    role.merge(&mut fields);
    match fields.alias_name_source.as_deref() {
        None | Some("") => {}
        Some("serviceaccount_uid") => role.alias_is_name = false,
        Some("serviceaccount_name") => role.alias_is_name = true,
        Some(_) => {
            return Err(ApiError::invalid(
                "invalid alias_name_source, must be one of: serviceaccount_uid, serviceaccount_name",
            ));
        }
    }
    token.token_num_uses = role.token.either("num_uses", token.token_num_uses, fields.num_uses);
    role.token.change(token)?;
    check_bounds(&role).map_err(ApiError::invalid)?;
    role.save(name, view)?;
    let warning = format!(
        "Role {name} does not have an audience configured. While audiences are not required, consider specifying one \
         if your use case would benefit from additional JWT claim verification."
    );
    Ok(ResponseBody::NoContent.with_warnings(Vec::from_iter(role.audience.is_empty().then_some(warning))))
}

fn check_bounds(role: &Role) -> Result<(), &'static str> {
    let mixes_all = |globs: &[String]| globs.len() > 1 && globs.iter().any(|glob| glob == "*");
    let (names, namespaces) = (&role.bound_service_account_names, &role.bound_service_account_namespaces);
    let selector = &role.bound_service_account_namespace_selector;
    if names.is_empty() {
        Err("\"bound_service_account_names\" can not be empty")
    } else if namespaces.is_empty() && selector.is_empty() {
        Err(
            "\"bound_service_account_namespaces\" can not be empty if \"bound_service_account_namespace_selector\" is not set",
        )
    } else if mixes_all(names) || mixes_all(namespaces) {
        Err("can not mix \"*\" with values")
    } else if !selector.is_empty() && LabelSelector::parse(selector).is_none() {
        Err("invalid \"bound_service_account_namespace_selector\" configured")
    } else {
        Ok(())
    }
}
