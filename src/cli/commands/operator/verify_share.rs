//! `operator verify-share`.

use serde_json::{Value, json};

use super::{retry_rejected_key, unseal::read_key, wipe};
use crate::cli::{Document, Format, Invocation, Outcome, output};

/// Runs `operator verify-share`, which checks a key share without unsealing.
pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    if invocation.args.len() > 1 {
        invocation.expect_args(1)?;
    }
    let session = invocation.session()?;
    let facts = retry_rejected_key(invocation, "Error verifying the share", |invocation| {
        let body = json!({ "key": read_key(invocation, "Key Share")?.trim() });
        let response = session.raw_json("PUT", "sys/verify-share", Some(&body));
        wipe(body);
        Ok(response)
    })?;
    let field = |name: &str| facts.get(name).cloned().unwrap_or_default();
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        let fields = ["valid", "kind", "number", "n", "t", "generation"];
        return output::print(ui, format, Document::object(fields.map(|name| (name, field(name)))));
    }
    let text = |value: Value| output::format_go(&value);
    ui.output(&output::key_value_rows([
        ("Share", "good".to_owned()),
        ("Kind", text(field("kind"))),
        ("Number", format!("{} of {}", text(field("number")), text(field("n")))),
        ("Threshold", text(field("t"))),
        ("Generation", text(field("generation"))),
    ]));
    Ok(())
}
