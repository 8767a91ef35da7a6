//! `sys/config/allow-list`: the client addresses that may use the cluster.
//!
//! The list replaces the lists of all listeners. The listener that accepted the client checks the
//! address, before anything else. The leader does not check forwarded requests again.
//!
//! A sealed node cannot decrypt the list, and uses that of its listener. An unencrypted copy could
//! be outdated, and would then lock the key holders out.

use std::sync::Arc;

use schemars::JsonSchema;
use serde::Deserialize;

use crate::{
    barrier::MountId,
    config::AllowList,
    core::{
        Core,
        cluster_settings::ALLOW_LIST_PATH,
        pipeline::{Access, Call, Route, reads, route, writes},
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, Read, Update},
        ResponseBody,
        client_address::ip,
        fields::NoFields,
        json,
    },
    state::Transaction,
};

/// The endpoint `sys/config/allow-list`.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route("sys/config/allow-list", &[Read], Access::Sudo, reads(read_list)).without_field_warnings(),
        route("sys/config/allow-list", &[Update], Access::Sudo, writes(write_list)).without_field_warnings(),
        route("sys/config/allow-list", &[Delete], Access::Sudo, writes(delete_list)),
    ]
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct ListFields {
    /// Addresses and ranges of the clients that may use the cluster. An empty list allows all.
    client_authorized_addrs: Option<Vec<String>>,
    /// If true, the list need not contain the address of this client.
    force: bool,
}

/// The name of the field, which is also the key of a listener's list in the configuration.
const FIELD: &str = "client_authorized_addrs";

impl Core {
    /// Returns the allow list for client addresses. `None` if there is none, or while sealed.
    ///
    /// # Errors
    /// If the list cannot be read. The caller must then refuse the client.
    pub fn allow_list(&self) -> Result<Option<Arc<AllowList>>, ApiError> {
        if self.settings.in_drill {
            return Ok(None);
        }
        self.cached_record(&self.allow_list)
    }

    /// Returns a warning about members that are not on the list.
    ///
    /// Nodes use each other's API to join, and to find each other after their addresses have
    /// changed.
    fn missing_member_warning(&self, list: &AllowList) -> Vec<String> {
        let members = self.node.raft_configuration().unwrap_or_default();
        let out =
            members.into_iter().filter(|member| ip(&member.address).is_some_and(|own| !list.admits(own)));
        let names: Vec<String> =
            out.map(|member| format!("{} ({})", member.node_id, member.address)).collect();
        if names.is_empty() {
            return Vec::new();
        }
        vec![format!(
            "These members are not on the list, so they cannot find the other members after an address change: {}",
            names.join(", ")
        )]
    }
}

fn read_list(_: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    let stored: Option<AllowList> = txn.load(&ALLOW_LIST_PATH)?;
    let entries = stored.unwrap_or_default().entries();
    Ok(ResponseBody::data_and_top_level(json::object([(FIELD, entries.into())])))
}

fn delete_list(_: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    txn.delete(MountId::VAULT, &ALLOW_LIST_PATH)?;
    Ok(ResponseBody::NoContent)
}

fn write_list(call: &Call<'_>, fields: ListFields, txn: &mut Transaction) -> HandlerResult {
    let Call { core, request, .. } = *call;
    let entries = fields.client_authorized_addrs;
    let entries = entries.ok_or_else(|| ApiError::invalid(format!("{FIELD} is missing")))?;
    // The error does not repeat the invalid entry, because audit entries contain errors in
    // plaintext.
    let list = AllowList::parse(&entries).map_err(|_| {
        ApiError::invalid(format!(
            "{FIELD} takes up to {} addresses and ranges such as 10.0.0.0/8; to allow all clients, leave \
             the list empty",
            AllowList::MAX_ENTRIES
        ))
    })?;
    if list.is_empty() {
        return delete_list(call, NoFields, txn);
    }
    if let Some(own) = ip(&request.client_address)
        && !list.admits(own)
        && !fields.force
    {
        return Err(ApiError::invalid(format!(
            "the list does not contain your address {own} and would lock you out: add the address, or set force=true"
        )));
    }
    txn.store(&ALLOW_LIST_PATH, &list)?;
    Ok(ResponseBody::NoContent.with_warnings(core.missing_member_warning(&list)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::test_replica::{TestNode, cluster, request};

    async fn write(node: &TestNode, from: &str, data: &str) -> HandlerResult {
        let mut request = request(Update, "sys/config/allow-list", data);
        from.clone_into(&mut request.client_address);
        node.core.handle(request).await.result
    }

    #[tokio::test]
    async fn the_list_holds_on_every_node_and_an_empty_one_is_none() {
        let (leader, standby) = cluster();
        assert_eq!(standby.core.allow_list(), Ok(None));
        let ranges: Vec<String> = (1..=12).map(|net| format!("10.{net}.0.0/16")).collect();
        let data = format!(r#"{{"client_authorized_addrs":"{}"}}"#, ranges.join(","));
        write(&standby, "10.3.0.9:5000", &data).await.unwrap();
        for node in [&leader, &standby] {
            assert_eq!(node.data("sys/config/allow-list").await[FIELD], serde_json::json!(ranges));
            let list = node.core.allow_list().unwrap().unwrap();
            assert!(list.admits([10, 12, 0, 1].into()) && !list.admits([10, 13, 0, 1].into()));
        }
        write(&leader, "10.3.0.9:5000", r#"{"client_authorized_addrs":[]}"#).await.unwrap();
        assert_eq!(standby.core.allow_list(), Ok(None));
        *standby.node.unsealed.lock() = None;
        standby.core.clear_caches();
        assert_eq!(standby.core.allow_list(), Ok(None), "a sealed node cannot read it");
    }

    #[tokio::test]
    async fn list_without_the_client_itself_is_refused() {
        let leader = cluster().0;
        let data = r#"{"client_authorized_addrs":"10.0.0.0/8"}"#;
        let refused = write(&leader, "192.0.2.7:5000", data).await.unwrap_err().to_string();
        assert!(refused.contains("192.0.2.7") && refused.contains("force=true"), "{refused}");
        assert_eq!(leader.core.allow_list(), Ok(None));
        write(&leader, "[::ffff:10.0.0.1]:5000", data).await.unwrap();
        let forced = r#"{"client_authorized_addrs":"10.0.0.0/9","force":true}"#;
        write(&leader, "192.0.2.7:5000", forced).await.unwrap();
        write(&leader, "@", data).await.unwrap();
        for (data, phrase) in [
            (r#"{"client_authorized_addrs":"0.0.0.0/0"}"#, "leave the list empty"),
            (r#"{"client_authorized_addrs":"nowhere"}"#, "ranges such as"),
            ("{}", "missing"),
        ] {
            let refused = write(&leader, "10.0.0.1:5000", data).await.unwrap_err().to_string();
            assert!(refused.contains(phrase) && !refused.contains("nowhere"), "{refused}");
        }
    }
}
