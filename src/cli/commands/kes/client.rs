//! Client of the KES API, with the flags and environment variables of KES's command line.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use keystead_tls::{ClientTls, kes::ApiKey};
use serde_json::Value;
use zeroize::Zeroizing;

use crate::{
    cli::{Invocation, Outcome, flags, session::wiped_body},
    client::{Address, Cause, Client, ClientConfig, ClientError, HttpResponse, ProxySettings, escape_query},
};

flags! {
    /// Flags of the commands that call the KES API.
    pub struct ClientFlags {
        server: Option<String> => "Address of the server (KES_SERVER); https://127.0.0.1:7373 by default.",
        api_key: Option<String> => "API key (KES_API_KEY). Or set KES_CLIENT_CERT and KES_CLIENT_KEY.",
        a: Option<String> => "Short for -api-key.",
        ca_cert: Option<String> => "PEM file with trusted CA certificates (KES_CACERT).",
        insecure: bool => "Accept any certificate of the server.",
        k: bool => "Short for -insecure.",
    }
}

/// Client of a KES server. Calls block. Errors are messages for the user.
pub struct KesClient {
    client: Client,
    runtime: tokio::runtime::Runtime,
}

impl KesClient {
    /// Creates the client of a command. It does not connect yet.
    pub fn open(invocation: &Invocation<'_, '_>, flags: &ClientFlags) -> Outcome<Self> {
        Self::with_timeout(invocation, flags, Duration::from_secs(60))
    }

    /// As [`KesClient::open`], with a time limit for each response or piece of a stream.
    pub fn with_timeout(
        invocation: &Invocation<'_, '_>,
        flags: &ClientFlags,
        timeout: Duration,
    ) -> Outcome<Self> {
        let open = || -> Result<Self, String> {
            let config = ClientConfig { timeout, ..config(invocation, flags)? };
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            Ok(Self {
                client: Client::new(config).map_err(|error| error.to_string())?,
                runtime: runtime.map_err(|error| format!("cannot start the async runtime: {error}"))?,
            })
        };
        open().map_err(super::fail)
    }

    /// Returns host and port of the server.
    pub fn server(&self) -> String {
        self.client.address().authority()
    }

    /// Sends a request to `route` followed by `name`. Returns the JSON of the response, or null.
    pub fn call(&self, method: &str, route: &str, name: &str, body: Option<&Value>) -> Result<Value, String> {
        let response = self.send(method, &format!("{route}{}", escape_query(name)), body)?;
        if response.body.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&response.body).map_err(|error| format!("the response is not JSON: {error}"))
    }

    /// Sends a request, and returns the response if it reports success.
    pub fn send(&self, method: &str, path: &str, body: Option<&Value>) -> Result<HttpResponse, String> {
        let body = body.map(|body| wiped_body(Zeroizing::new(body.to_string())));
        checked(self.runtime.block_on(self.client.request(method, path, body, &[])))
    }

    /// Returns the sorted names that start with `pattern`, which may end in `*`, from all pages.
    pub fn list(&self, route: &str, field: &str, pattern: &str) -> Result<Vec<String>, String> {
        let prefix = pattern.trim_end_matches('*');
        let mut names = std::collections::BTreeSet::new();
        let mut next = prefix.to_owned();
        loop {
            let page = self.call("GET", route, &next, None)?;
            let found = page[field].as_array().into_iter().flatten().filter_map(Value::as_str);
            names.extend(found.filter(|name| name.starts_with(prefix)).map(str::to_owned));
            match page["continue_at"].as_str().filter(|at| at.starts_with(prefix) && **at > *next) {
                Some(at) => next = at.to_owned(),
                None => return Ok(names.into_iter().collect()),
            }
        }
    }

    /// Passes the lines of a stream to `sink`, until the stream ends or `sink` returns `false`.
    pub fn follow(&self, path: &str, mut sink: impl FnMut(&str) -> bool) -> Result<(), String> {
        let mut pending = Vec::new();
        let download = self.client.download(path, &[], |chunk| {
            pending.extend_from_slice(chunk);
            while let Some(end) = pending.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = pending.drain(..=end).collect();
                if !sink(String::from_utf8_lossy(&line).trim_end()) {
                    return Err(io::ErrorKind::BrokenPipe.into());
                }
            }
            Ok(())
        });
        match self.runtime.block_on(download) {
            Err(ClientError::File(_)) => Ok(()),
            outcome => checked(outcome).and(Err("the server has ended the stream".to_owned())),
        }
    }
}

/// Reads the address and the TLS settings from flags, or else from the environment.
fn config(invocation: &Invocation<'_, '_>, flags: &ClientFlags) -> Result<ClientConfig, String> {
    let environment = invocation.environment;
    let variable =
        |names: &[&str]| names.iter().find_map(|name| environment.variable(name).filter(|v| !v.is_empty()));
    let mut tls = ClientTls {
        ca_file: flags.ca_cert.as_deref().or(variable(&["KES_CACERT"])).map(PathBuf::from),
        skip_verify: flags.insecure || flags.k,
        ..ClientTls::default()
    };
    let api_key_flag = flags.api_key.as_deref().or(flags.a.as_deref());
    let api_key = api_key_flag.or(variable(&["MINIO_KES_API_KEY", "KES_API_KEY"]));
    let cert = variable(&["MINIO_KES_CERT_FILE", "KES_CLIENT_CERT", "KES_CLIENT_TLS_CERT_FILE"]);
    let key = variable(&["MINIO_KES_KEY_FILE", "KES_CLIENT_KEY", "KES_CLIENT_TLS_KEY_FILE"]);
    match (api_key, cert, key) {
        (Some(_), Some(_), _) if api_key_flag.is_none() => {
            return Err("both KES_API_KEY and KES_CLIENT_CERT are set; unset one of them".to_owned());
        }
        (Some(api_key), ..) => {
            let api_key =
                ApiKey::parse(api_key).ok_or("the API key is invalid; it has the form kes:v1:...")?;
            let (cert, key) = api_key.certificate().map_err(|error| error.to_string())?;
            (tls.client_cert_pem, tls.client_key_pem) = (Some(cert), Some(key));
        }
        (None, Some(cert), Some(key)) => {
            (tls.client_cert, tls.client_key) = (Some(cert.into()), Some(key.into()))
        }
        _ => return Err("no identity: set KES_API_KEY, or KES_CLIENT_CERT and KES_CLIENT_KEY".to_owned()),
    }
    let server = flags.server.as_deref().or(variable(&["MINIO_KES_SERVER", "KES_SERVER"]));
    let server = server.unwrap_or("127.0.0.1:7373").trim_start_matches("https://");
    if server.contains("://") {
        return Err("the address of a KES server must start with https://".to_owned());
    }
    let address = Address::parse(&format!("https://{server}")).map_err(|error| error.to_string())?;
    Ok(ClientConfig {
        tls: Some(tls.build().map_err(|error| error.to_string())?),
        proxies: Arc::new(ProxySettings::from_variables(|name| environment.variable(name))),
        ..ClientConfig::new(address)
    })
}

/// Converts a failure or an error status to a message.
fn checked(outcome: Result<HttpResponse, ClientError>) -> Result<HttpResponse, String> {
    let response = outcome.map_err(|error| match error.known_cause() {
        Some(Cause::UnknownIssuer) => {
            format!("{error}\nSet -ca-cert or KES_CACERT to the file with the CA certificate of the server.")
        }
        Some(Cause::Refused) => format!("{error}\nIs the server running? KES_SERVER sets its address."),
        _ => error.to_string(),
    })?;
    if response.status.is_success() {
        return Ok(response);
    }
    let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    Err(match body["message"].as_str() {
        Some(message) => message.to_owned(),
        None => format!("{} answered {}; is this the port of the KES API?", response.url, response.status),
    })
}
