//! Each of these tests fails when the safety mechanism that it covers is switched off (see
//! `keystead_storage::Safety`); `tests/run --all` checks that. The test for request deduplication
//! is `a_write_runs_once_when_the_leader_dies_before_it_answers` in `failover.rs`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use crate::common::{ready_cluster, three_nodes};
use keystead_chaos::Direction::{Replies, Requests};
use serde_json::json;

#[tokio::test]
async fn a_deposed_leader_serves_no_stale_read() {
    let cluster = Box::pin(three_nodes().with_net().ready()).await.unwrap();
    let old = cluster.leader().await.unwrap();
    let others = cluster.others(old);
    cluster.at(old).put("term", &json!({ "of": "old" })).await.unwrap();
    let client = cluster.at(old).client().with_timeout(Duration::from_millis(500));
    assert_eq!(client.call("GET", "secret/data/term", None).await.unwrap().status, 200);

    cluster.net().isolate(old);
    cluster.leader_among(&others, Duration::from_secs(20)).await.unwrap();
    cluster.at(others[0]).put("term", &json!({ "of": "new" })).await.unwrap();

    // From here on the old value is stale.
    let end = Instant::now() + Duration::from_secs(4);
    let mut asked = 0;
    while Instant::now() < end {
        asked += 1;
        if let Ok(answer) = client.call("GET", "secret/data/term", None).await {
            assert_ne!(answer.data()["data"]["of"], "old", "a stale read after {asked} tries");
        }
    }
    assert!(asked > 1);
    cluster.net().heal();
    cluster.wait_writable(old, Duration::from_secs(20)).await.unwrap();
    assert_eq!(cluster.at(old).get("term").await.unwrap().unwrap()["of"], "new");
}

#[tokio::test]
async fn late_answers_renew_no_lease() {
    late_answers_confirm_no_read("lease").await;
}

#[tokio::test]
async fn late_answers_confirm_no_quorum_read() {
    late_answers_confirm_no_read("quorum").await;
}

/// Holds the answers to an append back until another leader has written, then delivers them.
async fn late_answers_confirm_no_read(reads: &'static str) {
    const OLD: usize = 0;
    let builder = three_nodes().with_net().configure(move |at, config| {
        config.lines.push(format!("linearizable_reads = \"{reads}\""));
        if at == OLD {
            // The first leader waits long for answers.
            config.storage_lines.push("performance_multiplier = 10".into());
        }
    });
    let cluster = Box::pin(builder.ready()).await.unwrap();
    assert_eq!(cluster.leader().await.unwrap(), OLD);
    let (net, others) = (cluster.net(), cluster.others(OLD));
    cluster.at(OLD).put("term", &json!({ "of": "old" })).await.unwrap();

    for &other in &others {
        net.block(OLD, other, Replies);
        net.block(other, OLD, Requests);
    }
    let client = cluster.at(OLD).client();
    let write = tokio::spawn(async move {
        client.call("POST", "secret/data/held-back", Some(&json!({ "data": {} }))).await.unwrap().status
    });
    // The next heartbeat waits for the answer to the last one, so the others elect a leader.
    cluster.leader_among(&others, Duration::from_secs(20)).await.unwrap();
    net.isolate(OLD);
    cluster.at(others[0]).put("term", &json!({ "of": "new" })).await.unwrap();

    let read = |timeout_ms| {
        let client = cluster.at(OLD).client().with_timeout(Duration::from_millis(timeout_ms));
        tokio::spawn(async move {
            if let Ok(answer) = client.call("GET", "secret/data/term", None).await {
                assert_ne!(answer.data()["data"]["of"], "old", "a stale read");
            }
        })
    };
    let waiting = read(3_000);
    read(300).await.unwrap();
    // The first answer commits the write. The leader then sends an append without entries, which is blocked.
    net.unblock(OLD, others[0], Replies);
    assert_eq!(write.await.unwrap(), 200);
    net.unblock(OLD, others[1], Replies);
    while !waiting.is_finished() {
        read(100).await.unwrap();
    }
    waiting.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_read_of_several_records_is_one_point_in_time() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let metadata = json!({ "max_versions": 1 });
    cluster.at(leader).call("POST", "secret/metadata/point", Some(&metadata)).await.unwrap().ok().unwrap();
    cluster.at(leader).put("point", &json!({ "n": 1 })).await.unwrap();

    // With one version kept, each write deletes the data of the version before. A reader that mixes
    // two points in time sees a missing version or the data of another one.
    let stop = Arc::new(AtomicBool::new(false));
    let writes = Arc::new(AtomicU64::new(0));
    let writers: Vec<_> = (0..4)
        .map(|_| {
            let (client, stop, writes) = (cluster.at(leader).client(), stop.clone(), writes.clone());
            tokio::spawn(async move {
                while !stop.load(Ordering::Acquire) {
                    let body = json!({ "data": { "n": 1 } });
                    client.call("POST", "secret/data/point", Some(&body)).await.unwrap().ok().unwrap();
                    writes.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    let end = Instant::now() + Duration::from_secs(10);
    let readers: Vec<_> = (0..6)
        .map(|reader| {
            let client = cluster.at(reader % 3).client();
            tokio::spawn(async move {
                let mut seen = 0;
                while Instant::now() < end {
                    let answer = client.call("GET", "secret/data/point", None).await.unwrap();
                    assert_eq!(answer.status, 200, "{}", answer.text());
                    let data = answer.data();
                    assert_eq!(data["data"]["n"], 1, "a version without its data: {data}");
                    assert_eq!(data["metadata"]["destroyed"], false, "{data}");
                    seen += 1;
                }
                seen
            })
        })
        .collect();
    let mut reads = 0;
    for reader in readers {
        reads += reader.await.unwrap();
    }
    stop.store(true, Ordering::Release);
    for writer in writers {
        writer.await.unwrap();
    }
    let writes = writes.load(Ordering::Relaxed);
    assert!(reads > 100 && writes > 100, "{reads} reads, {writes} writes: too few to prove anything");
}
