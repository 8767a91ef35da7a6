//! Time-based one-time codes (RFC 6238), and their enrolment in an authenticator app.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bincode::{Decode, Encode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use qrcode::{Color, QrCode};
use serde_json::{Map, Value};
use totp_rs::{Algorithm, Builder, Secret, Totp};
use zeroize::Zeroizing;

use super::MfaMethod;
use crate::{
    logical::{ApiError, json},
    secret::{SecretBytes, fill_random},
};

/// The wait after wrong codes doubles at most this often.
const MAX_DOUBLINGS: u32 = 7;
/// Width of the white border of a barcode, in modules (ISO 18004).
const QUIET_ZONE: usize = 4;
/// The characters that are escaped in a URL.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const ESCAPED_IN_ACCOUNT: &AsciiSet = &ESCAPED.remove(b'@').remove(b'+');

/// How codes are computed. An authenticator app keeps the settings of its enrolment.
#[derive(Clone, Encode, Decode)]
pub struct TotpSettings {
    /// `SHA1`, `SHA256` or `SHA512`.
    pub algorithm: String,
    /// Length of a code: 6 or 8.
    pub digits: u8,
    /// Lifetime of a code in seconds. Not 0.
    pub period_s: u64,
}

impl TotpSettings {
    /// Returns the generator of the codes of a key. It accepts codes up to `skew` periods away.
    pub fn totp(&self, key: &[u8], skew: u16) -> Totp {
        let algorithm = match self.algorithm.as_str() {
            "SHA256" => Algorithm::SHA256,
            "SHA512" => Algorithm::SHA512,
            _ => Algorithm::SHA1,
        };
        Builder::new()
            .with_algorithm(algorithm)
            .with_digits(self.digits)
            .with_skew(skew)
            .with_step_duration(self.period_s)
            .with_secret(Secret::from(key))
            .build_noncompliant()
    }

    /// Returns the URL from which an authenticator app takes a key and these settings.
    pub fn url(&self, key: &[u8], issuer: &str, account: &str) -> String {
        let Self { algorithm, digits, period_s } = self;
        let issuer = utf8_percent_encode(issuer, ESCAPED).to_string();
        let account = utf8_percent_encode(account, ESCAPED_IN_ACCOUNT);
        let secret = Zeroizing::new(Secret::from(key).to_base32());
        format!(
            "otpauth://totp/{issuer}:{account}?algorithm={algorithm}&digits={digits}&issuer={issuer}\
             &period={period_s}&secret={}",
            secret.as_str()
        )
    }
}

/// The secret that an entity shares with its authenticator app.
#[derive(Clone, Encode, Decode)]
pub struct TotpSecret {
    key: SecretBytes,
    settings: TotpSettings,
    /// Number of the period of the last accepted code. Only later codes are accepted.
    last_used: u64,
    /// Number of wrong codes since the last accepted one.
    failures: u32,
    /// No code is checked before this time, in seconds since the Unix epoch.
    locked_until_s: u64,
}

impl TotpSecret {
    /// Creates a random secret.
    pub fn generate(method: &MfaMethod) -> Self {
        let mut key = SecretBytes::from(vec![0; method.key_size as usize]);
        fill_random(key.as_mut());
        Self { key, settings: method.totp.clone(), last_used: 0, failures: 0, locked_until_s: 0 }
    }

    /// Treats the codes of all periods that began until `time_ms` as used.
    pub fn use_codes_until(&mut self, time_ms: u64) {
        self.last_used = self.last_used.max(time_ms / 1_000 / self.settings.period_s.max(1));
    }

    /// Checks a code, and notes that it was used or wrong. The caller must store the secret.
    ///
    /// # Errors
    /// The reason for the client. It never has the code.
    pub fn check(&mut self, code: &str, method: &MfaMethod, now_ms: u64) -> Result<(), String> {
        let (now_s, period_s, max) = (now_ms / 1_000, self.settings.period_s, method.max_attempts);
        if now_s < self.locked_until_s {
            return Err(format!(
                "maximum TOTP validation attempts {} exceeded the allowed attempts {max}. Please try again in {} \
                 seconds",
                self.failures.saturating_add(1),
                self.locked_until_s - now_s
            ));
        }
        match self.settings.totp(&self.key, method.skew).check(code, now_s) {
            Some(period) if period > self.last_used => {
                (self.last_used, self.failures) = (period, 0);
                Ok(())
            }
            Some(_) => Err(format!(
                "code already used; new code is available in {} seconds",
                ((self.last_used + 1) * period_s).saturating_sub(now_s)
            )),
            None => {
                self.failures = self.failures.saturating_add(1);
                if self.failures.is_multiple_of(max) {
                    self.locked_until_s = now_s + (period_s << (self.failures / max - 1).min(MAX_DOUBLINGS));
                }
                Err("failed to validate TOTP passcode".to_owned())
            }
        }
    }

    /// Returns `url` and `barcode` for an authenticator app. Both contain the secret.
    pub fn enrolment(&self, method: &MfaMethod, account: &str) -> Result<Map<String, Value>, ApiError> {
        let url = self.settings.url(&self.key, &method.issuer, account);
        let barcode =
            if method.qr_size == 0 { String::new() } else { barcode(&url, method.qr_size as usize)? };
        Ok(json::object([("barcode", barcode.into()), ("url", url.into())]))
    }
}

/// Returns a QR code as a PNG image in Base64. It is larger than `size` pixels if it has to be.
pub fn barcode(text: &str, size: usize) -> Result<String, ApiError> {
    let code = QrCode::new(text).map_err(|error| ApiError::internal("encoding a barcode", &error))?;
    let (width, colors) = (code.width(), code.into_colors());
    let size = size.max(width + 2 * QUIET_ZONE);
    let scale = size / (width + 2 * QUIET_ZONE);
    let border = (size - width * scale) / 2;
    let module = |pixel: usize| pixel.checked_sub(border).map(|at| at / scale).filter(|at| *at < width);
    let shade = |at: usize| match (module(at % size), module(at / size)) {
        (Some(x), Some(y)) if colors[y * width + x] == Color::Dark => 0_u8,
        _ => 255,
    };
    let pixels = Zeroizing::new((0..size * size).map(shade).collect::<Vec<u8>>());
    let mut image = SecretBytes::default();
    let mut encoder = png::Encoder::new(&mut image, size as u32, size as u32);
    encoder.set_color(png::ColorType::Grayscale);
    let written = encoder.write_header().and_then(|mut writer| {
        writer.write_image_data(&pixels)?;
        writer.finish()
    });
    written.map_err(|error| ApiError::internal("drawing a barcode", &error))?;
    Ok(STANDARD.encode(&image[..]))
}
