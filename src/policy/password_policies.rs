//! Password policies: rules for generated passwords, at `sys/policies/password`.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use zeroize::Zeroizing;

use crate::{
    barrier::MountId,
    config::hcl,
    logical::{ApiError, HandlerResult, Request, ResponseBody, json, record::record},
    secret::{SecretString, fill_random},
    state::{Transaction, blocking_if},
};

/// Permitted lengths of a password, as in Vault.
const LENGTH: std::ops::RangeInclusive<usize> = 4..=100;
/// Maximum number of characters in a charset.
const MAX_CHARSET: usize = 1_024;
/// Maximum number of rules in a policy. Each character has a bit for each rule.
const MAX_RULES: usize = u128::BITS as usize;
/// Maximum number of random passwords that are tried until one satisfies all rules.
const MAX_ATTEMPTS: usize = 10_000;
/// Time limit for generating a password, as in Vault.
const MAX_TIME: Duration = Duration::from_secs(1);

/// A `rule "charset"`: the password must contain at least `min` of these characters.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
struct Charset {
    letters: Vec<char>,
    min: usize,
}

/// A parsed password policy.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
struct PasswordPolicy {
    length: usize,
    rules: Vec<Charset>,
}

/// The stored text of a password policy.
#[derive(Encode, Decode)]
struct PasswordPolicyText(String);
record!(PasswordPolicyText, PASSWORD_POLICY);

impl PasswordPolicy {
    fn parse(text: &str) -> Result<Self, String> {
        let items = hcl::parse(text).map_err(|error| format!("At {}:1: {}", error.line, error.message))?;
        let (mut length, mut rules) = (0, Vec::new());
        for hcl::Item { key, value, line, .. } in items {
            match (key.as_str(), value) {
                ("length", hcl::Value::Scalar(text)) => {
                    length = text.parse().map_err(|_| format!("length on line {line} must be a number"))?;
                }
                ("rule", hcl::Value::Object(kinds)) => {
                    for kind in kinds {
                        if kind.key != "charset" {
                            return Err(format!("unknown rule on line {}; expected \"charset\"", kind.line));
                        }
                        let hcl::Value::Object(body) = kind.value else {
                            return Err(format!("a rule needs a block on line {}", kind.line));
                        };
                        if rules.len() == MAX_RULES {
                            return Err(format!("a policy can have at most {MAX_RULES} rules"));
                        }
                        rules.push(charset(body)?);
                    }
                }
                _ => {
                    return Err(format!("unknown key on line {line}; expected length or rule \"charset\""));
                }
            }
        }
        if !LENGTH.contains(&length) {
            return Err(format!("length must be {} to {}", LENGTH.start(), LENGTH.end()));
        }
        if rules.is_empty() {
            return Err("a policy needs at least one rule \"charset\"".to_owned());
        }
        if rules.iter().fold(0_usize, |sum, rule| sum.saturating_add(rule.min)) > length {
            return Err("the rules require more characters than the length permits".to_owned());
        }
        Ok(Self { length, rules })
    }

    /// Generates random passwords until one satisfies all rules.
    /// All characters of all charsets are equally likely.
    fn generate(&self) -> Result<String, ApiError> {
        // All characters, each with one bit for every rule that contains it.
        let mut letters = BTreeMap::<char, u128>::new();
        for (at, rule) in self.rules.iter().enumerate() {
            rule.letters.iter().for_each(|letter| *letters.entry(*letter).or_default() |= 1 << at);
        }
        let letters: Vec<(char, u128)> = letters.into_iter().collect();
        let wanted: Vec<(usize, usize)> =
            self.rules.iter().map(|rule| rule.min).enumerate().filter(|(_, min)| *min > 0).collect();
        let generate = || {
            let (started, mut random) = (Instant::now(), Random::new());
            for _ in 0..MAX_ATTEMPTS {
                if started.elapsed() > MAX_TIME {
                    return None;
                }
                let characters: Vec<(char, u128)> =
                    (0..self.length).map(|_| letters[random.below(letters.len())]).collect();
                let count = |at: usize| characters.iter().filter(|(_, rules)| rules >> at & 1 == 1).count();
                if wanted.iter().all(|(at, min)| count(*at) >= *min) {
                    return Some(characters.into_iter().map(|(letter, _)| letter).collect());
                }
            }
            None
        };
        blocking_if(!wanted.is_empty(), generate).ok_or_else(|| {
            ApiError::invalid(
                "no generated password satisfies the policy; reduce min-chars for the rarest charset",
            )
        })
    }
}

fn charset(body: Vec<hcl::Item>) -> Result<Charset, String> {
    let mut rule = Charset { letters: Vec::new(), min: 0 };
    for hcl::Item { key, value, line, .. } in body {
        let hcl::Value::Scalar(text) = value else {
            return Err(format!("expected a string or number on line {line}"));
        };
        match key.as_str() {
            "charset" => rule.letters = text.chars().collect(),
            "min-chars" => {
                rule.min = text.parse().map_err(|_| format!("min-chars on line {line} must be a number"))?
            }
            _ => return Err(format!("unknown key on line {line}; expected charset or min-chars")),
        }
    }
    if rule.letters.is_empty()
        || rule.letters.len() > MAX_CHARSET
        || rule.letters.iter().any(|c| c.is_control())
    {
        return Err(format!("a charset must have 1 to {MAX_CHARSET} printable characters"));
    }
    Ok(rule)
}

/// Buffered random numbers of the operating system.
/// Reading them one by one would dominate the running time.
struct Random {
    bytes: Zeroizing<[u8; 4096]>,
    used: usize,
}

impl Random {
    fn new() -> Self {
        let bytes = Zeroizing::new([0; 4096]);
        Self { used: bytes.len(), bytes }
    }

    fn next(&mut self) -> u64 {
        if self.used == self.bytes.len() {
            fill_random(&mut *self.bytes);
            self.used = 0;
        }
        let mut next = [0; 8];
        next.copy_from_slice(&self.bytes[self.used..self.used + 8]);
        self.used += 8;
        u64::from_le_bytes(next)
    }

    /// A uniformly distributed number below `bound`.
    fn below(&mut self, bound: usize) -> usize {
        let bound = bound as u64;
        // Numbers above the largest multiple of `bound` would make small results more likely.
        let fair = u64::MAX - u64::MAX % bound;
        loop {
            let number = self.next();
            if number < fair {
                return usize::try_from(number % bound).unwrap_or(0);
            }
        }
    }
}

/// The fields of a request that writes a password policy.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct PolicyFields {
    /// The policy in HCL: the length of a password, and rules about its characters.
    policy: String,
}

/// Responds with the names of the password policies.
pub(crate) fn list(request: &Request, txn: &mut Transaction) -> HandlerResult {
    let names = txn.list_page(MountId::VAULT, &["password-policy"], &request.page()?)?;
    ResponseBody::keys(names.into_iter().map(|name| name.name).collect())
}

/// Responds with the text of a policy, or at `<name>/generate` with a new password.
pub(crate) fn read(request: &Request, txn: &mut Transaction) -> HandlerResult {
    let (name, generate) = name_of(request)?;
    let text = load(name, txn)?.ok_or(ApiError::NotFound)?;
    let (field, value) = if generate { ("password", generate_from(&text)?) } else { ("policy", text) };
    Ok(ResponseBody::data(json::object([(field, Value::from(value))])))
}

/// Generates a password by the policy with this name. `None` if there is no such policy.
pub(crate) fn generate(name: &str, txn: &mut Transaction) -> Result<Option<SecretString>, ApiError> {
    load(name, txn)?.map(|text| generate_from(&text).map(SecretString::new)).transpose()
}

fn generate_from(text: &str) -> Result<String, ApiError> {
    let policy = PasswordPolicy::parse(text);
    policy.map_err(|error| ApiError::internal("parsing a stored password policy", &error))?.generate()
}

/// Stores a password policy.
pub(crate) fn write(request: &Request, fields: PolicyFields, txn: &mut Transaction) -> HandlerResult {
    let ((name, _), text) = (name_of(request)?, fields.policy);
    if text.is_empty() {
        return Err(ApiError::invalid("missing policy"));
    }
    let policy = PasswordPolicy::parse(&text)
        .map_err(|why| ApiError::invalid(format!("failed to parse policy: {why}")))?;
    // Refuses rules that no password can satisfy.
    policy.generate()?;
    txn.store(&["password-policy", name], &PasswordPolicyText(text))?;
    Ok(ResponseBody::NoContent)
}

/// Deletes a password policy.
pub(crate) fn delete(request: &Request, txn: &mut Transaction) -> HandlerResult {
    let (name, _) = name_of(request)?;
    if load(name, txn)?.is_some() {
        txn.delete(MountId::VAULT, &["password-policy", name])?;
    }
    Ok(ResponseBody::NoContent)
}

/// Returns the name of the policy in the path of a request, and whether `/generate` follows it.
fn name_of(request: &Request) -> Result<(&str, bool), ApiError> {
    let below = request.path.as_str().strip_prefix("sys/policies/password/").unwrap_or_default();
    match below.strip_suffix("/generate").map_or((below, false), |name| (name, true)) {
        (name, _) if name.contains('/') => Err(ApiError::UnsupportedPath { authenticated: true }),
        (_, true) if request.operation.writes() => {
            Err(ApiError::UnsupportedOperation { authenticated: true })
        }
        named => Ok(named),
    }
}

fn load(name: &str, txn: &mut Transaction) -> Result<Option<String>, ApiError> {
    Ok(txn.load(&["password-policy", name])?.map(|PasswordPolicyText(text)| text))
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str = "length = 20\nrule \"charset\" {\n  charset = \"abcdefghij\"\n  min-chars = 2\n}\nrule \"charset\" { charset = \"0123456789\" min-chars = 3 }\n";

    #[test]
    fn passwords_satisfy_their_policy() {
        let policy = PasswordPolicy::parse(POLICY).unwrap();
        for _ in 0..200 {
            let password = policy.generate().unwrap();
            assert_eq!(password.len(), 20);
            assert!(password.chars().filter(char::is_ascii_digit).count() >= 3, "{password}");
            assert!(password.chars().filter(|c| ('a'..='j').contains(c)).count() >= 2, "{password}");
        }
        assert_ne!(policy.generate(), policy.generate());
    }

    #[test]
    fn impossible_policies_are_refused_quickly() {
        let letters: String = ('\u{4e00}'..).take(MAX_CHARSET).collect();
        let frequent = format!("rule \"charset\" {{ charset = \"{letters}\" min-chars = 1 }}\n").repeat(50);
        let rare = "rule \"charset\" { charset = \"a\" min-chars = 50 }";
        let policy = PasswordPolicy::parse(&format!("length = 100\n{frequent}{rare}")).unwrap();
        let started = Instant::now();
        assert!(policy.generate().unwrap_err().to_string().contains("no generated password"));
        let took = started.elapsed();
        assert!(took < 5 * MAX_TIME, "{took:?}");
        let many = "rule \"charset\" { charset = \"a\" }\n".repeat(MAX_RULES + 1);
        let refused = PasswordPolicy::parse(&format!("length = 20\n{many}")).unwrap_err();
        assert_eq!(refused, "a policy can have at most 128 rules");
    }

    #[test]
    fn invalid_policies_are_refused() {
        for text in [
            "length = 3\nrule \"charset\" { charset = \"a\" }",
            "length = 101\nrule \"charset\" { charset = \"a\" }",
            "length = 20",
            "length = 4\nrule \"charset\" { charset = \"a\" min-chars = 5 }",
            "length = 20\nrule \"charset\" { charset = \"a\" min-chars = 18446744073709551615 }\nrule \"charset\" { charset = \"b\" min-chars = 2 }",
            "length = 20\nrule \"regex\" { charset = \"a\" }",
            "length = 20\nrule \"charset\" { charset = \"\" }",
            "length = 20\nsize = 5",
        ] {
            assert!(PasswordPolicy::parse(text).is_err(), "{text}");
        }
    }
}
