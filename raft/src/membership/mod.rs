//! Members of the cluster.
//!
//! Read [`directory`] first: the replicated list of members. [`changes`] edits it through the
//! [`directory_writer`], and the [`reconciler`] adapts Raft's membership to it. [`autopilot`]
//! acts on the health of the members. [`identity`] is the file in which a node keeps its own
//! membership. [`sites`] says where members run, and [`site_changes`] moves the votes between sites.

pub(crate) mod autopilot;
pub(crate) mod changes;
pub(crate) mod directory;
pub(crate) mod directory_writer;
pub(crate) mod identity;
pub(crate) mod reconciler;
pub(crate) mod site_changes;
pub(crate) mod sites;
