//! Replicates the table of fenced nodes within the cluster: a node that was fenced at one member's target is refused by every
//! member's target.
//!
//! The table has one entry per fenced node, with a version vector. Members merge every entry that they receive. A later version
//! replaces an earlier one. Two concurrent versions merge into an entry that refuses a login if either version refuses it. Each member
//! sends its whole table when a node joins.
//!
//! Invariants:
//! 1. A fence is confirmed once every member has persisted and enforced it, and has stored it in its pools, and every failed server of
//!    a LUN has itself been fenced.
//! 2. While a member has entries that it has not enforced, it does not open a LUN, and does not persist the ledger for the first time.
//!    A member sends its table before it transfers the ledger. The node with the latest ledger therefore has every confirmed fence, so
//!    invariant 3 of `crate::cluster` covers fences too.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::NodeId;
use base::stored::{self, Stored};
use ha_cluster::node::group::GroupEvent;
use serde::{Deserialize, Serialize};

use crate::admission::FencedNode;
use crate::cluster::events::{FenceRequestId, LedgerAction, ResultCallback};
use crate::cluster::fence_table::{FenceChange, FenceEntry, FenceTable};
use crate::cluster::ledger::{Ledger, LedgerError};

/// The first byte of a fence message. Ledger messages begin with 1.
const VERSION: u8 = 2;
/// Maximum number of unconfirmed requests, and of unsent confirmations. The oldest is dropped first.
const PENDING_MAX: usize = 1024;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
enum FenceMessage {
    /// A table entry. If it has a request number, every member confirms it.
    Entry { entry: FenceEntry, request: Option<u64> },
    /// The sender has persisted and enforced the entry of this request.
    Enforced { origin: u32, request: u64 },
}

impl Stored for FenceMessage {
    const VERSION: u32 = 1;
}

pub(crate) fn is_fence_message(bytes: &[u8]) -> bool {
    bytes.first() == Some(&VERSION)
}

/// A confirmation that this node owes.
struct DueConfirmation {
    /// The revision of the table that must be enforced first.
    revision: u64,
    id: FenceRequestId,
    /// The fence that this node's pools must store first. The requesting node sees to its own pools.
    for_pools: Option<FencedNode>,
}

/// A local change that is not confirmed yet.
struct PendingFenceChange {
    /// The nodes that have not confirmed the change. `None` until its message is delivered.
    unconfirmed: Option<BTreeSet<NodeId>>,
    /// The fenced node, if it belongs to this cluster. A confirmation normally waits until all failed servers are fenced. It must not
    /// wait for `fenced_member`, because that node counts as unfenced until this request is confirmed.
    fenced_member: Option<NodeId>,
    on_result: ResultCallback,
}

/// One node's state in the fence protocol.
pub(crate) struct FenceReplicator {
    table: FenceTable,
    /// Counts the changes of the table.
    revision: u64,
    /// The revision of the running [`LedgerAction::Enforce`].
    enforcing: Option<u64>,
    /// The revision of the last finished [`LedgerAction::Enforce`].
    enforced: u64,
    own_cluster: Option<String>,
    members: BTreeSet<NodeId>,
    last_request: u64,
    pending: BTreeMap<u64, PendingFenceChange>,
    pending_confirmations: VecDeque<DueConfirmation>,
}

impl FenceReplicator {
    pub fn new(table: FenceTable) -> FenceReplicator {
        FenceReplicator {
            revision: u64::from(!table.entries.is_empty()),
            table,
            enforcing: None,
            enforced: 0,
            own_cluster: None,
            members: BTreeSet::new(),
            last_request: 0,
            pending: BTreeMap::new(),
            pending_confirmations: VecDeque::new(),
        }
    }

    /// Whether every fence that this node knows of is persisted and enforced.
    pub fn is_enforced(&self) -> bool {
        self.enforced == self.revision
    }

    /// The members that a fence is waiting for.
    pub fn unconfirmed(&self) -> BTreeSet<NodeId> {
        self.pending.values().flat_map(|pending| pending.unconfirmed.iter().flatten()).copied().collect()
    }

    fn send(&self, message: &FenceMessage, outputs: &mut VecDeque<LedgerAction>) {
        match stored::to_bytes(message) {
            Ok(bytes) if !self.members.is_empty() => {
                outputs.push_back(LedgerAction::Send([&[VERSION], &bytes[..]].concat()));
            }
            // The whole table is sent when this node joins.
            Ok(_) => {}
            Err(error) => tracing::error!(%error, "cannot encode a fence message for the other nodes"),
        }
    }

    /// Handles the start of a target whose own fences are `target_fences`. The target receives the table before it serves a LUN.
    pub fn target_started(&mut self, target_fences: Vec<FencedNode>, outputs: &mut VecDeque<LedgerAction>) {
        for closed in target_fences {
            // The target persists a fence before this table does, so after a crash the target may have the newer fence.
            let is_later = |known: &FenceEntry| match known.rejoined {
                Some(rejoined_as) => closed.refuses(&closed.node_incarnation(rejoined_as)),
                None => known.closed.union(&closed) != known.closed,
            };
            if self.table.entry(&closed.cluster, closed.node).is_none_or(is_later) {
                self.change(&FenceChange::Close(closed), None, outputs);
            }
        }
        self.revision += u64::from(!self.table.entries.is_empty());
    }

    /// Applies a change made by this node's target. `on_result` is called when all members have enforced it.
    pub fn change(
        &mut self,
        change: &FenceChange,
        on_result: Option<ResultCallback>,
        outputs: &mut VecDeque<LedgerAction>,
    ) {
        let Some(entry) = self.table.next_version(change) else {
            return on_result.into_iter().for_each(|on_result| on_result(Ok(())));
        };

        if let Err(refusal) = self.table.merge(&entry) {
            tracing::error!(
                node = entry.closed.node,
                cluster = %entry.closed.cluster,
                error = %refusal,
                "cannot record a fence"
            );
            return on_result.into_iter().for_each(|on_result| on_result(Err(refusal)));
        }

        self.revision += 1;
        let is_own = self.own_cluster.as_ref() == Some(&entry.closed.cluster);
        let fenced_member = is_own.then_some(NodeId(entry.closed.node));
        let request = on_result.and_then(|on_result| {
            self.add_pending(PendingFenceChange { unconfirmed: None, fenced_member, on_result })
        });

        self.send(&FenceMessage::Entry { entry, request }, outputs);
    }

    fn add_pending(&mut self, pending: PendingFenceChange) -> Option<u64> {
        if self.members.is_empty() {
            (pending.on_result)(Err(LedgerError::Retry));
            return None;
        }

        if self.pending.len() >= PENDING_MAX
            && let Some((_, oldest)) = self.pending.pop_first()
        {
            (oldest.on_result)(Err(LedgerError::Retry));
        }

        self.last_request += 1;
        self.pending.insert(self.last_request, pending);
        Some(self.last_request)
    }

    pub fn handle_group_event(
        &mut self,
        me: NodeId,
        event: &GroupEvent,
        outputs: &mut VecDeque<LedgerAction>,
    ) {
        match event {
            GroupEvent::Active { incarnation, .. } => {
                self.own_cluster = Some(incarnation.cluster.clone());
            }
            GroupEvent::Members(members) => {
                if self.members.is_empty() {
                    // Skip ahead, so that a confirmation from before this node rejoined cannot match a new request.
                    self.last_request = self.last_request.max(members.position << 24);
                }

                self.members = members.all.iter().copied().collect();
                for unconfirmed in
                    self.pending.values_mut().filter_map(|pending| pending.unconfirmed.as_mut())
                {
                    // A node that has rejoined need not confirm: it enforces the table before it opens a LUN (invariant 2).
                    unconfirmed
                        .retain(|&node| members.joined.iter().all(|incarnation| incarnation.node != node));
                }

                for entry in self.table.entries.iter().filter(|_| !members.joined.is_empty()) {
                    self.send(&FenceMessage::Entry { entry: entry.clone(), request: None }, outputs);
                }
            }
            GroupEvent::Message { from, bytes } => {
                match bytes.strip_prefix(&[VERSION]).map(stored::from_bytes) {
                    Some(Ok(message)) => self.receive(me, *from, message),
                    Some(Err(error)) => tracing::warn!(
                        node = %from,
                        %error,
                        "ignoring an invalid fence message"
                    ),
                    None => {}
                }
            }
            _ => {}
        }
    }

    fn receive(&mut self, me: NodeId, from: NodeId, message: FenceMessage) {
        match message {
            FenceMessage::Entry { entry, request } => {
                if let Some(pending) = request.filter(|_| from == me).and_then(|id| self.pending.get_mut(&id))
                {
                    pending.unconfirmed = Some(self.members.clone());
                }

                match self.table.merge(&entry) {
                    Ok(is_changed) => self.revision += u64::from(is_changed),
                    Err(refusal) => {
                        return tracing::error!(
                            node = %from,
                            error = %refusal,
                            "cannot accept a fence from another node"
                        );
                    }
                }

                self.pending_confirmations.extend(request.map(|request| DueConfirmation {
                    revision: self.revision,
                    id: FenceRequestId { origin: from, request },
                    for_pools: (from != me && entry.rejoined.is_none()).then_some(entry.closed),
                }));
                if self.pending_confirmations.len() > PENDING_MAX {
                    self.pending_confirmations.pop_front();
                }
            }
            FenceMessage::Enforced { origin, request } if origin == me.0 => {
                let pending = self.pending.get_mut(&request).and_then(|pending| pending.unconfirmed.as_mut());
                if let Some(unconfirmed) = pending {
                    unconfirmed.retain(|&node| node != from);
                }
            }
            FenceMessage::Enforced { .. } => {}
        }
    }

    /// Records that the running [`LedgerAction::Enforce`] has finished.
    pub fn handle_enforced(&mut self) {
        self.enforced = self.enforcing.take().unwrap_or(self.enforced);
    }

    /// Tells the requesting node that this node has done its part.
    pub fn confirm(&self, id: FenceRequestId, outputs: &mut VecDeque<LedgerAction>) {
        self.send(&FenceMessage::Enforced { origin: id.origin.0, request: id.request }, outputs);
    }

    /// Fails all pending requests, because this node has left the group.
    pub fn handle_group_left(&mut self) {
        self.members.clear();
        self.pending_confirmations.clear();

        for pending in std::mem::take(&mut self.pending).into_values() {
            (pending.on_result)(Err(LedgerError::Retry));
        }
    }

    /// Starts enforcement if needed, sends the confirmations that are due, and completes confirmed requests.
    pub fn advance(&mut self, ledger: Option<&Ledger>, outputs: &mut VecDeque<LedgerAction>) {
        if self.enforcing.is_none() && !self.is_enforced() {
            self.enforcing = Some(self.revision);
            outputs.push_back(LedgerAction::Enforce(self.table.clone()));
        }

        while self.pending_confirmations.front().is_some_and(|due| due.revision <= self.enforced)
            && let Some(DueConfirmation { id, for_pools, .. }) = self.pending_confirmations.pop_front()
        {
            // This is a step of its own, so that a hung pool delays only the fences of its hosts, and keeps no LUN from opening.
            match for_pools {
                Some(fence) => outputs.push_back(LedgerAction::StoreInPools(fence, id)),
                None => self.confirm(id, outputs),
            }
        }

        // Confirm nothing until the ledger is persisted. Until then, the state file of a node that has left may still be chosen as the
        // latest.
        let Some(ledger) = ledger.filter(|ledger| !self.pending.is_empty() && ledger.is_durable()) else {
            return;
        };

        let unfenced_servers = ledger.unfenced_servers();
        let is_confirmed = |(_, pending): &(u64, PendingFenceChange)| {
            unfenced_servers.iter().all(|&node| pending.fenced_member == Some(node))
                && pending.unconfirmed.as_ref().is_some_and(|nodes| nodes.is_disjoint(&self.members))
        };

        let (confirmed, waiting): (BTreeMap<_, _>, _) =
            std::mem::take(&mut self.pending).into_iter().partition(is_confirmed);
        self.pending = waiting;

        for pending in confirmed.into_values() {
            (pending.on_result)(Ok(()));
        }
    }
}
