//! CPU-heavy work for a request, such as checking a password, on threads of its own.

use std::{
    sync::{Arc, LazyLock},
    thread::available_parallelism,
};

use super::fair_queue::FairQueue;
use crate::logical::ApiError;

/// Maximum number of threads for this work. Checking a password takes 19 MiB of memory.
const MAX_THREADS: usize = 8;

/// Half of the processors are left to other requests and to replication.
static QUEUE: LazyLock<Arc<FairQueue>> = LazyLock::new(|| {
    let processors = available_parallelism().map_or(1, usize::from);
    FairQueue::new((processors / 2).clamp(1, MAX_THREADS))
});

/// Runs CPU-heavy work on a separate thread. Client addresses take turns (round-robin).
///
/// # Errors
/// [`ApiError::Busy`] if too much work waits.
pub async fn run<T: Send + 'static>(
    client: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let permit = QUEUE.acquire(client).await?;
    let result = tokio::task::spawn_blocking(move || {
        let result = work();
        drop(permit);
        result
    });
    result.await.map_err(|error| ApiError::internal("CPU-heavy work for a request", &error))
}
