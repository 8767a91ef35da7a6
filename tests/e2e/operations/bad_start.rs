//! A node that cannot start exits at once. Its message says why and what to do.

use crate::common::one_node;
use std::{net::TcpListener, process::Command, time::Duration};

use keystead_chaos::{Cluster, Node, NodeConfig};

const SHORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Cluster of one configured node that has not been started. `change` can modify its configuration.
async fn prepared(change: impl FnOnce(&Cluster, &mut NodeConfig)) -> Cluster {
    let cluster = Box::pin(one_node().prepare()).await.unwrap();
    cluster.at(0).configure(|config| change(&cluster, config));
    cluster
}

/// Starts a node that must fail and returns its log.
async fn failure(node: &Node) -> String {
    node.spawn().unwrap();
    let status = node.wait_for_exit(SHORT_TIMEOUT).await.expect("the process exits at once");
    assert!(!status.success(), "the exit status reports a failure");
    assert_eq!(status.code(), Some(1), "{}", node.log());
    node.log()
}

#[tokio::test]
async fn a_start_fails_if_the_api_port_is_in_use() {
    let cluster = prepared(|_, _| {}).await;
    let _taken = TcpListener::bind(cluster.at(0).api()).unwrap();
    let log = failure(cluster.at(0)).await;
    assert!(log.contains("ddress already in use"), "{log}");
    assert!(log.contains(&cluster.at(0).api().to_string()), "the message names the address: {log}");
}

#[tokio::test]
async fn a_start_fails_if_the_cluster_port_is_in_use() {
    let cluster = prepared(|_, _| {}).await;
    let port = cluster.at(0).config().cluster;
    let _taken = TcpListener::bind(port).unwrap();
    let log = failure(cluster.at(0)).await;
    assert!(log.contains("ddress already in use"), "{log}");
    assert!(log.contains(&port.to_string()), "the message names the address: {log}");
}

#[tokio::test]
async fn a_data_directory_of_a_newer_format_is_not_changed() {
    let cluster = prepared(|_, _| {}).await;
    let data = cluster.at(0).data_dir();
    std::fs::create_dir_all(&data).unwrap();
    std::fs::write(data.join("FORMAT"), "keystead-data 9\n").unwrap();
    let log = failure(cluster.at(0)).await;
    assert!(log.contains("newer"), "{log}");
    assert_eq!(std::fs::read_to_string(data.join("FORMAT")).unwrap(), "keystead-data 9\n");
}

#[tokio::test]
async fn a_data_directory_in_use_is_refused() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let mut config = cluster.new_node_config("second").unwrap();
    config.data = cluster.at(0).data_dir();
    let second = cluster.node(config);
    let log = failure(&second).await;
    assert!(log.contains("in use by another process"), "{log}");
    cluster.wait_writable(0, SHORT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn an_unknown_configuration_key_names_the_nearest_one() {
    let cluster = prepared(|_, config| config.listener_lines.push("tls_cert_fil = \"x.pem\"".into())).await;
    cluster.at(0).start().await.unwrap();
    let log = cluster.at(0).log();
    assert!(log.contains("tls_cert_fil") && log.contains("did you mean \"tls_cert_file\"?"), "{log}");
    assert!(log.contains("config.hcl:"), "file and line: {log}");
}

#[tokio::test]
async fn an_unsupported_configuration_key_is_a_warning() {
    let cluster = prepared(|_, config| config.lines.push("raw_storage_endpoint = true".into())).await;
    cluster.at(0).start().await.unwrap();
    let log = cluster.at(0).log();
    assert!(log.contains("raw_storage_endpoint has no effect"), "{log}");
}

#[tokio::test]
async fn an_unsupported_storage_type_is_refused() {
    let cluster = Box::pin(one_node().prepare()).await.unwrap();
    let file = cluster.directory().join("consul.hcl");
    std::fs::write(&file, "storage \"consul\" {\n  address = \"127.0.0.1:8500\"\n}\nlistener \"tcp\" {\n  address = \"127.0.0.1:1\"\n  tls_disable = true\n}\n").unwrap();
    let output = cluster.cli(0).run(&["server", &format!("-config={}", file.display())]).await.unwrap();
    assert_eq!(output.code, 1);
    let said = output.stdout + &output.stderr;
    assert!(said.contains("consul") && said.contains("raft"), "{said}");
}

#[tokio::test]
async fn a_missing_certificate_file_is_named() {
    let cluster = prepared(|cluster, config| {
        let files = config.tls.as_mut().unwrap();
        files.cert = cluster.directory().join("nosuch.pem");
    })
    .await;
    let log = failure(cluster.at(0)).await;
    assert!(log.contains("nosuch.pem"), "{log}");
}

#[tokio::test]
async fn a_missing_configuration_is_a_usage_error() {
    let cluster = Box::pin(one_node().prepare()).await.unwrap();
    let output = cluster.cli(0).run(&["server"]).await.unwrap();
    assert_eq!(output.code, 1);
    assert!((output.stdout + &output.stderr).contains("-config"));
}

/// Looks up its function at the first call, as libfaketime does. A failed lookup allocates memory.
const CLOCK: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <time.h>
int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*next)(clockid_t, struct timespec *);
    if (!next) {
        dlsym(RTLD_NEXT, "no_such_function");
        next = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    }
    return next(clock, time);
}
"#;

#[test]
fn a_preloaded_clock_does_not_block_the_start() {
    let directory = tempfile::tempdir().unwrap();
    let (source, library) = (directory.path().join("clock.c"), directory.path().join("clock.so"));
    std::fs::write(&source, CLOCK).unwrap();
    let compiled = Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(compiled.expect("a C compiler is installed").success());
    let mut version = Command::new("timeout");
    version.args(["20", crate::common::BINARY, "version"]).env("LD_PRELOAD", &library);
    let output = version.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[tokio::test]
async fn a_data_directory_of_vault_is_refused_and_unchanged() {
    let cluster = prepared(|_, _| {}).await;
    let (node, data) = (cluster.at(0), cluster.at(0).data_dir());
    let config = format!("-config={}", node.config_file().display());
    for file in ["vault.db", "raft/raft.db", "core/_keyring"] {
        let path = data.join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, "x").unwrap();
        assert!(failure(node).await.contains("keystead migrate vault"), "{}", node.log());
        for command in [
            "operator raft rebuild -force -yes",
            "operator raft recover -force -yes",
            "operator diagnose",
            "tls csr -new-cluster -format=json",
        ] {
            let args: Vec<_> = command.split(' ').chain([config.as_str()]).collect();
            let output = cluster.cli(0).run(&args).await.unwrap();
            let said = format!("{}{}", output.stdout, output.stderr);
            assert!(output.code != 0 && said.contains("OpenBao"), "{command}: {output:?}");
        }
        assert_eq!(std::fs::read_dir(&data).unwrap().count(), 1, "{file}");
        std::fs::remove_dir_all(&data).unwrap();
    }
}

#[tokio::test]
async fn a_node_with_an_unknown_provider_says_why_it_is_alone() {
    let block = "retry_join { auto_join = \"provider=gce\" }";
    let cluster = prepared(|_, config| config.storage_lines.push(block.into())).await;
    cluster.at(0).start().await.unwrap();
    let warnings = cluster.at(0).seal_status().await.unwrap()["warnings"].to_string();
    assert!(warnings.contains("auto_join") && warnings.contains("Do not run `operator init`"), "{warnings}");
}
