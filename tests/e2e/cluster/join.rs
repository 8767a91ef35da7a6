//! Initializing a cluster, joining it and leaving it.

use std::time::Duration;

use crate::common::{one_node, ready_cluster, test_size, three_nodes, time_limit};
use keystead_chaos::{Cluster, Node, Output, Pki, wait};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Enters the unseal keys on a node that may have to wait before it can join.
/// Returns the output for the last key.
async fn enter_keys(cluster: &Cluster, node: &Node) -> Output {
    wait::until("the node to know of the cluster", TIMEOUT, || async {
        let status = node.seal_status().await.map_err(|error| error.to_string())?;
        if status["initialized"] == true { Ok(()) } else { Err(status.to_string()) }
    })
    .await
    .unwrap();
    let address = format!("-address=https://{}", node.api());
    let mut last = None;
    for share in cluster.shares() {
        let output = cluster.cli(0).run(&["operator", "unseal", &address, share]).await.unwrap();
        assert_eq!(output.code, 0, "{output:?}");
        last = Some(output);
    }
    last.unwrap()
}

#[tokio::test]
async fn a_cluster_is_initialized_once() {
    let mut cluster = Box::pin(three_nodes().start()).await.unwrap();
    cluster.init(0).await.unwrap();
    let body = json!({ "secret_shares": 5, "secret_threshold": 3 });
    let twice = cluster.at(0).call("PUT", "sys/init", Some(&body)).await.unwrap();
    assert_eq!(twice.status, 400);
    assert!(twice.errors().contains("Vault is already initialized"), "{}", twice.text());
    // Another node refuses too, although no share was entered there. It finds the vault through its
    // own configuration.
    let elsewhere = cluster.at(1).call("PUT", "sys/init", Some(&body)).await.unwrap();
    assert_eq!(elsewhere.status, 400);
    assert!(elsewhere.errors().contains("Vault is already initialized"), "{}", elsewhere.text());
}

#[tokio::test]
async fn simultaneous_init_on_two_nodes_creates_one_vault() {
    let body = json!({ "secret_shares": 1, "secret_threshold": 1 });
    for round in 0..test_size(2, 6, 20) {
        let cluster = Box::pin(three_nodes().start()).await.unwrap();
        let asked = [round % 3, (round + 1) % 3];
        let (first, second) = tokio::join!(
            cluster.at(asked[0]).call("PUT", "sys/init", Some(&body)),
            cluster.at(asked[1]).call("PUT", "sys/init", Some(&body))
        );
        let answers = asked.into_iter().zip([first.unwrap(), second.unwrap()]);
        let (made, refused): (Vec<_>, Vec<_>) = answers.partition(|(_, answer)| answer.status == 200);
        let why: Vec<_> = refused.iter().map(|(_, answer)| answer.text()).collect();
        assert_eq!(made.len(), 1, "round {round}: {why:?}");
        assert_eq!(refused[0].1.status, 400);
        assert!(refused[0].1.errors().contains("Vault is already initialized"), "{why:?}");
        // The refused node joins like the third one.
        let share = made[0].1.json()["keys_base64"][0].as_str().unwrap().to_owned();
        let first = made[0].0;
        for at in [first, (first + 1) % 3, (first + 2) % 3] {
            let node = cluster.at(at);
            wait::until("the node to find the vault", TIMEOUT, || async {
                let status = node.seal_status().await.map_err(|error| error.to_string())?;
                if status["initialized"] == true { Ok(()) } else { Err(status.to_string()) }
            })
            .await
            .unwrap();
            node.set_token(made[0].1.json()["root_token"].as_str().unwrap());
            node.unseal(std::slice::from_ref(&share)).await.unwrap();
        }
        cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    }
}

#[tokio::test]
async fn init_succeeds_while_other_nodes_are_down() {
    let mut cluster = Box::pin(three_nodes().start()).await.unwrap();
    cluster.at(1).kill();
    cluster.at(2).pause().unwrap();
    let began = std::time::Instant::now();
    cluster.init(0).await.unwrap();
    assert!(began.elapsed() < time_limit(Duration::from_secs(5)), "{:?}", began.elapsed());
    cluster.at(2).resume().unwrap();
    cluster.at(1).start().await.unwrap();
    cluster.unseal_all().await.unwrap();
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn other_nodes_can_be_initialized_after_a_failed_init() {
    let seal = "seal \"file\" {\n  path = \"/proc/none/key\"\n}";
    let cluster =
        three_nodes().configure(move |at, config| config.lines.extend((at == 0).then(|| seal.to_owned())));
    let mut cluster = Box::pin(cluster.start()).await.unwrap();
    let body = json!({ "recovery_shares": 1, "recovery_threshold": 1 });
    let failed = cluster.at(0).call("PUT", "sys/init", Some(&body)).await.unwrap();
    assert_eq!(failed.status, 500, "{}", failed.text());
    assert!(failed.errors().contains("/proc/none/key"), "{}", failed.text());
    cluster.init(1).await.unwrap();
}

#[tokio::test]
async fn an_unseal_key_of_another_vault_is_refused() {
    let cluster = ready_cluster().await;
    let mut foreign = Box::pin(one_node().named("f").start()).await.unwrap();
    foreign.init(0).await.unwrap();
    let newcomer = cluster.node(cluster.new_node_config("n4").unwrap());
    newcomer.start().await.unwrap();
    wait::until("the new node to find the cluster", TIMEOUT, || async {
        let status = newcomer.seal_status().await.map_err(|error| error.to_string())?;
        if status["initialized"] == true { Ok(()) } else { Err(status.to_string()) }
    })
    .await
    .unwrap();
    let body = json!({ "key": foreign.keys().shares[0] });
    let refused = newcomer.call("PUT", "sys/unseal", Some(&body)).await.unwrap();
    assert_eq!(refused.status, 400);
    assert!(refused.errors().contains("another vault"), "{}", refused.text());
    assert_eq!(cluster.servers().await.unwrap().len(), 3);
}

#[tokio::test]
async fn an_initialized_node_refuses_to_join_another_cluster() {
    let cluster = ready_cluster().await;
    let mut config = cluster.new_node_config("n4").unwrap();
    let retry_join = std::mem::take(&mut config.retry_join);
    let loner = cluster.node(config);
    loner.start().await.unwrap();
    let body = json!({ "secret_shares": 1, "secret_threshold": 1 });
    let made = loner.call("PUT", "sys/init", Some(&body)).await.unwrap().ok().unwrap().json();
    loner.stop().await.unwrap();
    // The operator then adds the cluster to the configuration file.
    loner.configure(|config| config.retry_join = retry_join);
    loner.start().await.unwrap();
    loner.unseal(&[made["keys_base64"][0].as_str().unwrap().to_owned()]).await.unwrap();
    wait::until_now("the reason in its log", TIMEOUT, || {
        let log = loner.log();
        let told = log.contains("another cluster") && log.contains("data directory");
        if told { Ok(()) } else { Err(log[log.len().saturating_sub(1_500)..].to_owned()) }
    })
    .await
    .unwrap();
    assert_eq!(cluster.servers().await.unwrap().len(), 3);
    cluster.wait_writable(0, TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_new_node_becomes_a_voter_with_all_data() {
    let cluster = ready_cluster().await;
    cluster.at(0).put("old", &json!({ "n": 1 })).await.unwrap();
    let newcomer = cluster.node(cluster.new_node_config("n4").unwrap());
    newcomer.start().await.unwrap();
    cluster.unseal(&newcomer).await.unwrap();
    cluster.wait_for_voters(4, TIMEOUT).await.unwrap();
    newcomer.wait_for_health(&[429], TIMEOUT).await.unwrap();
    assert_eq!(newcomer.get("old").await.unwrap().unwrap()["n"], 1);
    newcomer.put("new", &json!({ "n": 2 })).await.unwrap();
    assert_eq!(cluster.at(0).get("new").await.unwrap().unwrap()["n"], 2);
}

#[tokio::test]
async fn a_wiped_node_replaces_its_old_member() {
    let cluster = ready_cluster().await;
    cluster.at(0).put("kept", &json!({ "n": 1 })).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let wiped = cluster.others(leader)[0];
    let node = cluster.at(wiped);
    let before = std::fs::read(node.data_dir().join("identity")).unwrap();
    node.kill();
    node.wipe().unwrap();
    node.start().await.unwrap();
    // The old member must be silent for ten seconds before the node can replace it. The node
    // accepts the keys earlier and then joins by itself.
    let accepted = enter_keys(&cluster, node).await;
    let told = accepted.stderr.contains("keeps trying to join the cluster")
        && accepted.stderr.contains(&format!("{} was seen", node.name()));
    assert!(told || accepted.stdout.contains("HA Mode"), "{accepted:?}");
    node.wait_for_health(&[200, 429], TIMEOUT).await.unwrap();
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    assert_eq!(cluster.servers().await.unwrap().len(), 3, "the old member is gone");
    assert_ne!(std::fs::read(node.data_dir().join("identity")).unwrap(), before);
    node.wait_for_health(&[200, 429], TIMEOUT).await.unwrap();
    assert_eq!(node.get("kept").await.unwrap().unwrap()["n"], 1);
    // The new member is a voter: with another node down, two nodes still form a quorum.
    let other = cluster.others(leader).into_iter().find(|at| *at != wiped).unwrap();
    cluster.at(other).kill();
    cluster.wait_writable(leader, TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_second_node_with_the_same_name_is_refused() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let taken = cluster.at(cluster.others(leader)[0]).name();
    let mut config = cluster.new_node_config("impostor").unwrap();
    config.node_id = taken.clone();
    let impostor = cluster.node(config);
    // The node has its own data directory and only uses the same name.
    impostor.configure(|config| config.data = cluster.directory().join("impostor/data"));
    impostor.start().await.unwrap();
    let waits = enter_keys(&cluster, &impostor).await;
    assert!(waits.stdout.contains("Unseal Progress"), "the node must not join: {waits:?}");
    let remedy = format!("{taken} is running already. Give this node another node_id");
    assert!(waits.stderr.contains(&remedy), "{waits:?}");
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
    for at in 0..3 {
        cluster.wait_writable(at, TIMEOUT).await.unwrap();
    }
}

#[tokio::test]
async fn a_removed_member_cannot_return_with_its_old_data() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let [removed, through] = cluster.others(leader)[..] else { panic!("three nodes") };
    let name = cluster.at(removed).name();
    let output = cluster.cli(through).run(&["operator", "raft", "remove-peer", &name]).await.unwrap();
    assert_eq!(
        (output.code, output.stdout.as_str()),
        (0, "Peer removed successfully!\n"),
        "{}",
        output.stderr
    );
    wait::until("two members", TIMEOUT, || async {
        let answer = cluster.at(leader).call("GET", "sys/storage/raft/configuration", None).await;
        let servers = answer.map_err(|error| error.to_string())?.data()["config"]["servers"].clone();
        if servers.as_array().is_some_and(|servers| servers.len() == 2) {
            Ok(())
        } else {
            Err(servers.to_string())
        }
    })
    .await
    .unwrap();
    let again = cluster.cli(through).run(&["operator", "raft", "remove-peer", &name]).await.unwrap();
    assert!(again.code == 0 && again.stdout.is_empty(), "no member was removed: {again:?}");
    assert!(again.stderr.contains("There is no peer"), "{again:?}");
    cluster.wait_writable(leader, TIMEOUT).await.unwrap();
    // A restart with the old identity does not help: the certificate is valid, but the Raft id
    // was removed.
    cluster.at(removed).kill();
    cluster.at(removed).start().await.unwrap();
    wait::until_now("the refusal in its log, or its peers'", TIMEOUT, || {
        let logs = [cluster.at(removed).log(), cluster.at(leader).log(), cluster.at(through).log()].concat();
        if logs.contains("was removed from the cluster") { Ok(()) } else { Err("nothing said".into()) }
    })
    .await
    .unwrap();
    let through = format!("https://{}", cluster.at(leader).api());
    wait::until("`operator raft join` to be refused", TIMEOUT, || async {
        let output = cluster.cli(removed).run(&["operator", "raft", "join", &through]).await.unwrap();
        let told =
            output.code == 2 && output.stderr.contains("run `keystead operator raft rebuild -config=FILE`");
        if told { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await
    .unwrap();
    assert_eq!(cluster.servers().await.unwrap().len(), 2);
    cluster.wait_writable(leader, TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn unseal_keys_are_accepted_right_after_init() {
    let mut cluster = Box::pin(three_nodes().start()).await.unwrap();
    cluster.init(0).await.unwrap();
    for node in cluster.nodes() {
        node.unseal(cluster.shares()).await.unwrap();
    }
    cluster.wait_for_voters(3, TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn an_empty_node_says_why_it_reaches_no_member() {
    let cluster = ready_cluster().await;
    let foreign = Pki::new(&cluster.directory().join("foreign")).unwrap();
    let mut config = cluster.new_node_config("n4").unwrap();
    let good = cluster.pki().ca_file();
    let member = cluster.at(0).api();
    let closed = ([127, 0, 0, 1], 1).into();
    config.retry_join = vec![(config.api, good.clone()), (member, foreign.ca_file()), (closed, good)];
    config
        .storage_lines
        .push("retry_join {\n    leader_api_addr = \"https://nobody.invalid:8200\"\n  }".to_owned());
    let node = cluster.node(config);
    node.start().await.unwrap();
    let said = [
        format!(
            "This node is empty and reaches no member: https://{member}: certificate signed by unknown authority"
        ),
        "https://127.0.0.1:1: connection refused".to_owned(),
        "https://nobody.invalid:8200: no such host nobody.invalid".to_owned(),
        "Do not run `operator init` if a vault exists.".to_owned(),
    ];
    wait::until("the reasons in its status", TIMEOUT, || async {
        let status = node.seal_status().await.map_err(|error| error.to_string())?;
        let warnings = status["warnings"].to_string();
        if said.iter().all(|text| warnings.contains(text)) { Ok(()) } else { Err(warnings) }
    })
    .await
    .unwrap();
    let body = json!({ "key": cluster.shares()[0] });
    let refused = node.call("PUT", "sys/unseal", Some(&body)).await.unwrap();
    assert_eq!(refused.status, 400);
    for text in &said {
        assert!(refused.errors().contains(text), "{text}: {}", refused.text());
        assert!(node.log().contains(text), "{text}: {}", node.log());
    }
    assert!(!refused.errors().contains(&format!("{}:", node.api())), "the node does not list itself");
    let body = json!({ "secret_shares": 1, "secret_threshold": 1 });
    let second_vault = node.call("PUT", "sys/init", Some(&body)).await.unwrap();
    assert_eq!(second_vault.status, 400);
    assert!(second_vault.errors().contains("a vault may exist already"), "{}", second_vault.text());

    // The running node uses the file as soon as it is corrected.
    std::fs::copy(cluster.pki().ca_file(), foreign.ca_file()).unwrap();
    cluster.unseal(&node).await.unwrap();
}

#[tokio::test]
async fn a_client_cannot_take_the_init_lock() {
    let mut cluster = Box::pin(one_node().prepare()).await.unwrap();
    let node = cluster.at(0);
    let mut other = keystead_chaos::MockServer::start(&cluster.pki().issue("other").unwrap()).await.unwrap();
    node.configure(|config| config.retry_join = vec![(other.address, cluster.pki().ca_file())]);
    node.start().await.unwrap();
    let client = node.client();
    // The false question arrives while the node waits for the answer to its own.
    let answering = tokio::spawn(async move {
        while let Some(request) = other.next().await {
            if request.path.ends_with("/init-lock") {
                let question = json!({ "server_id": "!", "process_id": "x", "restores": "" });
                client.call("PUT", "sys/storage/raft/bootstrap/init-lock", Some(&question)).await.unwrap();
                request.answer(200, json!({ "answer": "allowed" }));
            } else {
                request.answer(503, json!({ "errors": ["Vault is sealed"] }));
            }
        }
    });
    cluster.init(0).await.unwrap();
    answering.abort();
}
