//! Errors of the storage.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::log::engine_name::LogEngineName;

/// Error of the log, the state or a snapshot. The variants differ in what the caller can do.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StorageError {
    /// An operation on a file failed. The node must stop acknowledging writes.
    #[error("{context}: {source}")]
    Io {
        /// The failed operation, such as `sync /data/log/1.log`.
        context: String,
        /// The error of the operating system.
        source: Arc<io::Error>,
    },
    /// The disk is full. The operation can be repeated when there is space.
    #[error("no space left for {}: {} free; free space on that file system or enlarge it, then try again", path.display(), crate::units::size(*free_bytes))]
    Full {
        /// The file or directory that needs space.
        path: PathBuf,
        /// Free bytes at that moment.
        free_bytes: u64,
    },
    /// A file is missing, changed, truncated or unreadable.
    #[error("{what}; {remedy}")]
    Damaged {
        /// The damage, with the file.
        what: String,
        /// Instruction for the operator.
        remedy: String,
    },
    /// A newer release wrote the file.
    #[error("{} has format {found}, this release knows up to {known}; run the release that wrote it, or a newer one", path.display())]
    NewerFormat {
        /// The file.
        path: PathBuf,
        /// Format of the file.
        found: u32,
        /// Newest format that this release reads.
        known: u32,
    },
    /// The Raft log was written with another engine than the configured one.
    #[error(
        "the Raft log in {} uses the engine \"{found}\", but the configuration has log_engine = \"{configured}\"; \
         set log_engine = \"{found}\", or change the engine: in a cluster, run `keystead operator raft rebuild` with the \
         -config of this node; on a single node, save a snapshot first and restore it into an empty data directory",
        path.display()
    )]
    OtherLogEngine {
        /// The data directory.
        path: PathBuf,
        /// Engine of the log.
        found: LogEngineName,
        /// Engine in the configuration.
        configured: LogEngineName,
    },
    /// The directory holds the storage of Vault or OpenBao.
    #[error(
        "{} holds the data of HashiCorp Vault or OpenBao ({found}), which Keystead cannot read; keep it and its unseal \
         keys, give Keystead an empty directory, and copy the secrets from the running old server with `keystead migrate vault`",
        path.display()
    )]
    VaultData {
        /// The directory.
        path: PathBuf,
        /// The file or directory that shows this.
        found: &'static str,
    },
    /// The directory has files of another program, with names that a data directory has, too.
    #[error("{} is not a data directory of Keystead, so nothing was changed; check the path", path.display())]
    NoDataDir {
        /// The directory.
        path: PathBuf,
    },
    /// Another process uses the data directory.
    #[error("data directory {} is in use by another process; stop it or choose another path", path.display())]
    InUse {
        /// The data directory.
        path: PathBuf,
    },
    /// A value exceeds a limit. Nothing was changed.
    #[error("{what} is {size}, the limit is {limit}")]
    TooLarge {
        /// The value and its unit, such as `log entry 7 in bytes`.
        what: String,
        /// Size of the value.
        size: u64,
        /// Maximum size.
        limit: u64,
    },
    /// The operation cannot run now. The caller can try again later.
    #[error("{reason}")]
    Busy {
        /// The reason, as a clause.
        reason: String,
    },
    /// An earlier failure stopped the log or the state. Nothing was changed since.
    #[error("storage stopped after an earlier failure: {first}")]
    Stopped {
        /// Text of the first failure.
        first: String,
    },
}

/// Instruction for the operator of a node with damaged data, which its peers still have.
pub const REBUILD: &str = "rebuild this node from its peers: stop it, run `keystead operator raft rebuild` with its -config, start it again";

impl StorageError {
    /// Returns an I/O error that names the failed operation.
    pub(crate) fn io(context: impl Into<String>, source: io::Error) -> Self {
        StorageError::Io { context: context.into(), source: Arc::new(source) }
    }

    /// Returns an error for an operation that can be repeated later.
    pub(crate) fn busy(reason: &str) -> Self {
        StorageError::Busy { reason: reason.to_owned() }
    }

    /// Whether the error means that written data is lost or changed.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            StorageError::Damaged { .. } => true,
            StorageError::Io { source, .. } => {
                source.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
            }
            _ => false,
        }
    }

    /// Returns an error for damaged data whose remedy is to rebuild the node from its peers.
    pub(crate) fn damaged(what: impl Into<String>) -> Self {
        StorageError::Damaged { what: what.into(), remedy: REBUILD.to_owned() }
    }

    /// Adds the path of the damaged file to the message, unless it is there already.
    pub(crate) fn found_in(self, path: &Path) -> Self {
        match self {
            StorageError::Damaged { what, remedy } if !what.contains(&*path.to_string_lossy()) => {
                StorageError::Damaged { what: format!("{}: {what}", path.display()), remedy }
            }
            other => other,
        }
    }
    /// Converts an I/O error of a read to damage, because the operator's remedy is the same.
    ///
    /// After a failed write or sync the files may be intact, and a rebuild would remove them.
    pub(crate) fn read_error_to_damage(self) -> Self {
        match &self {
            StorageError::Io { context, .. }
                if self.is_damage() && ["read ", "open "].iter().any(|step| context.starts_with(step)) =>
            {
                StorageError::damaged(self.to_string())
            }
            _ => self,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_sync_is_not_damage() {
        let failed = StorageError::io("sync /data/log", rustix::io::Errno::IO.into());
        assert!(matches!(failed.read_error_to_damage(), StorageError::Io { .. }));
    }
}
