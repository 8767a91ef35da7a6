//! The pages about transit keys: their list, their life cycle, and a form to try them.

use std::{cmp::Reverse, sync::Arc, time::SystemTime};

use askama::Template;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use keystead_client::{
    KeyMetadata,
    KeyState::{self, Disabled, Enabled, PendingDeletion},
    documents::{self, KeyVersion, TransitKey, unix_ms},
};
use keystead_keys::KeyType;
use keystead_raft::wall_ms;
use serde_json::{Map, Value, json};

use super::{
    format::{self, JsonFields as _, encode_path},
    page::{PageResult, redirect},
    page_request::{Capabilities, Listing, PageRequest, SecretJson, unless_denied},
    secrets::{mount_of, visible_mounts},
};
use crate::{
    logical::{ApiError, Operation::Delete},
    secret::{SecretBytes, SecretString},
};

const PREFIX: &str = "/ui/keys/";
/// The choices of `auto_rotate_period`.
const ROTATION_PERIODS: [(&str, &str); 4] =
    [("0", "Never"), ("720h", "Every 30 days"), ("2160h", "Every 90 days"), ("8760h", "Every year")];
/// Whether a key supports an operation.
type Supports = fn(&TransitKey) -> bool;
/// The operations that a user can try: their endpoints and names, and the property that the key needs.
const OPERATIONS: [(&str, &str, Supports); 4] = [
    ("encrypt", "Encrypt", |key| key.supports_encryption),
    ("decrypt", "Decrypt", |key| key.supports_decryption),
    ("sign", "Sign", |key| key.supports_signing),
    ("verify", "Verify", |key| key.supports_signing),
];
/// The endpoints below a key that change it, with the capability and the states that they need.
const CHANGES: [(&str, &str, &[KeyState]); 5] = [
    ("rotate", "update", &[Enabled]),
    ("enable", "update", &[Disabled]),
    ("disable", "update", &[Enabled]),
    ("scheduled", "delete", &[Enabled, Disabled]),
    ("cancel-deletion", "update", &[PendingDeletion]),
];

pub(super) fn url(mount: &str, name: &str) -> String {
    format!("{PREFIX}{}{}", encode_path(mount), format::encode_parameter(name))
}

#[derive(Template)]
#[template(path = "key_mounts.html")]
struct MountsPage<'a> {
    mounts: Vec<(&'a str, &'a Value)>,
}

#[derive(Template)]
#[template(path = "key_list.html")]
struct ListPage<'a> {
    request: &'a PageRequest,
    mount: &'a str,
    /// `None` if the user may not list the keys.
    listing: Option<Listing>,
}

#[derive(Template)]
#[template(path = "key_new.html")]
struct NewKeyPage<'a> {
    request: &'a PageRequest,
    mount: &'a str,
}

impl NewKeyPage<'_> {
    /// Returns the values of the field `type`. The API names the types of ML-DSA by two fields.
    fn types(&self) -> impl Iterator<Item = String> {
        KeyType::ALL.into_iter().map(|kind| match kind.parameter_set() {
            Some(set) => format!("ml-dsa {set}"),
            None => kind.to_string(),
        })
    }
}

#[derive(Template)]
#[template(path = "key.html")]
struct KeyPage<'a> {
    request: &'a PageRequest,
    mount: &'a str,
    name: &'a str,
    /// The answers of `keys/NAME` and `keys/NAME/metadata`. `None` if the user may not read them.
    key: Option<&'a TransitKey>,
    metadata: Option<&'a KeyMetadata>,
    capabilities: Capabilities,
    outcome: Option<OperationResult>,
}

/// The result of an operation that the user has tried.
enum OperationResult {
    /// A value with its name.
    Value(&'static str, SecretString),
    /// Whether a signature is valid.
    Verified(bool),
}

impl KeyPage<'_> {
    /// Whether the key is in one of these states. True if the user may not read its state.
    fn is_in(&self, states: &[KeyState]) -> bool {
        self.metadata.is_none_or(|metadata| states.contains(&metadata.state))
    }

    fn is_enabled(&self) -> bool {
        self.is_in(&[Enabled])
    }

    /// Whether a rotation may change a public key that others rely on.
    fn may_sign(&self) -> bool {
        self.key.is_none_or(|key| key.supports_signing)
    }

    fn may_be_derived(&self) -> bool {
        self.key.is_none_or(|key| key.derived)
    }

    fn latest_version(&self) -> u32 {
        self.key.map_or(0, |key| key.latest_version)
    }

    fn is_wallet(&self) -> bool {
        self.metadata.is_some_and(|metadata| metadata.ethereum_address.is_some())
    }

    fn public_key(&self) -> Option<&str> {
        self.metadata?.public_key.as_deref().filter(|text| !text.is_empty())
    }

    /// Whether the state of the key and the rights of the user allow one of the [`CHANGES`].
    fn offers(&self, change: &str) -> bool {
        let path = format!("{}keys/{}/{change}", self.mount, self.name);
        let known = CHANGES.iter().find(|(endpoint, ..)| *endpoint == change);
        known.is_some_and(|(_, capability, states)| {
            self.is_in(states) && self.capabilities.is_granted_or_unknown(capability, &path)
        })
    }

    /// Returns the operations that the key supports and the user may try, with their names.
    fn operations(&self) -> Vec<(&'static str, &'static str)> {
        let allowed = OPERATIONS.into_iter().filter(|(operation, _, supports)| {
            self.key.is_none_or(supports)
                && self
                    .capabilities
                    .is_granted_or_unknown("update", &format!("{}{operation}/{}", self.mount, self.name))
        });
        allowed.map(|(operation, name, _)| (operation, name)).collect()
    }

    /// Returns the signature for the form: the new one, or the one that the user has entered.
    fn signature(&self) -> &str {
        match &self.outcome {
            Some(OperationResult::Value(_, signature)) if self.request.field("action") == "sign" => {
                signature.expose()
            }
            _ => self.request.field("signature"),
        }
    }
}

/// Returns the newest versions, with their dates.
fn versions(key: &TransitKey) -> Vec<(u32, String)> {
    let date = |version: &KeyVersion| match version {
        KeyVersion::Symmetric(created_s) => format::time(created_s * 1_000),
        KeyVersion::Asymmetric { creation_time, .. } => format::time_of(creation_time),
    };
    let mut all: Vec<_> =
        key.keys.iter().flatten().filter_map(|(n, version)| Some((n.parse().ok()?, version))).collect();
    all.sort_by_key(|(number, _)| Reverse(*number));
    all.into_iter().take(format::MAX_VERSIONS).map(|(number, version)| (number, date(version))).collect()
}

/// Returns the metadata of a listed key. `None` if the user may not read it.
fn metadata_in(listing: &Listing, name: &str) -> Option<KeyMetadata> {
    documents::parse(listing.details(name)?).ok()
}

fn tags(key: &KeyMetadata) -> Vec<String> {
    key.tags.iter().map(|(name, value)| format!("{name}={value}")).collect()
}

fn date(time: &SystemTime) -> String {
    format::time(unix_ms(*time))
}

fn from_now(time: &SystemTime) -> String {
    format::relative_time(unix_ms(*time), wall_ms())
}

/// Shows the transit mounts, or the keys of the only one. With the parameter `name`, it opens that key.
pub(super) async fn list_mounts(request: Arc<PageRequest>) -> PageResult {
    if !request.query("name").trim().is_empty() {
        return redirect(&url(request.query("mount"), request.query("name").trim()));
    }
    let visible = visible_mounts(&request).await?;
    let mut mounts = visible.entries("secret");
    mounts.retain(|(_, mount)| mount.text("type") == "transit");
    match mounts[..] {
        [(only, _)] => redirect(&url(only, "")),
        _ => request.show("Keys", &MountsPage { mounts }),
    }
}

/// Returns the path of the mount in the URL, and the name of the key. The name can be empty.
async fn locate(request: &PageRequest) -> Result<(String, String), ApiError> {
    let path = request.path_below(PREFIX)?;
    let mount = mount_of(request, &path, &["transit"]).await?.text("path").to_owned();
    let name = path.strip_prefix(&mount).unwrap_or_default().to_owned();
    // With a slash, the name would select another endpoint.
    if name.contains('/') { Err(ApiError::NotFound) } else { Ok((mount, name)) }
}

/// Shows the keys of a mount, the form for a new key, or one key.
pub(super) async fn show(request: Arc<PageRequest>) -> PageResult {
    let (mount, name) = locate(&request).await?;
    if !name.is_empty() {
        return show_key(&request, &mount, &name, Ok(None)).await;
    }
    if request.query("view") == "new" {
        return request.show("New key", &NewKeyPage { request: &request, mount: &mount });
    }
    // Policies from Vault allow only the second list, which has no details.
    let listing = match unless_denied(request.list(&format!("{mount}metadata")).await)? {
        None => unless_denied(request.list(&format!("{mount}keys")).await)?,
        listing => listing,
    };
    request.show("Keys", &ListPage { request: &request, mount: &mount, listing })
}

async fn show_key(
    request: &PageRequest,
    mount: &str,
    name: &str,
    result: Result<Option<OperationResult>, ApiError>,
) -> PageResult {
    let key: Option<TransitKey> =
        unless_denied(request.read(&format!("{mount}keys/{name}")).await.and_then(|key| key.parse()))?;
    // The URL can have an alias or the id. Policies and confirmations use the name.
    if let Some(key) = key.as_ref().filter(|key| key.name != name && !request.is_post()) {
        return redirect(&url(mount, &key.name));
    }
    let metadata = unless_denied(
        request.read(&format!("{mount}keys/{name}/metadata")).await.and_then(|metadata| metadata.parse()),
    )?;
    let changes = CHANGES.iter().map(|(change, ..)| format!("{mount}keys/{name}/{change}"));
    let paths: Vec<_> = changes
        .chain(OPERATIONS.iter().map(|(operation, ..)| format!("{mount}{operation}/{name}")))
        .collect();
    let capabilities = request.capabilities(&paths.iter().map(String::as_str).collect::<Vec<_>>()).await?;
    let (outcome, error) = result.map_or_else(|error| (None, Some(error)), |outcome| (outcome, None));
    request.show_with(
        error,
        name,
        &KeyPage {
            request,
            mount,
            name,
            key: key.as_ref(),
            metadata: metadata.as_ref(),
            capabilities,
            outcome,
        },
    )
}

/// Creates a key, changes one, or tries an operation with it.
pub(super) async fn submit(request: Arc<PageRequest>) -> PageResult {
    if request.query("view") == "new" {
        return match create(&request).await {
            Ok(url) => redirect(&url),
            Err(error) => request.show_with(
                Some(error),
                "New key",
                &NewKeyPage { request: &request, mount: &request.path_below(PREFIX)? },
            ),
        };
    }
    let ((mount, name), action) = (locate(&request).await?, request.field("action"));
    let result = match OPERATIONS.iter().any(|(operation, ..)| *operation == action) {
        true => try_operation(&request, &format!("{mount}{action}/{name}"), action).await.map(Some),
        false => match run_action(&request, &format!("{mount}keys/{name}"), &name, action).await {
            Ok(_) => return redirect(&format!("{}?done={action}", url(&mount, &name))),
            Err(error) => Err(error),
        },
    };
    show_key(&request, &mount, &name, result).await
}

/// Creates a key. Returns the address of its page.
async fn create(request: &PageRequest) -> Result<String, ApiError> {
    let ((mount, _), name) = (locate(request).await?, request.field("name").trim());
    if name.is_empty() || name.contains('/') {
        return Err(ApiError::invalid("Enter a name without slashes."));
    }
    let mut tags = Map::new();
    for line in request.field("tags").lines().filter(|line| !line.trim().is_empty()) {
        let (name, value) =
            line.split_once('=').ok_or_else(|| ApiError::invalid("Write each tag as name=value."))?;
        tags.insert(name.trim().to_owned(), value.trim().into());
    }
    let (kind, parameter_set) = request.field("type").split_once(' ').unwrap_or((request.field("type"), ""));
    let mut fields = json!({
        "type": kind,
        "parameter_set": parameter_set,
        "description": request.field("description").trim(),
        "tags": tags,
        "auto_rotate_period": request.field_or("auto_rotate_period", "0"),
        "fail_if_exists": true,
    });
    if kind == "hmac" {
        fields["key_size"] = 32.into();
    }
    request.write(&format!("{mount}keys/{name}"), fields).await?;
    Ok(format!("{}?done=created", url(&mount, name)))
}

async fn run_action(
    request: &PageRequest,
    key_path: &str,
    name: &str,
    action: &str,
) -> Result<SecretJson, ApiError> {
    match action {
        "rotate" => {
            // Otherwise a form that is sent twice would rotate the key twice.
            let key: Option<TransitKey> =
                unless_denied(request.read(key_path).await.and_then(|key| key.parse()))?;
            if key.as_ref().is_none_or(|key| key.supports_signing) {
                request.check_confirmation(name)?;
            }
            let latest = key.map(|key| key.latest_version.to_string());
            if latest.is_some_and(|latest| latest != request.field_or("version", &latest)) {
                return Err(ApiError::invalid("Nothing was done, because the key was rotated a moment ago."));
            }
            request.write(&format!("{key_path}/rotate"), json!({})).await
        }
        "enable" | "cancel-deletion" => request.write(&format!("{key_path}/{action}"), json!({})).await,
        "disable" => {
            request.check_confirmation(name)?;
            request.write(&format!("{key_path}/disable"), json!({})).await
        }
        "schedule-deletion" => {
            request.check_confirmation(name)?;
            let days = request.field("days").trim().parse::<u16>();
            let days =
                days.map_err(|_| ApiError::invalid("The waiting time must be a whole number of days."))?;
            let after = format!("{}h", u32::from(days) * 24);
            request.call(Delete, &format!("{key_path}/scheduled"), json!({ "after": after })).await
        }
        _ => Err(ApiError::Malformed),
    }
}

async fn try_operation(
    request: &PageRequest,
    path: &str,
    operation: &str,
) -> Result<OperationResult, ApiError> {
    let input = request.text_area("input");
    let encoded = || STANDARD.encode(input.expose());
    let mut fields = match operation {
        // Otherwise a key that was deleted meanwhile would be created again.
        "encrypt" => json!({ "plaintext": encoded(), "upsert": false }),
        "decrypt" => json!({ "ciphertext": input.expose().trim() }),
        "sign" => json!({ "input": encoded() }),
        _ => json!({ "input": encoded(), "signature": request.field("signature").trim() }),
    };
    if !request.field("context").is_empty() {
        fields["context"] = STANDARD.encode(request.field("context")).into();
    }
    let answer = request.write(path, fields).await?;
    let value =
        |label, field| OperationResult::Value(label, SecretString::new(answer.text(field).to_owned()));
    Ok(match operation {
        "encrypt" => value("Ciphertext", "ciphertext"),
        "sign" => value("Signature", "signature"),
        "verify" => OperationResult::Verified(answer.flag("valid")),
        _ => {
            let bytes = STANDARD.decode(answer.text("plaintext")).ok().map(SecretBytes::from);
            match bytes
                .and_then(|bytes| SecretString::try_from(bytes).ok())
                .filter(|text| format::is_plain(text.expose()))
            {
                Some(text) => OperationResult::Value("Plaintext", text),
                None => value("Plaintext in base64", "plaintext"),
            }
        }
    })
}
