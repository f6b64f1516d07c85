//! Tests state that an administrator may leave behind: suspended I/O, dual primary allowed for a migration, and disks declared
//! equal without a sync.

use std::sync::mpsc::{Receiver, channel};

use replicator_engine::{CallingProcess, PersistedConfig, api};
use replicator_formats::conf::request::OptionChanges;
use testkit::wait::wait_for;

use super::*;

/// Returns the identities of two unrelated processes.
fn callers() -> (CallingProcess, CallingProcess) {
    let one = || {
        let mut program = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let caller = CallingProcess::of(program.id().cast_signed());
        program.kill().unwrap();
        program.wait().unwrap();
        caller
    };
    (one(), one())
}

fn call_as(node: &TestNode, action: DeviceAction, by: &CallingProcess) -> ReplicatorReply {
    node.replicator.call_on_behalf_of(&ReplicatorRequest::Device { minor: node.minor, action }, by)
}

/// Writes on a separate thread, which reports the result on the returned channel.
fn write(node: &TestNode, value: u8) -> Receiver<bool> {
    let (sender, received) = channel();
    let device = node.registry.get(&format!("/dev/drbd{}", node.minor)).unwrap();
    let write = move || BlockingDevice::open(device).unwrap().write(0, &[value; 4096], false).is_ok();
    std::thread::spawn(move || sender.send(write()));
    received
}

fn is_blocked(written: &Receiver<bool>) -> bool {
    written.recv_timeout(Duration::from_millis(300)).is_err()
}

fn is_done(written: &Receiver<bool>) -> bool {
    written.recv_timeout(Duration::from_secs(20)) == Ok(true)
}

/// Returns the persisted state as the next daemon would find it `seconds` later.
fn aged_config(config: &PersistedConfig, section: &str, seconds: u64) -> PersistedConfig {
    let mut json = serde_json::to_value(config).unwrap();
    let all = json[section].as_object_mut().unwrap().values_mut();
    for one in all {
        let until = if one.is_array() { &mut one[0]["until"] } else { &mut one["until"] };
        *until = (until.as_u64().unwrap() - seconds * 1_000_000_000).into();
    }

    serde_json::from_value(json).unwrap()
}

/// Returns the node's resource. Retries, because the engine may reply late on a busy host.
fn resource(node: &TestNode) -> api::ResourceStatus {
    let mut views = std::iter::repeat_with(|| node.replicator.view()).take(6);
    views.find_map(|view| view.map(|mut all| all.remove(0))).unwrap()
}

fn volume(node: &TestNode) -> api::VolumeStatus {
    resource(node).volumes.remove(0)
}

#[test]
fn suspension_lasts_until_last_caller_resumes_and_survives_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, _) = TestNode::two(dir.path());
    let (one, other) = callers();
    assert_eq!(call_as(&a, DeviceAction::SuspendIo, &one).code, 0);
    assert_eq!(call_as(&a, DeviceAction::SuspendIo, &other).code, 0);

    let status = a.call_ok(&ReplicatorRequest::Status { resource: None });
    assert!(
        status.contains("suspended:user\n") && status.matches("    suspended-by:").count() == 2,
        "{status}"
    );

    let written = write(&a, 5);
    assert!(is_blocked(&written));
    assert_eq!(call_as(&a, DeviceAction::ResumeIo, &one).code, 0);
    assert!(is_blocked(&written), "the other caller's suspension must still hold");
    assert_eq!(volume(&a).suspensions.len(), 1);

    // The daemon is killed.
    let config = a.replicator.persisted_config();
    a.stop();

    let a = TestNode::without_resources(dir.path(), 0);
    assert_eq!(a.replicator.restore(&config), []);

    let written = write(&a, 6);
    a.wait_for("the peer", |s| s.contains("replication:Established"));
    assert!(is_blocked(&written) && volume(&a).state.suspended);
    assert_eq!(b.bytes(0, 4096), [0; 4096]);
    assert_eq!(call_as(&a, DeviceAction::ResumeIo, &other).code, 0);
    assert!(is_done(&written));
    assert!(volume(&a).suspensions.is_empty() && a.replicator.persisted_config().suspensions.is_empty());

    // As in DRBD, resuming succeeds when nothing is suspended.
    a.device(DeviceAction::ResumeIo);
    a.stop();
    b.stop();
}

#[test]
fn abandoned_suspension_expires_and_its_caller_gets_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, _) = TestNode::two(dir.path());
    let (one, other) = callers();
    assert_eq!(call_as(&a, DeviceAction::SuspendIo, &one).code, 0);

    let config = aged_config(&a.replicator.persisted_config(), "suspensions", 60);
    a.stop();

    let a = TestNode::without_resources(dir.path(), 0);
    assert_eq!(a.replicator.restore(&config), []);
    assert!(is_done(&write(&a, 7)));

    // Another caller's suspension still works, so its snapshot is consistent.
    assert_eq!(call_as(&a, DeviceAction::SuspendIo, &other).code, 0);
    assert!(is_blocked(&write(&a, 8)));
    assert_eq!(call_as(&a, DeviceAction::ResumeIo, &other).code, 0);

    let late = call_as(&a, DeviceAction::ResumeIo, &one);
    assert!(late.code == 10 && late.stderr.starts_with("0: Failure: (162) the suspension by `"), "{late:?}");
    assert!(late.stderr.contains("is not a point-in-time image"), "{late:?}");
    assert_eq!(call_as(&a, DeviceAction::ResumeIo, &one).code, 0);

    a.stop();
    b.stop();
}

/// `drbdadm net-options --allow-two-primaries=...`
fn set_two_primaries(node: &TestNode, [local, peer]: [u16; 2], value: &str) {
    let address = |port| HostAddress { family: TransportFamily::Ipv4, ip: "127.0.0.1".into(), port };
    let settings = vec![("allow-two-primaries".to_owned(), value.to_owned())];
    let changes = OptionChanges { set_defaults: false, settings };
    node.call_ok(&ReplicatorRequest::NetOptions { local: address(local), peer: address(peer), changes });
}

fn has_grant(node: &TestNode) -> bool {
    resource(node).connection.unwrap().dual_primary_grant_status.is_some()
}

fn try_promote(node: &TestNode) -> u8 {
    node.call(&ReplicatorRequest::Device {
        minor: node.minor,
        action: DeviceAction::Primary { force: false },
    })
    .code
}

#[test]
fn dual_primary_grant_is_revoked_after_migration() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, [one, two]) = TestNode::two(dir.path());
    assert_eq!(try_promote(&b), 11);

    // Either node may be configured first, and one is enough.
    set_two_primaries(&b, [two, one], "yes");
    wait_for("the peer receives the grant", || has_grant(&a));
    set_two_primaries(&a, [one, two], "yes");
    assert_eq!(try_promote(&b), 0);

    // One node's daemon restarts during the migration.
    let config = b.replicator.persisted_config();
    b.replicator.disconnect_for_shutdown(Duration::from_secs(10));
    b.stop();

    let b = TestNode::without_resources(dir.path(), 1);
    assert_eq!(b.replicator.restore(&config), []);

    wait_for("both are primary again", || b.device(DeviceAction::Role) == "Primary/Primary\n");
    std::thread::sleep(Duration::from_secs(6));
    assert!(has_grant(&a) && has_grant(&b));

    // The grant ends when the migration's source becomes secondary.
    a.device(DeviceAction::Secondary);
    assert_eq!(try_promote(&a), 11);

    wait_for("the grant has ended on both nodes", || !has_grant(&a) && !has_grant(&b));
    assert_eq!(try_promote(&a), 11);
    assert!(
        a.replicator.persisted_config().dual_primary_grants.is_empty()
            && b.replicator.persisted_config().dual_primary_grants.is_empty()
    );

    // In the next migration, the tool revokes the grant itself.
    set_two_primaries(&a, [one, two], "yes");
    set_two_primaries(&b, [two, one], "yes");
    assert_eq!(try_promote(&a), 0);

    b.device(DeviceAction::Secondary);
    set_two_primaries(&b, [two, one], "no");
    set_two_primaries(&a, [one, two], "no");
    assert!(!has_grant(&a) && !has_grant(&b));
    assert_eq!(try_promote(&b), 11);

    a.stop();
    b.stop();
}

#[test]
fn unused_dual_primary_grant_expires_and_does_not_block_reconnect() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, [one, two]) = TestNode::two(dir.path());
    set_two_primaries(&a, [one, two], "yes");
    wait_for("the peer receives the grant", || has_grant(&b));

    // One node's grant has expired when its daemon restarts. The nodes still connect.
    let config = aged_config(&b.replicator.persisted_config(), "loans", 700);
    b.stop();

    let b = TestNode::without_resources(dir.path(), 1);
    assert_eq!(b.replicator.restore(&config), []);

    b.wait_for("the peer", synced);
    wait_for("the timeout expires", || !has_grant(&b));
    assert_eq!((try_promote(&b), has_grant(&a)), (11, true));

    // That node's host then reboots, with only its drbd.conf.
    b.stop();
    let b = TestNode::start(dir.path(), 1);
    b.connect([two, one], false);
    b.wait_for("the peer", synced);
    wait_for("the grant has ended on both nodes", || !has_grant(&a) && !has_grant(&b));
    assert_eq!(try_promote(&b), 11);

    a.stop();
    b.stop();
}

#[test]
fn dual_primary_allowed_by_connect_does_not_expire() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    let b = TestNode::start(dir.path(), 1);
    let [one, two] = ports();

    a.connect([one, two], true);
    b.connect([two, one], true);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    b.wait_for("both disks are up to date", synced);
    set_two_primaries(&a, [one, two], "yes");
    assert!(!has_grant(&a) && !has_grant(&b));
    assert_eq!((try_promote(&a), try_promote(&b)), (0, 0));

    a.device(DeviceAction::Secondary);
    std::thread::sleep(Duration::from_secs(6));
    assert_eq!(try_promote(&a), 0);

    a.stop();
    b.stop();
}

#[test]
fn skipped_initial_sync_is_flagged_until_a_full_verify() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    let b = TestNode::start(dir.path(), 1);
    let [one, two] = ports();

    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    b.wait_for("both disks are up to date", synced);

    let unverified = |a: &TestNode, b: &TestNode| (volume(a).is_unverified, volume(b).is_unverified);
    assert_eq!(unverified(&a, &b), (true, true));

    // The flag is persisted on the disk.
    b.replicator.disconnect_for_shutdown(Duration::from_secs(10));
    b.stop();

    let b = TestNode::start(dir.path(), 1);
    b.connect([two, one], false);
    b.wait_for("the peer is back", synced);
    a.wait_for("the peer is back", synced);
    assert_eq!(unverified(&a, &b), (true, true));

    let verify = |start_sector, stop_sector| {
        a.device(DeviceAction::Verify { start_sector, stop_sector });
        a.wait_for("the verify", |s| s.contains("replication:Established"));
        b.wait_for("the verify", |s| s.contains("replication:Established"));
    };

    verify(8192, 0);
    assert_eq!(unverified(&a, &b), (true, true), "a partial verify must not clear the flag");

    verify(0, 0);
    assert_eq!(unverified(&a, &b), (false, false));

    a.stop();
    b.stop();
}

#[test]
fn full_resync_clears_the_unverified_flag() {
    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    let b = TestNode::start(dir.path(), 1);
    let [one, two] = ports();

    a.connect([one, two], false);
    b.connect([two, one], false);
    a.wait_for("the nodes are connected", |s| s.contains("peer-disk:Inconsistent"));
    a.device(DeviceAction::NewCurrentUuid { clear_bitmap: true });
    b.wait_for("both disks are up to date", synced);
    b.device(DeviceAction::Invalidate);
    wait_for("the resync has started", || !volume(&a).is_unverified && !volume(&b).is_unverified);
    b.wait_for("the resync", synced);
    a.stop();
    b.stop();
}

#[test]
fn write_during_daemon_restore_waits_and_succeeds() {
    let dir = tempfile::tempdir().unwrap();
    let (a, b, _) = TestNode::two(dir.path());
    let mut config = a.replicator.persisted_config();

    // Another device's disk never appears. Waiting for it takes a while, and the connection is made only afterwards.
    let connect = config
        .requests
        .iter()
        .position(|request| matches!(request, ReplicatorRequest::Connect { .. }))
        .unwrap();

    let disk = "/nosuch".to_owned();
    let meta_disk = MetaDisk::Internal;
    config.requests.insert(
        connect,
        ReplicatorRequest::Attach { minor: 7, disk, meta_disk, options: DiskOptions::default() },
    );

    a.stop();
    let a = TestNode::without_resources(dir.path(), 0);
    let registry = Arc::clone(&a.registry);

    // The kernel resends its earlier requests as soon as the device has a size.
    let waits = std::thread::spawn(move || {
        loop {
            match registry.get("/dev/drbd0") {
                Some(device) if device.geometry().size_bytes > 0 => {
                    return BlockingDevice::open(device).unwrap().write(0, &[9; 4096], false);
                }
                _ => std::thread::yield_now(),
            }
        }
    });

    assert_eq!(a.replicator.restore(&config).len(), 1);
    waits.join().unwrap().unwrap();
    assert_eq!(b.bytes(0, 4096), [9; 4096]);

    a.stop();
    b.stop();
}

#[test]
fn late_backing_volume_is_attached_when_it_appears() {
    const VOLUME: &str = "/dev/plinth-test-far/one";

    let dir = tempfile::tempdir().unwrap();
    let a = TestNode::start(dir.path(), 0);
    let mut config = a.replicator.persisted_config();
    let path = a.disk.clone();

    a.stop();
    for request in &mut config.requests {
        if let ReplicatorRequest::Attach { disk, .. } = request {
            VOLUME.clone_into(disk);
        }
    }

    let a = TestNode::without_resources(dir.path(), 0);
    assert_eq!(a.replicator.restore(&config), []);

    a.wait_for("no disk", |s| s.contains("disk:Diskless"));
    let options = reactor::FileOptions::default();
    let volume = reactor::FileDevice::open_at_startup(&path, &options, std::time::Instant::now()).unwrap();
    assert!(a.registry.insert(VOLUME, Arc::new(volume)).is_ok());

    a.wait_for("the disk is attached", |s| s.contains("disk:Inconsistent"));
    a.stop();
}
