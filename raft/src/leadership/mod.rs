//! Leadership: which node leads, which should lead, and how a read knows that it still does.
//!
//! Read [`monitor`] first. It decides by the [`node_status`] of the voters, and hands over with
//! [`transfer`]. [`read_index`] makes reads linearizable, with the [`acknowledgements`] of the voters.

pub(crate) mod acknowledgements;
mod election_timer;
pub(crate) mod monitor;
pub(crate) mod node_status;
pub(crate) mod read_index;
mod resignation;
pub(crate) mod transfer;
