//! Passes the steps of mirrors, backups and restores to a pool's thread.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::{Root, lock};
use pool_api::mirror::{Endpoint, Requester, serve, unexpected_reply};
use pool_api::transfer_socket::{TransferSocket, VERSION};
use pool_catalog::stream::{TransferReply, TransferRequest, TransferSession};
use pool_catalog::{ErrorKind, PoolResult};
use runtime::control::DataSocket;
use runtime::task;

use crate::worker::{PoolWorker, TICK_INTERVAL, wait_for_reply};

/// The pool works on one step while the transfer's own thread encodes another. More would only delay the pool's commands.
const WINDOW: usize = 2;
/// The number of concurrent backups and restores on a node.
const COMMANDS_MAX: usize = 256;
/// How long a command may wait for its file or pipe, such as for the next tape.
const COMMAND_IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

enum Step {
    Queued(Receiver<PoolResult<TransferReply>>),
    Done(PoolResult<TransferReply>),
}

/// One session with a pool of this node. While volumes have I/O, it uses the disks at most half of the time.
pub(crate) struct PoolEndpoint {
    worker: Arc<PoolWorker>,
    session: Arc<Mutex<TransferSession>>,
    steps: VecDeque<Step>,
}

impl PoolEndpoint {
    pub fn new(worker: Arc<PoolWorker>, session: TransferSession) -> PoolEndpoint {
        PoolEndpoint { worker, session: Arc::new(session.into()), steps: VecDeque::new() }
    }

    pub fn session(&self) -> TransferSession {
        lock(&self.session).clone()
    }
}

impl Endpoint for PoolEndpoint {
    fn window(&self) -> usize {
        WINDOW
    }

    fn send(&mut self, request: TransferRequest) -> PoolResult {
        let started = Instant::now();
        let replies = self.worker.start_transfer_step(&self.session, request);

        let step = if self.worker.has_clients() {
            let reply = wait_for_reply(self.worker.name(), &replies);
            std::thread::sleep(started.elapsed().min(TICK_INTERVAL));
            Step::Done(reply)
        } else {
            Step::Queued(replies)
        };

        self.steps.push_back(step);
        Ok(())
    }

    fn receive(&mut self) -> PoolResult<TransferReply> {
        match self.steps.pop_front().ok_or_else(unexpected_reply)? {
            Step::Queued(replies) => wait_for_reply(self.worker.name(), &replies),
            Step::Done(reply) => reply,
        }
    }
}

/// The running backups and restores. The thread of each holds a reference.
#[derive(Default)]
pub(crate) struct TransferCommands(Arc<()>);

impl TransferCommands {
    /// Serves a command on a new data socket, and returns the path of that.
    pub fn start(&self, root: &Root, version: u32, mut pool: PoolEndpoint) -> PoolResult<PathBuf> {
        if version != VERSION {
            return Err(ErrorKind::Refused.error(format!(
                "the command transfers data in version {version}, but the daemon in version {VERSION}; run `plinth restart`"
            )));
        }

        let permit = Arc::clone(&self.0);
        if Arc::strong_count(&permit) - 1 > COMMANDS_MAX {
            return Err(ErrorKind::Unavailable.error(format!(
                "this node already runs {COMMANDS_MAX} backups and restores; try again later"
            )));
        }

        let failed = |error| ErrorKind::Unavailable.error(format!("cannot start the transfer: {error}"));
        let socket = DataSocket::bind(root).map_err(failed)?;
        let path = socket.path().to_owned();

        let body = move || {
            let ended = TransferSocket::new(socket.accept(), COMMAND_IDLE_TIMEOUT).and_then(|mut command| {
                let first = command.read_request()?;
                serve(&mut command, &mut pool, first)
            });

            // A command that has finished closes the connection too, and one that has failed reports that itself.
            tracing::debug!(?ended, "a backup or restore has ended");
            drop(permit);
        };
        task::detach("pool-transfer", body).map_err(failed)?;

        Ok(path)
    }
}
