//! Helpers for all end-to-end tests.

pub mod auto_unseal;
pub mod digests;
pub mod logs;
pub mod state_rows;
pub mod storage_writer;

use std::{path::PathBuf, time::Duration};

use keystead_chaos::{Builder, Cluster};

/// Path of the binary under test.
pub const BINARY: &str = env!("CARGO_BIN_EXE_keystead");

/// Builder for a cluster of three nodes with the default configuration.
pub fn three_nodes() -> Builder {
    Builder::new(BINARY, 3)
}

/// Builder for a single node with the default configuration.
pub fn one_node() -> Builder {
    Builder::new(BINARY, 1)
}

/// Allows rekeying and the generation of a root token without a token, with key shares only.
pub fn allow_rekey_without_token(builder: Builder) -> Builder {
    let line = "enable_unauthenticated_access = [\"generate-root\", \"rekey\"]";
    builder.configure(move |_, config| config.lines.push(line.to_owned()))
}

/// Stores the Raft log in segment files, for tests that depend on its exact bytes or size.
pub fn with_segment_files(builder: Builder) -> Builder {
    builder.configure(|_, config| config.storage_lines.push("log_engine = \"segments\"".to_owned()))
}

/// Starts three initialized and unsealed voters with kv v2 at `secret/`.
pub async fn ready_cluster() -> Cluster {
    Box::pin(three_nodes().ready()).await.expect("a cluster with the default configuration starts")
}

/// Path of HashiCorp's `vault` program: `KEYSTEAD_TESTS_VAULT`, or `vault` on the `PATH`.
pub fn vault_program() -> Option<PathBuf> {
    if let Some(named) = std::env::var_os("KEYSTEAD_TESTS_VAULT").filter(|path| !path.is_empty()) {
        return Some(named.into());
    }
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|directory| directory.join("vault")).find(|file| file.is_file())
}

/// Time limit for a release build, extended threefold for a debug build.
pub fn time_limit(release: Duration) -> Duration {
    if cfg!(debug_assertions) { release * 3 } else { release }
}

/// Whether the long versions of tests were requested with `tests/run --long`.
pub fn long_tests() -> bool {
    std::env::var_os("KEYSTEAD_TESTS_LONG").is_some()
}
