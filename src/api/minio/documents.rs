//! Converts the data of transit's responses into the documents of MinIO and RustFS.

use serde_json::{Value, json};

use crate::logical::{Timestamp, glob_matches};

/// Returns MinIO's list of the keys that match a pattern. As in MinIO, a pattern is a prefix.
pub(super) fn names(listing: &Value, pattern: &str) -> Value {
    let pattern = format!("{pattern}*");
    keys(listing).filter(|name| glob_matches(&pattern, name)).map(|name| json!({ "name": name })).collect()
}

/// Returns RustFS's status of a key store that has answered.
pub(super) fn status() -> Value {
    json!({
        "backend_type": "vault-transit",
        "backend_status": "healthy",
        "cache_enabled": false,
        "cache_stats": null,
        "default_key_id": null,
    })
}

/// Returns RustFS's list of at most `limit` keys.
pub(super) fn details(listing: &Value, limit: usize) -> Value {
    let page: Vec<&str> = keys(listing).take(limit).collect();
    let truncated = keys(listing).count() > limit;
    json!({
        "success": true,
        "message": "keys listed successfully",
        "keys": page.iter().map(|name| key_info(&listing["key_info"][*name])).collect::<Value>(),
        "truncated": truncated,
        "next_marker": page.last().filter(|_| truncated),
    })
}

/// Returns RustFS's response about one key. `action` is a word such as `enabled`.
pub(super) fn key(action: &str, name: &Value, metadata: Option<&Value>) -> Value {
    json!({
        "success": true,
        "message": format!("key {action} successfully"),
        "key_id": name,
        "key_metadata": metadata.map(key_metadata),
    })
}

fn keys(listing: &Value) -> impl Iterator<Item = &str> {
    listing["keys"].as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Returns RustFS's `KeyMetadata`. RustFS calls the name of a key its id.
fn key_metadata(key: &Value) -> Value {
    json!({
        "key_id": key["name"],
        "key_state": state(key, "Enabled"),
        "key_usage": usage(key),
        "description": key["description"],
        "creation_date": time(&key["creation_time"]),
        "deletion_date": time(&key["deletion_time"]),
        "origin": key["origin"],
        "key_manager": "CUSTOMER",
        "tags": key["tags"],
    })
}

/// Returns RustFS's `KeyInfo`.
fn key_info(key: &Value) -> Value {
    json!({
        "key_id": key["name"],
        "description": key["description"],
        "algorithm": if key["type"] == "aes256-gcm96" { json!("AES_256") } else { key["type"].clone() },
        "usage": usage(key),
        "status": state(key, "Active"),
        "version": key["latest_version"],
        "metadata": {},
        "tags": key["tags"],
        "created_at": time(&key["creation_time"]),
        "rotated_at": null,
        "created_by": null,
        "rotation_due": false,
    })
}

/// Returns the state of a key. The two documents have different words for `enabled`.
fn state(key: &Value, enabled: &'static str) -> &'static str {
    match key["state"].as_str() {
        Some("enabled") => enabled,
        Some("pending-deletion") => "PendingDeletion",
        _ => "Disabled",
    }
}

/// Returns the usage of a key. RustFS knows only these two.
fn usage(key: &Value) -> &'static str {
    let is_symmetric = key["public_key"].is_null() && key["type"] != "hmac";
    let encrypts = key["usage"].as_str().map_or(is_symmetric, |usage| usage == "encrypt-decrypt");
    if encrypts { "EncryptDecrypt" } else { "SignVerify" }
}

/// Converts an RFC 3339 time to one with a time zone (RFC 9557), which RustFS parses.
fn time(text: &Value) -> Option<String> {
    let utc = Timestamp::from_unix(Timestamp::parse(text.as_str()?)?.unix());
    Some(utc.whole_seconds().replace('Z', "+00:00[UTC]"))
}
