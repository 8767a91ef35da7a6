//! `kv enable-versioning`.

use serde_json::json;

use super::super::secrets::tune;
use crate::cli::{Invocation, Outcome};

pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let body = json!({"default_lease_ttl": "", "max_lease_ttl": "", "options": {"version": "2"}});
    tune::send(invocation, &body)
}
