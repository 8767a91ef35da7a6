//! `migrate vault` for the engines pki, ssh and totp.

use serde_json::json;

use super::{Vault, assert_to_do, migrate, read, reason, write};
use crate::common::{guide, one_node};

const GUIDE: &str = include_str!("../../../../docs/certificates.md");
const TOTP_URL: &str = "otpauth://totp/Acme:ann?secret=JBSWY3DPEHPK3PXPJBSWY3DPEHPK3PXP&issuer=Acme";

/// Adds roles and settings that differ from their defaults, and returns their paths.
async fn fill(vault: &Vault) -> Vec<&'static str> {
    for kind in ["ssh", "totp"] {
        vault.write(&format!("sys/mounts/{kind}"), json!({ "type": kind })).await;
    }
    vault.write("ssh/config/ca", json!({ "key_type": "ed25519" })).await;
    vault.write("totp/keys/ann", json!({ "url": TOTP_URL })).await;
    vault
        .write("pki/config/crl", json!({ "expiry": "48h", "auto_rebuild": true, "enable_delta": true }))
        .await;
    let documents = [
        ("pki/roles/plain", json!({})),
        (
            "pki/roles/any",
            json!({ "key_type": "any", "key_usage": [], "no_store": true, "cn_validations": "disabled" }),
        ),
        (
            "pki/roles/web",
            json!({
                "issuer_ref": "issuing-1", "allowed_domains": "*.a.test", "allow_glob_domains": true, "ou": "a,b",
                "key_type": "ed25519", "allowed_uri_sans": "spiffe://a/*", "allowed_other_sans": "1.2.3;utf8:*",
                "policy_identifiers": "1.2.3.4", "ext_key_usage": "TimeStamping", "ttl": "1h", "generate_lease": true,
            }),
        ),
        (
            "pki/config/acme",
            json!({ "enabled": true, "allowed_roles": "server", "default_directory_policy": "role:server" }),
        ),
        (
            "pki/config/auto-tidy",
            json!({ "safety_buffer": "100h", "tidy_acme": true, "pause_duration": "5ms" }),
        ),
        (
            "ssh/roles/otp",
            json!({ "key_type": "otp", "default_user": "a", "cidr_list": "10.0.0.0/8", "port": 2222 }),
        ),
        (
            "ssh/roles/ca",
            json!({
                "key_type": "ca", "allow_user_certificates": true, "allowed_users": "a,b", "max_ttl": "1h",
                "default_extensions": { "permit-pty": "" }, "allowed_user_key_lengths": { "rsa": [3072, 4096] },
            }),
        ),
        ("ssh/config/zeroaddress", json!({ "roles": "otp" })),
    ];
    for (path, fields) in &documents {
        vault.write(path, fields.clone()).await;
    }
    documents.map(|(path, _)| path).into()
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn clients_of_the_old_root_trust_the_new_cluster() {
    let (vault, cluster) = (Vault::start().await, one_node().ready().await.unwrap());
    let (target, address) = (cluster.at(0).client(), &vault.address);
    let at_vault = format!("VAULT_ADDR={address} VAULT_TOKEN=root");
    let init = format!(
        "export {at_vault}; keystead pki init -domain=a.test
        keystead read -field=certificate pki-root/cert/ca >root.pem"
    );
    guide::run(&cluster, &init).await;
    let paths = fill(&vault).await;
    let run = async || migrate(&vault, &cluster, "root", &["-path=pki/", "-path=ssh/", "-path=totp/"]).await;

    let (_, dry) = migrate(&vault, &cluster, "root", &["-dry-run"]).await;
    assert!(reason(&dry, "pki/roles/web").contains("would be copied"), "{dry:#}");
    let first = run().await;
    assert_to_do(
        &first,
        &["pki/issuer/issuing-1", "ssh/config/ca", "totp/keys/ann"].map(|path| (path, "cannot be read")),
    );
    assert!(reason(&first.1, "pki/config/crl").contains("no delta CRLs"));
    assert_eq!(read(&target, "pki/config/crl").await["expiry"], "48h");
    for path in paths {
        let copy = read(&target, path).await;
        for (name, value) in read(&vault.client, path).await.as_object().unwrap() {
            let is_unset = value.is_null() || (name == "signature_bits" && *value == 0);
            assert!(copy[name] == *value || is_unset, "{path}: {name} is {}, not {value}", copy[name]);
        }
    }

    let section = GUIDE.split_once("## Move a CA from Vault").unwrap().1;
    let steps = guide::steps(&section.replace("$OLD_ADDR", address).replace("$OLD_TOKEN", "root"));
    guide::check(&steps, |script| guide::shell(&cluster, script)).await;
    write(&target, "ssh/config/ca", json!({ "key_type": "ed25519" })).await;
    write(&target, "totp/keys/ann", json!({ "url": TOTP_URL })).await;
    assert_to_do(&run().await, &[("pki/roles/web", "no issuer issuing-1")]);
    let issue = "keystead patch pki/issuer/default issuer_name=issuing-1
        keystead write -field=certificate pki/issue/web common_name=www.a.test format=pem_bundle >www.pem
        openssl verify -x509_strict -CAfile root.pem -untrusted www.pem www.pem";
    guide::run(&cluster, issue).await;
    assert_to_do(&run().await, &[]);

    let follows = json!({ "default": "issuing-1", "default_follows_latest_issuer": true });
    vault.write("pki/config/issuers", follows).await;
    let issuer = json!({ "issuer_name": "issuing-1", "leaf_not_after_behavior": "truncate" });
    vault.write("pki/issuer/default", issuer).await;
    guide::run(&cluster, &format!("keystead delete ssh/roles/otp\n{at_vault} keystead delete ssh/roles/otp"))
        .await;
    let changed = run().await;
    assert_to_do(&changed, &[("pki/config/issuers", "default_follows_latest_issuer")]);
    assert!(changed.1.to_string().contains("are not copied: leaf_not_after_behavior"), "{:#}", changed.1);
    migrate(&vault, &cluster, "root", &["-path=pki/config/issuers", "-force"]).await;
    assert_eq!(read(&target, "pki/config/issuers").await["default_follows_latest_issuer"], true);

    // A later setting stays. An imported CA must not forget its revocations.
    write(&target, "pki/config/acme", json!({ "enabled": false })).await;
    let root =
        json!({ "common_name": "Kept", "issuer_name": "kept", "key_type": "ec", "format": "pem_bundle" });
    let bundle = vault.write("pki/root/generate/exported", root).await["certificate"].take();
    write(&target, "pki/issuers/import/bundle", json!({ "pem_bundle": bundle })).await;
    let issued =
        vault.write("pki/issuer/kept/issue/server", json!({ "common_name": "b.a.test", "ttl": "1h" })).await;
    let revocation = json!({ "certificate": issued["certificate"] });
    vault.write("pki/revoke", revocation.clone()).await;
    let setting = ("pki/config/acme", "another value of enabled");
    assert_to_do(&run().await, &[setting, ("pki/certs/revoked", "lacks 1 revocations")]);
    write(&target, "pki/revoke", revocation).await;
    assert_to_do(&run().await, &[setting]);
}
