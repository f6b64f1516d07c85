//! Adds to the simulated hosts what the guides expect: a local disk, block devices, sshd, fence agents and other packages.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use interop::apt;
use interop::star_network::{Host, NON_MEMBER, STORAGE};
use interop::target::our_binary;
use testkit::command::{Output, TestCommand};

use crate::cluster::ClusterEnv;
use crate::cluster::gfs2::run_concurrently;
use crate::cluster::tutorials::hosts::{SimulatedHosts, source};

/// How long a command may run, and how long `watch` repeats one.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// The size of each host's local disk, /dev/sdc.
const DISK_BYTES: u64 = 640 << 20;
/// The guides' journals and replicas need more space than other cases.
const SCRATCH_OPTIONS: &str = "remount,size=8g";
/// The packages of every host.
const BASE_PACKAGES: [&str; 2] =
    ["openssh-server", "fence-agents python3-pexpect python3-ptyprocess python3-pycurl"];

/// The hosts of one tutorial. Dropping this powers them off and removes their loop devices.
pub struct GuideHosts<'a> {
    pub simulation: SimulatedHosts<'a>,
    /// Each host's local disk. The kernel removes the loop device when its last user closes it.
    disks: BTreeMap<Host, File>,
}

impl<'a> GuideHosts<'a> {
    /// Boots the nodes, the storage server and the client.
    pub fn start(env: &'a ClusterEnv, nodes: u8) -> Result<Self> {
        apt::require(&[
            ("openssh-client", "ssh"),
            ("python3", "/usr/bin/python3"),
            ("fio", "fio"),
            ("kmod", "modprobe"),
            ("psmisc", "fuser"),
            ("wget", "wget"),
            ("xfsprogs", "mkfs.xfs"),
            ("qemu-system-x86", "qemu-system-x86_64"),
        ])?;

        TestCommand::new("mount").args(["-o", SCRATCH_OPTIONS]).arg(env.scratch.at()).success()?;
        let simulation = SimulatedHosts::start(env, "guide", nodes)?;
        let all = [&simulation.nodes[..], &[STORAGE, NON_MEMBER]].concat();
        let disks =
            all.iter().map(|&host| Ok((host, loop_disk(&simulation.log_directory(host).join("sdc"))?)));
        let hosts = Self { disks: disks.collect::<Result<_>>()?, simulation };

        hosts.simulation.ok(STORAGE, "ssh-keygen -q -t ed25519 -N '' -f /run/power/key")?;
        run_concurrently(all, |host| {
            BASE_PACKAGES.iter().try_for_each(|packages| hosts.install(host, "/usr", packages))?;
            hosts.copy(host, &source("tests/e2e/src/cluster/guides/host_files"), "/opt/guides")?;
            hosts.prepare(host)
        })?;
        Ok(hosts)
    }

    fn prepare(&self, host: Host) -> Result<()> {
        let minor = rustix::fs::minor(self.disks[&host].metadata()?.rdev());
        self.simulation.ok(host, &format!("sh /opt/guides/prepare {minor}")).map(drop)
    }

    /// Boots a host that has lost its power, and starts its enabled units.
    pub fn power_on(&self, host: Host) -> Result<()> {
        // If a fence agent has cut the power, the simulation still counts the host as running.
        self.simulation.power_off(host)?;
        self.simulation.boot(host)?;
        self.prepare(host)?;

        self.simulation.ok(host, "systemctl default").map(drop)
    }

    /// Hides the host's program behind that of `--release`.
    pub fn use_earlier_release(&self, host: Host) -> Result<()> {
        let revision = self.simulation.env.options.release.as_deref().context("--release is required")?;
        fs::copy(interop::release::binary(revision)?, self.simulation.file(host, "/srv/earlier-plinth")?)?;

        self.simulation.ok(host, "mount --bind /srv/earlier-plinth /usr/bin/plinth").map(drop)
    }

    /// Runs `command` in root's home directory. It stops at the first failure.
    pub fn run(&self, host: Host, command: &str) -> Result<Output> {
        let script = format!("export HOME=/root; cd; [ ! -e .profile ] || . ./.profile; set -e\n{command}");
        self.simulation.shell(host, &script)?.limit(STEP_TIMEOUT).output()
    }

    /// Copies the files that Debian's `packages` have in `directory` to a host. Their maintainer scripts do not run.
    pub fn install(&self, host: Host, directory: &str, packages: &str) -> Result<()> {
        let packages: Vec<&str> = packages.split(' ').collect();
        let has_all = |root: &Path| {
            Ok(packages.iter().all(|name| root.join("usr/share/doc").join(name).symlink_metadata().is_ok()))
        };
        let root = apt::unpacked(&packages, has_all)?;

        self.copy(host, &root.join(directory.trim_start_matches('/')), directory)
    }

    /// Merges the directory `from` into the directory `to` of a host. tar runs on the host, so absolute links resolve there.
    fn copy(&self, host: Host, from: &Path, to: &str) -> Result<()> {
        let archive = self.simulation.log_directory(host).join("files.tar");
        TestCommand::new("tar").arg("-cf").arg(&archive).arg("-C").arg(from).arg(".").success()?;

        let unpack = format!("mkdir -p {to} && tar -xf /var/log/files.tar -C {to} --keep-directory-symlink");
        self.simulation.ok(host, &unpack)?;
        Ok(fs::remove_file(archive)?)
    }

    /// Powers a host off, and removes the loop devices that its daemons have left in all of its boots.
    fn remove(&self, host: Host) -> Result<()> {
        self.simulation.power_off(host)?;

        // The job removes a loop device only if it still has the attachment's tag.
        let script = r#"for record in "$1"/attach.*/*; do
            device=$(grep -aos '/dev/loop[0-9]*' "$record") && id=${record##*/} &&
                "$0" attach-helper loop-detach "$device" "plinth:${id%.*}" force
        done; true"#;

        let command = TestCommand::new("sh").args(["-c", script]).arg(our_binary()?);
        command.arg(self.simulation.log_directory(host)).success().map(drop)
    }
}

impl Drop for GuideHosts<'_> {
    fn drop(&mut self) {
        if let Err(error) = run_concurrently(self.disks.keys(), |host| self.remove(*host)) {
            eprintln!("cannot remove the hosts: {error:#}");
        }
    }
}

/// Creates a loop device on a new file, and returns the only descriptor that keeps it attached.
fn loop_disk(image: &Path) -> Result<File> {
    File::create(image)?.set_len(DISK_BYTES)?;
    let output = TestCommand::new("losetup").args(["--find", "--show"]).arg(image).success()?;
    let path = output.stdout.trim();
    let device = File::open(path).with_context(|| format!("cannot open {path}"));

    TestCommand::new("losetup").args(["--detach", path]).success()?;
    device
}
