//! The resync worker. It copies stale regions and writes the log, on one thread for all users of the device.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use base::Mono;
use block::{
    Buf, Bufs, Channel, ChannelContext, CompletionHandler, IoError, IoErrorKind, Notifiable, Request,
};

use super::membership::REMOVAL_TIMEOUT;
use super::pacing::ResyncPacer;
use super::state::scrub::{ScrubMode, mismatched_sectors};
use super::state::{ImageMask, images};
use super::{ImageDevices, RegionPiece, SharedMirror, lock};

type ImageChannels = (Rc<dyn Channel>, Option<Rc<dyn Channel>>);

/// The resync and log worker of a mirrored device. It runs when notified. On request, it clears the dirty marks of idle regions.
pub struct ResyncWorker {
    id: Cell<u64>,
    shared: Arc<SharedMirror>,
    context: ChannelContext,
    clock: fn() -> Mono,
    pacer: Cell<ResyncPacer>,
    /// When the next region may start, if no other event will wake the worker.
    next_start: Cell<Option<Mono>>,
    /// The channels to each image's data and metadata.
    image_channels: Vec<Option<ImageChannels>>,
    /// The channel to the disk log of a `mirror` volume. It replaces the images' metadata channels.
    log_channel: Option<Rc<dyn Channel>>,
    /// When the writes that wait for the removal of a lost image or log fail.
    removal_deadline: Cell<Option<Mono>>,
    is_writing_log: Cell<bool>,
    /// Regions whose copy is waiting for in-flight writes to finish.
    waiting_copies: RefCell<Vec<u32>>,
    is_flushing: Cell<bool>,
    /// The flush failed on the last in-sync image. The flush is retried after a delay.
    flush_failed: Cell<bool>,
    /// The number of requests in flight.
    in_flight: Cell<usize>,
    is_paused: Cell<bool>,
}

/// The part of an image that a request goes to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ImageArea {
    Data,
    Metadata,
}

type Continuation = Box<dyn FnOnce(&Rc<ResyncWorker>, Vec<(usize, Request)>)>;

/// Parallel requests to several images, and the continuation that runs when all have finished.
struct RequestBatch {
    resync_worker: Rc<ResyncWorker>,
    remaining: Cell<usize>,
    done: RefCell<Vec<(usize, Request)>>,
    then: RefCell<Option<Continuation>>,
}

impl CompletionHandler for RequestBatch {
    fn complete(&self, image: u64, request: Request) {
        self.done.borrow_mut().push((image as usize, request));
        self.remaining.set(self.remaining.get() - 1);
        self.resync_worker.in_flight.set(self.resync_worker.in_flight.get() - 1);

        if self.remaining.get() == 0
            && let Some(then) = self.then.take()
        {
            then(&self.resync_worker, self.done.take());
        }
    }
}

/// Returns the data of one of the worker's reads, or `None` if the read failed.
fn read_data(read: &Request) -> Option<&[u8]> {
    read.bufs.first().filter(|_| read.result.is_ok()).map(|buf| &buf[..])
}

fn failed_images(done: &[(usize, Request)]) -> ImageMask {
    done.iter().filter(|(_, request)| request.result.is_err()).fold(0, |mask, (image, _)| mask | 1 << image)
}

impl ResyncWorker {
    pub(super) fn start(
        shared: &Arc<SharedMirror>,
        context: &ChannelContext,
        clock: fn() -> Mono,
    ) -> Result<Rc<ResyncWorker>, IoError> {
        let open = |devices: &Option<ImageDevices>| {
            let Some(devices) = devices else { return Ok(None) };
            let metadata = devices.metadata.as_ref().map(|metadata| metadata.open(context)).transpose()?;
            Ok(Some((devices.data.open(context)?, metadata)))
        };

        let worker = Rc::new(ResyncWorker {
            id: Cell::default(),
            shared: Arc::clone(shared),
            context: context.clone(),
            clock,
            pacer: Cell::default(),
            next_start: Cell::default(),
            image_channels: shared.images.iter().map(open).collect::<Result<_, IoError>>()?,
            log_channel: shared.log_device.as_ref().map(|device| device.open(context)).transpose()?,
            removal_deadline: Cell::default(),
            is_writing_log: Cell::default(),
            waiting_copies: RefCell::default(),
            is_flushing: Cell::default(),
            flush_failed: Cell::default(),
            in_flight: Cell::default(),
            is_paused: Cell::default(),
        });

        let notifiable = Rc::downgrade(&worker);
        worker.id.set(shared.register_notifier(context, notifiable));
        worker.step();
        Ok(worker)
    }

    /// Pauses the worker. It then only writes the dirty marks that users are waiting for. Once [`ResyncWorker::is_idle`] is true, it
    /// has no I/O in flight.
    pub fn halt(&self) {
        self.is_paused.set(true);

        // Unblock the writes that are waiting for copies, because those copies will not start now.
        let copies = self.waiting_copies.take();
        self.shared.change(|state| {
            for region in copies {
                state.abandon_copy(region);
            }
            ((), true)
        });
    }

    /// Resumes the worker after [`ResyncWorker::halt`].
    pub fn resume(self: &Rc<Self>) {
        self.is_paused.set(false);
        self.step();
    }

    /// Returns when [`ResyncWorker::on_timer`] must be called next.
    pub fn next_deadline(&self) -> Option<Mono> {
        let next_start = self.next_start.get().filter(|_| !self.is_paused.get());
        next_start.into_iter().chain(self.removal_deadline.get()).min()
    }

    /// Runs the worker when its timer has expired.
    pub fn on_timer(self: &Rc<Self>) {
        self.step();
    }

    /// Whether the worker has no requests in flight.
    pub fn is_idle(&self) -> bool {
        self.in_flight.get() == 0
    }

    /// Clears the dirty marks of regions that have not been written since the last call. Call this every few seconds and before
    /// closing the device: any region that is still marked at close is resynced at the next activation.
    pub fn clear_dirty_marks(self: &Rc<Self>) {
        if self.flush_failed.take() {
            self.step();
        }

        // Skip this pass during a flush. A pass resets `MirrorState::touched`, and the completion of the flush still needs that
        // bitmap.
        if self.is_flushing.get() {
            return;
        }

        let idle = self.shared.change(|state| (state.idle_regions(), false));
        if idle.is_empty() {
            return;
        }

        self.is_flushing.set(true);
        self.flush(move |worker, succeeded| {
            if succeeded {
                let idle = worker.shared.change(|state| (state.unmark(idle), false));
                if let Some(log) = &mut *lock(&worker.shared.log) {
                    log.unmark(&idle);
                }
            }
            worker.step();
        });
    }

    /// Flushes all live images, and then calls `then` with whether all of them succeeded.
    fn flush(self: &Rc<Self>, then: impl FnOnce(&Rc<ResyncWorker>, bool) + 'static) {
        let live = lock(&self.shared.state).live();
        let then: Continuation = Box::new(move |worker, done| {
            worker.is_flushing.set(false);
            let failed = failed_images(&done);
            let end = |state: &mut super::MirrorState| {
                for image in images(failed) {
                    state.fail(image);
                }
                (failed & state.live() != 0, failed != 0)
            };

            worker.flush_failed.set(worker.shared.change(end));
            then(worker, failed == 0);
        });

        self.submit_to_images(live, ImageArea::Data, |_| Request::flush(), then);
    }

    fn submit_to_images(
        self: &Rc<Self>,
        mask: ImageMask,
        area: ImageArea,
        request: impl Fn(usize) -> Request,
        then: Continuation,
    ) {
        let remaining = Cell::new(mask.count_ones() as usize);
        let batch = Rc::new(RequestBatch {
            resync_worker: Rc::clone(self),
            remaining,
            done: RefCell::default(),
            then: RefCell::new(Some(then)),
        });

        if mask == 0 {
            if let Some(then) = batch.then.take() {
                then(self, Vec::new());
            }
            return;
        }

        for image in images(mask) {
            let mut request = request(image);
            request.push_frame(Rc::clone(&batch) as Rc<dyn CompletionHandler>, image as u64);
            self.in_flight.set(self.in_flight.get() + 1);

            let channels = self.image_channels[image].as_ref();
            let channel = match area {
                ImageArea::Data => channels.map(|(data, _)| data),
                ImageArea::Metadata => self.log_channel.as_ref().or_else(|| channels?.1.as_ref()),
            };

            match channel {
                Some(channel) => channel.submit(request),
                None => self.context.completions.push(request, Err(IoErrorKind::Gone.into())),
            }
        }
    }

    /// Returns the next region that may be copied now, and locks it against writes.
    fn next_region(&self) -> Option<u32> {
        let now = (self.clock)();
        let mut pacer = self.pacer.get();
        let rates = *lock(&self.shared.rates);

        if self.shared.has_user_io.swap(false, Ordering::Relaxed) {
            pacer.record_user_io(now);
        }

        let (region, due) = self.shared.change(|state| {
            let copy = state.next_copy();
            let next = copy.or_else(|| Some((state.next_scrub_region()?, false)));
            let Some((region, is_urgent)) = next else { return ((None, None), false) };
            let may_begin =
                pacer.try_start(now, rates, state.regions_being_copied.len(), self.shared.region_bytes);
            if let (Err(due), false) = (may_begin, is_urgent) {
                return ((None, due), false);
            }

            state.begin_copy(region);
            if let Some(scrub) = state.scrub.as_mut().filter(|_| copy.is_none()) {
                scrub.current = Some(region);
            }

            ((Some(region), None), false)
        });

        self.pacer.set(pacer);
        self.next_start.set(due);
        region
    }

    /// Fails the writes that have waited too long for the removal of a lost image or log.
    fn expire_waiting_writes(&self) {
        let is_waiting = {
            let state = lock(&self.shared.state);
            state.is_removal_requested() && state.log_error.is_none()
        };

        let Some(now) = is_waiting.then(self.clock) else { return self.removal_deadline.set(None) };
        let deadline = self.removal_deadline.get().unwrap_or(now + REMOVAL_TIMEOUT);
        self.removal_deadline.set((now < deadline).then_some(deadline));

        if now >= deadline {
            self.shared.change(|state| {
                state.log_error = state.is_removal_requested().then(|| IoErrorKind::Medium.into());
                ((), true)
            });
        }
    }

    /// Starts all work that is due.
    fn step(self: &Rc<Self>) {
        self.expire_waiting_writes();
        self.write_log();

        if self.is_paused.get() {
            return;
        }

        while let Some(region) = self.next_region() {
            self.waiting_copies.borrow_mut().push(region);
        }

        let idle_regions = {
            let state = lock(&self.shared.state);
            let (idle_regions, rest) =
                self.waiting_copies.take().into_iter().partition(|region| state.is_region_idle(*region));
            *self.waiting_copies.borrow_mut() = rest;

            let idle_regions: Vec<u32> = idle_regions;
            idle_regions
        };

        for region in idle_regions {
            let scrub = lock(&self.shared.state).scrub_of(region);
            match scrub {
                Some(mode) => self.scrub(region, 0, mode, 0),
                None => self.copy(region, 0),
            }
        }

        let copies = lock(&self.shared.state).regions_to_flush();
        if !copies.is_empty() && !self.flush_failed.get() && !self.is_flushing.replace(true) {
            self.flush(move |worker, succeeded| {
                if succeeded {
                    worker.shared.change(|state| (state.record_flushed_copies(&copies), true));
                }
                worker.step();
            });
        }

        if self.shared.change(|state| (state.promote(), false)) {
            self.write_log();
        }
    }

    /// Copies a region piece by piece, starting with the piece `number`.
    fn copy(self: &Rc<Self>, region: u32, number: u64) {
        if self.is_paused.get() {
            return self.shared.change(|state| (state.abandon_copy(region), true));
        }

        let Some(piece) = self.shared.piece(region, number) else {
            self.shared.change(|state| (state.end_copy(region, true), true));
            return self.step();
        };

        let sources = lock(&self.shared.state).readable(region..region + 1) & piece.set;
        self.read(piece, sources);
    }

    fn read_request(&self, piece: RegionPiece) -> Request {
        Request::read(piece.offset, Bufs::from_iter([self.context.pool.get(piece.len as usize)]))
    }

    fn read(self: &Rc<Self>, piece: RegionPiece, sources: ImageMask) {
        let Some(source) = images(sources).next() else {
            self.shared.change(|state| (state.end_copy(piece.region, false), true));
            return self.step();
        };

        let then: Continuation = Box::new(move |worker, done| {
            let Some((_, request)) = done.into_iter().next() else { return };
            match request.result {
                Ok(()) => worker.write(piece, source, &request),
                Err(_) => worker.read(piece, sources & !(1 << source)),
            }
        });

        self.submit_to_images(1 << source, ImageArea::Data, |_| self.read_request(piece), then);
    }

    fn write(self: &Rc<Self>, piece: RegionPiece, source: usize, read: &Request) {
        if !lock(&self.shared.state).has_copy_target() {
            return self.shared.change(|state| (state.abandon_copy(piece.region), true));
        }

        let others = lock(&self.shared.state).live() & piece.set & !(1 << source);
        self.overwrite(others, read, false, move |worker| worker.copy(piece.region, piece.number + 1));
    }

    /// Writes the data of `read` to the images in `mask`, and fails each image that rejects it.
    fn overwrite(
        self: &Rc<Self>,
        mask: ImageMask,
        read: &Request,
        fua: bool,
        then: impl FnOnce(&Rc<ResyncWorker>) + 'static,
    ) {
        let request =
            |_| Request::write(read.offset, read.bufs.iter().map(|buf| Buf::copy_of(buf)).collect(), fua);
        let then: Continuation = Box::new(move |worker, done| {
            let failed = failed_images(&done);
            worker.shared.change(|state| (images(failed).for_each(|image| state.fail(image)), failed != 0));
            then(worker);
        });

        self.submit_to_images(mask, ImageArea::Data, request, then);
    }

    /// Compares a region piece by piece, starting with the piece `number`. The earlier pieces had `mismatches` differing sectors.
    fn scrub(self: &Rc<Self>, region: u32, number: u64, mode: ScrubMode, mismatches: u64) {
        if self.is_paused.get() {
            return self.shared.change(|state| (state.abandon_copy(region), true));
        }

        let Some(piece) = self.shared.piece(region, number) else {
            self.shared.change(|state| (state.end_scrub_region(region, mismatches), true));
            return self.step();
        };

        let then: Continuation = Box::new(move |worker, mut done| {
            done.sort_by_key(|(image, _)| *image);
            let Some((reference, data)) = done.iter().find_map(|(_, read)| Some((read, read_data(read)?)))
            else {
                return worker.scrub(region, number + 1, mode, mismatches + piece.len / 512);
            };

            let mut differing = 0;
            let mut mismatches = mismatches;

            for (image, read) in &done {
                let sectors = mismatched_sectors(data, read_data(read));
                mismatches += sectors;
                differing |= u64::from(sectors > 0 && mode == ScrubMode::Repair) << image;
            }

            worker.overwrite(differing, reference, true, move |worker| {
                worker.scrub(region, number + 1, mode, mismatches);
            });
        });

        let live = lock(&self.shared.state).live() & piece.set;
        self.submit_to_images(live, ImageArea::Data, |_| self.read_request(piece), then);
    }

    /// Writes the pending log changes, bitmap first.
    fn write_log(self: &Rc<Self>) {
        if self.is_writing_log.get() {
            return;
        }

        let (update, live) = {
            let mut log = lock(&self.shared.log);
            let mut state = lock(&self.shared.state);
            let Some(update) = log.as_mut().and_then(|log| log.next_update(&mut state)) else { return };

            // A `mirror` volume has one log, however many images it has.
            (Rc::new(update), if state.membership.is_some() { 1 } else { state.live() })
        };

        self.is_writing_log.set(true);
        self.write_page(&update, 0, live, 0);
    }

    fn write_page(
        self: &Rc<Self>,
        update: &Rc<super::log::LogUpdate>,
        page: usize,
        live: ImageMask,
        failed_before: ImageMask,
    ) {
        let fua_write =
            |offset, bytes: &[u8]| Request::write(offset, Bufs::from_iter([Buf::copy_of(bytes)]), true);
        if let Some((offset, bytes)) = update.pages.get(page) {
            let next = Rc::clone(update);
            let then: Continuation = Box::new(move |worker, done| {
                worker.write_page(&next, page + 1, live, failed_before | failed_images(&done));
            });

            return self.submit_to_images(live, ImageArea::Metadata, |_| fua_write(*offset, bytes), then);
        }

        let next = Rc::clone(update);
        let then: Continuation = Box::new(move |worker, done| {
            worker.finish_log_write(&next, live, failed_before | failed_images(&done));
        });
        let superblocks = if update.superblocks.is_empty() { 0 } else { live };

        self.submit_to_images(
            superblocks,
            ImageArea::Metadata,
            |image| fua_write(0, &update.superblocks[image]),
            then,
        );
    }

    fn finish_log_write(
        self: &Rc<Self>,
        update: &super::log::LogUpdate,
        targets: ImageMask,
        failed: ImageMask,
    ) {
        let excluded = {
            let mut log = lock(&self.shared.log);
            let mut state = lock(&self.shared.state);

            if let Some(log) = &mut *log {
                log.record_written(&mut state, update, failed);
            }

            !targets & self.shared.present_images()
        };

        self.is_writing_log.set(false);
        self.shared.change(|_| ((), true));

        if !update.superblocks.is_empty() {
            // Try to record the failure in the failed image's own superblock too, because that image may be the only one present at
            // the next start.
            let write_superblock = |image: usize| {
                Request::write(0, Bufs::from_iter([Buf::copy_of(&update.superblocks[image])]), true)
            };
            self.submit_to_images(excluded, ImageArea::Metadata, write_superblock, Box::new(|_, _| {}));
        }

        self.step();
    }
}

impl Notifiable for ResyncWorker {
    fn on_notify(self: Rc<Self>) {
        self.step();
    }
}

impl Drop for ResyncWorker {
    fn drop(&mut self) {
        self.shared.unregister_notifier(self.id.get());
    }
}

impl std::fmt::Debug for ResyncWorker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ResyncWorker({} requests)", self.in_flight.get())
    }
}
