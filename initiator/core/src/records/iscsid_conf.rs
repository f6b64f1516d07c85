//! `iscsid.conf`, which has the defaults for new records.

use crate::records::discovery::DiscoveryRecord;
use crate::records::key_value::{LineError, lines};
use crate::records::node::NodeRecord;
use crate::records::record::{PLINTH_KEY_PREFIX, Record, invalid_value_message};
use crate::records::value::{Method, RecordValue, Switch};

/// The parsed `iscsid.conf`.
#[derive(Clone, Debug, Default)]
pub struct IscsidConf {
    /// The defaults for new node records.
    pub node: NodeRecord,
    /// The defaults for new SendTargets discovery records.
    pub discovery: DiscoveryRecord,
    /// `iscsid.safe_logout`, if set: whether a logout is refused while the session's disks are mounted.
    pub safe_logout: Option<bool>,
    /// The lines that have no effect, because their key is unknown.
    pub unknown: Vec<LineError>,
}

/// Settings that have no effect in Plinth, or that only later versions of open-iscsi have.
const IGNORED_KEYS: &[&str] = &[
    "iscsid.startup",
    "iscsid.safe_logout",
    "isns.address",
    "isns.port",
    "discovery.isns.address",
    "discovery.isns.port",
    "node.boot_lun",
    "node.transport_name",
    "node.session.sess_reopen_log_freq",
    "node.conn[0].tcp.congestion_control",
];

impl IscsidConf {
    /// Parses the file's text. Unknown keys are skipped and reported, because they may belong to another version. Invalid values
    /// are errors, because a misspelled `CHAP` must not result in a login without authentication.
    pub fn parse(text: &str) -> Result<IscsidConf, LineError> {
        let mut config = IscsidConf::default();
        for line in lines(text, PLINTH_KEY_PREFIX) {
            let line = line?;
            let invalid = |e| line.error(invalid_value_message(line.key, line.value, &e));

            if line.key == "iscsid.safe_logout" {
                let mut safe = Switch::No;
                safe.set(line.value).map_err(invalid)?;
                config.safe_logout = Some(safe.on());
            }

            // One key, the list of CHAP algorithms, belongs to both kinds of record.
            let mut known = IGNORED_KEYS.contains(&line.key);
            if let Some((_, value)) = config.node.value_mut(line.key) {
                value.set(line.value).map_err(invalid)?;
                known = true;
            }

            if let Some((_, value)) = config.discovery.value_mut(line.key) {
                value.set(line.value).map_err(invalid)?;
                known = true;
            }

            if !known {
                config.unknown.push(line.error(unknown_key_message(line.key)));
            }
        }

        Ok(config)
    }

    /// Returns a new iSNS discovery record. `iscsid.conf` has no defaults for it.
    pub fn isns() -> DiscoveryRecord {
        DiscoveryRecord { method: Method::Isns, discoveryd_poll_inval: -1, ..DiscoveryRecord::default() }
    }
}

/// Returns the message for an unknown key, with a suggestion if a known key is similar.
fn unknown_key_message(key: &str) -> String {
    let node = NodeRecord::default();
    let discovery = DiscoveryRecord::default();
    let known_keys = node.entries().into_iter().chain(discovery.entries()).map(|e| e.key);
    match base::nearest(key, known_keys.chain(IGNORED_KEYS.iter().copied())) {
        Some(suggestion) => format!("unknown setting {key}; did you mean {suggestion}?"),
        None => format!("unknown setting {key}; the line is ignored"),
    }
}
