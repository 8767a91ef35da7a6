//! A row of the route table: the path, the operations, the callers, the fields and the function that
//! handles the request. The [`Action`] also says where the request runs.

use std::sync::Arc;

use keystead_raft::BoxFuture;
use serde_json::{Map, Value, json};

use super::{authorization::Audited, context::RequestContext};
pub use crate::framework::Access;
use crate::{
    core::Core,
    logical::{
        error::ApiError,
        fields::Fields,
        request::{Operation, Request},
        response::ResponseBody,
    },
    state::transaction::Transaction,
    token::Unsealed,
};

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
    Effect(NodeFn),
}

/// A function that handles a request outside of a transaction.
pub type NodeFn = for<'a> fn(&'a Arc<Core>, &'a Request, &'a RequestContext) -> HandlerFuture<'a>;

/// The future of a request's response body.
pub type HandlerFuture<'a> = BoxFuture<'a, Result<ResponseBody, ApiError>>;

/// A function that handles a request in a transaction.
///
/// It may run again after a conflict, so it has no other effects.
pub type TxnFn = for<'a> fn(&Call<'a>, &mut Transaction) -> Result<ResponseBody, ApiError>;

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
    /// Returns the fields of the request's body, or of its query.
    pub fn fields(&self) -> Fields<'a> {
        Fields(&self.request.data)
    }

    /// Returns the part of the request's path below `folder`.
    ///
    /// It is empty if the path is the folder itself.
    pub fn path_below(&self, folder: &str) -> &'a str {
        let below = self.request.path.as_str().strip_prefix(folder);
        below.and_then(|below| below.strip_prefix('/')).unwrap_or_default()
    }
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

/// The JSON type of a request field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FieldType {
    /// Durations are strings such as `90m`. A number of seconds is accepted, too.
    String,
    /// A whole number.
    Integer,
    /// A number that may have a fraction.
    Number,
    /// `true` or `false`.
    Boolean,
    /// A list of strings.
    Array,
    /// A map of names to values.
    Object,
}

/// The names of an endpoint's request fields, by their type.
pub type FieldTypes = &'static [(FieldType, &'static [&'static str])];

/// An endpoint: its path, operations, required access, fields and handler.
#[derive(Clone, Copy)]
pub struct Route {
    /// The path. `*` at its end stands for one or more segments.
    pub path: &'static str,
    /// The operations that the row is for. Another row may have the same path and other operations.
    pub operations: &'static [Operation],
    /// The callers that may use it.
    pub access: Access,
    /// The handler, and where it runs.
    pub action: Action,
    /// The fields of the body, or of the query where there is no body.
    pub fields: FieldTypes,
    /// Whether the response warns about fields that are not in `fields`.
    pub warns_of_unknown_fields: bool,
    /// Whether field names are matched without regard to case.
    ///
    /// Vault decodes these bodies into Go structures.
    pub ignores_field_case: bool,
}

/// Creates an endpoint for the route table.
pub(in crate::core) const fn route(
    path: &'static str,
    operations: &'static [Operation],
    access: Access,
    action: Action,
) -> Route {
    Route {
        path,
        operations,
        access,
        action,
        fields: &[],
        warns_of_unknown_fields: false,
        ignores_field_case: false,
    }
}

/// Wraps a result that is already known as the future of a handler.
pub(in crate::core) fn ready<'a>(result: Result<ResponseBody, ApiError>) -> HandlerFuture<'a> {
    Box::pin(std::future::ready(result))
}

impl Route {
    /// Documents the request fields of the endpoint.
    pub(in crate::core) const fn fields(mut self, fields: FieldTypes) -> Self {
        self.fields = fields;
        self
    }

    /// Documents all request fields of the endpoint, and warns clients that send others.
    pub(in crate::core) const fn only_fields(mut self, fields: FieldTypes) -> Self {
        self.fields = fields;
        self.warns_of_unknown_fields = true;
        self
    }

    /// Matches field names without regard to case.
    pub(in crate::core) const fn ignoring_field_case(mut self) -> Self {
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
    pub fn is_mounted(&self) -> bool {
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

    /// Returns warnings about fields of a request that the route does not have.
    pub fn unknown_fields(&self, request: &Request) -> Vec<String> {
        if !self.warns_of_unknown_fields {
            return Vec::new();
        }
        let mut known: Vec<&str> = self.fields.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        known.extend(request.common_fields());
        Fields(&request.data).unknown_warning(&known)
    }

    /// Returns the JSON schema of the request's body, for the OpenAPI document.
    pub fn body_schema(&self) -> Value {
        let mut properties = Map::new();
        for (field_type, names) in self.fields {
            for name in *names {
                properties.insert((*name).to_owned(), field_type.schema());
            }
        }
        match properties.is_empty() {
            true => json!({ "type": "object" }),
            false => json!({ "properties": properties, "type": "object" }),
        }
    }
}

impl FieldType {
    fn schema(self) -> Value {
        match self {
            Self::String => json!({ "type": "string" }),
            Self::Integer => json!({ "type": "integer" }),
            Self::Number => json!({ "type": "number" }),
            Self::Boolean => json!({ "type": "boolean" }),
            Self::Array => json!({ "items": { "type": "string" }, "type": "array" }),
            Self::Object => json!({ "type": "object" }),
        }
    }
}
