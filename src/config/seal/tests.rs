//! Seal blocks as in the documentation of Vault and OpenBao, with environment variables.

use std::fs;
use std::time::Duration;

use crate::config::*;

const TOP: &str = "storage \"raft\" {\n path = \"data\"\n}\nlistener \"tcp\" {\n tls_disable = 1\n}\n";

fn load_under(text: &str, set: &[(&str, &str)]) -> Result<ServerConfig, String> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("vault.hcl");
    fs::write(&path, format!("{TOP}{text}")).expect("a file is written");
    let env = |name: &str| set.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
    load_with_env(&[path], env).map_err(|error| error.to_string())
}

fn seals(text: &str, set: &[(&str, &str)]) -> Vec<SealStanza> {
    load_under(text, set).unwrap_or_else(|error| panic!("{error}\n{text}")).seals
}

fn pkcs11(stanza: &SealStanza) -> &Pkcs11Config {
    let SealStanzaKind::Pkcs11(config) = &stanza.kind else { panic!("not PKCS#11: {stanza:?}") };
    config
}

fn pin(config: &Pkcs11Config) -> String {
    config.pin.read().expect("a PIN").expose().to_owned()
}

const FULL: &str = r#"
seal "pkcs11" {
  lib                = "/usr/vault/lib/libCryptoki2_64.so"
  slot               = "2305843009213693953"
  token_label        = "keystead"
  serial             = "0123456789abcdef"
  pin                = "AAAA-BBBB-CCCC-DDDD"
  key_label          = "vault-hsm-key"
  key_id             = "0x01aB"
  mechanism          = "0x1087"
  rsa_oaep_hash      = "sha1"
  hmac_key_label     = "vault-hsm-hmac-key"
  hmac_key_id        = "0x33"
  generate_key       = "true"
  force_rw_session   = "true"
  timeout            = "3s"
  priority           = "2"
  name               = "zone-b"
}
"#;

#[test]
fn pkcs11_parameters_are_parsed() {
    let stanza = &seals(FULL, &[])[0];
    assert_eq!((stanza.name.as_str(), stanza.priority, stanza.disabled), ("zone-b", 2, false));
    let config = pkcs11(stanza);
    assert_eq!(config.lib.to_str(), Some("/usr/vault/lib/libCryptoki2_64.so"));
    assert_eq!(config.slot, Some(2_305_843_009_213_693_953));
    assert_eq!(config.token_label.as_deref(), Some("keystead"));
    assert_eq!(config.serial.as_deref(), Some("0123456789abcdef"));
    assert_eq!(pin(config), "AAAA-BBBB-CCCC-DDDD");
    assert_eq!(config.key_label, "vault-hsm-key");
    assert_eq!(config.key_id.as_deref(), Some([1, 0xAB].as_slice()));
    assert_eq!((config.mechanism, config.oaep_hash), (Some(WrapMechanism::AesGcm), Some(OaepHash::Sha1)));
    assert_eq!(config.hmac_key_label.as_deref(), Some("vault-hsm-hmac-key"));
    assert_eq!(config.hmac_key_id.as_deref(), Some([0x33].as_slice()));
    assert!(config.generate_key && config.force_rw_session);
    assert_eq!(config.timeout, Duration::from_secs(3));
    assert!(!format!("{stanza:?}").contains("AAAA"));
}

#[test]
fn old_hsm_block_is_accepted_with_warnings() {
    let text = "hsm \"pkcs11\" {\n lib = \"/m.so\"\n slot = \"0\"\n pin = \"1234\"\n key_label = \"k\"\n \
                max_parallel = 5\n default_key_label = \"old\"\n hmac_mechanism = \"0x0251\"\n}\n";
    let config = load_under(text, &[]).expect("loads");
    assert_eq!(pkcs11(&config.seals[0]).slot, Some(0));
    let keys: Vec<_> = config.warnings.iter().map(|warning| warning.key.as_str()).collect();
    assert_eq!(keys, ["max_parallel", "default_key_label", "hmac_mechanism"]);
}

#[test]
fn optional_pkcs11_parameters_have_defaults() {
    let text = "seal \"pkcs11\" {\n lib = \"/m.so\"\n token_label = \"t\"\n pin = \"1234\"\n}\n";
    let stanza = &seals(text, &[])[0];
    assert_eq!((stanza.name.as_str(), stanza.priority), ("pkcs11", 1));
    let config = pkcs11(stanza);
    assert_eq!((config.key_label.as_str(), config.mechanism), (DEFAULT_KEY_LABEL, None));
    assert_eq!(config.timeout, DEFAULT_SEAL_TIMEOUT);
}

#[test]
fn variables_override_the_file_by_prefix() {
    let set = [
        ("BAO_HSM_PIN", "bao"),
        ("VAULT_HSM_PIN", "vault"),
        ("VAULT_HSM_SLOT", "7"),
        ("KEYSTEAD_HSM_KEY_LABEL", "own"),
        ("VAULT_HSM_KEY_LABEL", "other"),
        ("BAO_HSM_MECHANISM", "CKM_RSA_PKCS_OAEP"),
        ("HSM_PIN", "bare"),
        ("HSM_LIBRARY", "/bare.so"),
    ];
    let config = seals(FULL, &set);
    let config = pkcs11(&config[0]);
    assert_eq!((pin(config).as_str(), config.slot), ("vault", Some(7)));
    assert_eq!(config.key_label, "own");
    assert_eq!(config.mechanism, Some(WrapMechanism::RsaPkcsOaep));
    assert_eq!(
        config.lib.to_str(),
        Some("/usr/vault/lib/libCryptoki2_64.so"),
        "a name without prefix has the lowest priority"
    );
}

#[test]
fn seal_can_be_configured_by_variables_only() {
    for kind in ["VAULT_SEAL_TYPE", "BAO_SEAL_TYPE", "KEYSTEAD_SEAL_TYPE", "VAULT_HSM_TYPE", "HSM_TYPE"] {
        let set = [
            (kind, "pkcs11"),
            ("HSM_LIBRARY", "/usr/lib/libpkcs11.so"),
            ("HSM_SLOT", "0"),
            ("HSM_PIN", "your-pin"),
        ];
        let made = seals("", &set);
        let config = pkcs11(&made[0]);
        assert_eq!((config.slot, pin(config).as_str()), (Some(0), "your-pin"), "{kind}");
        let error = load_under("", &set[..3]).expect_err("no PIN");
        assert!(error.contains(kind) && error.contains("needs \"pin\""), "{error}");
    }
    assert!(seals("", &[("HSM_TYPE", "software"), ("HSM_PIN", "x")]).is_empty());
    assert!(seals("", &[("VAULT_SEAL_TYPE", "shamir")]).is_empty());
    let error = load_under("", &[("VAULT_SEAL_TYPE", "ocikms")]).expect_err("ocikms");
    assert!(error.starts_with("environment variable VAULT_SEAL_TYPE: "), "{error}");
    let error = load_under(FULL, &[("VAULT_SEAL_TYPE", "shamir")]).expect_err("both");
    assert!(error.contains("remove one of them"), "{error}");
}

#[test]
fn pin_can_be_read_from_a_file_or_variable() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("pin");
    fs::write(&path, "1234\n").expect("written");
    let path = path.display();
    let with = |pin: &str| format!("seal \"pkcs11\" {{\n lib = \"/m.so\"\n slot = 1\n {pin}\n}}\n");
    for line in [format!("pin = \"file://{path}\""), format!("pin_file = \"{path}\"")] {
        assert_eq!(pin(pkcs11(&seals(&with(&line), &[])[0])), "1234", "{line}");
    }
    let named = with("pin = \"env://MY_PIN\"");
    assert_eq!(pin(pkcs11(&seals(&named, &[("MY_PIN", "5678")])[0])), "5678");
    assert!(load_under(&named, &[]).expect_err("unset").starts_with("environment variable MY_PIN: "));
    let both = with(&format!("pin = \"1\"\n pin_file = \"{path}\""));
    assert!(load_under(&both, &[]).expect_err("both").contains("keep one"));
    assert_eq!(pin(pkcs11(&seals(&both, &[("VAULT_HSM_PIN", "9")])[0])), "9");
    let env_file = [("KEYSTEAD_HSM_PIN_FILE", &*path.to_string())];
    assert_eq!(pin(pkcs11(&seals(&with("pin = \"1\""), &env_file)[0])), "1234");
    let gone = seals(&with("pin_file = \"/proc/none/pin\""), &[]);
    let error = pkcs11(&gone[0]).pin.read().err().expect("no such file");
    assert!(error.contains("/proc/none/pin"), "{error}");
}

const TWO: &str = r#"
seal "pkcs11" {
  name = "b"
  priority = 2
  lib = "/m.so"
  token_label = "b"
  pin = "env://PIN_B"
}
seal "pkcs11" {
  name = "a"
  lib = "/m.so"
  token_label = "a"
  pin = "1"
}
seal "file" {
  path = "/dev/shm/key"
  priority = 3
}
"#;

#[test]
fn seals_are_sorted_by_priority() {
    let set = [("PIN_B", "2")];
    let config = load_under(TWO, &set).expect("loads");
    let names: Vec<_> = config.seals.iter().map(|stanza| stanza.name.as_str()).collect();
    assert_eq!(names, ["a", "b", "file"]);
    assert_eq!(pin(pkcs11(&config.seals[1])), "2");
    assert!(config.warnings[0].text.contains("for development only"));
    let error = load_under(TWO, &[set[0], ("VAULT_HSM_PIN", "hunter2")]).expect_err("ambiguous");
    assert!(error.contains("VAULT_HSM_PIN") && !error.contains("hunter2"), "{error}");
    // Variables do not apply to a disabled seal.
    let disabled = TWO.replace("name = \"b\"", "name = \"b\"\n  disabled = true");
    let config = seals(&disabled, &[set[0], ("VAULT_HSM_PIN", "9")]);
    assert_eq!((pin(pkcs11(&config[0])).as_str(), pin(pkcs11(&config[1])).as_str()), ("9", "2"));
    assert!(config[1].disabled);
}

#[test]
fn invalid_seal_blocks_are_refused_without_printing_the_pin() {
    let with = |line: &str| {
        format!(
            "seal \"pkcs11\" {{\n lib = \"/m.so\"\n token_label = \"t\"\n pin = \"hunter2\"\n {line}\n}}\n"
        )
    };
    for (text, phrase) in [
        (with("slot = \"one\""), "whole number"),
        (with("key_id = \"xyz\""), "hexadecimal"),
        (with("mechanism = \"0x1085\""), "CKM_AES_GCM"),
        (with("mechanism = \"CKM_DES3_CBC\""), "unknown mechanism"),
        (with("rsa_oaep_hash = \"md5\""), "sha256"),
        (with("timeout = \"1ms\""), "100ms"),
        (with("priority = 0"), "1 or greater"),
        (with("name = \"a b\""), "letters"),
        (with("name = \"recovery\""), "reserved for key shares"),
        (with("disabled = \"maybe\""), "true or false"),
        (format!("{}{}", with(""), with("")), "two seals have the name \"pkcs11\""),
        ("seal \"pkcs11\" { lib = \"/m.so\" }\n".to_owned(), "needs \"token_label\""),
        ("seal \"pkcs11\" { slot = 1 }\n".to_owned(), "needs \"lib\""),
        ("seal \"pkcs11\" {\n lib = \"/m.so\"\n slot = 1\n}\n".to_owned(), "needs \"pin\""),
        ("seal \"file\" {}\n".to_owned(), "needs \"path\""),
        ("seal \"alicloudkms\" { key_name = \"x\" }\n".to_owned(), "not supported yet"),
        ("seal \"awskms\" {}\n".to_owned(), "needs \"kms_key_id\""),
        (
            "seal \"awskms\" {\n kms_key_id = \"x\"\n secret_key = \"hunter2\"\n}\n".to_owned(),
            "needs \"access_key\"",
        ),
        ("seal \"awskms\" {\n kms_key_id = \"x\"\n region = \"a/b\"\n}\n".to_owned(), "must be a region"),
        ("seal \"transit\" { address = \"https://v\" }\n".to_owned(), "needs \"key_name\""),
        ("seal \"transit\" { address = \"v:8200\" }\n".to_owned(), "has no scheme"),
    ] {
        let error = load_under(&text, &[]).expect_err(&text);
        assert!(error.contains(phrase), "{error:?} lacks {phrase:?}");
        assert!(!error.contains("hunter2"), "{error}");
    }
    let error = load_under(&with(""), &[("VAULT_HSM_SLOT", "x")]).expect_err("a bad slot");
    assert!(error.starts_with("environment variable VAULT_HSM_SLOT: "), "{error}");
}

#[test]
fn mechanisms_are_parsed_by_number_and_name() {
    for (text, expected) in [
        ("0x1087", WrapMechanism::AesGcm),
        ("4231", WrapMechanism::AesGcm),
        ("aes_gcm", WrapMechanism::AesGcm),
        ("CKM_AES_KEY_WRAP_PAD", WrapMechanism::AesKeyWrapPad),
        ("0x210a", WrapMechanism::AesKeyWrapPad),
        ("9", WrapMechanism::RsaPkcsOaep),
        ("0x0009", WrapMechanism::RsaPkcsOaep),
    ] {
        assert_eq!(WrapMechanism::parse(text), Ok(expected), "{text}");
    }
}

const AZURE: &str = "seal \"azurekeyvault\" { vault_name = \"v\" key_name = \"k\"";
const GOOGLE: &str = "seal \"gcpckms\" { project = \"p\" region = \"r\" key_ring = \"g\" crypto_key = \"k\"";
const STATIC: &str =
    "seal \"static\" { current_key_id = \"a\" current_key = \"hunter2-hunter2-hunter2-hunter2-\"";

#[test]
fn settings_of_cloud_seals_that_cannot_work_are_refused() {
    for (start, line, problem) in [
        (AZURE, "client_secret = 'hunter2'", "needs \"tenant_id\" and \"client_id\""),
        (AZURE, "auth_method = 'client_secret'", "needs \"client_secret\""),
        (AZURE, "auth_method = 'workload_identity'", "AZURE_FEDERATED_TOKEN_FILE"),
        (AZURE, "auth_method = 'cli'", "or managed_identity"),
        (AZURE, "cert_password = 'hunter2'", "without \"cert_password\""),
        (AZURE, "cert_path = 'a' cert_bytes = 'hunter2'", "only one of"),
        (AZURE, "managed_id_kind = 'RESOURCE_ID'", "needs \"resource_id\""),
        (AZURE, "environment = 'moon'", "must be AzurePublicCloud"),
        (AZURE, "resource = 'https://vault.azure.net'", "not a URL"),
        (GOOGLE, "credentials = 'a' credentials_json = 'hunter2'", "only one of"),
        (GOOGLE, "credentials_scopes = 'a'", "needs credentials"),
        (STATIC, "previous_key_id = 'b'", "needs both"),
        (STATIC, "previous_key_id = 'b' previous_key = 'hunter2'", "must have 32 bytes"),
        (
            STATIC,
            "previous_key_id = 'b' previous_key = 'hunter2-hunter2-hunter2-hunter2-'",
            "their ids differ",
        ),
        (STATIC, "previous_key_id = 'a' previous_key = 'hunter2-hunter2-hunter2-hunter22'", "the same id"),
    ] {
        let text = format!("{start} {} }}\n", line.replace('\'', "\""));
        let error = load_under(&text, &[]).expect_err(line).to_string();
        assert!(error.contains(problem) && !error.contains("hunter2"), "{line}: {error}");
    }
}

#[test]
fn variables_override_cloud_seals_unless_they_are_disallowed() {
    for (start, variable, value, expected) in [
        (AZURE, "AZUREKEYVAULT_WRAPPER_VAULT_NAME", "x", "vault_name: \"x\""),
        (AZURE, "VAULT_AZUREKEYVAULT_KEY_NAME", "x", "key_name: \"x\""),
        (AZURE, "AZURE_ENVIRONMENT", "AZURECHINACLOUD", "vault.azure.cn"),
        (AZURE, "AZURE_AD_RESOURCE", "managedhsm.azure.net", "managedhsm"),
        (GOOGLE, "VAULT_GCPCKMS_SEAL_KEY_RING", "x", "keyRings/x/"),
        (GOOGLE, "GOOGLE_CREDENTIALS", "{ hunter2 }", "Text(..)"),
        (STATIC, "BAO_STATIC_SEAL_CURRENT_KEY_ID", "x", "id: \"x\""),
    ] {
        for disallowed in [false, true] {
            let text = format!("{start} disallow_env_vars = {disallowed} }}\n");
            let shown = format!("{:?}", seals(&text, &[(variable, value)]));
            assert!(shown.contains(expected) != disallowed && !shown.contains("hunter2"), "{shown}");
        }
    }
}

fn aws_kms(stanza: &SealStanza) -> &AwsKmsConfig {
    let SealStanzaKind::AwsKms(config) = &stanza.kind else { panic!("not AWS KMS: {stanza:?}") };
    config
}

fn transit(stanza: &SealStanza) -> &TransitConfig {
    let SealStanzaKind::Transit(config) = &stanza.kind else { panic!("not transit: {stanza:?}") };
    config
}

fn secret(source: Option<&SecretSource>) -> String {
    source.expect("a secret").read().expect("it can be read").expose().to_owned()
}

const AWS_KMS: &str = r#"
seal "awskms" {
  region     = "eu-west-1"
  access_key = "AKIA"
  secret_key = "hunter2"
  kms_key_id = "alias/a"
}
"#;

#[test]
fn awskms_variables_override_the_file() {
    let set = [
        ("AWS_REGION", "cn-north-1"),
        ("AWS_SECRET_ACCESS_KEY", "other"),
        ("AWS_SESSION_TOKEN", "token"),
        ("VAULT_AWSKMS_SEAL_KEY_ID", "alias/b"),
    ];
    let stanza = &seals(AWS_KMS, &[])[0];
    let config = aws_kms(stanza);
    assert_eq!((stanza.name.as_str(), config.key_id.as_str()), ("awskms", "alias/a"));
    assert_eq!(config.endpoint, "https://kms.eu-west-1.amazonaws.com");
    let credentials = config.credentials.as_ref().expect("credentials");
    assert_eq!(secret(Some(&credentials.secret_key)), "hunter2");
    assert!(credentials.session_token.is_none() && !format!("{stanza:?}").contains("hunter2"));
    let seals_of_both = seals(AWS_KMS, &set);
    let config = aws_kms(&seals_of_both[0]);
    assert_eq!((config.key_id.as_str(), config.region.as_str()), ("alias/b", "cn-north-1"));
    assert_eq!(config.endpoint, "https://kms.cn-north-1.amazonaws.com.cn");
    let credentials = config.credentials.as_ref().expect("credentials");
    assert_eq!(secret(Some(&credentials.secret_key)), "other");
    assert_eq!(secret(credentials.session_token.as_ref()), "token");

    // Variables cannot be meant for both of two seals. They add only what is missing.
    let second = "seal \"awskms\" {\n name = \"b\"\n priority = 2\n kms_key_id = \"c\"\n}\n";
    let two = seals(&format!("{AWS_KMS}{second}"), &[&set[..], &[("AWS_ACCESS_KEY_ID", "id")]].concat());
    let (first, second) = (aws_kms(&two[0]), aws_kms(&two[1]));
    assert_eq!((first.key_id.as_str(), first.region.as_str()), ("alias/a", "eu-west-1"));
    assert!(first.credentials.as_ref().is_some_and(|own| own.session_token.is_none()));
    assert_eq!((second.key_id.as_str(), second.region.as_str()), ("c", "cn-north-1"));
    assert!(second.credentials.as_ref().is_some_and(|own| own.session_token.is_some()));

    let alone = seals("", &[("VAULT_SEAL_TYPE", "awskms"), ("VAULT_AWSKMS_SEAL_KEY_ID", "k")]);
    assert!(aws_kms(&alone[0]).credentials.is_none(), "the IAM role of the machine");
    assert_eq!(aws_kms(&alone[0]).region, "us-east-1");
}

#[test]
fn transit_address_token_and_tls_of_the_file_come_first() {
    let text = "seal \"transit\" {\n address = \"https://a:8200/\"\n token = \"file\"\n key_name = \"k\"\n \
                mount_path = \"t/\"\n}\n";
    let set = [
        ("VAULT_ADDR", "https://b:8200"),
        ("VAULT_TOKEN", "variable"),
        ("VAULT_TRANSIT_SEAL_KEY_NAME", "other"),
        ("VAULT_TRANSIT_SEAL_DISABLE_RENEWAL", "true"),
        ("VAULT_NAMESPACE", "ns1/"),
        ("VAULT_CACERT", "/ca.pem"),
        ("VAULT_SKIP_VERIFY", "1"),
    ];
    let read = seals(text, &set);
    let config = transit(&read[0]);
    assert_eq!((config.address.as_str(), config.mount_path.as_str()), ("https://a:8200", "t"));
    assert_eq!(secret(config.token.as_ref()), "file");
    assert_eq!((config.key_name.as_str(), config.key_id_prefix.as_str()), ("other", "other/"));
    assert_eq!(config.namespace.as_deref(), Some("ns1/"));
    assert!(config.disable_renewal && config.tls_skip_verify && config.tls_ca_cert.is_some());
    let read = seals(&text.replace("\n}", "\n tls_server_name = \"v\"\n}"), &set);
    let config = transit(&read[0]);
    assert!(!config.tls_skip_verify && config.tls_ca_cert.is_none(), "all TLS settings are in the file");
    let alone = seals("", &[&set[..], &[("VAULT_SEAL_TYPE", "transit")]].concat());
    assert_eq!(
        (transit(&alone[0]).address.as_str(), &*transit(&alone[0]).mount_path),
        ("https://b:8200", "transit")
    );
}

const KEY_HSM: &str = "key_hsm \"pkcs11\" {\n name = \"a\"\n lib = \"/lib.so\"\n token_label = \"t\"\n pin = \"env://PIN\"\n}\n";

#[test]
fn key_hsm_ignores_the_variables_of_the_seal() {
    let config = load_under(KEY_HSM, &[("PIN", "1234"), ("VAULT_HSM_PIN", "9999"), ("VAULT_HSM_LIB", "/x")]);
    let config = config.expect("a valid configuration");
    let [hsm] = config.key_hsms.as_slice() else { panic!("{:?}", config.key_hsms) };
    assert_eq!((hsm.name.as_str(), pin(&hsm.pkcs11).as_str(), hsm.max_parallel), ("a", "1234", 4));
    assert_eq!(hsm.pkcs11.lib.to_str(), Some("/lib.so"));
    assert!(config.seals.is_empty());
}

#[test]
fn invalid_key_hsm_is_refused() {
    for (text, message) in [
        (KEY_HSM.repeat(2), "two key_hsm blocks have the name \"a\""),
        (KEY_HSM.replace("pkcs11", "a"), "unknown type of key_hsm"),
        (KEY_HSM.replace("name = \"a\"", ""), "key_hsm \"pkcs11\" needs \"name\""),
        (KEY_HSM.replace("lib = \"/lib.so\"", ""), "key_hsm \"pkcs11\" needs \"lib\""),
        (KEY_HSM.replace('}', "max_parallel = 0\n}"), "must be from 1 to 32"),
    ] {
        let error = load_under(&text, &[("PIN", "1234")]).expect_err(message);
        assert!(error.contains(message), "{error}");
    }
}
