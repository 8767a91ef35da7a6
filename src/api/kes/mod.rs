//! The front end for the API of MinIO's Key Encryption Service (KES).
//!
//! `call` has the table of endpoints. `router` parses bodies and renders responses as KES does, and
//! leaves the work to a [`Backend`]. [`KesApi`] in `transit` is the backend of a `listener "kes"`:
//! it turns each call into one request on a transit mount. [`serve`] runs another backend without a
//! vault. `monitor` has the metrics and the log streams.

mod backend;
mod call;
mod error;
mod monitor;
mod router;
mod transit;

pub use self::{
    backend::{Backend, Created, DataKey, IdentityInfo, KeyInfo, Listing, PolicyInfo},
    call::Call,
    error::{KesError, KesResult},
    router::serve,
    transit::KesApi,
};
