//! CPU-heavy work for a request, such as checking a password, on threads of its own.

use std::{
    sync::{Arc, LazyLock},
    thread::available_parallelism,
};

use super::FairQueue;
use crate::logical::ApiError;

/// A kind of CPU-heavy work. Each has its own queue, so that no kind waits for another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CpuQueue {
    /// Hashing a password. It takes 19 MiB of memory.
    Passwords,
    /// Using a key: RSA, or a large batch.
    KeyOperations,
    /// Generating or restoring a key, which can take seconds.
    KeyGeneration,
}

/// The queues, in the order of [`CpuQueue`]. None of them occupies all processors.
static QUEUES: LazyLock<[Arc<FairQueue>; 3]> = LazyLock::new(|| {
    let processors = available_parallelism().map_or(1, usize::from);
    [(processors / 2).min(8), processors * 3 / 4, processors / 4]
        .map(|threads| FairQueue::new(threads.max(1)))
});

/// Runs CPU-heavy work on a separate thread. Client addresses take turns (round-robin).
///
/// # Errors
/// [`ApiError::Busy`] if too much work waits.
pub async fn run<T: Send + 'static>(
    queue: CpuQueue,
    client: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let permit = QUEUES[queue as usize].acquire(client).await?;
    let result = tokio::task::spawn_blocking(move || {
        let result = work();
        drop(permit);
        result
    });
    result.await.map_err(|error| ApiError::internal("CPU-heavy work for a request", &error))
}
