//! Tests that a delayed write is ordered with those of other sessions, and still completes.

use block::MemoryDevice;

use super::lun_changes::{log_in_to, start};
use super::*;

#[test]
fn stalled_write_does_not_land_after_a_write_from_another_session() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultDevice::new(FaultConfig::reliable(MIB, BLOCK));
    let rig = start(dir.path(), vec![("sticky", Arc::new(InlineProgressDevice(disk.clone())))]);
    rig.configure("sticky");

    let mut fenced = log_in_to(&rig, TARGET, WEB1);
    let stall = disk.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Stall).within(0..512));
    fenced.write(0, 4096, &[1; 4096]).unwrap();
    wait_for("a stalled request", || !disk.in_flight().is_empty());

    let mut survivor = log_in_to(&rig, TARGET, &format!("{WEB1}.survivor"));
    survivor.write(1, 512, &[2; 512]).unwrap();
    survivor.write(100, 512, &[3; 512]).unwrap();
    assert_eq!(survivor.wait_for_status().unwrap(), 0);

    disk.clear(stall);

    // The disk completes a request on the thread that submitted it.
    fenced.start_read(200, 1).unwrap();
    assert_eq!(
        [
            fenced.wait_for_status().unwrap(),
            fenced.wait_for_status().unwrap(),
            survivor.wait_for_status().unwrap()
        ],
        [0; 3]
    );

    let mut found = [0; 1024];
    disk.visible(0, &mut found);
    assert_eq!((found[0], found[512]), (1, 2));

    rig.daemon.stop();
}

#[test]
fn delayed_writes_of_an_idle_initiator_complete_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let disk = MemoryDevice::new(MIB, BLOCK);
    let rig = start(dir.path(), vec![("disk", Arc::new(disk.clone()))]);
    rig.configure("disk");
    rig.manage(1, (Mode::Device, Op::Update), 1, "iops_limit=1");

    let _other = log_in_to(&rig, TARGET, &format!("{WEB1}.other"));
    let mut client = log_in_to(&rig, TARGET, WEB1);

    for n in 1..=3 {
        client.write(0, 512, &[n; 512]).unwrap();
    }

    assert_eq!([(); 3].map(|()| client.wait_for_status().unwrap()), [0; 3]);
    assert_eq!(BlockingDevice::open(Arc::new(disk)).unwrap().read(0, 512).unwrap()[0], 3);

    rig.daemon.stop();
}
