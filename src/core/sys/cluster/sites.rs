//! `sys/storage/raft/sites`: the sites of the cluster, its standby site, and the switch to it.

use keystead_client::documents::{ClusterSite, ClusterSites, to_map};
use keystead_raft::{SiteState, SitesState};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::{
    core::{
        membership::SiteChange,
        pipeline::{Access, Call, NodeCall, Route, effect, reads_on_leader, route},
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, Read, Update},
        ResponseBody,
        fields::NoFields,
    },
    state::Transaction,
};

/// The endpoints for sites. Changes need `sudo`, so that a policy for Vault's `sys/storage/raft/*` does
/// not grant them by accident.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route("sys/storage/raft/sites", &[Read], Access::Token, reads_on_leader(read)),
        route("sys/storage/raft/sites/configuration", &[Update], Access::Sudo, effect(configure)),
        route("sys/storage/raft/sites/configuration", &[Delete], Access::Sudo, effect(clear)),
        route("sys/storage/raft/sites/switch", &[Update], Access::Sudo, effect(switch)),
    ]
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct RoleFields {
    /// Name of the site whose members vote.
    active: String,
    /// Name of the site whose members replicate without a vote.
    standby: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct SwitchFields {
    /// Name of the site that becomes active.
    site: String,
}

fn read(call: &Call<'_>, _: NoFields, _: &mut Transaction) -> HandlerResult {
    Ok(ResponseBody::data(to_map(&document(call.core.node.sites()?))))
}

async fn configure(call: NodeCall<'_>, RoleFields { active, standby }: RoleFields) -> HandlerResult {
    if active.is_empty() || standby.is_empty() {
        return Err(ApiError::invalid("both active and standby must name a site"));
    }
    change(call, SiteChange::Configure { active, standby }).await
}

async fn clear(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    change(call, SiteChange::Clear).await
}

async fn switch(call: NodeCall<'_>, fields: SwitchFields) -> HandlerResult {
    change(call, SiteChange::Switch(fields.site)).await
}

async fn change(call: NodeCall<'_>, change: SiteChange) -> HandlerResult {
    call.core.node.change_sites(change).await.map(|()| ResponseBody::NoContent)
}

/// Converts the state of the sites to the document of the API.
pub(super) fn document(state: SitesState) -> ClusterSites {
    let (active, standby, switching) =
        state.roles.map(|roles| (roles.active, roles.standby, roles.switching)).unwrap_or_default();
    let site = |site: SiteState| ClusterSite {
        role: match &site.name {
            name if *name == active => "active".to_owned(),
            name if *name == standby => "standby".to_owned(),
            _ => String::new(),
        },
        voters: site.servers.iter().filter(|server| server.voter).count(),
        healthy: site.servers.iter().filter(|server| server.is_healthy()).count(),
        survives_loss: site.survives_loss,
        lag_entries: site.lag.map(|lag| lag.entries),
        lag_seconds: site.lag.map(|lag| lag.time.as_millis() as f64 / 1_000.0),
        nodes: site.servers.into_iter().map(|server| server.node_id).collect(),
        name: site.name,
    };
    let sites = state.sites.into_iter().map(site).collect();
    ClusterSites { active, standby, switching, switch_obstacles: state.switch_obstacles, sites }
}
