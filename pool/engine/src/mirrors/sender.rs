//! Schedules the transfers of the site that connects.

use std::collections::BTreeMap;
use std::net::{Shutdown, TcpStream};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base::lock;
use pool_api::mirror::{Verification, confirm_encryption, replicate};
use pool_catalog::api::{MirrorView, SyncMode, SyncRequest, TransferView};
use pool_catalog::mirrors::{Mirror, MirrorRole, OutgoingSettings};
use pool_catalog::stream::TransferScope;
use pool_catalog::{ErrorKind, PoolError, PoolResult, Secret};
use runtime::task;

use crate::transfers::PoolEndpoint;
use crate::worker::PoolWorker;

const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// The delay after a refusal, unless the mirror's interval is shorter.
const REFUSAL_DELAY: Duration = Duration::from_secs(300);
/// A request is cancelled if its command has not repeated it for this long.
const TICKET_TIMEOUT: Duration = Duration::from_secs(10);
const TICKETS_MAX: usize = 64;

#[derive(Default)]
struct RunState {
    socket: Option<TcpStream>,
    is_cancelled: bool,
    progress: TransferView,
    result: Option<PoolResult<bool>>,
}

/// What an attempt was started with. A change cancels it.
#[derive(Clone, PartialEq, Eq)]
struct RunConfig {
    key: Secret,
    settings: OutgoingSettings,
    role: MirrorRole,
}

/// One attempt to transfer a copy. Dropping it closes its connection.
struct Run {
    state: Arc<Mutex<RunState>>,
    tickets: Vec<u64>,
    verification: Verification,
}

impl Drop for Run {
    fn drop(&mut self) {
        let mut state = lock(&self.state);
        state.is_cancelled = true;

        // It may be closed already.
        if let Some(socket) = &state.socket {
            drop(socket.shutdown(Shutdown::Both));
        }
    }
}

struct Ticket {
    mode: SyncMode,
    repeated: Instant,
    result: PoolResult<bool>,
}

#[derive(Default)]
pub(super) struct Sender {
    config: Option<RunConfig>,
    run: Option<Run>,
    tickets: BTreeMap<u64, Ticket>,
    /// The error of the last attempt, and when to make the next.
    failure: Option<(PoolError, Instant)>,
    /// The totals of the failed attempts at the current copy.
    interrupted: TransferView,
    last_transfer: Option<TransferView>,
    /// The failback has compared the whole volumes, so its last transfer need not keep them offline for that.
    has_verified: bool,
    /// The key or URL has changed since the last transfer, so the other site may lack the last copy.
    has_new_destination: bool,
}

fn transfer(
    worker: Arc<PoolWorker>,
    name: String,
    config: RunConfig,
    (mode, verification): (SyncMode, Verification),
    state: &Mutex<RunState>,
) -> PoolResult<bool> {
    let started = Instant::now();
    let before = lock(state).progress;
    let mut link = pool_api::mirror_socket::connect(&config.settings, &config.key)?;
    lock(state).socket = Some(link.stream.socket.try_clone().map_err(|e| ErrorKind::Unavailable.error(e))?);

    if lock(state).is_cancelled {
        return Ok(false);
    }

    let bytes = Rc::clone(&link.stream.bytes);
    let is_encrypted = worker.is_encrypted.load(Ordering::Relaxed);
    let mut local = PoolEndpoint::new(worker, TransferScope::Mirror(name, config.key).into());

    // An encrypted pool sends only to another one.
    if is_encrypted && confirm_encryption(&mut link)? {
        confirm_encryption(&mut local)?;
    }

    let progress = |position, size_bytes| {
        let network_bytes = before.network_bytes + bytes.get();
        let seconds = before.seconds + started.elapsed().as_secs_f64();
        lock(state).progress = TransferView { position, size_bytes, network_bytes, seconds };
    };

    if config.role.is_receiving() {
        replicate(&mut link, &mut local, mode, verification, progress)
    } else {
        replicate(&mut local, &mut link, mode, verification, progress)
    }
}

impl Sender {
    /// Returns whether the request has been fulfilled.
    pub fn request(&mut self, &SyncRequest { ticket, mode, .. }: &SyncRequest) -> PoolResult<bool> {
        if !self.tickets.contains_key(&ticket) {
            if self.tickets.len() >= TICKETS_MAX {
                return Err(ErrorKind::Unavailable.error("too many commands are waiting for this mirror"));
            }

            self.failure = None;
            self.run.take_if(|_| mode == SyncMode::Restart);
        }

        let ticket = self.tickets.entry(ticket).or_insert(Ticket {
            mode,
            repeated: Instant::now(),
            result: Ok(false),
        });

        ticket.repeated = Instant::now();
        ticket.result.clone()
    }

    pub fn describe(&self, view: &mut MirrorView) {
        let progress = self.run.as_ref().map_or(self.interrupted, |run| lock(&run.state).progress);
        view.transfer = Some(progress).filter(|progress| progress.size_bytes > 0);
        view.last_transfer = self.last_transfer;

        // An attempt that has got further has overcome the error.
        view.error = self
            .failure
            .as_ref()
            .filter(|_| progress.position <= self.interrupted.position)
            .map(|(error, _)| error.clone());
    }

    pub fn poll(
        &mut self,
        worker: &Arc<PoolWorker>,
        name: &str,
        mirror: &Mirror,
        settings: &OutgoingSettings,
    ) {
        self.tickets.retain(|_, ticket| ticket.repeated.elapsed() < TICKET_TIMEOUT);
        self.finish_run(name, settings);

        let config = RunConfig { key: mirror.key.clone(), settings: settings.clone(), role: mirror.role };

        // The transfer that ends a failback changes the role itself.
        let old = self.config.replace(config.clone());
        self.has_new_destination |=
            old.as_ref().is_some_and(|old| old.key != config.key || old.settings.url != settings.url);

        if old.is_some_and(|old| {
            old != config && old != RunConfig { role: MirrorRole::FailingBack, ..config.clone() }
        }) {
            (self.run, self.failure, self.interrupted, self.has_verified) = Default::default();
        }

        let waiting = Vec::from_iter(self.tickets.iter().filter(|(_, ticket)| ticket.result == Ok(false)));
        let is_due = match &self.failure {
            Some((_, retry_at)) => Instant::now() >= *retry_at,
            None => {
                !waiting.is_empty()
                    || self.has_new_destination
                    || mirror.pending.is_some()
                    || mirror
                        .base
                        .as_ref()
                        .is_none_or(|copy| tool::time::now().abs_diff(copy.stored) >= settings.every_seconds)
            }
        };

        if self.run.is_some() || !is_due {
            return;
        }

        let state = Arc::new(Mutex::new(RunState { progress: self.interrupted, ..RunState::default() }));
        let worker = Arc::clone(worker);
        let name = name.to_owned();
        let own = Arc::clone(&state);
        let mode = waiting.iter().map(|(_, ticket)| ticket.mode).max().unwrap_or(SyncMode::Resume);
        let verification = match mode {
            _ if waiting.iter().any(|(_, ticket)| ticket.mode == SyncMode::Verify) => Verification::Required,
            SyncMode::HandOver if !self.has_verified => Verification::BeforeHandOver,
            _ => Verification::None,
        };

        let body = move || {
            let result = transfer(worker, name, config, (mode, verification), &own);
            lock(&own).result = Some(result);
        };
        if let Err(error) = task::detach("mirror-send", body) {
            lock(&state).result =
                Some(Err(ErrorKind::Unavailable.error(format!("cannot start a thread: {error}"))));
        }

        self.run =
            Some(Run { state, verification, tickets: waiting.into_iter().map(|(id, _)| *id).collect() });
    }

    fn finish_run(&mut self, name: &str, settings: &OutgoingSettings) -> Option<()> {
        let result = lock(&self.run.as_ref()?.state).result.take()?;
        let run = self.run.take()?;
        self.interrupted = lock(&run.state).progress;
        self.has_verified |= result.is_ok() && run.verification == Verification::BeforeHandOver;

        let is_transient = result.as_ref().is_err_and(|error| error.kind == ErrorKind::Unavailable);
        for (_, ticket) in self.tickets.iter_mut().filter(|(id, _)| run.tickets.contains(id) && !is_transient)
        {
            ticket.result.clone_from(&result);
            if ticket.mode == SyncMode::Restart {
                ticket.mode = SyncMode::Resume;
            }
        }

        let previous = self.failure.take();
        match result {
            Ok(_) => {
                self.last_transfer = Some(std::mem::take(&mut self.interrupted));
                self.has_new_destination = false;
            }
            Err(error) => {
                if previous.is_none_or(|(previous, _)| previous != error) {
                    tracing::warn!(mirror = %name, %error, "the mirror's transfer has failed; retrying");
                }

                let is_awaited = self.tickets.values().any(|ticket| ticket.result == Ok(false));
                let delay = if is_transient || is_awaited {
                    RECONNECT_DELAY
                } else {
                    REFUSAL_DELAY.min(Duration::from_secs(settings.every_seconds))
                };

                self.failure = Some((error, Instant::now() + delay));
            }
        }

        Some(())
    }
}
