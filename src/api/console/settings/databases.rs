//! What the generated pages of a `database` mount have in addition.

use serde_json::Value;

use crate::api::console::{
    endpoints::Mount,
    form::Form,
    format::{JsonFields as _, Link},
    tokens::lease_url,
};

/// Whether a mount has this engine.
pub(super) fn is_database(mount: &Mount) -> bool {
    mount.details.text("type") == "database"
}

/// Lets the user choose the plugin of a connection.
pub(super) fn with_plugins(form: Form) -> Form {
    let plugins =
        [("postgresql-database-plugin", "PostgreSQL"), ("mysql-database-plugin", "MySQL or MariaDB")];
    form.choose("plugin_name", &plugins).without(&["plugin_version"])
}

/// Returns the link to the leases of a role. `below` is the path of a record below its mount.
pub(super) fn leases_of_role(mount: &Mount, below: &str) -> Option<Link> {
    let name = below.strip_prefix("roles/").filter(|_| is_database(mount))?;
    Some(Link::new("Leases", &lease_url(&format!("{}creds/{name}/", mount.path))))
}

/// Describes the last rotation of a record. Empty if it had none.
pub(super) fn last_rotation(record: &Value) -> String {
    match (record.text("last_rotation_error"), record.text("last_vault_rotation")) {
        ("", "") => String::new(),
        ("", _) => format!("Last rotation: {}.", record.time("last_vault_rotation")),
        (error, _) => format!("The last rotation has failed: {error}"),
    }
}
