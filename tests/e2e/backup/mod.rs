//! Snapshots, their restore, and the recovery after the loss of the quorum. Read `snapshot` first.

mod copies;
mod deletions;
mod fixtures;
mod promotion;
mod recover;
mod restore;
mod snapshot;
mod snapshot_auto;
