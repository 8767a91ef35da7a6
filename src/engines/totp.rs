//! The secrets engine `totp`: it generates and checks time-based one-time codes (RFC 6238).

use std::sync::LazyLock;

use bincode::{Decode, Encode};
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};
use totp_rs::{Secret, Totp};

use crate::{
    framework::{
        Access, Description, Effects, Engine, EngineRequest, Holdings, Keys, MountView, NamedRecord, Omitted,
        reads, route, writes,
    },
    identity::{TotpSettings, barcode},
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        ResponseBody,
        fields::{NoFields, Ttl},
        json, parse_query,
        record::record,
        settings::settings,
    },
    secret::{SecretBytes, SecretString, fill_random, wiping_deep_stack},
};

const MAX_KEY_BYTES: i64 = 256;
const MAX_BARCODE_PIXELS: i64 = 1_024;
/// With this limit for the issuer and the account, every URL fits into a barcode.
const MAX_NAME_BYTES: usize = 190;

/// The secrets engine `totp`.
pub struct TotpEngine;

const HOLDINGS: Holdings = Holdings {
    keys: Some(Keys {
        records: &[Key::FOLDER],
        warning: "Keys that are newer than the restored data are lost, and deleted keys work again. Enrol \
                  or delete them again.",
    }),
    effects: Effects::None,
    secret_fields: &["key", "url", "barcode"],
};

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "totp",
    type_name: "totp",
    feature_level: 5,
    holdings: HOLDINGS,
    help: "Generates and checks time-based one-time codes.",
    routes: vec![
        route("keys", &[List], Access::Token, reads(Key::list)),
        route("keys/{name}", &[Read], Access::Token, reads(Key::read)),
        route("keys/{name}", &[Update], Access::Token, writes(write))
            .omitted(Omitted::Reset)
            .returns_private_key(),
        route("keys/{name}", &[Delete], Access::Token, writes(delete)),
        route("code/{name}", &[Read], Access::Token, reads(current_code)),
        route("code/{name}", &[Update], Access::Token, writes(check_code)),
    ],
});

impl Engine for TotpEngine {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    /// Deletes [`UsedCodes`] that have expired. The name of the task is the path of the record.
    fn run_task(&self, task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
        view.delete(task)
    }
}

settings! {
    /// A secret that is shared with an authenticator app or another service.
    pub struct Key from KeyFields {
        /// Whether to generate the key. Otherwise, send `key` or `url`.
        sent generate: bool,
        /// Name of the service. A generated key needs it.
        issuer: String,
        /// Name of the account. A generated key needs it.
        account_name: String,
        /// The key of another service, in Base32.
        sent key: SecretString,
        /// The `otpauth://` URL of another service, with its key and settings.
        sent url: SecretString,
        /// Lifetime of a code. The default is 30 seconds.
        period: Ttl = Ttl(30),
        /// `SHA1` (the default), `SHA256` or `SHA512`.
        algorithm: String = "SHA1".to_owned(),
        /// Length of a code: 6 (the default) or 8.
        digits: i64 = 6,
        /// With 1 (the default), the previous and the next code are valid, too. With 0, they are not.
        hidden skew: i64 = 1,
        /// Whether the response has the generated key, as a URL and a barcode. The default is true.
        sent exported: bool,
        /// Length of the generated key in bytes. The default is 20.
        sent key_size: i64,
        /// Width of the barcode in pixels, or 0 for none. The default is 200.
        sent qr_size: i64,
        stored secret: SecretBytes,
        /// The accepted codes, each with the time in seconds at which it expires.
        stored used: Vec<(SecretString, u64)>,
    }
}
record!(Key);

/// The field `used` of a deleted key, for the case that the key is written again.
#[derive(Default, Encode, Decode)]
struct UsedCodes(Vec<(SecretString, u64)>);
record!(UsedCodes);

impl UsedCodes {
    const FOLDER: &str = "used-codes";
    /// The first feature level whose nodes know the record and its task.
    const LEVEL: u32 = 6;
}

impl NamedRecord for Key {
    const FOLDER: &'static [&'static str] = &["key"];
    const NAME_MARKS: Option<&'static str> = Some("-.@");

    fn show(&self, _: &mut MountView) -> Result<Map<String, Value>, ApiError> {
        Ok(self.to_json())
    }
}

#[derive(serde::Deserialize, schemars::JsonSchema)]
struct CodeFields {
    /// The code to check.
    code: Option<SecretString>,
}

fn write(request: &EngineRequest<'_>, mut fields: KeyFields, view: &mut MountView) -> HandlerResult {
    // Writing the same key again must not make its used codes valid.
    let used = match Key::find(request, view)? {
        Some(old) => old.used,
        None => view.get::<UsedCodes>(&[UsedCodes::FOLDER, request.param("name")])?.unwrap_or_default().0,
    };
    let mut key = Key { used, ..Key::default() };
    key.merge(&mut fields);
    let (mut base32, url) = (fields.key.take().unwrap_or_default(), fields.url.take().unwrap_or_default());
    let generates = fields.generate.unwrap_or_default();
    require(!generates || base32.is_empty(), "a key should not be passed if generate is true")?;
    require(!generates || url.is_empty(), "a url should not be passed if generate is true")?;
    if !url.is_empty() {
        base32 = key.apply_url(url.expose())?;
    }
    key.check()?;
    let response = if generates {
        wiping_deep_stack(|| key.generate(&fields))?
    } else {
        key.secret = wiping_deep_stack(|| decode_base32(base32.expose()))?;
        ResponseBody::NoContent
    };
    let (mount, name) = (request.mount.path.clone(), request.param("name").to_owned());
    key.save(&name, view)?;
    view.after_commit(move || tracing::info!(mount, name, "stored a TOTP key"));
    Ok(response)
}

fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let used = Key::find(request, view)?.unwrap_or_default().used;
    let expires_ms = used.iter().map(|(_, expires_s)| expires_s.saturating_mul(1_000)).max().unwrap_or(0);
    if expires_ms > view.now_ms() && view.feature_level() >= UsedCodes::LEVEL {
        let path = [UsedCodes::FOLDER, request.param("name")];
        view.put(&path, &UsedCodes(used))?;
        view.schedule(expires_ms, &path)?;
    }
    Key::delete(request, NoFields, view)
}

fn current_code(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let code =
        Key::required(request, view)?.with_totp(|totp| totp.generate(view.now_ms() / 1_000).to_string());
    Ok(ResponseBody::data(json::object([("code", code.into())])))
}

fn check_code(request: &EngineRequest<'_>, fields: CodeFields, view: &mut MountView) -> HandlerResult {
    const ALREADY_USED: &str = "code already used; wait until the next time period";
    let (sent, now_s) = (fields.code.unwrap_or_default(), view.now_ms() / 1_000);
    require(!sent.is_empty(), "the code value is required")?;
    let (mut key, code) = (Key::required(request, view)?, sent.expose().trim());
    key.used.retain(|(_, expires_s)| *expires_s > now_s);
    let is_used = key.used.iter().any(|(used, _)| used.ct_eq(code));
    require(!is_used, ALREADY_USED)?;
    // Another spelling of a used code, such as `+12345` for `012345`, must not be valid.
    let is_digits = code.bytes().all(|byte| byte.is_ascii_digit());
    let step = key.with_totp(|totp| totp.check(code, now_s)).filter(|_| is_digits);
    if let Some(step) = step {
        require(!view.is_before_recovery(key.period.0.saturating_mul(step * 1_000))?, ALREADY_USED)?;
        key.used.push((code.to_owned().into(), key.period.0.saturating_mul(step + 2)));
        view.put_with_same_keys(&[Key::FOLDER[0], request.param("name")], &key)?;
        view.after_commit(|| metrics::counter!("keystead_totp_codes_accepted_total").increment(1));
    }
    Ok(ResponseBody::data(json::object([("valid", step.is_some().into())])))
}

impl Key {
    fn required(request: &EngineRequest<'_>, view: &mut MountView) -> Result<Self, ApiError> {
        Self::find(request, view)?
            .ok_or_else(|| ApiError::invalid(format!("unknown key: {}", request.param("name"))))
    }

    fn settings(&self) -> TotpSettings {
        TotpSettings { algorithm: self.algorithm.clone(), digits: self.digits as u8, period_s: self.period.0 }
    }

    fn with_totp<R>(&self, work: impl FnOnce(&Totp) -> R) -> R {
        wiping_deep_stack(|| work(&self.settings().totp(&self.secret, self.skew as u16)))
    }

    fn check(&self) -> Result<(), ApiError> {
        require(matches!(self.digits, 6 | 8), "the digits value can only be 6 or 8")?;
        let is_known = matches!(self.algorithm.as_str(), "SHA1" | "SHA256" | "SHA512");
        require(is_known, "the algorithm value is not valid")?;
        require(self.period.0 > 0, "the period value must be greater than zero")?;
        require(matches!(self.skew, 0 | 1), "the skew value must be 0 or 1")
    }

    /// Creates the secret, and returns what an authenticator app needs.
    fn generate(&mut self, fields: &KeyFields) -> HandlerResult {
        let (key_size, qr_size) = (fields.key_size.unwrap_or(20), fields.qr_size.unwrap_or(200));
        require(qr_size >= 0, "the qr_size value must be greater than or equal to zero")?;
        require(
            qr_size <= MAX_BARCODE_PIXELS,
            &format!("the qr_size value can be at most {MAX_BARCODE_PIXELS}"),
        )?;
        require(key_size > 0, "the key_size value must be greater than zero")?;
        require(key_size <= MAX_KEY_BYTES, &format!("the key_size value can be at most {MAX_KEY_BYTES}"))?;
        for (field, name) in [("account_name", &self.account_name), ("issuer", &self.issuer)] {
            require(!name.is_empty(), &format!("the {field} value is required for generated keys"))?;
            require(
                name.len() <= MAX_NAME_BYTES,
                &format!("{field} can have at most {MAX_NAME_BYTES} bytes"),
            )?;
        }
        self.secret = vec![0; key_size as usize].into();
        fill_random(self.secret.as_mut());
        if fields.exported == Some(false) {
            return Ok(ResponseBody::NoContent);
        }
        let (url, mut data) =
            (self.settings().url(&self.secret, &self.issuer, &self.account_name), Map::new());
        if qr_size > 0 {
            data.insert("barcode".to_owned(), barcode(&url, qr_size as usize)?.into());
        }
        data.insert("url".to_owned(), url.into());
        Ok(ResponseBody::data(data))
    }

    /// Takes over the settings of `otpauth://totp/ISSUER:ACCOUNT?secret=KEY&...`, and returns the key.
    fn apply_url(&mut self, url: &str) -> Result<SecretString, ApiError> {
        let malformed = |part: &str| ApiError::invalid(format!("an error occurred while parsing {part}"));
        require(!url.starts_with("otpauth://hotp"), "the url is for HOTP; only TOTP is supported")?;
        let (path, query) = url.trim().split_once('?').unwrap_or_default();
        let label = percent_decode_str(path.splitn(4, '/').nth(3).unwrap_or_default()).decode_utf8_lossy();
        let mut query = parse_query(query).map_err(|_| malformed("url string"))?;
        let mut take = |name: &str| match query.remove(name) {
            Some(Value::String(text)) if !text.is_empty() => Some(text),
            _ => None,
        };
        let base32 = SecretString::new(take("secret").unwrap_or_default());
        let (issuer, account) = label.split_once(':').unwrap_or((&self.issuer, &label));
        (self.issuer, self.account_name) = (take("issuer").unwrap_or_else(|| issuer.into()), account.into());
        if let Some(period) = take("period") {
            self.period = Ttl(period.parse::<u32>().map_err(|_| malformed("period value in url"))?.into());
        }
        if let Some(digits) = take("digits") {
            self.digits = digits.parse().map_err(|_| malformed("digits value in url"))?;
        }
        if let Some(algorithm) = take("algorithm") {
            self.algorithm = algorithm;
        }
        Ok(base32)
    }
}

/// Decodes Base32 (RFC 4648) in upper or lower case, with or without padding.
fn decode_base32(text: &str) -> Result<SecretBytes, ApiError> {
    require(!text.is_empty(), "the key value is required")?;
    let upper = SecretString::new(text.trim_end().trim_end_matches('=').to_ascii_uppercase());
    let illegal = upper.expose().find(|c| !matches!(c, 'A'..='Z' | '2'..='7'));
    let is_complete = !upper.is_empty() && !matches!(upper.len() % 8, 1 | 3 | 6);
    match Secret::try_from_base32(upper.expose()) {
        Ok(decoded) if illegal.is_none() && is_complete => Ok(decoded.as_bytes().to_vec().into()),
        _ => Err(ApiError::invalid(format!(
            "invalid key value: illegal base32 data at input byte {}",
            illegal.unwrap_or(upper.len())
        ))),
    }
}

fn require(holds: bool, otherwise: &str) -> Result<(), ApiError> {
    if holds { Ok(()) } else { Err(ApiError::invalid(otherwise)) }
}
