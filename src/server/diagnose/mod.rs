//! `operator diagnose`: checks whether a server can start and work with its configuration.
//!
//! The checks change nothing: they create no directory, write no file, and bind each port only for
//! a moment.

mod certificates;
mod clock;
mod cluster_certificate;
mod files;
mod limits;
mod ports;
mod seals;
mod storage;

use std::path::PathBuf;

use keystead_storage::LogEngineName;

use crate::config::{self, ListenerConfig, ServerConfig, StorageConfig, TcpListenerConfig};

/// Result of a diagnostic check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Status {
    /// There was nothing to check, or the check was not possible.
    Skip,
    /// There is no problem.
    Ok,
    /// The server can start, but the operator should do something.
    Warn,
    /// The server cannot start, or clients cannot reach it.
    Fail,
}

/// The result of one diagnostic check, or of a group of checks.
#[derive(Debug, Clone)]
pub struct Check {
    /// What was checked.
    pub name: String,
    /// Result of the check. For a group, the worst result in it.
    pub status: Status,
    /// What was found. Empty for a group.
    pub message: String,
    /// What the operator should do. Empty if there is no problem.
    pub advice: String,
    /// The checks of a group.
    pub children: Vec<Check>,
}

impl Check {
    fn ok(name: &str, message: impl Into<String>) -> Check {
        Check::new(name, Status::Ok, message.into(), String::new())
    }

    fn skip(name: &str, message: impl Into<String>) -> Check {
        Check::new(name, Status::Skip, message.into(), String::new())
    }

    fn warn(name: &str, message: impl Into<String>, advice: impl Into<String>) -> Check {
        Check::new(name, Status::Warn, message.into(), advice.into())
    }

    fn fail(name: &str, message: impl Into<String>, advice: impl Into<String>) -> Check {
        Check::new(name, Status::Fail, message.into(), advice.into())
    }

    fn new(name: &str, status: Status, message: String, advice: String) -> Check {
        Check { name: name.to_owned(), status, message, advice, children: Vec::new() }
    }

    /// Creates a group of checks. It counts as skipped if all its checks were skipped.
    fn group(name: &str, children: Vec<Check>) -> Check {
        let status = children.iter().map(|child| child.status).max().unwrap_or(Status::Skip);
        Check { name: name.to_owned(), status, message: String::new(), advice: String::new(), children }
    }
}

/// Runs all checks for a server with these configuration files and environment variables.
///
/// `env` returns the value of a variable.
/// This takes a few seconds if nodes of `retry_join` do not respond.
pub async fn run(paths: &[PathBuf], env: impl Fn(&str) -> Option<String>) -> Check {
    const NAME: &str = "Keystead Diagnose";
    let config = match config::load_with_env(paths, env) {
        Ok(config) => config,
        Err(error) => {
            let advice =
                "correct this and run the command again: the other checks need a valid configuration";
            let failed = Check::fail("Parse Configuration", error.to_string(), advice);
            return Check::group(NAME, vec![failed, limits::open_files()]);
        }
    };
    let directory = data_directory(&config);
    // The ports of a running server are in use.
    let in_use = directory.is_some_and(storage::is_in_use);
    let mut children = vec![parsed(&config), files::check(paths, &config)];
    children.push(match directory {
        Some(path) => storage::check(path, log_engine(&config)),
        None => Check::skip("Check Storage", "this type of storage does not use a disk"),
    });
    children.push(ports::check(&config, in_use));
    children.push(certificates::check(&config));
    children.extend(seals::check(&config.seals, directory).await);
    children.extend(seals::check_key_hsms(&config.key_hsms, directory).await);
    children.push(clock::check(&config).await);
    children.push(limits::check(&config));
    Check::group(NAME, children)
}

fn parsed(config: &ServerConfig) -> Check {
    const NAME: &str = "Parse Configuration";
    if config.warnings.is_empty() {
        return Check::ok(NAME, format!("storage \"{}\" and the listeners are valid", config.storage.kind()));
    }
    let warning = |warning: &config::ConfigWarning| {
        let name = format!("Check Key {}", warning.key);
        match warning.is_unknown {
            true => Check::fail(&name, warning.text.clone(), "correct the name of this key, or remove it"),
            // The text contains the advice.
            false => Check::warn(&name, warning.text.clone(), ""),
        }
    };
    Check::group(NAME, config.warnings.iter().map(warning).collect())
}

fn data_directory(config: &ServerConfig) -> Option<&std::path::Path> {
    match &config.storage {
        StorageConfig::Raft(raft) => Some(&raft.path),
        StorageConfig::File { path } => Some(path),
        StorageConfig::Inmem => None,
    }
}

fn log_engine(config: &ServerConfig) -> Option<LogEngineName> {
    match &config.storage {
        StorageConfig::Raft(raft) => raft.log_engine,
        _ => None,
    }
}

fn tcp_listeners(config: &ServerConfig) -> impl Iterator<Item = &TcpListenerConfig> {
    config.listeners.iter().filter_map(|listener| match listener {
        ListenerConfig::Tcp(tcp) => Some(&**tcp),
        ListenerConfig::Unix(_) => None,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // in a test, a panic is the report
mod tests {
    use std::net::TcpListener;
    use std::path::Path;

    use super::*;

    /// Returns all checks in their order, as (name, status).
    fn flat(check: &Check) -> Vec<(String, Status)> {
        let own = std::iter::once((check.name.clone(), check.status));
        own.chain(check.children.iter().flat_map(flat)).collect()
    }

    fn find<'a>(check: &'a Check, name: &str) -> &'a Check {
        fn search<'a>(check: &'a Check, name: &str) -> Option<&'a Check> {
            if check.name == name {
                return Some(check);
            }
            check.children.iter().find_map(|child| search(child, name))
        }
        search(check, name).unwrap_or_else(|| panic!("{name} among {:?}", flat(check)))
    }

    /// Returns two free ports. Both are bound until both are known, so that they differ.
    fn free_ports() -> [u16; 2] {
        let held = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        held.each_ref().map(|held| held.local_addr().unwrap().port())
    }

    struct Node {
        directory: tempfile::TempDir,
        api: u16,
        cluster: u16,
        more: String,
        listener: String,
    }

    impl Node {
        fn new() -> Node {
            let directory = tempfile::tempdir().unwrap();
            let listener = "tls_disable = true".to_owned();
            let [api, cluster] = free_ports();
            Node { directory, api, cluster, more: String::new(), listener }
        }

        fn path(&self, name: &str) -> PathBuf {
            self.directory.path().join(name)
        }

        async fn diagnose(&self) -> Check {
            use std::os::unix::fs::PermissionsExt;
            let file = self.path("config.hcl");
            let text = format!(
                "storage \"raft\" {{\n  path = \"{}\"\n  node_id = \"n1\"\n}}\n\
                 listener \"tcp\" {{\n  address = \"127.0.0.1:{}\"\n  cluster_address = \"127.0.0.1:{}\"\n  {}\n}}\n\
                 api_addr = \"https://127.0.0.1:{}\"\n{}\n",
                self.path("data").display(),
                self.api,
                self.cluster,
                self.listener,
                self.api,
                self.more
            );
            std::fs::write(&file, text).unwrap();
            std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
            run(&[file], |_| None).await
        }
    }

    #[tokio::test]
    async fn seals_are_tested_without_creating_keys() {
        use std::os::unix::fs::PermissionsExt;
        let mut node = Node::new();
        let key = node.path("key");
        node.more = format!("seal \"file\" {{\n  path = \"{}\"\n}}", key.display());
        let found = node.diagnose().await;
        assert_eq!(find(&found, "Seal file").status, Status::Warn, "there is no key yet");
        assert!(!key.exists());
        std::fs::write(&key, "ab".repeat(32)).unwrap();
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(find(&node.diagnose().await, "Seal file").status, Status::Ok);
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o644)).unwrap();
        let open = node.diagnose().await;
        let open = find(&open, "Seal file");
        assert_eq!(open.status, Status::Fail);
        assert!(open.message.contains("chmod 600"), "{}", open.message);
    }

    #[tokio::test]
    async fn valid_configuration_passes_all_checks() {
        let node = Node::new();
        let report = node.diagnose().await;
        for name in ["Parse Configuration", "Check File Permissions", "Check Storage", "Check Ports"] {
            assert_eq!(find(&report, name).status, Status::Ok, "{report:?}");
        }
        assert!(report.status < Status::Fail, "{report:?}");
        assert!(!node.path("data").exists());
    }

    #[tokio::test]
    async fn port_in_use_fails_with_its_number() {
        let node = Node::new();
        let _taken = TcpListener::bind(("127.0.0.1", node.cluster)).unwrap();
        let report = node.diagnose().await;
        let ports = find(&report, "Check Ports");
        assert_eq!(ports.status, Status::Fail);
        let failed: Vec<_> = ports.children.iter().filter(|child| child.status == Status::Fail).collect();
        assert!(failed.len() == 1 && failed[0].message.contains(&node.cluster.to_string()), "{ports:?}");
    }

    #[tokio::test]
    async fn ports_of_a_running_server_are_only_a_warning() {
        let node = Node::new();
        let _running = keystead_storage::DataDir::open(node.path("data")).unwrap();
        let _api = TcpListener::bind(("127.0.0.1", node.api)).unwrap();
        let report = node.diagnose().await;
        assert_eq!(find(&report, "Check Data Directory Lock").status, Status::Warn);
        assert_eq!(find(&report, "Check Ports").status, Status::Warn, "{report:?}");
    }

    #[tokio::test]
    async fn other_data_formats_and_file_instead_of_directory_fail() {
        let node = Node::new();
        std::fs::create_dir(node.path("data")).unwrap();
        for other in ["5", "9"] {
            std::fs::write(node.path("data/FORMAT"), format!("keystead-data {other}\n")).unwrap();
            let report = node.diagnose().await;
            let format = find(&report, "Check Data Format");
            assert!(format.status == Status::Fail && format.message.contains(other), "{format:?}");
            assert!(!node.path("data/LOCK").exists());
        }

        let node = Node::new();
        std::fs::write(node.path("data"), "").unwrap();
        assert_eq!(find(&node.diagnose().await, "Check Data Directory").status, Status::Fail);
    }

    #[tokio::test]
    async fn unknown_key_fails_and_the_other_checks_run() {
        let mut node = Node::new();
        node.more = "clutser_name = \"x\"".to_owned();
        let report = node.diagnose().await;
        let key = find(&report, "Check Key clutser_name");
        assert!(key.status == Status::Fail && key.message.contains("\"cluster_name\""), "{key:?}");
        assert_eq!(find(&report, "Check Ports").status, Status::Ok);
    }

    #[tokio::test]
    async fn invalid_configuration_ends_the_checks() {
        let mut node = Node::new();
        node.more = "cluster_name = [1]".to_owned();
        let report = node.diagnose().await;
        let parse = find(&report, "Parse Configuration");
        assert!(parse.status == Status::Fail && parse.message.contains("cluster_name"), "{parse:?}");
        assert!(!flat(&report).iter().any(|(name, _)| name == "Check Ports"));
        let none = run(&[Path::new("/proc/none/x.hcl").to_owned()], |_| None).await;
        assert_eq!(none.status, Status::Fail);
    }

    /// Writes a certificate for `names`, with its own key or with another one.
    fn certificate(node: &mut Node, names: &[&str], own_key: bool, key_mode: u32) {
        use std::os::unix::fs::PermissionsExt;
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let (ca, ca_key) = keystead_tls::issue::create_ca("Test CA").unwrap();
        let made = || keystead_tls::issue::issue_certificate(&ca, &ca_key, &names, &[], 90).unwrap();
        let (cert, key) = made();
        let key = if own_key { key } else { made().1 };
        let (cert_file, key_file) = (node.path("cert.pem"), node.path("key.pem"));
        std::fs::write(&cert_file, cert).unwrap();
        std::fs::write(&key_file, key.as_bytes()).unwrap();
        std::fs::set_permissions(&key_file, std::fs::Permissions::from_mode(key_mode)).unwrap();
        node.listener = format!(
            "tls_cert_file = \"{}\"\n  tls_key_file = \"{}\"",
            cert_file.display(),
            key_file.display()
        );
    }

    #[tokio::test]
    async fn certificate_is_checked_for_its_key_and_names() {
        let mut node = Node::new();
        certificate(&mut node, &["node1.example"], true, 0o600);
        let report = node.diagnose().await;
        assert_eq!(find(&report, "Check Listener Certificate").status, Status::Ok);
        let names = find(&report, "Check Names of api_addr");
        assert!(names.status == Status::Warn && names.message.contains("127.0.0.1"), "{names:?}");

        certificate(&mut node, &["node1.example"], false, 0o644);
        let report = node.diagnose().await;
        let mismatch = find(&report, "Check Listener Certificate");
        assert!(
            mismatch.status == Status::Fail && mismatch.message.contains("does not belong"),
            "{mismatch:?}"
        );
        assert_eq!(find(&report, "Check File Permissions").status, Status::Warn);
    }

    #[tokio::test]
    async fn clock_check_is_skipped_if_no_other_node_answers() {
        let mut node = Node::new();
        node.more = String::new();
        let report = node.diagnose().await;
        assert_eq!(find(&report, "Compare With Other Nodes").status, Status::Skip);
    }
}
