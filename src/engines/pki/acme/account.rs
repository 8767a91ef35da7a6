//! Accounts (RFC 8555, section 7.3). As in Vault, an account belongs to one directory.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    ACME, HOUR_MS,
    binding::{self, Binding},
    config::Server,
    directory::Directory,
    jws::{self, AccountKey, Jws},
    limits::Reservation,
    problem::{Error, Kind, Problem},
    request::{Reply, Sender, json_response, problem_response},
};
use crate::{
    framework::MountView,
    logical::{ApiError, HttpResponse, record::record, uuid},
};

/// The folder of the accounts.
pub const ACCOUNTS: &[&str] = &[ACME, BY_ID];
/// The task after which an account no longer counts as new.
pub(super) const RELEASE_TASK: &str = "release-account";
const BY_ID: &str = "account";
const BY_KEY: &str = "account-key";
/// Number of accounts from which a new one needs an external binding.
const MAX_ACCOUNTS: u64 = 100_000;
const MAX_CONTACTS: usize = 10;
const MAX_CONTACT_BYTES: usize = 256;

#[derive(Encode, Decode)]
pub(super) struct Account {
    pub id: String,
    /// The path of its directory, such as `roles/web/acme/`.
    pub directory: String,
    pub key: AccountKey,
    pub status: AccountStatus,
    pub contacts: Vec<String>,
    pub binding: Option<Binding>,
    pub created_ms: u64,
    /// When it was deactivated or revoked.
    pub ended_ms: Option<u64>,
    /// When it got its status or, if that is later, when an order of it was removed.
    pub active_ms: u64,
    reservation: Reservation,
}
record!(Account);

#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum AccountStatus {
    Valid,
    /// By its client.
    Deactivated,
    /// By an operator, or by `tidy`.
    Revoked,
}

/// The id of the account that has a key or a certificate.
#[derive(Encode, Decode)]
pub(super) struct Owner(pub String);
record!(Owner);

impl Account {
    /// Reads an account. No slow work depends on it.
    pub fn load(id: &str, view: &mut MountView) -> Result<Option<Self>, ApiError> {
        uuid::parse(id).map_or(Ok(None), |_| view.get_unbound(&[ACME, BY_ID, id]))
    }

    /// Reads the account that the header `kid` names.
    pub fn by_url(url: &str, directory: &Directory<'_>, view: &mut MountView) -> Result<Self, Error> {
        // Clients keep this URL, so it stays valid if the address of the cluster changes.
        match Self::load(url.rsplit('/').next().unwrap_or_default(), view)? {
            Some(account) if account.directory == directory.path => Ok(account),
            _ => Kind::AccountDoesNotExist.fail("this directory has no such account"),
        }
    }

    fn by_key(key: &AccountKey, directory: &str, view: &mut MountView) -> Result<Option<Self>, ApiError> {
        let owner = view.get(&[ACME, BY_KEY, &key_name(key, directory)])?;
        owner.map_or(Ok(None), |Owner(id)| Self::load(&id, view))
    }

    pub fn save(&self, view: &mut MountView) -> Result<(), ApiError> {
        view.put(&[ACME, BY_ID, &self.id], self)
    }

    fn save_with_key(&self, view: &mut MountView) -> Result<(), ApiError> {
        view.put(&[ACME, BY_KEY, &key_name(&self.key, &self.directory)], &Owner(self.id.clone()))?;
        self.save(view)
    }

    pub fn delete(mut self, view: &mut MountView) -> Result<(), ApiError> {
        self.reservation.release(&self.id, view)?;
        view.delete(&[ACME, BY_KEY, &key_name(&self.key, &self.directory)])?;
        view.delete(&[ACME, BY_ID, &self.id])
    }

    pub fn set_status(&mut self, status: AccountStatus, now_ms: u64) {
        if status != self.status {
            (self.status, self.active_ms) = (status, now_ms);
            self.ended_ms = (status != AccountStatus::Valid).then_some(now_ms);
        }
    }

    /// Checks that the account may send requests.
    pub fn check_usable(&self, server: &Server) -> Result<(), Problem> {
        match self.status {
            AccountStatus::Deactivated => Kind::Unauthorized.fail("the account is deactivated"),
            AccountStatus::Revoked => Kind::Unauthorized.fail("the account is revoked"),
            AccountStatus::Valid if self.binding.is_none() && server.config.binds_all_accounts() => {
                Kind::ExternalAccountRequired.fail("the account has no external binding; create a new one")
            }
            AccountStatus::Valid => Ok(()),
        }
    }

    fn url(&self, directory: &Directory<'_>) -> String {
        directory.url(&format!("account/{}", self.id))
    }

    fn to_json(&self, directory: &Directory<'_>) -> Value {
        json!({ "status": self.status, "contact": self.contacts, "orders": self.url(directory) + "/orders" })
    }

    fn response(&self, directory: &Directory<'_>) -> HttpResponse {
        json_response(200, &self.to_json(directory)).header("location", self.url(directory))
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct AccountFields {
    contact: Option<Vec<String>>,
    status: Option<String>,
    only_return_existing: Option<bool>,
    external_account_binding: Option<Value>,
}

/// Handles `new-account`: finds the account of a key, or creates it.
pub(super) fn create(
    directory: &Directory<'_>,
    message: &Jws,
    sender: Sender,
    view: &mut MountView,
) -> Reply {
    let key = match sender {
        Sender::Key(key) => key,
        Sender::Account(account) => return Ok(account.response(directory)),
    };
    let fields: AccountFields = message.fields()?;
    if let Some(account) = Account::by_key(&key, directory.path, view)? {
        account.check_usable(&directory.server)?;
        return Ok(account.response(directory));
    }
    if fields.only_return_existing == Some(true) {
        return Kind::AccountDoesNotExist.fail("this directory has no account with this key");
    }
    let contacts = check_contacts(fields.contact.unwrap_or_default())?;
    let (id, now_ms) = (uuid::random(), view.now_ms());
    let (binding, reservation) = match &fields.external_account_binding {
        Some(sent) => (Some(binding::redeem(sent, &key, directory, view)?), Reservation::default()),
        None => (None, admit_without_binding(&id, directory, view)?),
    };
    let account = Account {
        id: id.clone(),
        directory: directory.path.to_owned(),
        key,
        status: AccountStatus::Valid,
        contacts,
        binding,
        created_ms: now_ms,
        ended_ms: None,
        active_ms: now_ms,
        reservation,
    };
    account.save_with_key(view)?;
    let (mount, client) = (view.mount_path().to_owned(), directory.request.original.client_address.clone());
    view.after_commit(move || {
        metrics::counter!("keystead_acme_accounts_created_total").increment(1);
        tracing::info!(mount, account = id, client, "an ACME account was created");
    });
    let mut document = account.to_json(directory);
    if let Some(sent) = fields.external_account_binding {
        document["externalAccountBinding"] = sent;
    }
    Ok(json_response(201, &document).header("location", account.url(directory)))
}

fn admit_without_binding(
    id: &str,
    directory: &Directory<'_>,
    view: &mut MountView,
) -> Result<Reservation, Error> {
    if directory.server.config.binds_new_accounts() {
        let path = format!("{}{}new-eab", view.mount_path(), directory.path);
        return Kind::ExternalAccountRequired.fail(format!("a new account needs a key from {path}"));
    }
    if view.count(ACCOUNTS)? >= MAX_ACCOUNTS {
        return Kind::RateLimited
            .fail("this mount has too many accounts; use an external binding, or run tidy with tidy_acme");
    }
    let reservation = Reservation::new(id, id, false, &directory.request, view)?;
    view.schedule(view.now_ms() + 24 * HOUR_MS, &[ACME, RELEASE_TASK, id])?;
    Ok(reservation)
}

/// Stops counting an account as new.
pub(super) fn release(id: &str, view: &mut MountView) -> Result<(), ApiError> {
    if let Some(mut account) = Account::load(id, view)?
        && account.reservation.release(id, view)?
    {
        account.save(view)?;
    }
    Ok(())
}

/// Handles `account/{kid}`: reads the account, changes its contacts, or deactivates it.
pub(super) fn update(
    directory: &Directory<'_>,
    message: &Jws,
    mut account: Account,
    view: &mut MountView,
) -> Reply {
    if directory.request.param("kid") != account.id {
        return Kind::Unauthorized.fail("the URL is that of another account");
    }
    let fields = if message.payload.is_empty() { AccountFields::default() } else { message.fields()? };
    if let Some(contacts) = fields.contact.filter(|contacts| *contacts != account.contacts) {
        account.contacts = check_contacts(contacts)?;
        account.save(view)?;
    }
    if fields.status.as_deref() == Some("deactivated") {
        account.set_status(AccountStatus::Deactivated, view.now_ms());
        account.save(view)?;
    }
    Ok(account.response(directory))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct KeyChange {
    account: String,
    old_key: Value,
}

/// Handles `key-change`. The payload is a message that the new key has signed.
pub(super) fn change_key(
    directory: &Directory<'_>,
    message: &Jws,
    mut account: Account,
    view: &mut MountView,
) -> Reply {
    let inner: Jws = message.fields()?;
    let key = inner.verify_with_own_key()?;
    let change: KeyChange = inner.fields()?;
    if inner.header.url != message.header.url
        || Some(change.account) != message.header.kid
        || AccountKey::new(&change.old_key)? != account.key
    {
        return Kind::Malformed.fail("the inner message must have the url, account and key of the outer one");
    }
    if let Some(other) = Account::by_key(&key, directory.path, view)? {
        let problem = Problem { status: 409, ..Kind::Malformed.because("an account has this key already") };
        return Ok(problem_response(&problem).header("location", other.url(directory)));
    }
    view.delete(&[ACME, BY_KEY, &key_name(&account.key, directory.path)])?;
    account.key = key;
    account.save_with_key(view)?;
    Ok(account.response(directory))
}

fn check_contacts(contacts: Vec<String>) -> Result<Vec<String>, Problem> {
    let is_valid =
        |contact: &String| contact.len() <= MAX_CONTACT_BYTES && !contact.contains(char::is_control);
    if contacts.len() > MAX_CONTACTS || !contacts.iter().all(is_valid) {
        return Kind::InvalidContact.fail(format!(
            "an account can have {MAX_CONTACTS} contacts of {MAX_CONTACT_BYTES} printable bytes"
        ));
    }
    Ok(contacts)
}

fn key_name(key: &AccountKey, directory: &str) -> String {
    jws::digest(&format!("{directory}{}", key.thumbprint()))
}
