//! The ids, names and defaults of the issuers and keys of a mount.

use std::{collections::BTreeMap, sync::Arc};

use bincode::{Decode, Encode};

use crate::{
    framework::MountView,
    logical::{ApiError, record::record},
    state::Cacheable,
};

const PATH: &[&str] = &["catalog"];

/// Maximum number of issuers, and of keys. One transaction can change all of them.
pub const MAX_ENTRIES: usize = 64;
const MAX_NAME_BYTES: usize = 128;

/// One record that finds each issuer and key. Unlike a listing, it has the writes of its transaction.
#[derive(Clone, Default, Encode, Decode)]
pub struct Catalog {
    pub(super) issuers: Names,
    pub(super) keys: Names,
    /// Id of the default issuer, or an empty text.
    pub default_issuer: String,
    pub(super) default_key: String,
    pub(super) default_follows_latest_issuer: bool,
    /// Time of the last change of an issuer, a key or a default.
    pub modified_ms: u64,
}
record!(Catalog);

impl Cacheable for Catalog {
    type Stored = Self;

    fn parse(stored: Self) -> Result<Self, ApiError> {
        Ok(stored)
    }
}

impl Catalog {
    /// Reads the catalog.
    pub fn load(view: &mut MountView) -> Result<Self, ApiError> {
        Self::cached(view).map(Arc::unwrap_or_clone)
    }

    pub(super) fn cached(view: &mut MountView) -> Result<Arc<Self>, ApiError> {
        Ok(view.cached(PATH)?.unwrap_or_default())
    }

    pub(super) fn update<T>(
        view: &mut MountView,
        change: impl FnOnce(&mut Self) -> T,
    ) -> Result<T, ApiError> {
        let mut catalog = Self { modified_ms: view.now_ms(), ..Self::load(view)? };
        let result = change(&mut catalog);
        ensure!(
            catalog.issuers.0.len().max(catalog.keys.0.len()) <= MAX_ENTRIES,
            "a mount can have {MAX_ENTRIES} issuers and {MAX_ENTRIES} keys; delete old ones, or use another mount"
        );
        view.put(PATH, &catalog)?;
        Ok(result)
    }
}

/// Names by id. A name can be empty.
#[derive(Clone, Default, Encode, Decode)]
pub struct Names(pub BTreeMap<String, String>);

impl Names {
    /// Returns the id for `default`, an id or a name.
    pub fn resolve(&self, reference: &str, default: &str) -> Option<&str> {
        let reference = if reference == "default" { default } else { reference };
        let found = self.0.iter().find(|(id, name)| *id == reference || *name == reference);
        found.filter(|_| !reference.is_empty()).map(|(id, _)| id.as_str())
    }

    /// Checks the name for the `kind` of entry with the id `owner`, which is empty for a new one.
    pub fn check(&self, kind: &str, name: &str, owner: &str) -> Result<(), ApiError> {
        ensure!(
            !name.eq_ignore_ascii_case("default"),
            "reserved keyword 'default' can not be used as {kind} name"
        );
        let is_valid = name.len() <= MAX_NAME_BYTES
            && name.trim_matches(['-', '.']) == name
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte));
        ensure!(is_valid, "{kind} name contained invalid characters");
        ensure!(self.resolve(name, "").is_none_or(|id| id == owner), "{kind} name already in use");
        Ok(())
    }
}
