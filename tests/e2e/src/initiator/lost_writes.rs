//! Tests that the writers of an attached disk learn of a lost write, even if the daemon that sent it has been killed.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use interop::node::Node;
use testkit::command::TestCommand;
use testkit::wait::{DEFAULT_TIMEOUT, until};

use super::fixture::wait_for_running_disk;
use super::{MIB, PORTAL};
use crate::net::{TARGET, portal};
use crate::target_fixture::{IQN, TargetEnv};

/// The initiator flushes by itself after two seconds.
const UNFLUSHED_TIME_MAX: Duration = Duration::from_millis(1500);

fn write_unflushed(device: &Path) -> Result<()> {
    let output = format!("of={}", device.display());

    TestCommand::new("dd")
        .args(["if=/dev/urandom", &output, "bs=4096", "count=1", "oflag=direct"])
        .success()
        .map(drop)
}

fn restart(node: &mut Node) -> Result<()> {
    node.launch()?;
    wait_for_running_disk(node).map(drop)
}

/// Kills the daemon while it has an unflushed write. A busy host may need several attempts.
fn kill_after_write(node: &mut Node, device: &File, path: &Path) -> Result<()> {
    until(DEFAULT_TIMEOUT, "a kill before the automatic flush", || {
        device.sync_all()?;

        let began = Instant::now();
        write_unflushed(path)?;
        node.kill()?;
        if began.elapsed() < UNFLUSHED_TIME_MAX { Ok(Some(())) } else { restart(node).map(|()| None) }
    })
}

pub fn after_daemon_kill(env: &TargetEnv) -> Result<()> {
    let mut target = env.target("lost-writes", &[portal(TARGET)], 16 * MIB, "")?;
    let mut node = env.node("lost-writes")?;
    let path = env.login(&node, PORTAL, &[])?.device;
    let handles = [File::open(&path)?, File::open(&path)?];
    let failed_flushes = || handles.iter().filter(|handle| handle.sync_all().is_err()).count();

    // Both daemons die, but the target's page cache survives.
    kill_after_write(&mut node, &handles[0], &path)?;
    target.kill()?;
    target.restart()?;
    restart(&mut node)?;
    ensure!(failed_flushes() == 0, "a flush has failed, although nothing was lost");

    kill_after_write(&mut node, &handles[0], &path)?;
    target.kill()?;
    File::options()
        .write(true)
        .open(env.scratch.join("lost-writes/lun1.img"))?
        .write_all_at(&[0; 4096], 0)?;
    target.restart()?;
    restart(&mut node)?;
    ensure!(failed_flushes() == 2, "a flush has succeeded after a write was lost");

    let status = node.plinth(&["status"])?.output()?;
    ensure!(!status.ok() && status.text().contains("has lost unflushed writes"), "{}", status.text());

    node.kill()?;
    restart(&mut node)?;
    ensure!(failed_flushes() == 2, "a restart has forgotten the loss");

    write_unflushed(&path)?;
    ensure!(failed_flushes() == 0, "flushes still fail after the lost data was rewritten");

    drop(handles);
    node.logout(IQN, PORTAL)?;
    node.stop()
}
