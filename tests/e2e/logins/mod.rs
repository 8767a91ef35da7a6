//! Logins: identity, and the auth methods that ask other servers.

mod empty_values;
mod failures;
mod identity;
mod identity_tokens;
mod jwt;
mod kubernetes;
mod ldap;
mod mfa;
mod terraform;
mod userpass;
