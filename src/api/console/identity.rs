//! The pages about entities and groups, with their members and aliases. Generated forms edit the rest.

use std::sync::Arc;

use askama::Template;
use serde_json::{Value, json};

use super::{
    form::finish,
    format::{JsonFields as _, Link, encode_parameter},
    page::{PageResult, redirect},
    page_request::{Listing, PageRequest, SecretJson, unless_denied},
    policies,
    settings::records,
};
use crate::logical::ApiError;

/// Maximum number of linked entities or groups in one list. Each name takes a request.
const MAX_LINKS: usize = 25;

/// Entities or groups.
#[derive(Clone, Copy)]
struct Kind {
    /// The segment of the API's paths.
    singular: &'static str,
    title: &'static str,
    page: &'static str,
}

const ENTITIES: Kind = Kind { singular: "entity", title: "Entities", page: "/ui/access/entities" };
const GROUPS: Kind = Kind { singular: "group", title: "Groups", page: "/ui/access/groups" };

/// The fields of an entity or a group that have ids, with their titles and the kind of those ids.
const RELATIONS: [(&str, &str, Kind); 5] = [
    ("direct_group_ids", "Groups", GROUPS),
    ("inherited_group_ids", "Inherited groups", GROUPS),
    ("member_entity_ids", "Member entities", ENTITIES),
    ("member_group_ids", "Member groups", GROUPS),
    ("parent_group_ids", "Parent groups", GROUPS),
];

#[derive(Template)]
#[template(path = "identities.html")]
struct ListPage<'a> {
    request: &'a PageRequest,
    kind: Kind,
    listing: Listing,
    links: Vec<Link>,
    methods: Vec<(&'a str, &'a str)>,
}

#[derive(Template)]
#[template(path = "identity.html")]
struct DetailsPage<'a> {
    request: &'a PageRequest,
    kind: Kind,
    record: &'a Value,
    relations: Vec<Relation>,
    may_write: bool,
    /// The accessors and paths of the auth methods that have aliases.
    methods: Vec<(&'a str, &'a str)>,
}

struct Relation {
    title: &'static str,
    links: Vec<Link>,
    /// The number of ids that have no link.
    others: usize,
}

impl DetailsPage<'_> {
    /// Returns the address of the form for the record, or with `suffix` for an alias.
    fn form_url(&self, suffix: &str, record: &Value) -> String {
        records::url(&format!("identity/{}{suffix}/id/{}", self.kind.singular, record.text("id")))
    }

    /// Returns the aliases of an entity, or the alias of an external group.
    fn aliases(&self) -> Vec<&Value> {
        let of_group = Some(&self.record["alias"]).filter(|alias| !alias.text("name").is_empty());
        self.record.items("aliases").iter().chain(of_group).collect()
    }
}

/// Returns the page for an API path such as `identity/group/name/admins`, if it is one of this file.
pub(super) fn url_of(path: &str) -> Option<String> {
    let mut segments = path.strip_prefix("identity/")?.splitn(3, '/');
    let (singular, by) = (segments.next()?, segments.next()?);
    let kind = [ENTITIES, GROUPS].into_iter().find(|kind| kind.singular == singular)?;
    let query = segments.next().map(|name| format!("?{by}={}", encode_parameter(name)));
    Some(format!("{}{}", kind.page, query.unwrap_or_default()))
}

/// Lists the entities, or shows the one in the parameter `name` or `id`.
pub(super) async fn entities(request: Arc<PageRequest>) -> PageResult {
    show(&request, ENTITIES).await
}

/// Lists the groups, or shows the one in the parameter `name` or `id`.
pub(super) async fn groups(request: Arc<PageRequest>) -> PageResult {
    show(&request, GROUPS).await
}

async fn show(request: &PageRequest, kind: Kind) -> PageResult {
    let folder = format!("identity/{}", kind.singular);
    let mounts = unless_denied(request.read("sys/auth").await)?.unwrap_or_default();
    let methods = mounts.as_object().into_iter().flatten().filter(|(_, mount)| mount.text("type") != "token");
    let methods = methods.map(|(path, mount)| (mount.text("accessor"), path.as_str())).collect();
    let Some(by) = ["id", "name"].into_iter().find(|by| !request.query(by).is_empty()) else {
        return list(request, kind, methods).await;
    };
    let record = request.read(&format!("{folder}/{by}/{}", request.query(by))).await?;
    let (path, mut error) = (format!("{folder}/id/{}", record.text("id")), None);
    if request.is_post() {
        let changed = match request.field("action") {
            "add-alias" => add_alias(request, kind, &record).await,
            action => change_members(request, &path, &record, action == "add-member").await,
        };
        match changed {
            Ok(()) => return finish(request, &Value::Null, &url_of(&path).unwrap_or_default(), "saved"),
            Err(failure) => error = Some(failure),
        }
    }
    let mut relations = Vec::new();
    for (field, title, kind) in RELATIONS {
        let (ids, mut links) = (record.texts(field), Vec::new());
        for id in ids.iter().take(MAX_LINKS) {
            links.push(link(request, kind, "id", id).await?);
        }
        if !links.is_empty() {
            relations.push(Relation { title, others: ids.len() - links.len(), links });
        }
    }
    let may_write = request.capabilities(&[&path]).await?.is_granted_or_unknown("update", &path);
    let page = DetailsPage { request, kind, record: &record, relations, may_write, methods };
    request.show_with(error, record.text("name"), &page)
}

/// Shows the list, or opens the entity that the form names.
async fn list(request: &PageRequest, kind: Kind, methods: Vec<(&str, &str)>) -> PageResult {
    let mut error = None;
    if request.is_post() {
        match find_entity(request).await {
            Ok(entity) => {
                return redirect(&format!("{}?id={}", ENTITIES.page, encode_parameter(entity.text("id"))));
            }
            Err(failure) => error = Some(failure),
        }
    }
    let (listing, mut links) = (request.list(&format!("identity/{}/name", kind.singular)).await?, Vec::new());
    for name in &listing.names {
        links.push(link(request, kind, "name", name).await?);
    }
    request.show_with(error, kind.title, &ListPage { request, kind, listing, links, methods })
}

/// Returns the link to an entity or group, `by` its id or its name. A generated name gets its first alias.
async fn link(request: &PageRequest, kind: Kind, by: &str, key: &str) -> Result<Link, ApiError> {
    let (mut text, is_generated) = (key.to_owned(), |name: &str| name.starts_with("entity_"));
    if by == "id" || is_generated(key) {
        let record = request.read_if_exists(&format!("identity/{}/{by}/{key}", kind.singular)).await;
        if let Some(record) = unless_denied(record)?.flatten() {
            text = match (record.text("name"), record.items("aliases").first()) {
                (name, Some(alias)) if is_generated(name) => {
                    format!("{name} ({} at {})", alias.text("name"), alias.text("mount_path"))
                }
                (name, _) => name.to_owned(),
            };
        }
    }
    Ok(Link { text, url: format!("{}?{by}={}", kind.page, encode_parameter(key)) })
}

/// Returns the entity that the form names: by its own name, or by its name at an auth method.
async fn find_entity(request: &PageRequest) -> Result<SecretJson, ApiError> {
    let name = request.field("member").trim();
    let entity = match request.field("mount_accessor") {
        "" => request.read_if_exists(&format!("identity/entity/name/{name}")).await?.unwrap_or_default(),
        accessor => {
            let alias = json!({ "alias_name": name, "alias_mount_accessor": accessor });
            request.write("identity/lookup/entity", alias).await?
        }
    };
    if entity.text("id").is_empty() {
        return Err(ApiError::invalid(
            "No entity was found. For a username, choose its auth method. A user gets an entity at the first \
             login. Before that, create one under \"Entities\", and add the username as its alias.",
        ));
    }
    Ok(entity)
}

/// Adds the entity that the form names to the group at `path`, or removes it.
async fn change_members(
    request: &PageRequest,
    path: &str,
    group: &Value,
    adds: bool,
) -> Result<(), ApiError> {
    let entity = find_entity(request).await?;
    let mut members = group.texts("member_entity_ids");
    if !adds && !members.contains(&entity.text("id")) {
        return Err(ApiError::invalid("This entity is no direct member of the group."));
    }
    members.retain(|id| *id != entity.text("id"));
    members.extend(adds.then(|| entity.text("id")));
    request.write(path, json!({ "member_entity_ids": members, "cas": group["modify_index"] })).await.map(drop)
}

async fn add_alias(request: &PageRequest, kind: Kind, record: &Value) -> Result<(), ApiError> {
    let (name, accessor) = (request.field("alias").trim(), request.field("mount_accessor"));
    // The API would take the alias from its present owner.
    let wanted = json!({ "alias_name": name, "alias_mount_accessor": accessor });
    let owner = request.write(&format!("identity/lookup/{}", kind.singular), wanted).await?;
    if !owner.text("name").is_empty() {
        let text =
            format!("The {} `{}` has this alias. Delete it there first.", kind.singular, owner.text("name"));
        return Err(ApiError::invalid(text));
    }
    let fields = json!({ "name": name, "mount_accessor": accessor, "canonical_id": record.text("id") });
    request.write(&format!("identity/{}-alias", kind.singular), fields).await.map(drop)
}
