//! The page that initializes a vault, and shows its keys once.

use std::sync::Arc;

use askama::Template;
use keystead_client::documents::{InitKeys, SealStatus};
use keystead_raft::wall_ms;
use serde_json::json;

use super::{
    format, origin,
    page::{PageResult, redirect},
    page_request::{PageRequest, SecretJson},
};
use crate::core::node::InitRequest;
use crate::{
    core::node::{CANNOT_JOIN_YET, REACHES_NO_MEMBER},
    logical::{ApiError, Operation::Update},
    seal::remove_pgp_armor,
};

#[derive(Template)]
#[template(path = "init.html")]
struct InitForm<'a> {
    request: &'a PageRequest,
    status: &'a SealStatus,
}

impl InitForm<'_> {
    /// Whether the node has found a cluster, and waits until a member can add it.
    fn waits_for_a_cluster(&self) -> bool {
        self.status.warnings.iter().any(|warning| warning.contains(CANNOT_JOIN_YET))
    }

    /// Whether the node may belong to a cluster that it cannot reach at the moment.
    fn may_have_a_cluster(&self) -> bool {
        self.status.warnings.iter().any(|warning| warning.contains(REACHES_NO_MEMBER))
    }
}

/// One printed page, with a key or the root token.
struct Sheet<'a> {
    title: String,
    purpose: String,
    value: &'a str,
    is_encrypted: bool,
}

#[derive(Template)]
#[template(path = "init_keys.html")]
struct KeySheets<'a> {
    sheets: Vec<Sheet<'a>>,
    address: &'a str,
    created: String,
}

/// Shows the form.
pub(super) async fn show(request: Arc<PageRequest>) -> PageResult {
    let status = request.seal_status().await?;
    match status.initialized {
        true => redirect("/ui/"),
        false => request.show("Initialize", &InitForm { request: &request, status: &status }),
    }
}

/// Initializes the vault, and shows a sheet for each key.
pub(super) async fn submit(request: Arc<PageRequest>) -> PageResult {
    let status = request.seal_status().await?;
    if status.initialized {
        return Err(ApiError::invalid("This vault is already initialized. Its keys cannot be shown again."));
    }
    let form = InitForm { request: &request, status: &status };
    match initialize(&form).await {
        Ok(keys) => {
            let sheets = KeySheets {
                sheets: sheets(&request, keys.parse()?),
                address: origin::of(&request.head).unwrap_or_default(),
                created: format::time(wall_ms()),
            };
            request.show("Hand out the keys", &sheets)
        }
        Err(error) => request.show_with(Some(error), "Initialize", &form),
    }
}

async fn initialize(form: &InitForm<'_>) -> Result<SecretJson, ApiError> {
    let request = form.request;
    if form.may_have_a_cluster() && request.field("is_first_node").is_empty() {
        return Err(ApiError::invalid("Confirm that no other node of this cluster is initialized."));
    }
    let number = |name: &str| {
        let parsed = request.field_or(name, "0").trim().parse::<u8>().map(u64::from);
        parsed.map_err(|_| ApiError::invalid("The numbers of keys must be whole numbers up to 255."))
    };
    let keys = |name: &str| pgp_keys(request.text_area(name).expose());
    let mut fields = match form.status.recovery_seal {
        true => InitRequest {
            recovery_shares: number("shares")?,
            recovery_threshold: number("threshold")?,
            recovery_pgp_keys: keys("pgp_keys")?,
            break_glass_shares: number("break_glass_shares")?,
            break_glass_threshold: number("break_glass_threshold")?,
            break_glass_pgp_keys: keys("break_glass_pgp_keys")?,
            ..InitRequest::default()
        },
        false => InitRequest {
            secret_shares: number("shares")?,
            secret_threshold: number("threshold")?,
            pgp_keys: keys("pgp_keys")?,
            ..InitRequest::default()
        },
    };
    match keys("root_token_pgp_key")?.as_slice() {
        [] => {}
        [key] => fields.root_token_pgp_key = key.as_str().into(),
        _ => return Err(ApiError::invalid("Only one PGP key can encrypt the root token.")),
    }
    request.call_public(Update, "sys/init", json!(fields)).await
}

/// Converts ASCII-armored keys, or keys in base64 on a line each, into the form that the API takes.
fn pgp_keys(text: &str) -> Result<Vec<String>, ApiError> {
    const BEGIN: &str = "-----BEGIN PGP";
    if !text.contains(BEGIN) {
        return Ok(text.split_whitespace().map(str::to_owned).collect());
    }
    let keys = text.split(BEGIN).skip(1).map(remove_pgp_armor).collect::<Result<_, _>>();
    keys.map_err(|error| ApiError::invalid(format!("A PGP key is damaged. Export it again. ({error})")))
}

fn sheets<'a>(request: &PageRequest, keys: InitKeys<'a>) -> Vec<Sheet<'a>> {
    let has_keys = |field: &str| !request.field(field).trim().is_empty();
    let mut sheets = Vec::new();
    for (values, name, prefix, purpose) in [
        (keys.keys_base64, "Unseal key", "", "unseal the vault after a restart"),
        (
            keys.recovery_keys_base64.unwrap_or_default(),
            "Recovery key",
            "",
            "create a root token or replace these keys",
        ),
        (
            keys.break_glass_keys_base64,
            "Break-glass key",
            "break_glass_",
            "unseal the vault if its seals are lost",
        ),
    ] {
        let threshold = request.field(&format!("{prefix}threshold"));
        sheets.extend(values.iter().zip(1..).map(|(value, number)| Sheet {
            title: format!("{name} {number} of {}", values.len()),
            purpose: format!(
                "Any {threshold} of these {} keys {purpose}. Give each key to a different person.",
                values.len()
            ),
            value,
            is_encrypted: has_keys(&format!("{prefix}pgp_keys")),
        }));
    }
    sheets.push(Sheet {
        title: "Root token".to_owned(),
        purpose: "It may do everything. Use it to set up other logins, and then revoke it.".to_owned(),
        value: keys.root_token,
        is_encrypted: has_keys("root_token_pgp_key"),
    });
    sheets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_keys_can_be_pasted() {
        let armored = |body: &str| {
            format!(
                "-----BEGIN PGP PUBLIC KEY BLOCK-----\nComment: x\n\n{body}\n=abcd\n-----END PGP PUBLIC KEY BLOCK-----\n"
            )
        };
        assert_eq!(pgp_keys(&(armored("AAAA\nBBBB") + &armored("CCCC"))).unwrap(), ["AAAABBBB", "CCCC"]);
        assert_eq!(pgp_keys(" AAAA\nBBBB\n").unwrap(), ["AAAA", "BBBB"]);
        assert!(pgp_keys(&armored("A!")).is_err());
    }
}
