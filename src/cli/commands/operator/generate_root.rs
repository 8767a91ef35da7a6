//! `operator generate-root`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use keystead_client::documents::RootTokenStatus;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{Prompt, enter_key, init::pgp_key, wipe};
use crate::{
    cli::{
        Context, Document, Error, Format, Invocation, Outcome, Session, flags, output, response, ui::wrap,
    },
    token::random_otp,
};

const ATTEMPT: &str = "sys/generate-root/attempt";

flags! {
    /// Flags of `operator generate-root`.
    pub struct GenerateRootFlags {
        init: bool => "Start the operation. The key shares are entered afterwards.",
        cancel: bool => "Cancel the operation and discard the key shares entered so far.",
        status: bool => "Show the progress of the operation.",
        decode: Option<String> => "Encoded token to decode; requires -otp.",
        generate_otp: bool => "Print a one-time password.",
        otp: String => "One-time password for -init or -decode.",
        pgp_key: Option<String> => "File with a PGP public key to encrypt the token with, for -init.",
        nonce: Option<String> => "Nonce of the operation.",
    }
}

pub fn run(invocation: &mut Invocation<'_, '_>, flags: &GenerateRootFlags) -> Outcome {
    if invocation.args.len() > 1 {
        invocation.expect_args(1)?;
    }
    if flags.generate_otp {
        return print_value(invocation, "otp", random_otp().expose());
    }
    if flags.decode.is_some() {
        return decode(invocation, flags);
    }
    let session = invocation.session()?;
    if flags.cancel {
        let query: Vec<_> = flags.nonce.as_deref().map(|nonce| ("nonce", nonce)).into_iter().collect();
        session.delete(ATTEMPT, &query).context("Error canceling root token generation")?;
        invocation.ui.output("Success! Root token generation canceled (if it was started)");
        return Ok(());
    }
    if flags.init {
        return begin(invocation, flags, &session);
    }
    let status = session.raw_json("GET", ATTEMPT, None).context("Error getting root generation status")?;
    if flags.status {
        return response::print(invocation, &status, rows);
    }
    let status: RootTokenStatus<'_> = response::read(&status)?;
    if !status.started {
        let program = invocation.program.command();
        let text = format!(
            "No root generation is in progress. Start a root generation by running \"{program} operator generate-root -init\"."
        );
        return Err(Error::new(text));
    }
    let running = &status.nonce;
    let prompt = Prompt {
        operation: "Operation",
        key: "Unseal Key or Recovery Key",
        running,
        nonce: flags.nonce.as_deref(),
    };
    let response = enter_key(invocation, &prompt, "Error posting unseal key", |body| {
        session.raw_json("PUT", "sys/generate-root/update", Some(body))
    })?;
    response::print(invocation, &response, rows)
}

fn begin(invocation: &mut Invocation<'_, '_>, flags: &GenerateRootFlags, session: &Session) -> Outcome {
    let otp = Zeroizing::new(flags.otp.clone());
    let key = flags.pgp_key.as_deref().map(pgp_key).transpose()?.unwrap_or_default();
    let makes_otp = otp.is_empty() && key.is_empty();
    let body = json!({ "otp": *otp, "pgp_key": key });
    let status = session.raw_json("PUT", ATTEMPT, Some(&body));
    wipe(body);
    let status = status.context("Error initializing root generation")?;
    if makes_otp && invocation.format == Format::Table {
        let text = "A One-Time-Password has been generated for you and is shown in the OTP field. You will need this \
                    value to decode the resulting root token, so keep it safe.";
        invocation.ui.warn(&wrap(text, 0));
    }
    response::print(invocation, &status, rows)
}

fn decode(invocation: &mut Invocation<'_, '_>, flags: &GenerateRootFlags) -> Outcome {
    let encoded = flags.decode.as_deref().unwrap_or_default().trim().trim_end_matches('=').to_owned();
    let otp = Zeroizing::new(flags.otp.trim().to_owned());
    if otp.is_empty() {
        return Err(Error::new("Missing otp: use -otp to supply it"));
    }
    match decode_token(&encoded, &otp) {
        Ok(token) => print_value(invocation, "token", &token),
        Err(why) => Err(Error::new(format!("Error decoding root token: {why}"))),
    }
}

/// Decodes a root token, which is XORed with the one-time password.
fn decode_token(encoded: &str, otp: &str) -> Result<Zeroizing<String>, String> {
    let mixed = STANDARD_NO_PAD.decode(encoded).map_err(|error| error.to_string())?;
    if mixed.len() != otp.len() {
        return Err(format!(
            "the token has {} characters, but the one-time password has {}",
            mixed.len(),
            otp.len()
        ));
    }
    let token: Option<String> = mixed
        .iter()
        .zip(otp.bytes())
        .map(|(a, b)| Some(char::from(a ^ b)).filter(char::is_ascii_graphic))
        .collect();
    token.map(Zeroizing::new).ok_or_else(|| "the one-time password is wrong".to_owned())
}

fn print_value(invocation: &mut Invocation<'_, '_>, name: &'static str, value: &str) -> Outcome {
    let (ui, format) = invocation.printer();
    if format == Format::Table {
        let value = Value::from(value);
        return output::print_field(ui, format, name, Some(&value));
    }
    output::print(ui, format, Document::object([(name, Value::from(value))]))
}

fn rows(status: RootTokenStatus<'_>) -> String {
    let mut rows = vec![
        ("Nonce", status.nonce),
        ("Started", status.started.to_string()),
        ("Progress", format!("{}/{}", status.progress, status.required)),
        ("Complete", status.complete.to_string()),
    ];
    let optional = [
        ("PGP Fingerprint", status.pgp_fingerprint),
        ("OTP", status.otp.to_owned()),
        ("OTP Length", status.otp_length.to_string()),
        ("Encoded Token", status.encoded_token.to_owned()),
    ];
    rows.extend(optional.into_iter().filter(|(_, value)| !value.is_empty()));
    output::key_value_rows(rows)
}

#[cfg(test)]
mod tests {
    use keystead_client::documents::parse;

    use super::*;

    #[test]
    fn token_is_decoded_only_with_its_password() {
        let mixed: Vec<u8> = "hvs.abc".bytes().zip("0123456".bytes()).map(|(a, b)| a ^ b).collect();
        let encoded = STANDARD_NO_PAD.encode(mixed);
        assert_eq!(*decode_token(&encoded, "0123456").unwrap(), "hvs.abc");
        assert!(decode_token(&encoded, "012345").unwrap_err().contains("7 characters"));
        assert!(decode_token("***", "0123456").is_err());
    }

    #[test]
    fn empty_fields_are_not_printed() {
        let status = json!({
            "nonce": "x", "started": true, "progress": 0, "required": 2, "complete": false, "otp": "o",
            "otp_length": 28, "encoded_token": "", "pgp_fingerprint": "",
        });
        let expected = "\
Nonce         x
Started       true
Progress      0/2
Complete      false
OTP           o
OTP Length    28";
        assert_eq!(rows(parse(&status).unwrap()), expected);
    }
}
