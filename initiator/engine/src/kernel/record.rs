//! The files under /run that keep what sysfs does not show about a kernel session, for the next daemon.

use std::collections::BTreeSet;
use std::path::PathBuf;

use base::Root;
use runtime::state::{self, Stored};
use serde::{Deserialize, Serialize};

use super::connection::session_config;
use super::recovery_protocol::LoginSettings;
use super::sysfs::SysfsSession;
use crate::api::{ConnectParams, InitiatorError, InitiatorErrorKind, SessionView, Sid};
use crate::event_loop::session_status::without_secrets;

const DIRECTORY: &str = "/run/plinth/kernel-sessions";

/// What a session's next login needs.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SessionRecord {
    pub connect: ConnectParams,
    pub isid: [u8; 6],
    /// Whether new LUNs are added without a rescan.
    pub scans: bool,
    pub incarnation: Option<String>,
    /// The session's inode in sysfs. Session numbers start again when the module is reloaded.
    pub inode: Option<u64>,
}

/// What a session's node record says.
pub struct NodeSettings {
    /// The parameters of a new session.
    pub connect: ConnectParams,
    /// Whether new LUNs are added without a rescan.
    pub scans: bool,
}

impl Stored for SessionRecord {
    const VERSION: u32 = 1;
}

fn path(root: &Root, sid: Sid) -> PathBuf {
    root.join(DIRECTORY).join(format!("{sid}.json"))
}

fn failure(cause: impl std::fmt::Display) -> InitiatorError {
    InitiatorError { kind: InitiatorErrorKind::Other, message: cause.to_string() }
}

impl SessionRecord {
    /// A session without a record belongs to open-iscsi or an initramfs.
    pub fn read(root: &Root, session: &SysfsSession) -> Result<Option<SessionRecord>, InitiatorError> {
        let record: Option<SessionRecord> = state::read(&path(root, session.sid)).map_err(failure)?;

        Ok(record.filter(|record| record.inode == session.inode()))
    }

    pub fn write(&self, root: &Root, sid: Sid) -> Result<(), InitiatorError> {
        state::write(&path(root, sid), self, 0o600).map_err(failure)
    }

    pub fn remove(root: &Root, sid: Sid) {
        if let Err(error) = state::remove_if_exists(&path(root, sid)) {
            tracing::warn!(session = sid, %error, "cannot remove the file of an ended session");
        }
    }

    /// Removes the records of the sessions that no longer exist, except those that `is_managed` selects, and returns them.
    pub fn take_orphans(root: &Root, is_managed: impl Fn(Sid) -> bool) -> Vec<SessionRecord> {
        let files = std::fs::read_dir(root.join(DIRECTORY)).into_iter().flatten().flatten();
        let sids = files.filter_map(|file| file.file_name().to_str()?.strip_suffix(".json")?.parse().ok());
        let mut orphans = Vec::new();

        for sid in Vec::from_iter(sids.filter(|sid| !is_managed(*sid))) {
            if let Ok(Some(record)) = state::read::<SessionRecord>(&path(root, sid))
                && record.inode != SysfsSession::new(root, sid, 0).inode()
            {
                SessionRecord::remove(root, sid);
                orphans.push(record);
            }
        }

        orphans
    }

    pub fn of_foreign(root: &Root, session: &SysfsSession, scans: bool) -> Option<SessionRecord> {
        // open-iscsi derives the ISID from the session's number. Keeping it keeps the session's reservations.
        let [_, a, b, c] = session.sid.to_be_bytes();

        Some(SessionRecord {
            connect: session.connect_params(root)?,
            isid: [0x00, 0x02, 0x3d, a, b, c],
            scans,
            incarnation: None,
            inode: session.inode(),
        })
    }

    pub fn login_settings(&self) -> LoginSettings {
        LoginSettings {
            connect: self.connect.clone(),
            isid: self.isid,
            incarnation: self.incarnation.clone(),
        }
    }

    /// Takes the secrets, timeouts and keys of the node record. What identifies the session to its target stays.
    pub fn follow(&mut self, node: NodeSettings) {
        let ConnectParams { account, target_account, chap_algs, keys, limits, .. } = node.connect;
        let connect =
            ConnectParams { account, target_account, chap_algs, keys, limits, ..self.connect.clone() };
        self.scans = node.scans;

        match session_config(&LoginSettings { connect: connect.clone(), ..self.login_settings() }) {
            Ok(_) => self.connect = connect,
            Err(error) => {
                tracing::warn!(%error, "the node record is invalid, so its kernel session keeps its settings");
            }
        }
    }

    pub fn view(&self, root: &Root, session: &SysfsSession) -> SessionView {
        SessionView {
            incarnation: self.incarnation.clone(),
            ..session.view(root, without_secrets(&self.connect))
        }
    }
}

/// The kernel sessions that a daemon has left behind.
pub fn sessions_without_daemon(root: &Root) -> Vec<SessionView> {
    let views = SysfsSession::all(root)
        .into_iter()
        .filter(|session| session.target().is_some())
        .filter_map(|session| Some(SessionRecord::read(root, &session).ok()??.view(root, &session)));

    views.collect()
}

/// The sessions that have declared an incarnation of this cluster node.
pub(super) fn sessions_of_incarnations(root: &Root) -> impl Iterator<Item = SysfsSession> {
    let has_incarnation = |session: &SysfsSession| {
        SessionRecord::read(root, session)
            .is_ok_and(|record| record.is_some_and(|record| record.incarnation.is_some()))
    };

    SysfsSession::all(root).into_iter().filter(has_incarnation)
}

/// The block devices that fail when this cluster node's daemon stops.
pub fn devices_of_incarnations(root: &Root) -> Vec<PathBuf> {
    let luns = sessions_of_incarnations(root).flat_map(|session| session.devices());

    BTreeSet::from_iter(luns.flat_map(|lun| lun.top_devices())).into_iter().collect()
}

/// Whether Plinth has created or adopted the session.
pub fn is_own_session(root: &Root, session: &SysfsSession) -> bool {
    matches!(SessionRecord::read(root, session), Ok(Some(_)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::Account;

    fn connect(initiator: &str, secret: &str) -> ConnectParams {
        ConnectParams {
            target: Some("iqn.2026-01.example:disks".to_owned()),
            account: Some(Account { user: "web".to_owned(), secret: secret.to_owned() }),
            ..ConnectParams::new("192.0.2.1", 3260, initiator)
        }
    }

    #[test]
    fn session_follows_a_valid_node_record_and_keeps_its_identity() {
        let own = connect("iqn.2026-01.example:boot", "the-first-secret");
        let mut record =
            SessionRecord { connect: own, isid: [0; 6], scans: true, incarnation: None, inode: None };
        let node = connect("iqn.2026-01.example:other", "the-second-secret");
        let invalid = ConnectParams { target_account: node.account.clone(), account: None, ..node.clone() };

        for connect in [node, invalid] {
            record.follow(NodeSettings { connect, scans: false });

            assert_eq!(record.connect.account.as_ref().unwrap().secret, "the-second-secret");
            assert_eq!((&*record.connect.initiator, record.scans), ("iqn.2026-01.example:boot", false));
        }
    }
}
