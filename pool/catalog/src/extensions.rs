//! Records that an earlier release retains without understanding them.
//!
//! A new kind of [`Change`](crate::Change) needs a new journal version, and a node that has not been upgraded could then no longer take the pool over.
//! An extension is therefore stored as the `Change::ReceivedId` of a volume that cannot exist: the snapshot's name is the extension in
//! JSON, and the ID is the version of that encoding.
//!
//! An earlier release may change the catalog without updating its extensions. So each one names the exact state that it belongs to.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{ErrorKind, PoolResult, Secret, TokenTerms};

const CARRIER_VOLUME: &str = "@extension";
const VERSION: u64 = 1;

/// A record in [`Catalog::extensions`](crate::Catalog::extensions).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Extension {
    /// A CHAP secret that stays valid during a planned rotation. It must remain the first variant; see
    /// [`Catalog::old_secrets`](crate::Catalog::old_secrets).
    OldSecret {
        /// The host.
        host: String,
        /// The old secret.
        secret: Secret,
        /// The record counts only while this is the host's secret.
        successor: Secret,
    },
    /// The terms of the token with this digest, unless it has the default ones.
    TokenTerms([u8; 32], TokenTerms),
    /// A part of what the pool takes along to its next node.
    Handover(Handover),
    /// A backup of a snapshot has begun or finished.
    Backup {
        /// The snapshot's device.
        device: u32,
        /// The transaction that created the snapshot.
        sequence: u64,
        /// The backup is on stable storage.
        is_complete: bool,
    },
    /// A volume's ID, and its logical and physical sector size in bytes.
    Sectors(u64, u32, u32),
    /// Which change of the cluster's hosts and tokens the pool has.
    AccessStamp(Stamp),
    /// A key of an encrypted pool's backups. Earlier ones remain, so that their backups can be restored.
    BackupKey {
        /// The recovery key from which it is derived.
        recovery_key_id: String,
        /// The key.
        key: Secret,
    },
}

/// Says which change of the cluster's [directory](crate::directory) a pool's copy has.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Stamp {
    /// Identifies the directory. It is 0 after an import.
    pub(crate) origin: u64,
    /// Identifies the pool's registration.
    pub(crate) registration: u64,
    pub(crate) serial: u64,
    /// Tells changes with the same serial apart, which exist after a system disk was restored.
    pub(crate) id: u64,
    /// The time of the change, in Unix milliseconds.
    pub(crate) time: u64,
    /// The digest of the copy. Release 0.4 changes the copy without the stamp.
    pub(crate) digest: String,
}

/// The state that keeps hosts out of a pool, and that its nodes store. The target defines the encoding of the texts.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Handover {
    /// The SCSI reservations of each volume that has any, by WWN.
    pub reservations: BTreeMap<String, String>,
    /// The cluster nodes that are fenced at the target.
    pub fences: Vec<String>,
}

impl Extension {
    /// The key and the ID of the record that adds or removes it.
    pub(crate) fn to_carrier(&self, is_present: bool) -> PoolResult<((String, String), Option<u64>)> {
        let text = serde_json::to_string(self)
            .map_err(|e| ErrorKind::Storage.error(format!("cannot encode the catalog: {e}")))?;

        Ok(((CARRIER_VOLUME.to_owned(), text), is_present.then_some(VERSION)))
    }

    /// The inverse of [`Extension::to_carrier`], if this release knows the extension.
    pub(crate) fn from_carrier((volume, text): &(String, String), id: Option<u64>) -> Option<Extension> {
        let is_carrier = volume == CARRIER_VOLUME && matches!(id, None | Some(VERSION));

        is_carrier.then(|| serde_json::from_str(text).ok())?
    }
}
