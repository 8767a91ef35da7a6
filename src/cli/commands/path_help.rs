//! `path-help`.

use serde_json::Value;

use crate::cli::{Command, Format, Invocation, Outcome, output};

use super::logical::trim_path;

/// Definition of the `path-help` command.
pub const COMMANDS: &[Command] = &[Command {
    name: "path-help",
    synopsis: "Prints API help for a path",
    arguments: "[options] PATH",
    about: "Prints the help of the server for an API path. With -format=json, this is an OpenAPI document.",
    run: Some(run),
    ..Command::DEFAULT
}];

fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let path = trim_path(&invocation.args[0]).to_owned();
    let session = invocation.session()?;
    let response = session.call("GET", &path, &[("help", "1")], None);
    let response = response.map_err(|error| invocation.report_api_error("Error retrieving help", &error))?;
    let Ok(help) = serde_json::from_slice::<Value>(&response.body) else {
        invocation.ui.error("Error retrieving help: invalid response");
        return Err(2);
    };
    let (ui, format) = invocation.printer();
    match format {
        Format::Json => ui.output(&help.get("openapi").unwrap_or(&Value::Null).to_string()),
        Format::Yaml => {
            let document = help.get("openapi").cloned().unwrap_or_default();
            return Ok(output::print(ui, format, document.into()));
        }
        _ => ui.output(help.get("help").and_then(Value::as_str).unwrap_or_default()),
    }
    Ok(0)
}
