//! What `tidy` removes, and `config/auto-tidy`.

use super::{
    config::{checked_s, duration_s},
    tidy,
};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{NoFields, Ttl},
        record::record,
        settings::settings,
        time::go_duration,
    },
};

/// The name of the task that starts a run, and of its settings.
pub const AUTO_TIDY: &str = "auto-tidy";
/// The end of the messages about settings that remove nothing.
pub const ENABLE_ONE: &str = "Enable at least one tidy operation to be run (tidy_cert_store / tidy_revoked_certs / \
    tidy_revoked_cert_issuer_associations / tidy_expired_issuers / tidy_move_legacy_ca_bundle / tidy_acme / \
    tidy_cross_cluster_revoked_certs / tidy_revocation_queue / tidy_cert_metadata / tidy_cmpv2_nonce_store).";
const DAY_S: u64 = 86_400;

settings! {
    /// What a run of `tidy` removes.
    pub struct Options from OptionFields {
        /// Removes expired certificates.
        tidy_cert_store: bool,
        /// Removes expired certificates that are revoked, also from the CRLs.
        tidy_revoked_certs: bool,
        /// Former name of `tidy_revoked_certs`.
        sent tidy_revocation_list: bool,
        /// How long a certificate stays after its expiry. The default is 72 hours.
        safety_buffer: Ttl = Ttl(3 * DAY_S),
        /// Removes expired issuers except the default. Their keys stay.
        tidy_expired_issuers: bool,
        /// How long an issuer stays after its expiry. The default is one year.
        issuer_safety_buffer: Ttl = Ttl(365 * DAY_S),
        /// Revokes and later removes idle ACME accounts, and removes unused keys for external account binding.
        tidy_acme: bool,
        /// How long an ACME account may be idle. The default is 30 days.
        acme_account_safety_buffer: Ttl = Ttl(30 * DAY_S),
        /// Pause after each step of up to 64 records. The default is 0s.
        pause_duration: String = "0s".to_owned(),
        /// Without an effect: a revocation belongs to the subject and key of its issuer.
        tidy_revoked_cert_issuer_associations: bool,
        /// Without an effect: there is no legacy bundle.
        tidy_move_legacy_ca_bundle: bool,
        /// Only for Vault Enterprise, without an effect.
        tidy_revocation_queue: bool,
        /// Only for Vault Enterprise, without an effect.
        revocation_queue_safety_buffer: Ttl = Ttl(2 * DAY_S),
        /// Only for Vault Enterprise, without an effect.
        tidy_cross_cluster_revoked_certs: bool,
        /// Only for Vault Enterprise. It must be false.
        tidy_cert_metadata: bool,
        /// Only for Vault Enterprise, without an effect.
        tidy_cmpv2_nonce_store: bool,
    }
}

impl Options {
    /// Takes over and checks the fields of a request. `zero` words the error for a buffer of 0.
    pub fn apply(&mut self, mut fields: OptionFields, zero: fn(&str) -> ApiError) -> Result<(), ApiError> {
        self.merge(&mut fields);
        self.tidy_revoked_certs |= fields.tidy_revocation_list == Some(true);
        let buffers = [
            ("safety_buffer", self.safety_buffer),
            ("issuer_safety_buffer", self.issuer_safety_buffer),
            ("revocation_queue_safety_buffer", self.revocation_queue_safety_buffer),
            ("acme_account_safety_buffer", self.acme_account_safety_buffer),
        ];
        if let Some((name, _)) = buffers.iter().find(|(_, buffer)| buffer.0 == 0) {
            return Err(zero(name));
        }
        let pause_s = duration_s(&self.pause_duration)
            .map_err(|why| invalid!("Error parsing pause_duration: {why}"))?;
        ensure!(pause_s >= 0, "received invalid, negative pause_duration");
        if pause_s != 1 {
            self.pause_duration = go_duration(pause_s);
        }
        ensure!(!self.tidy_cert_metadata, "certificate metadata is only supported on Vault Enterprise");
        Ok(())
    }

    /// Whether any operation is enabled.
    pub fn has_operation(&self) -> bool {
        self.to_json().values().any(|value| value.as_bool() == Some(true))
    }

    /// Returns the pause between two steps.
    pub fn pause_ms(&self) -> u64 {
        checked_s(&self.pause_duration) * 1_000
    }
}

settings! {
    /// When `tidy` runs by itself.
    pub struct AutoTidy from AutoTidyFields {
        /// What it removes.
        stored options: Options,
        /// Runs `tidy` periodically.
        enabled: bool,
        /// Time between two runs. The default is 12 hours.
        interval_duration: Ttl = Ttl(DAY_S / 2),
        /// Without an effect: the schedule survives a restart.
        min_startup_backoff_duration: Ttl = Ttl(300),
        /// Without an effect: the schedule survives a restart.
        max_startup_backoff_duration: Ttl = Ttl(900),
        /// Shows the numbers of certificates in `tidy-status`.
        maintain_stored_certificate_counts: bool,
        /// Without an effect: the metrics always have these numbers.
        publish_stored_certificate_count_metrics: bool,
    }
}
record!(AutoTidy);

impl AutoTidy {
    /// Reads the settings of a mount.
    pub fn load(view: &mut MountView) -> Result<Self, ApiError> {
        Ok(view.get(&["config", AUTO_TIDY])?.unwrap_or_default())
    }

    fn schedule(&self, view: &mut MountView) -> Result<(), ApiError> {
        let wait_ms = self.interval_duration.0.max(1).saturating_mul(1_000);
        match self.enabled {
            true => view.schedule(view.now_ms().saturating_add(wait_ms), &[AUTO_TIDY]),
            false => view.cancel(&[AUTO_TIDY]),
        }
    }
}

/// Handles a read of `config/auto-tidy`.
pub fn read(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let config = AutoTidy::load(view)?;
    Ok(ResponseBody::data(config.to_json().into_iter().chain(config.options.to_json()).collect()))
}

/// Handles a write to `config/auto-tidy`.
pub fn write(
    request: &EngineRequest<'_>,
    (mut fields, options): (AutoTidyFields, OptionFields),
    view: &mut MountView,
) -> HandlerResult {
    let mut config = AutoTidy::load(view)?;
    let before = (config.enabled, config.interval_duration);
    config.merge(&mut fields);
    config.options.apply(options, |name| invalid!("given {name} must be at least one second; got: 0"))?;
    let [min_s, max_s] = [config.min_startup_backoff_duration, config.max_startup_backoff_duration]
        .map(|ttl| ttl.0.cast_signed());
    ensure!(
        min_s <= max_s,
        "max_startup_backoff_duration {} must be greater or equal to min_startup_backoff_duration {}",
        go_duration(max_s),
        go_duration(min_s)
    );
    ensure!(
        !config.enabled || config.options.has_operation(),
        "Auto-tidy enabled but no tidy operations were requested. {ENABLE_ONE}"
    );
    ensure!(
        config.maintain_stored_certificate_counts || !config.publish_stored_certificate_count_metrics,
        "Can not publish a running storage metrics count to metrics without first maintaining that count.  Enable \
         `maintain_stored_certificate_counts` to enable `publish_stored_certificate_count_metrics`."
    );
    // A tool that writes the same settings every hour must not postpone the run for ever.
    if before != (config.enabled, config.interval_duration) {
        config.schedule(view)?;
    }
    view.put(&["config", AUTO_TIDY], &config)?;
    read(request, NoFields, view)
}

/// Starts a periodic run.
pub fn run_task(view: &mut MountView) -> Result<(), ApiError> {
    let config = AutoTidy::load(view)?;
    config.schedule(view)?;
    tidy::start(config.options, view).map(drop)
}
