//! `listener "minio"` with curl, `mc`, and the signer of the crate `object_store`.

use std::{fs, net::SocketAddr, path::Path};

use bytes::Bytes;
use futures_util::future::join_all;
use keystead_chaos::{Builder, CertFiles, Cli, Client, Cluster, Response, ports};
use keystead_tls::kes::ApiKey;
use object_store::{
    aws::{AwsAuthorizer, AwsCredential},
    client::HttpRequestBody,
};
use serde_json::{Value, json};

use crate::common::{is_installed, one_node, three_nodes, vault_program};

const KMS: &str = "/rustfs/admin/v3/kms";
const EMPTY_HASH: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
const GUIDE: &str = include_str!("../../../docs/minio.md");

/// A cluster with a transit mount, the policy `key-admin` of the guide, and an access key for it.
struct Setup {
    cluster: Cluster,
    /// The listener of each node. The first one speaks HTTP, the others HTTPS.
    listeners: Vec<SocketAddr>,
    key: AwsCredential,
}

impl Setup {
    async fn start(builder: Builder) -> Self {
        let listeners: Vec<SocketAddr> = (0..3).map(|_| ports::free().unwrap()).collect();
        let addresses = listeners.clone();
        let builder = builder.configure(move |at, config| {
            let tls = match config.tls.as_ref().filter(|_| at > 0) {
                Some(files) => tls_settings(files),
                None => "tls_disable = true".to_owned(),
            };
            config.lines.push(format!("listener \"minio\" {{\naddress = \"{}\"\n{tls}\n}}", addresses[at]));
        });
        let cluster = Box::pin(builder.ready()).await.unwrap();
        write(&cluster, "sys/mounts/transit", json!({ "type": "transit" })).await;
        let policy = GUIDE.split("cat key-admin.hcl\n").nth(1).unwrap().split("\n$ ").next().unwrap();
        write(&cluster, "sys/policies/acl/key-admin", json!({ "policy": policy })).await;
        let key = access_key(&cluster, "key-admin").await;
        Self { cluster, listeners, key }
    }

    fn client(&self, at: usize) -> Client {
        Client::new(self.listeners[at], (at > 0).then(|| self.cluster.tls()))
    }

    /// Returns the headers of a signed request without a body. The region is empty, as that of `mc`.
    fn sign(&self, key: &AwsCredential, at: usize, method: &str, target: &str) -> Vec<(String, String)> {
        let request =
            http::Request::builder().method(method).uri(format!("http://{}{target}", self.listeners[at]));
        let mut request = request.body(HttpRequestBody::empty()).unwrap();
        AwsAuthorizer::new(key, "s3", "").try_authorize(&mut request, None).unwrap();
        // The client adds the host.
        let headers = request.headers().iter().filter(|(name, _)| name.as_str() != "host");
        headers.map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned())).collect()
    }

    async fn send(
        &self,
        at: usize,
        method: &str,
        target: &str,
        headers: &[(String, String)],
        body: &str,
    ) -> Response {
        let headers: Vec<(&str, &str)> = headers.iter().map(|(name, value)| (&**name, &**value)).collect();
        self.client(at).send(method, target, Bytes::from(body.to_owned()), &headers).await.unwrap()
    }

    /// Sends a signed request to an endpoint of RustFS.
    async fn call(&self, key: &AwsCredential, at: usize, method: &str, endpoint: &str) -> Response {
        let target = format!("{KMS}/{endpoint}");
        self.send(at, method, &target, &self.sign(key, at, method, &target), "").await
    }

    /// Runs a command in a shell that has the access key. Returns whether it succeeded, and its output.
    async fn shell(&self, command: &str) -> (bool, String) {
        let ca = self.cluster.pki().ca_file().display().to_string();
        let shell = Cli::new(Path::new("sh"), self.cluster.directory())
            .with("ACCESS_KEY", self.key.key_id.as_str())
            .with("SECRET_KEY", self.key.secret_key.as_str())
            .with("CURL_CA_BUNDLE", ca.as_str())
            .with("VAULT_CACERT", ca)
            .with("VAULT_ADDR", self.cluster.at(0).url())
            .with("VAULT_TOKEN", self.cluster.keys().root_token.as_str());
        let command = command.replace("localhost:9000", &format!("localhost:{}", self.listeners[0].port()));
        let output = shell.run(&["-ec", &command]).await.unwrap();
        (output.code == 0, output.stdout + &output.stderr)
    }

    async fn succeeds(&self, command: &str) -> String {
        let (succeeded, output) = self.shell(command).await;
        assert!(succeeded, "{command}: {output}");
        output
    }

    async fn fails(&self, command: &str, message: &str) {
        let (succeeded, output) = self.shell(command).await;
        assert!(!succeeded && output.contains(message), "{command}: {output}");
    }

    /// Runs curl with a signature. Returns the document of the response.
    async fn curl(&self, arguments: &str) -> Value {
        let sign = r#"--aws-sigv4 aws:amz:us-east-1:s3 --user "$ACCESS_KEY:$SECRET_KEY""#;
        let output = self.succeeds(&format!("curl -sS --fail-with-body {sign} {arguments}")).await;
        serde_json::from_str(&output).expect(&output)
    }
}

fn tls_settings(files: &CertFiles) -> String {
    format!("tls_cert_file = {:?}\ntls_key_file = {:?}", files.cert, files.key)
}

async fn write(cluster: &Cluster, path: &str, body: Value) -> Value {
    cluster.at(0).call("POST", path, Some(&body)).await.unwrap().ok().unwrap().json()
}

async fn access_key(cluster: &Cluster, policy: &str) -> AwsCredential {
    let policy = format!("-policy={policy}");
    let created = cluster.cli(0).run(&["access-key", "create", "-format=json", &policy]).await.unwrap();
    let created: Value = serde_json::from_str(&created.stdout).expect(&created.stderr);
    let field = |name: &str| created["data"][name].as_str().unwrap().to_owned();
    AwsCredential { key_id: field("access_key"), secret_key: field("secret_key"), token: None }
}

/// Returns the status and MinIO's code of a response, such as `403 AccessDenied`.
fn outcome(response: &Response) -> String {
    format!("{} {}", response.status, response.json()["Code"].as_str().unwrap_or("OK"))
}

#[tokio::test]
async fn curl_manages_keys_through_the_endpoints_of_rustfs() {
    if !is_installed("curl", "curl") {
        return;
    }
    let setup = Setup::start(three_nodes()).await;
    let kms = format!("http://localhost:9000{KMS}");
    let [status, create, list, describe, disable, enable] = [
        format!("-X GET {kms}/status"),
        format!("-X POST {kms}/key/create?keyName=my-master-key"),
        format!("-X GET {kms}/key/list"),
        format!(r#"-X GET "{kms}/key/status?keyName=my-master-key""#),
        format!(r#"-X PUT "{kms}/key/disable?keyName=my-master-key""#),
        format!(r#"-X PUT "{kms}/key/enable?keyName=my-master-key""#),
    ];
    for line in [&status, &create, &list, &describe, &disable, &enable] {
        let unsigned = setup.succeeds(&format!("curl -sS -w ' %{{http_code}}' {line}")).await;
        assert!(unsigned.contains("AccessDenied") && unsigned.ends_with(" 403"), "{line}: {unsigned}");
    }
    assert_eq!(setup.curl(&status).await["backend_status"], "healthy");
    assert_eq!(setup.curl(&list).await["keys"], json!([]));
    assert_eq!(setup.curl(&create).await["key_id"], "my-master-key");
    let listed = setup.curl(&list).await["keys"][0].take();
    assert_eq!((&listed["key_id"], &listed["status"]), (&json!("my-master-key"), &json!("Active")));
    assert!(listed["created_at"].as_str().unwrap().ends_with("+00:00[UTC]"), "{listed}");
    for (line, state, of_encrypt) in [(&disable, "Disabled", 400), (&enable, "Enabled", 200)] {
        assert_eq!(setup.curl(line).await["success"], true);
        assert_eq!(setup.curl(&describe).await["key_metadata"]["key_state"], state);
        for node in setup.cluster.nodes() {
            let body = json!({ "plaintext": "AA==" });
            let encrypted = node.call("POST", "transit/encrypt/my-master-key", Some(&body)).await.unwrap();
            assert_eq!(encrypted.status, of_encrypt, "{state}");
        }
    }
    // Over TLS, curl uses HTTP/2, which has no header `Host`. The signature also covers this body.
    setup.curl(&format!("-d '{{}}' https://{}{KMS}/key/create?keyName=other", setup.listeners[1])).await;
    // Options are refused, not ignored. The list below does not have this key.
    let sign = r#"--aws-sigv4 aws:amz:us-east-1:s3 --user "$ACCESS_KEY:$SECRET_KEY""#;
    let body = r#"-d '{"key_usage":"SignVerify"}'"#;
    let refused = setup.succeeds(&format!("curl -sS {sign} {body} {kms}/key/create?keyName=signer")).await;
    assert!(refused.contains("reads no fields from the body"), "{refused}");
    let first = setup.curl(&format!("{kms}/key/list?limit=1")).await;
    assert_eq!((&first["truncated"], &first["next_marker"]), (&json!(true), &json!("my-master-key")));
    let rest = setup.curl(&format!("'{kms}/key/list?limit=1&marker=my-master-key'")).await;
    assert_eq!((&rest["truncated"], &rest["keys"][0]["key_id"]), (&json!(false), &json!("other")));
}

#[tokio::test]
#[ignore = "tests/run --all: needs mc and Vault"]
async fn key_of_mc_works_under_the_other_apis() {
    let (api_key, kes) = (ApiKey::generate(), ports::free().unwrap());
    let identity = api_key.identity();
    let setup = Setup::start(three_nodes().configure(move |at, config| {
        if let Some(files) = config.tls.as_ref().filter(|_| at == 2) {
            let settings =
                format!("address = \"{kes}\"\nadmin_identity = \"{identity}\"\n{}", tls_settings(files));
            config.lines.push(format!("listener \"kes\" {{\n{settings}\n}}"));
        }
    }))
    .await;
    setup.fails("mc alias set rustfs http://localhost:9000 $ACCESS_KEY wrong-secret", "does not match").await;
    setup.succeeds("mc alias set rustfs http://localhost:9000 $ACCESS_KEY $SECRET_KEY").await;
    setup.succeeds("mc admin kms key create rustfs my-master-key").await;
    setup.fails("mc admin kms key create rustfs my-master-key", "already exists").await;
    let status = setup.succeeds("mc admin kms key status rustfs my-master-key").await;
    assert!(status.contains("Encryption ✔") && status.contains("Decryption ✔"), "{status}");
    assert!(setup.succeeds("mc admin kms key list rustfs").await.contains("my-master-key"));
    // Over TLS, mc does not sign the hash of every body.
    setup.succeeds("cp $CURL_CA_BUNDLE .mc/certs/CAs/").await;
    setup.succeeds(&format!("mc alias set tls https://{} $ACCESS_KEY $SECRET_KEY", setup.listeners[1])).await;
    assert!(setup.succeeds("mc admin kms key status tls other").await.contains("does not exist"));

    // Vault's command line decrypts a data key of the KES API.
    let (certificate, key) = api_key.certificate().unwrap();
    fs::write(setup.cluster.directory().join("kes.pem"), certificate + key.as_str()).unwrap();
    let generate = format!(
        "curl -sS --fail-with-body --cert kes.pem -X POST https://{kes}/v1/key/generate/my-master-key"
    );
    let data_key: Value = serde_json::from_str(&setup.succeeds(&generate).await).unwrap();
    let decrypt = format!(
        "{} write -field=plaintext transit/decrypt/my-master-key ciphertext={}",
        vault_program().display(),
        data_key["ciphertext"]
    );
    assert_eq!(data_key["plaintext"], setup.succeeds(&decrypt).await);

    assert_eq!(
        outcome(&setup.call(&setup.key, 0, "PUT", "key/disable?keyName=my-master-key").await),
        "200 OK"
    );
    let status = setup.succeeds("mc admin kms key status tls my-master-key").await;
    assert!(status.contains("disabled") && !status.contains('✔'), "{status}");
    setup.fails(&generate, "disabled").await;
    setup.fails(&decrypt, "disabled").await;
}

#[tokio::test]
async fn wrong_requests_get_the_errors_of_minio() {
    let logs = tempfile::tempdir().unwrap();
    let line = format!("audit_directory = {:?}", logs.path());
    let setup = Setup::start(one_node().configure(move |_, config| config.lines.push(line.clone()))).await;
    let Setup { cluster, key, .. } = &setup;
    write(cluster, "sys/audit/file", json!({ "type": "file", "options": { "file_path": "audit.log" } }))
        .await;
    let create = format!("{KMS}/key/create?keyName=a");
    let signed = setup.sign(key, 0, "POST", &create);
    let changed = |from: &str, to: &str| -> Vec<(String, String)> {
        signed.iter().map(|(name, value)| (name.clone(), value.replace(from, to))).collect()
    };
    let today = &signed.iter().find(|(name, _)| name == "x-amz-date").unwrap().1[..8];
    let long = "x".repeat(60_000);
    for (target, headers, body, expected) in [
        (&create, Vec::new(), long.as_str(), "403 AccessDenied"),
        (&create, changed(&key.key_id, "AAAAAAAAAAAAAAAAAAAA"), "", "403 InvalidAccessKeyId"),
        (&create, changed(&key.key_id, ".."), "", "403 InvalidAccessKeyId"),
        (&create, changed("//s3", "/eu/s3"), "", "403 SignatureDoesNotMatch"),
        (&format!("{create}b"), signed.clone(), "", "403 SignatureDoesNotMatch"),
        (&create, changed(today, "20200101"), "", "403 RequestTimeTooSkewed"),
        (&create, changed("host;", ""), "", "400 AccessDenied"),
        (&create, changed("AWS4-", ""), "", "403 SignatureVersionNotSupported"),
        (&create, changed("/s3/", "/kms/"), "", "400 AuthorizationHeaderMalformed"),
        (&create, signed.clone(), "{}", "400 XAmzContentSHA256Mismatch"),
        (&create, changed(EMPTY_HASH, "UNSIGNED-PAYLOAD"), "{}", "400 XAmzContentSHA256Mismatch"),
        (&create, changed(EMPTY_HASH, "UNSIGNED-PAYLOAD"), "", "403 SignatureDoesNotMatch"),
        (&create, signed.clone(), &long.repeat(2), "403 AccessDenied"),
        (&create, signed.clone(), "", "200 OK"),
        // The same signature again.
        (&create, signed.clone(), "", "409 kms:KeyAlreadyExists"),
    ] {
        assert_eq!(outcome(&setup.send(0, "POST", target, &headers, body).await), expected);
    }
    for (method, endpoint, expected) in [
        ("POST", "key/create?keyName=a%2Frotate", "400 InvalidArgument"),
        ("GET", "key/status?keyName=..", "400 InvalidArgument"),
        ("POST", "key/create", "400 InvalidArgument"),
        ("GET", "key/list?status=Disabled", "400 InvalidArgument"),
        ("GET", "key/status?keyName=b", "404 kms:KeyNotFound"),
        ("PUT", "key/enable?keyName=b", "404 kms:KeyNotFound"),
        ("GET", "key/disable?keyName=a", "405 MethodNotAllowed"),
        ("POST", "configure", "501 NotImplemented"),
    ] {
        assert_eq!(outcome(&setup.call(key, 0, method, endpoint).await), expected, "{endpoint}");
    }
    let entries = fs::read_to_string(logs.path().join("audit.log")).unwrap();
    assert!(entries.contains(&format!("access-key-{}", key.key_id)), "{entries}");
    assert!(
        entries.contains("the signature does not match") && entries.lines().all(|line| line.len() < 4_096)
    );
    let other = access_key(cluster, "default").await;
    assert_eq!(outcome(&setup.call(&other, 0, "PUT", "key/disable?keyName=a").await), "403 AccessDenied");

    cluster.at(0).call("DELETE", "sys/mounts/transit?force=true", None).await.unwrap().ok().unwrap();
    assert_eq!(outcome(&setup.call(key, 0, "GET", "status").await), "501 NotImplemented");
    write(cluster, "sys/seal", json!({})).await;
    assert_eq!(outcome(&setup.call(key, 0, "GET", "status").await), "503 XMinioServerNotInitialized");
    let entries = fs::read_to_string(logs.path().join("audit.log")).unwrap();
    assert!(entries.contains("sys/access-keys") && !entries.contains(&other.secret_key));
}

#[tokio::test]
async fn access_key_works_on_every_node_until_it_is_revoked() {
    let setup = Setup::start(three_nodes()).await;
    let creations = (0..32).map(|n| setup.call(&setup.key, n % 3, "POST", "key/create?keyName=a"));
    let mut outcomes: Vec<String> = join_all(creations).await.iter().map(outcome).collect();
    outcomes.sort();
    assert!(
        outcomes[0] == "200 OK" && outcomes[1..].iter().all(|other| other.starts_with("409")),
        "{outcomes:?}"
    );
    let cli = setup.cluster.cli(1);
    let listed = cli.run(&["access-key", "list"]).await.unwrap().stdout;
    assert!(listed.contains(&setup.key.key_id) && listed.contains("key-admin"), "{listed}");
    let listed = cli.run(&["access-key", "list", "-format=json"]).await.unwrap().stdout;
    assert!(listed.contains(&setup.key.key_id) && !listed.contains(&setup.key.secret_key));

    assert_eq!(cli.run(&["access-key", "revoke", &setup.key.key_id]).await.unwrap().code, 0);
    for at in 0..3 {
        for (method, endpoint) in [("GET", "status"), ("PUT", "key/disable?keyName=a")] {
            assert_eq!(
                outcome(&setup.call(&setup.key, at, method, endpoint).await),
                "403 InvalidAccessKeyId"
            );
        }
    }
    let again = cli.run(&["access-key", "revoke", &setup.key.key_id]).await.unwrap();
    assert!(again.code == 2 && again.stderr.contains("no access key has this id"), "{again:?}");
}

#[tokio::test]
async fn access_key_gets_no_more_rights_than_a_child_token() {
    let setup = Setup::start(one_node()).await;
    let cluster = &setup.cluster;
    for (name, policy) in [
        ("creator", r#"path "sys/access-keys" { capabilities = ["update", "sudo"] }"#),
        ("sudo", r#"path "auth/token/create" { capabilities = ["update", "sudo"] }"#),
    ] {
        write(cluster, &format!("sys/policies/acl/{name}"), json!({ "policy": policy })).await;
    }
    let create = async |token_path: &str, token: Value, fields: Value| {
        let token = write(cluster, token_path, token).await["auth"]["client_token"].take();
        let client = cluster.at(0).client().with_token(token.as_str().unwrap());
        client.call("POST", "sys/access-keys", Some(&fields)).await.unwrap()
    };
    let admin = json!({ "policies": "key-admin" });
    for (token, fields, refusal) in [
        (json!({ "policies": "creator,key-admin" }), admin.clone(), ""),
        (json!({ "policies": "creator,sudo" }), admin.clone(), ""),
        (json!({ "policies": "key-admin" }), admin.clone(), "permission denied"),
        (json!({ "policies": "creator" }), admin.clone(), "subset"),
        (json!({ "policies": "creator,key-admin", "num_uses": 5 }), admin.clone(), "use limit"),
        (json!({ "policies": "creator,key-admin", "type": "batch" }), admin.clone(), "batch"),
        (json!({ "policies": "creator,sudo" }), json!({ "policies": "a, Root" }), "root"),
        (json!({ "policies": "root" }), json!({}), "at least one policy"),
        (json!({ "policies": "root" }), json!({ "policies": "a", "ttl": "1h" }), "ttl is not supported"),
        (
            json!({ "policies": "root" }),
            json!({ "policies": "a", "bound_cidrs": "10.0.0.0/8" }),
            "only the fields",
        ),
    ] {
        let response = create("auth/token/create", token.clone(), fields).await;
        assert_eq!(response.status == 200, refusal.is_empty(), "{token}: {}", response.errors());
        assert!(response.errors().contains(refusal), "{token}: {}", response.errors());
    }
    // The key keeps the client addresses of its creator.
    write(cluster, "auth/token/roles/bound", json!({ "token_bound_cidrs": "127.0.0.1/32" })).await;
    let created =
        create("auth/token/create/bound", json!({ "policies": "creator,key-admin" }), admin).await.data();
    let field = |name: &str| created[name].as_str().unwrap().to_owned();
    let key = AwsCredential { key_id: field("access_key"), secret_key: field("secret_key"), token: None };
    let target = format!("{KMS}/status");
    let headers = setup.sign(&key, 0, "GET", &target);
    let headers: Vec<(&str, &str)> = headers.iter().map(|(name, value)| (&**name, &**value)).collect();
    for (source, status) in [([127, 0, 0, 1], 200), ([127, 0, 0, 2], 403)] {
        let client = setup.client(0).with_source_address(source.into());
        assert_eq!(client.send("GET", &target, Bytes::new(), &headers).await.unwrap().status, status);
    }
}

#[tokio::test]
async fn access_key_keeps_the_entity_of_its_creator() {
    let setup = Setup::start(one_node()).await;
    let cluster = &setup.cluster;
    let rules = r#"path "sys/access-keys" { capabilities = ["update"] }
                   path "transit/keys/s*" { capabilities = ["update"] }"#;
    write(cluster, "sys/policies/acl/maker", json!({ "policy": rules })).await;
    let rules = r#"path "transit/keys/s1" { capabilities = ["deny"] }"#;
    let rules = format!(r#"{rules} path "transit/keys/other" {{ capabilities = ["update"] }}"#);
    write(cluster, "sys/policies/acl/not-s1", json!({ "policy": rules })).await;
    write(cluster, "sys/auth/userpass", json!({ "type": "userpass" })).await;
    write(cluster, "auth/userpass/users/ana", json!({ "password": "p", "token_policies": "maker" })).await;
    let anyone = cluster.at(0).client();
    let login = anyone
        .call("POST", "auth/userpass/login/ana", Some(&json!({ "password": "p" })))
        .await
        .unwrap()
        .json();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let (ana, entity) =
        (anyone.with_token(text(&login["auth"]["client_token"])), text(&login["auth"]["entity_id"]));
    let made =
        ana.call("POST", "sys/access-keys", Some(&json!({ "policies": "maker" }))).await.unwrap().data();
    let key = AwsCredential {
        key_id: text(&made["access_key"]),
        secret_key: text(&made["secret_key"]),
        token: None,
    };
    for (change, name, status) in [
        (json!({ "policies": "not-s1" }), "s1", 403),
        (json!({}), "s2", 200),
        (json!({}), "other", 403),
        (json!({ "disabled": true }), "s3", 403),
    ] {
        write(cluster, &format!("identity/entity/id/{entity}"), change).await;
        assert_eq!(
            setup.call(&key, 0, "POST", &format!("key/create?keyName={name}")).await.status,
            status,
            "{name}"
        );
    }
}
