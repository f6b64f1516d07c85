//! The CSI driver with `--multipath`, on a node with open-iscsi and multipathd. The case makes the calls that Kubernetes would.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pool_csi::messages::{
    AccessMode, CapacityRange, ControllerExpand, ControllerPublish, ControllerUnpublish, Empty, MountVolume,
    NodeExpand, NodePublish, NodeStage, Published, StringMap, VolumeCapability, VolumePath, VolumeStats,
};
use prost::Message;
use testkit::command::TestCommand;
use testkit::suite::logs;
use testkit::wait::until;

use super::guest::GuestConfig;
use super::image;
use super::relay::Relay;
use super::shell::GuestShell;
use crate::apt;
use crate::case_group::{LONG_TIMEOUT, step};
use crate::node::{DaemonEnv, Node};
use crate::target::{Implementation, Programs, need_program, our_binary, sparse_file};

const PORTALS: [&str; 2] = ["192.0.2.1", "192.0.2.2"];
const API_PORT: u16 = 8443;
const CONTROLLER_PORT: u16 = 9001;
const NODE_PORT: u16 = 9002;
const VOLUME: &str = "tank/data";
const NODE: &str = "worker/iqn.2026-11.org.plinth.peer:kernel";
const STAGING_PATH: &str = "/run/staging";
const READ_WRITE_ONCE: i32 = 1;
const FAILED_PRECONDITION: u8 = 9;
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

/// A gRPC call that the driver has answered with an error.
#[derive(Debug)]
struct CallError {
    code: u8,
    message: String,
}

impl std::fmt::Display for CallError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "gRPC status {}: {}", self.code, self.message.replace("%20", " "))
    }
}

impl std::error::Error for CallError {}

async fn exchange(port: u16, method: &str, request: &[u8]) -> Result<Vec<u8>> {
    let socket = tokio::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    let (mut client, connection) = h2::client::handshake(socket).await?;
    tokio::spawn(connection);

    let head = hyper::Request::post(format!("http://localhost/csi.v1.{method}")).body(())?;
    let (response, mut body) = client.send_request(head, false)?;
    body.send_data([&[0][..], &u32::try_from(request.len())?.to_be_bytes(), request].concat().into(), true)?;

    let (head, mut body) = response.await?.into_parts();
    if let Some(code) = head.headers.get("grpc-status") {
        let message = head.headers.get("grpc-message").context("an error has no message")?.to_str()?.into();
        return Err(CallError { code: code.to_str()?.parse()?, message }.into());
    }

    let frame = body.data().await.context("the reply is empty")??;
    Ok(frame.get(5..).context("the reply is too short")?.to_vec())
}

fn call<R: Message + Default>(method: &str, request: &impl Message) -> Result<R> {
    let port = if method.starts_with("Node/") { NODE_PORT } else { CONTROLLER_PORT };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let request = request.encode_to_vec();
    let reply = runtime
        .block_on(async { tokio::time::timeout(STEP_TIMEOUT, exchange(port, method, &request)).await? });

    Ok(R::decode(&reply.with_context(|| method.to_owned())?[..])?)
}

fn request(method: &str, request: &impl Message) -> Result<()> {
    call::<Empty>(method, request).map(drop)
}

fn expect_refusal<T>(what: &str, result: Result<T>) -> Result<()> {
    let error = result.err().with_context(|| format!("the driver has allowed {what}"))?;
    let is_refusal = error.downcast_ref::<CallError>().is_some_and(|error| error.code == FAILED_PRECONDITION);

    if is_refusal { Ok(()) } else { Err(error) }
}

fn capability() -> VolumeCapability {
    VolumeCapability {
        block: None,
        mount: Some(MountVolume::default()),
        access_mode: Some(AccessMode { mode: READ_WRITE_ONCE }),
    }
}

fn volume_path(path: &str) -> VolumePath {
    VolumePath { volume_id: VOLUME.into(), path: path.into() }
}

fn attach() -> Result<StringMap> {
    let publish = ControllerPublish {
        volume_id: VOLUME.into(),
        node_id: NODE.into(),
        volume_capability: Some(capability()),
        ..ControllerPublish::default()
    };

    call("Controller/ControllerPublishVolume", &publish).map(|reply: Published| reply.publish_context)
}

fn detach() -> Result<()> {
    let unpublish = ControllerUnpublish { volume_id: VOLUME.into(), node_id: NODE.into() };
    request("Controller/ControllerUnpublishVolume", &unpublish)
}

fn stage(context: &StringMap) -> Result<()> {
    let stage = NodeStage {
        volume_id: VOLUME.into(),
        publish_context: context.clone(),
        staging_path: STAGING_PATH.into(),
        volume_capability: Some(capability()),
        ..NodeStage::default()
    };

    request("Node/NodeStageVolume", &stage)
}

fn publish(context: &StringMap, pod: &str) -> Result<()> {
    let publish = NodePublish {
        volume_id: VOLUME.into(),
        publish_context: context.clone(),
        staging_path: STAGING_PATH.into(),
        target_path: pod.into(),
        volume_capability: Some(capability()),
        readonly: false,
    };

    request("Node/NodePublishVolume", &publish)
}

fn is_abnormal(pod: &str) -> Result<bool> {
    let stats: VolumeStats = call("Node/NodeGetVolumeStats", &volume_path(pod))?;
    Ok(stats.condition.context("the volume has no condition")?.abnormal)
}

fn start_pool(dir: &Path) -> Result<Node> {
    // QEMU connects to these addresses on the guest's behalf.
    for portal in PORTALS {
        TestCommand::new("ip").args(["address", "add", portal, "dev", "lo"]).success()?;
    }

    let programs = Programs::locate(Implementation::Ours, dir)?;
    let wrapper = ["sh", "-c", &format!("exec \"$@\" --web {API_PORT}"), "sh"].map(String::from).into();
    let pool = Node::start_in(&programs, &dir.join("pool"), DaemonEnv { wrapper, ..DaemonEnv::default() })?;

    let disk = dir.join("pool.img");
    sparse_file(&disk, 256 << 20)?;
    pool.plinth(&["pool", "create", "tank", "--disk"])?.arg(disk).success()?;
    pool.plinth(&["volume", "create", VOLUME, "--size", "16M"])?.success()?;
    Ok(pool)
}

fn json(pool: &Node, arguments: &[&str]) -> Result<serde_json::Value> {
    Ok(serde_json::from_str(&pool.plinth(arguments)?.arg("--json").success()?.stdout)?)
}

fn boot(pool: &Node, node_api: &Relay) -> Result<GuestShell> {
    let image = image::prepare()?;
    apt::require(&[("socat", "socat"), ("udev", "udevadm")])?;

    let token = |role| -> Result<String> {
        let created = json(pool, &["token", "create", role, "--role", role])?;
        Ok(created["secret"].as_str().context("the token has no secret")?.to_owned())
    };
    let values = [
        ("admin_token", token("admin")?),
        ("node_token", token("node")?),
        ("api_port", API_PORT.to_string()),
        ("relay_port", node_api.port().to_string()),
        ("controller_port", CONTROLLER_PORT.to_string()),
        ("node_port", NODE_PORT.to_string()),
        ("multipath_conf", include_str!("../../../../packaging/kubernetes/multipath.conf").to_owned()),
    ];

    let programs: [(&str, &Path); 5] = [
        ("plinth", &our_binary()?),
        ("socat", &need_program("socat")?),
        ("resize2fs", &need_program("resize2fs")?),
        ("systemd-udevd", "/lib/systemd/systemd-udevd".as_ref()),
        ("scsi_id", "/lib/udev/scsi_id".as_ref()),
    ];
    let forwards = vec![(CONTROLLER_PORT, CONTROLLER_PORT), (NODE_PORT, NODE_PORT)];
    let config = GuestConfig { forwards, ..GuestConfig::new(LONG_TIMEOUT) };

    GuestShell::boot_with(&image, &programs, &logs()?, &values, include_str!("../../guest/csi.sh"), &config)
}

struct Lab {
    guest: GuestShell,
    /// The node service's connection to the API. While it is cut, the node cannot learn of a detach.
    node_api: Relay,
    pool: Node,
}

impl Lab {
    fn run(&mut self, line: &str) -> Result<()> {
        self.guest.run_for(line, STEP_TIMEOUT).map(drop)
    }

    fn await_paths(&mut self, count: u32) -> Result<()> {
        self.run(&format!("retry 200 has_paths {count}"))
    }

    fn start_pod(&mut self) -> Result<()> {
        let context = attach()?;
        stage(&context)?;
        publish(&context, "/run/old")?;

        self.await_paths(2)?;
        self.run("write_files /run/old 1 2")
    }

    fn lose_path(&mut self) -> Result<()> {
        self.run(&format!("ip route add blackhole {}; write_files /run/old 3 4", PORTALS[0]))?;
        self.await_paths(1)?;
        until(STEP_TIMEOUT, "a report of the failed path", || Ok(is_abnormal("/run/old")?.then_some(())))?;

        self.run(&format!("ip route del blackhole {}", PORTALS[0]))?;
        self.await_paths(2)
    }

    fn expand(&mut self) -> Result<()> {
        let capacity_range = Some(CapacityRange { required_bytes: 64 << 20, limit_bytes: 0 });
        let grow = ControllerExpand { volume_id: VOLUME.into(), capacity_range: capacity_range.clone() };
        request("Controller/ControllerExpandVolume", &grow)?;

        let grow = NodeExpand {
            volume_id: VOLUME.into(),
            volume_path: "/run/old".into(),
            capacity_range,
            staging_path: STAGING_PATH.into(),
        };
        request("Node/NodeExpandVolume", &grow)?;
        self.run("fallocate -l 32M /run/old/large && sync")
    }

    fn crash_pool(&mut self) -> Result<()> {
        self.pool.kill()?;
        self.run("start_write /run/old/delayed")?;
        self.await_paths(0)?;

        self.pool.launch()?;
        self.run("wait $writer")?;
        self.await_paths(2)
    }

    fn attach_again(&mut self) -> Result<()> {
        self.node_api.cut();
        detach()?;
        self.run("start_write /run/old/outdated")?;
        self.await_paths(0)?;
        expect_refusal("an attachment that would revive the old map", attach())?;

        self.node_api.restore()?;
        self.run("! wait $writer")?;
        let context = attach()?;

        self.run("iscsiadm -m session --rescan && retry 200 disk_is_there 2")?;
        self.run(
            "multipath; multipathd reconfigure; start_write /run/old/outdated; ! wait $writer && has_paths 0",
        )?;
        ensure!(is_abnormal("/run/old")?, "the forced detach is not reported");
        expect_refusal("a second pod on the outdated mount", publish(&context, "/run/new"))?;

        request("Node/NodeUnpublishVolume", &volume_path("/run/old"))?;
        publish(&context, "/run/new")?;
        self.await_paths(2)?;
        self.run("check_files /run/new && test ! -e /run/new/outdated")
    }

    fn unstage_with_queued_writes(&mut self) -> Result<()> {
        self.node_api.cut();
        detach()?;
        request("Node/NodeUnpublishVolume", &volume_path("/run/new"))?;

        // The unmount writes the superblock.
        let unstage = std::thread::spawn(|| request("Node/NodeUnstageVolume", &volume_path(STAGING_PATH)));
        self.run("retry 200 pidof umount")?;
        self.node_api.restore()?;
        unstage.join().ok().context("a thread panicked")?
    }

    fn check_nothing_is_left(&mut self) -> Result<()> {
        self.run(&format!("retry 200 has_no_devices && rmdir {STAGING_PATH}"))?;
        until(STEP_TIMEOUT, "the release of all LUNs", || {
            Ok(json(&self.pool, &["host", "stale-luns"])?[0].is_null().then_some(()))
        })
    }
}

pub fn run() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let pool = start_pool(dir.path())?;
    let node_api = Relay::start(SocketAddr::from((Ipv4Addr::LOCALHOST, API_PORT)))?;
    let mut lab = Lab { guest: boot(&pool, &node_api)?, node_api, pool };

    step("a volume is staged on two paths", || lab.start_pod())?;
    step("writes survive the loss of a path", || lab.lose_path())?;
    step("the file system grows", || lab.expand())?;
    step("writes wait for a pool that has crashed", || lab.crash_pool())?;
    step("a new attachment does not revive a detached mount", || lab.attach_again())?;
    step("unstaging ends after a forced detach", || lab.unstage_with_queued_writes())?;
    step("no device is left", || lab.check_nothing_is_left())
}
