//! Endpoints that decide who may do what: tokens, policies, leases, quotas, audit devices.

pub mod access_keys;
pub mod allow_list;
pub mod auditing;
pub mod capabilities;
pub mod cors;
pub mod lease_revocation;
pub mod leases;
pub mod mfa;
pub mod policies;
pub mod quotas;
pub mod tokens;
pub mod wrapping;
