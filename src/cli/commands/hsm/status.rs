//! `hsm status`.

use std::time::{Duration, Instant};

use keystead_client::documents::SealWrap;
use serde_json::Value;

use super::{
    TOKEN_REFUSED, run_token_calls,
    seals::{self, ConfiguredSeal, TokenFlags},
    wrapped_keys,
};
use crate::{
    cli::{Document, Error, Format, Invocation, Outcome, exit, flags, output},
    seal::{AutoSeal, HsmKeyFacts, HsmTokenFacts, SealError},
    secret::Kek,
};

/// State of a seal and its PKCS#11 token.
struct HsmSealReport {
    name: String,
    lib: String,
    token: HsmTokenFacts,
    key: HsmKeyFacts,
    round_trip: Option<Duration>,
}

flags! {
    /// Flags of `hsm status`.
    pub struct StatusFlags {
        token: TokenFlags,
        retry_pin: bool => "Try a PIN again that the token refused before. This may lock the token.",
    }
}

/// Runs `hsm status`, which tests the PKCS#11 tokens of the seals and shows their wrapping keys.
pub fn run(invocation: &mut Invocation<'_, '_>, flags: &StatusFlags) -> Outcome {
    let all = seals::all(invocation, &flags.token)?;
    let mut found = Vec::new();
    let mut code = 0;
    for opened in &all {
        if flags.retry_pin
            && let Err(fault) = opened.seal.forget_refused_pin()
        {
            return Err(Error::new(fault.to_string()));
        }
        match run_token_calls(inspect(opened)) {
            Ok(seal) => {
                if !seal.key.missing.is_empty() {
                    code = code.max(1);
                }
                found.push(seal);
            }
            // Continue with the other seals.
            Err(failed) => code = code.max(invocation.report(Err(failed))),
        }
    }
    let mut wraps = match read_wrapped_keys(invocation, &flags.token) {
        Ok(wraps) => wraps,
        Err(failed) => {
            code = code.max(invocation.report(Err(failed)));
            Vec::new()
        }
    };
    for seal in found.iter().filter(|seal| seal.key.missing.is_empty()) {
        wraps
            .iter_mut()
            .filter(|wrap| wrap.name == seal.name)
            .for_each(|wrap| wrapped_keys::compare_with_local_key(wrap, &seal.key.key_id));
    }
    if !wraps.iter().all(wrapped_keys::is_current) {
        code = code.max(1);
    }
    if found.is_empty() && wraps.is_empty() {
        if all.is_empty() {
            let text = "The configured seals use no HSM. Set VAULT_ADDR and VAULT_TOKEN to see whether they can unseal the \
                        vault. `keystead operator diagnose` tests them.";
            return Err(Error::new(text).with_code(TOKEN_REFUSED));
        }
        return exit(TOKEN_REFUSED);
    }
    let (ui, format) = invocation.printer();
    let printed = if format == Format::Table {
        let tables = found.iter().map(table).chain((!wraps.is_empty()).then(|| wrapped_keys::table(&wraps)));
        ui.output(&tables.collect::<Vec<_>>().join("\n\n"));
        Ok(())
    } else {
        output::print(ui, format, Document::List(documents(&found, &wraps)))
    };
    exit(code.max(invocation.report(printed)))
}

/// Returns the wrapped root keys of the server, if an address is configured.
fn read_wrapped_keys(invocation: &mut Invocation<'_, '_>, flags: &TokenFlags) -> Outcome<Vec<SealWrap>> {
    if invocation.settings().text(&invocation.http.address, "ADDR").is_none() {
        return Ok(Vec::new());
    }
    let session = invocation.session()?;
    let mut all = match wrapped_keys::read(&session) {
        Ok(all) => all,
        // The exit code describes the tokens, so this is only a warning.
        Err(error) => {
            invocation.ui.warn(&format!("Cannot read the wrapped root keys from the server: {error}"));
            return Ok(Vec::new());
        }
    };
    if let Some(wanted) = flags.seal.as_deref() {
        all.retain(|wrap| wrap.name == wanted);
    }
    Ok(all)
}

/// Returns all local seals with their wrapped keys, then the wrapped keys of other seals.
fn documents(found: &[HsmSealReport], wraps: &[SealWrap]) -> Vec<Document> {
    let with = |mut fields: Vec<(&'static str, Document)>, wrap: Option<&SealWrap>| {
        fields.extend(wrap.map(|wrap| ("wrap", wrapped_keys::document(wrap))));
        Document::object(fields)
    };
    let wrap_of = |name: &str| wraps.iter().find(|wrap| wrap.name == name);
    let known = found.iter().map(|seal| with(fields(seal), wrap_of(&seal.name)));
    let others = wraps.iter().filter(|wrap| found.iter().all(|seal| seal.name != wrap.name));
    let others = others.map(|wrap| with(vec![("seal", Document::from(wrap.name.as_str()))], Some(wrap)));
    known.chain(others).collect()
}

async fn inspect(opened: &ConfiguredSeal) -> Result<HsmSealReport, SealError> {
    let (token, key) = opened.seal.facts().await?;
    let mut round_trip = None;
    if key.missing.is_empty() {
        let kek = Kek::random();
        let began = Instant::now();
        let sealed = opened.seal.encrypt(&kek, b"hsm status").await?;
        opened.seal.decrypt(&sealed, b"hsm status").await?;
        round_trip = Some(began.elapsed());
    }
    Ok(HsmSealReport {
        name: opened.name.clone(),
        lib: opened.lib.display().to_string(),
        token,
        key,
        round_trip,
    })
}

fn pin_state(token: &HsmTokenFacts) -> &'static str {
    if token.pin_count_low { "accepted; a wrong one was entered before" } else { "accepted" }
}

fn table(found: &HsmSealReport) -> String {
    let HsmSealReport { token, key, .. } = found;
    let mut rows = vec![
        ("Seal", found.name.clone()),
        ("Module", format!("{} ({})", found.lib, token.module)),
        ("Token", token.label.clone()),
        ("Serial Number", token.serial.clone()),
        ("Model", token.model.clone()),
        ("Slot", token.slot.to_string()),
        ("PIN", pin_state(token).to_owned()),
    ];
    if key.missing.is_empty() {
        let round_trip = found.round_trip.map(|time| format!("{time:.1?}")).unwrap_or_default();
        rows.extend([
            ("Key", key.key_id.clone()),
            ("Mechanism", key.mechanism.clone()),
            ("Check Value", key.kcv.clone()),
            ("Keys Of Label", key.keys_with_label.to_string()),
            ("Never Left Token", key.never_left_token.to_string()),
            ("Round Trip", round_trip),
        ]);
    } else {
        rows.push(("Key", format!("none: {}", key.missing)));
    }
    let rows: Vec<_> = rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]).collect();
    output::table(&["Key", "Value"], &rows)
}

fn fields(found: &HsmSealReport) -> Vec<(&'static str, Document)> {
    let HsmSealReport { token, key, .. } = found;
    let round_trip_us = found.round_trip.and_then(|time| u64::try_from(time.as_micros()).ok());
    let fields = [
        ("seal", Value::from(found.name.as_str())),
        ("lib", found.lib.as_str().into()),
        ("module", token.module.as_str().into()),
        ("token_label", token.label.as_str().into()),
        ("serial_number", token.serial.as_str().into()),
        ("model", token.model.as_str().into()),
        ("slot", token.slot.into()),
        ("pin_count_low", token.pin_count_low.into()),
        ("key", key.key_id.as_str().into()),
        ("missing", key.missing.as_str().into()),
        ("mechanism", key.mechanism.as_str().into()),
        ("check_value", key.kcv.as_str().into()),
        ("keys_of_label", key.keys_with_label.into()),
        ("never_left_token", key.never_left_token.into()),
        ("round_trip_us", round_trip_us.into()),
    ];
    fields.into_iter().map(|(name, value)| (name, Document::from(value))).collect()
}
