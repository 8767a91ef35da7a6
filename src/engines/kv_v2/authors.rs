//! The clients that wrote and deleted the versions of a key. Vault 2.0 shows them in the metadata.

use bincode::{Decode, Encode};
use serde_json::{Value, json};

use crate::token::TokenRecord;

/// A client and the operation with which it has changed a key.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(super) struct Author {
    /// The display name of its token.
    actor: String,
    client_id: String,
    /// Whether `client_id` is the id of an entity.
    is_entity: bool,
    operation: String,
}

/// An author with the numbers of the versions that it has written and deleted.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
struct Changes {
    author: Author,
    created: Vec<u64>,
    deleted: Vec<u64>,
}

/// The authors of a key, the latest one last. Each is stored once, because every put writes them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Authors(Vec<Changes>);

impl Author {
    /// Creates the author of a request with this token.
    pub fn new(token: &TokenRecord, operation: &str) -> Self {
        Self {
            actor: token.display_name.clone(),
            client_id: token.client_id(),
            is_entity: !token.entity_id.is_empty(),
            operation: operation.to_owned(),
        }
    }

    fn to_json(&self) -> Value {
        let mut data =
            json!({ "actor": self.actor, "client_id": self.client_id, "operation": self.operation });
        if self.is_entity {
            data["entity_id"] = self.client_id.clone().into();
        }
        data
    }
}

impl Authors {
    /// Makes `author` the latest one, and returns its changes.
    fn make_latest(&mut self, author: Author) -> &mut Changes {
        let changes = match self.0.iter().position(|changes| changes.author == author) {
            Some(at) => self.0.remove(at),
            None => Changes { author, created: Vec::new(), deleted: Vec::new() },
        };
        self.0.retain(|other| !other.created.is_empty() || !other.deleted.is_empty());
        self.0.push(changes);
        self.0.last_mut().expect("one was just added")
    }

    /// Records the author of a new version.
    pub fn add_creation(&mut self, number: u64, author: Option<Author>) {
        if let Some(author) = author {
            self.make_latest(author).created.push(number);
        }
    }

    /// Records the author of a deletion, or of an undeletion if `is_deleted` is false.
    pub fn add_deletion(&mut self, number: u64, is_deleted: bool, author: Option<Author>) {
        self.0.iter_mut().for_each(|changes| changes.deleted.retain(|other| *other != number));
        if let Some(author) = author {
            self.make_latest(author).deleted.extend(is_deleted.then_some(number));
        }
    }

    /// Forgets the versions before `first`.
    pub fn forget_before(&mut self, first: u64) {
        for changes in &mut self.0 {
            changes.created.retain(|number| *number >= first);
            changes.deleted.retain(|number| *number >= first);
        }
    }

    fn find(&self, matches: impl Fn(&Changes) -> bool) -> Value {
        self.0
            .iter()
            .rfind(|changes| matches(changes))
            .map_or(Value::Null, |changes| changes.author.to_json())
    }

    /// Returns `created_by` of a version.
    pub fn created_by(&self, number: u64) -> Value {
        self.find(|changes| changes.created.contains(&number))
    }

    /// Returns `deleted_by` of a version.
    pub fn deleted_by(&self, number: u64) -> Value {
        self.find(|changes| changes.deleted.contains(&number))
    }

    /// Returns `last_updated_by` of the key.
    pub fn last_updated_by(&self) -> Value {
        self.find(|_| true)
    }
}
