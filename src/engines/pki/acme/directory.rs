//! Directories (RFC 8555, section 7.1.1). The path of a directory selects a role and an issuer.

use std::sync::Arc;

use serde_json::json;

use super::{
    config::{Config, DefaultPolicy, Server},
    identifier::Identifier,
    problem::{Error, Kind, Problem},
    request::{Reply, json_response},
};
use crate::{
    engines::pki::{ca::Issuer, config::Cluster, roles::Role, x509::AltNames},
    framework::{EngineRequest, MountView, NamedRecord},
    logical::ApiError,
};

pub(super) const NO_MOUNT_URL: &str =
    "ACME feature requires local cluster 'path' field configuration to be set";

/// The start of a path: `[issuer/NAME/][roles/NAME/]acme/`.
pub(super) struct Path<'a> {
    pub text: &'a str,
    issuer: Option<&'a str>,
    role: Option<&'a str>,
}

impl<'a> Path<'a> {
    /// Splits a path that has matched a route of a directory.
    pub fn of(path: &'a str) -> Self {
        let mut rest = path;
        let [issuer, role] = ["issuer/", "roles/"].map(|folder| {
            let (name, below) = rest.strip_prefix(folder)?.split_once('/')?;
            rest = below;
            Some(name)
        });
        Self { text: &path[..path.len() - rest.len() + "acme/".len()], issuer, role }
    }
}

/// A request to a directory that the settings allow.
pub(super) struct Directory<'a> {
    pub request: EngineRequest<'a>,
    pub server: Arc<Server>,
    /// The path below the mount, such as `roles/web/acme/`.
    pub path: &'a str,
    pub role: Role,
    pub issuer: Arc<Issuer>,
    mount_url: String,
}

impl<'a> Directory<'a> {
    pub fn open(
        request: EngineRequest<'a>,
        server: Arc<Server>,
        view: &mut MountView,
    ) -> Result<Self, Error> {
        let mount_url = mount_url(view)?.ok_or_else(|| misconfigured(NO_MOUNT_URL))?;
        let path = Path::of(request.path);
        let role = select_role(path.role, &server.config, view)?;
        let issuer = select_issuer(path.issuer.unwrap_or(&role.issuer_ref), &server.config, view)?;
        Ok(Self { request, server, path: path.text, role, issuer, mount_url })
    }

    /// Returns the URL of a resource of this directory.
    pub fn url(&self, resource: &str) -> String {
        format!("{}/{}{resource}", self.mount_url, self.path)
    }

    /// Checks that the directory can issue a certificate for a name.
    pub fn check_allowed(&self, identifier: &Identifier) -> Result<(), Problem> {
        // Clients can still revoke the certificates of such an issuer.
        if !self.issuer.usage.issuing || self.issuer.key_id.is_empty() {
            return Err(misconfigured("issuer missing proper issuance usage or key"));
        }
        let mut names = AltNames::default();
        match identifier {
            Identifier::Dns(name) if self.role.allows_name(name) => names.dns.push(name.clone()),
            Identifier::Ip(ip) if self.role.allows_ip(*ip) => names.ips.push(*ip),
            _ => {
                return Kind::RejectedIdentifier
                    .fail(format!("the role of this directory does not allow {identifier}"));
            }
        }
        let refuse =
            |why: String| Kind::RejectedIdentifier.because(format!("the issuer has name constraints: {why}"));
        self.issuer.check_constraints(&names).map_err(refuse)
    }
}

/// Handles `directory`.
pub(super) fn read(directory: &Directory<'_>, _: &mut MountView) -> Reply {
    let document = json!({
        "newNonce": directory.url("new-nonce"),
        "newAccount": directory.url("new-account"),
        "newOrder": directory.url("new-order"),
        "revokeCert": directory.url("revoke-cert"),
        "keyChange": directory.url("key-change"),
        "renewalInfo": directory.url("renewal-info"),
        "meta": { "externalAccountRequired": directory.server.config.binds_new_accounts() },
    });
    Ok(json_response(200, &document))
}

/// Returns the URL at which clients reach the mount, if an operator has set it.
pub(super) fn mount_url(view: &mut MountView) -> Result<Option<String>, ApiError> {
    Ok(Some(Cluster::load(view)?.path.trim_end_matches('/').to_owned()).filter(|url| !url.is_empty()))
}

/// Reads a role that ACME can use.
pub(super) fn find_role(name: &str, view: &mut MountView) -> Result<Role, Error> {
    match Role::load(name, view)?.ok_or_else(|| missing("role"))? {
        role if role.no_store => Err(misconfigured("role can not be used as NoStore is set to true").into()),
        role => Ok(role),
    }
}

fn select_role(name: Option<&str>, config: &Config, view: &mut MountView) -> Result<Role, Error> {
    let mut role = match (name, config.default_policy()?) {
        (Some(name), _) | (None, DefaultPolicy::Role(name)) => Some(find_role(name, view)?)
            .filter(|_| config.allows_role(name))
            .ok_or_else(|| misconfigured("specified role not allowed by ACME policy"))?,
        (None, DefaultPolicy::AnyName) => {
            Role { server_flag: true, client_flag: false, ..Role::unrestricted() }
        }
        (None, DefaultPolicy::Forbid) => {
            return Err(misconfigured("default directory not allowed by ACME policy").into());
        }
    };
    if !config.allow_role_ext_key_usage {
        role.server_flag = true;
        (role.client_flag, role.code_signing_flag, role.email_protection_flag) = (false, false, false);
        (role.ext_key_usage, role.ext_key_usage_oids) = Default::default();
    }
    Ok(role)
}

fn select_issuer(reference: &str, config: &Config, view: &mut MountView) -> Result<Arc<Issuer>, Error> {
    let issuer = Issuer::find(reference, view)?.ok_or_else(|| missing("issuer"))?;
    for allowed in &config.allowed_issuers {
        if allowed == "*" || Issuer::find(allowed, view)?.is_some_and(|allowed| allowed.id == issuer.id) {
            return Ok(issuer);
        }
    }
    Err(misconfigured("specified issuer not allowed by ACME policy").into())
}

fn missing(what: &str) -> Problem {
    Kind::Malformed.because(format!("The request message was malformed: {what} does not exist"))
}

fn misconfigured(reason: &str) -> Problem {
    Kind::ServerInternal.because(format!("The server experienced an internal error: {reason}"))
}
