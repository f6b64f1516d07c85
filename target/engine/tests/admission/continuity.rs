//! Tests the cache continuity page of a LUN in the real daemon.

use super::lun_changes::{log_in_to, start};
use super::*;

/// A disk that reports its own history, as a replica does.
#[derive(Debug)]
struct Replica {
    disk: Arc<dyn BlockDevice>,
    intact_since: AtomicU64,
}

impl BlockDevice for Replica {
    fn geometry(&self) -> Geometry {
        self.disk.geometry()
    }
    fn features(&self) -> Features {
        self.disk.features()
    }
    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        self.disk.open(context)
    }
    fn intact_since(&self, _: Mono) -> Mono {
        Mono::from_nanos(self.intact_since.load(Ordering::Relaxed))
    }
    fn watch_size(&self, _: Weak<dyn ResizeWatcher>) {}

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.disk)]
    }
}

fn plain_disk() -> Arc<dyn BlockDevice> {
    Arc::new(FaultDevice::new(FaultConfig::reliable(MIB, BLOCK)))
}

fn intact_for(rig: &Rig) -> Duration {
    let mut client = log_in_to(rig, TARGET, WEB1);
    assert!(client.vpd_page(0).unwrap().ends_with(&[0xe7]));

    let page = client.vpd_page(0xe7).unwrap();
    assert_eq!(page[..12], *b"\0\xe7\0\x18PLINTH\0\x01");
    Duration::from_micros(u64::from_be_bytes(page[20..].try_into().unwrap()))
}

#[test]
fn plain_disk_vouches_only_for_the_time_since_it_was_opened() {
    let dir = tempfile::tempdir().unwrap();
    let rig = start(dir.path(), vec![("disk", plain_disk())]);
    let before_open = reactor::clock::now();
    rig.target(1, TARGET, "disk");

    let period = intact_for(&rig);
    assert!(!period.is_zero() && period <= reactor::clock::now().since(before_open), "{period:?}");

    rig.daemon.stop();
}

#[test]
fn replica_vouches_for_its_own_period() {
    let dir = tempfile::tempdir().unwrap();
    let replica = Arc::new(Replica { disk: plain_disk(), intact_since: AtomicU64::new(0) });
    let rig = start(dir.path(), vec![("replica", replica.clone())]);
    rig.target(1, TARGET, "replica");

    let uptime = reactor::clock::now().since(Mono::ZERO);
    assert!(intact_for(&rig).as_secs() >= uptime.as_secs());

    replica.intact_since.store(Mono::NEVER.as_nanos(), Ordering::Relaxed);
    assert_eq!(intact_for(&rig), Duration::ZERO);

    rig.daemon.stop();
}
