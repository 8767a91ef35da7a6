//! `server -dev -dev-kes`: a KES listener for each development node, and a key for MinIO.

use std::path::Path;

use keystead_tls::kes::ApiKey;
use serde_json::{Value, json};

use super::{CommandError, ServerArgs};
use crate::config::{
    DEFAULT_TRANSIT_MOUNT, KesListenerConfig, ListenAddress, ListenerApi, ListenerConfig, ListenerTls,
    TcpListenerConfig,
};

/// Default of `-dev-kes-listen-address`, as in KES.
const DEFAULT_ADDRESS: &str = "127.0.0.1:7373";
/// The name of the key that is created for MinIO.
const KEY_NAME: &str = "minio-key";

/// The KES listeners of a development server or cluster.
pub(super) struct DevKes {
    /// The address for each node. The ports are consecutive.
    pub addresses: Vec<ListenAddress>,
    admin: ApiKey,
}

impl DevKes {
    /// Returns `None` without `-dev-kes`.
    pub fn from_args(args: &ServerArgs) -> Result<Option<Self>, CommandError> {
        if !args.dev_kes {
            return Ok(None);
        }
        let invalid = |reason: &str| CommandError(format!("-dev-kes-listen-address: {reason}"));
        let text = args.dev_kes_listen_address.as_deref().unwrap_or(DEFAULT_ADDRESS);
        let first = ListenAddress::parse(text).map_err(|reason| invalid(&reason))?;
        let all = std::iter::successors(Some(first), ListenAddress::next_port);
        let addresses: Vec<_> = all.take(args.dev_nodes as usize).collect();
        if addresses.len() < args.dev_nodes as usize {
            return Err(invalid("the nodes would need ports above 65535"));
        }
        Ok(Some(Self { addresses, admin: ApiKey::generate() }))
    }

    /// Returns the listener of a single server.
    pub fn listener(&self, tls: ListenerTls) -> ListenerConfig {
        let (admin_identity, mount) = (Some(self.admin.identity()), DEFAULT_TRANSIT_MOUNT.to_owned());
        ListenerConfig::Tcp(Box::new(TcpListenerConfig {
            api: ListenerApi::Kes(KesListenerConfig { admin_identity, mount }),
            tls: Some(tls),
            ..TcpListenerConfig::new(self.addresses[0].clone())
        }))
    }

    /// Returns the block `listener "kes"` for the configuration file of a node.
    pub fn block(&self, node: usize, cert_file: &Path, key_file: &Path) -> Value {
        json!({
            "address": self.addresses[node].to_string(),
            "tls_cert_file": cert_file,
            "tls_key_file": key_file,
            "admin_identity": self.admin.identity(),
        })
    }

    /// Returns the paths and bodies of the writes that mount the engine and create the key.
    pub fn writes() -> [(String, Value); 2] {
        [
            (format!("sys/mounts/{DEFAULT_TRANSIT_MOUNT}"), json!({ "type": "transit" })),
            (format!("{DEFAULT_TRANSIT_MOUNT}keys/{KEY_NAME}"), json!({ "deletion_allowed": true })),
        ]
    }

    /// Returns the text with the variables that MinIO needs.
    pub fn exports(&self, ca_file: &Path) -> String {
        let urls: Vec<_> =
            self.addresses.iter().map(|address| format!("https://{}", address.local())).collect();
        let variables = [
            ("ENDPOINT", urls.join(",")),
            ("API_KEY", self.admin.expose().to_string()),
            ("CAPATH", ca_file.display().to_string()),
            ("KEY_NAME", KEY_NAME.to_owned()),
        ];
        let lines = variables.map(|(name, value)| format!("    export MINIO_KMS_KES_{name}='{value}'\n"));
        format!(
            "\nMinIO encrypts with this vault if you start it with these variables:\n\n{}",
            lines.concat()
        )
    }
}
