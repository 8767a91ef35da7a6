//! The field `policy_identifiers`: certificate policies (RFC 5280, section 4.2.1.4).

use serde::{Deserialize, Serialize};
use serde_json::Value;
use x509_cert::der::oid::db::rfc5280;

use crate::{
    engines::pki::x509::{
        Extension,
        der::{self, Tag},
    },
    logical::ApiError,
};

/// One entry in JSON. An entry can also be only an OID.
#[derive(Default, Serialize, Deserialize)]
struct Policy {
    oid: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    cps: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    notice: String,
}

/// Returns the entries of a field that is one text with a JSON list. Its commas do not separate them.
pub fn from_json_list(field: &Value) -> Option<Vec<String>> {
    let policies: Vec<Policy> = serde_json::from_str(field.as_str()?).ok()?;
    policies.iter().map(|policy| serde_json::to_string(policy).ok()).collect()
}

/// Returns the extension, if there are entries.
pub fn extension(entries: &[String]) -> Result<Option<Extension>, ApiError> {
    let policies = entries.iter().map(|entry| encode(entry)).collect::<Result<_, _>>()?;
    Ok(Extension::list(rfc5280::ID_CE_CERTIFICATE_POLICIES, false, policies))
}

fn encode(entry: &str) -> Result<Vec<u8>, ApiError> {
    let policy = serde_json::from_str(entry).unwrap_or(Policy { oid: entry.to_owned(), ..Policy::default() });
    let oid = der::oid(&policy.oid)
        .ok_or_else(|| invalid!("the policy identifier {:?} is not an OID like 1.2.3", policy.oid))?;
    ensure!(policy.cps.is_ascii(), "the cps of a policy must be a URL in ASCII");
    let mut qualifiers = Vec::new();
    if !policy.cps.is_empty() {
        let url = der::tlv(Tag::Ia5String, policy.cps.as_bytes());
        qualifiers.push(der::sequence([der::encode(&rfc5280::ID_QT_CPS), url]));
    }
    if !policy.notice.is_empty() {
        let notice = der::sequence([der::tlv(Tag::Utf8String, policy.notice.as_bytes())]);
        qualifiers.push(der::sequence([der::encode(&rfc5280::ID_QT_UNOTICE), notice]));
    }
    Ok(der::sequence([oid, if qualifiers.is_empty() { Vec::new() } else { der::sequence(qualifiers) }]))
}
