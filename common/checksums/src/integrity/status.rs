//! Requests and status, as commands and peers exchange them.

use std::ops::Range;

use base::shell_command;
use serde::{Deserialize, Serialize};

use crate::integrity::Settings;

/// A disk is reported as failing from this many [`DiskStatus::recent_bad_blocks`] on.
const FAILING_BLOCKS: u64 = 16;

/// A request about a volume's or a pool's checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IntegrityAction {
    /// Changes nothing.
    Status,
    /// Turns checksums on, and optionally sets the seconds between scrubs.
    Enable(Option<u64>),
    /// Turns them off.
    Disable,
    /// Starts a scrub.
    Scrub,
    /// Makes the damaged blocks readable as they are.
    Accept,
}

/// The state of one disk that has checksums.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskStatus {
    /// The size of the data.
    pub size_bytes: u64,
    /// The number of the latest scrub.
    pub scrub_round: u64,
    /// How much that scrub has yet to read.
    pub scrub_remaining_bytes: u64,
    /// When a scrub last finished, in Unix seconds. Until the first one has, only newly written blocks are certain to have checksums.
    pub last_scrub: Option<u64>,
    /// The blocks that were found corrupt or unreadable.
    pub bad_blocks: u64,
    /// Those since the last scrub that found none.
    pub recent_bad_blocks: u64,
    /// In a pool with several disks, the number of the one that has had those.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub worst_disk: Option<usize>,
    /// The blocks that were rewritten from the peer.
    pub repaired_blocks: u64,
    /// The amount of data that is still damaged.
    pub damaged_bytes: u64,
    /// Whether some blocks have yet to be checked or repaired after a crash or an error.
    pub has_unresolved_blocks: bool,
    /// The blocks that were saved because a resync replaced them with unverified data.
    pub saved_blocks: u64,
    /// About how long the scrub will take.
    pub scrub_seconds_left: Option<u64>,
    /// The amount of data that differs from the other disk's, although both match their checksums.
    pub differing_bytes: u64,
    /// Whether the checksums are on the disk instead of in a file.
    pub is_on_disk: bool,
    /// Whether the checksums were lost, and those that replace them have not been compared with the peer's yet.
    pub is_recomputed: bool,
    /// The progress of their move to the disk.
    pub moved_bytes: u64,
    /// Why the checksums cannot be stored, or the disk cannot be scrubbed.
    pub error: Option<String>,
}

/// The checksums of a replicated volume or a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IntegrityStatus {
    /// The settings, if checksums were ever turned on.
    pub settings: Option<Settings>,
    /// The checksum file on this node.
    pub file: String,
    /// This node's disk.
    pub local: Option<DiskStatus>,
    /// Whether there is a second disk.
    pub is_replicated: bool,
    /// The peer's disk, if it is connected and has checksums.
    pub peer: Option<DiskStatus>,
    /// Whether `local` or `peer` covers only some of that node's disks.
    pub lacks_disk: bool,
    /// The first damaged byte ranges of this node's disk.
    pub damaged: Vec<Range<u64>>,
    /// The first byte ranges that differ between the disks.
    pub differing: Vec<Range<u64>>,
    /// Why the settings are not in effect on this node.
    pub error: Option<String>,
    /// The same for the peer.
    pub peer_error: Option<String>,
}

impl IntegrityStatus {
    /// Whether `damaged` is complete.
    pub fn lists_all_damage(&self) -> bool {
        self.local.as_ref().is_none_or(|disk| {
            disk.damaged_bytes <= self.damaged.iter().map(|range| range.end - range.start).sum()
        })
    }

    /// What needs attention. `kind` is `replica` or `pool`, and `name` is the operand of its commands.
    pub fn problems(&self, kind: &str, name: &str) -> Vec<String> {
        let mut problems = Vec::new();
        if let Some(bytes) = self
            .local
            .iter()
            .chain(&self.peer)
            .map(|disk| disk.differing_bytes)
            .max()
            .filter(|bytes| *bytes > 0)
        {
            problems.push(format!("the two disks differ within {} KiB, and their checksums cannot decide which is right; to keep the primary's data, run `{}` and `{}` on the secondary", bytes >> 10, shell_command!("plinth replica scrub {} --wait", name), shell_command!("plinth replica integrity accept {}", name)));
        }

        let local = if kind == "pool" { "the serving node" } else { "this node" };
        for (place, disk, error) in
            [(local, &self.local, &self.error), ("the peer", &self.peer, &self.peer_error)]
        {
            if let Some(error) = error.as_ref().or_else(|| disk.as_ref()?.error.as_ref()) {
                problems.push(format!(
                    "its checksums do not work on {place}: {error}; then run `{}`, or `disable` to do without them", shell_command!("plinth {} integrity enable {}", kind, name)));
            }

            let Some(disk) = disk else { continue };
            if disk.damaged_bytes > 0 {
                problems.push(format!(
                    "{} KiB on {place} are corrupt and have not been repaired; `{}` lists them",
                    disk.damaged_bytes >> 10,
                    shell_command!("plinth {} integrity status {}", kind, name)
                ));
            }

            if disk.recent_bad_blocks >= FAILING_BLOCKS {
                let subject = disk.worst_disk.map_or("the disk".to_owned(), |index| format!("disk {index}"));
                problems.push(format!(
                    "{subject} on {place} has had {} bad blocks and may be failing; replace it, or clear this warning with a `{}` that finds no more", disk.recent_bad_blocks, shell_command!("plinth {} scrub {}", kind, name)));
            }
        }
        problems
    }
}
