use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, CustomExtension,
    DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, RevokedCertParams,
};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::{Value, json};

use crate::{
    core::test_replica::{TestNode, cluster, leader, logical, request},
    logical::{ApiError, Operation},
    secret::SecretString,
};

fn client_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(vec![format!("{name}.example")]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params
}

fn new_ca(name: &str) -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

fn signed(name: &str, by: &CertifiedIssuer<'static, KeyPair>) -> Vec<u8> {
    client_params(name).signed_by(&KeyPair::generate().unwrap(), by).unwrap().der().to_vec()
}

async fn role(node: &TestNode, name: &str, body: Value) -> Result<(), ApiError> {
    node.write(&format!("auth/cert/certs/{name}"), &body.to_string()).await.map(drop)
}

async fn login(node: &TestNode, der: Option<&[u8]>, body: Value) -> Result<Value, ApiError> {
    let mut sent = request(Operation::Update, "auth/cert/login", &body.to_string());
    sent.token = None;
    sent.client_certificates = der.map(<[u8]>::to_vec);
    let auth = logical(node.core.handle(sent).await.result?).auth.expect("a token");
    Ok(serde_json::to_value(auth).unwrap())
}

fn no_chain<T>() -> Result<T, ApiError> {
    Err(ApiError::invalid("failed to match all constraints for this login certificate"))
}

#[tokio::test]
async fn client_logs_in_with_a_known_certificate_or_ca() {
    let (leader, standby) = cluster();
    leader.write("sys/auth/cert", r#"{"type":"cert"}"#).await.unwrap();
    let key = KeyPair::generate().unwrap();
    let own = client_params("own").self_signed(&key).unwrap();
    let ca = new_ca("ca");
    role(&leader, "Own", json!({ "certificate": own.pem(), "token_policies": "a" })).await.unwrap();
    role(
        &leader,
        "ca",
        json!({ "certificate": ca.pem(), "token_policies": "b", "allowed_common_names": "web-*" }),
    )
    .await
    .unwrap();
    for node in [&leader, &standby] {
        let auth = login(node, Some(own.der()), json!({})).await.unwrap();
        assert_eq!(
            (&auth["policies"], &auth["metadata"]["cert_name"]),
            (&json!(["a", "default"]), &json!("own"))
        );
        let auth = login(node, Some(&signed("web-1", &ca)), json!({ "name": "ca" })).await.unwrap();
        assert_eq!(auth["metadata"]["common_name"], "web-1");
    }
    assert_eq!(login(&leader, Some(&signed("db-1", &ca)), json!({})).await, no_chain());
    assert_eq!(login(&leader, Some(&signed("web-1", &new_ca("ca"))), json!({})).await, no_chain());
    let none = Err(ApiError::invalid("invalid certificate or no client certificate supplied"));
    assert_eq!(login(&leader, None, json!({})).await, none);
    assert_eq!(login(&leader, Some(b"no certificate"), json!({})).await, none);
    let bad = role(&leader, "bad", json!({ "certificate": "x" })).await;
    assert_eq!(bad, Err(ApiError::invalid("failed to parse certificate")));
}

#[tokio::test]
async fn forged_or_different_certificate_is_refused() {
    let node = leader();
    node.write("sys/auth/cert", r#"{"type":"cert"}"#).await.unwrap();
    let ca = new_ca("ca");
    let mut params = client_params("own");
    params.serial_number = Some(7.into());
    let own = params.clone().self_signed(&KeyPair::generate().unwrap()).unwrap();
    role(&node, "own", json!({ "certificate": own.pem() })).await.unwrap();
    role(&node, "ca", json!({ "certificate": ca.pem() })).await.unwrap();
    // The same names and number, under another key.
    let forged = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
    assert_eq!(login(&node, Some(forged.der()), json!({})).await, no_chain());

    let (first, second) = (signed("a", &ca), signed("a", &ca));
    let auth = login(&node, Some(&first), json!({})).await.unwrap();
    let renew = async |der: Option<&[u8]>| {
        let mut sent = request(Operation::Update, "auth/token/renew-self", "{}");
        sent.token = Some(SecretString::new(auth["client_token"].as_str().unwrap().to_owned()));
        sent.client_certificates = der.map(<[u8]>::to_vec);
        node.core.handle(sent).await.result
    };
    assert!(renew(Some(&first)).await.is_ok());
    let other = "client identity during renewal not matching client identity used during login";
    assert_eq!(renew(Some(&second)).await.err(), Some(ApiError::invalid(other)));
    assert!(renew(None).await.is_err());
    node.write("auth/cert/config", r#"{"disable_binding":true}"#).await.unwrap();
    assert!(renew(None).await.is_ok());
}

/// An intermediate CA.
fn intermediate(
    name: &str,
    by: &CertifiedIssuer<'static, KeyPair>,
    change: impl Fn(&mut CertificateParams),
) -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    change(&mut params);
    CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), by).unwrap()
}

/// A CRL with one certificate.
fn crl(serial: u64, by: &CertifiedIssuer<'static, KeyPair>) -> String {
    let (from, to) = (rcgen::date_time_ymd(2026, 1, 1), rcgen::date_time_ymd(2100, 1, 1));
    let revoked = RevokedCertParams {
        serial_number: serial.into(),
        revocation_time: from,
        reason_code: None,
        invalidity_date: None,
    };
    let list = CertificateRevocationListParams {
        this_update: from,
        next_update: to,
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    list.signed_by(by).unwrap().pem().unwrap()
}

#[tokio::test]
async fn client_can_send_intermediate_certificates() {
    let (leader, standby) = cluster();
    leader.write("sys/auth/cert", r#"{"type":"cert"}"#).await.unwrap();
    let root = new_ca("root");
    let upper = intermediate("upper", &root, |params| params.serial_number = Some(8.into()));
    let lower = intermediate("lower", &upper, |_| {});
    let leaf = signed("web", &lower);
    role(&leader, "web", json!({ "certificate": root.pem() })).await.unwrap();
    let chain = [&*leaf, lower.der(), upper.der()].concat();
    let auth = login(&standby, Some(&chain), json!({})).await.unwrap();
    assert_eq!(auth["metadata"]["common_name"], "web");
    // In any order, and with others.
    let mixed = [&*leaf, upper.der(), new_ca("other").der(), lower.der()].concat();
    assert!(login(&leader, Some(&mixed), json!({ "name": "web" })).await.is_ok());
    for incomplete in [&[&*leaf, lower.der()].concat(), &leaf, &[&*leaf, upper.der()].concat()] {
        assert_eq!(login(&leader, Some(incomplete), json!({})).await, no_chain());
    }
    let both = format!("{}{}", root.pem(), lower.pem());
    role(&leader, "both", json!({ "certificate": both })).await.unwrap();
    assert_eq!(login(&leader, Some(&leaf), json!({})).await.unwrap()["metadata"]["cert_name"], "both");
    leader.call(Operation::Delete, "auth/cert/certs/both", "{}").await.unwrap();

    // The chain is verified again at the renewal.
    let renew = async |chain: &[u8]| {
        let mut sent = request(Operation::Update, "auth/token/renew-self", "{}");
        sent.token = Some(SecretString::new(auth["client_token"].as_str().unwrap().to_owned()));
        sent.client_certificates = Some(chain.to_vec());
        leader.core.handle(sent).await.result.map(drop)
    };
    assert_eq!(renew(&chain).await, Ok(()));
    assert_eq!(renew(&leaf).await, no_chain());
    let list = json!({ "crl": crl(8, &root) }).to_string();
    leader.write("auth/cert/crls/root", &list).await.unwrap();
    assert_eq!(login(&leader, Some(&chain), json!({})).await, no_chain(), "an intermediate was revoked");
    assert_eq!(renew(&chain).await, no_chain());
}

#[tokio::test]
async fn all_certificates_of_the_chain_must_be_valid() {
    let node = leader();
    node.write("sys/auth/cert", r#"{"type":"cert"}"#).await.unwrap();
    let at = |year| rcgen::date_time_ymd(year, 1, 1);
    let until = |year| move |params: &mut CertificateParams| params.not_after = at(year);
    let root = |change: &dyn Fn(&mut CertificateParams)| {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name.push(DnType::CommonName, "root");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    };
    let shorter = |params: &mut CertificateParams| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let signs_nothing = |params: &mut CertificateParams| {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    };
    node.replica.shared.advance(Duration::from_secs(40 * 365 * 86_400));
    let error =
        |text: &str| Err(ApiError::invalid(format!("failed to verify client's certificate: x509: {text}")));
    let expired = || error("certificate has expired or is not yet valid");
    let good = root(&|_| {});
    for (root, middle, expected) in [
        (&good, intermediate("middle", &good, until(2000)), expired()),
        (&good, intermediate("middle", &good, signs_nothing), no_chain()),
        (&good, intermediate("middle", &good, |params| params.is_ca = IsCa::ExplicitNoCa), no_chain()),
    ] {
        role(&node, "web", json!({ "certificate": root.pem() })).await.unwrap();
        let chain = [&*signed("web", &middle), middle.der()].concat();
        assert_eq!(login(&node, Some(&chain), json!({})).await, expected);
    }
    for (root, expected) in [
        (root(&until(2000)), expired()),
        (root(&shorter), error("too many intermediates for path length constraint")),
        (root(&signs_nothing), no_chain()),
    ] {
        let middle = intermediate("middle", &root, |_| {});
        role(&node, "web", json!({ "certificate": root.pem() })).await.unwrap();
        let chain = [&*signed("web", &middle), middle.der()].concat();
        assert_eq!(login(&node, Some(&chain), json!({})).await, expected);
    }
}

#[tokio::test]
async fn x509_v1_and_revoked_certificates() {
    let node = leader();
    node.write("sys/auth/cert", r#"{"type":"cert"}"#).await.unwrap();
    // X.509 version 1 has no extensions. Some internal CAs still issue it. These certificates are
    // from the end of 2026.
    node.replica.shared.advance(Duration::from_secs(100_000_000));
    for pem in [
        include_str!("../../../tls/testdata/v1.rsa.crt.pem"),
        include_str!("../../../tls/testdata/v1.p256.crt.pem"),
        include_str!("../../../tls/testdata/v1.ed25519.crt.pem"),
    ] {
        role(&node, "old", json!({ "certificate": pem })).await.unwrap();
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let auth = login(&node, Some(der.as_ref()), json!({ "name": "old" })).await.unwrap();
        assert_eq!(auth["metadata"]["cert_name"], "old");
    }
    let signed = include_str!("../../../tls/testdata/v1.signed.crt.pem");
    let signed = CertificateDer::from_pem_slice(signed.as_bytes()).unwrap();
    for (authority, signs) in [
        (include_str!("../../../tls/testdata/p384.crt.pem"), true),
        (include_str!("../../../tls/testdata/p256.crt.pem"), false),
    ] {
        role(&node, "old", json!({ "certificate": authority })).await.unwrap();
        let auth = login(&node, Some(signed.as_ref()), json!({ "name": "old" })).await;
        assert_eq!(auth.is_ok(), signs, "{auth:?}");
    }

    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let of = |serial: u64| {
        let mut params = client_params("web");
        params.serial_number = Some(serial.into());
        // An ASN.1 string: its tag, its length, its text.
        let team = CustomExtension::from_oid_content(&[1, 2, 3, 4], b"\x0c\x04core".to_vec());
        params.custom_extensions.push(team);
        params.signed_by(&KeyPair::generate().unwrap(), &ca).unwrap().der().to_vec()
    };
    let (good, bad) = (of(7), of(8));
    let wanted = json!({ "certificate": ca.pem(), "allowed_metadata_extensions": "1.2.3.4,1.2.3.5" });
    role(&node, "ca", wanted).await.unwrap();
    for der in [&good, &bad] {
        let auth = login(&node, Some(der), json!({})).await.unwrap();
        assert_eq!(auth["metadata"]["1-2-3-4"], "core");
    }
    let list = json!({ "crl": crl(8, &ca) });
    node.write("auth/cert/crls/ca", &list.to_string()).await.unwrap();
    assert!(login(&node, Some(&good), json!({})).await.is_ok());
    assert_eq!(login(&node, Some(&bad), json!({})).await, no_chain());
    assert_eq!(node.data("auth/cert/crls/ca").await, json!({ "cdp": null, "serials": { "8": {} } }));
    let fetched = node.write("auth/cert/crls/ca", r#"{"url":"http://ca.example/crl.pem"}"#).await;
    assert!(fetched.unwrap_err().to_string().contains("not supported"));
}
