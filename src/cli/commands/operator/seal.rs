//! `operator seal`.

use crate::cli::{Context, Invocation, Outcome};

pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    session.call("PUT", "sys/seal", &[], None).context("Error sealing")?;
    invocation.ui.output("Success! Vault is sealed.");
    Ok(())
}
