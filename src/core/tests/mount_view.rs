//! Tests of the view of a mount: its limits, its cache, and its scheduled tasks.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bincode::{Decode, Encode};
use keystead_raft::{Consensus, FEATURE_LEVEL};
use keystead_storage::{FolderKey, Outcome};
use serde_json::json;

use crate::{
    barrier::MountId,
    core::{
        Progress,
        background::into_entry,
        node::Node,
        test_replica::{Fault, TestNode, cluster, leader},
    },
    framework::{Description, Engine, Holdings, MountView},
    logical::{
        ApiError, Operation,
        record::{
            Record, record,
            tests::{Pet, PetV1},
        },
    },
    state::{Cacheable, MountTable, Preparation, Transaction, tasks},
};

/// An engine without paths, whose tasks do what their names say.
pub struct TaskEngine;

#[derive(Default, Encode, Decode)]
struct Count(u64);
record!(Count);

impl Cacheable for Count {
    type Stored = Self;

    fn parse(stored: Self) -> Result<Self, ApiError> {
        Ok(stored)
    }

    fn memory_bytes(&self, _stored_bytes: usize) -> usize {
        1 << 20
    }
}

impl Engine for TaskEngine {
    fn description(&self) -> &'static Description {
        static DESCRIPTION: Description = Description {
            name: "tasks",
            type_name: "tasks",
            feature_level: FEATURE_LEVEL + 1,
            holdings: Holdings::NONE,
            help: "",
            routes: Vec::new(),
        };
        &DESCRIPTION
    }

    /// Counts the run in the record with the name of the task.
    fn run_task(&self, task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
        let Count(runs) = view.get(task)?.unwrap_or_default();
        view.put(task, &Count(runs + 1))?;
        match task {
            ["fail"] => Err(ApiError::invalid("the test says so")),
            ["panic"] => panic!("the test says so"),
            ["slow"] => view.prepare(|_| Ok(Preparation::new(std::future::pending::<Result<(), _>>()))),
            ["prepared"] => {
                view.prepare(|_| {
                    Ok(Preparation::on_cpu(crate::state::CpuQueue::Passwords, "", || Ok(42_u64)))
                })?;
                view.put(task, &Count(view.prepared()?))
            }
            ["hourly"] => view.schedule(view.now_ms() + 3_600_000, task),
            _ => Ok(()),
        }
    }

    fn collect_garbage(&self, view: &mut MountView) -> Result<bool, ApiError> {
        match view.get(&["broken"])? {
            Some(Count(0)) => Err(ApiError::invalid("the test says so")),
            Some(Count(_)) => panic!("the test says so"),
            None => Ok(false),
        }
    }
}

/// Mounts the engine, which belongs to the next feature level.
async fn mount(node: &TestNode, path: &str) {
    *node.replica.feature_level.lock() = FEATURE_LEVEL + 1;
    node.write(&format!("sys/mounts/{path}"), r#"{"type":"tasks"}"#).await.unwrap();
}

async fn mounted_leader() -> TestNode {
    let node = leader();
    mount(&node, "a").await;
    node
}

fn begin(node: &TestNode) -> Transaction {
    Transaction::begin(&node.node.unsealed().unwrap().barrier, &*node.replica)
}

/// Runs `work` on the mount at `path`, without a commit.
pub(super) fn in_view<T>(
    node: &TestNode,
    path: &str,
    work: impl FnOnce(&mut MountView) -> T,
) -> (T, Transaction) {
    let (unsealed, mut txn) = (node.node.unsealed().unwrap(), begin(node));
    let table = MountTable::load(&mut txn).unwrap();
    let result = work(&mut MountView::new(table.at(&format!("{path}/")).unwrap(), &unsealed, &mut txn));
    (result, txn)
}

pub(super) fn commit<T>(
    node: &TestNode,
    path: &str,
    work: impl FnOnce(&mut MountView) -> Result<T, ApiError>,
) -> T {
    let (result, txn) = in_view(node, path, work);
    assert!(matches!(node.replica.shared.apply(into_entry(txn).unwrap()), Outcome::Applied { .. }));
    result.unwrap()
}

fn schedule(node: &TestNode, task: &str, in_s: u64) {
    commit(node, "a", |view| view.schedule(view.now_ms() + in_s * 1_000, &[task]));
}

fn runs(node: &TestNode, path: &str, task: &str) -> u64 {
    in_view(node, path, |view| view.get::<Count>(&[task])).0.unwrap().unwrap_or_default().0
}

fn cached(node: &TestNode, name: &str) -> Option<Arc<Count>> {
    in_view(node, "a", |view| view.cached(&[name])).0.unwrap()
}

fn mount_id(node: &TestNode, path: &str) -> MountId {
    MountTable::load(&mut begin(node)).unwrap().at(path).unwrap().id
}

/// Moves the clock forward and does all background work.
pub async fn pass(node: &TestNode, seconds: u64) {
    node.replica.shared.advance(Duration::from_secs(seconds));
    let deadline = Instant::now() + Duration::from_secs(20);
    while node.core.background_step().await == Ok(Progress::More) {
        assert!(Instant::now() < deadline, "the background work does not end");
    }
}

#[tokio::test]
async fn view_has_only_the_records_of_its_mount() {
    let node = mounted_leader().await;
    mount(&node, "b").await;
    commit(&node, "a", |view| view.put(&["x"], &Count(1)));
    schedule(&node, "later", 10);
    assert_eq!((runs(&node, "a", "x"), runs(&node, "b", "x")), (1, 0));
    assert_eq!(in_view(&node, "a", |view| view.list(&[])).0.unwrap().len(), 1, "tasks are not listed");
    let page = crate::logical::Page { limit: Some(1), ..Default::default() };
    assert_eq!(in_view(&node, "a", |view| view.list_page(&[], &page)).0.unwrap()[0].name, "x");
}

#[tokio::test]
async fn cursor_returns_each_name_once_across_transactions() {
    let node = mounted_leader().await;
    let names = ["a", "b", "c", "d", "e"];
    commit(&node, "a", |view| names.iter().try_for_each(|name| view.put(&[name], &Count(1))));
    schedule(&node, "later", 10);
    let (mut cursor, mut seen) = (None, Vec::new());
    loop {
        let page = in_view(&node, "a", |view| view.more_names(&[], &mut cursor, 2)).0.unwrap();
        seen.extend(page.into_iter().map(|entry| entry.name));
        if cursor.is_none() || seen.len() > names.len() {
            break;
        }
    }
    seen.sort();
    assert_eq!(seen, names);
}

#[tokio::test]
async fn records_follow_the_feature_level_of_the_cluster() {
    let node = mounted_leader().await;
    let put = |age| {
        let pet = Pet { name: "Rex".to_owned(), age };
        let written = in_view(&node, "a", |view| {
            view.put(&["pet"], &pet)?;
            view.get_bytes(&["pet"], Pet::KIND)
        });
        written.0.map(|bytes| bytes.unwrap()[0])
    };
    assert_eq!((put(None), put(Some(7))), (Ok(Pet::VERSION), Ok(Pet::VERSION)));
    *node.replica.feature_level.lock() = Pet::FEATURE_LEVEL - 1;
    assert_eq!(put(None), Ok(PetV1::VERSION));
    assert!(put(Some(7)).unwrap_err().to_string().contains("upgrade all nodes"));
}

#[tokio::test]
async fn new_engine_is_not_mounted_during_a_rolling_upgrade() {
    let node = leader();
    let refused = node.write("sys/mounts/a", r#"{"type":"tasks"}"#).await.unwrap_err();
    assert!(refused.to_string().contains("upgrade all nodes"), "{refused}");
    node.write("sys/mounts/a", r#"{"type":"kv"}"#).await.unwrap();
}

#[tokio::test]
async fn cached_value_is_never_stale() {
    // This node hears of no change, so only the versions protect its cache.
    let node = mounted_leader().await;
    node.replica.state().set_observer(Arc::new(crate::core::test_replica::Caches::default()));
    commit(&node, "a", |view| view.put(&["x"], &Count(1)));
    assert!(Arc::ptr_eq(&cached(&node, "x").unwrap(), &cached(&node, "x").unwrap()), "it is parsed once");
    let (own, _) = in_view(&node, "a", |view| view.put(&["x"], &Count(2)).and(view.cached::<Count>(&["x"])));
    assert_eq!((own.unwrap().unwrap().0, cached(&node, "x").unwrap().0), (2, 1), "a write is not shared");

    let (_, reader) = in_view(&node, "a", |view| view.cached::<Count>(&["x"]));
    commit(&node, "a", |view| view.delete(&["x"]));
    assert_eq!(reader.reads_are_current(), Ok(false), "a hit is a dependency");
    assert!(cached(&node, "x").is_none());
    commit(&node, "a", |view| view.put(&["x"], &Count(3)));
    assert_eq!(cached(&node, "x").unwrap().0, 3);
}

#[tokio::test]
async fn cached_value_is_dropped_with_its_record() {
    let node = mounted_leader().await;
    commit(&node, "a", |view| view.put(&["x"], &Count(1)));
    let value = Arc::downgrade(&cached(&node, "x").unwrap());
    assert_eq!(value.strong_count(), 1);
    commit(&node, "a", |view| view.delete(&["x"]));
    assert_eq!(value.strong_count(), 0);
}

#[tokio::test]
async fn sealing_drops_cached_values() {
    let node = mounted_leader().await;
    commit(&node, "a", |view| view.put(&["x"], &Count(1)));
    let value = Arc::downgrade(&cached(&node, "x").unwrap());
    assert_eq!(value.strong_count(), 1);
    node.node.seal().await.unwrap();
    assert_eq!(value.strong_count(), 0);
}

#[tokio::test]
async fn cache_is_bounded() {
    let node = mounted_leader().await;
    let names: Vec<String> = (0..100).map(|n| n.to_string()).collect();
    commit(&node, "a", |view| names.iter().try_for_each(|name| view.put(&[name], &Count(1))));
    let values: Vec<_> = names.iter().map(|name| Arc::downgrade(&cached(&node, name).unwrap())).collect();
    let kept_mib = values.iter().filter(|value| value.strong_count() > 0).count();
    assert!((1..=32).contains(&kept_mib), "{kept_mib}");
}

#[tokio::test]
async fn task_runs_once_at_its_latest_time() {
    let node = mounted_leader().await;
    for (task, in_s) in [("x", 10), ("x", 1_000_000), ("y", 1_000_000), ("y", 10), ("cancelled", 10)] {
        schedule(&node, task, in_s);
    }
    commit(&node, "a", |view| view.cancel(&["cancelled"]));
    for (seconds, expected) in [(9, [0, 0, 0]), (3, [0, 1, 0]), (999_980, [0, 1, 0]), (10, [1, 1, 0])] {
        pass(&node, seconds).await;
        assert_eq!(["x", "y", "cancelled"].map(|task| runs(&node, "a", task)), expected, "{seconds}");
    }
    let folders = begin(&node).list(mount_id(&node, "a/"), &[]).unwrap();
    assert!(folders.iter().all(|entry| !entry.folder), "the schedule is empty: {folders:?}");
}

#[tokio::test]
async fn task_can_schedule_itself() {
    let node = mounted_leader().await;
    schedule(&node, "hourly", 0);
    for expected in [1, 2, 3] {
        pass(&node, 3_602).await;
        assert_eq!(runs(&node, "a", "hourly"), expected);
    }
}

#[tokio::test]
async fn task_runs_exactly_once_across_a_change_of_leader() {
    for fault in [Fault::NotLeader, Fault::LostUnknown, Fault::LandedUnknown] {
        let (old, new) = cluster();
        mount(&old, "a").await;
        schedule(&old, "x", 1);
        old.replica.shared.advance(Duration::from_secs(3));
        assert_eq!(new.core.task_step().await, Ok(Progress::Done));
        assert_eq!(runs(&new, "a", "x"), 0, "a standby runs no task");
        old.replica.propose_faults.lock().push_back(fault);
        old.core.task_step().await.unwrap();
        let delayed = old.replica.proposals.lock().pop().unwrap();
        old.replica.lead(false);
        new.replica.lead(true);
        pass(&new, 0).await;
        assert_eq!(runs(&new, "a", "x"), 1);
        assert!(matches!(new.replica.shared.apply(delayed), Outcome::Conflict { .. }));
    }
}

#[tokio::test]
async fn task_gets_the_result_of_its_preparation() {
    let node = mounted_leader().await;
    schedule(&node, "prepared", 0);
    let deadline = Instant::now() + Duration::from_secs(20);
    while runs(&node, "a", "prepared") == 0 {
        assert!(Instant::now() < deadline);
        pass(&node, 1).await;
        tokio::task::yield_now().await;
    }
    assert_eq!(runs(&node, "a", "prepared"), 42);
}

#[tokio::test]
async fn failures_delay_neither_tasks_nor_expiry() {
    let node = mounted_leader().await;
    mount(&node, "b").await;
    commit(&node, "a", |view| view.put(&["broken"], &Count(0)));
    commit(&node, "b", |view| view.put(&["broken"], &Count(1)));
    node.write("auth/token/create", &json!({ "ttl": "1s" }).to_string()).await.unwrap();
    for (task, in_s) in [("fail", 1), ("panic", 2), ("slow", 3), ("x", 4)] {
        schedule(&node, task, in_s);
    }
    pass(&node, 180).await;
    assert_eq!(["fail", "panic", "slow", "x"].map(|task| runs(&node, "a", task)), [0, 0, 0, 1]);
    assert_eq!(begin(&node).count(MountId::VAULT, &["token"]), Ok(1), "only the root token is left");
}

#[tokio::test]
async fn delay_doubles_with_each_failure() {
    let node = mounted_leader().await;
    let id = mount_id(&node, "a/");
    let stored =
        |task| tasks::Task::take(id, &tasks::TaskId::of(&[task]), &mut begin(&node)).unwrap().unwrap();
    schedule(&node, "fail", 0);
    schedule(&node, "panic", 0);
    for (seconds, failures) in [(2, 1), (3, 1), (2, 2), (8, 2), (2, 3), (18, 3), (2, 4)] {
        pass(&node, seconds).await;
        assert_eq!([stored("fail").failures, stored("panic").failures], [failures; 2]);
    }
}

#[tokio::test]
async fn tasks_follow_their_mount() {
    let node = mounted_leader().await;
    schedule(&node, "x", 10);
    node.write("sys/remount", r#"{"from":"a","to":"b"}"#).await.unwrap();
    node.call(Operation::Delete, "sys/mounts/b", "{}").await.unwrap();
    pass(&node, 3_600).await;
    node.write("sys/removed-mounts/restore", r#"{"mount":"b"}"#).await.unwrap();
    assert_eq!(runs(&node, "b", "x"), 0, "a disabled mount runs no task");
    pass(&node, 0).await;
    assert_eq!(runs(&node, "b", "x"), 1);
}

#[tokio::test]
async fn tasks_are_deleted_with_their_mount() {
    let node = mounted_leader().await;
    let records = FolderKey::root(mount_id(&node, "a/").0);
    schedule(&node, "x", 100_000_000);
    assert!(node.replica.state().children_version(&records).unwrap().is_some());
    node.call(Operation::Delete, "sys/mounts/a", "{}").await.unwrap();
    pass(&node, 73 * 3_600).await;
    assert_eq!(node.replica.state().children_version(&records).unwrap(), None);
}
