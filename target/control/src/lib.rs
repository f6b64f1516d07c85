//! The target's control plane, without threads, sockets or files. It manages targets, LUNs, accounts, access rules, portals and
//! system parameters with tgt's semantics, error numbers and messages. It also contains the management protocol ([`mgmt`]), the
//! targets.conf parser ([`config`]), the saved state, and the table of fenced nodes ([`admission`]).
//!
//! ```text
//!   management socket ── MgmtRequest ──▶ ControlState::apply ── open, update, close ──▶ Backend (the engine)
//!          ▲                                 │                                              ▲
//!          └────────── MgmtResponse ◀────────┴──────────── Snapshot after a change ─────────┘
//! ```
//!
//! [`ControlState`] is a plain struct owned by one thread. A request, or a batch of requests, changes it atomically ([`transaction`]).
//! Invariants:
//!
//! - A refused request has changed nothing.
//! - The engine holds exactly the LUNs that the state lists.
//! - Every account that is bound to a target or to discovery is in the account list.
//! - The published snapshot reflects the last change.
//!
//! Consecutive states share unchanged targets and LUNs, so the cost of a change is proportional to what it changes.
//!
//! If tgt would accept a request but do something other than what was asked, the request is refused here.
//! docs/reference/compatibility.md lists these cases.

mod accounts;
pub mod acl;
pub mod admission;
pub mod backend;
pub mod batch;
pub mod config;
mod delta;
pub mod dry_run;
pub mod error;
#[cfg(any(test, feature = "testing"))]
pub mod fake_backend;
mod identity;
pub mod initiator_access;
mod inspect;
mod json;
pub mod lun_params;
mod luns;
pub mod mgmt;
mod mode_page;
pub mod pool_targets;
mod portals;
mod saved_state;
pub mod service_targets;
mod show;
mod stat;
pub mod strtol;
pub mod summary;
mod system;
pub mod target_params;
mod targets;
#[cfg(test)]
mod tests;
mod transaction;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::mgmt::{MgmtRequest, MgmtResponse, Mode, Op, verb};
use accounts::AccountBindings;
use backend::{
    Account, AuthSnapshot, Backend, LunHandle, LunSpec, Portal, Redirect, Snapshot, TargetSnapshot, Tid,
};
use error::{MgmtError, TgtError};
use target_params::TargetParams;
use transaction::ConfigTransaction;

pub use delta::StateDelta;
pub use inspect::InspectReply;
pub use luns::{check_lun_options, check_lun_parameter};
pub use targets::{check_target_name, check_target_parameter, target_parameters};
pub use transaction::{PendingChange, PersistFn};

pub use saved_state::{
    RestoreError, SavedAcl, SavedBindings, SavedLun, SavedState, SavedSystem, SavedTarget,
};

/// The state of one daemon.
#[derive(Debug)]
pub struct ControlState {
    instance: [u8; 16],
    /// The daemon's process ID.
    pid: u32,
    conf: ControlConfig,
    /// The progress of the current change.
    transaction: ConfigTransaction,
    /// Increases with every change. A plan made against an earlier revision may be stale.
    revision: u64,
    /// Whether the configuration survives a restart of the daemon.
    persistent: bool,
    /// Verbose logging is on.
    debug: bool,
    /// The targets as last published to the engine, sorted by target ID.
    published: Vec<(Arc<Target>, Arc<TargetSnapshot>)>,
    generation: u64,
}

/// All state that requests can change. Cloning is cheap, because targets and LUNs are shared.
#[derive(Clone, Debug)]
struct ControlConfig {
    targets: BTreeMap<Tid, Arc<Target>>,
    /// Newest first, as tgt lists them.
    accounts: Vec<Arc<Account>>,
    discovery: AccountBindings,
    /// Newest first, as tgt lists them.
    portals: Vec<Portal>,
    /// The portals that `lld stop` closed and `lld start` reopens.
    stopped_portals: Vec<Portal>,
    /// Saved portals whose address did not exist at startup.
    absent_portals: Vec<Portal>,
    system: SystemParams,
    /// SCSI hosts bound to targets. This is a leftover from drivers that had hosts; iSCSI has none.
    hosts: Vec<(u32, Tid)>,
    created: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct SystemParams {
    online: bool,
    driver_ready: bool,
    isns_server: String,
    isns_port: i32,
    isns_access_control: bool,
    nop_interval: i32,
    nop_count: i32,
}

#[derive(Clone, Debug)]
struct Target {
    tid: Tid,
    name: String,
    /// The creation sequence number, which determines the order in `lld show`.
    created: u64,
    /// The revision that last changed the target.
    changed: u64,
    /// The target is or was in targets.conf, and is deleted once the file no longer lists it. Targets that tgtadm created stay.
    from_file: bool,
    /// Set if the target is a cluster service.
    service: Option<Arc<service_targets::ServiceTarget>>,
    ready: bool,
    /// The value of `ready` after a restart. Stopping the service first takes the system offline and then all targets, but the next
    /// start must restore the state that the targets had before.
    ready_after_restart: bool,
    params: TargetParams,
    bindings: AccountBindings,
    acl: acl::Acl,
    redirect: Redirect,
    luns: BTreeMap<u64, Arc<Lun>>,
}

#[derive(Clone, Debug)]
struct Lun {
    spec: LunSpec,
    handle: LunHandle,
    /// The path could not be opened when the state was restored, so the engine's LUN has no medium.
    missing: bool,
    /// The parsed form of `spec.initiators`, which every snapshot shares.
    mapping: Option<Arc<initiator_access::LunMapping>>,
}

/// The result of a request.
#[derive(Debug)]
pub struct RequestOutcome {
    /// The reply to send.
    pub response: MgmtResponse,
    /// Whether the configuration changed.
    pub changed: bool,
    /// Whether the daemon must exit after sending the reply.
    pub shutdown: bool,
}

impl ControlState {
    /// Creates a state without targets. `instance` is the daemon's permanent instance ID, which makes its serial numbers unique.
    pub fn new(instance: [u8; 16]) -> Self {
        ControlState {
            instance,
            pid: 0,
            conf: ControlConfig {
                targets: BTreeMap::new(),
                accounts: Vec::new(),
                discovery: AccountBindings::default(),
                portals: Vec::new(),
                stopped_portals: Vec::new(),
                absent_portals: Vec::new(),
                system: SystemParams {
                    online: true,
                    driver_ready: true,
                    isns_server: String::new(),
                    isns_port: 3205,
                    isns_access_control: false,
                    nop_interval: 0,
                    nop_count: 0,
                },
                hosts: Vec::new(),
                created: 0,
            },
            transaction: ConfigTransaction::default(),
            revision: 0,
            persistent: false,
            debug: false,
            published: Vec::new(),
            generation: 0,
        }
    }

    /// Sets the daemon's process ID. Tools use it to distinguish files that the daemon has open from files that other processes have
    /// open.
    pub fn set_daemon_pid(&mut self, pid: u32) {
        self.pid = pid;
    }

    /// Sets whether a [`PersistFn`] persists every change, and sets the starting revision. The caller must not reuse the revisions of
    /// an earlier daemon.
    pub fn persists(&mut self, persistent: bool, revision: u64) {
        self.persistent = persistent;
        self.revision = revision;
    }

    /// Applies one request without persisting it.
    pub fn apply(&mut self, request: &MgmtRequest, backend: &mut dyn Backend) -> RequestOutcome {
        self.apply_and_persist(request, backend, &mut |_| Ok(()))
    }

    /// Applies one request. The change is passed to `persist` before it takes effect, and is rolled back if `persist` fails.
    pub fn apply_and_persist(
        &mut self,
        request: &MgmtRequest,
        backend: &mut dyn Backend,
        persist: PersistFn<'_>,
    ) -> RequestOutcome {
        let op = Op::from_wire(request.op);
        let mode = Mode::from_wire(request.mode);
        let refused = |refusal| RequestOutcome { response: Err(refusal), changed: false, shutdown: false };

        if let Err(refusal) = self.check_driver(request, mode) {
            return refused(refusal);
        }

        let (Some(mode), Some(op)) = (mode, op) else {
            return refused(MgmtError::invalid(format!(
                "unknown mode or operation: mode {}, op {}",
                request.mode, request.op
            )));
        };

        if matches!(op, Op::Show | Op::Stats) || (op == Op::Plinth && !batch::is_batch(request)) {
            let response = self.dispatch(mode, op, request, backend);
            return RequestOutcome { response, changed: false, shutdown: false };
        }

        let revision = self.revision;
        let response = match (mode, op) {
            (Mode::Plinth, Op::Plinth) => self.batch_request(request, backend, persist),
            _ => {
                self.change(backend, persist, |control, backend| control.dispatch(mode, op, request, backend))
            }
        };

        let shutdown = response.is_ok() && (mode, op) == (Mode::System, Op::Delete);
        RequestOutcome { response, changed: self.revision != revision, shutdown }
    }

    fn dispatch(
        &mut self,
        mode: Mode,
        op: Op,
        request: &MgmtRequest,
        backend: &mut dyn Backend,
    ) -> MgmtResponse {
        match mode {
            Mode::System => self.system_request(op, request, backend),
            Mode::Target => self.target_request(op, request, backend),
            Mode::Device => self.lun_request(op, request, backend),
            Mode::Portal => self.portal_request(op, request, backend),
            Mode::Lld => self.driver_request(op, request, backend),
            Mode::Session => match op {
                Op::Stats => self.stat_session(request.sid, backend),
                _ => Err(TgtError::InvalidRequest.into()),
            },
            Mode::Connection => self.connection_request(op, request, backend),
            Mode::Account => self.account_request(op, request),
            Mode::Plinth => self.plinth_request(request, backend),
        }
    }

    /// Checks the request's driver. Only `iscsi` exists, and while it is stopped, it accepts only `Mode::Lld` requests, such as a
    /// start. As in tgt, a request that names no driver goes to the first driver, even if that driver is stopped.
    fn check_driver(&self, request: &MgmtRequest, mode: Option<Mode>) -> Result<(), MgmtError> {
        let named = !request.lld.is_empty();
        if named && request.lld != DRIVER {
            return Err(MgmtError::new(
                TgtError::NoDriver,
                format!("unknown driver {}: the only driver is {DRIVER}", request.lld),
            ));
        }

        if named && !self.conf.system.driver_ready && mode != Some(Mode::Lld) {
            return Err(MgmtError::new(TgtError::NoDriver, format!("driver {DRIVER} is stopped")));
        }

        Ok(())
    }

    fn plinth_request(&mut self, request: &MgmtRequest, backend: &mut dyn Backend) -> MgmtResponse {
        match request.payload.split_once(' ').unwrap_or((&request.payload, "")) {
            (verb::STATE, "") => {
                self.saved().to_json().map_err(|e| MgmtError::new(TgtError::Unknown, e.to_string()))
            }
            (verb::INSPECT, name) => self.inspect(name, backend),
            (verb::STAT_TEXT, arguments) => self.stat_extended(arguments, request, backend),
            (verb::JSON, arguments) => self.json(arguments, request, backend),
            _ => Err(MgmtError::invalid(format!("unknown request: {}", request.payload))),
        }
    }

    fn target(&self, tid: Tid) -> Result<&Target, MgmtError> {
        self.conf.targets.get(&tid).map(|t| &**t).ok_or_else(|| no_target(tid))
    }

    /// Returns the target for modification, copying it first if an earlier state still shares it.
    fn target_mut(&mut self, tid: Tid) -> Result<&mut Target, MgmtError> {
        let target = self.conf.targets.get_mut(&tid).ok_or_else(|| no_target(tid))?;
        service_targets::reject_service_target(target)?;
        self.transaction.check_revision(target, self.revision)?;

        let target = Arc::make_mut(target);
        target.changed = self.revision + 1;
        Ok(target)
    }

    /// Publishes the state to the engine.
    pub fn publish(&mut self, backend: &mut dyn Backend) {
        self.publish_without(&[], backend);
    }

    /// Publishes the state without the `hidden` targets. Unchanged targets reuse their previous snapshot.
    fn publish_without(&mut self, hidden: &[Tid], backend: &mut dyn Backend) {
        self.generation += 1;
        let shown = self.conf.targets.values().filter(|t| !hidden.contains(&t.tid));
        self.published = shown
            .map(|target| {
                let before = self.published.binary_search_by_key(&target.tid, |(t, _)| t.tid);
                let before = before.ok().and_then(|at| self.published.get(at));
                let snapshot = match before.filter(|(same, _)| Arc::ptr_eq(same, target)) {
                    Some((_, snapshot)) => Arc::clone(snapshot),
                    None => Arc::new(self.target_snapshot(target)),
                };

                (Arc::clone(target), snapshot)
            })
            .collect();

        backend.publish(Arc::new(Snapshot {
            generation: self.generation,
            online: self.conf.system.online && self.conf.system.driver_ready,
            targets: self.published.iter().map(|(_, snapshot)| Arc::clone(snapshot)).collect(),
            discovery: self.auth(&self.conf.discovery),
            portals: self.conf.portals.clone(),
        }));
    }

    fn target_snapshot(&self, t: &Target) -> TargetSnapshot {
        TargetSnapshot {
            tid: t.tid,
            name: t.name.clone(),
            ready: t.ready,
            params: t.params.clone(),
            auth: t.service.as_ref().map_or_else(|| self.auth(&t.bindings), |served| served.auth.clone()),
            initiator_auth: t
                .params
                .per_initiator_accounts()
                .iter()
                .map(|initiator_account| self.initiator_auth(initiator_account))
                .chain(
                    t.service
                        .iter()
                        .flat_map(|service| &service.pool)
                        .flat_map(|pool| pool.initiators.clone()),
                )
                .collect(),
            mappings: t.luns.values().filter_map(|lun| Some((lun.spec.lun, lun.mapping.clone()?))).collect(),
            service: t.service.clone(),
            acl: Arc::new(t.acl.clone()),
            redirect: (!t.redirect.address.is_empty() && t.redirect.permanent.is_some())
                .then(|| t.redirect.clone()),
            luns: t.luns.iter().map(|(number, lun)| (*number, lun.handle)).collect(),
        }
    }

    /// An initiator's own authentication requirements. If its account does not exist, its logins are refused.
    fn initiator_auth(
        &self,
        initiator_account: &initiator_access::InitiatorAccount,
    ) -> (String, AuthSnapshot) {
        let incoming = vec![initiator_account.incoming.clone()];
        (
            initiator_account.initiator.clone(),
            self.auth(&AccountBindings {
                incoming,
                outgoing: initiator_account.outgoing.clone(),
                required: true,
            }),
        )
    }

    fn auth(&self, bindings: &AccountBindings) -> AuthSnapshot {
        let account = |user: &String| self.account(user).map(|a| Account::clone(a));
        AuthSnapshot {
            incoming: bindings.incoming.iter().filter_map(account).collect(),
            outgoing: bindings.outgoing.as_ref().and_then(account),
            required: bindings.required,
        }
    }
}

/// The only driver.
const DRIVER: &str = "iscsi";

fn no_target(tid: Tid) -> MgmtError {
    MgmtError::new(TgtError::NoTarget, format!("no target with tid {tid}"))
}
