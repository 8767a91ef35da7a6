//! The rules of the engine `pki`.

mod acme;
mod issuing;
