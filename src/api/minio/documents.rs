//! Converts the data of transit's responses into the documents of MinIO and RustFS.

use std::time::SystemTime;

use chrono::{DateTime, SecondsFormat, Utc};
use keystead_client::{KeyMetadata, KeyState, documents};
use serde_json::{Value, json};

use crate::logical::{ApiError, glob_matches};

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
        "keys": page.iter().map(|name| key_info(name, &listing["key_info"][*name])).collect::<Value>(),
        "truncated": truncated,
        "next_marker": page.last().filter(|_| truncated),
    })
}

/// Returns RustFS's response to the creation of a key.
pub(super) fn created(name: &str) -> Value {
    response("created", name, None)
}

/// Returns RustFS's response with the metadata of a key. `action` is a word such as `enabled`.
pub(super) fn key(action: &str, metadata: &Value) -> Result<Value, ApiError> {
    let key: KeyMetadata = documents::parse(metadata)
        .map_err(|error| ApiError::internal("reading the metadata of a key", &error))?;
    Ok(response(action, &key.name, Some(&key)))
}

fn response(action: &str, name: &str, metadata: Option<&KeyMetadata>) -> Value {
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
fn key_metadata(key: &KeyMetadata) -> Value {
    json!({
        "key_id": key.name,
        "key_state": state(key, "Enabled"),
        "key_usage": usage(key),
        "description": key.description,
        "creation_date": time(key.creation_time),
        "deletion_date": key.deletion_time.map(time),
        "origin": key.origin,
        "key_manager": "CUSTOMER",
        "tags": key.tags,
    })
}

/// Returns RustFS's `KeyInfo`. The listing has only the name of a key that the client may not read.
fn key_info(name: &str, metadata: &Value) -> Value {
    let key = documents::parse::<KeyMetadata>(metadata).ok();
    let key = key.as_ref();
    json!({
        "key_id": name,
        "description": key.map(|key| &key.description),
        "algorithm": key.map(|key| if key.key_type == "aes256-gcm96" { "AES_256" } else { &key.key_type }),
        "usage": key.map_or("EncryptDecrypt", usage),
        "status": key.map_or("Disabled", |key| state(key, "Active")),
        "version": key.map(|key| key.latest_version),
        "metadata": {},
        "tags": key.map(|key| &key.tags),
        "created_at": key.map(|key| time(key.creation_time)),
        "rotated_at": null,
        "created_by": null,
        "rotation_due": false,
    })
}

/// Returns the state of a key. The two documents have different words for `enabled`.
fn state(key: &KeyMetadata, enabled: &'static str) -> &'static str {
    match key.state {
        KeyState::Enabled => enabled,
        KeyState::PendingDeletion => "PendingDeletion",
        _ => "Disabled",
    }
}

/// Returns the usage of a key. RustFS knows only these two.
fn usage(key: &KeyMetadata) -> &'static str {
    let is_symmetric = key.public_key.is_none() && key.key_type != "hmac";
    let encrypts = key.usage.as_ref().map_or(is_symmetric, |usage| usage == "encrypt-decrypt");
    if encrypts { "EncryptDecrypt" } else { "SignVerify" }
}

/// Formats a time with a time zone (RFC 9557), which RustFS parses.
fn time(time: SystemTime) -> String {
    DateTime::<Utc>::from(time).to_rfc3339_opts(SecondsFormat::Secs, false) + "[UTC]"
}
