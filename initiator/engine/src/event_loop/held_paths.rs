//! Keeps a cluster node's new paths unused until the node has checked that fencing reaches them.
//!
//! A path is new if it joins a known disk, or if its session has recovered at another address. The check may block, so the engine
//! only reports the path, and the watcher admits it.

use initiator_core::disk::Disk;

use super::InitiatorEngine;
use crate::DiskChange;
use crate::api::Sid;

/// A path that waits for [`crate::Initiator::admit_path`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldPath {
    /// The path's session.
    pub sid: Sid,
    /// The name of the disk that the path leads to.
    pub device: String,
    /// Changes when the session moves again, so that a check of the previous address admits nothing.
    serial: u64,
}

impl InitiatorEngine {
    pub fn holds_paths_of(&self, session: u32) -> bool {
        self.checks_paths && self.sessions.get(session as usize).is_some_and(|s| s.incarnation.is_some())
    }

    /// Holds a path that is down.
    pub fn hold_path(&mut self, path: u32) {
        self.last_hold += 1;
        self.paths[path as usize].hold = Some(self.last_hold);
        self.change_feed.push(DiskChange::PathHeld);
    }

    /// The held paths of the sessions that are up.
    pub fn held_paths(&self) -> Vec<HeldPath> {
        let held = self.paths.iter().filter_map(|(_, path)| {
            let session = self.sessions.get(path.session as usize).filter(|session| session.up)?;
            let device = self.disks.get(path.disk as usize)?.device.name().to_owned();

            Some(HeldPath { sid: session.sid, device, serial: path.hold? })
        });

        held.collect()
    }

    /// Does nothing if the path has been admitted, removed or held again since it was listed.
    pub fn admit_path(&mut self, held: &HeldPath) {
        let Some((key, path)) = self.paths.iter_mut().find(|(_, path)| path.hold == Some(held.serial)) else {
            return;
        };

        // The check may have seen the address of a login attempt. The session's recovery reports the path again.
        if path.leaving || !self.sessions[path.session as usize].up {
            return;
        }

        path.hold = None;
        self.with_path(key as u32, Disk::path_up);
    }
}
