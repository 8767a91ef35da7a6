//! The pages about ACL policies: their list, the editor, and the check of a token.

use std::sync::Arc;

use askama::Template;
use serde_json::{Value, json};

use super::{
    format::{JsonFields as _, encode_parameter},
    page::{PageResult, redirect},
    page_request::{Listing, PageRequest, unless_denied},
    revision::{MISSING, Revisions, UNKNOWN},
};
use crate::{
    logical::{ApiError, Operation::Delete},
    policy::Policy,
    state::blocking_if,
};

const FOLDER: &str = "sys/policies/acl";
const CAPABILITIES: [&str; 7] = ["read", "list", "create", "update", "patch", "delete", "sudo"];
const EXAMPLE: &str = r#"path "secret/data/app" {
  capabilities = ["read"]
}

path "secret/data/app/*" {
  capabilities = ["read"]
}
"#;

/// Returns the address of a policy's page.
pub(super) fn url(name: &str) -> String {
    format!("/ui/access/policy?name={}", encode_parameter(name))
}

#[derive(Template)]
#[template(path = "policies.html")]
struct ListPage<'a> {
    request: &'a PageRequest,
    /// `None` if the user may not list the policies.
    listing: Option<Listing>,
}

#[derive(Template)]
#[template(path = "policy.html")]
struct Editor<'a> {
    request: &'a PageRequest,
    /// Empty for a new policy.
    name: &'a str,
    text: &'a str,
    /// A revision is the hash of the text.
    revisions: Revisions,
    /// The number and the text of the line that the server has refused.
    wrong_line: Option<(u32, &'a str)>,
    may_write: bool,
    may_delete: bool,
}

impl Editor<'_> {
    fn show(&self, error: Option<ApiError>) -> PageResult {
        self.request.show_with(error, if self.name.is_empty() { "New policy" } else { self.name }, self)
    }

    /// Writes the policy, unless it has changed meanwhile. Returns the address of its page.
    async fn save(&mut self) -> Result<String, ApiError> {
        let (request, is_new) = (self.request, self.name.is_empty());
        let name = if is_new { request.field("name").trim() } else { self.name };
        if name.is_empty() {
            return Err(ApiError::invalid("Enter a name for the policy."));
        }
        request.token()?;
        let path = format!("{FOLDER}/{name}");
        let current = match unless_denied(request.read(&path).await) {
            Err(ApiError::NotFound) => MISSING.to_owned(),
            policy => policy?.map_or_else(|| UNKNOWN.to_owned(), |policy| hash(policy.text("policy"))),
        };
        self.revisions.check(request, &current, "policy")?;
        let saved = request.write(&path, json!({ "policy": self.text })).await;
        if let Err(ApiError::Invalid(_) | ApiError::Refused(_)) = saved {
            // Most of Vault's messages do not name the line.
            let parsed =
                blocking_if(true, || Policy::parse(name, self.text).and_then(|policy| policy.check_new()));
            let text_of =
                |line: u32| self.text.lines().nth((line as usize).saturating_sub(1)).unwrap_or_default();
            self.wrong_line = parsed.err().map(|error| (error.line, text_of(error.line)));
        }
        saved.map(|_| format!("{}&done=saved", url(name)))
    }

    async fn delete(&self) -> Result<String, ApiError> {
        self.request.check_confirmation(self.name)?;
        let name = self.name.trim().to_lowercase();
        let has_it = |token: &Value| {
            ["policies", "identity_policies"].iter().any(|list| token.texts(list).contains(&name.as_str()))
        };
        self.request.check_own_login(has_it).await?;
        self.request.call(Delete, &format!("{FOLDER}/{}", self.name), json!({})).await?;
        Ok("/ui/access?done=deleted".to_owned())
    }
}

fn hash(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_string()
}

#[derive(Template)]
#[template(path = "policy_check.html")]
struct CheckPage<'a> {
    request: &'a PageRequest,
    /// The answer of `sys/policies/explain`.
    decision: Option<Value>,
}

/// Lists the policies.
pub(super) async fn list(request: Arc<PageRequest>) -> PageResult {
    let listing = unless_denied(request.list(FOLDER).await)?;
    request.show("Policies", &ListPage { request: &request, listing })
}

/// Shows the policy in the parameter `name`, or the editor for a new one.
pub(super) async fn show(request: Arc<PageRequest>) -> PageResult {
    show_with(&request, None).await
}

async fn show_with(request: &PageRequest, error: Option<ApiError>) -> PageResult {
    let name = request.query("name");
    let mut editor = from_form(request, EXAMPLE);
    if name.is_empty() {
        return request.token().and_then(|_| editor.show(error));
    }
    let path = format!("{FOLDER}/{name}");
    let (policy, capabilities) = (request.read(&path).await?, request.capabilities(&[&path]).await?);
    editor.text = policy.text("policy");
    editor.revisions = Revisions::new(&hash(editor.text));
    editor.may_write = name != "root" && capabilities.is_granted_or_unknown("update", &path);
    editor.may_delete =
        !["root", "default"].contains(&name) && capabilities.is_granted_or_unknown("delete", &path);
    editor.show(error)
}

fn from_form<'a>(request: &'a PageRequest, text: &'a str) -> Editor<'a> {
    let (name, revisions) = (request.query("name"), Revisions::from_form(request));
    Editor { request, name, text, revisions, wrong_line: None, may_write: true, may_delete: false }
}

/// Saves or deletes a policy.
pub(super) async fn submit(request: Arc<PageRequest>) -> PageResult {
    let text = request.text_area("policy");
    let mut editor = from_form(&request, text.expose());
    let is_deletion = request.field("action") == "delete";
    match if is_deletion { editor.delete().await } else { editor.save().await } {
        Ok(url) => redirect(&url),
        Err(error) if is_deletion => show_with(&request, Some(error)).await,
        Err(error) => editor.show(Some(error)),
    }
}

/// Tells whether a token may send a request, and which rule decides.
pub(super) async fn check(request: Arc<PageRequest>) -> PageResult {
    request.token()?;
    let result = if request.is_post() { Some(explain(&request).await) } else { None };
    let (decision, error) = match result {
        Some(Err(error)) => (None, Some(error)),
        result => (result.transpose()?, None),
    };
    request.show_with(error, "Check a token", &CheckPage { request: &request, decision })
}

async fn explain(request: &PageRequest) -> Result<Value, ApiError> {
    let [path, capability, token, accessor] =
        ["path", "capability", "token", "accessor"].map(|name| request.field(name).trim());
    if !token.is_empty() && !accessor.is_empty() {
        return Err(ApiError::invalid("Enter a token or an accessor, but not both."));
    }
    let is_own = token.is_empty() && accessor.is_empty();
    let token = if is_own { request.token()?.expose() } else { token };
    let fields = json!({ "path": path, "capability": capability, "token": token, "accessor": accessor });
    match request.write("sys/policies/explain", fields).await {
        // Most users may ask for their own capabilities, but not for the rule.
        Err(ApiError::Forbidden(_)) if is_own => {
            let path = if capability == "list" {
                format!("{}/", path.trim_end_matches('/'))
            } else {
                path.to_owned()
            };
            let own = request.write("sys/capabilities-self", json!({ "paths": [path] })).await?;
            let granted = own.texts("capabilities");
            let reason = format!(
                "your token has these capabilities on the path: {}. Some paths also need sudo. Only a token with \
                 sudo on sys/policies/explain sees the rule",
                granted.join(", ")
            );
            Ok(json!({ "allowed": granted.contains(&capability), "reason": reason }))
        }
        decision => Ok(Value::clone(&*decision?)),
    }
}
