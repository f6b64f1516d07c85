//! Begins and ends a cluster node's incarnation: its sessions, its disks and all of their requests.
//!
//! ```text
//!   a target rejects the incarnation's login ─┬▶ requests fail ─▶ sessions log out ─▶ disks are removed (DiskChange::Removed, fenced)
//!   the node discards its state ──────────────┘                                       └─▶ DiskChange::Fenced, if a target reported it
//! ```
//!
//! A write from one incarnation never reaches the LUN through a session of the next incarnation, because a disk never has paths from
//! both.

use std::sync::mpsc::{Receiver, sync_channel};

use base::NodeIncarnation;

use super::{InitiatorEngine, with_session};
use crate::DiskChange;
use crate::api::{InitiatorError, InitiatorErrorKind};

impl InitiatorEngine {
    /// Moves the sessions that were created outside the cluster into `incarnation`, so that the storage can fence them. Their disks stay.
    pub fn declare_incarnation(&mut self, incarnation: &NodeIncarnation) -> Result<(), InitiatorError> {
        self.reject_ended_incarnation(Some(incarnation))?;

        let mut undeclared = Vec::new();
        for (key, session) in &mut self.sessions {
            let is_discovery = session.sid == 0;
            if !is_discovery && session.incarnation.is_none() {
                session.incarnation = Some(incarnation.clone());
                undeclared.push(key as u32);
            }
        }

        self.move_disks_into(incarnation);
        for key in undeclared {
            with_session!(self, key, declare_incarnation, incarnation.clone());
        }

        Ok(())
    }

    /// Fails if `incarnation` has ended, because an ended incarnation must not log in.
    pub fn reject_ended_incarnation(
        &self,
        incarnation: Option<&NodeIncarnation>,
    ) -> Result<(), InitiatorError> {
        let has_ended = |incarnation: &&NodeIncarnation| {
            self.last_ended_incarnation.as_ref().is_some_and(|last| incarnation.is_covered_by(last))
        };
        match incarnation.filter(has_ended) {
            None => Ok(()),
            Some(incarnation) => {
                let message = format!(
                    "cannot log in as incarnation {incarnation}, which has ended; this node must log in as its next incarnation"
                );
                Err(InitiatorError { kind: InitiatorErrorKind::FatalLogin, message })
            }
        }
    }

    /// Handles a target's rejection of `incarnation` as fenced, by ending all of its remaining sessions, whatever their epoch.
    pub fn on_fenced(&mut self, incarnation: &NodeIncarnation) {
        if self.reject_ended_incarnation(Some(incarnation)).is_err() {
            return;
        }

        let differs_only_in_epoch = |other: &&NodeIncarnation| {
            (&other.cluster, other.node, other.incarnation)
                == (&incarnation.cluster, incarnation.node, incarnation.incarnation)
        };

        let all =
            self.sessions.iter().filter_map(|(_, s)| s.incarnation.as_ref()).filter(differs_only_in_epoch);
        let last = all.max_by_key(|other| other.epoch).unwrap_or(incarnation).clone();
        tracing::error!(
            %incarnation,
            "the storage refuses this node because it was fenced; ending all sessions of this incarnation, so users of their disks \
             will get I/O errors"
        );

        self.end_incarnations(&last);
        self.change_feed.push(DiskChange::Fenced { incarnation: last });
    }

    /// Ends the sessions of all incarnations up to `last`, and blocks further logins as those incarnations. Returns one receiver
    /// per session, which is notified when that session has ended.
    pub fn end_incarnations(&mut self, last: &NodeIncarnation) -> Vec<Receiver<Result<(), InitiatorError>>> {
        self.last_ended_incarnation = Some(last.clone());
        let ended = self
            .sessions
            .iter()
            .filter(|(_, s)| s.incarnation.as_ref().is_some_and(|other| other.is_covered_by(last)));

        let ended: Vec<u32> = ended.map(|(key, _)| key as u32).collect();
        ended.into_iter().map(|key| self.end_session(key)).collect()
    }

    fn end_session(&mut self, key: u32) -> Receiver<Result<(), InitiatorError>> {
        let (reply_tx, reply_rx) = sync_channel(1);
        let Some(entry) = self.sessions.get_mut(key as usize) else { return reply_rx };
        entry.logout_waiters.push(reply_tx);

        let paths: Vec<u32> = entry.luns.iter().filter_map(|u| u.path).collect();
        for path in paths {
            let Some(disk) = self.paths.get(path as usize).map(|p| p.disk) else { continue };

            // The next incarnation gets a new disk, even if removing this disk takes a while.
            self.identities.retain(|_, known| *known != disk);
            if let Some(disk) = self.disks.get_mut(disk as usize) {
                disk.fenced = true;
            }

            self.with_path(path, |disk, cx, path| disk.path_failed(cx, path));
        }

        with_session!(self, key, logout);
        reply_rx
    }
}
