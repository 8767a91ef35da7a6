//! An issuer or key has up to three references: its id, its name and `default`.
//!
//! As in Vault, a policy must allow the one in the path. In addition, a `deny` for one holds for all.

use super::Catalog;
use crate::{
    framework::{EngineRequest, MountView},
    logical::{ApiError, RequestPath},
    policy::{Acl, AclDecision},
    state::MountEntry,
};

/// Refuses the request if `path`, below the mount, is denied with any reference to its issuer or key.
pub fn check_denials(request: &EngineRequest<'_>, path: &str, view: &mut MountView) -> Result<(), ApiError> {
    let Some(acl) = request.acl else { return Ok(()) };
    find_denial(acl, request.mount, path, view)?.map_or(Ok(()), |_| Err(ApiError::PermissionDenied))
}

/// Returns the rule that denies `path` with any reference to its issuer or key.
pub fn find_denial<'a>(
    acl: &'a Acl,
    mount: &MountEntry,
    path: &str,
    view: &mut MountView,
) -> Result<Option<AclDecision<'a>>, ApiError> {
    let Some((folder @ ("issuer" | "key"), below)) = path.split_once('/') else { return Ok(None) };
    let (reference, rest) = below.split_at(below.find('/').unwrap_or(below.len()));
    let catalog = Catalog::cached(view)?;
    let (names, default) = match folder {
        "issuer" => (&catalog.issuers, &catalog.default_issuer),
        _ => (&catalog.keys, &catalog.default_key),
    };
    let Some(id) = names.resolve(reference, default) else { return Ok(None) };
    let path = |name: &str| RequestPath::for_policies(format!("{}{folder}/{name}{rest}", mount.path));
    let references = [id, &names.0[id], if id == default { "default" } else { "" }];
    Ok(references.iter().filter(|name| !name.is_empty()).find_map(|name| acl.denial_of_name(name, path)))
}
