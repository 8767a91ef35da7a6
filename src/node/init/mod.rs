//! `sys/init`: creates a vault and its cluster, with this node as the first member.
//!
//! Read [`VaultNode::initialize`] first. [`lock`] keeps other empty nodes from doing the same.

pub(super) mod lock;

use std::{path::Path, sync::Arc, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use keystead_raft::{
    Application, CaCertificate, Consensus as _, Directory, Identity, PinnedKey, ProposeError, ProposeOutcome,
    Replica,
};
use keystead_storage::{Check, DataDir, Txn, Write, reset_durable_tail, write_file_durably};
use keystead_tls::{ClusterCa, ClusterId, PeerName};
use zeroize::Zeroizing;

use super::{
    ClusterName, StartError, VaultKeys, VaultNode, cluster_tls::external_ca::ExternalCertificate,
    forget_enrolment,
};
use crate::{
    barrier::Keyring,
    core::{
        initial_writes,
        node::{InitRequest, InitResponse},
    },
    logical::{ApiError, uuid},
    seal::{
        self, AutoSealInitError, EncodedShares, InitOutput, InitParams, PgpKey, SealConfig, SealKind, Share,
    },
    secret::{SecretString, random_array},
    state::{blocking_if, records},
    token::random_token,
};

/// Name of a file that exists during an initialization.
/// If it exists at a start, the initialization was interrupted before the key shares were returned,
/// and its data is removed.
pub(super) const MARKER: &str = "initialising";
/// Maximum time to retry the first log entry while the new leader is not ready.
const FIRST_ENTRY: Duration = Duration::from_secs(10);

/// Removes the data of an initialization that was interrupted, if there was one.
pub fn undo_interrupted(dir: &DataDir) -> Result<(), StartError> {
    if !dir.path().join(MARKER).exists() {
        return Ok(());
    }
    tracing::warn!("an initialization was interrupted before it returned key shares; its data are removed");
    remove_marked_data(dir)
}

/// Removes log, state and identity from a data directory that has the [`MARKER`], and then the marker.
pub(super) fn remove_marked_data(dir: &DataDir) -> Result<(), StartError> {
    let data_dir = dir.path();
    let io = |context: &str| {
        let context = format!("{context} in {}", data_dir.display());
        move |source| StartError::Io { context, source }
    };
    for name in ["log", "state"] {
        let path = data_dir.join(name);
        if path.exists() {
            std::fs::remove_dir_all(&path).map_err(io("undoing an interrupted initialization"))?;
            std::fs::create_dir(&path).map_err(io("undoing an interrupted initialization"))?;
        }
    }
    // `snapshots` stays, because there may be no other copy of a snapshot in it. Replication removes
    // its own temporary files when it starts.
    let identity = data_dir.join("identity");
    if identity.exists() {
        std::fs::remove_file(identity).map_err(io("undoing an interrupted initialization"))?;
    }
    reset_durable_tail(dir)?;
    remove_marker(data_dir).map_err(io("undoing an interrupted initialization"))
}

/// Removes the file that marks an initialization in progress, and syncs its directory.
fn remove_marker(data_dir: &Path) -> std::io::Result<()> {
    std::fs::remove_file(data_dir.join(MARKER))?;
    std::fs::File::open(data_dir)?.sync_all()
}

fn invalid_config(text: impl std::fmt::Display) -> ApiError {
    ApiError::invalid(format!("invalid seal configuration: {text}"))
}

/// Checks the numbers of key shares in an init request, in Vault's order and with its messages.
/// A vault with auto seals (`kind`) has recovery shares, any other vault has unseal shares.
fn params(request: &InitRequest, kind: Option<SealKind>) -> Result<InitParams, ApiError> {
    let of_other_kind = match kind {
        None => [
            ("recovery_shares", request.recovery_shares > 0),
            ("recovery_threshold", request.recovery_threshold > 0),
            ("recovery_pgp_keys", !request.recovery_pgp_keys.is_empty()),
        ],
        Some(_) => [
            ("secret_shares", request.secret_shares > 0),
            ("secret_threshold", request.secret_threshold > 0),
            ("pgp_keys", !request.pgp_keys.is_empty()),
        ],
    };
    let given: Vec<_> = of_other_kind.iter().filter(|(_, given)| *given).map(|(name, _)| *name).collect();
    if !given.is_empty() {
        let (fields, kind) = (given.join(","), kind.unwrap_or(SealKind::Shamir));
        return Err(ApiError::invalid(format!("parameters {fields} not applicable to seal type {kind}")));
    }
    let (shares, threshold) = match kind {
        None => (request.secret_shares, request.secret_threshold),
        Some(_) => (request.recovery_shares, request.recovery_threshold),
    };
    if kind.is_none() && (request.break_glass_shares > 0 || request.break_glass_threshold > 0) {
        let text = "break-glass shares need an auto-unseal seal: without one, the unseal keys can always unseal the vault";
        return Err(invalid_config(text));
    }
    check_share_numbers(shares, threshold)
}

/// Checks the number of key shares and their threshold, in Vault's order and with its messages.
pub(super) fn check_share_numbers(shares: u64, threshold: u64) -> Result<InitParams, ApiError> {
    if shares == 0 {
        return Err(invalid_config("shares must be at least one"));
    }
    if threshold == 0 {
        return Err(invalid_config("threshold must be at least one"));
    }
    let shares = u8::try_from(shares).map_err(|_| invalid_config("shares must be less than 256"))?;
    let threshold = u8::try_from(threshold)
        .ok()
        .filter(|threshold| *threshold <= shares)
        .ok_or_else(|| invalid_config("threshold cannot be larger than shares"))?;
    if threshold == 1 && shares > 1 {
        return Err(invalid_config("threshold must be greater than one for multiple shares"));
    }
    Ok(InitParams { shares, threshold, now_ms: keystead_raft::wall_ms() })
}

/// Proposes the first log entry of a cluster, and retries it while the new leader is not ready.
async fn propose_first_entry(replica: &Replica, txn: Txn) -> Result<(), String> {
    let deadline = tokio::time::Instant::now() + FIRST_ENTRY;
    loop {
        match replica.propose(txn.clone()).await {
            Ok(ProposeOutcome::Applied(_)) => return Ok(()),
            Err(ProposeError::NotLeader) if tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            Ok(other) => return Err(format!("{other:?}")),
            Err(error) => return Err(error.to_string()),
        }
    }
}

/// PGP keys for the encryption of the results of an initialization.
struct Recipients {
    shares: Vec<PgpKey>,
    break_glass: Vec<PgpKey>,
    root_token: Option<PgpKey>,
}

impl Recipients {
    async fn of(request: &InitRequest, kind: Option<SealKind>) -> Result<Self, ApiError> {
        let (keys, shares) = match kind {
            None => (&request.pgp_keys, request.secret_shares),
            Some(_) => (&request.recovery_pgp_keys, request.recovery_shares),
        };
        let root_token = match request.root_token_pgp_key.as_str() {
            "" => None,
            key => seal::parse_keys(vec![key.to_owned()]).await.map_err(invalid_config)?.pop(),
        };
        Ok(Self {
            shares: seal::parse_share_holder_keys(keys, shares).await.map_err(invalid_config)?,
            break_glass: seal::parse_share_holder_keys(
                &request.break_glass_pgp_keys,
                request.break_glass_shares,
            )
            .await
            .map_err(invalid_config)?,
            root_token,
        })
    }

    fn encrypt_root_token(&self, token: SecretString) -> Result<SecretString, ApiError> {
        match &self.root_token {
            None => Ok(token),
            Some(key) => {
                let message = key.encrypt(token.expose()).map_err(|e| encryption_failed(&e))?;
                Ok(SecretString::new(STANDARD.encode(message)))
            }
        }
    }
}

/// Encodes key shares in hex and base64. With PGP keys, each one is encrypted for its holder.
/// The encryption takes some milliseconds.
pub(super) fn encode_shares(shares: &[Share], holders: &[PgpKey]) -> Result<EncodedShares, ApiError> {
    blocking_if(!holders.is_empty(), || EncodedShares::new(shares, holders))
        .map_err(|e| encryption_failed(&e))
}

/// Creates the error for a failed encryption with a PGP key.
pub(super) fn encryption_failed(error: &dyn std::fmt::Display) -> ApiError {
    ApiError::internal("encrypting for a PGP key", error)
}

/// Identity of the first node, CA key and directory of a new cluster.
pub(super) struct NewCluster {
    pub identity: Identity,
    /// Private key of the built-in CA. Empty with an external CA.
    pub ca_key: Zeroizing<Vec<u8>>,
    pub directory: Directory,
    pub name: ClusterName,
}

impl VaultNode {
    /// Creates a vault and its cluster on this node (`sys/init`).
    ///
    /// # Errors
    /// 400 if this node is initialized, or if another node of `retry_join` is initialized or
    /// initializing.
    pub(super) async fn initialize(&self, request: InitRequest) -> Result<InitResponse, ApiError> {
        // This request needs no token, so rejecting it must be cheap.
        self.check_uninitialized()?;
        let kind = self.settings.seals.enabled().first().map(|seal| seal.kind());
        let params = params(&request, kind)?;
        let recipients = Recipients::of(&request, kind).await?;
        let _guard = self.lifecycle.lock().await;
        self.check_uninitialized()?;
        if let (_, _, Some(external)) = self.join.credentials() {
            external.check_may_create_cluster()?;
        }
        self.check_trust()?;
        let _init_lock = self.lock_init(None).await?;
        let (output, break_glass) = match kind {
            None => (seal::init(&params).map_err(invalid_config)?, Vec::new()),
            Some(_) => self.init_with_seals(&params, &request).await?,
        };
        let shares = encode_shares(&output.shares, &recipients.shares)?;
        let break_glass = encode_shares(&break_glass, &recipients.break_glass)?;
        let cluster = self.new_cluster().map_err(|e| ApiError::internal("creating a cluster", &e))?;
        let recovery = output.seal_config.recovery.is_some();
        let root_token = self
            .create_cluster("the initialization", async {
                let root_token = self.create_vault(&params, output, cluster).await?;
                recipients.encrypt_root_token(root_token)
            })
            .await?;
        tracing::info!(shares = params.shares, threshold = params.threshold, "vault initialized");
        Ok(InitResponse {
            recovery,
            keys_hex: shares.hex,
            keys_base64: shares.base64,
            break_glass_hex: break_glass.hex,
            break_glass_base64: break_glass.base64,
            root_token,
        })
    }

    /// Runs `create`, which writes the data of a new cluster. After an error, a restart deletes it.
    /// Until then the node is fenced. `what` names the operation in error messages.
    pub(super) async fn create_cluster<T>(
        &self,
        what: &str,
        create: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        const REMEDY: &str = "restart this node, which removes the incomplete data";
        let failed = |e: &dyn std::fmt::Display| ApiError::Internal(format!("{what} failed: {e}; {REMEDY}"));
        let dir = self.data_dir();
        write_file_durably(&dir.join(MARKER), b"", 0o600).map_err(|e| failed(&e))?;
        let created = create.await;
        self.keys.set_provisional(None);
        match created {
            Ok(created) => {
                // The marker must be gone before a client gets a key share, even after a power
                // failure.
                remove_marker(&dir).map_err(|e| failed(&e))?;
                forget_enrolment(&dir);
                Ok(created)
            }
            Err(error) => {
                let replica = self.replica.write().take();
                if let Some(replica) = replica {
                    replica.shutdown().await;
                }
                Application::fence(self, &format!("{what} failed; {REMEDY}"));
                Err(failed(&error))
            }
        }
    }

    /// Returns an error if this node has a vault or is fenced.
    fn check_uninitialized(&self) -> Result<(), ApiError> {
        if let Some(reason) = self.fence_reason() {
            return Err(ApiError::Internal(format!("this node is fenced: {reason}")));
        }
        let is_member = self.replica().is_some();
        if is_member || !self.seal_configs()?.is_empty() {
            let remedy = if is_member { "" } else { self.join.remedy() };
            return Err(ApiError::invalid(format!("Vault is already initialized{remedy}")));
        }
        Ok(())
    }

    /// Creates a root key, and encrypts it with every seal that works.
    async fn init_with_seals(
        &self,
        params: &InitParams,
        request: &InitRequest,
    ) -> Result<(InitOutput, Vec<Share>), ApiError> {
        let break_glass = match (request.break_glass_shares, request.break_glass_threshold) {
            (0, 0) => None,
            (shares, threshold) => Some(check_share_numbers(shares, threshold)?),
        };
        let seals = &self.settings.seals;
        let made = seal::init_with_auto_seals(params, break_glass.as_ref(), &seals.enabled()).await.map_err(
            |error| match error {
                AutoSealInitError::Shares(error) => invalid_config(error),
                AutoSealInitError::NoSeal(_) => ApiError::Internal(format!("failed to initialize: {error}")),
            },
        )?;
        for seal in seals.enabled() {
            let fault = made.failed_seals.iter().find(|(name, _)| name == seal.name());
            seals.record(&*seal, fault.map_or(Ok(()), |(_, fault)| Err(fault.clone())));
        }
        Ok((made.output, made.break_glass))
    }

    /// Creates the identity of this node and of a new cluster, without writing them.
    pub(super) fn new_cluster(&self) -> Result<NewCluster, keystead_tls::Error> {
        let (raft_id, key, enrolled) = self.join.credentials();
        let node_id = self.settings.node_id.clone();
        let (cluster_id, cert, ca_cert, ca_key) = match enrolled {
            Some(ExternalCertificate { cluster_id, certificate, .. }) => {
                (cluster_id.0, certificate.cert_der, certificate.ca_cert_der, Zeroizing::default())
            }
            None => {
                let cluster_id: [u8; 16] = random_array();
                let ca = ClusterCa::generate(ClusterId(cluster_id))?;
                let name = PeerName { cluster_id: ClusterId(cluster_id), node_id: node_id.clone(), raft_id };
                let cert = ca.sign_csr(&key.csr_der(&node_id, raft_id)?, &name)?;
                (cluster_id, cert, ca.cert_der().to_vec(), ca.key_pkcs8_der())
            }
        };
        let since_ms = keystead_raft::wall_ms();
        let (ca_number, authorities) = match ca_key.is_empty() {
            true => (0, Vec::new()),
            false => (1, vec![CaCertificate { number: 1, cert_der: ca_cert.clone(), since_ms }]),
        };
        let pinned = PinnedKey { spki_sha256: key.spki_sha256(), ca_number, since_ms };
        let member = self.first_member(raft_id, pinned);
        let directory = Directory {
            cluster_id,
            epoch: 1,
            members: vec![member],
            authorities,
            feature_level: super::feature_level(),
            ..Directory::default()
        };
        let max_entry_size = self.settings.max_entry_size;
        let identity = Identity::new(cluster_id, 1, node_id, raft_id, &key, cert, ca_cert, max_entry_size);
        let name = self.settings.cluster_name.clone();
        let name = name.unwrap_or_else(|| format!("vault-cluster-{}", hex::encode(random_array::<4>())));
        let name = ClusterName { id: uuid::format(&cluster_id), name };
        Ok(NewCluster { identity, ca_key, directory, name })
    }

    /// Creates the keys of a vault and writes its first log entry. Returns the root token.
    async fn create_vault(
        &self,
        params: &InitParams,
        output: InitOutput,
        cluster: NewCluster,
    ) -> Result<SecretString, ApiError> {
        let InitOutput { seal_config, root_key, .. } = output;
        let keyring = Keyring::generate(params.now_ms);
        let sealed_keyring = keyring.seal(&root_key, seal_config.vault_id, seal_config.root_generation);
        let keys = Arc::new(VaultKeys::new(&seal_config, root_key, keyring, &cluster.name));
        let root_token = self.settings.dev_root_token.clone().unwrap_or_else(random_token);
        let dev_mounts = self.settings.dev_mounts;
        let records = initial_writes(keys.unsealed(), &root_token, params.now_ms, dev_mounts)?;
        self.start_cluster(keys, &seal_config, sealed_keyring, cluster, records).await?;
        Ok(root_token)
    }

    /// Starts replication as the only member of a new cluster.
    /// The first log entry contains the records of the cluster, and `records`.
    pub(super) async fn start_cluster(
        &self,
        keys: Arc<VaultKeys>,
        seal_config: &SealConfig,
        sealed_keyring: Vec<u8>,
        cluster: NewCluster,
        records: Vec<Write>,
    ) -> Result<Arc<Replica>, ApiError> {
        let failed = |context: &'static str| move |e: &dyn std::fmt::Display| ApiError::internal(context, e);
        let mut writes = cluster_writes(&keys, &seal_config.encode(), sealed_keyring, &cluster)?;
        writes.extend(records);
        self.keys.set_provisional(Some(keys));
        cluster.identity.save(&self.data_dir()).map_err(|e| failed("saving the identity")(&e))?;
        let replica = self
            .start_replica(Arc::new(cluster.identity), Some(cluster.directory))
            .await
            .map_err(|e| failed("starting replication")(&e))?;
        replica.bootstrap().await.map_err(|e| failed("creating the cluster")(&e))?;
        let txn = Txn {
            checks: vec![Check::Record { key: records::seal_config_key(), version: None }],
            writes,
            ..Txn::default()
        };
        propose_first_entry(&replica, txn).await.map_err(|e| failed("writing the first entry")(&e))?;
        Ok(replica)
    }
}

/// Returns the writes of the records that describe a cluster and its keys.
fn cluster_writes(
    keys: &VaultKeys,
    seal_config: &[u8],
    keyring: Vec<u8>,
    cluster: &NewCluster,
) -> Result<Vec<Write>, ApiError> {
    let ca_key = records::cluster_ca_key(keys.barrier())?;
    let ca = [(cluster.identity.ca_cert_der.as_slice(), cluster.ca_key.as_slice())];
    let ca = records::seal_cluster_ca(keys.barrier(), &ca_key, &ca);
    let directory = cluster.directory.encode(|signed| Ok::<_, ApiError>(keys.directory_mac(signed)))?;
    let put = |key, value: Vec<u8>| Write::Put { key, value: value.into() };
    Ok(vec![
        put(records::seal_config_key(), seal_config.to_vec()),
        put(records::keyring_key(), keyring),
        put(records::cluster_name_key(), records::encode_cluster_name(&cluster.name.name)),
        Write::Put { key: records::directory_key(), value: directory },
        put(ca_key, ca),
    ])
}
