//! The configuration of a mount: the servers, and how to find users and groups in them.

use std::{collections::BTreeMap, sync::Arc};

use keystead_tls::ClientTls;
use rustls::{ClientConfig, version};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;
use zeroize::Zeroizing;

use super::{connection::Server, names};
use crate::{
    framework::{EngineRequest, MountView, TokenFields, TokenParams},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{NoFields, Ttl},
        json::into_object,
        record::record,
        settings::settings,
    },
    secret::SecretString,
};

pub const PATH: [&str; 1] = ["config"];
pub const DEFAULT_USER_FILTER: &str = "({{.UserAttr}}={{.Username}})";
const DEFAULT_GROUP_FILTER: &str =
    "(|(memberUid={{.Username}})(member={{.UserDN}})(uniqueMember={{.UserDN}}))";
/// The values of `dereference_aliases`, in the order of their numbers in RFC 4511.
const DEREFERENCE: [&str; 4] = ["never", "searching", "finding", "always"];
const TLS_VERSIONS: [&str; 4] = ["tls10", "tls11", "tls12", "tls13"];
const MAX_URLS: usize = 10;

settings! {
    /// The servers, and how to search in them.
    #[derive(Clone)]
    pub struct Settings from SettingFields {
        /// URLs of the servers, separated by commas. The first one that answers is used.
        url: String = "ldap://127.0.0.1".to_owned(),
        /// If true, connections to ldap:// URLs are encrypted with StartTLS.
        starttls: bool,
        /// Certificates of the CAs of the servers, in PEM. The default is the CAs of the system.
        certificate: String,
        /// If true, the certificates of the servers are not verified.
        insecure_tls: bool,
        /// Lowest version of TLS: tls12 or tls13. Older versions are never used.
        tls_min_version: String = "tls12".to_owned(),
        /// Highest version of TLS: tls12 or tls13.
        tls_max_version: String = "tls12".to_owned(),
        /// Name of the account that searches for users and groups.
        binddn: String,
        /// If true, users are found by an anonymous search unless there is a bindpass.
        discoverdn: bool,
        /// The entry below which the users are.
        userdn: String,
        /// The attribute with the name of a user.
        userattr: String = "cn".to_owned(),
        /// Filter that finds a user. It can have {{.UserAttr}}, and must have {{.Username}}.
        userfilter: String = DEFAULT_USER_FILTER.to_owned(),
        /// If set, users are found by their userPrincipalName, USERNAME@UPNDOMAIN.
        upndomain: String,
        /// If true, users of upndomain are also found by their sAMAccountName.
        enable_samaccountname_login: bool,
        /// If true, the alias of a user is the username instead of the value of userattr.
        username_as_alias: bool,
        /// The entry below which groups are searched. Without it, users have no groups.
        groupdn: String,
        /// Filter that finds the groups of a user. It can have {{.UserDN}} and {{.Username}}.
        groupfilter: String = DEFAULT_GROUP_FILTER.to_owned(),
        /// The attribute of the found entries that has the names of groups, such as cn or memberOf.
        groupattr: String = "cn".to_owned(),
        /// If true, the search for groups is anonymous.
        anonymous_group_search: bool,
        /// If true, the groups are those in the attribute tokenGroups of Active Directory.
        use_token_groups: bool,
        /// If true, a DN is shortened to the name of its group only if it has CN in upper case.
        use_pre111_group_cn_behavior: bool,
        /// If true, the names below users/ and groups/ must have the case that the directory has.
        case_sensitive_names: bool,
        /// When searches follow aliases: never, searching, finding or always.
        dereference_aliases: String = "never".to_owned(),
        /// Number of groups that the directory sends at a time. 0 is no limit.
        max_page_size: i64,
        /// No effect. A login with an empty password always fails.
        deny_null_bind: bool = true,
        /// How config/rotate-root changes the password: openldap, or ad for Active Directory.
        schema: String = "openldap".to_owned(),
        /// URLs for config/rotate-root. The default is url.
        rotation_url: String,
        /// No effect. Only config/rotate-root changes the password.
        disable_automated_rotation: bool,
    }
}

settings! {
    /// The stored configuration. A timeout of 0 is no limit of its own.
    #[derive(Clone)]
    pub struct Config from ConfigFields {
        stored settings: Settings,
        /// Password of binddn.
        hidden bindpass: SecretString,
        /// The new password of an unfinished rotation. The directory has this one or `bindpass`.
        stored pending_bindpass: Option<SecretString>,
        /// Certificate that is shown to the servers, in PEM.
        hidden client_tls_cert: String,
        /// Private key of client_tls_cert, in PEM.
        hidden client_tls_key: SecretString,
        /// Time after which a connection attempt ends, and the next URL is tried.
        connection_timeout: Ttl = Ttl(30),
        /// Time that a server has for the requests of one login. All servers together have 30 seconds.
        request_timeout: Ttl = Ttl(90),
        stored alias_metadata: BTreeMap<String, String>,
        stored token: TokenParams,
    }
}
record!(Config);

/// Fields of Vault that must be empty.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UnsupportedFields {
    /// Not supported. New passwords have 64 random characters.
    password_policy: String,
    /// Not supported.
    rotation_period: Ttl,
    /// Not supported.
    rotation_policy: String,
    /// Not supported.
    rotation_schedule: String,
    /// Not supported.
    rotation_window: Ttl,
}

impl Config {
    /// Reads the configuration. It has the defaults until a client writes it.
    pub fn load(view: &mut MountView) -> Result<Self, ApiError> {
        Ok(view.get(&PATH)?.unwrap_or_default())
    }

    /// Whether there is an account for searches.
    pub fn has_account(&self) -> bool {
        !self.settings.binddn.is_empty() && !self.bindpass.is_empty()
    }

    /// Builds the settings of TLS. It reads the CAs of the system if there is no `certificate`.
    pub fn tls(&self) -> Result<Arc<ClientConfig>, keystead_tls::Error> {
        let given = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let settings = &self.settings;
        let tls = ClientTls {
            ca_pem: given(&settings.certificate),
            client_cert_pem: given(&self.client_tls_cert),
            client_key_pem: given(self.client_tls_key.expose()).map(Zeroizing::new),
            skip_verify: settings.insecure_tls,
            ..ClientTls::default()
        };
        match (settings.tls_min_version.as_str(), settings.tls_max_version.as_str()) {
            ("tls13", _) => tls.build_without_alpn(&[&version::TLS13]),
            (_, "tls13") => tls.build_without_alpn(&[&version::TLS13, &version::TLS12]),
            _ => tls.build_without_alpn(&[&version::TLS12]),
        }
        .map(Arc::new)
    }

    fn check(&self) -> Result<(), ApiError> {
        let settings = &self.settings;
        settings.clone().with_defaults().check()?;
        if self.client_tls_cert.is_empty() != self.client_tls_key.is_empty() {
            return Err(ApiError::invalid("both client_tls_cert and client_tls_key must be set"));
        }
        if !settings.certificate.is_empty() || !self.client_tls_cert.is_empty() {
            self.tls().map_err(|error| ApiError::invalid(format!("invalid TLS settings: {error}")))?;
        }
        Ok(())
    }
}

impl Settings {
    /// Returns `dereference_aliases` as the value of `derefAliases` in a search request.
    pub fn dereference(&self) -> u32 {
        (0..).zip(DEREFERENCE).find(|(_, name)| *name == self.dereference_aliases).map_or(0, |(at, _)| at)
    }

    /// Returns the filter that finds a user. `template` is `userfilter` or its default.
    pub fn user_filter(&self, template: &str, username: &str) -> Result<String, String> {
        let template = if template.is_empty() { DEFAULT_USER_FILTER } else { template };
        let by = |attribute: &str, name: &str| {
            names::render(template, &[("UserAttr", attribute), ("Username", name)])
        };
        if self.upndomain.is_empty() {
            return by(&self.userattr, username);
        }
        let by_principal = by("userPrincipalName", &format!("{username}@{}", self.upndomain))?;
        Ok(match self.enable_samaccountname_login {
            true => format!("(|{by_principal}{})", by("sAMAccountName", username)?),
            false => by_principal,
        })
    }

    /// Returns the filter that finds the groups of a user.
    pub fn group_filter(&self, dn: &str, username: &str) -> Result<String, String> {
        names::render(&self.groupfilter, &[("UserDN", dn), ("Username", username)])
    }

    /// Returns the stored form of the name of a user or group.
    pub fn stored_name(&self, name: &str) -> String {
        if self.case_sensitive_names { name.to_owned() } else { name.to_lowercase() }
    }

    /// Converts the settings to the form that Vault stores and shows.
    fn normalize(&mut self) {
        let defaults = Self::default();
        for (value, default) in [
            (&mut self.url, String::new()),
            (&mut self.userattr, String::new()),
            (&mut self.dereference_aliases, String::new()),
            (&mut self.tls_min_version, defaults.tls_min_version),
            (&mut self.tls_max_version, defaults.tls_max_version),
            (&mut self.schema, defaults.schema),
        ] {
            *value = if value.is_empty() { default } else { value.to_lowercase() };
        }
    }

    /// Fills in the settings that are shown as empty, but then work like their defaults.
    pub fn with_defaults(mut self) -> Self {
        let defaults = Self::default();
        for (value, default) in [
            (&mut self.userattr, defaults.userattr),
            (&mut self.groupfilter, defaults.groupfilter),
            (&mut self.dereference_aliases, defaults.dereference_aliases),
        ] {
            if value.is_empty() {
                *value = default;
            }
        }
        self
    }

    fn check(&self) -> Result<(), ApiError> {
        for (name, urls) in [("url", &self.url), ("rotation_url", &self.rotation_url)] {
            if !urls.is_empty() {
                servers(name, urls)?;
            }
        }
        for (name, value, allowed) in [
            ("tls_min_version", &self.tls_min_version, &TLS_VERSIONS[..]),
            ("tls_max_version", &self.tls_max_version, &TLS_VERSIONS[2..]),
            ("dereference_aliases", &self.dereference_aliases, &DEREFERENCE[..]),
            ("schema", &self.schema, &["openldap", "ad"][..]),
        ] {
            if !allowed.contains(&value.as_str()) {
                return Err(ApiError::invalid(format!(
                    "invalid '{name}': use one of {}",
                    allowed.join(", ")
                )));
            }
        }
        if self.tls_max_version < self.tls_min_version {
            return Err(ApiError::invalid(
                "'tls_max_version' must be greater than or equal to 'tls_min_version'",
            ));
        }
        let check_filter = |name: &str, filter: Result<String, String>| {
            let encoded = filter.and_then(|filter| names::encode_filter(&filter));
            encoded.map_err(|why| ApiError::invalid(format!("invalid {name}: {why}")))
        };
        let user_filter = |username| check_filter("userfilter", self.user_filter(&self.userfilter, username));
        if user_filter("a")? == user_filter("b")? {
            return Err(ApiError::invalid("invalid userfilter: it must have {{.Username}}"));
        }
        check_filter("groupfilter", self.group_filter("cn=a", "a")).map(drop)
    }
}

/// Parses the URLs of the field `name`.
pub fn servers(name: &str, urls: &str) -> Result<Vec<Server>, ApiError> {
    let servers: Option<Vec<_>> = urls.split(',').map(|url| Server::parse(url.trim())).collect();
    servers.filter(|servers| servers.len() <= MAX_URLS).ok_or_else(|| {
        ApiError::invalid(format!(
            "{name} must have 1 to {MAX_URLS} URLs such as ldaps://HOST or ldap://HOST:PORT, separated by commas"
        ))
    })
}

pub fn read(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let config = Config::load(view)?;
    let mut data = config.settings.to_json();
    data.extend(config.to_json());
    data.extend(into_object(json!(UnsupportedFields::default())));
    data.insert("alias_metadata".to_owned(), json!(config.alias_metadata));
    config.token.add_to(&mut data);
    Ok(ResponseBody::data(data))
}

pub fn write(
    _: &EngineRequest<'_>,
    (mut settings, mut fields, unsupported, mut token): (
        SettingFields,
        ConfigFields,
        UnsupportedFields,
        TokenFields,
    ),
    view: &mut MountView,
) -> HandlerResult {
    if let Some((name, _)) =
        into_object(json!(unsupported)).iter().find(|(_, value)| **value != "" && **value != 0)
    {
        return Err(ApiError::invalid(format!(
            "{name} is not supported: config/rotate-root sets a password of 64 random characters when you call it"
        )));
    }
    let mut config = Config::load(view)?;
    let is_other_account = settings.binddn.as_ref().is_some_and(|dn| *dn != config.settings.binddn)
        || fields.bindpass.as_ref().is_some_and(|sent| !sent.ct_eq(config.bindpass.expose()));
    if is_other_account {
        config.pending_bindpass = None;
    }
    config.merge(&mut fields);
    config.settings.merge(&mut settings);
    config.settings.normalize();
    config.alias_metadata = token.alias_metadata.take().map_or(config.alias_metadata, |pairs| pairs.0);
    config.token.change(token)?;
    config.check()?;
    view.put(&PATH, &config)?;
    Ok(ResponseBody::NoContent)
}
