//! `sys/policies/acl`, `sys/policy` and `sys/policies/password`.

use crate::{
    core::pipeline::route::{Access, Action, Call, FieldType, FieldTypes, Route, route},
    logical::{
        error::ApiError,
        request::Operation::{Delete, List, Read, Update},
        response::ResponseBody,
    },
    policy::{self, password_policies},
    state::transaction::Transaction,
};

const POLICY: FieldTypes = &[(FieldType::String, &["policy"])];
/// `rules` is the older name of `policy`.
const POLICY_OR_RULES: FieldTypes = &[(FieldType::String, &["policy", "rules"])];

/// The endpoints for ACL policies and password policies.
pub(in crate::core) const ROUTES: &[Route] = &[
    route("sys/policies/acl", &[List], Access::Token, Action::Read(acl_policies)),
    route("sys/policies/acl/", &[List], Access::Token, Action::Read(acl_policies)),
    route("sys/policies/acl/*", &[Read], Access::Token, Action::Read(acl_policies)),
    route("sys/policies/acl/*", &[Update, Delete], Access::Token, Action::Write(acl_policies)).fields(POLICY),
    route("sys/policy", &[Read, List], Access::Token, Action::Read(acl_policies)),
    route("sys/policy/", &[List], Access::Token, Action::Read(acl_policies)),
    route("sys/policy/*", &[Read], Access::Token, Action::Read(acl_policies)),
    route("sys/policy/*", &[Update, Delete], Access::Token, Action::Write(acl_policies))
        .fields(POLICY_OR_RULES),
    route("sys/policies/password", &[List], Access::Token, Action::Read(password_policy)),
    route("sys/policies/password/", &[List], Access::Token, Action::Read(password_policy)),
    route("sys/policies/password/*", &[Read], Access::Token, Action::Read(password_policy)),
    route("sys/policies/password/*", &[Update, Delete], Access::Token, Action::Write(password_policy))
        .fields(POLICY),
];

fn acl_policies(call: &Call<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    policy::handle_policies(call.request, txn)
}

fn password_policy(call: &Call<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    password_policies::handle_password_policies(call.request, txn)
}
