//! The backend of the KES router for `kes server`: access rules from a file, keys from a vault.

use std::{
    collections::BTreeSet,
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
    time::{Duration, Instant},
};

use http::StatusCode;
use keystead_keys::{KesCipher, KesKey, STACK_BYTES};
use keystead_limits::LogRateLimiter;
use keystead_raft::wall_ms;
use parking_lot::Mutex;

use super::{
    cache::{Cache, Expiry},
    config::AccessRules,
    store::{StoreError, VaultStore},
};
use crate::{
    api::kes::{
        Backend, Call, Created, DataKey, IdentityInfo, KesError, KesResult, KeyInfo, Listing, PolicyInfo,
    },
    logical::time::{ZERO_TIME, rfc3339},
    policy::kes::{DESCRIBE_SELF, is_valid_name},
    secret::{Locked, SecretBytes, fill_random, wiping_stack},
};

/// Time limit for reading a key. It is below that of a request, so that the offline cache can answer.
const READ_TIMEOUT: Duration = Duration::from_secs(8);

/// The keys of `kes server`: the store, and the cache in front of it.
pub struct Keys {
    store: VaultStore,
    cache: Mutex<Cache<Arc<Locked<KesKey>>>>,
    /// Reading, creating and deleting a key hold the lock of its name. So concurrent requests share
    /// one read, and a read cannot put a deleted key back into the cache.
    locks: [tokio::sync::Mutex<()>; 32],
    hasher: RandomState,
}

/// The backend of `kes server`.
pub struct StandaloneBackend {
    /// The keys.
    pub keys: Arc<Keys>,
    /// The admin, the policies and the identities.
    pub rules: AccessRules,
    /// The routes that need no identity (`skip_auth`).
    pub public_routes: BTreeSet<String>,
    /// Whether each request is logged.
    pub audit: bool,
    /// The origin of all policies and identities: the start of the server.
    pub started: Created,
}

impl Keys {
    /// Creates an empty cache for a store.
    pub fn new(store: VaultStore, expiry: Expiry) -> Self {
        let cache = Mutex::new(Cache::new(expiry, Instant::now()));
        Self { store, cache, locks: Default::default(), hasher: RandomState::new() }
    }

    /// Checks the vault and drops expired keys, again and again. Never returns.
    pub async fn watch(self: Arc<Self>, interval: Duration) {
        loop {
            tokio::time::sleep(interval).await;
            self.check_store().await;
        }
    }

    /// Creates a key, from `material` or at random. Returns `false` if the name is taken.
    pub async fn create(
        &self,
        name: &str,
        cipher: KesCipher,
        material: Option<&[u8]>,
        creator: &str,
    ) -> Result<bool, StoreError> {
        let key = wiping_stack::<STACK_BYTES, _>(|| {
            KesKey::new(cipher, material, wall_ms(), creator).map(Box::new)
        });
        let key = key.map_err(|error| StoreError::Other(error.to_string()))?;
        let _lock = self.lock(name).await;
        let created = self.store.create(name, &key).await?;
        if created {
            // The cache may have a key of this name that another process has deleted.
            self.cache.lock().remove(name);
            tracing::info!(name, creator, "created a key");
        }
        Ok(created)
    }

    async fn get(&self, name: &str) -> KesResult<Arc<Locked<KesKey>>> {
        let cached = || self.cache.lock().get(name, Instant::now());
        if let Some(key) = cached() {
            return Ok(key);
        }
        let read = async {
            let _lock = self.lock(name).await;
            if let Some(key) = cached() {
                return Ok(Some(key));
            }
            let key = self.store.read(name).await?.map(|key| Arc::new(Locked::new(key)));
            match &key {
                Some(key) => self.cache.lock().insert(name, Arc::clone(key), Instant::now()),
                None => self.cache.lock().remove(name),
            }
            Ok(key)
        };
        let timeout = |_| Err(StoreError::Outage("the vault did not answer in time".to_owned()));
        match tokio::time::timeout(READ_TIMEOUT, read).await.unwrap_or_else(timeout) {
            Ok(key) => key.ok_or(KesError::KEY_NOT_FOUND),
            Err(error @ StoreError::Outage(_)) => {
                self.record_contact(false);
                cached().ok_or_else(|| failed("read key", &error))
            }
            Err(error) => Err(failed("read key", &error)),
        }
    }

    async fn lock(&self, name: &str) -> tokio::sync::MutexGuard<'_, ()> {
        self.locks[self.hasher.hash_one(name) as usize % self.locks.len()].lock().await
    }

    async fn check_store(&self) -> bool {
        let healthy = self.store.is_healthy().await;
        self.record_contact(healthy);
        healthy
    }

    fn record_contact(&self, answered: bool) {
        let changed = self.cache.lock().record_contact(answered, Instant::now());
        match (changed, answered) {
            (true, true) => tracing::info!("the vault serves requests again"),
            (true, false) => tracing::warn!("the vault does not serve requests; only cached keys work"),
            (false, _) => {}
        }
    }
}

/// Logs the reason of a failure, which clients do not get, and returns the error of KES.
fn failed(action: &'static str, error: &dyn std::fmt::Display) -> KesError {
    static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
    if let Some(times) = LOG_LIMIT.check() {
        tracing::error!(action, %error, times, "the key store failed");
    }
    KesError::new(StatusCode::BAD_GATEWAY, format!("failed to {action}"))
}

impl StandaloneBackend {
    fn check_access(&self, call: &Call) -> KesResult<()> {
        if self.public_routes.contains(call.endpoint.path) {
            return Ok(());
        }
        let identity = call.identity()?;
        let policy = self.rules.identities.get(identity).and_then(|name| self.rules.policies.get(name));
        let allowed = self.admin() == Some(identity)
            || policy.is_some_and(|policy| call.path == DESCRIBE_SELF || policy.allows(&call.path));
        allowed.then_some(()).ok_or(KesError::NOT_ALLOWED)
    }

    async fn create(&self, call: &Call, cipher: KesCipher, material: Option<&[u8]>) -> KesResult<()> {
        let created = Box::pin(self.keys.create(&call.name, cipher, material, call.identity()?)).await;
        created.map_err(|error| failed("create key", &error))?.then_some(()).ok_or(KesError::KEY_EXISTS)
    }

    /// Runs `work` with a key, and wipes the stack afterwards.
    async fn with_key<T>(&self, call: &Call, work: impl FnOnce(&KesKey) -> KesResult<T>) -> KesResult<T> {
        let key = Box::pin(self.keys.get(&call.name)).await?;
        wiping_stack::<STACK_BYTES, _>(|| work(key.expose()))
    }
}

impl Backend for StandaloneBackend {
    fn admin(&self) -> Option<&str> {
        self.rules.admin.as_deref()
    }

    fn admit(&self, call: &Call) -> KesResult<()> {
        let outcome = self.check_access(call);
        if self.audit {
            let identity = call.identity().unwrap_or_default();
            tracing::info!(identity, path = call.path, allowed = outcome.is_ok(), "audit");
        }
        outcome
    }

    async fn authorize(&self, _: Call) -> KesResult<()> {
        Ok(())
    }

    async fn status(&self, _: Call) -> KesResult<()> {
        let unreachable = || KesError::new(StatusCode::GATEWAY_TIMEOUT, "key store is not reachable");
        self.keys.check_store().await.then_some(()).ok_or_else(unreachable)
    }

    async fn create_key(&self, call: Call) -> KesResult<()> {
        self.create(&call, KesCipher::Aes256, None).await
    }

    async fn import_key(&self, call: Call, key: SecretBytes, cipher: KesCipher) -> KesResult<()> {
        self.create(&call, cipher, Some(&key)).await
    }

    async fn describe_key(&self, call: Call) -> KesResult<KeyInfo> {
        let describe = |key: &KesKey| {
            let at = key.created_ms.map_or_else(|| ZERO_TIME.to_owned(), rfc3339);
            Ok(KeyInfo {
                algorithm: key.cipher.name().to_owned(),
                created: Created { at, by: key.created_by.clone() },
            })
        };
        self.with_key(&call, describe).await
    }

    async fn delete_key(&self, call: Call) -> KesResult<()> {
        let _lock = self.keys.lock(&call.name).await;
        // First, because a deletion that reports an error may have taken place.
        self.keys.cache.lock().remove(&call.name);
        if !self.keys.store.delete(&call.name).await.map_err(|error| failed("delete key", &error))? {
            return Err(KesError::KEY_NOT_FOUND);
        }
        tracing::info!(name = call.name, identity = call.identity().unwrap_or_default(), "deleted a key");
        Ok(())
    }

    async fn generate(&self, call: Call, context: &[u8]) -> KesResult<DataKey> {
        let mut plaintext = SecretBytes::from(vec![0; 32]);
        fill_random(plaintext.as_mut());
        let ciphertext = self.encrypt(call, &plaintext, context).await?;
        Ok(DataKey { plaintext, ciphertext })
    }

    async fn encrypt(&self, call: Call, plaintext: &[u8], context: &[u8]) -> KesResult<Vec<u8>> {
        self.with_key(&call, |key| key.encrypt(plaintext, context).map_err(|error| failed("encrypt", &error)))
            .await
    }

    async fn decrypt(&self, call: Call, ciphertext: &[u8], context: &[u8]) -> KesResult<SecretBytes> {
        let decrypt = |key: &KesKey| key.decrypt(ciphertext, context).ok_or(KesError::NOT_AUTHENTIC);
        Ok(std::mem::take(&mut *self.with_key(&call, decrypt).await?).into())
    }

    async fn hmac(&self, call: Call, message: &[u8]) -> KesResult<SecretBytes> {
        let mut hmac = self.with_key(&call, |key| key.hmac(message).ok_or(KesError::NO_HMAC)).await?;
        Ok(std::mem::take(&mut *hmac).into())
    }

    async fn list(&self, _: Call, what: Listing) -> KesResult<Vec<String>> {
        Ok(match what {
            Listing::Policies => self.rules.policies.keys().cloned().collect(),
            Listing::Identities => self.rules.identities.keys().cloned().collect(),
            Listing::Keys => {
                let names = self.keys.store.list().await.map_err(|error| failed("list keys", &error))?;
                names.into_iter().filter(|name| is_valid_name(name)).collect()
            }
        })
    }

    async fn policy(&self, call: Call) -> KesResult<PolicyInfo> {
        let policy = self.rules.policies.get(&call.name).ok_or(KesError::POLICY_NOT_FOUND)?;
        Ok(PolicyInfo { policy: policy.clone(), created: self.started.clone() })
    }

    async fn identity(&self, call: Call) -> KesResult<IdentityInfo> {
        let name = self.rules.identities.get(&call.name).ok_or(KesError::IDENTITY_NOT_FOUND)?;
        let policy = self.rules.policies.get(name).cloned().unwrap_or_default();
        Ok(IdentityInfo { policy_name: name.clone(), policy, created: self.started.clone() })
    }
}
