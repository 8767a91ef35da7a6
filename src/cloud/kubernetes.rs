//! Requests to the API server of Kubernetes, with the service account of this pod or a kubeconfig.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use keystead_tls::ClientTls;
use serde::{Deserialize, de::IgnoredAny};
use zeroize::Zeroizing;

use super::{Request, encode, variable};
use crate::{
    config::{PodQuery, SecretSource},
    secret::SecretString,
};

/// Directory with the files that Kubernetes mounts into a pod.
pub const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// Creates a request with the service account of this pod.
pub fn pod_request(method: &'static str, path: &str) -> Result<Request, String> {
    let required = |name| variable(name).ok_or_else(|| format!("{name} is not set; is this a pod?"));
    let (host, port) = (required("KUBERNETES_SERVICE_HOST")?, required("KUBERNETES_SERVICE_PORT")?);
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    let directory = Path::new(SERVICE_ACCOUNT);
    let tls = ClientTls { ca_file: Some(directory.join("ca.crt")), ..ClientTls::default() };
    // Kubernetes replaces the token before it expires.
    let token = SecretSource::File(directory.join("token")).read()?;
    Request { tls, ..Request::local(method, format!("https://{host}:{port}{path}")) }.bearer(&token)
}

#[derive(Deserialize)]
struct PodList {
    items: Vec<Pod>,
}

#[derive(Deserialize)]
struct Pod {
    status: PodStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodStatus {
    phase: String,
    #[serde(rename = "podIP")]
    pod_ip: String,
    #[serde(rename = "hostIP")]
    host_ip: String,
}

/// Lists the addresses of pods that have not ended. Unlike in Vault, pods count that are not ready:
/// a sealed node is not ready, but it can have a vault.
pub(super) async fn pod_addresses(query: &PodQuery) -> Result<Vec<IpAddr>, String> {
    let selectors =
        encode(&[("labelSelector", &query.label_selector), ("fieldSelector", &query.field_selector)]);
    let path = format!("/api/v1/namespaces/{}/pods?{selectors}", query.namespace);
    let request = match query.kubeconfig.clone().or_else(default_kubeconfig) {
        Some(file) => kubeconfig_request(&file, &path).map_err(|why| format!("kubeconfig: {why}"))?,
        None => pod_request("GET", &path)?,
    };
    let response = request.send().await?;
    let remedy = match (response.status.as_u16(), serde_json::from_slice::<PodList>(&response.body)) {
        (200, Ok(pods)) => {
            let states = pods.items.into_iter().map(|pod| pod.status);
            let alive = states.filter(|pod| !matches!(pod.phase.as_str(), "Succeeded" | "Failed"));
            let addresses = alive.map(|pod| if query.host_network { pod.host_ip } else { pod.pod_ip });
            return Ok(addresses.filter_map(|address| address.parse().ok()).collect());
        }
        (400, _) => "correct label_selector and field_selector",
        (401, _) => "replace the token or the client certificate",
        (403, _) => "check namespace, and allow `list` on its pods to the service account",
        _ => "check the API server",
    };
    Err(format!("Kubernetes answers \"{}\": {remedy}", response.status))
}

fn default_kubeconfig() -> Option<PathBuf> {
    let path = variable("KUBECONFIG").or_else(|| Some(variable("HOME")? + "/.kube/config"));
    path.map(PathBuf::from).filter(|path| path.is_file())
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Kubeconfig {
    current_context: String,
    contexts: Vec<Named<Context>>,
    clusters: Vec<Named<Cluster>>,
    users: Option<Vec<Named<User>>>,
}

#[derive(Deserialize)]
struct Named<T> {
    name: String,
    #[serde(alias = "context", alias = "cluster", alias = "user")]
    value: T,
}

#[derive(Deserialize)]
struct Context {
    cluster: String,
    #[serde(default)]
    user: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Cluster {
    server: String,
    certificate_authority: Option<PathBuf>,
    certificate_authority_data: Option<String>,
    tls_server_name: Option<String>,
    insecure_skip_tls_verify: bool,
    proxy_url: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct User {
    token: Option<SecretString>,
    #[serde(rename = "tokenFile")]
    token_file: Option<PathBuf>,
    client_certificate: Option<PathBuf>,
    client_certificate_data: Option<String>,
    client_key: Option<PathBuf>,
    client_key_data: Option<SecretString>,
    #[serde(alias = "exec", alias = "auth-provider", alias = "username", alias = "as")]
    unsupported: Option<IgnoredAny>,
}

fn find<T>(list: Vec<Named<T>>, name: &str) -> Option<T> {
    list.into_iter().find(|entry| entry.name == name).map(|entry| entry.value)
}

/// Reads the cluster and the user of the current context.
fn read_kubeconfig(file: &Path) -> Result<(Cluster, User), String> {
    let text = std::fs::read_to_string(file).map(Zeroizing::new).map_err(|error| error.to_string())?;
    // The message of the parser would quote the file.
    let current = serde_saphyr::from_str::<Kubeconfig>(&text).ok().and_then(|config| {
        let context = find(config.contexts, &config.current_context)?;
        let user = find(config.users.unwrap_or_default(), &context.user).unwrap_or_default();
        Some((find(config.clusters, &context.cluster)?, user))
    });
    let (cluster, user) = current.ok_or("the file is invalid, or its current-context has no cluster")?;
    if user.unsupported.is_some() || cluster.proxy_url.is_some() {
        let keys = "exec, auth-provider, username, as and proxy-url";
        return Err(format!("{keys} are not supported; use a token or a client certificate"));
    }
    Ok((cluster, user))
}

fn kubeconfig_request(file: &Path, path: &str) -> Result<Request, String> {
    let (cluster, user) = read_kubeconfig(file)?;
    let beside = |path: PathBuf| file.parent().unwrap_or(file).join(path);
    let decode = |data: &str| {
        let pem = BASE64_STANDARD.decode(data).ok().and_then(|pem| String::from_utf8(pem).ok());
        pem.ok_or("a certificate or key is not PEM in base64")
    };
    let tls = ClientTls {
        ca_file: cluster.certificate_authority.map(beside),
        ca_pem: cluster.certificate_authority_data.as_deref().map(decode).transpose()?,
        client_cert: user.client_certificate.map(beside),
        client_cert_pem: user.client_certificate_data.as_deref().map(decode).transpose()?,
        client_key: user.client_key.map(beside),
        client_key_pem: user
            .client_key_data
            .map(|key| decode(key.expose()).map(Zeroizing::new))
            .transpose()?,
        server_name: cluster.tls_server_name,
        skip_verify: cluster.insecure_skip_tls_verify,
        ..ClientTls::default()
    };
    let request =
        Request { tls, ..Request::new("GET", format!("{}{path}", cluster.server.trim_end_matches('/'))) };
    match user.token_file.map(beside).map(SecretSource::File).or(user.token.map(SecretSource::Text)) {
        Some(token) => request.bearer(&token.read()?),
        None => Ok(request),
    }
}
