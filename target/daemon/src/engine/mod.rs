//! The engine: reactor threads that carry sessions and run SCSI tasks on block devices.
//!
//! ```text
//!  control thread ── Backend ──▶ Mail ──▶ ┌ Worker 0 ┐ ┌ Worker 1 ┐ ...   one a core
//!        ▲                                │ Ring     │ │          │
//!        └─────────── answers ◀───────────│ Machine  │◀┼── Mail ──┤  task management, moved connections
//!                                         │ tasks    │ │          │
//!                                         └──────────┘ └──────────┘
//! ```
//!
//! Invariants: a session lives on one worker at a time, with all of its connections; a request is submitted and completed on
//! that worker; nothing on the way of a request waits for another thread, but for task management, reservations that
//! abort, and the durable write of a reservation. What threads share is in [`shared::Shared`]: the snapshot that
//! logins are decided by, the table of units, the table of sessions.

mod admission;
mod at_once;
mod away;
mod backend;
mod balance;
mod connections;
mod convert;
mod counters;
mod directory;
mod fence;
mod health;
mod identity;
mod mail;
mod manage;
mod moving;
mod publish;
mod served;
mod shared;
mod state_writer;
mod tasks;
mod throttle;
mod tied;
mod worker;

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::Root;
use block::Registry;

pub use admission::Admission;
pub use backend::EngineBackend;
use reactor::{AskError, Home, ResidentRef};
pub use served::{Cluster, Services};
use shared::Shared;
use state_writer::StateWriter;
use worker::Worker;

/// How long a thread may take until it works.
const START_MAX: Duration = Duration::from_secs(60);
/// How often it is looked whether a worker has come to its end.
const LEAVE_LOOK: Duration = Duration::from_millis(1);

/// How the engine is set up.
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// Reactor threads; 0 takes one for each core that the process may run on.
    pub threads: usize,
    /// Where state is kept.
    pub root: Root,
    /// Commands that take longer are logged, milliseconds; 0: none.
    pub slow_request_ms: u64,
    /// Threads spin a little before they sleep.
    pub spin: bool,
    /// Devices that a unit can have by their names, before a file of that path is looked for.
    pub registry: Arc<Registry>,
    /// The management port: daemons on one machine differ by it.
    pub control_port: i16,
    /// The thread that has devices of the registry. The first worker lives there: its sessions reach them without a change of threads.
    pub home: Option<Home>,
    /// What units have whose memory is the cluster's.
    pub keeper: Option<Arc<crate::keeper::Keeper>>,
    /// What its node's cluster has to do with it.
    pub services: Arc<Services>,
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
            home: None,
            keeper: None,
            services: Arc::default(),
        }
    }
}

/// A running engine.
pub struct Engine {
    shared: Arc<Shared>,
    /// One for each worker.
    homes: Vec<Home>,
    /// The worker on a thread of others.
    guest: Option<ResidentRef<Worker>>,
}

impl Engine {
    /// Starts the reactor threads and what goes with them. Fails where the system has no io_uring or no threads left.
    pub fn start(config: EngineConfig) -> io::Result<Engine> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let count = if config.threads == 0 { cores } else { config.threads };
        let home = config.home.clone();
        let shared = Arc::new(Shared::new(config, count)?);
        let needed = |e: io::Error| io::Error::new(e.kind(), format!("no ring (io_uring is needed): {e}"));
        let mut engine = Engine { shared, homes: Vec::with_capacity(count), guest: None };
        engine.homes.extend(home);
        for index in engine.homes.len()..count {
            match Home::start(&format!("reactor-{index}")) {
                Ok(home) => engine.homes.push(home),
                Err(e) => {
                    engine.stop();
                    return Err(needed(e));
                }
            }
        }
        if let Err(e) = engine.populate() {
            engine.stop();
            return Err(e);
        }
        engine.shared.watch_sizes();
        engine.shared.config.keeper.iter().for_each(|keeper| keeper.target_started(engine.admission()));
        Ok(engine)
    }

    /// Puts a worker on each thread.
    fn populate(&mut self) -> io::Result<()> {
        let mut posts = Vec::with_capacity(self.homes.len());
        for (index, home) in self.homes.iter().enumerate() {
            let shared = Arc::clone(&self.shared);
            let make = move |context: &Rc<_>, lane| Ok(Worker::new(index as u32, &shared, context, lane));
            let worker = home.install(START_MAX, make)?;
            posts.push(worker.ask(START_MAX, |worker| worker.post.clone()).map_err(io::Error::other)?);
            if index == 0 && self.shared.config.home.is_some() {
                self.guest = Some(worker);
            }
        }
        self.shared.set_posts(posts);
        Ok(())
    }

    /// What the control plane drives the engine with.
    pub fn backend(&self) -> EngineBackend {
        EngineBackend::new(Arc::clone(&self.shared))
    }

    /// What keeps fenced nodes out.
    pub fn admission(&self) -> Admission {
        Admission::new(&self.shared)
    }

    /// Number of reactor threads.
    pub fn threads(&self) -> usize {
        self.homes.len()
    }

    /// Ends every session and every thread. Replies that were on their way may be lost; acknowledged writes are not.
    pub fn stop(self) {
        self.shared.stop_watching();
        let own = &self.homes[usize::from(self.shared.config.home.is_some()).min(self.homes.len())..];
        own.iter().for_each(Home::stop);
        self.guest.iter().for_each(take_leave);
        own.iter().for_each(Home::join);
        self.shared.units().iter().for_each(|unit| unit.untie());
        self.shared.admission.let_go();
    }
}

/// Takes a worker off a thread that goes on, once nothing of it runs there any more.
fn take_leave(worker: &ResidentRef<Worker>) {
    // As with a thread that ends: what a disk still has is waited for.
    while matches!(worker.ask(START_MAX, Worker::leave), Ok(false) | Err(AskError::TimedOut)) {
        std::thread::sleep(LEAVE_LOOK);
    }
    // A thread that is gone has nothing of it.
    let _ = worker.remove(START_MAX);
}
