//! `server -dev`: starts a development server, or a development cluster of several processes.

use std::{
    fs::File,
    net::IpAddr,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use bytes::Bytes;
use keystead_client::documents::{self, InitKeys, RaftConfiguration};
use keystead_tls::{ClientTls, issue};
use serde_json::{Value, json};

use super::{
    CommandError, ServerArgs,
    dev_kes::DevKes,
    prepare_process, say,
    start::{DEV_NODE, DEV_ROOT_TOKEN, DevSettings, Server},
    stop,
};
use crate::{
    client::{Address, Client, ClientConfig, Token},
    config::{
        ListenAddress, ListenerConfig, ListenerTls, RaftStorageConfig, ServerConfig, StorageConfig,
        TcpListenerConfig,
    },
    core::node::{InitRequest, Node as _, UnsealRequest},
    logical::{Operation, Request, RequestPath, json::into_object},
    secret::SecretString,
};

/// Default of `-dev-listen-address`, as in Vault.
const DEFAULT_ADDRESS: &str = "127.0.0.1:8200";
/// Number of unseal keys and their threshold in a development cluster.
const SHARES: (usize, usize) = (5, 3);
/// Maximum time for a development cluster to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);
/// Validity of development certificates in days.
/// It is longer than the time in which their expiry causes a warning.
const CERTIFICATE_DAYS: u32 = 90;
/// Number of log lines that are shown of a failed node.
const LOG_TAIL: usize = 10;

fn listen_address(args: &ServerArgs) -> Result<ListenAddress, CommandError> {
    let text = args.dev_listen_address.as_deref().unwrap_or(DEFAULT_ADDRESS);
    ListenAddress::parse(text).map_err(|e| CommandError(format!("-dev-listen-address: {e}")))
}

/// Runs one initialized and unsealed development server with a temporary data directory.
/// Like in Vault, it uses HTTP by default.
pub async fn single(args: &ServerArgs) -> Result<(), CommandError> {
    let data = tempfile::Builder::new().prefix("keystead-dev-").tempdir()?;
    let mut listener = TcpListenerConfig::new(listen_address(args)?);
    // A single server has no other nodes, so only its API is open to other machines.
    listener.cluster_address = listener.cluster_address.local();
    let tls = args.dev_tls.then(|| dev_tls(&listener.address, data.path())).transpose()?;
    listener.tls = tls.as_ref().map(|tls| tls.listener.clone());
    let scheme = if tls.is_some() { "https" } else { "http" };
    let address = format!("{scheme}://{}", listener.address.local());
    let mut exports = format!("    export VAULT_ADDR='{address}'\n");
    if let Some(tls) = &tls {
        exports += &format!("    export VAULT_CACERT='{}'\n", tls.ca_file.display());
    }
    let mut listeners = vec![ListenerConfig::Tcp(Box::new(listener))];
    if let Some(kes) = DevKes::from_args(args)? {
        let dir = data.path().join("kes");
        std::fs::create_dir(&dir)?;
        let tls = dev_tls(&kes.addresses[0], &dir)?;
        exports += &kes.exports(&tls.ca_file);
        listeners.push(kes.listener(tls.listener));
    }
    let mut raft = RaftStorageConfig::new(data.path().join("raft"));
    raft.log_engine = Some(args.dev_log_engine);
    let mut config = ServerConfig::new(StorageConfig::Raft(Box::new(raft)), listeners);
    config.disable_mlock = true;
    config.ui = true;
    prepare_process(args, &config)?;
    let root_token = args.dev_root_token_id.clone().map(SecretString::new);
    let server =
        Server::start(&config, DevSettings { dev_mounts: true, stop_with_parent: false, root_token }).await?;
    say(&server.banner(&config));

    let failed =
        |e: crate::logical::ApiError| CommandError(format!("the development server cannot start: {e}"));
    let request = InitRequest { secret_shares: 1, secret_threshold: 1, ..InitRequest::default() };
    let init = server.node.init(request).await.map_err(failed)?;
    let key = init.keys_base64.first().cloned();
    let unseal = UnsealRequest { key: key.clone(), reset: None, migrate: false, cluster: false };
    server.node.unseal(unseal).await.map_err(failed)?;
    for (path, body) in DevKes::writes().into_iter().filter(|_| args.dev_kes) {
        let mut request = Request::new(Operation::Update, RequestPath::from_decoded(path)?);
        request.token = Some(init.root_token.clone());
        request.data = into_object(body);
        Box::pin(server.core.handle(request)).await.result.map_err(failed)?;
    }
    store_token(args, init.root_token.expose());
    say("==> Keystead server started! Log data will stream in below:\n");
    say(&format!(
        "WARNING! dev mode is enabled! In this mode, Keystead keeps its data in a temporary\n\
         directory that is removed when it stops, and starts unsealed with a single key.\n\n\
         You may need to set the following environment variables:\n\n{exports}\n\
         The unseal key and root token are displayed below in case you want to\n\
         seal/unseal the Vault or re-authenticate.\n\n\
         Unseal Key: {}\nRoot Token: {}\n\n\
         Web console: {address}/ui/\n\n\
         Development mode should NOT be used in production installations!\n",
        key.as_ref().map(SecretString::expose).unwrap_or_default(),
        init.root_token.expose(),
    ));
    server.run(|| ()).await
}

/// TLS files of a development listener.
struct DevTls {
    listener: ListenerTls,
    ca_file: PathBuf,
}

/// Creates a CA and a certificate for a listener address.
fn dev_tls(address: &ListenAddress, dir: &Path) -> Result<DevTls, CommandError> {
    let mut names = vec!["localhost".to_owned()];
    let mut ips = vec![IpAddr::from([127, 0, 0, 1])];
    match address.host.parse::<IpAddr>() {
        Ok(ip) if ip.is_unspecified() || ips.contains(&ip) => {}
        Ok(ip) => ips.push(ip),
        Err(_) => names.push(address.host.clone()),
    }
    let (ca, ca_key) = issue::create_ca("Keystead development CA")?;
    let (cert, key) = issue::issue_certificate(&ca, &ca_key, &names, &ips, CERTIFICATE_DAYS)?;
    let [ca_file, cert_file, key_file] =
        ["vault-ca.pem", "vault-cert.pem", "vault-key.pem"].map(|name| dir.join(name));
    std::fs::write(&ca_file, &ca)?;
    std::fs::write(&cert_file, cert)?;
    keystead_storage::write_file_durably(&key_file, key.as_bytes(), 0o600)?;
    Ok(DevTls { listener: ListenerTls::new(cert_file, key_file), ca_file })
}

fn store_token(args: &ServerArgs, token: &str) {
    if args.dev_no_store_token {
        return;
    }
    if let Err(error) = (args.store_token)(&Token::new(token)) {
        tracing::warn!(error, "the root token cannot be stored");
    }
}

/// One server process of a development cluster.
struct DevNode {
    name: String,
    api: String,
    cluster: String,
    log: PathBuf,
    child: Child,
    client: Client,
}

impl Drop for DevNode {
    fn drop(&mut self) {
        // An error means that the process has ended already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// Runs a development cluster: several processes of this program, unsealed and with TLS.
pub async fn cluster(args: &ServerArgs) -> Result<(), CommandError> {
    let started = Instant::now();
    if args.dev_nodes.is_multiple_of(2) {
        return Err(CommandError(format!(
            "-dev-nodes={} is even: use an odd number of nodes, because an even one tolerates no more failures than one node fewer",
            args.dev_nodes
        )));
    }
    let dir = tempfile::Builder::new().prefix("keystead-dev-").tempdir()?;
    let kes = DevKes::from_args(args)?;
    let mut nodes = spawn(args, kes.as_ref(), dir.path())?;
    let init = initialize(&mut nodes).await?;
    unseal_all(&nodes, &init.shares).await?;
    wait_for_voters(&nodes, &init.root_token).await?;
    for (path, body) in DevKes::writes().into_iter().filter(|_| args.dev_kes) {
        nodes[0].call("POST", &format!("/v1/{path}"), Some(body), Some(&init.root_token)).await?;
    }
    store_token(args, &init.root_token);
    say(&report(&nodes, &init, kes.as_ref(), dir.path(), started.elapsed()));
    let watched = tokio::select! {
        reason = stop::wait(false, || ()) => reason.map(drop).map_err(CommandError::from),
        failure = child_ended(&mut nodes) => Err(failure),
    };
    say("==> Keystead shutdown triggered");
    stop_all(&mut nodes).await;
    watched
}

/// Unseal keys and root token of a development cluster.
struct ClusterKeys {
    shares: Vec<String>,
    root_token: String,
}

fn spawn(args: &ServerArgs, kes: Option<&DevKes>, dir: &Path) -> Result<Vec<DevNode>, CommandError> {
    let first = listen_address(args)?;
    let ip: IpAddr =
        first.local().host.parse().map_err(|_| {
            CommandError("-dev-listen-address: the nodes of a cluster need an IP address".into())
        })?;
    let tls = dir.join("tls");
    std::fs::create_dir(&tls)?;
    let (ca, ca_key) = issue::create_ca("Keystead development CA")?;
    let ca_file = tls.join("ca.pem");
    std::fs::write(&ca_file, &ca)?;
    let kes_ip = kes.and_then(|kes| kes.addresses[0].local().host.parse().ok()).filter(|other| *other != ip);
    let ips: Vec<IpAddr> = [ip].into_iter().chain(kes_ip).collect();
    let (cert, key) =
        issue::issue_certificate(&ca, &ca_key, &["localhost".to_owned()], &ips, CERTIFICATE_DAYS)?;
    let (cert_file, key_file) = (tls.join("api.pem"), tls.join("api-key.pem"));
    std::fs::write(&cert_file, cert)?;
    keystead_storage::write_file_durably(&key_file, key.as_bytes(), 0o600)?;

    let port = |n: u32| -> Result<(u16, u16), CommandError> {
        let offset = u16::try_from(n * 2)?;
        let api = first.port.checked_add(offset).ok_or_else(|| CommandError("ports above 65535".into()))?;
        let cluster = api.checked_add(1).ok_or_else(|| CommandError("ports above 65535".into()))?;
        Ok((api, cluster))
    };
    let host = if ip.is_ipv6() { format!("[{ip}]") } else { ip.to_string() };
    let apis: Vec<String> = (0..args.dev_nodes)
        .map(|n| Ok(format!("https://{host}:{}", port(n)?.0)))
        .collect::<Result<_, CommandError>>()?;
    let executable = std::env::current_exe()?;
    let mut nodes = Vec::new();
    for n in 0..args.dev_nodes {
        let name = format!("n{}", n + 1);
        let (api, cluster) = port(n)?;
        let others =
            apis.iter().enumerate().filter(|(other, _)| *other != n as usize).map(|(_, api)| api.as_str());
        let mut config =
            node_config(&name, dir, &host, (api, cluster), others, [&ca_file, &cert_file, &key_file]);
        config["listener"]["tcp"]["address"] =
            ListenAddress { port: api, ..first.clone() }.to_string().into();
        config["storage"]["raft"]["log_engine"] = args.dev_log_engine.as_str().into();
        if let Some(kes) = kes {
            config["listener"]["kes"] = kes.block(n as usize, &cert_file, &key_file);
        }
        let file = dir.join(format!("{name}.json"));
        std::fs::write(&file, config.to_string())?;
        let log_file = dir.join(format!("{name}.log"));
        let log = File::create(&log_file)?;
        let mut command = Command::new(&executable);
        command.arg("server").arg(format!("-config={}", file.display())).env(DEV_NODE, "1");
        if let Some(token) = &args.dev_root_token_id {
            command.env(DEV_ROOT_TOKEN, token);
        }
        // Each child has its own process group, so that only the parent receives Ctrl-C. The pipe
        // is closed when the parent ends.
        let child =
            command.process_group(0).stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log).spawn()?;
        let client = client(&apis[n as usize], &ca_file)?;
        let cluster = format!("https://{host}:{cluster}");
        nodes.push(DevNode { name, api: apis[n as usize].clone(), cluster, log: log_file, child, client });
    }
    Ok(nodes)
}

fn node_config<'a>(
    name: &str,
    dir: &Path,
    host: &str,
    (api, cluster): (u16, u16),
    others: impl Iterator<Item = &'a str>,
    [ca, cert, key]: [&PathBuf; 3],
) -> Value {
    let retry_join: Vec<Value> =
        others.map(|other| json!({ "leader_api_addr": other, "leader_ca_cert_file": ca })).collect();
    json!({
        "storage": { "raft": { "path": dir.join(name), "node_id": name, "retry_join": retry_join } },
        "listener": { "tcp": {
            "address": format!("{host}:{api}"),
            "cluster_address": format!("{host}:{cluster}"),
            "tls_cert_file": cert,
            "tls_key_file": key,
        } },
        "api_addr": format!("https://{host}:{api}"),
        "cluster_addr": format!("https://{host}:{cluster}"),
        "disable_mlock": true,
        "ui": true,
    })
}

fn client(address: &str, ca: &Path) -> Result<Client, CommandError> {
    let mut config = ClientConfig::new(Address::parse(address)?);
    config.tls = Some(ClientTls { ca_file: Some(ca.to_path_buf()), ..ClientTls::default() }.build()?);
    config.timeout = Duration::from_secs(15);
    Ok(Client::new(config)?)
}

impl DevNode {
    async fn call(
        &self,
        method: &str,
        path: &str,
        body: Option<Value>,
        token: Option<&str>,
    ) -> Result<Value, CommandError> {
        let body = body.map(|body| Bytes::from(body.to_string()));
        let mut headers = Vec::new();
        if let Some(token) = token {
            headers
                .push((http::HeaderName::from_static("x-vault-token"), http::HeaderValue::from_str(token)?));
        }
        let response = self.client.request(method, path, body, &headers).await?;
        let text = String::from_utf8_lossy(&response.body);
        if !response.status.is_success() {
            return Err(CommandError(format!("{}: {method} {path}: {}: {text}", self.name, response.status)));
        }
        Ok(serde_json::from_str(&text).unwrap_or(Value::Null))
    }

    /// Returns an error with the end of the log if the process has ended.
    fn ended(&mut self) -> Option<CommandError> {
        let status = self.child.try_wait().ok()??;
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let from = log.trim_end().rmatch_indices('\n').nth(LOG_TAIL).map_or(0, |(at, _)| at + 1);
        Some(CommandError(format!(
            "node {} has ended ({status}); its log ends with:\n{}",
            self.name,
            &log[from..]
        )))
    }
}

async fn initialize(nodes: &mut [DevNode]) -> Result<ClusterKeys, CommandError> {
    let deadline = Instant::now() + START_TIMEOUT;
    let (shares, threshold) = SHARES;
    loop {
        for node in nodes.iter_mut() {
            if let Some(failure) = node.ended() {
                return Err(failure);
            }
        }
        // Wait until all nodes listen, so that the first one can ask them during its
        // initialization.
        let mut up = true;
        for node in nodes.iter() {
            up &= node.call("GET", "/v1/sys/init", None, None).await.is_ok();
        }
        if up {
            break;
        }
        if Instant::now() > deadline {
            return Err(CommandError("the nodes did not start in time".into()));
        }
        tokio::time::sleep(POLL).await;
    }
    let body = json!({ "secret_shares": shares, "secret_threshold": threshold });
    let answer = nodes[0].call("PUT", "/v1/sys/init", Some(body), None).await?;
    let keys: InitKeys<'_> =
        documents::parse(&answer).map_err(|_| CommandError("sys/init returned no keys".into()))?;
    let shares = keys.keys_base64.into_iter().map(str::to_owned).collect();
    Ok(ClusterKeys { shares, root_token: keys.root_token.to_owned() })
}

async fn unseal_all(nodes: &[DevNode], shares: &[String]) -> Result<(), CommandError> {
    unseal(&nodes[0], shares).await?;
    let rest = nodes[1..].iter().map(|node| unseal(node, shares));
    futures_util::future::try_join_all(rest).await?;
    Ok(())
}

async fn unseal(node: &DevNode, shares: &[String]) -> Result<(), CommandError> {
    let deadline = Instant::now() + START_TIMEOUT;
    for share in &shares[..SHARES.1] {
        loop {
            let body = json!({ "key": share });
            match node.call("PUT", "/v1/sys/unseal", Some(body), None).await {
                Ok(_) => break,
                // A node reports that it is not initialized until it has found the cluster.
                Err(error) if Instant::now() > deadline => return Err(error),
                Err(_) => tokio::time::sleep(POLL).await,
            }
        }
    }
    Ok(())
}

/// Waits until every node is a voter.
async fn wait_for_voters(nodes: &[DevNode], token: &str) -> Result<(), CommandError> {
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let answer = nodes[0].call("GET", "/v1/sys/storage/raft/configuration", None, Some(token)).await;
        let raft = answer.ok().and_then(|answer| documents::parse::<RaftConfiguration>(&answer["data"]).ok());
        let voters = raft.unwrap_or_default().config.servers.iter().filter(|server| server.voter).count();
        if voters == nodes.len() {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(CommandError("the nodes did not form a cluster in time".into()));
        }
        tokio::time::sleep(POLL).await;
    }
}

fn report(nodes: &[DevNode], init: &ClusterKeys, kes: Option<&DevKes>, dir: &Path, took: Duration) -> String {
    let mut text = format!(
        "==> Keystead development cluster: {} nodes, ready after {:.1} s\n\n",
        nodes.len(),
        took.as_secs_f64()
    );
    for node in nodes {
        text +=
            &format!("    {}: {} (cluster {}, pid {})\n", node.name, node.api, node.cluster, node.child.id());
    }
    text += "\n";
    for (n, share) in init.shares.iter().enumerate() {
        text += &format!("Unseal Key {}: {share}\n", n + 1);
    }
    text += &format!("\nRoot Token: {}\n", init.root_token);
    // Users try a failover by killing the first node, which leads.
    text += &format!("\nWeb console: {}/ui/\n", nodes.get(1).unwrap_or(&nodes[0]).api);
    text += &format!("\nData, certificates and logs are in {} until this stops.\n", dir.display());
    text += "\nPaste this into another terminal:\n\n";
    let addresses: Vec<_> = nodes.iter().map(|node| node.api.as_str()).collect();
    text += &format!("    export VAULT_ADDR='{}'\n", addresses.join(","));
    text += &format!("    export VAULT_CACERT='{}'\n", dir.join("tls/ca.pem").display());
    text += &format!("    export VAULT_TOKEN='{}'\n", init.root_token);
    text.extend(kes.map(|kes| kes.exports(&dir.join("tls/ca.pem"))));
    text += "\nOther clients than keystead, such as vault and curl, take only one of these addresses.\n";
    text += super::BUILD_NOTICE;
    text += "\nDevelopment mode should NOT be used in production installations! Ctrl-C stops all of it.\n";
    text
}

/// Waits until a node fails.
/// If a node was killed by a signal, the others continue, because that is a common experiment.
async fn child_ended(nodes: &mut [DevNode]) -> CommandError {
    use std::os::unix::process::ExitStatusExt as _;
    let mut gone = vec![false; nodes.len()];
    loop {
        for (node, gone) in nodes.iter_mut().zip(&mut gone) {
            if !*gone && let Ok(Some(status)) = node.child.try_wait() {
                *gone = true;
                say(&format!("==> node {} has ended: {status}", node.name));
                if status.signal().is_none() && !status.success() {
                    return CommandError(format!("node {} failed", node.name));
                }
            }
        }
        if gone.iter().all(|gone| *gone) {
            return CommandError("all nodes have ended".into());
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn stop_all(nodes: &mut [DevNode]) {
    for node in nodes.iter_mut() {
        // The node stops when its standard input is closed.
        drop(node.child.stdin.take());
    }
    let deadline = Instant::now() + Duration::from_secs(15);
    for node in nodes.iter_mut() {
        while matches!(node.child.try_wait(), Ok(None)) && Instant::now() < deadline {
            tokio::time::sleep(POLL).await;
        }
    }
}
