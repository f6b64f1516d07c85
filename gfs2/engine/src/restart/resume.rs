//! The new daemon's part: takes the mounts from their keepers, and serves them again.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use base::{Mono, lock};
use gfs2_core::node::{Atime, FileId, Node};
use linux::fuse::wire::KernelOffer;

use super::saved_mount::SavedMount;
use super::{MountRestartError, RestartFailure};
use crate::MountManager;
use crate::dispatch::Dispatcher;
use crate::keeper::{self, Keeper, KeptMount};
use crate::lifecycle::{MountHandle, atime};
use crate::mount_host::MountHost;
use crate::mounts::UNMOUNT_WAIT_TIMEOUT;
use crate::writeback::{self, Registration};

/// A mount of the previous daemon. If it is dropped before it has been resumed, its programs get errors.
struct InheritedMount {
    keeper: Arc<Keeper>,
    fuse: OwnedFd,
    guards: Vec<(FileId, OwnedFd)>,
    saved: Arc<SavedMount>,
    /// A read of another mount may have its buffer in a mapping of this one.
    _registration: Registration,
}

/// The mounts that the previous daemon has left, and that have not been resumed yet.
#[derive(Default)]
pub struct InheritedMounts(Vec<InheritedMount>);

impl InheritedMounts {
    /// Takes the mounts whose keepers have their sockets in `directory`.
    ///
    /// # Errors
    /// A mount cannot be taken, or its state cannot be read. All mounts then end.
    pub fn take(directory: &Path) -> Result<InheritedMounts, MountRestartError> {
        let unnamed = |cause: RestartFailure| cause.at("an unknown path");
        let sockets = keeper::sockets(directory).map_err(|e| unnamed(e.into()))?;

        // Contact all keepers before the first error, so that none lets its programs wait.
        let all: Vec<_> = sockets.iter().map(|socket| InheritedMount::take(socket)).collect();
        let all: Result<Vec<_>, _> = all.into_iter().filter_map(Result::transpose).collect();
        all.map(InheritedMounts).map_err(unnamed)
    }

    /// The device numbers of the mounts.
    pub fn numbers(&self) -> Vec<gfs2_api::DeviceNumber> {
        self.0.iter().map(|mount| mount.saved.header.number).collect()
    }

    /// Tries to resume each mount once, and returns why the remaining ones are still waiting. `is_awaited` tells whether the other nodes
    /// have been waiting for this one without a gap.
    pub fn resume(
        &mut self,
        manager: &MountManager,
        host: &dyn MountHost,
        is_awaited: &dyn Fn() -> bool,
    ) -> Vec<MountRestartError> {
        let mut errors = Vec::new();

        self.0.retain(|mount| {
            let path = &mount.saved.header.options.path;
            match mount.resume(manager, host, is_awaited) {
                Ok(()) => tracing::info!(%path, "GFS2: resumed the mount of the previous daemon"),
                Err(cause) => {
                    errors.push(cause.at(path));
                    return true;
                }
            }

            false
        });

        errors
    }
}

impl InheritedMount {
    fn take(socket: &Path) -> Result<Option<InheritedMount>, RestartFailure> {
        let Some(KeptMount { keeper, fuse, state, guards }) = Keeper::take(socket)? else { return Ok(None) };
        let saved = Arc::new(SavedMount::decode(&state)?);
        writeback::restore_evictions(&saved.body.evictions);

        let registration = Registration::new(saved.header.number);
        Ok(Some(InheritedMount {
            keeper: Arc::new(keeper),
            fuse,
            guards,
            saved,
            _registration: registration,
        }))
    }

    fn resume(
        &self,
        manager: &MountManager,
        host: &dyn MountHost,
        is_awaited: &dyn Fn() -> bool,
    ) -> Result<(), RestartFailure> {
        let options = &self.saved.header.options;

        // The name of a missing device would lead to its block device, which this daemon serves itself. A replica is fenced until it
        // is primary again.
        let is_missing = || host.device(&options.device).is_none_or(|(_, device)| device.is_fenced());
        if self.saved.header.is_registered && is_missing() {
            return Err(RestartFailure::NoDevice(options.device.clone()));
        }

        let handle = manager.start(host, options.clone(), &mut |_| ())?;
        let served = self.serve(&handle, is_awaited);
        if served.is_err() {
            // An unmount would free the unlinked files that programs still have open. This fails only if the mount has ended.
            let _ = handle.with_node(|node| node.withdraw("the mount cannot be resumed"));
            handle.close();
            handle.wait_until_closed(UNMOUNT_WAIT_TIMEOUT);
        }

        served
    }

    fn serve(&self, handle: &Arc<MountHandle>, is_awaited: &dyn Fn() -> bool) -> Result<(), RestartFailure> {
        let header = &self.saved.header;
        if handle.with_node(|node| node.system(|system| system.superblock.uuid))? != header.uuid {
            return Err(RestartFailure::Replaced(lock(&handle.device_name).clone()));
        }

        let saved = Arc::clone(&self.saved);
        handle.run(&mut || (), async move |node: &Node| node.resume(&saved.body.node).await)?;

        // Ask only now, because the locks count only if nobody else could have had them first.
        if !is_awaited() {
            return Err(RestartFailure::NotAwaited);
        }

        let copy = |(file, socket): &(FileId, OwnedFd)| Ok((*file, socket.try_clone()?));
        let guards = self.guards.iter().map(copy).collect::<io::Result<Vec<_>>>()?;
        let saved = Arc::clone(&self.saved);
        handle.state().access_times = header.access_times;
        handle.serve(self.fuse.try_clone()?, header.number, move |dispatcher| {
            restore(dispatcher, &saved, guards);
        })?;

        // The parked requests have been served, so no second attempt may follow. A keeper that has gone has ended the mount.
        if let Err(error) = self.keeper.confirm() {
            tracing::error!(path = %header.options.path, %error, "GFS2: the mount was resumed too late");
        }

        handle.state().keeper = Some(Arc::clone(&self.keeper));
        Ok(())
    }
}

/// Restores what the previous daemon knew about the kernel. Runs on the mount's thread, before any request is read.
fn restore(dispatcher: &Dispatcher, saved: &SavedMount, guards: Vec<(FileId, OwnedFd)>) {
    let SavedMount { header, body } = saved;
    let Dispatcher { node, host, .. } = dispatcher;

    if let Some(words) = header.offer {
        dispatcher.apply_offer(&KernelOffer::from_words(words));
        host.can_map_uncached.set(header.can_map_uncached);
    }

    if let Some(times) = header.access_times {
        let atime =
            if header.never_updates_atime { Atime::Never } else { atime(times.noatime, times.strictatime) };
        node.set_atime(atime, times.nodiratime);
    }

    dispatcher.handles.set(header.last_handle);
    dispatcher.sentinel.set_last_serial(header.last_sentinel);
    dispatcher.parking.inherit(Mono::from_nanos(header.paused_at), body.requests.clone());
    host.dentries.borrow_mut().restore(&body.dentries);

    for (file, socket) in guards {
        host.with_guards(|guards| guards.adopt(file, socket));
    }
    node.resume_with_kernel(&body.node);
}
