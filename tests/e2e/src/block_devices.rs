//! Tests of the host's block devices, the log and the related commands.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use testkit::command::TestCommand;
use testkit::wait::until;

use crate::CaseRegistry;
use crate::net::{TARGET, portal};
use crate::target_fixture::{IQN, TargetEnv};

const MIB: u64 = 1 << 20;
const PORTAL: &str = "10.77.0.1:3260";
/// The timeout for the kernel's events about a device.
const UEVENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Registers the cases.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    registry
        .add_on_two_hosts("e2e::initiator::dev_disk_links_follow_the_disk", dev_disk_links_follow_the_disk);
}

/// Returns the target of a symbolic link, if the link exists.
fn link_target(link: &Path) -> Option<PathBuf> {
    std::fs::read_link(link).ok().and_then(|_| std::fs::canonicalize(link).ok())
}

fn dev_disk_links_follow_the_disk(env: &TargetEnv) -> Result<()> {
    let _target = env.target("attached-names", &[portal(TARGET)], 64 * MIB, "")?;
    let mut node = env.node("attached-names")?;
    let disk = env.login(&node, PORTAL, &[])?;
    let by_path = PathBuf::from(format!("/dev/disk/by-path/ip-{PORTAL}-iscsi-{IQN}-lun-1"));
    ensure!(link_target(&by_path).as_ref() == Some(&disk.device), "{} is not {disk:?}", by_path.display());
    let shown = node.plinth(&["devices"])?.success()?.stdout;
    let printed: Vec<&str> = shown.split_whitespace().filter(|word| word.starts_with("/dev/disk/")).collect();
    ensure!(
        printed.len() >= 3 && printed.iter().any(|name| name.contains("/wwn-0x")),
        "names are missing:\n{shown}"
    );
    for name in &printed {
        ensure!(link_target(Path::new(name)).as_ref() == Some(&disk.device), "{name} is not {disk:?}");
    }

    // A partition created later also gets links. Kernels differ in the partition tables they support, so add it explicitly.
    TestCommand::new("addpart").arg(&disk.device).args(["1", "2048", "2048"]).success()?;
    let part = PathBuf::from(format!("{}-part1", by_path.display()));
    until(UEVENT_TIMEOUT, "the partition's name", || Ok(link_target(&part)))?;

    node.kill()?;
    ensure!(link_target(&by_path).is_some(), "the link disappeared when the daemon was killed");
    node.launch()?;
    node.wait_for_restored_session(IQN)?;
    ensure!(link_target(&part).is_some(), "the restarted daemon removed the partition's link");
    node.logout(IQN, PORTAL)?;
    for name in printed.iter().map(Path::new).chain([&*part]) {
        ensure!(std::fs::symlink_metadata(name).is_err(), "{} is left after the logout", name.display());
    }
    Ok(())
}
