//! `pki issue` and `pki reissue`: create an intermediate CA below another CA.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Map, Value, json};
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, public_key::PublicKey};

use super::{
    Underscored,
    api::{Api, refusal, text},
    verify::Issuer,
};
use crate::cli::{Context as _, Error, Invocation, Outcome, commands::logical::trim_path, data, flags};

/// The attributes of a subject that are lists in a request, by their object identifiers (RFC 4519).
const SUBJECT_LISTS: [(&str, &str); 7] = [
    ("2.5.4.6", "country"),
    ("2.5.4.7", "locality"),
    ("2.5.4.8", "province"),
    ("2.5.4.9", "street_address"),
    ("2.5.4.10", "organization"),
    ("2.5.4.11", "ou"),
    ("2.5.4.17", "postal_code"),
];

flags! {
    pub struct IssueFlags {
        type_: String = "internal" => "internal creates a key, which is the default. existing uses key_ref.",
        issuer_name: String => "Name of the new issuer.",
    }
}

pub(super) fn issue(
    invocation: &mut Invocation<'_, '_>,
    Underscored(flags): &Underscored<IssueFlags>,
) -> Outcome {
    let args = invocation.args.clone();
    let [parent, mount, _, ..] = &args[..] else {
        return Err(Error::new(
            "Not enough arguments expected parent issuer and child-mount location and some key_value argument",
        ));
    };
    let fields = pairs(invocation, &args[2..])?;
    create(invocation, flags, trim_path(parent), trim_path(mount), fields.into())
}

pub(super) fn reissue(
    invocation: &mut Invocation<'_, '_>,
    Underscored(flags): &Underscored<IssueFlags>,
) -> Outcome {
    let args = invocation.args.clone();
    let [parent, template, mount, changes @ ..] = &args[..] else {
        return Err(Error::new(
            "Not enough arguments: expected parent issuer and child-mount location and some key_value argument",
        ));
    };
    let (changes, template) = (pairs(invocation, changes)?, trim_path(template));
    let stored = Api::open(invocation)?.read(template)?;
    let mut fields = Issuer::parse(&stored)
        .and_then(|issuer| fields_of(&issuer.certificate()))
        .map_err(|why| Error::new(format!("Error fetching template certificate {template}: {why}")))?;
    if flags.type_ == "existing" {
        fields.insert("key_ref".to_owned(), stored["key_id"].clone());
    }
    if flags.type_ == "existing" || changes.contains_key("key_type") {
        fields.retain(|name, _| name != "key_type" && name != "key_bits");
    }
    if changes.contains_key("not_after") {
        fields.remove("ttl");
    }
    fields.extend(changes);
    create(invocation, flags, trim_path(parent), trim_path(mount), fields.into())
}

fn pairs(invocation: &mut Invocation<'_, '_>, args: &[String]) -> Outcome<Map<String, Value>> {
    data::parse(args, invocation.ui).map_err(|why| Error::new(format!("Failed to parse K=V data: {why}")))
}

/// Creates the CA in `mount`, and prints its issuer.
fn create(
    invocation: &mut Invocation<'_, '_>,
    flags: &IssueFlags,
    parent: &str,
    mount: &str,
    mut fields: Value,
) -> Outcome {
    let Some((_, parent_name)) = parent.rsplit_once("/issuer/") else {
        return Err(Error::new(format!(
            "Parent Issuer {parent} is Not a PKI Issuer Path of the format /mount/issuer/issuer-ref"
        )));
    };
    if !["internal", "existing"].contains(&flags.type_.as_str()) {
        return Err(Error::new("Set -type to internal or existing. For a key in an HSM, add hsm=NAME"));
    }
    let api = Api::open(invocation)?;
    let parent_pem = Issuer::read(&api, parent)
        .map_err(|why| Error::new(format!("Unable to access parent issuer {parent}: {why}")))?
        .pem;
    api.check_mount(mount)?;
    let name = &flags.issuer_name;
    if !name.is_empty() && Issuer::read(&api, &format!("{mount}/issuer/{name}/json")).is_ok() {
        return Err(refusal(format!("{mount}/issuer/{name} exists. Choose another -issuer_name")));
    }
    let request = api.write(&format!("{mount}/intermediate/generate/{}", flags.type_), &fields)?;
    fields["csr"] = request["csr"].clone();
    fields["format"] = "pem".into();
    let signed = api.write(&format!("{parent}/sign-intermediate"), &fields).inspect_err(|_| {
        let key = text(&request["key_id"]);
        invocation.ui.warn(&format!("The CA was not signed. Its key remains at {mount}/key/{key}."));
    })?;
    let import = |pem: &str| -> Outcome<Option<String>> {
        let imported = api.write(&format!("{mount}/issuers/import/cert"), &json!({ "pem_bundle": pem }))?;
        Ok(imported["imported_issuers"][0].as_str().map(|id| format!("{mount}/issuer/{id}")))
    };
    let path = import(text(&signed["certificate"]))?;
    let path = path.ok_or_else(|| refusal(format!("{mount}/ has not imported the new certificate")))?;
    if !name.is_empty() {
        api.name_issuer(&path, name)?;
    }
    if let Some(copy) = import(&parent_pem)? {
        // The chain works without this name, which can be reserved or in use.
        drop(api.name_issuer(&copy, parent_name));
    }
    for ancestor in signed["ca_chain"].as_array().into_iter().flatten().skip(2) {
        import(text(ancestor))?;
    }
    let issuer = api.0.read(&path, &[]).context(&format!("Error reading {path}"))?;
    let (ui, format) = invocation.printer();
    issuer.unwrap_or_default().print(ui, format)
}

/// Returns the fields of a request for a CA like `template`.
fn fields_of(template: &X509Certificate<'_>) -> Result<Map<String, Value>, String> {
    let (key_type, key_bits) = match template.public_key().parsed() {
        Ok(PublicKey::RSA(key)) => ("rsa", key.key_size()),
        // The parser counts whole bytes.
        Ok(PublicKey::EC(point)) => ("ec", point.key_size().min(521)),
        _ => ("ed25519", 0),
    };
    let validity = template.validity();
    let basic = template.basic_constraints().map_err(|error| error.to_string())?;
    let mut fields = json!({
        "key_type": key_type, "key_bits": key_bits, "exclude_cn_from_sans": true,
        "ttl": validity.not_after.timestamp() - validity.not_before.timestamp(),
        "max_path_length": basic.and_then(|basic| basic.value.path_len_constraint),
    });
    for attribute in template.subject().iter_attributes() {
        let value = attribute.as_str().map_err(|error| error.to_string())?;
        match attribute.attr_type().to_id_string().as_str() {
            "2.5.4.3" => fields["common_name"] = value.into(),
            "2.5.4.5" => fields["serial_number"] = value.into(),
            oid => {
                if let Some((_, field)) = SUBJECT_LISTS.iter().find(|(known, _)| *known == oid) {
                    push(&mut fields[*field], value);
                }
            }
        }
    }
    add_names(template, &mut fields).ok_or("it has a name or a name constraint that cannot be copied")?;
    Ok(data::given(fields))
}

/// Adds the alternative names and the name constraints. `None` if a request cannot express one.
fn add_names(template: &X509Certificate<'_>, fields: &mut Value) -> Option<()> {
    let mut alt_names = Vec::new();
    for name in template.subject_alternative_name().ok()?.iter().flat_map(|names| &names.value.general_names)
    {
        match name {
            GeneralName::DNSName(name) | GeneralName::RFC822Name(name) => alt_names.push(*name),
            GeneralName::URI(uri) => push(&mut fields["uri_sans"], uri),
            GeneralName::IPAddress(octets) => push(&mut fields["ip_sans"], &ip_address(octets)?.to_string()),
            _ => return None,
        }
    }
    fields["alt_names"] = alt_names.join(",").into();
    let Some(constraints) = template.name_constraints().ok()?.map(|found| found.value) else {
        return Some(());
    };
    for (prefix, subtrees) in
        [("permitted", &constraints.permitted_subtrees), ("excluded", &constraints.excluded_subtrees)]
    {
        for subtree in subtrees.iter().flatten() {
            let (kind, value) = match subtree.base {
                GeneralName::DNSName(name) => ("dns_domains", name.to_owned()),
                GeneralName::RFC822Name(name) => ("email_addresses", name.to_owned()),
                GeneralName::URI(name) => ("uri_domains", name.to_owned()),
                GeneralName::IPAddress(octets) => {
                    let (address, mask) = octets.split_at(octets.len() / 2);
                    (
                        "ip_ranges",
                        IpNet::with_netmask(ip_address(address)?, ip_address(mask)?).ok()?.to_string(),
                    )
                }
                _ => return None,
            };
            push(&mut fields[format!("{prefix}_{kind}")], &value);
        }
    }
    Some(())
}

fn ip_address(octets: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(octets).map(IpAddr::from).or(<[u8; 16]>::try_from(octets).map(IpAddr::from)).ok()
}

fn push(list: &mut Value, item: &str) {
    match list {
        Value::Array(items) => items.push(item.into()),
        _ => *list = json!([item]),
    }
}
