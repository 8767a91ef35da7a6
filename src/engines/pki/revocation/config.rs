//! `config/crl`: the lifetimes of CRLs and OCSP responses.

use super::crl;
use crate::{
    framework::{EngineRequest, MountView},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::NoFields,
        record::record,
        settings::settings,
        time::{go_duration, parse_duration_s},
    },
};

const PATH: &[&str] = &["config", "crl"];
/// The longest duration that Vault accepts, about 292 years.
const MAX_DURATION_S: u64 = 9_223_372_036;
/// What clients are told about delta CRLs.
pub const NO_DELTA: &str =
    "Keystead builds no delta CRLs: use the complete CRL, which has each revocation within seconds";

settings! {
    /// The settings of revocation. As in Vault, durations keep their spelling.
    pub struct Config from ConfigFields {
        /// Lifetime of a CRL. The default is 72h.
        expiry: String = "72h".to_owned(),
        /// Publishes CRLs without entries. Revocations are still stored, and OCSP reports them.
        disable: bool,
        /// Refuses OCSP requests.
        ocsp_disable: bool,
        /// Lifetime of an OCSP response. The default is 12h. With 0, clients must not cache it.
        ocsp_expiry: String = "12h".to_owned(),
        /// Lets a revocation reach the CRL some seconds later, which is faster. CRLs are renewed in any case.
        auto_rebuild: bool,
        /// How long before its expiry a CRL is renewed. The default is 12h.
        auto_rebuild_grace_period: String = "12h".to_owned(),
        /// Stored and shown. Keystead builds no delta CRLs.
        enable_delta: bool,
        /// Stored and shown, without an effect.
        delta_rebuild_interval: String = "15m".to_owned(),
        /// Above this number of revoked certificates, each revocation has a warning. -1 means no limit.
        max_crl_entries: i64 = 100_000,
        /// Only for Vault Enterprise. It must be false.
        cross_cluster_revocation: bool,
        /// Only for Vault Enterprise. It must be false.
        unified_crl: bool,
        /// Only for Vault Enterprise. It must be false.
        unified_crl_on_existing_paths: bool,
    }
}
record!(Config);

impl Config {
    /// Reads the settings of a mount.
    pub fn load(view: &mut MountView) -> Result<Self, ApiError> {
        Ok(view.get(PATH)?.unwrap_or_default())
    }

    /// Returns the lifetime of a CRL in seconds.
    pub fn expiry_s(&self) -> u64 {
        checked_s(&self.expiry)
    }

    /// Returns the age in seconds at which a CRL is renewed.
    pub fn renewal_age_s(&self) -> u64 {
        let (expiry_s, grace_s) = (self.expiry_s(), checked_s(&self.auto_rebuild_grace_period));
        if (1..expiry_s).contains(&grace_s) { expiry_s - grace_s } else { expiry_s.div_ceil(2) }
    }

    fn check(&self) -> Result<(), String> {
        let parse = |name: &str, text: &str| match duration_s(text) {
            Ok(seconds @ ..0) => {
                Err(format!("{name} must be greater than or equal to 0 got: {}", go_duration(seconds)))
            }
            parsed => parsed.map_err(|why| format!("given {name} could not be decoded: {why}")),
        };
        let Self { expiry, auto_rebuild_grace_period: grace, delta_rebuild_interval: delta, .. } = self;
        let expiry_s = parse("expiry", expiry)?;
        parse("ocsp_expiry", &self.ocsp_expiry)?;
        let (grace_s, delta_s) =
            (parse("auto_rebuild_grace_period", grace)?, parse("delta_rebuild_interval", delta)?);
        Err(if expiry_s == 0 {
            "expiry must be greater than zero, because clients refuse an expired CRL".to_owned()
        } else if self.unified_crl_on_existing_paths && !self.unified_crl {
            "unified_crl_on_existing_paths cannot be enabled if unified_crl is disabled".to_owned()
        } else if self.auto_rebuild && grace_s >= expiry_s {
            format!(
                "CRL auto-rebuilding grace period ({grace}) must be strictly shorter than CRL expiry ({expiry}) \
                 value when auto-rebuilding of CRLs is enabled"
            )
        } else if self.enable_delta && delta_s >= expiry_s {
            format!(
                "CRL delta rebuild window ({delta}) must be strictly shorter than CRL expiry ({expiry}) value \
                 when delta CRLs are enabled"
            )
        } else if self.enable_delta && !self.auto_rebuild {
            "Delta CRLs cannot be enabled when auto rebuilding is disabled as the complete CRL is always \
             regenerated!"
                .to_owned()
        } else if self.cross_cluster_revocation {
            "Global, cross-cluster revocation queue (cross_cluster_revocation) can only be enabled on Vault \
             Enterprise."
                .to_owned()
        } else if self.unified_crl {
            "unified_crl can only be enabled on Vault Enterprise".to_owned()
        } else {
            return Ok(());
        })
    }
}

/// Parses a duration. An empty text is 0. The error has Go's text.
pub fn duration_s(text: &str) -> Result<i64, String> {
    let seconds = if text.is_empty() { Some(0) } else { parse_duration_s(&text.into()) };
    let seconds = seconds.filter(|seconds| seconds.unsigned_abs() <= MAX_DURATION_S);
    seconds.ok_or_else(|| format!("time: invalid duration \"{text:.32}\""))
}

/// Returns the seconds of a duration that was checked before it was stored.
pub fn checked_s(text: &str) -> u64 {
    duration_s(text).map_or(0, i64::unsigned_abs)
}

/// Handles a read of `config/crl`.
pub fn read(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    Ok(ResponseBody::data(Config::load(view)?.to_json()))
}

/// Handles a write to `config/crl`.
pub fn write(_: &EngineRequest<'_>, mut fields: ConfigFields, view: &mut MountView) -> HandlerResult {
    let mut config = Config::load(view)?;
    // Clients send these values for options that are not set.
    fields.max_crl_entries.take_if(|max| *max == 0 || *max < -1);
    if fields.expiry.take_if(|expiry| expiry.is_empty()).is_some() {
        config.expiry = Config::default().expiry;
    }
    config.merge(&mut fields);
    config.check().map_err(ApiError::invalid)?;
    view.put(PATH, &config)?;
    crl::refresh(view)?;
    let warnings = Vec::from_iter(config.enable_delta.then(|| NO_DELTA.to_owned()));
    Ok(ResponseBody::data(config.to_json()).with_warnings(warnings))
}
