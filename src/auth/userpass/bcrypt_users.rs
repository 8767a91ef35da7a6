//! Which costs the bcrypt hashes of a mount have.
//!
//! The duration of a login must not reveal a user. So while a mount has such hashes, each login
//! does the work of the highest cost.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};

use crate::{
    framework::MountView,
    logical::{ApiError, record::record},
};

const COUNTS: [&str; 1] = ["bcrypt-counts"];
/// A record of its own, because logins depend on it, and it changes rarely.
const HIGHEST: [&str; 1] = ["bcrypt-cost"];

/// The number of users with each cost.
#[derive(Default, Encode, Decode)]
struct Counts(BTreeMap<u32, u64>);
record!(Counts);

#[derive(Encode, Decode)]
struct Cost(u32);
record!(Cost);

/// Returns the highest cost. `None` if no user has a bcrypt hash.
pub fn highest_cost(view: &mut MountView) -> Result<Option<u32>, ApiError> {
    Ok(view.get::<Cost>(&HIGHEST)?.map(|cost| cost.0))
}

/// Records that the cost of a user's hash changes. `None` stands for no bcrypt hash.
pub fn change(old: Option<u32>, new: Option<u32>, view: &mut MountView) -> Result<(), ApiError> {
    if old == new {
        return Ok(());
    }
    let Counts(mut counts) = view.get(&COUNTS)?.unwrap_or_default();
    if let Some(count) = old.and_then(|cost| counts.get_mut(&cost)) {
        *count -= 1;
    }
    if let Some(cost) = new {
        *counts.entry(cost).or_default() += 1;
    }
    counts.retain(|_, count| *count > 0);
    match counts.keys().next_back().copied() {
        None => view.delete(&HIGHEST)?,
        Some(cost) if highest_cost(view)? != Some(cost) => view.put(&HIGHEST, &Cost(cost))?,
        Some(_) => {}
    }
    view.put(&COUNTS, &Counts(counts))
}
