//! Unsealing with key shares, HSMs and key services, and the replacement of keys. Read `unseal`
//! first.

mod auto_unseal;
mod break_glass;
mod clouds;
mod cluster_unseal;
pub mod hsm;
mod hsm_tokens;
mod key_services;
mod pgp;
mod rekey;
mod unseal;
