//! Generates the names and passwords of database users.

use crate::{
    framework::MountView,
    logical::{
        ApiError,
        go_template::{Data, Template},
    },
    secret::{SecretString, random_array, random_base62},
};

/// Vault's default template for PostgreSQL.
pub const POSTGRESQL_TEMPLATE: &str = "{{ printf `v-%s-%s-%s-%s` (.DisplayName | truncate 8) \
    (.RoleName | truncate 8) (random 20) (unix_time) | truncate 63 }}";
/// Vault's default template for MySQL.
pub const MYSQL_TEMPLATE: &str = "{{ printf `v-%s-%s-%s-%s` (.DisplayName | truncate 10) \
    (.RoleName | truncate 10) (random 20) (unix_time) | truncate 32 }}";
/// Vault's default template for its other MySQL plugins.
pub const MYSQL_LEGACY_TEMPLATE: &str =
    "{{ printf `v-%s-%s` (.RoleName | truncate 4) (random 20) | truncate 16 }}";

/// Generates a password by a policy in `sys/policies/password`.
///
/// Without a policy it has 20 characters, with both cases, a digit and a hyphen, as in Vault.
pub fn password(policy: &str, view: &mut MountView) -> Result<SecretString, ApiError> {
    if !policy.is_empty() {
        let missing = || super::failure("failed to generate password: no password policy found");
        return view.generate_password(policy)?.ok_or_else(missing);
    }
    loop {
        // The hyphen is never first, where a command would read the password as a flag.
        let (mut text, at) = (random_base62(20), 1 + usize::from(random_array::<1>()[0]) % 19);
        text.replace_range(at..=at, "-");
        let password = SecretString::new(text);
        let classes = [u8::is_ascii_lowercase, u8::is_ascii_uppercase, u8::is_ascii_digit];
        if classes.iter().all(|class| password.expose().as_bytes().iter().any(class)) {
            return Ok(password);
        }
    }
}

/// Generates a username from a `username_template`. The result is not quoted.
pub fn username(template: &str, display_name: &str, role_name: &str, now_ms: u64) -> Result<String, String> {
    let template = Template::parse(template).map_err(|why| {
        format!(
            "unable to initialize username template: unable to parse template: template: template:1: {why}"
        )
    })?;
    let fields = &[("DisplayName", display_name), ("RoleName", role_name)];
    let name = template.render(&Data { type_name: "dbplugin.UsernameMetadata", fields, now_ms });
    name.map_err(|why| format!("invalid username template: unable to apply template: {why}"))
}
