//! Runs one qemu-nbd per disk, each accepting one client at a time. The images are qcow2, so a killed server loses unflushed
//! data, unless it writes through.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use testkit::command::{ChildGuard, TestCommand};
use testkit::wait::until;

use super::store::{DISK_MIB, Network, RemoteStore, WAIT_TIMEOUT};
use crate::node::Node;
use crate::target::Programs;

pub struct QemuNbd {
    /// Each disk's TCP port and server. Port 0 means a Unix socket in the test's directory.
    servers: BTreeMap<String, (u16, Option<ChildGuard>)>,
    network: Network,
    /// The value of qemu-nbd's `--cache` option.
    pub cache_mode: &'static str,
}

impl QemuNbd {
    pub fn new(network: Network) -> QemuNbd {
        QemuNbd { servers: BTreeMap::new(), network, cache_mode: "writeback" }
    }

    fn file(&self, disk: &str, kind: &str) -> String {
        format!("{}/{disk}.{kind}", self.network.dir.display())
    }

    fn name(&self, disk: &str) -> String {
        match self.servers.get(disk).map_or(0, |(port, _)| *port) {
            0 => format!("nbd+unix:///{disk}?socket={}", self.file(disk, "socket")),
            port => format!("nbd://127.0.0.1:{port}/{disk}"),
        }
    }

    fn serve(&mut self, disk: &str, more: &[&str]) -> Result<()> {
        let image = self.file(disk, "qcow2");
        let socket = self.file(disk, "socket");
        let ready = self.file(disk, "pid");
        let (port, server) = self.servers.get_mut(disk).context("no such disk")?;

        *server = None;

        // Remove the files that a killed server left behind.
        let _ = (std::fs::remove_file(&socket), std::fs::remove_file(&ready));
        let run = self
            .network
            .run("qemu-nbd")
            .args(["-t", "-f", "qcow2", "--discard=unmap", "-x", disk])
            .args(["--cache", self.cache_mode])
            .args(more);

        let run = match *port {
            0 => run.args(["-k", &socket]),
            port => run.args(["-b", "127.0.0.1", "-p", &port.to_string()]),
        };

        *server = Some(
            run.args(["--pid-file", &ready, &image]).background(&self.network.dir.join("qemu-nbd.log"))?,
        );

        until(WAIT_TIMEOUT, "qemu-nbd listens", || Ok(std::fs::exists(&ready)?.then_some(())))
    }

    /// Tests invalid names, a read-only export, and an export that returns with a different size.
    pub fn errors_are_reported(&mut self, programs: &Programs) -> Result<()> {
        let name = self.create_disk("odd")?;
        let node = Node::start(programs, &self.network.dir.join("odd"), Some(self.network.namespace.name()))?;
        let invalid =
            [(name.replace("odd", "even"), "no export `even`"), ("nbd://127.0.0.1:9/a".into(), "refused")];
        for (name, expected) in invalid {
            let result = node.plinth(&["remote", "add", &name])?.output()?;
            ensure!(result.code == Some(1) && result.stderr.contains(expected), "{name}: {}", result.text());
        }

        self.serve("odd", &["--read-only"])?;
        node.plinth(&["remote", "add", &name])?.success()?;

        let devices = node.plinth(&["devices"])?.success()?.stdout;
        ensure!(devices.contains("(read-only)"), "{devices}");

        self.kill();
        TestCommand::new("qemu-img").args(["resize", &self.file("odd", "qcow2"), "+1M"]).success()?;
        self.serve("odd", &["--read-only"])?;

        until(WAIT_TIMEOUT, "a changed size is rejected", || {
            let result = node.plinth(&["explain", &name])?.success()?.stdout;
            Ok(result.contains(&format!("size changed from {} to", DISK_MIB << 20)).then_some(()))
        })?;

        self.servers.remove("odd");
        Ok(())
    }
}

impl RemoteStore for QemuNbd {
    fn network(&self) -> &Network {
        &self.network
    }

    fn create_disk(&mut self, disk: &str) -> Result<String> {
        let size = format!("{DISK_MIB}M");
        TestCommand::new("qemu-img")
            .args(["create", "-f", "qcow2", &self.file(disk, "qcow2"), &size])
            .success()?;

        let count = self.servers.len() as u16;
        self.servers.insert(disk.to_owned(), (if count.is_multiple_of(2) { 10809 + count } else { 0 }, None));
        self.serve(disk, &[])?;

        Ok(self.name(disk))
    }

    fn backing_store(&self, disk: &str) -> String {
        format!("backing-store {}", self.name(disk))
    }

    fn format_and_location(&self, disk: &str) -> [String; 2] {
        ["qcow2".into(), self.file(disk, "qcow2")]
    }

    fn run_qemu_io(&mut self, disk: &str, command: &str) -> Result<()> {
        self.servers.get_mut(disk).context("no such disk")?.1 = None;
        TestCommand::new("qemu-io")
            .args(["-f", "qcow2", "-c", command, &self.file(disk, "qcow2")])
            .success()?;

        self.serve(disk, &[])
    }

    fn kill(&mut self) {
        for (_, server) in self.servers.values_mut() {
            *server = None;
        }
    }

    fn restart(&mut self) -> Result<()> {
        self.servers.keys().cloned().collect::<Vec<_>>().iter().try_for_each(|disk| self.serve(disk, &[]))
    }
}
