//! Logins: identity, and the auth methods that ask other servers.

mod failures;
mod identity;
mod identity_tokens;
mod jwt;
mod kubernetes;
mod ldap;
mod mfa;
mod userpass;
