//! The engine: reactor threads that run sessions and execute SCSI tasks on block devices.
//!
//! ```text
//!  control thread ── Backend ──▶ WorkerMessage ──▶ ┌ Worker 0 ───────┐ ┌ Worker 1 ─────────┐ ...   one per core
//!        ▲                                         │ Ring            │ │                   │
//!        └─────────── replies ◀────────────────────│ SessionMachine  │◀┼── WorkerMessage ──┤  task management, moved connections
//!                                                  │ Executor        │ │                   │
//!                                                  └─────────────────┘ └───────────────────┘
//! ```
//!
//! Invariants:
//!
//! - A session and all of its connections run on one worker at a time.
//! - A request is submitted and completed on that worker.
//! - A request never waits for another thread, except for task management, reservation commands that abort tasks, and persisting
//!   a reservation.
//!
//! The threads share [`shared::EngineShared`]: the snapshot that decides logins, the LUN table and the session table. A
//! [`worker`] speaks iSCSI and NVMe/TCP, and its [`executor`] runs the tasks without knowing the transport.

mod admission;
mod admission_store;
mod backend;
mod closing;
mod clustered_luns;
mod convert;
mod counters;
mod device_holders;
mod directory;
mod executor;
mod keepers;
mod login_gates;
pub(crate) mod lun_disks;
mod mailboxes;
mod message;
mod name_conflicts;
mod nvme;
mod nvme_directory;
mod sector_emulation;
mod service_targets;
mod shared;
mod state_writer;
mod throttle;
mod units;
mod worker;
mod worker_replies;

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

pub use self::nvme::{NvmeConfig, SizeLease, Subsystem};
pub use admission::Admission;
pub use backend::EngineBackend;
use base::Root;
use block::Registry;
pub(crate) use closing::PendingCloses;
pub use device_holders::{DeviceHolders, HolderState};
pub use keepers::{Keeper, Keepers, KeepingPool, KeptCallback, KeptState};
pub use login_gates::{LoginGate, LoginGates};
use reactor::{HandlerRef, ReactorCallError, ReactorThread};
pub use service_targets::{ServiceCluster, ServiceTargets};
use shared::EngineShared;
use worker::Worker;

pub use crate::fence_error::FenceError;

/// How long a thread may take to start.
const THREAD_START_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval for polling whether a worker has finished.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The engine's configuration.
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// The number of reactor threads. 0 starts one for each core that the process may run on.
    pub threads: usize,
    /// The root directory for state files.
    pub root: Root,
    /// Commands that take longer than this many milliseconds are logged. 0 disables the logging.
    pub slow_request_ms: u64,
    /// Whether threads spin briefly before they sleep.
    pub spin: bool,
    /// Devices that a LUN can use by name. They take precedence over a file with the same path.
    pub registry: Arc<Registry>,
    /// The management port, which distinguishes daemons on one host.
    pub control_port: i16,
    /// The reactor that owns the registry's devices. The first worker runs on this reactor, so that worker's sessions reach the
    /// devices without a thread switch.
    pub reactor: Option<ReactorThread>,
    /// The store for the state of clustered LUNs.
    pub ledger_store: Option<Arc<crate::ledger_driver::LedgerStore>>,
    /// The link to the node's cluster, for targets that are cluster services.
    pub services: Arc<ServiceTargets>,
}

impl Default for EngineConfig {
    fn default() -> Self {
        EngineConfig {
            threads: 0,
            root: Root::default(),
            slow_request_ms: 2000,
            spin: true,
            registry: Arc::default(),
            control_port: 0,
            reactor: None,
            ledger_store: None,
            services: Arc::default(),
        }
    }
}

/// A running engine.
pub struct TargetEngine {
    shared: Arc<EngineShared>,
    /// One reactor per worker.
    reactor_threads: Vec<ReactorThread>,
    /// The worker that runs on a reactor which the engine does not own.
    hosted_worker: Option<HandlerRef<Worker>>,
}

impl TargetEngine {
    /// Starts the reactors and their supporting threads. Fails if the system lacks io_uring or cannot create more threads.
    pub fn start(config: EngineConfig) -> io::Result<TargetEngine> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let count = if config.threads == 0 { cores } else { config.threads };
        let reactor_thread = config.reactor.clone();
        let shared = Arc::new(EngineShared::new(config, count)?);
        let start_error = |e: io::Error| {
            io::Error::new(e.kind(), format!("cannot start a reactor (io_uring is required): {e}"))
        };

        let mut engine =
            TargetEngine { shared, reactor_threads: Vec::with_capacity(count), hosted_worker: None };
        engine.reactor_threads.extend(reactor_thread);

        for index in engine.reactor_threads.len()..count {
            match ReactorThread::start(&format!("reactor-{index}")) {
                Ok(reactor_thread) => engine.reactor_threads.push(reactor_thread),
                Err(e) => {
                    engine.stop();
                    return Err(start_error(e));
                }
            }
        }

        if let Err(e) = engine.install_workers() {
            engine.stop();
            return Err(e);
        }

        engine.shared.watch_sizes();
        for ledger in engine.shared.config.ledger_store.iter() {
            ledger.target_started(Arc::new(engine.admission()));
        }
        Ok(engine)
    }

    /// Installs a worker on each reactor.
    fn install_workers(&mut self) -> io::Result<()> {
        let mut mailboxes = Vec::with_capacity(self.reactor_threads.len());
        for (index, reactor_thread) in self.reactor_threads.iter().enumerate() {
            let shared = Arc::clone(&self.shared);
            let make = move |context: &Rc<_>, token_range| {
                Ok(Worker::new(index as u32, &shared, context, token_range))
            };
            let worker = reactor_thread.install(THREAD_START_TIMEOUT, make)?;

            mailboxes
                .push(worker.call(THREAD_START_TIMEOUT, |worker| worker.sender()).map_err(io::Error::other)?);

            if index == 0 && self.shared.config.reactor.is_some() {
                self.hosted_worker = Some(worker);
            }
        }

        self.shared.mailboxes.set(mailboxes);
        Ok(())
    }

    /// The control plane's interface to the engine.
    pub fn backend(&self) -> EngineBackend {
        EngineBackend::new(Arc::clone(&self.shared))
    }

    /// A handle for fencing nodes.
    pub fn admission(&self) -> Admission {
        Admission::new(&self.shared)
    }

    /// Number of reactor threads.
    pub fn threads(&self) -> usize {
        self.reactor_threads.len()
    }

    /// Ends all sessions and threads. Replies in flight may be lost, but acknowledged writes are not.
    pub fn stop(self) {
        self.shared.stop_watching();
        let owned_threads = &self.reactor_threads
            [usize::from(self.shared.config.reactor.is_some()).min(self.reactor_threads.len())..];
        owned_threads.iter().for_each(ReactorThread::stop);
        self.hosted_worker.iter().for_each(drain_and_remove_worker);
        owned_threads.iter().for_each(ReactorThread::join);

        for unit in self.shared.units.all().iter() {
            unit.release_binding();
        }

        self.shared.admission.release_lock();
    }
}

/// Removes a worker from a reactor that keeps running, once the worker's sessions and tasks have ended.
fn drain_and_remove_worker(worker: &HandlerRef<Worker>) {
    // As when a thread exits, wait for outstanding disk I/O.
    while matches!(
        worker.call(THREAD_START_TIMEOUT, Worker::drain_all),
        Ok(false) | Err(ReactorCallError::TimedOut)
    ) {
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
    // If the thread has exited, there is nothing to remove.
    let _ = worker.remove(THREAD_START_TIMEOUT);
}
