//! The ublk backend: the kernel passes requests to the reactor through io_uring (drivers/block/ublk_drv.c, Linux 6.12).
//!
//! When this daemon exits, the kernel's device remains and holds all requests, including those that the daemon has not answered
//! (UBLK_F_USER_RECOVERY_REISSUE). The next daemon finds the device in the attachment record, and recovers it. A new device starts the same
//! way: a helper job creates it, and this daemon recovers it from that job.

mod abi;
mod dispatcher;
pub mod jobs;
mod server;
mod sys;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use abi::ControlOp;
use base::text::escape_unprintable;
use base::{lock, shell_command};
use block::{BlockDevice, Features};
use reactor::{HandlerRef, ReactorThread};
use runtime::health::{self, FailureScope, Probe, ProbeSubject};
pub use server::UblkServer;
use sys::{CONTROL_PATH, UblkControl};

use crate::AttachError;
use crate::backend::{AttachedDevice, BackendResources, REACTOR_JOB_TIMEOUT, failed, reactor_unreachable};
use crate::helper::job_runner::{self, HelperJob};
use crate::nbd::NbdResources;
use crate::record::AttachmentRecord;
use crate::resize::SizeWatcher;
use crate::udev::{UBLK_DISK_MARK, UBLK_VOLUME_MARK, VOLUME_ID_PREFIX};

/// The oldest supported kernel. Older drivers recover and delete devices differently.
const KERNEL_MIN: (u32, u32) = (6, 12);
/// The timeout for kernel operations that do not wait for a device.
const KERNEL_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the kernel may take to notice that the previous owner of a queue has exited. It exceeds the default request timeout.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);
/// How long to wait for requests that are still in flight after the block device has been removed.
const DETACH_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The key of the next queue in the server.
static NEXT_KEY: AtomicU64 = AtomicU64::new(0);

pub type UblkResources = BackendResources<HandlerRef<UblkServer>>;

pub fn start(reactor: &ReactorThread) -> io::Result<HandlerRef<UblkServer>> {
    reactor.install(REACTOR_JOB_TIMEOUT, |context, token_range| Ok(UblkServer::new(context, token_range)))
}

/// Fails unless this kernel can present ublk devices. Loads the driver's module if necessary.
fn require_driver() -> Result<(), AttachError> {
    check_driver(linux::kernel_version(), || {
        let exists = || Path::new(CONTROL_PATH).exists();
        let load = || std::process::Command::new("modprobe").args(["-q", "ublk_drv"]).status();
        exists() || (load().is_ok() && exists())
    })
}

fn check_driver(version: (u32, u32), is_loaded: impl FnOnce() -> bool) -> Result<(), AttachError> {
    let problem = if version < KERNEL_MIN {
        let (major, minor) = version;
        let (major_min, minor_min) = KERNEL_MIN;
        format!("this host runs Linux {major}.{minor}; install Linux {major_min}.{minor_min} or later")
    } else if is_loaded() {
        return Ok(());
    } else {
        format!("{CONTROL_PATH} does not exist; run `modprobe ublk_drv` on a kernel with CONFIG_BLK_DEV_UBLK")
    };
    Err(AttachError::Unsupported(format!(
        "cannot attach with ublk: {problem}, or use `--backend fuse` or `--backend nbd`"
    )))
}

fn block_path(index: u32) -> PathBuf {
    format!("/dev/ublkb{index}").into()
}

fn sys_path(index: u32, attribute: &str) -> PathBuf {
    format!("/sys/class/block/ublkb{index}/{attribute}").into()
}

/// Reads a numeric attribute of a block device. Returns `None` if the device does not exist.
fn read_attribute(index: u32, attribute: &str) -> io::Result<Option<u64>> {
    match std::fs::read_to_string(sys_path(index, attribute)) {
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) => Ok(None),
        text => text?.trim().parse().map(Some).map_err(io::Error::other),
    }
}

/// The value that marks a ublk device as belonging to an attachment: the random part of its ID.
fn owner_of(record: &AttachmentRecord) -> Option<u64> {
    u64::from_str_radix(record.id.trim_start_matches(VOLUME_ID_PREFIX), 16).ok()
}

/// Identifies a ublk device, even if its index is reused.
#[derive(Clone, Copy, Debug)]
struct UblkIdentity {
    index: u32,
    owner: u64,
}

impl UblkIdentity {
    /// Calls `run` with the arguments for a helper job on this device.
    fn with_job<T>(self, job: &str, rest: &[&str], run: impl FnOnce(&[&str]) -> T) -> T {
        run(&[&[job, &self.index.to_string(), &self.owner.to_string()], rest].concat())
    }

    fn run_job(self, job: &str, rest: &[&str], timeout: Duration) -> io::Result<()> {
        self.with_job(job, rest, |args| job_runner::run(args, None, timeout)).map(drop)
    }
}

/// A device that is attached through ublk.
#[derive(Debug)]
pub struct UblkDevice {
    record: AttachmentRecord,
    identity: UblkIdentity,
    /// The kernel's sequence number of the block device, which is never reused.
    disk_sequence: Option<u64>,
    /// The key of the device's queue in the server.
    key: u64,
    /// Whether the kernel sends its requests to that queue.
    is_recovered: bool,
    resources: UblkResources,
    /// `None` while the attachment is waiting for its device.
    session: Option<UblkSession>,
}

#[derive(Debug)]
struct UblkSession {
    /// Disconnects when the device has been closed.
    ended: Receiver<()>,
    _resizes: Arc<SizeWatcher>,
}

impl UblkDevice {
    fn new(resources: &UblkResources, record: AttachmentRecord, identity: UblkIdentity) -> io::Result<Self> {
        let disk_sequence = read_attribute(identity.index, "diskseq")?;
        let key = NEXT_KEY.fetch_add(1, Ordering::Relaxed);
        Ok(UblkDevice {
            record,
            identity,
            disk_sequence,
            key,
            is_recovered: false,
            resources: resources.clone(),
            session: None,
        })
    }

    /// Attaches `device`. On failure, removes everything that it created.
    pub fn attach(
        resources: &UblkResources,
        nbd: &NbdResources,
        mut record: AttachmentRecord,
        device: &Arc<dyn BlockDevice>,
    ) -> Result<Self, AttachError> {
        // The driver can neither tell whether a device is open, nor skip the partition scan.
        if record.origin.is_automatic() {
            return Err(AttachError::Unsupported("automatic block devices cannot use ublk".into()));
        }

        require_driver()?;
        record.resends = true;

        let mut attached = Self::create(resources, nbd, record, device)?;
        if let Err(e) = attached.resume(device) {
            if let Err(e) = attached.detach(true, KERNEL_CALL_TIMEOUT) {
                tracing::error!(device = %attached.record.name, error = %e, "cannot remove the ublk device of a failed attach");
                attached.record.remove(&resources.dir);
            }
            return Err(e);
        }

        Ok(attached)
    }

    /// Creates the block device and its record.
    fn create(
        resources: &UblkResources,
        nbd: &NbdResources,
        mut record: AttachmentRecord,
        device: &Arc<dyn BlockDevice>,
    ) -> Result<Self, AttachError> {
        let setup_error = failed("set up a ublk device");
        let owner = owner_of(&record).ok_or_else(|| setup_error(io::ErrorKind::InvalidInput.into()))?;
        let mark = if record.id.starts_with(VOLUME_ID_PREFIX) { UBLK_VOLUME_MARK } else { UBLK_DISK_MARK };
        let features = Features { read_only: record.read_only, ..device.features() };
        let params =
            serde_json::json!(abi::device_params(&device.geometry(), features, mark)[..]).to_string();

        let socket = crate::nbd::serve_reads(nbd, &record, device)?;
        let mut job = HelperJob::start(&["ublk-create", &owner.to_string(), &params], Some(&socket))
            .map_err(&setup_error)?;
        drop(socket);

        let reply = job.wait_for_reply(jobs::SCAN_TIMEOUT + KERNEL_CALL_TIMEOUT).map_err(&setup_error)?;
        let index = reply.parse().map_err(|e| setup_error(io::Error::other(e)))?;
        record.path = Some(block_path(index));

        let created = Self::new(resources, record, UblkIdentity { index, owner }).map_err(&setup_error)?;

        // The job removes the device unless it is acknowledged, so no crash can leave a device without a record.
        let record = &created.record;
        let dir = &resources.dir;
        if let Err(e) = record.save_guard(dir).and_then(|()| record.save(dir)).and_then(|()| job.accept()) {
            record.remove(dir);
            return Err(AttachError::system("write the attachment record", e));
        }

        if let Err(e) = job.finish(KERNEL_CALL_TIMEOUT) {
            tracing::warn!(index, error = %e, "the helper process that created the ublk device did not exit");
        }
        Ok(created)
    }

    /// Takes over an earlier daemon's attachment. If it cannot be resumed, removes it and returns `None`.
    pub fn inherit(resources: &UblkResources, record: AttachmentRecord) -> io::Result<Option<Self>> {
        let index =
            record.path.as_deref().and_then(|path| path.to_str()?.strip_prefix("/dev/ublkb")?.parse().ok());
        let Some((index, owner)) = index.zip(owner_of(&record)) else {
            tracing::error!(device = %record.name, "dropping the attachment: its record names no ublk device");
            record.remove(&resources.dir);
            return Ok(None);
        };

        let mut device = Self::new(resources, record, UblkIdentity { index, owner })?;
        let problem = if device.disk_sequence.is_none() || !UblkControl::open()?.is_owned(index, owner)? {
            "the ublk device no longer belongs to it"
        } else if !device.record.has_guard(&resources.dir)? {
            "a release without ublk has run since it was attached, so its cached data may be outdated"
        } else {
            return Ok(Some(device));
        };

        tracing::error!(device = %device.record.name, index, "dropping the attachment: {problem}");
        if let Err(e) = device.detach(true, KERNEL_CALL_TIMEOUT) {
            tracing::error!(index, error = %e, "cannot remove the ublk device");
            device.record.remove(&resources.dir);
        }
        Ok(None)
    }

    fn call<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut UblkServer, u64) -> T + Send + 'static,
    ) -> Result<T, AttachError> {
        let key = self.key;
        let result = self.resources.server.call(REACTOR_JOB_TIMEOUT, move |server| job(server, key));
        result.map_err(reactor_unreachable)
    }

    /// Opens the device's queue on the reactor, unless it is open, and lets the kernel send requests to it.
    fn recover(&mut self) -> Result<(), AttachError> {
        let recovery_error = failed("take over the ublk device");
        let index = self.identity.index;
        let read_only = self.record.read_only;
        let control = UblkControl::open().map_err(&recovery_error)?;

        if !self.call(|server, key| server.contains(key))? {
            self.is_recovered = false;
            self.identity.run_job("ublk-recover", &[], RECOVERY_TIMEOUT).map_err(&recovery_error)?;
            self.call(move |server, key| server.open(key, index, read_only))?.map_err(&recovery_error)?;
        }

        if !self.is_recovered {
            // This command cannot wait for a request, because the queue has received none yet. It must not run in a helper: if it ran
            // after this daemon's death, the kernel would consider the device served, and would refuse every later recovery.
            control.run(ControlOp::EndRecovery, index, std::process::id().into()).map_err(recovery_error)?;
            self.is_recovered = true;
        }
        Ok(())
    }

    /// Call this only after the device has been stopped.
    fn close_queue(&self) {
        let key = self.key;
        self.resources.server.post_unbounded(move |server| server.close(key));
    }

    /// Propagates later changes of the device's size to the kernel, or reports a health problem while the sizes differ.
    fn follow_resizes(&self, device: &Arc<dyn BlockDevice>) -> Arc<SizeWatcher> {
        let identity = self.identity;
        let name = self.record.name.clone();
        let problem = Mutex::new(None);
        self.resources.resizes.watch(device, move |geometry| {
            let sectors = abi::sectors(&geometry);
            let resized = match read_attribute(identity.index, "size") {
                Ok(Some(current)) if current == sectors => Ok(()),
                _ => identity.run_job("ublk-resize", &[&sectors.to_string()], KERNEL_CALL_TIMEOUT),
            };

            *lock(&problem) =
                resized.err().map(|e| report_resize_failure(&name, identity.index, geometry.size_bytes, &e));
        })
    }
}

fn report_resize_failure(name: &str, index: u32, size_bytes: u64, error: &io::Error) -> Probe {
    let reason = match error.raw_os_error() {
        Some(libc::EOPNOTSUPP) => "resizing a ublk device needs Linux 6.16".to_owned(),
        _ => error.to_string(),
    };

    let path = block_path(index);
    let printable = escape_unprintable(name);
    let path = path.display();
    let failure = format!(
        "cannot resize {path} to {size_bytes} bytes: {reason}; unmount it, then run `{}` and \
         `{}`",
        shell_command!("plinth detach {}", path),
        shell_command!("plinth attach {} --backend ublk", name)
    );

    tracing::error!(device = %name, "{failure}");
    let subject = ProbeSubject {
        name: format!("the attached device {printable}"),
        scope: FailureScope::Report,
        stall_timeout: Duration::MAX,
        remedy: String::new(),
    };

    let probe = Probe::new(subject);
    probe.set_failure(Some(failure));
    probe.about(health::StorageId::Device(name.to_owned()))
}

impl AttachedDevice for UblkDevice {
    fn record(&self) -> &AttachmentRecord {
        &self.record
    }

    fn record_mut(&mut self) -> &mut AttachmentRecord {
        &mut self.record
    }

    fn is_waiting(&self) -> bool {
        self.session.is_none()
    }

    fn resume(&mut self, device: &Arc<dyn BlockDevice>) -> Result<(), AttachError> {
        self.recover()?;
        let (alive, ended) = sync_channel(1);
        let probed = crate::probe::with_probe(device, &self.record.name);
        let connected = self.call(move |server, key| server.connect(key, &*probed, alive));

        // A call that has timed out still runs, but a waiting attachment must not be served.
        let connected = connected.inspect_err(|_| {
            let key = self.key;
            self.resources.server.post_unbounded(move |server| server.disconnect(key));
        });

        connected?.map_err(failed(&format!("open {}", self.record.name)))?;
        let resizes = self.follow_resizes(device);

        // The size may have changed while the attachment was waiting.
        resizes.queue_resize();
        self.session = Some(UblkSession { ended, _resizes: resizes });
        Ok(())
    }

    fn is_removed(&self) -> bool {
        read_attribute(self.identity.index, "diskseq")
            .is_ok_and(|now| now.is_none() || now != self.disk_sequence)
    }

    fn detach(&mut self, force: bool, timeout: Duration) -> Result<(), AttachError> {
        if force || self.is_removed() {
            // The kernel stops a device only after its requests have been answered.
            self.call(UblkServer::revoke)?;
            match self.identity.run_job("ublk-delete", &["force"], KERNEL_CALL_TIMEOUT) {
                // The job continues. Until it has stopped the device, the revoked queue fails every request.
                Err(e) if e.kind() == io::ErrorKind::TimedOut => {
                    tracing::error!(device = %self.record.name, "the kernel has not removed the ublk device yet");
                }
                deleted => {
                    deleted.map_err(failed("remove the ublk device"))?;
                    self.close_queue();
                }
            }
        } else {
            let (mode, timeout) =
                if self.is_waiting() { ("idle", KERNEL_CALL_TIMEOUT) } else { ("flush", timeout) };
            let path = block_path(self.identity.index);
            self.identity
                .with_job("ublk-delete", &[mode], |args| job_runner::run_exclusive(args, &path, timeout))?;
            self.close_queue();
        }

        self.record.remove(&self.resources.dir);
        if let Some(session) = self.session.take() {
            // A hung device keeps its requests, but nothing waits for them any more.
            let _ = session.ended.recv_timeout(DETACH_DRAIN_TIMEOUT);
        }
        Ok(())
    }

    fn hand_over(&mut self, deadline: Instant) {
        let Some(session) = self.session.take() else { return };
        let key = self.key;
        self.resources.server.post_unbounded(move |server| server.disconnect(key));
        let _ = session.ended.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_driver_is_reported_with_its_remedy() {
        let message = |version, is_loaded| check_driver(version, || is_loaded).map_err(|e| e.to_string());
        assert!(message((6, 1), true).unwrap_err().contains("runs Linux 6.1; install Linux 6.12 or later"));
        assert!(message((6, 12), false).unwrap_err().contains("run `modprobe ublk_drv`"));
        assert_eq!([message((6, 12), true), message((7, 0), true)], [Ok(()), Ok(())]);
    }

    #[test]
    fn owner_is_the_random_part_of_the_attachment_id() {
        let owners = ["00000000000000ff", "volume-ffffffffffffffff", "x"]
            .map(|id| owner_of(&AttachmentRecord::example(id)));
        assert_eq!(owners, [Some(255), Some(u64::MAX), None]);
    }
}
