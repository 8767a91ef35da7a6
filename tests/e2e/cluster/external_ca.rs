//! Clusters whose certificates for the cluster port are signed by an external, offline CA.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::common::{BINARY, ready_cluster, three_nodes};
use keystead_chaos::{Cli, Cluster, Node, NodeConfig, wait};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(30);

/// An offline CA with the command line on its machine.
struct Pki {
    dir: tempfile::TempDir,
    cli: Cli,
}

/// Validity of a certificate.
enum Dates {
    Years,
    Expired,
}

impl Pki {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let cli = Cli::new(Path::new(BINARY), dir.path());
        let pki = Self { dir, cli };
        pki.run(&["tls", "ca", &format!("-out-dir={}", pki.path("").display())]).await;
        pki
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn run(&self, args: &[&str]) -> String {
        let output = self.cli.run(args).await.unwrap();
        assert_eq!(output.code, 0, "{args:?}: {}", output.stderr);
        output.stdout
    }

    async fn refused(&self, args: &[&str]) -> String {
        let output = self.cli.run(args).await.unwrap();
        assert_eq!(output.code, 1, "{args:?}: {}", output.stdout);
        output.stderr
    }

    /// Creates a certificate request for a node and returns its description.
    async fn request(&self, node: &Node, cluster_id: Option<&str>) -> Value {
        let config = self.path(&format!("{}.hcl", node.name()));
        std::fs::write(&config, node.config().to_hcl()).unwrap();
        let config = format!("-config={}", config.display());
        let cluster = match cluster_id {
            Some(id) => Some(format!("-cluster-id={id}")),
            // Members and nodes with an earlier request know their cluster.
            None => (!node.data_dir().exists()).then(|| "-new-cluster".to_owned()),
        };
        let mut args = vec!["tls", "csr", "-format=json", &config];
        args.extend(cluster.as_deref());
        serde_json::from_str(&self.run(&args).await).unwrap()
    }

    /// Signs a request and installs the certificate on the node.
    async fn complete(&self, node: &Node, request: &Value, dates: Dates) {
        let csr = request["csr"].as_str().unwrap();
        let (csr_path, cert_path) = (self.path("node.csr"), self.path("node.pem"));
        std::fs::write(&csr_path, csr).unwrap();
        let (ca, ca_key) = (self.path("ca.pem"), self.path("ca-key.pem"));
        match dates {
            Dates::Expired => std::fs::write(&cert_path, sign_expired(&ca, &ca_key, csr)).unwrap(),
            Dates::Years => {
                drop(std::fs::remove_file(&cert_path));
                let (ca, key) = (format!("-ca={}", ca.display()), format!("-ca-key={}", ca_key.display()));
                let out = format!("-out={}", cert_path.display());
                self.run(&["tls", "sign", &ca, &key, &out, csr_path.to_str().unwrap()]).await;
            }
        }
        let data = format!("-data-dir={}", node.data_dir().display());
        let ca = format!("-ca={}", ca.display());
        self.run(&["tls", "install", &data, &ca, cert_path.to_str().unwrap()]).await;
    }

    /// Creates, signs and installs a certificate. Returns the cluster id.
    async fn enrol(&self, node: &Node, cluster_id: Option<&str>) -> String {
        let request = self.request(node, cluster_id).await;
        self.complete(node, &request, Dates::Years).await;
        request["cluster_id"].as_str().unwrap().to_owned()
    }
}

/// Signs a request with a certificate that expired in 2002.
fn sign_expired(ca: &Path, ca_key: &Path, csr: &str) -> String {
    let key = rcgen::KeyPair::from_pem(&std::fs::read_to_string(ca_key).unwrap()).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(&std::fs::read_to_string(ca).unwrap(), key).unwrap();
    let mut asked = rcgen::CertificateSigningRequestParams::from_pem(csr).unwrap();
    asked.params.not_before = rcgen::date_time_ymd(2001, 1, 1);
    asked.params.not_after = rcgen::date_time_ymd(2002, 1, 1);
    asked.signed_by(&issuer).unwrap().pem()
}

/// Three unsealed voters with certificates of an offline CA.
/// The certificate of the second node has expired. Also returns the cluster id.
async fn ready_under(pki: &Pki) -> (Cluster, String) {
    let mut cluster = Box::pin(three_nodes().configure(open_metrics).prepare()).await.unwrap();
    let id = pki.enrol(cluster.at(0), None).await;
    let second = pki.request(cluster.at(1), Some(&id)).await;
    pki.complete(cluster.at(1), &second, Dates::Expired).await;
    pki.enrol(cluster.at(2), Some(&id)).await;
    for node in cluster.nodes() {
        node.start().await.unwrap();
    }
    cluster.init(0).await.unwrap();
    cluster.unseal_all().await.unwrap();
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    cluster.mount_kv().await.unwrap();
    (cluster, id)
}

fn open_metrics(_: usize, config: &mut NodeConfig) {
    config.listener_lines.push("telemetry { unauthenticated_metrics_access = true }".into());
}

async fn warnings(node: &Node) -> String {
    node.seal_status().await.unwrap()["warnings"].to_string()
}

#[tokio::test]
async fn expired_cluster_certificates_cause_no_outage() {
    let pki = Pki::new().await;
    let (cluster, id) = Box::pin(ready_under(&pki)).await;
    let status = cluster.at(1).seal_status().await.unwrap();
    assert_eq!(status["cluster_id"], id.as_str());
    for node in cluster.nodes() {
        assert!(!node.data_dir().join("enrolment").exists(), "the enrolment is complete");
    }
    wait::until("the warning", TIMEOUT, || async {
        let said = warnings(cluster.at(1)).await;
        if said.contains("certificate for the cluster port has expired") { Ok(()) } else { Err(said) }
    })
    .await
    .unwrap();
    let metrics = cluster.at(1).call("GET", "sys/metrics?format=prometheus", None).await.unwrap().text();
    let line = "keystead_cluster_certificate_not_after_seconds{of=\"node\"} 1009843200";
    assert!(metrics.contains(line), "{metrics}");
    assert!(cluster.at(1).log().contains("has expired; the cluster continues"), "{}", cluster.at(1).log());
    assert!(!warnings(cluster.at(0)).await.contains("expired"));

    // The expired certificate only causes a warning: the node votes, restarts and forms a quorum of
    // two.
    cluster.at(0).put("kept", &json!({ "n": 1 })).await.unwrap();
    cluster.at(1).stop().await.unwrap();
    cluster.at(2).stop().await.unwrap();
    cluster.at(1).start().await.unwrap();
    cluster.unseal(cluster.at(1)).await.unwrap();
    cluster.wait_writable(1, TIMEOUT).await.unwrap();
    assert_eq!(cluster.at(1).get("kept").await.unwrap().unwrap()["n"], 1);

    // A new certificate for the same key removes the warning. The request can be created while the
    // node runs.
    let renewal = pki.request(cluster.at(1), None).await;
    assert_eq!(renewal["purpose"], "renew");
    cluster.at(2).start().await.unwrap();
    cluster.unseal(cluster.at(2)).await.unwrap();
    cluster.at(1).stop().await.unwrap();
    pki.complete(cluster.at(1), &renewal, Dates::Years).await;
    cluster.at(1).start().await.unwrap();
    cluster.unseal(cluster.at(1)).await.unwrap();
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    cluster.at(1).wait_for_health(&[200, 429], TIMEOUT).await.unwrap();
    let metrics = cluster.at(1).call("GET", "sys/metrics?format=prometheus", None).await.unwrap().text();
    assert!(!metrics.contains(line), "{metrics}");
    assert!(!warnings(cluster.at(1)).await.contains("expired"));
}

#[tokio::test]
async fn the_cluster_port_refuses_nodes_with_a_remedy() {
    let pki = Pki::new().await;
    let (cluster, id) = Box::pin(ready_under(&pki)).await;
    let newcomer = async |name: &str| cluster.node(cluster.new_node_config(name).unwrap());
    let refused = async |node: &Node| {
        node.start().await.unwrap();
        let text = cluster.unseal(node).await.unwrap_err().to_string();
        node.kill();
        text
    };

    let bare = newcomer("bare").await;
    let text = refused(&bare).await;
    assert!(text.contains(&format!("tls csr -cluster-id={id}")), "{text}");

    let foreign = newcomer("foreign").await;
    Pki::new().await.enrol(&foreign, Some(&id)).await;
    let text = refused(&foreign).await;
    assert!(text.contains("was not signed by this CA") && text.contains("tls csr"), "{text}");

    let elsewhere = newcomer("elsewhere").await;
    pki.enrol(&elsewhere, Some("00000000-0000-0000-0000-000000000001")).await;
    let text = refused(&elsewhere).await;
    assert!(text.contains("it is for cluster 00000000-0000-0000-0000-000000000001"), "{text}");

    // With a request for the right cluster, the refused node can join.
    std::fs::remove_file(elsewhere.data_dir().join("enrolment")).unwrap();
    pki.enrol(&elsewhere, Some(&id)).await;
    elsewhere.start().await.unwrap();
    cluster.unseal(&elsewhere).await.unwrap();
    cluster.wait_for_voters(4, TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_node_of_another_cluster_is_not_added() {
    let pki = Pki::new().await;
    let (cluster, id) = Box::pin(ready_under(&pki)).await;
    let mut config = cluster.new_node_config("loner").unwrap();
    let retry_join = std::mem::take(&mut config.retry_join);
    let loner = cluster.node(config);

    // A node that is enrolled for joining cannot be initialized. Otherwise two vaults would have
    // the same id.
    pki.enrol(&loner, Some(&id)).await;
    loner.start().await.unwrap();
    let body = json!({ "secret_shares": 1, "secret_threshold": 1 });
    let founding = loner.call("PUT", "sys/init", Some(&body)).await.unwrap();
    assert_eq!(founding.status, 400);
    assert!(founding.errors().contains(&format!("is for joining cluster {id}")), "{}", founding.text());
    loner.stop().await.unwrap();
    loner.wipe().unwrap();

    // A node with its own cluster under the same CA stays in that cluster.
    let own = pki.enrol(&loner, None).await;
    assert_ne!(own, id);
    loner.start().await.unwrap();
    let made = loner.call("PUT", "sys/init", Some(&body)).await.unwrap().ok().unwrap().json();
    let shares = [made["keys_base64"][0].as_str().unwrap().to_owned()];
    loner.unseal(&shares).await.unwrap();
    loner.stop().await.unwrap();

    let data = format!("-data-dir={}", loner.data_dir().display());
    let text = pki.refused(&["tls", "csr", "-out=other.csr", &data, &format!("-cluster-id={id}")]).await;
    assert!(text.contains(&own) && text.contains("move its data directory"), "{text}");

    // It cannot join through its configuration either, and its log says why.
    loner.configure(|config| config.retry_join = retry_join);
    loner.start().await.unwrap();
    loner.unseal(&shares).await.unwrap();
    wait::until_now("the reason in its log", TIMEOUT, || {
        let log = loner.log();
        if log.contains("belongs to another cluster") { Ok(()) } else { Err(log) }
    })
    .await
    .unwrap();
    assert_eq!(cluster.servers().await.unwrap().len(), 3);
}

#[tokio::test]
async fn a_cluster_with_an_internal_ca_refuses_external_certificates() {
    let cluster = ready_cluster().await;
    let pki = Pki::new().await;
    let status = cluster.at(0).seal_status().await.unwrap();
    let id = status["cluster_id"].as_str().unwrap();
    let newcomer = cluster.node(cluster.new_node_config("n4").unwrap());
    let request = pki.request(&newcomer, Some(id)).await;

    // A node with an unanswered certificate request does not start. Otherwise it would join with
    // another identity.
    newcomer.spawn().unwrap();
    let ended = newcomer.wait_for_exit(TIMEOUT).await.unwrap();
    assert_eq!(ended.code(), Some(1));
    assert!(newcomer.log().contains("run `keystead tls install`"), "{}", newcomer.log());

    pki.complete(&newcomer, &request, Dates::Years).await;
    newcomer.start().await.unwrap();
    let text = cluster.unseal(&newcomer).await.unwrap_err().to_string();
    assert!(text.contains("built-in CA") && text.contains("remove `enrolment`"), "{text}");
    newcomer.stop().await.unwrap();
    std::fs::remove_file(newcomer.data_dir().join("enrolment")).unwrap();
    newcomer.start().await.unwrap();
    cluster.unseal(&newcomer).await.unwrap();
    cluster.wait_for_voters(4, TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_rebuilt_member_returns_with_a_new_external_certificate() {
    let pki = Pki::new().await;
    let (cluster, id) = Box::pin(ready_under(&pki)).await;
    cluster.at(0).put("kept", &json!({ "n": 1 })).await.unwrap();
    let node = cluster.at(2);
    node.stop().await.unwrap();
    let config = format!("-config={}", node.config_file().display());
    let said = pki.run(&["operator", "raft", "rebuild", "-yes", &config]).await;
    assert!(said.contains(&format!("tls csr -cluster-id={id}")), "{said}");
    pki.enrol(node, Some(&id)).await;
    node.start().await.unwrap();
    wait::until("the old member to be replaceable", TIMEOUT, || cluster.unseal(node)).await.unwrap();
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    node.wait_for_health(&[200, 429], TIMEOUT).await.unwrap();
    assert_eq!(node.get("kept").await.unwrap().unwrap()["n"], 1);
}
