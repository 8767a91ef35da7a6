//! The pages about entities and groups. They only read.

use std::sync::Arc;

use askama::Template;
use serde_json::Value;

use super::{
    format::{JsonFields as _, Link, encode_parameter},
    page::PageResult,
    page_request::{Listing, PageRequest, unless_denied},
    policies,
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
}

#[derive(Template)]
#[template(path = "identity.html")]
struct DetailsPage<'a> {
    kind: Kind,
    record: &'a Value,
    relations: Vec<Relation>,
}

struct Relation {
    title: &'static str,
    links: Vec<Link>,
    /// The number of ids that have no link.
    others: usize,
}

impl DetailsPage<'_> {
    /// Returns the aliases of an entity, or the alias of an external group.
    fn aliases(&self) -> Vec<&Value> {
        let of_group = Some(&self.record["alias"]).filter(|alias| !alias.text("name").is_empty());
        self.record.items("aliases").iter().chain(of_group).collect()
    }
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
    let Some(by) = ["id", "name"].into_iter().find(|by| !request.query(by).is_empty()) else {
        let listing = request.list(&format!("{folder}/name")).await?;
        return request.show(kind.title, &ListPage { request, kind, listing });
    };
    let record = request.read(&format!("{folder}/{by}/{}", request.query(by))).await?;
    let mut relations = Vec::new();
    for (field, title, kind) in RELATIONS {
        let (ids, mut links) = (record.texts(field), Vec::new());
        for id in ids.iter().take(MAX_LINKS) {
            let linked = match request.read(&format!("identity/{}/id/{id}", kind.singular)).await {
                Err(ApiError::NotFound) => None,
                linked => unless_denied(linked)?,
            };
            let text = linked.map_or_else(|| (*id).to_owned(), |linked| linked.text("name").to_owned());
            links.push(Link { text, url: format!("{}?id={}", kind.page, encode_parameter(id)) });
        }
        if !links.is_empty() {
            relations.push(Relation { title, others: ids.len() - links.len(), links });
        }
    }
    request.show(record.text("name"), &DetailsPage { kind, record: &record, relations })
}
