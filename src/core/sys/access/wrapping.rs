//! Response wrapping: the vault keeps the response, and the client gets a token that unwraps it
//! once.

use bincode::{Decode, Encode};
use serde::Serialize;
use serde_json::{Map, Value};

use super::tokens::TokenField;
use crate::{
    core::{
        Core,
        pipeline::{Access, Audited, Call, Caller, Route, UncheckedCall, reads, route, writes},
    },
    lease::{WRAPPING_POLICY, wrapped_path},
    logical::{
        ApiError, Auth, HandlerResult, Logical,
        Operation::{self, Read, Update},
        Request, Response, ResponseBody, WrapInfo,
        fields::AnyFields,
        go_json, json, new_request_id,
        record::record,
        time::rfc3339,
        uuid,
    },
    secret::{SecretBytes, SecretString},
    state::{LeaseLimits, Transaction},
    token::{self, TokenHash, TokenRecord, TokenRequest, Unsealed},
};

const UNWRAP_PATH: &str = "sys/wrapping/unwrap";

/// The endpoints below `sys/wrapping`.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route("sys/wrapping/wrap", &[Update], Access::Token, writes(wrap_data)),
        route("sys/wrapping/lookup", &[Read, Update], Access::Public, reads(lookup)).without_field_warnings(),
        route("sys/wrapping/rewrap", &[Update], Access::Token, writes(rewrap)).without_field_warnings(),
        // A wrapping token that unwraps itself needs no policy: see `unwraps_own_token`.
        route(UNWRAP_PATH, &[Update], Access::Token, writes(unwrap)).without_field_warnings(),
    ]
}

fn lookup(call: &Call<'_>, sent: TokenField, txn: &mut Transaction) -> HandlerResult {
    let (_, _, wrapped) = sent_wrapping_token(call, &sent, txn)?;
    Ok(ResponseBody::data(json::object([
        ("creation_path", wrapped.path.as_str().into()),
        ("creation_time", rfc3339(wrapped.created_ms).into()),
        ("creation_ttl", wrapped.ttl_s.into()),
    ])))
}

fn rewrap(call: &Call<'_>, sent: TokenField, txn: &mut Transaction) -> HandlerResult {
    let (hash, record, mut wrapped) = sent_wrapping_token(call, &sent, txn)?;
    token::revoke(txn, hash, &record)?;
    wrapped.created_ms = txn.now_ms();
    store_wrapped(&wrapped, String::new(), call.unsealed, txn)
}

fn unwrap(call: &Call<'_>, sent: TokenField, txn: &mut Transaction) -> HandlerResult {
    let (hash, record, wrapped) = sent_wrapping_token(call, &sent, txn)?;
    token::revoke(txn, hash, &record)?;
    Response::decode_result(call.request.id, &wrapped.response)?.result
}

/// Returns the wrapping token that a request names, or else the caller's own, with its response.
fn sent_wrapping_token(
    call: &Call<'_>,
    sent: &TokenField,
    txn: &mut Transaction,
) -> Result<(TokenHash, TokenRecord, Wrapped), ApiError> {
    let token = Some(&sent.token).filter(|sent| !sent.is_empty()).or(call.request.token.as_ref());
    let token = token.ok_or_else(ApiError::unauthenticated)?;
    call.core.wrapped(token, call.unsealed, txn)?.ok_or_else(|| ApiError::invalid(INVALID))
}

/// Returns the data of a request, for a response that is then wrapped.
fn wrap_data(call: &Call<'_>, _: AnyFields, _: &mut Transaction) -> HandlerResult {
    match call.request.wrap_ttl_s {
        Some(_) => Ok(ResponseBody::data(call.request.data.clone())),
        None => Err(ApiError::invalid("endpoint requires response wrapping to be used")),
    }
}

/// A wrapped response.
#[derive(Encode, Decode)]
struct Wrapped {
    created_ms: u64,
    ttl_s: u64,
    /// The path of the request.
    path: String,
    /// The response, encoded by [`Response::encode_result`].
    response: SecretBytes,
}
record!(Wrapped, WRAPPED);

/// The error message for requests whose response cannot be wrapped.
pub(in crate::core) const NOT_WRAPPED: &str =
    "responses of this path cannot be wrapped: send the request without the X-Vault-Wrap-TTL header";
/// Path of wrapped responses in old releases of Vault, before `sys/wrapping/unwrap`.
const RESPONSE_PATH: &str = "cubbyhole/response";
const DEPRECATED: &str = "Reading from 'cubbyhole/response' is deprecated. Please use sys/wrapping/unwrap to unwrap \
                          responses, as it provides additional security checks and other benefits.";
const INVALID: &str = "wrapping token is not valid or does not exist";

/// A response as Vault writes it in JSON, without the line feed at its end.
#[derive(Serialize)]
struct Document<'a> {
    request_id: String,
    lease_id: &'a str,
    renewable: bool,
    lease_duration: u64,
    data: &'a Option<Map<String, Value>>,
    wrap_info: &'a Option<Box<WrapInfo>>,
    warnings: Option<&'a Vec<String>>,
    auth: &'a Option<Box<Auth>>,
}

/// Whether a token can only unwrap a response. Clients cannot create such tokens themselves.
pub(in crate::core) fn is_wrapping_token(record: &TokenRecord) -> bool {
    record.policies == [WRAPPING_POLICY]
}

/// Whether a request reads `cubbyhole/response`, which unwraps the response of its token.
pub(in crate::core) fn reads_response(record: &TokenRecord, request: &Request) -> bool {
    is_wrapping_token(record)
        && request.operation == Operation::Read
        && request.path.as_str() == RESPONSE_PATH
}

/// Whether a request unwraps the token in its own header. It then needs no policy.
pub(in crate::core) fn unwraps_own_token(request: &Request) -> bool {
    if request.operation != Operation::Update || request.path.as_str() != UNWRAP_PATH {
        return false;
    }
    let own = request.token.as_ref().map(SecretString::expose);
    // The client has sent both tokens, so the time of the comparison reveals nothing.
    match request.data.get("token") {
        None | Some(Value::Null) => true,
        Some(sent) => sent.as_str().is_some_and(|sent| sent.is_empty() || Some(sent) == own),
    }
}

/// Whether a client may store a wrapped response: it has logged in, or has a valid token.
fn may_wrap(call: &UncheckedCall<'_>, audited: &Audited, txn: &mut Transaction) -> Result<bool, ApiError> {
    let UncheckedCall { core, request, route, unsealed, .. } = *call;
    let has_used_token = matches!(audited.caller(), Caller::Holder(_)) && route.counts_use();
    if has_used_token || audited.is_login() {
        return Ok(true);
    }
    // The other routes do not count a use of the token. So a use-limited token is refused, because
    // it could store any number of responses.
    let Some(token) = &request.token else { return Ok(false) };
    let record = core.lookup_token(token, unsealed, txn)?;
    match record.filter(|record| record.uses_left == 0 && record.admits(&request.client_address)) {
        Some(record) => Ok(!core.policies.acl(&record, unsealed, txn)?.is_entity_refused),
        None => Ok(false),
    }
}

/// Stores a response in the vault and returns the wrapping token that unwraps it.
///
/// The token lives at most for the `max_lease_ttl` of the server.
///
/// # Errors
/// [`ApiError::Invalid`] for a response that cannot be wrapped, and 403 for a client without a
/// valid token. Nothing of the request is then done.
pub(in crate::core) fn wrap(
    answer: ResponseBody,
    ttl_s: u64,
    call: &UncheckedCall<'_>,
    audited: &Audited,
    txn: &mut Transaction,
) -> HandlerResult {
    let UncheckedCall { core, request, unsealed, .. } = *call;
    let accessor = match &answer {
        // The login waits for its MFA code. It has no token yet, and must not store one.
        ResponseBody::Logical(Logical { auth: Some(auth), .. }) if auth.mfa_requirement.is_some() => {
            return Ok(answer);
        }
        ResponseBody::Logical(Logical { auth: Some(auth), .. }) => auth.accessor.clone(),
        // With the accessor of a secret id, its creator can still revoke it. Below other paths the
        // field may be secret.
        ResponseBody::Logical(Logical { data: Some(data), .. })
            if request.path.as_str().starts_with("auth/") =>
        {
            data.get("secret_id_accessor").and_then(Value::as_str).unwrap_or_default().to_owned()
        }
        ResponseBody::Logical(_) | ResponseBody::NotFound(_) | ResponseBody::KvVersion(_) => String::new(),
        ResponseBody::NoContent | ResponseBody::Redirect { .. } => return Ok(answer),
        ResponseBody::Raw(_)
        | ResponseBody::Health { .. }
        | ResponseBody::Text { .. }
        | ResponseBody::Http(_)
        | ResponseBody::Download(_) => {
            return Err(ApiError::invalid(NOT_WRAPPED));
        }
    };
    if !may_wrap(call, audited, txn)? {
        return Err(ApiError::Forbidden(
            "permission denied: response wrapping needs a valid token; send one, or omit X-Vault-Wrap-TTL"
                .to_owned(),
        ));
    }
    let ttl_s = ttl_s.min(core.lease_limits().max_s);
    let response =
        Response { id: new_request_id(), result: Ok(answer) }.encode_result(txn.feature_level())?;
    let created_ms = txn.now_ms();
    let wrapped = Wrapped { created_ms, ttl_s, path: request.path.as_str().to_owned(), response };
    store_wrapped(&wrapped, accessor, unsealed, txn)
}

/// Stores a wrapped response and creates its token.
fn store_wrapped(
    wrapped: &Wrapped,
    wrapped_accessor: String,
    unsealed: &Unsealed,
    txn: &mut Transaction,
) -> HandlerResult {
    let ttl_s = wrapped.ttl_s;
    let limits = LeaseLimits { default_s: ttl_s, max_s: ttl_s };
    let issued = token::issue(
        txn,
        unsealed,
        TokenRequest {
            policies: vec![WRAPPING_POLICY.to_owned()],
            is_internal: true,
            no_default_policy: true,
            ttl_s,
            explicit_max_ttl_s: ttl_s,
            num_uses: 1,
            renewable: false,
            display_name: "wrapping".to_owned(),
            ..TokenRequest::new(&wrapped.path, limits)
        },
    )?;
    let hash = token::token_hash(&unsealed.token_key, &issued.token)
        .ok_or_else(|| ApiError::internal("hashing a token", &"it is malformed"))?;
    let path = wrapped_path(&hash);
    txn.store(&path, wrapped)?;
    metrics::counter!("keystead_responses_wrapped_total").increment(1);
    let wrap_info = WrapInfo {
        token: issued.token,
        accessor: issued.record.accessor,
        ttl: ttl_s,
        creation_time: rfc3339(wrapped.created_ms),
        creation_path: wrapped.path.clone(),
        wrapped_accessor,
    };
    Ok(ResponseBody::Logical(Logical { wrap_info: Some(Box::new(wrap_info)), ..Logical::default() }))
}

impl Core {
    /// Handles `cubbyhole/response`: returns the wrapped response and revokes its token.
    pub(in crate::core) fn read_response(
        &self,
        request: &Request,
        token: &SecretString,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> HandlerResult {
        if request.operation != Operation::Read {
            return Err(ApiError::PermissionDenied);
        }
        let (hash, record, wrapped) = self.wrapped(token, unsealed, txn)?.ok_or(ApiError::NotFound)?;
        token::revoke(txn, hash, &record)?;
        let (ResponseBody::Logical(response) | ResponseBody::NotFound(response)) =
            Response::decode_result(request.id, &wrapped.response)?.result?
        else {
            return Err(ApiError::internal(
                "reading a wrapped response",
                &"it is not a JSON document of Vault",
            ));
        };
        let document = Document {
            request_id: uuid::format(&request.id.0),
            lease_id: &response.lease_id,
            renewable: response.renewable,
            lease_duration: response.lease_duration_s,
            data: &response.data,
            wrap_info: &response.wrap_info,
            warnings: (!response.warnings.is_empty()).then_some(&response.warnings),
            auth: &response.auth,
        };
        let data = json::object([("response", go_json::to_string(&document).into())]);
        Ok(ResponseBody::data(data).with_warnings(vec![DEPRECATED.to_owned()]))
    }

    /// The record of a valid wrapping token, and the response that it unwraps.
    fn wrapped(
        &self,
        token: &SecretString,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<Option<(TokenHash, TokenRecord, Wrapped)>, ApiError> {
        let Some(hash) = token::token_hash(&unsealed.token_key, token) else { return Ok(None) };
        let Some(record) = self.lookup_token(token, unsealed, txn)? else { return Ok(None) };
        if !is_wrapping_token(&record) {
            return Ok(None);
        }
        let path = wrapped_path(&hash);
        let Some(wrapped) = txn.load(&path)? else {
            return Ok(None);
        };
        Ok(Some((hash, TokenRecord::clone(&record), wrapped)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::core::{
        pipeline::{
            Action,
            routes::{self, ENGINE_ROUTES},
        },
        test_replica::{TestNode, cluster, logical, request},
        tests::token::{Client, root},
    };

    async fn wrapped<'a>(node: &'a TestNode, path: &str) -> Client<'a> {
        let mut request = request(Operation::Read, path, "{}");
        request.wrap_ttl_s = Some(60);
        let info = logical(node.core.handle(request).await.result.unwrap()).wrap_info.unwrap();
        Client { node, token: info.token.expose().to_owned() }
    }

    #[tokio::test]
    async fn no_route_answers_unwrapped_when_wrapping_is_asked_for() {
        let (leader, standby) = cluster();
        let mut wrapped = 0;
        for node in [&leader, &standby] {
            for route in routes::all().chain(ENGINE_ROUTES.iter()) {
                for operation in route.operations {
                    if matches!(route.path, "sys/seal" | "auth/token/revoke-self") {
                        continue;
                    }
                    let mut request = request(*operation, &route.path.replace('*', "x"), "{}");
                    request.wrap_ttl_s = Some(60);
                    match node.core.handle(request).await.result {
                        Ok(ResponseBody::Logical(answer)) => {
                            assert!(answer.wrap_info.is_some(), "{} {operation:?}", route.path);
                            assert!(answer.data.is_none() && answer.auth.is_none(), "{}", route.path);
                            wrapped += 1;
                        }
                        Ok(ResponseBody::NoContent) | Err(_) => {}
                        Ok(answer) => {
                            let harmless = matches!(route.action, Action::Local(_))
                                && !route.refuses_wrapping(*operation);
                            assert!(harmless, "{} {operation:?}: {answer:?}", route.path);
                        }
                    }
                }
            }
        }
        assert!(wrapped > 30, "{wrapped}");
    }

    #[tokio::test]
    async fn refused_wrapping_changes_nothing() {
        let (leader, standby) = cluster();
        for node in [&leader, &standby] {
            for path in ["sys/rekey/update", "sys/generate-root/attempt", "sys/rotate", "sys/loggers"] {
                let mut request = request(Operation::Update, path, r#"{"level":"trace"}"#);
                request.wrap_ttl_s = Some(60);
                let refused = node.core.handle(request).await.result;
                assert_eq!(refused, Err(ApiError::invalid(NOT_WRAPPED)), "{path}");
            }
            assert_eq!(*node.node.log_level.lock(), "info");
        }
    }

    #[tokio::test]
    async fn cubbyhole_response_is_the_wrapped_response() {
        let (leader, standby) = cluster();
        leader.write("secret/data/a", r#"{"data":{"p":1}}"#).await.unwrap();
        for node in [&leader, &standby] {
            let client = wrapped(node, "secret/data/a").await;
            let answer = logical(client.read(RESPONSE_PATH).await.unwrap());
            assert_eq!(answer.warnings, [DEPRECATED]);
            let text = answer.data.unwrap()["response"].as_str().unwrap().to_owned();
            let document: Value = serde_json::from_str(&text).unwrap();
            assert_eq!(document["data"]["data"], json!({ "p": 1 }));
            assert!(text.starts_with("{\"request_id\":") && text.ends_with(",\"auth\":null}"), "{text}");
            assert_eq!(client.read(RESPONSE_PATH).await, Err(ApiError::InvalidToken), "it is read once");

            // As in Vault, any other request that needs a token uses the wrapping token up.
            let client = wrapped(node, "secret/data/a").await;
            assert_eq!(client.write(RESPONSE_PATH, json!({ "a": 1 })).await, Err(ApiError::PermissionDenied));
            assert_eq!(client.read(RESPONSE_PATH).await, Err(ApiError::InvalidToken));

            // These do not.
            let client = wrapped(node, "secret/data/a").await;
            assert!(client.read("sys/internal/ui/mounts/secret").await.is_err());
            let other = root(node).write("sys/wrapping/unwrap", json!({ "token": "hvs.unknown" })).await;
            assert_eq!(other, Err(ApiError::invalid(INVALID)));
            client.write("sys/wrapping/lookup", json!({})).await.unwrap();
            client.write("sys/wrapping/unwrap", json!({})).await.unwrap();
        }
    }
}
