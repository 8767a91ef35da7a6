//! Connection settings from flags and environment variables.

use std::path::PathBuf;
use std::time::Duration;

use http::{HeaderName, HeaderValue};
use keystead_tls::ClientTls;

use super::{GoDuration, environment::Environment, flags};

flags! {
    /// Flags of all commands that call the API.
    pub struct HttpFlags {
        address: Option<String> =>
            "Address of the server (VAULT_ADDR); https://127.0.0.1:8200 by default. With several addresses, \
             separated by commas, the next one is used if one does not answer.",
        agent_address: Option<String> =>
            "Address of a Vault Agent or Vault Proxy (VAULT_AGENT_ADDR), which is used instead of -address.",
        ca_cert: Option<String> => "PEM file with trusted CA certificates (VAULT_CACERT).",
        ca_path: Option<String> => "Directory of PEM files with trusted CA certificates (VAULT_CAPATH).",
        client_cert: Option<String> => "PEM file with the client certificate (VAULT_CLIENT_CERT).",
        client_key: Option<String> =>
            "PEM file with the private key of the client certificate (VAULT_CLIENT_KEY).",
        tls_server_name: Option<String> =>
            "Server name for TLS (SNI), which the certificate must contain (VAULT_TLS_SERVER_NAME).",
        tls_skip_verify: Option<bool> => "Accept any certificate. This is insecure (VAULT_SKIP_VERIFY).",
        namespace: Option<String> => "Namespace of the request (VAULT_NAMESPACE).",
        ns: Option<String> => "Short for -namespace.",
        header: Vec<(String, String)> =>
            "Additional request header, name=value; can be given more than once.",
        mfa: Vec<String> => "MFA credentials for the header X-Vault-MFA (VAULT_MFA).",
        wrap_ttl: Option<GoDuration> =>
            "Wrap the response in a single-use token with this TTL (VAULT_WRAP_TTL).",
        policy_override: bool => "Override soft-mandatory Sentinel policies.",
        unlock_key: Option<String> => "Key of a locked namespace. It has no effect.",
        disable_redirects: Option<bool> => "Do not follow redirects (VAULT_DISABLE_REDIRECTS).",
        non_interactive: bool => "Do not prompt for input.",
        output_curl_string: bool => "Print the request as a curl command instead of sending it.",
        output_policy: bool => "Print the policy that the request requires instead of sending it.",
        output: OutputFlags,
    }
}

flags! {
    /// Flags of all commands that format a result.
    pub struct OutputFlags {
        format: Option<String> => "Output format: table, json, yaml or raw (VAULT_FORMAT).",
    }
}

/// Reads the address, TLS and other request settings from flags, or else from the environment.
pub(super) struct ConnectionSettings<'a> {
    pub(super) flags: &'a HttpFlags,
    pub(super) environment: &'a Environment,
}

impl<'a> ConnectionSettings<'a> {
    /// Returns a text setting from the flag, or else from the environment (`VAULT_<variable>`).
    /// `None` if it is empty.
    pub(super) fn text(&self, flag: &'a Option<String>, variable: &str) -> Option<&'a str> {
        flag.as_deref().or_else(|| self.environment.setting(variable)).filter(|text| !text.is_empty())
    }

    /// Returns the address of the server, or of an agent between this program and the server.
    pub(super) fn address(&self) -> Option<&'a str> {
        self.text(&self.flags.agent_address, "AGENT_ADDR").or(self.text(&self.flags.address, "ADDR"))
    }

    /// Returns a boolean setting from the flag, or else from the environment (`VAULT_<variable>`).
    pub(super) fn bool(&self, flag: Option<bool>, variable: &str) -> Result<bool, String> {
        match self.environment.non_empty(variable) {
            Some(text) if flag.is_none() => flags::parse_bool(text).map_err(|_| {
                format!(
                    "could not parse {}: {text:?} is not a boolean",
                    self.environment.variable_name(variable)
                )
            }),
            _ => Ok(flag.unwrap_or(false)),
        }
    }

    /// Returns the namespace in the format of the header `X-Vault-Namespace`: `a/b/`.
    pub(super) fn namespace(&self) -> Option<String> {
        let short = self.text(&self.flags.ns, "NAMESPACE").filter(|_| self.flags.ns.is_some());
        short.or(self.text(&self.flags.namespace, "NAMESPACE")).and_then(canonical_namespace)
    }

    fn duration(&self, variable: &str) -> Result<Option<GoDuration>, String> {
        let Some(text) = self.environment.non_empty(variable) else { return Ok(None) };
        let duration = GoDuration::parse_flag(text);
        duration
            .map(Some)
            .map_err(|why| format!("could not parse {}: {why}", self.environment.variable_name(variable)))
    }

    /// Returns the timeout of a request (`VAULT_CLIENT_TIMEOUT`), 60 seconds by default.
    pub(super) fn timeout(&self) -> Result<Duration, String> {
        match self.duration("CLIENT_TIMEOUT")? {
            Some(GoDuration(nanos)) if nanos > 0 => Ok(Duration::from_nanos(nanos.unsigned_abs())),
            _ => Ok(Duration::from_secs(60)),
        }
    }

    /// Number of retries after a server error, for reads only.
    /// The default is 0, as in Vault's command line.
    pub(super) fn retries(&self) -> Result<u32, String> {
        let Some(text) = self.environment.non_empty("MAX_RETRIES") else { return Ok(0) };
        text.trim().parse().map_err(|_| {
            format!(
                "could not parse {}: {text:?} is not a number",
                self.environment.variable_name("MAX_RETRIES")
            )
        })
    }

    /// Returns the TTL for response wrapping, if it is requested.
    pub(super) fn wrap_ttl(&self) -> Result<Option<GoDuration>, String> {
        let ttl = match self.flags.wrap_ttl {
            None => self.duration("WRAP_TTL")?,
            given => given,
        };
        Ok(ttl.filter(|ttl| ttl.0 != 0))
    }

    /// Returns the headers of `-header`.
    pub(super) fn headers(&self) -> Result<Vec<(HeaderName, HeaderValue)>, String> {
        let parse = |(name, value): &(String, String)| {
            let refused = || format!("invalid header {name:?} in -header");
            let header = HeaderName::try_from(name).map_err(|_| refused())?;
            // Specific flags set these headers.
            if header.as_str().starts_with("x-vault-") {
                return Err(format!("headers that begin with X-Vault- cannot be set with -header: {name:?}"));
            }
            Ok((header, HeaderValue::try_from(value).map_err(|_| refused())?))
        };
        self.flags.header.iter().map(parse).collect()
    }

    /// Returns the headers of the flags `-mfa` and `-policy-override`.
    pub(super) fn request_headers(&self) -> Result<Vec<(HeaderName, HeaderValue)>, String> {
        let mut credentials: Vec<_> = self.flags.mfa.iter().map(String::as_str).collect();
        if credentials.is_empty() {
            credentials.extend(self.environment.non_empty("MFA"));
        }
        let mut headers = Vec::new();
        for credential in credentials {
            let value = HeaderValue::try_from(credential).map_err(|_| "invalid value of -mfa".to_owned())?;
            headers.push((HeaderName::from_static("x-vault-mfa"), value));
        }
        if self.flags.policy_override {
            let name = HeaderName::from_static("x-vault-policy-override");
            headers.push((name, HeaderValue::from_static("true")));
        }
        Ok(headers)
    }

    /// Returns the TLS settings of the client.
    pub(super) fn tls(&self) -> Result<ClientTls, String> {
        let path = |flag, variable| self.text(flag, variable).map(PathBuf::from);
        let ca_file = path(&self.flags.ca_cert, "CACERT");
        Ok(ClientTls {
            // As in Vault, `-ca-cert` overrides `-ca-path`.
            ca_path: path(&self.flags.ca_path, "CAPATH").filter(|_| ca_file.is_none()),
            ca_file,
            client_cert: path(&self.flags.client_cert, "CLIENT_CERT"),
            client_key: path(&self.flags.client_key, "CLIENT_KEY"),
            server_name: self.text(&self.flags.tls_server_name, "TLS_SERVER_NAME").map(str::to_owned),
            skip_verify: self.bool(self.flags.tls_skip_verify, "SKIP_VERIFY")?,
            ..ClientTls::default()
        })
    }
}

fn canonical_namespace(namespace: &str) -> Option<String> {
    let namespace = namespace.trim_matches('/');
    (!namespace.is_empty() && namespace != "root").then(|| format!("{namespace}/"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Flags;

    fn settings_of<T>(
        environment: &Environment,
        args: &[&str],
        see: impl Fn(ConnectionSettings<'_>) -> T,
    ) -> T {
        let args: Vec<_> = args.iter().map(|arg| arg.to_string()).collect();
        let (mut flags, mut table) = (HttpFlags::default(), Vec::new());
        flags.add_to(&mut table);
        flags::parse(&mut table, &args).unwrap();
        see(ConnectionSettings { flags: &flags, environment })
    }

    #[test]
    fn flags_override_variables() {
        let environment =
            Environment::default().with("VAULT_ADDR", "http://v").with("VAULT_SKIP_VERIFY", "1");
        let address =
            |args: &[&str]| settings_of(&environment, args, |settings| settings.address().map(str::to_owned));
        assert_eq!(address(&[]).as_deref(), Some("http://v"));
        assert_eq!(address(&["-address=http://f"]).as_deref(), Some("http://f"));
        assert_eq!(address(&["-agent-address=http://a", "-address=http://f"]).as_deref(), Some("http://a"));
        let skip = |args: &[&str]| {
            settings_of(&environment, args, |settings| {
                settings.bool(settings.flags.tls_skip_verify, "SKIP_VERIFY")
            })
        };
        assert_eq!((skip(&[]), skip(&["-tls-skip-verify=false"])), (Ok(true), Ok(false)));
    }

    #[test]
    fn invalid_variable_is_named_in_the_error() {
        let environment =
            Environment::default().with("VAULT_SKIP_VERIFY", "maybe").with("KEYSTEAD_CLIENT_TIMEOUT", "x");
        let error = settings_of(&environment, &[], |settings| {
            settings.bool(settings.flags.tls_skip_verify, "SKIP_VERIFY")
        });
        assert!(error.unwrap_err().contains("VAULT_SKIP_VERIFY"));
        let error = settings_of(&environment, &[], |settings| settings.timeout());
        assert!(error.unwrap_err().contains("KEYSTEAD_CLIENT_TIMEOUT"));
    }

    #[test]
    fn vault_headers_cannot_be_set_with_header_flag() {
        let environment = Environment::default();
        let headers = |arg: &str| settings_of(&environment, &[arg], |settings| settings.headers());
        assert_eq!(headers("-header=X-My=a=b").unwrap()[0].1, "a=b");
        assert!(headers("-header=X-Vault-Token=t").is_err());
    }

    #[test]
    fn namespaces_end_with_a_slash() {
        assert_eq!(canonical_namespace("/a/b"), Some("a/b/".to_owned()));
        assert_eq!((canonical_namespace("root"), canonical_namespace("/")), (None, None));
    }
}
