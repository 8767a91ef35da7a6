//! The secrets engine `database`, with real PostgreSQL and MariaDB servers.

mod clients;
mod run;
mod rotation;
mod faults;
pub mod server;
mod tls;
mod users;
