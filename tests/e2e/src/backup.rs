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
use runtime::control;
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
    /// Starts `plinth backup ARGS -`, with its files in `dir`.
    pub fn start(node: &Node, dir: &Path, args: &str) -> Result<BackupStream> {
        let fifo = dir.join("stream");
        let log = dir.join("stream.log");
        rustix::fs::mkfifoat(CWD, &fifo, Mode::RUSR | Mode::WUSR)?;
        File::create(&log)?;

        let script = format!("exec \"$0\" backup {args} - > \"$1\"");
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

    fn is_readable(&self, within_ms: i64) -> Result<bool> {
        let limit = Timespec { tv_sec: 0, tv_nsec: within_ms * 1_000_000 };
        Ok(poll(&mut [PollFd::new(&self.pipe, PollFlags::IN)], Some(&limit))? > 0)
    }

    /// Waits until the backup has captured its point in time and the image starts to arrive.
    pub fn wait_for_snapshot(mut self) -> Result<BackupStream> {
        until(WAIT_TIMEOUT, "the image begins", || Ok(self.is_readable(500)?.then_some(())))?;
        ensure!(self.command.is_running(), "the backup has ended: {}", fs::read_to_string(&self.log)?);
        Ok(self)
    }

    /// Sends SIGKILL to the backup as soon as it has spawned its freeze process. If the host is too busy for the test to see that
    /// process, the signal is sent just after the freeze.
    pub fn kill_at_freeze(self) -> Result<()> {
        let children = format!("/proc/{0}/task/{0}/children", self.command.pid());
        while fs::read(&children)?.is_empty() && !self.is_readable(1)? {}
        Ok(())
    }

    /// Returns whether the backup succeeded, its log and its image.
    fn finish(mut self) -> Result<(bool, String, Vec<u8>)> {
        let mut image = Vec::new();
        self.pipe.read_to_end(&mut image)?;
        let (status, _) = self.command.wait(WAIT_TIMEOUT)?;
        Ok((status.success(), fs::read_to_string(&self.log)?, image))
    }

    pub fn image(self) -> Result<Vec<u8>> {
        let (succeeded, output, image) = self.finish()?;
        ensure!(succeeded, "{output}");
        Ok(image)
    }

    /// Asserts that the backup fails with a message containing `expected`, and writes fewer than `bytes` bytes.
    pub fn assert_fails(self, expected: &str, bytes: usize) -> Result<()> {
        let (succeeded, output, image) = self.finish()?;
        ensure!(!succeeded && output.contains(expected), "no failure with {expected:?}: {output}");
        ensure!(image.len() < bytes, "the image of a failed backup looks complete");
        Ok(())
    }
}

/// A node with the volume group `data`. Its commands run in `dir`.
struct BackupHost {
    node: Node,
    dir: PathBuf,
}

impl BackupHost {
    fn start(env: &TargetEnv, name: &str) -> Result<BackupHost> {
        let dir = env.scratch.join(name);
        let etc = dir.join("root/etc");
        let disks = dir.join("disks");
        for subdir in [&etc.join("lvm"), &etc.join("tgt"), &disks, &dir.join("mnt")] {
            fs::create_dir_all(subdir)?;
        }

        fs::write(etc.join("tgt/targets.conf"), "")?;
        fs::write(etc.join("lvm/lvm.conf"), format!("devices {{ scan = [ \"{}\" ] }}\n", disks.display()))?;
        sparse_file(&disks.join("one"), 1 << 30)?;

        let host = BackupHost { node: Node::start(&env.programs, &dir, Some(env.net.target.name()))?, dir };
        host.ok(&format!("vgcreate data {}/one", disks.display()))?;
        Ok(host)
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
        let output = self.run(line)?;
        ensure!(output.ok(), "`{line}`: {}", output.text());
        Ok(output.stdout)
    }

    fn ok(&self, args: &str) -> Result<String> {
        self.sh(&format!("\"$0\" {args}"))
    }

    fn assert_refused(&self, args: &str, expected: &str) -> Result<()> {
        let output = self.run(&format!("\"$0\" {args}"))?;
        ensure!(
            !output.ok() && output.text().contains(expected),
            "`{args}`: no refusal with {expected:?}: {}",
            output.text()
        );

        Ok(())
    }

    fn attach(&self, volume: &str) -> Result<String> {
        Ok(self.ok(&format!("attach /dev/data/{volume}"))?.trim().to_owned())
    }

    fn stream(&self, args: &str) -> Result<BackupStream> {
        BackupStream::start(&self.node, &self.dir, args)
    }

    fn wait_for_cleanup(&self) -> Result<()> {
        until(WAIT_TIMEOUT, "the snapshot store is removed", || {
            Ok((!self.ok("lvs")?.contains("backup_")).then_some(()))
        })
    }
}

/// A mount that is unmounted on drop.
struct MountGuard(PathBuf);

impl MountGuard {
    fn new(host: &BackupHost, device: &str) -> Result<MountGuard> {
        host.sh(&format!("mount {device} mnt")).map(|_| MountGuard(host.dir.join("mnt")))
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
fn backs_up_mounted_file_system(env: &TargetEnv, kind: &str, (mib, check): (u32, &str)) -> Result<()> {
    let host = BackupHost::start(env, &format!("backup-{kind}"))?;
    host.ok(&format!("lvcreate -y -L {mib}M -n home data"))?;
    let device = host.attach("home")?;
    host.sh(&format!("mkfs.{kind} -q {device}"))?;
    let mounted = MountGuard::new(&host, &device)?;
    host.sh("head -c 6M /dev/urandom > first && cp first mnt/file")?;
    host.assert_refused("backup mnt mnt/image", "is on the volume")?;
    host.assert_refused(
        "restore --yes --sha256 $(sha256sum < first | cut -c-64) first data/home",
        "is mounted at",
    )?;
    host.sh("fsfreeze -f mnt")?;
    host.assert_refused("backup data/home image", "already frozen")?;
    host.sh("fsfreeze -u mnt")?;
    host.stream("mnt")?.kill_at_freeze()?;
    host.wait_for_cleanup()?;
    host.sh("echo unsynced > mnt/last")?;

    let stream = host.stream("--description image.json mnt")?.wait_for_snapshot()?;
    host.sh("dd if=/dev/zero of=mnt/file bs=1M count=6 conv=notrunc,fsync && rm mnt/last && sync -f mnt")?;
    ensure!(host.ok("status")?.contains("% copied"), "the status does not show the backup");
    fs::write(host.dir.join("image"), stream.image()?)?;
    drop(mounted);
    host.ok("restore --create --verify image data/again")?;
    let device = host.attach("again")?;
    let mounted = MountGuard::new(&host, &device)?;
    host.sh("cmp first mnt/file && grep -q unsynced mnt/last")?;
    drop(mounted);
    host.sh(&check.replace("DEVICE", &device))?;
    host.ok("vgchange -an data")?;
    Ok(fs::remove_file(host.dir.join("image"))?)
}

/// Backs up a LUN while an initiator overwrites it, and while its volume is extended and snapshotted.
fn backs_up_exported_lun(host: &BackupHost) -> Result<()> {
    for args in [
        "lvcreate -y -L 16M -n lun data",
        &format!("tgtadm --lld iscsi --mode target --op new --tid 1 -T {IQN}"),
        "tgtadm --lld iscsi --mode target --op bind --tid 1 -I ALL",
        "tgtadm --lld iscsi --mode logicalunit --op new --tid 1 --lun 1 -b /dev/data/lun",
    ] {
        host.ok(args)?;
    }
    host.sh("head -c 12M /dev/urandom > old && head -c 16M /dev/urandom > new && truncate -s 16M old")?;
    let write = |file: &str| host.ok(&format!("iscsi copy --verify {file} iscsi://127.0.0.1/{IQN}/1"));
    write("old")?;
    let stream = host.stream("data/lun")?.wait_for_snapshot()?;
    host.assert_refused("backup data/lun second", "of this volume is already running")?;
    host.ok("lvextend -L +4M data/lun")?;
    host.ok("lvcreate -s -L 20M -n before data/lun")?;
    write("new")?;
    ensure!(
        stream.image()? == fs::read(host.dir.join("old"))?,
        "the image differs from the LUN at the start of the backup"
    );
    host.ok("lvremove -f data/before")?;

    let stream = host.stream("--snapshot-size 4M data/lun")?.wait_for_snapshot()?;
    write("old")?;
    stream.assert_fails("the snapshot store is full", 20 * MIB)?;
    host.ok("backup --verify --json data/lun image")?;
    host.sh("sha256sum -c image.sha256 && cmp -n 16M image old")?;
    ensure!(host.dir.join("image").metadata()?.blocks() * 512 < 14 * MIB as u64, "the image has no holes");
    host.assert_refused("restore --yes image data/lun", "is used by")?;
    host.wait_for_cleanup()
}

/// A restore client disconnects after 2 MiB. The volume must be unavailable during the restore, and must not look completely restored
/// afterwards.
fn interrupted_restore(host: &BackupHost) -> Result<()> {
    let name = json!({ "group": "data", "volume": "idle" });
    let request =
        json!({ "name": name, "bytes": 20 * MIB, "create": false, "verify": null, "is_trial": false });

    let send_first_2_mib = |socket: &Value| {
        let mut socket = UnixStream::connect(socket.as_str().context("no socket")?)?;
        socket.read_exact(&mut [0])?;
        socket.write_all(&vec![1; 2 * MIB])?;
        host.assert_refused("attach /dev/data/idle", "/dev/data/idle")
    };

    let mut client = control::ControlClient::connect(&base::Root::new(host.node.root()))?;
    let mut sent = Ok(());
    let reply = client.call_with::<Value>("volumes.restore", &request, WAIT_TIMEOUT, |socket| {
        sent = send_first_2_mib(&socket);
    });

    sent?;
    ensure!(reply.as_ref().is_err_and(|e| e.to_string().contains("partially written")), "{reply:?}");

    host.ok("backup data/idle half")?;
    host.sh("cmp -n 1M half /dev/zero && ! cmp -n 2M half /dev/zero").map(drop)
}

/// Checks the refusals, using the image created by [`backs_up_exported_lun`].
fn check_refusals(host: &BackupHost) -> Result<()> {
    let _small = Tmpfs::mount(&host.dir.join("small"), 1)?;
    host.ok("lvcreate -an -Zn -L 20M -n idle data")?;
    host.ok("lvcreate -an -Zn -L 4M -n short data")?;
    host.sh("cp image bad && cp image.sha256 bad.sha256 && head -c 8M image > cut")?;
    File::options().write(true).open(host.dir.join("bad"))?.write_all_at(b"x", 19 * MIB as u64)?;
    host.ok("backup data/idle idle")?;

    for (args, expected) in [
        ("backup data/lun image", "--force"),
        ("backup data/lun small/image", "No space left"),
        ("backup data/lun - > /dev/full", "No space left"),
        ("backup --snapshot-size 1T data/lun other", "cannot create the snapshot store"),
        ("backup data/none other", "none"),
        ("backup none/lun other", "not found"),
        ("backup small other", "not a logical volume"),
        ("restore image data/idle", "--yes"),
        ("restore --yes image data/short", "lvextend"),
        ("restore --yes image data/none", "--create"),
        ("restore --create image data/idle", "already exists"),
        ("restore --yes bad data/idle", "is corrupt"),
        ("restore --create bad data/none", "is corrupt"),
        ("restore --yes - data/idle < image", "--sha256"),
        (
            "restore --yes --spool . --description image.json - data/idle < cut",
            "does not match the size in its description",
        ),
        ("restore --yes --spool small --description image.json - data/idle < image", "No space left"),
    ] {
        host.assert_refused(args, expected)?;
    }

    host.sh("test -z \"$(ls -A small)\" && test ! -e other")?;
    host.ok("backup data/idle - | cmp - idle")?;
    host.ok("restore --yes --spool . --description image.json - data/idle < image")?;
    host.ok("backup data/idle - | cmp - image")?;
    interrupted_restore(host).context("an interrupted restore")?;
    host.ok("restore --yes image data/idle")?;
    host.ok("lvcreate -an -Zn -l 100%FREE -n rest data")?;
    host.ok("backup --force data/idle idle")?;
    host.sh("cmp idle image")?;

    let volumes = host.ok("lvs")?;
    let devices = host.ok("devices")?;
    ensure!(!volumes.contains("backup_") && !volumes.contains("none"), "{volumes}");
    ensure!(!devices.contains("/dev/data/idle"), "a volume stays active: {devices}");

    Ok(())
}

/// Registers the cases.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    registry.add_on_two_hosts("e2e::backup::mounted_ext4_is_restored", |env| {
        let check_command =
            "e2fsck -fn DEVICE && e2fsck -fn image && ! dumpe2fs -h image | grep needs_recovery";
        backs_up_mounted_file_system(env, "ext4", (32, check_command))
    });

    registry.add_on_two_hosts("e2e::backup::exported_lun_and_refusals", |env| {
        let host = BackupHost::start(env, "backup-unit")?;
        backs_up_exported_lun(&host).context("an exported LUN")?;
        check_refusals(&host)
    });

    registry.add_on_two_hosts("e2e::backup::mounted_xfs_is_restored", |env| {
        interop::apt::require(&[("xfsprogs", "mkfs.xfs")])?;
        backs_up_mounted_file_system(env, "xfs", (300, "xfs_repair -n DEVICE"))
    });
}
