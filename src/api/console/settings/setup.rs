//! The checklist for a new vault. It stores nothing: each step is done if the vault shows its result.

use std::sync::Arc;

use askama::Template;
use serde_json::{Value, json};

use super::{records, snapshots};
use crate::{
    api::console::{
        endpoints::SCHEDULES,
        form::finish,
        format::JsonFields as _,
        page::PageResult,
        page_request::{MIN_PASSWORD_CHARS, PageRequest, unless_denied},
    },
    core::registry::BUILT_IN,
    logical::ApiError,
};

/// The address of the checklist.
pub(in crate::api::console) const URL: &str = "/ui/settings";
const POLICY_PATH: &str = "sys/policies/acl/admin";
const POLICY: &str = r#"# Administrators may do everything.
path "*" {
  capabilities = ["create", "read", "update", "patch", "delete", "list", "sudo"]
}

# The policy "default" has rules for these paths, which would hide the rule above.
path "sys/leases/lookup" {
  capabilities = ["update", "list", "sudo"]
}
path "identity/entity/id/{{identity.entity.id}}" {
  capabilities = ["read", "update"]
}
path "identity/entity/name/{{identity.entity.name}}" {
  capabilities = ["read", "update"]
}
"#;
const USERS: &str = "auth/userpass/users";
/// The lease ids of root tokens begin with this path.
const ROOT_LEASES: &str = "auth/token/root";
/// A login that may use these paths can get every right, and can create a new root token.
const ADMIN_PATHS: [&str; 2] = ["sys/generate-root/attempt", POLICY_PATH];

/// The results of the steps. `None` for a step that is not done.
struct Progress {
    engine: Option<String>,
    administrator: Option<String>,
    audit_device: Option<String>,
    /// The names of the schedules, and whether the latest snapshot of each has succeeded.
    schedules: Vec<(String, bool)>,
    /// The leases of the root tokens, below [`ROOT_LEASES`].
    root_leases: Vec<String>,
    /// Whether the user is an administrator who has logged in with an auth method.
    is_administrator: bool,
    /// Whether the user has a root token. An orphan is not below [`ROOT_LEASES`].
    is_root: bool,
}

impl Progress {
    async fn read(request: &PageRequest) -> Result<Self, ApiError> {
        let (engine, own_name) = (first_engine(request).await?, logged_in_administrator(request).await?);
        let devices = request.read("sys/audit").await?;
        let works = |status: &Value| {
            status.number("consecutive_errors") == 0 && !status.text("last_snapshot_url").is_empty()
        };
        let schedules = snapshots::schedules(request).await?.into_iter();
        let schedules = schedules.map(|(name, status)| (name, works(&status))).collect();
        Ok(Self {
            engine,
            is_root: request.capabilities(&[POLICY_PATH]).await?.is_granted("root", POLICY_PATH),
            is_administrator: own_name.is_some(),
            administrator: if own_name.is_some() { own_name } else { first_administrator(request).await? },
            audit_device: devices.as_object().and_then(|devices| devices.keys().next().cloned()),
            schedules,
            root_leases: request.first_names(&format!("sys/leases/lookup/{ROOT_LEASES}")).await?,
        })
    }

    fn steps(&self) -> [bool; 5] {
        [
            self.engine.is_some(),
            self.administrator.is_some(),
            self.audit_device.is_some(),
            !self.schedules.is_empty() && self.schedules.iter().all(|(_, works)| *works),
            self.root_leases.is_empty() && !self.is_root,
        ]
    }

    fn done(&self) -> usize {
        self.steps().into_iter().filter(|is_done| *is_done).count()
    }
}

/// Returns the path of a secrets engine that a client has enabled.
pub(in crate::api::console) async fn first_engine(request: &PageRequest) -> Result<Option<String>, ApiError> {
    let mounts = request.read("sys/mounts").await?;
    let mut mounts = mounts.as_object().into_iter().flatten();
    Ok(mounts.find(|(_, mount)| !BUILT_IN.contains(&mount.text("type"))).map(|(path, _)| path.clone()))
}

/// Returns the name of the user, if the user can administer the vault without a root token.
async fn logged_in_administrator(request: &PageRequest) -> Result<Option<String>, ApiError> {
    let token = request.read("auth/token/lookup-self").await?;
    // A token from `auth/token/` expires with no way to log in again, or is revoked with its parent.
    if token.text("path").starts_with("auth/token/") {
        return Ok(None);
    }
    let capabilities = request.capabilities(&ADMIN_PATHS).await?;
    let may_administer = ADMIN_PATHS.iter().all(|path| capabilities.is_granted("update", path))
        && capabilities.is_granted("sudo", ADMIN_PATHS[0]);
    Ok(request.session.as_ref().filter(|_| may_administer).map(|session| session.user.clone()))
}

/// Returns a user like the one that this page creates.
async fn first_administrator(request: &PageRequest) -> Result<Option<String>, ApiError> {
    if request.read("sys/auth").await?["userpass/"].text("type") != "userpass" {
        return Ok(None);
    }
    for name in request.first_names(USERS).await? {
        let user = request.read_if_exists(&format!("{USERS}/{name}")).await?;
        if user.is_some_and(|user| user.texts("token_policies").contains(&"admin")) {
            return Ok(request.read_if_exists(POLICY_PATH).await?.map(|_| name));
        }
    }
    Ok(None)
}

#[derive(Template)]
#[template(path = "setup.html")]
struct SetupPage<'a> {
    request: &'a PageRequest,
    /// `None` if the user may not read all that the checklist needs.
    progress: Option<Progress>,
}

/// Shows the checklist, or does one of its steps.
pub(in crate::api::console) async fn handle(request: Arc<PageRequest>) -> PageResult {
    request.token()?;
    let mut error = None;
    if request.is_post() {
        match run_step(&request).await {
            Ok(()) => return finish(&request, &Value::Null, URL, "done"),
            Err(failure) => error = Some(failure),
        }
    }
    let progress = unless_denied(Progress::read(&request).await)?;
    request.show_with(error, "Setup", &SetupPage { request: &request, progress })
}

async fn run_step(request: &PageRequest) -> Result<(), ApiError> {
    match request.field("action") {
        "engine" => request.write("sys/mounts/secret", json!({ "type": "kv-v2" })).await.map(drop),
        "administrator" => create_administrator(request).await,
        "audit" => {
            let device = json!({ "type": "file", "options": { "file_path": "audit.log" } });
            request.write("sys/audit/file", device).await.map(drop)
        }
        "revoke-root" => revoke_root_tokens(request).await,
        _ => Err(ApiError::NotFound),
    }
}

/// Creates a user with the policy `admin`. It changes no user and no policy that exist.
async fn create_administrator(request: &PageRequest) -> Result<(), ApiError> {
    let (name, password) = (request.field("username").trim(), request.new_password()?);
    if name.is_empty() || name.contains('/') {
        return Err(ApiError::invalid("Enter a username without a slash."));
    }
    let policy = request.read_if_exists(POLICY_PATH).await?;
    if policy.as_ref().is_some_and(|policy| policy.text("policy") != POLICY) {
        return Err(ApiError::invalid("Another policy `admin` exists. Add the user under \"Auth methods\"."));
    }
    if request.read("sys/auth").await?["userpass/"].text("type") != "userpass" {
        let method = json!({ "type": "userpass", "config": { "listing_visibility": "unauth" } });
        request.write("sys/auth/userpass", method).await?;
    }
    let path = format!("{USERS}/{name}");
    if request.read_if_exists(&path).await?.is_some() {
        return Err(ApiError::invalid("This user exists. Choose another name."));
    }
    if policy.is_none() {
        request.write(POLICY_PATH, json!({ "policy": POLICY })).await?;
    }
    request
        .write(&path, json!({ "password": password, "token_policies": ["admin"], "token_ttl": "12h" }))
        .await?;
    Ok(())
}

async fn revoke_root_tokens(request: &PageRequest) -> Result<(), ApiError> {
    request.check_confirmation("root")?;
    if logged_in_administrator(request).await?.is_none() {
        return Err(ApiError::invalid("Log in as an administrator first, to prove that the login works."));
    }
    for lease in request.first_names(&format!("sys/leases/lookup/{ROOT_LEASES}")).await? {
        request.write(&format!("sys/leases/revoke/{ROOT_LEASES}/{lease}"), json!({})).await?;
    }
    Ok(())
}
