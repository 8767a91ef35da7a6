//! `users/` and `groups/`: the policies of users and groups of the directory.

use std::collections::BTreeSet;

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    authenticate::User,
    config::{Config, Settings},
};
use crate::{
    framework::{
        Access, EngineRequest, EngineRoute, MountView, Omitted, OwnName, list_response, reads, route, writes,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        ResponseBody,
        fields::NoFields,
        json,
        record::record,
    },
    token::normalize_policies,
};

pub fn routes() -> Vec<EngineRoute> {
    let named = [
        route("groups/*", &[Read], Access::Token, reads(read_group)),
        route("groups/*", &[Update], Access::Token, writes(write_group)),
        route("groups/*", &[Delete], Access::Token, writes(delete)),
        route("users/*", &[Read], Access::Token, reads(read_user)),
        route("users/*", &[Update], Access::Token, writes(write_user)).omitted(Omitted::Reset),
        route("users/*", &[Delete], Access::Token, writes(delete)),
    ];
    let lists = ["groups", "users"].map(|path| route(path, &[List], Access::Token, reads(list)));
    lists.into_iter().chain(named.map(|route| route.aliases(stored_name))).collect()
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct PolicyField {
    /// Policies that tokens get.
    policies: Vec<String>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct GroupsField {
    /// Groups that the user has in addition to those of the directory.
    groups: Vec<String>,
}

/// The stored policies and additional groups of a user, or the policies of a group.
#[derive(Default, Encode, Decode)]
struct Mapping {
    policies: Vec<String>,
    groups: Vec<String>,
}
record!(Mapping);

/// The policies and all groups of a user.
pub struct Grants {
    pub policies: Vec<String>,
    pub groups: Vec<String>,
}

impl Grants {
    /// Looks up the mappings of a user and of its groups.
    pub fn of(user: &User, settings: &Settings, view: &mut MountView) -> Result<Self, ApiError> {
        let own = view.get::<Mapping>(&["users", &settings.stored_name(&user.username)])?;
        let Mapping { mut policies, mut groups } = own.unwrap_or_default();
        groups.extend(user.groups.iter().cloned());
        // A user can have thousands of groups. Usually few of them have a mapping.
        let names: BTreeSet<String> = groups.iter().map(|name| settings.stored_name(name)).collect();
        for group in view.list(&["groups"])?.into_iter().filter(|group| names.contains(&group.name)) {
            policies.extend(view.get::<Mapping>(&["groups", &group.name])?.unwrap_or_default().policies);
        }
        Ok(Self { policies, groups })
    }
}

/// Whether a user has a mapping.
pub fn has_user(name: &str, view: &mut MountView) -> Result<bool, ApiError> {
    Ok(view.get::<Mapping>(&["users", name])?.is_some())
}

/// Returns the name under which a mapping is stored.
///
/// It depends on `case_sensitive_names`, so it needs a view and cannot be a `canonical_name`.
fn stored_name(name: &str, view: &mut MountView) -> Result<Option<OwnName>, ApiError> {
    let settings = Config::load(view)?.settings;
    let own = if settings.case_sensitive_names { OwnName::Exact } else { OwnName::Folded };
    Ok(Some(own(settings.stored_name(name))))
}

/// Returns the path of the record, which is a folder and a name. A name can have slashes.
fn path<'a>(request: &EngineRequest<'a>) -> Vec<&'a str> {
    request.path.trim_end_matches('/').splitn(2, '/').collect()
}

fn list(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    list_response(view.list_page(&path(request), &request.original.page()?)?)
}

fn read_group(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let group = view.get::<Mapping>(&path(request))?.ok_or(ApiError::NotFound)?;
    Ok(ResponseBody::data(json::object([("policies", group.policies.into())])))
}

fn read_user(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let user = view.get::<Mapping>(&path(request))?.ok_or(ApiError::NotFound)?;
    let groups = user.groups.join(",");
    Ok(ResponseBody::data(json::object([("groups", groups.into()), ("policies", user.policies.into())])))
}

fn write_group(request: &EngineRequest<'_>, sent: PolicyField, view: &mut MountView) -> HandlerResult {
    write_user(request, (sent, GroupsField::default()), view)
}

fn write_user(
    request: &EngineRequest<'_>,
    (PolicyField { policies }, GroupsField { groups }): (PolicyField, GroupsField),
    view: &mut MountView,
) -> HandlerResult {
    let settings = Config::load(view)?.settings;
    let name = request.param("path");
    if settings.stored_name(name) != name {
        return Err(ApiError::Busy("case_sensitive_names has just changed; try again".to_owned()));
    }
    let groups = groups.iter().map(|name| settings.stored_name(name.trim()));
    let groups: BTreeSet<String> = groups.filter(|name| !name.is_empty()).collect();
    let policies = normalize_policies(&policies, false);
    view.put(&path(request), &Mapping { policies, groups: groups.into_iter().collect() })?;
    Ok(ResponseBody::NoContent)
}

fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    view.delete(&path(request))?;
    Ok(ResponseBody::NoContent)
}
