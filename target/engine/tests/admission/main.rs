//! Tests fencing in the real daemon, over loopback.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

mod client;
mod continuity;
mod hung_luns;
mod initiator_access;
mod late_writes;
mod lun_changes;
mod service_targets;
mod session_migration;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::{Mono, NodeIncarnation, Root};
use block::{
    BlockDevice, Channel, ChannelContext, Features, Geometry, IoError, Registry, Request, ResizeWatcher,
};
use client::{BLOCK, Client, LoginRejected};
use iscsi::pdu::LoginStatus;
use reactor::BlockingDevice;
use runtime::service::ShutdownReceiver;
use target_config::mgmt::{ClientReply, MgmtRequest, Mode, Op};
use target_engine::tgtd::{TargetDaemon, TgtdOptions};
use target_engine::{ServiceTargets, mgmt_socket};
use testkit::ports::reserve_port;
use testkit::wait::{wait_for, wait_for_state};
use world::disk::{Fault, FaultConfig, FaultDevice, FaultEffect, FaultScope};

const TARGET: &str = "iqn.2001-04.com.example:disk";
const WEB1: &str = "iqn.2004-10.com.example:web1";
/// A timeout that is long enough for any host.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const MIB: u64 = 1 << 20;

struct Rig {
    daemon: TargetDaemon,
    at: SocketAddr,
}

impl Rig {
    fn start(dir: &Path, registry: &Arc<Registry>) -> Rig {
        Rig::try_start(dir, registry).unwrap()
    }

    /// Starts a daemon that persists its configuration.
    fn try_start(dir: &Path, registry: &Arc<Registry>) -> anyhow::Result<Rig> {
        Rig::in_cluster(dir, registry, Arc::default())
    }

    fn in_cluster(
        dir: &Path,
        registry: &Arc<Registry>,
        services: Arc<ServiceTargets>,
    ) -> anyhow::Result<Rig> {
        let at = SocketAddr::from((Ipv4Addr::LOCALHOST, reserve_port()));
        let options = TgtdOptions {
            control_port: 0,
            threads: 2,
            pid_file: None,
            iscsi: format!("portal={at}"),
            persist: true,
            slow_request_ms: 0,
            spin: false,
            root: Root::new(dir),
            registry: Arc::clone(registry),
            reactor: None,
            services,
        };

        Ok(Rig { daemon: TargetDaemon::start(options, ShutdownReceiver::default().sender())?, at })
    }

    /// Creates the default target with LUN 1 on `path`.
    fn configure(&self, path: &str) {
        self.target(1, TARGET, path);
    }

    /// Creates the given target with LUN 1 on `path`.
    fn target(&self, tid: i32, name: &str, path: &str) {
        self.manage(tid, (Mode::Target, Op::New), 0, &format!("targetname={name}"));
        self.manage(tid, (Mode::Device, Op::New), 1, &format!("path={path}"));
        self.manage(tid, (Mode::Target, Op::Bind), 0, "initiator-address=ALL");
    }

    fn manage(&self, tid: i32, (mode, op): (Mode, Op), lun: u64, payload: &str) {
        let request = MgmtRequest { tid, lun, payload: payload.to_owned(), ..MgmtRequest::new(mode, op) };
        let reply = mgmt_socket::call(self.daemon.socket_path(), &request).unwrap();
        assert!(matches!(reply, ClientReply::Text(_)), "{payload}: {reply:?}");
    }

    fn login(&self, incarnation: &str) -> Result<Client, LoginRejected> {
        Client::login(self.at, WEB1, Some(&node(incarnation))).unwrap()
    }
}

fn node(incarnation: &str) -> NodeIncarnation {
    format!("mycluster/{incarnation}").parse().unwrap()
}

fn fenced() -> LoginRejected {
    LoginRejected(LoginStatus::AuthorizationFailure, "X-dev.plinth.life=Fenced\0".into())
}

/// Writes until the connection fails, with 32 commands in flight. Each write contains a different number.
fn write_continuously(mut client: Client, written: &AtomicU64) {
    // Start with a write whose remaining data never arrives.
    if client.write(0, 64 * BLOCK, &[0xee; 4096]).is_err() {
        return;
    }
    for n in 1u32.. {
        let data = u64::from(n).to_be_bytes().repeat(512);
        if client.write((n * 8) % 2000, 4096, &data).is_err() || (n > 32 && client.wait_for_status().is_err())
        {
            return;
        }

        written.store(u64::from(n), Ordering::Release);
    }
}

#[test]
fn fenced_incarnation_cannot_write_after_fence_is_confirmed() {
    let dir = tempfile::tempdir().unwrap();
    let disk = dir.path().join("disk");
    std::fs::File::create(&disk).unwrap().set_len(MIB).unwrap();

    let rig = Rig::start(dir.path(), &Arc::default());

    // The stopped daemon's leftover threads keep the file open, so allow the second daemon to open it too.
    rig.configure(&format!("{},bsopts=allow-in-use", disk.display()));
    let admission = rig.daemon.admission();
    let written = [AtomicU64::new(0), AtomicU64::new(0)];
    std::thread::scope(|s| {
        for (incarnation, written) in ["4/12/17", "4/12/0"].into_iter().zip(&written) {
            // Different initiator names give each client its own session.
            let name = format!("{WEB1}.{}", incarnation.replace('/', "."));
            let client = Client::login(rig.at, &name, Some(&node(incarnation))).unwrap().unwrap();
            s.spawn(move || write_continuously(client, written));
        }

        let mut other = rig.login("5/1/1").unwrap();
        while written.iter().any(|w| w.load(Ordering::Acquire) < 500) {
            std::thread::yield_now();
        }

        // Several cluster nodes may request fences concurrently, also for different incarnations.
        for last in ["4/12/17", "4/11/9", "7/1/1"] {
            let admission = admission.clone();
            s.spawn(move || admission.close(&node(last), &[], TEST_TIMEOUT).unwrap());
        }

        admission.close(&node("4/12/17"), &[], TEST_TIMEOUT).unwrap();
        let after = std::fs::read(&disk).unwrap();
        assert!(after.iter().any(|&b| b != 0));

        for incarnation in ["4/12/17", "4/11/3", "4/12/0"] {
            assert_eq!(rig.login(incarnation).err(), Some(fenced()), "{incarnation}");
        }

        assert_eq!(other.read(0).unwrap(), 0, "other nodes must keep their access");
        assert_eq!(rig.login("4/12/18").unwrap().read(0).unwrap(), 0, "a later incarnation must have access");

        admission.close(&node("4/12/17"), &[], TEST_TIMEOUT).unwrap();
        assert!(std::fs::read(&disk).unwrap() == after, "the file has changed");
    });
    assert!(admission.is_closed(&node("4/12/3")).unwrap().contains("node 4 of cluster mycluster is fenced"));
    assert_eq!(admission.is_closed(&node("4/13/0")), None);

    let summary = rig.daemon.handle().summary().unwrap();
    assert_eq!(summary.fenced[0].last, [(12, 17)]);
    assert!(admission.refused() >= 3);

    let after = std::fs::read(&disk).unwrap();
    rig.daemon.stop();
    assert!(
        admission.close(&node("6/1/1"), &[], TEST_TIMEOUT).unwrap_err().to_string().contains("has shut down")
    );

    // A daemon's management thread runs until the process exits, so the next daemon gets another root directory with the same
    // files.
    let again = tempfile::tempdir().unwrap();
    let state_dir = |root: &Path| root.join("var/lib/plinth");
    std::fs::create_dir_all(state_dir(again.path())).unwrap();

    for file in ["gate.0.json", "tgtd.0.json", "instance-id"] {
        std::fs::copy(state_dir(dir.path()).join(file), state_dir(again.path()).join(file)).unwrap();
    }

    let rig = Rig::start(again.path(), &Arc::default());
    assert_eq!(rig.login("4/12/17").err(), Some(fenced()), "the fence must survive a restart");
    assert_eq!(rig.daemon.admission().closed()[0].last, [(12, 17)]);
    assert_eq!(rig.login("4/13/0").unwrap().read(0).unwrap(), 0);
    assert!(std::fs::read(&disk).unwrap() == after);

    rig.daemon.stop();
}

#[test]
fn daemon_does_not_start_with_corrupt_admission_table() {
    let dir = tempfile::tempdir().unwrap();
    let state_dir = dir.path().join("var/lib/plinth");
    std::fs::create_dir_all(&state_dir).unwrap();
    std::fs::write(state_dir.join("gate.0.json"), "{}\n").unwrap();

    let error = format!("{:#}", Rig::try_start(dir.path(), &Arc::default()).err().unwrap());
    assert!(error.contains("gate.0.json") && error.contains("move the file away"), "{error}");
}

#[test]
fn foreign_initiator_is_rejected_until_its_node_rejoins() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::start(dir.path(), &Arc::default());
    let disk = dir.path().join("disk");
    std::fs::File::create(&disk).unwrap().set_len(MIB).unwrap();
    rig.configure(disk.to_str().unwrap());

    let foreign = || Client::login(rig.at, WEB1, None).unwrap();
    let mut client = foreign().unwrap();
    let admission = rig.daemon.admission();
    admission.close(&node("4/12/17"), &[WEB1.to_uppercase().replace("IQN", "iqn")], TEST_TIMEOUT).unwrap();
    assert!(client.read(0).is_err(), "the fenced session must be closed");
    assert_eq!(foreign().err(), Some(LoginRejected(LoginStatus::ServiceUnavailable, String::new())));

    admission.open(&node("4/13/18")).unwrap();
    assert_eq!(foreign().unwrap().read(0).unwrap(), 0);

    rig.daemon.stop();
}

/// A disk that makes progress whenever it receives a request. A request that a fault had stalled therefore completes on the thread
/// that submitted it.
#[derive(Debug)]
struct InlineProgressDevice(FaultDevice);

struct InlineProgressChannel(FaultDevice, Rc<dyn Channel>);

impl BlockDevice for InlineProgressDevice {
    fn geometry(&self) -> Geometry {
        self.0.geometry()
    }
    fn features(&self) -> Features {
        self.0.features()
    }
    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        Ok(Rc::new(InlineProgressChannel(self.0.clone(), self.0.open(context)?)))
    }
    fn flush_and_release(&self, _: Duration) {
        BlockingDevice::open(Arc::new(InlineProgressDevice(self.0.clone()))).unwrap().flush().unwrap();
    }
    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.0.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        Vec::new()
    }
}

impl Channel for InlineProgressChannel {
    fn submit(&self, request: Request) {
        self.1.submit(request);
        self.0.advance(Mono::from_nanos(1));
    }
}

#[test]
fn fence_reports_hung_backing_store_and_is_not_confirmed() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultDevice::new(FaultConfig::reliable(MIB, BLOCK));
    let registry = Arc::new(Registry::default());
    registry.insert("sticky", Arc::new(InlineProgressDevice(disk.clone()))).unwrap();

    let rig = Rig::start(dir.path(), &registry);
    rig.configure("sticky");

    let admission = rig.daemon.admission();
    let stall = disk.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Stall));
    let mut client = rig.login("4/12/17").unwrap();
    client.write(0, 4096, &[7; 4096]).unwrap();
    wait_for("a stalled request", || !disk.in_flight().is_empty());

    for _ in 0..2 {
        // Every attempt must fail, but the error names the LUN only if the reactor has replied within the timeout.
        let close =
            || admission.close(&node("4/12/17"), &[], Duration::from_millis(50)).unwrap_err().to_string();
        let e = wait_for_state("the error names the LUN", close, |e| e.contains(&format!("{TARGET} lun 1")));
        assert!(e.contains("node 4 of cluster mycluster"), "{e}");
    }

    assert_eq!(
        rig.login("4/12/17").err(),
        Some(fenced()),
        "logins must be refused although the fence is not confirmed"
    );

    admission.close(&node("5/1/1"), &[], TEST_TIMEOUT).unwrap();
    disk.clear(stall);

    // The disk completes a request on the thread that submitted it. Several sessions make every thread submit something.
    let others = (6..10).map(|n| {
        let name = format!("{WEB1}.{n}");
        let mut client = Client::login(rig.at, &name, Some(&node(&format!("{n}/1/1")))).unwrap().unwrap();
        assert_eq!(client.read(100).unwrap(), 0);
        client
    });

    let _others: Vec<Client> = others.collect();
    admission.close(&node("4/12/17"), &[], TEST_TIMEOUT).unwrap();
    assert!(disk.in_flight().is_empty());

    rig.daemon.stop();
}
