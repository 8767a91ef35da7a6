//! The pages that list, enable, tune and disable secrets engines, auth methods and audit devices.

use std::sync::Arc;

use askama::Template;
use serde_json::{Value, json};

use super::{databases::is_database, records};
use crate::{
    api::console::{
        certificates,
        endpoints::{Endpoint, Mount},
        form::{Confirmation, Form, FormPage, finish},
        format::{JsonFields as _, Link},
        keys,
        page::PageResult,
        page_request::PageRequest,
        secrets, tokens,
    },
    core::registry::{AUTH_METHODS, BUILT_IN, ENGINES},
    logical::{ApiError, Operation::Delete},
};

/// Secrets engines, auth methods or audit devices.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Table {
    title: &'static str,
    /// One of them, with its article.
    noun: &'static str,
    page: &'static str,
    api_path: &'static str,
    /// What comes before their paths in the API.
    prefix: &'static str,
}

const ENGINE_TABLE: Table = Table {
    title: "Secrets engines",
    noun: "a secrets engine",
    page: "/ui/settings/engines",
    api_path: "sys/mounts",
    prefix: "",
};
const AUTH_TABLE: Table = Table {
    title: "Auth methods",
    noun: "an auth method",
    page: "/ui/settings/auth",
    api_path: "sys/auth",
    prefix: "auth/",
};
const AUDIT_TABLE: Table = Table {
    title: "Audit devices",
    noun: "an audit device",
    page: "/ui/settings/audit",
    api_path: "sys/audit",
    prefix: "",
};

/// The settings of a mount that the console tunes. The last two are those of auth methods.
const TUNED: [&str; 7] = [
    "description",
    "default_lease_ttl",
    "max_lease_ttl",
    "audit_non_hmac_request_keys",
    "audit_non_hmac_response_keys",
    "listing_visibility",
    "token_type",
];

impl Table {
    fn of(mount: &Mount) -> Self {
        if mount.path.starts_with(AUTH_TABLE.prefix) { AUTH_TABLE } else { ENGINE_TABLE }
    }

    fn parents(self) -> Vec<Link> {
        vec![Link::new("Settings", "/ui/settings"), Link::new(self.title, self.page)]
    }

    /// Returns the types that can be enabled, with their labels.
    fn types(self) -> Vec<(&'static str, String)> {
        let descriptions: Vec<_> = match self {
            AUDIT_TABLE => return ["file", "syslog", "socket"].map(|name| (name, name.to_owned())).into(),
            AUTH_TABLE => AUTH_METHODS.iter().map(|method| method.description()).collect(),
            _ => ENGINES.iter().map(|engine| engine.description()).collect(),
        };
        let enabled = descriptions.into_iter().filter(|engine| !BUILT_IN.contains(&engine.name));
        let first_sentence =
            |help: &'static str| help.split(". ").next().unwrap_or(help).trim_end_matches('.');
        enabled
            .map(|engine| (engine.name, format!("{}: {}", engine.name, first_sentence(engine.help))))
            .collect()
    }
}

/// Returns the links to a mount and to the pages above it.
pub(super) fn parents(mount: &Mount) -> Vec<Link> {
    if mount.details.is_null() {
        return vec![Link::new("Settings", "/ui/settings")];
    }
    let mut links = Table::of(mount).parents();
    links.push(Link::new(name_of(mount), &records::url(&mount.path)));
    links
}

/// Returns the path of a mount as commands take it: without `auth/` and the final slash.
fn name_of(mount: &Mount) -> &str {
    mount.path[Table::of(mount).prefix.len()..].trim_end_matches('/')
}

#[derive(Template)]
#[template(path = "mounts.html")]
struct ListPage<'a> {
    request: &'a PageRequest,
    table: Table,
    mounts: Vec<(&'a str, &'a Value)>,
}

impl ListPage<'_> {
    fn url(&self, path: &str) -> String {
        records::url(&format!("{}{path}", self.table.prefix))
    }
}

/// Lists the secrets engines, or enables one.
pub(in crate::api::console) async fn engines(request: Arc<PageRequest>) -> PageResult {
    handle_table(&request, ENGINE_TABLE).await
}

/// Lists the auth methods, or enables one.
pub(in crate::api::console) async fn auth_methods(request: Arc<PageRequest>) -> PageResult {
    handle_table(&request, AUTH_TABLE).await
}

/// Lists the audit devices, or enables or disables one.
pub(in crate::api::console) async fn audit_devices(request: Arc<PageRequest>) -> PageResult {
    handle_table(&request, AUDIT_TABLE).await
}

async fn handle_table(request: &PageRequest, table: Table) -> PageResult {
    if request.query("view") == "new" {
        return enable(request, table).await;
    }
    let mut error = None;
    if request.is_post() && table == AUDIT_TABLE {
        match disable(request, table, request.field("name")).await {
            Err(failure) => error = Some(failure),
            done => return done,
        }
    }
    let answer = request.read(table.api_path).await?;
    let mounts = answer.as_object().into_iter().flatten().map(|(path, mount)| (path.as_str(), mount));
    let mounts = mounts.filter(|(_, mount)| !["system", "cubbyhole"].contains(&mount.text("type")));
    request.show_with(error, table.title, &ListPage { request, table, mounts: mounts.collect() })
}

async fn enable(request: &PageRequest, table: Table) -> PageResult {
    request.token()?;
    let types = table.types();
    let types: Vec<_> = types.iter().map(|(name, label)| (*name, label.as_str())).collect();
    let form =
        Form::new(&Endpoint::own(&format!("{}/*", table.api_path)), &Value::Null).choose("type", &types);
    let form = match table {
        AUDIT_TABLE => form.suggest("type", "file").suggest("options", "file_path=audit.log"),
        AUTH_TABLE => form.only(&["type", "description"]).suggest("type", "userpass"),
        _ => form.only(&["type", "description"]).suggest("type", "kv-v2"),
    };
    let mut page = FormPage::new(request, table.parents(), &format!("Enable {}", table.noun), form, "Enable");
    page.name_field = Some(("path", "Where it is mounted. The default is its type."));
    if table == AUDIT_TABLE {
        page.note =
            "Each node writes its own entries. If no enabled device can record a request, the request fails.";
    }
    if !request.is_post() {
        return page.show(None);
    }
    let enabled = async {
        let fields = page.receive()?.unwrap_or_default();
        let name = match request.field("name").trim().trim_matches('/') {
            "" => fields.text("type").split("-v").next().unwrap_or_default().to_owned(),
            name => name.to_owned(),
        };
        // The API would tune another mount.
        if name.is_empty() || name.ends_with("/tune") {
            return Err(ApiError::invalid("Choose a type, and a path that does not end with `/tune`."));
        }
        let answer = request.write_for_envelope(&format!("{}/{name}", table.api_path), fields).await?;
        let url = if table == AUDIT_TABLE {
            table.page.into()
        } else {
            records::url(&format!("{}{name}/", table.prefix))
        };
        finish(request, &answer, &url, "enabled")
    };
    enabled.await.or_else(|error| page.show(Some(error)))
}

async fn disable(request: &PageRequest, table: Table, name: &str) -> PageResult {
    request.check_confirmation(name)?;
    if table == AUTH_TABLE {
        request.check_own_login(|token| token.text("path").starts_with(&format!("auth/{name}/"))).await?;
    }
    request.call(Delete, &format!("{}/{name}", table.api_path), json!({})).await?;
    finish(request, &Value::Null, table.page, "disabled")
}

#[derive(Template)]
#[template(path = "mount.html")]
struct MountPage<'a> {
    request: &'a PageRequest,
    mount: &'a Mount,
    parents: Vec<Link>,
    links: Vec<Link>,
    deletion: Option<Confirmation>,
}

/// Shows, tunes or disables a mount.
pub(super) async fn handle_mount(request: &PageRequest, mount: &Mount) -> PageResult {
    let (table, name, type_name) = (Table::of(mount), name_of(mount), mount.details.text("type"));
    if request.query("view") == "tune" {
        return tune(request, mount).await;
    }
    let mut error = None;
    if request.is_post() {
        match disable(request, table, name).await {
            Err(failure) => error = Some(failure),
            done => return done,
        }
    }
    let is_built_in = BUILT_IN.contains(&type_name);
    let mut links = match type_name {
        "kv" => vec![Link::new("Secrets", &secrets::url(&mount.path))],
        "transit" => vec![Link::new("Keys", &keys::url(&mount.path, ""))],
        "pki" => vec![Link::new("Certificates", &certificates::url(&mount.path))],
        _ => Vec::new(),
    };
    links.extend(records::links(mount));
    links.extend(
        is_database(mount).then(|| Link::new("Leases", &tokens::lease_url(&format!("{}creds/", mount.path)))),
    );
    links.extend((!is_built_in || table == AUTH_TABLE).then(|| Link::new("Tune the mount", "?view=tune")));
    let api_path = format!("{}/{name}", table.api_path);
    let may_disable = request.capabilities(&[&api_path]).await?.is_granted_or_unknown("delete", &api_path);
    let effect = match table {
        AUTH_TABLE => {
            "All its tokens are revoked at once. `keystead auth restore` brings its users and roles back"
        }
        _ if is_database(mount) => {
            "All its dynamic users are dropped. `keystead secrets restore` brings its connections and roles back"
        }
        _ => "Clients lose all its secrets and keys at once. `keystead secrets restore` brings them back",
    };
    let deletion = (may_disable && !is_built_in).then(|| Confirmation {
        label: "Disable".to_owned(),
        name: name.to_owned(),
        effect: format!("{effect} for three days. Then they are deleted."),
    });
    request.show_with(
        error,
        &mount.path,
        &MountPage { request, mount, parents: table.parents(), links, deletion },
    )
}

async fn tune(request: &PageRequest, mount: &Mount) -> PageResult {
    let path = format!("sys/mounts/{}tune", mount.path);
    let tuned = if Table::of(mount) == AUTH_TABLE { &TUNED[..] } else { &TUNED[..5] };
    let form = Form::new(&Endpoint::own("sys/mounts/*"), &*request.read(&path).await?).only(tuned);
    let mut page = FormPage::new(request, parents(mount), "Tune the mount", form, "Save");
    if !request.is_post() {
        return page.show(None);
    }
    let url = records::url(&mount.path);
    let saved = async {
        match page.receive()? {
            Some(fields) => {
                finish(request, &*request.write_for_envelope(&path, fields).await?, &url, "saved")
            }
            None => finish(request, &Value::Null, &url, "unchanged"),
        }
    };
    saved.await.or_else(|error| page.show(Some(error)))
}
