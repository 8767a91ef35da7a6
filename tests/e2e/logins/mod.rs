//! Logins: identity, and the auth methods that ask other servers.

mod identity;
mod jwt;
mod kubernetes;
mod ldap;
mod userpass;
