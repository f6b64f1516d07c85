//! The initiator's public handle, usable from any thread.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use base::{NodeIncarnation, Root};
use block::Registry;
use initiator_core::session::SessionConfig;
use iscsi::isid::Isid;
use reactor::{HandlerRef, ReactorCallError, ReactorThread, SystemEntropy};

use crate::api::{
    ConnectParams, DiscoveredTarget, DiskView, InitiatorError, InitiatorErrorKind, SessionView, Sid,
};
use crate::change_feed::{ChangeFeed, DiskChange};
use crate::config;
use crate::event_loop::InitiatorEngine;
use crate::event_loop::held_paths::HeldPath;
use crate::event_loop::raw_commands::{COMMAND_TIMEOUT_MAX, RawCommand, RawResponse};
use crate::event_loop::sessions::SCAN_TIMEOUT;
use crate::login_markers::LoginMarkers;
use crate::resolve::{LookupError, resolve_with_timeout};

/// The timeout for a request to the engine's thread.
const ENGINE_REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long disks may take to adopt the sizes that a scan found.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long all sessions of an incarnation may take to end. It exceeds the timeout of an unanswered logout.
const INCARNATION_END_TIMEOUT: Duration = Duration::from_secs(60);
/// The approximate maximum delay between two login attempts.
const LOGIN_RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// A handle to the iSCSI initiator engine. Its methods block until the engine replies.
#[derive(Clone, Debug)]
pub struct Initiator {
    engine: HandlerRef<InitiatorEngine>,
    markers: LoginMarkers,
    change_feed: Arc<ChangeFeed>,
    pub(crate) last_sid: Arc<AtomicU32>,
    /// See [`config::host_id`].
    pub(crate) host_id: Arc<[u8]>,
}

fn error_of(kind: InitiatorErrorKind, message: impl Into<String>) -> InitiatorError {
    InitiatorError { kind, message: message.into() }
}

fn not_responding(e: ReactorCallError) -> InitiatorError {
    error_of(InitiatorErrorKind::Other, format!("the initiator is not responding: {e}"))
}

fn seconds(n: u32) -> Duration {
    Duration::from_secs(n.max(1).into())
}

/// Returns the maximum total time of the attempts of an initial login.
fn initial_login_time_limit(connect: &ConnectParams) -> Duration {
    let limits = &connect.limits;
    (seconds(limits.login_timeout) + LOGIN_RETRY_DELAY_MAX) * limits.initial_login_retry_max.max(1)
}

impl Initiator {
    /// Starts the engine on `reactor_thread`. Disks are added to `registry`. `watch` is notified of changes on a thread that
    /// may block.
    pub fn start(
        reactor_thread: &ReactorThread,
        registry: Arc<Registry>,
        watch: impl Fn(DiskChange) + Send + Sync + 'static,
    ) -> io::Result<Initiator> {
        let feed = ChangeFeed::start(watch)?;
        let engine_feed = Arc::clone(&feed);
        let last_sid = Arc::default();
        let engine_last_sid = Arc::clone(&last_sid);
        let engine = reactor_thread.install(ENGINE_REPLY_TIMEOUT, move |context, token_range| {
            Ok(InitiatorEngine::new(context, token_range, registry, engine_feed, engine_last_sid))
        });

        if engine.is_err() {
            feed.close();
        }

        Ok(Initiator {
            engine: engine?,
            markers: LoginMarkers::default(),
            change_feed: feed,
            last_sid,
            host_id: Arc::default(),
        })
    }

    /// Enables the marker files under `root` that record which targets have sessions. If an earlier process was killed, the marked
    /// targets may still execute that process's writes, so their LUNs are reset before anything newer is written. Call this before the
    /// first login.
    pub fn enable_login_markers(&mut self, root: &Root) -> Result<(), InitiatorError> {
        let (markers, leftover_targets) = LoginMarkers::open(root);
        self.markers = markers;
        self.call_engine(move |engine| engine.stale_luns.inherit(leftover_targets))
    }

    /// Leaves a cluster node's further or moved path to a disk unused until [`Initiator::admit_path`]. Call this before the first login.
    pub fn enable_path_checks(&self) -> Result<(), InitiatorError> {
        self.call_engine(|engine| engine.checks_paths = true)
    }

    /// The paths that wait to be admitted.
    pub fn held_paths(&self) -> Result<Vec<HeldPath>, InitiatorError> {
        self.call_engine(|engine| engine.held_paths())
    }

    /// Lets a held path carry commands, unless its session has moved since the path was listed.
    pub fn admit_path(&self, path: HeldPath) -> Result<(), InitiatorError> {
        self.call_engine(move |engine| engine.admit_path(&path))
    }

    /// Makes the ISIDs depend on the host at `root`, if that host asks for it. Call this before the first login.
    pub fn identify_host(&mut self, root: &Root) -> io::Result<()> {
        self.host_id = config::host_id(root)?.into();
        Ok(())
    }

    fn call_engine<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut InitiatorEngine) -> T + Send + 'static,
    ) -> Result<T, InitiatorError> {
        let result = self.engine.call(ENGINE_REPLY_TIMEOUT, move |engine| {
            engine.refresh_now();
            job(engine)
        });
        result.map_err(not_responding)
    }

    /// Fails immediately if the host name cannot be resolved, because a session would keep retrying.
    pub(crate) fn check_host(connect: &ConnectParams) -> Result<(), InitiatorError> {
        if connect.host.parse::<IpAddr>().is_ok() {
            return Ok(());
        }
        match resolve_with_timeout(&connect.host, connect.port, seconds(connect.limits.login_timeout)) {
            // `Busy` does not mean that the name is invalid, and the session retries the lookup.
            Ok(_) | Err(LookupError::Busy) => Ok(()),
            Err(error) => Err(error_of(InitiatorErrorKind::HostNotFound, error.to_string())),
        }
    }

    /// Discovers the targets of a portal. Waits at most slightly longer than the login attempts that `connect` allows.
    pub fn discover(&self, connect: &ConnectParams) -> Result<Vec<DiscoveredTarget>, InitiatorError> {
        let connect = ConnectParams { target: None, ..connect.clone() };
        let config = config::session_config(&connect, Isid::random(&mut SystemEntropy, 0))?;
        Self::check_host(&connect)?;

        let limit = initial_login_time_limit(&connect) + seconds(connect.limits.logout_timeout);
        let portal = format!("{},{}", connect.host, connect.port);
        let (reply_tx, reply_rx) = sync_channel(1);
        self.call_engine(move |engine| engine.discover(connect, config, reply_tx))?;

        wait(&reply_rx, limit).unwrap_or_else(|| {
            Err(error_of(
                InitiatorErrorKind::PduTimeout,
                format!("discovery at {portal} timed out after {limit:?}"),
            ))
        })
    }

    /// Logs in, scans the LUNs and adds the disks to the registry. A cluster node uses `login_as` instead.
    pub fn login(&self, connect: &ConnectParams) -> Result<Sid, InitiatorError> {
        self.login_as(connect, None)
    }

    /// Like `login`, but as the given incarnation of a cluster node. Once that incarnation is fenced, the target rejects the session
    /// permanently.
    pub fn login_as(
        &self,
        connect: &ConnectParams,
        incarnation: Option<NodeIncarnation>,
    ) -> Result<Sid, InitiatorError> {
        if connect.target.is_none() {
            return Err(error_of(InitiatorErrorKind::Invalid, "a login requires a target name"));
        }

        let config = SessionConfig {
            incarnation,
            ..config::session_config(connect, config::isid(connect, &self.host_id))?
        };
        Self::check_host(connect)?;

        let limit = initial_login_time_limit(connect) + SCAN_TIMEOUT + ENGINE_REPLY_TIMEOUT;
        let (reply_tx, reply_rx) = sync_channel(1);
        let params = connect.clone();
        let mut markers = self.markers.lock();

        markers.create(connect.target.as_deref().unwrap_or_default());
        let sid = self.call_engine(move |engine| engine.login(params, config, reply_tx))??;
        drop(markers);

        if let Some(result) = wait(&reply_rx, limit) {
            if result.is_err() {
                // No session was established, so nothing was written. A leftover marker would cause a needless reset.
                drop(self.remove_login_marker(connect.target.clone()));
            }
            return result;
        }

        if self.call_engine(move |engine| engine.stop_waiting(sid))? {
            tracing::warn!(session = sid, timeout = ?SCAN_TIMEOUT, "logged in, but the LUN scan timed out");
            return Ok(sid);
        }

        let host = &connect.host;
        let port = connect.port;
        Err(error_of(
            InitiatorErrorKind::TransportTimeout,
            format!("login to {host},{port} timed out after {limit:?}"),
        ))
    }

    /// Logs out, whatever the session's state is. If a disk has no other path, its requests fail.
    pub fn logout(&self, sid: Sid) -> Result<(), InitiatorError> {
        let (reply_tx, reply_rx) = sync_channel(1);
        let (limit, target) = self.call_engine(move |engine| {
            let key = engine.session_of(sid)?;
            let connect = &engine.sessions[key as usize].connect;
            let limit = seconds(connect.limits.logout_timeout);
            let target = connect.target.clone();

            engine.logout(sid, reply_tx).map(|()| (limit, target))
        })??;

        wait(&reply_rx, limit + ENGINE_REPLY_TIMEOUT).unwrap_or_else(|| {
            Err(error_of(
                InitiatorErrorKind::Logout,
                format!("logout of session {sid} timed out after {:?}", limit + ENGINE_REPLY_TIMEOUT),
            ))
        })?;

        self.remove_login_marker(target)
    }

    /// Removes a target's marker, if the target has no sessions and no stale writes left.
    fn remove_login_marker(&self, target: Option<String>) -> Result<(), InitiatorError> {
        let Some(target) = target else { return Ok(()) };
        let mut markers = self.markers.lock();
        let name = target.clone();
        if self.call_engine(move |engine| engine.is_target_unused(&name))? {
            markers.remove(&target);
        }
        Ok(())
    }

    /// Makes the sessions that have no incarnation log in again as `incarnation`. Does not wait for the logins.
    pub fn declare_incarnation(&self, incarnation: &NodeIncarnation) -> Result<(), InitiatorError> {
        let incarnation = incarnation.clone();

        self.call_engine(move |engine| engine.declare_incarnation(&incarnation))?
    }

    /// Ends the sessions of all incarnations up to `last`. Requests to their disks fail from now on, and those incarnations cannot log
    /// in again. Waits until the targets have confirmed the logouts, or the logouts have timed out. Returns false if a session has
    /// still not ended. The target may then still execute that session's commands.
    pub fn end_incarnations(&self, last: &NodeIncarnation) -> Result<bool, InitiatorError> {
        let last = last.clone();
        let ending = self.call_engine(move |engine| engine.end_incarnations(&last))?;
        let deadline = Instant::now() + INCARNATION_END_TIMEOUT;
        let mut all_ended = true;

        for reply_rx in ending {
            all_ended &= wait(&reply_rx, deadline.saturating_duration_since(Instant::now())).is_some();
        }

        Ok(all_ended)
    }

    /// Sends a SCSI command to a session's LUN, alongside its disk's requests, and waits for the response.
    pub fn command(&self, sid: Sid, lun: u32, raw: RawCommand) -> Result<RawResponse, InitiatorError> {
        let limit = raw.limit.min(COMMAND_TIMEOUT_MAX);
        let (reply_tx, reply_rx) = sync_channel(1);
        self.call_engine(move |engine| engine.send_raw_command(sid, lun, &raw, reply_tx))??;

        // Allow extra time, because a command that times out is aborted first.
        wait(&reply_rx, limit + ENGINE_REPLY_TIMEOUT).unwrap_or_else(|| {
            Err(error_of(
                InitiatorErrorKind::PduTimeout,
                format!("session {sid} LUN {lun}: no response within {limit:?}"),
            ))
        })
    }

    /// Rescans a session for new and removed LUNs, and for changed sizes.
    pub fn rescan(&self, sid: Sid) -> Result<(), InitiatorError> {
        let (reply_tx, reply_rx) = sync_channel(1);
        self.call_engine(move |engine| {
            let key = engine.session_of(sid)?;
            engine.scan(key, Some(reply_tx));
            Ok(())
        })??;

        wait(&reply_rx, SCAN_TIMEOUT).unwrap_or_else(|| {
            let message = format!("session {sid}: not all LUNs responded within {SCAN_TIMEOUT:?}");
            Err(error_of(InitiatorErrorKind::PduTimeout, message))
        })?;

        // Each disk rereads its own size between its requests. Wait for that, so that the caller sees the new sizes.
        let deadline = Instant::now() + RESIZE_TIMEOUT;
        let are_sizes_current = move |engine: &mut InitiatorEngine| {
            engine.session_of(sid).map_or(true, |key| engine.disk_sizes_are_current(key))
        };
        while !self.call_engine(are_sizes_current)? && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(2));
        }

        Ok(())
    }

    /// Returns a session's parameters, including its secrets, or `None` if there is no such session.
    pub fn session_connect_params(&self, sid: Sid) -> Result<Option<ConnectParams>, InitiatorError> {
        self.call_engine(move |engine| {
            let key = engine.session_of(sid).ok()?;
            engine.sessions.get(key as usize).map(|s| s.connect.clone())
        })
    }

    /// Returns the status of every session.
    pub fn sessions(&self) -> Result<Vec<SessionView>, InitiatorError> {
        self.call_engine(|engine| engine.session_views())
    }

    /// Returns the status of every disk and its paths.
    pub fn disks(&self) -> Result<Vec<DiskView>, InitiatorError> {
        self.call_engine(|engine| engine.disk_views())
    }

    /// The [IDs](DiskView::id) of all disks. Does not block, and returns the same `Arc` until the set of IDs changes.
    pub fn disk_ids(&self) -> Arc<std::collections::BTreeSet<u64>> {
        Arc::clone(&base::lock(&self.change_feed.disk_ids))
    }

    /// Logs out of all sessions, waiting at most `limit`, and stops the engine.
    pub fn stop(&self, limit: Duration) {
        let deadline = Instant::now() + limit;
        let result = self.call_engine(|engine| {
            let mut waiting = Vec::new();
            for (sid, target) in engine.sids() {
                let (reply_tx, reply_rx) = sync_channel(1);
                if engine.logout(sid, reply_tx).is_ok() {
                    waiting.push((sid, target, reply_rx));
                }
            }

            waiting
        });

        let waiting = result.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot log out of the iSCSI sessions");
            Vec::new()
        });
        for (sid, target, reply_rx) in waiting {
            match wait(&reply_rx, deadline.saturating_duration_since(Instant::now())) {
                // A leftover marker would cause a needless reset of the target's LUNs.
                Some(_) => drop(self.remove_login_marker(target)),
                None => {
                    tracing::warn!(
                        session = sid,
                        "logout timed out; the target will detect the end of the session on its own"
                    );
                }
            }
        }

        // If the engine is gone, it has already stopped.
        let _ = self.engine.remove(ENGINE_REPLY_TIMEOUT);
    }
}

/// Waits for the result from `reply_rx`. Returns `None` on timeout.
fn wait<T>(
    reply_rx: &Receiver<Result<T, InitiatorError>>,
    limit: Duration,
) -> Option<Result<T, InitiatorError>> {
    match reply_rx.recv_timeout(limit) {
        Ok(result) => Some(result),
        Err(RecvTimeoutError::Timeout) => None,
        Err(RecvTimeoutError::Disconnected) => Some(Err(not_responding(ReactorCallError::Gone))),
    }
}
