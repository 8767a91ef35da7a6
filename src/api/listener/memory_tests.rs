//! Tests of the memory limit for reads that wait.

use futures_util::{FutureExt as _, poll};

use super::{
    memory::{MAX_MEMORY, REQUEST_BYTES},
    *,
};
use crate::{
    api::VaultApi,
    core::test_replica::{ROOT, TestNode, cluster, leader},
    logical::json,
};

fn state(node: &TestNode) -> Arc<ListenerState> {
    ListenerState::new(Arc::clone(&node.core), Arc::new(ListenerRules::default()), VaultApi)
}

fn read(query: &str) -> axum::extract::Request {
    let request = http::Request::get(format!("/v1/sys/mounts?{query}"))
        .header("host", "x")
        .header("x-vault-token", ROOT);
    let client = ClientInfo::new(Some(SocketAddr::from(([10, 0, 0, 1], 1))), None);
    request.extension(Arc::new(client)).body(Body::empty()).unwrap()
}

#[tokio::test]
async fn waiting_reads_need_memory_permits() {
    let (_leader, standby) = cluster();
    standby.replica.lose_leader();
    let state = state(&standby);
    let mut waiting: Vec<_> = (0..100).map(|_| Box::pin(answer(state.clone(), read("")))).collect();
    for one in &mut waiting {
        assert!(poll!(one.as_mut()).is_pending());
    }
    assert!(state.reads.in_use() >= 100 * REQUEST_BYTES);
    drop(waiting);
    assert_eq!(state.reads.in_use(), 0);
    let mut long = Box::pin(answer(state.clone(), read(&"a&".repeat(9_000))));
    assert!(poll!(long.as_mut()).is_pending());
    assert!(state.reads.in_use() >= 9_000 * json::FIELD_BYTES, "the fields of the query count");
}

#[tokio::test]
async fn without_memory_only_reads_that_wait_are_refused() {
    let (_leader, standby) = cluster();
    standby.replica.lose_leader();
    for (node, status) in [(standby, 503), (leader(), 200)] {
        let state = state(&node);
        let _others = state.reads.try_acquire(None, MAX_MEMORY).unwrap();
        let answered = answer(state.clone(), read("")).now_or_never().expect("at once");
        assert_eq!(answered.status(), status);
    }
}
