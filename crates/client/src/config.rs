//! Configuration of the client, from code or from environment variables.

use std::{path::PathBuf, sync::Arc, time::Duration};

use keystead_tls::ClientTls;

use crate::{
    Error, SecretString,
    environment::Environment,
    transport::{Address, ProxySettings},
};

/// The configuration of a [`Client`](crate::Client).
#[derive(Clone)]
#[non_exhaustive]
pub struct Config {
    /// Addresses of the nodes of one cluster, or of its load balancer.
    pub addresses: Vec<Address>,
    /// How the client gets its token.
    pub login: Login,
    /// Trusted CAs and the client certificate. By default, the client trusts the system's CAs.
    pub tls: ClientTls,
    /// Proxies between the client and the nodes. By default, there are none.
    pub proxies: Arc<ProxySettings>,
    /// Time limit for one attempt at one address. The default is 30 seconds.
    pub timeout: Duration,
    /// How often the client tries all addresses again after each has failed. The default is 3.
    pub max_retries: u32,
    /// Path of the transit engine that has the keys. The default is `transit`.
    pub transit_mount: String,
    /// Path of the auth method, if it is not its type, such as `approle`.
    pub login_mount: Option<String>,
    /// Namespace of all requests, for a server that has namespaces.
    pub namespace: Option<String>,
}

/// How a client gets its token.
#[derive(Clone)]
#[non_exhaustive]
pub enum Login {
    /// No token: for health checks, or behind a proxy that adds one.
    None,
    /// An existing token. The client renews it until it reaches its maximum lifetime.
    Token(SecretString),
    /// AppRole. For further logins, the secret id must permit several uses.
    AppRole {
        /// The id of the role.
        role_id: String,
        /// A secret id of the role. `None` if the role does not require one.
        secret_id: Option<SecretString>,
    },
    /// The client certificate of [`Config::tls`].
    Certificate {
        /// The name of the role. With `None`, the server tries all roles.
        role: Option<String>,
    },
    /// A JWT in a file. The client reads the file for each login, so another program can replace it.
    Jwt {
        /// The name of the role. With `None`, the server uses its default role.
        role: Option<String>,
        /// The file with the JWT.
        file: PathBuf,
    },
    /// The token of a Kubernetes service account. The client reads the file for each login.
    Kubernetes {
        /// The name of the role.
        role: String,
        /// The file with the token, usually [`POD_TOKEN_FILE`].
        file: PathBuf,
    },
}

/// The file in which a pod finds the token of its service account.
pub const POD_TOKEN_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

impl Config {
    /// Creates a configuration with defaults. `addresses` are URLs, separated by commas.
    ///
    /// # Errors
    /// [`Error::Config`] for an invalid address.
    pub fn new(addresses: &str, login: Login) -> Result<Config, Error> {
        Ok(Config {
            addresses: Address::parse_list(addresses).map_err(|error| Error::Config(error.to_string()))?,
            login,
            tls: ClientTls::default(),
            proxies: Arc::default(),
            timeout: Duration::from_secs(30),
            max_retries: 3,
            transit_mount: "transit".to_owned(),
            login_mount: None,
            namespace: None,
        })
    }

    /// Reads the configuration from the environment variables of this process.
    ///
    /// Each name has the prefix `KEYSTEAD_`, or else `BAO_` or `VAULT_`.
    ///
    /// | name | meaning |
    /// |---|---|
    /// | `ADDR` | addresses, separated by commas; required |
    /// | `TOKEN` | use this token |
    /// | `ROLE_ID`, `SECRET_ID` | without a token: log in with AppRole |
    /// | `KUBERNETES_ROLE` | without the above: log in with the token of this pod, or the one in `JWT_FILE` |
    /// | `JWT_FILE`, `JWT_ROLE` | without the above: log in with the JWT in this file |
    /// | `CLIENT_CERT`, `CLIENT_KEY`, `CERT_ROLE` | the client certificate; without the above: log in with it |
    /// | `CACERT`, `CAPATH`, `TLS_SERVER_NAME`, `SKIP_VERIFY`, `PROXY_ADDR` | as for the command line |
    /// | `CLIENT_TIMEOUT` | seconds, or a whole number with `ms`, `s`, `m` or `h` |
    /// | `MAX_RETRIES`, `TRANSIT_MOUNT`, `LOGIN_MOUNT`, `NAMESPACE` | as the fields of [`Config`] |
    ///
    /// # Errors
    /// [`Error::Config`] with the name of a missing or invalid variable.
    pub fn from_env() -> Result<Config, Error> {
        Config::from_variables(&Environment::from_process())
    }

    /// Reads the configuration from the given variables, like [`from_env`](Self::from_env).
    ///
    /// # Errors
    /// As [`from_env`](Self::from_env).
    pub fn from_variables(variables: &Environment) -> Result<Config, Error> {
        let text = |name| variables.non_empty(name).map(str::to_owned);
        let path = |name| variables.non_empty(name).map(PathBuf::from);
        let addresses = text("ADDR")
            .ok_or_else(|| Error::Config("set VAULT_ADDR to the addresses of the cluster".to_owned()))?;
        let defaults = Config::new(&addresses, login(variables)?)?;
        let timeout = parsed(variables, "CLIENT_TIMEOUT", "a duration such as 30s", parse_timeout)?;
        let max_retries = parsed(variables, "MAX_RETRIES", "a number", |text| text.parse().ok())?;
        Ok(Config {
            tls: ClientTls {
                ca_file: path("CACERT"),
                // As in Vault, the file overrides the directory.
                ca_path: path("CAPATH").filter(|_| path("CACERT").is_none()),
                client_cert: path("CLIENT_CERT"),
                client_key: path("CLIENT_KEY"),
                server_name: text("TLS_SERVER_NAME"),
                skip_verify: parsed(variables, "SKIP_VERIFY", "true or false", parse_bool_in_any_case)?
                    .unwrap_or(false),
                ..ClientTls::default()
            },
            proxies: Arc::new(variables.proxies().map_err(Error::Config)?),
            timeout: timeout.unwrap_or(defaults.timeout),
            max_retries: max_retries.unwrap_or(defaults.max_retries),
            transit_mount: text("TRANSIT_MOUNT").unwrap_or(defaults.transit_mount),
            login_mount: text("LOGIN_MOUNT"),
            namespace: text("NAMESPACE"),
            ..defaults
        })
    }
}

fn login(variables: &Environment) -> Result<Login, Error> {
    let value = |name| variables.non_empty(name);
    if let Some(token) = value("TOKEN") {
        Ok(Login::Token(token.into()))
    } else if let Some(role_id) = value("ROLE_ID") {
        Ok(Login::AppRole { role_id: role_id.to_owned(), secret_id: value("SECRET_ID").map(Into::into) })
    } else if let Some(role) = value("KUBERNETES_ROLE") {
        Ok(Login::Kubernetes {
            role: role.to_owned(),
            file: value("JWT_FILE").unwrap_or(POD_TOKEN_FILE).into(),
        })
    } else if let Some(file) = value("JWT_FILE") {
        Ok(Login::Jwt { role: value("JWT_ROLE").map(str::to_owned), file: file.into() })
    } else if value("CLIENT_CERT").is_some() {
        Ok(Login::Certificate { role: value("CERT_ROLE").map(str::to_owned) })
    } else {
        let remedy = "set VAULT_TOKEN, or VAULT_ROLE_ID and VAULT_SECRET_ID, or VAULT_CLIENT_CERT and VAULT_CLIENT_KEY";
        Err(Error::Config(format!("there are no credentials; {remedy}")))
    }
}

/// Parses a variable, if it is set. `expected` describes a valid value.
fn parsed<T>(
    variables: &Environment,
    name: &str,
    expected: &str,
    parse: fn(&str) -> Option<T>,
) -> Result<Option<T>, Error> {
    let invalid = || Error::Config(format!("{} must be {expected}", variables.variable_name(name)));
    variables.non_empty(name).map(|text| parse(text.trim()).ok_or_else(invalid)).transpose()
}

fn parse_bool_in_any_case(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "t" | "true" => Some(true),
        "0" | "f" | "false" => Some(false),
        _ => None,
    }
}

fn parse_timeout(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let unit_ms = match unit {
        "ms" => 1,
        "" | "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        _ => return None,
    };
    let number = number.parse::<u32>().ok().filter(|number| *number > 0)?;
    Some(Duration::from_millis(unit_ms) * number)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(variables: &[(&str, &str)]) -> Result<Config, Error> {
        let address = Environment::default().with("VAULT_ADDR", "https://a:8200, https://b:8200");
        Config::from_variables(&variables.iter().fold(address, |all, (name, value)| all.with(name, value)))
    }

    #[test]
    fn token_has_priority_then_approle_then_certificate() {
        let all = [("VAULT_TOKEN", "t"), ("KEYSTEAD_ROLE_ID", "r"), ("BAO_CLIENT_CERT", "c.pem")];
        assert!(matches!(config(&all).unwrap().login, Login::Token(_)));
        assert!(matches!(config(&all[1..]).unwrap().login, Login::AppRole { secret_id: None, .. }));
        assert!(matches!(config(&all[2..]).unwrap().login, Login::Certificate { role: None }));
        assert!(config(&[]).err().unwrap().to_string().contains("set VAULT_TOKEN"));
    }

    #[test]
    fn variables_replace_the_defaults() {
        let variables = [
            ("VAULT_TOKEN", "t"),
            ("VAULT_CLIENT_TIMEOUT", "2m"),
            ("VAULT_MAX_RETRIES", "0"),
            ("KEYSTEAD_TRANSIT_MOUNT", "kms"),
        ];
        let config = config(&variables).unwrap();
        assert_eq!((config.addresses.len(), config.timeout.as_secs(), config.max_retries), (2, 120, 0));
        assert_eq!((config.transit_mount.as_str(), config.tls.skip_verify), ("kms", false));
    }

    #[test]
    fn invalid_variable_is_named() {
        for (name, value) in [
            ("VAULT_CLIENT_TIMEOUT", "0"),
            ("KEYSTEAD_CLIENT_TIMEOUT", "soon"),
            ("VAULT_MAX_RETRIES", "-1"),
            ("BAO_SKIP_VERIFY", "maybe"),
            ("VAULT_PROXY_ADDR", "proxy"),
        ] {
            let error = config(&[("VAULT_TOKEN", "t"), (name, value)]).err().unwrap();
            assert!(matches!(&error, Error::Config(why) if why.contains(name)), "{error}");
        }
    }
}
