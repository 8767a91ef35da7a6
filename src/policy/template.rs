//! Templates in the paths of rules, such as `{{identity.entity.name}}`.
//!
//! Clients can influence the values, so a value must never widen a rule:
//!
//! - A rule is dropped if a value is missing, as in Vault.
//! - A rule grants nothing if a value could act as a wildcard or a list. It still hides broader rules.
//! - A value with `/` grants access only if the rule has [`ALLOW_SLASHES`].
//! - A `deny` is never dropped. Without a usable value it applies to all values.

use keystead_limits::LogRateLimiter;

use super::parse::{ALLOW_SLASHES, Rule};

/// The path of a rule with the values of its templates.
pub enum Resolved {
    /// The rule applies to this path.
    Path(String),
    /// Vault would apply the rule to this path, but one of the values could widen it.
    Refused(String),
    /// A template has no value.
    Missing,
}

/// Replaces the templates in the path of a rule. `resolve` returns the value of a template.
pub fn resolved(policy: &str, rule: &Rule, resolve: &impl Fn(&str) -> Option<String>) -> Resolved {
    let (mut out, mut is_refused) = (String::new(), false);
    let mut rest = rule.path.as_str();
    while let Some((before, after)) = rest.split_once("{{") {
        let Some((name, after)) = after.split_once("}}") else { return Resolved::Missing };
        let Some(value) = resolve(name.trim()) else { return Resolved::Missing };
        // A `+` within a segment is no wildcard, but it can lower the rank of a `deny`.
        if !value.split('/').all(is_plain) || (rule.denies() && value.contains('+')) {
            is_refused = true;
        } else if value.contains('/') && !rule.allows_slashes && !rule.denies() {
            log_slash(policy, rule);
            is_refused = true;
        }
        out.push_str(before);
        out.push_str(&value);
        rest = after;
    }
    out.push_str(rest);
    if is_refused { Resolved::Refused(out) } else { Resolved::Path(out) }
}

/// Whether a segment of a value matches only itself.
fn is_plain(segment: &str) -> bool {
    !matches!(segment, "" | "." | ".." | "+")
        && !segment.contains(['*', ',', '{', '}'])
        && !segment.chars().any(char::is_control)
}

fn log_slash(policy: &str, rule: &Rule) {
    static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
    // The policy `default` has such a rule for the name of the entity, which can have a slash.
    if !rule.path.starts_with("identity/")
        && let Some(times) = LOG_LIMIT.check()
    {
        tracing::warn!(
            policy,
            rule = rule.path,
            times,
            "a rule grants nothing, because the value of a template has a \"/\": to allow that, add \
             \"{ALLOW_SLASHES} = true\" to the rule"
        );
    }
}

/// Returns the path of a `deny` rule with wildcards in place of its templates.
///
/// Each template stands for as many segments as its value has, or for one if it has none. In a rule
/// that allows slashes, the first template stands for all the rest of the path.
pub(super) fn for_all_values(rule: &Rule, resolve: &impl Fn(&str) -> Option<String>) -> String {
    // The name of a template can contain a slash.
    let mut parts = rule.path.split("{{");
    let mut marked = parts.next().unwrap_or_default().to_owned();
    if rule.allows_slashes {
        return marked + "*";
    }
    for part in parts {
        let (name, after) = part.split_once("}}").unwrap_or(("", part));
        let value = resolve(name.trim()).unwrap_or_default();
        let count = value.split('/').filter(|segment| !segment.is_empty()).count().max(1);
        marked.push_str(&vec!["{{"; count].join("/"));
        marked.push_str(after);
    }
    let mut segments: Vec<&str> =
        marked.split('/').map(|segment| if segment.contains("{{") { "+" } else { segment }).collect();
    if let Some(last) = segments.last_mut().filter(|last| **last == "+" && rule.path.ends_with('*')) {
        *last = "*";
    }
    segments.join("/")
}
