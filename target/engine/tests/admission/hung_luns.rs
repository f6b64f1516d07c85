//! Tests that a hung LUN delays only what has to be ordered after its requests.

use std::sync::Mutex;

use block::{IoErrorKind, MemoryDevice};
use target_config::service_targets::ServiceTargetOp;
use target_engine::{FenceError, Keeper, KeepingPool};

use super::lun_changes::{log_in_to, start};
use super::service_targets::{ensure_lun, rig, target};
use super::*;

const OTHER: &str = "iqn.2001-04.com.example:other";
const RESERVE: [u8; 1] = [0x16];

fn hang_write(client: &mut Client, disk: &FaultDevice) -> impl FnOnce() + use<> {
    let stall = disk.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Stall).within(0..512));
    client.write(0, 512, &[1; 512]).unwrap();
    wait_for("a stalled request", || !disk.in_flight().is_empty());

    let disk = disk.clone();
    move || disk.clear(stall)
}

/// The disk completes a request on the thread that submitted it. New sessions are spread over the threads, so this reads on each.
fn complete_requests(rig: &Rig) {
    let log_in = |number| Client::login(rig.at, &format!("{WEB1}.{number}"), None).unwrap().unwrap();

    for mut reader in [0, 1, 2, 3].map(log_in) {
        assert_eq!(reader.read(100).unwrap(), 0);
    }
}

#[test]
fn new_login_uses_the_healthy_lun_and_waits_only_on_the_hung_one() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultDevice::new(FaultConfig::reliable(MIB, BLOCK));
    let hung: Arc<dyn BlockDevice> = Arc::new(InlineProgressDevice(disk.clone()));
    let rig = start(dir.path(), vec![("hung", hung), ("healthy", Arc::new(MemoryDevice::new(MIB, BLOCK)))]);
    rig.configure("hung");
    rig.manage(1, (Mode::Device, Op::New), 2, "path=healthy");

    let mut old = rig.login("4/1/1").unwrap();
    old.lun = 2;
    assert_eq!(old.execute_for_sense(&RESERVE, &[]).unwrap(), None);
    old.lun = 1;
    let recover = hang_write(&mut old, &disk);

    // The second login finds the first session already replaced.
    drop(rig.login("4/1/1").unwrap());
    let mut new = rig.login("4/1/1").unwrap();
    new.write(0, 512, &[2; 512]).unwrap();
    new.write(8, 512, &[3; 512]).unwrap();

    new.lun = 2;
    assert_eq!(new.execute_for_sense(&RESERVE, &[]).unwrap(), None, "the old reservation has ended");
    assert_eq!(new.read(0).unwrap(), 0);

    let first_byte = |block: u64| {
        let mut found = [0; 512];
        disk.visible(block * 512, &mut found);
        found[0]
    };
    assert_eq!((disk.in_flight().len(), first_byte(8)), (1, 0), "no command may overtake the old write");

    recover();
    complete_requests(&rig);
    assert_eq!([(); 2].map(|()| new.wait_for_status().unwrap()), [0; 2]);
    assert_eq!([0, 8].map(first_byte), [2, 3]);

    rig.daemon.stop();
}

#[test]
fn reset_and_fence_wait_for_the_write_of_a_replaced_session() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultDevice::new(FaultConfig::reliable(MIB, BLOCK));
    let rig = start(dir.path(), vec![("hung", Arc::new(InlineProgressDevice(disk.clone())))]);
    rig.configure("hung");

    let recover = hang_write(&mut rig.login("4/1/1").unwrap(), &disk);
    let mut new = rig.login("4/2/2").unwrap();
    assert!(!new.reset_unit(Duration::from_millis(200)).unwrap());

    let admission = rig.daemon.admission();
    let fence = || admission.close(&node("4/1/1"), &[], Duration::from_millis(50)).unwrap_err().to_string();
    wait_for_state("the error names the LUN", fence, |error| error.contains(&format!("{TARGET} lun 1")));

    recover();
    complete_requests(&rig);
    assert!(new.wait_for_reset(TEST_TIMEOUT).unwrap());

    rig.daemon.stop();
}

#[test]
fn closing_a_target_with_a_hung_lun_does_not_block_the_control_plane() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultDevice::new(FaultConfig::reliable(MIB, BLOCK));
    let (rig, ..) = rig(dir.path(), Arc::new(InlineProgressDevice(disk.clone())));
    let handle = rig.daemon.handle();
    for step in [target(Vec::new()), ensure_lun(), ServiceTargetOp::Open] {
        handle.serve(TARGET, &step).unwrap();
    }

    let recover = hang_write(&mut rig.login("4/1/1").unwrap(), &disk);
    std::thread::scope(|scope| {
        let close = scope.spawn(|| handle.serve(TARGET, &ServiceTargetOp::Closed));
        wait_for("the close", || !handle.is_service_open(TARGET));
        assert!(!close.is_finished(), "the write is still in flight");

        // Any worker may have to complete the write, and only an open target has sessions.
        recover();
        handle.serve(TARGET, &ServiceTargetOp::Open).unwrap();
        complete_requests(&rig);
        close.join().unwrap().unwrap();
    });

    rig.daemon.stop();
}

/// Completes the requests of a disk that another target's LUN is on too.
fn complete_requests_through_other(rig: &Rig) {
    for mut reader in [0, 1, 2, 3].map(|number| log_in_to(rig, OTHER, &format!("{WEB1}.{number}"))) {
        assert_eq!(reader.read(100).unwrap(), 0);
    }
}

#[test]
fn deleting_a_hung_target_delays_only_its_own_reply() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultDevice::new(FaultConfig::reliable(MIB, BLOCK));
    let rig = start(dir.path(), vec![("hung", Arc::new(InlineProgressDevice(disk.clone())))]);
    rig.configure("hung");

    let handle = rig.daemon.handle();
    let recover = hang_write(&mut rig.login("4/1/1").unwrap(), &disk);
    let request = MgmtRequest { tid: 1, force: true, ..MgmtRequest::new(Mode::Target, Op::Delete) };
    let socket = rig.daemon.socket_path();

    std::thread::scope(|scope| {
        let delete = scope.spawn(|| mgmt_socket::call(socket, &request).unwrap());
        wait_for("the deletion", || handle.summary().unwrap().targets.is_empty());

        // The deletion must not wait for the sessions of a target that reuses its ID.
        rig.target(1, OTHER, "hung");
        let _session = log_in_to(&rig, OTHER, WEB1);
        assert!(!delete.is_finished(), "the write is still in flight");

        rig.manage(2, (Mode::Target, Op::New), 0, &format!("targetname={TARGET}"));
        let again = MgmtRequest {
            tid: 2,
            lun: 1,
            payload: "path=hung".into(),
            ..MgmtRequest::new(Mode::Device, Op::New)
        };
        assert!(handle.apply(&again).is_err(), "the old LUN may still write");

        recover();
        complete_requests_through_other(&rig);
        assert!(matches!(delete.join().unwrap(), ClientReply::Text(_)));
        handle.apply(&again).unwrap();
    });

    rig.daemon.stop();
}

#[test]
fn removing_a_hung_lun_of_a_service_delays_only_its_own_reply() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultDevice::new(FaultConfig::reliable(MIB, BLOCK));
    let (rig, ..) = rig(dir.path(), Arc::new(InlineProgressDevice(disk.clone())));
    let handle = rig.daemon.handle();
    for step in [target(Vec::new()), ensure_lun(), ServiceTargetOp::Open] {
        handle.serve(TARGET, &step).unwrap();
    }

    let mut client = rig.login("4/1/1").unwrap();
    let recover = hang_write(&mut client, &disk);
    std::thread::scope(|scope| {
        let remove = scope.spawn(|| handle.serve(TARGET, &ServiceTargetOp::RemoveLun(1)));
        wait_for("the removal", || handle.luns_backed_by("disk").is_empty());

        rig.target(1, OTHER, "disk");
        assert!(!remove.is_finished(), "the write is still in flight");

        recover();
        complete_requests_through_other(&rig);
        remove.join().unwrap().unwrap();
    });

    rig.daemon.stop();
}

#[test]
fn fence_is_confirmed_only_once_the_pools_of_its_node_have_stored_it() {
    const WEB2: &str = "iqn.2004-10.com.example:web2";
    const TIMEOUT: Duration = Duration::from_millis(200);

    let dir = tempfile::tempdir().unwrap();
    let (rig, services, _) = rig(dir.path(), Arc::new(MemoryDevice::new(MIB, BLOCK)));
    let add_pool = |name: &str, initiator: &str, keeper: Keeper| {
        let initiators = [initiator.to_owned()].into();
        services
            .keepers
            .set(name, KeepingPool { name: name.into(), is_clustered: false, initiators, keeper });
    };

    let unanswered = Mutex::new(Vec::new());
    add_pool("hung", WEB1, Arc::new(move |_, done| unanswered.lock().unwrap().push(done)));
    add_pool("healthy", WEB2, Arc::new(|_, done| done(Ok(()))));

    for step in [target(Vec::new()), ensure_lun(), ServiceTargetOp::Open] {
        rig.daemon.handle().serve(TARGET, &step).unwrap();
    }
    for (initiator, incarnation) in [(WEB1, "1/1/1"), (WEB2, "2/1/1")] {
        Client::login(rig.at, initiator, Some(&node(incarnation))).unwrap().unwrap();
    }

    let admission = rig.daemon.admission();
    let expect_unstored = |last: &str| {
        let fence =
            || admission.close(&node(last), &[], TIMEOUT).expect_err("the fence is not on the pool's disk");
        wait_for(
            "the pool's refusal",
            || matches!(fence(), FenceError::NotInPools(_, pools) if pools == ["hung"]),
        );
    };

    expect_unstored("1/1/1");
    admission.close(&node("2/1/1"), &[], TEST_TIMEOUT).unwrap();
    admission.close(&node("3/1/1"), &[WEB2.to_uppercase()], TEST_TIMEOUT).unwrap();

    // This node could have any name.
    expect_unstored("4/1/1");

    add_pool("hung", WEB1, Arc::new(|_, done| done(Err(IoErrorKind::Gone.into()))));
    expect_unstored("1/1/1");

    add_pool("hung", WEB1, Arc::new(|_, done| done(Ok(()))));
    admission.close(&node("1/1/1"), &[], TEST_TIMEOUT).unwrap();

    rig.daemon.stop();
}
