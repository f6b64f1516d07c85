//! Tests a daemon that starts while the disks of its volumes hang.

use std::rc::Rc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use block::{
    BlockDevice, Channel, ChannelContext, Features, Geometry, IoError, IoErrorKind, MemoryDevice, Registry,
    ResizeWatcher,
};

use crate::disks::linear;
use crate::node::{MIB, TestNode};

/// A disk that blocks each access until it is released.
#[derive(Debug, Default)]
struct HungDisk {
    accesses: AtomicU32,
    released: OnceLock<()>,
}

impl BlockDevice for HungDisk {
    fn geometry(&self) -> Geometry {
        MemoryDevice::new(MIB, 512).geometry()
    }

    fn features(&self) -> Features {
        Features::default()
    }

    fn open(&self, _: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        self.accesses.fetch_add(1, Ordering::SeqCst);
        self.released.wait();

        Err(IoErrorKind::TimedOut.into())
    }

    fn watch_size(&self, _: Weak<dyn ResizeWatcher>) {}

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        Vec::new()
    }
}

#[test]
fn restore_waits_only_once_for_a_hung_disk_and_reactivates_its_volumes_later() {
    let mut node = TestNode::new(&[17]);
    node.create("vgx");
    node.change("vgx", linear("first", 1));
    node.change("vgx", linear("second", 1));
    node.activate("vgx", &["first", "second"]).unwrap();

    // A device in the registry hides the file with its name.
    let disk = Arc::<HungDisk>::default();
    let registry = Arc::<Registry>::default();
    registry.insert(&node.disks[0], Arc::clone(&disk) as _).unwrap();

    node.restart_with(registry);
    disk.released.set(()).unwrap();
    assert_eq!((disk.accesses.load(Ordering::SeqCst), node.volumes.waiting_volumes().len()), (1, 2));

    node.registry.remove(&node.disks[0]);
    node.start_background_worker();
    node.wait_until("the volumes are active", |node| node.volumes.waiting_volumes().is_empty());
}
