//! Auth methods, which issue tokens to clients that log in. There is one folder for each.
//!
//! They implement [`AuthMethod`](crate::framework::AuthMethod), and are listed in
//! [`crate::core::registry`]. [`userpass`] is the smallest one.

pub mod approle;
pub mod cert;
pub mod jwt;
pub mod kubernetes;
pub mod ldap;
pub mod userpass;
