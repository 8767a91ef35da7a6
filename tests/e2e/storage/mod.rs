//! Data directories: syncs, power failures, failing disks and damaged files. Read `durability`
//! first.

mod damage;
mod disk;
mod durability;
mod log_engine;
mod power_cut;
mod rebuild;
