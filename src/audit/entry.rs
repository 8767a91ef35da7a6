//! The text of audit entries, with the same fields as Vault's.
//!
//! `request.request_uri` is left out, because it would show the values of a query in plain text.

use std::{borrow::Cow, fmt::Write as _};

use hmac::{Hmac, KeyInit, Mac};
use keystead_raft::wall_ms;
use serde_json::{Map, Value};
use sha2::Sha256;

use super::{AuditContext, settings::DeviceConfig};
use crate::{
    logical::{
        ApiError, Auth, HandlerResult, Logical, Request, ResponseBody, WrapInfo, json, map_to_text,
        text_to_map, time::rfc3339, uuid,
    },
    secret::SecretString,
    state::{MountEntry, PLUGIN_VERSION},
    token::{TokenRecord, normalize_names},
};

/// How much of a request's data an entry shows. Other data is recorded as a single hash.
#[derive(Clone, Copy)]
struct DataLimit {
    /// Number of values. Each hash has 77 bytes, however short the value is.
    values: usize,
    /// Length of the names and of the counted values, after escaping.
    bytes: usize,
}

const DATA_WITH_TOKEN: DataLimit = DataLimit { values: 4_096, bytes: 256 << 10 };
/// Clients without a valid token must not fill the device. A login has one to three values.
const DATA_WITHOUT_TOKEN: DataLimit = DataLimit { values: 16, bytes: 1 << 10 };
/// Maximum length of a path, header or message in the entries of such a client, after escaping.
const MAX_TEXT_BYTES_WITHOUT_TOKEN: usize = 400;

/// The HMAC-SHA256 key with which an audit device hashes sensitive values.
pub(super) struct Salt(Hmac<Sha256>);

impl Salt {
    /// Prepares the HMAC key of an audit device.
    pub fn new(salt: &[u8; 32]) -> Self {
        Self(Hmac::new_from_slice(salt).expect("HMAC accepts keys of every length"))
    }

    /// Returns `hmac-sha256:` and the keyed hash of a value, as it appears in audit entries.
    pub fn hash(&self, text: &str) -> String {
        let mut out = String::with_capacity(76);
        self.push_hash(&mut out, text);
        out
    }

    /// Returns a text that is not secret, such as the name of a field, unless a private key was pasted into it.
    fn hash_if_key<'t>(&self, text: &'t str) -> Cow<'t, str> {
        if has_private_key(text) { self.hash(text).into() } else { text.into() }
    }

    fn push_hash(&self, out: &mut String, text: &str) {
        let mut mac = self.0.clone();
        mac.update(text.as_bytes());
        out.push_str("hmac-sha256:");
        push_hex(out, &mac.finalize().into_bytes());
    }
}

/// Appends bytes to a string as hexadecimal digits.
pub(super) fn push_hex(out: &mut String, bytes: &[u8]) {
    for byte in bytes {
        for digit in [byte >> 4, byte & 0x0f] {
            out.push(char::from(b"0123456789abcdef"[usize::from(digit)]));
        }
    }
}

impl DataLimit {
    /// Subtracts a field from the remaining limit, and returns whether it fits. With `unhashed`, its
    /// values are recorded in plain text, so their length counts, too.
    fn take_field(&mut self, name: &str, value: &Value, unhashed: bool) -> bool {
        self.take_text(name) && self.take_value(value, unhashed)
    }

    fn take_value(&mut self, value: &Value, unhashed: bool) -> bool {
        let Some(left) = self.values.checked_sub(1) else { return false };
        self.values = left;
        match value {
            Value::Array(items) => items.iter().all(|item| self.take_value(item, unhashed)),
            Value::Object(map) => map.iter().all(|(name, item)| self.take_field(name, item, unhashed)),
            Value::String(text) if unhashed => self.take_text(text),
            Value::Number(number) if unhashed => self.take_text(&number.to_string()),
            _ => true,
        }
    }

    fn take_text(&mut self, text: &str) -> bool {
        let left = self.bytes.checked_sub(text.bytes().map(escaped_length).sum());
        self.bytes = left.unwrap_or(0);
        left.is_some()
    }
}

/// Length of a byte of a string in [`JsonText`].
fn escaped_length(byte: u8) -> usize {
    match byte {
        b'"' | b'\\' => 2,
        ..0x20 | b'$' | b'`' => 6,
        _ => 1,
    }
}

/// Returns the longest start of a text that has at most `max` bytes after escaping.
fn start_of(text: &str, max: usize) -> &str {
    let mut length = 0;
    let too_long = |(_, character): &(usize, char)| {
        length += character.encode_utf8(&mut [0; 4]).bytes().map(escaped_length).sum::<usize>();
        length > max
    };
    text.char_indices().find(too_long).map_or(text, |(end, _)| &text[..end])
}

/// JSON text under construction.
///
/// `$` and the backtick are escaped, so that a shell that reads an audit file executes nothing that
/// a client has sent.
struct JsonText(String);

impl JsonText {
    fn string(&mut self, text: &str) {
        self.0.push('"');
        let mut rest = text;
        while let Some(at) = rest.bytes().position(|byte| escaped_length(byte) > 1) {
            self.0.push_str(&rest[..at]);
            match rest.as_bytes()[at] {
                b'"' => self.0.push_str("\\\""),
                b'\\' => self.0.push_str("\\\\"),
                byte => self.display(format_args!("\\u{byte:04x}")),
            }
            rest = &rest[at + 1..];
        }
        self.0.push_str(rest);
        self.0.push('"');
    }

    /// Appends the name of a field, after a comma unless the field is the first of its object.
    fn escaped_name(&mut self, name: &str) {
        self.comma();
        self.string(name);
        self.0.push(':');
    }

    /// Like [`escaped_name`](Self::escaped_name), for a name of our own, which needs no escapes.
    fn name(&mut self, name: &'static str) {
        self.comma();
        self.0.push('"');
        self.0.push_str(name);
        self.0.push_str("\":");
    }

    fn comma(&mut self) {
        if !self.0.is_empty() && !self.0.ends_with('{') {
            self.0.push(',');
        }
    }

    fn metadata<'a>(&mut self, salt: &Salt, fields: impl Iterator<Item = (&'a String, &'a String)>) {
        self.object("metadata", |out| {
            for (name, value) in fields {
                out.escaped_name(&salt.hash_if_key(name));
                out.string(&salt.hash_if_key(value));
            }
        });
    }

    fn field(&mut self, name: &'static str, text: &str) {
        self.name(name);
        self.string(text);
    }

    fn number(&mut self, name: &'static str, number: u64) {
        self.name(name);
        self.display(number);
    }

    fn display(&mut self, what: impl std::fmt::Display) {
        write!(self.0, "{what}").expect("writing to a String does not fail");
    }

    fn strings(&mut self, name: &'static str, texts: &[String]) {
        self.name(name);
        self.items(texts.iter(), |out, text| out.string(text));
    }

    fn items<T>(&mut self, items: impl Iterator<Item = T>, mut write: impl FnMut(&mut Self, T)) {
        self.0.push('[');
        for (n, item) in items.enumerate() {
            if n > 0 {
                self.0.push(',');
            }
            write(self, item);
        }
        self.0.push(']');
    }

    fn braces(&mut self, write: impl FnOnce(&mut Self)) {
        self.0.push('{');
        write(self);
        self.0.push('}');
    }

    fn object(&mut self, name: &'static str, write: impl FnOnce(&mut Self)) {
        self.name(name);
        self.braces(write);
    }
}

/// Says by its name whether a field is recorded without hashing.
type IsPlain<'a> = &'a dyn Fn(&str) -> bool;

/// Whether a text contains a private key in the form of PEM, OpenSSH or OpenPGP.
fn has_private_key(text: &str) -> bool {
    text.contains("PRIVATE KEY-----") || text.contains("PRIVATE KEY BLOCK-----")
}

/// The JSON objects that both entries of a request contain.
pub(super) struct SharedText {
    auth: String,
    request: String,
}

/// Formats the entries of one audit device as JSON.
pub(super) struct EntryFormatter<'a> {
    pub config: &'a DeviceConfig,
    pub salt: &'a Salt,
    /// Text before every entry.
    pub prefix: &'a str,
}

impl EntryFormatter<'_> {
    /// A text as a hash, or as it is if the device records raw values.
    fn text(&self, out: &mut JsonText, text: &str) {
        if self.config.log_raw || text.is_empty() { out.string(text) } else { self.hashed(out, text) }
    }

    fn hashed(&self, out: &mut JsonText, text: &str) {
        out.0.push('"');
        self.salt.push_hash(&mut out.0, text);
        out.0.push('"');
    }

    fn accessor(&self, out: &mut JsonText, text: &str) {
        if self.config.clear_accessors { out.string(text) } else { self.text(out, text) }
    }

    /// Writes a text that a client can influence, without hashing it.
    ///
    /// Without a valid token, a long text is recorded as its start, `...` and the hash of the whole.
    fn unhashed_text(&self, out: &mut JsonText, context: &AuditContext, text: &str) {
        let start = if context.token.is_some() { text } else { start_of(text, MAX_TEXT_BYTES_WITHOUT_TOKEN) };
        if has_private_key(text) {
            self.hashed(out, text);
        } else if start.len() == text.len() {
            out.string(text);
        } else {
            out.string(&format!("{start}...{}", self.salt.hash(text)));
        }
    }

    /// Writes a value. Unless it `is_plain`, its texts and numbers are hashed. A private key always is.
    fn value(&self, out: &mut JsonText, value: &Value, is_plain: bool) {
        match value {
            Value::String(text) if text.is_empty() || (is_plain && !has_private_key(text)) => {
                out.string(text)
            }
            Value::String(text) => self.hashed(out, text),
            Value::Number(number) if !is_plain => self.hashed(out, &number.to_string()),
            Value::Array(items) => out.items(items.iter(), |out, item| self.value(out, item, is_plain)),
            Value::Object(map) => out.braces(|out| self.fields(out, map, &|_| is_plain)),
            other => out.display(other),
        }
    }

    fn fields(&self, out: &mut JsonText, map: &Map<String, Value>, is_plain: IsPlain<'_>) {
        for (name, value) in map {
            out.escaped_name(&self.salt.hash_if_key(name));
            self.value(out, value, is_plain(name));
        }
    }

    /// Returns which fields are not hashed, because of `log_raw` or this `setting` of the mount.
    fn plain_fields(
        &self,
        context: &AuditContext,
        request: &Request,
        setting: &str,
    ) -> impl Fn(&str) -> bool {
        let tuned = context.mount(request).and_then(|mount| mount.name_lists.get(setting));
        move |name| {
            (self.config.log_raw || tuned.into_iter().flatten().any(|tuned| tuned == name))
                && !(context.is_secret_field)(&context.mounts, request.path.as_str(), name)
        }
    }

    /// Returns the JSON fields `auth` and `request`, which both entries of a request contain.
    pub fn shared_text(&self, context: &AuditContext, request: &Request) -> SharedText {
        let mut auth = JsonText(String::with_capacity(768));
        auth.braces(|out| {
            if let Some(record) = &context.token {
                self.token(out, record, &context.identity_policies, request.token.as_ref());
            }
            if context.token.is_some() || context.allowed {
                out.object("policy_results", |out| policy_results(out, context));
            }
            if context.token.is_none() && context.allowed {
                out.field("token_type", "default");
            }
        });
        let mut fields = JsonText(String::with_capacity(1_024));
        fields.braces(|out| self.request(out, context, request));
        SharedText { auth: auth.0, request: fields.0 }
    }

    fn token(
        &self,
        out: &mut JsonText,
        record: &TokenRecord,
        identity_policies: &[String],
        token: Option<&SecretString>,
    ) {
        if !record.accessor.is_empty() {
            out.name("accessor");
            self.accessor(out, &record.accessor);
        }
        if let Some(token) = token {
            out.name("client_token");
            self.text(out, token.expose());
        }
        out.field("display_name", &record.display_name);
        if !record.entity_id.is_empty() {
            out.field("entity_id", &record.entity_id);
        }
        if !record.meta.is_empty() {
            out.metadata(self.salt, record.meta.iter());
        }
        if identity_policies.is_empty() {
            out.strings("policies", &record.policies);
        } else {
            out.strings("identity_policies", identity_policies);
            out.strings("policies", &normalize_names(record.policies.iter().chain(identity_policies)));
        }
        if record.uses_left > 0 {
            out.number("remaining_uses", record.uses_left);
        }
        out.field("token_issue_time", &rfc3339(record.created_ms));
        out.strings("token_policies", &record.policies);
        if record.creation_ttl_s > 0 {
            out.number("token_ttl", record.creation_ttl_s);
        }
        out.field("token_type", record.token_type.name());
    }

    fn request(&self, out: &mut JsonText, context: &AuditContext, request: &Request) {
        if let Some(record) = &context.token {
            out.field("client_id", &record.client_id());
        }
        if let Some(token) = &request.token {
            out.name("client_token");
            if self.config.log_raw {
                self.unhashed_text(out, context, token.expose())
            } else {
                self.text(out, token.expose())
            }
        }
        if let Some(record) = context.token.as_ref().filter(|record| !record.accessor.is_empty()) {
            out.name("client_token_accessor");
            self.accessor(out, &record.accessor);
        }
        out.field("id", &uuid::format(&request.id.0));
        self.headers(out, context, request);
        if !request.data.is_empty() {
            out.name("data");
            self.request_data(out, context, request);
        }
        if let Some(mount) = context.mount(request) {
            mount_fields(out, mount, "mount_running_version");
        }
        out.object("namespace", |out| out.field("id", "root"));
        out.field("operation", if context.creates { "create" } else { request.operation.name() });
        out.name("path");
        self.unhashed_text(out, context, request.path.as_str());
        let (address, port) = match request.client_address.rsplit_once(':') {
            Some((address, port)) => (address.trim_matches(['[', ']']), port.parse::<u16>().unwrap_or(0)),
            None => (request.client_address.as_str(), 0),
        };
        out.field("remote_address", address);
        out.number("remote_port", port.into());
        if let Some(ttl_s) = request.wrap_ttl_s {
            out.number("wrap_ttl", ttl_s);
        }
    }

    fn headers(&self, out: &mut JsonText, context: &AuditContext, request: &Request) {
        let recorded = |name: &str| context.table.recorded_headers().find(|(known, _)| *known == name);
        let headers = request.headers.iter();
        let mut headers = headers.filter_map(|(name, value)| Some((recorded(name)?, value))).peekable();
        if headers.peek().is_none() {
            return;
        }
        out.object("headers", |out| {
            for ((name, hmac), value) in headers {
                out.escaped_name(name);
                out.0.push('[');
                if hmac && !self.config.log_raw {
                    self.text(out, value)
                } else {
                    self.unhashed_text(out, context, value)
                }
                out.0.push(']');
            }
        });
    }

    /// The fields of a request, or one hash of all of them if they would make the entry long.
    fn request_data(&self, out: &mut JsonText, context: &AuditContext, request: &Request) {
        let is_plain = self.plain_fields(context, request, "audit_non_hmac_request_keys");
        let (log_raw, mut fields) = (self.config.log_raw, request.data.iter());
        let fits = if context.token.is_some() {
            let mut limit = DATA_WITH_TOKEN;
            log_raw || fields.all(|(name, value)| limit.take_field(name, value, false))
        } else {
            let mut limit = DATA_WITHOUT_TOKEN;
            fields.all(|(name, value)| limit.take_field(name, value, is_plain(name)))
        };
        if fits {
            out.braces(|out| self.fields(out, &request.data, &is_plain));
        } else {
            self.hashed(out, SecretString::new(map_to_text(&request.data)).expose());
        }
    }

    /// Returns the entry that is written before a request is executed.
    ///
    /// `refused` is the reason if the request is not executed.
    pub fn request_entry(
        &self,
        shared: &SharedText,
        context: &AuditContext,
        refused: Option<&ApiError>,
    ) -> String {
        self.entry("request", context, refused, &shared.auth, &shared.request).0
    }

    /// Returns the entry that is written after a request, with its response.
    ///
    /// `issued` is the record of the token in the response, if it has one.
    pub fn response_entry(
        &self,
        shared: &SharedText,
        context: &AuditContext,
        request: &Request,
        result: &HandlerResult,
        issued: Option<&TokenRecord>,
    ) -> String {
        let token = result.as_ref().ok().and_then(ResponseBody::token).map(|auth| {
            let mut out = JsonText(String::with_capacity(512));
            out.braces(|out| self.auth(out, auth, issued));
            out.0
        });
        // The entry of a login names the client by its new token.
        let auth = token.as_ref().filter(|_| context.token.is_none()).unwrap_or(&shared.auth);
        // As in Vault, a missing secret or an empty list is no error.
        let error = result.as_ref().err().filter(|error| **error != ApiError::NotFound);
        let mut out = self.entry("response", context, error, auth, &shared.request);
        let mount = context.mount(request);
        let is_plain = self.plain_fields(context, request, "audit_non_hmac_response_keys");
        out.object("response", |out| {
            if let Some(token) = &token {
                out.name("auth");
                out.0.push_str(token);
            }
            if let Ok(body) = result {
                self.response(out, context, body, &is_plain);
            }
            if let Some(error) = error {
                out.object("data", |out| {
                    out.name("error");
                    self.hashed(out, &error.to_string());
                });
            }
            if let Some(mount) = mount {
                mount_fields(out, mount, "mount_running_plugin_version");
            }
        });
        out.0
    }

    /// The start of an entry. `auth` and `request` are JSON objects. The chain ends the line.
    fn entry(
        &self,
        kind: &str,
        context: &AuditContext,
        error: Option<&ApiError>,
        auth: &str,
        request: &str,
    ) -> JsonText {
        let mut out = JsonText(String::with_capacity(auth.len() + request.len() + 1_024));
        out.0.push_str(self.prefix);
        out.0.push('{');
        out.field("time", &rfc3339(wall_ms()));
        out.field("type", kind);
        if let Some(error) = error {
            out.name("error");
            self.unhashed_text(&mut out, context, &error.to_string());
        }
        for (name, object) in [("auth", auth), ("request", request)] {
            out.name(name);
            out.0.push_str(object);
        }
        out
    }

    fn response(
        &self,
        out: &mut JsonText,
        context: &AuditContext,
        body: &ResponseBody,
        is_plain: IsPlain<'_>,
    ) {
        match body {
            ResponseBody::Logical(logical) | ResponseBody::NotFound(logical) => {
                self.logical(out, context, logical, is_plain)
            }
            ResponseBody::KvVersion(secret) => {
                let mut data = text_to_map(secret.text.expose()).unwrap_or_default();
                out.object("data", |out| {
                    out.object("data", |out| self.fields(out, &data, is_plain));
                    out.object("metadata", |out| self.fields(out, &secret.metadata, is_plain));
                });
                json::wipe(&mut data.values_mut());
            }
            ResponseBody::Redirect { .. } => {
                out.name("redirect");
                out.display(true);
            }
            ResponseBody::Http(response) => {
                out.object("data", |out| out.number("http_status_code", response.status.into()));
            }
            // These hold no secrets that an operator could search for.
            ResponseBody::NoContent
            | ResponseBody::Raw(_)
            | ResponseBody::Health { .. }
            | ResponseBody::Text { .. }
            | ResponseBody::Download(_) => {}
        }
    }

    fn logical(&self, out: &mut JsonText, context: &AuditContext, logical: &Logical, is_plain: IsPlain<'_>) {
        if let Some(data) = &logical.data {
            out.object("data", |out| {
                for (name, value) in data {
                    out.escaped_name(&self.salt.hash_if_key(name));
                    match value {
                        Value::Array(list) if self.elides(name) => out.display(list.len()),
                        Value::Object(list) if self.elides(name) => out.display(list.len()),
                        value => self.value(out, value, is_plain(name)),
                    }
                }
            });
        }
        if !logical.lease_id.is_empty() {
            out.object("secret", |out| {
                out.name("lease_id");
                self.unhashed_text(out, context, &logical.lease_id);
            });
        }
        if !logical.warnings.is_empty() {
            out.name("warnings");
            out.items(logical.warnings.iter(), |out, warning| self.unhashed_text(out, context, warning));
        }
        if let Some(wrap) = &logical.wrap_info {
            out.object("wrap_info", |out| self.wrap_info(out, context, wrap));
        }
    }

    /// Whether only the length of this field is recorded (`elide_list_responses`).
    fn elides(&self, name: &str) -> bool {
        self.config.elide_lists && matches!(name, "keys" | "key_info")
    }

    fn auth(&self, out: &mut JsonText, auth: &Auth, record: Option<&TokenRecord>) {
        if !auth.accessor.is_empty() {
            out.name("accessor");
            self.accessor(out, &auth.accessor);
        }
        out.name("client_token");
        self.text(out, auth.client_token.expose());
        if let Some(record) = record {
            out.field("display_name", &record.display_name);
            out.field("token_issue_time", &rfc3339(record.created_ms));
        }
        if !auth.entity_id.is_empty() {
            out.field("entity_id", &auth.entity_id);
        }
        if !auth.identity_policies.is_empty() {
            out.strings("identity_policies", &auth.identity_policies);
        }
        if let Some(metadata) = &auth.metadata {
            out.metadata(self.salt, metadata.iter());
        }
        if auth.num_uses > 0 {
            out.number("num_uses", auth.num_uses);
        }
        out.strings("policies", &auth.policies);
        out.strings("token_policies", &auth.token_policies);
        out.number("token_ttl", auth.lease_duration);
        out.field("token_type", &auth.token_type);
    }

    fn wrap_info(&self, out: &mut JsonText, context: &AuditContext, wrap: &WrapInfo) {
        out.name("accessor");
        self.accessor(out, &wrap.accessor);
        out.name("creation_path");
        self.unhashed_text(out, context, &wrap.creation_path);
        out.field("creation_time", &wrap.creation_time);
        out.name("token");
        self.text(out, wrap.token.expose());
        out.number("ttl", wrap.ttl);
        if !wrap.wrapped_accessor.is_empty() {
            out.name("wrapped_accessor");
            self.accessor(out, &wrap.wrapped_accessor);
        }
    }
}

fn policy_results(out: &mut JsonText, context: &AuditContext) {
    out.name("allowed");
    out.display(context.allowed);
    if !context.granting_policies.is_empty() {
        out.name("granting_policies");
        out.items(context.granting_policies.iter(), |out, name| {
            out.braces(|out| {
                out.field("name", name);
                out.field("namespace_id", "root");
                out.field("type", "acl");
            });
        });
    }
}

/// Describes a mount. Vault has different names for its version in requests and responses.
fn mount_fields(out: &mut JsonText, mount: &MountEntry, version_name: &'static str) {
    out.field("mount_accessor", &mount.accessor);
    out.field("mount_class", if mount.is_auth() { "auth" } else { "secret" });
    out.field("mount_point", &mount.path);
    out.field(version_name, PLUGIN_VERSION);
    out.field("mount_type", &mount.type_name);
}
