//! Tests of backing up and restoring one host's volumes. Cluster backups are covered by the cluster's GFS2 tests.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use interop::node::Node;
use interop::target::{our_binary, sparse_file};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{CWD, Mode};
use serde_json::{Value, json};
use testkit::command::{ChildGuard, Output, TestCommand};
use testkit::wait::until;

use crate::CaseRegistry;
use crate::target_fixture::{TargetEnv, Tmpfs};

const MIB: usize = 1 << 20;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const IQN: &str = "iqn.2026-12.org.plinth.e2e:backup";

/// A backup to standard output, which advances only as fast as the test reads it.
pub struct BackupStream {
    command: ChildGuard,
    pipe: File,
    log: PathBuf,
}

impl BackupStream {
    /// Starts `plinth backup WORDS -`, with its files in `dir`.
    pub fn start(node: &Node, dir: &Path, words: &str) -> Result<BackupStream> {
        let (fifo, log) = (dir.join("stream"), dir.join("stream.log"));
        rustix::fs::mkfifoat(CWD, &fifo, Mode::RUSR | Mode::WUSR)?;
        File::create(&log)?;
        let script = format!("exec \"$0\" backup {words} - > \"$1\"");
        let command = node
            .command("sh")
            .args(["-c", &script])
            .arg(our_binary()?)
            .arg(&fifo)
            .dir(dir)
            .background(&log)?;
        let pipe = File::open(&fifo)?;
        fs::remove_file(fifo)?;
        Ok(BackupStream { command, pipe, log })
    }

    fn has_more(&self, within_ms: i64) -> Result<bool> {
        let limit = Timespec { tv_sec: 0, tv_nsec: within_ms * 1_000_000 };
        Ok(poll(&mut [PollFd::new(&self.pipe, PollFlags::IN)], Some(&limit))? > 0)
    }

    /// Waits until the backup has captured its point in time and the image starts to arrive.
    pub fn taken(mut self) -> Result<BackupStream> {
        until(WAIT_TIMEOUT, "the image begins", || Ok(self.has_more(500)?.then_some(())))?;
        ensure!(self.command.runs(), "the backup has ended: {}", fs::read_to_string(&self.log)?);
        Ok(self)
    }

    /// Sends SIGKILL as soon as the backup has spawned its freeze process, or just afterwards if the host is too busy to observe
    /// it.
    pub fn kill_at_freeze(self) -> Result<()> {
        let children = format!("/proc/{0}/task/{0}/children", self.command.pid());
        while fs::read(&children)?.is_empty() && !self.has_more(1)? {}
        Ok(())
    }

    /// Returns whether the backup succeeded, its log and its image.
    fn end(mut self) -> Result<(bool, String, Vec<u8>)> {
        let mut image = Vec::new();
        self.pipe.read_to_end(&mut image)?;
        let (status, _) = self.command.wait(WAIT_TIMEOUT)?;
        Ok((status.success(), fs::read_to_string(&self.log)?, image))
    }

    pub fn image(self) -> Result<Vec<u8>> {
        let (is_made, said, image) = self.end()?;
        ensure!(is_made, "{said}");
        Ok(image)
    }

    /// Asserts that the backup fails with a message containing `words`, and writes fewer than `bytes` bytes.
    pub fn fails(self, words: &str, bytes: usize) -> Result<()> {
        let (is_made, said, image) = self.end()?;
        ensure!(!is_made && said.contains(words), "no failure with {words:?}: {said}");
        ensure!(image.len() < bytes, "the image of a failed backup looks whole");
        Ok(())
    }
}

/// A node with the volume group `data`. Its commands run in `dir`.
struct BackupHost {
    node: Node,
    dir: PathBuf,
}

impl BackupHost {
    fn start(world: &TargetEnv, name: &str) -> Result<BackupHost> {
        let dir = world.scratch.join(name);
        let (etc, disks) = (dir.join("root/etc"), dir.join("disks"));
        for folder in [&etc.join("lvm"), &etc.join("tgt"), &disks, &dir.join("mnt")] {
            fs::create_dir_all(folder)?;
        }
        fs::write(etc.join("tgt/targets.conf"), "")?;
        fs::write(etc.join("lvm/lvm.conf"), format!("devices {{ scan = [ \"{}\" ] }}\n", disks.display()))?;
        sparse_file(&disks.join("one"), 1 << 30)?;
        let machine =
            BackupHost { node: Node::start(&world.programs, &dir, Some(world.net.target.name()))?, dir };
        machine.ok(&format!("vgcreate data {}/one", disks.display()))?;
        Ok(machine)
    }

    /// Runs a shell command line in which `$0` is the Plinth binary.
    fn run(&self, line: &str) -> Result<Output> {
        self.node
            .command("sh")
            .args(["-c", line])
            .arg(our_binary()?)
            .dir(&self.dir)
            .limit(WAIT_TIMEOUT)
            .output()
    }

    fn sh(&self, line: &str) -> Result<String> {
        let said = self.run(line)?;
        ensure!(said.ok(), "`{line}`: {}", said.text());
        Ok(said.stdout)
    }

    fn ok(&self, words: &str) -> Result<String> {
        self.sh(&format!("\"$0\" {words}"))
    }

    fn refuses(&self, words: &str, why: &str) -> Result<()> {
        let said = self.run(&format!("\"$0\" {words}"))?;
        ensure!(
            !said.ok() && said.text().contains(why),
            "`{words}`: no refusal with {why:?}: {}",
            said.text()
        );
        Ok(())
    }

    fn attach(&self, volume: &str) -> Result<String> {
        Ok(self.ok(&format!("attach /dev/data/{volume}"))?.trim().to_owned())
    }

    fn stream(&self, words: &str) -> Result<BackupStream> {
        BackupStream::start(&self.node, &self.dir, words)
    }

    fn is_cleared(&self) -> Result<()> {
        until(WAIT_TIMEOUT, "the snapshot's room is gone", || {
            Ok((!self.ok("lvs")?.contains("backup_")).then_some(()))
        })
    }
}

/// A mount that is unmounted on drop.
struct MountGuard(PathBuf);

impl MountGuard {
    fn new(machine: &BackupHost, device: &str) -> Result<MountGuard> {
        machine.sh(&format!("mount {device} mnt")).map(|_| MountGuard(machine.dir.join("mnt")))
    }
}

impl Drop for MountGuard {
    fn drop(&mut self) {
        // The file system is normally not frozen, so this usually fails.
        let _ = TestCommand::new("fsfreeze").arg("-u").arg(&self.0).output();
        if let Err(error) = TestCommand::new("umount").arg(&self.0).success() {
            eprintln!("{error:#}");
        }
    }
}

/// Checks that the image contains unsynced data but no later writes, and that a freeze never outlives its command.
fn file_system(world: &TargetEnv, kind: &str, (mib, check): (u32, &str)) -> Result<()> {
    let machine = BackupHost::start(world, &format!("backup-{kind}"))?;
    machine.ok(&format!("lvcreate -y -L {mib}M -n home data"))?;
    let device = machine.attach("home")?;
    machine.sh(&format!("mkfs.{kind} -q {device}"))?;
    let mounted = MountGuard::new(&machine, &device)?;
    machine.sh("head -c 6M /dev/urandom > first && cp first mnt/file")?;
    machine.refuses("backup mnt mnt/image", "is on the volume")?;
    machine.refuses(
        "restore --yes --sha256 $(sha256sum < first | cut -c-64) first data/home",
        "is mounted at",
    )?;
    machine.sh("fsfreeze -f mnt")?;
    machine.refuses("backup data/home image", "frozen already")?;
    machine.sh("fsfreeze -u mnt")?;
    machine.stream("mnt")?.kill_at_freeze()?;
    machine.is_cleared()?;
    machine.sh("echo unsynced > mnt/last")?;

    let stream = machine.stream("--description image.json mnt")?.taken()?;
    machine
        .sh("dd if=/dev/zero of=mnt/file bs=1M count=6 conv=notrunc,fsync && rm mnt/last && sync -f mnt")?;
    ensure!(machine.ok("status")?.contains("% copied"), "the status does not show the backup");
    fs::write(machine.dir.join("image"), stream.image()?)?;
    drop(mounted);
    machine.ok("restore --create --verify image data/again")?;
    let device = machine.attach("again")?;
    let mounted = MountGuard::new(&machine, &device)?;
    machine.sh("cmp first mnt/file && grep -q unsynced mnt/last")?;
    drop(mounted);
    machine.sh(&check.replace("DEVICE", &device))?;
    machine.ok("vgchange -an data")?;
    Ok(fs::remove_file(machine.dir.join("image"))?)
}

/// Backs up a LUN while an initiator overwrites it, and while its volume is extended and snapshotted.
fn unit(machine: &BackupHost) -> Result<()> {
    for words in [
        "lvcreate -y -L 16M -n lun data",
        &format!("tgtadm --lld iscsi --mode target --op new --tid 1 -T {IQN}"),
        "tgtadm --lld iscsi --mode target --op bind --tid 1 -I ALL",
        "tgtadm --lld iscsi --mode logicalunit --op new --tid 1 --lun 1 -b /dev/data/lun",
    ] {
        machine.ok(words)?;
    }
    machine.sh("head -c 12M /dev/urandom > old && head -c 16M /dev/urandom > new && truncate -s 16M old")?;
    let write = |file: &str| machine.ok(&format!("iscsi copy --verify {file} iscsi://127.0.0.1/{IQN}/1"));
    write("old")?;
    let stream = machine.stream("data/lun")?.taken()?;
    machine.refuses("backup data/lun second", "is under way")?;
    machine.ok("lvextend -L +4M data/lun")?;
    machine.ok("lvcreate -s -L 20M -n before data/lun")?;
    write("new")?;
    ensure!(stream.image()? == fs::read(machine.dir.join("old"))?, "the image is not what the unit was");
    machine.ok("lvremove -f data/before")?;

    let stream = machine.stream("--room 4M data/lun")?.taken()?;
    write("old")?;
    stream.fails("has room for", 20 * MIB)?;
    machine.ok("backup --verify --json data/lun image")?;
    machine.sh("sha256sum -c image.sha256 && cmp -n 16M image old")?;
    ensure!(machine.dir.join("image").metadata()?.blocks() * 512 < 14 * MIB as u64, "the image has no holes");
    machine.refuses("restore --yes image data/lun", "is used by")?;
    machine.is_cleared()
}

/// A restore client disconnects after 2 MiB. The volume must be unavailable until then, and must not look complete afterwards.
fn broken_off(machine: &BackupHost) -> Result<()> {
    let name = json!({ "group": "data", "volume": "idle" });
    let wish = json!({ "name": name, "bytes": 20 * MIB, "create": false, "verify": null, "is_trial": false });
    let half = |socket: &Value| {
        let mut socket = UnixStream::connect(socket.as_str().context("no socket")?)?;
        socket.read_exact(&mut [0])?;
        socket.write_all(&vec![1; 2 * MIB])?;
        machine.refuses("attach /dev/data/idle", "/dev/data/idle")
    };
    let (mut client, mut sent) =
        (control::ControlClient::connect(&base::Root::new(machine.node.root()))?, Ok(()));
    let answer =
        client.call_with::<Value>("volumes.restore", &wish, WAIT_TIMEOUT, |socket| sent = half(&socket));
    sent?;
    ensure!(answer.as_ref().is_err_and(|e| e.to_string().contains("written in part")), "{answer:?}");
    machine.ok("backup data/idle half")?;
    machine.sh("cmp -n 1M half /dev/zero && ! cmp -n 2M half /dev/zero").map(drop)
}

/// Checks the refusals, using the image created by [`unit`].
fn refusals(machine: &BackupHost) -> Result<()> {
    let _small = Tmpfs::mount(&machine.dir.join("small"), 1)?;
    machine.ok("lvcreate -an -Zn -L 20M -n idle data")?;
    machine.ok("lvcreate -an -Zn -L 4M -n short data")?;
    machine.sh("cp image bad && cp image.sha256 bad.sha256 && head -c 8M image > cut")?;
    File::options().write(true).open(machine.dir.join("bad"))?.write_all_at(b"x", 19 * MIB as u64)?;
    machine.ok("backup data/idle idle")?;
    for (words, why) in [
        ("backup data/lun image", "--force"),
        ("backup data/lun small/image", "No space left"),
        ("backup data/lun - > /dev/full", "No space left"),
        ("backup --room 1T data/lun other", "no room for the snapshot"),
        ("backup data/none other", "none"),
        ("backup none/lun other", "not found"),
        ("backup small other", "no logical volume"),
        ("restore image data/idle", "--yes"),
        ("restore --yes image data/short", "lvextend"),
        ("restore --yes image data/none", "--create"),
        ("restore --create image data/idle", "there already"),
        ("restore --yes bad data/idle", "is damaged"),
        ("restore --create bad data/none", "is damaged"),
        ("restore --yes - data/idle < image", "--sha256"),
        ("restore --yes --spool . --description image.json - data/idle < cut", "bytes of its description"),
        ("restore --yes --spool small --description image.json - data/idle < image", "No space left"),
    ] {
        machine.refuses(words, why)?;
    }
    machine.sh("test -z \"$(ls -A small)\" && test ! -e other")?;
    machine.ok("backup data/idle - | cmp - idle")?;
    machine.ok("restore --yes --spool . --description image.json - data/idle < image")?;
    machine.ok("backup data/idle - | cmp - image")?;
    broken_off(machine).context("a restore that is broken off")?;
    machine.ok("restore --yes image data/idle")?;
    machine.ok("lvcreate -an -Zn -l 100%FREE -n rest data")?;
    machine.ok("backup --force data/idle idle")?;
    machine.sh("cmp idle image")?;
    let (volumes, devices) = (machine.ok("lvs")?, machine.ok("devices")?);
    ensure!(!volumes.contains("backup_") && !volumes.contains("none"), "{volumes}");
    ensure!(!devices.contains("/dev/data/idle"), "a volume stays active: {devices}");
    Ok(())
}

/// Registers the cases.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    registry.add_on_two_hosts("e2e::backup::mounted_ext4_is_restored", |world| {
        let is_clean = "e2fsck -fn DEVICE && e2fsck -fn image && ! dumpe2fs -h image | grep needs_recovery";
        file_system(world, "ext4", (32, is_clean))
    });
    registry.add_on_two_hosts("e2e::backup::exported_lun_and_refusals", |world| {
        let machine = BackupHost::start(world, "backup-unit")?;
        unit(&machine).context("a unit")?;
        refusals(&machine)
    });
    registry.add_on_two_hosts("e2e::backup::mounted_xfs_is_restored", |world| {
        interop::apt::require(&[("xfsprogs", "mkfs.xfs")])?;
        file_system(world, "xfs", (300, "xfs_repair -n DEVICE"))
    });
}
