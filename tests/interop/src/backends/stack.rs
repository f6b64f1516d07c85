//! Tests a node with a LUN, a replica, a volume and an attachment, each on a disk of the same store. A second node is logged in
//! to the LUN.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;
use testkit::command::TestCommand;
use testkit::wait::until;

use super::store::{RemoteStore, WAIT_TIMEOUT};
use super::write_file;
use crate::node::Node;
use crate::pattern::Pattern;
use crate::target::{Programs, tail};

pub const IQN: &str = "iqn.2026-11.org.plinth.backends:stack";
/// The number of MiB written at the start of each device.
const WRITTEN_MIB: u64 = 4;
/// The pause between two iterations of a load.
const LOAD_INTERVAL: Duration = Duration::from_millis(50);

struct ExportedDevice {
    disk: &'static str,
    /// The name of the remote disk.
    name: String,
    /// The offset of the device's data on the remote disk.
    offset: u64,
    device: PathBuf,
}

pub struct StackFixture<'a> {
    client: Node,
    node: Node,
    store: &'a mut dyn RemoteStore,
    exported_devices: Vec<ExportedDevice>,
    /// The seed of the pattern that all devices contain.
    seed: u64,
}

/// Starts a node whose target has a LUN on `disk`. The node scans only its own devices for PVs.
pub fn node_with_lun(store: &dyn RemoteStore, programs: &Programs, disk: &str) -> Result<Node> {
    let dir = store.network().dir.join("node");
    let etc = dir.join("root/etc");
    write_file(
        &etc.join("tgt/targets.conf"),
        &format!("<target {IQN}>\n{}\n</target>\n", store.backing_store(disk)),
    )?;

    write_file(&etc.join("lvm/lvm.conf"), &format!("devices {{ scan = [ {:?} ] }}\n", etc.join("lvm")))?;
    Node::start(programs, &dir, Some(store.network().namespace.name()))
}

fn attach(node: &Node, name: &str) -> Result<PathBuf> {
    Ok(node.plinth(&["attach", name])?.success()?.stdout.trim().into())
}

fn dd(args: &[String]) -> Result<()> {
    TestCommand::new("dd").arg("bs=1M").args(args).limit(WAIT_TIMEOUT).success().map(drop)
}

impl<'a> StackFixture<'a> {
    pub fn build(store: &'a mut dyn RemoteStore, programs: &Programs) -> Result<StackFixture<'a>> {
        let disks = ["lun", "replica", "volume", "plain"];
        let names = disks.iter().map(|disk| store.create_disk(disk)).collect::<Result<Vec<_>>>()?;
        let node = node_with_lun(store, programs, "lun")?;

        let client = Node::start(
            programs,
            &store.network().dir.join("client"),
            Some(store.network().namespace.name()),
        )?;

        let mut stack = StackFixture { client, node, store, exported_devices: Vec::new(), seed: 1 };
        let devices = stack.devices(&names).with_context(|| stack.logs())?;
        let exported_devices = disks.into_iter().zip(names).zip(devices).zip([0, 0, 1 << 20, 0]);
        stack.exported_devices = exported_devices
            .map(|(((disk, name), device), offset)| ExportedDevice { disk, name, offset, device })
            .collect();
        Ok(stack)
    }

    fn devices(&self, names: &[String]) -> Result<[PathBuf; 4]> {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname")?;
        let resource = format!(
            "resource r0 {{\n device minor 0; meta-disk internal;\n on {} {{ address 127.0.0.1:7788; disk \"{}\"; }}\n \
             on nobody {{ address 127.0.0.2:7788; disk /dev/none; }}\n}}\n",
            host.trim(),
            names[1]
        );

        write_file(&self.node.root().join("etc/drbd.conf"), &resource)?;
        ["create-md r0", "up r0", "primary --force r0"]
            .iter()
            .try_for_each(|args| self.run(&format!("drbdadm {args}")).map(drop))?;
        self.run(&format!("pvcreate {}", names[2]))?;
        self.run(&format!("vgcreate far {}", names[2]))?;
        self.run("lvcreate -L 16M -n one far")?;
        self.client.record(IQN, "127.0.0.1:3260", &[])?;

        let lun = self.client.login(IQN, "127.0.0.1:3260")?.pop().context("the target has no disk")?.device;
        Ok([
            lun,
            attach(&self.node, "/dev/drbd0")?,
            attach(&self.node, "/dev/far/one")?,
            attach(&self.node, &names[3])?,
        ])
    }

    /// Runs a `plinth` command, which must succeed.
    fn run(&self, command: &str) -> Result<String> {
        Ok(self.node.plinth(&command.split(' ').collect::<Vec<_>>())?.success()?.stdout)
    }

    pub fn logs(&self) -> String {
        format!("the node's log:\n{}\n", tail(self.node.log(), 30))
    }

    fn degraded(&self) -> Result<String> {
        let status: Value = serde_json::from_str(&self.node.plinth(&["status", "--json"])?.output()?.stdout)?;
        Ok(status["degraded"].to_string())
    }

    /// Waits until the status reports every remote disk as degraded, or none if `expect_degraded` is false.
    fn wait_for_degraded(&self, expect_degraded: bool) -> Result<()> {
        let matches_expectation = |degraded: &str| {
            self.exported_devices.iter().all(|exported| degraded.contains(&exported.name) == expect_degraded)
        };
        until(WAIT_TIMEOUT, "the status", || Ok(matches_expectation(&self.degraded()?).then_some(())))
            .with_context(|| self.degraded().unwrap_or_default())
    }

    /// Copies a device's data at offset `mib` directly from the store into a file, and returns the file's path.
    fn copy_from_store(&self, exported: &ExportedDevice, mib: u64) -> Result<PathBuf> {
        let [format, location] = self.store.format_and_location(exported.disk);
        let network = self.store.network();
        let whole = network.dir.join("whole.raw");
        let part = network.dir.join("part.raw");

        network
            .run("qemu-img")
            .args(["convert", "-U", "-f", &format, "-O", "raw", &location])
            .arg(&whole)
            .success()?;

        let mut bytes = vec![0; (WRITTEN_MIB << 20) as usize];
        File::open(&whole)?.read_exact_at(&mut bytes, exported.offset + (mib << 20))?;
        std::fs::write(&part, bytes)?;
        Ok(part)
    }

    fn store_has_pattern(&self, exported: &ExportedDevice, mib: u64, seed: u64) -> Result<()> {
        Pattern::new(seed)
            .compare(&self.copy_from_store(exported, mib)?, WRITTEN_MIB)
            .with_context(|| format!("the store's {}", exported.disk))
    }

    pub fn data_matches_in_both_directions(&mut self) -> Result<()> {
        for exported in &self.exported_devices {
            Pattern::new(self.seed).write(&exported.device, WRITTEN_MIB).context(exported.disk)?;
            self.store_has_pattern(exported, 0, self.seed)?;
            self.store
                .run_qemu_io(exported.disk, &format!("write -P 90 {} 1M", exported.offset + (5 << 20)))?;

            let read = self.store.network().dir.join("read.raw");
            let operands = [format!("if={}", exported.device.display()), format!("of={}", read.display())];
            dd(&[&operands[..], &["iflag=direct", "skip=5", "count=1"].map(Into::into)].concat())?;
            ensure!(
                std::fs::read(&read)? == vec![90; 1 << 20],
                "{}: the device does not return the data written to the store",
                exported.disk
            );
        }
        Ok(())
    }

    pub fn status_lists_devices(&mut self) -> Result<()> {
        self.wait_for_degraded(false)?;
        let devices = self.run("devices")?;
        let list = self.run("remote list")?;
        let status = self.node.plinth(&["status"])?.output()?.stdout;
        let attached = self.exported_devices[3].device.display().to_string();

        for (exported, user) in self.exported_devices.iter().zip([
            &format!("{IQN} LUN 1"),
            "/dev/drbd0",
            "/dev/far/one",
            &attached,
        ]) {
            let has = |table: &str| {
                table.lines().any(|line| line.starts_with(&exported.name) && line.contains(user))
            };
            ensure!(
                has(&devices) && has(&list) && status.contains(&exported.name),
                "{user}:\n{devices}{list}{status}"
            );

            let explained = self.run(&format!("explain {}", exported.name))?;
            ensure!(
                explained.contains("64.0 MiB") && explained.ends_with("The disk is available.\n"),
                "{explained}"
            );
        }

        let result = self.node.plinth(&["remote", "remove", &self.exported_devices[2].name])?.output()?;
        ensure!(result.code == Some(28) && result.stderr.contains("/dev/far/one"), "{}", result.text());
        Ok(())
    }

    pub fn killed_under_load(&mut self) -> Result<()> {
        let stop = AtomicBool::new(false);
        let devices = self.exported_devices.iter().map(|f| f.device.clone()).collect::<Vec<_>>();
        let seeds: Vec<AtomicU64> = devices.iter().map(|_| AtomicU64::new(self.seed)).collect();

        let load = |device: &Path, done: &AtomicU64| {
            while !stop.load(SeqCst) {
                let mut pattern = Pattern::new(done.load(SeqCst) + 1);
                let round =
                    pattern.write(device, WRITTEN_MIB).and_then(|()| pattern.compare(device, WRITTEN_MIB));
                round
                    .inspect_err(|_| stop.store(true, SeqCst))
                    .with_context(|| device.display().to_string())?;
                done.fetch_add(1, SeqCst);
                std::thread::sleep(LOAD_INTERVAL);
            }
            anyhow::Ok(())
        };

        let wait_for_progress = || {
            let before: Vec<u64> = seeds.iter().map(|seed| seed.load(SeqCst)).collect();
            let have_progressed =
                || seeds.iter().zip(&before).all(|(seed, before)| seed.load(SeqCst) >= before + 2);
            until(WAIT_TIMEOUT, "all loads make progress", || {
                Ok((stop.load(SeqCst) || have_progressed()).then_some(()))
            })
        };

        std::thread::scope(|scope| {
            let loads: Vec<_> =
                devices.iter().zip(&seeds).map(|(device, seed)| scope.spawn(|| load(device, seed))).collect();
            let outage = wait_for_progress().and_then(|()| {
                self.store.kill();
                let noticed = self.wait_for_degraded(true);
                self.store.restart().and(noticed).and_then(|()| wait_for_progress())
            });

            stop.store(true, SeqCst);
            loads
                .into_iter()
                .try_for_each(|load| load.join().map_err(|_| anyhow!("a load panicked"))?)
                .and(outage)
        })?;

        self.exported_devices
            .iter()
            .zip(&seeds)
            .try_for_each(|(exported, seed)| self.store_has_pattern(exported, 0, seed.load(SeqCst)))?;

        self.wait_for_degraded(false)
    }

    /// Kills the server while writes are unflushed. It has not lost them, so the flush must succeed.
    pub fn flush_persists_earlier_writes(&mut self) -> Result<()> {
        let source = self.store.network().dir.join("source.raw");
        File::create(&source)?;
        Pattern::new(1000).write(&source, WRITTEN_MIB)?;

        // Keep the devices open, because the last close flushes a device.
        let open = |exported: &ExportedDevice| File::options().write(true).open(&exported.device);
        let held = self.exported_devices.iter().map(open).collect::<Result<Vec<_>, _>>()?;

        for exported in &self.exported_devices {
            let operands = [format!("if={}", source.display()), format!("of={}", exported.device.display())];
            dd(&[&operands[..], &["oflag=direct", "seek=8"].map(Into::into)].concat())?;
        }

        self.store.kill();
        self.store.restart()?;
        held.iter().try_for_each(File::sync_all)?;

        self.exported_devices.iter().try_for_each(|exported| self.store_has_pattern(exported, 8, 1000))
    }

    pub fn daemon_restarts_during_outage(&mut self) -> Result<()> {
        self.seed = 2000;
        self.exported_devices
            .iter()
            .try_for_each(|exported| Pattern::new(self.seed).write(&exported.device, WRITTEN_MIB))?;

        // Devices that are in use are handed over to the next daemon.
        let _held = self
            .exported_devices
            .iter()
            .map(|exported| File::open(&exported.device))
            .collect::<Result<Vec<_>, _>>()?;

        self.store.kill();
        let seed = self.seed;
        let lun = self.exported_devices[0].device.clone();
        let reader = std::thread::spawn(move || Pattern::new(seed).compare(&lun, WRITTEN_MIB));
        let name = &self.exported_devices[0].name;
        let noticed =
            until(WAIT_TIMEOUT, "the LUN's read waits", || Ok(self.degraded()?.contains(name).then_some(())));
        let restarted = noticed.and_then(|()| self.node.stop()).and_then(|()| self.node.launch());

        self.store.restart().and(restarted)?;

        // The read may fail, because the LUN has no backing store for a while.
        drop(reader.join());
        for exported in &self.exported_devices {
            let mut last = Ok(());
            let is_back = until(WAIT_TIMEOUT, exported.disk, || {
                last = Pattern::new(seed).compare(&exported.device, WRITTEN_MIB);
                Ok(last.as_ref().ok().copied())
            });

            last.and(is_back).context(exported.disk)?;
            Pattern::new(seed + 1).write(&exported.device, WRITTEN_MIB).context(exported.disk)?;
            self.store_has_pattern(exported, 0, seed + 1)?;
        }

        self.seed += 1;
        self.wait_for_degraded(false)
    }

    pub fn migrates_off_remote_disks(&mut self) -> Result<()> {
        let next = ExportedDevice {
            disk: "next",
            name: self.store.create_disk("next")?,
            offset: 1 << 20,
            device: PathBuf::new(),
        };

        let old = &self.exported_devices[2].name;
        self.run(&format!("vgextend far {}", next.name))?;
        self.run(&format!("pvmove -i 1 {old}"))?;
        self.run(&format!("vgreduce far {old}"))?;
        self.run(&format!("remote remove {old}"))?;
        Pattern::new(self.seed).compare(&self.exported_devices[2].device, WRITTEN_MIB)?;
        self.store_has_pattern(&next, 0, self.seed)?;
        self.client.logout(IQN, "127.0.0.1:3260")?;

        let detach = format!("detach {}", self.exported_devices[3].name);
        let remove = format!("remote remove {}", next.name);
        for command in
            ["tgt-admin --force --delete ALL", "drbdadm down r0", "vgchange -an far", &detach, &remove]
        {
            self.run(command)?;
        }

        let left = || self.run("remote list --json");
        until(WAIT_TIMEOUT, "all remote disks are closed", || Ok((left()?.trim() == "[]").then_some(())))
            .with_context(|| left().unwrap_or_default())
    }
}
