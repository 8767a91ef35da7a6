//! `sys/config/reads-without-quorum`: which mounts a node without a quorum may read, and for how long.
//!
//! `pipeline::without_quorum` applies the setting.

use std::ops::RangeInclusive;

use schemars::JsonSchema;
use serde::Deserialize;

use crate::{
    barrier::MountId,
    core::{
        cluster_settings::{READS_WITHOUT_QUORUM_PATH, ReadsWithoutQuorum},
        pipeline::{Access, Call, Route, reads, route, writes},
        registry,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, Read, Update},
        ResponseBody,
        fields::{NoFields, Ttl},
        json,
    },
    state::{MountTable, Transaction},
};

const PATH: &str = "sys/config/reads-without-quorum";
/// Range of `max_age`, in seconds. A node needs five seconds to find that it has no quorum.
const MAX_AGE_S: RangeInclusive<u64> = 10..=3_600;

/// The endpoint `sys/config/reads-without-quorum`.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route(PATH, &[Read], Access::Sudo, reads(read_config)),
        route(PATH, &[Update], Access::Sudo, writes(write_config)),
        route(PATH, &[Delete], Access::Sudo, writes(delete_config)),
    ]
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct ConfigFields {
    /// Paths of the KV and transit mounts that a node without a quorum may read. They replace the present ones.
    mounts: Vec<String>,
    /// Time for which such a node serves them, from ten seconds to one hour. A revocation can take as long to act there.
    max_age: Option<Ttl>,
    /// Must be true, if it is given. To turn the setting off, delete it.
    enabled: Option<bool>,
}

fn read_config(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let config: Option<ReadsWithoutQuorum> = txn.load(&READS_WITHOUT_QUORUM_PATH)?;
    let (ids, max_age_s) = config.map(|config| (config.mounts, config.max_age_s)).unwrap_or_default();
    let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    let named = table.secrets_engines().filter(|mount| ids.contains(&mount.id));
    let mut paths: Vec<&str> = named.map(|mount| mount.path.as_str()).collect();
    paths.sort_unstable();
    Ok(ResponseBody::data(json::object([
        ("enabled", (!paths.is_empty()).into()),
        ("max_age", max_age_s.into()),
        ("mounts", paths.into()),
    ])))
}

fn write_config(call: &Call<'_>, fields: ConfigFields, txn: &mut Transaction) -> HandlerResult {
    let max_age_s = fields.max_age.map_or(0, |ttl| ttl.0);
    if fields.mounts.is_empty() || fields.enabled == Some(false) || !MAX_AGE_S.contains(&max_age_s) {
        return Err(ApiError::invalid(format!(
            "give mounts, and a max_age between 10s and 1h; to allow no reads without a quorum, delete {PATH}"
        )));
    }
    let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    let mounts = fields.mounts.iter().enumerate().map(|(at, path)| {
        readable_mount(&table, path).ok_or_else(|| {
            ApiError::invalid(format!(
                "item {} of mounts is not the path of a KV or transit mount; `keystead secrets list` shows them",
                at + 1
            ))
        })
    });
    let mut mounts = mounts.collect::<Result<Vec<_>, _>>()?;
    mounts.sort_unstable();
    mounts.dedup();
    txn.store(&READS_WITHOUT_QUORUM_PATH, &ReadsWithoutQuorum { mounts, max_age_s })?;
    Ok(ResponseBody::NoContent)
}

/// Returns the id of the mount at a path, if it has routes that work without a quorum.
fn readable_mount(table: &MountTable, path: &str) -> Option<MountId> {
    let path = format!("{}/", path.trim_matches('/'));
    let mount = table.secrets_engines().find(|mount| mount.path == path)?;
    let routes = &registry::engine(mount)?.description().routes;
    routes.iter().any(|route| route.works_without_quorum).then_some(mount.id)
}

fn delete_config(_: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    if txn.load::<ReadsWithoutQuorum>(&READS_WITHOUT_QUORUM_PATH)?.is_some() {
        txn.delete(MountId::VAULT, &READS_WITHOUT_QUORUM_PATH)?;
    }
    Ok(ResponseBody::NoContent)
}
