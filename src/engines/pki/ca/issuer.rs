//! An issuer: the certificate of a CA, with its settings and its chain.

use std::{ops::Deref, sync::Arc};

use bincode::{Decode, Encode};
use keystead_keys::SignatureAlgorithm;
use serde_json::{Map, Value, json};
use x509_cert::ext::pkix::KeyUsages;

use super::{Catalog, chain, key::Key};
use crate::{
    engines::pki::{
        config::Urls,
        refusal, revocation,
        x509::{Certificate, Extension, pem},
    },
    framework::{MountView, Signer},
    logical::{ApiError, json::into_object, record::record, time::rfc3339},
    state::Cacheable,
};

const FOLDER: &str = "issuer";

/// The record of an issuer.
#[derive(Clone, Default, Encode, Decode)]
pub struct StoredIssuer {
    /// A random UUID.
    pub id: String,
    /// The name, or an empty text.
    pub name: String,
    /// Id of the key. It is empty if the mount does not have the key.
    pub key_id: String,
    /// Its certificate, and then those of the CAs above it.
    pub chain: Vec<Vec<u8>>,
    /// The ids of the issuers in the chain, if an operator has chosen them.
    pub manual_chain: Vec<String>,
    /// What it may sign.
    pub usage: Usage,
    /// What happens to a certificate that would outlive the issuer.
    pub leaf_not_after: LeafNotAfter,
    /// The algorithm for CRLs and OCSP, if it is not the usual one of the key.
    pub revocation_signature_algorithm: Option<SignatureAlgorithm>,
    /// URLs that replace those of the mount.
    pub urls: Urls,
    /// Time of its revocation.
    pub revoked_ms: Option<u64>,
    /// Time of the last change of its settings or its chain.
    pub modified_ms: u64,
}
record!(StoredIssuer);

/// What an issuer may sign.
#[derive(Clone, Copy, Default, Encode, Decode)]
pub struct Usage {
    /// Certificates.
    pub issuing: bool,
    /// CRLs.
    pub crl_signing: bool,
    /// OCSP responses.
    pub ocsp_signing: bool,
}

impl Usage {
    /// Returns the value of the field `usage`.
    pub fn names(self) -> String {
        let all = [
            (self.crl_signing, "crl-signing,"),
            (self.issuing, "issuing-certificates,"),
            (self.ocsp_signing, "ocsp-signing,"),
            (true, "read-only"),
        ];
        all.into_iter().filter_map(|(is_allowed, name)| is_allowed.then_some(name)).collect()
    }
}

/// The field `leaf_not_after_behavior`.
#[derive(Clone, Copy, Default, PartialEq, Eq, Encode, Decode, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeafNotAfter {
    /// The request fails. For a CA and for ACME, it is like `Truncate`.
    #[default]
    Err,
    /// The certificate ends with the issuer.
    Truncate,
    /// The certificate outlives the issuer.
    Permit,
    /// Each request fails.
    AlwaysEnforceErr,
}

impl LeafNotAfter {
    /// Returns the behaviour for the certificate of a CA, and for ACME.
    pub fn lenient(self) -> Self {
        if self == Self::Err { Self::Truncate } else { self }
    }
}

impl StoredIssuer {
    /// Returns a new issuer. [`chain::rebuild`] finds its key and its chain.
    pub(super) fn new(id: String, certificate: &Certificate, now_ms: u64) -> Self {
        let crl_signing = certificate.usages.contains(KeyUsages::CRLSign);
        let usage = Usage { issuing: true, crl_signing, ocsp_signing: true };
        Self { id, chain: vec![certificate.der.clone()], usage, modified_ms: now_ms, ..Self::default() }
    }

    /// Writes the record.
    pub fn save(&self, view: &mut MountView) -> Result<(), ApiError> {
        Catalog::update(view, |catalog| catalog.issuers.0.insert(self.id.clone(), self.name.clone()))?;
        view.put(&[FOLDER, &self.id], self)
    }

    /// Returns what a client without a token can read.
    pub fn to_public_json(&self) -> Map<String, Value> {
        let chain: Vec<_> = self.chain.iter().map(|der| pem("CERTIFICATE", der) + "\n").collect();
        into_object(json!({
            "certificate": chain.first(),
            "ca_chain": chain,
            "issuer_id": self.id,
            "issuer_name": self.name,
        }))
    }

    /// Returns the response to a read.
    pub fn to_json(&self) -> Map<String, Value> {
        let mut data = self.urls.to_json();
        data.remove("enable_templating");
        // As in Vault: beside a list with URLs, an empty one is null.
        if !self.urls.is_empty() {
            data.values_mut().filter(|urls| **urls == json!([])).for_each(|urls| *urls = Value::Null);
        }
        data.extend(self.to_public_json());
        let algorithm = self.revocation_signature_algorithm.map_or("", SignatureAlgorithm::name);
        data.extend(into_object(json!({
            "enable_aia_url_templating": self.urls.enable_templating,
            "key_id": self.key_id,
            "leaf_not_after_behavior": self.leaf_not_after,
            "manual_chain": (!self.manual_chain.is_empty()).then_some(&self.manual_chain),
            "revocation_signature_algorithm": algorithm,
            "revoked": self.revoked_ms.is_some(),
            "usage": self.usage.names(),
        })));
        if let Some(revoked_ms) = self.revoked_ms {
            data.insert("revocation_time".to_owned(), (revoked_ms / 1_000).into());
            data.insert("revocation_time_rfc3339".to_owned(), rfc3339(revoked_ms).into());
        }
        data
    }
}

/// An issuer with its parsed certificates.
pub struct Issuer {
    /// The record.
    pub stored: StoredIssuer,
    /// Its own certificate.
    pub certificate: Certificate,
    /// The other certificates of its chain.
    pub above: Vec<Certificate>,
}

impl Deref for Issuer {
    type Target = StoredIssuer;

    fn deref(&self) -> &StoredIssuer {
        &self.stored
    }
}

impl Cacheable for Issuer {
    type Stored = StoredIssuer;

    fn parse(stored: StoredIssuer) -> Result<Self, ApiError> {
        let mut chain = stored.chain.iter().map(|der| Certificate::parse(der));
        let missing = || ApiError::internal("reading an issuer", &"it has no certificate");
        let certificate = chain.next().ok_or_else(missing)??;
        Ok(Self { certificate, above: chain.collect::<Result<_, _>>()?, stored })
    }

    fn memory_bytes(&self, stored_bytes: usize) -> usize {
        size_of::<Self>() + 5 * stored_bytes
    }
}

impl Issuer {
    /// Returns the issuer for `default`, an id or a name.
    pub fn find(reference: &str, view: &mut MountView) -> Result<Option<Arc<Self>>, ApiError> {
        let catalog = Catalog::cached(view)?;
        let id = catalog.issuers.resolve(reference, &catalog.default_issuer);
        id.map_or(Ok(None), |id| view.cached(&[FOLDER, id]))
    }

    /// Like [`find`](Self::find), but a missing issuer is an error.
    pub fn require(reference: &str, view: &mut MountView) -> Result<Arc<Self>, ApiError> {
        Self::find(reference, view)?.ok_or_else(|| refusal(Self::missing(reference)))
    }

    /// Returns the message for a reference without an issuer.
    pub fn missing(reference: &str) -> String {
        match reference {
            "default" => "no default issuer currently configured".to_owned(),
            _ => format!("unable to find PKI issuer for reference: {reference}"),
        }
    }

    /// Returns all issuers, sorted by id.
    pub fn all(view: &mut MountView) -> Result<Vec<Arc<Self>>, ApiError> {
        Catalog::cached(view)?
            .issuers
            .0
            .keys()
            .filter_map(|id| view.cached(&[FOLDER, id]).transpose())
            .collect()
    }

    /// Deletes an issuer, and removes it from the chains of the others. Its key stays.
    pub fn remove(id: &str, view: &mut MountView) -> Result<(), ApiError> {
        Self::remove_record(id, view)?;
        chain::rebuild(view)
    }

    pub(super) fn remove_record(id: &str, view: &mut MountView) -> Result<(), ApiError> {
        Catalog::update(view, |catalog| {
            catalog.issuers.0.remove(id);
            if catalog.default_issuer == id {
                catalog.default_issuer.clear();
            }
        })?;
        view.delete(&[FOLDER, id])?;
        super::report("an issuer was deleted", id, view);
        Ok(())
    }

    pub(super) fn set_default(id: &str, view: &mut MountView) -> Result<(), ApiError> {
        Catalog::update(view, |catalog| id.clone_into(&mut catalog.default_issuer))?;
        super::report("an issuer became the default", id, view);
        revocation::issuers_changed(view)
    }

    /// Returns the key. Fails if the mount does not have it, or this node lacks its HSM.
    pub fn signer(&self, view: &mut MountView) -> Result<Signer, ApiError> {
        let missing = || {
            invalid!(
                "unable to fetch corresponding key for issuer {}; unable to use this issuer for signing",
                self.id
            )
        };
        Key::find(&self.key_id, view)?.ok_or_else(missing)?.material.signer(view)
    }

    /// Returns the algorithm for CRLs and OCSP responses.
    pub fn revocation_algorithm(&self, signer: &Signer) -> SignatureAlgorithm {
        self.revocation_signature_algorithm.unwrap_or(SignatureAlgorithm::of(signer.stored().key_type))
    }

    /// Returns the extensions with its own URLs, or else with those of the mount.
    pub fn url_extensions(&self, view: &mut MountView) -> Result<Vec<Extension>, ApiError> {
        match self.urls.is_empty() {
            true => Urls::load(view)?.extensions(&self.id, view),
            false => self.urls.extensions(&self.id, view),
        }
    }
}
