//! `version-history`.

use serde_json::{Map, Value};

use crate::cli::{Command, Context, Error, Format, Invocation, NoFlags, Outcome, output};

/// Definition of the `version-history` command.
pub const COMMANDS: &[Command] = &[Command {
    name: "version-history",
    synopsis: "Prints the version history of the server",
    about: "Prints the versions of the server that have used this data, and the time of each upgrade.",
    run: Some(&NoFlags(run)),
    ..Command::DEFAULT
}];

const NOTE: &str = "\nNote:\nUse of this command requires a server running Vault 1.10.0 or greater.\n\
                    Version tracking was added in 1.9.0. Earlier versions have not been tracked.\n";

fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    let response = session.list("sys/version-history").context("Error reading version history")?;
    let (ui, format) = invocation.printer();
    let Some(secret) = response.filter(|secret| secret.data.is_some()) else {
        return Err(Error::new("\nInvalid response returned from Vault").with_code(2));
    };
    ui.warn(NOTE);
    if format != Format::Table {
        return secret.print(ui, format);
    }
    let keys = secret.keys().cloned().unwrap_or_default();
    ui.output(&table(&keys, secret.key_info().unwrap_or(&Map::new())));
    Ok(())
}

fn table(keys: &[Value], about: &Map<String, Value>) -> String {
    let row = |key: &Value| {
        let version = output::format_go(key);
        let text = |field: &str| {
            about.get(&version)?.get(field).filter(|value| !value.is_null()).map(output::format_go)
        };
        let (installed, built) = (text("timestamp_installed"), text("build_date"));
        vec![version.clone(), installed.unwrap_or_default(), built.unwrap_or_default()]
    };
    let header = ["Version", "Installation Time", "Build Date"];
    output::narrow_table(&header, &keys.iter().map(row).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn version_history_is_a_narrow_table() {
        let about = json!({"1.16.3": {"timestamp_installed": "2026-11-22T10:00:00Z", "build_date": null}});
        let expected = "\
Version  Installation Time     Build Date
-------  -----------------     ----------
1.16.3   2026-11-22T10:00:00Z  n/a";
        assert_eq!(table(&[json!("1.16.3")], about.as_object().unwrap()), expected);
    }
}
