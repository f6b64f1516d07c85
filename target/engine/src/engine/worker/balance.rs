//! Load balancing: decides which session leaves a busy worker, and where it goes. [`super::session_migration`] performs the move.
//!
//! A worker checks its load only while it has input, so an idle worker costs nothing. A busy worker asks the others for their
//! load, and uses the replies at its next check. A hung worker does not reply, and so receives no sessions.

use std::time::Duration;

use base::Mono;
use target_core::session::{IdMap, SessionId, SessionStats};

use super::Worker;
use crate::engine::message::WorkerMessage;

const LOAD_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The load at which a worker moves sessions to other workers, in thousandths of its time.
const BUSY_LOAD_THRESHOLD: u64 = 800;
/// How much lower the receiving worker's load must be.
const LOAD_GAP_MIN: u64 = 300;
/// The cost of a command in addition to its data, expressed in bytes.
const COMMAND_COST_BYTES: u64 = 8192;

/// A worker's load measurements between checks.
#[derive(Default)]
pub(super) struct LoadTracker {
    sampled_at: Mono,
    idle_time: Duration,
    load_permille: u64,
    /// The lowest load reported since the last check, and the worker that reported it.
    lowest_peer_load: Option<(u64, u32)>,
    /// Each session's total work at the last check that found the worker busy.
    work_totals: IdMap<SessionId, u64>,
}

impl LoadTracker {
    /// Updates `load_permille`, if enough time has passed since the last check.
    fn sample_load(&mut self, now: Mono, total_idle: Duration) {
        let elapsed = now.since(self.sampled_at);
        if elapsed < LOAD_CHECK_INTERVAL {
            return;
        }

        let idle = total_idle.saturating_sub(self.idle_time).as_nanos() * 1000 / elapsed.as_nanos();
        self.sampled_at = now;
        self.idle_time = total_idle;
        self.load_permille = 1000u64.saturating_sub(idle as u64);
    }

    /// Forgets a session that has ended or is moving, and returns its total work at the last check.
    pub fn take_work_total(&mut self, session: SessionId) -> u64 {
        self.work_totals.remove(&session).unwrap_or(0)
    }

    /// Records a session's total work, and returns the increase since the last check.
    pub fn record_work_total(&mut self, session: SessionId, total: u64) -> u64 {
        total.saturating_sub(self.work_totals.insert(session, total).unwrap_or(0))
    }

    /// Records another worker's load.
    pub fn record_peer_load(&mut self, load_permille: u64, from: u32) {
        self.lowest_peer_load = Some(
            self.lowest_peer_load.map_or((load_permille, from), |lowest| lowest.min((load_permille, from))),
        );
    }
}

fn work_total(stats: &SessionStats) -> u64 {
    stats.commands * COMMAND_COST_BYTES + stats.bytes_in + stats.bytes_out
}

/// Given two workers' loads and each session's work, returns the sessions whose move would even out the loads, best first.
fn migration_candidates(own_load: u64, peer_load: u64, sessions: &[(SessionId, u64)]) -> Vec<SessionId> {
    let gap = own_load.saturating_sub(peer_load);
    let total_work = sessions.iter().map(|(_, work)| work).sum::<u64>();
    if own_load < BUSY_LOAD_THRESHOLD || gap < LOAD_GAP_MIN || total_work == 0 {
        return Vec::new();
    }

    let shares = sessions.iter().map(|&(id, work)| (own_load * work / total_work, id));
    let mut candidates: Vec<_> = shares.filter(|(share, _)| (1..=gap * 3 / 4).contains(share)).collect();
    candidates.sort_unstable_by_key(|&(share, id)| (share.abs_diff(gap / 2), id));

    candidates.into_iter().map(|(_, id)| id).collect()
}

impl Worker {
    /// Checks the load if a check is due. Called for each input.
    #[inline]
    pub fn balance(&mut self) {
        if self.transport.now.since(self.last_balance_check) >= LOAD_CHECK_INTERVAL {
            self.check_load_balance();
        }
    }

    #[cold]
    fn check_load_balance(&mut self) {
        self.last_balance_check = self.transport.now;
        self.load.sample_load(self.transport.now, self.ring.total_idle_time());

        let lowest = self.load.lowest_peer_load.take();
        let workers = self.shared.mailboxes.all().len() as u32;
        if self.load.load_permille < BUSY_LOAD_THRESHOLD || workers == 1 || self.pending_migration.is_some() {
            return;
        }

        let mut active = Vec::new();
        for id in self.executor.sessions().filter_map(|(id, _)| id.iscsi()) {
            let total_work = self.transport.machine.session(id).map_or(0, |info| work_total(&info.stats));
            let since = self.load.record_work_total(id, total_work);
            active.extend(Some((id, since)).filter(|_| since > 0));
        }

        if let Some((peer_load, to)) = lowest
            && let Some(session) = migration_candidates(self.load.load_permille, peer_load, &active)
                .into_iter()
                .find(|&id| self.can_migrate(id))
        {
            // Send no load requests now. Otherwise, the next check could move a session based on loads from before this move.
            return self.start_migration(session, to, self.transport.now + LOAD_CHECK_INTERVAL);
        }

        if active.len() > 1 {
            let others = (0..workers).filter(|&to| to != self.index);
            for to in others {
                self.try_send_to(to, WorkerMessage::LoadRequest { from: self.index });
            }
        }
    }

    pub fn report_load(&mut self, from: u32) {
        // After a long time without input, the average covers a long period and says little about the current load.
        let is_recent = self.transport.now.since(self.load.sampled_at) < LOAD_CHECK_INTERVAL * 4;
        self.load.sample_load(self.transport.now, self.ring.total_idle_time());

        if is_recent {
            self.try_send_to(
                from,
                WorkerMessage::LoadReport { load: self.load.load_permille, from: self.index },
            );
        }
    }

    /// Sends a message, or drops it if the queue is full. Load balancing messages are not worth waiting for.
    fn try_send_to(&self, to: u32, message: WorkerMessage) {
        let _ = self.shared.mailboxes.all().get(to as usize).map(|mailbox| mailbox.send(message));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_migrates_only_if_it_balances_two_workers() {
        let chosen = |own_load, peer_load, works: &[u64]| {
            let sessions: Vec<_> = (0..).map(SessionId).zip(works.iter().copied()).collect();
            migration_candidates(own_load, peer_load, &sessions).iter().map(|id| id.0).collect::<Vec<_>>()
        };

        assert_eq!(chosen(1000, 0, &[5, 5]), [0, 1]);
        assert_eq!(chosen(1000, 0, &[10, 45, 45]), [1, 2, 0]);
        assert_eq!(chosen(1000, 0, &[9, 1]), [1], "moving the large session would only move the load");
        assert_eq!(chosen(1000, 0, &[7]), [0u64; 0]);
        assert_eq!(chosen(1000, 600, &[5, 5]), [0u64; 0], "the session would migrate back");
        assert_eq!(chosen(1000, 750, &[1; 20]), [0u64; 0]);
        assert_eq!(chosen(700, 0, &[5, 5]), [0u64; 0], "this worker is not overloaded");
        assert_eq!(chosen(1000, 0, &[]), [0u64; 0]);
    }

    #[test]
    fn load_is_the_share_of_time_not_spent_waiting() {
        let mut load = LoadTracker::default();
        let ms = Duration::from_millis;

        for (now, total_idle, load_permille) in [(1000, 900, 100), (1100, 900, 100), (1500, 950, 900)] {
            load.sample_load(Mono::ZERO + ms(now), ms(total_idle));
            assert_eq!(load.load_permille, load_permille);
        }
    }
}
