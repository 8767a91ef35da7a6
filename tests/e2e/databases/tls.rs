//! TLS to databases: each setting is enforced.

use std::fs::read_to_string;

use serde_json::{Value, json};

use super::{
    server::{Database, Kind},
    users::Mount,
};
use crate::common::one_node;

/// The options of the URL, further fields, and a part of the error. An empty one means success.
type Case<'a> = (&'a str, Value, &'a str);

async fn check(mount: &Mount<'_>, cases: &[Case<'_>]) {
    for (options, fields, expected) in cases {
        let mut config = mount.db.config();
        let url = config["connection_url"].as_str().unwrap().split('?').next().unwrap();
        config["connection_url"] = json!(format!("{url}?{options}"));
        config.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let error = mount.call("POST", "db/config/tls", Some(config)).await.err().unwrap_or_default();
        assert!(error.contains(expected) && error.is_empty() == expected.is_empty(), "{options}: {error}");
        let shown = mount.call("GET", "db/config/tls", None).await.unwrap_or_default();
        assert!(!shown.to_string().contains("PRIVATE KEY"));
        mount.call("DELETE", "db/config/tls", None).await.unwrap();
    }
}

fn foreign_ca() -> String {
    rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap().cert.pem()
}

#[tokio::test]
#[ignore = "tests/run --all: needs PostgreSQL"]
async fn postgres_enforces_tls_settings() {
    let cluster = one_node().ready().await.unwrap();
    let Some(mut db) = Database::start_with_tls(Kind::Postgres, &cluster).await else { return };
    let (files, ca_file) = (cluster.pki().issue("client").unwrap(), cluster.pki().ca_file());
    let (ca, foreign) =
        (json!({ "tls_ca": read_to_string(&ca_file).unwrap() }), json!({ "tls_ca": foreign_ca() }));
    Mount::new(cluster.at(0), &db).await;
    let rules =
        "hostssl template1 all all scram-sha-256 clientcert=verify-ca\nhost postgres all all scram-sha-256\n";
    std::fs::write(db.sql("SHOW hba_file"), rules).unwrap();
    db.restart().await;
    let [certificate, key] = [files.cert, files.key].map(|file| read_to_string(file).unwrap());
    let from_file = format!("sslmode=verify-full&sslrootcert={}", ca_file.display());
    let cases = [
        ("sslmode=require&channel_binding=require&search_path=a,+b", json!({}), ""),
        ("sslmode=verify-full", ca.clone(), ""),
        (&from_file, json!({}), ""),
        ("sslmode=verify-full", json!({}), "certificate"),
        ("sslmode=verify-full&host=other&hostaddr=127.0.0.1", ca.clone(), "certificate"),
        ("sslmode=verify-ca&host=other&hostaddr=127.0.0.1", ca.clone(), ""),
        ("sslmode=verify-ca&host=other&hostaddr=127.0.0.1", foreign.clone(), "certificate"),
        ("sslmode=require", foreign.clone(), "certificate"),
        ("", foreign, "certificate"),
        ("sslmode=disable", ca.clone(), "disables TLS"),
        ("sslcrl=/crl.pem", json!({}), "sslcrl is not supported"),
        ("dbname=template1", json!({}), "requires a valid client certificate"),
        ("dbname=template1", json!({ "tls_certificate": certificate, "private_key": key }), ""),
    ];
    check(&Mount::through(cluster.at(0), &db), &cases).await;

    restart_without_tls(&mut db).await;
    let refused = "server does not support TLS";
    let cases = [("", json!({}), ""), ("sslmode=require", json!({}), refused), ("", ca, refused)];
    check(&Mount::through(cluster.at(0), &db), &cases).await;
}

#[tokio::test]
#[ignore = "tests/run --all: needs MariaDB"]
async fn mariadb_enforces_tls_settings() {
    let cluster = one_node().ready().await.unwrap();
    let Some(mut db) = Database::start_with_tls(Kind::MariaDb, &cluster).await else { return };
    let (files, ca) =
        (cluster.pki().issue("client").unwrap(), read_to_string(cluster.pki().ca_file()).unwrap());
    let both = [files.cert, files.key].map(|file| read_to_string(file).unwrap()).concat();
    db.sql("CREATE USER tls IDENTIFIED BY 'root' REQUIRE SSL; CREATE USER mutual IDENTIFIED BY 'root' REQUIRE X509");
    let cases = [
        ("", json!({ "username": "tls" }), "Access denied"),
        ("tls=skip-verify&parseTime=true&charset=utf8", json!({ "username": "tls" }), ""),
        ("tls=preferred", json!({ "username": "tls" }), ""),
        ("", json!({ "username": "tls", "tls_ca": ca }), ""),
        ("tls=true", json!({}), "error verifying - ping"),
        ("", json!({ "tls_ca": foreign_ca() }), "certificate"),
        ("", json!({ "tls_ca": foreign_ca(), "tls_skip_verify": true }), ""),
        ("", json!({ "tls_ca": ca, "tls_server_name": "other" }), "certificate"),
        ("sslmode=verify", json!({}), "Unknown system variable"),
        ("", json!({ "username": "mutual", "tls_ca": ca }), "Access denied"),
        ("", json!({ "username": "mutual", "tls_ca": ca, "tls_certificate_key": both }), ""),
    ];
    check(&Mount::new(cluster.at(0), &db).await, &cases).await;

    restart_without_tls(&mut db).await;
    let cases = [
        ("tls=preferred", json!({}), ""),
        ("tls=skip-verify", json!({}), "SSL"),
        ("tls=preferred", json!({ "tls_ca": ca }), "SSL"),
    ];
    check(&Mount::through(cluster.at(0), &db), &cases).await;
}

async fn restart_without_tls(db: &mut Database) {
    std::fs::remove_file(db.programs().with_file_name("key.pem")).unwrap();
    db.restart().await;
}
