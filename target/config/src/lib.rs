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
//! [`ControlState`] is a plain struct owned by one thread. A request, or a batch of requests, changes it atomically (`change`).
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
//! docs/migration/tgt.md lists these cases.

mod accounts;
pub mod acl;
pub mod admission;
pub mod backend;
pub mod batch;
mod change;
pub mod cluster;
pub mod config;
mod delta;
pub mod dry_run;
pub mod error;
#[cfg(any(test, feature = "testing"))]
pub mod fake_backend;
mod identity;
pub mod initiator_access;
mod inspect;
pub mod lun_params;
mod lun_spec;
mod luns;
pub mod mgmt;
mod mode_page;
pub mod pool_targets;
mod portal_address;
mod portal_set;
mod portals;
mod publisher;
mod report;
mod restore;
mod saved_state;
pub mod service_targets;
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

pub use accounts::AccountBindings;
use backend::{Account, Backend, LunHandle, LunSpec, Redirect, Tid};
pub use change::{PendingChange, PersistFn};
pub use delta::StateDelta;
use error::{MgmtError, TgtError};
pub use inspect::InspectReply;
pub use luns::{check_lun_options, check_lun_parameter};
use portal_set::PortalSet;
use publisher::Publisher;
use report::Report;
pub use saved_state::{RestoreError, SavedAcl, SavedLun, SavedState, SavedSystem, SavedTarget};
use target_params::TargetParams;
pub use targets::{check_target_name, check_target_parameter, target_parameters};
use transaction::ConfigTransaction;

use crate::mgmt::{MgmtRequest, MgmtResponse, Mode, Op, verb};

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
    publisher: Publisher,
}

/// All state that requests can change. Cloning is cheap, because targets and LUNs are shared.
#[derive(Clone, Debug)]
struct ControlConfig {
    targets: BTreeMap<Tid, Arc<Target>>,
    /// Newest first, as tgt lists them.
    accounts: Vec<Arc<Account>>,
    discovery: AccountBindings,
    portals: PortalSet,
    system: SystemParams,
    /// SCSI hosts bound to targets. This is a leftover from drivers that had hosts; iSCSI has none.
    hosts: Vec<(u32, Tid)>,
    created: u64,
}

impl ControlConfig {
    fn target(&self, tid: Tid) -> Result<&Target, MgmtError> {
        self.targets.get(&tid).map(|t| &**t).ok_or_else(|| no_target(tid))
    }

    fn account(&self, user: &str) -> Option<&Arc<Account>> {
        self.accounts.iter().find(|a| a.user == user)
    }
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
    service: Option<Arc<backend::ServiceTarget>>,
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

impl Target {
    /// Refuses a management request if the target is a cluster service.
    fn reject_if_service(&self) -> Result<(), MgmtError> {
        let Some(service) = &self.service else { return Ok(()) };
        if let Some(pool) = &service.pool {
            let advice = "change it with `plinth volume` or `plinth host`";
            // tgtadm prints the reason only for this error number.
            return Err(MgmtError::new(
                TgtError::Unknown,
                format!("{} belongs to pool {}; {advice}", self.name, pool.name),
            ));
        }

        Err(MgmtError::invalid(format!("{} is a cluster service; change it in cluster.conf", self.name)))
    }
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
                portals: PortalSet::default(),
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
            publisher: Publisher::default(),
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
                Op::Stats => self.report(backend).stat_session(request.sid),
                _ => Err(TgtError::InvalidRequest.into()),
            },
            Mode::Connection => self.connection_request(op, request, backend),
            Mode::Account => self.account_request(op, request, backend),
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
            (verb::INSPECT, name) => self.inspect(name, backend),
            (verb::STAT_TEXT, arguments) => self.report(backend).stat_extended(arguments, request),
            (verb::JSON, arguments) => self.report(backend).json(arguments, request),
            _ => Err(MgmtError::invalid(format!("unknown request: {}", request.payload))),
        }
    }

    fn report<'a>(&'a self, backend: &'a dyn Backend) -> Report<'a> {
        Report::new(&self.conf, self.debug, backend)
    }

    /// Returns the target for modification, copying it first if an earlier state still shares it.
    fn target_mut(&mut self, tid: Tid) -> Result<&mut Target, MgmtError> {
        let target = self.conf.targets.get_mut(&tid).ok_or_else(|| no_target(tid))?;
        target.reject_if_service()?;
        self.transaction.check_revision(target, self.revision)?;

        let target = Arc::make_mut(target);
        target.changed = self.revision + 1;
        Ok(target)
    }

    /// Publishes the state to the engine.
    pub fn publish(&mut self, backend: &mut dyn Backend) {
        self.publisher.publish(&self.conf, &[], backend);
    }
}

/// The only driver.
const DRIVER: &str = "iscsi";

fn no_target(tid: Tid) -> MgmtError {
    MgmtError::new(TgtError::NoTarget, format!("no target with tid {tid}"))
}
