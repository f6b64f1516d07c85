//! Ends the idle sessions of a node that has left its cluster, so that its next incarnation can log in again.
//!
//! A session never moves from one incarnation to another, because the earlier one may have been fenced after it left. The next
//! incarnation gets new sessions and new disks instead.

use std::collections::BTreeSet;

use super::SessionManager;
use crate::api::{DiskView, InitiatorError, Sid};
use crate::local::startup::{LoginParams, RecordSessionKey};

/// Removes each session from `sessions` that shares a disk with a session outside that set, directly or through other sessions.
/// Otherwise the disk would appear twice, once for each incarnation. Each item of `disks` lists the sessions of one disk.
fn retain_whole_disks(sessions: &mut BTreeSet<Sid>, disks: &[BTreeSet<Sid>]) {
    while let Some(split) = disks.iter().find(|disk| !disk.is_subset(sessions) && !disk.is_disjoint(sessions))
    {
        sessions.retain(|sid| !split.contains(sid));
    }
}

fn sessions_of(disk: &DiskView) -> BTreeSet<Sid> {
    disk.paths.iter().map(|path| path.sid).collect()
}

impl SessionManager {
    /// Logs out of the sessions in user space that belong to an incarnation and have no disk in use, and returns how to log in again.
    /// `has_user` finds the users that do not prevent a manual logout. The node must not be in a cluster.
    pub fn end_idle_cluster_sessions(
        &self,
        has_user: &dyn Fn(&DiskView) -> bool,
    ) -> Result<Vec<LoginParams>, InitiatorError> {
        // Without a connection, the last writes could not be flushed. Without a record, nothing could log in again.
        let mut candidates = Vec::new();
        for session in self.initiator.sessions()? {
            if session.incarnation.is_some()
                && session.is_logged_in()
                && let Some(Ok(Some(login))) =
                    RecordSessionKey::of(&session.connect).map(|key| key.read(&self.root))
            {
                candidates.push((session.sid, login));
            }
        }

        let mut idle: BTreeSet<Sid> = candidates.iter().map(|(sid, _)| *sid).collect();
        if idle.is_empty() {
            return Ok(Vec::new());
        }

        let disks = self.initiator.disks()?;
        for disk in &disks {
            // A new disk would not report the loss to the next flush.
            let has_lost_writes =
                self.registry.get(&disk.device).is_some_and(|disk| disk.write_loss().is_some());
            if has_lost_writes
                || has_user(disk)
                || self.check_disks_unused(std::slice::from_ref(disk)).is_err()
            {
                idle.retain(|sid| disk.paths.iter().all(|path| path.sid != *sid));
            }
        }

        retain_whole_disks(&mut idle, &Vec::from_iter(disks.iter().map(sessions_of)));

        let mut ended = Vec::new();
        for (sid, login) in candidates.into_iter().filter(|(sid, _)| idle.contains(sid)) {
            match self.logout(sid, false) {
                Ok(()) => {
                    // If the daemon stops before the login, the next one must restore the session.
                    self.store.add(&login.connect);
                    ended.push(login);
                }
                Err(error) => {
                    tracing::warn!(session = sid, %error, "cannot end a session of this node's previous incarnation");
                }
            }
        }

        Ok(ended)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_stays_if_it_shares_a_disk_with_one_that_stays() {
        let disks = [vec![1, 2], vec![2, 3], vec![4, 5], vec![6]].map(BTreeSet::from_iter);
        let mut sessions = BTreeSet::from([1, 2, 4, 5, 7]);

        retain_whole_disks(&mut sessions, &disks);
        assert_eq!(sessions, BTreeSet::from([4, 5, 7]));
    }
}
