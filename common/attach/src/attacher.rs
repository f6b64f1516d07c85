//! The table of attachments: serializes changes to each attachment, and decides which attachments are handed over to the next
//! daemon.
//!
//! Invariant: only one caller at a time works on an attachment, and that caller first takes the attachment out of the table. Other
//! callers wait, with a timeout. Meanwhile, the list of attachments shows the attachment's previous state.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use base::Root;
use block::BlockDevice;
use reactor::ReactorThread;
use runtime::{own_devices, state};

use crate::backend::{AttachedDevice, BackendResources, REACTOR_JOB_TIMEOUT};
use crate::device_names::is_volume_or_replica;
use crate::helper::holder_client::HolderClient;
use crate::record::{AttachmentRecord, DIR, Origin};
use crate::resize::ResizeThread;
use crate::usage::{self, DeviceUsage};
use crate::{AttachError, AttachOptions, Attachment, Backend, fuse, nbd, ublk};

/// The maximum number of attachments.
const ATTACHMENTS_MAX: usize = 512;
/// How long a caller waits for another caller that is working on the same attachment.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a device may stay open before it counts as in use. The grace period is needed because udev briefly opens every new device
/// to probe it.
const UDEV_PROBE_GRACE: Duration = Duration::from_secs(2);

const FINAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct AttacherShared {
    reactor: ReactorThread,
    resources: BackendResources<()>,
    fuse: fuse::FuseResources,
    nbd: nbd::NbdResources,
    ublk: ublk::UblkResources,
    table: Mutex<AttachmentTable>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct AttachmentTable {
    entries: BTreeMap<String, AttachmentEntry>,
    stopping: bool,
    hold: Option<Hold>,
}

/// Keeps waiting attachments from resuming.
#[derive(Debug, Default)]
struct Hold {
    /// The devices that the attachments have been offered.
    offered: BTreeMap<String, Arc<dyn BlockDevice>>,
    /// Only the attachments of fenced devices are still held. A channel to such a device would stay invalid after its promotion.
    is_fenced_only: bool,
}

impl AttachmentTable {
    fn put(&mut self, name: String, attached: Box<dyn AttachedDevice>) {
        let current = view(&*attached);
        if current.waiting {
            own_devices::mark_waiting(&current.path, &name);
        } else {
            own_devices::clear_waiting(&current.path);
        }

        let view = Some((current, attached.record().origin));
        let previous = self.entries.insert(name, AttachmentEntry { attached: Some(attached), view });
        self.forget(previous);
    }

    fn remove(&mut self, name: &str) {
        let previous = self.entries.remove(name);
        self.forget(previous);
    }

    fn forget(&self, entry: Option<AttachmentEntry>) {
        if let Some((attachment, _)) = entry.and_then(|entry| entry.view).filter(|(a, _)| a.waiting) {
            self.forget_unless_listed(&attachment.path);
        }
    }

    /// Ends the waiting state of a block device, unless an attachment still has it, as after a rename.
    fn forget_unless_listed(&self, path: &Path) {
        let mut views = self.entries.values().filter_map(|entry| entry.view.as_ref());
        if !views.any(|(attachment, _)| attachment.path == path) {
            own_devices::clear_waiting(path);
        }
    }
}

#[derive(Debug)]
struct AttachmentEntry {
    /// `None` while a caller is working on the attachment.
    attached: Option<Box<dyn AttachedDevice>>,
    /// The state that the list shows. `None` while the attachment is being created.
    view: Option<(Attachment, Origin)>,
}

/// An attachment that a caller has taken out of the table. Dropping the claim puts it back, if it still exists.
struct AttachmentClaim<'a> {
    shared: &'a AttacherShared,
    name: &'a str,
    attached: Option<Box<dyn AttachedDevice>>,
}

impl AttacherShared {
    pub fn start(reactor: &ReactorThread, root: &Root) -> io::Result<AttacherShared> {
        let dir = root.join(DIR);
        state::make_dir(&dir)?;
        crate::namespace::pin()?;

        // Memory reclaim may have to write to one of our devices, so the thread that serves them must not wait for reclaim.
        let marked_as_flusher =
            reactor.call(REACTOR_JOB_TIMEOUT, |_| rustix::process::configure_io_flusher_behavior(true));
        if let Err(e) = marked_as_flusher.map_err(io::Error::other)? {
            tracing::info!(error = %e, "cannot mark the reactor thread as an I/O flusher; attached devices may stall under memory pressure");
        }

        let resources = BackendResources {
            holder: HolderClient::new(&dir),
            dir,
            resizes: ResizeThread::start()?,
            server: (),
        };
        let fuse = resources.with_server(fuse::start(reactor)?);
        let nbd = resources.with_server(nbd::start(reactor)?);
        let ublk = resources.with_server(ublk::start(reactor)?);

        let mut inherited = resources.holder.inherited()?;
        let mut table = AttachmentTable::default();

        for record in AttachmentRecord::load_valid(&resources.dir)? {
            let fds = inherited.remove(&record.id);
            let path = record.path.clone();
            let attached: Option<Box<dyn AttachedDevice>> = match record.backend {
                Backend::Fuse => fuse::LoopDevice::inherit(&fuse, record, fds).map(|d| Box::new(d) as _),
                Backend::Nbd => nbd::NbdDevice::inherit(&nbd, record).map(|d| Box::new(d) as _),
                Backend::Ublk => ublk::UblkDevice::inherit(&ublk, record)?.map(|d| Box::new(d) as _),
            };

            match (attached, path) {
                (Some(attached), _) => table.put(attached.record().name.clone(), attached),
                (None, Some(path)) => table.forget_unless_listed(&path),
                (None, None) => {}
            }
        }

        // Descriptors without a record belong to an attach that was abandoned early, so nothing depends on them.
        for key in inherited.keys() {
            resources.holder.release(key);
        }

        Ok(AttacherShared {
            reactor: reactor.clone(),
            resources,
            fuse,
            nbd,
            ublk,
            table: Mutex::new(table),
            changed: Condvar::new(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, AttachmentTable> {
        base::lock(&self.table)
    }

    fn claim<'a>(&'a self, name: &'a str, timeout: Duration) -> Result<AttachmentClaim<'a>, AttachError> {
        let deadline = Instant::now() + timeout;
        let mut table = self.lock();

        loop {
            if table.stopping {
                return Err(AttachError::Unsupported("the daemon is stopping".into()));
            }

            let full = table.entries.len() >= ATTACHMENTS_MAX;
            match table.entries.get_mut(name) {
                None if full => {
                    let text = format!("cannot attach more than {ATTACHMENTS_MAX} devices");
                    return Err(AttachError::Unsupported(text));
                }
                None => {
                    table.entries.insert(name.to_owned(), AttachmentEntry { attached: None, view: None });
                    return Ok(AttachmentClaim { shared: self, name, attached: None });
                }
                Some(entry) if entry.attached.is_some() => {
                    return Ok(AttachmentClaim { shared: self, name, attached: entry.attached.take() });
                }
                Some(_) => {}
            }

            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                let operation = format!("lock {name}, which another command is using");
                return Err(AttachError::system(&operation, io::ErrorKind::TimedOut.into()));
            }

            table = self.changed.wait_timeout(table, remaining).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    pub fn attach(
        &self,
        name: &str,
        device: &Arc<dyn BlockDevice>,
        options: AttachOptions,
        origin: Origin,
    ) -> Result<Attachment, AttachError> {
        debug_assert!(
            !self.reactor.is_current(),
            "attach called on the reactor thread, which must serve the kernel's requests to the device"
        );

        let mut claim = self.claim(name, CLAIM_TIMEOUT)?;
        let block = device.geometry().logical_block_bytes;

        if let Some(attached) = claim.attached.as_mut().filter(|attached| attached.is_removed()) {
            tracing::warn!(device = %name, "the block device was removed by another program; creating a new one");
            attached.detach(true, FINAL_FLUSH_TIMEOUT)?;
            claim.attached = None;
        }

        if let Some(attached) = &mut claim.attached {
            if attached.is_waiting() && !self.offer_if_held(name, device) {
                let old_block = attached.record().block;
                if old_block != block {
                    let text = format!(
                        "cannot resume {name}: its block size changed from {old_block} to {block} bytes, so it is a different device"
                    );
                    return Err(AttachError::Unsupported(text));
                }

                attached.resume(device)?;
            }
            return Ok(view(&**attached));
        }

        let record = AttachmentRecord {
            id: new_id(name)?,
            name: name.to_owned(),
            backend: options.backend.unwrap_or_else(best_backend),
            read_only: options.read_only || device.features().read_only,
            block,
            path: None,
            resends: false,
            origin,
        };

        let attached: Box<dyn AttachedDevice> = match record.backend {
            Backend::Fuse => Box::new(fuse::LoopDevice::attach(&self.fuse, record, device)?),
            Backend::Nbd => Box::new(nbd::NbdDevice::attach(&self.nbd, record, device)?),
            Backend::Ublk => Box::new(ublk::UblkDevice::attach(&self.ublk, &self.nbd, record, device)?),
        };

        let view = view(&*attached);
        claim.attached = Some(attached);
        Ok(view)
    }

    /// Keeps the waiting attachments from resuming, until [`AttacherShared::end_hold`].
    pub fn hold_waiting(&self) {
        self.lock().hold.get_or_insert_default();
    }

    /// Lets the attachments resume whose devices are not fenced. Returns the devices that they were offered in the meantime.
    pub fn release_unfenced(&self) -> BTreeMap<String, Arc<dyn BlockDevice>> {
        let mut table = self.lock();
        let Some(hold) = &mut table.hold else { return BTreeMap::new() };

        let (fenced, usable) =
            std::mem::take(&mut hold.offered).into_iter().partition(|(_, device)| device.is_fenced());
        *hold = Hold { offered: fenced, is_fenced_only: true };
        usable
    }

    /// Lets attachments resume again. Returns the devices that they were offered in the meantime.
    pub fn end_hold(&self) -> BTreeMap<String, Arc<dyn BlockDevice>> {
        self.lock().hold.take().unwrap_or_default().offered
    }

    fn offer_if_held(&self, name: &str, device: &Arc<dyn BlockDevice>) -> bool {
        let mut table = self.lock();
        let hold = table.hold.as_mut().filter(|hold| !hold.is_fenced_only || device.is_fenced());

        hold.map(|hold| hold.offered.insert(name.to_owned(), Arc::clone(device))).is_some()
    }

    pub fn detach(&self, name: &str, force: bool) -> Result<(), AttachError> {
        let mut claim = self.claim(name, CLAIM_TIMEOUT)?;
        let Some(attached) = &mut claim.attached else {
            return Err(AttachError::NotAttached(name.to_owned()));
        };

        let detached = match force {
            true => attached.detach(true, FINAL_FLUSH_TIMEOUT),
            false => detach_if_unused(&mut **attached, UDEV_PROBE_GRACE, FINAL_FLUSH_TIMEOUT),
        };

        detached.map_err(|e| e.with_name(name))?;
        claim.attached = None;
        Ok(())
    }

    pub fn rename(&self, old: &str, new: &str) -> Result<(), AttachError> {
        let mut from = self.claim(old, CLAIM_TIMEOUT)?;
        let mut to = self.claim(new, CLAIM_TIMEOUT)?;
        let Some(attached) = &mut from.attached else { return Err(AttachError::NotAttached(old.to_owned())) };

        if to.attached.is_some() {
            return Err(AttachError::Unsupported(format!("another device is already attached as {new}")));
        }

        new.clone_into(&mut attached.record_mut().name);
        let saved = attached.record().save(&self.resources.dir);
        to.attached = from.attached.take();

        saved.map_err(|e| AttachError::system("write the attachment record", e))
    }

    pub fn set_origin(&self, name: &str, origin: Origin) -> Result<(), AttachError> {
        let mut claim = self.claim(name, CLAIM_TIMEOUT)?;
        let Some(attached) = &mut claim.attached else {
            return Err(AttachError::NotAttached(name.to_owned()));
        };

        attached.record_mut().origin = origin;
        let saved = attached.record().save(&self.resources.dir);
        saved.map_err(|e| AttachError::system("write the attachment record", e))
    }

    pub fn suspend(&self, name: &str, timeout: Duration) -> Result<(), AttachError> {
        let deadline = Instant::now() + timeout;
        let mut claim = self.claim(name, timeout)?;
        let Some(attached) = &mut claim.attached else {
            return Err(AttachError::NotAttached(name.to_owned()));
        };

        attached.hand_over(deadline);
        Ok(())
    }

    pub fn list(&self) -> Vec<Attachment> {
        self.list_with_origins().into_iter().map(|(attachment, _)| attachment).collect()
    }

    pub fn list_with_origins(&self) -> Vec<(Attachment, Origin)> {
        self.lock().entries.values().filter_map(|e| e.view.clone()).collect()
    }

    pub fn get(&self, name: &str) -> Option<(Attachment, Origin)> {
        self.lock().entries.get(name)?.view.clone()
    }

    /// Whether another program has removed the block device of `name`. False while a caller is working on the attachment.
    pub fn is_removed(&self, name: &str) -> bool {
        self.lock().entries.get(name).and_then(|e| e.attached.as_ref()).is_some_and(|a| a.is_removed())
    }

    pub fn origin(&self, name: &str) -> Option<Origin> {
        self.get(name).map(|(_, origin)| origin)
    }

    pub fn wait_for_resizes(&self, timeout: Duration) {
        self.resources.resizes.wait_until_idle(timeout);
    }

    /// Detaches or hands over all devices, but keeps serving those in `except`.
    pub fn stop_except(&self, except: &[String], timeout: Duration) {
        let deadline = Instant::now() + timeout;
        let names: Vec<String> =
            self.lock().entries.keys().filter(|name| !except.contains(name)).cloned().collect();
        for name in names {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let Ok(mut claim) = self.claim(&name, remaining) else { continue };
            let Some(attached) = &mut claim.attached else { continue };
            let remaining = deadline.saturating_duration_since(Instant::now());
            if !attached.is_waiting() && detach_if_unused(&mut **attached, Duration::ZERO, remaining).is_ok()
            {
                claim.attached = None;
            } else {
                attached.hand_over(deadline);
            }
        }

        self.lock().stopping |= except.is_empty();
    }
}

impl Drop for AttachmentClaim<'_> {
    fn drop(&mut self) {
        let mut table = self.shared.lock();
        match self.attached.take() {
            Some(attached) => table.put(self.name.to_owned(), attached),
            None => table.remove(self.name),
        }

        drop(table);
        self.shared.changed.notify_all();
    }
}

fn view(attached: &dyn AttachedDevice) -> Attachment {
    let record = attached.record();
    Attachment {
        name: record.name.clone(),
        path: record.path.clone().unwrap_or_default(),
        backend: record.backend,
        read_only: record.read_only,
        waiting: attached.is_waiting(),
    }
}

/// Selects the best backend for this kernel. Since Linux 6.9, that is FUSE: the kernel can resend requests, so I/O resumes without
/// delay after a daemon restart, and FUSE passes every error code through. On older kernels, it is NBD if available: after a restart,
/// NBD resumes I/O, although slowly, whereas FUSE fails requests.
fn best_backend() -> Backend {
    if linux::kernel_version() >= (6, 9) || !nbd::is_available() { Backend::Fuse } else { Backend::Nbd }
}

/// Returns why this process cannot attach any device, if it cannot.
pub fn missing_requirement() -> Option<&'static str> {
    let is_missing = |path: &str| !Path::new(path).exists();
    if !rustix::process::geteuid().is_root() {
        return Some("the node daemon is not running as root");
    }

    match best_backend() {
        Backend::Fuse if is_missing("/dev/fuse") => Some("this host has no /dev/fuse"),
        Backend::Fuse if is_missing("/dev/loop-control") => Some("this host has no /dev/loop-control"),
        _ => None,
    }
}

/// Detaches the device unless it is in use. If it is merely open, waits up to `grace` for it to be closed.
fn detach_if_unused(
    attached: &mut dyn AttachedDevice,
    grace: Duration,
    timeout: Duration,
) -> Result<(), AttachError> {
    let deadline = Instant::now() + grace;
    let record = attached.record().clone();
    let path = record.path.unwrap_or_default();
    let find_usage = || usage::of(&path);

    // The loop driver refuses the detach if anything has the device open. Automatic devices are removed in large numbers and are usually
    // idle, so search /proc for their users only after a refusal.
    let skips_search = match record.backend {
        Backend::Fuse => record.origin.is_automatic() || attached.is_removed(),
        // The path may now belong to another program's device.
        Backend::Ublk => attached.is_removed(),
        Backend::Nbd => false,
    };

    let mut usage = if skips_search { None } else { find_usage() };
    loop {
        let error = match usage {
            Some(by) => {
                AttachError::Busy { name: record.name.clone(), path: path.clone(), by: by.to_string() }
            }
            None => match attached.detach(false, timeout) {
                Err(error @ AttachError::Busy { .. }) => error,
                result => return result,
            },
        };

        let is_over = Instant::now() >= deadline;
        if !is_over {
            std::thread::sleep(Duration::from_millis(50));
        }

        usage = match find_usage() {
            Some(by) if is_over || !matches!(by, DeviceUsage::Open { .. }) => {
                return Err(AttachError::Busy { name: record.name, path, by: by.to_string() });
            }
            None if is_over => return Err(error),
            usage => usage,
        };
    }
}

fn new_id(name: &str) -> Result<String, AttachError> {
    let random = getrandom::u64()
        .map_err(|e| AttachError::system("generate a random attachment ID", io::Error::other(e)))?;
    let prefix = if is_volume_or_replica(name) { crate::udev::VOLUME_ID_PREFIX } else { "" };
    Ok(format!("{prefix}{random:016x}"))
}
