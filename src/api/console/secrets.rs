//! The pages about KV secrets: mounts, folders, a secret with its versions, and their differences.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use askama::Template;
use axum::body::Body;
use keystead_raft::wall_ms;
use serde_json::{Value, json};
use similar::{ChangeTag, TextDiff};

use super::{
    format::{JsonFields as _, Link, MAX_VERSIONS, as_text, encode_parameter, encode_path, secret_json},
    page::{PageResult, download, redirect},
    page_request::{Capabilities, Listing, PageRequest, SecretJson, unless_denied},
    secret_editor,
};
use crate::{
    api::listener::zeroizing_bytes,
    logical::{
        ApiError,
        Operation::{Delete, Read, Update},
        time::parse_rfc3339,
    },
    secret::SecretString,
};

/// The pages of this file are below this path.
pub(super) const PREFIX: &str = "/ui/secrets/";
/// Maximum number of bytes of names and values on one page. The user can download the rest.
const MAX_SHOWN_BYTES: usize = 24 << 10;
/// The part of that limit that counts for the markup of each field.
const FIELD_BYTES: usize = 150;
/// The part of that limit that counts for the markup of each line of a difference.
const LINE_BYTES: usize = 8;
/// The types of the engines that these pages support.
const ENGINE_TYPES: [&str; 2] = ["kv", "cubbyhole"];

/// A secret or a folder in a KV mount or the cubbyhole.
pub(super) struct KvPath {
    /// The path of the mount. It ends with a slash.
    mount: String,
    /// The path below the mount. That of a folder is empty or ends with a slash.
    name: String,
    pub has_versions: bool,
}

impl KvPath {
    /// Finds the mount of a path.
    pub async fn find(request: &PageRequest, path: &str) -> Result<Self, ApiError> {
        let mount = mount_of(request, path, &ENGINE_TYPES).await?;
        let name = path.strip_prefix(mount.text("path")).unwrap_or_default().to_owned();
        Ok(Self {
            mount: mount.text("path").to_owned(),
            name,
            has_versions: mount["options"].text("version") == "2",
        })
    }

    /// Whether it is a folder.
    pub fn is_folder(&self) -> bool {
        self.name.is_empty() || self.name.ends_with('/')
    }

    /// Returns the path for the API. `endpoint` is one of KV version 2, such as `data`.
    pub fn api_path(&self, endpoint: &str) -> String {
        match self.has_versions {
            true => format!("{}{endpoint}/{}", self.mount, self.name),
            false => self.path(),
        }
    }

    /// Reads a version of the secret. An empty `version` is the latest one.
    pub async fn read(&self, request: &PageRequest, version: &str) -> Result<SecretVersion, ApiError> {
        let fields =
            if self.has_versions && !version.is_empty() { json!({ "version": version }) } else { json!({}) };
        Ok(SecretVersion {
            answer: request.call(Read, &self.api_path("data"), fields).await?,
            has_versions: self.has_versions,
        })
    }

    fn path(&self) -> String {
        format!("{}{}", self.mount, self.name)
    }

    /// The last segment of the path.
    fn title(&self) -> &str {
        let path = if self.name.is_empty() { &self.mount } else { &self.name };
        path.split_inclusive('/').next_back().unwrap_or_default()
    }

    /// Returns the links to the folders above, beginning with the mount.
    fn parents(&self) -> Vec<Link> {
        let (mut path, mut links) = (String::new(), Vec::new());
        for segment in [self.mount.as_str()].into_iter().chain(self.name.split_inclusive('/')) {
            path.push_str(segment);
            links.push(Link { text: segment.trim_end_matches('/').to_owned(), url: url(&path) });
        }
        links.pop();
        links
    }
}

/// One version of a secret.
pub(super) struct SecretVersion {
    answer: SecretJson,
    has_versions: bool,
}

impl SecretVersion {
    /// The names and values. `null` if the version is deleted or destroyed.
    pub fn data(&self) -> &Value {
        if self.has_versions { &self.answer["data"] } else { &self.answer }
    }

    /// The number and the dates of the version. `null` in a mount without versions.
    pub fn metadata(&self) -> &Value {
        if self.has_versions { &self.answer["metadata"] } else { &Value::Null }
    }
}

/// Returns the address of the page about a secret or a folder.
pub(super) fn url(path: &str) -> String {
    format!("{PREFIX}{}", encode_path(path))
}

/// Returns the mount that has a path, if it has one of the `types`.
pub(super) async fn mount_of(
    request: &PageRequest,
    path: &str,
    types: &[&str],
) -> Result<SecretJson, ApiError> {
    request.token()?;
    let mount =
        unless_denied(request.read(&format!("sys/internal/ui/mounts/{path}")).await)?.ok_or_else(|| {
            ApiError::Forbidden(format!(
                "No secrets engine has the path {path}, or your token may not use it."
            ))
        })?;
    match types.contains(&mount.text("type")) {
        true => Ok(mount),
        false => {
            Err(ApiError::NotFoundBecause(format!("{} is not a {} engine.", mount.text("path"), types[0])))
        }
    }
}

#[derive(Template)]
#[template(path = "secret_mounts.html")]
struct MountsPage<'a> {
    mounts: Vec<(&'a str, &'a Value)>,
}

impl MountsPage<'_> {
    fn has_kv(&self) -> bool {
        self.mounts.iter().any(|(_, mount)| mount.text("type") == "kv")
    }
}

#[derive(Template)]
#[template(path = "secret_folder.html")]
struct FolderPage<'a> {
    request: &'a PageRequest,
    location: &'a KvPath,
    /// `None` if the user may not list the folder.
    listing: Option<Listing>,
}

impl FolderPage<'_> {
    fn url_of(&self, name: &str) -> String {
        url(&(self.location.path() + name))
    }
}

#[derive(Template)]
#[template(path = "secret.html")]
struct SecretPage<'a> {
    request: &'a PageRequest,
    location: &'a KvPath,
    /// `None` if the user may read only the metadata.
    secret: Option<&'a SecretVersion>,
    fields: Excerpt<(&'a str, SecretString)>,
    /// The metadata of all versions. `null` if the mount has none, or the user may not read them.
    metadata: &'a Value,
    capabilities: Capabilities,
}

impl SecretPage<'_> {
    /// The metadata of the version on the page.
    fn version_metadata(&self) -> &Value {
        self.secret.map_or(&Value::Null, SecretVersion::metadata)
    }

    fn has_data(&self) -> bool {
        self.secret.is_some_and(|secret| secret.data().is_object())
    }

    fn may(&self, capability: &str, endpoint: &str) -> bool {
        self.capabilities.is_granted_or_unknown(capability, &self.location.api_path(endpoint))
    }

    /// Whether the user may delete the version on the page.
    fn may_delete(&self) -> bool {
        self.may("update", "delete") || (self.is_latest() && self.may("delete", "data"))
    }

    /// Whether the page shows the latest version. True if the user may not read which one that is.
    fn is_latest(&self) -> bool {
        self.metadata.is_null() || self.metadata["current_version"] == self.version_metadata()["version"]
    }

    /// The parameter `version` for links to the version on the page.
    fn version_parameter(&self) -> String {
        encode_parameter(self.request.query("version"))
    }
}

/// Returns `destroyed`, `deleted` or `active` for the metadata of a version.
fn state(version: &Value) -> &'static str {
    // `delete_version_after` sets a time in the future.
    match parse_rfc3339(version.text("deletion_time")) {
        _ if version.flag("destroyed") => "destroyed",
        Some(deleted_ms) if deleted_ms <= wall_ms() => "deleted",
        _ => "active",
    }
}

#[derive(Template)]
#[template(path = "secret_differences.html")]
struct DifferencesPage<'a> {
    request: &'a PageRequest,
    location: &'a KvPath,
    old: &'a SecretVersion,
    new: &'a SecretVersion,
    changes: Excerpt<FieldChange<'a>>,
}

struct FieldChange<'a> {
    name: &'a str,
    /// `added`, `removed` or `changed`.
    kind: &'static str,
    lines: Vec<(ChangeTag, SecretString)>,
}

/// Shows the mounts that the user may use. With the parameter `path`, it opens that secret.
pub(super) async fn list_mounts(request: Arc<PageRequest>) -> PageResult {
    let wanted = request.query("path").trim();
    if !wanted.is_empty() {
        // Users of the command line type the whole path.
        let (folder, wanted) = (request.query("folder"), wanted.trim_start_matches('/'));
        return redirect(&url(&format!("{folder}{}", wanted.strip_prefix(folder).unwrap_or(wanted))));
    }
    let visible = visible_mounts(&request).await?;
    let mut mounts = visible.entries("secret");
    mounts.retain(|(_, mount)| ENGINE_TYPES.contains(&mount.text("type")));
    mounts.sort_by_key(|(path, mount)| (mount.text("type") != "kv", *path));
    request.show("Secrets", &MountsPage { mounts })
}

/// Returns the answer of `sys/internal/ui/mounts` for the user's token.
pub(super) async fn visible_mounts(request: &PageRequest) -> Result<SecretJson, ApiError> {
    // That endpoint also answers a client whose token has expired, with empty lists.
    unless_denied(request.read("auth/token/lookup-self").await)?;
    request.read("sys/internal/ui/mounts").await
}

/// Shows a folder or a secret, as the parameter `view` says.
pub(super) async fn show(request: Arc<PageRequest>) -> PageResult {
    let location = KvPath::find(&request, &request.path_below(PREFIX)?).await?;
    match (location.is_folder(), request.query("view")) {
        (true, "new") => secret_editor::show_empty(&request),
        (true, _) => {
            let listing = unless_denied(request.list(&location.api_path("metadata")).await)?;
            request.show(&location.path(), &FolderPage { request: &request, location: &location, listing })
        }
        (false, "edit") => secret_editor::show(&request, &location).await,
        (false, "differences") => show_differences(&request, &location).await,
        (false, "json") => {
            let secret = location.read(&request, request.query("version")).await?;
            let text = zeroizing_bytes(secret_json(secret.data()).expose().as_bytes().to_vec());
            download(&format!("{}.json", location.title()), Body::from(text))
        }
        (false, _) => match show_secret(&request, &location, None).await {
            // The user may mean a folder, without its slash.
            Err(error @ (ApiError::NotFound | ApiError::Forbidden(_))) => {
                match request.list(&location.api_path("metadata")).await {
                    Ok(folder) if !folder.names.is_empty() => {
                        redirect(&format!("{}/", url(&location.path())))
                    }
                    _ if error == ApiError::NotFound => Err(ApiError::NotFoundBecause(
                        "No secret or folder has exactly this path. The console does not search in folders: \
                         open and filter them, or enter the whole path."
                            .to_owned(),
                    )),
                    _ => Err(error),
                }
            }
            page => page,
        },
    }
}

async fn show_secret(request: &PageRequest, location: &KvPath, error: Option<ApiError>) -> PageResult {
    let metadata = match location.has_versions {
        true => unless_denied(request.read(&location.api_path("metadata")).await)?,
        false => None,
    };
    let secret = match location.read(request, request.query("version")).await {
        Err(ApiError::Forbidden(_)) if metadata.is_some() => None,
        // The metadata of a secret can exist before its first version.
        Err(ApiError::NotFound) if metadata.is_some() && request.query("version").is_empty() => None,
        secret => Some(secret?),
    };
    let paths =
        ["data", "metadata", "delete", "undelete", "destroy"].map(|endpoint| location.api_path(endpoint));
    let capabilities = request.capabilities(&paths.each_ref().map(String::as_str)).await?;
    let fields = secret.iter().filter_map(|secret| secret.data().as_object()).flatten();
    let fields = fields.map(|(name, value)| (name.as_str(), as_text(value)));
    let fields = Excerpt::of(fields, |(name, value)| 3 * name.len() + value.len());
    let metadata = metadata.unwrap_or_default();
    let page =
        SecretPage { request, location, secret: secret.as_ref(), fields, metadata: &metadata, capabilities };
    request.show_with(error, &location.path(), &page)
}

/// The items that fit on one page, and the number of the others.
struct Excerpt<T> {
    shown: Vec<T>,
    omitted: usize,
}

impl<T> Excerpt<T> {
    fn of(items: impl Iterator<Item = T>, bytes_of: impl Fn(&T) -> usize) -> Self {
        let (mut room, mut excerpt) = (MAX_SHOWN_BYTES, Self { shown: Vec::new(), omitted: 0 });
        for item in items {
            match room.checked_sub(FIELD_BYTES + bytes_of(&item)) {
                Some(rest) => {
                    room = rest;
                    excerpt.shown.push(item);
                }
                None => excerpt.omitted += 1,
            }
        }
        excerpt
    }
}

async fn show_differences(request: &PageRequest, location: &KvPath) -> PageResult {
    let (old, new) = (
        location.read(request, request.query("from")).await?,
        location.read(request, request.query("to")).await?,
    );
    let changes = crate::state::blocking_if(true, || diff_fields(old.data(), new.data()));
    request.show(&location.path(), &DifferencesPage { request, location, old: &old, new: &new, changes })
}

fn diff_fields<'a>(old: &'a Value, new: &'a Value) -> Excerpt<FieldChange<'a>> {
    let names = [old, new].into_iter().filter_map(Value::as_object).flatten().map(|(name, _)| name.as_str());
    let names = names.collect::<BTreeSet<_>>().into_iter().filter(|name| old.get(name) != new.get(name));
    // After this time, the comparison only finds coarser differences.
    let deadline = std::time::Instant::now() + Duration::from_millis(200);
    let changes = names.map(|name| {
        let kind = match (old.get(name), new.get(name)) {
            (None, _) => "added",
            (_, None) => "removed",
            _ => "changed",
        };
        let [old, new] = [old, new].map(|data| data.get(name).map(as_text).unwrap_or_default());
        let diff = TextDiff::configure().deadline(deadline).diff_lines(old.expose(), new.expose());
        let line = |text: &str| SecretString::new(text.trim_end_matches('\n').to_owned());
        let lines = diff.iter_all_changes().map(|change| (change.tag(), line(change.value()))).collect();
        FieldChange { name, kind, lines }
    });
    Excerpt::of(changes, |change| {
        2 * change.name.len() + change.lines.iter().map(|(_, line)| line.len() + LINE_BYTES).sum::<usize>()
    })
}

/// Runs the action of a form on a secret's page, or passes the form to the editor.
pub(super) async fn submit(request: Arc<PageRequest>) -> PageResult {
    if !request.query("view").is_empty() {
        return secret_editor::submit(&request).await;
    }
    let location = KvPath::find(&request, &request.path_below(PREFIX)?).await?;
    if location.is_folder() {
        return Err(ApiError::MethodNotAllowed);
    }
    match run_action(&request, &location).await {
        Ok(url) => redirect(&url),
        Err(error) => show_secret(&request, &location, Some(error)).await,
    }
}

/// Deletes, restores or destroys a version. Returns the address of the next page.
async fn run_action(request: &PageRequest, location: &KvPath) -> Result<String, ApiError> {
    let (action, version) = (request.field("action"), request.field("version"));
    // A deleted version can be undeleted.
    if !matches!(action, "delete" | "undelete") {
        request.check_confirmation(location.title())?;
    }
    if action == "delete-all" {
        request.call(Delete, &location.api_path("metadata"), json!({})).await?;
        return Ok(format!(
            "{}?done=deleted",
            location.parents().pop().map(|folder| folder.url).unwrap_or_default()
        ));
    }
    let number = version.parse::<u64>().ok().filter(|_| location.has_versions).ok_or(ApiError::Malformed)?;
    let (done, expected) = match action {
        "delete" => ("deleted", "deleted"),
        "undelete" => ("undeleted", "active"),
        "destroy" => ("destroyed", "destroyed"),
        _ => return Err(ApiError::Malformed),
    };
    let changed = request.call(Update, &location.api_path(action), json!({ "versions": [number] })).await;
    // Many policies only allow the deletion of the latest version. If a client writes a version
    // between the two requests, that one is deleted. It can be undeleted.
    if action == "delete"
        && matches!(changed, Err(ApiError::Forbidden(_)))
        && location.read(request, "").await?.metadata().number("version") == number
    {
        request.call(Delete, &location.api_path("data"), json!({})).await?;
    } else {
        changed?;
    }
    // The API also reports success for a version that is destroyed or does not exist.
    let found = match unless_denied(request.read(&location.api_path("metadata")).await)? {
        Some(metadata) => Some(metadata["versions"].get(number.to_string()).map_or("gone", state)),
        None => unless_denied(location.read(request, version).await)?.map(|secret| state(secret.metadata())),
    };
    if let Some(found) = found.filter(|found| *found != expected) {
        return Err(ApiError::invalid(format!("Version {number} was not {done}: it is {found}.")));
    }
    Ok(format!("{}?version={number}&done={done}", url(&location.path())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_fields_are_compared() {
        let old = json!({ "same": "1", "gone": "2", "text": "a\nb\n" });
        let new = json!({ "same": "1", "new": null, "text": "a\nc\n" });
        let Excerpt { shown: changes, omitted: others } = diff_fields(&old, &new);
        let kinds: Vec<_> = changes.iter().map(|change| (change.name, change.kind)).collect();
        assert_eq!((kinds, others), (vec![("gone", "removed"), ("new", "added"), ("text", "changed")], 0));
        let lines: Vec<_> =
            changes[2].lines.iter().map(|(tag, line)| format!("{tag}{}", line.expose())).collect();
        assert_eq!(lines, [" a", "-b", "+c"]);
    }

    #[test]
    fn a_large_value_does_not_hide_the_small_ones() {
        let Excerpt { shown, omitted } = Excerpt::of([1, MAX_SHOWN_BYTES, 2].into_iter(), |bytes| *bytes);
        assert_eq!((shown, omitted), (vec![1, 2], 1));
    }
}
