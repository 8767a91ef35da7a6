//! Tasks of operators: starting servers, packages, logs, metrics, drills and migration. Read `dev`
//! first.

mod bad_start;
mod dev;
mod drill;
mod guide;
mod guide_commands;
mod links;
mod logging;
mod metrics;
mod migrate;
mod packages;
