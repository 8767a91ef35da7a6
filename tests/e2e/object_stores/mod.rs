//! Object stores that use the vault directly: the KES API, and the key API of MinIO and RustFS.

mod admin_api;
mod kes_access;
mod kes_api;
mod kes_cluster;
mod kes_command;
mod minio;
mod rustfs;
