//! Parses the text of a policy, which is HCL or JSON.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;

use super::param::ParamValue;
use crate::{
    config::hcl::{self, Item, Value},
    logical::{Operation, time::parse_duration_s},
};

/// A capability in a policy rule, such as `read`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Capability {
    /// Write to a path that does not exist yet.
    Create,
    /// Delete data.
    Delete,
    /// No access. Takes precedence over all other capabilities.
    Deny,
    /// List the names in a folder.
    List,
    /// Change a part of the data (HTTP method PATCH).
    Patch,
    /// Read data.
    Read,
    /// Use paths that need root privileges.
    Sudo,
    /// Write to a path that exists.
    Update,
}

impl Capability {
    /// All capabilities, in alphabetical order.
    pub const ALL: [Self; 8] = [
        Self::Create,
        Self::Delete,
        Self::Deny,
        Self::List,
        Self::Patch,
        Self::Read,
        Self::Sudo,
        Self::Update,
    ];

    /// Name of the capability in the text of a policy.
    pub fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Delete => "delete",
            Self::Deny => "deny",
            Self::List => "list",
            Self::Patch => "patch",
            Self::Read => "read",
            Self::Sudo => "sudo",
            Self::Update => "update",
        }
    }

    /// Returns an operation that needs the capability.
    /// `Read` for `sudo`, which is needed in addition to others.
    pub fn operation(self) -> Operation {
        match self {
            Self::List => Operation::List,
            Self::Create | Self::Update => Operation::Update,
            Self::Patch => Operation::Patch,
            Self::Delete => Operation::Delete,
            Self::Read | Self::Sudo | Self::Deny => Operation::Read,
        }
    }

    /// Returns the capability with this name. `None` if it is unknown.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|capability| capability.name() == name)
    }
}

/// A set of capabilities.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CapabilitySet(u8);

impl CapabilitySet {
    /// Adds a capability.
    pub fn insert(&mut self, capability: Capability) {
        self.0 |= 1 << capability as u8;
    }

    /// Whether the set contains a capability.
    pub fn contains(self, capability: Capability) -> bool {
        self.0 & 1 << capability as u8 != 0
    }

    /// Returns the capabilities that are in at least one of the sets.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Names of the capabilities in alphabetical order.
    /// Only `deny` if the set contains it or is empty.
    pub fn names(self) -> Vec<&'static str> {
        if self.0 == 0 || self.contains(Capability::Deny) {
            return vec![Capability::Deny.name()];
        }
        Capability::ALL.into_iter().filter(|one| self.contains(*one)).map(Capability::name).collect()
    }
}

impl FromIterator<Capability> for CapabilitySet {
    fn from_iter<I: IntoIterator<Item = Capability>>(all: I) -> Self {
        let mut set = Self::default();
        all.into_iter().for_each(|one| set.insert(one));
        set
    }
}

/// A rule of a policy: the contents of one `path` block.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rule {
    /// The path pattern, without a leading slash.
    /// It can have a trailing `*`, and `+` for a whole segment.
    pub path: String,
    /// The line number of the block in the text of the policy.
    pub line: u32,
    /// The capabilities that the rule grants.
    pub capabilities: CapabilitySet,
    /// The permitted parameters with their permitted values.
    /// If empty, all parameters are permitted.
    pub allowed_parameters: BTreeMap<String, BTreeSet<ParamValue>>,
    /// The denied parameters with their denied values.
    pub denied_parameters: BTreeMap<String, BTreeSet<ParamValue>>,
    /// The parameters that a request must have.
    pub required_parameters: BTreeSet<String>,
    /// Minimum lifetime of the wrapping token in seconds. 0 means no minimum.
    pub min_wrapping_ttl_s: u64,
    /// Maximum lifetime of the wrapping token in seconds. 0 means no maximum.
    pub max_wrapping_ttl_s: u64,
    /// Whether the value of a template in the path may have several segments.
    pub allows_slashes: bool,
    /// An argument that the block sets twice. Both values apply.
    pub repeated_argument: Option<String>,
}

impl Rule {
    /// Whether the rule has the capability `deny`.
    pub fn denies(&self) -> bool {
        self.capabilities.contains(Capability::Deny)
    }

    /// Whether the path contains a template such as `{{identity.entity.id}}`.
    pub fn is_templated(&self) -> bool {
        self.path.contains("{{")
    }
}

/// A parsed ACL policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    /// The name.
    pub name: String,
    /// The rules in the order of the text.
    pub rules: Vec<Rule>,
}

impl Policy {
    /// Returns an error if a rule sets an argument twice, or its path has an unbalanced `{{` or `}}`.
    /// [`Policy::parse`] accepts both because commands also read the policies of other servers.
    /// Rules with such a path match nothing.
    ///
    /// # Errors
    /// [`PolicyError`] with the path of the rule.
    pub fn check_new(&self) -> Result<(), PolicyError> {
        if let Some((rule, key)) =
            self.rules.iter().find_map(|rule| Some((rule, rule.repeated_argument.as_ref()?)))
        {
            return Err(PolicyError::at(
                rule.line,
                format!(
                    "path \"{}\": The argument \"{key}\" was already set. Each argument can only be defined once",
                    rule.path
                ),
            ));
        }
        let is_balanced = |path: &str| {
            let mut parts = path.split("{{").enumerate();
            parts.all(|(number, part)| part.matches("}}").count() == usize::from(number > 0))
        };
        match self.rules.iter().find(|rule| !is_balanced(&rule.path)) {
            None => Ok(()),
            Some(rule) => Err(PolicyError::at(
                rule.line,
                format!("path \"{}\": unbalanced templating characters", rule.path),
            )),
        }
    }
}

/// The reason why the text of a policy is invalid. It quotes keys and capabilities from the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("failed to parse policy: {reason}")]
pub struct PolicyError {
    /// The number of the line with the mistake. As in Vault, most messages do not have it.
    pub line: u32,
    reason: String,
}

impl PolicyError {
    fn at(line: u32, reason: String) -> Self {
        Self { line, reason }
    }
}

/// The key with which a rule accepts `/` in the values of its templates. The name is OpenBao's.
pub(super) const ALLOW_SLASHES: &str = "allow_slashes_in_identity_templates";

const KEYS: [&str; 12] = [
    ALLOW_SLASHES,
    "comment",
    "capabilities",
    "subscribe_event_types",
    "policy",
    "allowed_parameters",
    "denied_parameters",
    "required_parameters",
    "min_wrapping_ttl",
    "max_wrapping_ttl",
    "mfa_methods",
    "control_group",
];

impl Policy {
    /// Parses the text of a policy.
    ///
    /// # Errors
    /// [`PolicyError`] with the position and the reason.
    pub fn parse(name: &str, text: &str) -> Result<Self, PolicyError> {
        let items = hcl::parse(text).map_err(|error| {
            PolicyError::at(error.line, format!("At {}:1: {}", error.line, error.message))
        })?;
        let mut rules = Vec::new();
        for Item { key, line, value, .. } in items {
            match (key.as_str(), value) {
                ("name", Value::Scalar(_)) => {}
                ("path", value) => parse_paths(value, line, &mut rules)?,
                (key, _) => return Err(invalid_key(None, key, line)),
            }
        }
        Ok(Self { name: name.to_owned(), rules })
    }
}

fn invalid_key(path: Option<&str>, key: &str, line: u32) -> PolicyError {
    let place = path.map(|path| format!("path \"{path}\": ")).unwrap_or_default();
    PolicyError::at(line, format!("1 error occurred:\n\t* {place}invalid key \"{key}\" on line {line}\n\n"))
}

/// Parses `path "x" { .. }` in HCL or JSON. In JSON, it can also be an array of such objects.
fn parse_paths(value: Value, line: u32, rules: &mut Vec<Rule>) -> Result<(), PolicyError> {
    match value {
        Value::Object(paths) => {
            for Item { key, line, value, .. } in paths {
                match value {
                    Value::Object(body) => rules.push(parse_rule(&key, line, body)?),
                    Value::List(bodies) => {
                        for body in bodies {
                            let Value::Object(body) = body else { return Err(block_expected(line)) };
                            rules.push(parse_rule(&key, line, body)?);
                        }
                    }
                    Value::Scalar(_) => return Err(block_expected(line)),
                }
            }
            Ok(())
        }
        Value::List(all) => all.into_iter().try_for_each(|one| parse_paths(one, line, rules)),
        Value::Scalar(_) => Err(block_expected(line)),
    }
}

fn block_expected(line: u32) -> PolicyError {
    PolicyError::at(
        line,
        format!("At {line}:1: a path needs a block: path \"x\" {{ capabilities = [\"read\"] }}"),
    )
}

fn parse_rule(path: &str, line: u32, body: Vec<Item>) -> Result<Rule, PolicyError> {
    let original = path;
    let wrong_at =
        |line: u32| move |what: String| PolicyError::at(line, format!("path \"{original}\": {what}"));
    let wrong = wrong_at(line);
    let path = path.strip_prefix('/').unwrap_or(path);
    if path.contains("+*") {
        return Err(wrong("invalid use of wildcards ('+*' is forbidden)".to_owned()));
    }
    let repeated_argument = repeated_argument(&body);
    let mut rule = Rule { path: path.to_owned(), line, repeated_argument, ..Rule::default() };
    for Item { key, line, value, .. } in body {
        let wrong = wrong_at(line);
        if !KEYS.contains(&key.as_str()) {
            return Err(invalid_key(Some(original), &key, line));
        }
        match key.as_str() {
            "capabilities" => {
                for name in
                    texts(value).ok_or_else(|| wrong("capabilities must be a list of names".to_owned()))?
                {
                    // Vault's capabilities for events and snapshots. They grant nothing here.
                    if matches!(name.as_str(), "subscribe" | "recover") {
                        continue;
                    }
                    let capability = Capability::parse(&name)
                        .ok_or_else(|| wrong(format!("invalid capability \"{name}\"")))?;
                    rule.capabilities.insert(capability);
                }
            }
            "policy" => {
                let name = text(value).ok_or_else(|| wrong("policy must be a name".to_owned()))?;
                let all = legacy(&name).ok_or_else(|| wrong(format!("invalid policy \"{name}\"")))?;
                rule.capabilities = rule.capabilities.union(all.iter().copied().collect());
            }
            "allowed_parameters" => {
                // As in Vault, lists are joined. So an empty list does not lift an earlier one.
                for (name, values) in parameters(value).ok_or_else(|| wrong(format!("invalid {key}")))? {
                    rule.allowed_parameters.entry(name).or_default().extend(values);
                }
            }
            "denied_parameters" => {
                for (name, values) in parameters(value).ok_or_else(|| wrong(format!("invalid {key}")))? {
                    add_values(&mut rule.denied_parameters, &name, &values);
                }
            }
            "required_parameters" => {
                let names = texts(value).ok_or_else(|| wrong(format!("invalid {key}")))?;
                rule.required_parameters.extend(names.iter().map(|name| name.to_lowercase()));
            }
            "min_wrapping_ttl" => {
                let min_s = seconds(value).ok_or_else(|| wrong(format!("error parsing {key}")))?;
                rule.min_wrapping_ttl_s = rule.min_wrapping_ttl_s.max(min_s);
            }
            "max_wrapping_ttl" => {
                let max_s = seconds(value).ok_or_else(|| wrong(format!("error parsing {key}")))?;
                rule.max_wrapping_ttl_s = smaller_limit(rule.max_wrapping_ttl_s, max_s);
            }
            ALLOW_SLASHES => {
                let allows = text(value).and_then(|text| text.parse().ok());
                rule.allows_slashes = allows.ok_or_else(|| wrong(format!("{key} must be true or false")))?;
            }
            // It limits only the capability `subscribe`.
            "subscribe_event_types" => {}
            "comment" => {}
            "mfa_methods" if matches!(&value, Value::List(methods) if methods.is_empty()) => {}
            // Ignoring the rule would suggest a protection that does not exist.
            _ => return Err(wrong(format!("{key} is not supported"))),
        }
    }
    let (min, max) = (rule.min_wrapping_ttl_s, rule.max_wrapping_ttl_s);
    if max > 0 && max < min && rule.repeated_argument.is_none() {
        return Err(wrong("max_wrapping_ttl cannot be less than min_wrapping_ttl".to_owned()));
    }
    if rule.capabilities.contains(Capability::Deny) {
        rule.capabilities = [Capability::Deny].into_iter().collect();
    }
    Ok(rule)
}

/// Returns a key that is set twice with `=`, in a block or in one of its blocks.
fn repeated_argument(items: &[Item]) -> Option<String> {
    let mut seen = BTreeSet::new();
    items.iter().find_map(|item| match &item.value {
        _ if item.is_argument && !seen.insert(&item.key) => Some(item.key.clone()),
        Value::Object(inner) => repeated_argument(inner),
        _ => None,
    })
}

/// Returns the smaller of two limits, where 0 means no limit.
pub(super) fn smaller_limit(one: u64, other: u64) -> u64 {
    if one == 0 || other == 0 { one.max(other) } else { one.min(other) }
}

/// Adds values of the parameter `name` to the permitted or denied ones.
pub(super) fn add_values(
    into: &mut BTreeMap<String, BTreeSet<ParamValue>>,
    name: &str,
    values: &BTreeSet<ParamValue>,
) {
    match into.get_mut(name) {
        None => {
            into.insert(name.to_owned(), values.clone());
        }
        // An empty set permits or denies all values.
        Some(own) if own.is_empty() || values.is_empty() => own.clear(),
        Some(own) => own.extend(values.iter().cloned()),
    }
}

/// Returns the capabilities for a value of `policy`, which is an older syntax.
fn legacy(name: &str) -> Option<&'static [Capability]> {
    use Capability::{Create, Delete, Deny, List, Read, Sudo, Update};
    Some(match name {
        "deny" => &[Deny],
        "read" => &[Read, List],
        "write" => &[Create, Read, Update, Delete, List],
        "sudo" => &[Create, Read, Update, Delete, List, Sudo],
        _ => return None,
    })
}

fn text(value: Value) -> Option<String> {
    match value {
        Value::Scalar(text) => Some(text.to_string()),
        _ => None,
    }
}

fn texts(value: Value) -> Option<Vec<String>> {
    match value {
        Value::List(all) => all.into_iter().map(text).collect(),
        one => text(one).map(|one| vec![one]),
    }
}

fn seconds(value: Value) -> Option<u64> {
    let seconds = parse_duration_s(&Json::String(text(value)?))?;
    u64::try_from(seconds).ok()
}

/// Returns the names and values in a block of parameters. A name can occur several times.
fn parameters(value: Value) -> Option<Vec<(String, BTreeSet<ParamValue>)>> {
    match value {
        Value::Object(items) => {
            let pairs = items.into_iter().map(|Item { key, value, .. }| {
                let values = match param(value)? {
                    ParamValue::List(values) => values.into_iter().collect(),
                    one @ ParamValue::Text(_) => BTreeSet::from([one]),
                };
                Some((key.to_lowercase(), values))
            });
            pairs.collect()
        }
        // In JSON, a block can be a list with one object.
        Value::List(all) => {
            let mut merged = Vec::new();
            for one in all {
                merged.extend(parameters(one)?);
            }
            Some(merged)
        }
        Value::Scalar(_) => None,
    }
}

fn param(value: Value) -> Option<ParamValue> {
    match value {
        Value::Scalar(text) => Some(ParamValue::Text(text.to_string())),
        Value::List(all) => all.into_iter().map(param).collect::<Option<_>>().map(ParamValue::List),
        Value::Object(_) => None,
    }
}
