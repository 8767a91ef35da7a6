//! The generated pages of a mount: configurations, lists, items and actions. See `endpoints`.

use std::sync::Arc;

use askama::Template;
use serde_json::{Value, json};

use super::{databases, mounts, snapshots};
use crate::{
    api::console::{
        endpoints::{Endpoint, Mount, PageKind, SCHEDULES},
        form::{AnswerPage, Confirmation, Form, FormPage, finish},
        format::{JsonFields as _, Link, encode_path},
        identity,
        page::{PageResult, redirect},
        page_request::{Listing, PageRequest, SecretJson, unless_denied},
    },
    logical::{
        ApiError,
        Operation::{Delete, Update},
    },
};

/// The pages of this file are below this path. The API path follows it.
const PREFIX: &str = "/ui/settings/path/";
/// The user confirms an action whose path has one of these words.
const RISKY_WORDS: [&str; 6] = ["rotate", "destroy", "revoke", "delete", "reset", "tidy"];
/// The words of paths that a title spells differently.
const WORDS: [(&str, &str); 17] = [
    ("config", "configuration"),
    ("role", "roles"),
    ("key", "keys"),
    ("certs", "certificates"),
    ("alias", "aliases"),
    ("enforcement", "enforcements"),
    ("method", "methods"),
    ("acme", "ACME"),
    ("ca", "CA"),
    ("crl", "CRL"),
    ("urls", "URLs"),
    ("crls", "CRLs"),
    ("id", "ID"),
    ("kes", "KES"),
    ("mfa", "MFA"),
    ("oidc", "OIDC"),
    ("totp", "TOTP"),
];

/// Returns the address of the generated page for an API path.
pub(in crate::api::console) fn url(path: &str) -> String {
    format!("{PREFIX}{}", encode_path(path))
}

/// Returns the address of the page that shows an API path best. Some have a page of their own.
fn main_url(path: &str) -> String {
    let own = if path == SCHEDULES { Some(snapshots::URL.to_owned()) } else { identity::url_of(path) };
    own.unwrap_or_else(|| url(path))
}

/// Converts a path such as `oidc/config` into a title.
fn title(path: &str) -> String {
    let spell = |word| WORDS.into_iter().find(|(short, _)| *short == word).map_or(word, |(_, long)| long);
    let path = path.strip_suffix("/id").or(path.strip_suffix("/name")).unwrap_or(path);
    let mut text = path.split(['/', '-']).map(spell).collect::<Vec<_>>().join(" ");
    if let Some(first) = text.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    text
}

/// Returns the links to the configurations and lists of a mount.
pub(super) fn links(mount: &Mount) -> Vec<Link> {
    let pages = mount.pages().filter(|(_, kind)| matches!(kind, PageKind::Configuration | PageKind::List(_)));
    let mut links: Vec<Link> = pages.map(|(path, _)| link(mount, path)).collect();
    links.sort_by(|one, other| one.text.cmp(&other.text));
    links.dedup_by(|one, other| one.url == other.url);
    links
}

fn link(mount: &Mount, below: &str) -> Link {
    let path = format!("{}{below}", mount.path);
    let text = match path.as_str() {
        SCHEDULES => "Schedules".to_owned(),
        "identity/entity/id" | "identity/entity/name" => "Entities".to_owned(),
        "identity/group/id" | "identity/group/name" => "Groups".to_owned(),
        _ if below == "config" && databases::is_database(mount) => "Connections".to_owned(),
        _ => title(below),
    };
    Link { text, url: main_url(&path) }
}

#[derive(Template)]
#[template(path = "records.html")]
struct ListPage<'a> {
    request: &'a PageRequest,
    parents: Vec<Link>,
    title: &'a str,
    path: &'a str,
    listing: Listing,
    may_create: bool,
}

impl ListPage<'_> {
    fn link(&self, key: &str) -> Link {
        let name =
            self.listing.details(key).map(|details| details.text("name")).filter(|name| !name.is_empty());
        Link { text: name.unwrap_or(key).to_owned(), url: url(&format!("{}/{key}", self.path)) }
    }
}

/// A request for a generated page.
struct Page<'a> {
    request: &'a PageRequest,
    mount: &'a Mount,
    /// The API path.
    path: &'a str,
    pattern: &'static str,
}

/// Shows the page for the API path in the address, or receives its form.
pub(in crate::api::console) async fn handle(request: Arc<PageRequest>) -> PageResult {
    let path = request.path_below(PREFIX)?;
    let mount = Mount::find(&request, &path).await?;
    if path == mount.path && !mount.details.is_null() {
        return mounts::handle_mount(&request, &mount).await;
    }
    let pattern = mount.pattern.ok_or(ApiError::NotFound)?;
    let page = Page { request: &request, mount: &mount, path: &path, pattern };
    match mount.kind(pattern).ok_or(ApiError::NotFound)? {
        PageKind::List(item) if request.query("view") == "new" && !is_named_by_server(item) => {
            page.create(item).await
        }
        PageKind::List(item) => page.list(item).await,
        PageKind::Configuration => page.edit(page.parents(None), &title(pattern), None).await,
        PageKind::Item(list) => {
            page.edit(page.parents(Some(list)), &page.below()[list.len() + 1..], Some(list)).await
        }
        PageKind::Action(record) => page.act(record).await,
    }
}

/// Whether the server chooses the names of a list's items.
fn is_named_by_server(item: &str) -> bool {
    item.ends_with("id}")
}

fn is_risky(action: &str) -> bool {
    RISKY_WORDS.iter().any(|word| action.contains(word))
}

impl Page<'_> {
    /// Returns the path below the mount.
    fn below(&self) -> &str {
        &self.path[self.mount.path.len()..]
    }

    fn parents(&self, list: Option<&str>) -> Vec<Link> {
        let mut links = mounts::parents(self.mount);
        links.extend(list.map(|list| link(self.mount, list)));
        links
    }

    fn writer(&self, pattern: &str) -> Result<Endpoint, ApiError> {
        self.mount.endpoint(pattern, Update).ok_or(ApiError::NotFound)
    }

    /// Returns the form of a route, without the fields that repeat the name in the path.
    fn form(&self, pattern: &str, record: &Value) -> Result<Form, ApiError> {
        let repeated: &[&str] = if is_named_by_server(pattern) { &["id"] } else { &["id", "name"] };
        let form = Form::new(&self.writer(pattern)?, record).without(repeated).without(&["cas"]);
        Ok(databases::with_plugins(form))
    }

    async fn list(&self, item: &str) -> PageResult {
        if main_url(self.path) != url(self.path) {
            return redirect(&main_url(self.path));
        }
        let (request, title, listing) =
            (self.request, link(self.mount, self.pattern).text, self.request.list(self.path).await?);
        let (parents, may_create) = (self.parents(None), !is_named_by_server(item));
        request
            .show(&title, &ListPage { request, parents, title: &title, path: self.path, listing, may_create })
    }

    async fn create(&self, item: &str) -> PageResult {
        let (request, mut form) = (self.request, self.form(item, &Value::Null)?);
        if self.path == SCHEDULES {
            form = form.suggest("interval", "1h").suggest("retain", "72");
        }
        let title = format!("Add to {}", link(self.mount, self.pattern).text);
        let mut page = FormPage::new(request, self.parents(Some(self.pattern)), &title, form, "Create");
        page.name_field = Some(("name", ""));
        if !request.is_post() {
            return page.show(None);
        }
        let created = async {
            let (fields, name) =
                (SecretJson::from(page.receive()?.unwrap_or_default()), request.field("name").trim());
            let path = format!("{}/{name}", self.path);
            // With a slash, or as a word such as `import`, the name would lead to another route.
            if name.is_empty()
                || name.contains('/')
                || Mount::find(request, &path).await?.pattern != Some(item)
            {
                return Err(ApiError::invalid("Enter another name. It must not be empty, or have a slash."));
            }
            if request.read_if_exists(&path).await?.is_some() {
                return Err(ApiError::invalid("This name exists. Choose another one, or edit that entry."));
            }
            finish(
                request,
                &*request.write_for_envelope(&path, fields.take()).await?,
                &main_url(if self.path == SCHEDULES { SCHEDULES } else { &path }),
                "created",
            )
        };
        created.await.or_else(|error| page.show(Some(error)))
    }

    /// Shows, saves or deletes a record. `list` is that of an item.
    async fn edit(&self, parents: Vec<Link>, name: &str, list: Option<&str>) -> PageResult {
        let (request, path) = (self.request, self.path);
        let record = match request.read_if_exists(path).await {
            Ok(None) if list.is_some() => return Err(ApiError::NotFound),
            // The script keeps the form and its input if the answer is only an error.
            Err(error @ (ApiError::InvalidToken | ApiError::Sealed)) if request.is_post() => {
                return request.show_with(Some(error), name, &"");
            }
            record => record?.unwrap_or_default(),
        };
        let name = record["name"].as_str().filter(|name| list.is_some() && !name.is_empty()).unwrap_or(name);
        let capabilities = request.capabilities(&[path]).await?;
        let may = |capability| capabilities.is_granted_or_unknown(capability, path);
        let note = databases::last_rotation(&record);
        let mut page = FormPage::new(request, parents, name, self.form(self.pattern, &record)?, "Save");
        page.button = page.button.filter(|_| may("update") || (record.is_null() && may("create")));
        (page.note, page.links) = (&note, self.actions());
        page.links.extend(databases::leases_of_role(self.mount, self.below()));
        if list.is_some() && self.mount.endpoint(self.pattern, Delete).is_some() && may("delete") {
            let mut effect = format!("This deletes {path}. It cannot be undone.");
            if path.starts_with("auth/") {
                effect += " Tokens of earlier logins stay valid: revoke them under Access, Leases. Entities stay, \
                           too, so a new user with this name would get the same groups.";
            }
            page.deletion = Some(Confirmation { label: "Delete".to_owned(), name: name.to_owned(), effect });
        }
        if !request.is_post() {
            return page.show(None);
        }
        let done = async {
            if let Some(list) = list.filter(|_| request.field("action") == "delete") {
                request.check_confirmation(name)?;
                let login = format!("{}login/{name}", self.mount.path);
                request.check_own_login(|token| token.text("path").eq_ignore_ascii_case(&login)).await?;
                request.call(Delete, path, json!({})).await?;
                return finish(request, &Value::Null, &link(self.mount, list).url, "deleted");
            }
            match page.receive()? {
                Some(fields) => {
                    let answer = request.write_for_envelope(path, fields).await?;
                    page.form.check_saved(
                        &unless_denied(request.read_if_exists(path).await)?.flatten().unwrap_or_default(),
                    )?;
                    finish(request, &answer, &main_url(path), "saved")
                }
                None => finish(request, &Value::Null, &main_url(path), "unchanged"),
            }
        };
        done.await.or_else(|error| page.show(Some(error)))
    }

    /// Returns the links to the actions of this record, except those that only set its own fields.
    fn actions(&self) -> Vec<Link> {
        let names = |pattern| {
            let fields = self.writer(pattern).into_iter().flat_map(|endpoint| endpoint.fields.schemas());
            fields.map(|(name, _)| name).collect::<Vec<_>>()
        };
        let own = names(self.pattern);
        let adds_something = |action: &'static str| {
            let fields = names(action);
            let only_repeats = !fields.is_empty() && fields.iter().all(|name| own.contains(name));
            !only_repeats || is_risky(action) || self.mount.is_editable(action)
        };
        let actions = self.mount.pages().filter(|(_, kind)| *kind == PageKind::Action(self.pattern));
        let actions = actions.filter(|(action, _)| adds_something(action));
        let link = |(action, _)| Link {
            text: action_title(action_name(action, self.pattern)),
            url: url(&self.path_of(action)),
        };
        actions.map(link).collect()
    }

    /// Returns the API path of another route for the item of this page.
    fn path_of(&self, pattern: &str) -> String {
        let Some((start, end)) = around_variable(pattern) else {
            return format!("{}{pattern}", self.mount.path);
        };
        let (before, after) = around_variable(self.pattern).unwrap_or_default();
        let name = self.below().strip_prefix(before).and_then(|rest| rest.strip_suffix(after));
        format!("{}{start}{}{end}", self.mount.path, name.unwrap_or_default())
    }

    /// Shows or runs an action of the configuration or item with the pattern `record`.
    async fn act(&self, record: &'static str) -> PageResult {
        let (request, action) = (self.request, action_name(self.pattern, record));
        let record_path = &self.path_of(record);
        let (list, name) = match self.mount.kind(record) {
            Some(PageKind::Item(list)) => {
                (Some(list), record_path[self.mount.path.len() + list.len() + 1..].to_owned())
            }
            _ => (None, title(record)),
        };
        let (mut parents, title) = (self.parents(list), action_title(action));
        parents.push(Link { text: name, url: url(record_path) });
        if self.mount.is_editable(self.pattern) {
            return self.edit(parents, &title, None).await;
        }
        let note = format!("This sends a write to `{}`.", self.path);
        let mut page = FormPage::new(
            request,
            parents,
            &title,
            Form::new(&self.writer(self.pattern)?, &Value::Null),
            "Send",
        );
        page.note = &note;
        page.typed = action.rsplit('/').next().filter(|_| is_risky(action));
        if !request.is_post() {
            return page.show(None);
        }
        let done = async {
            let answer = request.write_for_envelope(self.path, page.receive()?.unwrap_or_default()).await?;
            match &answer["data"] {
                Value::Null => finish(request, &answer, &url(record_path), "done"),
                data => {
                    AnswerPage::new(&title, answer.texts("warnings"), data, &url(record_path)).show(request)
                }
            }
        };
        done.await.or_else(|error| page.show(Some(error)))
    }
}

/// Returns the texts before and after the only variable of a pattern.
fn around_variable(pattern: &str) -> Option<(&str, &str)> {
    Some((pattern.split_once(['{', '*'])?.0, pattern.rsplit_once(['}', '*'])?.1))
}

/// Returns the pattern of an action without the part that names its record.
fn action_name<'a>(action: &'a str, record: &str) -> &'a str {
    action.strip_prefix(record).unwrap_or(action).trim_start_matches('/').trim_end_matches("/{name}")
}

/// Converts a path such as `secret-id/lookup` into a title.
fn action_title(action: &str) -> String {
    let text = action.replace("-id", " ID").replace('-', " ").replace('/', ": ");
    text[..1].to_uppercase() + &text[1..]
}
