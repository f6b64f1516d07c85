//! Tests LUNs that change, or are reached through two targets, while commands are in flight.

use std::time::Instant;

use block::MemoryDevice;
use iscsi::pdu::LoginStage::{FullFeature, Operational};
use runtime::health;
use testkit::wait::wait_for;

use super::*;

const OTHER: &str = "iqn.2001-04.com.example:other";

pub fn start(dir: &Path, devices: Vec<(&str, Arc<dyn BlockDevice>)>) -> Rig {
    let registry = Arc::new(Registry::default());
    for (name, device) in devices {
        registry.insert(name, device).unwrap();
    }

    Rig::start(dir, &registry)
}

pub fn log_in_to(rig: &Rig, target: &str, initiator: &str) -> Client {
    let mut client = Client::connect(rig.at).unwrap();
    let text = format!("InitiatorName={initiator}\0TargetName={target}\0InitialR2T=Yes\0");
    client.log_in((Operational, FullFeature), &text).unwrap().unwrap();
    client
}

#[test]
fn reset_waits_for_writes_received_through_another_target() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultDevice::new(FaultConfig::reliable(MIB, BLOCK));
    let rig = start(dir.path(), vec![("sticky", Arc::new(InlineProgressDevice(disk.clone())))]);

    for (tid, name) in [(1, TARGET), (2, OTHER)] {
        rig.target(tid, name, "sticky");
        rig.manage(tid, (Mode::Device, Op::Update), 1, "scsi_id=one,scsi_sn=one");
    }

    let mut first = log_in_to(&rig, TARGET, WEB1);
    let mut second = log_in_to(&rig, OTHER, WEB1);
    let stall = disk.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Stall));
    first.write(0, 4096, &[7; 4096]).unwrap();
    wait_for("a stalled request", || !disk.in_flight().is_empty());
    assert!(!second.reset_unit(Duration::from_millis(200)).unwrap(), "the write is still in flight");

    disk.clear(stall);

    // The disk completes a request on the thread that submitted it.
    let until = Instant::now() + TEST_TIMEOUT;
    while !second.wait_for_reset(Duration::from_millis(20)).unwrap() {
        assert!(Instant::now() < until, "the reset timed out");
        // Ignore the result, because this read gets a unit attention or finds its session closed.
        let _ = log_in_to(&rig, TARGET, &format!("{WEB1}.poke")).read(100);
    }

    rig.daemon.stop();
}

#[test]
fn queued_writes_do_not_reach_replacement_backing_store() {
    let dir = tempfile::tempdir().unwrap();
    let old = MemoryDevice::new(MIB, BLOCK);
    let new = MemoryDevice::new(MIB, BLOCK);
    let rig = start(dir.path(), vec![("old", Arc::new(old)), ("new", Arc::new(new.clone()))]);

    rig.configure("old");
    rig.manage(1, (Mode::Device, Op::Update), 1, "iops_limit=2");

    let mut client = log_in_to(&rig, TARGET, WEB1);
    for n in 0..3 {
        client.write(n * 8, 4096, &[7; 4096]).unwrap();
    }

    // The rate limit delays neither this command nor the first write.
    client.start_test_unit_ready().unwrap();
    assert_eq!([client.wait_for_status().unwrap(), client.wait_for_status().unwrap()], [0, 0]);

    rig.manage(1, (Mode::Device, Op::Update), 1, "online=0");
    for n in 3..6 {
        client.write(n * 8, 4096, &[7; 4096]).unwrap();
    }

    client.start_test_unit_ready().unwrap();
    assert_ne!(client.wait_for_status().unwrap(), 0, "the LUN must be offline");

    rig.manage(1, (Mode::Device, Op::Update), 1, "path=new");
    let statuses: Vec<u8> = (0..5).map(|_| client.wait_for_status().unwrap()).collect();
    let found = BlockingDevice::open(Arc::new(new)).unwrap().read(0, 24576).unwrap();
    assert!(found.iter().all(|&b| b == 0), "{statuses:?}");
    assert_ne!(statuses[4], 0, "a write that reached no backing store must fail");

    rig.daemon.stop();
}

#[test]
fn xcopy_does_not_continue_on_replacement_backing_store() {
    let dir = tempfile::tempdir().unwrap();
    let source = FaultDevice::new(FaultConfig::reliable(MIB, BLOCK));
    let old = MemoryDevice::new(MIB, BLOCK);
    let new = MemoryDevice::new(MIB, BLOCK);
    let devices: Vec<(&str, Arc<dyn BlockDevice>)> = vec![
        ("source", Arc::new(InlineProgressDevice(source.clone()))),
        ("old", Arc::new(old)),
        ("new", Arc::new(new.clone())),
    ];

    let rig = start(dir.path(), devices);
    BlockingDevice::open(Arc::new(InlineProgressDevice(source.clone())))
        .unwrap()
        .write(0, &[7; 4096], true)
        .unwrap();

    rig.configure("source");
    rig.manage(1, (Mode::Device, Op::New), 2, "path=old");
    rig.manage(1, (Mode::Device, Op::Update), 2, "scsi_id=second");

    let mut client = log_in_to(&rig, TARGET, WEB1);
    client.copy("second", 8).unwrap();
    assert_eq!(client.wait_for_status().unwrap(), 0, "an undisturbed copy must succeed");

    let stall = source.inject(Fault::whole_device(FaultScope::Reads, FaultEffect::Stall));
    client.copy("second", 8).unwrap();
    wait_for("a stalled request", || !source.in_flight().is_empty());

    let delete = MgmtRequest { tid: 1, lun: 2, ..MgmtRequest::new(Mode::Device, Op::Delete) };
    let reply = mgmt_socket::call(rig.daemon.socket_path(), &delete).unwrap();
    assert!(!matches!(reply, ClientReply::Text(_)), "deleting a LUN that is in use must fail: {reply:?}");

    rig.manage(1, (Mode::Device, Op::Update), 2, "online=0,path=new");
    rig.manage(1, (Mode::Device, Op::Update), 2, "online=1");
    source.clear(stall);

    // The disk completes the copy's stalled read when the same reactor thread submits another request.
    client.read(0).unwrap();
    client.wait_for_status().unwrap();

    let found = BlockingDevice::open(Arc::new(new)).unwrap().read(0, 4096).unwrap();
    assert!(found.iter().all(|&b| b == 0), "data for the old backing store was written to the new one");

    rig.daemon.stop();
}

#[test]
fn lun_identity_cannot_change_during_sanitize() {
    let dir = tempfile::tempdir().unwrap();

    // Sanitizing a disk of this size takes minutes.
    let rig = start(dir.path(), vec![("large", Arc::new(MemoryDevice::new(16 << 30, BLOCK)))]);
    rig.configure("large");

    let mut client = log_in_to(&rig, TARGET, WEB1);
    rig.manage(1, (Mode::Device, Op::Update), 1, "scsi_sn=one");
    assert_ne!(client.read(0).unwrap(), 0, "expected a unit attention for the new serial number");
    assert_eq!(client.sanitize().unwrap(), 0);

    for payload in ["scsi_id=other", "scsi_sn=other"] {
        let request = MgmtRequest {
            tid: 1,
            lun: 1,
            payload: payload.into(),
            ..MgmtRequest::new(Mode::Device, Op::Update)
        };

        let reply = mgmt_socket::call(rig.daemon.socket_path(), &request).unwrap();
        assert!(!matches!(reply, ClientReply::Text(_)), "{payload}: {reply:?}");
    }

    rig.manage(1, (Mode::Device, Op::Update), 1, "scsi_sn=one,vendor_id=OTHER");
    assert_ne!(client.read(0).unwrap(), 0);
    assert_ne!(client.read(0).unwrap(), 0, "the sanitize operation must still be running");

    rig.daemon.stop();
}

#[test]
fn backing_store_is_flushed_before_lun_releases_it() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultDevice::new(FaultConfig { volatile_cache: true, ..FaultConfig::reliable(MIB, BLOCK) });
    let other = MemoryDevice::new(MIB, BLOCK);
    let devices: Vec<(&str, Arc<dyn BlockDevice>)> =
        vec![("sticky", Arc::new(InlineProgressDevice(disk.clone()))), ("other", Arc::new(other))];
    let rig = start(dir.path(), devices);

    rig.configure("sticky");
    let write = || {
        let mut client = log_in_to(&rig, TARGET, WEB1);
        client.write(0, 4096, &[7; 4096]).unwrap();
        assert_eq!(client.wait_for_status().unwrap(), 0);
        assert!(disk.unflushed_blocks() > 0);
    };

    write();
    rig.manage(1, (Mode::Device, Op::Update), 1, "online=0,path=other");
    assert_eq!(disk.unflushed_blocks(), 0, "replacing the backing store must flush it");

    rig.manage(1, (Mode::Device, Op::Update), 1, "online=0,path=sticky");
    write();
    rig.manage(1, (Mode::Device, Op::Delete), 1, "");
    assert_eq!(disk.unflushed_blocks(), 0, "deleting the LUN must flush its backing store");

    rig.daemon.stop();
}

#[test]
fn lun_with_a_fenced_backing_store_is_reported_until_it_is_deleted() {
    const NAME: &str = "iqn.2001-04.com.example:fenced";

    let dir = tempfile::tempdir().unwrap();
    let gate = Arc::new(block::Gate::new(block::FencedReads::Served));
    let disk = block::GatedDevice::new(Arc::new(MemoryDevice::new(MIB, BLOCK)), Arc::clone(&gate));
    let rig = start(dir.path(), vec![("gated", Arc::new(disk))]);

    rig.target(1, NAME, "gated");
    let is_reported = || health::verdict().problems().any(|problem| problem.to_string().contains(NAME));
    let mut client = log_in_to(&rig, NAME, WEB1);
    let mut write = || client.write(0, 512, &[1; 512]).and_then(|()| client.wait_for_status()).unwrap();

    assert!(write() == 0 && !is_reported());
    assert!(gate.set(block::GateState::Fenced { epoch: 1 }));
    assert!(gate.set(block::GateState::Open { epoch: 2 }));
    assert!(write() != 0 && is_reported());

    rig.manage(1, (Mode::Device, Op::Delete), 1, "");
    wait_for("the report to end", || !is_reported());
    rig.daemon.stop();
}
