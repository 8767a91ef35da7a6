//! Copies the auth methods that ask other servers: `kubernetes`, `jwt`, `oidc` and `ldap`.
//!
//! No server returns the secrets in their configuration. Each is an item to do until the target
//! shows that the operator has written it.

use serde_json::Value;

use super::{
    Change, CopyResult, MISSING, Migration,
    documents::{Fields, document, is_default},
};
use crate::cli::RequestError;

impl Migration<'_, '_> {
    /// Copies the configuration of a mount, and its roles, or its users and groups.
    pub async fn copy_login_method(&self, kind: &str, mount: &str) -> Result<(), RequestError> {
        let config = format!("{mount}config");
        if self.selection.contains(&config) {
            self.count(self.add_row("settings", &config), &config, self.copy_login_config(&config)).await?;
        }
        if kind == "ldap" {
            self.copy_folder("groups", &format!("{mount}groups/")).await?;
            return self.copy_folder("users", &format!("{mount}users/")).await;
        }
        self.copy_folder("roles", &format!("{mount}role/")).await
    }

    async fn copy_login_config(&self, path: &str) -> Result<CopyResult, RequestError> {
        let target = document(&self.target, path).await?;
        let Some(mut source) = document(&self.source, path).await? else {
            return self.copy_fields(path, path, None, target).await;
        };
        if let Some(remedy) = withhold_account(&mut source, target.as_ref()) {
            self.report(path, remedy);
        }
        if target.as_ref().is_some_and(is_initial_ldap) && !is_initial_ldap(&source) {
            return self.apply(path, Change::Add(MISSING), self.write_document(path, source, target)).await;
        }
        self.copy_fields(path, path, Some(source), target).await
    }
}

/// Removes the account of the source's configuration, if the target has none. Returns the remedy.
fn withhold_account(source: &mut Fields, target: Option<&Fields>) -> Option<String> {
    let in_target = |name: &str| target.and_then(|target| target.get(name)).is_some_and(|it| !is_default(it));
    if source.remove("token_reviewer_jwt_set") == Some(Value::Bool(true)) {
        let remedy =
            "token_reviewer_jwt cannot be read; write this whole configuration with it to the target";
        return (!in_target("token_reviewer_jwt_set")).then(|| remedy.to_owned());
    }
    if let Some(id) = source.get_mut("oidc_client_id").filter(|id| !is_default(id)) {
        return (!in_target("oidc_client_id")).then(|| {
            format!(
                "oidc_client_secret cannot be read; write this whole configuration with it and with \
                 oidc_client_id={} to the target",
                std::mem::replace(id, "".into())
            )
        });
    }
    if source.get("binddn").is_none_or(is_default) {
        return None;
    }
    // With an account, `discoverdn` has no effect. Without both, `userfilter` would have none.
    if in_target("binddn") {
        source.remove("discoverdn");
        return None;
    }
    source.insert("discoverdn".to_owned(), true.into());
    let name = source.insert("binddn".to_owned(), "".into())?;
    Some(format!("bindpass cannot be read; write it with binddn={name} to the target"))
}

/// Whether this is what a mount of `ldap` shows before it is configured.
fn is_initial_ldap(config: &Fields) -> bool {
    config.get("url").is_some_and(|url| url == "ldap://127.0.0.1")
        && ["userdn", "upndomain", "binddn"].iter().all(|name| config.get(*name).is_none_or(is_default))
}
