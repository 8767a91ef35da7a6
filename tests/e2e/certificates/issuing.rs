//! Issuing with each type of key and with an HSM. OpenSSL and pkilint check the certificates.

use std::{collections::BTreeSet, fs, process::Command, time::Duration};

use futures_util::future::join_all;
use keystead_chaos::{Node, Response, wait};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    common::{is_installed, one_node, three_nodes, transit::text, venv_program},
    keys::hsm::with_hsm,
    seal::hsm::fixture::Fixture,
};

/// Generating an RSA key takes long on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Lints all files `*.crt` in one process, because pkilint needs a second to start.
const LINT: &str = "
import glob, sys
from pkilint.bin import lint_pkix_cert
files = glob.glob('*.crt')
failed = [name for name in files if lint_pkix_cert.main(['lint', '-s', 'ERROR', name])]
sys.exit(str(failed) if failed or not files else 0)";

async fn post(node: &Node, path: &str, body: Value) -> Response {
    node.client().with_timeout(TIMEOUT).call("POST", path, Some(&body)).await.unwrap()
}

async fn data(node: &Node, path: &str, body: Value) -> Value {
    post(node, path, body).await.ok().unwrap().data()
}

async fn mount(node: &Node, path: &str) {
    post(node, &format!("sys/mounts/{path}"), json!({ "type": "pki" })).await.ok().unwrap();
    data(node, &format!("{path}/roles/a"), json!({ "allow_any_name": true, "key_type": "ec", "ttl": "1h" }))
        .await;
}

async fn issue(node: &Node, path: &str) -> Value {
    data(node, path, json!({ "common_name": "a.example.com" })).await
}

/// A directory for OpenSSL.
struct Files(TempDir);

impl Files {
    fn new() -> Option<Self> {
        is_installed("openssl", "openssl").then(|| Self(TempDir::new().unwrap()))
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    fn openssl(&self, arguments: &str) -> String {
        let output =
            Command::new("openssl").args(arguments.split(' ')).current_dir(&self.0).output().unwrap();
        assert!(output.status.success(), "openssl {arguments}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Checks a response with its chain and its key against a root, and keeps the certificate.
    fn verify(&self, issued: &Value, root: &Value) {
        let chain: Vec<_> =
            issued["ca_chain"].as_array().into_iter().flatten().chain([root]).map(text).collect();
        let file = text(&issued["serial_number"]).replace(':', "") + ".crt";
        self.write(&file, &text(&issued["certificate"]));
        self.write("root", &text(root));
        self.write("chain", &chain.join("\n"));
        self.openssl(&format!("verify -x509_strict -check_ss_sig -trusted root -untrusted chain {file}"));
        if let Some(key) = issued["private_key"].as_str() {
            self.write("key", key);
            assert_eq!(
                self.openssl("pkey -in key -pubout"),
                self.openssl(&format!("x509 -in {file} -noout -pubkey"))
            );
        }
    }
}

#[tokio::test]
async fn certificates_of_each_key_type_pass_openssl_and_pkilint() {
    let (Some(files), Some(python)) = (Files::new(), venv_program("python")) else { return };
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let node = cluster.at(0);
    mount(node, "pki").await;
    let url = "http://ca.example.com/a";
    data(
        node,
        "pki/config/urls",
        json!({ "issuing_certificates": url, "crl_distribution_points": url, "ocsp_servers": url }),
    )
    .await;
    for (kind, bits, pss) in [
        ("rsa", 0, false),
        ("rsa", 0, true),
        ("ec", 256, false),
        ("ec", 384, false),
        ("ec", 521, false),
        ("ed25519", 0, false),
    ] {
        // Each endpoint takes the fields that it knows.
        let mut fields = json!({
            "common_name": format!("Root {kind} {bits} {pss}"), "key_type": kind, "key_bits": bits, "use_pss": pss,
            "country": "DE", "organization": "Bücher", "permitted_dns_domains": "example.com",
            "excluded_ip_ranges": "fd00::/8", "allow_any_name": true, "require_cn": false, "allowed_uri_sans": "*",
            "policy_identifiers": r#"[{"oid":"1.2.3.4","cps":"http://example.com/cps","notice":"Test"}]"#,
        });
        let root = data(node, "pki/root/generate/exported", fields.clone()).await;
        fields["issuer_ref"] = root["issuer_id"].clone();
        fields["common_name"] = json!("Issuing CA");
        fields["ttl"] = json!("1h");
        fields["csr"] = data(node, "pki/intermediate/generate/internal", fields.clone()).await["csr"].clone();
        data(node, "pki/roles/a", fields.clone()).await;
        let names = json!({ "alt_names": "bü.example.com,u@example.com", "ip_sans": "10.0.0.1,::1", "uri_sans": "https://example.com/a" });
        for (path, body) in
            [("root/sign-intermediate", &fields), ("sign-verbatim", &fields), ("issue/a", &names)]
        {
            files.verify(&data(node, &format!("pki/{path}"), body.clone()).await, &root["certificate"]);
        }
        files.verify(&root, &root["certificate"]);
        for key in [text(&root["private_key"]), files.openssl("pkey -in key")] {
            assert_eq!(
                data(node, "pki/keys/import", json!({ "pem_bundle": key })).await["key_id"],
                root["key_id"]
            );
        }
    }
    let lint = Command::new(python).args(["-c", LINT]).current_dir(&files.0).output().unwrap();
    assert!(
        lint.status.success(),
        "{}{}",
        String::from_utf8_lossy(&lint.stdout),
        String::from_utf8_lossy(&lint.stderr)
    );
}

#[tokio::test]
async fn cross_signed_root_keeps_the_trust_of_an_imported_one() {
    let Some(files) = Files::new() else { return };
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let node = cluster.at(0);
    mount(node, "pki").await;
    let key = files.openssl("ecparam -genkey -name prime256v1");
    files.write("old", &key);
    let old = json!(
        files.openssl("req -x509 -key old -subj /CN=Old/DC=example -addext keyUsage=keyCertSign,cRLSign")
    );
    data(node, "pki/config/ca", json!({ "pem_bundle": key + &text(&old) })).await;
    files.verify(&issue(node, "pki/issue/a").await, &old);

    let new = data(node, "pki/root/rotate/internal", json!({ "common_name": "New", "key_type": "ec" })).await;
    let request =
        data(node, "pki/intermediate/cross-sign", json!({ "common_name": "New", "key_ref": new["key_id"] }))
            .await;
    let forward = data(node, "pki/root/sign-intermediate", json!({ "csr": request["csr"] })).await;
    let back = data(node, "pki/issuer/next/sign-self-issued", json!({ "certificate": old })).await;
    for crossed in [forward, back] {
        data(node, "pki/issuers/import/cert", json!({ "pem_bundle": crossed["certificate"] })).await;
    }
    let before = issue(node, "pki/issue/a").await;
    data(node, "pki/root/replace", json!({})).await;
    let mut after = issue(node, "pki/issue/a").await;
    assert_eq!(after["issuing_ca"], new["certificate"]);
    assert_eq!(before["ca_chain"].as_array().unwrap().len(), 4);
    files.verify(&after, &new["certificate"]);
    // OpenSSL does not look beyond a root that it does not trust.
    after =
        data(node, "pki/issue/a", json!({ "common_name": "a.org", "remove_roots_from_chain": true })).await;
    files.verify(&after, &old);
}

#[tokio::test]
async fn every_node_issues_with_a_ca_in_an_hsm() {
    let (Some(files), Some(fixture)) = (Files::new(), Fixture::new()) else { return };
    let cluster = Box::pin(with_hsm(three_nodes(), &fixture, "30s").ready()).await.unwrap();
    let node = cluster.at(0);
    mount(node, "pki").await;
    let wait_for_keys = async |pairs: usize| {
        let look = || async {
            Some(fixture.key_files().len()).filter(|found| *found != 2 * pairs).map_or(Ok(()), Err)
        };
        wait::until("the number of objects on the token", TIMEOUT, look).await.unwrap();
    };
    for (kind, fields, reason) in [
        ("exported", json!({ "hsm": "main" }), "the key stays in the HSM"),
        ("internal", json!({ "hsm": "other" }), "no key_hsm block"),
        ("internal", json!({ "hsm": "main", "key_type": "ed25519" }), "cannot be in an HSM"),
    ] {
        assert!(post(node, &format!("pki/keys/generate/{kind}"), fields).await.errors().contains(reason));
    }

    // Only one of these gets the name. The keys of the others are destroyed.
    let fields = json!({ "common_name": "A Root", "key_type": "ec", "hsm": "main", "issuer_name": "root" });
    let roots =
        join_all((0..6).map(|n| post(cluster.at(n % 3), "pki/root/generate/internal", fields.clone()))).await;
    let roots: Vec<_> =
        roots.iter().filter(|response| !response.errors().contains("already in use")).collect();
    assert_eq!(roots.len(), 1);
    let root = roots[0].data()["certificate"].clone();
    wait_for_keys(1).await;
    let request =
        data(node, "pki/intermediate/generate/internal", json!({ "common_name": "A CA", "hsm": "main" }))
            .await;
    let signed = data(node, "pki/root/sign-intermediate", request).await;
    let issuer = data(node, "pki/intermediate/set-signed", signed).await["imported_issuers"][0].clone();

    let stored = join_all((0..32).map(|n| issue(cluster.at(n % 3), "pki/issue/a"))).await;
    files.verify(&stored[0], &root);
    let role = json!({ "allow_any_name": true, "ttl": "1h", "no_store": true, "use_pss": true, "issuer_ref": issuer });
    data(node, "pki/roles/local", role).await;
    for node in cluster.nodes() {
        files.verify(&issue(node, "pki/issue/local").await, &root);
        let metrics = node.call("GET", "sys/metrics?format=prometheus", None).await.unwrap().text();
        let is_own = |line: &str| {
            line.starts_with("keystead_pki_certificates_issued_total") && line.contains("\"false\"")
        };
        assert!(metrics.lines().any(is_own), "{} forwards its requests", node.name());
    }
    let listed = node.call("LIST", "pki/certs", None).await.unwrap().data();
    let listed: BTreeSet<_> = listed["keys"].as_array().unwrap().iter().map(text).collect();
    assert_eq!(listed.len(), 2 + stored.len());
    assert!(stored.iter().all(|issued| listed.contains(&text(&issued["serial_number"]))));

    node.call("DELETE", "pki/root", None).await.unwrap().ok().unwrap();
    wait_for_keys(0).await;
}
