//! I/O suspension on request (`suspend-io`), as needed for a snapshot.
//!
//! Several callers may suspend a device at the same time, and I/O continues when the last caller has resumed. Each suspension expires
//! after [`SUSPENSION_TIMEOUT`], in case its caller never resumes. If I/O resumed after the expiry, the caller's late resume gets an
//! error, because its copy is not a point-in-time image.
//!
//! A resume is matched to its suspension by the ancestor processes that both commands share, such as a script or a tool's daemon.
//! Callers over ssh cannot be distinguished, so they are only counted.

use std::time::Duration;

use base::Mono;
use replicator_api as api;
use serde::{Deserialize, Serialize};

/// The timeout of a suspension. A snapshot takes a second or two, and an iSCSI initiator times out a request after 30 seconds.
pub const SUSPENSION_TIMEOUT: Duration = Duration::from_secs(25);
/// How long an expired suspension is remembered, because its caller may still resume.
const EXPIRED_RETENTION: Duration = Duration::from_secs(600);
/// Maximum number of suspensions per device.
pub(crate) const SUSPENSIONS_MAX: usize = 32;
/// Maximum number of processes recorded for a caller.
const RELATED_PROCESSES_MAX: usize = 32;
/// Maximum recorded length of a command line.
const COMMAND_BYTES_MAX: usize = 200;

/// A unique process identity. The PID alone is not enough, because PIDs are reused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ProcessIdentity {
    pid: i32,
    /// The start time, in ticks since boot.
    #[serde(rename = "born")]
    start_ticks: u64,
    name: String,
}

/// The process that made a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallingProcess {
    command: String,
    pub(crate) pid: i32,
    /// The process and its ancestors, up to init.
    #[serde(rename = "kin")]
    ancestry: Vec<ProcessIdentity>,
}

/// Parses `/proc/PID/stat` into the process and its parent's PID.
fn parse_process_stat(stat: &str) -> Option<(ProcessIdentity, i32)> {
    // The name may contain spaces and parentheses.
    let (head, rest) = stat.rsplit_once(')')?;
    let (pid, name) = head.split_once('(')?;
    let fields: Vec<&str> = rest.split_whitespace().collect();

    let process = ProcessIdentity {
        pid: pid.trim().parse().ok()?,
        start_ticks: fields.get(19)?.parse().ok()?,
        name: name.to_owned(),
    };

    Some((process, fields.get(1)?.parse().ok()?))
}

impl CallingProcess {
    /// Identifies the process `pid`, which is waiting for a reply.
    pub fn of(pid: i32) -> CallingProcess {
        let cmdline = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let cmdline = String::from_utf8_lossy(&cmdline[..cmdline.len().min(COMMAND_BYTES_MAX)]).into_owned();
        let cmdline = cmdline.trim_end_matches('\0').replace(|c: char| c.is_control(), " ");
        let (program, rest) = cmdline.split_once(' ').unwrap_or((&cmdline, ""));
        let command = format!("{} {rest}", program.rsplit('/').next().unwrap_or_default()).trim().to_owned();
        let mut ancestors = Vec::new();

        let mut next = pid;
        while next > 0 && ancestors.len() < RELATED_PROCESSES_MAX {
            let stat = std::fs::read_to_string(format!("/proc/{next}/stat")).unwrap_or_default();
            let Some((found, parent)) = parse_process_stat(&stat) else { break };
            ancestors.push(found);
            next = parent;
        }

        CallingProcess { command, pid, ancestry: ancestors }
    }

    /// The number of ancestors that both callers share. More means more closely related.
    fn shared_ancestor_count(&self, other: &CallingProcess) -> usize {
        let ours = self.ancestry.iter().rev();
        let theirs = other.ancestry.iter().rev();
        ours.zip(theirs)
            .take_while(|(one, other)| (one.pid, one.start_ticks) == (other.pid, other.start_ticks))
            .count()
    }
}

/// The state of a suspension.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum SuspensionStage {
    /// I/O is suspended for its caller.
    #[serde(rename = "holds")]
    Active,
    /// It has expired, but I/O has stayed suspended for other callers.
    #[serde(rename = "over")]
    Expired,
    /// It has expired, and I/O has resumed.
    #[serde(rename = "broken")]
    ExpiredAndResumed,
}

/// One caller's suspension of a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspension {
    by: CallingProcess,
    /// When it started, in Unix time.
    at: u64,
    /// When it expires, in nanoseconds of the host's monotonic clock.
    until: u64,
    stage: SuspensionStage,
}

impl Suspension {
    fn until(&self) -> Mono {
        Mono::from_nanos(self.until)
    }

    /// The suspension as shown in the status.
    pub(crate) fn view(&self) -> api::SuspensionStatus {
        api::SuspensionStatus {
            command: self.by.command.clone(),
            pid: self.by.pid,
            caller: self.by.ancestry.get(1).map(|process| (process.name.clone(), process.pid)),
            since: self.at,
            until: self.at + SUSPENSION_TIMEOUT.as_secs(),
        }
    }
}

/// A device's suspensions, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Suspensions(Vec<Suspension>);

impl Suspensions {
    /// Whether I/O is suspended.
    pub(crate) fn is_io_suspended(&self) -> bool {
        self.0.iter().any(|suspension| suspension.stage == SuspensionStage::Active)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Drops suspensions that expired long ago.
    fn prune_expired(&mut self, now: Mono) {
        self.0.retain(|suspension| {
            suspension.stage == SuspensionStage::Active || now < suspension.until() + EXPIRED_RETENTION
        });
    }

    /// Adds a suspension. Returns false if there are too many.
    pub(crate) fn add(&mut self, now: Mono, at: u64, by: CallingProcess) -> bool {
        self.prune_expired(now);
        if self.0.len() >= SUSPENSIONS_MAX {
            let Some(old) = self.0.iter().position(|suspension| suspension.stage != SuspensionStage::Active)
            else {
                return false;
            };
            self.0.remove(old);
        }

        self.0.push(Suspension {
            by,
            at,
            until: (now + SUSPENSION_TIMEOUT).as_nanos(),
            stage: SuspensionStage::Active,
        });
        true
    }

    /// Marks the expired suspensions as `ExpiredAndResumed` if no active suspension is left, because I/O then resumes.
    fn mark_resumed(&mut self) {
        if !self.is_io_suspended() {
            let expired = self.0.iter_mut().filter(|suspension| suspension.stage == SuspensionStage::Expired);
            for suspension in expired {
                suspension.stage = SuspensionStage::ExpiredAndResumed;
            }
        }
    }

    /// Expires the suspensions that are due, and returns them.
    pub(crate) fn expire_due(&mut self, now: Mono) -> Vec<Suspension> {
        let due = self
            .0
            .iter_mut()
            .filter(|suspension| suspension.stage == SuspensionStage::Active && suspension.until() <= now);

        let ended = due
            .map(|suspension| {
                suspension.stage = SuspensionStage::Expired;
                suspension.clone()
            })
            .collect();

        self.mark_resumed();
        ended
    }

    pub(crate) fn next_deadline(&self) -> Mono {
        let active = self.0.iter().filter(|suspension| suspension.stage == SuspensionStage::Active);
        active.map(Suspension::until).min().unwrap_or(Mono::NEVER)
    }

    /// Removes the suspension that belongs to the caller `by`. If a suspension that may belong to this caller was interrupted (it
    /// expired, and I/O resumed), returns that suspension.
    pub(crate) fn resume(&mut self, now: Mono, by: &CallingProcess) -> Option<Suspension> {
        self.prune_expired(now);
        let nearest = self.0.iter().map(|suspension| suspension.by.shared_ancestor_count(by)).max()?;
        let mut candidates =
            (0..self.0.len()).filter(|&at| self.0[at].by.shared_ancestor_count(by) == nearest);
        let interrupted =
            candidates.clone().find(|&at| self.0[at].stage == SuspensionStage::ExpiredAndResumed);

        let intact = candidates.find(|&at| self.0[at].stage != SuspensionStage::ExpiredAndResumed);
        let reported = interrupted.map(|at| self.0[at].clone());

        // If the match is ambiguous, keep the interrupted suspension, so that the other caller also gets the error.
        intact.or(interrupted).map(|at| self.0.remove(at));
        self.mark_resumed();
        reported
    }

    /// The active suspensions, as shown in the status.
    pub(crate) fn view(&self) -> Vec<api::SuspensionStatus> {
        let active = self.0.iter().filter(|suspension| suspension.stage == SuspensionStage::Active);
        active.map(Suspension::view).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caller(pids: &[i32]) -> CallingProcess {
        let ancestors = pids
            .iter()
            .map(|&pid| ProcessIdentity { pid, start_ticks: 7, name: format!("p{pid}") })
            .collect();
        CallingProcess { command: "drbdadm suspend-io r0".into(), pid: pids[0], ancestry: ancestors }
    }

    fn at(seconds: u64) -> Mono {
        Mono::ZERO + Duration::from_secs(seconds)
    }

    fn two(first: &CallingProcess, other: &CallingProcess) -> Suspensions {
        let mut all = Suspensions::default();
        assert!(all.add(at(0), 1000, first.clone()) && all.add(at(10), 1010, other.clone()));
        all
    }

    #[test]
    fn process_is_identified_from_proc_stat() {
        let line = "4711 (a (b) c) S 4700 4711 4711 0 -1 4194560 1 0 0 0 0 0 0 0 20 0 1 0 987654 0 0";
        let (found, parent) = parse_process_stat(line).unwrap();
        assert_eq!(
            (found.pid, found.start_ticks, found.name.as_str(), parent),
            (4711, 987_654, "a (b) c", 4700)
        );
        assert_eq!(parse_process_stat("4711"), None);

        let me = CallingProcess::of(std::process::id().cast_signed());
        assert!(me.ancestry.len() > 1 && me.ancestry[0].pid == me.pid && !me.command.is_empty(), "{me:?}");
    }

    #[test]
    fn io_resumes_only_after_the_last_caller_resumes() {
        let first = caller(&[20, 10, 1]);
        let other = caller(&[21, 11, 1]);
        let mut all = two(&first, &other);
        assert_eq!(all.resume(at(0), &caller(&[30, 10, 1])), None);

        // The other caller's suspension remains.
        assert_eq!((all.is_io_suspended(), all.view().len(), all.view()[0].since), (true, 1, 1010));
        assert_eq!(all.resume(at(0), &caller(&[31, 11, 1])), None);
        assert!(!all.is_io_suspended() && all.is_empty());
        assert_eq!(all.resume(at(0), &first), None, "nothing is suspended");
    }

    #[test]
    fn only_the_caller_whose_suspension_expired_gets_an_error() {
        let late = caller(&[20, 10, 1]);
        let other = caller(&[21, 11, 1]);
        let mut all = two(&late, &other);
        assert_eq!(all.next_deadline(), at(25));
        assert_eq!(all.expire_due(at(25)).len(), 1);
        assert!(all.is_io_suspended(), "the other caller's suspension must still hold");
        assert_eq!(all.resume(at(0), &other), None);
        assert!(!all.is_io_suspended());

        // The other caller's next snapshot starts and ends before the late caller resumes.
        assert!(all.add(at(40), 1040, other.clone()));
        assert_eq!(all.resume(at(0), &other), None);
        assert_eq!(all.resume(at(0), &late).map(|suspension| suspension.at), Some(1000));
        assert!(all.is_empty());
    }

    #[test]
    fn late_resume_succeeds_if_io_stayed_suspended() {
        let late = caller(&[20, 10, 1]);
        let other = caller(&[21, 11, 1]);
        let mut all = two(&late, &other);
        assert_eq!(all.expire_due(at(30)).len(), 1);
        assert_eq!(all.resume(at(0), &late), None);
        assert!(all.is_io_suspended() && all.resume(at(0), &other).is_none() && !all.is_io_suspended());
    }

    #[test]
    fn indistinguishable_callers_both_get_the_expiry_error() {
        // Both came over ssh, so they share only the server and init.
        let late = caller(&[20, 5, 1]);
        let other = caller(&[21, 5, 1]);
        let mut all = Suspensions::default();
        assert!(all.add(at(0), 1000, late) && all.expire_due(at(25)).len() == 1);
        assert!(all.add(at(30), 1030, other));
        assert!(all.resume(at(0), &caller(&[22, 5, 1])).is_some());
        assert!(!all.is_io_suspended(), "the resume must remove the active one of the two suspensions");
        assert!(all.resume(at(0), &caller(&[23, 5, 1])).is_some());
        assert!(all.is_empty());

        // A caller that never resumes is forgotten, and then causes no errors.
        let mut all = Suspensions::default();
        assert!(all.add(at(0), 1000, caller(&[20, 5, 1])) && all.expire_due(at(25)).len() == 1);
        assert!(all.add(at(625), 1625, caller(&[21, 5, 1])));
        assert_eq!(all.resume(at(626), &caller(&[22, 5, 1])), None);
    }

    #[test]
    fn number_of_suspensions_is_limited() {
        let mut all = Suspensions::default();
        for _ in 0..SUSPENSIONS_MAX {
            assert!(all.add(at(0), 0, caller(&[20, 1])));
        }

        assert!(!all.add(at(1), 0, caller(&[20, 1])));
        assert_eq!(all.expire_due(at(25)).len(), SUSPENSIONS_MAX);
        assert!(all.add(at(26), 0, caller(&[20, 1])) && all.is_io_suspended());
    }
}
