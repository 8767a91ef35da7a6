//! Compares the precedence of rules with an independent model. The model matches patterns character
//! by character and finds the rule by comparing two at a time, in the words of Vault's
//! documentation.

use std::{cmp::Ordering, sync::Arc};

use proptest::{collection::vec, prelude::*};
use serde_json::Map;

use super::*;
use crate::logical::{Operation, RequestPath};

/// Whether a pattern matches a path.
fn matches(pattern: &[u8], path: &[u8], at_start: bool) -> bool {
    match pattern {
        [] => path.is_empty(),
        [b'*'] => true,
        [b'+', rest @ ..] if at_start && matches!(rest, [] | [b'/', ..]) => {
            let longest = path.iter().position(|c| *c == b'/').unwrap_or(path.len());
            // A `+` matches a whole segment.
            matches(rest, &path[longest..], false)
        }
        [c, rest @ ..] => path.first() == Some(c) && matches(rest, &path[1..], *c == b'/'),
    }
}

fn has_plus(pattern: &str) -> bool {
    pattern.split('/').any(|segment| segment == "+")
}

fn is_exact(pattern: &str) -> bool {
    !pattern.ends_with('*') && !has_plus(pattern)
}

/// The pattern that takes precedence of two that match.
fn order(a: &str, b: &str) -> Ordering {
    let first = |pattern: &str| {
        let plus = if has_plus(pattern) { pattern.find('+') } else { None };
        plus.or_else(|| pattern.strip_suffix('*').map(str::len)).unwrap_or(pattern.len())
    };
    let pluses = |pattern: &str| pattern.split('/').filter(|segment| *segment == "+").count();
    if is_exact(a) != is_exact(b) {
        return if is_exact(a) { Ordering::Greater } else { Ordering::Less };
    }
    if first(a) != first(b) {
        return first(a).cmp(&first(b));
    }
    if a.ends_with('*') != b.ends_with('*') {
        return if a.ends_with('*') { Ordering::Less } else { Ordering::Greater };
    }
    if pluses(a) != pluses(b) {
        return pluses(b).cmp(&pluses(a));
    }
    a.len().cmp(&b.len()).then_with(|| a.cmp(b))
}

/// The capabilities of all rules for the pattern that applies, according to the model.
fn model(rules: &[(String, u8)], path: &str) -> Vec<&'static str> {
    let fits = |pattern: &&String| {
        let bare = pattern.ends_with('*') || has_plus(pattern);
        if bare { matches(pattern.as_bytes(), path.as_bytes(), true) } else { pattern.as_str() == path }
    };
    let best = rules.iter().map(|(pattern, _)| pattern).filter(fits).max_by(|a, b| order(a, b));
    let Some(best) = best else { return vec!["deny"] };
    let bits = rules.iter().filter(|(pattern, _)| pattern == best).fold(0, |bits, (_, more)| bits | more);
    named(bits)
}

const NAMES: [&str; 4] = ["deny", "list", "read", "update"];

fn named(bits: u8) -> Vec<&'static str> {
    if bits & 1 != 0 || bits == 0 {
        return vec!["deny"];
    }
    (0..4).filter(|n| bits & 1 << n != 0).map(|n| NAMES[n]).collect()
}

fn pattern() -> impl Strategy<Value = String> {
    let segment = prop_oneof![Just("a"), Just("b"), Just("ab"), Just("+"), Just("+")];
    (vec(segment, 1..4), prop_oneof![Just(""), Just("*"), Just("/"), Just("/*")]).prop_filter_map(
        "what a policy may say",
        |(segments, end)| {
            let pattern = segments.join("/") + end;
            (!pattern.contains("+*")).then_some(pattern)
        },
    )
}

fn path() -> impl Strategy<Value = String> {
    let segment = prop_oneof![Just("a"), Just("b"), Just("ab"), Just("c")];
    (vec(segment, 1..5), any::<bool>())
        .prop_map(|(segments, folder)| segments.join("/") + if folder { "/" } else { "" })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4_000))]

    #[test]
    fn the_rule_that_counts_is_the_models(
        rules in vec((pattern(), 0_u8..16), 1..8),
        split in 0_usize..8,
        path in path(),
    ) {
        let text = |rules: &[(String, u8)]| {
            let shown = rules.iter().map(|(pattern, bits)| {
                let names: Vec<String> =
                    (0..4).filter(|n| bits & 1 << n != 0).map(|n| format!("\"{}\"", NAMES[n])).collect();
                format!("path \"{pattern}\" {{ capabilities = [{}] }}\n", names.join(", "))
            });
            shown.collect::<String>()
        };
        let (first, second) = rules.split_at(split.min(rules.len()));
        let policies = [first, second].map(|rules| Arc::new(Policy::parse("p", &text(rules)).unwrap()));
        let acl = Acl::new(&policies, |_| None);
        // A read, because LIST tries a second form of the path.
        let (data, sent) = (Map::new(), RequestPath::from_decoded(path.clone()).unwrap());
        let request =
            AclRequest { operation: Operation::Read, creates: false, path: &sent, data: &data, wrap_ttl_s: None };
        let expected = model(&rules, &path);
        prop_assert_eq!(acl.authorize(&request).allowed(), expected.contains(&"read"), "{:?} {}", rules, path);
        if !path.ends_with('/') {
            prop_assert_eq!(acl.capabilities(&sent), expected, "{:?} {}", rules, path);
        }
    }
}
