//! An issuer at work: its limits, its signature, and the record of each certificate.

use std::{iter::once, sync::Arc};

use keystead_keys::{KeyType, SLOW_STACK_BYTES, SignatureAlgorithm, StoredVersion};

use super::signature_algorithm;
use crate::{
    engines::pki::{
        ca::{Issuer, check_denials},
        certificates::StoredCertificate,
        refusal,
        roles::Role,
        x509::{AltNames, Certificate, Extension, Issued, PublicKey, Template},
    },
    framework::{EngineRequest, MountView, Signer},
    logical::ApiError,
    secret::wiping_stack,
    state::{CpuQueue, Preparation, preparing_client, run_on_cpu},
};

/// An issuer that may sign certificates, and has its key.
#[derive(Clone)]
pub struct Authority {
    pub issuer: Arc<Issuer>,
    /// The extensions with its URLs.
    pub urls: Vec<Extension>,
    signer: Signer,
    algorithm: SignatureAlgorithm,
    stores: bool,
}

impl Issuer {
    /// Checks names against the name constraints on the first path from the issuer to a root.
    pub fn check_constraints(&self, names: &AltNames) -> Result<(), String> {
        let (mut next, mut above) = (Some(&self.certificate), self.above.iter());
        while let Some(ca) = next {
            ca.check_constraints(names)?;
            next = above.find(|parent| parent.subject.der == ca.issuer && ca.subject.der != ca.issuer);
        }
        Ok(())
    }
}

impl Authority {
    /// Returns the issuer in the path of a request, or else that of the role.
    pub fn of(request: &EngineRequest<'_>, role: &Role, view: &mut MountView) -> Result<Self, ApiError> {
        if !role.no_store {
            view.require_leader()?;
        }
        // Here the client names the issuer in the body.
        if let Some(action) =
            request.path.strip_prefix("root/").or((request.path == "sign-verbatim").then_some(request.path))
        {
            check_denials(request, &format!("issuer/{}/{action}", role.issuer_ref), view)?;
        }
        let reference =
            if request.path.starts_with("issuer/") { request.param("issuer_ref") } else { &role.issuer_ref };
        let issuer =
            Issuer::find(reference, view)?.ok_or_else(|| ApiError::Invalid(Issuer::missing(reference)));
        issuer.and_then(|issuer| Self::new(issuer, role, view)).map_err(|error| match error {
            ApiError::Invalid(why) => {
                refusal(format!("could not fetch the CA certificate (was one set?): {why}"))
            }
            other => other,
        })
    }

    pub fn new(issuer: Arc<Issuer>, role: &Role, view: &mut MountView) -> Result<Self, ApiError> {
        if !issuer.usage.issuing || issuer.revoked_ms.is_some() {
            let (id, usage) = (&issuer.id, issuer.usage.names());
            let name =
                if issuer.name.is_empty() { String::new() } else { format!(" / name:{}", issuer.name) };
            return Err(refusal(format!(
                "error fetching CA certificate: error while attempting to use issuer {id}: requested usage \
                 issuing-certificates for issuer [id:{id}{name}] but only had usage {usage}"
            )));
        }
        let signer = issuer.signer(view)?;
        let algorithm = signature_algorithm(signer.stored().key_type, role)?;
        let urls = issuer.url_extensions(view).map_err(|error| match error {
            ApiError::Invalid(why) => {
                refusal(format!("error fetching CA certificate: unable to fetch AIA URL information: {why}"))
            }
            other => other,
        })?;
        Ok(Self { urls, issuer, signer, algorithm, stores: !role.no_store })
    }

    /// Returns the chain of the issuer in DER.
    pub fn chain(&self, with_roots: bool) -> Vec<&[u8]> {
        let is_root = |ca: &Certificate| {
            ca.issuer == ca.subject.der
                && (ca.authority_key_id.is_empty() || ca.authority_key_id == ca.subject_key_id)
        };
        let all = once(&self.issuer.certificate).chain(&self.issuer.above);
        all.filter(|ca| with_roots || !is_root(ca)).map(|ca| ca.der.as_slice()).collect()
    }

    /// Refuses names outside of the name constraints, with the error of Vault.
    pub fn check_constraints(&self, names: &AltNames) -> Result<(), ApiError> {
        self.issuer.check_constraints(names).map_err(|why| {
            refusal(format!(
                "x509: a root or intermediate certificate is not authorized to sign for this name: {why}"
            ))
        })
    }

    /// Signs a certificate for the key of a client, and stores it unless the role says otherwise.
    pub fn sign(
        &self,
        template: Template,
        key: &PublicKey,
        view: &mut MountView,
    ) -> Result<Issued, ApiError> {
        let (this, key) = (self.clone(), key.clone());
        let issued = self.signer.work(view, move |_| this.sign_now(template, &key))?;
        self.record(&issued, view)?;
        Ok(issued)
    }

    /// Like [`sign`](Self::sign), for a new key.
    pub fn issue(
        &self,
        template: Template,
        key_type: KeyType,
        view: &mut MountView,
    ) -> Result<(Issued, StoredVersion), ApiError> {
        let this = self.clone();
        let generate =
            move || wiping_stack::<SLOW_STACK_BYTES, _>(|| StoredVersion::generate(key_type, 0, 0));
        let sign = move |key: StoredVersion| {
            this.sign_now(template, &PublicKey::of(&key)?).map(|issued| (issued, key))
        };
        let (issued, key) = if key_type.is_rsa() {
            // It takes up to seconds, so it must not occupy the queue of the signer.
            let signer = self.signer.clone();
            let work = async move {
                let key = run_on_cpu(CpuQueue::KeyGeneration, &preparing_client(), generate).await??;
                signer.run(move |_| sign(key)).await
            };
            view.prepare(|_| Ok(Preparation::new(work).only_on_cpu(!self.signer.is_in_hsm())))?;
            view.prepared()?
        } else {
            self.signer.work(view, move |_| sign(generate()?))?
        };
        self.record(&issued, view)?;
        Ok((issued, key))
    }

    fn sign_now(self, mut template: Template, key: &PublicKey) -> Result<Issued, ApiError> {
        // They come first, so that a CSR cannot replace them and escape its revocation.
        template.extensions.splice(..0, self.urls);
        template.sign(key, Some(&self.issuer.certificate), self.algorithm, &self.signer)
    }

    fn record(&self, issued: &Issued, view: &mut MountView) -> Result<(), ApiError> {
        if self.stores {
            return store(issued, &self.issuer.id, view);
        }
        metrics::counter!("keystead_pki_certificates_issued_total", "stored" => "false").increment(1);
        Ok(())
    }
}

/// Stores and counts a new certificate.
pub fn store(issued: &Issued, issuer_id: &str, view: &mut MountView) -> Result<(), ApiError> {
    let Issued { der, serial, not_after_s } = issued.clone();
    StoredCertificate { der, issuer_id: issuer_id.to_owned(), not_after_s }.save(&serial, view)?;
    view.after_commit(move || {
        metrics::counter!("keystead_pki_certificates_issued_total", "stored" => "true").increment(1);
        tracing::debug!(serial, "a certificate was issued");
    });
    Ok(())
}
