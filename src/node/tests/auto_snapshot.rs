//! Tests of scheduled snapshots on one node.

use keystead_raft::Application as _;
use metrics_exporter_prometheus::PrometheusBuilder;
use serde_json::json;

use super::*;
use crate::{
    core::{
        Core, Settings,
        sys::cluster::snapshot_auto::{Schedule, ScheduleStatus, Target},
    },
    logical::{Operation, Request, RequestPath, ResponseBody},
    node::snapshot::{
        auto_snapshot::{SnapshotsInProgress, VerifyError},
        store::SnapshotStore,
    },
};

/// An unsealed node and its core. The core is dropped first.
struct Serving {
    core: Arc<Core>,
    f: Fixture,
    root_token: SecretString,
}

async fn serving() -> Serving {
    let f = fixture().await;
    let out = init(&f.node).await;
    unseal_all(&f.node, &out).await;
    let core = Core::new(f.node.0.clone(), Settings::default());
    f.node.core.set(Arc::downgrade(&core)).unwrap();
    Serving { core, f, root_token: out.root_token }
}

impl Serving {
    async fn call(&self, operation: Operation, path: &str, data: serde_json::Value) -> ResponseBody {
        let mut request = Request::new(operation, RequestPath::from_encoded(path).unwrap());
        request.data = data.as_object().cloned().unwrap_or_default();
        request.token = Some(self.root_token.clone());
        self.core.handle(request).await.result.unwrap()
    }

    /// Runs the schedules until there is a result.
    async fn outcome(&self, taking: &mut SnapshotsInProgress) -> (Schedule, ScheduleStatus) {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            self.f.node.0.clone().start_due_snapshots(taking);
            let (_, schedule, status) = self.core.snapshot_schedules().unwrap().remove(0);
            if status.ended_ms > 0 {
                return (schedule, status);
            }
            assert!(Instant::now() < deadline, "no snapshot was taken");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_succeeds_beside_one_that_it_may_not_remove() {
    let node = serving().await;
    let dir = node.f.dir.path().join("scheduled");
    // This is a directory, so it is no snapshot of this cluster.
    std::fs::create_dir_all(dir.join("keystead-snapshot-0000000000001-daily.snap")).unwrap();
    let config = json!({
        "storage_type": "local", "path_prefix": dir, "interval": "1h", "retain": 1, "test_restore": true,
    });
    node.call(Operation::Update, "sys/storage/raft/snapshot-auto/config/daily", config).await;
    let mut taking = SnapshotsInProgress::default();
    let (schedule, status) = node.outcome(&mut taking).await;
    assert!(status.error.contains("not from this cluster"), "{status:?}");
    assert!(status.consecutive_errors == 0 && status.tested && status.succeeded_ms > 0, "{status:?}");
    assert_eq!(schedule.next_ms(&status), status.started_ms + 3_600_000);

    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || node.f.node.0.clone().start_due_snapshots(&mut taking));
    let text = recorder.handle().render();
    let gauge = "keystead_snapshot_auto_last_success_time_seconds{name=\"daily\"} ";
    let shown = text.lines().find_map(|line| line.strip_prefix(gauge)).unwrap();
    assert_eq!(shown.parse(), Ok(status.succeeded_ms as f64 / 1000.0));
    let ResponseBody::Raw(text) = node.call(Operation::Read, "sys/seal-status", json!({})).await else {
        panic!("no document")
    };
    let shown = crate::logical::time::rfc3339(status.succeeded_ms);
    assert!(text.contains(&format!("\"last_scheduled_snapshot\":\"{shown}\"")), "{text}");

    // A deleted schedule must not cause an alert about old backups.
    node.call(Operation::Delete, "sys/storage/raft/snapshot-auto/config/daily", json!({})).await;
    metrics::with_local_recorder(&recorder, || node.f.node.0.clone().start_due_snapshots(&mut taking));
    let text = recorder.handle().render();
    assert!(text.contains(&format!("{gauge}NaN")), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_from_before_a_rekey_is_verified_with_its_old_keys() {
    let f = fixture().await;
    let out = init(&f.node).await;
    unseal_all(&f.node, &out).await;
    let schedule = Schedule {
        interval_s: 60,
        retain: 1,
        retain_age_s: 0,
        path_prefix: f.dir.path().join("scheduled").display().to_string(),
        file_prefix: "k".to_owned(),
        test_restore: true,
        target: Target::Local { max_space_bytes: 0 },
    };
    let store = SnapshotStore::open("daily", &schedule).unwrap();
    let taken = f.node.take_snapshot_when_free().await.unwrap();
    let then = Arc::clone(&taken.keys);
    store.put("x", taken.send().1, |_| Ok(u64::MAX)).await.unwrap();

    let root = crate::secret::RootKey::random();
    let (config, _, txn) = next_root(&f.node, &root);
    let body = [&[1][..], &config.root_commitment, root.expose()].concat();
    f.node.receive_root_key(keystead_raft::Peer { raft_id: 1, node_id: "n2".into() }, &body).unwrap();
    VaultNode::replica(&f.node).unwrap().propose(txn).await.unwrap();
    let now = f.node.keys.current().unwrap();
    assert_eq!((then.root_generation(), now.root_generation()), (1, 2));
    f.node.verify_stored(&store, "x", then).await.unwrap();
    let other = f.node.verify_stored(&store, "x", now).await;
    assert!(matches!(other, Err(VerifyError::Damaged(_))), "{other:?}");
}
