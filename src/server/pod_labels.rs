//! Labels the pod of this node with its state, with the names of Vault.
//! So a Kubernetes service can select the active node.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use serde_json::{Value, json};

use crate::{
    client::escape_path,
    cloud::kubernetes::{SERVICE_ACCOUNT, pod_request},
    config::PodConfig,
    core::{
        VERSION,
        node::{HealthFacts, Node as _},
    },
    node::VaultNode,
};

/// Time between two checks of the node's state.
const INTERVAL: Duration = Duration::from_millis(500);
/// Time between two attempts after an error.
const RETRY: Duration = Duration::from_secs(5);

/// Updates the labels of this node's pod whenever the state of the node changes.
pub async fn update(node: Arc<VaultNode>, config: PodConfig) {
    let mut written = None;
    let mut reported = String::new();
    loop {
        let labels = labels(&node.health());
        if written.as_ref() == Some(&labels) {
            tokio::time::sleep(INTERVAL).await;
            continue;
        }
        match patch(&config, &labels).await {
            Ok(()) => {
                (written, reported) = (Some(labels), String::new());
            }
            Err(error) => {
                if error != reported {
                    tracing::warn!(error, "the labels of this pod cannot be updated; trying again");
                    reported = error;
                }
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

fn labels(health: &HealthFacts) -> Value {
    let active = health.initialized && !health.sealed && !health.standby && health.failure.is_none();
    json!({
        "vault-active": active.to_string(),
        "vault-initialized": health.initialized.to_string(),
        "vault-perf-standby": "false",
        "vault-sealed": health.sealed.to_string(),
        "vault-version": VERSION,
    })
}

/// Sends the labels to the Kubernetes API server (JSON merge patch, RFC 7396).
async fn patch(config: &PodConfig, labels: &Value) -> Result<(), String> {
    let variable = |name: &str| std::env::var(name).map_err(|_| format!("{name} is not set; is this a pod?"));
    let mounted = |name: &str| {
        let path = format!("{SERVICE_ACCOUNT}/{name}");
        std::fs::read_to_string(&path).map_err(|error| format!("{path}: {error}"))
    };
    let namespace = config.namespace.clone().map_or_else(|| mounted("namespace"), Ok)?;
    let pod = config.pod_name.clone().map_or_else(|| variable("HOSTNAME"), Ok)?;
    let path = format!("/api/v1/namespaces/{}/pods/{}", escape_path(namespace.trim()), escape_path(&pod));
    let body = Bytes::from(json!({ "metadata": { "labels": labels } }).to_string());
    let response = pod_request("PATCH", &path)?.body("application/merge-patch+json", body).send().await?;
    match response.status.as_u16() {
        200 => Ok(()),
        403 => Err("forbidden: the role of the service account must allow `patch` on pods".to_owned()),
        status => Err(format!("Kubernetes answers {status} for the pod {pod:?}")),
    }
}
