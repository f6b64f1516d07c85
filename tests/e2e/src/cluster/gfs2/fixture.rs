//! A cluster fixture with one GFS2 file system, which each node mounts on its own directory.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use interop::target::sparse_file;
use testkit::command::{Output, TestCommand};
use testkit::wait::until;

use super::sys;
use crate::cluster::fixture::{ClusterSpec, Member, TestCluster, WAIT_TIMEOUT};
use crate::cluster::storage_server::{DATA_IQN, QUORUM_IQN, StorageServer};
use crate::cluster::{ClusterEnv, NODES_MAX};

/// The name of the cluster's directory.
const NAME: &str = "gfs2";
pub const MIB: u64 = 1 << 20;
const VOLUME: &str = "/dev/vg/data";
/// The offset of the volume group's only volume on its LUN.
const VOLUME_OFFSET: u64 = MIB;

fn mount_point(dir: &Path, id: u8) -> PathBuf {
    dir.join(format!("{id}/mnt"))
}

/// Keeps the nodes from scanning the test host's devices.
fn write_lvm_conf(dir: &Path, nodes: u8) -> Result<()> {
    for id in 1..=nodes {
        let etc = dir.join(format!("{id}/root/etc/lvm"));
        std::fs::create_dir_all(&etc)?;
        std::fs::write(etc.join("lvm.conf"), format!("devices {{ scan = [ \"{}\" ] }}\n", etc.display()))?;
    }
    Ok(())
}

/// Runs a case in a private mount namespace. Its mounts are detached when it finishes or is interrupted.
pub fn in_private_mount_namespace(env: &ClusterEnv, case: fn(&ClusterEnv) -> Result<()>) -> Result<()> {
    let dir = env.scratch.at().join(NAME);

    // Ignore errors, because most of these directories are not mounted.
    let detach_mounts = || (1..=NODES_MAX).for_each(|id| _ = sys::force_detach(&mount_point(&dir, id)));
    let run_interruptibly = || {
        sys::unshare_mounts()?;
        let (runs, ended) = channel::<()>();
        let (result, interrupted) = std::thread::scope(|scope| {
            let thread = scope.spawn(move || (case(env), drop(runs)).0);
            let mut interrupted = false;

            while ended.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
                if testkit::interrupt::is_requested() {
                    interrupted = true;
                    detach_mounts();
                }
            }

            (thread.join().unwrap_or_else(|_| Err(anyhow!("the case panicked"))), interrupted)
        });

        detach_mounts();
        ensure!(!interrupted, "the test was interrupted, and its mounts were detached: {result:?}");
        result
    };

    run_concurrently([()], |()| run_interruptibly()).map(drop)
}

/// Runs `work` for all items concurrently, each on its own thread.
pub fn run_concurrently<T: Send, R: Send>(
    all: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    let work = &work;
    std::thread::scope(|scope| {
        let threads: Vec<_> = all.into_iter().map(|one| scope.spawn(move || work(one))).collect();
        threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?).collect()
    })
}

/// Waits until the condition is true.
pub fn wait_until(what: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    until(WAIT_TIMEOUT, what, || Ok(condition()?.then_some(())))
}

/// Asserts that a call failed with `errno`.
pub fn assert_errno<T, E: Into<io::Error>>(what: &str, result: Result<T, E>, errno: i32) -> Result<()> {
    let error = result.err().map(Into::into);
    let expected = io::Error::from_raw_os_error(errno);
    ensure!(
        error.as_ref().and_then(io::Error::raw_os_error) == Some(errno),
        "{what}: expected {expected}, got {error:?}"
    );

    Ok(())
}

/// Asserts that a command failed with output containing `expected`.
pub fn assert_refused(output: &Output, expected: &str) -> Result<()> {
    ensure!(
        !output.ok() && output.text().contains(expected),
        "expected a failure with {expected:?}, got: {}",
        output.text()
    );
    Ok(())
}

/// Opens a file for reading and writing, and creates it if it does not exist.
pub fn open(path: &Path) -> Result<File> {
    let file = File::options().read(true).write(true).create(true).truncate(false).open(path);
    file.with_context(|| path.display().to_string())
}

/// Returns non-zero bytes that depend on the seed.
pub fn pattern(seed: u64, len: usize) -> Vec<u8> {
    let period: Vec<u8> =
        (0..251).map(|index| ((seed + index * (seed / 251 % 250 + 1)) % 251 + 1) as u8).collect();
    let mut bytes = period.repeat(len.div_ceil(period.len()));
    bytes.truncate(len);
    bytes
}

/// A cluster and the GFS2 file system that its nodes share.
pub struct Gfs2Cluster<'a> {
    pub cluster: TestCluster<'a>,
    pub dir: PathBuf,
    /// The device that the nodes mount.
    pub device: String,
    /// The file that holds the file system, and the offset within that file.
    pub image: (PathBuf, u64),
    _storage: Option<StorageServer>,
}

impl<'a> Gfs2Cluster<'a> {
    /// Creates an unmounted file system in a file that all nodes open, with one journal per node.
    pub fn on_file(env: &'a ClusterEnv, nodes: u8) -> Result<Self> {
        let cluster = env.cluster(NAME, &ClusterSpec::nodes(nodes))?;
        let dir = env.scratch.at().join(NAME);
        let image = dir.join("image");
        sparse_file(&image, 96 * MIB)?;
        cluster.wait_until_settled(&cluster.ids())?;

        Gfs2Cluster { cluster, dir, device: image.display().to_string(), image: (image, 0), _storage: None }
            .format(nodes)
    }

    /// Creates the file system on a clustered volume with 24 MiB per journal, on a 96 MiB LUN whose target is the fence device.
    pub fn on_volume(env: &'a ClusterEnv, spec: ClusterSpec, journals: u8) -> Result<Self> {
        let dir = env.scratch.at().join(NAME);
        let storage = env.storage_of("san-gfs2", 97 * MIB)?;
        write_lvm_conf(&dir, spec.nodes)?;

        let has_quorum_disk = spec.extra_config.contains("quorumd");
        let cluster =
            env.cluster(NAME, &ClusterSpec { device: StorageServer::fence_device_attributes(), ..spec })?;
        cluster.wait_until_settled(&cluster.ids())?;

        let luns = run_concurrently(&cluster.members, |member| {
            member.ok("lvmconf --enable-cluster")?;
            has_quorum_disk.then(|| StorageServer::import(member, QUORUM_IQN, false)).transpose()?;

            let before = member.ok("plinth devices")?;
            StorageServer::import(member, DATA_IQN, false)?;

            let devices = member.ok("plinth devices")?;
            let is_new_lun = |word: &&str| word.starts_with("/dev/disk/by-id/") && !before.contains(word);
            Ok(devices.split_whitespace().find(is_new_lun).context("no LUN")?.to_owned())
        })?;

        let image = (storage.data.clone(), VOLUME_OFFSET);
        Gfs2Cluster { cluster, dir, device: VOLUME.into(), image, _storage: Some(storage) }
            .format_volume(&luns[0], journals)
    }

    /// Creates the file system on a clustered volume on /dev/drbd0, which `promote` must provide. `disk` is one of its backing files.
    pub fn on_replica(
        env: &'a ClusterEnv,
        spec: &ClusterSpec,
        disk: PathBuf,
        promote: impl FnOnce(&TestCluster<'a>) -> Result<()>,
    ) -> Result<Self> {
        let dir = Gfs2Cluster::directory(env);
        write_lvm_conf(&dir, spec.nodes)?;

        let cluster = env.cluster(NAME, spec)?;
        cluster.wait_until_settled(&cluster.ids())?;
        cluster.members.iter().try_for_each(|member| member.ok("lvmconf --enable-cluster").map(drop))?;
        promote(&cluster)?;

        Gfs2Cluster { cluster, dir, device: VOLUME.into(), image: (disk, VOLUME_OFFSET), _storage: None }
            .format_volume("/dev/drbd0", 2)
    }

    /// The directory of the cluster that a case creates.
    pub fn directory(env: &ClusterEnv) -> PathBuf {
        env.scratch.at().join(NAME)
    }

    fn format_volume(self, disk: &str, journals: u8) -> Result<Self> {
        let one = self.on(1);
        one.ok(&format!("vgcreate -cy -s 1M vg {disk}"))?;
        one.ok(&format!("lvcreate -y -L {}M -n data vg", 24 * journals))?;

        // Attach first, because mkfs.gfs2 is slow through the daemon's control socket.
        one.ok(&format!("plinth attach {VOLUME}"))?;
        let gfs2 = self.format(journals)?;

        gfs2.on(1).ok(&format!("plinth detach {VOLUME}"))?;
        Ok(gfs2)
    }

    /// Creates a file system for three nodes that do not fail, on a file or a volume as the options select.
    pub fn of_three(env: &'a ClusterEnv) -> Result<Self> {
        match env.options.on_volume {
            true => Gfs2Cluster::on_volume(env, ClusterSpec::nodes(3), 4),
            false => Gfs2Cluster::on_file(env, 3),
        }
    }

    fn format(self, journals: u8) -> Result<Self> {
        self.on(1)
            .ok(&format!("mkfs.gfs2 -O -q -t mycluster:data -j {journals} -J 8 -r 32 {}", self.device))?;
        self.cluster.ids().into_iter().try_for_each(|id| std::fs::create_dir(self.at(id)))?;
        Ok(self)
    }

    pub fn on(&self, id: u8) -> &Member {
        self.cluster.member(id)
    }

    /// Returns a node's mount point.
    pub fn at(&self, id: u8) -> PathBuf {
        mount_point(&self.dir, id)
    }

    /// Returns the mount points of all nodes.
    pub fn mount_points(&self) -> Vec<PathBuf> {
        self.cluster.ids().into_iter().map(|id| self.at(id)).collect()
    }

    /// The process ID of the helper that serves a node's mount.
    pub fn helper(&self, id: u8) -> Result<rustix::process::Pid> {
        let device = rustix::fs::stat(self.at(id))?.st_dev;
        let wanted = format!("\0gfs2-helper\0{}\0{}\0", rustix::fs::major(device), rustix::fs::minor(device));
        let is_helper = |process: &std::fs::DirEntry| {
            std::fs::read_to_string(process.path().join("cmdline")).is_ok_and(|line| line.ends_with(&wanted))
        };

        let process = std::fs::read_dir("/proc")?.flatten().find(is_helper).context("no helper process")?;
        rustix::process::Pid::from_raw(process.file_name().to_string_lossy().parse()?)
            .context("invalid process ID")
    }

    /// Runs a command on a node, with the node's mount point as the last argument.
    pub fn run(&self, id: u8, command: &str) -> Result<Output> {
        self.on(id).run(&format!("{command} {}", self.at(id).display()))
    }

    /// Like `run`, but the command must succeed.
    pub fn ok(&self, id: u8, command: &str) -> Result<String> {
        self.on(id).ok(&format!("{command} {}", self.at(id).display()))
    }

    pub fn mount(&self, ids: &[u8], options: &str) -> Result<()> {
        ids.iter()
            .try_for_each(|id| self.ok(*id, &format!("mount.gfs2 -o {options} {}", self.device)).map(drop))
    }

    pub fn unmount(&self, ids: &[u8]) -> Result<()> {
        for &id in ids {
            self.ok(id, "umount.fuse.gfs2")?;
            wait_until("the file system is closed", || Ok(self.on(id).ok("gfs2_tool list")?.is_empty()))?;
        }
        Ok(())
    }

    /// Removes the stale mounts of dead daemons, restarts the daemons, and waits until they have the device.
    pub fn restart_daemons(&mut self, ids: &[u8]) -> Result<()> {
        for &id in ids {
            self.ok(id, "umount.fuse.gfs2")?;
            self.cluster.launch(id)?;
        }

        self.cluster.wait_until_settled(&self.cluster.ids())?;
        for &id in ids.iter().filter(|_| self.image.1 == VOLUME_OFFSET) {
            wait_until("the volume is active again", || {
                Ok(self.on(id).ok("plinth devices")?.contains(&self.device))
            })?;
        }
        Ok(())
    }

    /// Asserts that Plinth's checker finds no errors and no journal to replay in a copy of the device. Returns the unlinked
    /// inodes that are yet to be freed.
    pub fn assert_replayed(&self) -> Result<Vec<u64>> {
        let copy = self.dir.join("copy");
        let mut device = File::open(&self.image.0)?;
        device.seek(SeekFrom::Start(self.image.1))?;
        io::copy(&mut device, &mut File::create(&copy)?)?;

        let report = gfs2_formats::check::check(&mut gfs2_kit::FileDisk::open(&copy, false)?)?;
        ensure!(report.is_clean(), "{report:?}");
        Ok(report.unlinked)
    }

    /// Unmounts the file system on the nodes, and asserts that neither checker finds errors.
    pub fn unmount_and_check(&self, ids: &[u8]) -> Result<()> {
        self.unmount(ids)?;

        // Inodes that a node had not yet freed are left to the next mount, and fsck.gfs2 reports them as errors.
        wait_until("all unlinked inodes are freed", || {
            if self.assert_replayed()?.is_empty() {
                return Ok(true);
            }

            self.cluster.timeline.mark("unlinked inodes are left for the next mount to free");
            self.mount(&ids[..1], "rw")?;
            self.unmount(&ids[..1]).map(|()| false)
        })?;

        TestCommand::new("fsck.gfs2")
            .arg("-n")
            .arg(self.dir.join("copy"))
            .limit(WAIT_TIMEOUT)
            .success()
            .map(drop)
    }
}
