//! Tests that secrets are compared in constant time and never printed.

use std::path::{Path, PathBuf};

use super::{
    BarrierKey, DerivedKey, Kek, LogKey, PathKey, PersistentKey, RootKey, SecretBytes, SecretString,
    ShareBytes,
};

/// Compilation fails if one of the types implements `PartialEq`, because `is` becomes ambiguous.
macro_rules! without_partial_eq {
    ($($type:ty),+ $(,)?) => {$(
        const _: fn() = || {
            trait Comparable<Unless> {
                fn is() {}
            }
            struct Ambiguous;
            impl<T: ?Sized> Comparable<()> for T {}
            impl<T: ?Sized + PartialEq> Comparable<Ambiguous> for T {}
            let _ = <$type as Comparable<_>>::is;
        };
    )+};
}

/// Compilation fails if one of the types implements `Debug`.
macro_rules! without_debug {
    ($($type:ty),+ $(,)?) => {$(
        const _: fn() = || {
            trait Printable<Unless> {
                fn is() {}
            }
            struct Ambiguous;
            impl<T: ?Sized> Printable<()> for T {}
            impl<T: ?Sized + std::fmt::Debug> Printable<Ambiguous> for T {}
            let _ = <$type as Printable<_>>::is;
        };
    )+};
}

without_partial_eq!(SecretString, RootKey, Kek, BarrierKey, PathKey, LogKey, ShareBytes, DerivedKey<u8>);
without_partial_eq!(crate::barrier::Mac, crate::barrier::LogTag, crate::barrier::Keyring);
without_partial_eq!(crate::seal::Share, crate::seal::SharePoint);
without_debug!(
    SecretString,
    SecretBytes,
    RootKey,
    Kek,
    BarrierKey,
    PathKey,
    LogKey,
    ShareBytes,
    PersistentKey
);
without_debug!(DerivedKey<u8>);
without_debug!(crate::seal::Share, crate::seal::SharePoint, crate::seal::InitOutput, crate::seal::NewRootKey);

/// Names of values that must be compared in constant time.
const SECRET: [&str; 9] =
    ["mac", "tag", "token", "proof", "challenge", "hmac", "secret", "nonce", "expose()"];
/// Public fields of records whose variable is named like a secret.
const PUBLIC_FIELDS: [&str; 3] = ["token_type", "meta", "entity_id"];
/// Operands with such names that are public.
const PUBLIC: [&str; 4] = [
    "tag.key_term",
    "origin.vault_tag",
    // On the command line, which compares two tokens of the same user.
    "own.expose()",
    "vault_tag(self.vault_id)",
];

/// Returns the source files in a directory of this repository, without tests.
fn sources(below: &str) -> Vec<(PathBuf, String)> {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut open = vec![package.join(below)];
    let mut found = Vec::new();
    while let Some(path) = open.pop() {
        if path.is_dir() {
            open.extend(std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|kind| kind == "rs")
            && !path.strip_prefix(package).unwrap().to_string_lossy().contains("test")
        {
            let text = std::fs::read_to_string(&path).unwrap();
            let own = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default().to_owned();
            found.push((path, own));
        }
    }
    assert!(!found.is_empty(), "{below} contains source files");
    found
}

/// Returns the operands of `==` and `!=` in a line that are named like secrets.
fn secret_operands(line: &str) -> Vec<&str> {
    let mut found = Vec::new();
    for operator in [" == ", " != "] {
        for (at, _) in line.match_indices(operator) {
            let left = line[..at].rsplit([' ', '!', '&', '*']).next().unwrap_or_default();
            let right = operand(&line[at + operator.len()..]);
            let secret = |operand: &&str| {
                let words: Vec<&str> = operand.split(['.', '_', '(', '&', '*']).collect();
                !PUBLIC.contains(operand)
                    && !PUBLIC_FIELDS.iter().any(|field| operand.ends_with(field))
                    && SECRET.iter().any(|secret| words.contains(secret) || operand.ends_with(secret))
            };
            found.extend([left.trim_start_matches('('), right].into_iter().filter(secret));
        }
    }
    found
}

/// Returns the expression at the start of `text`.
fn operand(text: &str) -> &str {
    let mut depth = 0;
    let end = text.find(|c| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        depth < 0 || [' ', ';', ','].contains(&c)
    });
    &text[..end.unwrap_or(text.len())]
}

#[test]
fn secrets_are_not_compared_with_operators() {
    assert_eq!(secret_operands("if answer.mac == expected {"), ["answer.mac"]);
    assert_eq!(
        secret_operands("root.expose() == x && given_token != self.0"),
        ["root.expose()", "given_token"]
    );
    assert_eq!(secret_operands("shares > 0 && reset.nonce == nonce;"), ["reset.nonce", "nonce"]);
    assert!(secret_operands("if machine == stage && tag.key_term == key_term").is_empty());
    for (path, text) in ["src", "crates/client/src", "raft/src", "tls/src"].into_iter().flat_map(sources) {
        for (n, line) in text.lines().enumerate().filter(|(_, line)| !line.trim_start().starts_with("//")) {
            let found = secret_operands(line);
            assert!(found.is_empty(), "{}:{}: {found:?}: compare with ct_eq", path.display(), n + 1);
        }
    }
}

/// Branches and tables make the duration depend on the operands. Both need one of these tokens.
#[test]
fn share_arithmetic_has_no_branch_and_no_index() {
    let (_, text) = sources("src/seal").into_iter().find(|(path, _)| path.ends_with("gf256.rs")).unwrap();
    let code =
        text.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n");
    for token in
        ["if ", "match ", "while ", "loop ", "return", "?", "[", "then", "filter", "==", "!=", "<=", "%"]
    {
        assert!(!code.contains(token), "`{token}` in gf256.rs");
    }
    // Without `black_box` the compiler could replace the mask by a branch.
    assert_eq!(code.matches("black_box((bit & 1).wrapping_neg())").count(), 1);
    assert_eq!(code.matches("& mask(").count(), 2);
    for part in ["(0..8)", "(1..8)"] {
        assert_eq!(code.matches(part).count(), 1, "{part}");
    }
}
