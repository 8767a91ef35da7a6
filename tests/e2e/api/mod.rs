//! The HTTP API of a running cluster: routes, tokens, audit devices and concurrent requests. Read
//! `routes` first.

mod access;
mod audit;
mod concurrency;
mod http;
mod leases;
mod routes;
mod system_roots;
