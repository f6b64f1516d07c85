//! The interface between a disk's state machine and the engine that drives it.

use std::time::Duration;

use base::Mono;
use block::{Features, Geometry, IoError, Pool, Request};

use crate::scsi::Command;

/// The context that the engine passes to every call.
pub struct DiskContext<'a> {
    /// The current time.
    pub now: Mono,
    /// The thread's buffer pool.
    pub pool: &'a Pool,
}

/// Identifies a path to the LUN: a session and a LUN number. The engine assigns the IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PathId(pub u32);

/// Asymmetric access states of a path's target port group (SPC-4 5.15.2.4).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathAccessState {
    /// Active/optimized. This also applies if the LUN does not support ALUA.
    #[default]
    Optimized,
    /// Active/non-optimized.
    NonOptimized,
    /// Standby.
    Standby,
    /// Unavailable or offline.
    Unavailable,
    /// Between two states.
    Transitioning,
}

impl PathAccessState {
    /// Decodes an ASYMMETRIC ACCESS STATE field (SPC-4 table 248). The LBA-dependent state counts as non-optimized, because the
    /// port accepts all blocks but serves some indirectly.
    pub(crate) fn from_code(code: u8) -> PathAccessState {
        match code {
            0x0 => PathAccessState::Optimized,
            0x1 | 0x4 => PathAccessState::NonOptimized,
            0x2 => PathAccessState::Standby,
            0xf => PathAccessState::Transitioning,
            _ => PathAccessState::Unavailable,
        }
    }

    /// Whether the path accepts media access commands.
    pub fn is_active(self) -> bool {
        matches!(self, PathAccessState::Optimized | PathAccessState::NonOptimized)
    }
}

/// The identity and capabilities that a LUN reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnitInfo {
    /// The 8-byte LUN field.
    pub lun: u64,
    /// Peripheral device type (SPC-4 6.4.2): 0 is a disk.
    pub device_type: u8,
    /// The best designator from VPD page 0x83, in the format of udev's `scsi_id`: the type digit, then the name (`3600...` for NAA,
    /// `2...` for EUI-64, `1...` for T10). If the LUN has no designator, this is the serial number from page 0x80 (`S...`). If the LUN
    /// has no distinguishing identifier at all, this is empty, and its path is never combined with another path.
    pub designator: String,
    /// Whether the designator is a hash of this LUN's unique SCSI ID, which makes it unique even without an IEEE company ID.
    pub is_name_derived: bool,
    /// The T10 vendor, without padding.
    pub vendor: String,
    /// The product identification, without padding.
    pub product: String,
    /// The product revision, without padding.
    pub revision: String,
    /// Unit serial number.
    pub serial: String,
    /// The size and block sizes.
    pub geometry: Geometry,
    /// The LUN's capabilities.
    pub features: Features,
    /// The maximum transfer size of a command in bytes, or 0 if no limit is reported.
    pub transfer_bytes_max: u64,
    /// The maximum size of an UNMAP in bytes, or 0 if UNMAP is not supported.
    pub unmap_bytes_max: u64,
    /// The maximum number of descriptors in an UNMAP, or 0 if UNMAP is not supported.
    pub unmap_descriptors_max: u32,
    /// The maximum size of a WRITE SAME in bytes, or 0 if no limit is reported.
    pub write_same_bytes_max: u64,
    /// Whether WRITE SAME(16) with UNMAP is supported, and unmapped blocks read as zeroes.
    pub write_same_unmaps: bool,
    /// Whether FUA is supported (DPOFUA).
    pub fua: bool,
    /// This path's access state and target port group, or `None` if the LUN does not support ALUA.
    pub access: Option<(PathAccessState, u16)>,
    /// The target's wall clock, if the LUN has a cache continuity page ([`crate::scsi::vpd::CacheContinuity`]).
    pub continuity_clock: Option<Duration>,
}

impl UnitInfo {
    /// Whether the designator is globally unique. Per-target counters are not unique (tgt's default is the same on every host), and
    /// neither is a serial number that a vendor may reuse. With such a designator, two paths reach the same LUN only if they lead to
    /// the same target.
    pub fn is_globally_unique(&self) -> bool {
        // The IEEE company identifier (SPC-4 7.8.6.5 and 7.8.6.6).
        let company = match self.designator.get(..2) {
            Some("36" | "35") => self.designator.get(2..8),
            Some("32") => self.designator.get(5..11),
            _ if self.designator.starts_with('2') => self.designator.get(1..7),
            _ => None,
        };
        self.is_name_derived || company.is_some_and(|c| c != "000000")
    }
}

/// How a path is selected for each command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PathSelector {
    /// Use the paths in turn.
    RoundRobin,
    /// Use the path that is expected to finish its bytes in flight soonest.
    #[default]
    ServiceTime,
}

/// The configuration of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskConfig {
    /// The path selection policy.
    pub selector: PathSelector,
    /// The timeout for each attempt of a command.
    pub command: Duration,
    /// The maximum number of commands in flight per path (`node.session.queue_depth`).
    pub queue_depth: u32,
}

impl Default for DiskConfig {
    fn default() -> Self {
        DiskConfig { selector: PathSelector::default(), command: Duration::from_secs(30), queue_depth: 32 }
    }
}

/// An action for the engine to perform.
#[derive(Debug)]
pub enum DiskAction {
    /// Submit the command to the path's session, and pass its result to `completed`.
    Issue {
        /// The path.
        path: PathId,
        /// The token to pass back with the result.
        token: u64,
        /// The command.
        command: Command,
    },
    /// Put the finished request into the completion queue.
    Finish {
        /// The request.
        request: Request,
        /// The request's result.
        result: Result<(), IoError>,
    },
    /// Reset the logical unit with a task management function (SAM-5 7.8) on this path, and then call `reset_done`. The commands
    /// that the reset aborted on the same path must be completed first.
    Reset {
        /// The path.
        path: PathId,
        /// The LUN field on that path.
        lun: u64,
        /// The token to pass back with the response.
        token: u64,
    },
    /// Abort the LUN's commands on this path with ABORT TASK SET (SAM-5 7.3), ignoring the response. A reset on another path has
    /// aborted them, so they will never be answered.
    Abort {
        /// The path.
        path: PathId,
        /// The LUN field on that path.
        lun: u64,
    },
    /// The LUN's size or features have changed.
    Changed,
    /// Completed writes may have been lost, so the next flush fails.
    WritesLost,
    /// Rescan this path's session, because the LUN reported that the target's LUN list has changed (REPORTED LUNS DATA HAS
    /// CHANGED).
    Rescan(PathId),
}

/// The result of [`DiskAction::Reset`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetOutcome {
    /// FUNCTION COMPLETE: no command that arrived before the reset is still running.
    Done,
    /// The target rejected the reset.
    Refused,
    /// No response arrived.
    NoResponse,
}

/// A path's status, for management commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PathView {
    /// The path.
    pub id: PathId,
    /// Whether the session is up and the LUN responds on it.
    pub usable: bool,
    /// The path's ALUA access state.
    pub access: PathAccessState,
    /// Commands in flight.
    pub commands: u32,
    /// The number of commands that have completed on this path.
    pub done: u64,
    /// The number of commands that failed on this path and were retried.
    pub failed: u64,
}
