//! Helpers for all end-to-end tests.

pub mod auto_unseal;
pub mod digests;
pub mod guide;
pub mod logs;
pub mod state_rows;
pub mod storage_writer;
pub mod transit;

use std::{
    any::Any,
    cell::OnceCell,
    path::{Path, PathBuf},
    time::Duration,
};

use keystead_chaos::{Builder, Cluster, skip};
use parking_lot::RwLock;

/// Path of the binary under test.
pub const BINARY: &str = env!("CARGO_BIN_EXE_keystead");

/// Builder for a cluster of three nodes with the default configuration.
pub fn three_nodes() -> Builder {
    wait_for_turn();
    Builder::new(BINARY, 3)
}

/// Returns the builder of a cluster with three nodes for each of two sites.
pub fn six_nodes() -> Builder {
    wait_for_turn();
    Builder::new(BINARY, 6)
}

/// Builder for a single node with the default configuration.
pub fn one_node() -> Builder {
    wait_for_turn();
    Builder::new(BINARY, 1)
}

/// Modules whose tests measure time or memory. `.config/nextest.toml` has the same list.
const MEASURING: [&str; 7] = [
    "cluster::failover",
    "cluster::guards",
    "cluster::leadership",
    "cluster::two_sites",
    "security::floods",
    "security::memory",
    "storage::durability",
];

/// Under `cargo test`, keeps other clusters from running beside a test that measures.
///
/// Each test has a thread with its name. The thread holds the lock until it ends.
fn wait_for_turn() {
    static MACHINE: RwLock<()> = RwLock::new(());
    thread_local!(static GUARD: OnceCell<Box<dyn Any>> = const { OnceCell::new() });
    let thread = std::thread::current();
    let Some((module, _)) = thread.name().and_then(|name| name.rsplit_once("::")) else { return };
    GUARD.with(|guard| {
        guard.get_or_init(|| match MEASURING.contains(&module) {
            true => Box::new(MACHINE.write()),
            false => Box::new(MACHINE.read()),
        });
    });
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
/// Only tests of `tests/run --all` use it, so they fail without it.
pub fn vault_program() -> PathBuf {
    let named = std::env::var_os("KEYSTEAD_TESTS_VAULT").filter(|path| !path.is_empty());
    named.map(PathBuf::from).or_else(|| find_program("vault")).expect(
        "HashiCorp's vault is not installed: put it on the PATH, or install micromamba for tests/run --all",
    )
}

/// Path of the binary with the next feature level. Cargo builds it with the tests, unless only some
/// targets were selected.
pub fn next_release() -> PathBuf {
    let next = Path::new(BINARY).with_file_name("examples/next_release");
    assert!(next.is_file(), "build {} first: cargo build --example next_release", next.display());
    next
}

/// Returns whether a program is installed. If not, it skips the test and names the Debian package.
pub fn is_installed(program: &str, package: &str) -> bool {
    let found = find_program(program).is_some();
    if !found {
        skip(&format!("{program} is not installed (apt-get install {package})"));
    }
    found
}

/// Path of a program on the `PATH`.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|directory| directory.join(name)).find(|file| file.is_file())
}

/// Path of a program in the Python environment of the tests. Skips the test if it is missing.
pub fn venv_program(name: &str) -> Option<PathBuf> {
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/.venv/bin").join(name);
    if !program.exists() {
        skip("tests/.venv is not installed (apt-get install python3-venv, then tests/run)");
        return None;
    }
    Some(program)
}

/// Time limit for a release build, extended threefold for a debug build.
pub fn time_limit(release: Duration) -> Duration {
    if cfg!(debug_assertions) { release * 3 } else { release }
}

/// Size of a test, such as its number of rounds: by default, with `tests/run --all`, and with
/// `tests/run --long`.
pub fn test_size<T>(default: T, all: T, long: T) -> T {
    let is_set = |name| std::env::var_os(name).is_some();
    match (is_set("KEYSTEAD_TESTS_LONG"), is_set("KEYSTEAD_TESTS_ALL")) {
        (true, _) => long,
        (false, true) => all,
        (false, false) => default,
    }
}
