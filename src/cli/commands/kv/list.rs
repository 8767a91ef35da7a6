//! `kv list`.

use super::{
    super::logical::{list_page, print_list},
    mount::SecretLocation,
};
use crate::cli::{Invocation, Outcome};

pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    // With `-mount`, the argument is optional.
    if !(invocation.args.is_empty() && invocation.flags.has("mount")) {
        invocation.expect_args(1)?;
    }
    let session = invocation.session()?;
    let location = SecretLocation::resolve(invocation, &session)?;
    let path = location.path("metadata");
    let response = list_page(invocation, &session, &path)?;
    Ok(print_list(invocation, response, &path))
}
