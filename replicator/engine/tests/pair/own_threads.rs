//! A resource with a `cpu-mask` next to one without.

use std::path::Path;

use replicator_formats::conf::options::{DiskOptions, NetOptions, ResourceOptions};
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};
use replicator_formats::conf::{HostAddress, MetaDisk, TransportFamily};
use testkit::wait::wait_for_state;

use super::node::{TestNode, create, ports, synced};

const RESOURCE: &str = "masked";
const MINOR: u32 = 7;

fn address(port: u16) -> HostAddress {
    HostAddress { family: TransportFamily::Ipv4, ip: "127.0.0.1".into(), port }
}

fn add_masked_resource(node: &TestNode, disk: &Path, resync_after: Option<u32>) {
    create(disk);
    let options = ResourceOptions { cpu_mask: "ffffffff".into(), ..ResourceOptions::default() };

    node.call_ok(&ReplicatorRequest::NewResource { resource: RESOURCE.into(), options });
    node.call_ok(&ReplicatorRequest::NewMinor { resource: RESOURCE.into(), minor: MINOR, volume: 0 });
    node.call_ok(&ReplicatorRequest::Attach {
        minor: MINOR,
        disk: disk.display().to_string(),
        meta_disk: MetaDisk::Internal,
        options: DiskOptions { resync_after, ..DiskOptions::default() },
    });
}

fn connect(node: &TestNode, [local, peer]: [u16; 2]) {
    node.call_ok(&ReplicatorRequest::Connect {
        resource: RESOURCE.into(),
        local: address(local),
        peer: address(peer),
        options: NetOptions { connect_int_seconds: 1, ..NetOptions::default() },
        discard_my_data: false,
        tentative: false,
    });
}

fn wait_for(node: &TestNode, what: &str, found: impl Fn(&str) -> bool) {
    let status = || node.call_ok(&ReplicatorRequest::Status { resource: Some(RESOURCE.into()) });

    wait_for_state(what, status, |status| found(status));
}

#[test]
fn resource_on_its_own_thread_resyncs_after_one_on_the_shared_thread() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, _) = TestNode::two(dir.path());
    a.device(DeviceAction::PauseSync);

    let [one, two] = ports();
    add_masked_resource(&a, &dir.path().join("a"), Some(a.minor));
    add_masked_resource(&b, &dir.path().join("b"), None);
    a.call_ok(&ReplicatorRequest::Device { minor: MINOR, action: DeviceAction::Primary { force: true } });
    connect(&a, [one, two]);
    connect(&b, [two, one]);
    wait_for(&a, "the resync waits", |status| status.contains("PausedSyncS"));

    a.device(DeviceAction::ResumeSync);
    wait_for(&a, "the resync has finished", synced);

    a.call_ok(&ReplicatorRequest::Disconnect { local: address(one), peer: address(two), force: false });
    wait_for(&a, "it is disconnected", |status| !status.contains("peer"));
    a.wait_for("the other resource stays connected", synced);

    [a, b].into_iter().for_each(TestNode::stop);
}

#[test]
fn status_and_minors_span_all_threads() {
    let dir = tempfile::tempdir().unwrap();
    let node = TestNode::start(dir.path(), 0);
    add_masked_resource(&node, &dir.path().join("masked"), None);

    let threads = std::fs::read_dir("/proc/self/task").unwrap();
    let mut names =
        threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("comm")).ok());
    assert!(names.any(|name| name == "replica-masked\n"));

    let status = node.call_ok(&ReplicatorRequest::Status { resource: None });
    let resources = Vec::from_iter(status.lines().filter_map(|line| Some(line.split_once(" role:")?.0)));
    assert_eq!(resources, [RESOURCE, "r0"]);

    let take_minor = ReplicatorRequest::NewMinor { resource: "r0".into(), minor: MINOR, volume: 1 };
    assert!(node.call(&take_minor).stderr.contains("Minor or volume exists already"));

    node.call_ok(&ReplicatorRequest::Down { resource: RESOURCE.into() });
    node.call_ok(&take_minor);
    let role = node.call_ok(&ReplicatorRequest::Device { minor: MINOR, action: DeviceAction::Role });
    assert_eq!(role, "Unconfigured\n");

    node.stop();
}
