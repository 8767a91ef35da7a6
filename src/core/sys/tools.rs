//! `sys/tools`: random bytes and hashes.

use crate::{
    core::pipeline::{Access, Route, reads, route},
    engines::tools::{hash, random},
    logical::Operation::Update,
};

/// The endpoints below `sys/tools`.
pub(in crate::core) fn routes() -> Vec<Route> {
    // These are reads although they take a body: any node runs them, and their responses can be
    // wrapped.
    let random = reads(|call, fields, _| random(call.path_below("sys/tools/random"), fields));
    let hash = reads(|call, fields, _| hash(call.path_below("sys/tools/hash"), fields));
    vec![
        route("sys/tools/random", &[Update], Access::Token, random),
        route("sys/tools/random/*", &[Update], Access::Token, random),
        route("sys/tools/hash", &[Update], Access::Token, hash),
        route("sys/tools/hash/*", &[Update], Access::Token, hash),
    ]
}
