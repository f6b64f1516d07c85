//! Tests the CSI driver through gRPC, against a real pool and with Plinth's initiator.

mod file_systems;
mod hosts;
mod status;

use std::fs;
use std::io::Write;
use std::process::Child;

use pool_csi::messages::{
    AccessMode, CapacityRange, ContentSource, ControllerExpand, ControllerPublish, ControllerUnpublish,
    CreateSnapshot, CreateVolume, Empty, Expanded, MountVolume, NodeExpand, NodePublish, NodeStage, ObjectId,
    Published, SnapshotEntry, StringMap, VolumeCapability, VolumeEntry, VolumePath,
};
use prost::Message;
use testkit::wait::wait_for_value;

use crate::rig::Rig;

const NODE: &str = "worker1/iqn.2001-04.com.example:worker1";
const INVALID_ARGUMENT: u8 = 3;
const FAILED_PRECONDITION: u8 = 9;
const UNAVAILABLE: u8 = 14;
const READ_WRITE_ONCE: i32 = 1;
const READ_ONLY_MANY: i32 = 3;
const READ_WRITE_MANY: i32 = 5;

fn capability(is_block: bool, mode: i32) -> VolumeCapability {
    VolumeCapability {
        block: is_block.then_some(Empty {}),
        mount: (!is_block).then(MountVolume::default),
        access_mode: Some(AccessMode { mode }),
    }
}

fn secrets() -> StringMap {
    [("chap-secret".into(), "a-secret-for-tests".into())].into()
}

fn mib(count: i64) -> Option<CapacityRange> {
    Some(CapacityRange { required_bytes: count << 20, limit_bytes: 0 })
}

struct Driver {
    process: Child,
    rig: Rig,
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.process.kill().and_then(|()| self.process.wait()).unwrap();
    }
}

impl Driver {
    fn start() -> Driver {
        Driver::with_format(3)
    }

    fn with_format(format: u32) -> Driver {
        let mut rig = Rig::new();
        rig.write("/etc/iscsi/initiatorname.iscsi", "InitiatorName=iqn.2001-04.com.example:worker1\n");
        rig.start(&["--web", "0"]);
        rig.create_pool(&rig.image("disk", 512), format);

        rig.write(
            "/token",
            rig.json(&["token", "create", "csi", "--role", "admin"])["secret"].as_str().unwrap(),
        );

        Driver { process: Driver::spawn(&rig, &[]), rig }
    }

    fn restart(&mut self, options: &[&str]) {
        self.process.kill().and_then(|()| self.process.wait()).unwrap();
        self.process = Driver::spawn(&self.rig, options);
    }

    /// Programs in the rig's `/bin` replace the host's.
    fn spawn(rig: &Rig, options: &[&str]) -> Child {
        let iscsiadm = format!("{} iscsiadm", rig.command(&[]).get_program().display());
        let mut command = rig.command(&[
            "csi",
            "--endpoint",
            "csi",
            "--token-file",
            "token",
            "--node",
            "worker1",
            "--release-interval=1",
        ]);

        if !options.contains(&"--iscsiadm") {
            command.args(["--iscsiadm", &iscsiadm]);
        }

        let process = command
            .args(["--api", rig.json(&["web"])["url"].as_str().unwrap()])
            .args(options)
            .env("PATH", format!("{}:{}", rig.path("/bin").display(), std::env::var("PATH").unwrap()))
            .current_dir(rig.root.dir())
            .spawn()
            .unwrap();

        wait_for_value("the socket", || std::os::unix::net::UnixStream::connect(rig.path("/csi")).ok());
        process
    }

    /// Returns the reply, or the status code. The driver logs the message.
    fn call<R: Message + Default>(&self, method: &str, request: &impl Message) -> Result<R, u8> {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let socket = tokio::net::UnixStream::connect(self.rig.path("/csi")).await.unwrap();
            let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
            tokio::spawn(connection);

            let head = hyper::Request::post(format!("http://localhost/csi.v1.{method}")).body(()).unwrap();
            let (response, mut body) = client.send_request(head, false).unwrap();
            body.send_data(
                [&[0][..], &(request.encoded_len() as u32).to_be_bytes(), &request.encode_to_vec()]
                    .concat()
                    .into(),
                true,
            )
            .unwrap();

            let (head, mut body) = response.await.map_err(|_| UNAVAILABLE)?.into_parts();
            match head.headers.get("grpc-status") {
                Some(code) => Err(code.to_str().unwrap().parse().unwrap()),
                None => Ok(R::decode(&body.data().await.unwrap().unwrap()[5..]).unwrap()),
            }
        })
    }

    fn run(&self, method: &str, request: &impl Message) -> Result<(), u8> {
        self.call::<Empty>(method, request).map(drop)
    }

    fn create(
        &self,
        name: &str,
        capability: VolumeCapability,
        content_source: Option<ContentSource>,
    ) -> Result<String, u8> {
        let name = name.into();
        let parameters = [("pool".into(), "tank".into())].into();
        let volume_capabilities = vec![capability];

        let request = CreateVolume {
            name,
            capacity_range: mib(16),
            volume_capabilities,
            parameters,
            content_source,
            ..CreateVolume::default()
        };

        self.call("Controller/CreateVolume", &request)
            .map(|reply: VolumeEntry| reply.volume.unwrap().volume_id)
    }

    fn attach(&self, id: &str, node: &str, capability: VolumeCapability) -> Result<StringMap, u8> {
        let request = ControllerPublish {
            volume_id: id.into(),
            node_id: node.into(),
            volume_capability: Some(capability),
            readonly: false,
            secrets: secrets(),
        };
        self.call("Controller/ControllerPublishVolume", &request)
            .map(|reply: Published| reply.publish_context)
    }

    fn detach(&self, id: &str, node: &str) {
        self.run(
            "Controller/ControllerUnpublishVolume",
            &ControllerUnpublish { volume_id: id.into(), node_id: node.into() },
        )
        .unwrap();
    }

    fn snapshot(&self, id: &str) -> Option<ContentSource> {
        let request =
            CreateSnapshot { source_volume_id: id.into(), name: "s".into(), ..CreateSnapshot::default() };
        let reply: SnapshotEntry = self.call("Controller/CreateSnapshot", &request).unwrap();

        Some(ContentSource { snapshot: reply.snapshot.map(|s| ObjectId { id: s.snapshot_id }), volume: None })
    }

    /// Runs `pod` with the volume's path. Each request is repeated, as Kubernetes may do.
    fn with_volume<T>(&self, id: &str, is_block: bool, pod: impl FnOnce(&str) -> T) -> Result<T, u8> {
        let [staging_path, target_path] =
            ["/staging", "/pod"].map(|path| self.rig.path(path).to_str().unwrap().to_owned());
        fs::create_dir_all(&staging_path).unwrap();

        let paths =
            [&target_path, &staging_path].map(|path| VolumePath { volume_id: id.into(), path: path.clone() });
        let access = capability(is_block, READ_WRITE_ONCE);
        let publish_context = self.attach(id, NODE, access.clone())?;

        let stage = NodeStage {
            volume_id: id.into(),
            publish_context,
            staging_path,
            volume_capability: Some(access),
            secrets: secrets(),
        };

        let NodeStage { volume_id, publish_context, staging_path, volume_capability, .. } = stage.clone();
        let publish = NodePublish {
            volume_id,
            publish_context,
            staging_path,
            target_path,
            volume_capability,
            readonly: false,
        };

        assert_eq!(
            self.run("Node/NodePublishVolume", &publish),
            Err(FAILED_PRECONDITION),
            "an empty directory was published"
        );

        let started = (0..2).try_for_each(|_| {
            self.run("Node/NodeStageVolume", &stage)
                .and_then(|()| self.run("Node/NodePublishVolume", &publish))
        });

        let result = started.map(|()| pod(&publish.target_path));
        for _ in 0..2 {
            self.run("Node/NodeUnpublishVolume", &paths[0])
                .and_then(|()| self.run("Node/NodeUnstageVolume", &paths[1]))
                .unwrap();
            self.detach(id, NODE);
        }

        result
    }
}

#[test]
fn controller_admits_one_writer_unless_a_block_volume_is_shared() {
    let driver = Driver::start();
    let other = "worker2/iqn.2001-04.com.example:worker2";
    let single = capability(false, READ_WRITE_ONCE);
    let shared = capability(true, READ_WRITE_MANY);

    assert_eq!(driver.create("v", capability(false, READ_WRITE_MANY), None), Err(INVALID_ARGUMENT));
    let id = driver.create("a name/with ?", single.clone(), None).unwrap();
    driver.attach(&id, NODE, single.clone()).unwrap();

    for node in [other, "twin/iqn.2001-04.com.example:worker1"] {
        assert_eq!(driver.attach(&id, node, single.clone()), Err(FAILED_PRECONDITION), "{node}");
    }

    for id in [id.as_str(), "exported/v"] {
        assert_eq!(
            driver.run("Controller/DeleteVolume", &ObjectId { id: id.into() }),
            Err(FAILED_PRECONDITION),
            "{id}"
        );
    }

    driver.detach(&id, NODE);
    driver.attach(&id, other, shared.clone()).and_then(|_| driver.attach(&id, NODE, shared)).unwrap();
    assert_eq!(driver.rig.json(&["host", "show", "worker2"])["chap"], true);
}

#[test]
fn snapshot_outlives_its_volume_and_unknown_data_is_never_formatted_needs_root() {
    let driver = Driver::start();
    let access = capability(false, READ_WRITE_ONCE);
    let id = driver.create("v", access.clone(), None).unwrap();
    driver.with_volume(&id, false, |path| fs::write(format!("{path}/file"), "monday")).unwrap().unwrap();
    let snapshot = driver.snapshot(&id);
    driver.run("Controller/DeleteVolume", &ObjectId { id }).unwrap();
    let id = driver.create("restored", access, snapshot).unwrap();
    assert_eq!(
        driver.with_volume(&id, false, |path| fs::read_to_string(format!("{path}/file"))).unwrap().unwrap(),
        "monday"
    );

    let stale_write = driver.with_volume(&id, true, |path| {
        let mut device = fs::File::options().write(true).open(path).unwrap();
        driver.detach(&id, NODE);
        driver.attach(&id, NODE, capability(true, READ_WRITE_ONCE)).unwrap();
        driver.rig.run(&["iscsiadm", "-m", "session", "--rescan"]);

        device.write_all(&[1; 4096]).and_then(|()| device.sync_all())
    });
    assert!(stale_write.unwrap().is_err(), "a pod has written after a forced detach");

    let grown = driver.with_volume(&id, true, |path| {
        fs::write(path, [7; 4096]).unwrap();
        driver.run(
            "Controller/ControllerExpandVolume",
            &ControllerExpand { volume_id: id.clone(), capacity_range: mib(32) },
        )?;

        let request = NodeExpand {
            volume_id: id.clone(),
            volume_path: path.into(),
            capacity_range: mib(32),
            ..NodeExpand::default()
        };

        driver.call("Node/NodeExpandVolume", &request).map(|reply: Expanded| reply.capacity_bytes)
    });
    assert_eq!(grown, Ok(Ok(32 << 20)));
    assert!(driver.with_volume(&id, false, |_| ()).is_err());
    assert_eq!(driver.with_volume(&id, true, |path| fs::read(path)).unwrap().unwrap()[..4096], [7; 4096]);
}

#[test]
fn disk_with_the_same_wwn_on_another_lun_is_not_published_needs_root() {
    let driver = Driver::start();
    let access = capability(true, READ_WRITE_ONCE);
    let id = driver.create("v", access.clone(), None).unwrap();
    let results = driver.with_volume(&id, true, |path| {
        [0, 1].map(|distance| {
            let mut publish_context = driver.attach(&id, NODE, access.clone()).unwrap();
            let mut address: serde_json::Value = publish_context["iscsi.v1"].parse().unwrap();
            address["lun"] = (address["lun"].as_u64().unwrap() + distance).into();
            publish_context.insert("iscsi.v1".into(), address.to_string());

            let publish = NodePublish {
                volume_id: id.clone(),
                publish_context,
                staging_path: driver.rig.path("/staging").to_str().unwrap().into(),
                target_path: path.into(),
                volume_capability: Some(access.clone()),
                readonly: false,
            };

            driver.run("Node/NodePublishVolume", &publish)
        })
    });

    assert_eq!(results, Ok([Ok(()), Err(FAILED_PRECONDITION)]));
}

#[test]
fn node_releases_only_its_own_stale_luns() {
    let driver = Driver::start();
    let access = capability(false, READ_WRITE_ONCE);
    let id = driver.create("v", access.clone(), None).unwrap();

    for node in ["worker10/iqn.2001-04.com.example:worker10", NODE] {
        driver.attach(&id, node, access.clone()).unwrap();
        driver.detach(&id, node);
    }

    let stale = wait_for_value("the release", || {
        Some(driver.rig.json(&["host", "stale-luns"])).filter(|stale| stale[1].is_null())
    });
    assert_eq!(stale[0]["host"], "worker10");
}

#[test]
fn node_token_releases_luns_with_the_secret_in_the_nodes_record() {
    let mut driver = Driver::start();
    let access = capability(true, READ_WRITE_ONCE);
    let id = driver.create("v", access.clone(), None).unwrap();
    driver.attach(&id, NODE, access).unwrap();

    let token = driver.rig.json(&["token", "create", "nodes", "--role", "node"]);
    driver.rig.write("/token", token["secret"].as_str().unwrap());
    driver.restart(&[]);

    let rig = &driver.rig;
    let volume = rig.json(&["volume", "show", &id]);
    let record = ["iscsiadm", "-m", "node", "-T", volume["target"].as_str().unwrap(), "-p", "127.0.0.1"];
    let secret = &secrets()["chap-secret"];
    rig.run(&[&record[..], &["-o", "new"]].concat());
    rig.run(&[&record[..], &["-o", "update", "-n", "node.session.auth.password", "-v", secret]].concat());

    rig.run(&["volume", "unmap", &id, "--host", "worker1"]);
    wait_for_value("the release", || rig.json(&["host", "stale-luns"])[0].is_null().then_some(()));
}

#[test]
fn shared_volume_does_not_return_under_a_stale_lun() {
    let driver = Driver::start();
    let shared = capability(true, READ_WRITE_MANY);
    let id = driver.create("v", shared.clone(), None).unwrap();
    driver.attach(&id, NODE, shared.clone()).unwrap();

    // This node runs no driver, so it releases nothing.
    let other = "worker2/iqn.2001-04.com.example:worker2";
    let mut luns = std::collections::BTreeSet::new();
    for _ in 0..3 {
        let context = driver.attach(&id, other, shared.clone()).unwrap();
        let address: serde_json::Value = context["iscsi.v1"].parse().unwrap();
        assert!(luns.insert(address["lun"].as_u64().unwrap()), "{address}");

        assert_eq!(driver.attach(&id, other, shared.clone()), Ok(context));
        driver.detach(&id, other);
    }
}

#[test]
fn shared_volume_of_format_1_returns_only_after_the_release_of_its_lun() {
    let driver = Driver::with_format(1);
    let shared = capability(true, READ_WRITE_MANY);
    let id = driver.create("v", shared.clone(), None).unwrap();

    let without_driver = "worker2/iqn.2001-04.com.example:worker2";
    for (node, expected) in [(NODE, Ok(())), (without_driver, Err(FAILED_PRECONDITION))] {
        driver.attach(&id, node, shared.clone()).unwrap();
        driver.detach(&id, node);

        assert_eq!(driver.attach(&id, node, shared.clone()).map(drop), expected);
    }
}
