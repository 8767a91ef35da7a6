//! Roles. As in Vault, one path has those for certificates and those for one-time passwords.

use std::collections::BTreeMap;

use ipnet::IpNet;
use keystead_keys::ssh::{KeyShape, Options, RsaSignature};
use serde_json::{Map, Value, json};

use super::items;
use crate::{
    framework::{EngineRequest, MountView, NamedRecord},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{NoFields, Ttl},
        json::object,
        record::record,
        settings::settings,
    },
};

/// The fields of both types of roles.
const COMMON_FIELDS: [&str; 3] = ["key_type", "default_user", "allowed_users"];
/// The fields that only roles for one-time passwords have.
const OTP_FIELDS: [&str; 3] = ["cidr_list", "exclude_cidr_list", "port"];

settings! {
    /// What a client may request.
    pub struct Role from RoleFields {
        /// `ca` for certificates, or `otp` for one-time passwords. Required.
        key_type: String,
        /// The user if a request names none. An `otp` role needs it.
        default_user: String,
        /// Users that a client may request, separated by commas, or `*` for all.
        allowed_users: String,
        /// For `ca`: whether the role signs certificates of users.
        allow_user_certificates: bool,
        /// For `ca`: whether the role signs certificates of hosts.
        allow_host_certificates: bool,
        /// Lifetime of a password, or of a certificate if a request names none. The default is that of the mount.
        ttl: Ttl,
        /// Maximum lifetime. The default is that of the mount.
        max_ttl: Ttl,
        /// For `ca`: how long a certificate is valid before it is signed. The default is 30 seconds.
        not_before_duration: Ttl = Ttl(30),
        /// For `ca`: whether `default_user` can have templates such as `{{identity.entity.name}}`.
        default_user_template: bool,
        /// For `ca`: whether `allowed_users` can have templates.
        allowed_users_template: bool,
        /// For `ca`: domains of hosts, separated by commas, or `*` for all.
        allowed_domains: String,
        /// For `ca`: whether `allowed_domains` can have templates.
        allowed_domains_template: bool,
        /// For `ca`: whether a host may have the name of an allowed domain itself.
        allow_bare_domains: bool,
        /// For `ca`: whether a host may have a name below an allowed domain.
        allow_subdomains: bool,
        /// For `ca`: extensions if a request has none. A terminal needs `permit-pty`, with an empty value.
        default_extensions: Options,
        /// For `ca`: whether the values of `default_extensions` can have templates.
        default_extensions_template: bool,
        /// For `ca`: extensions that a client may request, separated by commas, or `*` for all.
        allowed_extensions: String,
        /// For `ca`: critical options if a request has none, such as `force-command`.
        default_critical_options: Options,
        /// For `ca`: critical options that a client may request instead, separated by commas. Empty allows all.
        allowed_critical_options: String,
        /// For `ca`: types of keys with their lengths, such as `{"rsa": [4096], "ed25519": 0}`. Empty allows all.
        allowed_user_key_lengths: BTreeMap<String, Vec<u32>>,
        /// For `ca`: whether a client may choose the key id, which the SSH server logs.
        allow_user_key_ids: bool,
        /// For `ca`: the key id, with `{{token_display_name}}`, `{{role_name}}` and `{{public_key_hash}}`.
        key_id_format: String,
        /// For `ca`: `default`, or for a CA with an RSA key `rsa-sha2-256` or `rsa-sha2-512`.
        algorithm_signer: String,
        /// For `ca`: whether a certificate may have no principals. It can then be valid for all users or hosts.
        allow_empty_principals: bool,
        /// For `otp`: addresses of the hosts, as CIDR blocks separated by commas.
        cidr_list: String,
        /// For `otp`: CIDR blocks that are excluded from `cidr_list`.
        exclude_cidr_list: String,
        /// For `otp`: the port to which clients connect. The default is 22.
        port: u16,
    }
}
record!(Role);

impl NamedRecord for Role {
    const FOLDER: &'static [&'static str] = &["role"];
    const NAME_MARKS: Option<&'static str> = Some("-.@");

    fn show(&self, _: &mut MountView) -> Result<Map<String, Value>, ApiError> {
        let mut data = self.to_json();
        data.retain(|name, value| {
            // In Vault, an `otp` role has no lifetimes.
            let is_set_lifetime = name.ends_with("ttl") && *value != 0;
            is_set_lifetime
                || COMMON_FIELDS.contains(&name.as_str())
                || OTP_FIELDS.contains(&name.as_str()) == self.is_otp()
        });
        Ok(data)
    }
}

pub fn write(request: &EngineRequest<'_>, mut fields: RoleFields, view: &mut MountView) -> HandlerResult {
    let mut role = Role::default();
    role.merge(&mut fields);
    for (field, blocks) in
        [("cidr_list", &role.cidr_list), ("exclude_cidr_list entry", &role.exclude_cidr_list)]
    {
        if let Some(block) = items(blocks).find(|block| block.parse::<IpNet>().is_err()) {
            return Err(ApiError::invalid(format!(
                "failed to validate {field}: invalid CIDR address: {block:.64}"
            )));
        }
    }
    role.key_type.make_ascii_lowercase();
    let role = match role.key_type.as_str() {
        "ca" => role.for_certificates(),
        "otp" => role.for_passwords(),
        "" => Err(ApiError::invalid("missing key type")),
        "dynamic" => Err(ApiError::invalid("dynamic key type roles are no longer supported")),
        _ => Err(ApiError::invalid("invalid key type")),
    };
    role?.save(request.param("role"), view)?;
    Ok(ResponseBody::NoContent)
}

pub fn list(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let (mut keys, mut details) = (Vec::new(), Map::new());
    for entry in view.list_page(Role::FOLDER, &request.original.page()?)? {
        if let Some(role) = Role::load(&entry.name, view)? {
            details.insert(entry.name.clone(), json!({ "key_type": role.key_type }));
            keys.push(entry.name);
        }
    }
    if keys.is_empty() {
        return Err(ApiError::NotFound);
    }
    Ok(ResponseBody::data(object([("keys", keys.into()), ("key_info", details.into())])))
}

impl Role {
    /// Whether the role is for one-time passwords.
    pub fn is_otp(&self) -> bool {
        self.key_type == "otp"
    }

    /// Returns the lifetime of a certificate or password.
    pub fn ttl_s(&self, request: &EngineRequest<'_>, requested: Option<Ttl>) -> Result<u64, ApiError> {
        let or = |ttl: Ttl, default_s| if ttl.0 == 0 { default_s } else { ttl.0 };
        let max_s = or(self.max_ttl, request.limits.max_s);
        match or(requested.unwrap_or(self.ttl), request.limits.default_s) {
            ttl_s if ttl_s > max_s && requested.is_some() => {
                Err(ApiError::invalid(format!("ttl is larger than maximum allowed {max_s}")))
            }
            ttl_s => Ok(ttl_s.min(max_s)),
        }
    }

    /// Returns the signature that the role demands, if it is not the default of the CA's key.
    pub fn rsa_signature(&self) -> Result<Option<RsaSignature>, ApiError> {
        match self.algorithm_signer.as_str() {
            "" | "default" => Ok(None),
            "rsa-sha2-256" => Ok(Some(RsaSignature::Sha256)),
            "rsa-sha2-512" => Ok(Some(RsaSignature::Sha512)),
            "ssh-rsa" => Err(ApiError::invalid(
                "algorithm_signer ssh-rsa uses SHA-1, which OpenSSH refuses since 8.2: use rsa-sha2-256",
            )),
            other => Err(ApiError::invalid(format!("unknown algorithm signer \"{other:.64}\""))),
        }
    }

    /// Whether the role allows the length of a key. `None` if it does not allow its type.
    pub fn allows_length(&self, key: &KeyShape) -> Option<bool> {
        if self.allowed_user_key_lengths.is_empty() {
            return Some(true);
        }
        let answers = self.allowed_user_key_lengths.iter().filter_map(|(name, lengths)| {
            match (name.as_str(), key.family) {
                ("rsa" | "ssh-rsa", "rsa") | ("dsa" | "ssh-dss", "dsa") | ("ec" | "ecdsa", "ecdsa") => {
                    Some(lengths.contains(&key.bits))
                }
                // These names imply the length.
                ("ed25519" | "ssh-ed25519", "ed25519") => Some(!lengths.is_empty()),
                (name, "ecdsa") if name == format!("ecdsa-sha2-nistp{}", key.bits) => {
                    Some(!lengths.is_empty())
                }
                _ => None,
            }
        });
        answers.max()
    }

    /// Checks a `ca` role.
    fn for_certificates(mut self) -> Result<Self, ApiError> {
        if self.rsa_signature()?.is_none() {
            "default".clone_into(&mut self.algorithm_signer);
        }
        if !self.allow_user_certificates && !self.allow_host_certificates {
            return Err(ApiError::invalid(
                "Either 'allow_user_certificates' or 'allow_host_certificates' must be set to 'true'",
            ));
        }
        if self.max_ttl.0 > 0 && self.ttl.0 > self.max_ttl.0 {
            return Err(ApiError::invalid(
                "\"ttl\" value must be less than \"max_ttl\" when both are specified",
            ));
        }
        if items(&self.cidr_list).any(|block| !block.ends_with("/0")) || !self.exclude_cidr_list.is_empty() {
            return Err(ApiError::invalid(
                "cidr_list and exclude_cidr_list cannot restrict a certificate: to restrict the address of \
                 the client, use the critical option source-address",
            ));
        }
        Ok(self)
    }

    /// Checks an `otp` role, and keeps it from signing certificates.
    fn for_passwords(self) -> Result<Self, ApiError> {
        if self.default_user.is_empty() {
            return Err(ApiError::invalid("missing default user"));
        }
        if !self.default_critical_options.is_empty() {
            return Err(ApiError::invalid(
                "default_critical_options cannot restrict a password: use key_type=ca",
            ));
        }
        let port = if self.port == 0 { 22 } else { self.port };
        Ok(Self { port, allow_user_certificates: false, allow_host_certificates: false, ..self })
    }
}
