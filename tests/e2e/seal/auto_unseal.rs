//! Auto-unseal with key files and with a PKCS#11 token, and seal migration.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, time::Duration};

use super::hsm::fixture::{self, Fixture};
use crate::common::{
    auto_unseal::{
        SealKeyFiles, TIMEOUT, enter_shares, has_warning, init, restart_with_seals, start_all,
        wait_for_seal_status, wait_until_unsealed, with_seals,
    },
    one_node, three_nodes, time_limit,
};
use keystead_chaos::{Builder, Cluster, Result, wait};
use serde_json::{Value, json};

/// Checks that three nodes unseal themselves after initialization and again after all were killed.
async fn assert_unseals_itself(cluster: &Cluster, kind: &str) {
    let shares = init(cluster).await;
    assert_eq!(shares.len(), 5);
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    for node in cluster.nodes() {
        let status = wait_until_unsealed(node).await;
        assert_eq!((&status["type"], &status["recovery_seal"]), (&json!(kind), &json!(true)), "{status}");
        assert_eq!((&status["t"], &status["n"]), (&json!(3), &json!(5)), "{status}");
    }
    cluster.mount_kv().await.unwrap();
    cluster.at(0).put("a", &json!({ "v": "kept" })).await.unwrap();
    cluster.kill_together(&[0, 1, 2]).unwrap();
    start_all(cluster).await;
    for (at, node) in cluster.nodes().iter().enumerate() {
        wait_until_unsealed(node).await;
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
        assert_eq!(node.get("a").await.unwrap().unwrap()["v"], "kept");
    }
}

#[tokio::test]
async fn three_nodes_unseal_themselves_with_key_files() {
    let keys = SealKeyFiles::new();
    let cluster = Box::pin(with_seals(three_nodes(), keys.stanzas(&["file"])).start()).await.unwrap();
    assert_unseals_itself(&cluster, "file").await;
    let status = wait_until_unsealed(cluster.at(0)).await;
    assert!(
        has_warning(&status, "for development only") && has_warning(&status, "configure a second seal"),
        "{status}"
    );
    let mode = fs::metadata(keys.path("file")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[tokio::test]
async fn three_nodes_unseal_themselves_with_a_token() {
    let Some(fixture) = Fixture::new() else { return };
    let stanza = format!(
        "seal \"pkcs11\" {{\n  lib          = \"{}\"\n  token_label  = \"zone-a\"\n  pin          = \"{}\"\n  key_label    = \
         \"keystead\"\n  generate_key = true\n}}",
        fixture.module.display(),
        fixture::PIN
    );
    let builder = with_seals(Builder::new(fixture.path("helper"), 3), vec![stanza.clone()]);
    let cluster = Box::pin(builder.start()).await.unwrap();
    assert_unseals_itself(&cluster, "pkcs11").await;
    // Without its token an unsealed node keeps serving, and a restarted node stays sealed. The
    // restarted node unseals itself when the token returns.
    let aside = fixture.path("aside");
    fs::rename(fixture.path("tokens"), &aside).unwrap();
    cluster.at(0).put("b", &json!({ "v": "written without a token" })).await.unwrap();
    cluster.at(2).kill();
    cluster.at(2).start().await.unwrap();
    wait_for_seal_status(cluster.at(2), "to report the missing token", |status| {
        status["sealed"] == true && has_warning(status, "does not work")
    })
    .await;
    fs::rename(&aside, fixture.path("tokens")).unwrap();
    wait_until_unsealed(cluster.at(2)).await;
    cluster.wait_writable(2, TIMEOUT).await.unwrap();
    assert_eq!(cluster.at(2).get("b").await.unwrap().unwrap()["v"], "written without a token");
    // A second token is configured later. The leader creates a key on it and wraps the root key
    // with it. Then the second token alone unseals the nodes.
    fixture.token("zone-b");
    let second = stanza.replace("zone-a", "zone-b").replace("\n}", "\n  name = \"west\"\n}");
    restart_with_seals(&cluster, &[stanza, second.clone()]).await;
    let both = |status: &Value| {
        let lacking =
            ["is not wrapped", "second seal", "does not work"].iter().any(|text| has_warning(status, text));
        status["sealed"] == false && !lacking
    };
    for node in cluster.nodes() {
        wait_for_seal_status(node, "to have two wraps", both).await;
    }
    restart_with_seals(&cluster, &[second]).await;
    for node in cluster.nodes() {
        wait_until_unsealed(node).await;
    }
}

#[tokio::test]
async fn either_of_two_seals_unseals_the_vault() {
    let keys = SealKeyFiles::new();
    let cluster = Box::pin(with_seals(one_node(), keys.stanzas(&["east", "west"])).start()).await.unwrap();
    init(&cluster).await;
    let node = cluster.at(0);
    let status_of_both = wait_until_unsealed(node).await;
    assert!(!has_warning(&status_of_both, "second seal"), "{status_of_both}");
    for gone in ["east", "west"] {
        let aside = keys.path("aside");
        fs::rename(keys.path(gone), &aside).unwrap();
        node.kill();
        node.start().await.unwrap();
        let status = wait_until_unsealed(node).await;
        assert_eq!(has_warning(&status, "seal \"east\" does not work"), gone == "east", "{status}");
        let backends = node.client().without_token().call("GET", "sys/seal-backend-status", None).await;
        let backends = backends.unwrap().ok().unwrap().json();
        assert_eq!(backends["backends"][0]["name"], "east", "{backends}");
        assert_eq!(backends["backends"][0]["healthy"] == false, gone == "east", "{backends}");
        assert_eq!(backends["fully_wrapped"], true, "{backends}");
        let metrics = node.call("GET", "sys/metrics?format=prometheus", None).await.unwrap().text();
        let healthy = format!("keystead_seal_healthy{{seal=\"east\"}} {}", u8::from(gone != "east"));
        assert!(metrics.contains(&healthy), "{healthy}: {metrics}");
        fs::rename(&aside, keys.path(gone)).unwrap();
    }
}

#[tokio::test]
async fn a_seal_that_was_missing_at_init_is_added_later() {
    let keys = SealKeyFiles::new();
    let cluster =
        Box::pin(with_seals(three_nodes(), keys.stanzas(&["east", "there.west"])).start()).await.unwrap();
    init(&cluster).await;
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    let lacks = |status: &Value| has_warning(status, "is not encrypted by the seal \"there.west\"");
    let missing = wait_for_seal_status(cluster.at(0), "to miss a seal", lacks).await;
    assert!(has_warning(&missing, "configure a second seal"), "{missing}");
    fs::create_dir(keys.path("there")).unwrap();
    // The first leader after the restart wraps the root key with the new seal and replicates the
    // result.
    cluster.kill_together(&[0, 1, 2]).unwrap();
    start_all(&cluster).await;
    for node in cluster.nodes() {
        wait_for_seal_status(node, "to have the second wrap", |status| {
            status["sealed"] == false && !lacks(status)
        })
        .await;
    }
    cluster.kill_together(&[0, 1, 2]).unwrap();
    fs::remove_file(keys.path("east")).unwrap();
    start_all(&cluster).await;
    for node in cluster.nodes() {
        let status = wait_until_unsealed(node).await;
        assert!(!has_warning(&status, "\"there.west\" does not work"), "{status}");
    }
}

#[tokio::test]
async fn a_rotated_hsm_key_encrypts_the_root_key_again() {
    let keys = SealKeyFiles::new();
    let cluster = Box::pin(with_seals(one_node(), keys.stanzas(&["east", "west"])).start()).await.unwrap();
    init(&cluster).await;
    let node = cluster.at(0);
    wait_until_unsealed(node).await;
    node.kill();
    fs::remove_file(keys.path("west")).unwrap();
    node.start().await.unwrap();
    // The health check creates a key in the seal. Only the operator knows that it is newer than the lost one.
    wait_until_unsealed(node).await;
    wait_for_seal_status(node, "to warn", |status| has_warning(status, "\"west\" does not work")).await;
    node.call("PUT", "sys/seal-backend-sync", Some(&json!({}))).await.unwrap().ok().unwrap();
    let rewrapped = || async {
        let metrics = node.call("GET", "sys/metrics?format=prometheus", None).await?.text();
        let done =
            metrics.lines().any(|line| line.starts_with("keystead_seal_rewraps_total{seal=\"west\"} 1"));
        if done { Result::Ok(()) } else { Err(keystead_chaos::Error::Broken(metrics)) }
    };
    wait::until("the root key to be wrapped with the new key", TIMEOUT, rewrapped).await.unwrap();
    node.kill();
    fs::remove_file(keys.path("east")).unwrap();
    node.start().await.unwrap();
    wait_until_unsealed(node).await;
}

#[tokio::test]
async fn break_glass_opens_when_every_seal_is_gone() {
    let keys = SealKeyFiles::new();
    let cluster = Box::pin(with_seals(three_nodes(), keys.stanzas(&["file"])).start()).await.unwrap();
    let body = json!({
        "recovery_shares": 1, "recovery_threshold": 1, "break_glass_shares": 3, "break_glass_threshold": 2,
    });
    let made = cluster.at(0).call("PUT", "sys/init", Some(&body)).await.unwrap().ok().unwrap().json();
    for node in cluster.nodes() {
        node.set_token(made["root_token"].as_str().unwrap());
    }
    let shares: Vec<String> = serde_json::from_value(made["break_glass_keys_base64"].clone()).unwrap();
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    cluster.mount_kv().await.unwrap();
    cluster.at(0).put("a", &json!({ "v": "saved" })).await.unwrap();
    let healthy = wait_until_unsealed(cluster.at(0)).await;
    assert!(!has_warning(&healthy, "configure a second seal"), "{healthy}");
    // The nodes stop first, because their health checks would create a new key file.
    cluster.kill_together(&[0, 1, 2]).unwrap();
    fs::remove_file(keys.path("file")).unwrap();
    // A directory at this path prevents the seal from creating a new key file.
    fs::create_dir(keys.path("file")).unwrap();
    start_all(&cluster).await;
    for node in cluster.nodes() {
        let sealed = wait_for_seal_status(node, "to report the missing key", |status| {
            has_warning(status, "does not work")
        })
        .await;
        assert!(has_warning(&sealed, "No seal works. Enter 2 of the 3 break-glass keys"), "{sealed}");
        assert_eq!((&sealed["t"], &sealed["n"]), (&json!(2), &json!(3)), "{sealed}");
        let recovery = json!({ "key": made["recovery_keys_base64"][0] });
        let refused = node.call("PUT", "sys/unseal", Some(&recovery)).await.unwrap();
        assert_eq!(refused.status, 400);
        assert!(refused.errors().contains("cannot unseal"), "{}", refused.text());
        let answer = enter_shares(node, &shares[1..], false).await;
        assert_eq!(answer.status, 200, "{}", answer.text());
        wait_until_unsealed(node).await;
    }
    for (at, node) in cluster.nodes().iter().enumerate() {
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
        assert_eq!(node.get("a").await.unwrap().unwrap()["v"], "saved");
        // Without a working seal, the node would stay sealed after a restart.
        wait::until(&format!("{} not to be safe to stop", node.name()), TIMEOUT, || async {
            let data = node.call("GET", "sys/ha/safe-to-stop", None).await?.data();
            let found = data["reasons"].to_string().contains("none of its seals works");
            if found { Result::Ok(()) } else { Err(keystead_chaos::Error::Broken(data.to_string())) }
        })
        .await
        .unwrap();
    }
}

#[tokio::test]
async fn safe_to_stop_tests_the_seal_at_that_moment() {
    let keys = SealKeyFiles::new();
    let cluster = Box::pin(with_seals(three_nodes(), keys.stanzas(&["file"])).start()).await.unwrap();
    init(&cluster).await;
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    let reasons = async |node: &keystead_chaos::Node| {
        node.call("GET", "sys/ha/safe-to-stop", None).await.unwrap().ok().unwrap().data()["reasons"]
            .to_string()
    };
    let (aside, key) = (keys.path("aside"), fs::read(keys.path("file")).unwrap());
    // The leader and the standbys.
    for node in cluster.nodes() {
        wait_until_unsealed(node).await;
        fs::write(keys.path("file"), "no key").unwrap();
        let without_key = reasons(node).await;
        assert!(without_key.contains("none of its seals works"), "{without_key}");
        fs::write(keys.path("file"), &key).unwrap();
        fs::rename(node.config_file(), &aside).unwrap();
        let without_file = reasons(node).await;
        assert!(
            without_file.contains("its configuration") && !without_file.contains("seals"),
            "{without_file}"
        );
        fs::rename(&aside, node.config_file()).unwrap();
    }
}

#[tokio::test]
async fn a_vault_migrates_to_auto_unseal_and_back() {
    let keys = SealKeyFiles::new();
    let cluster = Box::pin(three_nodes().ready()).await.unwrap();
    cluster.at(0).put("a", &json!({ "v": "moved" })).await.unwrap();
    let enabled = keys.stanzas(&["file"]);
    restart_with_seals(&cluster, &enabled).await;
    for node in cluster.nodes() {
        wait_for_seal_status(node, "to wait for a migration", |status| status["migration"] == true).await;
        let refused = enter_shares(node, &cluster.shares()[..1], false).await;
        assert_eq!(refused.status, 500);
        assert!(refused.errors().contains("seal migration is pending"), "{}", refused.text());
    }
    // All nodes are killed right after the first one was migrated. The migration must be complete
    // or not have happened.
    let answer = enter_shares(cluster.at(0), &cluster.shares()[..3], true).await;
    assert_eq!(answer.status, 200, "{}", answer.text());
    cluster.kill_together(&[0, 1, 2]).unwrap();
    start_all(&cluster).await;
    let first =
        wait_for_seal_status(cluster.at(0), "to find the vault", |status| status["initialized"] == true)
            .await;
    if first["migration"] == true {
        enter_shares(cluster.at(0), &cluster.shares()[..3], true).await;
    }
    // The remaining nodes unseal themselves.
    for node in cluster.nodes() {
        let moved = wait_until_unsealed(node).await;
        assert!(node.is_running() && moved["type"] != "", "{moved}");
        wait_for_seal_status(node, "to have migrated", |status| {
            status["type"] == "file" && status["migration"] == false
        })
        .await;
    }
    restart_with_seals(&cluster, &enabled).await;
    for (at, node) in cluster.nodes().iter().enumerate() {
        let moved = wait_until_unsealed(node).await;
        assert_eq!((&moved["recovery_seal"], &moved["t"], &moved["n"]), (&json!(true), &json!(3), &json!(5)));
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
        assert_eq!(node.get("a").await.unwrap().unwrap()["v"], "moved");
    }
    // Migrate back to Shamir shares.
    let disabled = enabled[0].replace("\n}", "\n  disabled = true\n}");
    restart_with_seals(&cluster, &[disabled]).await;
    for node in cluster.nodes() {
        wait_for_seal_status(node, "to wait for a migration", |status| {
            status["migration"] == true && status["sealed"] == true
        })
        .await;
    }
    let (share, last) = cluster.shares()[0].split_at(63);
    let another = if last == "A" { "B" } else { "A" };
    let wrong = json!({ "key": format!("{share}{another}"), "migrate": true });
    assert_eq!(cluster.at(1).call("PUT", "sys/unseal", Some(&wrong)).await.unwrap().status, 400);
    for node in cluster.nodes() {
        let enter = async || {
            let pending = node.seal_status().await.unwrap()["migration"] == true;
            enter_shares(node, &cluster.keys().shares[2..], pending).await
        };
        let mut answer = enter().await;
        // The first unsealed node migrates the vault. This can replace the root key during the
        // unseal of the next node, or between two of its shares. The count then starts again.
        let has_started_again = answer.status == 200 && answer.json()["progress"] != 0;
        if has_started_again || answer.text().contains("the root key was replaced during the unseal") {
            answer = enter().await;
        }
        assert_eq!(answer.status, 200, "{}", answer.text());
    }
    for node in cluster.nodes() {
        wait_for_seal_status(node, "to be unsealed by shares", |status| {
            status["type"] == "shamir" && status["sealed"] == false
        })
        .await;
    }
    restart_with_seals(&cluster, &[]).await;
    for node in cluster.nodes() {
        // A node trusts entries in its own log only after a leader has confirmed them.
        wait_for_seal_status(node, "to require unseal keys", |status| status["type"] == "shamir").await;
    }
    cluster.unseal_all().await.unwrap();
    for node in cluster.nodes() {
        assert_eq!(node.get("a").await.unwrap().unwrap()["v"], "moved");
    }
    // Migrate to the file seal again. A node whose disk still has the older wrapped root key may
    // unseal itself. It accepts the shares for the migration too.
    restart_with_seals(&cluster, &enabled).await;
    for node in cluster.nodes() {
        let pending = |status: &Value| status["type"] == "file" || status["migration"] == true;
        wait_for_seal_status(node, "to wait for the migration or to be unsealed", pending).await;
        enter_shares(node, &cluster.keys().shares[..3], true).await;
    }
    for node in cluster.nodes() {
        wait_for_seal_status(node, "to have migrated again", |status| {
            status["type"] == "file" && status["sealed"] == false
        })
        .await;
    }
}

/// Nodes to kill, and when.
/// `None` is before the last share, `Some` the delay after sending it.
type Kill = (&'static [usize], Option<Duration>);

#[tokio::test]
async fn a_killed_seal_migration_is_atomic() {
    const ALL: &[usize] = &[0, 1, 2];
    let after = |ms| Some(Duration::from_millis(ms));
    // Node 0 proposes the log entry, node 2 applies it.
    let kills: [Kill; 7] = [
        (ALL, None),
        (ALL, after(0)),
        (ALL, after(15)),
        (ALL, after(60)),
        (&[0], after(15)),
        (&[2], after(0)),
        (&[2], after(30)),
    ];
    for (killed, delay) in kills.into_iter().step_by(crate::common::test_size(3, 1, 1)) {
        let keys = SealKeyFiles::new();
        let cluster = Box::pin(three_nodes().ready()).await.unwrap();
        cluster.at(0).put("a", &json!({ "v": "kept" })).await.unwrap();
        restart_with_seals(&cluster, &keys.stanzas(&["file"])).await;
        for node in cluster.nodes() {
            wait_for_seal_status(node, "to wait for a migration", |status| status["migration"] == true).await;
        }
        let last = json!({ "key": cluster.shares()[2], "migrate": true });
        enter_shares(cluster.at(0), &cluster.shares()[..2], true).await;
        if let Some(delay) = delay {
            let sent = cluster.at(0).call("PUT", "sys/unseal", Some(&last));
            // The response may be lost with the node.
            let (_, ()) = tokio::join!(sent, async {
                tokio::time::sleep(delay).await;
                cluster.kill_together(killed).unwrap();
            });
        } else {
            cluster.kill_together(killed).unwrap();
        }
        for at in killed {
            cluster.at(*at).start().await.unwrap();
        }
        // Nodes that still wait for the migration receive the shares again.
        let moved = |status: &Value| {
            status["type"] == "file" && status["sealed"] == false && status["migration"] == false
        };
        let settle = || async {
            let mut all = Vec::new();
            for node in cluster.nodes() {
                let status = node.seal_status().await?;
                if status["migration"] == true {
                    for share in cluster.shares() {
                        let body = json!({ "key": share, "migrate": true });
                        // The node may have unsealed itself meanwhile and refuse the share.
                        node.call("PUT", "sys/unseal", Some(&body)).await?;
                    }
                }
                all.push(status);
            }
            if all.iter().all(moved) {
                Result::Ok(())
            } else {
                Err(keystead_chaos::Error::Broken(format!("{killed:?} {delay:?}: {all:?}")))
            }
        };
        wait::until("all nodes to have migrated", TIMEOUT, settle).await.unwrap();
        for (at, node) in cluster.nodes().iter().enumerate() {
            cluster.wait_writable(at, TIMEOUT).await.unwrap();
            assert_eq!(node.get("a").await.unwrap().unwrap()["v"], "kept", "{killed:?} {delay:?}");
        }
    }
}

#[tokio::test]
async fn a_vault_migrates_from_one_seal_to_another() {
    let keys = SealKeyFiles::new();
    let cluster = Box::pin(with_seals(three_nodes(), keys.stanzas(&["old"])).start()).await.unwrap();
    init(&cluster).await;
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    let mut stanzas = keys.stanzas(&["old", "new"]);
    stanzas[0] = stanzas[0].replace("\n}", "\n  disabled = true\n}");
    restart_with_seals(&cluster, &stanzas).await;
    for node in cluster.nodes() {
        wait_for_seal_status(node, "to be unsealed by the new seal alone", |status| {
            status["sealed"] == false && has_warning(status, "only the seal \"new\"")
        })
        .await;
    }
    fs::remove_file(keys.path("old")).unwrap();
    restart_with_seals(&cluster, &stanzas[1..]).await;
    for node in cluster.nodes() {
        wait_until_unsealed(node).await;
    }
}

#[tokio::test]
async fn a_node_stays_sealed_until_its_seal_returns() {
    let keys = SealKeyFiles::new();
    let cluster = Box::pin(with_seals(one_node(), keys.stanzas(&["file"])).start()).await.unwrap();
    init(&cluster).await;
    let node = cluster.at(0);
    wait_until_unsealed(node).await;
    node.kill();
    let aside = keys.path("aside");
    fs::rename(keys.path("file"), &aside).unwrap();
    node.start().await.unwrap();
    let gone = |status: &Value| status["sealed"] == true && has_warning(status, "does not work");
    let warned = wait_for_seal_status(node, "to report the missing key", gone).await;
    assert!(!has_warning(&warned, "cannot read"), "a client without a token gets no details: {warned}");
    assert!(node.log().contains("cannot read the key file"), "{}", node.log());
    // A different key in the file must be refused.
    fs::write(keys.path("file"), format!("{}\n", "ab".repeat(32))).unwrap();
    fs::set_permissions(keys.path("file"), fs::Permissions::from_mode(0o600)).unwrap();
    wait::until_now("the other key to be refused", TIMEOUT, || {
        let log = node.log();
        if log.contains("wrapped the root key") { Ok(()) } else { Err(log) }
    })
    .await
    .unwrap();
    fs::rename(&aside, keys.path("file")).unwrap();
    let status = wait_until_unsealed(node).await;
    assert!(!has_warning(&status, "does not work"), "{status}");
}

#[tokio::test]
async fn recovery_keys_cannot_unseal() {
    let keys = SealKeyFiles::new();
    let cluster = Box::pin(with_seals(one_node(), keys.stanzas(&["file"])).start()).await.unwrap();
    let node = cluster.at(0);
    for (body, text) in [
        (json!({ "secret_shares": 5, "secret_threshold": 3 }), "not applicable to seal type file"),
        (json!({}), "shares must be at least one"),
        (json!({ "recovery_shares": 2, "recovery_threshold": 3 }), "threshold cannot be larger than shares"),
    ] {
        let refused = node.call("PUT", "sys/init", Some(&body)).await.unwrap();
        assert_eq!(refused.status, 400);
        assert!(refused.errors().contains(text), "{}", refused.text());
    }
    let shares = init(&cluster).await;
    wait_until_unsealed(node).await;
    node.call("PUT", "sys/seal", None).await.unwrap().ok().unwrap();
    for share in &shares {
        let refused = node.call("PUT", "sys/unseal", Some(&json!({ "key": share }))).await.unwrap();
        assert_eq!(refused.status, 400);
        assert!(refused.errors().contains("recovery keys cannot"), "{}", refused.text());
    }
    let wait_time = time_limit(Duration::from_secs(1));
    let opened = wait::until("the node to unseal itself", wait_time, || async {
        let status = node.seal_status().await?;
        match status["sealed"] == false {
            true => Result::Ok(()),
            false => Err(keystead_chaos::Error::Broken(status.to_string())),
        }
    });
    assert!(opened.await.is_err(), "a node sealed by an operator stays sealed");
    node.kill();
    node.start().await.unwrap();
    wait_until_unsealed(node).await;
}

#[tokio::test]
async fn the_key_of_a_file_seal_is_only_in_its_file() {
    let keys = SealKeyFiles::new();
    let cluster = Box::pin(with_seals(one_node(), keys.stanzas(&["file"])).start()).await.unwrap();
    init(&cluster).await;
    wait_until_unsealed(cluster.at(0)).await;
    let text = fs::read_to_string(keys.path("file")).unwrap();
    let key = hex::decode(text.trim()).unwrap();
    let mut files = 0;
    walk(cluster.directory(), &mut |path| {
        let bytes = fs::read(path).unwrap();
        let holds = |needle: &[u8]| bytes.windows(needle.len()).any(|part| part == needle);
        assert!(!holds(&key) && !holds(text.trim().as_bytes()), "{}", path.display());
        files += 1;
    });
    assert!(files > 3, "{files} files were looked at");
}

fn walk(directory: &Path, each: &mut impl FnMut(&Path)) {
    for entry in fs::read_dir(directory).unwrap().flatten() {
        let path = entry.path();
        if path.is_dir() { walk(&path, each) } else { each(&path) }
    }
}

#[tokio::test]
async fn a_seal_is_replaced_without_names_as_in_vault() {
    let keys = SealKeyFiles::new();
    let stanza =
        |name: &str, more: &str| format!("seal \"file\" {{\npath = {:?}\n{more}\n}}", keys.path(name));
    let cluster = Box::pin(with_seals(one_node(), vec![stanza("old", "")]).start()).await.unwrap();
    let shares = init(&cluster).await;
    wait_until_unsealed(cluster.at(0)).await;
    // The directory of the new key is missing, so the new seal does not work at first.
    restart_with_seals(&cluster, &[stanza("old", "disabled = \"true\""), stanza("there.new", "")]).await;
    assert_eq!(enter_shares(cluster.at(0), &shares[..1], true).await.status, 500);
    assert!(has_warning(&wait_until_unsealed(cluster.at(0)).await, "keep the disabled seal"));
    fs::create_dir(keys.path("there")).unwrap();
    let answer = enter_shares(cluster.at(0), &shares[..3], true).await;
    assert_eq!((answer.status, &answer.json()["sealed"]), (200, &json!(false)), "{}", answer.text());
    assert!(!has_warning(&answer.json(), "keep the disabled seal"), "{}", answer.text());
    cluster.at(0).stop().await.unwrap();
    fs::remove_file(keys.path("old")).unwrap();
    restart_with_seals(&cluster, &[stanza("there.new", "")]).await;
    wait_until_unsealed(cluster.at(0)).await;
}

#[tokio::test]
async fn node_with_an_old_seal_does_not_bring_its_key_back() {
    let key =
        |role: &str, id: &str| format!("{role}_key = \"{}\"\n{role}_key_id = \"{id}\"\n", id.repeat(32));
    let seal = |keys: String| format!("seal \"static\" {{\n{keys}}}");
    let cluster =
        Box::pin(with_seals(three_nodes(), vec![seal(key("current", "a1"))]).start()).await.unwrap();
    init(&cluster).await;
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    wait_until_unsealed(cluster.at(2)).await;
    cluster.kill_together(&[0, 1, 2]).unwrap();
    for node in &cluster.nodes()[..2] {
        node.configure(|config| {
            config.lines.retain(|line| !line.starts_with("seal "));
            config.lines.push(seal(key("current", "b2") + &key("previous", "a1")));
        });
        node.start().await.unwrap();
    }
    let leader = cluster.leader_among(&[0, 1], TIMEOUT).await.unwrap();
    let rewrapped = "this seal has encrypted the root key";
    wait::until(rewrapped, TIMEOUT, || async {
        let log = cluster.at(leader).log();
        if log.contains(rewrapped) { Ok(()) } else { Err(log) }
    })
    .await
    .unwrap();
    // Alone, the third node unseals itself from its old state.
    let old = cluster.at(2);
    cluster.kill_together(&[0, 1]).unwrap();
    old.start().await.unwrap();
    wait_until_unsealed(old).await;
    cluster.at(leader).start().await.unwrap();
    wait::until("the node with the old seal leads", TIMEOUT, || async {
        match cluster.leader_among(&[leader, 2], TIMEOUT).await.unwrap() {
            2 => Ok(()),
            other => Err(cluster.at(other).call("PUT", "sys/step-down", None).await.unwrap().text()),
        }
    })
    .await
    .unwrap();
    // This request tests the seals at once.
    let reasons = old.call("GET", "sys/ha/safe-to-stop", None).await.unwrap().text();
    assert!(reasons.contains("none of its seals works"), "{reasons}");
    assert!(!old.log().contains(rewrapped));
}

#[tokio::test]
async fn migration_is_refused_on_a_node_without_a_vote() {
    let keys = SealKeyFiles::new();
    let cluster = Box::pin(three_nodes().ready()).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let node = cluster.at(cluster.others(leader)[0]);
    let body = json!({ "server_id": node.name() });
    cluster.at(leader).call("PUT", "sys/storage/raft/demote", Some(&body)).await.unwrap().ok().unwrap();
    // The read waits until the node has the change.
    node.get("a").await.unwrap();
    node.stop().await.unwrap();
    node.start().await.unwrap();
    restart_with_seals(&cluster, &keys.stanzas(&["file"])).await;
    wait_for_seal_status(node, "to name the next step", |status| has_warning(status, "-migrate` on a voter"))
        .await;
    let refused = enter_shares(node, &cluster.shares()[..1], true).await;
    assert!(refused.errors().contains("this node has no vote"), "{}", refused.text());
    assert_eq!(enter_shares(cluster.at(leader), &cluster.shares()[..3], true).await.status, 200);
    wait_until_unsealed(node).await;
}
