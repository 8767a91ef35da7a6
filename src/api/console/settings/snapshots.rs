//! The pages about snapshots: the state of their schedules, and the restore of a file.

use std::sync::Arc;

use askama::Template;
use keystead_client::documents::LeaderStatus;
use serde_json::{Value, json};

use super::records;
use crate::{
    api::console::{
        endpoints::SCHEDULES,
        form::AnswerPage,
        format::JsonFields as _,
        page::PageResult,
        page_request::{PageRequest, SecretJson, unless_denied},
    },
    logical::{ApiError, Operation::Read},
};

/// The address of the page with the schedules.
pub(super) const URL: &str = "/ui/settings/snapshots";
/// The address to which the script sends a snapshot as the whole body of a request.
pub(in crate::api::console) const RESTORE_URL: &str = "/ui/settings/restore";

#[derive(Template)]
#[template(path = "snapshots.html")]
struct SchedulesPage<'a> {
    request: &'a PageRequest,
    /// The name and the status of each schedule. `None` if the user may not list them.
    schedules: Option<Vec<(String, SecretJson)>>,
}

impl SchedulesPage<'_> {
    fn url(&self, name: &str) -> String {
        records::url(&format!("{SCHEDULES}/{name}"))
    }
}

/// Shows the schedules with their latest results.
pub(in crate::api::console) async fn show(request: Arc<PageRequest>) -> PageResult {
    let schedules = unless_denied(schedules(&request).await)?;
    request.show("Snapshots", &SchedulesPage { request: &request, schedules })
}

/// Returns the name and the status of each schedule. The status is `null` if the user may not read it.
pub(super) async fn schedules(request: &PageRequest) -> Result<Vec<(String, SecretJson)>, ApiError> {
    let mut schedules = Vec::new();
    for name in request.first_names(SCHEDULES).await? {
        let status = request.read_if_exists(&format!("sys/storage/raft/snapshot-auto/status/{name}")).await;
        schedules.push((name, unless_denied(status)?.flatten().unwrap_or_default()));
    }
    Ok(schedules)
}

#[derive(Template)]
#[template(path = "restore.html")]
struct RestorePage<'a> {
    request: &'a PageRequest,
    leader: LeaderStatus,
}

/// Shows the form for a restore, or restores the uploaded snapshot.
pub(in crate::api::console) async fn restore(request: Arc<PageRequest>) -> PageResult {
    request.token()?;
    if !request.is_post() {
        let leader = request.call_public(Read, "sys/leader", json!({})).await?.parse()?;
        return request.show("Restore a snapshot", &RestorePage { request: &request, leader });
    }
    request.check_confirmation("restore")?;
    let answer = request.send_upload().await?.ok_or_else(|| {
        ApiError::invalid("Nothing was restored, because this node is not the leader. Reload the page.")
    })?;
    AnswerPage::new("The snapshot is restored", answer.texts("warnings"), &Value::Null, "/ui/").show(&request)
}
