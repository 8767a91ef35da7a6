//! Implements the trait with which the Raft code calls the vault.

use bytes::Bytes;
use keystead_raft::{Application, BoxFuture, Consensus as _, Peer, TagCheck};
use keystead_storage::RecordKey;
use zeroize::Zeroizing;

use super::{VaultNode, key_holders::break_glass};
use crate::{barrier::LogTag, state::records};

/// Replaces file paths in `text`.
/// Clients without a token may read the result; the log contains the paths.
fn without_paths(text: &str) -> String {
    let hidden = |word: &str| {
        let bare = word.trim_start_matches(['"', '\'', '(', '`']);
        let end = bare.trim_end_matches(['"', '\'', ')', '`', ':', ';', ',', '.']).len();
        match bare.starts_with('/') {
            true => format!("(a file){}", bare[end..].trim_start_matches(['"', '\'', ')', '`'])),
            false => word.to_owned(),
        }
    };
    text.split(' ').map(hidden).collect::<Vec<_>>().join(" ")
}

impl Application for VaultNode {
    fn is_unsealed(&self) -> bool {
        self.keys.signing().is_some()
    }

    fn is_certificate_bad(&self) -> bool {
        self.readiness.is_certificate_bad()
    }

    fn are_seals_down(&self) -> bool {
        self.readiness.are_seals_down()
    }

    fn is_configuration_bad(&self) -> bool {
        self.readiness.is_configuration_bad()
    }

    fn check_restart_readiness(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.test_seals_and_configuration())
    }

    fn log_key_term(&self) -> Option<u32> {
        self.keys.signing().map(|keys| keys.barrier().key_term())
    }

    fn sign_entry(&self, key_term: u32, signed: &[u8]) -> Option<[u8; 32]> {
        let tag = self.keys.signing()?.barrier().log_tag(signed);
        (tag.key_term == key_term).then_some(tag.mac)
    }

    fn verify_entry(&self, key_term: u32, signed: &[u8], tag: &[u8; 32]) -> TagCheck {
        let Some(keys) = self.keys.signing() else { return TagCheck::Sealed };
        match keys.barrier().verify_log_tag(signed, &LogTag { key_term, mac: *tag }) {
            Ok(()) => TagCheck::Valid,
            Err(_) => TagCheck::Invalid,
        }
    }

    fn peer_mac(&self, parts: &[&[u8]]) -> Option<[u8; 32]> {
        self.keys.signing().map(|keys| keys.peer_mac(parts))
    }

    fn directory_mac(&self, bytes: &[u8]) -> Option<[u8; 32]> {
        self.keys.signing().map(|keys| keys.directory_mac(bytes))
    }

    fn on_applied(&self, changed: &[RecordKey]) {
        if changed.contains(&records::keyring_key()) {
            self.reload_keys();
        }
        // After a restart with an old seal configuration, the node would request key shares that no
        // longer unseal the vault.
        if changed.contains(&records::seal_config_key())
            && let Some(replica) = self.replica()
        {
            replica.flush_when_applied();
            if let Ok(Some(config)) = records::seal_config(&*replica.state()) {
                break_glass::update_metric(&config);
            }
        }
        if let Some(core) = self.core() {
            core.invalidate(changed);
        }
    }

    fn on_state_replaced(&self) {
        self.reload_keys();
        if let Some(core) = self.core() {
            core.clear_caches();
        }
    }

    fn serve(&self, peer: Peer, request: Bytes) -> BoxFuture<'_, Bytes> {
        Box::pin(async move {
            match self.core() {
                Some(core) => core.handle_forwarded(request, &peer.node_id).await,
                None => Bytes::new(),
            }
        })
    }

    fn receive_root_key(&self, peer: Peer, body: &[u8]) -> Result<(), String> {
        self.take_root(&peer, body)
    }

    fn unseal(&self, peer: Peer, body: Zeroizing<Vec<u8>>) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move { self.unseal_by_member(&peer, &body).await })
    }

    fn certify(&self, peer: Peer, request: Bytes) -> BoxFuture<'_, Result<Bytes, String>> {
        Box::pin(self.certify_for(peer, request))
    }

    /// A fenced node seals itself, because its data cannot be trusted.
    fn fence(&self, reason: &str) {
        let first = self.fenced.send_if_modified(|fenced| {
            let first = fenced.is_none();
            if first {
                *fenced = Some(without_paths(reason));
            }
            first
        });
        if first {
            tracing::error!(reason, "this node has stopped serving and sealed itself");
            metrics::gauge!("keystead_node_fenced").set(1.0);
            self.drop_keys();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::without_paths;

    #[test]
    fn fence_reason_for_clients_has_no_paths() {
        let reason = "syncing /var/lib/keystead/log/1: Input/output error; see \"/etc/x.hcl\", then go on";
        let expected = "syncing (a file): Input/output error; see (a file), then go on";
        assert_eq!(without_paths(reason), expected);
    }
}
