//! Compares `docs/configuration.md` with the parser.
//!
//! A default in backticks is HCL, and writing it into a file must change nothing. A file without a
//! `required` key must be refused. Other defaults are prose, and are not checked.

use std::{fs, path::Path};

use keystead_raft::Timeouts;

use super::{
    section::{KeySupport, Keys},
    tests::load_text,
    *,
};

const STORAGE: &str = "storage \"inmem\" {}\n";
const LISTENER: &str = "listener \"tcp\" { tls_disable = true }\n";
const PATH: &str = "path = \"/data\"";
const TLS: &str = "tls_cert_file = \"cert\"\ntls_key_file = \"key\"";
const HSM: &str = "name = \"a\"\nlib = \"lib\"\nslot = 1\npin = \"1\"";

/// Returns the heading of each block, its tables, and a valid file in which `@` marks the block.
fn blocks() -> Vec<(&'static str, Vec<Keys>, String)> {
    let file = |name: &str, lines: &str| {
        let storage = if name.starts_with("storage") { "" } else { STORAGE };
        let listener = if name == "listener \"tcp\"" { "" } else { LISTENER };
        format!("{storage}{listener}{name} {{\n{lines}\n}}\n")
    };
    let block = |name, tables: &[Keys], lines| (name, tables.to_vec(), file(name, &format!("{lines}\n@")));
    let join = format!("{PATH}\nretry_join {{\nleader_api_addr = \"https://n2:8200\"\n@\n}}");
    let metrics = format!("{TLS}\ntelemetry {{\n@\n}}");
    let google = "project = \"a\"\nregion = \"b\"\nkey_ring = \"c\"\ncrypto_key = \"d\"";
    let static_key = "current_key_id = \"a\"\ncurrent_key = \"file:///nosuch\"";
    let transit = "address = \"https://other:8200\"\nkey_name = \"a\"";
    vec![
        ("Top level", vec![server::KEYS], format!("{STORAGE}{LISTENER}@\n")),
        block("storage \"raft\"", &[storage::RAFT_KEYS], PATH),
        ("retry_join", vec![storage::RETRY_JOIN_KEYS], file("storage \"raft\"", &join)),
        block("storage \"file\"", &[storage::FILE_KEYS], PATH),
        ("All storage blocks", vec![storage::COMMON_KEYS], file("storage \"inmem\"", "@")),
        block("listener \"tcp\"", &[listener::TCP_KEYS], TLS),
        ("telemetry of a listener", vec![listener::TELEMETRY_KEYS], file("listener \"tcp\"", &metrics)),
        block("listener \"unix\"", &[listener::UNIX_KEYS, listener::TCP_ONLY_KEYS], "address = \"/socket\""),
        block("listener \"kes\"", ListenerApi::defaults("kes").0, TLS),
        block("listener \"minio\"", ListenerApi::defaults("minio").0, TLS),
        ("All seal blocks", vec![seal::COMMON_KEYS], file("seal \"shamir\"", "@")),
        block("seal \"pkcs11\"", &[seal::PKCS11_KEYS], HSM),
        block("seal \"awskms\"", &[seal::key_service::AWS_KMS_KEYS], "kms_key_id = \"a\""),
        block("seal \"azurekeyvault\"", &[seal::azure::KEYS], "vault_name = \"a\"\nkey_name = \"b\""),
        block("seal \"gcpckms\"", &[seal::google::KEYS], google),
        block("seal \"static\"", &[seal::static_key::KEYS], static_key),
        block("seal \"transit\"", &[seal::key_service::TRANSIT_KEYS], transit),
        block("seal \"file\"", &[seal::FILE_KEYS], PATH),
        block("key_hsm \"pkcs11\"", &[seal::key_hsm::KEYS], HSM),
        block("telemetry", &[telemetry::KEYS], ""),
        ("user_lockout", vec![user_lockout::KEYS], file("user_lockout \"all\"", "@")),
        block("service_registration \"kubernetes\"", &[service_registration::KEYS], ""),
    ]
}

/// Returns the text below a heading of the reference.
fn text_of(heading: &str) -> String {
    let all =
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/configuration.md")).unwrap();
    let (_, rest) = all.split_once(&format!("\n## {heading}\n")).expect(heading);
    rest.split("\n## ").next().unwrap().to_owned()
}

fn in_backticks(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns the keys and the default of each row of a table.
fn rows(text: &str) -> impl Iterator<Item = (Vec<&str>, &str)> {
    text.lines().filter(|line| line.starts_with("| `")).map(|line| {
        let cells: Vec<_> = line.split('|').collect();
        (in_backticks(cells[1]).collect(), cells[2].trim())
    })
}

/// Describes the settings of a file, with the defaults that the server applies after parsing.
fn settings(file: &str) -> String {
    let mut config = load_text(file).unwrap_or_else(|error| panic!("{error}\n{file}"));
    config.log_rotation.duration.get_or_insert(DEFAULT_LOG_AGE);
    let mut timeouts = None;
    if let StorageConfig::Raft(raft) = &mut config.storage {
        raft.max_entry_size_bytes.get_or_insert(DEFAULT_ENTRY_SIZE);
        timeouts = Some(Timeouts::new(raft.performance_multiplier.take().unwrap_or(0).into()));
    }
    format!("{config:?} {timeouts:?}")
}

#[test]
fn the_reference_has_exactly_the_keys_of_the_parser() {
    let place = |support| match support {
        KeySupport::Supported => "table",
        KeySupport::NotYet | KeySupport::NotNeeded(_) => "No effect:",
        KeySupport::Unenforced => "Refused:",
    };
    for (heading, tables, _) in blocks() {
        let text = text_of(heading);
        let mut listed: Vec<_> = rows(&text).flat_map(|(keys, _)| keys).map(|key| (key, "table")).collect();
        for label in ["No effect:", "Refused:"] {
            let lists = text.split("\n\n").filter(|paragraph| paragraph.starts_with(label));
            listed.extend(lists.flat_map(in_backticks).map(|key| (key, label)));
        }
        let known: Vec<_> = tables.concat().into_iter().map(|(key, support)| (key, place(support))).collect();
        let missing: Vec<_> = known.iter().filter(|key| !listed.contains(key)).collect();
        listed.retain(|key| !known.contains(key));
        assert!(missing.is_empty() && listed.is_empty(), "{heading}: add {missing:?}, remove {listed:?}");
    }
}

#[test]
fn the_reference_has_the_defaults_of_the_parser() {
    for (heading, _, template) in blocks() {
        let file = template.replace('@', "");
        let defaults = settings(&file);
        let needs = |keys: &[&str]| {
            let is_given = |line: &str| keys.contains(&line.split(' ').next().unwrap());
            let others = file.lines().filter(|line| !is_given(line));
            load_text(&others.collect::<Vec<_>>().join("\n")).is_err()
        };
        for (keys, default) in rows(&text_of(heading)) {
            for key in &keys {
                if default.starts_with('`') {
                    let line = format!("{key} = {}", default.trim_matches('`'));
                    assert_eq!(settings(&template.replace('@', &line)), defaults, "{heading}: {line}");
                } else if default == "one is required" {
                    assert!(needs(&keys), "{heading}: {keys:?} are optional");
                } else {
                    assert_eq!(needs(&[key]), default == "required", "{heading}: is {key} required?");
                }
            }
        }
    }
}
