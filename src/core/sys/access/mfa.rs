//! `sys/mfa/validate`: the second step of a login with MFA.

use schemars::JsonSchema;
use serde::Deserialize;

use crate::{
    core::pipeline::{Access, Call, Route, route, writes},
    framework::mfa::{self, Codes},
    logical::{HandlerResult, Operation::Update},
    secret::SecretString,
    state::Transaction,
};

/// The endpoint below `sys/mfa`.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![route("sys/mfa/validate", &[Update], Access::Login, writes(validate))]
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct ValidateFields {
    /// The mfa_request_id in the response to the login.
    mfa_request_id: SecretString,
    /// The ids or names of MFA methods, each with a list that has one code.
    mfa_payload: Codes,
}

fn validate(call: &Call<'_>, fields: ValidateFields, txn: &mut Transaction) -> HandlerResult {
    mfa::validate(call.request, fields.mfa_request_id.expose(), &fields.mfa_payload, call.unsealed, txn)
}
