//! One node's state machine: obtains the ledger, persists it and transfers it to new members. [`crate::cluster::local_luns`] handles the
//! node's own LUNs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::NodeId;
use ha_cluster::node::group::{GroupEvent, GroupMembers};

use crate::cluster::events::{EventSender, LedgerAction, LedgerEvent};
use crate::cluster::fence_table::FenceTable;
use crate::cluster::fences::{FenceReplicator, is_fence_message};
use crate::cluster::ledger::{Ledger, LedgerError};
use crate::cluster::local_luns::LocalLuns;
use crate::cluster::resume::StateFileComparison;
use crate::cluster::wire::{
    JoiningMembers, LedgerFile, LedgerFileStatus, LedgerMessage, LedgerVersion, PersistedLedger,
    UnitOperation, serialize,
};

/// Maximum bytes of the ledger in one message.
const CHUNK_BYTES: usize = 96 * 1024;
/// Maximum bytes of a ledger transfer, including the events that arrive during it.
const TRANSFER_BYTES_MAX: usize = 64 << 20;
/// Each buffered event counts as at least this many bytes toward [`TRANSFER_BYTES_MAX`].
const EVENT_BYTES_MIN: usize = 256;

/// An incoming ledger transfer.
struct LedgerTransfer {
    from: NodeId,
    bytes: Vec<u8>,
    /// The events received since the offer.
    buffered_events: Vec<GroupEvent>,
    buffered_bytes: usize,
}

/// The state of one period of group membership.
#[derive(Default)]
pub(crate) struct MembershipState {
    pub members: Option<GroupMembers>,
    epoch: u64,
    /// Failed nodes that are not fenced yet and may still write.
    pub awaiting_fence: BTreeSet<NodeId>,
    pub ledger: Option<Ledger>,
    /// What the members without a ledger have reported about their state files since the last membership change.
    files: BTreeMap<NodeId, LedgerFileStatus>,
    has_announced_file: bool,
    is_accepted: bool,
    transfer: Option<LedgerTransfer>,
    is_offering_ledger: bool,
    /// The ledger version of the last [`LedgerAction::Store`].
    submitted_version: Option<LedgerVersion>,
}

impl MembershipState {
    /// Compares the members' state files. `None` unless all members have reported that they have no ledger.
    pub fn compare_state_files(&self) -> Option<StateFileComparison> {
        let all_reported = self.members.as_ref()?.all.iter().all(|id| self.files.contains_key(id));
        StateFileComparison::of(&self.files).filter(|_| all_reported && self.ledger.is_none())
    }
}

/// One node's state machine for cluster-wide LUN state. `crate::cluster` documentation describes the protocol.
pub struct LedgerMachine {
    pub(crate) me: NodeId,
    configured: BTreeSet<NodeId>,
    file: LedgerFile,
    is_storing: bool,
    pub(crate) membership: MembershipState,
    /// Set when the membership has ended: the action to emit once all sessions have been dropped.
    final_action: Option<LedgerAction>,
    pub(crate) servers: LocalLuns,
    pub(crate) fences: FenceReplicator,
}

impl LedgerMachine {
    /// Creates a node that is not in the group yet, from the state that it found on disk.
    pub fn new(file: LedgerFile, fences: FenceTable, event_sender: EventSender) -> LedgerMachine {
        let (configured, membership) = Default::default();
        let me = NodeId(0);
        let servers = LocalLuns::new(event_sender);
        let fences = FenceReplicator::new(fences);

        LedgerMachine {
            me,
            configured,
            file,
            is_storing: false,
            membership,
            final_action: None,
            servers,
            fences,
        }
    }

    /// Sets this node's ID and the nodes in its cluster.conf. Call this before a membership's first event, and whenever they
    /// change.
    pub fn configure(&mut self, me: NodeId, nodes: BTreeSet<NodeId>) {
        self.me = me;
        self.servers.me = me;
        self.configured = nodes;
    }

    /// Whether this node has the cluster's LUN state.
    pub fn has_ledger(&self) -> bool {
        self.membership.ledger.is_some()
    }

    /// Returns the next action for the driver.
    pub fn poll(&mut self) -> Option<LedgerAction> {
        self.servers.outputs.pop_front()
    }

    fn outputs(&mut self) -> &mut VecDeque<LedgerAction> {
        &mut self.servers.outputs
    }

    fn send(&mut self, message: &LedgerMessage) {
        self.outputs().push_back(LedgerAction::Send(message.encode()));
    }

    /// Processes an event.
    pub fn handle(&mut self, event: LedgerEvent) {
        self.servers.awaits_fences = !self.fences.is_enforced();
        let ledger = self.membership.ledger.as_ref();

        match event {
            LedgerEvent::Fence(change, on_result) => {
                self.fences.change(&change, on_result, &mut self.servers.outputs);
            }
            LedgerEvent::TargetStarted(target_fences) => {
                self.fences.target_started(target_fences, &mut self.servers.outputs);
            }
            LedgerEvent::StoredInPools(id) => self.fences.confirm(id, &mut self.servers.outputs),
            LedgerEvent::Enforced => {
                self.fences.handle_enforced();
                self.servers.awaits_fences = !self.fences.is_enforced();

                for ledger in self.membership.ledger.iter_mut() {
                    self.servers.reconcile_all_luns(ledger);
                }
            }
            LedgerEvent::Group(group_event) => self.handle_group_event(group_event),
            LedgerEvent::Stored => {
                self.is_storing = false;
                if let Some(stamp) = self.membership.submitted_version {
                    self.send(&LedgerMessage::Stored(stamp));
                }
            }
            LedgerEvent::Open(request) => self.servers.open(request, ledger),
            LedgerEvent::Close(lun_id, on_result) => self.servers.close(lun_id, on_result),
            LedgerEvent::LunRequest(lun_id, request) => self.servers.handle_request(lun_id, request, ledger),
            LedgerEvent::Done(lun_id, round) => self.servers.acknowledge_round(lun_id, round),
            LedgerEvent::SessionsDropped => {
                self.servers.pending_session_drops = self.servers.pending_session_drops.saturating_sub(1);
            }
            LedgerEvent::DeleteState(name, on_result) if ledger.is_some() => {
                self.servers.delete_state(&name, on_result);
            }
            LedgerEvent::DeleteState(_, on_result) => on_result(Err(LedgerError::Retry)),
            LedgerEvent::Accept => {
                if let (Some(members), Some(_)) =
                    (&self.membership.members, self.membership.compare_state_files())
                {
                    self.send(&LedgerMessage::Accept { membership_seq: members.position });
                }
            }
        }

        self.advance();
    }

    /// Leaves the group, because the driver cannot continue or the ledger cannot be obtained in this membership.
    pub fn leave(&mut self) {
        self.end_membership(LedgerAction::LeaveGroup);
        self.advance();
    }

    fn end_membership(&mut self, final_action: LedgerAction) {
        self.membership = MembershipState::default();
        self.fences.handle_group_left();
        self.outputs().retain(|output| !matches!(output, LedgerAction::Send(_)));
        self.servers.stop_serving_all();

        if self.final_action != Some(LedgerAction::LeaveGroup) {
            self.final_action = Some(final_action);
        }
    }

    fn handle_group_event(&mut self, event: GroupEvent) {
        if self.final_action.is_none() {
            self.fences.handle_group_event(self.me, &event, &mut self.servers.outputs);
        }

        match &event {
            GroupEvent::Evicted { .. } => return self.end_membership(LedgerAction::Released),
            GroupEvent::Ended { .. } => return self.end_membership(LedgerAction::LeaveGroup),
            _ if self.final_action.is_some() => return,
            GroupEvent::Active { epoch, .. } => return self.membership.epoch = epoch.0,
            GroupEvent::Suspended => return,
            GroupEvent::Members(members) => {
                let membership = &mut self.membership;
                membership.awaiting_fence =
                    members.awaiting_fence.iter().map(|incarnation| incarnation.node).collect();
                (membership.files, membership.has_announced_file, membership.is_accepted) =
                    Default::default();
                membership.transfer.take_if(|transfer| members.left.contains(&transfer.from));
                membership.members = Some(members.clone());
            }
            GroupEvent::Fenced(incarnation) => drop(self.membership.awaiting_fence.remove(&incarnation.node)),
            GroupEvent::Message { bytes, .. } if is_fence_message(bytes) => return,
            GroupEvent::Message { .. } => {}
        }

        if self.membership.ledger.is_some() {
            self.apply_group_event(&event);
        } else {
            self.on_event_without_ledger(event);
        }
    }

    fn on_event_without_ledger(&mut self, event: GroupEvent) {
        let me = self.me;
        let membership = &mut self.membership;
        let current_sequence = membership.members.as_ref().map(|members| members.position);
        let mut event_bytes = EVENT_BYTES_MIN;

        if let GroupEvent::Message { from, bytes } = &event {
            event_bytes += bytes.len();
            match decode(*from, bytes) {
                Some(LedgerMessage::Hello { membership_seq, have })
                    if current_sequence == Some(membership_seq) =>
                {
                    drop(membership.files.insert(*from, have));
                }
                Some(LedgerMessage::Accept { membership_seq })
                    if current_sequence == Some(membership_seq) =>
                {
                    membership.is_accepted = true;
                }
                Some(LedgerMessage::Offer(to)) => {
                    let transfer = LedgerTransfer {
                        from: *from,
                        bytes: Vec::new(),
                        buffered_events: Vec::new(),
                        buffered_bytes: 0,
                    };
                    return membership.transfer = to.iter().any(|&(id, _)| id == me).then_some(transfer);
                }
                Some(LedgerMessage::Chunk { bytes, last }) => {
                    return self.receive_ledger_chunk(*from, &bytes, last);
                }
                _ => {}
            }
        }

        if let Some(transfer) = &mut membership.transfer {
            transfer.buffered_events.push(event);
            transfer.buffered_bytes += event_bytes;
        }
    }

    fn receive_ledger_chunk(&mut self, from: NodeId, bytes: &[u8], last: Option<JoiningMembers>) {
        let Some(transfer) = self.membership.transfer.as_mut().filter(|transfer| transfer.from == from)
        else {
            return;
        };

        transfer.bytes.extend_from_slice(bytes);
        transfer.buffered_bytes += bytes.len();

        let Some(newcomers) = last else { return };
        let Some(transfer) = self.membership.transfer.take() else { return };
        let Some(ledger) = Ledger::decode(&transfer.bytes) else {
            tracing::error!(node = %from, "received invalid clustered LUN state; leaving the group");
            return self.end_membership(LedgerAction::LeaveGroup);
        };

        self.membership.ledger = Some(ledger);
        self.servers.is_catching_up = true;

        for event in transfer.buffered_events.iter() {
            self.apply_group_event(event);
        }

        self.servers.is_catching_up = false;
        let Some(ledger) = &mut self.membership.ledger else { return };
        ledger.promote_to_holders(&newcomers);

        if ledger.ledger_holders.contains_key(&self.me) {
            self.servers.reconcile_all_luns(ledger);
        } else {
            // The transfer was meant for an earlier membership of this node.
            self.membership.ledger = None;
        }
    }

    fn apply_group_event(&mut self, event: &GroupEvent) {
        let Some(ledger) = &mut self.membership.ledger else { return };
        match event {
            GroupEvent::Members(members) => ledger.apply_membership(members),
            GroupEvent::Fenced(incarnation) => ledger.mark_fenced(incarnation.node),
            GroupEvent::Message { from, bytes } => match decode(*from, bytes) {
                Some(LedgerMessage::Unit { name, id, op }) => {
                    return self.apply_ledger_op(*from, &name, id, &op);
                }
                Some(LedgerMessage::Stored(stamp)) => ledger.stored(*from, stamp),
                Some(LedgerMessage::Offer(to)) if *from == self.me && self.membership.is_offering_ledger => {
                    return self.send_ledger(to);
                }
                Some(LedgerMessage::Chunk { last: Some(to), .. }) => {
                    self.membership.is_offering_ledger &= *from != self.me;
                    ledger.promote_to_holders(&to);
                }
                _ => return,
            },
            _ => return,
        }

        self.servers.reconcile_all_luns(ledger);
    }

    fn apply_ledger_op(&mut self, from: NodeId, name: &str, id: u64, op: &UnitOperation) {
        let Some(ledger) = &mut self.membership.ledger else { return };
        let applied = ledger.apply(from, name, op);
        self.servers.handle_applied(ledger, (from, id), (name, op), applied);
        self.servers.sync_with_ledger(ledger, name);
    }

    fn send_ledger(&mut self, to: JoiningMembers) {
        let encoded =
            self.membership.ledger.as_ref().map(|ledger| serialize(ledger, Vec::new())).unwrap_or_default();
        let mut parts: Vec<&[u8]> = encoded.chunks(CHUNK_BYTES).collect();
        let last = parts.pop().unwrap_or_default();

        for part in parts {
            self.send(&LedgerMessage::Chunk { bytes: part.to_vec(), last: None });
        }

        self.send(&LedgerMessage::Chunk { bytes: last.to_vec(), last: Some(to) });
    }

    /// Starts whatever work the last event has made possible.
    fn advance(&mut self) {
        if self
            .membership
            .transfer
            .as_ref()
            .is_some_and(|transfer| transfer.buffered_bytes > TRANSFER_BYTES_MAX)
        {
            tracing::error!(
                "too many changes arrived during the transfer of the clustered LUN state; leaving the group"
            );
            self.end_membership(LedgerAction::LeaveGroup);
        }

        if self.servers.pending_session_drops == 0
            && let Some(action) = self.final_action.take()
        {
            self.servers.release_all();
            self.outputs().push_back(action);
        }

        if self.membership.ledger.is_none() {
            self.announce_state_file();
            self.resume();
        }

        self.fences.advance(self.membership.ledger.as_ref(), &mut self.servers.outputs);
        let Some(ledger) = &self.membership.ledger else { return };
        let should_offer =
            !self.membership.is_offering_ledger && ledger.ledger_holders.keys().next() == Some(&self.me);
        let newcomers = if should_offer { ledger.joining_members() } else { Vec::new() };
        let may_store = self.membership.submitted_version.is_some() || self.fences.is_enforced();

        if may_store && !self.is_storing && self.membership.submitted_version != Some(ledger.stamp) {
            let persisted = ledger.to_persisted();
            self.is_storing = true;
            self.membership.submitted_version = Some(persisted.stamp);
            self.file = LedgerFile::Valid(persisted.clone());
            self.outputs().push_back(LedgerAction::Store(persisted));
        }

        if !newcomers.is_empty() {
            self.membership.is_offering_ledger = true;
            self.send(&LedgerMessage::Offer(newcomers));
        }
    }

    /// Announces the version of this node's state file, once the file is durable.
    fn announce_state_file(&mut self) {
        let Some(members) = self
            .membership
            .members
            .as_ref()
            .filter(|_| !self.membership.has_announced_file && !self.is_storing)
        else {
            return;
        };

        let have = match &self.file {
            LedgerFile::Missing => LedgerFileStatus::Missing(self.configured.clone()),
            LedgerFile::Corrupt => LedgerFileStatus::Corrupt,
            LedgerFile::Valid(persisted) => {
                LedgerFileStatus::Valid(persisted.stamp, persisted.ledger_holders.clone())
            }
        };

        self.send(&LedgerMessage::Hello { membership_seq: members.position, have });
        self.membership.has_announced_file = true;
    }

    fn resume(&mut self) {
        let membership = &mut self.membership;
        let (Some(comparison), Some(members)) = (membership.compare_state_files(), &membership.members)
        else {
            return;
        };

        // An unfenced failed node may still be serving a LUN, and the new ledger would not list it as a server.
        if comparison.latest != self.me
            || !membership.awaiting_fence.is_empty()
            || !(comparison.is_certain() || membership.is_accepted)
        {
            return;
        }

        if !comparison.is_certain() {
            tracing::warn!(
                "using this node's last persisted reservations for the clustered LUNs, as accepted by an administrator"
            );
        }

        let persisted = if let LedgerFile::Valid(persisted) = &self.file {
            persisted.clone()
        } else {
            PersistedLedger::default()
        };

        // The new ledger uses the cluster's epoch, so that its version is later than the state file of any absent node.
        let ledger = membership.ledger.insert(Ledger::resume(persisted, membership.epoch, self.me, members));
        membership.transfer = None;
        self.servers.reconcile_all_luns(ledger);
    }
}

fn decode(from: NodeId, bytes: &[u8]) -> Option<LedgerMessage> {
    let message = LedgerMessage::decode(bytes);
    if message.is_none() {
        tracing::warn!(node = %from, "ignoring a clustered LUN message that this release cannot decode");
    }
    message
}
