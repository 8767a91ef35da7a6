//! What operators do with accounts: list, read, revoke and tidy them.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{
    account::{ACCOUNTS, Account, AccountStatus},
    binding::KEY_TYPE,
    order::Order,
    time_text,
};
use crate::{
    framework::{EngineRequest, MountView, list_response},
    logical::{ApiError, HandlerResult, ResponseBody, fields::NoFields, json::into_object},
};

/// Maximum number of orders that are shown with an account.
const MAX_ORDERS: usize = 1_000;

pub(super) fn list(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    list_response(view.list_page(ACCOUNTS, &request.original.page()?)?)
}

pub(super) fn read(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let id = request.param("keyid");
    let account = Account::load(id, view)?.ok_or_else(|| missing(id))?;
    let orders = Order::some_of(id, MAX_ORDERS, view)?;
    let mut data = show(&account);
    data.insert("orders".to_owned(), orders.iter().map(|order| show_order(order, view.now_ms())).collect());
    let warning = (orders.len() == MAX_ORDERS).then(|| format!("Only {MAX_ORDERS} orders are shown."));
    Ok(ResponseBody::data(data).with_warnings(Vec::from_iter(warning)))
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct StatusFields {
    /// New status of the account: `valid` or `revoked`. Its certificates stay valid.
    status: Option<String>,
}

pub(super) fn write(
    request: &EngineRequest<'_>,
    fields: StatusFields,
    view: &mut MountView,
) -> HandlerResult {
    let sent = fields.status.unwrap_or_default();
    let status = match sent.trim().to_lowercase().as_str() {
        "valid" => AccountStatus::Valid,
        "revoked" => AccountStatus::Revoked,
        _ => return Err(ApiError::invalid(format!("invalid status {sent:?}"))),
    };
    let id = request.param("keyid");
    let mut account = Account::load(id, view)?.ok_or_else(|| missing(&format!("{id:?}")))?;
    account.set_status(status, view.now_ms());
    account.save(view)?;
    Ok(ResponseBody::data(show(&account)))
}

/// What `tidy` has done with an account.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Tidied {
    /// Nothing.
    Kept,
    /// It was idle, and is revoked now.
    Revoked,
    /// It was revoked or deactivated, and is deleted now.
    Deleted,
}

/// Revokes an account that has had no order for `buffer_ms`, and deletes it after the same time again.
pub fn tidy_account(id: &str, buffer_ms: u64, view: &mut MountView) -> Result<Tidied, ApiError> {
    let Some(mut account) = Account::load(id, view)? else { return Ok(Tidied::Kept) };
    // A restored state lacks the later orders, so the period starts again.
    let since_ms = account.active_ms.max(view.restored_ms()?);
    if since_ms.saturating_add(buffer_ms) >= view.now_ms() || Order::any_of(id, view)? {
        return Ok(Tidied::Kept);
    }
    if account.status != AccountStatus::Valid {
        return account.delete(view).map(|()| Tidied::Deleted);
    }
    account.set_status(AccountStatus::Revoked, view.now_ms());
    account.save(view).map(|()| Tidied::Revoked)
}

fn missing(id: &str) -> ApiError {
    ApiError::NotFoundBecause(format!("ACME key id {id} did not exist"))
}

fn show(account: &Account) -> Map<String, Value> {
    let binding = account.binding.as_ref().map(|binding| {
        json!({
            "eab_id": binding.id,
            "directory": account.directory,
            "created_time": time_text(binding.created_ms),
            "key_type": KEY_TYPE,
        })
    });
    into_object(json!({
        "key_id": account.id,
        "status": account.status,
        "contacts": (!account.contacts.is_empty()).then_some(&account.contacts),
        "created_time": time_text(account.created_ms),
        "revoked_time": account.ended_ms.map(time_text).unwrap_or_default(),
        "directory": account.directory,
        "eab": binding.unwrap_or_else(|| json!({})),
    }))
}

fn show_order(order: &Order, now_ms: u64) -> Value {
    let issued = order.issued.as_ref();
    json!({
        "order_id": order.id,
        "status": order.status(now_ms),
        "identifiers": order.names(),
        "cert_serial_number": issued.map(|issued| issued.serial.as_str()).unwrap_or_default(),
        "cert_expiry": issued.map(|issued| time_text(issued.expires_ms)).unwrap_or_default(),
        "order_expiry": time_text(order.expires_ms),
    })
}
