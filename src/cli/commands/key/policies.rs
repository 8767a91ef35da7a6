//! Finds the ACL policies that allow requests for a key.

use std::collections::BTreeMap;
use std::sync::Arc;

use keystead_client::KeyMetadata;
use keystead_keys::KeyType;
use serde_json::Value;

use crate::{
    cli::{RequestError, Session},
    core::pipeline::rights,
    logical::RequestPath,
    policy::{Acl, Capability, Policy},
    state::{MountEntry, MountTable},
};

/// The last segments that the paths for signatures and HMACs can have.
const HASHES: &str =
    "sha1 sha2-224 sha2-256 sha2-384 sha2-512 sha3-224 sha3-256 sha3-384 sha3-512 keccak-256 none";

/// Returns the uses of a key that each policy allows, by the name of the policy.
/// Policies that allow nothing are left out. `record` is the metadata of the key.
///
/// # Errors
/// If a policy cannot be read, because an incomplete list would hide who may use the key.
pub fn allowed_uses(
    session: &Session,
    mount: &str,
    record: &KeyMetadata,
) -> Result<BTreeMap<String, Vec<&'static str>>, RequestError> {
    let mut allowed = BTreeMap::from([("root".to_owned(), vec!["everything"])]);
    let uses = uses(record);
    let transit = MountEntry::new(&format!("{mount}/"), "transit", "transit", "");
    let mounts = MountTable { mounts: vec![transit], ..MountTable::default() };
    let names = session.list("sys/policies/acl")?.unwrap_or_default();
    for name in names.keys().into_iter().flatten().filter_map(Value::as_str).filter(|name| *name != "root") {
        let policy = session.read(&format!("sys/policies/acl/{name}"), &[])?;
        let Some(Value::String(text)) = policy.and_then(|secret| secret.field("policy")) else { continue };
        let policy = Policy::parse(name, &text)
            .map_err(|error| RequestError::Unreadable(format!("policy {name}: {error}")))?;
        let policy = Arc::new(policy);
        let acl = Acl::new(std::slice::from_ref(&policy), |_| None);
        let grants = |capability: &str, path: &str| {
            let paths = policy.rules.iter().map(|rule| fill_in(&format!("{mount}/{path}"), &rule.path));
            let mut paths = paths.filter_map(|path| RequestPath::from_decoded(path).ok());
            let capability = Capability::parse(capability);
            capability
                .is_some_and(|capability| paths.any(|path| rights::grants(&acl, capability, &path, &mounts)))
        };
        let granted = uses.iter().filter(|one| one.paths.iter().any(|path| grants(one.capability, path)));
        let granted: Vec<_> = granted.map(|one| one.name).collect();
        if !granted.is_empty() {
            allowed.insert(name.to_owned(), granted);
        }
    }
    Ok(allowed)
}

/// Replaces each segment `+` of a path with the segment that a rule has at this position.
/// So a rule for one version or one destination is found, too.
fn fill_in(path: &str, rule: &str) -> String {
    let segments = path.split('/').zip(rule.split('/').chain(std::iter::repeat("+")));
    segments.map(|(own, other)| if own == "+" { other } else { own }).collect::<Vec<_>>().join("/")
}

/// Something that a client can do with a key.
struct Use {
    name: &'static str,
    capability: &'static str,
    /// The paths below the mount, with `+` for any segment. The capability on one of them is enough.
    paths: Vec<String>,
}

/// Returns the uses that the type of the key has.
fn uses(record: &KeyMetadata) -> Vec<Use> {
    // Policies see the name of a key, also if a request has an alias or the id.
    let key = &record.name;
    let key_type = KeyType::ALL.into_iter().find(|known| known.to_string() == record.key_type);
    let encrypts = key_type.is_none_or(KeyType::supports_encryption);
    let signs = key_type.is_none_or(KeyType::supports_signing);
    let exports = "export/encryption-key/KEY export/signing-key/KEY export/hmac-key/KEY";
    // Name, whether it applies, capability, paths, and segments that can follow the paths.
    let table = [
        ("encrypt", encrypts, "update", "encrypt/KEY", ""),
        ("decrypt", encrypts, "update", "decrypt/KEY", ""),
        ("rewrap", encrypts, "update", "rewrap/KEY", ""),
        ("datakey", encrypts, "update", "datakey/plaintext/KEY datakey/wrapped/KEY", ""),
        ("sign", signs, "update", "sign/KEY", HASHES),
        ("csr", signs, "update", "keys/KEY/csr", ""),
        ("hmac", true, "update", "hmac/KEY", HASHES),
        ("verify", true, "update", "verify/KEY", HASHES),
        ("read", true, "read", "keys/KEY keys/KEY/metadata", ""),
        ("rotate", true, "update", "keys/KEY/rotate keys/KEY/import_version", ""),
        ("configure", true, "update", "keys/KEY/config keys/KEY/metadata keys/KEY/set-certificate", ""),
        ("trim", true, "update", "keys/KEY/trim", ""),
        ("disable", true, "update", "keys/KEY/disable", ""),
        ("enable", true, "update", "keys/KEY/enable", ""),
        ("delete", true, "delete", "keys/KEY/scheduled", ""),
        ("cancel-deletion", true, "update", "keys/KEY/cancel-deletion", ""),
        ("destroy", true, "delete", "keys/KEY", ""),
        ("export", true, "read", exports, "+"),
        ("byok-export", true, "read", "byok-export/+/KEY", "+"),
        ("backup", true, "read", "backup/KEY", ""),
        ("restore", true, "update", "restore restore/KEY", ""),
    ];
    let applicable = table.into_iter().filter(|(_, applies, ..)| *applies);
    let uses = applicable.map(|(name, _, capability, patterns, segments)| {
        let mut paths = Vec::new();
        for path in patterns.split(' ').map(|pattern| pattern.replace("KEY", key)) {
            paths.extend(segments.split_whitespace().map(|segment| format!("{path}/{segment}")));
            paths.push(path);
        }
        Use { name, capability, paths }
    });
    uses.collect()
}
