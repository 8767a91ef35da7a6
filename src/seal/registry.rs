//! Creates the auto seals of the server configuration. A new type of seal is added here.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::key_service::{aws_kms_seal, azure_key_vault_seal, google_kms_seal, transit_seal};
use super::static_key::StaticSeal;
use super::{AutoSeal, FileSeal, Pkcs11Seal};
use crate::config::{SealStanza, SealStanzaKind};

/// Creates the auto seals of the server configuration, in the order of their stanzas.
/// Disabled seals are included.
///
/// `data_dir` is where a seal may store state.
/// `program` is the executable of helper processes ([`current_program`](super::current_program)).
/// This function does not connect to any seal.
///
/// # Panics
/// Outside of a tokio runtime, which renews the tokens of transit seals.
#[must_use]
pub fn create_auto_seals(
    stanzas: &[SealStanza],
    data_dir: Option<&Path>,
    program: &Path,
) -> Vec<Arc<dyn AutoSeal>> {
    let made = |stanza: &SealStanza| -> Option<Arc<dyn AutoSeal>> {
        match &stanza.kind {
            SealStanzaKind::Pkcs11(config) => {
                let program = PathBuf::from(program);
                Some(Arc::new(Pkcs11Seal::new(&stanza.name, (**config).clone(), data_dir, program)))
            }
            SealStanzaKind::File(config) => Some(Arc::new(FileSeal::new(&stanza.name, &config.path))),
            SealStanzaKind::AwsKms(config) => Some(aws_kms_seal(&stanza.name, (**config).clone())),
            SealStanzaKind::Transit(config) => Some(transit_seal(&stanza.name, (**config).clone())),
            SealStanzaKind::AzureKeyVault(config) => {
                Some(azure_key_vault_seal(&stanza.name, (**config).clone()))
            }
            SealStanzaKind::GoogleKms(config) => Some(google_kms_seal(&stanza.name, (**config).clone())),
            SealStanzaKind::Static(config) => {
                Some(Arc::new(StaticSeal { name: stanza.name.clone(), config: (**config).clone() }))
            }
            SealStanzaKind::Shamir => None,
        }
    };
    stanzas.iter().filter_map(made).collect()
}
