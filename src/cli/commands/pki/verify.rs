//! `pki verify-sign` and `pki list-intermediates`: find out which CA has signed which.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use x509_parser::{
    certificate::X509Certificate, extensions::ParsedExtension, parse_x509_certificate, pem::parse_x509_pem,
};

use super::{
    Underscored,
    api::{Api, text},
};
use crate::{
    cli::{Error, Format, Invocation, Outcome, commands::logical::trim_path, flags, output, response},
    engines::pki::x509::Certificate,
};

/// A certificate with its chain, as a read of an issuer returns it.
pub struct Issuer {
    pub pem: String,
    der: Vec<u8>,
    chain: Vec<Vec<u8>>,
}

impl Issuer {
    /// Reads the issuer at an API path.
    pub fn read(api: &Api, path: &str) -> Result<Issuer, String> {
        match api.0.read(path, &[]).map_err(|error| error.to_string())? {
            None => Err("nil response received, certificate field unavailable".to_owned()),
            found => Issuer::parse(&response::data_of(found)),
        }
    }

    /// Parses the fields `certificate` and `ca_chain` of a response.
    pub fn parse(data: &Value) -> Result<Issuer, String> {
        let der = |pem: &Value| match parse_x509_pem(text(pem).as_bytes()) {
            Ok((_, pem)) if pem.parse_x509().is_ok() => Ok(pem.contents),
            _ => Err("the response has no valid certificate".to_owned()),
        };
        let chain = data["ca_chain"].as_array().into_iter().flatten().map(der).collect::<Result<_, _>>()?;
        Ok(Issuer { pem: text(&data["certificate"]).to_owned(), der: der(&data["certificate"])?, chain })
    }

    /// Returns the parsed certificate.
    pub fn certificate(&self) -> X509Certificate<'_> {
        parse_x509_certificate(&self.der).expect("`parse` has checked the certificate").1
    }

    /// Returns the subject and the last day.
    pub fn describe(&self) -> String {
        let certificate = self.certificate();
        format!("{}, until {}", certificate.subject(), certificate.validity().not_after.to_datetime().date())
    }

    /// Whether `root` has signed a CA of the chain that has signed this certificate.
    pub fn chains_to(&self, root: &Issuer) -> bool {
        self.chain.iter().any(|ca| is_signed_by(&self.der, ca) && is_signed_by(ca, &root.der))
    }
}

fn is_signed_by(child: &[u8], parent: &[u8]) -> bool {
    let parsed = Certificate::parse(child).ok().zip(Certificate::parse(parent).ok());
    parsed.is_some_and(|(child, parent)| child.is_signed_by(&parent))
}

/// Returns the five findings of Vault's command, by their names.
fn compare(parent: &Issuer, child: &Issuer) -> [(&'static str, bool); 5] {
    let (issuer, issued) = (parent.certificate(), child.certificate());
    let key_id = issuer.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
        _ => None,
    });
    let authority = issued.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(authority) => Some(authority.key_identifier.as_ref()?.0),
        _ => None,
    });
    let is_named = issuer.subject().as_raw() == issued.issuer().as_raw();
    let is_signed = issuer.is_ca() && is_signed_by(&child.der, &parent.der);
    let are_valid = issuer.validity().is_valid() && issued.validity().is_valid();
    [
        ("subject_match", is_named),
        ("path_match", child.chain.contains(&parent.der)),
        ("trust_match", are_valid && (is_named && is_signed || child.der == parent.der)),
        ("key_id_match", key_id == authority),
        ("signature_match", is_signed),
    ]
}

pub fn verify_sign(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let [issuer, issued] = match &invocation.args[..] {
        [issuer, issued] => Ok([issuer, issued].map(|path| trim_path(path).to_owned())),
        [] => Err("Not enough arguments (expected potential issuer and issued, got nothing)".to_owned()),
        [_] => {
            Err("Not enough arguments (expected both potential issuer and issued, got only one)".to_owned())
        }
        more => Err(format!(
            "Too many arguments (expected only potential issuer and issued, got {} arguments)",
            more.len()
        )),
    }
    .map_err(Error::new)?;
    let api = Api::open(invocation)?;
    let parent = Issuer::read(&api, &issuer)
        .map_err(|why| Error::new(format!("Failed to read issuer: {issuer}: {why}")))?;
    let findings = compare(&parent, &read_child(&api, &issued, "")?);
    if invocation.format == Format::Table {
        invocation.ui.output(&format!("issuer:{issuer}\nissued:{issued}\n"));
    }
    print(invocation, ["field", "value"], &findings)
}

fn read_child(api: &Api, path: &str, place: &str) -> Outcome<Issuer> {
    Issuer::read(api, path).map_err(|why| {
        Error::new(format!("Failed to run verification{place}: error: unable to fetch issuer {path}: {why}"))
    })
}

flags! {
    pub struct MatchFlags {
        subject_match: bool = true => "The child must name the parent as its issuer. The default is true.",
        path_match: bool => "The parent must be in the ca_chain of the child.",
        indirect_sign: bool = true => "Trust in the parent must suffice for the child. The default is true.",
        key_id_match: bool = true => "The child must name the key id of the parent. The default is true.",
        direct_sign: bool = true => "The key of the parent must have signed the child. The default is true.",
        use_names: bool => "Show the names of issuers instead of their ids.",
    }
}

pub(super) fn list_intermediates(
    invocation: &mut Invocation<'_, '_>,
    Underscored(flags): &Underscored<MatchFlags>,
) -> Outcome {
    let Some((path, children)) = invocation.args.split_first() else {
        return Err(Error::new("Not enough arguments (expected potential parent, got nothing)"));
    };
    let (api, path) = (Api::open(invocation)?, trim_path(path));
    let parent = Issuer::read(&api, path)
        .map_err(|why| Error::new(format!("Failed to read parent issuer on path {path}: {why}")))?;
    let required =
        [flags.subject_match, flags.path_match, flags.indirect_sign, flags.key_id_match, flags.direct_sign];
    let (paths, mut matches) = (issuer_paths(&api, children.to_vec(), flags.use_names)?, Vec::new());
    for path in &paths {
        let findings = compare(&parent, &read_child(&api, path, &format!(" on path {path}"))?);
        matches.push((
            path.as_str(),
            findings.iter().zip(required).all(|((_, holds), required)| *holds || !required),
        ));
    }
    print(invocation, ["intermediate", "match?"], &matches)
}

/// Replaces each path of an engine with those of its issuers. No path stands for all engines.
fn issuer_paths(api: &Api, mut given: Vec<String>, use_names: bool) -> Outcome<Vec<String>> {
    if given.is_empty() {
        let mounts = api.mounts()?;
        let engines = mounts.as_object().into_iter().flatten().filter(|(_, mount)| mount["type"] == "pki");
        given.extend(engines.map(|(path, _)| path.clone()));
    }
    let mut paths = Vec::new();
    for path in given.iter().map(|path| trim_path(path)) {
        if path.contains("/issuer/") || path.contains("/cert/") {
            paths.push(path.to_owned());
            continue;
        }
        for id in api.names(&format!("{path}/issuers"))? {
            let issuer = if use_names { api.read(&format!("{path}/issuer/{id}"))? } else { Value::Null };
            let name = issuer["issuer_name"].as_str().filter(|name| !name.is_empty());
            paths.push(format!("{path}/issuer/{}", name.unwrap_or(&id)));
        }
    }
    Ok(paths)
}

fn print(invocation: &mut Invocation<'_, '_>, header: [&str; 2], findings: &[(&str, bool)]) -> Outcome {
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        let sorted: BTreeMap<_, _> = findings.iter().copied().collect();
        return output::print(ui, format, json!(sorted).into());
    }
    let rows: Vec<_> =
        findings.iter().map(|(name, holds)| vec![(*name).to_owned(), holds.to_string()]).collect();
    ui.output(&format!("{}\n\n", output::table(&header, &rows)));
    Ok(())
}
