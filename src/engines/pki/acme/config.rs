//! The endpoint `config/acme`.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use super::{
    ACME, directory,
    limits::RequestCounts,
    network::{Network, parse_range},
    problem::Error,
};
use crate::{
    engines::pki::{ca::Issuer, refusal},
    framework::{EngineRequest, MountView},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{NoFields, Ttl, parse_bool},
        record::record,
        settings::settings,
    },
    state::{Cacheable, FairQueue},
};

const PATH: &[&str] = &[ACME, "config"];
const NOT_REQUIRED: &str = "not-required";
const ALWAYS_REQUIRED: &str = "always-required";
const EAB_POLICIES: [&str; 3] = [NOT_REQUIRED, "new-account-required", ALWAYS_REQUIRED];
/// The environment variable with which the operator of a node demands external bindings in all mounts.
const DISABLE_PUBLIC: &str = "VAULT_DISABLE_PUBLIC_ACME";
/// Number of challenges of a mount that are checked at the same time.
const MAX_CHECKS: usize = 32;

settings! {
    /// The settings of ACME in one mount.
    pub struct Config from ConfigFields {
        /// Whether the mount serves ACME. It needs `path` in `config/cluster`.
        enabled: bool,
        /// What a directory without a role allows: `sign-verbatim` for any name, `role:NAME` or `forbid`.
        default_directory_policy: String = "sign-verbatim".to_owned(),
        /// Roles that have a directory, or `*` for all.
        allowed_roles: Vec<String> = vec!["*".to_owned()],
        /// Issuers that sign for ACME, or `*` for all.
        allowed_issuers: Vec<String> = vec!["*".to_owned()],
        /// Whether certificates get the extended key usages of the role. Otherwise they are only for servers.
        allow_role_ext_key_usage: bool,
        /// Which accounts need a key from `new-eab`: `not-required`, `new-account-required` or `always-required`.
        eab_policy: String = NOT_REQUIRED.to_owned(),
        /// Maximum lifetime of a certificate. The default is 90 days.
        max_ttl: Ttl = Ttl(90 * 86_400),
        /// IP address and port of the DNS resolver for challenges. The default is that of the system.
        dns_resolver: String,
        /// If set, challenges reach only these addresses or CIDR ranges. Loopback and link-local addresses
        /// need an entry of their own.
        challenge_permitted_ip_ranges: Vec<String> => |config| Some(or_null(&config.challenge_permitted_ip_ranges)),
        /// Addresses or CIDR ranges that challenges never reach.
        challenge_excluded_ip_ranges: Vec<String> => |config| Some(or_null(&config.challenge_excluded_ip_ranges)),
    }
}
record!(Config);

/// What a directory without a role allows.
pub(super) enum DefaultPolicy<'a> {
    Forbid,
    AnyName,
    Role(&'a str),
}

impl Config {
    pub fn binds_new_accounts(&self) -> bool {
        self.eab_policy != NOT_REQUIRED
    }

    pub fn binds_all_accounts(&self) -> bool {
        self.eab_policy == ALWAYS_REQUIRED
    }

    /// Whether [`DISABLE_PUBLIC`] forbids these settings. As in Vault, an invalid value counts as true.
    fn is_forbidden(&self) -> bool {
        let is_set = std::env::var_os(DISABLE_PUBLIC)
            .is_some_and(|value| value.to_str().and_then(parse_bool) != Some(false));
        is_set && self.enabled && !self.binds_all_accounts()
    }

    pub fn allows_role(&self, name: &str) -> bool {
        self.allowed_roles.iter().any(|allowed| allowed == "*" || allowed == name)
    }

    pub(super) fn default_policy(&self) -> Result<DefaultPolicy<'_>, ApiError> {
        let policy = self.default_directory_policy.as_str();
        match (policy, policy.strip_prefix("role:")) {
            ("forbid", _) => Ok(DefaultPolicy::Forbid),
            ("sign-verbatim", _) => Ok(DefaultPolicy::AnyName),
            (_, Some("")) => refuse("invalid default_directory_policy: no role specified by policy role:"),
            (_, Some(name)) => Ok(DefaultPolicy::Role(name)),
            _ if policy.starts_with("external-policy") => {
                refuse("external-policy is only available in enterprise versions of Vault")
            }
            _ => refuse(format!(
                "invalid default_directory_policy: string {policy} not a valid Default Directory Policy"
            )),
        }
    }

    fn network(&self) -> Result<Network, ApiError> {
        let ranges = |field: &str, texts: &[String]| {
            let invalid = |text: &str| refuse(format!("invalid CIDR or IP address in {field}: {text}"));
            texts
                .iter()
                .map(|text| parse_range(text).map_or_else(|| invalid(text), Ok))
                .collect::<Result<_, _>>()
        };
        Ok(Network {
            resolver: parse_resolver(&self.dns_resolver)?,
            permitted: ranges("challenge_permitted_ip_ranges", &self.challenge_permitted_ip_ranges)?,
            excluded: ranges("challenge_excluded_ip_ranges", &self.challenge_excluded_ip_ranges)?,
        })
    }

    fn check_roles(&self, view: &mut MountView) -> Result<(), ApiError> {
        let mut check = |name: &str, context: String| match directory::find_role(name, view) {
            Ok(_) => Ok(()),
            Err(Error::Problem(problem)) => refuse(format!("{context}: {}", problem.detail)),
            Err(Error::Vault(error)) => Err(error),
        };
        for name in listed_names("role", &self.allowed_roles)? {
            check(name, format!("allowed_role {name} is not a valid acme role"))?;
        }
        let DefaultPolicy::Role(name) = self.default_policy()? else { return Ok(()) };
        check(name, format!("default directory policy role {name} is not a valid ACME role"))?;
        if !self.allows_role(name) {
            let allowed = self.allowed_roles.join(" ");
            return refuse(format!(
                "default directory policy role:{name} was not specified in allowed_roles: [{allowed}]"
            ));
        }
        Ok(())
    }

    fn check_issuers(&self, view: &mut MountView) -> Result<(), ApiError> {
        for name in listed_names("issuer", &self.allowed_issuers)? {
            if Issuer::find(name, view)?.is_none() {
                return refuse(format!(
                    "failed validating allowed_issuers: unable to fetch issuer: {name}: unable to find PKI \
                     issuer for reference: {name}"
                ));
            }
        }
        Ok(())
    }
}

/// The settings of a mount, with what a node keeps in memory for its ACME server.
pub(super) struct Server {
    pub config: Config,
    pub network: Network,
    pub requests: RequestCounts,
    /// The turns for checks of challenges.
    pub checks: Arc<FairQueue>,
}

impl Server {
    pub fn if_enabled(view: &mut MountView) -> Result<Option<Arc<Self>>, ApiError> {
        Ok(view.cached::<Self>(PATH)?.filter(|server| server.config.enabled))
    }
}

impl Cacheable for Server {
    type Stored = Config;

    fn parse(mut config: Config) -> Result<Self, ApiError> {
        config.enabled &= !config.is_forbidden();
        let network = config.network()?;
        Ok(Self { config, network, requests: RequestCounts::default(), checks: FairQueue::new(MAX_CHECKS) })
    }
}

pub(super) fn read(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    Ok(ResponseBody::data(view.get::<Config>(PATH)?.unwrap_or_default().to_json()))
}

pub(super) fn write(_: &EngineRequest<'_>, mut fields: ConfigFields, view: &mut MountView) -> HandlerResult {
    let mut config: Config = view.get(PATH)?.unwrap_or_default();
    config.merge(&mut fields);
    config.eab_policy = config.eab_policy.trim().to_lowercase();
    if !EAB_POLICIES.contains(&config.eab_policy.as_str()) {
        return refuse(format!(
            "invalid eab policy name provided, valid values are '{}'",
            EAB_POLICIES.join("', '")
        ));
    }
    if config.max_ttl.0 == 0 {
        return refuse("invalid max_ttl value, must be greater than 0");
    }
    config.network()?;
    config.check_roles(view)?;
    config.check_issuers(view)?;
    if config.enabled && directory::mount_url(view)?.is_none() {
        return refuse(directory::NO_MOUNT_URL);
    }
    if config.is_forbidden() {
        return Err(ApiError::invalid(format!(
            "{DISABLE_PUBLIC} env var is enabled, ACME EAB policy needs to be '{ALWAYS_REQUIRED}' with ACME enabled"
        )));
    }
    view.put(PATH, &config)?;
    Ok(ResponseBody::data(config.to_json()))
}

/// Returns the names in `allowed_roles` or `allowed_issuers`. There are none if all are allowed.
fn listed_names<'a>(kind: &str, names: &'a [String]) -> Result<&'a [String], ApiError> {
    match (names.len(), names.iter().position(|name| name == "*")) {
        (0, _) => refuse(format!(
            "allowed_{kind}s must take a non-zero length value; specify '*' as the value to allow anything or \
             specify enabled=false to disable ACME entirely"
        )),
        (1, Some(_)) => Ok(&[]),
        (_, Some(index)) => refuse(format!("cannot use '*' as {kind} name at index {index}")),
        (_, None) => Ok(names),
    }
}

fn parse_resolver(text: &str) -> Result<Option<SocketAddr>, ApiError> {
    let reason = match (text.parse(), text.rsplit_once(':')) {
        _ if text.is_empty() => return Ok(None),
        (Ok(address), _) => return Ok(Some(address)),
        (_, None) => &format!("address {text}: missing port in address")[..],
        (_, Some(("", _))) => "got empty address",
        (_, Some((host, _))) if host.parse::<IpAddr>().is_ok() => "invalid port",
        _ => "expected IPv4/IPv6 address, likely got hostname",
    };
    refuse(format!("failed to parse DNS resolver address: {reason}"))
}

fn or_null(list: &[String]) -> Option<&[String]> {
    (!list.is_empty()).then_some(list)
}

/// Refuses the settings in the form and with the status of Vault.
fn refuse<T>(message: impl AsRef<str>) -> Result<T, ApiError> {
    Err(refusal(message.as_ref()))
}
