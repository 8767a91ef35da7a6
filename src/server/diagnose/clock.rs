//! Compares the clock of this machine with the clocks of other nodes.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::{Check, Status};
use crate::{
    cloud::discovery::join_blocks,
    config::{RetryJoin, ServerConfig, StorageConfig},
    logical::Timestamp,
    server::{CommandError, start::join_target},
};

/// Timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum difference in seconds. A leader warns at the same value.
/// `Date` headers have a resolution of one second.
const MAX_DIFFERENCE_S: i64 = 5;
/// Maximum number of nodes to ask.
const MAX_NODES: usize = 8;

/// Checks that the system time is plausible, and compares it with the clocks of other nodes.
pub(super) async fn check(config: &ServerConfig) -> Check {
    Check::group("Check Clock", vec![plausible(now()), compare_with_nodes(config).await])
}

fn now() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    i64::try_from(now).unwrap_or(i64::MAX)
}

/// Checks that the time is later than the build of this program.
fn plausible(now: i64) -> Check {
    const NAME: &str = "Check System Time";
    let built = Timestamp::parse(crate::core::BUILD_DATE).map_or(0, |built| built.unix());
    let shown = Timestamp::from_unix(now).whole_seconds();
    if now < built {
        let message = format!("the time is {shown}, which is before the build of this program");
        return Check::fail(NAME, message, "set the clock, and use NTP (chrony, systemd-timesyncd)");
    }
    Check::ok(NAME, shown)
}

async fn compare_with_nodes(config: &ServerConfig) -> Check {
    const NAME: &str = "Compare With Other Nodes";
    let StorageConfig::Raft(raft) = &config.storage else {
        return Check::skip(NAME, "this type of storage is for a single node");
    };
    let (stanzas, errors) = join_blocks(raft).await;
    let asked = stanzas
        .iter()
        .take(MAX_NODES)
        .map(|stanza| async { (&stanza.leader_api_addr, ahead_by(stanza).await) });
    let answers = futures_util::future::join_all(asked).await;
    let check = |(address, ahead): &(&String, Result<i64, String>)| match ahead {
        Ok(ahead) => compare(address, *ahead),
        Err(why) => Check::skip(&format!("Compare With {address}"), format!("it does not answer: {why}")),
    };
    if answers.is_empty() && errors.is_empty() {
        return Check::skip(NAME, "there is no retry_join address of another node");
    }
    let failed =
        |why| Check::warn("Find Nodes With auto_join", why, "a new node cannot join through this block");
    Check::group(NAME, answers.iter().map(check).chain(errors.into_iter().map(failed)).collect())
}

fn compare(address: &str, ahead_s: i64) -> Check {
    let name = format!("Compare With {address}");
    if ahead_s.abs() <= MAX_DIFFERENCE_S {
        return Check::new(&name, Status::Ok, "the clocks agree to a few seconds".to_owned(), String::new());
    }
    let direction = if ahead_s > 0 { "ahead" } else { "behind" };
    let message = format!("this clock is {} s {direction}", ahead_s.abs());
    Check::warn(&name, message, "use NTP (chrony, systemd-timesyncd) on both machines")
}

/// Number of seconds by which the clock of this machine is ahead of another node's clock.
///
/// # Errors
/// If the other node's time is unknown, with the reason.
async fn ahead_by(stanza: &RetryJoin) -> Result<i64, String> {
    let target = join_target(stanza).map_err(|CommandError(why)| why)?;
    let asked = Instant::now();
    let answer = target.request("GET", "/v1/sys/health", None);
    let answer = tokio::time::timeout(TIMEOUT, answer).await;
    let answer = answer.map_err(|_| format!("no answer within {} s", TIMEOUT.as_secs()))?;
    let answer = answer.map_err(|error| error.cause())?;
    let half_way = i64::try_from(asked.elapsed().as_secs() / 2).unwrap_or(0);
    let date = answer.headers.get(http::header::DATE).and_then(|date| date.to_str().ok());
    let date = date.and_then(Timestamp::parse_http).ok_or("the response has no date")?;
    Ok(now() - half_way - date.unix())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_clock_is_reported() {
        assert_eq!(plausible(-1).status, Status::Fail);
        assert_eq!(plausible(now()).status, Status::Ok);
        assert_eq!((compare("a", 5).status, compare("a", -6).status), (Status::Ok, Status::Warn));
        assert!(compare("a", -60).message.contains("60 s behind"));
    }
}
