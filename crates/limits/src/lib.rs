//! Limits on what unauthenticated clients can use up. The API port and the cluster port share them.
//!
//! - [`FairSemaphore`] bounds connections, handshakes and request memory, in total and per client
//!   address.
//! - [`FairQueue`] lets client addresses take turns at slow work.
//! - [`LogRateLimiter`] bounds the log lines that clients can cause.

#![warn(unreachable_pub, unnameable_types)] // `pub` means that other crates can use the item
#![cfg_attr(test, allow(clippy::unwrap_used))] // in a test, a panic is the report

mod fair_queue;
mod fair_semaphore;
mod log_rate_limiter;

pub use fair_queue::{FairQueue, Permit, QueueFull};
pub use fair_semaphore::{FairPermit, FairSemaphore, LimitReached, client_network};
pub use log_rate_limiter::LogRateLimiter;
