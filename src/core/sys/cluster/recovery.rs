//! `sys/storage/raft/recovery`: what the latest recovery from a lost quorum may have lost.

use crate::{
    core::{
        pipeline::{Access, Call, Route, reads, route},
        registry,
    },
    logical::{
        ApiError, HandlerResult, Operation::Read, ResponseBody, fields::NoFields, json, time::rfc3339,
    },
    state::{MountTable, Transaction, restores::Recovery},
};

/// The endpoint `sys/storage/raft/recovery`.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![route("sys/storage/raft/recovery", &[Read], Access::Token, reads(read))]
}

fn read(_: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let recovery: Recovery = txn.load(&Recovery::PATH)?.ok_or(ApiError::NotFound)?;
    let warnings = registry::restore_warnings(&MountTable::load(txn)?, txn);
    let data = json::object([
        ("last_index", recovery.last.1.into()),
        ("last_term", recovery.last.0.into()),
        ("last_time", rfc3339(recovery.last_ms).into()),
        ("node_id", recovery.node_id.into()),
        ("recovery_time", rfc3339(recovery.at_ms).into()),
        ("revoked_all_tokens", recovery.revoked_tokens.into()),
    ]);
    Ok(ResponseBody::data(data).with_warnings(warnings))
}
