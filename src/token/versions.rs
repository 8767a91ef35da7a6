//! The versions of the stored [`TokenRecord`].

use std::collections::BTreeMap;

use bincode::{Decode, Encode};

use super::{TokenHash, TokenRecord, TokenType};
use crate::{
    barrier::MountId,
    logical::record::{Record, record},
    quota::lease_count::QuotaId,
};

/// Version 1, which has no `login_alias`. The root token in `tests/fixtures/6e1e4078` has it.
#[derive(Encode, Decode)]
pub struct TokenRecordV1 {
    token_type: TokenType,
    accessor: String,
    policies: Vec<String>,
    display_name: String,
    path: String,
    created_ms: u64,
    renewed_ms: Option<u64>,
    expires_ms: Option<u64>,
    due_minute: Option<u64>,
    creation_ttl_s: u64,
    explicit_max_ttl_s: u64,
    max_ttl_s: u64,
    period_s: u64,
    uses_left: u64,
    renewable: bool,
    meta: BTreeMap<String, String>,
    parent: Option<TokenHash>,
    bound_cidrs: Vec<String>,
    entity_id: String,
    role: String,
    mount: Option<MountId>,
    revoked: bool,
    quota: Option<QuotaId>,
}
record!(TokenRecordV1, TOKEN);

impl Record for TokenRecord {
    type Previous = TokenRecordV1;
    const FEATURE_LEVEL: u32 = 0;

    fn upgrade(old: TokenRecordV1) -> Self {
        Self {
            token_type: old.token_type,
            accessor: old.accessor,
            policies: old.policies,
            display_name: old.display_name,
            path: old.path,
            created_ms: old.created_ms,
            renewed_ms: old.renewed_ms,
            expires_ms: old.expires_ms,
            due_minute: old.due_minute,
            creation_ttl_s: old.creation_ttl_s,
            explicit_max_ttl_s: old.explicit_max_ttl_s,
            max_ttl_s: old.max_ttl_s,
            period_s: old.period_s,
            uses_left: old.uses_left,
            renewable: old.renewable,
            meta: old.meta,
            parent: old.parent,
            bound_cidrs: old.bound_cidrs,
            entity_id: old.entity_id,
            role: old.role,
            mount: old.mount,
            revoked: old.revoked,
            quota: old.quota,
            login_alias: None,
        }
    }
}
