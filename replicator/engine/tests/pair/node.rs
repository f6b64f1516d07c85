//! A test node: a replicator with a file as its disk.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use block::Registry;
use reactor::{BlockingDevice, ReactorThread};
use replicator_engine::Replicator;
use replicator_engine::cluster::ClusterInterface;
use replicator_formats::conf::options::{DiskOptions, NetOptions, ResourceOptions};
use replicator_formats::conf::request::{DeviceAction, ReplicatorReply, ReplicatorRequest};
use replicator_formats::conf::{HostAddress, MetaDisk, TransportFamily};
use replicator_formats::ondisk::change::{self, MetadataStep};
use replicator_formats::ondisk::{LogStripes, MetadataLayout, MetadataLocation, Superblock};
use testkit::ports::reserve_port;
use testkit::wait::wait_for_state;

use super::node_failures;

pub const SIZE: u64 = 64 << 20;

pub struct TestNode {
    pub reactor_thread: ReactorThread,
    pub registry: Arc<Registry>,
    pub replicator: Arc<Replicator>,
    pub disk: PathBuf,
    pub minor: u32,
}

pub fn create(path: &Path) {
    create_with(path, SIZE);
}

pub fn create_with(path: &Path, bytes: u64) {
    let layout = MetadataLayout::new(MetadataLocation::Internal, bytes, LogStripes::default()).unwrap();
    create_at(path, bytes, MetadataLocation::Internal, layout.data_sectors_max());
}

/// Creates a file of `bytes` bytes with metadata at `location`, for `sectors` sectors of data.
pub fn create_at(path: &Path, bytes: u64, location: MetadataLocation, sectors: u64) {
    let file = std::fs::File::create(path).unwrap();
    file.set_len(bytes).unwrap();

    let layout = MetadataLayout::new(location, bytes, LogStripes::default()).unwrap();
    for step in change::create(&Superblock::default(), &layout, sectors) {
        match step {
            MetadataStep::Write { offset, block } => file.write_all_at(&block[..], offset).unwrap(),
            MetadataStep::Zero { .. } | MetadataStep::Flush => {}
            other => panic!("{other:?}"),
        }
    }
}

pub type TestHandlerFn = Arc<dyn Fn(&str, u32) -> Option<i32> + Send + Sync>;

/// The handlers that were called, with their minor numbers.
pub static HANDLER_CALLS: Mutex<Vec<(String, u32)>> = Mutex::new(Vec::new());

pub fn handler(name: &str, minor: u32) -> Option<i32> {
    HANDLER_CALLS.lock().unwrap().push((name.to_owned(), minor));
    if (name, minor) == ("fence-peer", node_failures::SLOW_FENCE_MINOR) {
        node_failures::fence_when_released();
    }

    Some(match name {
        "fence-peer" if minor == node_failures::FAILING_FENCE_MINOR => 1,
        "fence-peer" => 5,
        _ => 0,
    })
}

impl TestNode {
    pub fn start(dir: &Path, minor: u32) -> TestNode {
        TestNode::start_in(dir, minor, Arc::new(()))
    }

    pub fn start_in(dir: &Path, minor: u32, cluster: Arc<dyn ClusterInterface>) -> TestNode {
        TestNode::of_cluster(dir, minor, cluster, Arc::new(handler)).attached(DiskOptions::default())
    }

    /// Returns a primary and its peer, connected and in sync, and their ports.
    pub fn two(dir: &Path) -> (TestNode, TestNode, [u16; 2]) {
        let a = TestNode::start(dir, 0);
        let b = TestNode::start(dir, 1);
        let [one, two] = ports();
        a.device(DeviceAction::Primary { force: true });
        a.connect([one, two], false);
        b.connect([two, one], false);

        for node in [&a, &b] {
            node.wait_for("the nodes are in sync", synced);
        }

        [&a, &b].into_iter().for_each(TestNode::wait_for_superblock);
        (a, b, [one, two])
    }

    /// Creates the node's resource, and attaches its disk.
    pub fn attached(self, options: DiskOptions) -> TestNode {
        let disk = self.disk.display().to_string();
        self.attached_to(disk, options)
    }

    pub fn attached_to(self, disk: String, options: DiskOptions) -> TestNode {
        self.attached_as(disk, MetaDisk::Internal, options)
    }

    pub fn attached_on(self, disk: String, meta_disk: MetaDisk) -> TestNode {
        self.attached_as(disk, meta_disk, DiskOptions::default())
    }

    pub fn attached_as(self, disk: String, meta_disk: MetaDisk, options: DiskOptions) -> TestNode {
        let minor = self.minor;
        let node = self;
        let resource = "r0".to_owned();
        node.call_ok(&ReplicatorRequest::NewResource {
            resource: resource.clone(),
            options: ResourceOptions::default(),
        });

        node.call_ok(&ReplicatorRequest::NewMinor { resource, minor, volume: 0 });
        node.call_ok(&ReplicatorRequest::Attach { minor, disk, meta_disk, options });
        node
    }

    pub fn without_resources(dir: &Path, minor: u32) -> TestNode {
        TestNode::of_cluster(dir, minor, Arc::new(()), Arc::new(handler))
    }

    pub fn of_cluster(
        dir: &Path,
        minor: u32,
        cluster: Arc<dyn ClusterInterface>,
        handler: TestHandlerFn,
    ) -> TestNode {
        // The first test installs the subscriber for all tests.
        let _ = tracing_subscriber::fmt().with_test_writer().without_time().try_init();
        let disk = dir.join(format!("disk{minor}"));
        if !disk.exists() {
            create(&disk);
        }

        let reactor_thread = ReactorThread::start("replica").unwrap();
        let registry = Arc::new(Registry::default());
        let replicator = Replicator::start(&reactor_thread, &registry, handler, cluster);
        let replicator = Arc::new(replicator.unwrap());

        replicator.follow_peer_resizes(|| ()).unwrap();
        replicator.set_snapshot_dir(dir.join(format!("kept{minor}")));
        replicator.set_revocation_root(base::Root::new(dir));

        TestNode { reactor_thread, registry, replicator, disk, minor }
    }

    pub fn call(&self, request: &ReplicatorRequest) -> ReplicatorReply {
        self.replicator.call(request)
    }

    pub fn call_ok(&self, request: &ReplicatorRequest) -> String {
        let reply = self.call(request);
        assert_eq!((reply.code, reply.stderr.as_str()), (0, ""), "{request:?}");
        reply.stdout
    }

    pub fn device(&self, action: DeviceAction) -> String {
        self.call_ok(&ReplicatorRequest::Device { minor: self.minor, action })
    }

    pub fn connect(&self, ports: [u16; 2], two_primaries: bool) {
        self.connect_as(ports, two_primaries, false);
    }

    pub fn connect_as(&self, ports: [u16; 2], two_primaries: bool, tentative: bool) {
        let options = NetOptions {
            allow_two_primaries: two_primaries,
            verify_alg: "crc32c".into(),
            csums_alg: "md5".into(),
            connect_int_seconds: 1,
            ..NetOptions::default()
        };
        self.connect_with(ports, options, tentative);
    }

    pub fn connect_with(&self, ports: [u16; 2], options: NetOptions, tentative: bool) {
        let address = |port| HostAddress { family: TransportFamily::Ipv4, ip: "127.0.0.1".into(), port };
        self.call_ok(&ReplicatorRequest::Connect {
            resource: "r0".into(),
            local: address(ports[0]),
            peer: address(ports[1]),
            options,
            discard_my_data: false,
            tentative,
        });
    }

    pub fn wait_for(&self, what: &str, found: impl Fn(&str) -> bool) {
        let status = || self.call_ok(&ReplicatorRequest::Status { resource: Some("r0".into()) });
        wait_for_state(what, status, |status| found(status));
    }

    /// Waits until the state that the status shows is durable. `resume-io` replies only then, and leaves a running device as it is.
    pub fn wait_for_superblock(&self) {
        self.device(DeviceAction::ResumeIo);
    }

    pub fn open(&self) -> BlockingDevice {
        BlockingDevice::open(self.registry.get(&format!("/dev/drbd{}", self.minor)).unwrap()).unwrap()
    }

    pub fn bytes(&self, offset: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        std::fs::File::open(&self.disk).unwrap().read_exact_at(&mut bytes, offset).unwrap();
        bytes
    }

    pub fn stop(self) {
        drop(self.replicator);
        self.reactor_thread.stop();
        self.reactor_thread.join();
    }
}

pub fn ports() -> [u16; 2] {
    [reserve_port(), reserve_port()]
}

pub fn synced(status: &str) -> bool {
    status.contains("replication:Established peer-disk:UpToDate") && status.contains("\n  disk:UpToDate")
}
