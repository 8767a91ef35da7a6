//! Polls a condition until it is met or a deadline expires.

use std::time::{Duration, Instant};

use crate::{Error, Result};

/// Time between two polls.
const INTERVAL: Duration = Duration::from_millis(20);

/// Polls `look` until it returns `Ok`, at most for the time `at_most`.
/// Its last `Err` describes the state in the error.
///
/// # Errors
/// [`Error::Deadline`] with the last state.
pub async fn until<T, E, F>(what: &str, at_most: Duration, mut look: impl FnMut() -> F) -> Result<T>
where
    E: std::fmt::Display,
    F: Future<Output = std::result::Result<T, E>>,
{
    let start = Instant::now();
    loop {
        let last = match look().await {
            Ok(value) => return Ok(value),
            Err(last) => last,
        };
        if start.elapsed() >= at_most {
            return Err(Error::Deadline {
                what: what.into(),
                waited: start.elapsed(),
                last: last.to_string(),
            });
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Polls `look`, which is not async, until it returns `Ok`, at most for the time `at_most`.
///
/// # Errors
/// [`Error::Deadline`].
pub async fn until_now<T>(
    what: &str,
    at_most: Duration,
    mut look: impl FnMut() -> std::result::Result<T, String>,
) -> Result<T> {
    until(what, at_most, || std::future::ready(look())).await
}

/// Polls `count` until it has reached `due`. The time `per_step` starts again whenever it rises.
///
/// Use it for a fixed amount of work, which takes longer on a slow machine.
///
/// # Errors
/// [`Error::Deadline`] if the count has stopped.
pub async fn for_count(
    what: &str,
    due: usize,
    per_step: Duration,
    mut count: impl FnMut() -> usize,
) -> Result<()> {
    let mut reached = count();
    while reached < due {
        let step = || Some(count()).filter(|now| *now > reached).ok_or_else(|| format!("{reached} of {due}"));
        reached = until_now(what, per_step, step).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn error_at_the_deadline_contains_the_last_state() {
        let error =
            until_now::<()>("rain", Duration::from_millis(50), || Err("sun".into())).await.unwrap_err();
        assert!(error.to_string().contains("for rain; last seen: sun"), "{error}");
    }

    #[tokio::test]
    async fn count_may_take_long_but_must_not_stop() {
        let mut count = 0..;
        for_count("work", 5, Duration::ZERO, || count.next().unwrap()).await.unwrap();
        let error = for_count("work", 5, Duration::ZERO, || 3).await.unwrap_err();
        assert!(error.to_string().contains("3 of 5"), "{error}");
    }

    #[tokio::test]
    async fn condition_is_polled_until_it_is_met() {
        let mut looks = 0;
        let got = until_now("three looks", Duration::from_secs(5), || {
            looks += 1;
            if looks == 3 { Ok(looks) } else { Err(String::new()) }
        });
        assert_eq!(got.await.unwrap(), 3);
    }
}
