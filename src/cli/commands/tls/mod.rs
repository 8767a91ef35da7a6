//! `tls`: creates certificates for the API port and the cluster port, and shows certificates.

mod enrol;
mod inspect;

use std::fs;
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use keystead_tls::issue;
use zeroize::Zeroizing;

use crate::cli::{CommaList, Command, Error, Invocation, NoFlags, Outcome, WithFlags, flags};

/// Definitions of `tls` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "tls",
        synopsis: "Creates and shows certificates",
        about: "Creates certificates for the API port, if you have no PKI, and shows certificates.\n\nThe \
                cluster port needs no configuration, because a cluster has a built-in CA. To use your own CA \
                instead, see \"tls csr\" and \"tls install\".",
        calls_api: false,
        ..Command::DEFAULT
    },
    Command {
        name: "tls ca",
        synopsis: "Creates a certificate authority",
        about: "Creates a CA: its certificate ca.pem for clients and nodes, and its private key ca-key.pem, \
                which you should not store on a node. Existing files are not replaced.",
        calls_api: false,
        run: Some(&WithFlags(ca)),
        ..Command::DEFAULT
    },
    Command {
        name: "tls cert",
        synopsis: "Creates a certificate for the API port",
        about: "Creates a certificate for the API port of a node, signed by your CA:\n\n    $ {program} tls \
                cert -ca=ca.pem -ca-key=ca-key.pem -dns=node1.example -ip=10.0.0.1 \
                \\\n        -out=node1.pem -key-out=node1-key.pem\n\nExisting files are not replaced.",
        calls_api: false,
        run: Some(&WithFlags(cert)),
        ..Command::DEFAULT
    },
    Command {
        name: "tls csr",
        synopsis: "Creates a certificate request for the cluster port",
        about: "Creates a certificate request for the cluster port of a node, if you want to use your own CA \
                instead of the built-in one. The private key is generated in the data directory and stays \
                there.\n\n    $ {program} tls csr -config=/etc/keystead/config.hcl -out=node1.csr -new-cluster\n    $ \
                {program} tls sign -ca=ca.pem -ca-key=ca-key.pem -out=node1-cluster.pem node1.csr\n    $ {program} \
                tls install -config=/etc/keystead/config.hcl -ca=ca.pem node1-cluster.pem\n\nUse -new-cluster for the first node, \
                which prints the cluster ID, and -cluster-id for the others. All nodes must use the same CA \
                from the beginning. For an existing member, the command creates a request to renew its \
                certificate. Run it as the user of the server.",
        calls_api: false,
        has_format_flag: true,
        run: Some(&WithFlags(enrol::csr)),
        ..Command::DEFAULT
    },
    Command {
        name: "tls sign",
        synopsis: "Signs a certificate for the cluster port",
        arguments: "[options] CSR",
        about: "Signs a request of \"tls csr\". Run it on the machine with the private key of the CA. \
                Existing files are not replaced.\n\nYou can use any other CA if it signs directly, without \
                an intermediate CA, and copies these parts of the request: the subject alternative name \
                keystead://..., the key usage digitalSignature, and the extended key usages serverAuth and \
                clientAuth.",
        calls_api: false,
        has_format_flag: true,
        run: Some(&WithFlags(enrol::sign)),
        ..Command::DEFAULT
    },
    Command {
        name: "tls install",
        synopsis: "Installs a certificate for the cluster port",
        arguments: "[options] CERT",
        about: "Checks that a certificate matches the key of this node and the CA, and installs both for the \
                cluster port. Stop the server first. If the certificate expires later, the server logs \
                warnings and keeps running.",
        calls_api: false,
        has_format_flag: true,
        run: Some(&WithFlags(enrol::install)),
        ..Command::DEFAULT
    },
    Command {
        name: "tls inspect",
        synopsis: "Shows certificates",
        arguments: "[options] FILE",
        about: "Shows the certificates in a PEM file: subject, issuer, names, validity and type of key. The \
                exit code is 1 if one of them is not valid now.",
        calls_api: false,
        has_format_flag: true,
        run: Some(&NoFlags(inspect::run)),
        ..Command::DEFAULT
    },
];

flags! {
    struct CaFlags {
        out_dir: PathBuf => "Directory for the two files; by default the current one.",
        common_name: String = "Keystead CA" => "Common name of the CA; \"Keystead CA\" by default.",
    }
}

fn ca(invocation: &mut Invocation<'_, '_>, flags: &CaFlags) -> Outcome {
    invocation.expect_args(0)?;
    let directory = &flags.out_dir;
    let (cert, key) =
        issue::create_ca(&flags.common_name).map_err(|error| format!("Error creating the CA: {error}"))?;
    fs::create_dir_all(directory)
        .map_err(|error| format!("Error creating {}: {error}", directory.display()))?;
    write_pair(invocation, &directory.join("ca.pem"), &cert, &directory.join("ca-key.pem"), &key)
}

flags! {
    struct CertFlags {
        ca: PathBuf = "ca.pem" => "Certificate of the CA; ca.pem by default.",
        ca_key: PathBuf = "ca-key.pem" => "Private key of the CA; ca-key.pem by default.",
        dns: CommaList => "Host name of the node; can be given more than once.",
        ip: CommaList => "IP address of the node; can be given more than once.",
        out: PathBuf = "cert.pem" => "File for the certificate; cert.pem by default.",
        key_out: PathBuf = "cert-key.pem" => "File for the private key; cert-key.pem by default.",
        days: i64 = 825 => "Validity in days; 825 by default.",
    }
}

fn cert(invocation: &mut Invocation<'_, '_>, flags: &CertFlags) -> Outcome {
    invocation.expect_args(0)?;
    let dns = &flags.dns.0;
    let ips: Result<Vec<IpAddr>, String> = flags
        .ip
        .0
        .iter()
        .map(|ip| ip.parse().map_err(|_| format!("invalid value {ip:?} for flag -ip: not an IP address")))
        .collect();
    let ips = ips?;
    if dns.is_empty() && ips.is_empty() {
        return Err(Error::new("At least one host name or IP address is required: -dns or -ip"));
    }
    let Ok(days) = u32::try_from(flags.days) else {
        return Err(Error::new("-days must be a positive number"));
    };
    let ca_pem = read(&flags.ca)?;
    let ca_key = read(&flags.ca_key)?;
    let (cert, key) = issue::issue_certificate(&ca_pem, &ca_key, dns, &ips, days)
        .map_err(|error| format!("Error creating the certificate: {error}"))?;
    write_pair(invocation, &flags.out, &cert, &flags.key_out, &key)
}

fn read(path: &Path) -> Outcome<Zeroizing<String>> {
    let text = fs::read_to_string(path).map(Zeroizing::new);
    text.map_err(|error| Error::new(format!("Error reading {}: {error}", path.display())))
}

/// Writes the private key with mode 0600, and then the certificate.
/// Existing files are not replaced.
fn write_pair(
    invocation: &mut Invocation<'_, '_>,
    cert_path: &Path,
    cert: &str,
    key_path: &Path,
    key: &str,
) -> Outcome {
    for path in [cert_path, key_path] {
        if path.symlink_metadata().is_ok() {
            let text = format!("{} already exists; delete it or choose another file", path.display());
            return Err(Error::new(text));
        }
    }
    for (path, text, mode) in [(key_path, key, 0o600), (cert_path, cert, 0o644)] {
        write_new(path, text, mode).map_err(|error| format!("Error writing {}: {error}", path.display()))?;
    }
    let text = format!("Success! Wrote {} and {}", cert_path.display(), key_path.display());
    invocation.ui.output(&text);
    Ok(())
}

/// Writes a file that must not exist yet, with the permissions `mode`.
pub(super) fn write_new(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
