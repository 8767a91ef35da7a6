//! `pki list`: lists certificates or CAs with their names and expiry.

use keystead_client::documents::{CertificateSummary, DetailedList, IssuerSummary, MAX_LISTED_CERTIFICATES};
use keystead_raft::wall_ms;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;

use super::api::Api;
use crate::cli::{
    Error, Format, GoDuration, Invocation, Outcome,
    commands::logical::{list_page, trim_path},
    flags, output, response,
};

/// Number of names that the table shows of a certificate.
const SHOWN_NAMES: usize = 3;

flags! {
    pub struct ListFlags {
        mount: String = "pki" => "Path of the pki secrets engine. The default is pki.",
        name: String => "List only certificates with a name that contains this text, or with this serial number.",
        expires_within: Option<GoDuration> => "List only certificates that expire within this time.",
        all: bool => "Also list expired and revoked certificates.",
        issuers: bool => "List the CAs of the engine instead, also expired and revoked ones.",
    }
}

pub fn run(invocation: &mut Invocation<'_, '_>, flags: &ListFlags) -> Outcome {
    invocation.expect_args(0)?;
    let (api, mount, now_ms) = (Api::open(invocation)?, trim_path(&flags.mount), wall_ms());
    let within_ms = flags.expires_within.map(|within| u64::try_from(within.0 / 1_000_000)).transpose();
    let within_ms = within_ms.map_err(|_| Error::new("-expires-within must not be negative"))?;
    api.check_mount(mount)?;
    let is_wanted = |certificate: &CertificateSummary| {
        certificate.matches(&flags.name)
            && within_ms.is_none_or(|within_ms| certificate.is_expired(now_ms + within_ms))
            && (flags.all || flags.issuers || certificate.state(now_ms) == "valid")
    };
    let row = |certificate: &CertificateSummary, more: &[&str]| -> Vec<String> {
        let names = names(certificate);
        let cells = [names.as_str(), certificate.not_after.as_str(), certificate.state(now_ms)];
        cells.iter().chain(more).map(|cell| (*cell).to_owned()).collect()
    };
    if flags.issuers {
        let path = format!("{mount}/issuers/detailed");
        let mut found = read_all(&api, &path, |issuer: &IssuerSummary| is_wanted(&issuer.certificate))?;
        found.sort_by(|a, b| a.certificate.not_after.cmp(&b.certificate.not_after));
        return print(invocation, &found, &["Use", "Issuer"], |issuer| {
            let name = if issuer.issuer_name.is_empty() { &issuer.issuer_id } else { &issuer.issuer_name };
            row(&issuer.certificate, &[issuer.purpose(), name.as_str()])
        });
    }
    let mut found = read_all(&api, &format!("{mount}/certs/detailed"), is_wanted)?;
    found.sort_by(|a, b| a.not_after.cmp(&b.not_after));
    print(invocation, &found, &["Serial Number"], |found| row(found, &[found.serial_number.as_str()]))
}

/// Reads all pages of a list, and keeps the wanted items.
fn read_all<T: Default + DeserializeOwned>(
    api: &Api,
    path: &str,
    is_wanted: impl Fn(&T) -> bool,
) -> Outcome<Vec<T>> {
    let (mut found, mut after) = (Vec::new(), None::<String>);
    loop {
        let page = list_page(&api.0, path, after.as_deref(), Some(MAX_LISTED_CERTIFICATES as i64))?;
        let mut page: DetailedList<T> = response::read(&response::data_of(page))?;
        found.extend(page.key_info.into_values().filter(&is_wanted));
        if page.keys.len() < MAX_LISTED_CERTIFICATES {
            return Ok(found);
        }
        after = page.keys.pop();
    }
}

/// Formats the names for a terminal. A client has chosen them, so control characters are replaced.
fn names(certificate: &CertificateSummary) -> String {
    let names = certificate.names();
    let (shown, others) = names.split_at(names.len().min(SHOWN_NAMES));
    let shown = shown.join(", ").replace(char::is_control, "?");
    if others.is_empty() { shown } else { format!("{shown} and {} more", others.len()) }
}

fn print<T: Serialize>(
    invocation: &mut Invocation<'_, '_>,
    found: &[T],
    more_columns: &[&str],
    row: impl Fn(&T) -> Vec<String>,
) -> Outcome {
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return output::print(ui, format, json!(found).into());
    }
    if found.is_empty() {
        ui.warn("No certificate matches. -all also lists expired and revoked ones.");
    } else {
        let header = [&["Names", "Expires", "State"][..], more_columns].concat();
        ui.output(&output::table(&header, &found.iter().map(row).collect::<Vec<_>>()));
    }
    Ok(())
}
