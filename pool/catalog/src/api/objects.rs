//! How a request names objects, and what it expects of them.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A snapshot within a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotName {
    /// The volume.
    pub volume: String,
    /// The snapshot's own name.
    pub name: String,
}

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volume, self.name)
    }
}

/// Identifies an object, and the state of its settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Revision {
    /// Tells it from any other object that has had its name. Release 0.4 does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Changes with its settings and mappings, but not with its hosts' writes. Release 0.4 does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
}

/// An object that has a [`Revision`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ObjectName {
    /// A volume.
    Volume(String),
    /// A snapshot.
    Snapshot(SnapshotName),
    /// A mirror.
    Mirror(String),
    /// A schedule. It is nothing but its settings, so it has no ID.
    Schedule(String),
    /// A host.
    Host(String),
    /// An API token.
    Token(String),
}

impl ObjectName {
    /// Whether it belongs to one pool, which can therefore check its revision.
    pub fn is_in_pool(&self) -> bool {
        !matches!(self, ObjectName::Host(_) | ObjectName::Token(_))
    }

    /// The source of a clone, which is `VOLUME` or `VOLUME@SNAPSHOT`.
    pub fn of_source(source: &str) -> ObjectName {
        match source.split_once('@') {
            Some((volume, name)) => {
                ObjectName::Snapshot(SnapshotName { volume: volume.to_owned(), name: name.to_owned() })
            }
            None => ObjectName::Volume(source.to_owned()),
        }
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ObjectName::Volume(name) => write!(f, "volume {name}"),
            ObjectName::Snapshot(name) => write!(f, "snapshot {name}"),
            ObjectName::Mirror(name) => write!(f, "mirror {name}"),
            ObjectName::Schedule(name) => write!(f, "schedule {name}"),
            ObjectName::Host(name) => write!(f, "host {name}"),
            ObjectName::Token(name) => write!(f, "token {name}"),
        }
    }
}

/// The object must exist, and have each part of `expected` that is given.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Precondition {
    /// The object.
    pub object: ObjectName,
    /// What the caller has read.
    pub expected: Revision,
}
