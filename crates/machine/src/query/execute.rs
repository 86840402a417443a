//! Query execution.

use std::sync::Arc;

use types::injected_bug::{self, InjectedBug};
use types::{Slot, limits};

use super::{
    HashKvQuery, HistoryIndex, LeaseInfo, LeaseList, LeaseQuery, NamespaceInfo, Query, QueryKind,
    QueryResponse, QueryResult, RangeCount, count, hash, history,
};
use crate::apply::budget::ByteBudget;
use crate::apply::{CommandError, Context, range, refusal, restore, transfer, txn};
use crate::command::{RangeRequest, TxnRequest};
use crate::extension::Machine;
use crate::outcome::RefusalKind;
use crate::record::Space;
use crate::record::kv::{self, Namespace};
use crate::record::ownership::{self, Tenure};
use crate::record::{lease, state};
use crate::view::{ApplyError, View, ViewError};

/// A memory limit for a query, and results of earlier queries on its key space that can make it faster.
#[derive(Debug, Clone)]
pub struct QueryOptions {
    /// Maximum size of the key-values in the result of a range or a transaction. A larger result is rejected as
    /// `Invalid`, with this limit as detail.
    pub limit_bytes: u64,
    /// The counts of earlier pages of listings.
    pub counts: Vec<RangeCount>,
    /// Consecutive indexes, the first of which covers the first revision of a history query.
    pub indexes: Vec<Arc<HistoryIndex>>,
}

impl Default for QueryOptions {
    fn default() -> QueryOptions {
        QueryOptions {
            limit_bytes: limits::READ_BYTES,
            counts: Vec::new(),
            indexes: Vec::new(),
        }
    }
}

/// Executes a query on keys or leases with the default options. See [`Machine::query`].
pub fn execute_query(view: &dyn View, query: &Query) -> Result<QueryResponse, ViewError> {
    Machine::CORE.query(view, query, &QueryOptions::default())
}

impl Machine {
    /// Whether a query may scan many records.
    pub fn is_scan(self, query: &Query) -> bool {
        match &query.kind {
            // A limit bounds only the results. The count still covers the whole range.
            Some(QueryKind::Range(range)) => !range.range_end.is_empty(),
            Some(QueryKind::Lease(lease)) => lease.keys,
            Some(QueryKind::Entity(payload)) => {
                self.entities.is_some_and(|entities| entities.is_scan(payload))
            }
            Some(QueryKind::Namespace(_)) | None => false,
            Some(QueryKind::Leases(_) | QueryKind::HashKv(_) | QueryKind::History(_) | QueryKind::Txn(_)) => {
                true
            }
        }
    }

    /// Executes `query` against `view`. An invalid query gets a [`QueryResult::Refused`]; the only error is a
    /// failure to read the view.
    pub fn query(
        self,
        view: &dyn View,
        query: &Query,
        options: &QueryOptions,
    ) -> Result<QueryResponse, ViewError> {
        let Some(space) = Space::from_wire(query.slot, query.namespace).filter(Space::is_key_space) else {
            let text = format!(
                "slot {} and namespace {} do not identify a key space",
                query.slot, query.namespace
            );
            return Ok(QueryResponse {
                revision: 0,
                result: Some(QueryResult::Refused(refusal(RefusalKind::Invalid, text))),
            });
        };
        let Some(tenure) = query.tenure(view)? else {
            return Ok(QueryResponse {
                revision: 0,
                result: Some(QueryResult::Refused(transfer::not_served(space.slot))),
            });
        };
        let metadata = kv::namespace(view, space)?;
        let result = match dispatch(self, view, space, tenure, &metadata, query, options) {
            Ok(result) => result,
            Err(CommandError::Refused(refusal)) => QueryResult::Refused(refusal),
            Err(CommandError::Failed(ApplyError::View(error))) => return Err(error),
            Err(CommandError::Failed(ApplyError::Unsupported(text))) => {
                QueryResult::Refused(refusal(RefusalKind::Invalid, text))
            }
        };
        Ok(QueryResponse {
            revision: metadata.revision,
            result: Some(result),
        })
    }
}

impl Query {
    /// Returns `None` unless the replica serves the query's slot. Its records may then be incomplete.
    pub fn tenure(&self, view: &dyn View) -> Result<Option<Tenure>, ViewError> {
        let ownership = ownership::read(view)?;
        let mut tenure = ownership.serving(Slot(self.slot as u16));
        if injected_bug::is_enabled(InjectedBug::OwnershipUnchecked) {
            tenure = Some(tenure.unwrap_or_default());
        }
        Ok(tenure.filter(|tenure| tenure.epoch >= self.slot_epoch))
    }
}

fn dispatch(
    machine: Machine,
    view: &dyn View,
    space: Space,
    tenure: Tenure,
    metadata: &Namespace,
    query: &Query,
    options: &QueryOptions,
) -> Result<QueryResult, CommandError> {
    restore::check_open(metadata)?;
    match &query.kind {
        Some(QueryKind::Range(request)) => {
            query_range(view, space, metadata, request, query.accepts_encoded, options)
        }
        Some(QueryKind::Lease(request)) => {
            query_lease(view, space, tenure, query.clock_ms, request).map(QueryResult::Lease)
        }
        Some(QueryKind::Leases(_)) => Ok(QueryResult::Leases(LeaseList {
            ids: lease::ids(view, space)?,
        })),
        Some(QueryKind::HashKv(request)) => query_hash(view, space, metadata, request),
        Some(QueryKind::Namespace(_)) => Ok(QueryResult::Namespace(info(metadata))),
        Some(QueryKind::History(request)) => {
            history::read_history(view, space, metadata, request, &options.indexes).map(QueryResult::History)
        }
        Some(QueryKind::Txn(request)) => query_txn(view, space, request, options.limit_bytes),
        Some(QueryKind::Entity(payload)) => {
            let entities = machine.entities.ok_or_else(unknown_kind)?;
            entities
                .query(view, space, query.clock_ms, payload)
                .map(QueryResult::Entity)
        }
        None => Err(unknown_kind()),
    }
}

fn unknown_kind() -> CommandError {
    refusal(RefusalKind::Invalid, "unknown query kind").into()
}

fn query_range(
    view: &dyn View,
    space: Space,
    metadata: &Namespace,
    request: &RangeRequest,
    accepts_encoded: bool,
    options: &QueryOptions,
) -> Result<QueryResult, CommandError> {
    range::check(request)?;
    let current = metadata.revision;
    let revision = range::revision_of(request.revision, metadata, current)?;
    let range_options = range::RangeOptions {
        bounded: true,
        count: count::derive(view, space, metadata, request, revision, &options.counts)?,
    };
    let mut budget = ByteBudget::for_response(options.limit_bytes);
    if accepts_encoded
        && revision == current
        && let Some(encoded) =
            range::encoded::range(view, space, metadata, request, range_options.count, &mut budget)?
    {
        return Ok(QueryResult::EncodedRange(encoded));
    }
    range::range(
        view,
        space,
        metadata,
        current,
        request,
        range_options,
        &mut budget,
    )
    .map(QueryResult::Range)
}

fn query_txn(
    view: &dyn View,
    space: Space,
    request: &TxnRequest,
    limit_bytes: u64,
) -> Result<QueryResult, CommandError> {
    if txn::writes(request) {
        return Err(refusal(
            RefusalKind::Invalid,
            "a read-only query cannot contain a transaction that writes",
        )
        .into());
    }
    txn::txn(&mut Context::read_only(view, limit_bytes)?, space, request).map(QueryResult::Txn)
}

fn query_lease(
    view: &dyn View,
    space: Space,
    tenure: Tenure,
    clock_ms: u64,
    request: &LeaseQuery,
) -> Result<LeaseInfo, CommandError> {
    let Some(lease) = lease::read(view, space, request.id)? else {
        return Ok(LeaseInfo {
            id: request.id,
            granted_s: 0,
            remaining_ms: -1000,
            keys: Vec::new(),
        });
    };
    let clock_ms = tenure.clock_ms(state::read(view)?.clock_ms.max(clock_ms));
    let end_ms = lease.end_ms(tenure.renewed_ms(request.renewed_ms));
    // Clamped to zero, because an overdue lease still exists until a command expires it.
    let remaining_ms = end_ms.saturating_sub(clock_ms) as i64;
    let keys = if request.keys {
        lease::keys(view, space, lease.id)?
    } else {
        Vec::new()
    };
    Ok(LeaseInfo {
        id: lease.id,
        granted_s: lease.ttl_s,
        remaining_ms,
        keys,
    })
}

fn query_hash(
    view: &dyn View,
    space: Space,
    metadata: &Namespace,
    request: &HashKvQuery,
) -> Result<QueryResult, CommandError> {
    let revision = range::revision_of(request.revision, metadata, metadata.revision)?;
    Ok(QueryResult::HashKv(hash::hash(view, space, metadata, revision)?))
}

fn info(metadata: &Namespace) -> NamespaceInfo {
    NamespaceInfo {
        revision: metadata.revision,
        compact_revision: metadata.compact_revision,
        compaction_pending: metadata.compaction_pending,
        keys: metadata.keys,
        live_bytes: metadata.live_bytes,
        total_bytes: metadata.total_bytes,
        leases: metadata.leases,
        settings: Some(metadata.settings.unwrap_or_default()),
    }
}
