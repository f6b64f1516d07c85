//! Tests the `fence_scsi` agent with three nodes against Plinth's own target.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{Epoch, Incarnation, NodeId, NodeIncarnation};
use block::{IoErrorKind, Registry};
use ha_cluster::node::Registrations;
use initiator_core::scsi::{Status, cdb};
use initiator_engine::RawCommand;
use initiator_engine::api::ConnectParams;
use reactor::{BlockingDevice, ReactorThread};
use runtime::service::ShutdownReceiver;
use target_engine::tgtd::{TargetDaemon, TgtdOptions};

use super::lun_path::COMMAND_TIMEOUT;
use super::*;

const IQN: &str = "iqn.2026-01.com.example:shared";

/// A cluster node with its own iSCSI session.
struct Host {
    id: NodeId,
    reactor: ReactorThread,
    registry: Arc<Registry>,
    initiator: Initiator,
    registered: RegisteredKey,
    registrations: Registrations,
    connect: ConnectParams,
    has_kernel_sessions: bool,
}

impl Host {
    fn new(id: u32, port: u16) -> Host {
        let reactor = ReactorThread::start("host").unwrap();
        let registry = Arc::new(Registry::default());
        let initiator = Initiator::start(&reactor, Arc::clone(&registry), |_| {}).unwrap();

        let connect = ConnectParams {
            target: Some(IQN.into()),
            shared: true,
            ..ConnectParams::new("127.0.0.1", port, format!("iqn.2026-01.com.example:host{id}"))
        };

        // Two paths, each of which registers separately.
        initiator.login(&connect).unwrap();
        initiator.login(&ConnectParams { qualifier: 1, ..connect.clone() }).unwrap();

        let registrations = Registrations { is_joining: true, ..Registrations::default() };
        Host {
            id: NodeId(id),
            reactor,
            registry,
            initiator,
            registered: RegisteredKey::default(),
            registrations,
            connect,
            has_kernel_sessions: false,
        }
    }

    fn run(&self, verb: DeviceAction, node: u32, parameters: &[(&str, &str)]) -> Result<(), FenceAgentError> {
        let by = NodeIncarnation {
            cluster: "mycluster".into(),
            node: self.id,
            incarnation: Incarnation(1),
            epoch: Epoch(1),
        };

        let parameters: BTreeMap<_, _> =
            parameters.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        let epoch = Epoch(1);
        let incarnation = None;
        let limit = Duration::from_secs(20);
        let node = NodeId(node);

        let id = 1;
        let device = "lun".into();
        let power = false;
        let other_keys =
            (1..=3).map(NodeId).filter(|other| *other != node).map(|other| (other, None)).collect();

        let run = FenceRun {
            id,
            device,
            parameters,
            verb,
            node,
            epoch,
            incarnation,
            power,
            by,
            limit,
            cluster_id: 0xddb4,
            has_seen_all: !self.registrations.is_starting,
            other_keys,
            registrations: self.registrations.clone(),
        };

        let agent = ScsiFenceAgent {
            initiator: &self.initiator,
            registered: &self.registered,
            name_of: &|name| name.to_owned(),
            is_logging_in: &|| false,
            is_incomplete: &|| true,
            has_kernel_sessions: &|| self.has_kernel_sessions,
        };

        agent.run(&run)
    }

    fn disk(&self) -> BlockingDevice {
        let name = self.initiator.disks().unwrap().remove(0).device;
        BlockingDevice::open(self.registry.get(&name).unwrap()).unwrap()
    }

    fn write(&self) -> Result<(), IoErrorKind> {
        self.disk().write(u64::from(self.id.0) * 4096, &[7; 4096], true).map_err(|e| e.kind)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.initiator.stop(Duration::from_secs(10));
        self.reactor.stop();
    }
}

fn error_text(result: Result<(), FenceAgentError>) -> String {
    result.unwrap_err().to_string()
}

/// Starts a target with one LUN, and three hosts that are logged in to it.
fn start(dir: &world::TestDir) -> (TargetDaemon, [Host; 3]) {
    let image = dir.path("lun");
    std::fs::File::create(&image).unwrap().set_len(1 << 20).unwrap();

    let conf = format!("<target {IQN}>\n backing-store {}\n</target>\n", image.display());
    dir.write_file("/etc/tgt/targets.conf", conf);

    let port = testkit::ports::reserve_port();
    let options = TgtdOptions {
        control_port: 0,
        threads: 1,
        pid_file: None,
        iscsi: format!("portal=127.0.0.1:{port}"),
        persist: true,
        slow_request_ms: 2000,
        spin: true,
        root: dir.root().clone(),
        registry: Arc::default(),
        reactor: None,
        services: Arc::default(),
    };

    let target = TargetDaemon::start(options, ShutdownReceiver::default().sender()).unwrap();
    let (code, _, errors) =
        tool::Terminal::capture(dir.root(), "", |t| target_cli::update_target(target.handle(), t));
    assert_eq!(code, 0, "{errors}");

    (target, [1, 2, 3].map(|id| Host::new(id, port)))
}

#[test]
fn default_disks_are_refused_beside_kernel_sessions() {
    let dir = world::TestDir::new();
    let (_target, [mut one, two, _]) = start(&dir);
    one.run(DeviceAction::On, 1, &[]).unwrap();
    two.run(DeviceAction::On, 2, &[]).unwrap();
    one.has_kernel_sessions = true;

    assert_eq!(error_text(one.run(DeviceAction::Off, 2, &[])), ScsiFenceError::KernelSessions.to_string());
    assert_eq!(two.write(), Ok(()));

    let disk = one.initiator.disks().unwrap().remove(0).device;
    one.run(DeviceAction::Off, 2, &[("devices", &disk)]).unwrap();
    assert_eq!(two.write(), Err(IoErrorKind::ReservationConflict));
}

#[test]
fn startup_fence_stops_a_node_that_has_a_members_key() {
    let dir = world::TestDir::new();
    let (target, mut hosts) = start(&dir);
    let [one, two, three] = &mut hosts;
    one.registrations.is_starting = true;
    assert_eq!(error_text(one.run(DeviceAction::On, 1, &[])), ScsiFenceError::Incomplete.to_string());

    one.registrations.is_starting = false;

    // Node 3 runs with a configuration in which it has node 2's key. In the first round it also holds the reservation.
    for is_joining in [true, false] {
        three.run(DeviceAction::On, 3, &[("key", "6c9d0002")]).unwrap();
        one.run(DeviceAction::On, 1, &[]).unwrap();
        one.registrations.unregistered = vec![NodeId(2)];
        let error = error_text(one.run(DeviceAction::Off, 3, &[]));
        assert!(error.contains("0x6c9d0002") && error.contains("fence_ack_manual"), "{error}");
        assert_eq!(three.write(), Ok(()));

        two.registered = RegisteredKey::default();
        two.registrations.is_joining = is_joining;
        two.run(DeviceAction::On, 2, &[]).unwrap();
        one.registrations.unregistered.clear();
        one.run(DeviceAction::Off, 3, &[]).unwrap();
        assert_eq!(three.write(), Err(IoErrorKind::ReservationConflict));
        assert_eq!((one.write(), two.write()), (Ok(()), Ok(())));
        two.run(DeviceAction::Status, 3, &[]).unwrap();
    }

    // A path that logs in later is not registered.
    two.initiator.login(&ConnectParams { qualifier: 2, ..two.connect.clone() }).unwrap();
    let error = error_text(two.run(DeviceAction::Status, 3, &[]));
    assert!(error.contains("only 2 of 3 paths"), "{error}");

    // A fence skips an unregistered path.
    let path = one.initiator.disks().unwrap().remove(0).paths.remove(0);
    let out = cdb::reserve_list(0, 0, false).to_vec();
    let limit = COMMAND_TIMEOUT;
    let cdb = cdb::persistent_reserve_out(ReserveAction::RegisterAndIgnore);
    let unregistered =
        one.initiator.command(path.sid, path.lun, RawCommand { cdb, out, data_in_len: 0, limit });

    assert_eq!(unregistered.unwrap().status, Status::Good);
    one.registrations.is_joining = false;
    one.run(DeviceAction::Off, 2, &[]).unwrap();
    assert_eq!(two.write(), Err(IoErrorKind::ReservationConflict));

    drop(hosts);
    target.stop();
}

#[test]
fn fenced_node_cannot_write_while_others_can() {
    let dir = world::TestDir::new();
    let (target, mut hosts) = start(&dir);
    let [one, ..] = &hosts;
    assert!(
        error_text(one.run(DeviceAction::Off, 3, &[])).contains("<unfence>"),
        "an unregistered node must not fence"
    );
    for host in &hosts {
        host.run(DeviceAction::On, host.id.0, &[]).unwrap();
        host.run(DeviceAction::Status, 3, &[]).unwrap();
    }
    assert!(hosts.iter().all(|h| h.write().is_ok()));
    let [one, two, three] = &mut hosts;
    three.registrations.is_joining = false;

    one.run(DeviceAction::Off, 3, &[]).unwrap();
    assert_eq!(three.write(), Err(IoErrorKind::ReservationConflict));
    assert!(three.disk().read(0, 512).is_ok() && one.write().is_ok() && two.write().is_ok());
    one.run(DeviceAction::Off, 3, &[]).unwrap();
    // A fenced node learns that it is fenced when it tries to fence another node, and the attempt has no effect.
    assert!(matches!(three.run(DeviceAction::Off, 1, &[]), Err(FenceAgentError::Refused(_))));
    assert!(
        matches!(three.run(DeviceAction::Status, 1, &[]), Err(FenceAgentError::Failed(_))),
        "a status request must not evict the node"
    );
    assert!(one.write().is_ok());
    three.registrations.is_joining = true;
    assert!(
        matches!(three.run(DeviceAction::Off, 1, &[]), Err(FenceAgentError::Failed(_))),
        "a node that has rejoined must not be evicted again"
    );
    three.run(DeviceAction::On, 3, &[("aptpl", "0")]).unwrap();
    assert!(three.write().is_ok());
    let error = error_text(one.run(DeviceAction::Off, 3, &[("key", "a3")]));
    assert!(error.contains("0x6c9d0003") && error.contains("fence_ack_manual"), "{error}");
    // Node 3 has registered the default key for kernel disks.
    three.run(DeviceAction::On, 3, &[("key", "ddb40003")]).unwrap();
    assert!(three.write().is_ok());
    one.run(DeviceAction::Off, 3, &[]).unwrap();
    assert_eq!(three.write(), Err(IoErrorKind::ReservationConflict));

    let device = one.initiator.disks().unwrap().remove(0).device;
    two.run(DeviceAction::Off, 1, &[("devices", &device)]).unwrap();
    assert_eq!((one.write(), two.write()), (Err(IoErrorKind::ReservationConflict), Ok(())));
    for (result, expected) in [
        (two.run(DeviceAction::Off, 3, &[("devices", "/dev/none")]), "/dev/none"),
        (two.run(DeviceAction::Off, 2, &[]), "itself"),
        (two.run(DeviceAction::On, 3, &[]), "can only register itself"),
        (two.run(DeviceAction::Reboot, 3, &[]), "on, off and status"),
        (two.run(DeviceAction::Off, 3, &[("key", "melon")]), "hexadecimal"),
    ] {
        let message = error_text(result);
        assert!(message.contains(expected), "{message}");
    }
    drop(hosts);
    target.stop();
}

#[test]
fn fence_without_devices_fails_unless_it_covers_the_disks_of_all_nodes() {
    let dir = world::TestDir::new();
    let (target, mut hosts) = start(&dir);
    for host in hosts.iter() {
        host.run(DeviceAction::On, host.id.0, &[]).unwrap();
    }

    let [one, two, three] = &mut hosts;
    let shared = (*three.initiator.disk_ids()).clone();
    one.registrations.other_disks = [two.id, three.id].map(|node| (node, shared.clone())).into();
    one.run(DeviceAction::Status, 3, &[]).unwrap();

    let device = one.initiator.disks().unwrap().remove(0).device;

    // The victim may have logged in to another member's disk since its last report.
    for node in [three.id, two.id] {
        one.registrations.other_disks = [(node, shared.iter().copied().chain([7]).collect())].into();
        for verb in [DeviceAction::Status, DeviceAction::Off] {
            let error = error_text(one.run(verb, 3, &[]));
            assert!(error.starts_with(&format!("node {node} has a disk")), "{error}");
        }
    }

    assert_eq!(three.write(), Ok(()), "the victim may be the only node that can fence");
    one.run(DeviceAction::Off, 3, &[("devices", &device)]).unwrap();
    one.registrations = Registrations { awaits_member: true, ..Registrations::default() };
    assert!(error_text(one.run(DeviceAction::Off, 3, &[])).contains("has not registered"));

    let sessions = two.initiator.sessions().unwrap();
    for session in sessions.iter() {
        two.initiator.logout(session.sid).unwrap();
    }

    testkit::wait::wait_for("the disk to be removed", || two.initiator.disk_ids().is_empty());
    drop(hosts);
    target.stop();
}
