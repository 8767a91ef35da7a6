//! One-time passwords. A client requests one for a user and a host, and the host verifies it.

use std::net::IpAddr;

use bincode::{Decode, Encode};
use ipnet::IpNet;
use schemars::JsonSchema;
use serde::Deserialize;

use super::{Role, items};
use crate::{
    framework::{EngineRequest, LeaseTerms, MountView, NamedRecord, SecretLease},
    logical::{
        ApiError, HandlerResult, ResponseBody, fields::NoFields, json::object, record::record,
        settings::settings, uuid,
    },
    secret::SecretString,
};

const FOLDER: &str = "otp";
const ZERO_ADDRESS: &[&str] = &["zeroaddress"];
const MAX_USERNAME_BYTES: usize = 256;

/// An unused password. Its record is named by its keyed hash.
#[derive(Encode, Decode)]
struct Password {
    username: String,
    ip: String,
    role: String,
    lease_id: String,
}
record!(Password);

/// What a lease knows of its password: the name of its record.
#[derive(Encode, Decode)]
struct Leased(String);
record!(Leased);

settings! {
    /// The roles that are valid for every host.
    pub struct ZeroAddress from ZeroAddressFields {
        /// Roles that give passwords for every address. Their `cidr_list` and `exclude_cidr_list` are ignored.
        roles: Vec<String>,
    }
}
record!(ZeroAddress);

#[derive(Deserialize, JsonSchema)]
pub struct HostFields {
    /// IP address of the host. Required.
    ip: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
pub struct UserFields {
    /// The user on the host. The default is `default_user` of the role.
    username: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
pub struct VerifyFields {
    /// The one-time password.
    otp: Option<SecretString>,
}

impl HostFields {
    fn address(&self) -> Result<IpAddr, ApiError> {
        let text =
            self.ip.as_deref().filter(|ip| !ip.is_empty()).ok_or_else(|| ApiError::invalid("Missing ip"))?;
        let ip: IpAddr = text.parse().map_err(|_| ApiError::invalid(format!("Invalid IP \"{text:.64}\"")))?;
        Ok(ip.to_canonical())
    }
}

pub fn create(
    request: &EngineRequest<'_>,
    (host, user): (HostFields, UserFields),
    view: &mut MountView,
) -> HandlerResult {
    let (name, ip) = (request.param("role"), host.address()?);
    let role =
        Role::load(name, view)?.ok_or_else(|| ApiError::invalid(format!("Role \"{name}\" not found")))?;
    let username = allowed_user(&role, user.username)?;
    if !has_host(&role, ip, zero_address_roles(view)?.iter().any(|listed| listed == name)) {
        return Err(ApiError::invalid("Error validating IP: IP does not belong to role"));
    }
    let (otp, ttl_s) = (uuid::random(), role.ttl_s(request, None)?.min(request.limits.max_s));
    let hash = record_name(request, &otp)?;
    view.after_commit(|| metrics::counter!("keystead_ssh_otps_total", "event" => "issued").increment(1));
    let data = object([
        ("ip", ip.to_string().into()),
        ("key", otp.into()),
        ("key_type", "otp".into()),
        ("port", role.port.into()),
        ("username", username.clone().into()),
    ]);
    let response =
        view.lease(request, &LeaseTerms { ttl_s, ..LeaseTerms::default() }, &Leased(hash.clone()), data)?;
    if let ResponseBody::Logical(leased) = &response {
        let (role, lease_id) = (name.to_owned(), leased.lease_id.clone());
        view.put(&[FOLDER, &hash], &Password { username, ip: ip.to_string(), role, lease_id })?;
    }
    Ok(response)
}

pub fn verify(request: &EngineRequest<'_>, fields: VerifyFields, view: &mut MountView) -> HandlerResult {
    let otp = fields.otp.unwrap_or_default();
    // With this text, `vault-ssh-helper` tests its configuration.
    if otp.ct_eq("verify-echo-request") {
        return Ok(ResponseBody::data(object([("message", "verify-echo-response".into())])));
    }
    let path = [FOLDER, &record_name(request, otp.expose())?];
    let Password { username, ip, role, lease_id } = view.get(&path)?.ok_or_else(not_found)?;
    if !view.is_lease_valid(request, &lease_id)? || view.is_lease_before_recovery(&lease_id)? {
        return Err(not_found());
    }
    view.delete(&path)?;
    view.mark_delete();
    view.after_commit(|| metrics::counter!("keystead_ssh_otps_total", "event" => "used").increment(1));
    Ok(ResponseBody::data(object([
        ("ip", ip.into()),
        ("role_name", role.into()),
        ("username", username.into()),
    ])))
}

/// Deletes the password of a lease, unless it was used.
pub fn revoke(lease: &SecretLease, view: &mut MountView) -> Result<(), ApiError> {
    let Leased(hash) = view.leased(lease)?;
    view.delete(&[FOLDER, &hash])
}

/// Returns the roles that give passwords for a host.
pub fn lookup(_: &EngineRequest<'_>, host: HostFields, view: &mut MountView) -> HandlerResult {
    let (ip, for_all_hosts, mut names) = (host.address()?, zero_address_roles(view)?, Vec::new());
    for entry in view.list(Role::FOLDER)? {
        let role = Role::load(&entry.name, view)?;
        if role.is_some_and(|role| has_host(&role, ip, for_all_hosts.contains(&entry.name))) {
            names.push(entry.name);
        }
    }
    Ok(ResponseBody::data(object([("roles", (!names.is_empty()).then_some(names).into())])))
}

pub fn read_zero_address(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    Ok(ResponseBody::data(view.get::<ZeroAddress>(ZERO_ADDRESS)?.ok_or(ApiError::NotFound)?.to_json()))
}

pub fn write_zero_address(
    _: &EngineRequest<'_>,
    mut fields: ZeroAddressFields,
    view: &mut MountView,
) -> HandlerResult {
    let mut config = ZeroAddress::default();
    config.merge(&mut fields);
    if config.roles.is_empty() {
        return Err(ApiError::invalid("Missing roles"));
    }
    for name in &config.roles {
        Role::load(name, view)?
            .ok_or_else(|| ApiError::invalid(format!("Role \"{name:.256}\" does not exist")))?;
    }
    view.put(ZERO_ADDRESS, &config)?;
    Ok(ResponseBody::NoContent)
}

pub fn delete_zero_address(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    view.delete(ZERO_ADDRESS)?;
    Ok(ResponseBody::NoContent)
}

/// Keeps a later role with the name of a deleted one from being valid for every host.
pub fn remove_from_zero_address(role: &str, view: &mut MountView) -> Result<(), ApiError> {
    let Some(mut config) = view.get::<ZeroAddress>(ZERO_ADDRESS)? else { return Ok(()) };
    config.roles.retain(|name| name != role);
    view.put(ZERO_ADDRESS, &config)
}

fn zero_address_roles(view: &mut MountView) -> Result<Vec<String>, ApiError> {
    Ok(view.get::<ZeroAddress>(ZERO_ADDRESS)?.unwrap_or_default().roles)
}

fn has_host(role: &Role, ip: IpAddr, is_for_all_hosts: bool) -> bool {
    let is_in =
        |blocks: &str| items(blocks).any(|block| block.parse::<IpNet>().is_ok_and(|net| net.contains(&ip)));
    role.is_otp() && (is_for_all_hosts || (is_in(&role.cidr_list) && !is_in(&role.exclude_cidr_list)))
}

fn allowed_user(role: &Role, requested: Option<String>) -> Result<String, ApiError> {
    let user = requested.filter(|user| !user.is_empty()).unwrap_or_else(|| role.default_user.clone());
    let is_listed = role.allowed_users == "*" || items(&role.allowed_users).any(|allowed| allowed == user);
    Err(ApiError::invalid(if user.is_empty() {
        "No default username registered. Use 'username' option"
    } else if user.len() > MAX_USERNAME_BYTES {
        "Username is too long"
    } else if is_listed || user == role.default_user {
        return Ok(user);
    } else if role.allowed_users.is_empty() {
        "Username has to be either in allowed users list or has to be a default username"
    } else {
        // The wording is Vault's.
        "Username is not present is allowed users list"
    }))
}

fn record_name(request: &EngineRequest<'_>, otp: &str) -> Result<String, ApiError> {
    request.secret_hash(FOLDER, otp).map(hex::encode).ok_or_else(not_found)
}

fn not_found() -> ApiError {
    ApiError::invalid("OTP not found")
}
