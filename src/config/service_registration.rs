//! The block `service_registration`.

use super::error::{ConfigError, ConfigWarning};
use super::section::{KeySupport::Supported, Keys, Section, printable};

/// `service_registration "kubernetes"`: labels of the pod of this node show its state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodConfig {
    /// Namespace of the pod. `None` means that of its service account.
    pub namespace: Option<String>,
    /// Name of the pod. `None` means the host name.
    pub pod_name: Option<String>,
}

/// The known keys of the block.
pub(super) const KEYS: Keys = &[("namespace", Supported), ("pod_name", Supported)];

/// Parses the block `service_registration`. As in Vault, environment variables override it.
pub(super) fn read(
    server: &Section<'_>,
    env: &dyn Fn(&str) -> Option<String>,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<Option<PodConfig>, ConfigError> {
    let Some(block) = server.labelled("service_registration")?.into_iter().next() else { return Ok(None) };
    if block.label != "kubernetes" {
        let text = format!(
            "service_registration \"{}\" is not supported, so this node is not registered there",
            printable(block.label)
        );
        warnings.push(block.location.warning("service_registration", &text));
        return Ok(None);
    }
    let section = block.open("service_registration \"kubernetes\"", &[KEYS], warnings)?;
    let setting = |variable: &str, key: &str| match env(variable).filter(|value| !value.is_empty()) {
        Some(value) => Ok(Some(value)),
        None => section.string(key),
    };
    Ok(Some(PodConfig {
        namespace: setting("VAULT_K8S_NAMESPACE", "namespace")?,
        pod_name: setting("VAULT_K8S_POD_NAME", "pod_name")?,
    }))
}
