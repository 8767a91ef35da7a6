//! Whether policies allow a request: the one function that the pipeline, `sys/capabilities`,
//! `sys/policies/explain` and `policy test` use.
//!
//! The policies must allow the path in all its forms, and grant what its route declares with [`Also`].

use serde_json::{Map, Value};

use super::{Access, canonical, engine_requests::engine_access, routes};
use crate::{
    core::registry,
    framework::{Also, route::params},
    logical::{Operation, RequestPath, fields::parse_value},
    policy::{Acl, AclDecision, AclRequest, Capability, Reason},
    state::MountTable,
    token,
};

/// Checks a request against the policies. The caller has made its path canonical and replaced its aliases.
pub fn decide<'a>(acl: &'a Acl, request: &AclRequest<'_>, mounts: &MountTable) -> AclDecision<'a> {
    let decision = acl.authorize(request);
    if !decision.allowed() || acl.is_root() {
        return decision;
    }
    missing_right(acl, request, decision.pattern, mounts).unwrap_or(decision)
}

/// Whether the policies grant a capability on a path, whatever the fields of the request are.
pub fn grants(acl: &Acl, capability: Capability, path: &RequestPath, mounts: &MountTable) -> bool {
    let (operation, data) = (capability.operation(), &Map::new());
    let request = AclRequest { operation, creates: false, path, data, wrap_ttl_s: None };
    acl.grants(capability, path)
        && (capability == Capability::Sudo
            || missing_right(acl, &request, acl.authorize(&request).pattern, mounts).is_none())
}

/// Returns the refusal for the first of the route's further rights that the policies do not grant.
///
/// `pattern` is that of the rule that allows the request itself.
fn missing_right<'a>(
    acl: &'a Acl,
    request: &AclRequest<'_>,
    pattern: Option<&str>,
    mounts: &MountTable,
) -> Option<AclDecision<'a>> {
    let (path, own) = (request.path.as_str(), routes::find(request.path, request.operation));
    let (prefix, route_path, further_rights) = match own.is_engine_route() {
        true => {
            let (mount, rest) = mounts.route(path)?;
            let route = registry::find_route(mount, rest, request.operation)?;
            (mount.path.as_str(), route.path, route.further_rights)
        }
        false => ("", own.path, own.further_rights),
    };
    further_rights.iter().find_map(|also| {
        let (Also::Needs(_, template) | Also::NeedsIfWildcard(_, template) | Also::NoDeny(template)) = *also;
        let (fixed, field) = template.split_once('<').unwrap_or((template, ""));
        let fixed = params(route_path, &path[prefix.len()..])
            .fold(fixed.to_owned(), |text, (name, value)| text.replace(&format!("{{{name}}}"), value));
        let other_path = |name: &str| {
            let mut path = RequestPath::for_policies(format!("{prefix}{fixed}{name}"));
            canonical::resolve(&mut path, request.operation, Some(mounts));
            path
        };
        let names = match field.strip_suffix('>') {
            Some(field) => names_in(request.data, field, matches!(also, Also::NoDeny(_))),
            None => vec![String::new()],
        };
        names.iter().find_map(|name| match *also {
            Also::NoDeny(_) => acl.denial_of_name(name, other_path),
            Also::NeedsIfWildcard(..) if pattern.is_some_and(|rule| names_endpoint(rule, route_path)) => None,
            Also::Needs(capability, _) | Also::NeedsIfWildcard(capability, _) => {
                let other = other_path(name);
                let reason = Reason::LacksElsewhere(capability, other.as_str().to_owned());
                // Limits on the fields of Vault's endpoint say nothing about those of ours.
                let is_limited =
                    capability == Capability::Update && field.is_empty() && acl.restricts_fields(&other);
                (!acl.grants(capability, &other) || is_limited).then_some(AclDecision {
                    reason,
                    sudo: false,
                    pattern: None,
                    sources: &[],
                })
            }
        })
    })
}

/// Returns the items of a field, as a handler reads a list. `with_whole` adds its value as one text.
fn names_in(data: &Map<String, Value>, field: &str, with_whole: bool) -> Vec<String> {
    // The handler refuses a value of another type.
    let Some(value) = data.get(field) else { return Vec::new() };
    let mut names: Vec<String> = parse_value(field, value).unwrap_or_default();
    names.extend(parse_value::<String>(field, value).ok().filter(|_| with_whole));
    names.iter().map(|name| name.trim_matches('/').to_owned()).filter(|name| !name.is_empty()).collect()
}

/// Whether the last segment of a rule's pattern is that of a route. `+/metadata/*` is for KV.
fn names_endpoint(pattern: &str, route_path: &str) -> bool {
    !pattern.starts_with('+')
        && pattern.trim_end_matches(['*', '/']).rsplit('/').next() == route_path.rsplit('/').next()
}

/// Whether policies allow a request, and why.
pub struct PolicyCheck<'a> {
    /// Whether the request is permitted.
    pub allowed: bool,
    /// Why, as a sentence for the operator.
    pub reason: String,
    /// The result of the access control list, with the rule that applied.
    pub decision: AclDecision<'a>,
}

/// Explains the decision about a request that needs `capability`. Some paths also need `sudo`.
pub fn explain<'a>(
    acl: &'a Acl,
    capability: Capability,
    path: &RequestPath,
    mounts: &MountTable,
    data: &Map<String, Value>,
    wrap_ttl_s: Option<u64>,
) -> PolicyCheck<'a> {
    let operation = capability.operation();
    let route = routes::find(path, operation);
    let access = if route.is_engine_route() { engine_access(mounts, path, operation) } else { route.access };
    // On all other paths a write is an update, even if it creates something.
    let has_create = route.is_engine_route() || path.as_str().starts_with(token::ROLES);
    let creates = capability == Capability::Create && has_create;
    let decision = decide(acl, &AclRequest { operation, creates, path, data, wrap_ttl_s }, mounts);
    let (allowed, reason) = match access {
        _ if capability == Capability::Sudo && decision.sudo => (true, decision.text()),
        _ if capability == Capability::Sudo => (false, "no rule grants sudo on the path".to_owned()),
        Access::Public | Access::Login | Access::OptionalToken => {
            (true, "the path needs no policy".to_owned())
        }
        Access::Sudo if decision.allowed() && !decision.sudo => {
            (false, "the path also needs sudo, which the rule does not grant".to_owned())
        }
        _ => (decision.allowed(), decision.text() + &kv_hint(acl, &decision, path, operation, mounts)),
    };
    PolicyCheck { allowed, reason, decision }
}

/// Returns a hint if a rule would apply to a secret of KV version 2, but lacks `data/` or `metadata/`.
fn kv_hint(
    acl: &Acl,
    decision: &AclDecision<'_>,
    path: &RequestPath,
    operation: Operation,
    mounts: &MountTable,
) -> String {
    let hint = || {
        let (mount, rest) = mounts.route(path.as_str()).filter(|(mount, _)| mount.engine == "kv-v2")?;
        let (folder, secret) = rest.split_once('/')?;
        let path = &RequestPath::for_policies(format!("{}{secret}", mount.path));
        let request = AclRequest { operation, creates: false, path, data: &Map::new(), wrap_ttl_s: None };
        let pattern = acl.authorize(&request).pattern.filter(|_| decision.reason == Reason::NoRule)?;
        Some(format!(
            ". The rule for {pattern} lacks \"{folder}/\" after the mount, which KV version 2 needs"
        ))
    };
    hint().unwrap_or_default()
}
