//! `operator raft site list`, `configure` and `switch`.

use std::time::{Duration, Instant};

use keystead_client::documents::{ClusterSite, ClusterSites};
use serde_json::{Value, json};

use super::expect_arg_count;
use crate::cli::{
    Context, Error, Format, Invocation, Outcome, RequestError, RequestMode, Session, confirm::YES, flags,
    output, response,
};

const SITES_PATH: &str = "sys/storage/raft/sites";
const CONFIGURATION_PATH: &str = "sys/storage/raft/sites/configuration";
/// Time for which a change is repeated while the cluster has no leader.
const RETRY_TIME: Duration = Duration::from_secs(30);
const UNAVAILABLE: &str = "WARNING! This node is sealed or reaches no leader. The switch waits for about 30 s.\n\
                           It needs both sites. If the active site is lost, see `keystead operator raft recover -help`.";

/// Runs `operator raft site list`, which shows the sites and what the loss of each would mean.
pub fn list(invocation: &mut Invocation<'_, '_>) -> Outcome {
    expect_arg_count(invocation, &[0], "0")?;
    let session = invocation.session()?;
    let data = response::data_of(session.read(SITES_PATH, &[]).context("Error reading the sites")?);
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return output::print(ui, format, data.into());
    }
    ui.output(&describe(&response::read(&data)?));
    Ok(())
}

/// Returns the output of `site list`; `None` if the token may not read it.
pub(super) fn summary(session: &Session) -> Option<String> {
    read(session).map(|sites| describe(&sites))
}

fn read(session: &Session) -> Option<ClusterSites> {
    response::read(&response::data_of(session.read(SITES_PATH, &[]).ok()?)).ok()
}

/// Warns if the site `active` is too small to survive the failure of a node.
fn warn_if_small(invocation: &mut Invocation<'_, '_>, cluster: &ClusterSites, active: &str) {
    if let Some(site) =
        cluster.sites.iter().find(|site| site.name == active && matches!(site.nodes.len(), 1 | 2))
    {
        invocation.ui.warn(&format!(
            "WARNING! Site {active} has only {}. With fewer than three voters, the failure of one stops the cluster.",
            site.nodes.join(" and ")
        ));
    }
}

fn describe(cluster: &ClusterSites) -> String {
    if cluster.sites.is_empty() {
        return "No member names a site. Set `site` in the block storage \"raft\" of each node.".to_owned();
    }
    let row = |site: &ClusterSite| {
        vec![
            site.name.clone(),
            if site.role.is_empty() { "n/a".to_owned() } else { site.role.clone() },
            site.voters.to_string(),
            format!("{} of {}", site.healthy, site.nodes.len()),
            if site.survives_loss { "yes" } else { "no" }.to_owned(),
            site.lag().unwrap_or_else(|| "n/a".to_owned()),
        ]
    };
    let header = ["Site", "Role", "Voters", "Healthy", "Cluster Survives Its Loss", "Lag"];
    let table = output::table(&header, &cluster.sites.iter().map(row).collect::<Vec<_>>());
    Vec::from_iter(std::iter::once(table).chain(cluster.warning())).join("\n\n")
}

flags! {
    /// Flags of `operator raft site configure`.
    pub struct ConfigureFlags {
        active: Option<String> => "Site whose members vote.",
        standby: Option<String> => "Site whose members replicate without a vote.",
        clear: bool => "End both roles. No vote changes.",
    }
}

/// Runs `operator raft site configure`, which names the active and the standby site.
pub fn configure(invocation: &mut Invocation<'_, '_>, flags: &ConfigureFlags) -> Outcome {
    const FAILED: &str = "Error configuring the sites";
    expect_arg_count(invocation, &[0], "0")?;
    let session = invocation.session()?;
    match (&flags.active, &flags.standby, flags.clear) {
        (Some(active), Some(standby), false) => {
            change(&session, CONFIGURATION_PATH, &json!({"active": active, "standby": standby}))
                .context(FAILED)?;
            invocation.ui.output(&format!(
                "Success! Site {active} is active, and site {standby} is the standby site."
            ));
            let cluster = read(&session).unwrap_or_default();
            warn_if_small(invocation, &cluster, active);
            if let Some(warning) = cluster.warning() {
                invocation.ui.warn(&warning);
            }
        }
        (None, None, true) => {
            session.call("DELETE", CONFIGURATION_PATH, &[], None).context(FAILED)?;
            invocation.ui.output("Success! The cluster has no standby site.");
        }
        _ => return Err(Error::new("Use either -active and -standby, or -clear.")),
    }
    Ok(())
}

flags! {
    /// Flags of `operator raft site switch`.
    pub struct SwitchFlags {
        yes: bool => YES,
    }
}

/// Runs `operator raft site switch`, which moves the votes to the standby site.
pub fn switch(invocation: &mut Invocation<'_, '_>, flags: &SwitchFlags) -> Outcome {
    expect_arg_count(invocation, &[1], "1")?;
    let site = invocation.args[0].trim().to_owned();
    let session = invocation.session()?;
    if invocation.request_mode == RequestMode::Send {
        match session.read(SITES_PATH, &[]) {
            Ok(answer) => {
                let cluster: ClusterSites = response::read(&response::data_of(answer)).unwrap_or_default();
                warn_if_small(invocation, &cluster, &site);
            }
            Err(error) if error.status() == Some(503) => invocation.ui.warn(UNAVAILABLE),
            // The token may be allowed to switch, but not to read.
            Err(_) => {}
        }
    }
    invocation.confirm(flags.yes, &format!("This moves all votes and the leadership to site {site}."))?;
    change(&session, "sys/storage/raft/sites/switch", &json!({"site": site}))
        .context("Error switching sites")?;
    invocation.ui.output(&format!("Success! Site {site} is active: it has all votes and the leader."));
    Ok(())
}

/// Sends a change that may be repeated. It moves the leadership, which can outlast one request.
fn change(session: &Session, path: &str, body: &Value) -> Result<(), RequestError> {
    let deadline = Instant::now() + RETRY_TIME;
    loop {
        match session.call("PUT", path, &[], Some(body)) {
            Err(error) if matches!(error.status(), Some(409 | 503)) && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(500));
            }
            result => return result.map(drop),
        }
    }
}
