//! The mount table: which engine or auth method serves a path, and where its records are.
//!
//! The whole table is one sealed record, so enabling, disabling and moving a mount is one small
//! write. Every request reads it through a [`MountCache`].

use std::{collections::BTreeMap, sync::Arc};

use bincode::{Decode, Encode};
use serde_json::{Map, Value, json};

use super::{RecordCache, Transaction};
use crate::{
    barrier::{Barrier, MountId},
    logical::{ApiError, new_request_id, record::record},
    secret::random_array,
};

/// Path of the mount table's record below [`MountId::VAULT`].
pub const MOUNTS_PATH: [&str; 1] = ["mounts"];
/// Default lease of a server that configures none: 32 days, in seconds.
pub const DEFAULT_LEASE_TTL_S: u64 = 2_764_800;
/// Time in milliseconds for which a disabled mount can be restored: 72 hours.
const DISABLED_RETENTION_MS: u64 = 72 * 3_600_000;
/// Maximum number of disabled mounts that can be restored. The oldest is deleted first.
const MAX_DISABLED: usize = 128;
/// First path segments at which clients cannot mount an engine.
const RESERVED: [&str; 5] = ["sys", "auth", "cubbyhole", "identity", "audit"];
/// Version of every built-in engine and auth method, as clients see it.
pub const PLUGIN_VERSION: &str = concat!("v", env!("CARGO_PKG_VERSION"), "+builtin.keystead");
/// Name of the mount setting that removes the slash at the end of the path of a write.
pub const TRIM_SLASHES: &str = "trim_request_trailing_slashes";
/// Engine name of the token store, which is mounted at `auth/token/` and nowhere else.
const TOKEN_STORE: &str = "token";

/// Default and maximum lease duration of the server or of a mount, in seconds.
#[derive(Debug, Clone, Copy, Encode, Decode)]
pub struct LeaseLimits {
    /// Lease duration if the client requests none.
    pub default_s: u64,
    /// Maximum lease duration.
    pub max_s: u64,
}

/// A mounted secrets engine or auth method.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct MountEntry {
    /// Path with a trailing slash. Auth methods are mounted below `auth/`.
    pub path: String,
    /// Name of the engine or auth method in its registry, such as `kv-v2`.
    pub engine: String,
    /// Type under which the client enabled it, such as `kv`.
    pub type_name: String,
    /// Accessor: the public identifier of the mount.
    pub accessor: String,
    /// First segment of the paths of the mount's records.
    /// Ids are never reused, so a new mount never sees old records.
    pub id: MountId,
    /// Set if this is a KV mount that was upgraded from version 1 to 2.
    pub kv_upgrade: Option<KvUpgrade>,
    /// Text for operators.
    pub description: String,
    /// Stored for the client. It has no effect in a single cluster.
    pub local: bool,
    /// Stored for the client. It has no effect, because all records are sealed.
    pub seal_wrap: bool,
    /// Stored for the client without effect.
    pub external_entropy_access: bool,
    /// Options such as `version`.
    pub options: Option<BTreeMap<String, String>>,
    /// Default lease in seconds, 0 for the server's.
    pub default_lease_ttl_s: u64,
    /// Longest lease in seconds, 0 for the server's.
    pub max_lease_ttl_s: u64,
    /// Stored for the client without effect.
    pub force_no_cache: bool,
    /// `unauth`, `hidden` or empty.
    pub listing_visibility: String,
    /// Settings that are lists of names. A switch such as [`TRIM_SLASHES`] is an empty list if it is on.
    pub name_lists: BTreeMap<String, Vec<String>>,
    /// Type of the tokens that an auth method issues if its role sets none.
    /// Empty for a secrets engine.
    pub token_type: String,
}

/// The upgrade of a KV mount from version 1 to 2.
///
/// The secrets of version 1 are not moved: they stay below the id of the mount and count as version
/// 1 of their key. So the upgrade is one small write, however many secrets there are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct KvUpgrade {
    /// First path segment of all records that KV version 2 writes.
    pub records: MountId,
    /// When the mount was upgraded, in milliseconds since the Unix epoch.
    pub upgraded_ms: u64,
}

/// A disabled mount that can still be restored.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct DisabledMount {
    /// The mount as it was before it was disabled.
    pub mount: MountEntry,
    /// When it was disabled, in milliseconds of cluster time.
    pub disabled_ms: u64,
}

impl DisabledMount {
    /// Returns the cluster time at which it is deleted. `restored_ms` is that of the latest restore.
    pub fn deletion_ms(&self, restored_ms: u64) -> u64 {
        self.disabled_ms.max(restored_ms).saturating_add(DISABLED_RETENTION_MS)
    }
}

/// All mounts of the vault, including disabled ones that can still be restored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct MountTable {
    /// Enabled mounts, sorted by path.
    pub mounts: Vec<MountEntry>,
    /// Disabled mounts that can be restored, oldest first.
    pub disabled: Vec<DisabledMount>,
    /// Ids of deleted mounts whose records the garbage collection still has to delete.
    pub deleted: Vec<MountId>,
}
record!(MountTable, MOUNTS);

impl MountEntry {
    /// Creates a mount with default settings, a new id and a new accessor.
    pub fn new(path: &str, engine: &str, type_name: &str, description: &str) -> Self {
        let suffix: [u8; 4] = random_array();
        let is_auth = path.starts_with("auth/");
        let prefix = if is_auth { "auth_" } else { "" };
        Self {
            path: path.to_owned(),
            engine: engine.to_owned(),
            type_name: type_name.to_owned(),
            accessor: format!("{prefix}{type_name}_{}", hex::encode(suffix)),
            id: MountId(new_request_id().0),
            kv_upgrade: None,
            description: description.to_owned(),
            local: false,
            seal_wrap: false,
            external_entropy_access: false,
            options: None,
            default_lease_ttl_s: 0,
            max_lease_ttl_s: 0,
            force_no_cache: false,
            listing_visibility: String::new(),
            name_lists: BTreeMap::new(),
            token_type: if is_auth { "default-service".to_owned() } else { String::new() },
        }
    }

    /// Whether this is an auth method.
    pub fn is_auth(&self) -> bool {
        self.path.starts_with("auth/")
    }

    /// Whether this is an auth method with roles or users: all except the token store.
    pub fn has_login_roles(&self) -> bool {
        self.is_auth() && self.engine != TOKEN_STORE
    }

    /// Lease limits of this mount: its own settings, or else those of the server.
    pub fn lease_limits(&self, server: LeaseLimits) -> LeaseLimits {
        let or_server = |own: u64, server: u64| if own == 0 { server } else { own };
        let max_s = or_server(self.max_lease_ttl_s, server.max_s);
        LeaseLimits { default_s: or_server(self.default_lease_ttl_s, server.default_s).min(max_s), max_s }
    }

    /// Changes a mount from KV version 1 to 2 at the time `now_ms`.
    pub fn upgrade_kv(&mut self, now_ms: u64) {
        "kv-v2".clone_into(&mut self.engine);
        self.kv_upgrade = Some(KvUpgrade { records: MountId(new_request_id().0), upgraded_ms: now_ms });
    }

    /// Returns the ids below which the records of this mount are stored.
    /// There is a second one after a KV upgrade.
    pub fn record_roots(&self) -> impl Iterator<Item = MountId> {
        std::iter::once(self.id).chain(self.kv_upgrade.map(|upgrade| upgrade.records))
    }

    /// Whether a write to a path with a slash at the end is a write to the path without it.
    pub fn trims_slashes(&self) -> bool {
        self.name_lists.contains_key(TRIM_SLASHES)
    }

    /// Returns the settings in [`MountEntry::name_lists`] as JSON fields.
    pub fn list_settings(&self) -> impl Iterator<Item = (String, Value)> {
        self.name_lists.iter().map(|(name, names)| {
            (name.clone(), if name == TRIM_SLASHES { true.into() } else { names.clone().into() })
        })
    }

    /// The mount in the JSON format of `sys/mounts`.
    pub fn to_json(&self) -> Value {
        let mut config = Map::new();
        config.insert("default_lease_ttl".to_owned(), self.default_lease_ttl_s.into());
        config.insert("max_lease_ttl".to_owned(), self.max_lease_ttl_s.into());
        config.insert("force_no_cache".to_owned(), self.force_no_cache.into());
        if !self.listing_visibility.is_empty() {
            config.insert("listing_visibility".to_owned(), self.listing_visibility.clone().into());
        }
        if !self.token_type.is_empty() {
            config.insert("token_type".to_owned(), self.token_type.clone().into());
        }
        config.extend(self.list_settings());
        let mut json = json!({
            "accessor": self.accessor,
            "config": config,
            "description": self.description,
            "external_entropy_access": self.external_entropy_access,
            "local": self.local,
            "options": self.options,
            "plugin_version": "",
            "running_plugin_version": PLUGIN_VERSION,
            "running_sha256": "",
            "seal_wrap": self.seal_wrap,
            "type": self.type_name,
            "uuid": self.id.to_string(),
        });
        // As in Vault, only types that clients can enable have this status, and `database` has none.
        let without_status = ["system", "cubbyhole", "identity", "token", "generic", "database"];
        if !without_status.contains(&self.type_name.as_str()) {
            json["deprecation_status"] = "supported".into();
        }
        json
    }
}

/// Whether a path is reserved: clients cannot enable, move or disable a mount there.
/// `is_auth` is true for an auth method, and false for a secrets engine.
pub fn is_reserved(path: &str, is_auth: bool) -> bool {
    let mut segments = path.split('/');
    match (is_auth, segments.next().unwrap_or_default()) {
        (true, "auth") => matches!(segments.next(), None | Some("" | TOKEN_STORE)),
        (true, _) => true,
        (false, first) => RESERVED.contains(&first),
    }
}

impl MountTable {
    /// Creates the mount table of a new vault. `dev_mounts` adds KV version 2 at `secret/`.
    pub fn initial(dev_mounts: bool) -> Self {
        let names = |name: &str, value: &str| BTreeMap::from([(name.to_owned(), vec![value.to_owned()])]);
        let token = MountEntry::new("auth/token/", TOKEN_STORE, "token", "token based credentials");
        let cubbyhole = MountEntry {
            local: true,
            ..MountEntry::new("cubbyhole/", "cubbyhole", "cubbyhole", "per-token private secret storage")
        };
        let mut identity = MountEntry::new("identity/", "identity", "identity", "identity store");
        identity.name_lists = names("allowed_response_headers", "Location");
        identity.name_lists.extend(names("passthrough_request_headers", "Authorization"));
        let system = MountEntry {
            seal_wrap: true,
            name_lists: names("passthrough_request_headers", "Accept"),
            ..MountEntry::new(
                "sys/",
                "system",
                "system",
                "system endpoints used for control, policy and debugging",
            )
        };
        let mut mounts = vec![token, cubbyhole, identity, system];
        if dev_mounts {
            let secret = MountEntry {
                options: Some(BTreeMap::from([("version".to_owned(), "2".to_owned())])),
                ..MountEntry::new("secret/", "kv-v2", "kv", "key/value secret storage")
            };
            mounts.insert(3, secret);
        }
        Self { mounts, disabled: Vec::new(), deleted: Vec::new() }
    }

    /// Returns the mount that serves a request path, and the rest of the path below the mount.
    pub fn route<'a, 'p>(&'a self, path: &'p str) -> Option<(&'a MountEntry, &'p str)> {
        // No mount is below another. So only the last one that is sorted before `path/` can match.
        let is_before = |mount: &MountEntry| mount.path.bytes().le(path.bytes().chain(*b"/"));
        let mount = self.mounts[..self.mounts.partition_point(is_before)].last()?;
        match path.strip_prefix(mount.path.as_str()) {
            Some(rest) => Some((mount, rest)),
            // `secret` without its slash is also the root of the mount.
            None => (mount.path.strip_suffix('/') == Some(path)).then_some((mount, "")),
        }
    }

    /// Whether an auth method with this mount id is enabled.
    /// Tokens of a disabled method are invalid.
    ///
    /// `login_path` is the path that issued the token. It finds the mount quickly, unless that was moved.
    pub fn has_auth(&self, id: MountId, login_path: &str) -> bool {
        let likely = self.route(login_path).map(|(mount, _)| mount);
        likely.into_iter().chain(&self.mounts).any(|mount| mount.id == id && mount.is_auth())
    }

    /// Returns the mounts of all secrets engines.
    pub fn secrets_engines(&self) -> impl Iterator<Item = &MountEntry> {
        self.mounts.iter().filter(|mount| !mount.is_auth())
    }

    /// Returns the mounts of all auth methods.
    pub fn auth_methods(&self) -> impl Iterator<Item = &MountEntry> {
        self.mounts.iter().filter(|mount| mount.is_auth())
    }

    /// Returns the mount at exactly this path.
    pub fn at(&self, path: &str) -> Option<&MountEntry> {
        self.route(path).map(|(mount, _)| mount).filter(|mount| mount.path == path)
    }

    /// Enables a mount: adds it to the table.
    ///
    /// # Errors
    /// As [`MountTable::check_free`].
    pub fn enable(&mut self, entry: MountEntry) -> Result<(), ApiError> {
        self.check_free(&entry.path, entry.is_auth())?;
        let at = self.mounts.partition_point(|mount| mount.path < entry.path);
        self.mounts.insert(at, entry);
        Ok(())
    }

    /// Checks that a new mount can be added at a path.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] if the path is reserved, or lies at, below or above another mount.
    pub fn check_free(&self, path: &str, is_auth: bool) -> Result<(), ApiError> {
        let reserved = is_reserved(path, is_auth);
        match self.conflicting_path(path) {
            Some(other) if is_auth || !reserved => {
                let other = if is_auth { other.trim_start_matches("auth/") } else { other };
                Err(ApiError::invalid(format!("path is already in use at {other}")))
            }
            _ if reserved => Err(ApiError::invalid(format!("cannot mount \"{path}\""))),
            _ => Ok(()),
        }
    }

    /// Returns the path of an existing mount that is at, above or below `path`.
    fn conflicting_path(&self, path: &str) -> Option<&str> {
        let conflicts = |other: &&str| other.starts_with(path) || path.starts_with(other);
        self.mounts.iter().map(|mount| mount.path.as_str()).find(conflicts)
    }

    /// Disables the mount at `path`, or deletes it with `delete`. Returns false if there is none.
    /// A disabled mount can be restored for 72 hours.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] if the path is reserved.
    pub fn disable(&mut self, path: &str, delete: bool, now_ms: u64) -> Result<bool, ApiError> {
        if is_reserved(path, path.starts_with("auth/")) {
            return Err(ApiError::invalid(format!("cannot unmount \"{path}\"")));
        }
        let Some(at) = self.mounts.iter().position(|mount| mount.path == path) else {
            return Ok(false);
        };
        let mount = self.mounts.remove(at);
        if delete {
            self.schedule_deletion(&mount);
            return Ok(true);
        }
        if self.disabled.len() == MAX_DISABLED {
            let oldest = self.disabled.remove(0);
            self.schedule_deletion(&oldest.mount);
        }
        self.disabled.push(DisabledMount { mount, disabled_ms: now_ms });
        Ok(true)
    }

    /// Returns the disabled mount that is deleted if one more is disabled.
    pub fn next_to_be_displaced(&self) -> Option<&MountEntry> {
        (self.disabled.len() == MAX_DISABLED).then(|| &self.disabled[0].mount)
    }

    /// Restores a disabled mount at `new_path`, or else at its former path. Returns the path.
    ///
    /// If several mounts had the path `id_or_path`, the latest is restored.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] if there is no such mount, or its path is in use.
    pub fn restore(&mut self, id_or_path: &str, new_path: Option<&str>) -> Result<String, ApiError> {
        let found = self.disabled.iter().rposition(|disabled| {
            disabled.mount.path == id_or_path
                || disabled.mount.id.to_string() == id_or_path.trim_end_matches('/')
        });
        let Some(at) = found else {
            return Err(ApiError::invalid(
                "no disabled mount of this path or id can be restored; sys/removed-mounts lists those that can",
            ));
        };
        let mut mount = self.disabled.remove(at).mount;
        if let Some(to) = new_path {
            self.check_free(to, mount.is_auth())?;
            to.clone_into(&mut mount.path);
        }
        let path = mount.path.clone();
        self.enable(mount)?;
        Ok(path)
    }

    /// Moves a mount to another path.
    /// Its records stay where they are, because their paths begin with its id.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] if there is no such mount, or the new path is reserved or in use. The
    /// table must not be stored then.
    pub fn remount(&mut self, from: &str, to: &str) -> Result<(), ApiError> {
        let is_auth = from.starts_with("auth/");
        if is_reserved(from, is_auth) {
            return Err(ApiError::invalid(format!("cannot remount \"{from}\"")));
        }
        if is_reserved(to, is_auth) {
            return Err(ApiError::invalid(format!("cannot remount to destination {to}")));
        }
        let at = self.mounts.iter().position(|mount| mount.path == from);
        let at = at.ok_or_else(|| ApiError::invalid(format!("no matching mount at \"{from}\"")))?;
        let mut mount = self.mounts.remove(at);
        if let Some(other) = self.conflicting_path(to) {
            return Err(ApiError::invalid(format!("path already in use at \"{other}\"")));
        }
        to.clone_into(&mut mount.path);
        self.enable(mount)
    }

    /// Deletes a disabled mount with all its data, by its id. Returns false if there is none.
    pub fn delete_disabled(&mut self, id: &str) -> bool {
        let Some(at) = self.disabled.iter().position(|disabled| disabled.mount.id.to_string() == id) else {
            return false;
        };
        let disabled = self.disabled.remove(at);
        self.schedule_deletion(&disabled.mount);
        true
    }

    /// Deletes disabled mounts whose retention time has ended. Returns false if there are none.
    pub fn delete_expired(&mut self, now_ms: u64, restored_ms: u64) -> bool {
        let is_kept = |disabled: &DisabledMount| now_ms < disabled.deletion_ms(restored_ms);
        let (kept, expired): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.disabled).into_iter().partition(is_kept);
        self.disabled = kept;
        expired.iter().for_each(|disabled| self.schedule_deletion(&disabled.mount));
        !expired.is_empty()
    }

    /// Lets the garbage collection delete the records of a mount.
    fn schedule_deletion(&mut self, mount: &MountEntry) {
        self.deleted.extend(mount.record_roots());
    }

    /// Reads the mount table in a transaction.
    pub fn load(txn: &mut Transaction) -> Result<Self, ApiError> {
        txn.load(&MOUNTS_PATH)?.ok_or_else(|| ApiError::internal("reading the mount table", &"there is none"))
    }

    /// Writes the mount table in a transaction.
    pub fn store(&self, txn: &mut Transaction) -> Result<(), ApiError> {
        txn.store(&MOUNTS_PATH, self)
    }
}

/// Cache of the decoded mount table.
pub type MountCache = RecordCache<MountTable>;

impl RecordCache<MountTable> {
    /// Returns the mount table, from a cache if possible. The commit of `txn` fails if it changes.
    pub fn table(&self, barrier: &Barrier, txn: &mut Transaction) -> Result<Arc<MountTable>, ApiError> {
        self.get(barrier, txn)?.ok_or_else(|| ApiError::internal("reading the mount table", &"there is none"))
    }
}

impl Default for MountCache {
    fn default() -> Self {
        Self::new(&MOUNTS_PATH)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv(path: &str) -> MountEntry {
        MountEntry::new(path, "kv-v1", "kv", "")
    }

    #[test]
    fn paths_are_routed_to_their_mount() {
        let table = MountTable::initial(true);
        let (mount, rest) = table.route("secret/data/a").unwrap();
        assert_eq!((mount.path.as_str(), rest), ("secret/", "data/a"));
        assert_eq!(table.route("secret").unwrap().1, "");
        assert!(table.route("secretive/x").is_none());
        assert!(table.route("nosuch/x").is_none());
    }

    #[test]
    fn mounts_do_not_overlap_or_use_reserved_paths() {
        let mut table = MountTable::initial(true);
        for (path, text) in [
            ("secret/", "path is already in use at secret/"),
            ("secret/deep/", "path is already in use at secret/"),
            ("sys/", "cannot mount \"sys/\""),
        ] {
            assert_eq!(table.enable(kv(path)), Err(ApiError::invalid(text)), "{path}");
        }
        assert_eq!(table.check_free("auth/x/", false), Err(ApiError::invalid("cannot mount \"auth/x/\"")));
        table.enable(kv("team/kv/")).unwrap();
        assert_eq!(table.enable(kv("team/")), Err(ApiError::invalid("path is already in use at team/kv/")));
        assert!(table.mounts.is_sorted_by_key(|mount| mount.path.clone()));
        assert_eq!(table.disable("team/kv/", true, 5), Ok(true));
        assert_eq!(table.disable("team/kv/", true, 5), Ok(false));
        assert_eq!(table.deleted.len(), 1);
        assert_eq!(table.disable("sys/", true, 5), Err(ApiError::invalid("cannot unmount \"sys/\"")));
        assert_eq!(
            table.disable("auth/token/", true, 5),
            Err(ApiError::invalid("cannot unmount \"auth/token/\""))
        );
    }

    #[test]
    fn disabled_mount_can_be_restored_for_three_days() {
        let mut table = MountTable::initial(true);
        let id = table.at("secret/").unwrap().id;
        assert_eq!(table.disable("secret/", false, 5), Ok(true));
        table.enable(kv("secret/")).unwrap();
        let in_use = table.clone().restore("secret/", None);
        assert_eq!(in_use, Err(ApiError::invalid("path is already in use at secret/")));
        let as_auth_method = table.clone().restore(&id.to_string(), Some("auth/kv/"));
        assert_eq!(as_auth_method, Err(ApiError::invalid("cannot mount \"auth/kv/\"")));
        assert_eq!(table.restore(&id.to_string(), Some("back/")), Ok("back/".to_owned()));
        assert_eq!(table.at("back/").unwrap().id, id);
        assert!(table.restore("back/", None).unwrap_err().to_string().contains("no disabled mount"));
        table.disable("back/", false, 10).unwrap();
        assert!(!table.delete_expired(10 + DISABLED_RETENTION_MS - 1, 0));
        assert!(table.delete_expired(10 + DISABLED_RETENTION_MS, 0));
        assert_eq!(table.deleted, [id]);
    }

    #[test]
    fn moved_mount_keeps_its_records() {
        let mut table = MountTable::initial(true);
        table.enable(kv("kv1/")).unwrap();
        let before = table.at("kv1/").unwrap().id;
        let missing = table.clone().remount("no/", "x/");
        assert_eq!(missing, Err(ApiError::invalid("no matching mount at \"no/\"")));
        assert_eq!(
            table.clone().remount("kv1/", "secret/below/"),
            Err(ApiError::invalid("path already in use at \"secret/\""))
        );
        assert_eq!(table.clone().remount("sys/", "x/"), Err(ApiError::invalid("cannot remount \"sys/\"")));
        assert!(table.clone().remount("kv1/", "identity/").is_err());
        table.remount("kv1/", "kv1/deeper/").unwrap();
        assert!(table.at("kv1/").is_none());
        assert_eq!(table.at("kv1/deeper/").unwrap().id, before);
        assert!(table.mounts.is_sorted_by_key(|mount| mount.path.clone()));
    }

    #[test]
    fn similar_paths_are_routed_to_their_own_mounts() {
        let names = ["a", "a-b", "a.b/c", "a.b/c-", "a0", "ab", "é"];
        let mut table = MountTable::initial(true);
        names.iter().for_each(|name| table.enable(kv(&format!("{name}/"))).unwrap());
        for name in names {
            for end in ["", "/", "/-", "/x/y/", "/é"] {
                let path = format!("{name}{end}");
                let (mount, rest) = table.route(&path).unwrap();
                assert_eq!((&mount.path, rest), (&format!("{name}/"), end.trim_start_matches('/')));
                assert_eq!(table.at(&path).is_some(), end == "/");
            }
        }
        for path in ["", "/", "a-", "a.b", "a.b/", "a.b/d", "abc/x", "z"] {
            assert!(table.route(path).is_none(), "{path}");
        }
    }
}
