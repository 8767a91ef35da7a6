//! `sys/storage/raft/keys`: the TLS keys of the cluster port and their rotation.

use keystead_client::documents::{AuthorityStatus, ClusterKeyStatus, MemberKeyStatus, to_map};
use keystead_raft::{ClusterTlsKeys, KeyRotation};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};

use crate::{
    core::pipeline::{Access, Call, NodeCall, Route, effect, reads, reads_on_leader, route},
    logical::{
        ApiError, HandlerResult,
        Operation::{Read, Update},
        ResponseBody,
        fields::{NoFields, Seconds},
        json,
        time::{go_duration, rfc3339},
    },
    state::Transaction,
};

/// The endpoints for the TLS keys of the cluster port.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        // The leader knows why a member still has an old key.
        route("sys/storage/raft/keys", &[Read], Access::Token, reads_on_leader(read_keys))
            .without_field_warnings(),
        route("sys/storage/raft/keys/rotate", &[Update], Access::Sudo, effect(rotate)),
        route("sys/storage/raft/keys/config", &[Read], Access::Token, reads(read_config))
            .without_field_warnings(),
        route("sys/storage/raft/keys/config", &[Update], Access::Sudo, effect(write_config)),
    ]
}

/// Minimum rotation interval in seconds. Every member has to learn about each new key.
const MIN_INTERVAL_S: u64 = 3_600;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct RotateFields {
    /// If true, the CA of the cluster is replaced, too.
    ca: bool,
}

/// A change of the rotation intervals. Intervals without a value stay as they are.
#[derive(Deserialize, JsonSchema)]
struct IntervalFields {
    /// Time after which the key of a member is replaced: at least 1h, or 0 for never.
    interval: Option<Seconds>,
    /// Time after which the CA is replaced: at least 1h, or 0 for never.
    ca_interval: Option<Seconds>,
}

impl IntervalFields {
    /// Checks the intervals. Returns the function that sets them.
    fn into_change(self) -> Result<impl Fn(&mut KeyRotation), ApiError> {
        let checked = |name: &str, sent: Option<Seconds>| match sent.map(|sent| u64::try_from(sent.0)) {
            None => Ok(None),
            Some(Ok(interval_s @ (0 | MIN_INTERVAL_S..))) => Ok(Some(interval_s)),
            Some(_) => Err(ApiError::invalid(format!("{name} must be at least 1h, or 0 for never"))),
        };
        let interval_s = checked("interval", self.interval)?;
        let ca_interval_s = checked("ca_interval", self.ca_interval)?;
        Ok(move |rotation: &mut KeyRotation| {
            rotation.interval_s = interval_s.unwrap_or(rotation.interval_s);
            rotation.ca_interval_s = ca_interval_s.unwrap_or(rotation.ca_interval_s);
        })
    }
}

fn read_keys(call: &Call<'_>, _: NoFields, txn: &mut Transaction) -> HandlerResult {
    Ok(ResponseBody::data(keys_data(&call.core.node.cluster_tls_keys()?, txn.now_ms())))
}

async fn rotate(call: NodeCall<'_>, fields: RotateFields) -> HandlerResult {
    call.core.node.rotate_cluster_tls_keys(fields.ca).await?;
    Ok(ResponseBody::NoContent)
}

fn read_config(call: &Call<'_>, _: NoFields, _: &mut Transaction) -> HandlerResult {
    Ok(ResponseBody::data(rotation_data(&call.core.node.key_rotation()?)))
}

async fn write_config(call: NodeCall<'_>, fields: IntervalFields) -> HandlerResult {
    call.core.node.configure_key_rotation(Box::new(fields.into_change()?)).await?;
    Ok(ResponseBody::NoContent)
}

fn rotation_data(rotation: &KeyRotation) -> Map<String, Value> {
    let shown = |interval_s: u64| go_duration(i64::try_from(interval_s).unwrap_or(i64::MAX)).into();
    json::object([("ca_interval", shown(rotation.ca_interval_s)), ("interval", shown(rotation.interval_s))])
}

fn keys_data(keys: &ClusterTlsKeys, now_ms: u64) -> Map<String, Value> {
    let age_s = |since_ms: u64| now_ms.saturating_sub(since_ms) / 1_000;
    let authorities = keys.authorities.iter().map(|ca| AuthorityStatus {
        fingerprint: hex::encode(Sha256::digest(&ca.cert_der)),
        since: rfc3339(ca.since_ms),
        age: age_s(ca.since_ms),
    });
    let servers = keys.members.iter().map(|member| MemberKeyStatus {
        node_id: member.node_id.clone(),
        fingerprint: hex::encode(member.key.spki_sha256),
        next_fingerprint: member.next_key.map(|next| hex::encode(next.spki_sha256)).unwrap_or_default(),
        since: rfc3339(member.key.since_ms),
        age: age_s(member.key.since_ms),
        state: if member.due { "changing" } else { "current" }.to_owned(),
        waits_for: member.waits_for.clone(),
    });
    to_map(&ClusterKeyStatus { authorities: authorities.collect(), servers: servers.collect() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn intervals_are_0_or_at_least_an_hour() {
        let changed = |data: Value| {
            let data = data.as_object().cloned().unwrap();
            let mut rotation = KeyRotation::default();
            let fields: IntervalFields = crate::logical::fields::parse(&data).unwrap();
            fields.into_change().map(|change| change(&mut rotation)).map(|()| rotation)
        };
        let never = changed(json!({ "interval": 0 })).unwrap();
        assert_eq!((never.interval_s, never.ca_interval_s), (0, KeyRotation::default().ca_interval_s));
        assert_eq!(
            rotation_data(&changed(json!({ "ca_interval": "48h" })).unwrap())["ca_interval"],
            "48h0m0s"
        );
        for wrong in [json!({ "interval": "59m" }), json!({ "ca_interval": -1 })] {
            assert!(changed(wrong.clone()).unwrap_err().to_string().contains("at least 1h"), "{wrong}");
        }
    }
}
