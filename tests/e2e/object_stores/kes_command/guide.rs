//! Runs the published MinIO guide for server-side encryption to its end, with this binary as `vault`
//! and as `kes`, and with the real MinIO. Then moves MinIO from that KES server to a cluster.
//!
//! Two slips of the guide are corrected: its certificate names `127.0.0.1` and not `localhost`, and
//! the variable is `MINIO_KMS_KES_CAPATH`. Ports are replaced by free ones.

use std::path::Path;

use keystead_chaos::{Process, ports, wait};

use super::{Fixture, PATIENCE, wait_for_port};
use crate::{
    clients::minio_guide::{CERTIFICATE, Terminal, set_up_vault},
    common::{BINARY, is_installed, time_limit},
};

const KES_CONFIGURATION: &str = r#"
# The TCP address (ip:port) for the KES server to listen on.
address: 0.0.0.0:7373

tls:
  key:  kes-tls.key
  cert: kes-tls.crt

policy:
  minio:
    paths:
    - /v1/key/create/minio-*
    - /v1/key/generate/minio-*
    - /v1/key/decrypt/minio-*
    identities:
    - IDENTITY

cache:
  expiry:
    any:    5m0s
    unused: 20s

keys:
  vault:
    endpoint: https://127.0.0.1:8200  # The Vault endpoint - i.e. https://127.0.0.1:8200
    prefix:   minio                   # The domain resp. prefix at Vault's K/V backend

    approle:
      id:     ROLE_ID    # Your AppRole Role ID
      secret: SECRET_ID    # Your AppRole Secret ID
      retry:  15s   # Duration until the server tries to re-authenticate after connection loss.

    tls:
      ca: vault-tls.crt  # Since we use self-signed certificates

    status:
      ping: 10s
"#;

const MINIO_ENVIRONMENT: &str = "
export MINIO_KMS_KES_ENDPOINT=https://127.0.0.1:7373
export MINIO_KMS_KES_KEY_FILE=minio.key
export MINIO_KMS_KES_CERT_FILE=minio.cert
export MINIO_KMS_KES_KEY_NAME=minio-key-1
export MINIO_KMS_KES_CAPATH=kes-tls.crt
export MINIO_KMS_AUTO_ENCRYPTION=on
export MINIO_ACCESS_KEY=minio
export MINIO_SECRET_KEY=minio123
";

/// Starts a server with the exported variables of the terminal.
fn start(terminal: &Terminal, name: &str, line: &str) -> Process {
    let mut command = terminal.command(Path::new("bash"));
    command.args(["-c", &format!(". ./.exported && exec {line}")]);
    Process::start(name, command, &terminal.at(&format!("{name}.log"))).unwrap()
}

/// Starts MinIO, and makes it the alias `myminio` of `mc`.
async fn start_minio(terminal: &Terminal) -> Process {
    let address = ports::free().unwrap();
    let minio =
        start(terminal, "minio", &format!("env MINIO_BROWSER=off minio server ~/export --address {address}"));
    let alias = format!("http://minio:minio123@{address}");
    let ready = || {
        minio.check_running().unwrap();
        let mut list = terminal.command(Path::new("mc"));
        let listed = list.env("MC_HOST_myminio", &alias).args(["ls", "myminio"]).output().unwrap();
        listed.status.success().then_some(()).ok_or_else(|| minio.log())
    };
    wait::until_now("MinIO to start", time_limit(PATIENCE), ready).await.unwrap();
    export(terminal, "MC_HOST_myminio", &alias);
    minio
}

/// Exports a variable. Unlike in a command, no port is replaced in its value.
fn export(terminal: &Terminal, name: &str, value: &str) {
    std::fs::write(terminal.at("value"), value).unwrap();
    terminal.run(&format!("export {name}=$(cat value)"));
}

#[tokio::test]
#[ignore = "tests/run --all: needs MinIO and mc"]
async fn minio_follows_the_guide_and_moves_to_a_cluster() {
    if !is_installed("openssl", "openssl") {
        return;
    }
    let (terminal, _vault, login) = set_up_vault().await;
    std::os::unix::fs::symlink(BINARY, terminal.at("bin/kes")).unwrap();
    terminal.run(&CERTIFICATE.replace("vault-tls", "kes-tls"));

    terminal.run("kes tool identity new MinIO --key=minio.key --cert=minio.cert --time=8760h");
    let identity = terminal.run("kes tool identity of minio.cert");
    let address = ports::free().unwrap();
    let configuration = KES_CONFIGURATION
        .replace(":7373\n", &format!(":{}\n", address.port()))
        .replace(":8200 ", &format!(":{} ", terminal.port))
        .replace("IDENTITY", &identity)
        .replace("ROLE_ID", &login["role_id"].to_string())
        .replace("SECRET_ID", &login["secret_id"].to_string());
    std::fs::write(terminal.at("kes-config.yaml"), configuration).unwrap();
    let kes =
        start(&terminal, "kes", "kes server --config=kes-config.yaml --mlock --root=disabled --auth=off");
    wait_for_port(&kes, address).await;
    export(&terminal, "KES_SERVER", &format!("https://{address}"));
    terminal.run("export KES_CLIENT_TLS_KEY_FILE=minio.key\nexport KES_CLIENT_TLS_CERT_FILE=minio.cert");
    terminal.run("kes key create minio-key-1 -k");
    assert!(terminal.run("kes key create my-key-1 -k 2>&1 || true").contains("not authorized"));

    terminal.run(MINIO_ENVIRONMENT);
    export(&terminal, "MINIO_KMS_KES_ENDPOINT", &format!("https://{address}"));
    let minio = start_minio(&terminal).await;
    terminal.run("echo confidential > test.file; mc mb myminio/crypt; mc cp test.file myminio/crypt/");
    terminal.run("mc cp --enc-s3 myminio/crypt test.file myminio/crypt/s3.file");
    assert!(terminal.run("mc stat myminio/crypt/test.file").contains("SSE-KMS"));
    assert_eq!(terminal.run("grep -rl confidential ~/export || true"), "");

    let target = Fixture::start().await;
    export(&terminal, "VAULT_ADDR", &target.cluster.at(0).url());
    export(&terminal, "VAULT_TOKEN", &target.cluster.keys().root_token);
    // The guide's policy for KES does not permit listing.
    assert!(
        terminal
            .run("kes migrate --from kes-config.yaml 2>&1 || true")
            .contains("Name the keys as arguments")
    );
    assert!(
        terminal.run("kes migrate --from kes-config.yaml minio-key-1").starts_with("minio-key-1: copied")
    );
    terminal.run("kes policy import kes-config.yaml");
    minio.kill();
    kes.kill();

    export(&terminal, "MINIO_KMS_KES_ENDPOINT", &format!("https://{}", target.listener));
    export(&terminal, "MINIO_KMS_KES_CAPATH", &target.cluster.pki().ca_file().display().to_string());
    terminal.run("vault write -f transit/keys/minio-key-1/rotate");
    let _minio = start_minio(&terminal).await;
    terminal.run("mc cp test.file myminio/crypt/new.file");
    for name in ["test.file", "s3.file", "new.file"] {
        assert_eq!(terminal.run(&format!("mc cat myminio/crypt/{name}")), "confidential\n");
    }
}
