//! Selects the records that the node daemon logs in to when it starts.

use base::Root;
use initiator_api::ConnectParams;
use initiator_core::records::NodeRecord;
use initiator_core::records::value::{DataPath, Scan, Startup};
use serde::{Deserialize, Serialize};

use crate::local::db::Database;
use crate::local::exit_code::AdmError;
use crate::local::session_params;

/// The body of an `iscsi.login` request: the session's parameters, and whether its disks are attached as block devices.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LoginParams {
    /// The session's parameters.
    #[serde(flatten)]
    pub connect: ConnectParams,
    /// `node.plinth.attach`.
    #[serde(default = "yes")]
    pub attach: bool,
    /// `node.session.scan`: whether LUNs are picked up at login and as they appear, or only on a rescan.
    #[serde(default = "yes")]
    pub scan: bool,
    /// `node.plinth.data_path`. It selects the operation, because an older daemon would ignore a field.
    #[serde(skip)]
    pub uses_kernel: bool,
}

impl LoginParams {
    /// Creates the login request for one session of `node`.
    pub fn of(node: &NodeRecord, connect: ConnectParams) -> LoginParams {
        LoginParams {
            connect,
            attach: node.plinth.attach.on(),
            scan: node.session.scan == Scan::Auto,
            uses_kernel: node.plinth.data_path == DataPath::Kernel,
        }
    }
}

fn yes() -> bool {
    true
}

/// A record that the daemon should log in to at startup, with its sessions.
#[derive(Debug)]
pub struct StartupRecord {
    /// The record's description for messages: `iqn... at 10.0.0.1:3260 via iface default`, or the path of an unreadable record.
    pub record: String,
    /// `node.leading_login`: among the records with this setting, one session per target is enough.
    pub leading: bool,
    /// The record's sessions, or the error that prevents them.
    pub logins: Result<Vec<LoginParams>, AdmError>,
}

/// Identifies one session of one node record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordSessionKey {
    /// The target.
    pub target: String,
    /// The portal's host.
    pub host: String,
    /// The portal's port.
    pub port: u16,
    /// The iface record.
    pub iface: String,
    /// The index among the record's sessions (`node.session.nr_sessions`).
    pub qualifier: u16,
}

impl RecordSessionKey {
    /// Returns the identity of a session, or `None` for a discovery session.
    pub fn of(connect: &ConnectParams) -> Option<RecordSessionKey> {
        let ConnectParams { target, host, port, iface, qualifier, .. } = connect;

        // Host names are case-insensitive.
        let target = target.clone()?;
        let host = host.to_ascii_lowercase();
        Some(RecordSessionKey { target, host, port: *port, iface: iface.clone(), qualifier: *qualifier })
    }

    fn matches_node(&self, node: &NodeRecord) -> bool {
        let at = &node.conn;
        let iface = &node.iface.name;
        let names = [(&self.target, &*node.name), (&self.host, &*at.address), (&self.iface, &**iface)];
        names.iter().all(|(key_name, record_name)| key_name.eq_ignore_ascii_case(record_name))
            && i32::from(self.port) == at.port
    }

    /// Returns the session as its record currently describes it, or `None` if the record no longer has that session.
    pub fn read(&self, root: &Root) -> Result<Option<LoginParams>, AdmError> {
        let db = Database::new(root);
        let nodes = {
            let _lock = db.lock()?;
            db.nodes(Some(&self.target))?
        };

        let names = db.initiator()?.unwrap_or_default();
        let Some(stored) = nodes.readable.iter().find(|stored| self.matches_node(&stored.node)) else {
            return Ok(None);
        };

        let sessions = session_params::sessions(&stored.node, &names)?;
        let this = sessions.into_iter().find(|connect| RecordSessionKey::of(connect).as_ref() == Some(self));
        Ok(this.map(|connect| LoginParams::of(&stored.node, connect)))
    }

    /// Makes the session's record select the kernel data path, if there is a record.
    pub fn select_kernel_path(&self, root: &Root) -> Result<(), AdmError> {
        let db = Database::new(root);
        let lock = db.lock()?;

        for mut stored in db.nodes(Some(&self.target))?.readable {
            if self.matches_node(&stored.node) && stored.node.plinth.data_path != DataPath::Kernel {
                stored.node.plinth.data_path = DataPath::Kernel;
                db.update_node(&lock, &stored)?;
            }
        }

        Ok(db.commit(lock)?)
    }
}

/// Returns every node record below `root` whose startup is `automatic` or `onboot`, or that is listed in `restored_sessions`.
/// Unreadable records are included with their errors, because they may have been meant to start. The function itself fails only for an
/// error that affects the whole database.
pub fn startup_records(
    root: &Root,
    restored_sessions: &[RecordSessionKey],
) -> Result<Vec<StartupRecord>, AdmError> {
    let db = Database::new(root);
    let nodes = {
        let _lock = db.lock()?;
        db.nodes(None)?
    };

    let broken = nodes.unreadable.into_iter().map(|b| StartupRecord {
        record: b.path.display().to_string(),
        leading: false,
        logins: Err(b.error.into()),
    });

    let starts = |n: &NodeRecord| n.starts(Startup::Automatic) || n.starts(Startup::OnBoot);
    let is_selected = |n: &NodeRecord| starts(n) || restored_sessions.iter().any(|key| key.matches_node(n));
    let readable: Vec<_> =
        crate::local::db::drop_untagged_duplicates(nodes.readable).into_iter().filter(is_selected).collect();
    let mut wanted: Vec<_> = broken.collect();

    if readable.is_empty() {
        return Ok(wanted);
    }

    let names = db.initiator()?.unwrap_or_default();
    wanted.extend(readable.iter().map(|node| StartupRecord {
        record: format!(
            "{} at {}:{} via iface {}",
            node.name, node.conn.address, node.conn.port, node.iface.name
        ),
        leading: node.leading_login.on(),
        logins: session_params::sessions(node, &names).map(|mut all| {
            all.retain(|connect| {
                starts(node) || RecordSessionKey::of(connect).is_some_and(|p| restored_sessions.contains(&p))
            });
            all.into_iter().map(|connect| LoginParams::of(node, connect)).collect()
        }),
    }));
    Ok(wanted)
}

/// Returns the targets that have a node record below `root`, readable or not.
pub fn recorded_targets(root: &Root) -> Result<Vec<String>, AdmError> {
    let db = Database::new(root);
    let _lock = db.lock()?;
    let records = db.nodes(None)?;
    let readable = crate::local::db::drop_untagged_duplicates(records.readable);
    let broken = records.unreadable.into_iter();

    Ok(readable.iter().map(|node| node.name.to_string()).chain(broken.map(|record| record.target)).collect())
}

/// Whether `iscsid.conf` below `root` selects the kernel data path. If the file cannot be loaded, the code that needs it reports that.
pub fn prefers_kernel(root: &Root) -> bool {
    Database::new(root).config().is_ok_and(|config| config.node.plinth.data_path == DataPath::Kernel)
}

/// Whether `iscsid.conf` below `root` leaves automatic scans on. If the file cannot be loaded, the code that needs it reports that.
pub fn scans_by_default(root: &Root) -> bool {
    Database::new(root).config().ok().is_none_or(|config| config.node.session.scan == Scan::Auto)
}

/// Returns the lines of `iscsid.conf` below `root` that have no effect, each prefixed with the file's path. If the file cannot be
/// loaded, the code that needs it reports the error.
pub fn unknown_settings(root: &Root) -> Vec<String> {
    let db = Database::new(root);
    db.config().map_or_else(|_| Vec::new(), |config| db.unknown_settings(&config))
}
