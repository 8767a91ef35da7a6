//! `sys/policies/acl`, `sys/policy` and `sys/policies/password`.

use crate::{
    core::pipeline::{Access, Route, reads, route, writes},
    logical::{
        Operation::{Delete, List, Read, Update},
        fields::NoFields,
    },
    policy::{password_policies, store},
};

/// The endpoints for ACL policies and password policies.
pub(in crate::core) fn routes() -> Vec<Route> {
    let list = reads(|call, _: NoFields, txn| store::list(call.request, txn));
    let read = reads(|call, _: NoFields, txn| store::read(call.request, txn));
    let write = writes(|call, fields, txn| store::write(call.request, fields, txn));
    let delete = writes(|call, _: NoFields, txn| store::delete(call.request, txn));
    let acl = [
        route("sys/policies/acl", &[List], Access::Token, list),
        route("sys/policies/acl/*", &[Read], Access::Token, read),
        route("sys/policies/acl/*", &[Update], Access::Token, write),
        route("sys/policies/acl/*", &[Delete], Access::Token, delete),
        route("sys/policy", &[Read, List], Access::Token, list),
        route("sys/policy/*", &[Read], Access::Token, read),
        route("sys/policy/*", &[Update], Access::Token, write),
        route("sys/policy/*", &[Delete], Access::Token, delete),
    ];
    let list = reads(|call, _: NoFields, txn| password_policies::list(call.request, txn));
    let read = reads(|call, _: NoFields, txn| password_policies::read(call.request, txn));
    let write = writes(|call, fields, txn| password_policies::write(call.request, fields, txn));
    let delete = writes(|call, _: NoFields, txn| password_policies::delete(call.request, txn));
    let password = [
        route("sys/policies/password", &[List], Access::Token, list),
        route("sys/policies/password/*", &[Read], Access::Token, read),
        route("sys/policies/password/*", &[Update], Access::Token, write),
        route("sys/policies/password/*", &[Delete], Access::Token, delete),
    ];
    acl.into_iter().chain(password).map(Route::without_field_warnings).collect()
}
