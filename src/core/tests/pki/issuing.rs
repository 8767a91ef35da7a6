//! The restrictions of roles and issuers, and where certificates are issued.

use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, KeyUsagePurpose, SanType};
use serde_json::{Value, json};
use x509_parser::{certificate::X509Certificate, pem::parse_x509_pem};

use crate::{
    core::{
        node::Node,
        test_replica::{Fault, TestNode, cluster, leader, logical},
        tests::token::{Client, auth, make, root},
    },
    logical::{
        ApiError,
        Operation::{Delete, Patch, Update},
    },
    state::open_response,
};

/// Mounts `pki` with the issuer `root`, which is valid for 100 hours, and the role `a`.
async fn start(node: &TestNode) -> Client<'_> {
    let admin = root(node);
    admin.write("sys/mounts/pki", json!({ "type": "pki" })).await.unwrap();
    let fields = json!({ "common_name": "A Root", "key_type": "ec", "issuer_name": "root", "ttl": "100h" });
    data(&admin, "root/generate/internal", fields).await;
    write_role(&admin, &json!({})).await;
    admin
}

/// Writes the role `a`, which allows each request of these tests except for `restrictions`.
async fn write_role(admin: &Client<'_>, restrictions: &Value) {
    let open = json!({
        "key_type": "ec", "ttl": "1h", "allowed_domains": "a.org,*-b.org", "allow_bare_domains": true,
        "allow_subdomains": true, "allow_glob_domains": true, "enforce_hostnames": false, "require_cn": false,
        "allowed_uri_sans": "*", "allowed_other_sans": "*", "allowed_serial_numbers": "*", "allowed_user_ids": "*",
    });
    data(admin, "roles/a", with(open, restrictions)).await;
}

fn with(mut fields: Value, more: &Value) -> Value {
    fields.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    fields
}

async fn data(client: &Client<'_>, path: &str, fields: Value) -> Value {
    let response = client.write(&format!("pki/{path}"), fields.clone()).await;
    logical(response.unwrap_or_else(|error| panic!("{path} {fields}: {error}"))).data.unwrap().into()
}

async fn assert_refused(client: &Client<'_>, path: &str, fields: Value, reason: &str) {
    let result = client.write(&format!("pki/{path}"), fields.clone()).await;
    assert!(
        matches!(&result, Err(error) if error.to_string().contains(reason)),
        "{path} {fields}: {result:?}"
    );
}

/// Returns the fields for `sign`, with the names of `fields` in the CSR.
fn in_csr(fields: &Value) -> Value {
    let mut params = CertificateParams::default();
    let (subject, names) = (&mut params.distinguished_name, &mut params.subject_alt_names);
    subject.remove(DnType::CommonName);
    for (field, value) in fields.as_object().unwrap() {
        let text = value.as_str().unwrap();
        match field.as_str() {
            "common_name" => subject.push(DnType::CommonName, text),
            "serial_number" => subject.push(DnType::from_oid(&[2, 5, 4, 5]), text),
            "user_ids" => subject.push(DnType::from_oid(&[0, 9, 2342, 19_200_300, 100, 1, 1]), text),
            "alt_names" if text.contains('@') => names.push(SanType::Rfc822Name(text.try_into().unwrap())),
            "alt_names" => names.push(SanType::DnsName(text.try_into().unwrap())),
            "ip_sans" => names.push(SanType::IpAddress(text.parse().unwrap())),
            "uri_sans" => names.push(SanType::URI(text.try_into().unwrap())),
            _ => names
                .push(SanType::OtherName((vec![1, 2, 3], text.strip_prefix("1.2.3;utf8:").unwrap().into()))),
        }
    }
    csr(&params)
}

fn csr(params: &CertificateParams) -> Value {
    json!({ "csr": params.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap() })
}

fn inspect<T>(data: &Value, look: impl FnOnce(&X509Certificate<'_>) -> T) -> T {
    look(&parse_x509_pem(data["certificate"].as_str().unwrap().as_bytes()).unwrap().1.parse_x509().unwrap())
}

fn hours(data: &Value) -> i64 {
    inspect(data, |read| {
        (read.validity.not_after.timestamp() - read.validity.not_before.timestamp() + 600) / 3_600
    })
}

#[tokio::test]
async fn every_restriction_of_names_holds_for_fields_and_csrs() {
    let node = leader();
    let admin = start(&node).await;
    let cases = json!([
        [{ "allowed_domains": "c.org" }, { "common_name": "a.org" }, "common name a.org not allowed"],
        [{ "allowed_domains": "b.org" }, { "alt_names": "x-b.org" }, "name x-b.org not allowed"],
        [{ "allowed_domains": "c.org" }, { "alt_names": "u@a.org" }, "address u@a.org not allowed"],
        [{ "allow_bare_domains": false }, { "alt_names": "A.org" }, "name A.org not allowed"],
        [{ "allow_subdomains": false }, { "alt_names": "x.a.org" }, "name x.a.org not allowed"],
        [{ "allow_subdomains": false }, { "alt_names": "*.a.org" }, "name *.a.org not allowed"],
        [{ "allow_glob_domains": false }, { "alt_names": "x-b.org" }, "name x-b.org not allowed"],
        [{ "allow_wildcard_certificates": false }, { "alt_names": "*.a.org" }, "name *.a.org not allowed"],
        [{ "allow_wildcard_certificates": false, "allow_any_name": true }, { "common_name": "x*.a.org" }, "not allowed"],
        [{ "allow_localhost": false }, { "alt_names": "localhost" }, "name localhost not allowed"],
        [{ "enforce_hostnames": true }, { "common_name": "x y.a.org" }, "name x y.a.org not allowed"],
        [{ "require_cn": true }, { "alt_names": "a.org" }, "common_name field is required"],
        [{ "cn_validations": "email" }, { "common_name": "a.org" }, "common name a.org not allowed"],
        [{ "cn_validations": "hostname" }, { "common_name": "u@a.org" }, "common name u@a.org not allowed"],
        [{ "cn_validations": "disabled", "allowed_domains": "" }, { "common_name": "a.org" }, "alternate name a.org"],
        [{ "allow_ip_sans": false }, { "ip_sans": "10.0.0.1" }, "IP Subject Alternative Names are not allowed"],
        [{ "allowed_uri_sans": "" }, { "uri_sans": "a:b" }, "URI Subject Alternative Names are not allowed"],
        [{ "allowed_uri_sans": "a:c*" }, { "uri_sans": "a:b" }, "not valid for this role"],
        [{ "allowed_other_sans": "" }, { "other_sans": "1.2.3;utf8:x" }, "OID 1.2.3 not allowed"],
        [{ "allowed_other_sans": "1.2.3;utf8:y*" }, { "other_sans": "1.2.3;utf8:x" }, "SAN x not allowed"],
        [{ "allowed_serial_numbers": "1*" }, { "serial_number": "21" }, "serial_number 21 not allowed"],
        [{ "allowed_user_ids": "ana" }, { "user_ids": "bob" }, "user_id bob is not allowed"],
        [{ "issuer_ref": "other" }, { "common_name": "a.org" }, "unable to find PKI issuer"],
    ]);
    for case in cases.as_array().unwrap() {
        for (path, fields) in [("issue/a", case[1].clone()), ("sign/a", in_csr(&case[1]))] {
            write_role(&admin, &json!({})).await;
            data(&admin, path, fields.clone()).await;
            write_role(&admin, &case[0]).await;
            let fields = with(fields, &json!({ "issuer_ref": "root" }));
            assert_refused(&admin, path, fields, case[2].as_str().unwrap()).await;
        }
    }
    write_role(&admin, &json!({})).await;
    assert_refused(&admin, "sign/a", in_csr(&json!({ "alt_names": "c.org\0.a.org" })), "not allowed").await;
}

#[tokio::test]
async fn role_decides_what_a_csr_contributes() {
    let node = leader();
    let admin = start(&node).await;
    let request = in_csr(&json!({ "common_name": "a.org", "alt_names": "x.a.org", "serial_number": "1" }));
    for (role, reason) in
        [(json!({ "key_type": "rsa" }), "keys of type rsa"), (json!({ "key_bits": 384 }), "384-bit key")]
    {
        write_role(&admin, &role).await;
        assert_refused(&admin, "sign/a", request.clone(), reason).await;
    }
    let role = json!({
        "use_csr_common_name": false, "use_csr_sans": false, "serial_number_source": "json", "ou": "x",
        "server_flag": false, "key_usage": "DigitalSignature",
    });
    write_role(&admin, &role).await;
    inspect(&data(&admin, "sign/a", request).await, |read| {
        assert_eq!(read.subject.to_string(), "OU=x");
        assert!(read.subject_alternative_name().unwrap().is_none());
        assert!(!read.extended_key_usage().unwrap().unwrap().value.server_auth);
        assert_eq!(read.key_usage().unwrap().unwrap().value.flags, 1);
    });
    write_role(&admin, &json!({ "key_usage": "KeyEncipherment" })).await;
    assert_refused(&admin, "issue/a", json!({ "common_name": "a.org" }), "none of these key usages").await;
}

#[tokio::test]
async fn csr_cannot_obtain_the_rights_of_a_ca() {
    let node = leader();
    let admin = start(&node).await;
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "a.org");
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    let can_sign = |data| {
        inspect(&data, |read| read.is_ca() || read.key_usage().unwrap().unwrap().value.key_cert_sign())
    };
    assert!(!can_sign(data(&admin, "sign-verbatim/a", csr(&params)).await));
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    assert!(!can_sign(data(&admin, "sign/a", csr(&params)).await));
    assert_refused(&admin, "sign-verbatim/a", csr(&params), "isCA=true").await;
    assert!(can_sign(data(&admin, "root/sign-intermediate", csr(&params)).await));
}

#[tokio::test]
async fn lifetime_stays_within_the_role_and_the_issuer() {
    let node = leader();
    let admin = start(&node).await;
    let request = |fields: Value| with(in_csr(&json!({ "common_name": "a.org" })), &fields);
    let behave = async |behavior: &str| {
        admin.call(Patch, "pki/issuer/root", json!({ "leaf_not_after_behavior": behavior })).await.unwrap();
    };
    let (long, beyond) = (request(json!({ "ttl": "200h" })), "beyond the expiration of the CA");
    assert_refused(&admin, "sign/a", long.clone(), beyond).await;
    assert_eq!(hours(&data(&admin, "root/sign-intermediate", long.clone()).await), 100);
    behave("always_enforce_err").await;
    assert_refused(&admin, "root/sign-intermediate", long.clone(), beyond).await;
    for (behavior, expected) in [("truncate", 100), ("permit", 200)] {
        behave(behavior).await;
        assert_eq!(hours(&data(&admin, "sign/a", long.clone()).await), expected);
    }
    let late = json!({ "not_after": "2999-01-01T00:00:00Z" });
    assert_refused(&admin, "sign/a", request(late.clone()), "max_ttl of 768h").await;
    write_role(&admin, &late).await;
    assert!(hours(&data(&admin, "sign/a", request(json!({}))).await) > 768);
    write_role(&admin, &json!({ "max_ttl": "2h" })).await;
    for path in ["issue/a", "sign/a", "sign-verbatim/a"] {
        assert_eq!(hours(&data(&admin, path, request(json!({}))).await), 1);
        assert_eq!(hours(&data(&admin, path, long.clone()).await), 2);
        assert_refused(&admin, path, request(late.clone()), "max_ttl of 2h").await;
        assert_refused(
            &admin,
            path,
            request(json!({ "not_after": "1960-01-01T00:00:00Z" })),
            "before notBefore",
        )
        .await;
    }
    behave("truncate").await;
    node.replica.shared.advance(Duration::from_secs(101 * 3_600));
    assert_refused(&admin, "sign/a", long, beyond).await;
}

#[tokio::test]
async fn identity_value_never_widens_a_template() {
    let node = leader();
    let admin = start(&node).await;
    let role = json!({
        "allowed_domains": "{{identity.entity.metadata.team}}.org", "allowed_domains_template": true,
        "allowed_uri_sans": "team:{{identity.entity.metadata.team}}", "allowed_uri_sans_template": true,
    });
    write_role(&admin, &role).await;
    for (path, fields) in [
        ("sys/policies/acl/pki", json!({ "policy": r#"path "pki/*" { capabilities = ["update"] }"# })),
        ("sys/auth/userpass", json!({ "type": "userpass" })),
        ("auth/userpass/users/ana", json!({ "password": "pw", "token_policies": "pki" })),
    ] {
        admin.write(path, fields).await.unwrap();
    }
    let login = auth(admin.write("auth/userpass/login/ana", json!({ "password": "pw" })).await);
    let ana = Client { node: &node, token: login["client_token"].as_str().unwrap().to_owned() };
    let entity = format!("identity/entity/id/{}", login["entity_id"].as_str().unwrap());
    for team in ["*", "b.org,b,b", "", "a"] {
        admin.write(&entity, json!({ "metadata": { "team": team } })).await.unwrap();
        assert_refused(&ana, "issue/a", json!({ "common_name": "b.org" }), "not allowed").await;
        assert_refused(&ana, "issue/a", json!({ "uri_sans": "team:b" }), "not valid").await;
    }
    let own = json!({ "common_name": "a.org", "uri_sans": "team:a" });
    data(&ana, "issue/a", own.clone()).await;
    assert_refused(&admin, "issue/a", own, "not allowed").await;
}

#[tokio::test]
async fn deny_holds_for_each_reference_to_an_issuer() {
    let node = leader();
    let admin = start(&node).await;
    let policy =
        r#"path "pki/*" { capabilities = ["update"] } path "pki/issuer/root/*" { capabilities = ["deny"] }"#;
    admin.write("sys/policies/acl/pki", json!({ "policy": policy })).await.unwrap();
    let client = make(&admin, json!({ "policies": "pki" })).await;
    let by_id = format!("issuer/{}", node.data("pki/issuer/root").await["issuer_id"].as_str().unwrap());
    let request = in_csr(&json!({ "common_name": "a.org" }));
    for path in ["issuer/root", "issuer/default", &by_id, "root"] {
        assert_refused(&client, &format!("{path}/sign-intermediate"), request.clone(), "permission denied")
            .await;
    }
    data(&client, "sign/a", request).await;
    for (path, expected) in [("pki/issuer/default/sign/a", "deny"), ("pki/issuer/other/sign/a", "update")] {
        let fields = json!({ "token": client.token, "path": path, "capability": "update" });
        let ask = async |endpoint: &str| {
            logical(admin.write(endpoint, fields.clone()).await.unwrap()).data.unwrap()
        };
        assert_eq!(ask("sys/capabilities").await["capabilities"], json!([expected]));
        assert_eq!(ask("sys/policies/explain").await["allowed"], expected != "deny");
    }
}

#[tokio::test]
async fn public_paths_refuse_writes() {
    let node = leader();
    let admin = start(&node).await;
    let stranger = Client { node: &node, token: "unknown".to_owned() };
    for path in ["issuer/root/json", "issuer/root/pem", "issuer/root/der", "ca", "cert/ca"] {
        let path = format!("pki/{path}");
        for operation in [Update, Patch, Delete] {
            assert_eq!(stranger.call(operation, &path, json!({})).await, Err(ApiError::InvalidToken));
            let result = admin.call(operation, &path, json!({})).await;
            assert!(matches!(result, Err(ApiError::UnsupportedOperation { .. })), "{path}: {result:?}");
        }
        stranger.read(&path).await.unwrap();
    }
}

#[tokio::test]
async fn log_entry_has_no_private_key() {
    let node = leader();
    let admin = start(&node).await;
    for path in [
        "issue/a",
        "issuer/root/issue/a",
        "root/generate/exported",
        "intermediate/generate/exported",
        "keys/generate/exported",
    ] {
        let fields = json!({ "common_name": "a.org", "key_type": "ec" });
        let response = node.core.handle(admin.request(Update, &format!("pki/{path}"), &fields)).await;
        assert!(logical(response.result.unwrap()).data.unwrap().contains_key("private_key"), "{path}");
        let entry = node.replica.proposals.lock().pop().unwrap();
        let stored = open_response(&node.node.unsealed().unwrap().barrier, response.id, &entry.response);
        assert!(matches!(stored.unwrap().result, Err(ApiError::OutcomeUnknownBecause(_))), "{path}");
    }
}

#[tokio::test]
async fn lost_response_does_not_issue_a_second_certificate() {
    let (leader, standby) = cluster();
    let admin = start(&leader).await.at(&standby);
    standby.replica.forward_faults.lock().push_back(Fault::LandedUnknown);
    assert_refused(&admin, "issue/a", json!({ "common_name": "a.org" }), "its response was lost").await;
    assert_eq!(leader.list("pki/certs/").await.unwrap().len(), 2, "the root and one leaf");
}

#[tokio::test]
async fn patterns_ranges_and_uris_are_checked_by_their_meaning() {
    let node = leader();
    let admin = start(&node).await;
    let cases = json!([
        [{ "allowed_ip_sans_cidr": "10.0.0.0/8" }, "ip_sans", "10.1.1.1", "8.8.8.8 ::ffff:8.8.8.8", "not allowed"],
        [{ "cn_validations": "disabled" }, "common_name", "x*.a.org", "*a.org x*.evil.org", "not allowed"],
        [{ "enforce_hostnames": true }, "common_name", "x*y.a.org", "web-*.a.org xn--0.a.org", "not allowed"],
        [{}, "uri_sans", "spiffe://td/a%20b urn:a:b http://u@[::1]:80/ a", "a://td/%zz http://[::1 ://x http://a..b/", "valid URI"],
    ]);
    for case in cases.as_array().unwrap() {
        let [field, allowed, refused, reason] = [1, 2, 3, 4].map(|at| case[at].as_str().unwrap());
        write_role(&admin, &case[0]).await;
        for name in allowed.split(' ') {
            let issued = data(&admin, "issue/a", json!({ field: name })).await;
            assert!(inspect(&issued, |read| read.subject_alternative_name().unwrap().is_some()), "{name}");
        }
        for name in refused.split(' ') {
            assert_refused(&admin, "issue/a", json!({ field: name }), reason).await;
            assert_refused(&admin, "sign/a", in_csr(&json!({ field: name })), reason).await;
        }
    }
    assert_refused(&admin, "roles/b", json!({ "not_after_bound": "forbid" }), "not supported").await;
}

#[tokio::test]
async fn wildcard_does_not_pass_an_excluded_name() {
    let node = leader();
    let admin = start(&node).await;
    let ca = json!({ "common_name": "B Root", "key_type": "ec", "issuer_name": "b", "excluded_dns_domains": "secret.a.org" });
    data(&admin, "root/generate/internal", ca).await;
    for name in ["*.a.org", "S*.a.org"] {
        assert_refused(&admin, "issuer/b/issue/a", json!({ "common_name": name }), "is excluded").await;
    }
    data(&admin, "issuer/b/issue/a", json!({ "alt_names": "*.b.a.org,x*.a.org" })).await;
}

#[tokio::test]
async fn request_of_consul_without_a_subject_is_signed() {
    let node = leader();
    let admin = start(&node).await;
    let request = in_csr(&json!({ "uri_sans": "spiffe://id.consul" }));
    for use_csr_values in [false, true] {
        let fields = with(
            request.clone(),
            &json!({ "use_csr_values": use_csr_values, "uri_sans": "spiffe://id.consul" }),
        );
        let signed = data(&admin, "root/sign-intermediate", fields).await;
        assert!(inspect(&signed, |read| read.is_ca() && read.subject_alternative_name().unwrap().is_some()));
    }
}

#[tokio::test]
async fn disabling_a_mount_names_what_is_lost_for_good() {
    let node = leader();
    let admin = start(&node).await;
    write_role(&admin, &json!({ "generate_lease": true })).await;
    data(&admin, "issue/a", json!({ "common_name": "a.org" })).await;
    let disable = async |name: &str| node.call(Delete, &format!("sys/mounts/{name}"), "{}").await.unwrap();
    assert!(logical(disable("pki").await).warnings.concat().contains("were revoked"));
    for number in 2..=129 {
        admin.write("sys/mounts/other", json!({ "type": "kv" })).await.unwrap();
        match disable("other").await {
            response if number == 129 => {
                assert!(logical(response).warnings.concat().contains("oldest one, pki/,"))
            }
            response => assert_eq!(response, crate::logical::ResponseBody::NoContent),
        }
    }
}
