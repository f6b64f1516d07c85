//! The host's side of each scenario.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use testkit::command::TestCommand;

use super::guest::{Guest, GuestConfig};
use super::image::{self, Image};
use super::relay::Relay;
use crate::target::{Lun, Programs, Target, TargetOptions, sparse_file};

const IQN: &str = "iqn.2026-11.org.plinth.kernel:1";
const SIZE_BYTES: u64 = 1 << 30;
/// The maximum lifetime of a guest. Under emulation, it needs about a minute.
const GUEST_LIFETIME: Duration = Duration::from_secs(400);
/// The timeout for two passes of the attach tests.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(600);
/// The lifetime of a guest that serves a pool. It needs a minute of CPU time, and gets only a small share on a busy host.
const POOL_TIMEOUT: Duration = Duration::from_secs(1500);
const STEP_TIMEOUT: Duration = Duration::from_secs(150);

/// The resources shared by all scenarios.
pub struct ScenarioEnv {
    /// The image that guests boot from.
    pub image: Image,
    /// The target's programs.
    pub programs: Programs,
    /// The directory for LUN files and sockets.
    pub scratch: PathBuf,
    /// The directory for logs.
    pub logs: PathBuf,
}

/// One scenario's target, with one LUN.
struct ScenarioTarget {
    target: Target,
    file: PathBuf,
    logs: PathBuf,
}

impl Drop for ScenarioTarget {
    fn drop(&mut self) {
        // Save the log to help diagnose failures. It may not exist yet.
        let _ = std::fs::copy(self.target.log(), self.logs.join("tgtd.log"));
    }
}

impl ScenarioEnv {
    fn start_target(&self, name: &str, portals: usize, params: &str) -> Result<ScenarioTarget> {
        let dir = self.scratch.join(name);
        let logs = self.logs.join(name);
        std::fs::create_dir_all(&logs).with_context(|| format!("cannot create {}", logs.display()))?;

        let options = TargetOptions { persist: true, ..TargetOptions::loopback(portals)? };
        let mut target = Target::start(&self.programs, &dir, options)?;
        let file = dir.join("lun.img");
        sparse_file(&file, SIZE_BYTES)?;
        target.add_target(1, IQN)?;

        target.add_lun(
            1,
            &Lun { number: 1, path: file.clone(), params: params.to_owned(), ..Lun::default() },
        )?;

        Ok(ScenarioTarget { target, file, logs })
    }

    fn boot(&self, scenario: &ScenarioTarget, script: &str, values: &[(&str, String)]) -> Result<Guest> {
        let mut all = vec![("iqn", IQN.to_owned())];
        all.extend(values.iter().cloned());
        Guest::boot(&self.image, &scenario.logs, &all, script, &GuestConfig::new(GUEST_LIFETIME))
    }

    /// Kills and restarts the target while a file system on its LUN is under load.
    pub fn recovery(&self) -> Result<()> {
        let mut scenario = self.start_target("recovery", 1, "")?;
        let account = ["--mode", "account", "--op"];

        for (user, secret) in [("bob", "in-the-kernel-round"), ("carol", "said-by-the-target")] {
            scenario
                .target
                .admin(&[&account[..], &["new", "--user", user, "--password", secret]].concat())?;
        }

        scenario.target.admin(&[&account[..], &["bind", "--tid", "1", "--user", "bob"]].concat())?;
        scenario
            .target
            .admin(&[&account[..], &["bind", "--tid", "1", "--user", "carol", "--outgoing"]].concat())?;

        for digest in ["HeaderDigest", "DataDigest"] {
            let update =
                ["--mode", "target", "--op", "update", "--tid", "1", "--name", digest, "--value", "CRC32C"];
            scenario.target.admin(&update)?;
        }

        let port = scenario.target.portals()[0].port().to_string();
        let mut guest = self.boot(&scenario, include_str!("../../guest/recovery.sh"), &[("port", port)])?;

        for cut in ["written 10", "written 30"] {
            guest.mark(cut, STEP_TIMEOUT)?;
            scenario.target.kill()?;
            std::thread::sleep(Duration::from_secs(3));
            scenario.target.restart()?;
        }

        guest.finish()?;
        assert_fsck_clean(&scenario.file)
    }

    /// Cuts each of a LUN's two paths in turn while files are being written.
    pub fn multipath(&self) -> Result<()> {
        let scenario = self.start_target("multipath", 2, "")?;
        let mut relays =
            [Relay::start(scenario.target.portals()[0])?, Relay::start(scenario.target.portals()[1])?];
        let values = [("port1", relays[0].port().to_string()), ("port2", relays[1].port().to_string())];
        let mut guest = self.boot(&scenario, include_str!("../../guest/multipath.sh"), &values)?;

        guest.mark("both paths", STEP_TIMEOUT)?;
        for relay in &mut relays {
            guest.mark("wrote", STEP_TIMEOUT)?;
            relay.cut();
            guest.send("cut")?;
            guest.mark("one path", STEP_TIMEOUT)?;
            guest.mark("wrote", STEP_TIMEOUT)?;
            relay.restore()?;
            guest.send("restored")?;
            guest.mark("both paths", STEP_TIMEOUT)?;
        }

        guest.finish()?;
        assert_fsck_clean(&scenario.file)
    }

    /// Checks that a registration and a reservation with APTPL survive kill -9 and a restart.
    pub fn reservations(&self) -> Result<()> {
        let mut scenario = self.start_target("reservations", 1, "")?;
        let port = scenario.target.portals()[0].port().to_string();
        let mut guest =
            self.boot(&scenario, include_str!("../../guest/reservations.sh"), &[("port", port)])?;

        guest.mark("reserved", STEP_TIMEOUT)?;
        scenario.target.kill()?;
        scenario.target.restart()?;
        guest.send("restarted")?;

        guest.finish()
    }
}

impl ScenarioEnv {
    /// Runs the attach crate's tests on a kernel that has NBD, and whose FUSE does not resend requests.
    pub fn attach(&self) -> Result<()> {
        let tests = attach_tests()?;
        let logs = self.logs.join("attach");
        let programs = [("attach-tests", tests.as_path())];
        let script = include_str!("../../guest/attach.sh");

        Guest::boot_with(&self.image, &programs, &logs, &[], script, &GuestConfig::new(ATTACH_TIMEOUT))?
            .finish()
    }

    /// Runs Plinth's initiator on the kernel data path, while the target and the daemon are killed.
    pub fn data_path(&self) -> Result<()> {
        let mut scenario = self.start_target("data_path", 2, "")?;
        for arguments in [
            "--mode account --op new --user bob --password in-the-kernel-round",
            "--mode account --op bind --tid 1 --user bob",
            "--mode target --op update --tid 1 --name HeaderDigest --value CRC32C",
        ] {
            scenario.target.admin(&Vec::from_iter(arguments.split(' ')))?;
        }

        let port = |index: usize| scenario.target.portals()[index].port().to_string();
        let values = [("iqn", IQN.to_owned()), ("port1", port(0)), ("port2", port(1))];
        let plinth = crate::target::our_binary()?;
        let config = GuestConfig { memory_mib: 1024, ..GuestConfig::new(ATTACH_TIMEOUT) };
        let script = include_str!("../../guest/data_path.sh");
        let mut guest =
            Guest::boot_with(&self.image, &[("plinth", &plinth)], &scenario.logs, &values, script, &config)?;

        for _ in 0..2 {
            guest.mark("restart the target", ATTACH_TIMEOUT)?;
            scenario.target.kill()?;
            std::thread::sleep(Duration::from_secs(3));
            scenario.target.restart()?;
            guest.send("restarted")?;
        }

        guest.mark("add a LUN", ATTACH_TIMEOUT)?;
        let path = scenario.file.with_extension("second");
        sparse_file(&path, SIZE_BYTES)?;
        scenario.target.add_lun(1, &Lun { number: 2, path, ..Lun::default() })?;
        guest.send("added")?;

        guest.finish()
    }

    /// Checks that softdog resets the guest if the daemon is frozen, but not if it is healthy or has exited cleanly.
    pub fn watchdog(&self) -> Result<()> {
        let plinth = crate::target::our_binary()?;
        let logs = self.logs.join("watchdog");
        let guest_config = GuestConfig { memory_mib: 1024, ..GuestConfig::new(ATTACH_TIMEOUT) };
        let script = include_str!("../../guest/watchdog.sh");
        let mut guest =
            Guest::boot_with(&self.image, &[("plinth", &plinth)], &logs, &[], script, &guest_config)?;

        guest.mark("frozen", ATTACH_TIMEOUT)?;
        let until = std::time::Instant::now() + STEP_TIMEOUT;
        while let Some(line) = guest.next(until)? {
            if line.contains("softdog: Initiating system reboot") {
                return Ok(());
            }
        }

        anyhow::bail!("the guest stopped without a reset by softdog\n{}", guest.tail())
    }
}

/// Mounts GFS2 on two nodes, on a kernel whose FUSE lacks the newer features.
pub fn gfs2(image: &image::Image) -> Result<()> {
    let plinth = crate::target::our_binary()?;
    let logs = testkit::suite::logs()?.join("gfs2");
    let config = GuestConfig { memory_mib: 1536, ..GuestConfig::new(ATTACH_TIMEOUT) };
    let script = include_str!("../../guest/gfs2.sh");

    Guest::boot_with(image, &[("plinth", &plinth)], &logs, &[], script, &config)?.finish()
}

/// Attaches devices with ublk, and kills the daemon while they are in use.
pub fn ublk() -> Result<()> {
    let image = image::prepare_with(image::LINUX_6_12)?;
    let plinth = crate::target::our_binary()?;
    let logs = testkit::suite::logs()?.join("ublk");
    let config = GuestConfig { memory_mib: 1536, ..GuestConfig::new(ATTACH_TIMEOUT) };
    let script = include_str!("../../guest/ublk.sh");

    Guest::boot_with(&image, &[("plinth", &plinth)], &logs, &[], script, &config)?.finish()
}

/// Serves a pool on the oldest kernel that the requirements name. It fails if Debian's default kernel is a later one.
pub fn oldest_kernel() -> Result<()> {
    let requirements = include_str!("../../../../docs/start/requirements.md");
    let required =
        requirements.split_once("Plinth needs Linux ").and_then(|(_, rest)| rest.split(' ').next());
    let values = [("required", required.context("the requirements name no kernel")?.to_owned())];

    let plinth = crate::target::our_binary()?;
    let logs = testkit::suite::logs()?.join("oldest-kernel");
    let config = GuestConfig { memory_mib: 1536, ..GuestConfig::new(POOL_TIMEOUT) };
    let script = include_str!("../../guest/oldest_kernel.sh");

    Guest::boot_with(&image::prepare()?, &[("plinth", &plinth)], &logs, &values, script, &config)?.finish()
}

/// Builds the attach crate's tests and returns the executable's path.
fn attach_tests() -> Result<PathBuf> {
    let args = ["test", "--no-run", "--workspace", "--test", "attach", "--message-format", "json"];
    let built = TestCommand::new("cargo").args(args).limit(Duration::from_secs(900)).success()?;
    let path = built.stdout.lines().find_map(|line| {
        let (_, rest) = line.split_once("\"executable\":\"")?;
        Some(PathBuf::from(rest.split_once('"')?.0))
    });

    path.context("cargo did not report the path of the attach tests")
}

/// Checks the LUN's backing file with the host's e2fsck.
fn assert_fsck_clean(file: &Path) -> Result<()> {
    let check =
        TestCommand::new("e2fsck").args(["-f", "-n"]).arg(file).limit(Duration::from_secs(120)).output()?;
    ensure!(check.ok(), "e2fsck -fn on the host: exit code {:?}\n{}", check.code, check.text());
    Ok(())
}
