//! Terminates the users of a mount during a stop: SIGTERM first, and SIGKILL after half of the grace period.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use linux::users::Process;
use rustix::process::Signal;
use tool::{Terminal, ocf};

use super::parameters::Parameters;

const PID_FILE: &str = "/run/plinth/plinthd.pid";
/// The grace period with `fast_stop`.
const FAST_STOP_GRACE_PERIOD: Duration = Duration::from_secs(6);

pub struct UserTermination {
    directory: PathBuf,
    kills_users: bool,
    started_at: Instant,
    action_timeout: Duration,
    grace_period: Duration,
    /// Processes that are never signalled: init, the daemon, the agent and its ancestors.
    exempt: Vec<Process>,
    signalled: BTreeSet<(Process, &'static str)>,
}

impl UserTermination {
    pub fn new(p: &Parameters, t: &Terminal<'_>) -> UserTermination {
        let action_timeout = ocf::limit(t);
        let daemon =
            std::fs::read_to_string(t.root.join(PID_FILE)).ok().and_then(|pid| pid.trim().parse().ok());
        UserTermination {
            directory: p.directory.clone(),
            kills_users: p.kills_users,
            started_at: Instant::now(),
            action_timeout,
            // Leave the rest of the timeout for the file system's writeback.
            grace_period: if p.uses_fast_stop {
                FAST_STOP_GRACE_PERIOD.min(action_timeout * 3 / 4)
            } else {
                action_timeout * 3 / 4
            },
            exempt: Process::ancestry().chain([1].into_iter().chain(daemon).map(Process)).collect(),
            signalled: BTreeSet::new(),
        }
    }

    pub fn has_grace_period_expired(&self) -> bool {
        self.started_at.elapsed() > self.grace_period
    }

    pub fn has_deadline_passed(&self) -> bool {
        self.started_at.elapsed() > self.action_timeout
    }

    pub fn may_kill(&self, user: &Process) -> bool {
        !self.exempt.contains(user)
    }

    /// Signals the users that have not received the current signal yet. Returns `reason` with the names of all users appended.
    pub fn evict(&mut self, users: &[Process], reason: String, t: &mut Terminal<'_>) -> String {
        let reason =
            users.iter().fold(reason, |reason, user| format!("{reason} Process {user} is using it."));
        let is_early = self.started_at.elapsed() < self.grace_period / 2;
        let (signal, name) = if is_early { (Signal::TERM, "TERM") } else { (Signal::KILL, "KILL") };

        for user in users {
            if self.kills_users && self.may_kill(user) && self.signalled.insert((*user, name)) {
                t.print_stderr(&format!(
                    "{}: sending SIG{name} to process {user}\n",
                    self.directory.display()
                ));
                user.signal(signal);
            }
        }

        reason
    }
}
