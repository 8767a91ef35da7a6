//! Authorizations and their challenges (RFC 8555, section 7.5).
//!
//! The first check of a challenge runs in the request that accepts it, so most clients never wait.
//! After a failure, a scheduled task repeats the check, also on the next leader. If the tasks of other
//! clients delay it, the next request for the state does the check. Requests get fair turns.

use std::{sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{
    ACME,
    account::Account,
    config::Server,
    directory::Directory,
    identifier::Identifier,
    jws::{self, Jws},
    order::{Order, Status},
    problem::{Kind, Problem},
    request::{Reply, json_response},
    time_text,
    validation::{Method, Validation},
};
use crate::{
    framework::MountView,
    logical::{ApiError, HttpResponse},
    secret::random_array,
    state::{Preparation, preparing_client},
};

/// The task that checks a challenge again.
pub(super) const RETRY_TASK: &str = "retry-challenge";
const MAX_CHECKS: u32 = 5;
/// The delay after a failed check is this time for each failure so far.
const RETRY_DELAY_MS: u64 = 3_000;
/// Time for one check, with all its redirects.
const CHECK_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a request waits for its turn. After that, the task does the check.
const REQUEST_WAIT: Duration = Duration::from_secs(1);
const TASK_WAIT: Duration = Duration::from_secs(20);

/// The proof that an account controls one identifier of an order.
#[derive(Encode, Decode)]
pub(super) struct Authorization {
    pub identifier: Identifier,
    token: String,
    accepted: Option<Accepted>,
    is_deactivated: bool,
}

/// The challenge that the client has chosen.
#[derive(Encode, Decode)]
struct Accepted {
    method: Method,
    status: Status,
    checks: u32,
    checked_ms: u64,
    error: Option<Problem>,
}

impl Authorization {
    pub fn new(identifier: Identifier) -> Self {
        Self { identifier, token: jws::encode(random_array::<24>()), accepted: None, is_deactivated: false }
    }

    /// Returns the status, without regard to the expiry of the order.
    pub fn status(&self) -> Status {
        match &self.accepted {
            _ if self.is_deactivated => Status::Deactivated,
            Some(accepted) if accepted.status != Status::Processing => accepted.status,
            _ => Status::Pending,
        }
    }

    /// Returns the types of its challenges. After the client has chosen one, the others are gone.
    fn methods(&self) -> &[Method] {
        match &self.accepted {
            Some(accepted) => std::slice::from_ref(&accepted.method),
            None => Method::all_for(&self.identifier),
        }
    }

    /// Returns the type of the accepted challenge, if the task for its next check is late.
    fn overdue(&self, now_ms: u64) -> Option<Method> {
        let accepted = self.accepted.as_ref().filter(|_| self.status() == Status::Pending)?;
        let late_ms = accepted.checked_ms + RETRY_DELAY_MS * u64::from(accepted.checks + 1);
        (now_ms >= late_ms).then_some(accepted.method)
    }

    fn challenge_json(&self, method: Method, id: &str, directory: &Directory<'_>) -> Value {
        let url = directory.url(&format!("challenge/{id}/{}", method.name()));
        let status = self.accepted.as_ref().map_or(Status::Pending, |accepted| accepted.status);
        let mut document =
            json!({ "type": method.name(), "url": url, "token": self.token, "status": status });
        match &self.accepted {
            Some(Accepted { error: Some(problem), .. }) => document["error"] = problem.to_json(),
            Some(Accepted { status: Status::Valid, checked_ms, .. }) => {
                document["validated"] = time_text(*checked_ms).into();
            }
            _ => {}
        }
        document
    }

    fn response(&self, document: &Value) -> HttpResponse {
        let response = json_response(200, document);
        if self.status() == Status::Pending { response.header("retry-after", "2") } else { response }
    }
}

#[derive(Deserialize)]
struct AuthorizationFields {
    status: Option<String>,
}

/// Handles `authorization/{auth_id}`: reads or deactivates an authorization.
pub(super) fn update_authorization(
    directory: &Directory<'_>,
    message: &Jws,
    account: Account,
    view: &mut MountView,
) -> Reply {
    let id = directory.request.param("auth_id");
    let (mut order, index) =
        find(&account.id, id, view)?.ok_or_else(|| Problem::not_found("the authorization"))?;
    if !message.payload.is_empty()
        && let Some(status) = message.fields::<AuthorizationFields>()?.status
    {
        if status != "deactivated" {
            return Kind::Malformed.fail("a client can only set the status deactivated");
        }
        // An order can be large, and a client can repeat this small request without end.
        if !order.authorizations[index].is_deactivated {
            order.authorizations[index].is_deactivated = true;
            order.save(view)?;
        }
    } else if let Some(method) = order.authorizations[index].overdue(view.now_ms()) {
        check(&directory.server, &account, &mut order, index, method, REQUEST_WAIT, view)?;
    }
    let authorization = &order.authorizations[index];
    let challenge = |method: &Method| authorization.challenge_json(*method, id, directory);
    let mut document = json!({
        "identifier": authorization.identifier.without_wildcard(),
        "status": if view.now_ms() < order.expires_ms { authorization.status() } else { Status::Expired },
        "expires": time_text(order.expires_ms),
        "challenges": authorization.methods().iter().map(challenge).collect::<Value>(),
    });
    if authorization.identifier.is_wildcard() {
        document["wildcard"] = true.into();
    }
    Ok(authorization.response(&document))
}

/// Handles `challenge/{auth_id}/{challenge_type}`: starts the validation, or only reads its state.
pub(super) fn accept(
    directory: &Directory<'_>,
    message: &Jws,
    account: Account,
    view: &mut MountView,
) -> Reply {
    let (id, name) = (directory.request.param("auth_id"), directory.request.param("challenge_type"));
    let missing = || Problem::not_found("the challenge");
    let (mut order, index) = find(&account.id, id, view)?.ok_or_else(missing)?;
    let authorization = &order.authorizations[index];
    let method = *authorization.methods().iter().find(|method| method.name() == name).ok_or_else(missing)?;
    let is_first = !message.payload.is_empty() && authorization.accepted.is_none();
    if is_first {
        message.fields::<IgnoredAny>()?;
        if authorization.is_deactivated || view.now_ms() >= order.expires_ms {
            return Kind::Malformed
                .fail("the authorization is deactivated or has expired; create a new order");
        }
    }
    if is_first || authorization.overdue(view.now_ms()).is_some() {
        check(&directory.server, &account, &mut order, index, method, REQUEST_WAIT, view)?;
    }
    let authorization = &order.authorizations[index];
    let up = format!("<{}>;rel=\"up\"", directory.url(&format!("authorization/{id}")));
    Ok(authorization.response(&authorization.challenge_json(method, id, directory)).header("link", up))
}

/// Checks a challenge again. It fails without a check if ACME or the account was disabled meanwhile.
pub(super) fn retry(account: &str, id: &str, view: &mut MountView) -> Result<(), ApiError> {
    let Some((mut order, index)) = find(account, id, view)? else { return Ok(()) };
    let authorization = &mut order.authorizations[index];
    let (Status::Pending, Some(accepted)) = (authorization.status(), &mut authorization.accepted) else {
        return Ok(());
    };
    match Server::if_enabled(view)?.zip(Account::load(account, view)?) {
        Some((server, account)) if account.check_usable(&server).is_ok() => {
            let method = accepted.method;
            check(&server, &account, &mut order, index, method, TASK_WAIT, view)
        }
        _ => {
            accepted.status = Status::Invalid;
            order.save(view)
        }
    }
}

/// Returns the order that has an authorization, and its position there.
fn find(account: &str, id: &str, view: &mut MountView) -> Result<Option<(Order, usize)>, ApiError> {
    let (order_id, index) = id.rsplit_once('-').unwrap_or_default();
    let found = Order::load(account, order_id, view)?.zip(index.parse::<usize>().ok());
    Ok(found.filter(|(order, index)| *index < order.authorizations.len()))
}

/// The result of a check. `None` if it did not get its turn.
type Checked = Option<Result<(), Problem>>;

/// Checks a challenge outside of the transaction, and stores the result.
fn check(
    server: &Arc<Server>,
    account: &Account,
    order: &mut Order,
    index: usize,
    method: Method,
    wait: Duration,
    view: &mut MountView,
) -> Result<(), ApiError> {
    let id = order.authorization_id(index);
    let Authorization { identifier, token, accepted, .. } = &mut order.authorizations[index];
    view.prepare(|_| {
        let expected = format!("{token}.{}", account.key.thumbprint());
        let validation =
            Validation { method, host: identifier.without_wildcard(), token: token.clone(), expected };
        Ok(Preparation::new(run_in_turn(Arc::clone(server), validation, wait)))
    })?;
    let checked: Checked = view.prepared()?;
    let checks = accepted.as_ref().map_or(0, |accepted| accepted.checks) + u32::from(checked.is_some());
    let status = match &checked {
        Some(Ok(())) => Status::Valid,
        Some(Err(problem)) if checks >= MAX_CHECKS || problem.kind == Kind::RejectedIdentifier => {
            Status::Invalid
        }
        _ => Status::Processing,
    };
    let error = checked.and_then(Result::err);
    if status == Status::Processing {
        // Retries have their own queue, so that silent hosts do not delay other tasks, such as the CRL.
        view.schedule_call(
            ACME,
            view.now_ms() + RETRY_DELAY_MS * u64::from(checks),
            &[ACME, RETRY_TASK, &account.id, &id],
        )?;
    } else {
        report(method, identifier.to_string(), account.id.clone(), error.clone(), view);
    }
    *accepted = Some(Accepted { method, status, checks, checked_ms: view.now_ms(), error });
    order.save(view)
}

async fn run_in_turn(
    server: Arc<Server>,
    validation: Validation,
    wait: Duration,
) -> Result<Checked, ApiError> {
    let Ok(_turn) = server.checks.acquire_within(&preparing_client(), wait).await else { return Ok(None) };
    let late = |_| Kind::Connection.fail(format!("the check of {} has timed out", validation.host));
    Ok(Some(timeout(CHECK_TIMEOUT, validation.run(&server.network)).await.unwrap_or_else(late)))
}

/// Counts a challenge that has ended, and logs a failure.
fn report(method: Method, name: String, account: String, error: Option<Problem>, view: &mut MountView) {
    let mount = view.mount_path().to_owned();
    view.after_commit(move || {
        let (method, result) = (method.name(), if error.is_none() { "valid" } else { "invalid" });
        metrics::counter!("keystead_acme_challenges_total", "type" => method, "result" => result)
            .increment(1);
        if let Some(problem) = error {
            tracing::info!(
                mount,
                account,
                name,
                method,
                reason = problem.detail,
                "an ACME challenge has failed"
            );
        }
    });
}
