//! The replicated configuration of audit devices, and the endpoints that change it: `sys/audit`,
//! `sys/audit-hash`, `sys/audit-key` and `sys/config/auditing/request-headers`.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{AllowedDevices, DeviceKind, chain::ChainHead, entry::Salt, file, sink};
use crate::{
    barrier::MountId,
    logical::{
        ApiError, HandlerResult, Request, ResponseBody,
        fields::{Pairs, parse_bool},
        json,
        record::record,
        segments,
        time::rfc3339,
    },
    secret::{SecretString, random_array},
    state::Transaction,
};

/// Storage path of the [`AuditTable`]. The record always exists; every request reads it.
pub const AUDIT_PATH: [&str; 1] = ["audit"];
/// Storage folder with a [`DisabledDevice`] for each id.
const DISABLED: &str = "audit-disabled";
/// Maximum number of enabled devices.
const MAX_DEVICES: usize = 16;
/// Maximum number of recorded headers.
const MAX_HEADERS: usize = 64;
/// Headers that are always recorded, as in Vault. In plain text, unless they are configured.
const DEFAULT_HEADERS: [&str; 3] = ["correlation-id", "user-agent", "x-correlation-id"];
/// Maximum number of boots of a device whose chain heads are stored, for each node.
const MAX_BOOTS: usize = 512;

/// The configuration of an enabled audit device.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct DeviceConfig {
    /// The path below `sys/audit/`, with a trailing slash, such as `file/`.
    pub path: String,
    /// A random id. The chain heads are stored under it.
    pub id: [u8; 16],
    /// The type.
    pub kind: DeviceKind,
    /// The description.
    pub description: String,
    /// The options as sent.
    pub options: BTreeMap<String, String>,
    /// The option `local`, as in Vault.
    ///
    /// It has no effect, because there is no replication between clusters.
    pub local: bool,
    /// The HMAC key with which sensitive values are hashed.
    pub salt: [u8; 32],
    /// The key of the MAC chain.
    pub chain_key: [u8; 32],
    /// Whether values are recorded in plain text.
    pub log_raw: bool,
    /// Whether accessors are recorded in plain text.
    pub clear_accessors: bool,
    /// Whether only the length of a list in a response is recorded (`elide_list_responses`).
    pub elide_lists: bool,
}

impl DeviceConfig {
    /// Returns an option of the device, unless it is missing or empty.
    pub fn option(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns the path of a file device, or `stdout` or `discard`.
    pub fn file_path(&self) -> &str {
        let path = self.option("file_path").or_else(|| self.option("path")).unwrap_or_default();
        match path {
            "/dev/stdout" => "stdout",
            "/dev/null" => "discard",
            path if path.eq_ignore_ascii_case("stdout") => "stdout",
            path if path.eq_ignore_ascii_case("discard") => "discard",
            path => path,
        }
    }

    fn to_json(&self) -> Value {
        json!({
            "description": self.description,
            "local": self.local,
            "options": self.options,
            "path": self.path,
            "type": self.kind.name(),
        })
    }
}

/// What the vault keeps of a disabled audit device, so that its files can still be verified.
#[derive(Encode, Decode)]
struct DisabledDevice {
    /// The path below `sys/audit/`, with a trailing slash.
    path: String,
    file_path: String,
    chain_key: [u8; 32],
    /// Time at which it was disabled, in milliseconds since the Unix epoch.
    disabled_ms: u64,
}
record!(DisabledDevice, AUDIT);

/// The replicated list of enabled audit devices and recorded request headers.
#[derive(Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct AuditTable {
    /// The devices, sorted by name.
    pub devices: Vec<DeviceConfig>,
    /// The names of the recorded headers in lower case, and whether their values are hashed.
    pub headers: BTreeMap<String, bool>,
}
record!(AuditTable, AUDIT);

impl AuditTable {
    /// Returns the names of all recorded headers, and whether their values are hashed.
    pub fn recorded_headers(&self) -> impl Iterator<Item = (&str, bool)> {
        let defaults = DEFAULT_HEADERS.into_iter().filter(|name| !self.headers.contains_key(*name));
        let configured = self.headers.iter().map(|(name, hmac)| (name.as_str(), *hmac));
        configured.chain(defaults.map(|name| (name, false)))
    }

    fn load(txn: &mut Transaction) -> Result<Self, ApiError> {
        Ok(txn.load(&AUDIT_PATH)?.unwrap_or_default())
    }

    fn store(&self, txn: &mut Transaction) -> Result<(), ApiError> {
        txn.store(&AUDIT_PATH, self)
    }

    fn at(&self, path: &str) -> Option<&DeviceConfig> {
        self.devices.iter().find(|device| device.path == path)
    }
}

/// The fields of a request that enables an audit device.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct DeviceFields {
    /// Type of the device: file, syslog or socket.
    r#type: String,
    /// Description of the device.
    description: String,
    /// Options of the device, such as file_path.
    options: Pairs,
    /// Stored and shown, without an effect.
    local: bool,
}

/// The fields of `sys/audit-hash/<path>`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct HashFields {
    /// The text to hash.
    input: Option<SecretString>,
}

/// The fields of a request that makes audit devices record a header.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct HeaderFields {
    /// If true, the value of the header is hashed.
    hmac: bool,
}

/// The fields with which a node stores the chain heads of its audit devices.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct HeadsFields {
    /// Name of the node.
    node: String,
    /// The newest head of each device.
    heads: Vec<SentHead>,
}

/// A [`ChainHead`] with the id of its device. Bytes are in hex.
#[derive(Deserialize, JsonSchema)]
struct SentHead {
    device: String,
    boot: String,
    seq: u64,
    mac: String,
    at_ms: u64,
}

/// Responds with the enabled devices.
pub(crate) fn list_devices(txn: &mut Transaction) -> HandlerResult {
    let table = AuditTable::load(txn)?;
    let devices = table.devices.iter().map(|device| (device.path.clone(), device.to_json()));
    Ok(ResponseBody::data_and_top_level(devices.collect()))
}

/// Enables a device. `name` is its path without the final slash.
pub(crate) fn enable_device(
    name: &str,
    fields: DeviceFields,
    allowed: &AllowedDevices,
    txn: &mut Transaction,
) -> HandlerResult {
    let mut table = AuditTable::load(txn)?;
    let device = new_device(format!("{name}/"), fields, &table, allowed)?;
    let at = table.devices.partition_point(|other| other.path < device.path);
    table.devices.insert(at, device);
    table.store(txn)?;
    Ok(ResponseBody::NoContent)
}

/// Disables a device, and keeps what is needed to verify its files.
pub(crate) fn disable_device(name: &str, txn: &mut Transaction) -> HandlerResult {
    let (mut table, path) = (AuditTable::load(txn)?, format!("{name}/"));
    if let Some(at) = table.devices.iter().position(|device| device.path == path) {
        let device = table.devices.remove(at);
        let (file_path, chain_key) = (device.file_path().to_owned(), device.chain_key);
        let kept = DisabledDevice { path, file_path, chain_key, disabled_ms: txn.now_ms() };
        txn.store(&[DISABLED, &hex::encode(device.id)], &kept)?;
        table.store(txn)?;
    }
    Ok(ResponseBody::NoContent)
}

fn new_device(
    path: String,
    fields: DeviceFields,
    table: &AuditTable,
    allowed: &AllowedDevices,
) -> Result<DeviceConfig, ApiError> {
    let sent = fields.r#type;
    let kind = DeviceKind::parse(&sent).ok_or_else(|| {
        let name = if sent.len() <= 64 { sent.as_str() } else { "(a very long name)" };
        ApiError::invalid(format!("unknown backend type: \"{name}\""))
    })?;
    if table.at(&path).is_some() {
        return Err(ApiError::invalid("path already in use"));
    }
    if table.devices.len() == MAX_DEVICES {
        return Err(ApiError::invalid(format!("cannot enable more than {MAX_DEVICES} audit devices")));
    }
    let options = fields.options.0;
    let flag = |name: &str| match options.get(name) {
        None => Ok(None),
        Some(text) => {
            let invalid = || ApiError::invalid(format!("unable to parse \"{name}\": invalid configuration"));
            parse_bool(text).map(Some).ok_or_else(invalid)
        }
    };
    // The receiver of a socket may start later. A file is opened in any case, as in Vault.
    let skips_test = flag("skip_test")? == Some(true) && kind == DeviceKind::Socket;
    let device = DeviceConfig {
        path,
        id: random_array(),
        kind,
        description: fields.description,
        local: fields.local,
        salt: random_array(),
        chain_key: random_array(),
        log_raw: flag("log_raw")?.unwrap_or(false),
        clear_accessors: !flag("hmac_accessor")?.unwrap_or(true),
        elide_lists: flag("elide_list_responses")?.unwrap_or(false),
        options,
    };
    check(&device, allowed)?;
    if table.devices.iter().any(|other| file::write_to_same_file(other, &device, allowed)) {
        return Err(ApiError::invalid("file_path already in use: invalid configuration"));
    }
    if skips_test {
        return Ok(device);
    }
    // A device that cannot record would block all requests, even the one that disables it.
    sink::try_open(&device, allowed).map_err(|why| {
        ApiError::invalid(format!("sanity check failed; unable to open the audit device: {why}"))
    })?;
    Ok(device)
}

/// Refuses options that this node does not permit.
fn check(device: &DeviceConfig, allowed: &AllowedDevices) -> Result<(), ApiError> {
    let known: &[&str] = match device.kind {
        DeviceKind::File => &["file_path", "path", "mode"],
        DeviceKind::Syslog => &["facility", "tag"],
        DeviceKind::Socket => &["address", "socket_type", "write_timeout"],
    };
    let common = ["log_raw", "hmac_accessor", "elide_list_responses", "format", "prefix", "skip_test"];
    for (name, value) in &device.options {
        if ["filter", "fallback", "exclude"].contains(&name.as_str()) {
            return Err(ApiError::invalid("enterprise-only options supplied: invalid configuration"));
        }
        if !known.contains(&name.as_str()) && !common.contains(&name.as_str()) {
            return Err(ApiError::invalid(format!(
                "unknown option; a device of type {} accepts {}, {}",
                device.kind.name(),
                known.join(", "),
                common.join(", ")
            )));
        }
        // A line break would let the client write whole lines.
        if value.len() > 4_096 || value.chars().any(char::is_control) {
            return Err(ApiError::invalid(format!("option {name} must be a single line of printable text")));
        }
    }
    let prefix = device.option("prefix").unwrap_or_default();
    if prefix.len() > file::MAX_PREFIX_BYTES
        || !prefix.chars().all(|c| c.is_ascii_alphanumeric() || " @:._-/=".contains(c))
    {
        return Err(ApiError::invalid(
            "prefix may have at most 64 characters: letters, digits, spaces and @:._-/=",
        ));
    }
    if device.option("format").is_some_and(|format| !format.eq_ignore_ascii_case("json")) {
        return Err(ApiError::invalid("unsupported \"format\": only json is supported"));
    }
    device.option("mode").map_or(Ok(()), check_mode)?;
    let kind = device.kind.name();
    if !allowed.kinds.contains(&device.kind) {
        return Err(ApiError::invalid(format!(
            "audit devices of type {kind} are not enabled on this node: add \"{kind}\" to audit_kinds in its configuration"
        )));
    }
    match device.kind {
        DeviceKind::File => match device.file_path() {
            "" => Err(ApiError::invalid("file path is required: invalid configuration")),
            "stdout" | "discard" => Ok(()),
            path => match file::locate_file(path, allowed).map_err(ApiError::invalid)? {
                // In other directories, another program could read the file and execute the prefix.
                place if place.outside && !prefix.is_empty() => {
                    Err(ApiError::invalid("prefix is only allowed for files below audit_directory"))
                }
                _ => Ok(()),
            },
        },
        DeviceKind::Syslog => {
            match device.option("facility").is_none_or(|name| sink::facility(name).is_some()) {
                true => Ok(()),
                false => Err(ApiError::invalid(
                    "invalid syslog facility; use AUTH, LOCAL0 or another name of RFC 5424",
                )),
            }
        }
        DeviceKind::Socket if device.option("address").is_none() => {
            Err(ApiError::invalid("\"address\" is required: invalid configuration"))
        }
        DeviceKind::Socket
            if device.option("write_timeout").is_some_and(|text| sink::timeout(text).is_none()) =>
        {
            Err(ApiError::invalid("write_timeout must be a duration of at least one second, such as 5s"))
        }
        DeviceKind::Socket => match device.option("socket_type").unwrap_or("tcp") {
            "tcp" | "tcp4" | "tcp6" | "udp" | "udp4" | "udp6" | "unix" | "unixgram" => Ok(()),
            _ => Err(ApiError::invalid("socket_type must be tcp, udp, unix or unixgram")),
        },
    }
}

/// Refuses a mode that makes the file executable, or that prevents the server from writing to it.
fn check_mode(mode: &str) -> Result<(), ApiError> {
    match u32::from_str_radix(mode, 8) {
        // Clients choose parts of the content.
        Ok(bits) if bits & 0o111 != 0 => {
            Err(ApiError::invalid(format!("file mode may not be executable: {mode}")))
        }
        Ok(bits) if bits == 0 || (bits & !0o666 == 0 && bits & 0o600 == 0o600) => Ok(()),
        _ => Err(ApiError::invalid(
            "invalid mode: use an octal number such as 0640, with which the server can read and write the file",
        )),
    }
}

/// Handles requests to `sys/audit-hash/<path>`, which hash a value as the device does.
pub(crate) fn hash(name: &str, fields: HashFields, txn: &mut Transaction) -> HandlerResult {
    let table = AuditTable::load(txn)?;
    let device = table.at(&format!("{name}/")).ok_or_else(|| unknown_device(name))?;
    let input = fields.input.ok_or_else(|| ApiError::invalid("the \"input\" parameter is empty"))?;
    let hash = Salt::new(&device.salt).hash(input.expose());
    Ok(ResponseBody::data_and_top_level(json::object([("hash", hash.into())])))
}

/// Handles requests to `sys/audit-key/<path>`: the keys and MACs that `audit verify` needs.
///
/// The field `disabled` has the same data for all earlier devices with this path, the oldest first.
pub(crate) fn read_key(name: &str, txn: &mut Transaction) -> HandlerResult {
    let path = format!("{name}/");
    let mut disabled = Vec::new();
    for id in txn.list(MountId::VAULT, &[DISABLED])? {
        let Some(device) = txn.load::<DisabledDevice>(&[DISABLED, &id.name])? else { continue };
        if device.path == path {
            disabled.push((
                device.disabled_ms,
                chain_fields(&id.name, &device.chain_key, &device.file_path, txn)?,
            ));
        }
    }
    disabled.sort_by_key(|(disabled_ms, _)| *disabled_ms);
    let mut data = match AuditTable::load(txn)?.at(&path) {
        Some(device) => chain_fields(&hex::encode(device.id), &device.chain_key, device.file_path(), txn)?,
        None if disabled.is_empty() => return Err(unknown_device(name)),
        None => Map::new(),
    };
    data.insert(
        "disabled".to_owned(),
        disabled.into_iter().map(|(_, fields)| Value::Object(fields)).collect(),
    );
    Ok(ResponseBody::data(data))
}

/// Returns the chain key and the file of the device with this id, and the chain heads of all nodes.
fn chain_fields(
    id: &str,
    key: &[u8; 32],
    file_path: &str,
    txn: &mut Transaction,
) -> Result<Map<String, Value>, ApiError> {
    let mut nodes = Map::new();
    for name in txn.list(MountId::VAULT, &["audit-head", id])? {
        let heads = load_heads(id, &name.name, txn)?;
        let heads: Vec<Value> = heads
            .iter()
            .map(|head| {
                json!({
                    "boot": hex::encode(head.boot),
                    "mac": hex::encode(head.mac),
                    "seq": head.seq,
                    "time": rfc3339(head.at_ms),
                })
            })
            .collect();
        nodes.insert(name.name, heads.into());
    }
    Ok(json::object([
        ("file_path", file_path.into()),
        ("key", hex::encode(key).into()),
        ("nodes", nodes.into()),
    ]))
}

fn unknown_device(name: &str) -> ApiError {
    ApiError::invalid(format!("unknown audit backend: \"{name}\""))
}

/// The newest MACs of one audit device on one node, one for each boot.
#[derive(Default, Encode, Decode)]
struct ChainHeads(Vec<ChainHead>);
record!(ChainHeads, AUDIT_HEAD);

fn load_heads(id: &str, node: &str, txn: &mut Transaction) -> Result<Vec<ChainHead>, ApiError> {
    Ok(txn.load::<ChainHeads>(&["audit-head", id, node])?.unwrap_or_default().0)
}

/// Responds with a recorded header, or with all of them if `name` is empty.
pub(crate) fn read_headers(name: &str, request: &Request, txn: &mut Transaction) -> HandlerResult {
    let table = AuditTable::load(txn)?;
    let to_json = |(name, hmac): (&str, bool)| (name.to_owned(), json!({ "hmac": hmac }));
    if name.is_empty() {
        let all: Map<String, Value> = table.recorded_headers().map(to_json).collect();
        return Ok(ResponseBody::data_and_top_level(json::object([("headers", all.into())])));
    }
    // Terraform's provider expects the name as it was sent, and this error message.
    let found = table.recorded_headers().find(|(known, _)| *known == name);
    let (_, hmac) = found.ok_or_else(|| ApiError::invalid("Could not find header in config"))?;
    let asked = segments(request.path.sent()).last().unwrap_or(name);
    Ok(ResponseBody::data_and_top_level(Map::from_iter([to_json((asked, hmac))])))
}

/// Makes the audit devices record a header.
pub(crate) fn write_header(name: &str, fields: HeaderFields, txn: &mut Transaction) -> HandlerResult {
    // Entries contain the token in another field.
    let secret = ["x-vault-token", "authorization", "cookie"].contains(&name);
    let plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if name.is_empty() || name.len() > 128 || !plain || secret {
        return Err(ApiError::invalid("this header cannot be recorded"));
    }
    let mut table = AuditTable::load(txn)?;
    table.headers.insert(name.to_owned(), fields.hmac);
    if table.headers.len() > MAX_HEADERS {
        return Err(ApiError::invalid(format!("cannot record more than {MAX_HEADERS} headers")));
    }
    table.store(txn)?;
    Ok(ResponseBody::NoContent)
}

/// Stops recording a header.
pub(crate) fn delete_header(name: &str, txn: &mut Transaction) -> HandlerResult {
    let mut table = AuditTable::load(txn)?;
    if table.headers.remove(name).is_some() {
        table.store(txn)?;
    }
    Ok(ResponseBody::NoContent)
}

/// Stores the newest MACs of a node's audit devices, with which `audit verify` finds changes.
pub(crate) fn save_heads(fields: HeadsFields, txn: &mut Transaction) -> HandlerResult {
    let node = fields.node;
    let malformed = |_| ApiError::invalid("invalid chain heads");
    for sent in &fields.heads {
        let mut head = ChainHead { boot: [0; 8], seq: sent.seq, mac: [0; 32], at_ms: sent.at_ms };
        hex::decode_to_slice(&sent.boot, &mut head.boot).map_err(malformed)?;
        hex::decode_to_slice(&sent.mac, &mut head.mac).map_err(malformed)?;
        let id = sent.device.as_str();
        let mut heads = load_heads(id, &node, txn)?;
        match heads.iter_mut().find(|known| known.boot == head.boot) {
            // A delayed request must not replace a newer head.
            Some(known) if known.seq >= head.seq => continue,
            Some(known) => *known = head,
            None => heads.push(head),
        }
        let excess = heads.len().saturating_sub(MAX_BOOTS);
        heads.drain(..excess);
        txn.store(&["audit-head", id, &node], &ChainHeads(heads))?;
    }
    Ok(ResponseBody::NoContent)
}
