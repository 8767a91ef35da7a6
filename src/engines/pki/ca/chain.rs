//! Connects the issuers of a mount to their keys, and to the issuers above them.

use std::sync::Arc;

use super::{Issuer, StoredIssuer, key::Key};
use crate::{engines::pki::revocation, framework::MountView, logical::ApiError, state::blocking_if};

/// Updates the key and the chain of each issuer, and the CRLs. It follows each change of issuers or keys.
pub fn rebuild(view: &mut MountView) -> Result<(), ApiError> {
    let (issuers, keys) = (Issuer::all(view)?, Key::all(view)?);
    let parents: Vec<_> =
        blocking_if(issuers.len() > 4, || issuers.iter().map(|issuer| parents(issuer, &issuers)).collect());
    for (index, issuer) in issuers.iter().enumerate() {
        let key = keys.iter().find(|key| key.public_key.bytes == issuer.certificate.public_key.bytes);
        let key_id = key.map(|key| key.id.clone()).unwrap_or_default();
        let members = members(index, &issuers, &parents);
        let chain: Vec<_> =
            members.into_iter().map(|member| issuers[member].certificate.der.clone()).collect();
        if chain != issuer.chain || key_id != issuer.key_id {
            let mut changed =
                StoredIssuer { chain, key_id, modified_ms: view.now_ms(), ..issuer.stored.clone() };
            changed.manual_chain.retain(|id| issuers.iter().any(|other| other.id == *id));
            changed.save(view)?;
        }
    }
    revocation::issuers_changed(view)
}

/// Returns the positions of the issuers that can have signed `issuer`, or those of its manual chain.
fn parents(issuer: &Issuer, all: &[Arc<Issuer>]) -> Vec<usize> {
    if !issuer.manual_chain.is_empty() {
        return issuer
            .manual_chain
            .iter()
            .filter_map(|id| all.iter().position(|other| other.id == *id))
            .collect();
    }
    let mut parents: Vec<_> =
        (0..all.len()).filter(|other| issuer.certificate.is_signed_by(&all[*other].certificate)).collect();
    // A root comes before its cross-signed certificates, and a renewed certificate before the old one.
    parents.sort_by_key(|parent| {
        let parent = &all[*parent].certificate;
        (parent.issuer != parent.subject.der, -parent.not_after_s)
    });
    parents
}

/// Returns the chain of an issuer, nearest first. Cross-signing can form cycles, so each occurs once.
fn members(start: usize, all: &[Arc<Issuer>], parents: &[Vec<usize>]) -> Vec<usize> {
    let (mut chain, mut pending) = (vec![start], std::collections::VecDeque::from([start]));
    while let Some(child) = pending.pop_front() {
        for &parent in &parents[child] {
            if !chain.contains(&parent) {
                chain.push(parent);
                // A manual chain is complete.
                pending.extend(all[child].manual_chain.is_empty().then_some(parent));
            }
        }
    }
    chain
}
