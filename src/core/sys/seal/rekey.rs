//! `sys/rekey/*`, `sys/rekey-recovery-key/*`, `sys/generate-root/*` and `sys/rotate`.
//!
//! Key shares authorize the first three. As in Vault, they also need a token, unless
//! `enable_unauthenticated_access` names the endpoint. A client with a token may read the nonce of
//! the attempt in progress, and cancel the attempt without it.

use serde_json::Value;

use crate::{
    core::{
        Core,
        node::{GenerateRootRequest, RekeyRequest, RekeyTarget},
        pipeline::{
            context::RequestContext,
            route::{Access, Action, FieldType, FieldTypes, Route, route},
            routes,
        },
    },
    logical::{
        error::ApiError,
        fields::Fields,
        go_json, json,
        request::{
            Operation::{self, Delete, Read, Update},
            Request,
        },
        response::ResponseBody,
    },
    secret::SecretString,
    state::transaction::Transaction,
};

const REKEY: Action = Action::Effect(|core, request, context| Box::pin(core.rekey(request, context)));
const GENERATE_ROOT: Action =
    Action::Effect(|core, request, context| Box::pin(core.generate_root(request, context)));

const NEW_SHARES: FieldTypes = &[
    (FieldType::Integer, &["secret_shares", "secret_threshold"]),
    (FieldType::Array, &["pgp_keys"]),
    (FieldType::Boolean, &["backup", "require_verification"]),
];
const SHARE: FieldTypes = &[(FieldType::String, &["key", "nonce"])];

/// The endpoints that create new key shares, root tokens and barrier keys, such as `sys/rotate`.
pub(in crate::core) const ROUTES: &[Route] = &[
    for_key_holders("sys/rekey/init", &[Read, Update, Delete], REKEY, NEW_SHARES),
    for_key_holders("sys/rekey/update", &[Update], REKEY, SHARE),
    for_key_holders("sys/rekey/verify", &[Read, Update, Delete], REKEY, SHARE),
    for_key_holders("sys/rekey-recovery-key/init", &[Read, Update, Delete], REKEY, NEW_SHARES),
    for_key_holders("sys/rekey-recovery-key/update", &[Update], REKEY, SHARE),
    for_key_holders("sys/rekey-recovery-key/verify", &[Read, Update, Delete], REKEY, SHARE),
    for_key_holders(
        "sys/generate-root/attempt",
        &[Read, Update, Delete],
        GENERATE_ROOT,
        &[(FieldType::String, &["otp", "pgp_key"])],
    ),
    for_key_holders("sys/generate-root/update", &[Update], GENERATE_ROOT, SHARE),
    route(
        "sys/rotate",
        &[Update],
        Access::Sudo,
        Action::Effect(|core, _, _| {
            Box::pin(async move { core.node.rotate().await.map(|()| ResponseBody::NoContent) })
        }),
    ),
];

const fn for_key_holders(
    path: &'static str,
    operations: &'static [Operation],
    action: Action,
    fields: FieldTypes,
) -> Route {
    route(path, operations, Access::KeyShares, action).fields(fields).ignoring_field_case()
}

impl Core {
    /// Replaces the key shares, step by step.
    async fn rekey(&self, request: &Request, context: &RequestContext) -> Result<ResponseBody, ApiError> {
        let fields = Fields(&request.data);
        let path = request.path.as_str();
        let target = match path.starts_with("sys/rekey-recovery-key/") {
            true => RekeyTarget::Recovery,
            false => RekeyTarget::Barrier,
        };
        let step = path.rsplit('/').next().unwrap_or_default();
        let nonce = fields.text_or_empty("nonce")?;
        let asked = match (step, request.operation) {
            ("verify", Operation::Read) => RekeyRequest::Verification,
            ("verify", Operation::Delete) => RekeyRequest::RestartVerification { nonce },
            ("verify", _) => RekeyRequest::Verify { key: key(&fields)?, nonce },
            ("update", _) => RekeyRequest::Update { key: key(&fields)?, nonce },
            (_, Operation::Read) => RekeyRequest::Status,
            (_, Operation::Delete) => RekeyRequest::Cancel { nonce },
            _ => RekeyRequest::Begin {
                shares: fields.count("secret_shares")?,
                threshold: fields.count("secret_threshold")?,
                pgp_keys: fields.texts("pgp_keys")?.unwrap_or_default(),
                backup: fields.flag("backup")?.unwrap_or(false),
                verify: fields.flag("require_verification")?.unwrap_or(false),
            },
        };
        let cancels = matches!(asked, RekeyRequest::Cancel { .. });
        let result = self.node.rekey(target, asked, self.is_trusted(request, context).await?).await;
        answer(request, cancels, result.map(Value::Object))
    }

    /// Generates a root token, step by step.
    async fn generate_root(
        &self,
        request: &Request,
        context: &RequestContext,
    ) -> Result<ResponseBody, ApiError> {
        let fields = Fields(&request.data);
        let asked = match request.operation {
            Operation::Read => GenerateRootRequest::Status,
            Operation::Delete => GenerateRootRequest::Cancel { nonce: fields.text_or_empty("nonce")? },
            _ if request.path.as_str().ends_with("/update") => {
                GenerateRootRequest::Update { key: key(&fields)?, nonce: fields.text_or_empty("nonce")? }
            }
            _ => GenerateRootRequest::Begin {
                otp: SecretString::new(fields.text_or_empty("otp")?),
                pgp_key: fields.text_or_empty("pgp_key")?,
            },
        };
        let cancels = matches!(asked, GenerateRootRequest::Cancel { .. });
        let result = self.node.generate_root(asked, self.is_trusted(request, context).await?).await;
        answer(request, cancels, result.map(Value::Object))
    }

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

fn key(fields: &Fields<'_>) -> Result<SecretString, ApiError> {
    let key = fields.text("key")?.filter(|key| !key.is_empty());
    key.map(SecretString::new)
        .ok_or_else(|| ApiError::invalid("'key' must be specified in request body as JSON"))
}

fn answer(
    request: &Request,
    cancels: bool,
    result: Result<Value, ApiError>,
) -> Result<ResponseBody, ApiError> {
    match result {
        Ok(_) if cancels => Ok(ResponseBody::NoContent),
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
