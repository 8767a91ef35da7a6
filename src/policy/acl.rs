//! Merges the rules of several policies into an access control list, and checks requests.
//!
//! As in Vault, exactly one merged rule applies to a path: the rule for exactly this path, or else
//! the most specific one with a wildcard. Rules of several policies for the same pattern are
//! combined, and `deny` takes precedence.
//!
//! A request is permitted if both the rule for its canonical path and the rule for its path as sent
//! permit it. For an alias in the path, it is enough that no rule denies it.

use std::{
    borrow::Cow,
    cmp::Reverse,
    collections::{BTreeMap, HashMap},
    sync::{Arc, OnceLock},
};

use serde_json::{Map, Value};

use super::{
    param,
    parse::{Capability, CapabilitySet, Policy, Rule, add_values, smaller_limit},
    template::{self, Resolved},
};
use crate::logical::{MAX_PATH_SEGMENTS, Operation, RequestPath};

/// Endpoints whose paths name a mount or audit device.
/// These names are stored with a trailing slash, and a rule may contain it.
const MOUNT_ENDPOINTS: [&str; 3] = ["sys/mounts/", "sys/auth/", "sys/audit/"];

/// The properties of a request that policy rules can refer to.
pub struct AclRequest<'a> {
    /// The operation.
    pub operation: Operation,
    /// Whether the request writes to a path that does not exist yet.
    pub creates: bool,
    /// The path. For a LIST request, it ends with a slash.
    pub path: &'a RequestPath,
    /// The fields of the body or query.
    pub data: &'a Map<String, Value>,
    /// The requested lifetime of the wrapping token in seconds.
    pub wrap_ttl_s: Option<u64>,
}

/// The reason why the policies permit or deny a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    /// Permitted: the policy `root` permits everything.
    Root,
    /// Permitted by a rule.
    Allowed,
    /// Denied: no rule applies to the path.
    NoRule,
    /// Denied by a rule with the capability `deny`.
    Denied,
    /// Denied: the rule lacks the capability.
    Lacks(Capability),
    /// Denied: the request also needs this capability on another path.
    LacksElsewhere(Capability, String),
    /// Denied: the rule requires a wrapped response.
    Wrapping {
        /// Minimum lifetime of the wrapping token in seconds.
        min_s: u64,
        /// Maximum lifetime of the wrapping token in seconds. 0 means unlimited.
        max_s: u64,
    },
    /// Denied: this required parameter is missing.
    Required(String),
    /// Denied: the rule denies this parameter or its value.
    DeniedParameter(String),
    /// Denied: the rule does not permit this parameter or its value.
    NotAllowedParameter(String),
}

/// The result of checking a request against the policies, with the rule that applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AclDecision<'a> {
    /// The reason.
    pub reason: Reason,
    /// Whether the rule has the capability `sudo`.
    pub sudo: bool,
    /// The path pattern of the rule.
    pub pattern: Option<&'a str>,
    /// Names of the policies that contain the rule, with its line number in each.
    pub sources: &'a [(String, u32)],
}

impl AclDecision<'_> {
    /// Whether the request is permitted.
    pub fn allowed(&self) -> bool {
        matches!(self.reason, Reason::Root | Reason::Allowed)
    }

    /// The reason as a sentence for the operator.
    pub fn text(&self) -> String {
        match &self.reason {
            Reason::Root => "the root policy allows everything".to_owned(),
            Reason::Allowed => "the rule permits it".to_owned(),
            Reason::NoRule => "no rule applies to this path".to_owned(),
            Reason::Denied => "the rule has the capability deny".to_owned(),
            Reason::Lacks(capability) => {
                format!("the rule does not have the capability {}", capability.name())
            }
            Reason::LacksElsewhere(capability, path) => {
                format!("the request also needs the capability {} on {path}", capability.name())
            }
            Reason::Wrapping { min_s, max_s } => {
                let most = if *max_s == 0 { String::new() } else { format!(" and at most {max_s} seconds") };
                format!("the rule requires a wrapped response with a TTL of at least {min_s} seconds{most}")
            }
            Reason::Required(name) => format!("the rule requires the parameter {name}"),
            Reason::DeniedParameter(name) => format!("the rule denies the parameter {name} or its value"),
            Reason::NotAllowedParameter(name) => {
                format!("the rule does not allow the parameter {name} or its value")
            }
        }
    }
}

/// The combined rules of several policies for one path pattern.
#[derive(Debug, Clone, Default)]
struct Merged {
    rule: Rule,
    sources: Vec<(String, u32)>,
    /// The capabilities that each of the `sources` grants.
    grants: Vec<CapabilitySet>,
}

/// A path pattern with the wildcard `+`.
struct WildcardPattern {
    /// The segments of the pattern, without a trailing `*`.
    segments: Vec<String>,
    is_prefix: bool,
    /// Byte position of the first wildcard.
    first_wildcard: usize,
    /// Number of `+` wildcards.
    pluses: usize,
    merged: Merged,
}

impl WildcardPattern {
    fn new(merged: Merged) -> Self {
        let bare = merged.rule.path.strip_suffix('*');
        let body = bare.unwrap_or(&merged.rule.path);
        let segments: Vec<String> = body.split('/').map(str::to_owned).collect();
        Self {
            first_wildcard: body.find('+').unwrap_or(body.len()),
            pluses: segments.iter().filter(|segment| *segment == "+").count(),
            segments,
            is_prefix: bare.is_some(),
            merged,
        }
    }

    /// Whether the pattern matches a path with these segments.
    fn matches(&self, parts: &[&str]) -> bool {
        let length_fits = match self.is_prefix {
            true => parts.len() >= self.segments.len(),
            false => parts.len() == self.segments.len(),
        };
        length_fits && self.matches_common(parts)
    }

    /// Whether the pattern could match a path at or below `prefix`.
    fn may_match_below(&self, prefix: &str) -> bool {
        let parts: Vec<&str> = prefix.trim_end_matches('/').split('/').collect();
        (self.is_prefix || self.segments.len() >= parts.len()) && self.matches_common(&parts)
    }

    /// Compares the segments that both the pattern and the path have.
    fn matches_common(&self, parts: &[&str]) -> bool {
        self.segments.iter().zip(parts).enumerate().all(|(at, (own, part))| {
            let is_last = at + 1 == self.segments.len();
            own == "+" || own == part || (is_last && self.is_prefix && part.starts_with(own.as_str()))
        })
    }
}

/// The access control list of a token, merged from its policies.
pub struct Acl {
    /// The policies that the token has through its entity.
    pub identity_policies: Vec<String>,
    /// Whether the entity of the token is disabled or deleted. The list then permits nothing.
    pub is_entity_refused: bool,
    root: bool,
    rules: Rules,
    /// The rules with the values of their templates. Empty if no pattern has a capital letter.
    with_capitals: Vec<Applied>,
    /// These rules in lower case from a segment on, by the index of that segment.
    folded: Vec<OnceLock<Box<Rules>>>,
    /// Number of rules in the merged policies.
    count: usize,
}

/// A rule of a policy, with the values of its templates.
struct Applied {
    policy: String,
    rule: Rule,
    /// Whether it is a `deny` with wildcards in place of its templates.
    is_for_all_values: bool,
}

/// Merged rules, indexed by their patterns.
#[derive(Default)]
struct Rules {
    exact: HashMap<String, Merged>,
    /// Rules with a trailing `*`, by the text before it.
    prefixes: HashMap<String, Merged>,
    /// The lengths of the keys of `prefixes` in bytes, longest first.
    lengths: Vec<usize>,
    wild: Vec<WildcardPattern>,
    /// `deny` rules with a template that has no value. They take precedence over all other rules,
    /// because the rule with the value could be the most specific one.
    unresolved_denies: Vec<WildcardPattern>,
}

impl Acl {
    /// Merges policies to an access control list. `resolve` returns the values of their templates.
    /// Templates have names such as `identity.entity.id`. See [`template`] for the rules.
    pub fn new(policies: &[Arc<Policy>], resolve: impl Fn(&str) -> Option<String>) -> Self {
        let mut applied = Vec::new();
        for (policy, rule) in
            policies.iter().flat_map(|policy| policy.rules.iter().map(move |rule| (policy, rule)))
        {
            let (rule, is_for_all_values) = match template::resolved(&policy.name, rule, &resolve) {
                Resolved::Path(path) => (Rule { path, ..rule.clone() }, false),
                _ if rule.denies() => {
                    (Rule { path: template::for_all_values(rule, &resolve), ..rule.clone() }, true)
                }
                Resolved::Refused(path) => (Rule { path, line: rule.line, ..Rule::default() }, false),
                Resolved::Missing => continue,
            };
            applied.push(Applied { policy: policy.name.clone(), rule, is_for_all_values });
        }
        let (rules, count) = (Rules::new(&applied, None), applied.len());
        let has_capitals = applied.iter().any(|one| one.rule.path != one.rule.path.to_lowercase());
        let (with_capitals, folded) = match has_capitals {
            true => (applied, (0..=MAX_PATH_SEGMENTS).map(|_| OnceLock::new()).collect()),
            false => Default::default(),
        };
        let root = policies.iter().any(|policy| policy.name == "root");
        Self {
            identity_policies: Vec::new(),
            is_entity_refused: false,
            root,
            rules,
            with_capitals,
            folded,
            count,
        }
    }

    /// Number of rules in the merged policies.
    pub fn rules(&self) -> usize {
        self.count
    }

    /// Whether the token has the policy `root`.
    pub fn is_root(&self) -> bool {
        self.root
    }

    /// Whether the policies grant a capability on a path, in all its forms.
    pub fn grants(&self, capability: Capability, path: &RequestPath) -> bool {
        let on = |form: &str| self.rule(path, form, form.ends_with('/')).map(|merged| &merged.rule);
        let grants =
            |form| on(form).is_some_and(|rule| !rule.denies() && rule.capabilities.contains(capability));
        self.root
            || grants(path.as_str())
                && match path.with_aliases() {
                    Some(aliased) => {
                        [aliased, path.sent()].iter().all(|form| !on(form).is_some_and(Rule::denies))
                    }
                    None => path.sent_if_different().is_none_or(grants),
                }
    }

    /// Returns the names of the capabilities that the policies grant on a path.
    #[cfg(test)]
    pub fn capabilities(&self, path: &RequestPath) -> Vec<&'static str> {
        let granted = Capability::ALL.into_iter().filter(|one| self.grants(*one, path));
        if self.root { vec!["root"] } else { granted.collect::<CapabilitySet>().names() }
    }

    /// Whether the rule for a path restricts the fields of requests, or demands a wrapped response.
    pub fn restricts_fields(&self, path: &RequestPath) -> bool {
        self.rule(path, path.as_str(), false).is_some_and(|Merged { rule, .. }| {
            has_parameter_rules(rule) || rule.min_wrapping_ttl_s > 0 || rule.max_wrapping_ttl_s > 0
        })
    }

    /// Returns the `deny` for a name in a folder, unless the whole folder is denied.
    ///
    /// `path` returns the path of a name.
    pub fn denial_of_name(&self, name: &str, path: impl Fn(&str) -> RequestPath) -> Option<AclDecision<'_>> {
        let denial = |name: &str| {
            let path = path(name);
            self.rule(&path, path.as_str(), false).filter(|merged| merged.rule.denies() && !self.root)
        };
        // No rule can name a control character.
        let (of_name, of_folder) = (denial(name)?, denial("\u{1}"));
        of_folder
            .is_none_or(|of_folder| !std::ptr::eq(of_folder, of_name))
            .then(|| of_name.decision(Reason::Denied))
    }

    /// Returns the patterns without wildcards, with the names of their capabilities.
    pub fn exact_rules(&self) -> Vec<(String, Vec<&'static str>)> {
        let patterns = self.rules.exact.iter();
        patterns.map(|(path, merged)| (path.clone(), merged.rule.capabilities.names())).collect()
    }

    /// Returns the patterns with wildcards, with the names of their capabilities.
    /// A trailing `*` is omitted, as in Vault.
    pub fn glob_rules(&self) -> Vec<(String, Vec<&'static str>)> {
        let prefixes = self.rules.prefixes.iter().map(|(path, merged)| (path.clone(), merged));
        let wild = self.rules.wild.iter().map(|wild| (wild.merged.rule.path.clone(), &wild.merged));
        prefixes.chain(wild).map(|(path, merged)| (path, merged.rule.capabilities.names())).collect()
    }

    /// Whether the policies could permit any request at or below `prefix`.
    pub fn may_permit_below(&self, prefix: &str) -> bool {
        if self.root {
            return true;
        }
        let open = |merged: &Merged| merged.rule.capabilities.names() != [Capability::Deny.name()];
        let related = |pattern: &str| pattern.starts_with(prefix) || prefix.starts_with(pattern);
        self.rules.exact.iter().any(|(path, merged)| path.starts_with(prefix) && open(merged))
            || self.rules.prefixes.iter().any(|(path, merged)| related(path) && open(merged))
            || self.rules.wild.iter().any(|wild| open(&wild.merged) && wild.may_match_below(prefix))
    }

    /// Checks whether the policies permit a request.
    pub fn authorize(&self, request: &AclRequest<'_>) -> AclDecision<'_> {
        let without_rule = |reason, sudo| AclDecision { reason, sudo, pattern: None, sources: &[] };
        if self.root {
            return without_rule(Reason::Root, true);
        }
        // As in Vault, every valid token can read help texts.
        if request.operation == Operation::Help {
            return without_rule(Reason::Allowed, false);
        }
        let canonical = self.authorize_path(request.path.as_str(), request);
        let Some(sent) = request.path.sent_if_different() else { return canonical };
        if let Some(aliased) = request.path.with_aliases() {
            let mut others = [aliased, sent].into_iter().map(|form| self.authorize_path(form, request));
            return others.find(|other| other.reason == Reason::Denied).unwrap_or(canonical);
        }
        let sent = self.authorize_path(sent, request);
        let sudo = canonical.sudo && sent.sudo;
        AclDecision { sudo, ..if canonical.allowed() { sent } else { canonical } }
    }

    /// Returns the names of the policies that grant an operation on a path, for audit entries.
    pub fn granting_policies(&self, path: &RequestPath, operation: Operation, creates: bool) -> Vec<String> {
        if self.root {
            return vec!["root".to_owned()];
        }
        let merged = self.rule(path, path.as_str(), operation == Operation::List);
        let Some((merged, needed)) = merged.zip(needed_capability(operation, creates)) else {
            return Vec::new();
        };
        let granting =
            merged.sources.iter().zip(&merged.grants).filter(|(_, grants)| grants.contains(needed));
        let mut names: Vec<String> = granting.map(|((name, _), _)| name.clone()).collect();
        names.dedup();
        names
    }

    /// Checks whether the rule for `path` permits a request.
    /// `path` is one of the forms of its path.
    fn authorize_path(&self, path: &str, request: &AclRequest<'_>) -> AclDecision<'_> {
        let Some(merged) = self.rule(request.path, path, request.operation == Operation::List) else {
            return AclDecision { reason: Reason::NoRule, sudo: false, pattern: None, sources: &[] };
        };
        merged.decision(check_rule(&merged.rule, request))
    }

    /// Returns the merged rule that applies to one form of a path. `list` is true for a LIST request.
    fn rule(&self, path: &RequestPath, form: &str, list: bool) -> Option<&Merged> {
        let folded = path.folded_from().and_then(|segment| self.folded.get(segment));
        let rules = folded.map_or(&self.rules, |rules| {
            rules.get_or_init(|| Box::new(Rules::new(&self.with_capitals, path.folded_from())))
        });
        rules.rule(&fold(form, path.folded_from()), list)
    }
}

impl Merged {
    fn decision(&self, reason: Reason) -> AclDecision<'_> {
        let sudo = self.rule.capabilities.contains(Capability::Sudo);
        AclDecision { reason, sudo, pattern: Some(&self.rule.path), sources: &self.sources }
    }

    fn add(&mut self, Applied { policy, rule, .. }: &Applied) {
        merge(&mut self.rule, rule);
        self.sources.push((policy.clone(), rule.line));
        self.grants.push(rule.capabilities);
    }
}

impl Rules {
    /// Merges rules with equal patterns. From the segment `folded_from` on, their case is ignored.
    fn new(applied: &[Applied], folded_from: Option<usize>) -> Self {
        let (mut rules, mut by_pattern) = (Self::default(), BTreeMap::new());
        let empty = |path: &str| Merged {
            rule: Rule { path: path.to_owned(), ..Rule::default() },
            ..Merged::default()
        };
        for one in applied {
            let path = fold(&one.rule.path, folded_from);
            let bare = path.strip_suffix('/').filter(|bare| {
                one.rule.denies() && MOUNT_ENDPOINTS.iter().any(|endpoint| bare.starts_with(endpoint))
            });
            for path in bare.into_iter().chain([&*path]) {
                by_pattern.entry(path.to_owned()).or_insert_with(|| empty(path)).add(one);
                if one.is_for_all_values {
                    let mut alone = empty(path);
                    alone.add(one);
                    rules.unresolved_denies.push(WildcardPattern::new(alone));
                }
            }
        }
        for (path, merged) in by_pattern {
            if path.split('/').any(|segment| segment == "+") {
                rules.wild.push(WildcardPattern::new(merged));
            } else if let Some(prefix) = path.strip_suffix('*') {
                rules.lengths.push(prefix.len());
                rules.prefixes.insert(prefix.to_owned(), merged);
            } else {
                rules.exact.insert(path, merged);
            }
        }
        rules.lengths.sort_unstable_by(|a, b| b.cmp(a));
        rules.lengths.dedup();
        rules
    }

    /// Returns the merged rule that applies to a path. `list` is true for a LIST request.
    fn rule(&self, path: &str, list: bool) -> Option<&Merged> {
        if let Some(denied) = self.unresolved_deny(path) {
            return Some(denied);
        }
        if let Some(found) = self.exact.get(path) {
            return Some(found);
        }
        let Some(name) = path.strip_suffix('/').filter(|_| list) else {
            return self.broad_rule(path).map(|(_, merged)| merged);
        };
        // A rule for LIST may name a folder with or without a slash. As in Vault, the name without
        // a slash is tried first. Unlike Vault, it does not permit a folder that a more specific
        // rule denies.
        if let Some(found) = self.exact.get(name) {
            let denied = self.prefixes.get(path).filter(|merged| merged.rule.denies());
            return Some(denied.unwrap_or(found));
        }
        match (self.broad_rule(name), self.broad_rule(path)) {
            (Some(named), Some(folder)) if folder.1.rule.denies() && folder.0 > named.0 => Some(folder.1),
            (named, folder) => named.or(folder).map(|(_, merged)| merged),
        }
    }

    /// Returns a `deny` rule that would apply to a path with some value of its template.
    fn unresolved_deny(&self, path: &str) -> Option<&Merged> {
        let denies = |wild: &&WildcardPattern| {
            let parts: Vec<&str> = path.split('/').collect();
            // A template is never empty, so `a/{{name}}` does not deny a listing of `a/`.
            match parts.strip_suffix(&[""]) {
                Some(name) => wild.matches(name) || (wild.is_prefix && wild.matches(&parts)),
                None => wild.matches(&parts),
            }
        };
        self.unresolved_denies.iter().find(denies).map(|wild| &wild.merged)
    }

    /// Returns the most specific rule with a wildcard for a path, and its rank.
    fn broad_rule(&self, path: &str) -> Option<(Rank<'_>, &Merged)> {
        let plain = self
            .lengths
            .iter()
            .filter(|length| **length <= path.len() && path.is_char_boundary(**length))
            .find_map(|length| self.prefixes.get(&path[..*length]))
            .map(|merged| {
                let pattern = merged.rule.path.as_str();
                (rank(pattern, pattern.len() - 1, true, 0), merged)
            });
        if self.wild.is_empty() {
            return plain;
        }
        let parts: Vec<&str> = path.split('/').collect();
        let wild = self.wild.iter().filter(|wild| wild.matches(&parts)).map(|wild| {
            (rank(&wild.merged.rule.path, wild.first_wildcard, wild.is_prefix, wild.pluses), &wild.merged)
        });
        plain.into_iter().chain(wild).max_by(|a, b| a.0.cmp(&b.0))
    }
}

/// The specificity of a pattern. The rule with the greatest rank applies.
type Rank<'a> = (usize, bool, Reverse<usize>, usize, &'a str);

/// Returns the sort key of a pattern: the more specific one is greater.
/// As in Vault, a pattern is more specific if its first wildcard is further right, if it does not
/// end with `*`, if it has fewer `+`, if it is longer, or if it is lexicographically greater. The
/// first difference decides.
fn rank(pattern: &str, first_wildcard: usize, is_prefix: bool, pluses: usize) -> Rank<'_> {
    (first_wildcard, !is_prefix, Reverse(pluses), pattern.len(), pattern)
}

/// The capability that an operation needs. `creates` is true for a write to a new path.
fn needed_capability(operation: Operation, creates: bool) -> Option<Capability> {
    Some(match operation {
        Operation::Help => return None,
        Operation::Read => Capability::Read,
        Operation::List => Capability::List,
        Operation::Update if creates => Capability::Create,
        Operation::Update => Capability::Update,
        Operation::Patch => Capability::Patch,
        Operation::Delete => Capability::Delete,
    })
}

fn check_rule(rule: &Rule, request: &AclRequest<'_>) -> Reason {
    if rule.denies() {
        return Reason::Denied;
    }
    let Some(needed) = needed_capability(request.operation, request.creates) else { return Reason::Allowed };
    if !rule.capabilities.contains(needed) {
        return Reason::Lacks(needed);
    }
    let (min_s, max_s) = (rule.min_wrapping_ttl_s, rule.max_wrapping_ttl_s);
    if min_s > 0 || max_s > 0 {
        let fits = request.wrap_ttl_s.is_some_and(|ttl_s| ttl_s >= min_s && (max_s == 0 || ttl_s <= max_s));
        if !fits {
            return Reason::Wrapping { min_s, max_s };
        }
    }
    check_parameters(rule, request)
}

fn has_parameter_rules(rule: &Rule) -> bool {
    !(rule.required_parameters.is_empty()
        && rule.denied_parameters.is_empty()
        && rule.allowed_parameters.is_empty())
}

/// Checks the fields of the body or query.
fn check_parameters(rule: &Rule, request: &AclRequest<'_>) -> Reason {
    if !has_parameter_rules(rule) {
        return Reason::Allowed;
    }
    // Names are compared without regard to case, whichever spelling the engine reads.
    let fields = || request.data.iter().map(|(name, value)| (name.to_lowercase(), value));
    // As in Vault, LIST and DELETE do not need the required parameters.
    let optional = matches!(request.operation, Operation::List | Operation::Delete);
    // Engines read only fields with lower-case names.
    let is_missing = |required: &&String| !request.data.contains_key(*required);
    if let Some(missing) = rule.required_parameters.iter().find(is_missing).filter(|_| !optional) {
        return Reason::Required(missing.clone());
    }
    let path = request.path.as_str();
    for (name, value) in fields() {
        let denied = rule.denied_parameters.contains_key("*")
            || param::other_names(path, &name)
                .chain([name.as_str()])
                .filter_map(|name| rule.denied_parameters.get(name))
                .any(|values| param::denies(values, value));
        if denied {
            return Reason::DeniedParameter(name);
        }
    }
    if rule.allowed_parameters.is_empty() {
        return Reason::Allowed;
    }
    let any = rule.allowed_parameters.contains_key("*");
    for (name, value) in fields() {
        let permits = |values| param::allows(values, value);
        let allowed = match rule.allowed_parameters.get(&name) {
            Some(values) => permits(values),
            // `*` permits all other fields, but not a restricted field under its other name.
            None => {
                let mut others = param::other_names(path, &name);
                any && others.all(|other| rule.allowed_parameters.get(other).is_none_or(permits))
            }
        };
        if !allowed {
            return Reason::NotAllowedParameter(name);
        }
    }
    Reason::Allowed
}

/// Adds the capabilities and parameters of `rule` to the combined rule `into` for the same pattern.
fn merge(into: &mut Rule, rule: &Rule) {
    if into.denies() {
        return;
    }
    if rule.denies() {
        *into = Rule { path: into.path.clone(), capabilities: rule.capabilities, ..Rule::default() };
        return;
    }
    into.capabilities = into.capabilities.union(rule.capabilities);
    into.min_wrapping_ttl_s = smaller_limit(into.min_wrapping_ttl_s, rule.min_wrapping_ttl_s);
    into.max_wrapping_ttl_s = smaller_limit(into.max_wrapping_ttl_s, rule.max_wrapping_ttl_s);
    for (name, values) in &rule.allowed_parameters {
        add_values(&mut into.allowed_parameters, name, values);
    }
    for (name, values) in &rule.denied_parameters {
        add_values(&mut into.denied_parameters, name, values);
    }
    into.required_parameters.extend(rule.required_parameters.iter().cloned());
}

/// Returns a path or pattern in lower case from the segment with the index `from` on.
fn fold(path: &str, from: Option<usize>) -> Cow<'_, str> {
    match from.and_then(|from| path.splitn(from + 1, '/').nth(from)) {
        Some(name) => Cow::Owned(format!("{}{}", &path[..path.len() - name.len()], name.to_lowercase())),
        None => Cow::Borrowed(path),
    }
}
