//! `sys/pending-deletions`: what the vault will destroy for good, and when.

use crate::{
    core::{
        pipeline::{Access, Call, Route, reads, route},
        registry,
    },
    logical::{ApiError, HandlerResult, Operation::Read, ResponseBody, fields::NoFields, time::rfc3339},
    state::{MountEntry, MountTable, Transaction, restores, tasks},
};

/// Maximum number of deletions that the warnings of one response name.
const MAX_WARNINGS: usize = 20;

/// The endpoint `sys/pending-deletions`.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![route("sys/pending-deletions", &[Read], Access::Token, reads(list))]
}

/// Something that the vault will destroy without a further request.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::core) struct Deletion {
    /// Time of the deletion, in RFC 3339.
    time: String,
    /// What is lost, such as `the key payments of transit/`.
    object: String,
}

fn list(_: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    // Of two disabled mounts with one path, the earlier deletion is shown.
    let times = all(txn)?.into_iter().rev().map(|Deletion { time, object }| (object, time.into()));
    Ok(ResponseBody::data(times.collect()))
}

/// Returns all pending deletions, the earliest first.
pub(in crate::core) fn all(txn: &mut Transaction) -> Result<Vec<Deletion>, ApiError> {
    let (table, restored_ms) = (MountTable::load(txn)?, restores::latest_ms(txn)?);
    let disabled = table.disabled.iter().map(|disabled| Deletion {
        time: rfc3339(disabled.deletion_ms(restored_ms)),
        object: format!("the disabled mount {}", disabled.mount.path),
    });
    let mut found: Vec<_> = disabled.collect();
    for mount in &table.mounts {
        found.extend(of_mount(mount, txn)?);
    }
    found.sort();
    Ok(found)
}

/// Returns the deletions that the tasks of a mount will make.
pub(super) fn of_mount(mount: &MountEntry, txn: &mut Transaction) -> Result<Vec<Deletion>, ApiError> {
    let kinds = registry::engine(mount).map_or(&[][..], |engine| engine.destructive_tasks());
    let mut found = Vec::new();
    for task in if kinds.is_empty() { Vec::new() } else { tasks::all(mount.id, txn)? } {
        if let [kind, name, ..] = &task.name[..]
            && let Some((_, lost)) = kinds.iter().find(|(destructive, _)| destructive == kind)
        {
            let at_ms = task.restarted_wait_ms(mount.id, txn)?.unwrap_or(0).max(task.due_s * 1_000);
            found.push(Deletion { time: rfc3339(at_ms), object: format!("{lost} {name} of {}", mount.path) });
        }
    }
    Ok(found)
}

/// Returns the warnings for a client whose restore has brought these deletions back.
pub(in crate::core) fn warnings(deletions: &[Deletion]) -> Vec<String> {
    let named = deletions.iter().take(MAX_WARNINGS).map(|Deletion { time, object }| {
        format!(
            "The waiting period starts again for {object}. It is destroyed at {time}, unless you keep it with \"key cancel-deletion\" or \"secrets restore\"."
        )
    });
    let more = deletions.len().saturating_sub(MAX_WARNINGS);
    named
        .chain((more > 0).then(|| format!("sys/pending-deletions lists {more} further deletions.")))
        .collect()
}
