//! Reads the volume groups from their disks. That takes no lock, so nothing waits for the web UI.

use std::io::{Read, Seek};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use base::root::ROOT_VARIABLE;
use clvm_api::helper::{self, GroupSummary, ListGroups, VolumeSummary};
use runtime::service::program;

use crate::api::{HealthLevel, Volume, VolumeGroup};
use crate::facts::IdentifiedGroup;
use crate::status_cache::StatusCache;

const SCAN_TIMEOUT: Duration = Duration::from_secs(30);
const OUTPUT_BYTES_MAX: u64 = 16 << 20;

/// Runs one helper process at a time. A helper that hangs on a disk survives its kill, and each further one would hang there too.
#[derive(Default)]
pub struct GroupScanner {
    /// The last helper, until it is known to have exited.
    helper: Option<Child>,
}

impl GroupScanner {
    pub fn read(&mut self, cache: &StatusCache) -> Result<Vec<IdentifiedGroup>> {
        let mut command = Command::new(&cache.options.program);
        command.args([helper::COMMAND, &helper::argument(ListGroups {})]);
        command.env(ROOT_VARIABLE, cache.options.root.dir()).current_dir("/");

        let groups = helper::reply::<ListGroups>(&self.run(command)?)?;
        Ok(groups.into_iter().map(group).collect())
    }

    /// Returns the helper's output.
    fn run(&mut self, mut command: Command) -> Result<String> {
        if let Some(helper) = &mut self.helper
            && helper.try_wait()?.is_none()
        {
            bail!("an earlier scan still waits for a disk, in process {}", helper.id());
        }

        let mut output = program::scratch("")?;
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?);
        let helper = self.helper.insert(command.spawn()?);

        if program::wait_while(helper, Instant::now() + SCAN_TIMEOUT, || true)?.is_none() {
            helper.kill()?;
            bail!("the scan of the disks has timed out after {} s", SCAN_TIMEOUT.as_secs());
        }

        let mut bytes = Vec::new();
        output.rewind()?;
        output.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

fn group(summary: GroupSummary) -> IdentifiedGroup {
    // A pool reports its own disks. A node that sees only a part of its group typically still has a disk that was replaced.
    let is_pool = summary.tags.iter().any(|tag| tag.starts_with(pool_catalog::BLOCK_SIZE_TAG));

    let group = VolumeGroup {
        name: summary.name,
        level: if summary.missing_pvs.is_empty() || is_pool { HealthLevel::Ok } else { HealthLevel::Bad },
        clustered: summary.locking.is_some(),
        size_bytes: summary.size_bytes,
        free_bytes: summary.free_bytes,
        physical_volumes: summary.pv_count as u32,
        missing_volumes: summary.missing_pvs.len() as u32,
        volumes: summary.volumes.into_iter().map(volume).collect(),
        ..VolumeGroup::default()
    };

    IdentifiedGroup { uuid: summary.uuid, group }
}

fn volume(VolumeSummary { name, layout, size_bytes, .. }: VolumeSummary) -> Volume {
    Volume { name, layout, size_bytes, ..Volume::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_scan_starts_until_the_previous_helper_has_exited() {
        let echo = || {
            let mut command = Command::new("/bin/sh");
            command.args(["-c", "echo scanned"]);
            command
        };
        let stuck = Command::new("/bin/sh").args(["-c", "read line"]).stdin(Stdio::piped()).spawn().unwrap();
        let mut scanner = GroupScanner { helper: Some(stuck) };
        assert!(scanner.run(echo()).is_err());

        // Waiting closes its input.
        scanner.helper.as_mut().unwrap().wait().unwrap();
        assert_eq!(scanner.run(echo()).unwrap(), "scanned\n");
    }

    #[test]
    fn replaced_disk_of_a_pool_is_not_a_problem() {
        let level = |tag: &str| {
            let summary = GroupSummary {
                name: "tank".into(),
                uuid: "uuid".into(),
                locking: None,
                system_id: None,
                tags: vec![tag.into()],
                size_bytes: 0,
                free_bytes: 0,
                pv_count: 2,
                missing_pvs: vec!["other".into()],
                volumes: Vec::new(),
            };
            group(summary).group.level
        };

        assert_eq!(["plinth.block_size=65536", "backup"].map(level), [HealthLevel::Ok, HealthLevel::Bad]);
    }
}
