//! The threads and the state file that drive [`target_config::cluster::LedgerMachine`]. They outlive the target, because a node persists the
//! state of the cluster's LUNs whether or not it serves any.
//!
//! ```text
//!   workers, control plane ── DriverInput ──▶ "units" ──▶ "units-send" ──▶ the group
//!                                              ▲   └────▶ "units-store" ─▶ the file
//!                      "units-recv" ───────────┘
//! ```
//!
//! The "units" thread blocks only on its input. Its queue is bounded by the number of tasks that wait for its replies, and by
//! [`QUEUED_EVENTS_MAX`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, TrySendError, channel, sync_channel};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use base::{Mono, NodeId, Root, lock};
use ha_cluster::node::group::{GroupEvent, GroupSendError};
use runtime::{state, task};
use target_config::cluster::{
    FenceChange, FenceTable, LedgerAction, LedgerError, LedgerEvent, LedgerFile, LedgerMachine, LedgerReport,
    LocalLunId, OpenLunRequest, PersistedLedger, ResultCallback,
};
use target_core::scsi::cluster::ClusterRequest;
use target_core::scsi::{self, AbortScope, LogicalUnit};

use crate::fences::{FenceStore, FenceTarget};
use crate::ledger_error::{ClusterUnavailable, LedgerStoreError, UnconfirmedReason};

/// The state file, relative to the root.
const LEDGER_FILE: &str = "/var/lib/plinth/cluster/units.json";
/// The delay before retrying a failed group join or a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long the control plane waits for the other nodes.
const CLUSTER_REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// A node without a valid lease for longer than this has lost quorum, and its initiators should use another path.
const LEASE_LOSS_TIMEOUT: Duration = Duration::from_secs(3);
/// If a message cannot be queued for this long, the node leaves the group.
const GROUP_SEND_TIMEOUT: Duration = Duration::from_secs(600);
/// The interval between checks for whether the node has left the group.
const GROUP_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of group events queued for the "units" thread. Further events stay in the group, which has its own limit.
const QUEUED_EVENTS_MAX: usize = 1024;
/// Maximum number of messages waiting to be sent to the group. Beyond that, the node leaves the group.
const QUEUED_MESSAGES_MAX: usize = 16 * 1024;

/// The interface to the node's cluster.
pub trait LedgerCluster: Send + Sync {
    /// Whether the node is configured to be in a cluster.
    fn is_configured(&self) -> bool;
    /// The cluster's name in cluster.conf.
    fn name(&self) -> Option<String>;
    /// Whether cluster.conf has a target that moves between nodes.
    fn has_failover_target(&self) -> bool;
    /// Checks that fencing this node stops its writes to `disk`.
    fn check_fencing(&self, disk: &str) -> Result<(), ClusterUnavailable>;
    /// This node's ID, and the IDs of all nodes in cluster.conf.
    fn nodes(&self) -> Result<(NodeId, BTreeSet<NodeId>), ClusterUnavailable>;
    /// Joins a group. The membership ends when the result is dropped.
    fn join(&self, group: &str) -> Result<Arc<dyn LedgerGroupMember>, ClusterUnavailable>;
}

/// A membership in a group. See [`ha_cluster::node::group`].
pub trait LedgerGroupMember: Send + Sync {
    /// The next group event, or `None` on timeout.
    fn next(&self, timeout: Duration) -> Option<GroupEvent>;
    /// Sends a message to all members, waiting for queue space if necessary.
    fn send(&self, message: &[u8], limit: Duration) -> Result<(), GroupSendError>;
    /// Reports that everything has been released after an eviction.
    fn released(&self);
    /// When this node's lease expires.
    fn lease_expiry(&self) -> Mono;
}

/// Receives the result of [`LedgerStore::broadcast_fence`].
pub(crate) type FenceConfirmation = Receiver<Result<(), LedgerError>>;

/// An operation that the engine must perform on a LUN.
#[derive(Clone, Debug)]
pub(crate) enum LunOperation {
    /// Abort these tasks.
    Abort(AbortScope),
    /// Drop the LUN's sessions without sending any PDU, and end all of its tasks.
    DropSessions,
}

/// A guard that reports an operation as finished when the last reference to the guard is dropped.
pub(crate) struct CompletionGuard(Sender<DriverInput>, Mutex<Option<LedgerEvent>>);

impl Drop for CompletionGuard {
    fn drop(&mut self) {
        if let Some(event) = lock(&self.1).take() {
            send_input(&self.0, DriverInput::Event(event));
        }
    }
}

/// Passes operations for one LUN to the engine.
pub(crate) type OperationSink = Box<dyn Fn(LunOperation, Arc<CompletionGuard>) + Send>;

enum DriverInput {
    Event(LedgerEvent),
    Open(OpenLunRequest, OperationSink),
    /// A group event, tagged with the number of its [`MembershipPeriod`]. `None` means that a message could not be sent to the
    /// group.
    FromMembership(u64, Option<GroupEvent>),
    /// Why the state file cannot be written. `None` clears the error.
    StoreFailure(Option<String>),
    /// Why the fences cannot be persisted or enforced. `None` clears the error.
    FenceFailure(Option<String>),
    TargetStarted,
    Report(SyncSender<LedgerReport>),
    /// The node has joined its cluster, or is joining it.
    ClusterJoined,
}

fn send_input(inbox: &Sender<DriverInput>, input: DriverInput) {
    // If the thread has exited, nobody is left to notify.
    let _ = inbox.send(input);
}

fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> Result<(), LedgerStoreError> {
    task::detach(name, body).map_err(LedgerStoreError::Spawn)
}

/// A node's store for the state of the cluster's LUNs and fences.
pub struct LedgerStore {
    pub(crate) cluster: Box<dyn LedgerCluster>,
    path: PathBuf,
    inbox: Sender<DriverInput>,
    /// The receiving end of the queue, until the thread takes it.
    inputs: Mutex<Option<Receiver<DriverInput>>>,
    member: RwLock<Option<Arc<dyn LedgerGroupMember>>>,
    /// The node's lease is valid at least until this time, in nanoseconds. Commands check this first.
    until: AtomicU64,
    /// Set when the node has been suspended for longer than [`LEASE_LOSS_TIMEOUT`].
    is_lease_lost: AtomicBool,
    /// Maps the cluster-wide names of this node's LUNs to their local names.
    names: Mutex<BTreeMap<String, String>>,
    next_lun_id: AtomicU64,
    fences: FenceStore,
}

impl fmt::Debug for LedgerStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LedgerStore({})", self.path.display())
    }
}

impl LedgerStore {
    /// Creates the store. No thread runs before [`LedgerStore::notify_cluster_joined`].
    pub fn new(root: &Root, cluster: Box<dyn LedgerCluster>) -> Arc<LedgerStore> {
        let (inbox, inputs) = channel();
        let (member, until, is_lease_lost, names, next_lun_id) = Default::default();
        let path = root.join(LEDGER_FILE);
        let inputs = Mutex::new(Some(inputs));
        let fences = FenceStore::new(root);

        Arc::new(LedgerStore {
            cluster,
            path,
            inbox,
            inputs,
            member,
            until,
            is_lease_lost,
            names,
            next_lun_id,
            fences,
        })
    }

    /// Reports that the node's target has started. The target must refuse all fenced nodes before it serves any clustered LUN.
    pub(crate) fn target_started(&self, target: Arc<dyn FenceTarget>) {
        self.fences.set_target(target);
        send_input(&self.inbox, DriverInput::TargetStarted);
    }

    /// Sends a change of the target's fences to the other members. If another member can take over a LUN of this target, returns
    /// a receiver for their confirmation.
    pub(crate) fn broadcast_fence(
        self: &Arc<Self>,
        change: FenceChange,
    ) -> Result<Option<FenceConfirmation>, LedgerStoreError> {
        if !self.cluster.is_configured() {
            return Ok(None);
        }

        self.notify_cluster_joined()?;
        let (result_tx, confirmation) = sync_channel(1);
        let must_wait = if self.cluster.name().as_deref() == Some(change.cluster()) {
            // The group forms only after the cluster's startup fencing, so startup fencing cannot wait for the group.
            self.is_used() && self.has_lease()
        } else {
            self.is_used() || self.cluster.has_failover_target()
        };

        // The requester may have timed out.
        let on_result: ResultCallback = Box::new(move |result| result_tx.send(result).unwrap_or_default());
        send_input(
            &self.inbox,
            DriverInput::Event(LedgerEvent::Fence(change, must_wait.then_some(on_result))),
        );

        Ok(must_wait.then_some(confirmation))
    }

    /// Waits until every member has enforced a change of the fences.
    pub(crate) fn await_fence(
        &self,
        confirmation: &FenceConfirmation,
        until: Instant,
    ) -> Result<(), LedgerStoreError> {
        let reason = match confirmation.recv_timeout(until.saturating_duration_since(Instant::now())) {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(refusal)) => UnconfirmedReason::Refused(refusal),
            Err(_) => match self.report() {
                Some(LedgerReport { unknown: Some(cause), .. }) => UnconfirmedReason::StateUnknown(cause),
                Some(report) if !report.fence_unconfirmed.is_empty() => {
                    UnconfirmedReason::Members(report.fence_unconfirmed)
                }
                _ => UnconfirmedReason::NoQuorum,
            },
        };
        Err(LedgerStoreError::FenceUnconfirmed(reason))
    }

    /// Reports that the node has joined its cluster or is joining it, and starts the thread if necessary.
    pub fn notify_cluster_joined(self: &Arc<Self>) -> Result<(), LedgerStoreError> {
        if let Some(inputs) = lock(&self.inputs).take() {
            let ledger = Arc::clone(self);
            spawn("units", move || LedgerDriver::new(ledger).run(&inputs))?;
        }

        send_input(&self.inbox, DriverInput::ClusterJoined);
        Ok(())
    }

    /// This node's view of the cluster's LUNs. `None` if it has never been in a cluster.
    pub fn report(&self) -> Option<LedgerReport> {
        if lock(&self.inputs).is_some() {
            return None;
        }

        let (result_tx, result_rx) = sync_channel(1);
        send_input(&self.inbox, DriverInput::Report(result_tx));
        result_rx.recv_timeout(CLUSTER_REPLY_TIMEOUT).ok()
    }

    /// Makes the cluster use the most recent of the state files on the nodes that are present, and waits until that state takes
    /// effect.
    pub fn accept(&self) -> Result<(), LedgerStoreError> {
        let report = || self.report().ok_or(LedgerStoreError::NoCluster);
        let first = report()?;
        if !first.can_accept {
            return Err(LedgerStoreError::NothingToAccept(first.unknown));
        }

        send_input(&self.inbox, DriverInput::Event(LedgerEvent::Accept));
        let began = Instant::now();

        while let Some(cause) = report()?.unknown {
            if began.elapsed() > CLUSTER_REPLY_TIMEOUT {
                return Err(LedgerStoreError::AcceptPending(cause));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Deletes the cluster's state for a LUN that no node serves.
    pub fn delete_state(&self, name: &str) -> Result<(), LedgerStoreError> {
        if let Some(cause) = self.report().ok_or(LedgerStoreError::NoCluster)?.unknown {
            return Err(LedgerStoreError::StateUnknown(cause));
        }
        match self.request_and_wait(|on_result| {
            DriverInput::Event(LedgerEvent::DeleteState(name.to_owned(), on_result))
        }) {
            Some(result) => {
                result.map_err(|refusal| LedgerStoreError::DeleteRefused(name.to_owned(), refusal))
            }
            None => Err(LedgerStoreError::DeletePending(name.to_owned())),
        }
    }

    /// Sends a request and waits for its result. Returns `None` if the result has not arrived in time. If the node has no quorum, the
    /// call does not wait.
    fn request_and_wait(
        &self,
        input: impl FnOnce(ResultCallback) -> DriverInput,
    ) -> Option<Result<(), LedgerError>> {
        let (result_tx, result_rx) = sync_channel(1);

        // The requester may have timed out.
        send_input(&self.inbox, input(Box::new(move |result| result_tx.send(result).unwrap_or_default())));
        let is_member = self.member.read().unwrap_or_else(PoisonError::into_inner).is_some();
        result_rx
            .recv_timeout(
                CLUSTER_REPLY_TIMEOUT * u32::from(is_member && !self.is_lease_lost.load(Ordering::Acquire)),
            )
            .ok()
    }

    fn has_lease(&self) -> bool {
        let now = reactor::clock::now().as_nanos();
        if now < self.until.load(Ordering::Acquire) {
            return true;
        }

        let member = self.member.read().unwrap_or_else(PoisonError::into_inner);
        let until = member.as_ref().map_or(0, |member| member.lease_expiry().as_nanos());
        self.until.store(until, Ordering::Release);
        now < until
    }

    /// Whether this node has any clustered LUN.
    pub(crate) fn is_used(&self) -> bool {
        !lock(&self.names).is_empty()
    }

    /// Registers a new LUN, locally named `local_name`, as the clustered LUN `name`. If the cluster can decide immediately, the LUN is
    /// served or refused on return. Otherwise its commands wait.
    pub(crate) fn register_lun(
        self: &Arc<Self>,
        (name, is_shared): (&str, bool),
        (unit, local_name): (&Arc<LogicalUnit>, String),
        engine: OperationSink,
    ) -> Result<LunRegistration, LedgerStoreError> {
        if !self.cluster.is_configured() {
            return Err(LedgerStoreError::NoCluster);
        }

        self.notify_cluster_joined()?;
        match lock(&self.names).entry(name.to_owned()) {
            std::collections::btree_map::Entry::Occupied(other) => {
                return Err(LedgerStoreError::NameInUse(other.get().clone()));
            }
            std::collections::btree_map::Entry::Vacant(slot) => slot.insert(local_name),
        };

        let lun_id = LocalLunId(self.next_lun_id.fetch_add(1, Ordering::Relaxed));
        let is_served = Arc::<AtomicBool>::default();
        let link = || LedgerLink { store: Arc::clone(self), lun_id, is_served: Arc::clone(&is_served) };
        unit.attach_to_cluster(Box::new(link()), is_shared);

        let registration = LunRegistration { link: link(), name: name.to_owned() };
        let name = name.to_owned();
        let unit = Arc::clone(unit);

        match self.request_and_wait(|on_result| {
            DriverInput::Open(OpenLunRequest { lun_id, name, is_shared, unit, is_served, on_result }, engine)
        }) {
            Some(Err(refusal)) => Err(LedgerStoreError::OpenRefused(refusal)),
            Some(Ok(())) | None => Ok(registration),
        }
    }
}

/// A LUN's link to the store.
#[derive(Debug)]
struct LedgerLink {
    store: Arc<LedgerStore>,
    lun_id: LocalLunId,
    is_served: Arc<AtomicBool>,
}

impl scsi::cluster::LunCluster for LedgerLink {
    fn serves(&self) -> bool {
        self.is_served.load(Ordering::Acquire) && self.store.has_lease()
    }

    fn now(&self) -> Mono {
        reactor::clock::now()
    }

    fn submit(&self, request: ClusterRequest) {
        send_input(&self.store.inbox, DriverInput::Event(LedgerEvent::LunRequest(self.lun_id, request)));
    }
}

/// A LUN's registration with the cluster. Drop it once none of the LUN's tasks is running; another node may then serve the LUN.
pub(crate) struct LunRegistration {
    link: LedgerLink,
    name: String,
}

impl LunRegistration {
    /// Whether a session's commands would be answered, now or after a short delay.
    pub fn accepts_logins(&self) -> bool {
        self.link.is_served.load(Ordering::Acquire) && !self.link.store.is_lease_lost.load(Ordering::Acquire)
    }
}

impl Drop for LunRegistration {
    fn drop(&mut self) {
        let LedgerLink { store: ledger, lun_id, .. } = &self.link;
        // If no reply comes, the other nodes either get the message later or see this node fail.
        ledger.request_and_wait(|on_result| DriverInput::Event(LedgerEvent::Close(*lun_id, on_result)));
        lock(&ledger.names).remove(&self.name);
    }
}

/// An item to send to the group, in order.
enum OutgoingMessage {
    Message(Vec<u8>),
    Released,
}

/// One period of group membership.
struct MembershipPeriod {
    number: u64,
    outgoing: SyncSender<OutgoingMessage>,
    /// Holds one token for each group event of this period that is waiting in the inbox.
    event_credits: Receiver<()>,
    has_ended: Arc<AtomicBool>,
}

/// The state of the "units" thread.
struct LedgerDriver {
    store: Arc<LedgerStore>,
    machine: LedgerMachine,
    engines: BTreeMap<LocalLunId, OperationSink>,
    membership_period: Option<MembershipPeriod>,
    membership_count: u64,
    /// When to retry joining the group, or to end the sessions of a suspended node.
    deadline: Option<Instant>,
    persist_error: Option<String>,
    fence_error: Option<String>,
}

impl LedgerDriver {
    fn new(ledger: Arc<LedgerStore>) -> LedgerDriver {
        let read = state::read::<PersistedLedger>(&ledger.path).map_err(|e| e.to_string());
        let check = |persisted: PersistedLedger| {
            persisted
                .check()
                .map(|()| persisted)
                .map_err(|cause| format!("{}: {cause}", ledger.path.display()))
        };

        let file = match read.and_then(|persisted| persisted.map(check).transpose()) {
            Ok(persisted) => persisted.map_or(LedgerFile::Missing, LedgerFile::Valid),
            Err(cause) => {
                tracing::error!(
                    error = %cause,
                    "cannot read the clustered LUN state; getting it from the other nodes"
                );
                LedgerFile::Corrupt
            }
        };

        let inbox = ledger.inbox.clone();

        // If the fence table cannot be read, treat this node's ledger as corrupt too, so that it does not count as the latest.
        let (file, fences) =
            ledger.fences.read().map_or((LedgerFile::Corrupt, FenceStore::empty()), |table| (file, table));
        let machine = LedgerMachine::new(
            file,
            fences,
            Arc::new(move |event| send_input(&inbox, DriverInput::Event(event))),
        );

        let (engines, membership_period, deadline, persist_error, fence_error) = Default::default();
        LedgerDriver {
            store: ledger,
            machine,
            engines,
            membership_period,
            membership_count: 0,
            deadline,
            persist_error,
            fence_error,
        }
    }

    fn run(mut self, inputs: &Receiver<DriverInput>) {
        loop {
            let timeout = self
                .deadline
                .map_or(Duration::MAX, |deadline| deadline.saturating_duration_since(Instant::now()));
            match inputs.recv_timeout(timeout) {
                Ok(input) => self.handle_input(input),
                Err(RecvTimeoutError::Timeout) if self.membership_period.is_none() => self.join(),
                Err(RecvTimeoutError::Timeout) => self.handle_lease_loss(),
                Err(RecvTimeoutError::Disconnected) => return,
            }

            while let Some(action) = self.machine.poll() {
                self.execute_action(action);
            }
        }
    }

    fn handle_input(&mut self, input: DriverInput) {
        match input {
            DriverInput::Event(event) => {
                if let LedgerEvent::Close(lun_id, _) = &event {
                    self.engines.remove(lun_id);
                }
                self.machine.handle(event);
            }
            DriverInput::Open(request, engine) => {
                self.engines.insert(request.lun_id, engine);
                self.machine.handle(LedgerEvent::Open(request));
            }
            DriverInput::FromMembership(number, _)
                if self
                    .membership_period
                    .as_ref()
                    .is_none_or(|membership_period| membership_period.number != number) => {}
            DriverInput::FromMembership(_, Some(group_event)) => {
                for membership_period in self.membership_period.iter() {
                    _ = membership_period.event_credits.try_recv();
                }
                self.handle_group_event(group_event);
            }
            DriverInput::FromMembership(_, None) => self.machine.leave(),
            DriverInput::StoreFailure(problem) => self.persist_error = problem,
            DriverInput::FenceFailure(problem) => self.fence_error = problem,
            DriverInput::TargetStarted => {
                self.machine.handle(LedgerEvent::TargetStarted(self.store.fences.target_fences()));
            }
            // The requester may have timed out.
            DriverInput::Report(result_tx) => {
                let problem = self.persist_error.clone().or_else(|| self.fence_error.clone());
                drop(result_tx.send(LedgerReport { persist_error: problem, ..self.machine.report() }));
            }
            DriverInput::ClusterJoined if self.membership_period.is_none() => self.join(),
            DriverInput::ClusterJoined => {}
        }
    }

    fn handle_group_event(&mut self, event: GroupEvent) {
        match &event {
            GroupEvent::Active { .. } => {
                self.deadline = None;
                self.store.is_lease_lost.store(false, Ordering::Release);
            }
            GroupEvent::Suspended | GroupEvent::Evicted { .. } | GroupEvent::Ended { .. } => {
                self.store.until.store(0, Ordering::Release);
                self.deadline = Some(Instant::now() + LEASE_LOSS_TIMEOUT);
            }
            // Nodes may have been added to cluster.conf.
            GroupEvent::Members(_) if !self.machine.has_ledger() => {
                if let Ok((local_node, all_nodes)) = self.store.cluster.nodes() {
                    self.machine.configure(local_node, all_nodes);
                }
            }
            _ => {}
        }
        self.machine.handle(LedgerEvent::Group(event));
    }

    fn handle_lease_loss(&mut self) {
        self.deadline = None;
        self.store.is_lease_lost.store(true, Ordering::Release);

        if !self.engines.is_empty() {
            tracing::warn!("this node holds no valid lease; closing the sessions on clustered LUNs");
        }

        for &lun_id in self.engines.keys() {
            self.machine.handle(LedgerEvent::LunRequest(lun_id, ClusterRequest::DropSessions));
        }
    }

    fn join(&mut self) {
        self.deadline = self.join_group().err().map(|cause| {
            tracing::debug!(error = %cause, "cannot join the group for clustered LUN state yet");
            Instant::now() + RETRY_DELAY
        });
    }

    fn join_group(&mut self) -> Result<(), LedgerStoreError> {
        let (local_node, all_nodes) = self.store.cluster.nodes().map_err(LedgerStoreError::Cluster)?;
        let member =
            self.store.cluster.join(target_config::cluster::GROUP).map_err(LedgerStoreError::Cluster)?;
        self.machine.configure(local_node, all_nodes);
        self.membership_count += 1;

        let number = self.membership_count;
        let has_ended = Arc::<AtomicBool>::default();
        let (outgoing, outgoing_rx) = sync_channel(QUEUED_MESSAGES_MAX);
        let (credits, event_credits) = sync_channel(QUEUED_EVENTS_MAX);
        let share = || (Arc::clone(&member), self.store.inbox.clone(), Arc::clone(&has_ended));
        let send_handles = share();

        let receive_handles = share();
        spawn("units-send", move || send_group_messages(number, &outgoing_rx, &send_handles))?;
        spawn("units-recv", move || receive_group_events(number, &credits, &receive_handles))?;
        *self.store.member.write().unwrap_or_else(PoisonError::into_inner) = Some(member);
        self.membership_period = Some(MembershipPeriod { number, outgoing, event_credits, has_ended });
        Ok(())
    }

    fn send_to_group(&mut self, item: OutgoingMessage) {
        if let Some(Err(TrySendError::Full(_))) =
            self.membership_period.as_ref().map(|membership_period| membership_period.outgoing.try_send(item))
        {
            tracing::error!(
                queued_messages = QUEUED_MESSAGES_MAX,
                "the group's send queue is full; no longer serving clustered LUNs on this node"
            );
            self.machine.leave();
        }
    }

    fn execute_action(&mut self, action: LedgerAction) {
        let dispatch = |lun_id, operation, done_event| {
            let completion =
                Arc::new(CompletionGuard(self.store.inbox.clone(), Mutex::new(Some(done_event))));
            self.engines.get(&lun_id).map(|engine| engine(operation, completion))
        };
        match action {
            LedgerAction::Send(bytes) => self.send_to_group(OutgoingMessage::Message(bytes)),
            LedgerAction::Released => self.send_to_group(OutgoingMessage::Released),
            LedgerAction::Abort(lun_id, victims, round) => {
                dispatch(lun_id, LunOperation::Abort(victims), LedgerEvent::Done(lun_id, round));
            }
            LedgerAction::DropSessions(lun_id) => {
                dispatch(lun_id, LunOperation::DropSessions, LedgerEvent::SessionsDropped);
            }
            LedgerAction::Store(persisted) => {
                let ledger = Arc::clone(&self.store);
                let persisted = Arc::new(persisted);
                let copy = Arc::clone(&persisted);
                if spawn("units-store", move || persist_ledger(&ledger, &copy)).is_err() {
                    persist_ledger(&self.store, &persisted);
                }
            }
            LedgerAction::Enforce(table) => {
                let ledger = Arc::clone(&self.store);
                let copy = table.clone();
                if spawn("units-fence", move || enforce(&ledger, &copy)).is_err() {
                    enforce(&self.store, &table);
                }
            }
            LedgerAction::StoreInPools(node, id) => {
                let ledger = Arc::clone(&self.store);
                let confirm = move || match ledger.fences.await_pools(&node) {
                    Ok(()) => send_input(&ledger.inbox, DriverInput::Event(LedgerEvent::StoredInPools(id))),
                    Err(error) => tracing::error!(%error, "cannot confirm another node's fence"),
                };

                if let Err(error) = spawn("units-pools", confirm) {
                    tracing::error!(%error, "cannot confirm another node's fence");
                }
            }
            LedgerAction::LeaveGroup => {
                if let Some(membership_period) = self.membership_period.take() {
                    membership_period.has_ended.store(true, Ordering::Release);
                }

                *self.store.member.write().unwrap_or_else(PoisonError::into_inner) = None;
                self.deadline = Some(Instant::now() + RETRY_DELAY);
            }
        }
    }
}

/// The handles that the send and receive threads share: the group, the driver's inbox, and whether the membership has ended.
type MembershipHandles = (Arc<dyn LedgerGroupMember>, Sender<DriverInput>, Arc<AtomicBool>);

fn send_group_messages(
    membership: u64,
    outgoing: &Receiver<OutgoingMessage>,
    (member, inbox, has_ended): &MembershipHandles,
) {
    for item in outgoing.iter().take_while(|_| !has_ended.load(Ordering::Acquire)) {
        match item {
            OutgoingMessage::Released => member.released(),
            OutgoingMessage::Message(bytes) => match member.send(&bytes, GROUP_SEND_TIMEOUT) {
                // If the node is no longer a member, a group event gives the reason.
                Ok(()) | Err(GroupSendError::NoMember) => {}
                Err(e) => {
                    tracing::error!(
                        error = %e,
                        "cannot send to the group; no longer serving clustered LUNs on this node"
                    );
                    return send_input(inbox, DriverInput::FromMembership(membership, None));
                }
            },
        }
    }
}

fn receive_group_events(
    membership: u64,
    credits: &SyncSender<()>,
    (member, inbox, has_ended): &MembershipHandles,
) {
    while !has_ended.load(Ordering::Acquire) {
        let Some(event) = member.next(GROUP_POLL_INTERVAL) else { continue };
        let is_last = matches!(event, GroupEvent::Ended { .. });
        if credits.send(()).is_err() {
            return;
        }

        send_input(inbox, DriverInput::FromMembership(membership, Some(event)));
        if is_last {
            return;
        }
    }
}

/// Persists and enforces the fences, retrying until that succeeds. Until then, no fence is confirmed and no LUN is opened.
fn enforce(ledger: &LedgerStore, table: &FenceTable) {
    let mut has_failed = false;
    while let Err(error) = ledger.fences.enforce(table) {
        if !std::mem::replace(&mut has_failed, true) {
            let problem =
                format!("{error}; fencing at the cluster's targets is blocked until this is resolved");
            tracing::error!("{problem}");
            send_input(&ledger.inbox, DriverInput::FenceFailure(Some(problem)));
        }
        std::thread::sleep(RETRY_DELAY);
    }

    send_input(&ledger.inbox, DriverInput::FenceFailure(None));
    send_input(&ledger.inbox, DriverInput::Event(LedgerEvent::Enforced));
}

/// Writes the state file, retrying until that succeeds. Until then, reservation changes wait on all nodes.
fn persist_ledger(ledger: &LedgerStore, persisted: &PersistedLedger) {
    let mut has_failed = false;
    while let Err(e) = state::write_reserved(&ledger.path, persisted, 0o600) {
        if !std::mem::replace(&mut has_failed, true) {
            let problem =
                format!("{e}; reservation changes in the cluster are blocked until this is resolved");
            tracing::error!("{problem}");
            send_input(&ledger.inbox, DriverInput::StoreFailure(Some(problem)));
        }
        std::thread::sleep(RETRY_DELAY);
    }

    send_input(&ledger.inbox, DriverInput::StoreFailure(None));
    send_input(&ledger.inbox, DriverInput::Event(LedgerEvent::Stored));
}
