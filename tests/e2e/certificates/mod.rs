//! Certificates: the engine `pki`, ACME, and the tools around them.

mod acme;
mod issuing;
mod revocation;
mod tools;
