//! `tls csr`, `tls sign` and `tls install`: certificates from an external CA for the cluster port.

use std::path::{Path, PathBuf};

use keystead_tls::{ClusterId, PeerName, external_ca, issue};

use super::{read, write_new};
use crate::{
    cli::{Document, Flag, Format, Invocation, Kind, Outcome, output},
    config::RaftStorageConfig,
    logical::{Timestamp, uuid},
    server::{
        CommandError,
        certificate_request::{self, CertificatePurpose, TargetCluster},
    },
};

const CONFIG: Flag = Flag::new(
    "config",
    Kind::List,
    "Configuration file of the server, or directory of .hcl and .json files; can be given more than once.",
);
const DATA_DIR: Flag =
    Flag::new("data-dir", Kind::Text, "Data directory of the server, if there is no configuration file.");

/// Flags of `tls csr`.
pub const CSR_FLAGS: &[Flag] = &[
    CONFIG,
    DATA_DIR,
    Flag::new("node-id", Kind::Text, "node_id of the server; only with -data-dir."),
    Flag::new("new-cluster", Kind::Bool, "This is the first node of a new cluster."),
    Flag::new("cluster-id", Kind::Text, "ID of the cluster that this node joins, as shown by `status`."),
    Flag::new("out", Kind::Text, "File for the certificate request; node.csr by default."),
];

/// Flags of `tls sign`.
pub const SIGN_FLAGS: &[Flag] = &[
    Flag::new("ca", Kind::Text, "Certificate of the CA; ca.pem by default."),
    Flag::new("ca-key", Kind::Text, "Private key of the CA; ca-key.pem by default."),
    Flag::new("days", Kind::Int, "Validity of the certificate in days; 825 by default."),
    Flag::new("out", Kind::Text, "File for the certificate; node.pem by default."),
];

/// Flags of `tls install`.
pub const INSTALL_FLAGS: &[Flag] =
    &[CONFIG, DATA_DIR, Flag::new("ca", Kind::Text, "Certificate of the CA that signed; ca.pem by default.")];

/// Runs `tls csr`, which creates a certificate request for the cluster port.
pub fn csr(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let mut storage = storage(invocation)?;
    if let Some(node_id) = invocation.flags.text("node-id") {
        if storage.node_id.as_deref().is_some_and(|configured| configured != node_id) {
            return Err(invocation
                .fail("-node-id is only for -data-dir, because the configuration contains another node_id"));
        }
        storage.node_id = Some(node_id.to_owned());
    }
    let cluster_id = invocation.flags.text("cluster-id").map(str::to_owned);
    let cluster = match (cluster_id, invocation.flags.bool("new-cluster")) {
        (None, false) => TargetCluster::Known,
        (None, true) => TargetCluster::New,
        (Some(_), true) => return Err(invocation.fail("-new-cluster and -cluster-id cannot be used together.")),
        (Some(text), false) => TargetCluster::Join(text.replace('-', "").parse::<ClusterId>().map_err(|_| {
            invocation.fail(&format!(
                "invalid value {text:?} for flag -cluster-id: it must be 32 hexadecimal digits, as shown by `status`"
            ))
        })?),
    };
    let out = out(invocation, "node.csr");
    refuse_existing(invocation, out.as_deref())?;
    let request = certificate_request::create_request(&storage, cluster).map_err(|CommandError(why)| {
        invocation.fail(&format!("Error creating the certificate request: {why}"))
    })?;
    write(invocation, out.as_deref(), &request.pem)?;
    let cluster_id = uuid::format(&request.name.cluster_id.0);
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        let mut fields = about(&request.name);
        fields.push(("purpose".to_owned(), request.purpose.as_str().into()));
        fields.push(("public_key_sha256".to_owned(), hex::encode(request.spki_sha256).into()));
        fields.push(("csr".to_owned(), request.pem.into()));
        return Ok(output::print(ui, format, Document::Object(fields)));
    }
    let node = &request.name.node_id;
    let next = match request.purpose {
        CertificatePurpose::NewCluster => format!(
            "It is for node {node}, the first node of cluster {cluster_id}.\n\
             For the other nodes, use -cluster-id={cluster_id}"
        ),
        CertificatePurpose::Join => format!("It is for node {node}, which joins cluster {cluster_id}."),
        CertificatePurpose::Renew => format!("It is for node {node}, a member of cluster {cluster_id}."),
    };
    ui.output(&format!("Success! Wrote {}\n{next}", shown(out.as_deref())));
    Ok(0)
}

/// Runs `tls sign`, which signs a certificate for the cluster port.
pub fn sign(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let path = |flag: &str, default: &str| PathBuf::from(invocation.flags.text(flag).unwrap_or(default));
    let (ca_path, key_path, request_path) =
        (path("ca", "ca.pem"), path("ca-key", "ca-key.pem"), PathBuf::from(&invocation.args[0]));
    let days = invocation.flags.int("days").unwrap_or(issue::CERT_DAYS.into());
    let Ok(days) = u32::try_from(days) else {
        return Err(invocation.fail("-days must be a positive number"));
    };
    let out = out(invocation, "node.pem");
    refuse_existing(invocation, out.as_deref())?;
    let (ca, key, request) =
        (read(invocation, &ca_path)?, read(invocation, &key_path)?, read(invocation, &request_path)?);
    let (name, certificate) = external_ca::sign_csr(&ca, &key, &request, days)
        .map_err(|error| invocation.fail(&format!("Error signing the certificate: {error}")))?;
    write(invocation, out.as_deref(), &certificate)?;
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        let mut fields = about(&name);
        fields.push(("certificate".to_owned(), certificate.into()));
        return Ok(output::print(ui, format, Document::Object(fields)));
    }
    let (node, cluster) = (&name.node_id, uuid::format(&name.cluster_id.0));
    ui.output(&format!(
        "Success! Wrote {}\nIt is for node {node} of cluster {cluster}.",
        shown(out.as_deref())
    ));
    Ok(0)
}

/// Runs `tls install`, which installs a certificate for the cluster port.
pub fn install(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let storage = storage(invocation)?;
    let (cert_path, ca_path) =
        (invocation.args[0].clone(), invocation.flags.text("ca").unwrap_or("ca.pem").to_owned());
    let (cert, ca) = (read(invocation, cert_path.as_ref())?, read(invocation, ca_path.as_ref())?);
    let installed = certificate_request::install(&storage.path, (&cert, &cert_path), (&ca, &ca_path))
        .map_err(|CommandError(why)| invocation.fail(&format!("Error installing the certificate: {why}")))?;
    let not_after = Timestamp::from_unix(installed.not_after_s).whole_seconds();
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        let mut fields = about(&installed.name);
        fields.push(("purpose".to_owned(), installed.purpose.as_str().into()));
        fields.push(("not_after".to_owned(), not_after.into()));
        return Ok(output::print(ui, format, Document::Object(fields)));
    }
    let (node, cluster) = (&installed.name.node_id, uuid::format(&installed.name.cluster_id.0));
    let next = match installed.purpose {
        CertificatePurpose::NewCluster => {
            format!("Start and initialize node {node}. This creates cluster {cluster}.")
        }
        CertificatePurpose::Join => format!("Node {node} joins cluster {cluster} when it starts."),
        CertificatePurpose::Renew => {
            format!("Node {node} of cluster {cluster} uses the certificate after a restart.")
        }
    };
    ui.output(&format!("Success! Installed {cert_path}, valid until {not_after}\n{next}"));
    Ok(0)
}

fn storage(invocation: &mut Invocation<'_, '_>) -> Result<RaftStorageConfig, i32> {
    let paths: Vec<PathBuf> = invocation.flags.list("config").into_iter().map(PathBuf::from).collect();
    let directory = invocation.flags.text("data-dir").map(PathBuf::from);
    let environment = invocation.environment;
    match (paths.is_empty(), directory) {
        (false, None) => certificate_request::load_raft_storage(&paths, |name| {
            environment.variable(name).map(str::to_owned)
        })
        .map_err(|CommandError(why)| invocation.fail(&why)),
        (true, Some(directory)) => Ok(RaftStorageConfig::new(directory)),
        _ => Err(invocation.fail("Either -config or -data-dir must be given.")),
    }
}

/// Returns the path of the output file.
/// With JSON or YAML output, a file is written only if `-out` is used.
fn out(invocation: &Invocation<'_, '_>, default: &str) -> Option<PathBuf> {
    let named = invocation.flags.text("out").map(PathBuf::from);
    named.or_else(|| (invocation.format == Format::Table).then(|| PathBuf::from(default)))
}

fn shown(out: Option<&Path>) -> String {
    out.map_or_else(String::new, |path| path.display().to_string())
}

fn refuse_existing(invocation: &mut Invocation<'_, '_>, out: Option<&Path>) -> Result<(), i32> {
    match out {
        Some(path) if path.symlink_metadata().is_ok() => {
            Err(invocation
                .fail(&format!("{} already exists; delete it or choose another file", path.display())))
        }
        _ => Ok(()),
    }
}

fn write(invocation: &mut Invocation<'_, '_>, out: Option<&Path>, text: &str) -> Result<(), i32> {
    let Some(path) = out else { return Ok(()) };
    write_new(path, text, 0o644)
        .map_err(|error| invocation.fail(&format!("Error writing {}: {error}", path.display())))
}

/// Returns the fields that identify the node of a request or certificate.
fn about(name: &PeerName) -> Vec<(String, Document)> {
    vec![
        ("node_id".to_owned(), name.node_id.as_str().into()),
        ("raft_id".to_owned(), format!("{:016x}", name.raft_id).into()),
        ("cluster_id".to_owned(), uuid::format(&name.cluster_id.0).into()),
    ]
}
