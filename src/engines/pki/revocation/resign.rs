//! Signs a CRL whose entries the client supplies. Nothing is stored.

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use keystead_keys::decode_pem;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use x509_cert::{der::oid::db::rfc5280, serial_number::SerialNumber};

use super::{
    authority::{self, Frame},
    config::duration_s,
};
use crate::{
    engines::pki::{
        ca::Issuer,
        x509::{self, der, format_serial},
    },
    framework::{EngineRequest, MountView},
    logical::{
        ApiError, HandlerResult, ResponseBody, Timestamp,
        fields::{Unparsed, parse_bool},
        json::object,
    },
    state::blocking_if,
};

#[derive(Deserialize, JsonSchema)]
pub struct ResignFields {
    /// The number of the new CRL.
    crl_number: Option<i64>,
    /// Makes it a delta CRL for the CRL with this number. The default -1 makes a complete one.
    delta_crl_base_number: Option<i64>,
    /// Lifetime of the new CRL. The default is 72h.
    next_update: Option<String>,
    /// `pem`, the default, or `der` in Base64.
    format: Option<String>,
    /// The CRLs to combine, in PEM. This issuer must have signed them.
    crls: Option<Vec<String>>,
}

#[derive(Deserialize, JsonSchema)]
pub struct ListFields {
    /// The number of the new CRL.
    crl_number: Option<i64>,
    /// Makes it a delta CRL for the CRL with this number. The default -1 makes a complete one.
    delta_crl_base_number: Option<i64>,
    /// Lifetime of the new CRL. The default is 72h.
    next_update: Option<String>,
    /// `pem`, the default, or `der` in Base64.
    format: Option<String>,
    /// A list of objects with `serial_number`, `revocation_time` and optional `extensions`.
    #[serde(default)]
    revoked_certs: Unparsed,
    /// Further extensions of the CRL: objects with `id`, `critical`, and `value` in Base64.
    #[serde(default)]
    extensions: Unparsed,
}

/// Handles `issuer/{issuer_ref}/resign-crls`.
pub fn resign(request: &EngineRequest<'_>, fields: ResignFields, view: &mut MountView) -> HandlerResult {
    let issuer = Issuer::require(request.param("issuer_ref"), view)?;
    let (entries, warnings) =
        blocking_if(true, || combine(fields.crls.as_deref().unwrap_or_default(), &issuer))?;
    Ok(sign(&issuer, &fields, entries, Vec::new(), view)?.with_warnings(warnings))
}

/// Returns the entries of several CRLs, each serial number once, and warnings.
fn combine(crls: &[String], issuer: &Issuer) -> Result<(Vec<u8>, Vec<String>), ApiError> {
    let (mut entries, mut warnings) = (BTreeMap::<Vec<u8>, (i64, Vec<u8>)>::new(), Vec::new());
    for (index, pem) in crls.iter().enumerate() {
        let blocks = decode_pem(pem).unwrap_or_default();
        ensure!(blocks.len() == 1, "failed decoding crl {index}: invalid crl; should be one PEM block only");
        let (_, crl) = x509_parser::parse_x509_crl(&blocks[0].1)
            .map_err(|_| invalid!("failed decoding crl {index}: x509: malformed crl"))?;
        let (content, signature) = (crl.tbs_cert_list.as_ref(), &crl.signature_value.data);
        ensure!(
            issuer.certificate.public_key.verifies(&crl.signature_algorithm, content, signature),
            "CRL index: {index} was not signed by requested issuer"
        );
        for revoked in crl.iter_revoked_certificates() {
            let (serial, time_s) = (revoked.raw_serial(), revoked.revocation_date.timestamp());
            let extensions =
                revoked.extensions().iter().flat_map(|read| x509::Extension::copy_of(read).to_der());
            let entry = (time_s, authority::entry(serial, time_s, &extensions.collect::<Vec<_>>()));
            let known = entries.entry(serial.to_vec()).or_insert_with(|| entry.clone());
            if known.0 != time_s {
                warnings.push(format!(
                    "Duplicate serial {} with different revocation times detected, using oldest revocation time",
                    format_serial(serial)
                ));
                *known = entry.min(known.clone());
            }
        }
    }
    Ok((entries.into_values().flat_map(|(_, entry)| entry).collect(), warnings))
}

/// Handles `issuer/{issuer_ref}/sign-revocation-list`.
pub fn sign_list(request: &EngineRequest<'_>, fields: ListFields, view: &mut MountView) -> HandlerResult {
    let ListFields { crl_number, delta_crl_base_number, next_update, format, revoked_certs, extensions } =
        fields;
    let (issuer, data) = (Issuer::require(request.param("issuer_ref"), view)?, &request.original.data);
    let extensions = parse_extensions(extensions.get(data)).map_err(ApiError::invalid)?;
    let (mut entries, mut seen) = (Vec::new(), BTreeMap::new());
    for (index, item) in items(revoked_certs.get(data)).iter().enumerate() {
        let failed = |field: &str, why: String| invalid!("failed parsing {field} from entry {index}: {why}");
        let serial = parse_serial(item).map_err(|why| failed("serial_number", why))?;
        if let Some(first) = seen.insert(serial.as_bytes().to_vec(), index) {
            let serial = format_serial(serial.as_bytes());
            return Err(invalid!("duplicate serial number: {serial}, original entry {first} and {index}"));
        }
        let time_s = parse_time_s(item).map_err(|why| failed("revocation_time", why))?;
        let own = parse_extensions(item.get("extensions")).map_err(|why| failed("extensions", why))?;
        entries.extend(authority::entry(serial.as_bytes(), time_s, &own));
    }
    let fields = ResignFields { crl_number, delta_crl_base_number, next_update, format, crls: None };
    sign(&issuer, &fields, entries, extensions, view)
}

fn items(list: Option<&Value>) -> &[Value] {
    match list {
        None | Some(Value::Null) => &[],
        Some(Value::Array(items)) => items,
        Some(single) => std::slice::from_ref(single),
    }
}

/// Returns a field of an object as text.
fn text(item: &Value, name: &str) -> Result<String, String> {
    match item.get(name) {
        None | Some(Value::Null) => Err(format!("missing '{name}' field")),
        Some(value) => Ok(value.as_str().map_or_else(|| value.to_string(), str::to_owned)),
    }
}

fn parse_serial(item: &Value) -> Result<SerialNumber, String> {
    let digits = text(item, "serial_number")?.replace([':', '-'], "");
    let bytes = hex::decode("0".repeat(digits.len() % 2) + &digits).ok().filter(|bytes| !bytes.is_empty());
    let serial = bytes.and_then(|bytes| SerialNumber::new(&bytes).ok());
    serial.ok_or_else(|| "'serial_number' field must be a hexadecimal number of at most 20 bytes".to_owned())
}

fn parse_time_s(item: &Value) -> Result<i64, String> {
    let time = text(item, "revocation_time")?;
    let time_s = Timestamp::parse(&time).map(|time| time.unix()).or_else(|| time.parse().ok());
    time_s.ok_or_else(|| "it must be a time in RFC 3339, or seconds since 1970".to_owned())
}

fn parse_extensions(list: Option<&Value>) -> Result<Vec<u8>, String> {
    let (mut all, mut seen) = (Vec::new(), BTreeMap::new());
    for (index, item) in items(list).iter().enumerate() {
        let (oid, extension) =
            parse_extension(item).map_err(|why| format!("failed parsing extension entry {index}: {why}"))?;
        if seen.insert(oid, index).is_some() {
            return Err(format!("duplicate extension id: {}", text(item, "id")?));
        }
        all.extend(extension);
    }
    Ok(all)
}

/// Returns the OID and the whole extension.
fn parse_extension(item: &Value) -> Result<(Vec<u8>, Vec<u8>), String> {
    let oid = der::oid(&text(item, "id")?).ok_or("'id' field is not an object identifier")?;
    for (name, reserved) in [
        ("authority key", rfc5280::ID_CE_AUTHORITY_KEY_IDENTIFIER),
        ("crl number", rfc5280::ID_CE_CRL_NUMBER),
        ("delta crl", rfc5280::ID_CE_DELTA_CRL_INDICATOR),
    ] {
        if oid == der::encode(&reserved) {
            return Err(format!("{name} object identifier ({reserved}) is reserved"));
        }
    }
    let critical = text(item, "critical").map_or(Some(false), |text| parse_bool(&text));
    let critical = critical.ok_or("'critical' field is not a boolean")?;
    let value = STANDARD.decode(text(item, "value")?).map_err(|_| "'value' field is not Base64")?;
    Ok((oid.clone(), authority::any_extension(oid, critical, &value)))
}

fn sign(
    issuer: &Issuer,
    fields: &ResignFields,
    entries: Vec<u8>,
    mut extensions: Vec<u8>,
    view: &mut MountView,
) -> HandlerResult {
    let format = fields.format.as_deref().unwrap_or("pem").to_lowercase();
    ensure!(matches!(&*format, "pem" | "der"), "unknown format value of {format:.32}");
    let lifetime_s = duration_s(fields.next_update.as_deref().unwrap_or("72h"))
        .map_err(|why| invalid!("invalid value for next_update: {why}"))?;
    ensure!(lifetime_s > 0, "next_update parameter must be greater than 0");
    let (number, base) = (fields.crl_number.unwrap_or(0), fields.delta_crl_base_number.unwrap_or(-1));
    ensure!(number >= 0, "crl_number parameter must be 0 or greater");
    ensure!(base >= -1, "delta_crl_base_number parameter must be -1 or greater");
    ensure!(issuer.usage.crl_signing, "issuer {} lacks the usage crl-signing", issuer.id);
    if base >= 0 {
        extensions.extend(authority::extension(
            rfc5280::ID_CE_DELTA_CRL_INDICATOR,
            true,
            &der::encode(&base),
        ));
    }
    let (signer, now_s) = (issuer.signer(view)?, view.now_ms() / 1_000);
    let algorithm = issuer.revocation_algorithm(&signer);
    let frame = Frame::new(
        issuer,
        algorithm,
        number.unsigned_abs(),
        [now_s, now_s + lifetime_s.unsigned_abs()],
        &extensions,
    );
    let crl = signer.work(view, move |signer| x509::sign(&frame.content(entries), algorithm, signer))?;
    let text = if format == "der" { STANDARD.encode(crl) } else { x509::pem("X509 CRL", &crl) + "\n" };
    Ok(ResponseBody::data(object([("crl", text.into())])))
}
