//! What the node daemon answers about volume groups, over its control socket.
//!
//! Who changes a group holds its lock, reads what is there, and gives the daemon the whole next text ([`COMMIT`]). The daemon writes it and exchanges the
//! tables of the volumes that are active in one step: nobody who dies in between leaves a volume on extents that belong to another one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Devices of the registry: a list of [`Device`].
pub const DEVICES: &str = "volumes.devices";
/// Reads some bytes of one: [`Piece`] without data, answered with data.
pub const READ: &str = "volumes.read";
/// Writes some bytes durably: [`Piece`].
pub const WRITE: &str = "volumes.write";
/// Brings a changed group to its devices and its active volumes: [`Commit`]. The answer is a list of what there is to tell, in words.
pub const COMMIT: &str = "volumes.commit";
/// Like [`COMMIT`], and zeroes the start of new metadata volumes once the change is certain: [`ZeroingCommit`]. It is a separate
/// operation so that an older daemon rejects it instead of ignoring the volumes.
pub const COMMIT_ZEROING: &str = "volumes.commit-zeroing";
/// The names of the devices that active volumes use, by the UUIDs of their PVs.
pub const OPEN_PVS: &str = "volumes.open-pvs";
/// Makes devices of volumes: [`Activate`].
pub const ACTIVATE: &str = "volumes.activate";
/// Takes them away: [`Deactivate`]. The answer is a list of the devices that are not in use or waited for any more.
pub const DEACTIVATE: &str = "volumes.deactivate";
/// What is active, with the LVs that others lie on: a list of [`Active`].
pub const LIST: &str = "volumes.list";
/// For how many milliseconds this node has not been allowed to act in its cluster; null: it may, or has none.
pub const SUSPENDED: &str = "volumes.suspended";
/// Whether the volumes are part of a cluster; false: this node is in none. Waits for one that is about to be, and fails for one that has no quorum.
pub const MEET: &str = "volumes.meet";
/// The devices that an active volume lies on, by their names: asked with the names of its group and its own. Null: it is not active.
pub const BELOW: &str = "volumes.below";

/// Bytes of one [`READ`] or [`WRITE`].
pub const PIECE_BYTES_MAX: u64 = 1 << 20;

/// A device that may be a PV.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Its name in the registry.
    pub name: String,
    /// Its size.
    pub size_bytes: u64,
    /// The smallest write.
    pub block_bytes: u32,
    /// Why it is not looked at now: a replica in the secondary role, a lost disk.
    pub passed_over: Option<String>,
    /// Another device lies on it: what its sectors say is not meant for volumes. It may be a file or a kernel device, too.
    #[serde(default)]
    pub is_below: bool,
}

/// Some bytes of a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    /// Its name.
    pub device: String,
    /// From here.
    pub offset: u64,
    /// So many.
    pub bytes: u64,
    /// In hexadecimal digits.
    #[serde(default)]
    pub data: String,
}

/// A change that creates raid logs, pool metadata or snapshot stores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ZeroingCommit {
    /// The change.
    pub commit: Commit,
    /// The names of these volumes.
    pub zero: Vec<String>,
}

/// A group's next text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    /// The group's UUID.
    pub group: String,
    /// The seqno that it was made from: another one means that somebody else was faster, and nothing is written. 0: a new group.
    pub from: u32,
    /// All of it.
    pub text: String,
    /// Where its PVs are, by their UUIDs: names of the registry, or paths.
    pub devices: BTreeMap<String, String>,
}

/// Volumes that are to be used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activate {
    /// The group's name.
    pub group: String,
    /// Their names.
    pub volumes: Vec<String>,
    /// As in [`Commit`].
    pub devices: BTreeMap<String, String>,
    /// What is missing reads as an error, and is no reason to refuse.
    pub partial: bool,
    /// A raid may lack as many images as it can do without.
    pub degraded: bool,
    /// Which nodes of the cluster are meant, where the group is clustered.
    #[serde(default)]
    pub share: Share,
    /// The volumes to activate read-only. `None`: those of `activation/read_only_volume_list` in the daemon's lvm.conf.
    #[serde(default)]
    pub read_only: Option<Vec<String>>,
}

/// Who may use a volume of a clustered group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Share {
    /// `-ay`: all nodes, or this one alone where the volume is of a kind that only one can use.
    #[default]
    Usual,
    /// `-aey`: this one alone.
    Exclusive,
    /// `-asy`: all nodes.
    Shared,
    /// `-aly`: this one, and others may too.
    Local,
    /// `--refresh`: those that have it.
    Same,
}

/// Volumes that are not used any more.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deactivate {
    /// The group's name.
    pub group: String,
    /// Their names; none: all.
    pub volumes: Vec<String>,
    /// `-aln`: on this node alone, also where the group is clustered.
    #[serde(default)]
    pub is_local: bool,
    /// Whoever asks does not find the group, or may not look at it. Where it is not this machine's any more, nothing is written for its volumes,
    /// and all of them go.
    #[serde(default)]
    pub is_lost: bool,
}

/// A volume that is active.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Active {
    /// The group's name.
    pub group: String,
    /// The group's UUID.
    pub group_uuid: String,
    /// Its name; its device is `/dev/GROUP/NAME`.
    pub name: String,
    /// Its UUID.
    pub uuid: String,
    /// Other nodes may have it active too. Older daemons do not report this.
    #[serde(default)]
    pub is_shared: bool,
    /// Who has it open, in words; empty: nobody.
    pub users: Vec<String>,
    /// How far a raid, a mirror or a move is, in hundredths of a percent.
    pub sync: Option<u32>,
    /// The positions of the images that hold all data. Older daemons do not report this.
    #[serde(default)]
    pub current_images: Option<Vec<usize>>,
    /// How full a snapshot store or a pool is, or how much of a thin volume is there.
    pub data: Option<u32>,
    /// Bytes that a snapshot store holds.
    #[serde(default)]
    pub held_bytes: Option<u64>,
    /// How full a pool's metadata are.
    pub metadata: Option<u32>,
    /// Why it is not as it should be: `snapshot is invalid`, `image 1 is missing`.
    pub trouble: Option<String>,
    /// What happens to a pool that fills up.
    #[serde(default)]
    pub outlook: Option<String>,
}
