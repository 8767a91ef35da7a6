//! Renews and revokes the leases of the program's secrets.

use std::time::Duration;

use futures_util::future::{join_all, select_all};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout_at};

use super::child::TIME_TO_STOP;
use crate::cli::{Envelope, Error, Outcome, RequestError, Session, response::data_of};

/// Longest pause between two renewals of a secret. A renewal also notices a revocation.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Shortest pause between two requests for one lease.
const MIN_PAUSE: Duration = Duration::from_millis(250);
/// Time limit of a request before or after the program. The next one goes to another node.
const REQUEST_TIME: Duration = Duration::from_secs(5);
/// Time for which such a request is repeated.
const RETRY_TIME: Duration = Duration::from_secs(15);

/// The lease of a secret, or that of the token. A secret ends with its token.
pub struct Lease {
    /// What messages call it.
    name: String,
    /// `None` for the token.
    id: Option<String>,
    /// When the first request was sent. The lease began no earlier.
    requested: Instant,
    ttl: Duration,
    renewable: bool,
}

impl Lease {
    /// Returns the lease in the response to a read of `path`, if it has one.
    pub fn of_secret(path: &str, response: &Envelope, requested: Instant) -> Option<Self> {
        let id = response.field("lease_id")?.as_str().filter(|id| !id.is_empty())?.to_owned();
        Some(Self {
            name: format!("the lease of {path}"),
            id: Some(id),
            requested,
            ttl: seconds(&response.field("lease_duration")?),
            renewable: response.field("lease_renewable")? == true,
        })
    }

    /// Returns the lease of the session's token. `None` if the token does not expire.
    pub async fn of_token(session: &Session) -> Outcome<Option<Self>> {
        let requested = Instant::now();
        let token =
            send_with_retries(session, "GET", "auth/token/lookup-self", None).await.map_err(|error| {
                let advice = "A secret with a lease needs a token with the policy \"default\".";
                Error::api("Error looking up the token", &error)
                    .with_advice((error.status() == Some(403)).then(|| advice.to_owned()))
            })?;
        let token = data_of(Some(token));
        if token["num_uses"].as_i64().is_some_and(|uses| uses != 0) {
            let text = "Cannot renew a lease with a token that has limited uses, because its last use revokes \
                        the lease. Use a token without this limit.";
            return Err(Error::new(text).with_code(2));
        }
        Ok(token["expire_time"].is_string().then(|| Self {
            name: "the token".to_owned(),
            id: None,
            requested,
            ttl: seconds(&token["ttl"]),
            renewable: token["renewable"] == true,
        }))
    }

    /// Renews the lease for as long as possible, and then returns the reason. If the lease expires,
    /// that is early enough for the program to finish its work.
    async fn keep(&self, session: &Session) -> String {
        let margin = TIME_TO_STOP.min(self.ttl / 10);
        let mut deadline = self.requested + (self.ttl - margin);
        if !self.renewable {
            tokio::time::sleep_until(deadline).await;
            return format!("{} ends, and is not renewable", self.name);
        }
        let mut failure = None;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            let pause = if failure.is_some() { left / 20 } else { left / 3 };
            let pause = if self.id.is_some() { pause.min(MAX_PAUSE) } else { pause };
            sleep(pause.max(MIN_PAUSE).min(left)).await;
            let renewal = self.renew(session, (left / 4).clamp(4 * MIN_PAUSE, MAX_PAUSE));
            // The server rounds TTLs to seconds, so a renewal at the end can come too late.
            let is_at_end = left < Duration::from_secs(2).min(self.ttl / 2);
            match timeout_at(deadline, renewal).await {
                Ok(Ok(end)) => (deadline, failure) = (end - margin, None),
                Ok(Err(_)) | Err(_) if is_at_end => {}
                Ok(Err(error)) if has_ended(&error) => {
                    return match error.status() {
                        Some(403) => "the token has ended or was revoked".to_owned(),
                        _ => format!("{} has ended or was revoked: {}", self.name, error.cause()),
                    };
                }
                Ok(Err(error)) => failure = Some(error.cause()),
                Err(_) => failure = Some("its time has run out".to_owned()),
            }
        }
        match failure {
            Some(cause) => format!("{} cannot be renewed: {cause}", self.name),
            None => format!("{} reaches its maximum TTL", self.name),
        }
    }

    /// Renews the lease once, and returns its new end.
    async fn renew(&self, session: &Session, limit: Duration) -> Result<Instant, RequestError> {
        let (path, body, field) = match &self.id {
            Some(id) => ("sys/leases/renew", json!({ "lease_id": id }), "lease_duration"),
            None => ("auth/token/renew-self", json!({}), "token_duration"),
        };
        let requested = Instant::now();
        let response = session.send_within(limit, "PUT", path, Some(&body)).await?;
        Ok(requested + seconds(&response.field(field).unwrap_or_default()))
    }

    /// Revokes the lease of a secret. Returns a warning if that fails.
    async fn revoke(&self, session: &Session) -> Option<String> {
        let (id, mut cause) = (self.id.as_ref()?, None);
        // The policy `default` allows only the last request, after which the lease ends in a second.
        for (path, body) in [
            (format!("sys/leases/revoke/{id}"), json!({})),
            ("sys/leases/revoke".to_owned(), json!({ "lease_id": id })),
            ("sys/leases/renew".to_owned(), json!({ "lease_id": id, "increment": 1 })),
        ] {
            let sent = send_with_retries(session, "PUT", &path, Some(&body)).await;
            let error = sent.err().filter(|error| !has_ended(error))?;
            cause = cause.or(Some(error.cause()));
            if error.status() != Some(403) {
                break;
            }
        }
        Some(format!("WARNING! The lease {id} is not revoked yet: {}", cause?))
    }
}

/// Renews at least one lease until one of them cannot be renewed any more. Returns the reason.
pub async fn keep_all(session: &Session, leases: &[Lease]) -> String {
    select_all(leases.iter().map(|lease| Box::pin(lease.keep(session)))).await.0
}

/// Revokes the leases of secrets, and returns a warning for each failure.
pub async fn revoke_all(session: &Session, leases: &[Lease]) -> Vec<String> {
    join_all(leases.iter().map(|lease| lease.revoke(session))).await.into_iter().flatten().collect()
}

/// Whether the server says that the lease or the token no longer exists.
pub fn has_ended(error: &RequestError) -> bool {
    matches!(error.status(), Some(400 | 403))
        && ["lease not found", "lease expired", "invalid token"]
            .iter()
            .any(|text| error.cause().contains(text))
}

/// Sends a request that may run twice, and repeats it during a failover.
pub async fn send_with_retries(
    session: &Session,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> Result<Envelope, RequestError> {
    let begun = Instant::now();
    let is_temporary = |error: &RequestError| matches!(error.status(), None | Some(409 | 412 | 429 | 502..));
    loop {
        match session.send_within(REQUEST_TIME, method, path, body).await {
            Err(error) if is_temporary(&error) && begun.elapsed() < RETRY_TIME => sleep(MIN_PAUSE).await,
            outcome => return outcome,
        }
    }
}

/// Converts a TTL of a response. The limit keeps sums with an `Instant` from overflowing.
fn seconds(ttl: &Value) -> Duration {
    Duration::from_secs(ttl.as_u64().unwrap_or_default().min(u32::MAX.into()))
}
