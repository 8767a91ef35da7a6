//! Replication: members, leaders, failovers and linearizability. Read `defaults` first.

mod defaults;
mod external_ca;
mod failover;
mod guards;
mod join;
mod kills;
mod leadership;
mod linearizable;
mod membership;
mod network;
mod restart;
mod sites;
mod two_sites;
mod without_quorum;
