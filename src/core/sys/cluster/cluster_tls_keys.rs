//! `sys/storage/raft/keys`: the TLS keys of the cluster port and their rotation.

use keystead_raft::{ClusterTlsKeys, KeyRotation, MemberKey};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use crate::{
    core::{
        Core,
        pipeline::route::{Access, Action, FieldType, Route, route},
    },
    logical::{
        error::ApiError,
        fields::Fields,
        request::{
            Operation::{Read, Update},
            Request,
        },
        response::ResponseBody,
        time::{go_duration, rfc3339},
    },
};

/// The endpoints for the TLS keys of the cluster port.
pub(in crate::core) const ROUTES: &[Route] = &[
    // The leader knows why a member still has an old key.
    route(
        "sys/storage/raft/keys",
        &[Read],
        Access::Token,
        Action::LeaderRead(|call, txn| {
            let keys = call.core.node.cluster_tls_keys()?;
            Ok(ResponseBody::data(keys_data(&keys, txn.now_ms())))
        }),
    ),
    route(
        "sys/storage/raft/keys/rotate",
        &[Update],
        Access::Sudo,
        Action::Effect(|core, request, _| Box::pin(core.rotate_cluster_tls_keys(request))),
    )
    .fields(&[(FieldType::Boolean, &["ca"])]),
    route(
        "sys/storage/raft/keys/config",
        &[Read],
        Access::Token,
        Action::Read(|call, _| {
            call.core.node.key_rotation().map(|rotation| ResponseBody::data(rotation_data(&rotation)))
        }),
    ),
    route(
        "sys/storage/raft/keys/config",
        &[Update],
        Access::Sudo,
        Action::Effect(|core, request, _| Box::pin(core.configure_cluster_tls_keys(request))),
    )
    .fields(&[(FieldType::String, &["ca_interval", "interval"])]),
];

/// Minimum rotation interval in seconds. Every member has to learn about each new key.
const MIN_INTERVAL_S: u64 = 3_600;

/// A change of the rotation intervals. Intervals without a value stay as they are.
struct Change {
    interval_s: Option<u64>,
    ca_interval_s: Option<u64>,
}

impl Change {
    fn read(fields: &Fields<'_>) -> Result<Self, ApiError> {
        let interval = |name: &str| {
            let Some(given) = fields.duration_s(name)? else { return Ok(None) };
            match u64::try_from(given) {
                Ok(interval_s) if interval_s == 0 || interval_s >= MIN_INTERVAL_S => Ok(Some(interval_s)),
                _ => Err(ApiError::invalid(format!("{name} must be at least 1h, or 0 for never"))),
            }
        };
        Ok(Self { interval_s: interval("interval")?, ca_interval_s: interval("ca_interval")? })
    }

    fn apply(&self, rotation: &mut KeyRotation) {
        rotation.interval_s = self.interval_s.unwrap_or(rotation.interval_s);
        rotation.ca_interval_s = self.ca_interval_s.unwrap_or(rotation.ca_interval_s);
    }
}

impl Core {
    async fn rotate_cluster_tls_keys(&self, request: &Request) -> Result<ResponseBody, ApiError> {
        let ca = Fields(&request.data).flag("ca")?.unwrap_or(false);
        self.node.rotate_cluster_tls_keys(ca).await?;
        Ok(ResponseBody::NoContent)
    }

    async fn configure_cluster_tls_keys(&self, request: &Request) -> Result<ResponseBody, ApiError> {
        let change = Change::read(&Fields(&request.data))?;
        let change = move |rotation: &mut KeyRotation| change.apply(rotation);
        self.node.configure_key_rotation(Box::new(change)).await?;
        Ok(ResponseBody::NoContent)
    }
}

fn rotation_data(rotation: &KeyRotation) -> Map<String, Value> {
    let shown = |interval_s: u64| go_duration(i64::try_from(interval_s).unwrap_or(i64::MAX)).into();
    Map::from_iter([
        ("ca_interval".to_owned(), shown(rotation.ca_interval_s)),
        ("interval".to_owned(), shown(rotation.interval_s)),
    ])
}

fn keys_data(keys: &ClusterTlsKeys, now_ms: u64) -> Map<String, Value> {
    let age_s = |since_ms: u64| now_ms.saturating_sub(since_ms) / 1_000;
    let authorities: Vec<Value> = keys
        .authorities
        .iter()
        .map(|ca| {
            json!({
                "age": age_s(ca.since_ms),
                "fingerprint": hex::encode(Sha256::digest(&ca.cert_der)),
                "since": rfc3339(ca.since_ms),
            })
        })
        .collect();
    let server = |member: &MemberKey| {
        let next = member.next_key.map(|next| hex::encode(next.spki_sha256));
        json!({
            "age": age_s(member.key.since_ms),
            "fingerprint": hex::encode(member.key.spki_sha256),
            "next_fingerprint": next.unwrap_or_default(),
            "node_id": member.node_id,
            "since": rfc3339(member.key.since_ms),
            "state": if member.due { "changing" } else { "current" },
            "waits_for": member.waits_for,
        })
    };
    let servers: Vec<Value> = keys.members.iter().map(server).collect();
    Map::from_iter([("authorities".to_owned(), authorities.into()), ("servers".to_owned(), servers.into())])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_are_0_or_at_least_an_hour() {
        let changed = |data: Value| {
            let data = data.as_object().cloned().unwrap();
            let mut rotation = KeyRotation::default();
            Change::read(&Fields(&data)).map(|change| change.apply(&mut rotation)).map(|()| rotation)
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
