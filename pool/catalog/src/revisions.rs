//! The IDs and versions of objects. They are derived from the records, so they need no storage, and are the
//! same on every node that serves the pool.

use serde::Serialize;
use sha2::{Digest, Sha256};

use crate::api::{ObjectName, Precondition, Revision};
use crate::mirrors::Mirror;
use crate::{Catalog, ErrorKind, PoolResult, Schedule, Snapshot, Token, Volume, VolumeExtras};

const VERSION_BYTES: usize = 8;

fn revision(id: u64, settings: &impl Serialize) -> Revision {
    // Encoding fails only for a sequence of unknown length, which no record has.
    let encoded = postcard::to_stdvec(&(id, settings));
    debug_assert!(encoded.is_ok());

    let version = encoded.ok().map(|bytes| base::hex::encode(&Sha256::digest(bytes)[..VERSION_BYTES]));
    Revision { id: Some(format!("{id:016x}")), version }
}

impl Mirror {
    /// Its ID and version. A transfer changes neither, unless it changes the role or the volumes.
    pub fn revision(&self) -> Revision {
        revision(self.created, &(self.role, &self.key, &self.settings, &self.volumes))
    }
}

impl Schedule {
    /// Its version, which a run does not change.
    pub fn revision(&self) -> Revision {
        Revision { id: None, ..revision(0, &(&self.volumes, self.every_seconds, self.keep, self.retention)) }
    }
}

impl Token {
    /// Its ID and version. Its settings never change.
    pub fn revision(&self) -> Revision {
        let id = self.digest.iter().take(size_of::<u64>()).fold(0, |id, byte| id << 8 | u64::from(*byte));

        revision(id, &self.role)
    }
}

impl Catalog {
    /// The ID and version of the volume `name`.
    pub fn volume_revision(&self, name: &str, volume: &Volume) -> Revision {
        let VolumeExtras { luns, labels, is_write_through, was_written: _ } = &volume.extras;

        revision(volume.id, &(volume, luns, labels, is_write_through, self.reservations.contains(name)))
    }

    /// The ID and version of the snapshot `volume@name`. The ID also identifies its volume.
    pub fn snapshot_revision(&self, volume: &str, name: &str, snapshot: &Snapshot) -> PoolResult<Revision> {
        let mappings = self.snapshot_exports.get(&format!("{volume}@{name}")).map(|export| &export.mappings);

        Ok(revision(self.volume(volume)?.id_of(snapshot), &mappings))
    }

    pub(crate) fn revision(&self, object: &ObjectName) -> PoolResult<Revision> {
        match object {
            ObjectName::Volume(name) => Ok(self.volume_revision(name, self.volume(name)?)),
            ObjectName::Snapshot(key) => {
                self.snapshot_revision(&key.volume, &key.name, self.snapshot(&key.volume, &key.name)?)
            }
            ObjectName::Mirror(name) => Ok(self.mirror(name)?.revision()),
            ObjectName::Schedule(name) => self.schedule(name).map(Schedule::revision),
            ObjectName::Host(_) | ObjectName::Token(_) => {
                Err(ErrorKind::Invalid.error(format!("a single pool cannot check the version of {object}")))
            }
        }
    }

    /// Fails if an object is not what the caller has read.
    pub(crate) fn check_precondition(&self, precondition: &Precondition) -> PoolResult {
        precondition.check(self.revision(&precondition.object)?)
    }
}

impl Precondition {
    /// Fails unless the object's current revision is what the caller has read.
    pub fn check(&self, Revision { id, version }: Revision) -> PoolResult {
        let Precondition { object, expected } = self;

        let change = if expected.id.is_some() && expected.id != id {
            "was renamed or deleted, and another one has its name"
        } else if expected.version.is_some() && expected.version != version {
            "has changed in the meantime"
        } else {
            return Ok(());
        };

        Err(ErrorKind::Refused
            .error(format!("{object} {change}, so nothing was done; review it, and start again")))
    }
}
