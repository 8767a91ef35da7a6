//! `path-help`.

use serde_json::Value;

use crate::cli::{Command, Context, Error, Format, Invocation, NoFlags, Outcome, output};

use super::logical::trim_path;

/// Definition of the `path-help` command.
pub const COMMANDS: &[Command] = &[Command {
    name: "path-help",
    synopsis: "Prints API help for a path",
    arguments: "[options] PATH",
    about: "Prints the help of the server for an API path. With -format=json, this is an OpenAPI document.",
    run: Some(&NoFlags(run)),
    ..Command::DEFAULT
}];

fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let path = trim_path(&invocation.args[0]).to_owned();
    let session = invocation.session()?;
    let response = session.call("GET", &path, &[("help", "1")], None).context("Error retrieving help")?;
    let Ok(help) = serde_json::from_slice::<Value>(&response.body) else {
        return Err(Error::new("Error retrieving help: invalid response").with_code(2));
    };
    let (ui, format) = invocation.printer();
    match format {
        Format::Json => ui.output(&help.get("openapi").unwrap_or(&Value::Null).to_string()),
        Format::Yaml => {
            let document = help.get("openapi").cloned().unwrap_or_default();
            return output::print(ui, format, document.into());
        }
        _ => ui.output(help.get("help").and_then(Value::as_str).unwrap_or_default()),
    }
    Ok(())
}
