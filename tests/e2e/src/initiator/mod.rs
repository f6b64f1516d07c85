//! Tests Plinth's initiator under storage network faults, with the node daemon in one namespace and the targets in another.

pub mod fio_load;
pub mod fixture;
mod lost_writes;

use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use fio_load::{FioLoad, KernelLog};
use fixture::{MountGuard, check_file_system, make_file_system, only, paths, wait_for_running_disk};
use interop::node::{Node, readable};
use interop::pattern::Pattern;
use interop::target::{Lun, Target, sparse_file};
use testkit::command::TestCommand;
use testkit::wait::{DEFAULT_TIMEOUT, until};

use crate::CaseRegistry;
use crate::net::{TARGET, TARGET_SECOND_LINK, portal};
use crate::target_fixture::{IQN, PauseGuard, TargetEnv};

const MIB: u64 = 1 << 20;
/// The target's portal, as written in node records.
const PORTAL: &str = "10.77.0.1:3260";
const SECOND_LINK_PORTAL: &str = "10.78.0.1:3260";
/// NOP-Out settings that detect a lost connection within seconds.
const NOP_OUT_SETTINGS: [(&str, &str); 2] =
    [("node.conn[0].timeo.noop_out_interval", "1"), ("node.conn[0].timeo.noop_out_timeout", "2")];
const REPLACEMENT_TIMEOUT_KEY: &str = "node.session.timeo.replacement_timeout";
/// How long a killed target stays down.
const TARGET_DOWNTIME: Duration = Duration::from_secs(2);

/// How hard the load is.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct LoadIntensity {
    /// Minimum seconds of verified load in each case that has one
    #[arg(long, default_value_t = 20)]
    pub load_seconds: u64,
    /// Number of times to kill and restart the target while the load runs
    #[arg(long, default_value_t = 2)]
    pub kills: u32,
}

/// Registers the cases.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    let intensity = registry.options.hardness;
    registry.add_on_two_hosts("e2e::initiator::file_system_survives_target_kills", move |env| {
        file_system_survives_target_kills(env, intensity)
    });
    registry.add_on_two_hosts("e2e::initiator::io_fails_after_replacement_timeout", replacement_timeout);
    registry.add_on_two_hosts("e2e::initiator::multipath_survives_path_loss", move |env| {
        multipath_survives_path_loss(env, intensity)
    });
    registry.add_on_two_hosts("e2e::initiator::file_system_survives_daemon_kill", move |env| {
        file_system_survives_daemon_kill(env, intensity)
    });
    registry.add_on_two_hosts(
        "e2e::initiator::lost_write_fails_flushes_after_daemon_kill",
        lost_writes::after_daemon_kill,
    );
    registry.add_on_two_hosts("smoke::initiator", automatic_login_at_startup);
    registry
        .add_on_two_hosts("e2e::initiator::stuck_target_blocks_no_command", stuck_target_blocks_no_command);
    registry
        .add_on_two_hosts("e2e::initiator::rescan_follows_write_protection", rescan_follows_write_protection);
    registry.add_on_two_hosts("e2e::initiator::uses_open_iscsi_records", adopts_open_iscsi_database);
}

/// Kills and restarts the target `kills` times, spread evenly over the load's duration.
fn file_system_survives_target_kills(env: &TargetEnv, intensity: LoadIntensity) -> Result<()> {
    let mut target = env.target("survives", &[portal(TARGET)], 512 * MIB, "")?;
    let node = env.node("survives")?;
    let disk =
        env.login(&node, PORTAL, &[&NOP_OUT_SETTINGS[..], &[(REPLACEMENT_TIMEOUT_KEY, "120")]].concat())?;
    let kernel = KernelLog::new()?;

    make_file_system(&disk.device)?;
    let mounted = MountGuard::new(&disk.device, &env.scratch.join("survives/mnt"))?;
    let mut load = FioLoad::on_files(&mounted.at)?;
    let pause = Duration::from_secs(intensity.load_seconds) / (intensity.kills + 1);

    for _ in 0..intensity.kills {
        std::thread::sleep(pause.saturating_sub(TARGET_DOWNTIME));
        load.assert_running()?;
        target.kill()?;
        std::thread::sleep(TARGET_DOWNTIME);
        target.restart()?;
    }

    load.stop_after(intensity.load_seconds)?;
    mounted.unmount()?;
    check_file_system(&disk.device)?;

    let errors = kernel.errors(&disk.device)?;
    ensure!(errors.is_empty(), "the kernel logged errors for {}: {errors:#?}", disk.device.display());

    node.logout(IQN, PORTAL)?;

    // The synced data is in the target's backing file, whose file system must be consistent.
    check_file_system(&env.scratch.join("survives/lun1.img"))
}

fn rescan_follows_write_protection(env: &TargetEnv) -> Result<()> {
    let mut target = env.target("protection", &[portal(TARGET)], 8 * MIB, "")?;
    let node = env.node("protection")?;
    env.login(&node, PORTAL, &[])?;

    let update = ["--mode", "logicalunit", "--op", "update", "--tid", "1", "--lun", "1", "--params"];
    for expected in ["1", "0", "1"] {
        target.admin(&[&update[..], &[&format!("readonly={expected}")]].concat())?;
        node.iscsiadm_ok(&["-m", "session", "--rescan"])?;

        let device = only(node.attached()?)?.device;
        let found = TestCommand::new("blockdev").arg("--getro").arg(&device).success()?.stdout;
        ensure!(found.trim() == expected, "readonly={expected}, but {} reports {found}", device.display());
    }

    node.logout(IQN, PORTAL)
}

fn replacement_timeout(env: &TargetEnv) -> Result<()> {
    let mut target = env.target("replacement-timeout", &[portal(TARGET)], 64 * MIB, "")?;
    let node = env.node("replacement-timeout")?;
    let disk =
        env.login(&node, PORTAL, &[&NOP_OUT_SETTINGS[..], &[(REPLACEMENT_TIMEOUT_KEY, "4")]].concat())?;
    let mut pattern = Pattern::new(1);

    pattern.write(&disk.device, 8)?;
    target.kill()?;

    // The read waits for the replacement timeout and then fails.
    ensure!(!readable(&disk.device, Duration::from_secs(40))?, "a disk without a target can be read");
    let again = TestCommand::new("dd")
        .args([
            &format!("if={}", disk.device.display()),
            "of=/dev/null",
            "bs=4096",
            "count=1",
            "iflag=direct",
        ])
        .output()?;

    ensure!(!again.timed_out && !again.ok(), "the next read does not fail immediately: {}", again.text());
    target.restart()?;
    node.logout(IQN, PORTAL)?;

    let disk = only(node.login(IQN, PORTAL)?)?;
    pattern.compare(&disk.device, 8)?;
    node.logout(IQN, PORTAL)
}

fn multipath_survives_path_loss(env: &TargetEnv, intensity: LoadIntensity) -> Result<()> {
    let _target = env.target("two-paths", &[portal(TARGET), portal(TARGET_SECOND_LINK)], 256 * MIB, "")?;
    let node = env.node("two-paths")?;
    let values = [&NOP_OUT_SETTINGS[..], &[(REPLACEMENT_TIMEOUT_KEY, "3")]].concat();
    let disk = env.login(&node, PORTAL, &values)?;

    env.login(&node, SECOND_LINK_PORTAL, &values).context("the second portal")?;
    let both = |what| {
        until(DEFAULT_TIMEOUT, what, || {
            let paths = paths(&node)?;
            Ok((paths.len() == 2 && paths.iter().all(|p| p.1 == "active")).then_some(paths))
        })
    };

    both("two active paths")?;
    let mut load = FioLoad::on_device(&disk.device, &env.scratch.join("two-paths/load"))?;
    std::thread::sleep(Duration::from_secs(2));
    env.net.set_second_link(false)?;

    let noticed = until(DEFAULT_TIMEOUT, "one failed path", || {
        let paths = paths(&node)?;
        Ok(paths.iter().any(|p| p.1 == "failed").then_some(paths))
    });

    load.assert_running()?;
    env.net.set_second_link(true)?;

    let cut = noticed?;
    ensure!(
        cut.iter().all(|p| (p.0 == SECOND_LINK_PORTAL) == (p.1 == "failed")),
        "the wrong path has failed: {cut:?}"
    );

    let before = both("both paths again")?;
    load.assert_running()?;
    until(DEFAULT_TIMEOUT, "commands on both paths again", || {
        let now = paths(&node)?;
        let more = |p: &(String, String, u64)| before.iter().any(|b| b.0 == p.0 && b.2 < p.2);
        Ok(now.iter().all(more).then_some(()))
    })?;

    load.stop_after(intensity.load_seconds)?;
    node.logout(IQN, SECOND_LINK_PORTAL)?;
    ensure!(
        readable(&disk.device, Duration::from_secs(20))?,
        "the disk is unreadable after logging out of one path"
    );

    node.logout(IQN, PORTAL)
}

fn file_system_survives_daemon_kill(env: &TargetEnv, intensity: LoadIntensity) -> Result<()> {
    let _target = env.target("killed", &[portal(TARGET)], 512 * MIB, "")?;
    let mut node = env.node("killed")?;
    let disk = env.login(&node, PORTAL, &[("node.startup", "automatic")])?;
    make_file_system(&disk.device)?;

    let mounted = MountGuard::new(&disk.device, &env.scratch.join("killed/mnt"))?;
    let mut load = FioLoad::on_files(&mounted.at)?;
    std::thread::sleep(Duration::from_secs(intensity.load_seconds) / 3);
    load.assert_running()?;
    node.kill()?;
    std::thread::sleep(TARGET_DOWNTIME);
    node.launch()?;

    let back = wait_for_running_disk(&node)?;
    ensure!(
        back.device == disk.device,
        "the device changed from {} to {}",
        disk.device.display(),
        back.device.display()
    );

    load.stop_after(intensity.load_seconds)?;
    mounted.unmount()?;
    check_file_system(&disk.device)?;
    node.logout(IQN, PORTAL)?;
    node.stop()
}

fn automatic_login_at_startup(env: &TargetEnv) -> Result<()> {
    let _target = env.target("automatic", &[portal(TARGET)], 64 * MIB, "")?;
    let mut node = env.node("automatic")?;
    let disk = env.login(&node, PORTAL, &[("node.startup", "automatic")])?;
    let mut pattern = Pattern::new(2);

    pattern.write(&disk.device, 4)?;
    node.stop()?;
    node.launch()?;

    let disk = wait_for_running_disk(&node)?;
    pattern.compare(&disk.device, 4)?;
    node.logout(IQN, PORTAL)?;

    node.iscsiadm_ok(&[
        "-m",
        "node",
        "-T",
        IQN,
        "-p",
        PORTAL,
        "-o",
        "update",
        "-n",
        "node.startup",
        "-v",
        "manual",
    ])?;

    node.stop()?;
    node.launch()?;

    let sessions = node.iscsiadm(&["-m", "session"])?;
    ensure!(sessions.code == Some(21), "a manual node record was logged in at startup: {}", sessions.text());
    Ok(())
}

fn stuck_target_blocks_no_command(env: &TargetEnv) -> Result<()> {
    let target = env.target("stuck", &[portal(TARGET)], 64 * MIB, "")?;
    let node = env.node("stuck")?;
    let times = [
        ("node.conn[0].timeo.login_timeout", "4"),
        ("node.conn[0].timeo.logout_timeout", "4"),
        ("node.session.initial_login_retry_max", "2"),
    ];

    let disk = env.login(&node, PORTAL, &times)?;
    let stopped = PauseGuard::new(target.pid()?)?;

    // Commands that need no response from the target must succeed, and the others must fail. `iscsiadm` runs with a timeout here.
    for args in [&["-m", "session", "-P", "3"][..], &["-m", "session", "--stats"], &["-m", "node", "-P", "1"]]
    {
        node.iscsiadm_ok(args)?;
    }

    node.plinth(&["status", "--json"])?.output()?;
    let discovery = ["-m", "discoverydb", "-t", "sendtargets", "-p", PORTAL];
    node.iscsiadm_ok(&[&discovery[..], &["-o", "new"]].concat())?;

    for (name, value) in [("timeo.login_timeout", "4"), ("reopen_max", "1")] {
        let name = format!("discovery.sendtargets.{name}");
        node.iscsiadm_ok(&[&discovery[..], &["-o", "update", "-n", &name, "-v", value]].concat())?;
    }

    let discover = [&discovery[..], &["--discover"]].concat();
    let unanswered = [&discover[..], &["-m", "session", "--rescan"]];
    for args in unanswered {
        let output = node.iscsiadm(args)?;
        ensure!(
            !output.ok() && !output.stderr.is_empty(),
            "{args:?} must fail if the target is stuck: {:?}",
            output
        );
    }

    node.logout(IQN, PORTAL).context("a logout from a stuck target")?;
    ensure!(node.attached()?.is_empty(), "{} is still attached", disk.device.display());

    let output = node.iscsiadm(&["-m", "node", "-T", IQN, "-p", PORTAL, "--login"])?;
    ensure!(!output.ok(), "the login to a stuck target succeeded: {}", output.text());

    drop(stopped);
    let disk = only(node.login(IQN, PORTAL)?)?;
    ensure!(
        readable(&disk.device, Duration::from_secs(20))?,
        "the disk is unreadable after the target resumed"
    );

    node.logout(IQN, PORTAL)
}

/// Writes a record file with the directory permissions that open-iscsi uses.
fn write_record(path: &Path, text: &str) -> Result<()> {
    let dir = path.parent().context("no parent directory")?;
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    std::fs::write(path, text).with_context(|| format!("writing {}", path.display()))
}

/// A database written by open-iscsi 2.1.8 for a target with mutual CHAP must be found, used to log in at startup, and left
/// unchanged.
fn adopts_open_iscsi_database(env: &TargetEnv) -> Result<()> {
    const OPEN_ISCSI_TARGET_IQN: &str = "iqn.2026-11.org.example:disks";
    let record = include_str!("../../open-iscsi/node");
    let found = include_str!("../../open-iscsi/st_config");
    let mut target: Target = env.target("taken-over", &[portal(TARGET)], 64 * MIB, "")?;
    target.add_target(2, OPEN_ISCSI_TARGET_IQN)?;
    let path = env.scratch.join("taken-over/theirs.img");
    sparse_file(&path, 64 * MIB)?;
    target.add_lun(2, &Lun { number: 1, path, ..Lun::default() })?;
    for (user, secret, outgoing) in [("bob", "secret-of-bob", false), ("carol", "secret-of-carol", true)] {
        target.admin(&["--mode", "account", "--op", "new", "--user", user, "--password", secret])?;
        let bind = ["--mode", "account", "--op", "bind", "--tid", "2", "--user", user];
        target.admin(&[&bind[..], if outgoing { &["--outgoing"] } else { &[] }].concat())?;
    }

    let iscsi = env.scratch.join("taken-over/node/root/etc/iscsi");
    let nodes = format!("nodes/{OPEN_ISCSI_TARGET_IQN}/10.77.0.1,3260,1");
    let file = iscsi.join(&nodes).join("default");
    write_record(&file, record)?;
    let discovered = iscsi.join("send_targets/10.77.0.1,3260");
    write_record(&discovered.join("st_config"), found)?;
    let link = discovered.join(format!("{OPEN_ISCSI_TARGET_IQN},10.77.0.1,3260,1,default"));
    std::os::unix::fs::symlink(format!("/etc/iscsi/{nodes}"), link)?;

    let node: Node = env.node("taken-over")?;
    let disk = wait_for_running_disk(&node)?;
    ensure!(disk.iqn == OPEN_ISCSI_TARGET_IQN, "unexpected target: {disk:?}");
    ensure!(readable(&disk.device, Duration::from_secs(20))?, "the disk cannot be read");
    let line = format!("{PORTAL},1 {OPEN_ISCSI_TARGET_IQN}\n");
    ensure!(node.iscsiadm_ok(&["-m", "node"])? == line, "-m node does not list the record");
    let known = node.iscsiadm_ok(&["-m", "discovery"])?;
    ensure!(known == format!("{PORTAL} via sendtargets\n"), "-m discovery printed {known:?}");
    node.logout(OPEN_ISCSI_TARGET_IQN, PORTAL)?;
    ensure!(std::fs::read_to_string(&file)? == record, "the record was changed");
    Ok(())
}
