//! Orders (RFC 8555, section 7.4).
//!
//! An order is one record below its account, so no other account can name it. It contains its
//! authorizations, which are never reused: each certificate needs new proofs.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    ACME, HOUR_MS,
    account::{Account, Owner},
    challenge::Authorization,
    directory::Directory,
    identifier::{Identifier, SentIdentifier},
    jws::Jws,
    limits::Reservation,
    problem::{Error, Kind, Problem},
    request::{Reply, json_response},
    time_text,
};
use crate::{
    framework::MountView,
    logical::{ApiError, HttpResponse, record::record, uuid},
};

/// The task that removes an order when it or its certificate has expired.
pub(super) const REMOVAL_TASK: &str = "remove-order";
const ORDERS: &str = "order";
const OWNERS: &str = "certificate";
const LIFETIME_MS: u64 = 24 * HOUR_MS;
const MAX_IDENTIFIERS: usize = 100;
/// Maximum number of orders in the list for a client.
const MAX_LISTED: usize = 100;
const MAX_CERTIFICATE_ID_BYTES: usize = 128;

#[derive(Encode, Decode)]
pub(super) struct Order {
    pub id: String,
    pub account: String,
    pub expires_ms: u64,
    pub authorizations: Vec<Authorization>,
    pub issued: Option<Issued>,
    /// The certificate that the client renews (RFC 9773). It has no effect.
    replaces: Option<String>,
    reservation: Reservation,
}
record!(Order);

/// The certificate of an order.
#[derive(Encode, Decode)]
pub(super) struct Issued {
    pub serial: String,
    pub issuer_id: String,
    pub expires_ms: u64,
}

/// The status of an order, an authorization or a challenge (RFC 8555, section 7.1.6).
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Status {
    Pending,
    Processing,
    Ready,
    Valid,
    Invalid,
    Deactivated,
    Expired,
}

impl Order {
    pub fn load(account: &str, id: &str, view: &mut MountView) -> Result<Option<Self>, ApiError> {
        // Slow work uses only parts that never change. So the challenges of an order can run at once.
        uuid::parse(id).map_or(Ok(None), |_| view.get_unbound(&[ACME, ORDERS, account, id]))
    }

    /// Reads the order that the path of a request names.
    pub fn find(directory: &Directory<'_>, account: &Account, view: &mut MountView) -> Result<Self, Error> {
        let order = Self::load(&account.id, directory.request.param("order_id"), view)?;
        Ok(order.ok_or_else(|| Problem::not_found("the order"))?)
    }

    /// Reads up to `limit` orders of an account. The commit does not depend on them.
    pub fn some_of(account: &str, limit: usize, view: &mut MountView) -> Result<Vec<Self>, ApiError> {
        let entries = view.some_names(&[ACME, ORDERS, account], limit)?;
        view.without_dependency(|view| {
            entries.iter().filter_map(|entry| Self::load(account, &entry.name, view).transpose()).collect()
        })
    }

    /// Whether an account has an order. If it has none, the commit depends on that.
    pub fn any_of(account: &str, view: &mut MountView) -> Result<bool, ApiError> {
        let folder = [ACME, ORDERS, account];
        Ok(view.count(&folder)? > 0 || !view.list(&folder)?.is_empty())
    }

    /// Returns the id of the account that has ordered a certificate, until that expires.
    pub fn owner_of(serial: &str, view: &mut MountView) -> Result<Option<String>, ApiError> {
        Ok(view.get(&[ACME, OWNERS, serial])?.map(|Owner(id)| id))
    }

    /// Writes the order, and schedules its removal.
    pub fn save(&self, view: &mut MountView) -> Result<(), ApiError> {
        let removal_ms = match (&self.issued, self.status(view.now_ms())) {
            (Some(issued), _) => issued.expires_ms,
            // The client has an hour to read the error.
            (None, Status::Invalid) => self.expires_ms.min(view.now_ms() + HOUR_MS),
            (None, _) => self.expires_ms,
        };
        view.schedule(removal_ms, &[ACME, REMOVAL_TASK, &self.account, &self.id])?;
        view.put(&[ACME, ORDERS, &self.account, &self.id], self)
    }

    /// Writes the order with its certificate.
    pub fn complete(&mut self, issued: Issued, view: &mut MountView) -> Result<(), ApiError> {
        view.put(&[ACME, OWNERS, &issued.serial], &Owner(self.account.clone()))?;
        self.reservation.release(&self.id, view)?;
        self.issued = Some(issued);
        self.save(view)
    }

    pub fn status(&self, now_ms: u64) -> Status {
        let all_are =
            |allowed: &[Status]| self.authorizations.iter().all(|one| allowed.contains(&one.status()));
        if self.issued.is_some() {
            Status::Valid
        } else if now_ms >= self.expires_ms || !all_are(&[Status::Pending, Status::Valid]) {
            Status::Invalid
        } else if all_are(&[Status::Valid]) {
            Status::Ready
        } else {
            Status::Pending
        }
    }

    pub fn identifiers(&self) -> Vec<Identifier> {
        self.authorizations.iter().map(|authorization| authorization.identifier.clone()).collect()
    }

    pub fn names(&self) -> Vec<String> {
        self.identifiers().iter().map(Identifier::to_string).collect()
    }

    /// Returns the id of the authorization at a position.
    pub fn authorization_id(&self, index: usize) -> String {
        format!("{}-{index}", self.id)
    }

    fn url(&self, directory: &Directory<'_>) -> String {
        directory.url(&format!("order/{}", self.id))
    }

    pub fn response(&self, status: u16, directory: &Directory<'_>, now_ms: u64) -> HttpResponse {
        let url = self.url(directory);
        let authorization = |index| directory.url(&format!("authorization/{}", self.authorization_id(index)));
        let mut document = json!({
            "status": self.status(now_ms),
            "expires": time_text(self.expires_ms),
            "identifiers": self.identifiers(),
            "authorizations": (0..self.authorizations.len()).map(authorization).collect::<Vec<_>>(),
            "finalize": format!("{url}/finalize"),
        });
        if self.issued.is_some() {
            document["certificate"] = format!("{url}/cert").into();
        }
        if let Some(replaces) = &self.replaces {
            document["replaces"] = replaces.as_str().into();
        }
        json_response(status, &document).header("location", url)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct OrderFields {
    identifiers: Vec<SentIdentifier>,
    not_before: Option<String>,
    not_after: Option<String>,
    replaces: Option<String>,
}

/// Handles `new-order`.
pub(super) fn create(
    directory: &Directory<'_>,
    message: &Jws,
    account: Account,
    view: &mut MountView,
) -> Reply {
    let fields: OrderFields = message.fields()?;
    if [fields.not_before, fields.not_after].iter().flatten().any(|time| !time.is_empty()) {
        return Kind::Malformed.fail("notBefore and notAfter are not supported; the role sets the lifetime");
    }
    if !(1..=MAX_IDENTIFIERS).contains(&fields.identifiers.len()) {
        return Kind::Malformed.fail(format!("an order must have 1 to {MAX_IDENTIFIERS} identifiers"));
    }
    let mut identifiers = Vec::new();
    for sent in &fields.identifiers {
        let identifier = sent.parse()?;
        directory.check_allowed(&identifier)?;
        if !identifiers.contains(&identifier) {
            identifiers.push(identifier);
        }
    }
    let id = uuid::random();
    let order = Order {
        reservation: Reservation::new(&id, &account.id, account.binding.is_some(), &directory.request, view)?,
        id,
        account: account.id,
        expires_ms: view.now_ms() + LIFETIME_MS,
        authorizations: identifiers.into_iter().map(Authorization::new).collect(),
        issued: None,
        replaces: fields.replaces.filter(|id| id.len() <= MAX_CERTIFICATE_ID_BYTES),
    };
    order.save(view)?;
    Ok(order.response(201, directory, view.now_ms()))
}

/// Handles `order/{order_id}`.
pub(super) fn read(directory: &Directory<'_>, _: &Jws, account: Account, view: &mut MountView) -> Reply {
    Ok(Order::find(directory, &account, view)?.response(200, directory, view.now_ms()))
}

/// Lists orders of the account that has signed the request, except invalid ones.
pub(super) fn list(directory: &Directory<'_>, _: &Jws, account: Account, view: &mut MountView) -> Reply {
    let mut orders = Order::some_of(&account.id, MAX_LISTED, view)?;
    orders.retain(|order| order.status(view.now_ms()) != Status::Invalid);
    let urls: Vec<_> = orders.iter().map(|order| order.url(directory)).collect();
    Ok(json_response(200, &json!({ "orders": urls })))
}

/// Removes an order. Its certificate stays until `tidy` removes it.
pub(super) fn remove(account: &str, id: &str, view: &mut MountView) -> Result<(), ApiError> {
    let Some(mut order) = Order::load(account, id, view)? else { return Ok(()) };
    view.mark_delete();
    order.reservation.release(id, view)?;
    if let Some(issued) = &order.issued {
        view.delete(&[ACME, OWNERS, &issued.serial])?;
    }
    // Many removals at once would conflict if each wrote the account.
    if let Some(mut owner) = Account::load(account, view)?
        && owner.active_ms + 60_000 < view.now_ms()
    {
        owner.active_ms = view.now_ms();
        owner.save(view)?;
    }
    view.delete(&[ACME, ORDERS, account, id])
}
