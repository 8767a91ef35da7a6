//! The secrets engine `database`, with real PostgreSQL and MariaDB servers.

mod clients;
mod faults;
mod layouts;
mod rotation;
mod run;
pub mod server;
mod tls;
mod users;
