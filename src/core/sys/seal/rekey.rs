//! `sys/rekey/*`, `sys/rekey-recovery-key/*`, `sys/generate-root/*` and `sys/rotate`.
//!
//! Key shares authorize the first three. As in Vault, they also need a token, unless
//! `enable_unauthenticated_access` names the endpoint. A client with a token may read the nonce of
//! the attempt in progress, and cancel the attempt without it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    core::{
        Core,
        node::{GenerateRootRequest, RekeyRequest, RekeyTarget},
        pipeline::{Access, NodeCall, RequestContext, Route, effect, route, routes},
        sys::status::ShareField,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{self, Delete, Read, Update},
        Request, ResponseBody,
        fields::NoFields,
        go_json, json,
    },
    secret::SecretString,
    state::Transaction,
};

/// The endpoints that create new key shares, root tokens and barrier keys, such as `sys/rotate`.
pub(in crate::core) fn routes() -> Vec<Route> {
    let mut rows: Vec<(&str, &[Operation], _)> = Vec::new();
    for [init, update, verify] in [
        ["sys/rekey/init", "sys/rekey/update", "sys/rekey/verify"],
        ["sys/rekey-recovery-key/init", "sys/rekey-recovery-key/update", "sys/rekey-recovery-key/verify"],
    ] {
        rows.push((init, &[Read], effect(rekey_status)));
        rows.push((init, &[Update], effect(begin_rekey)));
        rows.push((init, &[Delete], effect(cancel_rekey)));
        rows.push((update, &[Update], effect(update_rekey)));
        rows.push((verify, &[Read], effect(verification_status)));
        rows.push((verify, &[Update], effect(verify_share)));
        rows.push((verify, &[Delete], effect(restart_verification)));
    }
    rows.push(("sys/generate-root/attempt", &[Read], effect(root_status)));
    rows.push(("sys/generate-root/attempt", &[Update], effect(begin_root)));
    rows.push(("sys/generate-root/attempt", &[Delete], effect(cancel_root)));
    rows.push(("sys/generate-root/update", &[Update], effect(update_root)));
    let rows = rows.into_iter().map(|(path, operations, handler)| {
        route(path, operations, Access::KeyShares, handler).ignoring_field_case()
    });
    rows.chain([route("sys/rotate", &[Update], Access::Sudo, effect(rotate))]).collect()
}

/// The field with the nonce of an attempt.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct NonceField {
    /// Nonce of the attempt in progress.
    pub nonce: String,
}

/// The fields that begin a rekey.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RekeyFields {
    /// Number of new shares.
    pub secret_shares: u64,
    /// Number of new shares that unseal the vault.
    pub secret_threshold: u64,
    /// An OpenPGP key for each share, in base64. Without keys the shares are in plaintext.
    pub pgp_keys: Vec<String>,
    /// If true, the vault keeps a backup of the encrypted shares. It needs pgp_keys.
    pub backup: bool,
    /// If true, the new shares become valid only after their holders have entered them.
    pub require_verification: bool,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct GenerateRootFields {
    /// One-time password that encodes the new token.
    otp: SecretString,
    /// Instead of a one-time password: an OpenPGP key in base64 that encrypts the new token.
    pgp_key: String,
}

async fn rekey_status(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    rekey(call, RekeyRequest::Status).await
}

async fn begin_rekey(call: NodeCall<'_>, fields: RekeyFields) -> HandlerResult {
    let RekeyFields { secret_shares: shares, secret_threshold: threshold, pgp_keys, backup, .. } = fields;
    let verify = fields.require_verification;
    rekey(call, RekeyRequest::Begin { shares, threshold, pgp_keys, backup, verify }).await
}

async fn cancel_rekey(call: NodeCall<'_>, sent: NonceField) -> HandlerResult {
    rekey(call, RekeyRequest::Cancel { nonce: sent.nonce }).await.map(|_| ResponseBody::NoContent)
}

async fn update_rekey(call: NodeCall<'_>, (share, sent): (ShareField, NonceField)) -> HandlerResult {
    rekey(call, RekeyRequest::Update { key: share.required()?, nonce: sent.nonce }).await
}

async fn verification_status(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    rekey(call, RekeyRequest::Verification).await
}

async fn verify_share(call: NodeCall<'_>, (share, sent): (ShareField, NonceField)) -> HandlerResult {
    rekey(call, RekeyRequest::Verify { key: share.required()?, nonce: sent.nonce }).await
}

async fn restart_verification(call: NodeCall<'_>, sent: NonceField) -> HandlerResult {
    rekey(call, RekeyRequest::RestartVerification { nonce: sent.nonce }).await
}

async fn root_status(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    generate_root(call, GenerateRootRequest::Status).await
}

async fn begin_root(call: NodeCall<'_>, fields: GenerateRootFields) -> HandlerResult {
    generate_root(call, GenerateRootRequest::Begin { otp: fields.otp, pgp_key: fields.pgp_key }).await
}

async fn cancel_root(call: NodeCall<'_>, sent: NonceField) -> HandlerResult {
    generate_root(call, GenerateRootRequest::Cancel { nonce: sent.nonce }).await?;
    Ok(ResponseBody::NoContent)
}

async fn update_root(call: NodeCall<'_>, (share, sent): (ShareField, NonceField)) -> HandlerResult {
    generate_root(call, GenerateRootRequest::Update { key: share.required()?, nonce: sent.nonce }).await
}

async fn rotate(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    call.core.node.rotate().await.map(|()| ResponseBody::NoContent)
}

/// Runs one step of replacing the key shares.
async fn rekey(call: NodeCall<'_>, step: RekeyRequest) -> HandlerResult {
    let NodeCall { core, request, context } = call;
    let target = match request.path.as_str().starts_with("sys/rekey-recovery-key/") {
        true => RekeyTarget::Recovery,
        false => RekeyTarget::Barrier,
    };
    let result = core.node.rekey(target, step, core.is_trusted(request, context).await?).await;
    answer(request, result.map(Value::Object))
}

/// Runs one step of generating a root token.
async fn generate_root(call: NodeCall<'_>, step: GenerateRootRequest) -> HandlerResult {
    let NodeCall { core, request, context } = call;
    let result = core.node.generate_root(step, core.is_trusted(request, context).await?).await;
    answer(request, result.map(Value::Object))
}

impl Core {
    /// Whether the client may know the nonce of the attempt in progress and cancel it: its token
    /// allowed this request, or is a root token.
    async fn is_trusted(&self, request: &Request, context: &RequestContext) -> Result<bool, ApiError> {
        let route = routes::find(&request.path, request.operation);
        if self.access(context, &route) != Access::OptionalToken {
            return Ok(true);
        }
        let Some(token) = &request.token else { return Ok(false) };
        let (unsealed, replica) = self.open()?;
        replica.read_barrier().await.map_err(|_| ApiError::NoLeader)?;
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        let record = self.lookup_token(token, &unsealed, &mut txn)?;
        Ok(record.is_some_and(|record| record.is_root()))
    }
}

fn answer(request: &Request, result: Result<Value, ApiError>) -> HandlerResult {
    match result {
        Ok(mut body) => {
            if request.operation != Operation::Update {
                return Ok(ResponseBody::Raw(go_json::to_string(&body)));
            }
            // The response may contain new shares.
            let text = go_json::shares_to_string(&body);
            json::wipe(&mut std::iter::once(&mut body));
            Ok(ResponseBody::Raw(text))
        }
        // The next leader does not know what the lost leader did with the first attempt.
        Err(ApiError::Invalid(_)) if request.retry && request.operation == Operation::Update => {
            Err(ApiError::OutcomeUnknown)
        }
        Err(error) => Err(error),
    }
}
