//! What an engine declares about its data, so that the vault can protect them.

/// What an engine holds, and what it does outside of the vault.
///
/// The wait for a standby site, the warnings after a restore or a recovery, and the audit log read
/// this declaration. None of them has a list of engines.
#[derive(Debug, Clone, Copy)]
pub struct Holdings {
    /// The keys and generated passwords that cannot be made again, if the engine has any.
    pub keys: Option<Keys>,
    /// The changes that the engine makes in other systems.
    pub effects: Effects,
    /// Fields of requests and responses that every audit device hashes, whatever is tuned.
    ///
    /// `export/keys` is the field `keys` of all paths that begin with `export`.
    pub secret_fields: &'static [&'static str],
}

/// Records that a client cannot write again after they were lost.
#[derive(Debug, Clone, Copy)]
pub struct Keys {
    /// The folders or paths of the records. A write to one of them waits for the standby site.
    pub records: &'static [&'static [&'static str]],
    /// What an operator must know and do after a restore or a recovery.
    pub warning: &'static str,
}

/// What an engine changes outside of the vault. Calls that only read do not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effects {
    /// Nothing. [`begin_external_change`](super::MountView::begin_external_change) then fails.
    None,
    /// The keys or passwords of [`Holdings::keys`], in an HSM or on another server.
    OnKeys,
    /// Also the secrets of its leases. The text is the warning after a restore or a recovery.
    OnLeases(&'static str),
}

impl Holdings {
    /// For an engine that has only what its clients have written, and changes no other system.
    pub const NONE: Self = Self { keys: None, effects: Effects::None, secret_fields: &[] };

    /// Whether the record at this path has a key.
    pub fn is_key(&self, path: &[&str]) -> bool {
        self.keys.is_some_and(|keys| keys.records.iter().any(|start| path.starts_with(start)))
    }

    /// Whether the secrets of its leases are in another system.
    pub fn has_external_leases(&self) -> bool {
        matches!(self.effects, Effects::OnLeases(_))
    }

    /// Whether a field is secret at a path below the mount. `None` stands for any path.
    pub fn is_secret_field(&self, path: Option<&str>, name: &str) -> bool {
        self.secret_fields.iter().any(|declared| {
            let (start, field) = declared.rsplit_once('/').unwrap_or(("", declared));
            field == name && path.is_none_or(|path| path.starts_with(start))
        })
    }

    /// Returns what an operator must know about each mount after a restore or a recovery.
    pub fn restore_warning(&self) -> Option<String> {
        let mut sentences = Vec::from_iter(self.keys.map(|keys| keys.warning));
        if let Effects::OnLeases(warning) = self.effects {
            sentences.push(warning);
        }
        (!sentences.is_empty()).then(|| sentences.join(" "))
    }
}
