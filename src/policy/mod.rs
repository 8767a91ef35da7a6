//! ACL policies: what the holder of a token may do.
//!
//! [`Policy::parse`] parses the text of a policy into [`Rule`]s. [`Acl`] merges the rules of a
//! token's policies and checks requests. [`PolicyCache`] keeps both until a policy changes: a
//! change applies to every request that starts after it is acknowledged, on every node.
//!
//! Password policies are unrelated. They describe generated passwords, see [`password_policies`].
//! Clients of the KES API have the simpler policies in [`kes`].

mod acl;
mod builtin;
mod cache;
pub mod kes;
mod param;
mod parse;
pub mod password_policies;
pub(crate) mod store;
mod template;

#[cfg(test)]
mod model_tests;
#[cfg(test)]
mod tests;

pub use acl::{Acl, AclDecision, AclRequest, Reason};
pub use cache::{EPOCH_PATH, PolicyCache};
pub use param::FORMER_NAMES;
pub use parse::{Capability, Policy, Rule};
pub(crate) use store::PolicyEpoch;
#[cfg(test)]
pub(crate) use store::PolicyText;
pub use store::exists;
pub use template::{Resolved, resolved};
