//! The handlers of the vault's own endpoints. A row of the table says where its handler runs:
//!
//! ```text
//! route("sys/remount", &[Update], Access::Sudo, writes(remount))
//! ```
//!
//! `reads`, `reads_on_leader` and `writes` take a function of a [`Call`], the fields and a
//! transaction. `local`, `on_node` and `effect` take an `async fn` of a [`NodeCall`] and the
//! fields. The fields are parsed after the request is authorized and audited.
//!
//! Engines use the `reads` and `writes` of [`crate::framework`] instead.

use std::sync::Arc;

use keystead_raft::BoxFuture;

use super::{Audited, RequestContext};
pub use crate::framework::{Access, route::route};
use crate::{
    core::Core,
    framework::{self, route::Handler},
    logical::{
        HandlerResult, Operation, Request,
        fields::{self, RequestFields},
    },
    state::Transaction,
    token::Unsealed,
};

/// An endpoint of the vault itself.
pub type Route = framework::route::Route<Action>;

/// The function that handles requests of an endpoint, and the node on which it runs.
#[derive(Clone, Copy)]
pub enum Action {
    /// On the node that received the request, whether it is sealed or not. Such requests are not
    /// audited.
    Local(NodeFn),
    /// On the node that received the request, while it is unsealed.
    Node(NodeFn),
    /// On any unsealed node, in a linearizable read. If it writes, it runs again on the leader.
    Read(TxnFn),
    /// On the leader, in a transaction without writes. For answers that only the leader has.
    LeaderRead(TxnFn),
    /// On the leader, in one transaction.
    Write(TxnFn),
    /// On the leader, outside of a transaction. For changes of the cluster, its seals or its nodes.
    ///
    /// [`ApiError::NoLeader`] means that this node lost the leadership and did nothing. The next
    /// leader then runs it.
    ///
    /// [`ApiError::NoLeader`]: crate::logical::ApiError::NoLeader
    Effect(NodeFn),
}

/// A function that parses the fields of a request, and handles it outside of a transaction.
pub type NodeFn = &'static (dyn for<'a> Fn(NodeCall<'a>) -> HandlerFuture<'a> + Sync);

/// The future of a request's response body.
pub type HandlerFuture<'a> = BoxFuture<'a, HandlerResult>;

/// A function that parses the fields of a request, and handles it in a transaction.
///
/// It may run again after a conflict, so it has no other effects.
pub type TxnFn = &'static (dyn Fn(&Call<'_>, &mut Transaction) -> HandlerResult + Sync);

/// An authorized request, with the vault and the keys that its handler needs.
#[derive(Clone, Copy)]
pub struct Call<'a> {
    /// The vault of this node.
    pub core: &'a Core,
    /// The request of the client.
    pub request: &'a Request,
    /// The caller. The value proves that the request is authorized and audited.
    pub caller: &'a Audited,
    /// The keys of the vault.
    pub unsealed: &'a Unsealed,
}

impl<'a> Call<'a> {
    /// Returns the part of the request's path below `folder`.
    ///
    /// It is empty if the path is the folder itself.
    pub fn path_below(&self, folder: &str) -> &'a str {
        let below = self.request.path.as_str().strip_prefix(folder);
        below.and_then(|below| below.strip_prefix('/')).unwrap_or_default()
    }
}

/// A request that runs outside of a transaction.
#[derive(Clone, Copy)]
pub struct NodeCall<'a> {
    /// The vault of this node.
    pub core: &'a Arc<Core>,
    /// The request of the client.
    pub request: &'a Request,
    /// What this node keeps about the request.
    pub context: &'a RequestContext,
}

/// Which node handles a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunsOn {
    /// The node that received it.
    AnyNode,
    /// Any unsealed node, after it has applied everything that was acknowledged before.
    LinearizableRead,
    /// The leader. Other nodes forward the request.
    Leader,
}

/// Declares a handler that runs on any unsealed node, in a linearizable read.
pub(in crate::core) fn reads<F: RequestFields>(
    handler: impl Fn(&Call<'_>, F, &mut Transaction) -> HandlerResult + Sync + 'static,
) -> Handler<Action> {
    Handler::new::<F>(Action::Read(txn_fn(handler)))
}

/// Declares a handler that runs on the leader, in a transaction without writes.
pub(in crate::core) fn reads_on_leader<F: RequestFields>(
    handler: impl Fn(&Call<'_>, F, &mut Transaction) -> HandlerResult + Sync + 'static,
) -> Handler<Action> {
    Handler::new::<F>(Action::LeaderRead(txn_fn(handler)))
}

/// Declares a handler that runs on the leader, in one transaction.
pub(in crate::core) fn writes<F: RequestFields>(
    handler: impl Fn(&Call<'_>, F, &mut Transaction) -> HandlerResult + Sync + 'static,
) -> Handler<Action> {
    Handler::new::<F>(Action::Write(txn_fn(handler)))
}

/// Declares a handler that runs on the receiving node, even if it is sealed. It is not audited.
pub(in crate::core) fn local<F: RequestFields>(handler: impl for<'a> NodeHandler<'a, F>) -> Handler<Action> {
    Handler::new::<F>(Action::Local(node_fn(handler)))
}

/// Declares a handler that runs on the receiving node, while it is unsealed.
pub(in crate::core) fn on_node<F: RequestFields>(
    handler: impl for<'a> NodeHandler<'a, F>,
) -> Handler<Action> {
    Handler::new::<F>(Action::Node(node_fn(handler)))
}

/// Declares a handler that runs on the leader, outside of a transaction.
pub(in crate::core) fn effect<F: RequestFields>(handler: impl for<'a> NodeHandler<'a, F>) -> Handler<Action> {
    Handler::new::<F>(Action::Effect(node_fn(handler)))
}

/// An `async fn` of a [`NodeCall`] and the fields `F`.
///
/// `AsyncFn` cannot require that the future is `Send`.
pub(in crate::core) trait NodeHandler<'a, F>: Sync + 'static {
    fn start(&self, call: NodeCall<'a>, fields: F) -> HandlerFuture<'a>;
}

impl<'a, F, H, R> NodeHandler<'a, F> for H
where
    H: Fn(NodeCall<'a>, F) -> R + Sync + 'static,
    R: Future<Output = HandlerResult> + Send + 'a,
{
    fn start(&self, call: NodeCall<'a>, fields: F) -> HandlerFuture<'a> {
        Box::pin(self(call, fields))
    }
}

fn txn_fn<F: RequestFields>(
    handler: impl Fn(&Call<'_>, F, &mut Transaction) -> HandlerResult + Sync + 'static,
) -> TxnFn {
    Box::leak(Box::new(move |call: &Call<'_>, txn: &mut Transaction| {
        // In most of `sys/`, `null` is a missing field. It must not remove a protection such as the allow list.
        let path = call.request.path.as_str();
        let keeps_on_null = path.starts_with("sys/") && !path.ends_with("/tune");
        let fields = if keeps_on_null { fields::parse(&call.request.data) } else { call.request.fields() };
        handler(call, fields?, txn)
    }))
}

fn node_fn<F: RequestFields>(handler: impl for<'a> NodeHandler<'a, F>) -> NodeFn {
    let run: Box<dyn for<'a> Fn(NodeCall<'a>) -> HandlerFuture<'a> + Sync> =
        // Vault decodes these bodies into Go structures, for which `null` is a missing field.
        Box::new(move |call| match fields::parse::<F>(&call.request.data) {
            Ok(fields) => handler.start(call, fields),
            Err(error) => Box::pin(std::future::ready(Err(error))),
        });
    Box::leak(run)
}

impl Route {
    /// Ignores unknown fields without a warning. Plain JSON and the status 204 never have one.
    pub(in crate::core) fn without_field_warnings(mut self) -> Self {
        self.warns_of_unknown_fields = false;
        self
    }

    /// Matches field names without regard to case.
    pub(in crate::core) fn ignoring_field_case(mut self) -> Self {
        self.ignores_field_case = true;
        self
    }

    /// Returns which node handles requests of this route.
    pub fn runs_on(&self) -> RunsOn {
        match self.action {
            Action::Local(_) | Action::Node(_) => RunsOn::AnyNode,
            Action::Read(_) => RunsOn::LinearizableRead,
            Action::LeaderRead(_) | Action::Write(_) | Action::Effect(_) => RunsOn::Leader,
        }
    }

    /// Whether this is the route of all secrets engines or auth methods, not that of one endpoint.
    pub fn is_engine_route(&self) -> bool {
        self.access == Access::OfEngine
    }

    /// Whether a request may change something, so that it must run at most once.
    pub fn writes(&self, operation: Operation) -> bool {
        match self.action {
            Action::Write(_) => true,
            Action::Read(_) | Action::LeaderRead(_) => false,
            Action::Local(_) | Action::Node(_) | Action::Effect(_) => operation.writes(),
        }
    }

    /// Whether a request counts as a use of a use-limited token.
    ///
    /// As in Vault, one that needs no token does not: clients send such requests before the one
    /// that they want.
    pub fn counts_use(&self) -> bool {
        self.access != Access::OptionalToken
    }

    /// Whether the route refuses requests for a wrapped response.
    ///
    /// The leader stores a wrapped response in the transaction that makes it, so responses that are
    /// made outside of a transaction cannot be wrapped.
    pub fn refuses_wrapping(&self, operation: Operation) -> bool {
        match self.action {
            // Status documents ignore the header, as in Vault. Unlike the response of an init they
            // hold no secrets.
            Action::Local(_) => self.path == "sys/init" && operation.writes(),
            Action::Node(_) | Action::Effect(_) => true,
            Action::Read(_) | Action::LeaderRead(_) | Action::Write(_) => false,
        }
    }
}
