//! `tls csr`, `tls sign` and `tls install`: certificates from an external CA for the cluster port.

use std::path::{Path, PathBuf};

use keystead_tls::{ClusterId, PeerName, external_ca, issue};

use super::{super::server::StorageFlags, read, write_new};
use crate::{
    cli::{Document, Error, Format, Invocation, Outcome, flags, output},
    config::RaftStorageConfig,
    logical::{Timestamp, uuid},
    server::{
        CommandError,
        certificate_request::{self, CertificatePurpose, TargetCluster},
    },
};

flags! {
    /// Flags of `tls csr`.
    pub struct CsrFlags {
        storage: StorageFlags,
        node_id: Option<String> => "node_id of the server; only with -data-dir.",
        new_cluster: bool => "This is the first node of a new cluster.",
        cluster_id: Option<String> => "ID of the cluster that this node joins, as shown by `status`.",
        out: Option<PathBuf> => "File for the certificate request; node.csr by default.",
    }
}

/// Runs `tls csr`, which creates a certificate request for the cluster port.
pub fn csr(invocation: &mut Invocation<'_, '_>, flags: &CsrFlags) -> Outcome {
    invocation.expect_args(0)?;
    let mut storage = storage(invocation, &flags.storage)?;
    if let Some(node_id) = flags.node_id.as_deref() {
        if storage.node_id.as_deref().is_some_and(|configured| configured != node_id) {
            return Err(Error::new(
                "-node-id is only for -data-dir, because the configuration contains another node_id",
            ));
        }
        storage.node_id = Some(node_id.to_owned());
    }
    let cluster_id = flags.cluster_id.clone();
    let cluster = match (cluster_id, flags.new_cluster) {
        (None, false) => TargetCluster::Known,
        (None, true) => TargetCluster::New,
        (Some(_), true) => return Err(Error::new("-new-cluster and -cluster-id cannot be used together.")),
        (Some(text), false) => TargetCluster::Join(text.replace('-', "").parse::<ClusterId>().map_err(|_| format!(
                "invalid value {text:?} for flag -cluster-id: it must be 32 hexadecimal digits, as shown by `status`"
            ))?),
    };
    let out = out(invocation, flags.out.clone(), "node.csr");
    refuse_existing(out.as_deref())?;
    let request = certificate_request::create_request(&storage, cluster)
        .map_err(|CommandError(why)| format!("Error creating the certificate request: {why}"))?;
    write(out.as_deref(), &request.pem)?;
    let cluster_id = uuid::format(&request.name.cluster_id.0);
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        let mut fields = about(&request.name);
        fields.push(("purpose".to_owned(), request.purpose.as_str().into()));
        fields.push(("public_key_sha256".to_owned(), hex::encode(request.spki_sha256).into()));
        fields.push(("csr".to_owned(), request.pem.into()));
        return output::print(ui, format, Document::Object(fields));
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
    Ok(())
}

flags! {
    /// Flags of `tls sign`.
    pub struct SignFlags {
        ca: PathBuf = "ca.pem" => "Certificate of the CA; ca.pem by default.",
        ca_key: PathBuf = "ca-key.pem" => "Private key of the CA; ca-key.pem by default.",
        days: i64 = issue::CERT_DAYS => "Validity of the certificate in days; 825 by default.",
        out: Option<PathBuf> => "File for the certificate; node.pem by default.",
    }
}

/// Runs `tls sign`, which signs a certificate for the cluster port.
pub fn sign(invocation: &mut Invocation<'_, '_>, flags: &SignFlags) -> Outcome {
    invocation.expect_args(1)?;
    let Ok(days) = u32::try_from(flags.days) else {
        return Err(Error::new("-days must be a positive number"));
    };
    let out = out(invocation, flags.out.clone(), "node.pem");
    refuse_existing(out.as_deref())?;
    let (ca, key, request) = (read(&flags.ca)?, read(&flags.ca_key)?, read(invocation.args[0].as_ref())?);
    let (name, certificate) = external_ca::sign_csr(&ca, &key, &request, days)
        .map_err(|error| format!("Error signing the certificate: {error}"))?;
    write(out.as_deref(), &certificate)?;
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        let mut fields = about(&name);
        fields.push(("certificate".to_owned(), certificate.into()));
        return output::print(ui, format, Document::Object(fields));
    }
    let (node, cluster) = (&name.node_id, uuid::format(&name.cluster_id.0));
    ui.output(&format!(
        "Success! Wrote {}\nIt is for node {node} of cluster {cluster}.",
        shown(out.as_deref())
    ));
    Ok(())
}

flags! {
    /// Flags of `tls install`.
    pub struct InstallFlags {
        storage: StorageFlags,
        ca: String = "ca.pem" => "Certificate of the CA that signed; ca.pem by default.",
    }
}

/// Runs `tls install`, which installs a certificate for the cluster port.
pub fn install(invocation: &mut Invocation<'_, '_>, flags: &InstallFlags) -> Outcome {
    invocation.expect_args(1)?;
    let storage = storage(invocation, &flags.storage)?;
    let (cert_path, ca_path) = (invocation.args[0].clone(), flags.ca.clone());
    let (cert, ca) = (read(cert_path.as_ref())?, read(ca_path.as_ref())?);
    let installed = certificate_request::install(&storage.path, (&cert, &cert_path), (&ca, &ca_path))
        .map_err(|CommandError(why)| format!("Error installing the certificate: {why}"))?;
    let not_after = Timestamp::from_unix(installed.not_after_s).whole_seconds();
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        let mut fields = about(&installed.name);
        fields.push(("purpose".to_owned(), installed.purpose.as_str().into()));
        fields.push(("not_after".to_owned(), not_after.into()));
        return output::print(ui, format, Document::Object(fields));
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
    Ok(())
}

fn storage(invocation: &mut Invocation<'_, '_>, flags: &StorageFlags) -> Outcome<RaftStorageConfig> {
    let environment = invocation.environment;
    match (flags.config.is_empty(), &flags.data_dir) {
        (false, None) => certificate_request::load_raft_storage(&flags.config, |name| {
            environment.variable(name).map(str::to_owned)
        })
        .map_err(Error::from),
        (true, Some(directory)) => Ok(RaftStorageConfig::new(directory.clone())),
        _ => Err(Error::new("Either -config or -data-dir must be given.")),
    }
}

/// Returns the path of the output file.
/// With JSON or YAML output, a file is written only if `-out` is used.
fn out(invocation: &Invocation<'_, '_>, named: Option<PathBuf>, default: &str) -> Option<PathBuf> {
    named.or_else(|| (invocation.format == Format::Table).then(|| PathBuf::from(default)))
}

fn shown(out: Option<&Path>) -> String {
    out.map_or_else(String::new, |path| path.display().to_string())
}

fn refuse_existing(out: Option<&Path>) -> Outcome {
    match out {
        Some(path) if path.symlink_metadata().is_ok() => {
            Err(Error::new(format!("{} already exists; delete it or choose another file", path.display())))
        }
        _ => Ok(()),
    }
}

fn write(out: Option<&Path>, text: &str) -> Outcome {
    let Some(path) = out else { return Ok(()) };
    write_new(path, text, 0o644)
        .map_err(|error| Error::new(format!("Error writing {}: {error}", path.display())))
}

/// Returns the fields that identify the node of a request or certificate.
fn about(name: &PeerName) -> Vec<(String, Document)> {
    vec![
        ("node_id".to_owned(), name.node_id.as_str().into()),
        ("raft_id".to_owned(), format!("{:016x}", name.raft_id).into()),
        ("cluster_id".to_owned(), uuid::format(&name.cluster_id.0).into()),
    ]
}
