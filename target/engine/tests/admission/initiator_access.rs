//! Tests per-initiator access rights, including changes to them while commands are in flight.

use block::MemoryDevice;
use iscsi::pdu::LoginStage::{FullFeature, Operational};
use target_config::batch::{Batch, BatchResult};
use testkit::wait::wait_for;

use super::lun_changes::{log_in_to, start};
use super::*;

const READER: &str = "iqn.2004-10.com.example:reader";
/// DATA PROTECT, WRITE PROTECTED.
const PROTECTED: Option<(u8, u8)> = Some((7, 0x27));
const WRITE: [u8; 9] = [0x2a, 0, 0, 0, 0, 0, 0, 0, 1];
const DATA: [u8; 512] = [7; 512];

fn map(rig: &Rig, lun: u64, initiators: &str) {
    rig.manage(1, (Mode::Device, Op::Update), lun, &format!("initiators={initiators}"));
}

fn is_blank(disk: &MemoryDevice) -> bool {
    BlockingDevice::open(Arc::new(disk.clone())).unwrap().read(0, 65536).unwrap().iter().all(|&b| b == 0)
}

#[test]
fn read_only_initiator_cannot_modify_data_or_restrict_others() {
    let dir = tempfile::tempdir().unwrap();
    let disk = MemoryDevice::new(MIB, BLOCK);
    let rig = start(dir.path(), vec![("disk", Arc::new(disk.clone()))]);
    rig.configure("disk");
    rig.manage(1, (Mode::Device, Op::Update), 1, "removable=1");
    map(&rig, 1, &format!("{WEB1} */ro"));

    let mut writer = log_in_to(&rig, TARGET, WEB1);
    let mut reader = log_in_to(&rig, TARGET, READER);

    // The Control mode page with SWP set.
    let protect = [0, 0, 0, 0, 0x0a, 0x0a, 0, 0x10, 0x08, 0x40, 0, 0, 0xff, 0xff, 0, 0];
    let compared = [[0; 512], DATA].concat();
    let commands: [(&[u8], &[u8]); 16] = [
        (&[0x0a, 0, 0, 0, 1], &DATA),
        (&WRITE, &DATA),
        (&[0xaa, 0, 0, 0, 0, 0, 0, 0, 0, 1], &DATA),
        (&[0x8a, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1], &DATA),
        (&[0x2e, 0, 0, 0, 0, 0, 0, 0, 1], &DATA),
        (&[0x41, 0, 0, 0, 0, 0, 0, 0, 1], &DATA),
        (&[0x93, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1], &DATA),
        (&[0x89, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1], &compared),
        (&[0x8b, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1], &DATA),
        (&[0x04], &[]),
        (&[0x48, 0x81, 0, 0, 0, 0, 0, 0, 5], &[1, 0, 0, 1, 9]),
        (&[0x15, 0x10, 0, 0, 16], &protect),
        (&[0x55, 0x10], &[]),
        (&[0x5f, 0, 0, 0, 0, 0, 0, 0, 24], &[0; 24]),
        (&[0xa4, 0x0a], &[]),
        (&[0x1b, 0, 0, 0, 2], &[]),
    ];

    for (cdb, data) in commands {
        assert_eq!(reader.execute_for_sense(cdb, data).unwrap(), PROTECTED, "{cdb:02x?}");
    }

    assert_eq!(
        reader.execute_for_sense(&[0x1b, 0, 0, 0, 1], &[]).unwrap(),
        None,
        "a read-only initiator may send START UNIT"
    );
    assert!(reader.read(0).unwrap() == 0 && is_blank(&disk));
    assert_eq!(writer.execute_for_sense(&WRITE, &DATA).unwrap(), None);

    map(&rig, 1, &format!("{READER} */ro"));
    assert_eq!(writer.execute_for_sense(&WRITE, &DATA).unwrap(), PROTECTED);
    assert_eq!(reader.execute_for_sense(&WRITE, &DATA).unwrap(), None);

    rig.daemon.stop();
}

#[test]
fn xcopy_does_not_write_to_protected_hidden_or_unmapped_lun() {
    let dir = tempfile::tempdir().unwrap();
    let disk = MemoryDevice::new(MIB, BLOCK);
    let source = FaultDevice::new(FaultConfig::reliable(MIB, BLOCK));
    let devices: Vec<(&str, Arc<dyn BlockDevice>)> =
        vec![("source", Arc::new(InlineProgressDevice(source.clone()))), ("disk", Arc::new(disk.clone()))];
    let rig = start(dir.path(), devices);

    BlockingDevice::open(Arc::new(InlineProgressDevice(source.clone())))
        .unwrap()
        .write(0, &[7; 4096], true)
        .unwrap();

    rig.configure("source");
    rig.manage(1, (Mode::Device, Op::New), 2, "path=disk");
    rig.manage(1, (Mode::Device, Op::Update), 2, "scsi_id=second");

    let mut client = log_in_to(&rig, TARGET, WEB1);
    let copy = |client: &mut Client, initiators: &str| {
        map(&rig, 2, initiators);
        assert_eq!(client.execute_for_sense(&[0], &[]).unwrap(), None);
        client.copy("second", 8).unwrap();
    };

    for initiators in ["*/ro", READER] {
        copy(&mut client, initiators);
        assert!(client.wait_for_status().unwrap() != 0 && is_blank(&disk), "{initiators}");
    }

    let stall = source.inject(Fault::whole_device(FaultScope::Reads, FaultEffect::Stall));
    copy(&mut client, "*");
    wait_for("a stalled request", || !source.in_flight().is_empty());
    map(&rig, 2, READER);
    source.clear(stall);

    // The disk completes a stalled request when it receives the next request. The first of the two commands below gets a unit
    // attention.
    client.start_test_unit_ready().unwrap();
    client.write(64, 512, &DATA).unwrap();

    let statuses = [(); 3].map(|()| client.wait_for_status().unwrap());
    assert!(statuses.iter().filter(|status| **status == 0).count() == 1 && is_blank(&disk), "{statuses:?}");

    copy(&mut client, "*");
    assert!(client.wait_for_status().unwrap() == 0 && !is_blank(&disk));

    rig.daemon.stop();
}

#[test]
fn queued_writes_of_read_only_initiator_fail_after_lun_is_unmapped() {
    let dir = tempfile::tempdir().unwrap();
    let disk = MemoryDevice::new(MIB, BLOCK);
    let rig = start(dir.path(), vec![("disk", Arc::new(disk.clone()))]);
    rig.configure("disk");
    rig.manage(1, (Mode::Device, Op::Update), 1, "iops_limit=2");
    map(&rig, 1, "*/ro");

    let mut reader = log_in_to(&rig, TARGET, READER);
    for n in 0..5 {
        reader.write(n, 512, &DATA).unwrap();
    }

    // The rate limit does not delay this command, so its reply shows that the writes have arrived.
    reader.start_test_unit_ready().unwrap();
    let before = (0..).take_while(|_| reader.wait_for_status().unwrap() != 0).count();
    map(&rig, 1, "none");

    let statuses: Vec<u8> = (before..5).map(|_| reader.wait_for_status().unwrap()).collect();
    assert!(!statuses.contains(&0) && is_blank(&disk), "{statuses:?}");

    rig.daemon.stop();
}

#[test]
fn removed_portal_rejects_logins_and_force_closes_its_sessions() {
    let dir = tempfile::tempdir().unwrap();
    let rig = start(dir.path(), vec![("disk", Arc::new(MemoryDevice::new(MIB, BLOCK)))]);
    rig.configure("disk");

    let mut client = log_in_to(&rig, TARGET, WEB1);
    let excluded = |payload: String| {
        let change = MgmtRequest { tid: 1, payload, ..MgmtRequest::new(Mode::Target, Op::Update) };
        let batch =
            Batch { base_revision: u64::MAX, force: true, groups: vec![vec![change]], listed: vec![] };
        let reply = mgmt_socket::call(rig.daemon.socket_path(), &batch.request().unwrap()).unwrap();
        let ClientReply::Text(text) = reply else { panic!("{reply:?}") };
        let done: BatchResult = serde_json::from_str(&text).unwrap();

        assert_eq!(done.failed, [None]);
        done.excluded.len()
    };

    let logs_in = |name: &str| {
        let text = format!("InitiatorName={name}\0TargetName={TARGET}\0");
        Client::connect(rig.at).unwrap().log_in((Operational, FullFeature), &text).unwrap().is_ok()
    };

    assert_eq!(excluded(format!("Portals={}", rig.at)), 0);
    assert_eq!(excluded(format!("InitiatorAccounts={READER}/nobody")), 0);
    assert!(!logs_in(READER) && !logs_in(&READER.replace("reader", "READER")));
    assert_eq!(client.read(0).unwrap(), 0);
    assert_eq!(excluded(format!("Portals=127.0.0.2:{}", rig.at.port())), 1);
    assert!(!logs_in(WEB1));

    while client.read(0).is_ok() {}

    rig.daemon.stop();
}
