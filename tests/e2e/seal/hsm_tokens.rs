//! Nodes with SoftHSM tokens: comparing and repairing the wrapped root keys, and changes to a token
//! while nodes run.

use std::fs;

use super::hsm::fixture::{self, Fixture};
use crate::common::auto_unseal::{
    TIMEOUT, has_warning, restart_with_seals, wait_for_seal_status, wait_until_unsealed, with_seals,
};
use keystead_chaos::{Builder, Cli, Cluster, Node, Result, wait};
use serde_json::{Value, json};

/// Seal stanza for the token with this label. The seal has the same name.
fn stanza(fixture: &Fixture, label: &str, more: &str) -> String {
    format!(
        "seal \"pkcs11\" {{\n  name         = \"{label}\"\n  lib          = \"{}\"\n  token_label  = \"{label}\"\n  pin          = \
         \"{}\"\n  generate_key = true\n  {more}\n}}",
        fixture.module.display(),
        fixture::PIN
    )
}

async fn started(fixture: &Fixture, nodes: usize, stanzas: &[String]) -> Cluster {
    Box::pin(with_seals(Builder::new(fixture.path("helper"), nodes), stanzas.to_vec()).start()).await.unwrap()
}

/// The command line with the root token and the SoftHSM configuration.
fn cli(fixture: &Fixture, cluster: &Cluster, token: &str) -> Cli {
    cluster
        .cli(0)
        .with("VAULT_TOKEN", token)
        .with("SOFTHSM2_CONF", fixture.path("softhsm2.conf").display().to_string())
}

async fn initialize(cluster: &Cluster) -> String {
    initialize_with_key(cluster).await.0
}

/// Initializes the vault. Returns the root token and the only recovery key.
async fn initialize_with_key(cluster: &Cluster) -> (String, String) {
    let body = json!({ "recovery_shares": 1, "recovery_threshold": 1 });
    let made = cluster.at(0).call("PUT", "sys/init", Some(&body)).await.unwrap().ok().unwrap().json();
    let token = made["root_token"].as_str().unwrap().to_owned();
    cluster.nodes().iter().for_each(|node| node.set_token(&token));
    (token, made["recovery_keys_base64"][0].as_str().unwrap().to_owned())
}

/// Waits until the health check of a node has tested a seal. The next test is then a minute away.
async fn wait_for_seal_test(node: &Node, seal: &str) {
    let line = format!("keystead_seal_last_success_time_seconds{{seal=\"{seal}\"}}");
    let look = || async {
        let metrics = node.call("GET", "sys/metrics?format=prometheus", None).await?.text();
        if metrics.contains(&line) { Result::Ok(()) } else { Err(keystead_chaos::Error::Broken(metrics)) }
    };
    wait::until(&format!("a test of {seal}"), TIMEOUT, look).await.unwrap();
}

/// Runs a command with JSON output and checks its exit code.
async fn json_of(cli: &Cli, args: &[&str], code: i32) -> Value {
    let output = cli.run(&[args, &["-format=json"]].concat()).await.unwrap();
    assert_eq!(output.code, code, "{args:?}: {output:?}");
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{args:?}: {error}: {output:?}"))
}

fn states(list: &Value) -> Vec<String> {
    let state = |seal: &Value| {
        format!("{} {}", seal["seal"].as_str().unwrap(), seal["wrap"]["state"].as_str().unwrap())
    };
    list.as_array().unwrap().iter().map(state).collect()
}

#[tokio::test]
async fn hsm_sync_corrects_differences_between_tokens() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.token("zone-b");
    let both = [stanza(&fixture, "zone-a", ""), stanza(&fixture, "zone-b", "")];
    let cluster = started(&fixture, 3, &both).await;
    let token = initialize(&cluster).await;
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    let cli = cli(&fixture, &cluster, &token);
    let config = format!("-config={}", cluster.at(0).config_file().display());
    let leader = cluster.leader().await.unwrap();
    for seal in ["zone-a", "zone-b"] {
        wait_for_seal_test(cluster.at(leader), seal).await;
    }
    let agreed = json_of(&cli, &["hsm", "status", &config], 0).await;
    assert_eq!(states(&agreed), ["zone-a agrees", "zone-b agrees"], "{agreed}");
    assert_eq!(agreed[0]["wrap"]["root_generation"], 1);
    assert_eq!(agreed[0]["wrap"]["wrapped_by"], agreed[0]["key"]);
    // After a key rotation on one token the wrapped keys differ. `hsm sync` repairs that, or the
    // leader does within a minute.
    let rotated = json_of(&cli, &["hsm", "rotate-key", &config, "-seal=zone-b"], 0).await;
    let stale = json_of(&cli, &["hsm", "status", &config], 1).await;
    assert_eq!(states(&stale), ["zone-a agrees", "zone-b stale"], "{stale}");
    let mended = json_of(&cli, &["hsm", "sync"], 0).await;
    assert_eq!(states(&mended), ["zone-a agrees", "zone-b agrees"], "{mended}");
    assert_eq!(mended[1]["wrap"]["wrapped_by"], rotated["key"]);
    assert_ne!(mended[1]["wrap"]["wrap_id"], stale[1]["wrap"]["wrap_id"]);
    assert_eq!(
        mended[0]["wrap"]["wrap_id"], stale[0]["wrap"]["wrap_id"],
        "a matching wrapped key is not replaced"
    );
    // The command needs a valid Vault token.
    let stranger = cli.clone().with("VAULT_TOKEN", "hvs.nobody");
    assert_eq!(stranger.run(&["hsm", "sync"]).await.unwrap().code, 2);
    let shown = cli.run(&["hsm", "status", &config]).await.unwrap();
    assert!(shown.stdout.contains("Root Generation") && shown.code == 0, "{shown:?}");
    // Removing a stanza keeps the wrapped key. Only `-prune` removes it.
    restart_with_seals(&cluster, &both[..1]).await;
    for node in cluster.nodes() {
        wait_until_unsealed(node).await;
    }
    let left = json_of(&cli, &["hsm", "sync", "-wait=1s"], 2).await;
    assert_eq!(states(&left), ["zone-a agrees", "zone-b no-stanza"], "{left}");
    let pruned = json_of(&cli, &["hsm", "sync", "-prune"], 0).await;
    assert_eq!(states(&pruned), ["zone-a agrees"], "{pruned}");
}

#[tokio::test]
async fn simultaneous_init_with_a_token_creates_one_vault() {
    let Some(fixture) = Fixture::new() else { return };
    let cluster = started(&fixture, 3, &[stanza(&fixture, "zone-a", "")]).await;
    let body = json!({ "recovery_shares": 1, "recovery_threshold": 1 });
    let (one, two) = tokio::join!(
        cluster.at(0).call("PUT", "sys/init", Some(&body)),
        cluster.at(1).call("PUT", "sys/init", Some(&body))
    );
    let (made, refused): (Vec<_>, Vec<_>) =
        [one.unwrap(), two.unwrap()].into_iter().partition(|answer| answer.status == 200);
    assert_eq!(made.len(), 1);
    assert!(refused[0].errors().contains("already initialized"), "{}", refused[0].text());
    for node in cluster.nodes() {
        node.set_token(made[0].json()["root_token"].as_str().unwrap());
        wait_until_unsealed(node).await;
    }
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    let (_, key) = fixture.seal(|_| ()).facts().await.unwrap();
    assert_eq!((key.keys_with_label, key.missing.as_str()), (1, ""));
}

/// One node with these seals. Returns the cluster, the command line and its `-config` flag.
async fn start_one_node(fixture: &Fixture, stanzas: &[String]) -> (Cluster, Cli, String) {
    let cluster = started(fixture, 1, stanzas).await;
    let token = initialize(&cluster).await;
    wait_until_unsealed(cluster.at(0)).await;
    cluster.mount_kv().await.unwrap();
    let cli = cli(fixture, &cluster, &token);
    let config = format!("-config={}", cluster.at(0).config_file().display());
    (cluster, cli, config)
}

#[tokio::test]
async fn deleting_the_hsm_key_warns_and_interrupts_nothing() {
    let Some(fixture) = Fixture::new() else { return };
    let (cluster, cli, _) = start_one_node(&fixture, &[stanza(&fixture, "zone-a", "")]).await;
    let node = cluster.at(0);
    let key = fixture.key_files().remove(0);
    fs::rename(&key, fixture.path("key.aside")).unwrap();
    let differs = json_of(&cli, &["hsm", "sync", "-wait=1s"], 2).await;
    assert_eq!(states(&differs), ["zone-a unreachable"], "{differs}");
    let warned = wait_until_unsealed(node).await;
    assert!(has_warning(&warned, "does not show its key") || has_warning(&warned, "has no key"), "{warned}");
    node.put("a", &json!({ "v": "written without a key" })).await.unwrap();
    assert_eq!(node.get("a").await.unwrap().unwrap()["v"], "written without a key");
    fs::rename(fixture.path("key.aside"), &key).unwrap();
    let mended = json_of(&cli, &["hsm", "sync"], 0).await;
    assert_eq!(states(&mended), ["zone-a agrees"], "{mended}");
    assert!(!has_warning(&wait_until_unsealed(node).await, "does not work"));
    node.kill();
    node.start().await.unwrap();
    wait_until_unsealed(node).await;
    assert_eq!(node.get("a").await.unwrap().unwrap()["v"], "written without a key");
}

#[tokio::test]
async fn a_reinitialized_token_is_used_when_it_has_a_key() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.token("zone-b");
    let both = [stanza(&fixture, "zone-a", ""), stanza(&fixture, "zone-b", "")];
    let (cluster, cli, config) = start_one_node(&fixture, &both).await;
    let node = cluster.at(0);
    fixture.reinitialize("zone-a");
    node.kill();
    node.start().await.unwrap();
    let named = |status: &Value| status["sealed"] == false && has_warning(status, "keystead hsm init");
    wait_for_seal_status(node, "to unseal with the other token and name the remedy", named).await;
    json_of(&cli, &["hsm", "init", &config, "-seal=zone-a"], 0).await;
    let mended = json_of(&cli, &["hsm", "sync"], 0).await;
    assert_eq!(states(&mended), ["zone-a agrees", "zone-b agrees"], "{mended}");
    restart_with_seals(&cluster, &both[..1]).await;
    wait_until_unsealed(node).await;
}

#[tokio::test]
async fn a_replaced_hsm_key_is_not_used_without_confirmation() {
    let Some(fixture) = Fixture::new() else { return };
    fixture.token("zone-b");
    let both = [stanza(&fixture, "zone-a", "key_id = \"0x07\""), stanza(&fixture, "zone-b", "")];
    let (cluster, cli, config) = start_one_node(&fixture, &both).await;
    let node = cluster.at(0);
    node.kill();
    fixture.reinitialize("zone-a");
    json_of(&cli, &["hsm", "init", &config, "-seal=zone-a"], 0).await;
    node.start().await.unwrap();
    let told = |status: &Value| status["sealed"] == false && has_warning(status, "`keystead hsm sync`");
    wait_for_seal_status(node, "to unseal with the other token and report the key", told).await;
    let differs = json_of(&cli, &["hsm", "status", &config], 1).await;
    assert_eq!(states(&differs), ["zone-a does-not-open", "zone-b agrees"], "{differs}");
    let mended = json_of(&cli, &["hsm", "sync"], 0).await;
    assert_eq!(states(&mended), ["zone-a agrees", "zone-b agrees"], "{mended}");
    assert!(!has_warning(&wait_until_unsealed(node).await, "does not work"));
    restart_with_seals(&cluster, &both[..1]).await;
    wait_until_unsealed(node).await;
}

#[tokio::test]
async fn a_token_that_missed_a_rotation_gets_the_new_root_key() {
    let Some(fixture) = Fixture::new() else { return };
    let first = fixture.token_directories();
    fixture.token("zone-b");
    let second = fixture.token_directories().into_iter().find(|token| !first.contains(token)).unwrap();
    let both = [stanza(&fixture, "zone-a", ""), stanza(&fixture, "zone-b", "")];
    let cluster = started(&fixture, 1, &both).await;
    let (token, recovery) = initialize_with_key(&cluster).await;
    let node = cluster.at(0);
    wait_until_unsealed(node).await;
    let cli = cli(&fixture, &cluster, &token);
    let before = json_of(&cli, &["hsm", "sync"], 0).await;
    // Disabling break-glass keys rotates the root key. One token is missing meanwhile.
    fs::rename(&second, fixture.path("away")).unwrap();
    for change in ["enable", "disable"] {
        let path = format!("sys/break-glass/{change}");
        let body = json!({ "secret_shares": 2, "secret_threshold": 2 });
        let begun =
            node.call("PUT", &format!("{path}/init"), Some(&body)).await.unwrap().ok().unwrap().data();
        let body = json!({ "key": recovery, "nonce": begun["nonce"] });
        let done =
            node.call("PUT", &format!("{path}/update"), Some(&body)).await.unwrap().ok().unwrap().data();
        assert_eq!(done["complete"], true, "{done}");
    }
    let without = json_of(&cli, &["hsm", "sync", "-wait=1s"], 2).await;
    assert_eq!(states(&without), ["zone-a agrees", "zone-b missing"], "{without}");
    let generation = |list: &Value, at: usize| list[at]["wrap"]["root_generation"].as_u64().unwrap();
    assert_eq!((generation(&before, 0), generation(&without, 0)), (1, 2), "{without}");
    fs::rename(fixture.path("away"), &second).unwrap();
    let mended = json_of(&cli, &["hsm", "sync"], 0).await;
    assert_eq!(states(&mended), ["zone-a agrees", "zone-b agrees"], "{mended}");
    assert_eq!((generation(&mended, 0), generation(&mended, 1)), (2, 2), "{mended}");
    restart_with_seals(&cluster, &both[1..]).await;
    wait_until_unsealed(node).await;
}
