//! Tests that a restored disk is attached although the first attempts time out, or other disks hang.

use std::rc::Rc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Barrier, Mutex, Weak};
use std::time::Instant;

use block::{
    BlockDevice, Channel, ChannelContext, Features, Geometry, IoError, IoErrorKind, Request, ResizeWatcher,
};
use reactor::{FileDevice, FileOptions};
use replicator_formats::conf::MetaDisk;
use replicator_formats::conf::options::{DiskOptions, ResourceOptions};
use replicator_formats::conf::request::ReplicatorRequest;
use testkit::wait::wait_for;

use super::TestNode;

/// A disk whose first channels fail every request with a timeout.
#[derive(Debug)]
struct SlowDisk {
    file: FileDevice,
    failing_channels: AtomicU32,
    /// The first channel opens only when all disks with this barrier are being opened.
    barrier: Mutex<Option<Arc<Barrier>>>,
}

struct TimedOutChannel(ChannelContext);

impl Channel for TimedOutChannel {
    fn submit(&self, request: Request) {
        self.0.completions.push(request, Err(IoErrorKind::TimedOut.into()));
    }
}

impl BlockDevice for SlowDisk {
    fn geometry(&self) -> Geometry {
        self.file.geometry()
    }

    fn features(&self) -> Features {
        self.file.features()
    }

    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let barrier = self.barrier.lock().unwrap().take();
        if let Some(barrier) = barrier {
            barrier.wait();
        }

        if self
            .failing_channels
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1))
            .is_ok()
        {
            return Ok(Rc::new(TimedOutChannel(context.clone())));
        }
        self.file.open(context)
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.file.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        Vec::new()
    }
}

#[test]
fn restored_attach_is_retried_after_timeouts() {
    const VOLUME: &str = "/dev/plinth-test-slow/one";

    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    let mut config = a.replicator.persisted_config();
    a.stop();

    for request in &mut config.requests {
        if let ReplicatorRequest::Attach { disk, .. } = request {
            VOLUME.clone_into(disk);
        }
    }

    let a = TestNode::without_resources(dir.path(), 0);
    let file = FileDevice::open_at_startup(&a.disk, &FileOptions::default(), Instant::now()).unwrap();

    // The attempt during the restore and the first background retry both time out.
    let disk = SlowDisk { file, failing_channels: AtomicU32::new(2), barrier: Mutex::default() };
    assert!(a.registry.insert(VOLUME, Arc::new(disk)).is_ok());
    assert_eq!(a.replicator.restore(&config), []);

    a.wait_for("the disk is attached", |s| s.contains("disk:Inconsistent"));
    a.stop();
}

#[test]
fn restore_reads_all_disks_concurrently() {
    const MINORS: [u32; 3] = [0, 1, 2];

    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::without_resources(dir.path(), 0);
    let mut config = node.replicator.persisted_config();
    let barrier = Arc::new(Barrier::new(MINORS.len() + 1));
    let mut disks = Vec::new();

    for minor in MINORS {
        let (resource, disk) = (format!("r{minor}"), format!("/dev/slow{minor}"));
        let path = dir.path().join(format!("slow{minor}"));
        super::node::create(&path);

        let file = FileDevice::open_at_startup(&path, &FileOptions::default(), Instant::now()).unwrap();
        let barrier = Mutex::new(Some(Arc::clone(&barrier)));
        let device = Arc::new(SlowDisk { file, failing_channels: AtomicU32::new(0), barrier });
        assert!(node.registry.insert(&disk, Arc::clone(&device) as _).is_ok());
        disks.push(device);

        config.requests.extend([
            ReplicatorRequest::NewResource {
                resource: resource.clone(),
                options: ResourceOptions::default(),
            },
            ReplicatorRequest::NewMinor { resource, minor, volume: 0 },
            ReplicatorRequest::Attach {
                minor,
                disk,
                meta_disk: MetaDisk::Internal,
                options: DiskOptions::default(),
            },
        ]);
    }

    std::thread::scope(|scope| {
        let restore = scope.spawn(|| node.replicator.restore(&config));
        wait_for("a read of each disk", || disks.iter().all(|disk| disk.barrier.lock().unwrap().is_none()));

        // An attach is recorded when the restore stops waiting for its disk.
        let recorded = node.replicator.persisted_config().requests;
        barrier.wait();

        assert!(!recorded.iter().any(|request| matches!(request, ReplicatorRequest::Attach { .. })));
        assert_eq!(restore.join().unwrap(), []);
    });
    node.stop();
}
