//! One cluster.conf for all nodes, also while they run. Sans-IO.
//!
//! ```text
//!   asked ─▶ offered to the group ─▶ every member checks it, resolves its names and stores it ─▶ yes
//!                                                       all of them said yes: from here on it is valid for all
//!   every member writes cluster.conf ◀──────────────────────────────┘        one no, or another view: for nobody
//! ```
//!
//! Everything is decided at one point of the total order of quorate views, so that all members decide alike. What a node said yes
//! to is on stable storage beside its cluster.conf until it knows how that ended ([`Record`]).
//!
//! *Each quorate view* begins with every member's word on what it has. Where somebody followed the views before, the cluster
//! goes by what it went by, whatever newcomers have. Where nobody did, since all have just started, the greatest version holds
//! ([`decide`]): that of a file, or one that was prepared and may have become valid before the power failed. It is offered to all
//! again, and valid once all have it.
//!
//! *A node that was away* gets the text over its link from a member that goes by it, before it is in any view: it might not
//! know a node that was added meanwhile, and could be in no view with it ([`fetch`]).
//!
//! Invariants:
//! * The version that a node goes by grows, also over restarts; the one exception is another text with the same number, below.
//! * A version has one text: a side that goes on without the last text knows that its number is taken ([`Taken`]). Where two nodes were given different ones by hand, that of the quorate side holds, both say so, and
//!   the other text stays as `cluster.conf.old`.
//! * What was refused is valid nowhere, and is forgotten by all who had prepared it.

mod decide;
mod fetch;
#[cfg(feature = "fuzzing")]
mod fuzz;
mod machine;
#[cfg(test)]
mod tests;
mod wire;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use base::{Epoch, NodeId};
use ha_conf::{ClusterConf, UpdateError};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

#[cfg(feature = "fuzzing")]
pub use fuzz::fuzz_configuration;
pub(crate) use machine::{Configuration, Output, Seen};
pub(crate) use wire::is_ours;

/// The addresses of all nodes of a configuration.
pub type Addresses = BTreeMap<NodeId, Vec<SocketAddr>>;

/// Which text: its `config_version`, and a digest of all of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    /// `config_version`.
    pub number: u64,
    /// Two texts with the same number differ here.
    pub digest: [u8; 16],
}

impl Version {
    /// That of a text whose `config_version` is `number`.
    pub fn of(number: u64, text: &str) -> Version {
        let hash = Sha256::digest(text);
        let mut digest = [0; 16];
        digest.iter_mut().zip(hash.iter()).for_each(|(to, from)| *to = *from);
        Version { number, digest }
    }
}

/// The greatest version that was given out, as far as anybody told. What every voter stores before it says yes to a text, so that
/// any later quorate side knows it, also one that never gets the text: there the number is not given to another one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Taken(Version);

impl Taken {
    /// What both know together.
    #[must_use]
    pub fn and(self, other: Taken) -> Taken {
        match self.0.number.cmp(&other.0.number) {
            Ordering::Greater => self,
            Ordering::Less => other,
            Ordering::Equal if self == other => self,
            // No text has this digest: of several, none may be offered again.
            Ordering::Equal => Taken(Version { digest: [0; 16], ..self.0 }),
        }
    }

    /// Whether a text may have this version: it is greater, or that very text.
    pub fn allows(self, version: Version) -> bool {
        version.number > self.0.number || version == self.0
    }

    /// The next one has to be greater.
    pub fn number(self) -> u64 {
        self.0.number
    }
}

impl From<Version> for Taken {
    fn from(version: Version) -> Taken {
        Taken(version)
    }
}

/// When something was offered: later is greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot {
    /// In which view.
    pub epoch: Epoch,
    /// Its place among those of the view.
    pub number: u64,
}

/// A text that this node said yes to, or will.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepared {
    /// When it was offered.
    pub ballot: Ballot,
    /// Which it is.
    pub version: Version,
    /// All of it.
    pub text: String,
}

/// What is on stable storage beside cluster.conf.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The last view in which the cluster went by the cluster.conf that is beside this.
    pub settled: Epoch,
    /// Whose end this node does not know.
    pub prepared: Option<Prepared>,
}

/// What a node starts with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// The text of cluster.conf.
    pub text: String,
    /// What was beside it.
    pub record: Record,
}

impl File {
    /// For a world without files.
    pub fn of(conf: &ClusterConf) -> File {
        File { text: ha_conf::write(conf), record: Record::default() }
    }
}

/// Something to do with names and files, one after the other; `configured` with the same number follows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigurationJob {
    /// Comes back.
    pub number: u64,
    /// What.
    pub work: Work,
}

/// See [`ConfigurationJob`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Work {
    /// Look up the addresses of all nodes, then put the record on stable storage where there is one. The addresses are the answer.
    Prepare {
        /// Whose nodes.
        conf: Box<ClusterConf>,
        /// What is to be there after a crash.
        record: Option<Record>,
        /// Nobody goes by it yet: a name that is not found speaks against it.
        is_new: bool,
    },
    /// Put the text on stable storage in place of cluster.conf, which stays beside it, and after that the record.
    Install {
        /// The new cluster.conf.
        text: String,
        /// In place of the record that was.
        record: Record,
    },
    /// Put the record on stable storage.
    Keep(Record),
}

/// Every member agreed to a cluster.conf, and goes by it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// `config_version` that was.
    pub from: u64,
    /// That is.
    pub to: u64,
    /// What is not so yet, in words: what holds from each node's next start on, and who could not write it.
    pub later: Vec<String>,
}

/// Why a cluster.conf is valid for nobody.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Objection {
    /// Another one is on its way.
    #[error("{0}; try again")]
    Busy(String),
    /// It is not in order, of another cluster, or not newer.
    #[error(transparent)]
    Text(#[from] UpdateError),
    /// A member refuses it, or there is no quorum.
    #[error("{0}")]
    Refused(String),
    /// This node was cut off before it heard the end: it may be valid.
    #[error("{0}")]
    Unclear(String),
}

impl Objection {
    /// As the control socket names it ([`crate::api`]).
    pub fn kind(&self) -> &'static str {
        match self {
            Objection::Busy(_) => "busy",
            Objection::Text(UpdateError::NotNewer { .. }) => "not_newer",
            Objection::Text(UpdateError::OtherCluster { .. }) => "other_cluster",
            Objection::Text(UpdateError::Problems(_)) => "invalid",
            Objection::Refused(_) | Objection::Unclear(_) => "refused",
        }
    }
}

/// What another configuration changes only when a node starts the next time.
fn later(old: &ClusterConf, new: &ClusterConf) -> Vec<String> {
    let mut said = Vec::new();
    if old.timers != new.timers {
        said.push("the times of totem and heartbeat hold from each node's next start on".to_owned());
    }
    said
}
