//! Dynamic roles: the statements that create, renew and revoke a user.

use serde_json::{Map, Value};

use super::rotation;
use crate::{
    framework::{EngineRequest, LeaseTerms, MountView, NamedRecord},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{Pairs, Texts, Ttl},
        record::record,
        settings::settings,
    },
};

settings! {
    /// A role for users that expire.
    pub struct Role from RoleFields {
        /// Name of the connection.
        db_name: String,
        /// Statements that create a user, with {{name}}, {{password}} and {{expiration}}.
        creation_statements: Texts,
        /// Statements that extend its life. In PostgreSQL, the default sets VALID UNTIL.
        renew_statements: Texts,
        /// Statements that run after the user has lost its login and sessions. The default drops it.
        revocation_statements: Texts,
        /// Statements that clean up after a failed creation. The user is dropped in any case.
        rollback_statements: Texts,
        /// Lifetime of a user. The default is that of the mount.
        default_ttl: Ttl,
        /// Maximum lifetime with all renewals. The default is that of the mount.
        max_ttl: Ttl,
        /// Only `password` is supported.
        credential_type: String = "password".to_owned(),
        /// Its `password_policy` replaces that of the connection.
        credential_config: Pairs => |role| Some(&role.credential_config).filter(|config| !config.is_empty()),
    }
}
record!(Role);

impl NamedRecord for Role {
    const FOLDER: &'static [&'static str] = &["role"];
    const NAME_MARKS: Option<&'static str> = Some("-.");

    fn show(&self, _: &mut MountView) -> Result<Map<String, Value>, ApiError> {
        Ok(self.to_json())
    }
}

impl Role {
    /// Returns the terms of the lease of a user.
    pub fn terms(&self) -> LeaseTerms {
        let (Ttl(ttl_s), Ttl(max_ttl_s)) = (self.default_ttl, self.max_ttl);
        LeaseTerms { ttl_s, max_ttl_s, renewable: true, server: self.db_name.clone() }
    }
}

/// Creates or changes a role.
pub fn write(request: &EngineRequest<'_>, mut fields: RoleFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    if rotation::is_static_role(name, view)? {
        return Err(ApiError::invalid("Role and Static Role names must be unique"));
    }
    let mut role = Role::load(name, view)?.unwrap_or_default();
    role.merge(&mut fields);
    if role.db_name.is_empty() {
        return Err(ApiError::invalid("database name is required"));
    }
    check_credential(&role.credential_type, &mut role.credential_config)?;
    role.revocation_statements.0.retain(|statement| !statement.is_empty());
    role.save(name, view).map(|()| ResponseBody::NoContent)
}

/// Checks the field `credential_type`, and removes what it does not use from `credential_config`.
pub fn check_credential(type_name: &str, config: &mut Pairs) -> Result<(), ApiError> {
    config.0.retain(|name, value| name == "password_policy" && !value.is_empty());
    match type_name {
        "password" => Ok(()),
        "rsa_private_key" | "client_certificate" => {
            Err(ApiError::invalid(format!("unsupported credential_type: {type_name:?}")))
        }
        _ => Err(ApiError::invalid(format!("invalid credential_type {type_name:?}"))),
    }
}
