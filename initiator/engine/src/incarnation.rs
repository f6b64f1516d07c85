//! Ends a cluster node's incarnation: its sessions, its disks and all of their requests.
//!
//! ```text
//!   a target rejects the incarnation's login ─┬▶ requests fail ─▶ sessions log out ─▶ disks are removed (DiskChange::Went, fenced)
//!   the node discards its state ──────────────┘                                       └─▶ DiskChange::Fenced, if a target said so
//! ```
//!
//! A write from one incarnation never reaches the LUN through a session of the next, because a disk never has paths of both.

use std::sync::mpsc::{Receiver, sync_channel};

use base::NodeIncarnation;

use crate::DiskChange;
use crate::api::{InitiatorError, InitiatorErrorKind};
use crate::event_loop::{InitiatorEngine, with_session};

impl InitiatorEngine {
    /// Fails if the incarnation `life` has ended and may therefore not log in.
    pub fn reject_ended_incarnation(&self, life: Option<&NodeIncarnation>) -> Result<(), InitiatorError> {
        let over = |life: &&NodeIncarnation| self.ended.as_ref().is_some_and(|last| life.is_covered_by(last));
        match life.filter(over) {
            None => Ok(()),
            Some(life) => {
                let message = format!("the life {life} of this node is over: the next one can log in");
                Err(InitiatorError { kind: InitiatorErrorKind::FatalLogin, message })
            }
        }
    }

    /// Handles a target's rejection of `life` as fenced, by ending all remaining sessions of this start of the node.
    pub fn fenced(&mut self, life: &NodeIncarnation) {
        if self.reject_ended_incarnation(Some(life)).is_err() {
            return;
        }
        let same = |l: &&NodeIncarnation| {
            (&l.cluster, l.node, l.incarnation) == (&life.cluster, life.node, life.incarnation)
        };
        let all = self.sessions.iter().filter_map(|(_, s)| s.life.as_ref()).filter(same);
        let last = all.max_by_key(|l| l.epoch).unwrap_or(life).clone();
        tracing::error!(
            "the storage refuses this node: its life {life} was fenced; all of its sessions end, and what uses their disks gets errors"
        );
        self.end_incarnations(&last);
        self.feed.push(DiskChange::Fenced { life: last });
    }

    /// Ends every session of an incarnation up to `last`, and blocks further logins as those incarnations. Returns one receiver
    /// per session, which is notified when that session has ended.
    pub fn end_incarnations(&mut self, last: &NodeIncarnation) -> Vec<Receiver<Result<(), InitiatorError>>> {
        self.ended = Some(last.clone());
        let over =
            self.sessions.iter().filter(|(_, s)| s.life.as_ref().is_some_and(|l| l.is_covered_by(last)));
        let over: Vec<u32> = over.map(|(key, _)| key as u32).collect();
        over.into_iter().map(|key| self.end_session(key)).collect()
    }

    fn end_session(&mut self, key: u32) -> Receiver<Result<(), InitiatorError>> {
        let (answer, answered) = sync_channel(1);
        let Some(entry) = self.sessions.get_mut(key as usize) else { return answered };
        entry.logout.push(answer);
        let paths: Vec<u32> = entry.units.iter().filter_map(|u| u.path).collect();
        for path in paths {
            let Some(disk) = self.paths.get(path as usize).map(|p| p.disk) else { continue };
            // The next incarnation gets a new disk, even if this one takes a while to disappear.
            self.identities.retain(|_, known| *known != disk);
            if let Some(disk) = self.disks.get_mut(disk as usize) {
                disk.fenced = true;
            }
            self.with_path(path, |disk, cx, path| disk.path_failed(cx, path));
        }
        with_session!(self, key, logout);
        answered
    }
}
