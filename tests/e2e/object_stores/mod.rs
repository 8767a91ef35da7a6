//! Object stores that use the vault directly: the KES API, and the key API of MinIO and RustFS.
