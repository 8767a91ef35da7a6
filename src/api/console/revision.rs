//! Keeps an editor from overwriting a change that its user has not seen.
//!
//! A revision is a text that identifies one state of a secret or a policy. The form has the revision
//! that the user has opened. A write between the check and the save is only found by check-and-set.

use super::page_request::PageRequest;
use crate::logical::ApiError;

/// The revision of an object that does not exist. It is also KV's `cas` for that case.
pub(super) const MISSING: &str = "0";
/// The revision of an object that the user may not read.
pub(super) const UNKNOWN: &str = "unknown";

/// The revisions in the form of an editor.
pub(super) struct Revisions {
    /// The revision that the user has opened.
    pub opened: String,
    /// The current revision, if it is another one. The form then offers to replace it.
    pub replaceable: Option<String>,
}

impl Revisions {
    /// Returns the revisions of an editor that has opened `opened`.
    pub fn new(opened: &str) -> Self {
        Self { opened: opened.to_owned(), replaceable: None }
    }

    /// Returns the revisions in a form. A form without them creates an object.
    pub fn from_form(request: &PageRequest) -> Self {
        Self::new(request.field_or("opened_revision", MISSING))
    }

    /// Checks that the user has opened the `current` revision, or has agreed to replace it.
    ///
    /// `noun` names the kind of object in the error.
    pub fn check(&mut self, request: &PageRequest, current: &str, noun: &str) -> Result<(), ApiError> {
        if [&self.opened, request.field("replaced_revision")].contains(&current) {
            return Ok(());
        }
        if self.opened != MISSING || current == UNKNOWN {
            self.replaceable = Some(current.to_owned());
        }
        Err(match current {
            UNKNOWN => ApiError::invalid(format!(
                "Nothing was saved. A {noun} with this name may exist, but your token may not read it."
            )),
            _ => self.conflict(noun),
        })
    }

    /// Returns the error for an object that has another revision than the opened one.
    pub fn conflict(&self, noun: &str) -> ApiError {
        ApiError::invalid(match self.opened.as_str() {
            MISSING => format!("A {noun} with this name exists. Choose another name, or edit that {noun}."),
            _ => format!("Nothing was saved, because the {noun} has changed since you opened it."),
        })
    }
}
