//! The pages about tokens and leases.

use std::sync::Arc;

use askama::Template;
use serde_json::{Value, json};

use super::{
    endpoints::Endpoint,
    form::{AnswerPage, Form, FormPage, finish},
    format::{JsonFields as _, Link, encode_parameter, encode_path},
    page::{PageResult, redirect},
    page_request::{Listing, PageRequest, SecretJson, unless_denied},
    policies,
};
use crate::logical::{ApiError, Operation, time::short_duration};

const TOKENS: &str = "/ui/access/tokens";
/// The id of a lease, or a folder of leases, follows this path.
const LEASES: &str = "/ui/access/leases/";
const CREATE_PATH: &str = "auth/token/create";
/// The fields of a new token that the console offers.
const TOKEN_FIELDS: [&str; 9] = [
    "display_name",
    "policies",
    "ttl",
    "no_parent",
    "explicit_max_ttl",
    "period",
    "num_uses",
    "renewable",
    "meta",
];

#[derive(Template)]
#[template(path = "tokens.html")]
struct ListPage<'a> {
    request: &'a PageRequest,
    /// `None` if the user may not list the accessors.
    listing: Option<Listing>,
    tokens: Vec<SecretJson>,
}

#[derive(Template)]
#[template(path = "token.html")]
struct TokenPage<'a> {
    request: &'a PageRequest,
    token: &'a Value,
}

/// Lists the tokens, creates one, or shows and revokes the one in the parameter `accessor`.
pub(super) async fn tokens(request: Arc<PageRequest>) -> PageResult {
    request.token()?;
    match request.query("accessor") {
        _ if request.query("view") == "new" => create(&request).await,
        "" if request.is_post() => match find(&request).await {
            Ok(accessor) => redirect(&format!("{TOKENS}?accessor={}", encode_parameter(&accessor))),
            Err(error) => list(&request, Some(error)).await,
        },
        "" => list(&request, None).await,
        accessor => show(&request, accessor).await,
    }
}

/// Returns the name of a token. A wrapping token has none.
fn name_of(token: &Value) -> &str {
    Some(token.text("display_name")).filter(|name| !name.is_empty()).unwrap_or("token")
}

/// Returns the token of an accessor. `None` if it has expired or is revoked.
async fn look_up(request: &PageRequest, accessor: &str) -> Result<Option<SecretJson>, ApiError> {
    match request.write("auth/token/lookup-accessor", json!({ "accessor": accessor })).await {
        Err(error) if error.to_string().contains("invalid accessor") => Ok(None),
        token => token.map(Some),
    }
}

async fn list(request: &PageRequest, error: Option<ApiError>) -> PageResult {
    let (listing, mut tokens) = (unless_denied(request.list("auth/token/accessors").await)?, Vec::new());
    for accessor in listing.iter().flat_map(|listing| &listing.names) {
        tokens.extend(look_up(request, accessor).await?);
    }
    request.show_with(error, "Tokens", &ListPage { request, listing, tokens })
}

/// Returns the accessor for the token or accessor in the form.
async fn find(request: &PageRequest) -> Result<String, ApiError> {
    let text = request.field("token").trim();
    if !text.contains('.') && look_up(request, text).await?.is_some() {
        return Ok(text.to_owned());
    }
    match request.write("auth/token/lookup", json!({ "token": text })).await?.text("accessor") {
        "" => Err(ApiError::invalid("This is a batch token. It has no accessor, and cannot be revoked.")),
        accessor => Ok(accessor.to_owned()),
    }
}

async fn show(request: &PageRequest, accessor: &str) -> PageResult {
    let token = look_up(request, accessor).await?;
    let token =
        token.ok_or_else(|| ApiError::NotFoundBecause("This token has expired, or is revoked.".into()))?;
    let mut error = None;
    if request.is_post() {
        let revoked = async {
            request.check_confirmation(name_of(&token))?;
            request.write_for_envelope("auth/token/revoke-accessor", json!({ "accessor": accessor })).await
        };
        match revoked.await {
            Ok(answer) => return finish(request, &answer, TOKENS, "revoked"),
            Err(failure) => error = Some(failure),
        }
    }
    request.show_with(error, name_of(&token), &TokenPage { request, token: &token })
}

async fn create(request: &PageRequest) -> PageResult {
    let mut form =
        Form::new(&Endpoint::own(CREATE_PATH), &Value::Null).only(&TOKEN_FIELDS).suggest("ttl", "24h");
    // A child would be revoked when the user logs out.
    if request.capabilities(&[CREATE_PATH]).await?.is_granted("sudo", CREATE_PATH) {
        form = form.suggest("no_parent", "true");
    }
    let parents = vec![Link::new("Access", "/ui/access"), Link::new("Tokens", TOKENS)];
    let mut page = FormPage::new(request, parents, "New token", form, "Create");
    page.note = "Unlike the API, this form needs `policies`. With `no_parent`, the token stays valid after you log out.";
    if !request.is_post() {
        return page.show(None);
    }
    let created = async {
        let fields = page.receive()?.unwrap_or_default();
        if fields.texts("policies").is_empty() {
            return Err(ApiError::invalid("Enter the policies of the token."));
        }
        if fields.texts("policies").iter().any(|name| name.trim().eq_ignore_ascii_case("root")) {
            return Err(ApiError::invalid(
                "The console creates no root tokens. Choose a policy such as `admin`.",
            ));
        }
        let answer = request.write_for_envelope(CREATE_PATH, fields).await?;
        let (auth, mut warnings) = (&answer["auth"], answer.texts("warnings"));
        if !auth.flag("orphan") {
            warnings.push(
                "This token is a child of yours. It ends with yours, also when a logout revokes yours.",
            );
        }
        let lifetime = match auth.number("lease_duration") {
            0 => "unlimited".to_owned(),
            seconds => short_duration(seconds),
        };
        let secret = SecretJson::from(json!({ "token": auth["client_token"] }));
        AnswerPage::new("The token is created", warnings, &secret, TOKENS)
            .with("accessor", auth.text("accessor").to_owned())
            .with("policies", auth.texts("policies").join(", "))
            .with("ttl", lifetime)
            .show(request)
    };
    created.await.or_else(|error| page.show(Some(error)))
}

#[derive(Template)]
#[template(path = "leases.html")]
struct LeasesPage<'a> {
    request: &'a PageRequest,
    /// The id of a lease, or a folder. That is empty or ends with a slash.
    path: &'a str,
    is_folder: bool,
    listing: Listing,
    /// `null` for a folder, and if the user may not look the lease up.
    lease: SecretJson,
    /// On the first page: some leases whose revocation keeps failing.
    irrevocable: Vec<Value>,
}

impl LeasesPage<'_> {
    fn url_of(&self, name: &str) -> String {
        lease_url(&format!("{}{name}", self.path))
    }

    fn parents(&self) -> Vec<Link> {
        let folders = self.path.trim_end_matches('/').match_indices('/').map(|(end, _)| &self.path[..=end]);
        let link =
            |folder: &str| Link::new(folder.rsplit('/').nth(1).unwrap_or_default(), &lease_url(folder));
        [Link::new("Leases", LEASES)].into_iter().chain(folders.map(link)).collect()
    }

    /// The last segment of the path.
    fn title(&self) -> &str {
        self.path.split_inclusive('/').next_back().unwrap_or("Leases")
    }
}

/// Returns the address of the page for a lease or a folder of leases.
pub(super) fn lease_url(path: &str) -> String {
    format!("{LEASES}{}", encode_path(path))
}

/// Returns `auth/`, and the mounts in which the user can list a lease.
async fn top_folders(request: &PageRequest) -> Result<Listing, ApiError> {
    let (mounts, mut names) = (request.read("sys/internal/ui/mounts").await?, vec!["auth/".to_owned()]);
    let paths: Vec<String> =
        mounts["secret"].as_object().into_iter().flat_map(|all| all.keys().cloned()).collect();
    for path in paths {
        if unless_denied(request.first_names(&format!("sys/leases/lookup/{path}")).await)?
            .is_some_and(|found| !found.is_empty())
        {
            names.push(path);
        }
    }
    Ok(Listing::of(names))
}

/// Shows or revokes the lease in the address, or the leases of that folder.
pub(super) async fn leases(request: Arc<PageRequest>) -> PageResult {
    let (request, path) = (&*request, request.path_below(LEASES)?);
    let is_folder = path.is_empty() || path.ends_with('/');
    let mut error = None;
    if request.is_post() && !path.is_empty() {
        let revoked = async {
            request.check_confirmation(if is_folder { &path } else { "revoke" })?;
            let endpoint = if is_folder { "revoke-prefix" } else { "revoke" };
            request
                .write_for_envelope(
                    &format!("sys/leases/{endpoint}/{}", path.trim_end_matches('/')),
                    json!({}),
                )
                .await
        };
        let parent = path.trim_end_matches('/').rfind('/').map_or("", |end| &path[..=end]);
        match revoked.await {
            Ok(answer) => return finish(request, &answer, &lease_url(parent), "revoked"),
            Err(failure) => error = Some(failure),
        }
    }
    let (listing, lease) = match is_folder {
        true => match request.list(&format!("sys/leases/lookup/{path}")).await {
            // As in Vault, the rule of the policy `default` for this path hides every wildcard.
            Err(ApiError::Forbidden(_)) if path.is_empty() => {
                (top_folders(request).await?, SecretJson::default())
            }
            listing => (listing?, SecretJson::default()),
        },
        false => match request.write("sys/leases/lookup", json!({ "lease_id": path })).await {
            // Without `sudo` there, the lease of another token seems not to exist.
            Err(ApiError::Invalid(_) | ApiError::Forbidden(_)) => Default::default(),
            lease => (Listing::default(), lease?),
        },
    };
    let mut irrevocable = Vec::new();
    if path.is_empty() {
        let fields = json!({ "type": "irrevocable", "limit": "20" });
        let found = unless_denied(request.call(Operation::Read, "sys/leases", fields).await)?;
        irrevocable = found.and_then(|found| found["leases"].as_array().cloned()).unwrap_or_default();
    }
    request.show_with(
        error,
        "Leases",
        &LeasesPage { request, path: &path, is_folder, listing, lease, irrevocable },
    )
}
