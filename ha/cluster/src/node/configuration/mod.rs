//! Keeps cluster.conf the same on all nodes, including changes at run time. This module is sans-IO.
//!
//! ```text
//!   request ─▶ offered to the group ─▶ every member validates it, resolves its names and stores it ─▶ votes yes
//!                                                       all voted yes: committed on all nodes from this point
//!   every member writes cluster.conf ◀──────────────────────────────┘        any no vote, or a view change: valid nowhere
//! ```
//!
//! Each decision is made at one point in the total order of quorate views, so all members decide alike. When a node votes for a text,
//! it stores the text alongside its cluster.conf and keeps it there until it knows the outcome ([`ConfRecord`]).
//!
//! *Each quorate view* begins with every member reporting its versions. If any member knows the cluster's version from an earlier
//! view, the cluster keeps that version, regardless of what joining nodes have. If all members have just started, the highest version
//! wins ([`decide`]). The winner is either a member's file or a prepared text that may have been committed before a power failure. Its
//! text is offered to all members again, and is committed once all members have it.
//!
//! *A node that was absent* fetches the text over a link from a member that uses it (`state_machine::fetch`). It does so before it joins any view.
//! Otherwise it might not know about a node that was added in the meantime, and could never share a view with that node.
//!
//! Invariants:
//! * The version that a node uses only increases, even across restarts. The one exception, described next, is a different text
//!   with the same number.
//! * Each version has one text, because a partition that continues without the latest text knows that its number is taken
//!   ([`HighestVersion`]). If two nodes were given different texts manually, the quorate partition's text wins, both nodes log it, and the
//!   other text is saved as `cluster.conf.old`.
//! * A refused text is valid nowhere, and all nodes that prepared it discard it.

mod decide;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod state_machine;
#[cfg(test)]
mod tests;
mod wire;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use base::{Epoch, NodeId};
#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz_configuration;
use ha_conf::{ClusterConf, UpdateError};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
pub(crate) use state_machine::{ConfOutput, Configuration, QuorateView};
pub(crate) use wire::is_conf_message;

/// The addresses of all nodes of a configuration.
pub type Addresses = BTreeMap<NodeId, Vec<SocketAddr>>;

/// Identifies a text by its `config_version` and a digest of its content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ConfVersion {
    /// `config_version`.
    pub number: u64,
    /// Distinguishes texts that have the same number.
    pub digest: [u8; 16],
}

impl ConfVersion {
    /// Computes the version of a text whose `config_version` is `number`.
    pub fn of(number: u64, text: &str) -> ConfVersion {
        let hash = Sha256::digest(text);
        let mut digest = [0; 16];
        for (to, from) in digest.iter_mut().zip(hash.iter()) {
            *to = *from;
        }

        ConfVersion { number, digest }
    }
}

/// The highest version that is known to have been issued. Every voter persists it before voting for a text, so any later quorate
/// partition knows it. Even a partition that never receives the text does not reuse its number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HighestVersion(ConfVersion);

impl HighestVersion {
    /// Returns the higher of two versions.
    #[must_use]
    pub fn merge(self, other: HighestVersion) -> HighestVersion {
        match self.0.number.cmp(&other.0.number) {
            Ordering::Greater => self,
            Ordering::Less => other,
            Ordering::Equal if self == other => self,
            // The texts conflict. Store a digest that matches no text, so that neither may be offered again.
            Ordering::Equal => HighestVersion(ConfVersion { digest: [0; 16], ..self.0 }),
        }
    }

    /// Whether a text may have this version: either the number is higher, or it is the same text.
    pub fn allows(self, version: ConfVersion) -> bool {
        version.number > self.0.number || version == self.0
    }

    /// Returns the number that the next version must exceed.
    pub fn number(self) -> u64 {
        self.0.number
    }
}

impl From<ConfVersion> for HighestVersion {
    fn from(version: ConfVersion) -> HighestVersion {
        HighestVersion(version)
    }
}

/// Identifies an offer. Later offers compare greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot {
    /// The epoch of the offer's view.
    pub epoch: Epoch,
    /// The offer's position within the view.
    pub number: u64,
}

/// A text that this node has voted for, or is about to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreparedConf {
    /// The offer that carried the text.
    pub ballot: Ballot,
    /// The text's version.
    pub version: ConfVersion,
    /// The complete text.
    pub text: String,
}

/// The state that is persisted alongside cluster.conf.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConfRecord {
    /// The epoch of the last view in which the cluster used the accompanying cluster.conf.
    #[serde(rename = "settled")]
    pub last_used_epoch: Epoch,
    /// The prepared text whose outcome this node does not know.
    pub prepared: Option<PreparedConf>,
}

/// The configuration files that a node starts with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredConf {
    /// The text of cluster.conf.
    pub text: String,
    /// The record that accompanies it.
    pub record: ConfRecord,
}

impl StoredConf {
    /// Builds the content from `conf`, for environments without files.
    pub fn of(conf: &ClusterConf) -> StoredConf {
        StoredConf { text: ha_conf::write(conf), record: ConfRecord::default() }
    }
}

/// A job that resolves names or writes files. Jobs run in order, and each ends with a call to `configured` with the same number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigurationJob {
    /// The number to pass to `configured`.
    pub number: u64,
    /// The work to do.
    pub kind: ConfJobKind,
}

/// The work of a [`ConfigurationJob`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfJobKind {
    /// Resolve the addresses of all nodes, then persist the record, if there is one. The result is the addresses.
    Prepare {
        /// The configuration whose nodes are resolved.
        conf: Box<ClusterConf>,
        /// The record that must survive a crash.
        record: Option<ConfRecord>,
        /// Whether no node uses the configuration yet. If so, a name that does not resolve is a reason to reject it.
        is_new: bool,
    },
    /// Durably replace cluster.conf with the text, keeping the old file alongside it. Then persist the record.
    Install {
        /// The new cluster.conf.
        text: String,
        /// The record that replaces the previous one.
        record: ConfRecord,
    },
    /// Persist the record.
    PersistRecord(ConfRecord),
}

/// The result of a successful change, after which every member has agreed to the new cluster.conf.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfChange {
    /// The previous `config_version`.
    pub from: u64,
    /// The new `config_version`.
    pub to: u64,
    /// What has not taken effect yet: settings that apply from each node's next start, and nodes that could not write the file.
    #[serde(default, rename = "later")]
    pub deferred: Vec<String>,
}

/// Why a proposed cluster.conf was not adopted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfRejection {
    /// Another change is in progress.
    #[error("{0}; try again")]
    Busy(String),
    /// The text is invalid, belongs to another cluster, or is not newer.
    #[error(transparent)]
    Text(#[from] UpdateError),
    /// A member refused the text, or there is no quorum.
    #[error("{0}")]
    Refused(String),
    /// This node was cut off before it learned the outcome, so the text may have been committed.
    #[error("{0}")]
    OutcomeUnknown(String),
}

impl ConfRejection {
    /// The `config_version` that is already in use, if the proposed one is not newer.
    pub fn current_version(&self) -> Option<u64> {
        match self {
            ConfRejection::Text(UpdateError::NotNewer { current, .. }) => Some(*current),
            _ => None,
        }
    }
}

/// Describes the changes that take effect only at a node's next start.
fn deferred_changes(old: &ClusterConf, new: &ClusterConf) -> Vec<String> {
    let mut notes = Vec::new();
    if old.timers != new.timers {
        notes.push("the totem and heartbeat timers take effect when each node next starts".to_owned());
    }
    notes
}
