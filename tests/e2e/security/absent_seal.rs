//! Without its seal configuration a vault stays sealed, and no new vault can replace it.

use std::{path::Path, time::Duration};

use keystead_chaos::{Cluster, Node};
use serde_json::json;

use crate::common::{
    one_node,
    state_rows::{self, Rows},
};

const SEAL_CONFIG: &[u8] = b"cseal-config";
const SHORT_TIMEOUT: Duration = Duration::from_secs(10);

/// One stopped node with a secret.
async fn stopped() -> Cluster {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    cluster.at(0).put("kept", &json!({ "n": 1 })).await.unwrap();
    cluster.at(0).stop().await.unwrap();
    cluster
}

/// Removes or replaces the row of the seal configuration and returns the original.
fn replace_row(data: &Path, row: Option<&[u8]>) -> Rows {
    let found = state_rows::rows(data, SEAL_CONFIG);
    assert_eq!(found.len(), 1);
    state_rows::write(found.keys().map(|at| (at, row)));
    found
}

fn put_back(rows: &Rows) {
    state_rows::write(rows.iter().map(|(at, row)| (at, Some(row.as_slice()))));
}

/// Checks that the old vault cannot be unsealed and that no new one can be initialized.
async fn assert_stays_sealed(node: &Node, shares: &[String], what: &str) {
    if node.start().await.is_err() {
        let log = node.log();
        assert!(log.contains("seal") || log.contains("damaged"), "{what}: the log gives the reason: {log}");
        return;
    }
    assert!(node.unseal(shares).await.is_err(), "{what}: it was unsealed");
    let body = json!({ "secret_shares": 1, "secret_threshold": 1 });
    let init = node.call("PUT", "sys/init", Some(&body)).await.unwrap();
    assert_ne!(init.status, 200, "{what}: a new vault replaced the old one: {}", init.text());
    assert_eq!(node.seal_status().await.unwrap()["sealed"], true, "{what}");
    let read = node.call("GET", "secret/data/kept", None).await.unwrap();
    assert_eq!(read.status, 503, "{what}: {}", read.text());
    node.stop().await.unwrap();
}

#[tokio::test]
async fn a_vault_without_seal_configuration_stays_sealed() {
    let cluster = stopped().await;
    let node = cluster.at(0);
    let rows = replace_row(&node.data_dir(), None);
    assert_stays_sealed(node, cluster.shares(), "no record").await;
    put_back(&rows);
    for (what, value) in [("an empty record", &[][..]), ("a record without seals", &[0; 20])] {
        // The row keeps its format, kind and version, and has a valid checksum.
        let header = rows.values().next().unwrap()[..14].to_vec();
        let mut row = [&header[..], value].concat();
        row.extend_from_slice(&crc32fast::hash(&row).to_be_bytes());
        replace_row(&node.data_dir(), Some(&row));
        assert_stays_sealed(node, cluster.shares(), what).await;
    }
    // Control: with the original row the vault can be unsealed and has its data.
    put_back(&rows);
    node.start().await.unwrap();
    node.unseal(cluster.shares()).await.unwrap();
    cluster.wait_writable(0, Duration::from_secs(30)).await.unwrap();
    assert_eq!(node.get("kept").await.unwrap().unwrap()["n"], 1);
}

#[tokio::test]
async fn a_missing_configured_seal_stops_the_start() {
    let cluster = stopped().await;
    let node = cluster.at(0);
    for seal in [
        "seal \"pkcs11\" { lib = \"/nosuch/module.so\" }",
        "seal \"transit\" { address = \"https://127.0.0.1:1\" }",
        "seal \"awskms\" {}",
        "seal \"nosuch\" {}",
        "seal {}",
        "hsm \"pkcs11\" {}",
        "seal \"shamir\" {}\nseal \"pkcs11\" {}",
    ] {
        node.configure(|config| config.lines = vec![seal.to_owned()]);
        node.spawn().unwrap();
        let status =
            node.wait_for_exit(SHORT_TIMEOUT).await.unwrap_or_else(|error| panic!("{seal}: {error}"));
        assert!(!status.success(), "{seal}");
        let log = node.log();
        assert!(log.contains("seal") || log.contains("hsm"), "{seal}: {log}");
    }
    node.configure(|config| config.lines.clear());
    node.start().await.unwrap();
    assert_eq!(node.seal_status().await.unwrap()["sealed"], true);
    node.unseal(cluster.shares()).await.unwrap();
}
