//! The old daemon's part: pauses the mounts, and hands them over to their keepers.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsFd;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use base::{Mono, lock};
use block::Registry;
use gfs2_api::{DeviceNumber, MountRequest};
use gfs2_core::node::{Node, NodeError, SavedNode};
use rustix::fs::{AtFlags, CWD, MemfdFlags, StatxFlags, statx};

use super::saved_mount::{Body, Header, SavedMount};
use super::{MountRestartError, RestartFailure};
use crate::dispatch::Dispatcher;
use crate::dispatch::parking::Stage;
use crate::lifecycle::{MountHandle, MountPhase};
use crate::mount_error::NodeCallError;
use crate::{MountManager, keeper, writeback};

/// How long the first attempt to pause a mount may take. Each further attempt gets twice as long.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a mount serves requests between two attempts.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(50);

/// The file systems on which this process has files open. Does not wait for any of them.
fn used_file_systems() -> Vec<DeviceNumber> {
    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let found = entries
        .filter_map(|entry| statx(CWD, entry.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok());

    found.map(|file| (file.stx_dev_major, file.stx_dev_minor)).collect()
}

impl MountManager {
    /// The mounts that a restart keeps. A withdrawn mount has nothing to keep.
    fn working(&self) -> Vec<Arc<MountHandle>> {
        let mut all = self.all();
        all.retain(|mount| !matches!(mount.with_node(Node::withdrawn), Ok(Some(_))));
        all
    }

    /// The paths of the mounts that a restart keeps.
    pub fn working_paths(&self) -> Vec<String> {
        self.working().iter().map(|mount| mount.options.path.clone()).collect()
    }

    /// Explains which mounts could not be kept across a restart now.
    pub fn restart_blockers(&self) -> Vec<MountRestartError> {
        let used = used_file_systems();
        let blocker = |mount: &Arc<MountHandle>| {
            let number = Some(mount.state())
                .filter(|state| state.phase == MountPhase::Mounted)
                .and_then(|state| state.number);
            let cause = match number {
                None => RestartFailure::Changing,
                Some(number) if used.contains(&number) => RestartFailure::UsedByDaemon,
                Some(_) if mount.with_node(Node::is_frozen) == Ok(true) => RestartFailure::Frozen,
                Some(_) => return None,
            };

            Some(cause.at(&mount.options.path))
        };

        self.working().iter().filter_map(blocker).collect()
    }

    /// Pauses all mounts within about `limit`. Their programs wait until [`MountManager::unpause`], or for the next daemon.
    ///
    /// # Errors
    /// A mount cannot be paused. All mounts are then served again.
    pub fn pause(&self, limit: Duration) -> Result<(), MountRestartError> {
        let deadline = Instant::now() + limit;
        let mut attempt_timeout = FIRST_ATTEMPT_TIMEOUT;

        // A parked request may hold a kernel lock that the pause needs, even one of another mount. Serving it resolves that.
        loop {
            let paused = self.working().iter().try_for_each(|mount| {
                let timeout = attempt_timeout.min(deadline.saturating_duration_since(Instant::now()));
                mount.pause(timeout).map_err(|cause| cause.at(&mount.options.path))
            });
            let Err(error) = paused else { return Ok(()) };

            self.unpause();
            if !matches!(error.cause, RestartFailure::Busy) || Instant::now() >= deadline {
                return Err(error);
            }

            attempt_timeout *= 2;
            std::thread::sleep(ATTEMPT_INTERVAL);
        }
    }

    /// Serves the requests of all paused mounts again.
    pub fn unpause(&self) {
        for mount in self.all() {
            mount.unpause();
        }
    }

    /// Leaves the paused mounts to the next daemon, which must resume them by `deadline`. Takes about `limit` at most. A mount that
    /// cannot be handed over withdraws, and remains for [`MountManager::close`].
    pub fn hand_over(&self, registry: &Registry, socket_directory: &Path, deadline: Mono, limit: Duration) {
        let end = Instant::now() + limit;

        for mount in self.working().iter().filter(|mount| mount.state().is_paused) {
            let is_registered = registry.get(&lock(&mount.device_name).clone()).is_some();
            let timeout = end.saturating_duration_since(Instant::now());
            match mount.hand_over(socket_directory, is_registered, deadline, timeout) {
                Ok(()) => {
                    tracing::info!(path = %mount.options.path, "GFS2: left the mount to the next daemon");
                }
                Err(cause) => {
                    tracing::error!("GFS2: {}; its users get errors", cause.at(&mount.options.path));

                    // This fails only if the mount has ended.
                    let _ =
                        mount.with_node(|node| node.withdraw("the mount cannot be left to the next daemon"));
                    mount.unpause();
                }
            }
        }
    }
}

fn await_result<T>(
    result: &std::sync::mpsc::Receiver<Result<T, NodeError>>,
    timeout: Duration,
) -> Result<T, RestartFailure> {
    match result.recv_timeout(timeout) {
        Ok(result) => Ok(result?),
        Err(RecvTimeoutError::Timeout) => Err(RestartFailure::Busy),
        Err(RecvTimeoutError::Disconnected) => Err(NodeCallError::Unmounted.into()),
    }
}

/// Ends the node of a paused mount, and returns its state.
async fn leave(dispatcher: &Dispatcher) -> Result<SavedNode, NodeError> {
    let node = &dispatcher.node;
    dispatcher.parking.set_stage(Stage::Releases);
    dispatcher.drain(|| false).await?;
    node.flush_for_restart().await?;
    dispatcher.drain(|| false).await?;

    // Nothing is awaited between the end of the last request and the snapshot.
    dispatcher.parking.set_stage(Stage::All);
    let saved = node.hand_over()?;

    node.wait_until_left().await;
    Ok(saved)
}

impl MountHandle {
    fn pause(&self, timeout: Duration) -> Result<(), RestartFailure> {
        if self.state().phase != MountPhase::Mounted {
            return Err(RestartFailure::Changing);
        }

        self.state().is_paused = true;
        await_result(&self.spawn_on_dispatcher(async |dispatcher| dispatcher.pause().await), timeout)
    }

    fn hand_over(
        self: &Arc<Self>,
        directory: &Path,
        is_registered: bool,
        deadline: Mono,
        timeout: Duration,
    ) -> Result<(), RestartFailure> {
        let number = self.state().number.ok_or(RestartFailure::Changing)?;
        let listener = keeper::listen(directory, number)?;
        let mut file =
            File::from(rustix::fs::memfd_create("gfs2-state", MemfdFlags::CLOEXEC).map_err(io::Error::from)?);

        let options = MountRequest { device: lock(&self.device_name).clone(), ..self.current_options()? };
        let access_times = self.state().access_times;
        let node =
            await_result(&self.spawn_on_dispatcher(async |dispatcher| leave(dispatcher).await), timeout)?;

        // From here on, the kernel keeps the requests that have not been read.
        self.stop_serving()?;

        let send = move |dispatcher: &Rc<Dispatcher>| {
            let header = Header {
                options,
                access_times,
                never_updates_atime: dispatcher.node.never_updates_atime(),
                is_registered,
                uuid: dispatcher.node.system(|system| system.superblock.uuid),
                number,
                offer: dispatcher.offer.get().map(|offer| offer.to_words()),
                can_map_uncached: dispatcher.host.can_map_uncached.get(),
                last_handle: dispatcher.handles.get(),
                last_sentinel: dispatcher.sentinel.last_serial(),
                paused_at: dispatcher.parking.since().as_nanos(),
            };

            let guarded: Vec<_> = node.guarded_directories().collect();
            let dentries = dispatcher.host.dentries.borrow().save();
            let requests = dispatcher.parking.take_requests();
            let body = Body { node, dentries, evictions: writeback::save_evictions(), requests };
            file.write_all(&SavedMount { header, body }.encode()?)?;

            let kernel = dispatcher.host.kernel.borrow();
            let helper = &kernel.as_ref().ok_or(NodeCallError::Unmounted)?.invalidator;
            Ok(helper.keep(listener.as_fd(), file.as_fd(), &guarded, deadline)?)
        };

        let sent = self.with_dispatcher(send);
        self.release(None);
        sent?
    }
}
