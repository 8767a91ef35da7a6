//! The pages for key holders: unseal this node, unseal the other nodes, and check a key.
//!
//! They need no session and no script.

use std::sync::Arc;

use askama::Template;
use axum::response::Response;
use keystead_client::documents::{
    ClusterUnseal, KeyHolderTicket, NodeAddress, NodeSealState, SealState, SealStatus, ShareFacts,
    UnsealCandidate, UnsealStatus,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{
    format,
    page::{PageResult, redirect, refresh},
    page_request::PageRequest,
    session::KEY_HOLDER,
};
use crate::{
    logical::{
        ApiError,
        Operation::{Read, Update},
    },
    secret::SecretString,
};

/// Time after which a browser without script loads the progress again.
const REFRESH_S: u32 = 3;

#[derive(Template)]
#[template(path = "unseal.html")]
struct UnsealPage<'a> {
    request: &'a PageRequest,
    status: &'a SealStatus,
    /// The address of this node, once it is a member.
    node: NodeAddress,
    /// The members of the cluster. Only a key holder sees them.
    nodes: Vec<NodeSealState>,
    /// The addresses of new nodes that wait to join. Only a key holder sees them.
    waiting: Vec<String>,
}

impl UnsealPage<'_> {
    /// Returns for each needed key whether it was entered.
    fn steps(&self) -> impl Iterator<Item = bool> {
        (0..self.status.threshold).map(|step| step < self.status.progress)
    }

    fn missing(&self) -> String {
        format::count(self.status.threshold.saturating_sub(self.status.progress), "more key")
    }

    /// The name or IP address of this node's machine.
    fn host(&self) -> &str {
        let address = self.node.cluster_addr.as_deref().unwrap_or_default();
        address.rsplit_once(':').map_or(address, |(host, _port)| host)
    }

    fn has_sealed_nodes(&self) -> bool {
        self.nodes.iter().any(|node| node.state == SealState::Sealed)
    }

    /// The address of this node's API, if the key holder sees the members.
    fn own_address(&self) -> Option<&str> {
        self.nodes.iter().find(|node| node.is_self).map(|node| node.api_address.as_str())
    }

    /// The node to use if a load balancer has sent the form to another one. All nodes name the same.
    fn common_node(&self) -> Option<&NodeSealState> {
        self.nodes
            .iter()
            .find(|node| node.state != SealState::Unreachable)
            .filter(|_| is_misrouted(self.request))
    }

    /// Whether a load balancer has sent the previous request of this browser to another node.
    fn node_has_changed(&self) -> bool {
        !["", &node_hash(self.request)].contains(&self.request.query("node"))
    }
}

#[derive(Template)]
#[template(path = "unseal_nodes.html")]
struct OtherNodesPage<'a> {
    /// Confirms this list. It is empty once the list was confirmed.
    nonce: &'a str,
    members: &'a [UnsealCandidate],
}

impl OtherNodesPage<'_> {
    fn has_sealed_members(&self) -> bool {
        self.members.iter().any(|member| member.state == SealState::Sealed)
    }
}

#[derive(Template)]
#[template(path = "check_key.html")]
struct CheckKeyPage {
    share: Option<ShareFacts>,
}

/// Shows the progress and the form.
pub(super) async fn show(request: Arc<PageRequest>) -> PageResult {
    show_progress(&request, None).await
}

async fn show_progress(request: &PageRequest, error: Option<ApiError>) -> PageResult {
    let status = request.seal_status().await?;
    let node = request.call_public(Read, "sys/storage/raft/bootstrap/address", json!({})).await?.parse()?;
    if !status.initialized && error.is_none() {
        return redirect("/ui/init");
    }
    // The ticket in the cookie is only valid on the node that has issued it.
    let ticket = match is_misrouted(request) {
        true => new_ticket(request).await,
        false => KEY_HOLDER.get(&request.head).unwrap_or_default().to_owned(),
    };
    let UnsealStatus { nodes, waiting } = match ticket.is_empty() {
        true => UnsealStatus::default(),
        false => unseal_status(request, json!({ "ticket": ticket })).await,
    };
    let page = UnsealPage { request, status: &status, node, nodes, waiting };
    let response = request.show_with(error, "Unseal", &page)?;
    match request.query("view") {
        "progress" => refresh(response, REFRESH_S, "/ui/unseal?view=progress"),
        _ => Ok(response),
    }
}

/// Returns a text by which a form tells the nodes apart. It does not show the name of the node.
fn node_hash(request: &PageRequest) -> String {
    blake3::hash(request.core.node_id().as_bytes()).to_hex()[..16].to_owned()
}

/// Whether a form has reached another node than the one that showed it.
fn is_misrouted(request: &PageRequest) -> bool {
    !["", &node_hash(request)].contains(&request.field("node"))
}

/// Returns the key in the form. It has no spaces, because a sheet shows it on two lines.
fn entered_key(request: &PageRequest) -> SecretString {
    let mut key = request.field("key").to_owned();
    key.retain(|character| !character.is_whitespace());
    SecretString::new(key)
}

/// Exchanges the key in the form for a ticket. It is empty if the key is not valid.
async fn new_ticket(request: &PageRequest) -> String {
    unseal_status::<KeyHolderTicket>(request, json!({ "key": entered_key(request).expose() })).await.ticket
}

/// Asks for the other nodes. The page works without them, so no failure is an error.
async fn unseal_status<T: DeserializeOwned + Default>(request: &PageRequest, proof: Value) -> T {
    let answer = request.call_public(Update, "sys/unseal-status", proof).await;
    answer.and_then(|answer| answer.parse()).unwrap_or_default()
}

/// Enters one key.
pub(super) async fn submit(request: Arc<PageRequest>) -> PageResult {
    match enter_key(&request).await {
        Ok(response) => Ok(response),
        Err(error) => show_progress(&request, Some(error)).await,
    }
}

async fn enter_key(request: &PageRequest) -> PageResult {
    let (key, node) = (entered_key(request), node_hash(request));
    if key.is_empty() {
        return Err(ApiError::invalid("Enter your key."));
    }
    if is_misrouted(request) {
        return Err(ApiError::invalid(
            "Your key was not used, because a load balancer sent it to another node than the one that showed \
             the form. All keys must reach one node: open this page at the node's own address.",
        ));
    }
    let before = request.seal_status().await?;
    let fields =
        json!({ "key": key.expose(), "cluster": true, "migrate": !request.field("migrate").is_empty() });
    let after: SealStatus =
        request.call_public(Update, "sys/unseal", fields).await.map_err(explain_refusal)?.parse()?;
    let ClusterUnseal { members, nonce } = after.cluster_unseal.unwrap_or_default();
    let other_nodes = OtherNodesPage { nonce: &nonce, members: &members };
    let is_last = !other_nodes.nonce.is_empty();
    // A node that is still unsealing cannot list the others yet.
    let response = if is_last && (after.sealed || other_nodes.has_sealed_members()) {
        request.show("Unseal the other nodes", &other_nodes)?
    } else {
        let is_repeated = after.progress > 0 && after.progress == before.progress;
        redirect(&format!(
            "/ui/unseal?node={node}&key={}",
            if is_repeated { "repeated" } else { "accepted" }
        ))?
    };
    remember_key_holder(request, response).await
}

/// Replaces Vault's message for a malformed key, which key holders do not understand.
fn explain_refusal(error: ApiError) -> ApiError {
    match error {
        ApiError::Invalid(text) if text.contains("hex or base64") => {
            ApiError::invalid("This is not a key of a vault. Compare it with your sheet, and enter it again.")
        }
        error => error,
    }
}

/// Gives the browser that has sent a valid key the ticket with which it sees the other nodes.
async fn remember_key_holder(request: &PageRequest, response: Response) -> PageResult {
    match new_ticket(request).await.as_str() {
        "" => Ok(response),
        ticket => request.set_cookie(response, &KEY_HOLDER, ticket),
    }
}

/// Unseals the members that the last key holder has confirmed, or lists them.
pub(super) async fn unseal_other_nodes(request: Arc<PageRequest>) -> PageResult {
    let (nonce, is_confirmed) = (request.field("nonce"), request.field("action") == "unseal");
    let fields =
        if is_confirmed { json!({ "nonce": nonce }) } else { json!({ "nonce": nonce, "members": [] }) };
    let answer: ClusterUnseal = match request.call_public(Update, "sys/unseal-members", fields).await {
        Err(ApiError::Sealed) => {
            return request.show("Unseal the other nodes", &OtherNodesPage { nonce, members: &[] });
        }
        Err(error) => return show_progress(&request, Some(error)).await,
        Ok(answer) => answer.parse()?,
    };
    let page = OtherNodesPage { nonce: if is_confirmed { "" } else { nonce }, members: &answer.members };
    match page.members.iter().all(|member| member.state == SealState::Unsealed) {
        true => redirect("/ui/unseal"),
        false => request.show("Unseal the other nodes", &page),
    }
}

/// Tells a key holder whether a key is valid. It unseals nothing.
pub(super) async fn check_key(request: Arc<PageRequest>) -> PageResult {
    if !request.is_post() {
        return request.show("Check my key", &CheckKeyPage { share: None });
    }
    match request
        .call_public(Update, "sys/verify-share", json!({ "key": entered_key(&request).expose() }))
        .await
    {
        Ok(share) => {
            let response = request.show("Check my key", &CheckKeyPage { share: Some(share.parse()?) })?;
            remember_key_holder(&request, response).await
        }
        Err(error) => {
            request.show_with(Some(explain_refusal(error)), "Check my key", &CheckKeyPage { share: None })
        }
    }
}
