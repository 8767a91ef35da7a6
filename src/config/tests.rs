//! Whole configuration files, as in Vault's documentation and in published guides, and invalid
//! ones.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

use super::*;

/// Creates a directory with the given files.
fn directory(files: &[(&str, &str)]) -> TempDir {
    let directory = tempfile::tempdir().expect("a temporary directory");
    for (name, text) in files {
        fs::write(directory.path().join(name), text).expect("a file is written");
    }
    directory
}

pub(super) fn load_text(text: &str) -> Result<ServerConfig, ConfigError> {
    let files = [source::parse(Path::new("vault.hcl"), text)?];
    let mut warnings = Vec::new();
    let entries = source::merge(&files, &mut warnings);
    server::read(entries, None, &|_| None, warnings)
}

fn config(text: &str) -> ServerConfig {
    load_text(text).unwrap_or_else(|error| panic!("{error}\n{text}"))
}

/// The error message, such as `vault.hcl:3: ...`.
fn error(text: &str) -> String {
    let Err(error) = load_text(text) else { panic!("loaded:\n{text}") };
    error.to_string()
}

/// A configuration with the given lines in the raft block.
fn with_raft(lines: &str) -> String {
    format!("storage \"raft\" {{\n path = \"data\"\n{lines}\n}}\nlistener \"tcp\" {{\n tls_disable = 1\n}}\n")
}

/// A configuration with the given lines in the listener block, from line 3 on.
fn with_listener(lines: &str) -> String {
    format!("storage \"inmem\" {{}}\nlistener \"tcp\" {{\n{lines}\n}}\n")
}

/// A configuration with the given lines at the top level, from line 3 on.
fn with_top(lines: &str) -> String {
    format!("storage \"inmem\" {{}}\nlistener \"tcp\" {{ tls_disable = 1 }}\n{lines}\n")
}

fn raft(config: &ServerConfig) -> &RaftStorageConfig {
    match &config.storage {
        StorageConfig::Raft(raft) => raft,
        other => panic!("not raft but {}", other.kind()),
    }
}

fn tcp(config: &ServerConfig) -> &TcpListenerConfig {
    match config.listeners.first() {
        Some(ListenerConfig::Tcp(tcp)) => tcp,
        other => panic!("not tcp but {other:?}"),
    }
}

#[test]
fn kes_listener_has_its_own_defaults_and_restrictions() {
    let kes = |lines: &str| {
        with_top(&format!("listener \"kes\" {{\ntls_cert_file = \"c\"\ntls_key_file = \"k\"\n{lines}\n}}"))
    };
    let loaded = config(&kes(&format!("admin_identity = \"{}\"\nmount = \"/a/b\"", "AB".repeat(32))));
    let ListenerConfig::Tcp(listener) = &loaded.listeners[1] else { panic!("it has no port") };
    let expected = KesListenerConfig { admin_identity: Some("ab".repeat(32)), mount: "a/b/".to_owned() };
    assert_eq!((&listener.api, listener.address.port), (&ListenerApi::Kes(expected), 7373));
    assert_eq!(loaded.cluster_listener().unwrap().address.port, 8200);
    for (line, message) in [
        ("tls_disable = true", "certificate is its identity"),
        ("admin_identity = \"kes:v1:AGaV\"", "not an API key"),
        ("mount = \"transit/../sys\"", "path of a transit engine"),
        ("require_request_header = true", "is not supported"),
        ("address = \"127.0.0.1:8200\"", "is used twice"),
    ] {
        assert!(error(&kes(line)).contains(message), "{line}: {}", error(&kes(line)));
    }
}

const THREE_NODE: &str = r#"
# Stock Vault, node 1 of 3
storage "raft" {
  path    = "/opt/vault/data"
  node_id = "raft_node_1"
  performance_multiplier = "1"   // weakly typed
  max_entry_size = 2097152

  retry_join {
    leader_api_addr       = "https://10.0.0.2:8200"
    leader_ca_cert_file   = "/opt/vault/tls/ca.pem"
    leader_client_cert_file = "/opt/vault/tls/node.pem"
    leader_client_key_file  = "/opt/vault/tls/node-key.pem"
  }
  retry_join {
    leader_api_addr       = "https://10.0.0.3:8200/"
    leader_tls_servername = "vault.example.com"
    leader_ca_cert        = <<-EOC
      -----BEGIN CERTIFICATE-----
      MIIB
      -----END CERTIFICATE-----
      EOC
  }
}

/* the API
   of this node */
listener "tcp" {
  address            = "0.0.0.0:8200"
  cluster_address    = "0.0.0.0:8201"
  tls_cert_file      = "/opt/vault/tls/node.pem"
  tls_key_file       = "/opt/vault/tls/node-key.pem"
  tls_client_ca_file = "/opt/vault/tls/ca.pem"
  tls_disable        = "false"
  telemetry { unauthenticated_metrics_access = true }
}

listener "tcp" {
  address     = "127.0.0.1:8300"
  tls_disable = true
}

seal "shamir" {}

telemetry {
  prometheus_retention_time = "30s"
  disable_hostname = true
}

api_addr      = "https://10.0.0.1:8200"
cluster_addr  = "https://10.0.0.1:8201"
cluster_name  = "prod"
disable_mlock = true
log_level     = "Warn"
log_format    = "json"
default_lease_ttl = "168h"
max_lease_ttl     = 2592000
linearizable_reads = "quorum"
pid_file = "/run/vault.pid"
"#;

#[test]
fn block_without_type_is_refused() {
    for key in ["seal", "hsm", "storage", "listener"] {
        let message = error(&with_top(&format!("{key} {{}}")));
        assert!(message.contains("needs a type"), "{key}: {message}");
    }
}

#[test]
fn vault_configuration_of_a_cluster_is_parsed() {
    let config = config(THREE_NODE);
    let raft = raft(&config);
    assert_eq!(raft.path, PathBuf::from("/opt/vault/data"));
    assert_eq!(raft.node_id.as_deref(), Some("raft_node_1"));
    assert_eq!((raft.performance_multiplier, raft.max_entry_size_bytes), (Some(1), Some(2_097_152)));
    let [first, second] = raft.retry_join.as_slice() else { panic!("two blocks") };
    assert_eq!(first.leader_api_addr, "https://10.0.0.2:8200");
    assert_eq!(first.leader_ca_cert_file, Some("/opt/vault/tls/ca.pem".into()));
    assert_eq!(first.leader_client_key_file, Some("/opt/vault/tls/node-key.pem".into()));
    assert_eq!(second.leader_api_addr, "https://10.0.0.3:8200");
    assert_eq!(second.leader_tls_servername.as_deref(), Some("vault.example.com"));
    let pem = "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n";
    assert_eq!(second.leader_ca_cert.as_deref(), Some(pem));

    let listener = tcp(&config);
    assert_eq!(listener.address.to_string(), "0.0.0.0:8200");
    assert_eq!(listener.cluster_address.to_string(), "0.0.0.0:8201");
    assert!(listener.metrics.unauthenticated);
    let tls = listener.tls.as_ref().expect("TLS");
    assert_eq!(tls.cert_file, PathBuf::from("/opt/vault/tls/node.pem"));
    assert_eq!(tls.client_ca_file, Some("/opt/vault/tls/ca.pem".into()));
    assert_eq!((tls.min_version, tls.require_and_verify_client_cert), (TlsVersion::Tls12, false));
    let Some(ListenerConfig::Tcp(second)) = config.listeners.get(1) else { panic!("a second listener") };
    assert!(second.tls.is_none());
    assert_eq!(second.cluster_address.to_string(), "127.0.0.1:8301");

    assert_eq!(config.api_addr.as_deref(), Some("https://10.0.0.1:8200"));
    assert_eq!(config.cluster_addr.as_deref(), Some("https://10.0.0.1:8201"));
    assert_eq!(config.cluster_name.as_deref(), Some("prod"));
    assert!(config.disable_mlock);
    assert_eq!((config.log_level, config.log_format), (LogLevel::Warn, LogFormat::Json));
    assert_eq!((config.default_lease_ttl_s, config.max_lease_ttl_s), (604_800, 2_592_000));
    assert_eq!(config.linearizable_reads, LinearizableReads::Quorum);
    assert_eq!(config.pid_file, Some("/run/vault.pid".into()));
    assert_eq!(config.telemetry.prometheus_retention_time, Duration::from_secs(30));
    let keys: Vec<_> = config.warnings.iter().map(|warning| warning.key.as_str()).collect();
    assert_eq!(keys, ["disable_mlock"]);
}

#[test]
fn json_forms_are_equal_to_hcl() {
    let raft_object = r#""storage": {"raft": {"path": "data", "node_id": "a",
        "retry_join": [{"leader_api_addr": "https://b:1"}, {"leader_api_addr": "https://c:1"}]}}"#;
    let raft_list = r#""storage": [{"raft": [{"path": "data", "node_id": "a", "retry_join":
        [{"leader_api_addr": "https://b:1"}, {"leader_api_addr": "https://c:1"}]}]}]"#;
    let one = r#""listener": {"tcp": {"address": "127.0.0.1:1", "tls_disable": "1"}}"#;
    let listed = r#""listener": [{"tcp": {"address": "127.0.0.1:1", "tls_disable": 1}}]"#;
    let inner_list = r#""listener": {"tcp": [{"address": "127.0.0.1:1", "tls_disable": true}]}"#;
    for storage in [raft_object, raft_list] {
        for listener in [one, listed, inner_list] {
            let config =
                config(&format!("{{ {storage}, {listener}, \"ui\": false, \"cluster_name\": null }}"));
            let addresses: Vec<_> =
                raft(&config).retry_join.iter().map(|j| j.leader_api_addr.as_str()).collect();
            assert_eq!(addresses, ["https://b:1", "https://c:1"]);
            assert_eq!(tcp(&config).address.to_string(), "127.0.0.1:1");
            assert!(tcp(&config).tls.is_none());
            assert_eq!((config.cluster_name, config.warnings.len()), (None, 0));
        }
    }
    let several = r#"{"storage": {"inmem": {}}, "listener": [{"tcp": {"address": ":1", "tls_disable": 1}},
        {"tcp": {"address": ":5", "tls_disable": 1}}]}"#;
    assert_eq!(config(several).listeners.len(), 2);
}

#[test]
fn published_single_node_configuration_loads() {
    let guide = r#"
   storage "file" {
     path = "/opt/vault/data"
   }

   listener "tcp" {
     address = "0.0.0.0:8200"
     tls_disable = 1
   }

   api_addr = "http://127.0.0.1:8200"
   cluster_addr = "https://127.0.0.1:8201"
   ui = true
"#;
    let config = config(guide);
    let StorageConfig::File { path } = &config.storage else { panic!("file storage") };
    assert_eq!(path, &PathBuf::from("/opt/vault/data"));
    assert!(tcp(&config).tls.is_none() && config.ui);
    assert_eq!(config.api_addr.as_deref(), Some("http://127.0.0.1:8200"));
    assert_eq!(config.cluster_addr.as_deref(), Some("https://127.0.0.1:8201"));
    assert!(config.warnings.iter().all(|warning| warning.key != "ui"));
}

#[test]
fn published_json_configuration_loads() {
    let guide = r#"{
  "api_addr": "https://127.0.0.1:8200",
  "backend": {
    "file": {
      "path": "vault/file"
    }
  },
  "default_lease_ttl": "168h",
  "max_lease_ttl": "720h",
  "listener": {
    "tcp": {
      "address": "0.0.0.0:8200",
      "tls_cert_file": "vault-tls.crt",
      "tls_key_file": "vault-tls.key",
      "tls_min_version": "tls12"
    }
  }
}
"#;
    let config = config(guide);
    assert_eq!(config.storage.kind(), "file");
    assert_eq!((config.default_lease_ttl_s, config.max_lease_ttl_s), (604_800, 2_592_000));
    assert_eq!(tcp(&config).address.to_string(), "0.0.0.0:8200");
    let tls = tcp(&config).tls.as_ref().expect("TLS");
    assert_eq!((&tls.cert_file, &tls.key_file), (&"vault-tls.crt".into(), &"vault-tls.key".into()));
    assert_eq!(tls.min_version, TlsVersion::Tls12);
    assert_eq!(config.warnings, []);
}

#[test]
fn external_storage_error_recommends_raft() {
    let fragment = r#"listener "tcp" {
     address = "0.0.0.0:8200"
     tls_cert_file = "/etc/vault/tls/vault.crt"
     tls_key_file = "/etc/vault/tls/vault.key"
   }
   storage "consul" {
     address = "consul.service.consul:8500"
     path = "vault/"
   }
   ha_storage "consul" {
     address = "consul.service.consul:8500"
     path = "vault/"
   }
"#;
    let message = error(fragment);
    assert!(message.starts_with("vault.hcl:6: storage \"consul\" is not supported"), "{message}");
    assert!(message.contains("use storage \"raft\""), "{message}");
    let ha = format!("{}ha_storage \"consul\" {{\n path = \"vault/\"\n}}\n", with_raft(""));
    assert!(
        error(&ha).contains("ha_storage is not supported, because storage \"raft\" replicates data itself")
    );
}

#[test]
fn external_storage_error_contains_no_settings() {
    for kind in ["postgresql", "mysql", "etcd", "s3", "dynamodb", "zookeeper", "cassandra"] {
        let text = format!("storage \"{kind}\" {{ connection_url = \"postgres://u:hunter2@h/db\" }}");
        let message = error(&text);
        assert!(message.contains("use storage \"raft\"") && !message.contains("hunter2"), "{message}");
    }
    assert!(error("storage \"raftt\" { }").contains("did you mean \"raft\"?"));
    assert!(error("storage \"floppy\" { }").contains("unknown storage \"floppy\"; use storage \"raft\""));
}

/// The text of the only warning.
fn warning(text: &str) -> String {
    let config = config(text);
    let [warning] = config.warnings.as_slice() else { panic!("{:?}", config.warnings) };
    assert!(warning.is_unknown, "{warning:?}");
    warning.text.clone()
}

#[test]
fn too_many_unknown_keys_are_an_error() {
    let keys: String = (0..200).map(|n| format!("key_{n} = 1\n")).collect();
    assert!(error(&with_top(&keys)).contains("too many unknown keys"));
}

#[test]
fn unknown_key_warning_suggests_a_name() {
    let text = with_listener(" tls_disable = 1\n tls_cert_fil = \"/cert.pem\"");
    let expected = "vault.hcl:4: unknown key \"tls_cert_fil\" in listener \"tcp\"; did you mean \"tls_cert_file\"?; \
                    it is ignored";
    assert_eq!(warning(&text), expected);
    let expected = "vault.hcl:3: unknown key \"api_adr\"; did you mean \"api_addr\"?; it is ignored";
    assert_eq!(warning(&with_top("api_adr = \"\"")), expected);
    assert_eq!(
        warning(&with_top("zzzzzzz { x = 1 }")),
        "vault.hcl:3: unknown key \"zzzzzzz\"; it is ignored"
    );
    let expected =
        "vault.hcl:3: unknown key \"node_id\"; \"node_id\" belongs in storage \"raft\"; it is ignored";
    assert_eq!(warning(&with_top("node_id = \"a\"")), expected);
}

#[test]
fn missing_setting_error_lists_unknown_keys() {
    let message = error(&with_raft(" retry_join {\n  leader_api_add = \"https://a\"\n }"));
    assert!(message.contains("retry_join needs \"leader_api_addr\""), "{message}");
    assert!(
        message.contains("; see also vault.hcl:4: unknown key \"leader_api_add\" in retry_join"),
        "{message}"
    );
}

#[test]
fn key_without_effect_is_a_warning() {
    let config = config(&with_top("plugin_directory = \"/plugins\"\nlicense_path = \"/x\""));
    assert_eq!(config.plugins.directory, Some("/plugins".into()));
    let warnings: Vec<_> = config.warnings.iter().map(|w| (w.key.as_str(), w.text.as_str())).collect();
    let text = "vault.hcl:3: \"plugin_directory\" is accepted, but has no effect yet";
    assert_eq!(warnings[0], ("plugin_directory", text));
    assert_eq!(warnings[1].0, "license_path");
}

#[test]
fn block_without_effect_is_one_warning() {
    let config = config(&with_top("kms_library \"pkcs11\" {\n name = \"a\"\n}\n"));
    let keys: Vec<_> = config.warnings.iter().map(|warning| warning.key.as_str()).collect();
    assert_eq!(keys, ["kms_library"]);
}

#[test]
fn lockout_of_a_method_takes_precedence_over_all() {
    let config = config(&with_top(
        r#"user_lockout "userpass" { lockout_threshold = "2" }
           user_lockout "approle" { disable_lockout = "true" }
           user_lockout "all" { lockout_threshold = 9, lockout_duration = "10m", lockout_counter_reset = 60 }
        "#,
    ));
    let all = super::LockoutConfig { threshold: 9, duration_s: 600, reset_s: 60, disabled: false };
    assert_eq!(config.user_lockouts.of("userpass"), super::LockoutConfig { threshold: 2, ..all });
    assert_eq!(config.user_lockouts.of("approle"), super::LockoutConfig { disabled: true, ..all });
    assert!(config.warnings.is_empty());
}

#[test]
fn pod_labels_are_configured_as_in_vault() {
    let config = config(&with_top("service_registration \"kubernetes\" {\n pod_name = \"vault-0\"\n}\n"));
    let pod = config.pod.expect("configured");
    assert_eq!((pod.namespace, pod.pod_name.as_deref()), (None, Some("vault-0")));
    assert!(config.warnings.is_empty(), "{:?}", config.warnings);
}

#[test]
fn invalid_values_are_reported_with_the_remedy() {
    for (text, phrase) in [
        (with_top("ui = \"yes\""), "\"ui\" must be true or false"),
        (with_top("ui = [true]"), "\"ui\" must be a single value"),
        (with_top("ui {}"), "\"ui\" must be a single value"),
        (with_top("log_level = \"loud\""), "must be trace, debug, info, warn or error"),
        (with_top("log_format = \"xml\""), "must be standard or json"),
        (with_top("default_lease_ttl = \"soon\""), "must be a duration"),
        (with_top("default_lease_ttl = \"1500ms\""), "must be whole seconds"),
        (with_top("default_lease_ttl = \"1000h\""), "is longer than max_lease_ttl"),
        (with_top("max_lease_ttl = \"1h\""), "is longer than max_lease_ttl"),
        (with_top("linearizable_reads = \"maybe\""), "must be \"lease\" or \"quorum\""),
        (with_top("telemetry = \"on\""), "must be a block"),
        (with_top("api_addr = \"127.0.0.1:8200\""), "has no scheme: write \"https://127.0.0.1:8200\""),
        (with_raft("") + "cluster_addr = \"https://node1\"", "has no port"),
        (with_top("seal \"transit\" { token = \"hunter2\" }"), "seal \"transit\" needs \"address\""),
        (with_top("seal \"pkcs1\" {}"), "did you mean \"pkcs11\"?"),
        (with_top("ui = true\nui = false"), "vault.hcl:4: \"ui\" is given twice (first on line 3)"),
        (with_raft(" node_id = \"a b\""), "visible ASCII"),
        (with_raft(&format!(" node_id = \"{}\"", "x".repeat(129))), "1 to 128"),
        (with_raft(" retry_join {}"), "needs \"leader_api_addr\""),
        (with_raft(" retry_join { leader_api_addr = \"10.0.0.2:8200\" }"), "has no scheme"),
        (with_raft(" retry_join = \"x\""), "must be a block"),
        (with_raft(" site = \"a b\""), "the name of a site must have 1 to 63 letters"),
        (with_raft(" retry_join_as_non_voter = true"), "needs at least one retry_join"),
        (with_raft(" disable_clustering = true"), "disable_clustering cannot be used with storage \"raft\""),
        (
            with_listener(" address = \"127.0.0.1\"\n tls_disable = 1"),
            "\"address\" in listener \"tcp\" has no port",
        ),
        (with_listener(""), "vault.hcl:2: listener \"tcp\" needs \"tls_cert_file\""),
        (with_listener(" tls_cert_file = \"c\""), "needs \"tls_key_file\""),
        (with_listener(" tls_max_version = \"tls10\""), "not supported"),
        (
            with_listener(
                " tls_cert_file = \"c\"\n tls_key_file = \"k\"\n tls_min_version = \"tls13\"\n \
             tls_max_version = \"tls12\"",
            ),
            "vault.hcl:6: tls_max_version is below tls_min_version",
        ),
        (
            with_listener(
                " tls_cert_file = \"c\"\n tls_key_file = \"k\"\n \
             tls_require_and_verify_client_cert = true",
            ),
            "vault.hcl:5: tls_require_and_verify_client_cert needs",
        ),
        (with_listener(" tls_cipher_suites = \"TLS_RSA_WITH_RC4_128_SHA\""), "is not supported"),
        (
            with_listener(" tls_disable = 1\n x_forwarded_for_authorized_addrs = \"10.0.0.0/40\""),
            "not an IP address or range",
        ),
        (with_listener(" tls_disable = 1\n client_authorized_addrs = \"0.0.0.0/0\""), "leave the list empty"),
        (with_listener(" tls_disable = 1\n max_request_size = \"1MB\""), "whole number"),
        (with_listener(" tls_disable = 1\n custom_response_headers { \"20\" = {} }"), "a status such as"),
        ("storage \"inmem\" {}\nlistener \"tpc\" {}".to_owned(), "did you mean \"tcp\"?"),
        ("storage \"raft\" {}\n".to_owned(), "vault.hcl:1: storage \"raft\" needs \"path\""),
        ("storage \"file\" {}\n".to_owned(), "needs \"path\""),
        ("storage = \"raft\"\n".to_owned(), "must be a block: storage \"TYPE\" { .. }"),
        ("storage { path = \"x\" }\n".to_owned(), "needs a type"),
        ("storage \"inmem\" {}\nbackend \"inmem\" {}".to_owned(), "vault.hcl:2: a second storage"),
        ("storage \"inmem\" {}\n".to_owned(), "no listener"),
        ("".to_owned(), "no storage"),
        ("storage \"inmem\" {".to_owned(), "the file ends inside the block that opens on line 1"),
        ("{\"storage\": }".to_owned(), "vault.hcl:1: not valid JSON"),
    ] {
        let message = error(&text);
        assert!(message.contains(phrase), "{message:?} lacks {phrase:?}");
        assert!(!message.contains("hunter2"), "{message}");
    }
}

#[test]
fn settings_that_are_safe_to_change_are_warnings() {
    let with_tls =
        |line: &str| with_listener(&format!("tls_cert_file = \"c\"\ntls_key_file = \"k\"\n{line}"));
    let suites = with_tls("tls_cipher_suites = \"TLS_RSA_WITH_AES_128_CBC_SHA,TLS_AES_128_GCM_SHA256\"");
    let large = with_raft("max_entry_size = 8388608");
    for (text, key) in [
        (large.clone(), "max_entry_size"),
        (with_raft("performance_multiplier = 20"), "performance_multiplier"),
        (
            with_raft("retry_join_as_non_voter = true\nretry_join { auto_join = \"provider=gce\" }"),
            "auto_join",
        ),
        (with_top("service_registration \"consul\" { address = \"a:8500\" }"), "service_registration"),
        (with_top("telemetry { statsd_address = \"localhost\" }"), "statsd_address"),
        (with_top("log_rotate_max_files = -1"), "log_rotate_max_files"),
        (with_top("cluster_addr = \"https://node1\""), "cluster_addr"),
        (with_tls("max_request_size = -1"), "max_request_size"),
        (with_tls("tls_min_version = \"tls10\""), "tls_min_version"),
        (suites.clone(), "tls_cipher_suites"),
    ] {
        let keys: Vec<_> = config(&text).warnings.into_iter().map(|warning| warning.key).collect();
        assert_eq!(keys, [key]);
    }
    assert_eq!(raft(&config(&large)).max_entry_size_bytes, Some(2 << 20));
    assert_eq!(tcp(&config(&suites)).tls.as_ref().expect("TLS").cipher_suites, ["TLS_AES_128_GCM_SHA256"]);
}

#[test]
fn restrictions_that_are_not_enforced_are_errors() {
    let tcp = |line: &str| with_listener(&format!("tls_disable = 1\n{line}"));
    let unix = |line: &str| with_top(&format!("listener \"unix\" {{\naddress = \"/s\"\n{line}\n}}"));
    for (text, key) in [
        (tcp("chroot_namespace = \"team\""), "chroot_namespace"),
        (tcp("redact_addresses = true"), "redact_addresses"),
        (tcp("tls_require_and_verify_client_cert = true"), "tls_require_and_verify_client_cert"),
        (unix("require_request_header = true"), "require_request_header"),
        (unix("telemetry { metrics_only = true }"), "metrics_only"),
        (with_top("audit \"file\" \"main\" {}"), "audit"),
    ] {
        assert!(error(&text).contains(key), "{text}");
    }
    assert_eq!(config(&tcp("chroot_namespace = \"\"\nredact_version = false")).warnings, []);
}

#[test]
fn templates_work_in_all_addresses() {
    let host = r#"{{ GetAllInterfaces | include \"network\" \"127.0.0.1/32\" | attr \"address\" }}"#;
    let text = r#"
        storage "raft" {
          path = "data"
          retry_join { leader_api_addr = "https://HOST:5" }
        }
        listener "tcp" {
          address = "HOST:1"
          cluster_address = "HOST:2"
          tls_disable = true
        }
        api_addr = "https://HOST:3"
        cluster_addr = "https://HOST:4"
    "#;
    let config = config(&text.replace("HOST", host));
    assert_eq!(tcp(&config).address.to_string(), "127.0.0.1:1");
    assert_eq!(tcp(&config).cluster_address.to_string(), "127.0.0.1:2");
    assert_eq!(config.api_addr.as_deref(), Some("https://127.0.0.1:3"));
    assert_eq!(config.cluster_addr.as_deref(), Some("https://127.0.0.1:4"));
    assert_eq!(raft(&config).retry_join[0].leader_api_addr, "https://127.0.0.1:5");
}

#[test]
fn cluster_port_is_that_of_the_advertised_listener() {
    let bound = |second: &str, host: &str| {
        let text = format!(
            "{}listener \"tcp\" {{\ntls_disable = 1\n{second}\n}}\ncluster_addr = \"https://{host}:8201\"",
            with_raft("")
        );
        config(&text).cluster_listener().expect("a listener").cluster_address.to_string()
    };
    let outside = "address = \"10.0.0.7:8200\"";
    assert_eq!(bound(outside, "10.0.0.7"), "10.0.0.7:8201");
    assert_eq!(bound(outside, "node1.example"), "10.0.0.7:8201");
    assert_eq!(bound(outside, "127.0.0.1"), "127.0.0.1:8201");
    assert_eq!(bound(&format!("{outside}\ncluster_address = \"0.0.0.0:8201\""), "10.0.0.7"), "0.0.0.0:8201");
}

#[test]
fn empty_directory_beside_a_file_is_accepted() {
    let (empty, files) = (directory(&[]), directory(&[("a.hcl", &with_top(""))]));
    load(&[empty.path().to_owned(), files.path().to_owned()]).expect("loads");
}

#[test]
fn listeners_with_the_same_address_are_refused() {
    let both = |first: &str, second: &str, storage: &str| {
        format!(
            "storage {storage}\nlistener \"tcp\" {{ tls_disable = 1, address = \"{first}\" }}\n\
             listener \"tcp\" {{ tls_disable = 1, address = \"{second}\" }}\n"
        )
    };
    let message = error(&both("127.0.0.1:8200", "0.0.0.0:8200", "\"inmem\" {}"));
    let expected = "vault.hcl:3: 0.0.0.0:8200 is used twice: as the API address of the listener on line 2, \
                    and as the API address of the listener on line 3; change one of them";
    assert_eq!(message, expected);
    let raft = "\"raft\" { path = \"data\" }";
    assert!(error(&both("127.0.0.1:8200", "127.0.0.1:8201", raft)).contains("the cluster address"));
    assert_eq!(config(&both("127.0.0.1:8200", "127.0.0.1:8201", "\"inmem\" {}")).listeners.len(), 2);
    assert_eq!(config(&both("127.0.0.1:0", "127.0.0.1:0", raft)).listeners.len(), 2);
}

#[test]
fn scalar_types_are_converted_as_in_vault() {
    let lines = " tls_disable = \"true\"\n max_request_size = \"1024\"\n max_request_duration = \"1m30s\"\n \
                 http_idle_timeout = 60\n x_forwarded_for_authorized_addrs = \"10.0.0.1, 10.1.0.0/16\"\n \
                 x_forwarded_for_hop_skips = \"1\"\n client_authorized_addrs = [\"10.0.0.0/8\", \"::1\"]";
    let config = config(&with_listener(lines));
    let listener = tcp(&config);
    assert_eq!(listener.max_request_size_bytes, 1024);
    assert_eq!(listener.max_request_duration, Some(Duration::from_secs(90)));
    assert_eq!(listener.timeouts.idle, Duration::from_secs(60));
    let prefixes: Vec<_> =
        listener.x_forwarded_for.authorized.iter().map(|range| range.prefix_bits).collect();
    assert_eq!((prefixes, listener.x_forwarded_for.hop_skips), (vec![32, 16], 1));
    assert_eq!(listener.clients.entries(), ["10.0.0.0/8", "::1"]);
}

#[test]
fn proxy_protocol_needs_authorized_addresses() {
    let text = |behavior: &str, addresses: &str| {
        with_listener(&format!(
            " tls_disable = 1\n proxy_protocol_behavior = \"{behavior}\"\n \
             proxy_protocol_authorized_addrs = \"{addresses}\""
        ))
    };
    let trusts = |settings: &ProxyProtocol, last: u8| settings.trusts([10, 0, 0, last].into());
    for (behavior, denies) in
        [("use_always", false), ("allow_authorized", false), ("deny_unauthorized", true)]
    {
        let settings = tcp(&config(&text(behavior, "10.0.0.1"))).proxy_protocol.clone().unwrap();
        assert!(trusts(&settings, 1) && !trusts(&settings, 2), "{behavior}");
        assert_eq!(settings.deny_unauthorized, denies, "{behavior}");
    }
    for (behavior, addresses, warning) in [("use_always", "", "are ignored"), ("", "10.0.0.1", "no effect")] {
        let config = config(&text(behavior, addresses));
        assert!(!tcp(&config).proxy_protocol.as_ref().is_some_and(|settings| trusts(settings, 1)));
        assert!(config.warnings.iter().any(|found| found.text.contains(warning)), "{warning}");
    }
    assert!(error(&text("allow_authorized", "")).contains("no proxy_protocol_authorized_addrs"));
    assert!(error(&text("always", "10.0.0.1")).contains("must be \"use_always\""));
}

#[test]
fn unauthenticated_access_is_disabled_by_default() {
    assert_eq!(config(&with_top("")).unauthenticated_access, UnauthenticatedAccess::default());
    let both = with_top("enable_unauthenticated_access = [\"generate-root\", \"rekey\"]");
    let expected = UnauthenticatedAccess { generate_root: true, rekey: true };
    assert_eq!(config(&both).unauthenticated_access, expected);
    let unknown = config(&with_top("enable_unauthenticated_access = [\"unseal\"]"));
    assert_eq!(unknown.unauthenticated_access, UnauthenticatedAccess::default());
    let warned = unknown.warnings.iter().any(|warning| warning.text.contains("other values have no effect"));
    assert!(warned, "{:?}", unknown.warnings);
}

#[test]
fn custom_response_headers_are_parsed() {
    let lines = r#" tls_disable = 1
  custom_response_headers {
    "default" = {
      "Strict-Transport-Security" = ["max-age=31536000", "includeSubDomains"],
      "X-Note" = "a, b",
    },
    "2xx" = {
      "X-Ok" = ["1"],
    },
  }"#;
    let config = config(&with_listener(lines));
    let headers = &tcp(&config).custom_response_headers;
    assert_eq!(headers.iter().map(|group| group.status.as_str()).collect::<Vec<_>>(), ["default", "2xx"]);
    assert_eq!(headers[0].headers[0].1, ["max-age=31536000", "includeSubDomains"]);
    assert_eq!(headers[0].headers[1], ("X-Note".to_owned(), vec!["a, b".to_owned()]));
}

#[test]
fn top_level_addresses_override_the_storage_block() {
    let storage = " redirect_addr = \"https://a:1\"\n cluster_addr = \"https://a:2\"";
    let inner = config(&with_raft(storage));
    assert_eq!(inner.api_addr.as_deref(), Some("https://a:1"));
    assert_eq!(inner.cluster_addr.as_deref(), Some("https://a:2"));
    let both = config(&format!("{}api_addr = \"https://b:1\"\n", with_raft(storage)));
    assert_eq!(both.api_addr.as_deref(), Some("https://b:1"));
}

#[test]
fn incomplete_auto_join_is_a_warning() {
    let config = config(&with_raft(" retry_join {\n  auto_join = \"provider=aws\"\n }"));
    assert!(raft(&config).retry_join.is_empty());
    assert_eq!(config.warnings[0].key, "auto_join");
}

#[test]
fn client_certificate_requires_one_key() {
    let join =
        |lines: &str| with_raft(&format!(" retry_join {{\n leader_api_addr = \"https://a\"\n{lines}\n}}"));
    for (lines, phrase) in [
        ("leader_client_cert_file = \"c\"", "no \"leader_client_key_file\""),
        ("leader_client_key = \"hunter2\"", "no \"leader_client_cert_file\""),
        ("leader_ca_cert = \"x\"\nleader_ca_cert_file = \"y\"", "has both"),
        ("leader_client_key = [\"hunter2\"]", "must be a single value"),
    ] {
        let message = error(&join(lines));
        assert!(message.contains(phrase) && !message.contains("hunter2"), "{message}");
    }
}

#[test]
fn client_key_is_not_printed() {
    let join = " retry_join {\n leader_api_addr = \"https://a\"\n leader_client_cert = \"c\"\n \
                leader_client_key = \"hunter2\"\n }";
    let config = config(&with_raft(join));
    let key = raft(&config).retry_join[0].leader_client_key.as_ref().expect("a key");
    assert_eq!(key.expose(), "hunter2");
    assert!(!format!("{config:?}").contains("hunter2"));
}

#[test]
fn unix_listener_requires_a_tcp_listener() {
    let unix = "listener \"unix\" {\n address = \"/run/vault.sock\"\n socket_mode = \"0660\"\n}\n";
    let config = self::config(&with_top(unix));
    let Some(ListenerConfig::Unix(unix_listener)) = config.listeners.get(1) else {
        panic!("a unix listener")
    };
    assert_eq!(unix_listener.mode, Some(0o660));
    assert_eq!(config.warnings, []);
    let with_tls = with_top(&unix.replace("\n}", "\n tls_cert_file = \"x\"\n}"));
    assert!(self::config(&with_tls).warnings[0].text.contains("uses HTTP without TLS"));
    assert!(error(&format!("storage \"inmem\" {{}}\n{unix}")).contains("no listener"));
}

#[test]
fn files_of_a_directory_are_merged_by_name() {
    let files = directory(&[
        (
            "20-late.json",
            r#"{"log_level": "error", "listener": {"tcp": {"address": ":9", "tls_disable": 1}}}"#,
        ),
        (
            "10-early.hcl",
            "log_level = \"debug\"\ncluster_name = \"x\"\nstorage \"inmem\" {}\nlistener \"tcp\" { tls_disable = 1 }",
        ),
        (".hidden.hcl", "nonsense"),
        ("notes.txt", "nonsense"),
    ]);
    let config = load(&[files.path().to_owned()]).expect("loads");
    assert_eq!((config.log_level, config.cluster_name.as_deref()), (LogLevel::Error, Some("x")));
    let addresses = config.listeners.iter().map(|listener| match listener {
        ListenerConfig::Tcp(tcp) => tcp.address.to_string(),
        ListenerConfig::Unix(_) => panic!("tcp only"),
    });
    let addresses: Vec<_> = addresses.collect();
    assert_eq!(addresses, ["127.0.0.1:8200", "[::]:9"]);
}

#[test]
fn storage_of_a_later_file_replaces_the_earlier_one() {
    let files = directory(&[
        ("a.hcl", "storage \"raft\" { path = \"a\" }\nlistener \"tcp\" { tls_disable = 1 }"),
        ("b.hcl", "backend \"file\" { path = \"b\" }"),
    ]);
    let config = load(&[files.path().join("a.hcl"), files.path().join("b.hcl")]).expect("loads");
    assert_eq!(config.storage.kind(), "file");
    assert!(config.warnings[0].text.contains("a.hcl:1: this storage is replaced by the one in"));
}

#[test]
fn error_contains_the_name_of_the_file() {
    let files = directory(&[("a.hcl", "storage \"inmem\" {}"), ("b.hcl", "\n\nlistener \"tpc\" {}")]);
    let Err(ConfigError::File { path, line, .. }) = load(&[files.path().to_owned()]) else {
        panic!("loaded")
    };
    assert_eq!((path, line), (files.path().join("b.hcl"), 3));
}

#[test]
fn unreadable_files_are_reported_with_their_path() {
    let files = directory(&[("readme.md", "")]);
    let missing = files.path().join("missing.hcl");
    let error = load(std::slice::from_ref(&missing)).expect_err("missing");
    assert!(matches!(&error, ConfigError::Read { path, .. } if *path == missing), "{error}");
    let empty = load(&[files.path().to_owned()]).expect_err("an empty directory");
    assert!(empty.to_string().contains("no file whose name ends in .hcl or .json"), "{empty}");
    assert!(matches!(load(&[]), Err(ConfigError::Incomplete { .. })));
    fs::write(files.path().join("binary.hcl"), b"a = 1\n\xff").expect("a file is written");
    let binary = load(&[files.path().join("binary.hcl")]).expect_err("not text");
    assert!(binary.to_string().ends_with("binary.hcl:2: this is not UTF-8 text"), "{binary}");
    fs::write(files.path().join("huge.hcl"), vec![b'#'; 5 << 20]).expect("a file is written");
    let huge = load(&[files.path().join("huge.hcl")]).expect_err("too large");
    assert!(huge.to_string().contains("larger than 4 MiB"), "{huge}");
}

#[test]
fn raft_path_variable_replaces_a_missing_path() {
    let files = directory(&[("vault.hcl", "storage \"raft\" {}\nlistener \"tcp\" { tls_disable = 1 }")]);
    let env = |name: &str| (name == "VAULT_RAFT_PATH").then(|| "/data".to_owned());
    let config = load_with_env(&[files.path().to_owned()], env).expect("loads");
    assert_eq!(raft(&config).path, PathBuf::from("/data"));
}

#[test]
fn truncated_file_does_not_load_partially() {
    for end in (0..THREE_NODE.len()).filter(|&end| THREE_NODE.is_char_boundary(end)) {
        if let Ok(config) = load_text(&THREE_NODE[..end]) {
            assert_eq!(raft(&config).retry_join.len(), 2, "cut off after {end} bytes");
        }
    }
}
