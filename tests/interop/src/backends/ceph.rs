//! A Ceph cluster with one monitor and one OSD (BlueStore in a sparse file), using cephx. It runs from Debian's packages,
//! unpacked but not installed.

use std::path::{Path, PathBuf};

use anyhow::Result;
use testkit::command::{ChildGuard, TestCommand};

use super::store::{DISK_MIB, Network, RemoteStore};
use super::write_file;
use crate::apt;

const PACKAGES: [&str; 8] = [
    "ceph-osd",
    "ceph-mon",
    "ceph-base",
    "ceph-common",
    "python3-rados",
    "python3-ceph-argparse",
    "python3-prettytable",
    "python3-wcwidth",
];
const OSD: &str = "0b9e4f7a-3c21-4d58-8a6f-51e2c7d90a34";
pub const POOL: &str = "disks";

pub struct Ceph {
    osd: Option<ChildGuard>,
    monitor: Option<ChildGuard>,
    root: PathBuf,
    pub conf: String,
    network: Network,
}

fn configuration(root: &Path, dir: &Path) -> String {
    let lib = format!("{}/usr/lib/{}-linux-gnu", root.display(), std::env::consts::ARCH);
    let dir = dir.display();
    format!(
        "[global]
fsid = 7d1f3c52-6a0e-4b8e-9c41-2f5a8d0b6e17
mon host = v2:127.0.0.1:3300
public addr = 127.0.0.1
keyring = {dir}/keyring
run dir = {dir}
crash dir = {dir}
admin socket =
log file =
mon cluster log to file = false
plugin dir = {lib}/ceph
erasure code dir = {lib}/ceph/erasure-code
osd class dir = {lib}/rados-classes
mon data = {dir}/mon
mon data avail crit = 0
paxos propose interval = 0.05
osd data = {dir}/osd
bluestore block size = 2147483648
osd pool default size = 1
osd pool default pg autoscale mode = off
osd crush chooseleaf type = 0
osd op num shards = 1
osd heartbeat interval = 1
osd client watch timeout = 10
ms max backoff = 0.5
"
    )
}

fn with_unpacked_env(root: &Path, run: TestCommand) -> Result<TestCommand> {
    let python = root.join("usr/lib/python3/dist-packages");
    Ok(run.env("LD_LIBRARY_PATH", apt::libraries(root)?).env("PYTHONPATH", python))
}

impl Ceph {
    pub fn start(network: Network) -> Result<Ceph> {
        let root = apt::unpacked(&PACKAGES, |root| {
            let works = |name| {
                with_unpacked_env(root, TestCommand::new(root.join("usr/bin").join(name)))?
                    .arg("--version")
                    .output()
            };
            Ok(["ceph-osd", "ceph-mon", "rbd", "ceph"]
                .into_iter()
                .all(|name| works(name).is_ok_and(|result| result.ok())))
        })?;

        let dir = network.dir.clone();
        let conf = format!("{}/ceph.conf", dir.display());
        let keyring = format!("{}/keyring", dir.display());
        write_file(Path::new(&conf), &configuration(&root, &dir))?;
        write_file(Path::new(&keyring), "")?;

        let mut ceph = Ceph { osd: None, monitor: None, root, conf, network };
        let keys = [
            ("mon.", "allow *", "allow *"),
            ("client.admin", "allow *", "allow *"),
            ("osd.0", "allow profile osd", "allow *"),
            ("client.san", "profile rbd", "profile rbd"),
            ("client.reader", "allow r", "profile rbd"),
        ];

        for (name, monitors, osds) in keys {
            let capabilities = ["--cap", "mon", monitors, "--cap", "osd", osds];
            ceph.tool("ceph-authtool")?.args([&keyring, "-g", "-n", name]).args(capabilities).success()?;
        }

        ["mon", "osd"].iter().try_for_each(|subdirectory| std::fs::create_dir(dir.join(subdirectory)))?;
        ceph.tool("ceph-mon")?.args(["-i", "a", "--mkfs", "--keyring", &keyring]).success()?;
        ceph.monitor = Some(ceph.tool("ceph-mon")?.args(["-i", "a", "-d"]).background(&dir.join("mon.log"))?);
        ceph.tool("ceph-osd")?.args(["-i", "0", "--mkfs", "--osd-uuid", OSD, "--no-mon-config"]).success()?;
        ceph.tool("ceph")?.args(["osd", "new", OSD]).success()?;
        ceph.restart()?;
        ceph.tool("ceph")?.args(["osd", "pool", "create", POOL, "1"]).success()?;
        Ok(ceph)
    }

    /// Builds a command that runs a Ceph program as client.admin.
    pub fn tool(&self, name: &str) -> Result<TestCommand> {
        Ok(with_unpacked_env(&self.root, self.network.run(self.root.join("usr/bin").join(name)))?
            .env("CEPH_CONF", &self.conf))
    }

    pub fn name(&self, image: &str) -> String {
        format!("rbd:{POOL}/{image}:conf={}:id=san", self.conf)
    }

    pub fn create(&self, image: &str) -> Result<String> {
        self.tool("rbd")?
            .args(["create", &format!("{POOL}/{image}"), "--size", &DISK_MIB.to_string()])
            .success()?;
        Ok(self.name(image))
    }
}

impl RemoteStore for Ceph {
    fn network(&self) -> &Network {
        &self.network
    }

    fn create_disk(&mut self, disk: &str) -> Result<String> {
        self.create(disk)
    }

    fn backing_store(&self, disk: &str) -> String {
        format!("bs-type rbd\nbacking-store {POOL}/{disk}\nbsopts \"conf={};id=san\"", self.conf)
    }

    fn format_and_location(&self, disk: &str) -> [String; 2] {
        ["raw".into(), self.name(disk)]
    }

    /// QEMU takes the image's lock for the command, and Plinth gets it back afterwards.
    fn run_qemu_io(&mut self, disk: &str, command: &str) -> Result<()> {
        self.network.run("qemu-io").args(["-f", "raw", "-c", command, &self.name(disk)]).success().map(drop)
    }

    fn kill(&mut self) {
        self.osd = None;
    }

    fn restart(&mut self) -> Result<()> {
        let log = self.network.dir.join("osd.log");
        self.osd = Some(self.tool("ceph-osd")?.args(["-i", "0", "-d"]).background(&log)?);
        Ok(())
    }
}
