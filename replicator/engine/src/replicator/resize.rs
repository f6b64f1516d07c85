//! Online growth of disks. The node keeps its role, its connection and its users.
//!
//! ```text
//!   read the disk's size ─▶ move the metadata ─▶ extend the checksums ─▶ offer the space to the peer ─▶ wait until the device has grown
//! ```
//!
//! The checksums follow the metadata, because a pool's disk may get their new extents where the metadata was.

use std::sync::Arc;
use std::time::{Duration, Instant};

use block::BlockDevice;
use replicator_core::peer::{AdminAction, ResizeProgress};
use replicator_formats::ondisk::SECTOR_BYTES;
use runtime::task;

use super::Replicator;
use crate::engine::Router;
use crate::error_code;
use crate::reply::RequestRefusal;
use crate::timeouts::CONFLICT_RETRY_DELAY;

/// How long a resize may take. Its command must get the reply before it gives up.
const RESIZE_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a resize waits for a peer that answers only if its disk has grown.
const SILENT_PEER_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy)]
pub(super) struct ResizeRequest {
    /// The new value of the option `size`, or 0 for no limit.
    pub limit_sectors: u64,
    pub assume_clean: bool,
    pub assume_peer_has_space: bool,
}

fn unfinished(reason: &str) -> RequestRefusal {
    RequestRefusal::new(error_code::RESIZE_RESYNC, format!("the device has not grown yet: {reason}"))
}

/// The device's users know every size that the result reflects.
fn resize_progress(router: &mut Router<'_>, number: u16) -> Result<ResizeProgress, RequestRefusal> {
    router.drain_outputs();
    router.cx.volume(number)?.volume.usable_disk()?;

    router.cx.resource.machine.resize_progress(number).ok_or_else(RequestRefusal::unknown_minor)
}

impl Replicator {
    /// Grows a device on this node whenever its peer's disk has grown, for as long as the replicator exists. Calls `save_config` each
    /// time, because [`Replicator::persisted_config`] then has the new location of the metadata.
    pub fn follow_peer_resizes(
        self: &Arc<Self>,
        save_config: impl Fn() + Send + 'static,
    ) -> std::io::Result<()> {
        let receiver = base::lock(&self.peer_growth_events).take();
        let Some(receiver) = receiver else { return Ok(()) };
        let me = Arc::downgrade(self);

        let body = move || {
            for minor in receiver {
                let Some(me) = me.upgrade() else { return };
                me.follow_peer_resize(minor);
                save_config();
            }
        };

        task::detach("replica-grow", body)
    }

    fn follow_peer_resize(&self, minor: u32) {
        let answer = |router: &mut Router<'_>, number, capacity| {
            router.cx.with_state_machine(|m, cx| m.follow_resize(cx, number, capacity));
            Ok(())
        };

        let deadline = Instant::now() + RESIZE_TIMEOUT;
        let result = self.grow_disk(minor, deadline, move |router, number, capacity| {
            answer(router, number, Some(capacity))
        });

        if let Err(error) = result {
            tracing::warn!(minor, %error, "cannot resize the device after the peer's disk grew");
            // Without an answer, the peer's command ends at its timeout.
            let _ = self.call_volume(minor, move |router, number| answer(router, number, None));
        }
    }

    /// Grows a device into the new space on both disks, and returns when it has its new size.
    pub(super) fn resize(&self, minor: u32, request: ResizeRequest) -> Result<(), RequestRefusal> {
        let deadline = Instant::now() + RESIZE_TIMEOUT;
        let progress = self.grow_disk(minor, deadline, move |router, number, capacity| {
            router.cx.set_size_limit(number, request.limit_sectors, capacity)?;
            router.cx.with_state_machine(|m, cx| {
                m.resize(cx, number, capacity, request.assume_clean);
                if request.assume_peer_has_space {
                    m.run_admin_action(cx, number, AdminAction::PeerHasSpace);
                }
            });
            resize_progress(router, number)
        })?;

        // A node without its peer has done its part.
        if progress == ResizeProgress::Disconnected { Ok(()) } else { self.await_growth(minor, deadline) }
    }

    fn await_growth(&self, minor: u32, deadline: Instant) -> Result<(), RequestRefusal> {
        let mut silent_since = None;

        loop {
            let progress = self.call_volume(minor, resize_progress)?;
            silent_since.take_if(|_| progress != ResizeProgress::AwaitingSilentPeer);

            let reason = match progress {
                ResizeProgress::Finished => return Ok(()),
                ResizeProgress::PeerFailed => {
                    return Err(unfinished("the peer cannot use its disk's new space; see the peer's log"));
                }
                ResizeProgress::AwaitingSilentPeer
                    if silent_since.get_or_insert_with(Instant::now).elapsed() >= SILENT_PEER_TIMEOUT =>
                {
                    return Ok(());
                }
                ResizeProgress::AwaitingPeer | ResizeProgress::AwaitingSilentPeer => {
                    "the peer has not answered"
                }
                ResizeProgress::Disconnected => "it will once the peer has reconnected",
                ResizeProgress::Resyncing => "it will after the running resync or verify",
            };
            if Instant::now() >= deadline {
                return Err(unfinished(reason));
            }

            std::thread::sleep(CONFLICT_RETRY_DELAY);
        }
    }

    /// Prepares the local disk's new space, if there is any. Then calls `offer` with the size of the data area in sectors.
    fn grow_disk<T: Send + 'static>(
        &self,
        minor: u32,
        deadline: Instant,
        offer: impl FnOnce(&mut Router<'_>, u16, u64) -> Result<T, RequestRefusal> + Send + 'static,
    ) -> Result<T, RequestRefusal> {
        let (path, device, uncached) = self.call_volume(minor, |router, number| {
            let disk = router.cx.volume(number)?.volume.usable_disk()?;
            Ok((disk.path.clone(), Arc::clone(&disk.checksums.disk), disk.checksums.uncached.clone()))
        })?;

        let geometry =
            uncached.iter().try_for_each(|file| file.refresh().map(drop)).and_then(|()| device.refresh());
        let bytes = geometry
            .map_err(|e| RequestRefusal::new(error_code::OPEN_DISK, format!("{path}: {e}")))?
            .size_bytes;

        let data_sectors = loop {
            match self
                .call_volume(minor, move |router, number| router.cx.volume(number)?.move_metadata(bytes))?
            {
                Some(sectors) => break sectors,
                None if Instant::now() >= deadline => {
                    return Err(unfinished("its metadata is still moving; repeat the resize"));
                }
                None => std::thread::sleep(CONFLICT_RETRY_DELAY),
            }
        };

        let extended = self.integrity.get().map(|control| control.extend(minor, data_sectors * SECTOR_BYTES));
        let _guard = extended
            .transpose()
            .map_err(|error| unfinished(&format!("cannot extend its checksums: {error}")))?;

        self.call_volume(minor, move |router, number| {
            let disk = router.cx.volume(number)?.volume.usable_disk()?;
            // The disk may have been exchanged in the meantime.
            if !Arc::ptr_eq(&disk.checksums.disk, &device) {
                return Err(RequestRefusal::no_disk());
            }

            disk.data_sectors = disk.data_sectors.max(data_sectors);
            let capacity = disk.data_sectors;
            offer(router, number, capacity)
        })
    }
}
