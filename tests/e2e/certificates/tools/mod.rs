//! The `pki` commands, `docs/certificates.md`, and the programs that were written for Vault.

mod clients;
mod commands;

use keystead_chaos::ports;

use crate::common::{guide, is_installed, one_node};

const GUIDE: &str = include_str!("../../../../docs/certificates.md");

#[tokio::test]
async fn commands_print_what_the_guide_shows() {
    let programs = [("curl", "curl"), ("openssl", "openssl"), ("ssh-keygen", "openssh-client")];
    if !programs.iter().all(|(program, package)| is_installed(program, package)) {
        return;
    }
    let cluster = one_node().ready().await.unwrap();
    // A test of `migrate vault` runs the last section.
    let (page, _) = GUIDE.split_once("## Move a CA from Vault").unwrap();
    let steps = guide::steps(&page.replace("8443", &ports::free().unwrap().port().to_string()));
    guide::check(&steps, |script| guide::shell(&cluster, script)).await;

    // `pki init` accepts the rotated CAs, and the URLs in a certificate lead to its own CA.
    let script = r#"keystead pki init -domain=example.internal
        url() { openssl x509 -in deploy.pem -noout -text | sed -n "s|.*URI:\(.*$1\)$|\1|p"; }
        curl -sf --cacert $VAULT_CACERT $(url /crl/der) | openssl crl -inform DER >old.crl
        curl -sf --cacert $VAULT_CACERT $(url '[^l]/der') | openssl x509 -inform DER >old.pem
        openssl verify -x509_strict -crl_check -CRLfile old.crl -CAfile root.pem -untrusted old.pem deploy.pem
        keystead write -field=certificate pki/issue/server common_name=deploy.clients.example.internal \
            format=pem_bundle >server.pem
        keystead write auth/cert/certs/deploy certificate=@root-2.pem
        ! keystead login -no-store -method=cert -client-cert=server.pem -client-key=server.pem"#;
    assert!(guide::run(&cluster, script).await.contains("was set up already"));
}
