//! Secrets on disks and in memory, floods, and published classes of vulnerabilities in similar
//! systems. `docs/threat-model.md` lists these classes with all their tests.

mod absent_seal;
mod control;
mod echo;
mod floods;
mod memory;
mod paths;
mod revoked;
mod secrecy;
