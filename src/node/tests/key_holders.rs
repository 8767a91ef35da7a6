//! Tests of the operations that key holders approve, on one node.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use pgp::{
    composed::{
        EncryptionCaps, KeyType, Message, SecretKeyParamsBuilder, SignedSecretKey, SubkeyParamsBuilder,
    },
    crypto::ecc_curve::ECCCurve,
    ser::Serialize as _,
    types::Password,
};
use serde_json::{Map, Value};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::watch,
};

use super::*;
use crate::{
    api::{self, ListenerRules, Socket},
    barrier::Keyring,
    config::KeyHolderRestrictions,
    core::{
        Core, Settings,
        node::{RekeyRequest, RekeyTarget},
        sys::seal::share_backup::ShareBackup,
        test_replica,
    },
    logical::Operation,
    state::Transaction,
};

async fn opened() -> (Fixture, InitResponse) {
    let f = fixture().await;
    let out = init(&f.node).await;
    unseal_all(&f.node, &out).await;
    (f, out)
}

/// Sends a reset of the entered shares to a listener and returns the status code.
async fn reset(core: &Arc<Core>, no_unseal_reset: bool, nonce: &str) -> String {
    let key_holders = KeyHolderRestrictions { no_unseal_reset, ..KeyHolderRestrictions::default() };
    let rules = ListenerRules { key_holders, ..ListenerRules::default() };
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = watch::channel(false);
    let serving = tokio::spawn(api::serve(
        Socket::Tcp(listener),
        None,
        core.clone(),
        Arc::new(rules),
        api::VaultApi,
        stopped,
    ));
    let body = format!(r#"{{"reset":true,"nonce":"{nonce}"}}"#);
    let head = format!(
        "PUT /v1/sys/unseal HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(format!("{head}{body}").as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    stop.send_replace(true);
    serving.await.unwrap().unwrap();
    answer.split(' ').nth(1).unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listener_can_require_the_nonce_to_reset_shares() {
    let f = fixture().await;
    let out = init(&f.node).await;
    let core = Core::new(f.node.0.clone(), Settings::default());
    let enter = async || unseal(&f.node, out.keys_hex[0].expose()).await.unwrap().nonce;
    let nonce = enter().await;
    assert_eq!(reset(&core, true, "").await, "403");
    assert_eq!(reset(&core, true, "another").await, "403");
    assert_eq!(f.node.seal_status().progress, 1, "a refused reset has no effect");
    assert_eq!(reset(&core, true, &nonce).await, "200");
    assert_eq!(f.node.seal_status().progress, 0);
    enter().await;
    assert_eq!(reset(&core, false, "").await, "200");
    assert_eq!(f.node.seal_status().progress, 0);
}

/// Changes the keyring as another leader would.
async fn change_keyring(node: &VaultNode, change: impl FnOnce(&mut Keyring)) {
    let replica = VaultNode::replica(node).unwrap();
    let keys = node.keys.current().unwrap();
    let config = node.seal_configs().unwrap().pop().unwrap();
    let (_, sealed) = records::keyring(&*replica.state()).unwrap().unwrap();
    let mut keyring = keys.open_keyring(&sealed).unwrap();
    change(&mut keyring);
    let value = keyring.seal(keys.root(), config.vault_id, config.root_generation).into();
    let txn = Txn { writes: vec![Write::Put { key: records::keyring_key(), value }], ..Txn::default() };
    assert!(matches!(replica.propose(txn).await, Ok(ProposeOutcome::Applied(_))));
}

/// Term of the barrier key when the leader's background work is complete.
async fn settled_term(node: &VaultNode, core: &std::sync::Arc<Core>) -> u32 {
    let deadline = Instant::now() + Duration::from_secs(20);
    while core.background_step().await.unwrap() == crate::core::Progress::More {
        assert!(Instant::now() < deadline, "the background work does not end");
    }
    node.key_status().unwrap().term
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_rotates_an_old_or_heavily_used_barrier_key() {
    let (f, out) = opened().await;
    let core = Core::new(f.node.0.clone(), Settings::default());
    assert_eq!(settled_term(&f.node, &core).await, 1);
    change_keyring(&f.node, |keyring| keyring.set_encryptions(1, 4_000_000_000)).await;
    assert_eq!(settled_term(&f.node, &core).await, 2, "the default limit is a number of encryptions");

    // The age of the key does not matter until an interval is configured.
    change_keyring(&f.node, |keyring| _ = keyring.rotate(1)).await;
    assert_eq!(settled_term(&f.node, &core).await, 3);
    let mut request = test_replica::request(Operation::Update, "sys/rotate/config", r#"{"interval":"24h"}"#);
    request.token = Some(SecretString::new(out.root_token.expose().to_owned()));
    core.handle(request).await.result.unwrap();
    assert_eq!(settled_term(&f.node, &core).await, 4, "by time");
    assert_eq!(settled_term(&f.node, &core).await, 4, "once");
}

/// A key holder with a PGP key.
struct Holder(SignedSecretKey);

impl Holder {
    fn new() -> Self {
        let subkey = SubkeyParamsBuilder::default()
            .key_type(KeyType::ECDH(ECCCurve::Curve25519Legacy))
            .can_encrypt(EncryptionCaps::All)
            .build();
        let key = SecretKeyParamsBuilder::default()
            .key_type(KeyType::Ed25519Legacy)
            .can_certify(true)
            .can_sign(true)
            .primary_user_id("anna".into())
            .subkey(subkey.unwrap())
            .build();
        Self(key.unwrap().generate(rand_core::OsRng).unwrap())
    }

    fn public(&self) -> String {
        STANDARD.encode(self.0.to_public_key().to_bytes().unwrap())
    }

    /// Decrypts the only share in the response to a rekey.
    fn share(&self, made: &Map<String, Value>) -> SecretString {
        let message = STANDARD.decode(made["keys_base64"][0].as_str().unwrap()).unwrap();
        let message = Message::from_bytes(message.as_slice()).unwrap();
        SecretString::new(message.decrypt(&Password::empty(), &self.0).unwrap().as_data_string().unwrap())
    }
}

async fn rekey(node: &VaultNode, request: RekeyRequest) -> Map<String, Value> {
    node.change_shares(RekeyTarget::Barrier, request, true).await.unwrap()
}

fn nonce(answer: &Map<String, Value>, name: &str) -> String {
    answer[name].as_str().unwrap().to_owned()
}

/// Creates one share for the holder and stores a backup of it.
async fn one_share(
    node: &VaultNode,
    holder: &Holder,
    verify: bool,
    present: &[&SecretString],
) -> Map<String, Value> {
    let pgp_keys = vec![holder.public()];
    let begin = RekeyRequest::Begin { shares: 1, threshold: 1, pgp_keys, backup: true, verify };
    let mut answer = rekey(node, begin).await;
    for share in present {
        let key = SecretString::new(share.expose().to_owned());
        answer = rekey(node, RekeyRequest::Update { key, nonce: nonce(&answer, "nonce") }).await;
    }
    assert_eq!(answer["complete"], true);
    answer
}

/// Nonce of the rekey whose backup is shown `later` terms from now.
fn kept(node: &VaultNode, later: u64) -> String {
    let replica = VaultNode::replica(node).unwrap();
    let term = replica.leadership().borrow().term + later;
    let mut txn = Transaction::new(node.unsealed().unwrap().barrier.clone(), replica.state(), 0);
    ShareBackup::load(RekeyTarget::Barrier, term, &mut txn).unwrap().unwrap().nonce
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn share_backup_survives_a_cancelled_rekey() {
    let (f, out) = opened().await;
    let (node, holder) = (&f.node, Holder::new());
    let present: Vec<_> = out.keys_hex[..3].iter().collect();
    let first = one_share(node, &holder, false, &present).await;
    let (share, good) = (holder.share(&first), nonce(&first, "nonce"));
    assert_eq!(kept(node, 0), good);

    // Like in Vault, the new backup is shown before the rekey is complete, because the holders need
    // it for the verification.
    let cancelled = nonce(&one_share(node, &holder, true, &[&share]).await, "nonce");
    assert_eq!((kept(node, 0), kept(node, 1)), (cancelled.clone(), good.clone()), "the next leader has none");
    rekey(node, RekeyRequest::Cancel { nonce: cancelled }).await;
    assert_eq!(kept(node, 0), good);

    let sealed = nonce(&one_share(node, &holder, true, &[&share]).await, "nonce");
    assert_eq!(kept(node, 0), sealed);
    node.seal().await.unwrap();
    unseal(node, share.expose()).await.unwrap();
    assert_eq!(kept(node, 0), good);

    let deadline = Instant::now() + Duration::from_secs(20);
    while !VaultNode::replica(node).unwrap().leadership().borrow().is_self {
        assert!(Instant::now() < deadline, "the unsealed node must become the leader");
        tokio::task::yield_now().await;
    }
    let made = one_share(node, &holder, true, &[&share]).await;
    let verify = RekeyRequest::Verify { key: holder.share(&made), nonce: nonce(&made, "verification_nonce") };
    assert_eq!(rekey(node, verify).await["complete"], true);
    let verified = nonce(&made, "nonce");
    assert_eq!((kept(node, 0), kept(node, 1)), (verified.clone(), verified));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_unseal_shows_the_members_after_the_unseal() {
    let f = fixture().await;
    let out = init(&f.node).await;
    let offer = f.node.offer_members().await;
    let ask = async |nonce: &str| f.node.unseal_members(nonce.to_owned(), Some(Vec::new())).await;
    assert_eq!(ask(&offer.nonce).await, Err(ApiError::Sealed));
    unseal_all(&f.node, &out).await;
    assert!(matches!(ask("another").await, Err(ApiError::Invalid(_))));
    for _ in 0..2 {
        assert_eq!(ask(&offer.nonce).await, Ok(Vec::new()), "reading the list does not use up the nonce");
    }
    f.node.seal().await.unwrap();
    unseal_all(&f.node, &out).await;
    assert!(matches!(ask(&offer.nonce).await, Err(ApiError::Invalid(_))), "the seal ends the operation");
}
