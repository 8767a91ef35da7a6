//! The parsers under hostile input, and the bytes that must survive signing.

use keystead_fuzz::Bounds;
use keystead_keys::{KeyType, StoredVersion};
use x509_cert::der::oid::db::rfc4519;

use super::{der::Tag, *};

const BOUNDS: Bounds = Bounds { base_bytes: 256 << 10, bytes_per_byte: 256 };
const ED25519: SignatureAlgorithm = SignatureAlgorithm::Ed25519;

fn signer() -> Signer {
    Signer::with_hsm(StoredVersion::generate(KeyType::Ed25519, 0, 0).unwrap(), None).unwrap()
}

/// The subject has rare types of strings, in a set that is not sorted.
fn template() -> Template {
    let part = |oid, tag, text: &[u8]| der::sequence([der::encode(&oid), der::tlv(tag, text)]);
    let set = [part(rfc4519::O, Tag::TeletexString, b"B\xfccher"), part(rfc4519::CN, Tag::BmpString, b"\0a")];
    let subject = der::sequence([der::tlv(Tag::Set, &set.concat())]);
    let names = AltNames {
        dns: vec!["a.org".into()],
        emails: vec!["u@a.org".into()],
        ips: vec![[10, 0, 0, 1].into()],
        uris: vec!["spiffe://a.org/b".into()],
        others: vec![("1.2.3".into(), "x".into())],
        has_unknown: false,
    };
    let subtrees =
        Subtrees { dns: names.dns.clone(), ips: vec!["10.0.0.0/8".parse().unwrap()], ..Subtrees::default() };
    let extensions = [
        names.to_extension(&subject),
        Some(extension::basic_constraints(true, Some(1))),
        extension::key_usage(extension::Usages::full()),
        Subtrees::extension(&subtrees, &Subtrees::default()),
    ];
    Template { subject, extensions: extensions.into_iter().flatten().collect(), ..Template::default() }
}

fn request(template: &Template) -> Vec<u8> {
    Csr::create(&template.subject, &template.extensions, ED25519, &signer()).unwrap()
}

fn root(signer: &Signer) -> Vec<u8> {
    template().sign(&PublicKey::of(signer.stored()).unwrap(), None, ED25519, signer).unwrap().der
}

#[test]
fn names_keep_their_exact_bytes() {
    let (signer, csr) = (signer(), Csr::parse(&request(&template())).unwrap());
    let root = Certificate::parse(&root(&signer)).unwrap();
    let copy = Template { subject: csr.subject.der, ..Template::default() };
    let leaf =
        Certificate::parse(&copy.sign(&csr.public_key, Some(&root), ED25519, &signer).unwrap().der).unwrap();
    assert_eq!([&leaf.issuer, &leaf.subject.der], [&template().subject; 2]);
    assert_eq!(leaf.subject.common_name, "a");
    assert!(leaf.is_signed_by(&root) && !leaf.is_self_signed());
}

#[test]
fn wrong_requests_are_refused_with_their_reason() {
    let (mut forged, mut twice, mut padded) = (request(&template()), template(), template());
    *forged.last_mut().unwrap() ^= 1;
    twice.extensions.push(extension::basic_constraints(false, None));
    padded.extensions[1].oid.insert(2, 0x80);
    for (der, reason) in [
        (forged, "signature invalid"),
        (request(&twice), "extension twice"),
        (request(&padded), "malformed"),
        ([request(&template()), vec![0]].concat(), "trailing data"),
        (vec![0x30; MAX_BYTES + 1], "more than 65536 bytes"),
        ((0..10_000).fold(Vec::new(), |inner, _| der::sequence([inner])), "malformed"),
    ] {
        let error = Csr::parse(&der).err().unwrap().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn fuzz_certificate_requests() {
    let sample = request(&template());
    keystead_fuzz::check!(vec![sample], BOUNDS, |bytes: &[u8]| {
        if let Ok(csr) = Csr::parse(bytes) {
            assert_eq!(csr.names.dns, ["a.org"], "the signature covers the names");
        }
    });
}

#[test]
fn fuzz_imported_certificates() {
    keystead_fuzz::check!(vec![root(&signer())], BOUNDS, |bytes: &[u8]| {
        if let Ok(read) = Certificate::parse(bytes) {
            assert!(read.check_constraints(&read.names).is_ok() || !read.is_self_signed());
        }
    });
}
