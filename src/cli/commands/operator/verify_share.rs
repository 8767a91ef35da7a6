//! `operator verify-share`.

use keystead_client::documents::ShareFacts;
use serde_json::json;

use super::{retry_rejected_key, unseal::read_key, wipe};
use crate::cli::{Invocation, Outcome, output, response};
use crate::{core::sys::status::ShareField, secret::SecretString};

/// Runs `operator verify-share`, which checks a key share without unsealing.
pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    if invocation.args.len() > 1 {
        invocation.expect_args(1)?;
    }
    let session = invocation.session()?;
    let facts = retry_rejected_key(invocation, "Error verifying the share", |invocation| {
        let body = json!(ShareField {
            key: SecretString::new(read_key(invocation, "Key Share")?.trim().to_owned())
        });
        let response = session.raw_json("PUT", "sys/verify-share", Some(&body));
        wipe(body);
        Ok(response)
    })?;
    response::print(invocation, &facts, |facts: ShareFacts| {
        output::key_value_rows([
            ("Share", "good".to_owned()),
            ("Kind", facts.kind),
            ("Number", format!("{} of {}", facts.number, facts.shares)),
            ("Threshold", facts.threshold.to_string()),
            ("Generation", facts.generation.to_string()),
        ])
    })
}
