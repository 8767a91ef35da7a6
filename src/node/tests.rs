//! Tests of one node in this process, with a real data directory and a real cluster port.

mod auto_snapshot;
mod joining;
mod key_holders;

use std::{
    io::Write as _,
    net::TcpListener,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use keystead_client::documents::SealStatus;
use keystead_raft::{Consensus as _, ProposeOutcome, Timeouts};
use keystead_storage::{DataDir, RequestId, Txn, Write};

use super::{NodeSettings, VaultNode};
use crate::{
    core::node::{
        GenerateRootRequest, InitRequest, InitResponse, Node as _, RekeyRequest, RekeyTarget, ResetRequest,
        RestoreRequest, UnsealRequest,
    },
    logical::ApiError,
    seal::{self, InitParams, SealConfig, Share, SharePoint},
    secret::{SecretString, ShareBytes},
    state::records,
};

struct Fixture {
    // The node is dropped before its directory is removed. Otherwise it could write files that stay
    // behind.
    node: Running,
    dir: Directory,
}

/// A node that is shut down when it is dropped. Until then, it and its replica reference each
/// other.
struct Running(Arc<VaultNode>);

impl std::ops::Deref for Running {
    type Target = VaultNode;

    fn deref(&self) -> &VaultNode {
        &self.0
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let runtime = tokio::runtime::Handle::current();
        tokio::task::block_in_place(|| runtime.block_on(self.0.shutdown()));
    }
}

/// A directory that is removed once no node uses it.
struct Directory(tempfile::TempDir);

impl Directory {
    fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while DataDir::open(self.path()).is_err() {
            assert!(Instant::now() < deadline || std::thread::panicking(), "a node still uses the directory");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

async fn start(dir: &Path) -> Running {
    let cluster_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let cluster_addr = cluster_listener.local_addr().unwrap().to_string();
    let node = VaultNode::start(NodeSettings {
        dir: Arc::new(DataDir::open(dir).unwrap()),
        node_id: "n1".into(),
        api_addr: "http://127.0.0.1:1".into(),
        cluster_addr,
        cluster_listener,
        cluster_name: None,
        retry_join: Vec::new(),
        auto_join: Vec::new(),
        has_unsupported_auto_join: false,
        non_voter: false,
        snapshot_directory: Some(dir.join("scheduled")),
        preferred_leader: false,
        site: None,
        timeouts: Timeouts::default(),
        max_entry_size: 1 << 20,
        quorum_reads: false,
        dev_mounts: false,
        dev_root_token: None,
        seals: super::Seals::default(),
    });
    Running(node.await.unwrap())
}

async fn fixture() -> Fixture {
    let dir = Directory(tempfile::tempdir().unwrap());
    Fixture { node: start(dir.path()).await, dir }
}

async fn init(node: &VaultNode) -> InitResponse {
    let request = InitRequest { secret_shares: 5, secret_threshold: 3, ..InitRequest::default() };
    node.init(request).await.unwrap()
}

async fn unseal(node: &VaultNode, key: &str) -> Result<SealStatus, ApiError> {
    let key = Some(SecretString::new(key.to_owned()));
    node.unseal(UnsealRequest { key, reset: None, migrate: false, cluster: false }).await
}

async fn unseal_all(node: &VaultNode, init: &InitResponse) {
    for key in &init.keys_hex[..3] {
        unseal(node, key.expose()).await.unwrap();
    }
    assert!(!node.seal_status().sealed);
}

fn refusal(result: Result<SealStatus, ApiError>) -> String {
    match result {
        Err(ApiError::Invalid(text)) => text,
        Err(other) => panic!("not a 400: {other:?}"),
        Ok(_) => panic!("accepted"),
    }
}

/// Writes a seal configuration without the checks of the node.
async fn replace_seal_config(node: &VaultNode, config: &SealConfig) {
    let value = Bytes::from(config.encode());
    let txn = Txn { writes: vec![Write::Put { key: records::seal_config_key(), value }], ..Txn::default() };
    let outcome = VaultNode::replica(node).unwrap().propose(txn).await.unwrap();
    assert!(matches!(outcome, ProposeOutcome::Applied(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unseal_before_init_is_refused_with_the_reason() {
    let f = fixture().await;
    assert_eq!(refusal(unseal(&f.node, &"00".repeat(33)).await), "Vault is not initialized");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_init_and_invalid_share_numbers_are_refused() {
    let f = fixture().await;
    for (shares, threshold, text) in [
        (0, 1, "invalid seal configuration: shares must be at least one"),
        (3, 4, "invalid seal configuration: threshold cannot be larger than shares"),
        (3, 1, "invalid seal configuration: threshold must be greater than one for multiple shares"),
    ] {
        let request =
            InitRequest { secret_shares: shares, secret_threshold: threshold, ..InitRequest::default() };
        assert_eq!(f.node.init(request).await.err(), Some(ApiError::invalid(text)));
    }
    init(&f.node).await;
    let again = InitRequest { secret_shares: 1, secret_threshold: 1, ..InitRequest::default() };
    assert_eq!(f.node.init(again).await.err(), Some(ApiError::invalid("Vault is already initialized")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_that_cannot_succeed_does_not_parse_pgp_keys() {
    let f = fixture().await;
    let out = init(&f.node).await;
    let unreadable = || vec!["***".to_owned()];
    let again = InitRequest {
        secret_shares: 1,
        secret_threshold: 1,
        pgp_keys: unreadable(),
        ..InitRequest::default()
    };
    assert_eq!(f.node.init(again).await.err(), Some(ApiError::invalid("Vault is already initialized")));

    unseal_all(&f.node, &out).await;
    let root = |pgp_key: &str| {
        let begin =
            GenerateRootRequest::Begin { otp: SecretString::new(String::new()), pgp_key: pgp_key.to_owned() };
        f.node.generate_root(begin, true)
    };
    root("").await.unwrap();
    assert_eq!(root("***").await.err(), Some(ApiError::invalid("root generation already in progress")));
    let rekey = |pgp_keys| {
        let (backup, verify) = (false, false);
        let begin = RekeyRequest::Begin { shares: 1, threshold: 1, pgp_keys, backup, verify };
        f.node.rekey(RekeyTarget::Barrier, begin, true)
    };
    rekey(Vec::new()).await.unwrap();
    assert_eq!(rekey(unreadable()).await.err(), Some(ApiError::invalid("rekey already in progress")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_share_is_refused_when_it_is_entered() {
    let f = fixture().await;
    let out = init(&f.node).await;
    let good = out.keys_hex[0].expose().to_owned();

    let mut mistyped = hex::decode(&good).unwrap();
    mistyped[20] ^= 1;
    assert!(refusal(unseal(&f.node, &hex::encode(&mistyped)).await).contains("checksum"));
    assert!(refusal(unseal(&f.node, &good[..60]).await).contains("shorter than minimum"));
    assert!(refusal(unseal(&f.node, "zz").await).contains("hex or base64"));

    let bare = hex::decode(&good).unwrap()[11..44].to_vec();
    let mut zero = bare.clone();
    zero[0] = 0;
    let text = refusal(unseal(&f.node, &hex::encode(&zero)).await);
    assert!(text.contains("invalid key"), "{text}");

    let other = seal::init(&InitParams { shares: 5, threshold: 3, now_ms: 1 }).unwrap();
    assert!(refusal(unseal(&f.node, other.shares[0].to_hex().expose()).await).contains("another vault"));
    let vault_id = f.node.seal_configs().unwrap().pop().unwrap().vault_id;
    let changed = Share::new(vault_id, 1, SharePoint { x: 2, y: ShareBytes::random() });
    assert!(refusal(unseal(&f.node, changed.to_hex().expose()).await).contains("mistyped"));
    assert_eq!(f.node.seal_status().progress, 0, "a wrong share must not count");

    assert_eq!(unseal(&f.node, &good).await.unwrap().progress, 1);
    assert_eq!(unseal(&f.node, &good).await.unwrap().progress, 1, "a repeated share must not count");
    assert_eq!(unseal(&f.node, &hex::encode(&bare)).await.unwrap().progress, 1, "nor in its bare form");
    let reset =
        ResetRequest { nonce: String::new(), client_address: "here".to_owned(), nonce_required: false };
    let reset = UnsealRequest { key: None, reset: Some(reset), migrate: false, cluster: false };
    assert_eq!(f.node.unseal(reset).await.unwrap().progress, 0);
    unseal_all(&f.node, &out).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn share_of_an_older_root_key_is_refused() {
    let f = fixture().await;
    let out = init(&f.node).await;
    unseal_all(&f.node, &out).await;
    let keys = f.node.keys.current().unwrap();
    let old = f.node.seal_configs().unwrap().pop().unwrap();
    let params = InitParams { shares: 5, threshold: 3, now_ms: 2 };
    let root = crate::secret::RootKey::random();
    let (config, shares) =
        seal::create_shamir_config(old.vault_id, keys.root_generation() + 1, &root, &params).unwrap();
    replace_seal_config(&f.node, &config).await;
    f.node.seal().await.unwrap();
    assert!(refusal(unseal(&f.node, out.keys_hex[0].expose()).await).contains("enter a newer share"));
    assert_eq!(unseal(&f.node, shares[0].to_hex().expose()).await.unwrap().progress, 1);
}

/// Returns a log entry that replaces the root key of a vault with unseal keys, and the new shares.
fn next_root(node: &VaultNode, root: &crate::secret::RootKey) -> (SealConfig, Vec<Share>, Txn) {
    let keys = node.keys.current().unwrap();
    let old = node.seal_configs().unwrap().pop().unwrap();
    let params = InitParams { shares: 5, threshold: 3, now_ms: 2 };
    let (config, shares) =
        seal::create_shamir_config(old.vault_id, keys.root_generation() + 1, root, &params).unwrap();
    let (_, sealed) = records::keyring(&*VaultNode::replica(node).unwrap().state()).unwrap().unwrap();
    let mut keyring = keys.open_keyring(&sealed).unwrap();
    keyring.rotate(3);
    let keyring = keyring.seal(root, config.vault_id, config.root_generation);
    let put = |key, value: Vec<u8>| Write::Put { key, value: value.into() };
    let writes = vec![put(records::seal_config_key(), config.encode()), put(records::keyring_key(), keyring)];
    (config, shares, Txn { request_id: RequestId([0; 16]), writes, ..Txn::default() })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_the_new_root_key_seals_itself() {
    let f = fixture().await;
    let out = init(&f.node).await;
    unseal_all(&f.node, &out).await;
    let (_, shares, txn) = next_root(&f.node, &crate::secret::RootKey::random());
    VaultNode::replica(&f.node).unwrap().propose(txn).await.unwrap();
    assert!(f.node.seal_status().sealed);
    let warned =
        |node: &VaultNode| node.health().warnings.iter().any(|warning| warning.text.contains("generation 2"));
    assert!(warned(&f.node));
    let stale = refusal(unseal(&f.node, out.keys_hex[0].expose()).await);
    assert!(stale.contains("belongs to root key generation 1, but generation 2 is needed"), "{stale}");
    for share in &shares[..3] {
        unseal(&f.node, share.to_hex().expose()).await.unwrap();
    }
    assert!(!f.node.seal_status().sealed && !warned(&f.node));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_root_key_is_used_from_its_log_entry_on() {
    use keystead_raft::Application as _;
    let f = fixture().await;
    let out = init(&f.node).await;
    unseal_all(&f.node, &out).await;
    let root = crate::secret::RootKey::random();
    let (config, _, txn) = next_root(&f.node, &root);
    let body = [&[1][..], &config.root_commitment, root.expose()].concat();
    let peer = keystead_raft::Peer { raft_id: 1, node_id: "n2".into() };
    assert!(f.node.receive_root_key(peer.clone(), &body[..40]).is_err());
    f.node.receive_root_key(peer, &body).unwrap();
    let generation = |node: &VaultNode| node.keys.current().map(|keys| keys.root_generation());
    assert_eq!(generation(&f.node), Some(1));
    VaultNode::replica(&f.node).unwrap().propose(txn).await.unwrap();
    assert_eq!(generation(&f.node), Some(2));
    assert_eq!(f.node.key_status().unwrap().term, 2);
    // Later entries use the new term, and a snapshot of this state changes nothing.
    replace_seal_config(&f.node, &config).await;
    f.node.on_state_replaced();
    assert_eq!((generation(&f.node), f.node.fence_reason()), (Some(2), None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_seal_configuration_does_not_unseal() {
    let f = fixture().await;
    let out = init(&f.node).await;
    unseal_all(&f.node, &out).await;
    let mut config = f.node.seal_configs().unwrap().pop().unwrap();
    config.created_ms += 1;
    replace_seal_config(&f.node, &config).await;
    f.node.seal().await.unwrap();
    unseal(&f.node, out.keys_hex[0].expose()).await.unwrap();
    unseal(&f.node, out.keys_hex[1].expose()).await.unwrap();
    let text = refusal(unseal(&f.node, out.keys_hex[2].expose()).await);
    assert!(text.contains("modified without the root key"), "{text}");
    assert!(f.node.seal_status().sealed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_is_sealed_and_unseals_with_the_same_keys() {
    let f = fixture().await;
    let out = init(&f.node).await;
    unseal_all(&f.node, &out).await;
    drop(f.node);
    let node = restart(f.dir.path()).await;
    assert!(node.seal_status().sealed && node.seal_status().initialized);
    unseal_all(&node, &out).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyring_maintenance_waits_for_a_restore() {
    let f = fixture().await;
    let out = init(&f.node).await;
    unseal_all(&f.node, &out).await;
    let mut pieces = f.node.save_snapshot().await.unwrap().take().unwrap();
    let archive = f.dir.path().join("archive");
    let mut file = std::fs::File::create(&archive).unwrap();
    while let Some(piece) = pieces.recv().await {
        file.write_all(&piece.unwrap()).unwrap();
    }
    let request = RestoreRequest {
        archive,
        inspection: None,
        force: false,
        revoke_tokens: false,
        practice: false,
        root: None,
    };
    let mut put_off = 0;
    let rotating = async {
        loop {
            put_off += usize::from(!f.node.maintain_keyring(true).await.unwrap());
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        restored = f.node.restore_in_place(request) => restored.unwrap(),
        () = rotating => {}
    }
    assert!(put_off > 0, "a rotation was due during the restore");
    let term = f.node.key_status().unwrap().term;
    assert!(f.node.maintain_keyring(true).await.unwrap());
    assert_eq!(f.node.key_status().unwrap().term, term + 1);
}

/// Starts a node in a directory that the previous node may still be using.
async fn restart(dir: &Path) -> Running {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    loop {
        match DataDir::open(dir) {
            Ok(free) => {
                drop(free);
                return start(dir).await;
            }
            Err(error) => assert!(tokio::time::Instant::now() < deadline, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_init_is_undone_at_the_next_start() {
    let f = fixture().await;
    init(&f.node).await;
    drop(f.node);
    // This is the state after a crash before the key shares were returned.
    std::fs::write(f.dir.path().join("initialising"), b"").unwrap();
    let node = restart(f.dir.path()).await;
    assert!(!node.seal_status().initialized);
    init(&node).await;
}
