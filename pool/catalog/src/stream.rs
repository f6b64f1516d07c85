//! The stream that carries snapshots to a mirror or a backup: a header, and then batches of changed extents.
//!
//! A *position* is an offset in the concatenation of the header's volumes.

use std::collections::BTreeSet;
use std::fmt;

use base64ct::{Base64, Encoding};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::mirror_role::MirrorRole;
use crate::{
    ErrorKind, PoolError, PoolResult, SIZE_STEP_BYTES, SNAPSHOT_GROUP_MAX, Secret, VOLUME_BYTES_MAX, names,
};

/// From this usage on, a pool refuses streams, so that the rest remains for its hosts.
pub const RECEIVE_PERCENT_MAX: u64 = 95;
/// Extents are aligned to this.
pub const EXTENT_ALIGNMENT: u64 = 4096;
/// The maximum amount of uncompressed data in a batch.
pub const BATCH_BYTES_MAX: usize = 1 << 20;
/// Copies are compared and repaired in aligned units of this size, which no chunk exceeds.
pub const UNIT_BYTES: u64 = SIZE_STEP_BYTES;
/// The maximum number of extents in a batch.
pub const BATCH_EXTENTS_MAX: usize = 1024;

/// The error for a stream that breaks its format's rules.
pub fn invalid(reason: impl fmt::Display) -> PoolError {
    ErrorKind::Refused.error(format!("the stream is corrupt or incomplete: {reason}"))
}

/// One volume of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamVolume {
    /// Its name in the pool where it was created.
    pub name: String,
    /// Its size.
    pub size_bytes: u64,
    /// The snapshot's ID, which is the same in every pool.
    pub id: u64,
    /// The name and ID of the snapshot that the changes apply to. Without one, they apply to zeroes.
    pub base: Option<(String, u64)>,
}

/// What a stream contains.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamHeader {
    /// The name of each volume's snapshot.
    pub snapshot: String,
    /// When they were taken, in Unix seconds.
    pub taken: u64,
    /// The volumes' logical block size.
    pub block_bytes: u32,
    /// The volumes.
    pub volumes: Vec<StreamVolume>,
}

impl StreamHeader {
    /// Checks a header from outside.
    pub fn check(&self) -> PoolResult {
        names::check("snapshot", &self.snapshot)?;
        let has_duplicates = || self.names().len() != self.volumes.len();
        if !(1..=SNAPSHOT_GROUP_MAX).contains(&self.volumes.len()) || has_duplicates() {
            return Err(invalid(format!("expected 1 to {SNAPSHOT_GROUP_MAX} different volumes")));
        }

        if !self.block_bytes.is_power_of_two() || !(512..=4096).contains(&self.block_bytes) {
            return Err(invalid(format!("its sectors have {} bytes", self.block_bytes)));
        }

        for StreamVolume { name, size_bytes, base, .. } in &self.volumes {
            names::check("volume", name)?;
            if let Some((base, _)) = base {
                names::check("snapshot", base)?;
            }

            if !(1..=VOLUME_BYTES_MAX).contains(size_bytes) || !size_bytes.is_multiple_of(SIZE_STEP_BYTES) {
                return Err(invalid(format!("volume {name} has {size_bytes} bytes")));
            }
        }

        Ok(())
    }

    /// Whether it needs no earlier snapshot.
    pub fn is_full(&self) -> bool {
        self.volumes.iter().all(|volume| volume.base.is_none())
    }

    /// The names of the volumes.
    pub fn names(&self) -> BTreeSet<String> {
        self.volumes.iter().map(|volume| volume.name.clone()).collect()
    }

    /// The position at which the stream is complete.
    pub fn end(&self) -> u64 {
        self.volumes.iter().fold(0, |sum, volume| volume.size_bytes.saturating_add(sum))
    }

    /// The index of the volume at a position, and the offset in it.
    pub fn locate(&self, mut position: u64) -> Option<(usize, u64)> {
        let index = self.volumes.iter().position(|volume| {
            position.checked_sub(volume.size_bytes).map(|rest| position = rest).is_none()
        })?;
        Some((index, position))
    }
}

/// Bytes that are copied as a whole, and are Base64 in JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blob(pub Vec<u8>);

impl Serialize for Blob {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() {
            to.serialize_str(&Base64::encode_string(&self.0))
        } else {
            to.serialize_bytes(&self.0)
        }
    }
}

impl<'de> Deserialize<'de> for Blob {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Blob, D::Error> {
        if from.is_human_readable() {
            return Base64::decode_vec(&String::deserialize(from)?)
                .map(Blob)
                .map_err(serde::de::Error::custom);
        }
        Ok(Blob(<&[u8]>::deserialize(from)?.to_vec()))
    }
}

/// A changed part of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// Its offset in the volume.
    pub offset: u64,
    /// Its length.
    pub len: u64,
    /// It is all zeroes, and has no data in the batch.
    pub is_zero: bool,
}

/// All changes between two positions within one volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The first position.
    pub start: u64,
    /// The position of the next batch.
    pub end: u64,
    /// The changes, in ascending order.
    pub extents: Vec<Extent>,
    /// The CRC-32C of the uncompressed data.
    checksum: u32,
    /// The extents' data, as one LZ4 block.
    data: Blob,
}

impl Batch {
    /// Creates a batch with the concatenated data of `extents`.
    pub fn new(start: u64, end: u64, extents: Vec<Extent>, data: &[u8]) -> Batch {
        Batch {
            start,
            end,
            extents,
            checksum: crc32c::crc32c(data),
            data: Blob(lz4_flex::block::compress(data)),
        }
    }

    /// Adds its data to the digest of the batches before it.
    pub fn extend_digest(&self, digest: u32) -> u32 {
        let words = self.extents.iter().flat_map(|extent| [extent.offset, extent.len, self.checksum.into()]);

        words.fold(digest, |digest, word| crc32c::crc32c_append(digest, &word.to_le_bytes()))
    }

    /// Checks that the batch continues a stream at `position`. Returns the index of its volume, and its data.
    pub fn unpack(&self, header: &StreamHeader, position: u64) -> PoolResult<(usize, Vec<u8>)> {
        let found = header.locate(position).filter(|(index, offset)| {
            self.start == position
                && (1..=header.volumes[*index].size_bytes - offset).contains(&self.end.wrapping_sub(position))
        });

        let (index, mut offset) = found.ok_or_else(|| {
            invalid(format!("expected the data at {position}, but found {} to {}", self.start, self.end))
        })?;
        let end = offset + (self.end - position);
        let mut data_bytes = 0;

        for extent in &self.extents {
            let is_within =
                (offset..end).contains(&extent.offset) && (1..=end - extent.offset).contains(&extent.len);
            if !is_within || !(extent.offset | extent.len).is_multiple_of(EXTENT_ALIGNMENT) {
                return Err(invalid(format!("misplaced extent at {}", extent.offset)));
            }

            offset = extent.offset + extent.len;
            data_bytes += if extent.is_zero { 0 } else { extent.len };
        }

        if data_bytes > BATCH_BYTES_MAX as u64 || self.extents.len() > BATCH_EXTENTS_MAX {
            return Err(invalid("a batch is too large"));
        }

        let mut data = vec![0; data_bytes as usize];
        if lz4_flex::block::decompress_into(&self.data.0, &mut data).ok() != Some(data.len())
            || crc32c::crc32c(&data) != self.checksum
        {
            return Err(invalid(format!("the data at {position} does not match its checksum")));
        }

        Ok((index, data))
    }
}

/// What a transfer may access.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferScope {
    /// The copies of the mirror with this name, for as long as it has this key.
    Mirror(String, Secret),
    /// Sends a snapshot, or its changes since another one.
    Backup {
        /// The volume.
        volume: String,
        /// The snapshot.
        snapshot: String,
        /// The earlier snapshot.
        since: Option<String>,
    },
    /// Creates or replaces a volume.
    Restore {
        /// The volume.
        volume: String,
        /// It must not exist.
        is_new: bool,
        /// The user, for the audit log.
        caller: String,
    },
    /// Sends a snapshot or its changes, without recording a backup of it.
    Export {
        /// The volume.
        volume: String,
        /// The snapshot.
        snapshot: String,
        /// The earlier snapshot.
        since: Option<String>,
    },
    /// Creates this volume, which must have a running import.
    Import(String),
    /// Adds a snapshot to this volume, which must be arriving in the move with this ticket.
    Move(String, u64),
}

/// One pool's side of a transfer. It never leaves the host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TransferSession {
    /// What it may access.
    pub scope: TransferScope,
    /// The stream that it sends, and the position in it.
    pub sending: Option<(StreamHeader, u64)>,
    /// Its claim to the stream that it receives. A newer session or a restart of the pool ends the claim.
    pub token: Option<u64>,
    /// Whatever it sends is known to be stored encrypted.
    #[serde(default)]
    pub has_encrypted_peer: bool,
}

impl From<TransferScope> for TransferSession {
    fn from(scope: TransferScope) -> TransferSession {
        TransferSession { scope, sending: None, token: None, has_encrypted_peer: false }
    }
}

/// What the receiver learns besides the data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Completion {
    /// The sender's volumes are no longer writable, so this copy ends a failback.
    pub is_final: bool,
    /// The sender's target age.
    pub max_age_seconds: u64,
}

/// A step of a transfer. Mirrors exchange these in postcard, so new variants go last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferRequest {
    /// Asks for the mirror's role and copies.
    Status,
    /// Asks for the next stream for a receiver that has these copies.
    Offer {
        /// The names of the copies.
        copies: Vec<String>,
        /// Asks a promoted mirror to become the destination again, if its volumes are not mapped.
        hands_over: bool,
    },
    /// Continues the offered stream at this position.
    Seek(u64),
    /// Asks for the next batch.
    Read,
    /// Reports that the receiver has committed the offered stream.
    Confirm,
    /// Starts or resumes receiving, and asks for the position.
    Begin(StreamHeader),
    /// Stores the next batch.
    Write(Batch),
    /// Makes a complete stream visible.
    Commit(Completion),
    /// Discards what was received, or the copy that was offered.
    Abort,
    /// Asks the receiver for the first unit from this position on that has known corruption, or else for the stream's end.
    FindDamage(u64),
    /// Asks either side for the digests of its copy, from this position on.
    Digests(u64),
    /// Asks the sender for the whole unit at this position.
    Resend(u64),
    /// Replaces a unit of the receiver's copy.
    Patch(Batch),
    /// Asks the receiver whether its mirror can gain these volumes. Release 0.4 closes the connection.
    CheckNewVolumes(Vec<String>),
    /// States that the other pool is encrypted, and asks whether this one is. Release 0.4 closes the connection.
    ConfirmEncryption,
    /// Asks an encrypted pool for the key of the backups with this key ID, or for that of a new backup.
    BackupKey(Option<String>),
    /// Completes a live import, whose whole source now has this [digest](Batch::extend_digest).
    CommitLive(u32),
}

/// Describes the units between two positions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitDigests {
    /// The CRC-32C of each unit that is not all zeroes, by position. It is `None` if the unit is unreadable.
    pub units: std::collections::BTreeMap<u64, Option<u32>>,
    /// The position after the last unit.
    pub end: u64,
}

/// The reply to a [`TransferRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferReply {
    /// The request has succeeded. For `Read`, the stream has ended.
    Done,
    /// The role, and the copies that a stream may start from, oldest first.
    Status(MirrorRole, Vec<String>),
    /// The next stream.
    Offer {
        /// What it contains.
        header: StreamHeader,
        /// Its snapshots have every write that preceded the request.
        is_current: bool,
        /// What to tell the receiver.
        completion: Completion,
    },
    /// Where the stream continues.
    Position(u64),
    /// The next batch.
    Batch(Batch),
    /// The digests.
    Digests(UnitDigests),
    /// Whether the pool is encrypted.
    Encrypted(bool),
    /// A key, if the pool has it.
    Key(Option<Secret>),
}
