//! Proxy settings, as Vault's command line reads them from its environment.

use std::net::IpAddr;

use ::http::{HeaderValue, Uri};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use ipnet::IpNet;

use super::address::parse_authority;

/// Decides which proxy, if any, a request goes through.
#[derive(Default)]
pub struct ProxySettings {
    matcher: Option<Matcher>,
    /// Entries of `NO_PROXY`.
    exceptions: Vec<Exception>,
    /// Whether servers on this machine are reached without the proxy.
    skip_loopback: bool,
}

/// An entry of `NO_PROXY`: servers that are reached without the proxy.
enum Exception {
    All,
    Range(IpNet),
    Address(IpAddr, Option<u16>),
    Domain { suffix: String, with_apex: bool, port: Option<u16> },
}

impl ProxySettings {
    /// Creates settings that send every request through one proxy, like `VAULT_PROXY_ADDR`.
    ///
    /// `url` has the form `http://[user:password@]host:port`. The schemes `https`, `socks5` and
    /// `socks5h` are supported too.
    ///
    /// # Errors
    /// The text is not such a URL.
    pub fn single(url: &str) -> Result<Self, String> {
        let matcher = Matcher::builder().all(url.to_owned()).build();
        let proxy = matcher.intercept(&Uri::from_static("http://any")).filter(|_| url.contains("://"));
        match proxy.as_ref().and_then(|proxy| proxy.uri().scheme_str()) {
            Some("http" | "https" | "socks5" | "socks5h") => {
                Ok(Self { matcher: Some(matcher), ..Self::default() })
            }
            _ => Err("it must be a URL such as http://proxy.example:3128".to_owned()),
        }
    }

    /// Creates settings from the environment variables `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`.
    ///
    /// Each can be in capitals or in lower case. The rules are those of Go's `httpproxy` package.
    pub fn from_variables<'a>(variable: impl Fn(&str) -> Option<&'a str>) -> Self {
        let value = |name: &str| {
            let either = [variable(name), variable(&name.to_lowercase())];
            either.into_iter().flatten().find(|value| !value.is_empty()).unwrap_or_default().to_owned()
        };
        // In a CGI script, a client can set HTTP_PROXY with a request header (CVE-2016-5385).
        let is_cgi = variable("REQUEST_METHOD").is_some_and(|method| !method.is_empty());
        let http = if is_cgi { String::new() } else { value("HTTP_PROXY") };
        let matcher = Matcher::builder().http(http).https(value("HTTPS_PROXY")).build();
        let exceptions = value("NO_PROXY").split(',').filter_map(Exception::parse).collect();
        Self { matcher: Some(matcher), exceptions, skip_loopback: true }
    }

    /// Returns the proxy for requests to a server, if there is one.
    pub(super) fn proxy_for(&self, server: &Uri) -> Option<Intercept> {
        let proxy = self.matcher.as_ref()?.intercept(server)?;
        let (host, port) = super::connect::host_and_port(server);
        let host = host.to_lowercase();
        let ip = host.parse::<IpAddr>().ok();
        let is_loopback = host == "localhost" || ip.is_some_and(|ip| ip.is_loopback());
        let is_excepted = self.skip_loopback && is_loopback
            || self.exceptions.iter().any(|exception| exception.matches(&host, ip, port));
        (!is_excepted).then_some(proxy)
    }

    /// Returns the header `Proxy-Authorization` for a request that a proxy forwards.
    ///
    /// Encrypted requests pass through a tunnel, in which the proxy does not see them.
    pub(super) fn authorization_for(&self, server: &Uri) -> Option<HeaderValue> {
        let proxy = self.proxy_for(server).filter(|_| server.scheme_str() == Some("http"))?;
        proxy.basic_auth().cloned()
    }
}

impl Exception {
    fn parse(entry: &str) -> Option<Self> {
        let entry = entry.trim().to_lowercase();
        if entry == "*" {
            return Some(Self::All);
        }
        if let Ok(range) = entry.parse().or_else(|_| entry.parse::<IpAddr>().map(IpNet::from)) {
            return Some(Self::Range(range));
        }
        let authority = parse_authority(&entry).ok()?;
        let (host, port) = (authority.host().trim_matches(['[', ']']), authority.port_u16());
        if let Ok(ip) = host.parse() {
            return Some(Self::Address(ip, port));
        }
        let domain = host.strip_prefix('*').filter(|rest| rest.starts_with('.')).unwrap_or(host);
        let with_apex = !domain.starts_with('.');
        let suffix = if with_apex { format!(".{domain}") } else { domain.to_owned() };
        Some(Self::Domain { suffix, with_apex, port })
    }

    fn matches(&self, host: &str, ip: Option<IpAddr>, port: u16) -> bool {
        match self {
            Self::All => true,
            Self::Range(range) => ip.is_some_and(|ip| range.contains(&ip)),
            Self::Address(address, only) => ip == Some(*address) && only.is_none_or(|only| only == port),
            Self::Domain { suffix, with_apex, port: only } => {
                (host.ends_with(suffix) || *with_apex && host == &suffix[1..])
                    && only.is_none_or(|only| only == port)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(variables: &[(&str, &'static str)]) -> ProxySettings {
        ProxySettings::from_variables(|name| {
            variables.iter().find(|(variable, _)| *variable == name).map(|(_, value)| *value)
        })
    }

    fn proxy(settings: &ProxySettings, server: &str) -> Option<String> {
        settings.proxy_for(&server.parse().unwrap()).map(|proxy| proxy.uri().to_string())
    }

    #[test]
    fn scheme_of_the_server_selects_the_proxy() {
        let both = settings(&[("HTTP_PROXY", "http://p:1"), ("https_proxy", "p:2")]);
        assert_eq!(proxy(&both, "http://vault.example").as_deref(), Some("http://p:1/"));
        assert_eq!(proxy(&both, "https://vault.example").as_deref(), Some("http://p:2/"));
        for local in ["http://localhost:8200", "https://127.0.0.1:8200", "https://[::1]:8200"] {
            assert_eq!(proxy(&both, local), None, "{local}");
        }
        let cgi = settings(&[("HTTP_PROXY", "http://p:1"), ("REQUEST_METHOD", "GET")]);
        assert_eq!(proxy(&cgi, "http://vault.example"), None);
    }

    #[test]
    fn no_proxy_follows_the_rules_of_go() {
        for (entry, server, excepted) in [
            ("*", "https://vault.example", true),
            ("vault.example", "https://vault.example", true),
            ("vault.example", "https://a.vault.example", true),
            ("vault.example", "https://evilvault.example", false),
            (".vault.example", "https://vault.example", false),
            ("*.vault.example", "https://a.vault.example", true),
            ("other, VAULT.example:8200", "https://vault.example:8200", true),
            ("vault.example:8200", "https://vault.example", false),
            ("10.0.0.0/8", "https://10.1.2.3:8200", true),
            ("10.1.2.3", "https://10.1.2.3:8200", true),
            ("10.1.2.3:8201", "https://10.1.2.3:8200", false),
            ("fd00::1", "https://[fd00::1]:8200", true),
            ("[fd00::1]:8200", "https://[fd00::1]:8200", true),
            ("", "https://vault.example", false),
        ] {
            let settings = settings(&[("HTTPS_PROXY", "http://p:1"), ("NO_PROXY", entry)]);
            assert_eq!(proxy(&settings, server).is_none(), excepted, "{entry} and {server}");
        }
    }

    #[test]
    fn single_proxy_is_used_for_local_servers_too() {
        let single = ProxySettings::single("http://user:pass@p:1").unwrap();
        assert_eq!(proxy(&single, "http://127.0.0.1:8200").as_deref(), Some("http://p:1/"));
        assert!(single.authorization_for(&Uri::from_static("http://127.0.0.1")).is_some());
        assert!(single.authorization_for(&Uri::from_static("https://127.0.0.1")).is_none());
        for bad in ["127.0.0.1:9", "", "socks4://p:1", "ftp://p"] {
            assert!(ProxySettings::single(bad).is_err(), "{bad}");
        }
    }
}
