//! The configuration file of a test node.

use std::{
    fmt::Write as _,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use crate::pki::CertFiles;

/// Configuration of a test node, which is written to its HCL file.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// `node_id`.
    pub node_id: String,
    /// The data directory.
    pub data: PathBuf,
    /// Address of the API listener.
    pub api: SocketAddr,
    /// Address of the cluster listener.
    pub cluster: SocketAddr,
    /// Address that other nodes connect to: [`cluster`](Self::cluster), or a proxy in front of it.
    pub cluster_advertised: SocketAddr,
    /// Certificate of the API listener. `None` disables TLS.
    pub tls: Option<CertFiles>,
    /// API addresses for `retry_join`, each with the CA to trust.
    pub retry_join: Vec<(SocketAddr, PathBuf)>,
    /// `log_level`.
    pub log_level: String,
    /// Additional lines in the `storage` stanza.
    pub storage_lines: Vec<String>,
    /// Additional lines in the `listener` stanza.
    pub listener_lines: Vec<String>,
    /// Additional lines at the top level.
    pub lines: Vec<String>,
    /// Additional environment variables of the process.
    pub environment: Vec<(String, String)>,
    /// Executable of this node, if it differs from the cluster's.
    pub binary: Option<PathBuf>,
}

impl NodeConfig {
    /// Returns the base URL of the node's API.
    pub fn api_url(&self) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.api)
    }

    /// Returns the content of the node's configuration file, in HCL.
    pub fn to_hcl(&self) -> String {
        let mut text = String::new();
        let out = &mut text;
        line(out, "storage \"raft\" {");
        line(out, &format!("  path    = {}", quoted(&self.data)));
        line(out, &format!("  node_id = \"{}\"", self.node_id));
        for (address, ca) in &self.retry_join {
            line(out, "  retry_join {");
            let scheme = if self.tls.is_some() { "https" } else { "http" };
            line(out, &format!("    leader_api_addr     = \"{scheme}://{address}\""));
            line(out, &format!("    leader_ca_cert_file = {}", quoted(ca)));
            line(out, "  }");
        }
        for extra in &self.storage_lines {
            line(out, &format!("  {extra}"));
        }
        line(out, "}\n\nlistener \"tcp\" {");
        line(out, &format!("  address         = \"{}\"", self.api));
        line(out, &format!("  cluster_address = \"{}\"", self.cluster));
        match &self.tls {
            Some(files) => {
                line(out, &format!("  tls_cert_file   = {}", quoted(&files.cert)));
                line(out, &format!("  tls_key_file    = {}", quoted(&files.key)));
            }
            None => line(out, "  tls_disable     = true"),
        }
        for extra in &self.listener_lines {
            line(out, &format!("  {extra}"));
        }
        line(out, "}\n");
        line(out, &format!("api_addr      = \"{}\"", self.api_url()));
        line(out, &format!("cluster_addr  = \"https://{}\"", self.cluster_advertised));
        line(out, "disable_mlock = true");
        line(out, &format!("log_level     = \"{}\"", self.log_level));
        for extra in &self.lines {
            line(out, extra);
        }
        text
    }
}

fn line(out: &mut String, text: &str) {
    writeln!(out, "{text}").expect("writing into memory does not fail");
}

fn quoted(path: &Path) -> String {
    format!("{:?}", path.display().to_string())
}
