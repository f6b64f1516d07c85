//! Tests that a target run as a cluster service never sends a reply that would make an initiator stop retrying.

use std::sync::atomic::AtomicBool;

use block::{FencedReads, Gate, GateState, GatedDevice, IoErrorKind, NullDevice};
use target_config::backend::Portal;
use target_config::service_targets::{ServiceTarget, ServiceTargetOp, service_lun_spec};
use target_engine::ServiceCluster;
use testkit::ports::reserve_port;

use super::*;

pub struct Lease(AtomicBool);

impl ServiceCluster for Lease {
    fn has_lease(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    fn sessions_changed(&self, _: &str) {}
}

fn service_unavailable() -> Option<LoginRejected> {
    Some(LoginRejected(LoginStatus::ServiceUnavailable, String::new()))
}

pub fn target(portals: Vec<SocketAddr>) -> ServiceTargetOp {
    let portals = portals.into_iter().map(|address| Portal::new(address, 2)).collect();
    let target = ServiceTarget { name: TARGET.into(), portals, ..ServiceTarget::default() };
    ServiceTargetOp::Target(Box::new(ServiceTarget { addresses: vec!["ALL".into()], ..target }))
}

pub fn ensure_lun() -> ServiceTargetOp {
    ServiceTargetOp::EnsureLun(Box::new(service_lun_spec(TARGET, 1, "path=disk", &[]).unwrap()))
}

pub fn rig(dir: &Path, disk: Arc<dyn BlockDevice>) -> (Rig, Arc<ServiceTargets>, Arc<Lease>) {
    let registry = Arc::new(Registry::default());
    let services = Arc::new(ServiceTargets::default());
    registry.insert("disk", disk).unwrap();

    let lease = Arc::new(Lease(AtomicBool::new(true)));
    services.set_names([TARGET].into_iter());
    services.set_cluster(Arc::clone(&lease) as _);

    (Rig::in_cluster(dir, &registry, Arc::clone(&services)).unwrap(), services, lease)
}

#[test]
fn logins_are_deferred_before_target_opens_and_after_it_closes() {
    let dir = tempfile::tempdir().unwrap();
    let (rig, services, lease) = rig(dir.path(), Arc::new(NullDevice::new(MIB, BLOCK)));
    rig.manage(1, (Mode::Target, Op::New), 0, "targetname=iqn.2001-04.com.example:other");

    let serve = |operation: ServiceTargetOp| rig.daemon.handle().serve(TARGET, &operation).unwrap();
    for step in [target(Vec::new()), ensure_lun(), ServiceTargetOp::Open] {
        assert_eq!(rig.login("4/1/1").err(), service_unavailable(), "before {step:?}");
        serve(step);
    }

    let mut client = rig.login("4/1/1").unwrap();
    assert_eq!(client.read(0).unwrap(), 0);
    assert_eq!(
        services.connections(TARGET).iter().map(|addresses| addresses.0).collect::<Vec<_>>(),
        [rig.at]
    );

    lease.0.store(false, Ordering::Release);
    assert_eq!(
        rig.login("4/1/1").err(),
        service_unavailable(),
        "logins must be deferred without a valid lease"
    );

    lease.0.store(true, Ordering::Release);
    for step in [ServiceTargetOp::Closed, ServiceTargetOp::RemoveLun(1), ServiceTargetOp::NoTarget] {
        serve(step);
        assert!(client.read(0).is_err() && services.connections(TARGET).is_empty());
        assert_eq!(rig.login("4/1/1").err(), service_unavailable());
    }

    rig.daemon.stop();
}

#[test]
fn service_target_is_reachable_only_on_its_own_portals() {
    let dir = tempfile::tempdir().unwrap();
    let (rig, ..) = rig(dir.path(), Arc::new(NullDevice::new(MIB, BLOCK)));
    let taken = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, reserve_port())).unwrap();
    let portal = taken.local_addr().unwrap();
    let daemon = rig.daemon.handle();

    assert!(daemon.serve(TARGET, &target(vec![portal])).unwrap_err().detail.contains(&portal.to_string()));
    assert!(daemon.service_targets().is_empty());

    drop(taken);
    for step in [target(vec![portal]), ensure_lun(), ServiceTargetOp::Open].iter() {
        daemon.serve(TARGET, step).unwrap();
    }

    assert_eq!(rig.login("4/1/1").err(), service_unavailable());
    assert_eq!(Client::login(portal, WEB1, None).unwrap().unwrap().read(0).unwrap(), 0);

    daemon.serve(TARGET, &ServiceTargetOp::NoTarget).unwrap();
    assert!(Client::login(portal, WEB1, None).is_err());

    rig.daemon.stop();
}

#[test]
fn fenced_device_closes_session_without_scsi_response() {
    let dir = tempfile::tempdir().unwrap();
    let gate = Arc::new(Gate::new(FencedReads::Refused));
    let (rig, ..) =
        rig(dir.path(), Arc::new(GatedDevice::new(Arc::new(NullDevice::new(MIB, BLOCK)), Arc::clone(&gate))));
    let daemon = rig.daemon.handle();

    for step in [target(Vec::new()), ensure_lun(), ServiceTargetOp::Open].iter() {
        daemon.serve(TARGET, step).unwrap();
    }

    let mut client = rig.login("4/1/1").unwrap();
    assert_eq!(client.read(0).unwrap(), 0);
    assert!(gate.set(GateState::Fenced { epoch: 1 }));
    assert_eq!(client.read(0).unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);

    // After a while, one login is admitted to probe whether the device has returned.
    let mut refusals =
        (0..5).filter_map(|_| rig.login("4/1/1").map(|mut late| late.read(0).unwrap_err()).err());
    assert_eq!(refusals.next(), service_unavailable());

    daemon.serve(TARGET, &ServiceTargetOp::NoTarget).unwrap();
    rig.daemon.stop();
}

#[test]
fn disk_error_is_reported_only_while_node_holds_valid_lease() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultDevice::new(FaultConfig::reliable(MIB, BLOCK));
    let (rig, _, lease) = rig(dir.path(), Arc::new(InlineProgressDevice(disk.clone())));
    let daemon = rig.daemon.handle();

    for step in [target(Vec::new()), ensure_lun(), ServiceTargetOp::Open].iter() {
        daemon.serve(TARGET, step).unwrap();
    }

    let mut client = rig.login("4/1/1").unwrap();
    assert_eq!(client.read(0).unwrap(), 0);

    disk.inject(Fault::whole_device(FaultScope::Reads, FaultEffect::Fail(IoErrorKind::Medium)));
    assert_eq!(client.read(0).unwrap(), 2, "CHECK CONDITION");

    lease.0.store(false, Ordering::Release);
    assert!(client.read(0).is_err());

    rig.daemon.stop();
}
