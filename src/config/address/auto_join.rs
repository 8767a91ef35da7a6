//! `auto_join`: a query for the addresses of nodes, in the syntax of HashiCorp's go-discover.
//!
//! The text can contain secrets, so no message quotes a part of it.

use std::{collections::BTreeMap, path::PathBuf};

use crate::{
    config::{AwsCredentials, RetryJoin, SecretSource, value},
    secret::SecretString,
};

const SYNTAX: &str = "must consist of key=value pairs, with double quotes around values that have spaces";

/// A `retry_join` block with `auto_join`.
#[derive(Debug, Clone)]
pub struct AutoJoin {
    /// Who lists the nodes, and which.
    pub provider: Provider,
    /// URL scheme of their API.
    pub scheme: &'static str,
    /// Port of their API.
    pub port: u16,
    /// The other settings of the block. It has no address.
    pub block: RetryJoin,
}

/// The value of `auto_join`.
#[derive(Debug, Clone)]
pub enum Provider {
    /// `provider=aws`.
    Aws(InstanceQuery),
    /// `provider=k8s`.
    Kubernetes(PodQuery),
    /// Another provider. It finds no nodes.
    Unsupported,
    /// A wrong value, with a phrase that says why. As in Vault, the server starts, and each search fails.
    Invalid(String),
}

/// Selects instances of Amazon EC2.
#[derive(Debug, Clone)]
pub struct InstanceQuery {
    /// Region of the instances. `None` means that of this machine.
    pub region: Option<String>,
    /// Name of a tag that the instances have.
    pub tag_key: String,
    /// Value of that tag.
    pub tag_value: String,
    /// Which address of an instance to use.
    pub address_type: AddressType,
    /// An access key. `None` uses the credentials of this machine.
    pub credentials: Option<AwsCredentials>,
    /// URL of the EC2 API. `None` means that of the region.
    pub endpoint: Option<String>,
}

/// A kind of address of an EC2 instance.
#[derive(Debug, Clone, Copy)]
pub enum AddressType {
    /// `private_v4`.
    PrivateV4,
    /// `public_v4`.
    PublicV4,
    /// `public_v6`.
    PublicV6,
}

/// Selects pods of Kubernetes.
#[derive(Debug, Clone)]
pub struct PodQuery {
    /// Namespace of the pods.
    pub namespace: String,
    /// Selector for their labels. It can be empty.
    pub label_selector: String,
    /// Selector for their fields. It can be empty.
    pub field_selector: String,
    /// Whether to use the address of the pod's machine.
    pub host_network: bool,
    /// File with the address of the API server and the credentials.
    pub kubeconfig: Option<PathBuf>,
}

impl AutoJoin {
    /// Creates the settings. An empty scheme and port 0 mean Vault's defaults.
    ///
    /// # Errors
    /// If the scheme or the port is invalid.
    pub fn new(
        provider: Provider,
        scheme: &str,
        port: impl TryInto<u16>,
        block: RetryJoin,
    ) -> Result<Self, String> {
        let scheme = match scheme {
            "" | "https" => "https",
            "http" => "http",
            other => return Err(format!("invalid scheme {other:?}; must either be http or https")),
        };
        let port: u16 = port.try_into().map_err(|_| "auto_join_port must be from 1 to 65535")?;
        Ok(Self { provider, scheme, port: if port == 0 { 8200 } else { port }, block })
    }

    /// Returns the `retry_join` block for a node that was found.
    #[must_use]
    pub fn block_for(&self, address: &str) -> RetryJoin {
        RetryJoin { leader_api_addr: address.to_owned(), ..self.block.clone() }
    }
}

impl Provider {
    /// Parses `auto_join`. Also returns what is wrong with it, as a phrase that follows that name.
    #[must_use]
    pub fn parse(text: &str) -> (Self, Option<String>) {
        let parsed = Pairs::parse(text).and_then(|mut pairs| Ok((pairs.provider()?, pairs)));
        match parsed {
            Err(why) => (Self::Invalid(why.to_owned()), Some(why.to_owned())),
            Ok((Self::Unsupported, _)) => {
                let why = "has no effect yet with this provider: only aws (EC2) and k8s are supported";
                (Self::Unsupported, Some(why.to_owned()))
            }
            Ok((provider, Pairs { unread, known })) => {
                let why = || format!("has an unknown key; the keys are {}", known.join(", "));
                (provider, (!unread.is_empty()).then(why))
            }
        }
    }
}

/// The pairs that were not read yet, and the keys that were asked for.
struct Pairs {
    unread: BTreeMap<String, SecretString>,
    known: Vec<&'static str>,
}

impl Pairs {
    fn parse(mut text: &str) -> Result<Self, &'static str> {
        let mut unread = BTreeMap::new();
        while !text.trim().is_empty() {
            let (key, rest) = word(text, '=').ok_or(SYNTAX)?;
            let rest = rest.trim_start().strip_prefix('=').ok_or(SYNTAX)?;
            // In `a= b=c`, the value of `a` is missing.
            let (value, rest) = word(rest, if rest.starts_with(' ') { '=' } else { ' ' }).ok_or(SYNTAX)?;
            if unread.insert(key.expose().to_owned(), value).is_some() {
                return Err("has a key twice");
            }
            text = rest;
        }
        Ok(Self { unread, known: Vec::new() })
    }

    fn secret(&mut self, key: &'static str) -> Option<SecretString> {
        self.known.push(key);
        self.unread.remove(key).filter(|value| !value.is_empty())
    }

    fn text(&mut self, key: &'static str) -> Option<String> {
        self.secret(key).map(|value| value.expose().to_owned())
    }

    fn provider(&mut self) -> Result<Provider, &'static str> {
        match self.text("provider").ok_or("needs provider=aws or provider=k8s")?.as_str() {
            "aws" if self.text("service").is_none_or(|service| service == "ec2") => {
                self.instances().map(Provider::Aws)
            }
            "k8s" => self.pods().map(Provider::Kubernetes),
            _ => Ok(Provider::Unsupported),
        }
    }

    fn instances(&mut self) -> Result<InstanceQuery, &'static str> {
        let (tag_key, tag_value) =
            self.text("tag_key").zip(self.text("tag_value")).ok_or("needs tag_key and tag_value")?;
        let region = self.text("region");
        // The region becomes a part of a host name. `ec2.s3-eu-west-1.amazonaws.com` would be a bucket.
        if region.as_deref().is_some_and(|region| !is_label(region) || region.starts_with("s3")) {
            return Err("needs a region such as us-east-1");
        }
        let address_type = match self.text("addr_type").as_deref() {
            None | Some("private_v4") => AddressType::PrivateV4,
            Some("public_v4") => AddressType::PublicV4,
            Some("public_v6") => AddressType::PublicV6,
            Some(_) => return Err("needs private_v4, public_v4 or public_v6 as addr_type"),
        };
        let keys = ["access_key_id", "secret_access_key", "session_token"];
        let credentials = match keys.map(|key| self.secret(key).map(SecretSource::Text)) {
            [Some(access_key), Some(secret_key), session_token] => {
                Some(AwsCredentials { access_key, secret_key, session_token })
            }
            [None, None, None] => None,
            _ => return Err("needs both access_key_id and secret_access_key, or none of them"),
        };
        let endpoint =
            self.text("endpoint").map(|url| if url.contains("://") { url } else { format!("https://{url}") });
        if endpoint.as_deref().is_some_and(|url| !is_origin(url)) {
            return Err("needs an endpoint such as https://host:port, without a path");
        }
        Ok(InstanceQuery { region, tag_key, tag_value, address_type, credentials, endpoint })
    }

    fn pods(&mut self) -> Result<PodQuery, &'static str> {
        let namespace = self.text("namespace").unwrap_or_else(|| "default".to_owned());
        if !is_label(&namespace) {
            return Err("needs a namespace of lowercase letters, digits and \"-\"");
        }
        let host_network = self.text("host_network").map_or(Ok(false), |text| value::boolean(&text));
        Ok(PodQuery {
            namespace,
            label_selector: self.text("label_selector").unwrap_or_default(),
            field_selector: self.text("field_selector").unwrap_or_default(),
            host_network: host_network.map_err(|_| "needs true or false as host_network")?,
            kubeconfig: self.text("kubeconfig").map(PathBuf::from),
        })
    }
}

/// Splits off a text in double quotes, or a word that ends at a space or at `end`.
fn word(text: &str, end: char) -> Option<(SecretString, &str)> {
    let text = text.trim_start();
    if text.starts_with('"') {
        let mut strings = serde_json::Deserializer::from_str(text).into_iter::<String>();
        let word = SecretString::new(strings.next()?.ok()?);
        return Some((word, text.get(strings.byte_offset()..)?));
    }
    let (word, rest) =
        text.split_at(text.find(|c: char| c.is_whitespace() || c == end).unwrap_or(text.len()));
    (!word.is_empty()).then(|| (SecretString::new(word.to_owned()), rest))
}

fn is_label(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

fn is_origin(url: &str) -> bool {
    let host = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
    host.is_some_and(|host| !host.trim_end_matches('/').contains(['/', '\\', '?', '#', '@']))
        && url::Url::parse(url).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_can_have_quotes_and_escapes() {
        let text = r#" provider = k8s label_selector="a=b, c=\"d\\" field_selector=e=f host_network=true"#;
        let (Provider::Kubernetes(pods), None) = Provider::parse(text) else { panic!("{text}") };
        assert_eq!(
            [pods.namespace, pods.label_selector, pods.field_selector],
            ["default", r#"a=b, c="d\"#, "e=f"]
        );
        assert!(pods.host_network);
    }

    #[test]
    fn problems_are_named_without_quoting_the_text() {
        for (text, problem) in [
            ("AWS hunter2", "key=value pairs"),
            ("AWS region=\"hunter2", "key=value pairs"),
            ("AWS region= secret_access_key=hunter2", "key=value pairs"),
            ("AWS tag_key=hunter2", "twice"),
            ("AWS hunter2=a", "unknown key; the keys are provider, service, tag_key"),
            ("AWS secret_access_key=hunter2", "both access_key_id"),
            ("AWS region=hunter2.example/", "needs a region"),
            ("AWS region=s3-eu-west-1", "needs a region"),
            ("AWS addr_type=hunter2", "addr_type"),
            ("AWS endpoint=unix:///hunter2", "needs an endpoint"),
            ("AWS endpoint=http://a/hunter2", "needs an endpoint"),
            ("AWS service=ecs", "no effect"),
            ("provider=azure secret_access_key=hunter2", "no effect"),
            ("provider=k8s namespace=hunter2/secrets?", "needs a namespace"),
            ("provider=aws", "needs tag_key"),
            ("a=hunter2", "needs provider"),
        ] {
            let shown =
                format!("{:?}", Provider::parse(&text.replace("AWS", "provider=aws tag_key=a tag_value=b")));
            assert!(shown.contains(problem) && !shown.contains("hunter2"), "{text}: {shown}");
        }
    }
}
