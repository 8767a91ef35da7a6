//! `kes server`: the KES API in a process of its own, with its keys in the KV engine of a vault.
//!
//! `config` reads the configuration file of KES, and `store` reads and writes its keys.
//! `kes migrate` uses both, too. `backend` connects them and the `cache` to the router of
//! [`crate::api::kes`].

mod backend;
mod cache;
mod config;
mod store;

use std::{
    collections::BTreeSet,
    io::Write as _,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use keystead_keys::KesCipher;
use keystead_raft::wall_ms;
use keystead_tls::{ApiTls, ApiTlsFiles};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::{
    backend::{Keys, StandaloneBackend},
    cache::Expiry,
    config::VaultConfig,
};
pub use self::{
    config::{AccessRules, KesFile, KeyStoreConfig, VaultLogin, is_identity},
    store::{StoreError, VaultStore},
};
use super::{CommandError, certificates::Certificates, listeners::bind, say, stop, tls_source};
use crate::{
    api::{self, ListenerRules, Socket, kes::Created},
    config::{ListenAddress, LogFormat, LogLevel},
    logical::time::rfc3339,
    secret,
    telemetry::logging,
};

/// The routes for which `skip_auth` is accepted. They use no key.
const MONITORING_ROUTES: [&str; 5] = ["/version", "/v1/ready", "/v1/status", "/v1/metrics", "/v1/api"];

/// Arguments of `kes server`. An option that is set replaces a setting of the file.
pub struct KesServerArgs {
    /// The configuration file.
    pub config: PathBuf,
    /// Replaces `address`.
    pub address: Option<String>,
    /// Replaces `admin.identity`.
    pub admin: Option<String>,
    /// Replaces `tls.key`.
    pub key_file: Option<String>,
    /// Replaces `tls.cert`.
    pub cert_file: Option<String>,
    /// Replaces `tls.auth`.
    pub verify_clients: Option<bool>,
    /// Whether the server refuses to start if it cannot lock memory.
    pub require_mlock: bool,
    /// Whether the settings are not printed at the start.
    pub quiet: bool,
}

/// The settings of the file and the command line together.
struct Settings {
    address: ListenAddress,
    tls: ApiTlsFiles,
    rules: AccessRules,
    public_routes: BTreeSet<String>,
    audit: bool,
    expiry: Expiry,
    initial_keys: Vec<String>,
    vault: VaultConfig,
    login: VaultLogin,
}

/// Runs a KES server until it is stopped, and returns the exit code of the process.
pub fn run(args: &KesServerArgs) -> i32 {
    let outcome = Settings::read(args)
        .map_err(|why| CommandError(format!("{}: {why}", args.config.display())))
        .and_then(|settings| super::runtime()?.block_on(Box::pin(serve(args, settings))));
    let Err(CommandError(text)) = outcome else { return 0 };
    // If standard error is closed, there is still the exit code.
    drop(writeln!(std::io::stderr(), "Error: {text}"));
    1
}

async fn serve(args: &KesServerArgs, settings: Settings) -> Result<(), CommandError> {
    let Settings { address, tls, rules, public_routes, audit, expiry, initial_keys, vault, login } = settings;
    logging::install(LogLevel::Info, LogFormat::Text, None)?;
    super::harden_process(true);
    if args.require_mlock && !secret::can_lock() {
        return Err("--mlock: memory cannot be locked; raise `ulimit -l`, or grant CAP_IPC_LOCK".into());
    }
    for warning in &rules.warnings {
        tracing::warn!("{warning}");
    }
    let tls = Arc::new(ApiTls::load(tls)?);
    let socket = bind(&address)?;
    let banner = format!(
        "API:       https://{}\nKey store: {}\nAdmin:     {}\n\n==> KES server started!\n",
        socket.local_addr()?,
        vault.endpoint,
        rules.admin.as_deref().unwrap_or("disabled"),
    );

    let ping = vault.ping;
    let store = VaultStore::connect(vault, &login).await;
    let keys =
        Arc::new(Keys::new(store.map_err(|error| format!("cannot log in to the vault: {error}"))?, expiry));
    let admin = rules.admin.clone().unwrap_or_default();
    for name in initial_keys {
        let created = keys.create(&name, KesCipher::Aes256, None, &admin).await;
        created.map_err(|error| format!("cannot create the key {name}: {error}"))?;
    }
    tokio::spawn(Arc::clone(&keys).watch(ping));
    let certificates = Arc::new(Mutex::new(Certificates::new([Arc::clone(&tls)])));
    tokio::spawn(watch_certificate(Arc::clone(&certificates)));

    let started = Created { at: rfc3339(wall_ms()), by: admin };
    let backend = StandaloneBackend { keys, rules, public_routes, audit, started };
    let (shutdown, stopping) = watch::channel(false);
    let listener_rules = Arc::new(ListenerRules::default());
    let served = api::kes::serve(Socket::Tcp(socket), tls_source(&tls), listener_rules, backend, stopping);
    let reload = || {
        certificates.lock().reload();
        tracing::warn!("SIGHUP reloads only the certificate; restart the server to apply other changes");
    };
    let stopped = async { stop::wait(false, reload).await.map(|_| shutdown.send_replace(true)) };
    if !args.quiet {
        say(&banner);
    }
    tokio::try_join!(served, stopped)?;
    Ok(())
}

/// Loads the certificate when its files change, and warns before it expires. Never returns.
async fn watch_certificate(certificates: Arc<Mutex<Certificates>>) {
    loop {
        certificates.lock().check(SystemTime::now());
        tokio::time::sleep(Duration::from_secs(3)).await;
    }
}

impl Settings {
    /// Reads the file. A setting that the server would not apply is an error.
    fn read(args: &KesServerArgs) -> Result<Self, String> {
        let variables = |name: &str| std::env::var(name).ok();
        let mut file = KesFile::read(&args.config, &variables)?;
        let KeyStoreConfig::Vault(vault) = file.key_store()? else {
            return Err(
                "keystore.fs would store keys in plaintext; use keystore.vault, or `kes migrate`".into()
            );
        };
        let mut rules = file.access_rules(args.admin.as_deref())?;
        let mut public_routes = BTreeSet::new();
        for route in file.names("api") {
            if file.switch(&format!("api.{route}.skip_auth"))? == Some(true) {
                if !MONITORING_ROUTES.contains(&route.as_str()) {
                    return Err(format!(
                        "api.{route}.skip_auth: only {} can have it",
                        MONITORING_ROUTES.join(", ")
                    ));
                }
                public_routes.insert(route.clone());
            }
            if file.duration(&format!("api.{route}.timeout"))?.is_some() {
                rules
                    .warnings
                    .push(format!("api.{route}.timeout is not applied: each request has 15 seconds"));
            }
        }
        // As in KES, zero means the default.
        let mut duration = |name: &str, default_s| {
            let set = file.duration(&format!("cache.expiry.{name}"))?.filter(|time| !time.is_zero());
            Ok::<_, String>(set.unwrap_or(Duration::from_secs(default_s)))
        };
        let expiry = Expiry {
            any: duration("any", 300)?,
            unused: duration("unused", 30)?,
            offline: duration("offline", 0)?,
        };
        let address = overridden(&mut file, "address", &args.address)?.unwrap_or_else(|| ":7373".to_owned());
        let address = if address.starts_with(':') { format!("0.0.0.0{address}") } else { address };
        let settings = Self {
            address: ListenAddress::parse(&address).map_err(|why| format!("address: {why}"))?,
            tls: tls_files(&mut file, args)?,
            rules,
            public_routes,
            audit: file.text("log.audit")?.is_some_and(|level| !level.eq_ignore_ascii_case("off")),
            expiry,
            initial_keys: file.initial_keys()?,
            vault: *vault,
            login: file.vault_login()?,
        };
        // Errors are always logged. The header has no effect without `tls.proxy.identities`.
        file.discard(&["log.error", "tls.proxy.header"]);
        match file.unread().join(", ").as_str() {
            "" => Ok(settings),
            unread => {
                Err(format!("these settings are unknown or not supported; correct or remove them: {unread}"))
            }
        }
    }
}

fn tls_files(file: &mut KesFile<'_>, args: &KesServerArgs) -> Result<ApiTlsFiles, String> {
    let verify = args.verify_clients.or(file.verifies_clients()?).unwrap_or(file.is_old_format());
    let client_ca_file = file.text("tls.ca")?.filter(|_| verify).map(PathBuf::from);
    if verify && client_ca_file.is_none() {
        return Err(
            "set tls.ca to the file with the CAs of client certificates. For self-signed certificates \
                    and API keys, use --auth=off"
                .to_owned(),
        );
    }
    Ok(ApiTlsFiles {
        cert_file: overridden(file, "tls.cert", &args.cert_file)?.ok_or("tls.cert is missing")?.into(),
        key_file: overridden(file, "tls.key", &args.key_file)?.ok_or("tls.key is missing")?.into(),
        client_ca_file,
        require_client_cert: verify,
        ..ApiTlsFiles::default()
    })
}

/// Returns the value of a flag, or else that of its setting.
fn overridden(
    file: &mut KesFile<'_>,
    setting: &str,
    flag: &Option<String>,
) -> Result<Option<String>, String> {
    if flag.is_some() {
        file.discard(&[setting]);
    }
    Ok(flag.clone().or(file.text(setting)?))
}
