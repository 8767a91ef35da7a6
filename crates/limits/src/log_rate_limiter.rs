//! Rate limit for log lines that clients can cause.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Minimum time between two log lines of one limiter.
const INTERVAL: Duration = Duration::from_secs(10);

/// Limits a log message to one every ten seconds and counts the events in between.
///
/// ```
/// static LOG_LIMIT: keystead_limits::LogRateLimiter = keystead_limits::LogRateLimiter::new();
/// if let Some(times) = LOG_LIMIT.check() {
///     println!("connection refused, {times} times since the last message");
/// }
/// ```
#[derive(Default)]
pub struct LogRateLimiter(Mutex<State>);

#[derive(Default)]
struct State {
    last_line: Option<Instant>,
    events: u64,
}

impl LogRateLimiter {
    /// Creates a limiter that permits the first message at once.
    #[must_use]
    pub const fn new() -> Self {
        Self(Mutex::new(State { last_line: None, events: 0 }))
    }

    /// Counts an event. `Some(n)` permits a message now, for the last `n` events. `None` does not.
    pub fn check(&self) -> Option<u64> {
        self.check_at(Instant::now())
    }

    fn check_at(&self, now: Instant) -> Option<u64> {
        let mut state = self.0.lock();
        state.events += 1;
        if state.last_line.is_some_and(|last| now.saturating_duration_since(last) < INTERVAL) {
            return None;
        }
        state.last_line = Some(now);
        Some(std::mem::take(&mut state.events))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_event_is_logged_at_once_and_later_ones_together() {
        let limiter = LogRateLimiter::new();
        let start = Instant::now();
        assert_eq!(limiter.check_at(start), Some(1));
        for n in 1..100 {
            assert_eq!(limiter.check_at(start + Duration::from_millis(n)), None);
        }
        assert_eq!(limiter.check_at(start + Duration::from_secs(10)), Some(100));
        assert_eq!(limiter.check_at(start + Duration::from_secs(11)), None);
    }
}
