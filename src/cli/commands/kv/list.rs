//! `kv list`.

use super::{
    super::logical::{AFTER, LIMIT, list_page, print_list},
    mount::SecretLocation,
};
use crate::cli::{Invocation, Outcome, flags};

flags! {
    /// Flags of `kv list`.
    pub struct ListFlags {
        after: Option<String> => AFTER,
        limit: Option<i64> => LIMIT,
        mount: Option<String> => super::MOUNT,
    }
}

pub fn run(invocation: &mut Invocation<'_, '_>, flags: &ListFlags) -> Outcome {
    // With `-mount`, the argument is optional.
    if !(invocation.args.is_empty() && flags.mount.is_some()) {
        invocation.expect_args(1)?;
    }
    let session = invocation.session()?;
    let location = SecretLocation::resolve(invocation, &session, flags.mount.as_deref())?;
    let path = location.path("metadata");
    let response = list_page(&session, &path, flags.after.as_deref(), flags.limit)?;
    print_list(invocation, response, &path)
}
