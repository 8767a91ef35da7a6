//! `secrets list` and `auth list`.

use serde_json::{Map, Value};

use crate::cli::{Context, Document, Format, Invocation, Outcome, flags, output};

flags! {
    /// Flags of `secrets list` and `auth list`.
    pub struct ListFlags {
        detailed: bool => "Show all properties.",
    }
}

pub fn run(invocation: &mut Invocation<'_, '_>, flags: &ListFlags) -> Outcome {
    show(invocation, flags, "sys/mounts", "Error listing secrets engines", false)
}

/// Runs `auth list`, which lists the enabled auth methods.
pub fn run_auth(invocation: &mut Invocation<'_, '_>, flags: &ListFlags) -> Outcome {
    show(invocation, flags, "sys/auth", "Error listing enabled authentications", true)
}

fn show(
    invocation: &mut Invocation<'_, '_>,
    flags: &ListFlags,
    path: &str,
    doing: &str,
    auth: bool,
) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    let response = session.read(path, &[]).context(doing)?;
    let mounts = response.and_then(|secret| secret.data).unwrap_or_default();
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        let mounts = mounts.iter().map(|(path, mount)| (path.clone(), entry(mount)));
        return output::print(ui, format, Document::Object(mounts.collect()));
    }
    ui.output(&match (flags.detailed, auth) {
        (true, _) => detailed_table(&mounts, auth),
        (false, false) => short_table(&mounts),
        (false, true) => auth_table(&mounts),
    });
    Ok(())
}

fn short_table(mounts: &Map<String, Value>) -> String {
    let row = |(path, mount): (&String, &Value)| {
        vec![path.clone(), text(mount, "type"), text(mount, "accessor"), text(mount, "description")]
    };
    output::table(&["Path", "Type", "Accessor", "Description"], &mounts.iter().map(row).collect::<Vec<_>>())
}

fn auth_table(mounts: &Map<String, Value>) -> String {
    let row = |(path, mount): (&String, &Value)| {
        let shown = |key| text(mount, key);
        vec![path.clone(), shown("type"), shown("accessor"), shown("description"), shown("plugin_version")]
    };
    let header = ["Path", "Type", "Accessor", "Description", "Version"];
    output::table(&header, &mounts.iter().map(row).collect::<Vec<_>>())
}

fn detailed_table(mounts: &Map<String, Value>, auth: bool) -> String {
    let header = [
        "Path",
        "Plugin",
        "Accessor",
        "Default TTL",
        "Max TTL",
        if auth { "Token Type" } else { "Force No Cache" },
        "Replication",
        "Seal Wrap",
        "External Entropy Access",
        "Options",
        "Description",
        "UUID",
        "Version",
        "Running Version",
        "Running SHA256",
        "Deprecation Status",
    ];
    let row = |(path, mount): (&String, &Value)| {
        let none = Value::Null;
        let config = mount.get("config").unwrap_or(&none);
        let ttl = |key| match (path.as_str(), config.get(key).and_then(Value::as_i64)) {
            ("sys/" | "cubbyhole/", _) => "n/a".to_owned(),
            (_, None | Some(0)) => "system".to_owned(),
            (_, Some(seconds)) => seconds.to_string(),
        };
        let local = mount.get("local").and_then(Value::as_bool).unwrap_or(false);
        let options = mount.get("options").filter(|options| options.is_object());
        vec![
            path.clone(),
            text(mount, "type"),
            text(mount, "accessor"),
            ttl("default_lease_ttl"),
            ttl("max_lease_ttl"),
            if auth { text(config, "token_type") } else { flag(config, "force_no_cache") },
            if local { "local" } else { "replicated" }.to_owned(),
            flag(mount, "seal_wrap"),
            flag(mount, "external_entropy_access"),
            options.map_or_else(|| "map[]".to_owned(), output::format_go),
            text(mount, "description"),
            text(mount, "uuid"),
            text(mount, "plugin_version"),
            text(mount, "running_plugin_version"),
            text(mount, "running_sha256"),
            text(mount, "deprecation_status"),
        ]
    };
    output::table(&header, &mounts.iter().map(row).collect::<Vec<_>>())
}

/// Converts a mount to a document: first Vault's fields, then the additional ones of the server.
fn entry(mount: &Value) -> Document {
    const ORDER: [&str; 12] = [
        "uuid",
        "type",
        "description",
        "accessor",
        "config",
        "options",
        "local",
        "seal_wrap",
        "external_entropy_access",
        "plugin_version",
        "running_plugin_version",
        "running_sha256",
    ];
    const CONFIG: [&str; 3] = ["default_lease_ttl", "max_lease_ttl", "force_no_cache"];
    ordered(mount, &ORDER, |name, value| match name {
        "config" => ordered(value, &CONFIG, |_, value| value.clone().into()),
        _ => value.clone().into(),
    })
}

fn ordered(value: &Value, order: &[&str], document: impl Fn(&str, &Value) -> Document) -> Document {
    let Some(fields) = value.as_object() else { return value.clone().into() };
    let known = order.iter().filter_map(|name| fields.get_key_value(*name));
    let others = fields.iter().filter(|(name, _)| !order.contains(&name.as_str()));
    Document::object(known.chain(others).map(|(name, value)| (name.as_str(), document(name, value))))
}

fn text(fields: &Value, key: &str) -> String {
    fields.get(key).filter(|value| !value.is_null()).map(output::format_go).unwrap_or_default()
}

fn flag(fields: &Value, key: &str) -> String {
    fields.get(key).and_then(Value::as_bool).unwrap_or(false).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn mounts() -> Map<String, Value> {
        let mounts = json!({
            "sys/": {"type": "system", "accessor": "system_1", "description": "", "config": {"default_lease_ttl": 0}},
            "secret/": {"type": "kv", "accessor": "kv_1", "description": "d", "uuid": "u", "options": {"version": "2"},
                        "config": {"default_lease_ttl": 0, "max_lease_ttl": 3600}},
        });
        mounts.as_object().unwrap().clone()
    }

    #[test]
    fn mounts_are_sorted_by_path() {
        let expected = "\
Path       Type      Accessor    Description
----       ----      --------    -----------
secret/    kv        kv_1        d
sys/       system    system_1    n/a";
        assert_eq!(short_table(&mounts()), expected);
    }

    #[test]
    fn detailed_table_shows_default_ttls() {
        let table = detailed_table(&mounts(), false);
        let cells =
            |line: usize| table.lines().nth(line).unwrap().split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(
            cells(2).starts_with(
                "secret/ kv kv_1 system 3600 false replicated false false map[version:2] d u n/a"
            )
        );
        assert!(cells(3).starts_with("sys/ system system_1 n/a n/a false replicated"));
    }

    #[test]
    fn json_has_the_field_order_of_vault() {
        let json = entry(&mounts()["secret/"]).render(Format::Json).unwrap();
        assert!(json.starts_with("{\n  \"uuid\": \"u\",\n  \"type\": \"kv\""), "{json}");
    }
}
