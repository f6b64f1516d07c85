//! The requests and their replies.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::helper::Request;

macro_rules! requests {
    ($($(#[$doc:meta])* $name:ident $fields:tt => $reply:ty;)+) => {
        /// Any request.
        #[derive(Debug, Serialize, Deserialize)]
        pub enum VolumeRequest {
            $($(#[$doc])* $name($name),)+
        }

        $(
            $(#[$doc])*
            #[derive(Debug, Serialize, Deserialize)]
            pub struct $name $fields

            impl From<$name> for VolumeRequest {
                fn from(request: $name) -> VolumeRequest {
                    VolumeRequest::$name(request)
                }
            }

            impl Request for $name {
                type Reply = $reply;
            }
        )+
    };
}

requests! {
    /// Lists the groups that this host may view, without taking a lock.
    ListGroups {} => Vec<GroupSummary>;

    /// Describes a group, even if another host owns it.
    InspectGroup {
        /// Its name.
        pub group: String,
    } => GroupSummary;

    /// Whether any of the volumes is active on this node. It reads no disk, because the disks of a group that is active
    /// elsewhere may not respond.
    IsActive {
        /// The volumes.
        pub volumes: Volumes,
    } => bool;

    /// Whether some of the volumes are active exclusively on this node, and none of those is open.
    IsIdleExclusive {
        /// The volumes.
        pub volumes: Volumes,
    } => bool;

    /// Activates volumes, except those that lvm.conf or their flags exclude. Replies with the notices about those.
    Activate {
        /// The volumes.
        pub volumes: Volumes,
        /// Which other nodes may have them active.
        pub mode: ActivationMode,
        /// Proceeds even if physical volumes are missing.
        pub allows_partial: bool,
    } => String;

    /// Deactivates volumes on this node.
    Deactivate {
        /// The volumes.
        pub volumes: Volumes,
    } => ();

    /// Autoactivates the volumes of all clustered groups, or deactivates them on this node.
    SetClusteredActive {
        /// Whether to activate them.
        pub is_active: bool,
    } => ();

    /// Joins the lockspace of a shared group.
    StartLockspace {
        /// The group.
        pub group: String,
    } => ();

    /// Changes the tags of a volume, or of the group itself.
    ChangeTags {
        /// The volume or group.
        pub target: Volumes,
        /// The tags to add.
        pub add: Vec<String>,
        /// The tags to remove.
        pub remove: Vec<String>,
    } => ();

    /// Returns this host's system ID.
    GetSystemId {} => Option<String>;

    /// Gives a group this host's system ID. The caller must know that the previous owner no longer uses it.
    TakeOver {
        /// The group.
        pub group: String,
        /// Its present system ID.
        pub owner: String,
        /// Proceeds if most of the physical volumes are present.
        pub allows_partial: bool,
    } => ();

    /// Changes a volume for a backup or a restore.
    ChangeVolume {
        /// Its group.
        pub group: String,
        /// Its name.
        pub name: String,
        /// The change.
        pub change: VolumeChange,
    } => ();

    /// Sets up or grows a clustered group that has one volume. Repeating the request resumes it.
    ChangeSingleVolume {
        /// The group.
        pub layout: SingleVolume,
        /// The change.
        pub change: SingleVolumeChange,
    } => ();
}

/// One volume, or all volumes of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volumes {
    /// The group.
    pub group: String,
    /// The volume, or `None` for all.
    pub volume: Option<String>,
}

impl Volumes {
    /// The volume that `/dev/VG/LV` or `/dev/mapper/VG-LV` would name.
    pub fn at(path: &str) -> Option<Volumes> {
        let name = match path.strip_prefix("/dev/")?.split_once('/')? {
            ("mapper", name) if !name.contains('/') => {
                // A double dash is an escaped dash within a name.
                Vec::from_iter(name.split("--").map(|piece| piece.replace('-', "/"))).join("-")
            }
            (group, volume) => format!("{group}/{volume}"),
        };
        let (group, volume) = name.split_once('/').filter(|(_, volume)| !volume.contains('/'))?;

        Some(Volumes { group: group.to_owned(), volume: Some(volume.to_owned()) })
    }

    /// Whether this includes the volume `volume` of `group`.
    pub fn contains(&self, group: &str, volume: &str) -> bool {
        self.group == group && self.volume.as_ref().is_none_or(|own| own == volume)
    }
}

impl fmt::Display for Volumes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.volume {
            Some(volume) => write!(f, "{}/{volume}", self.group),
            None => f.write_str(&self.group),
        }
    }
}

/// Which other nodes may have a volume active.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ActivationMode {
    /// As the group's kind implies.
    Default,
    /// Like `Default`, but only if the volumes may be activated at boot.
    Automatic,
    /// Any, but only this node activates it now.
    Local,
    /// Any. With clvmd's locking, all nodes activate it.
    Shared,
    /// None.
    Exclusive,
    /// None. The volume or its group must have this tag, which overrides `volume_list` in lvm.conf.
    Tagged(String),
}

/// The cluster locking of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Locking {
    /// As with clvmd.
    Clustered,
    /// As with lvmlockd.
    Shared,
}

/// A volume group, as it is on its disks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GroupSummary {
    /// Its name.
    pub name: String,
    /// Its UUID.
    pub uuid: String,
    /// Its cluster locking, if any.
    pub locking: Option<Locking>,
    /// The only host that may use it.
    pub system_id: Option<String>,
    /// Its tags.
    pub tags: Vec<String>,
    /// The size of its extents.
    pub size_bytes: u64,
    /// The size of its free extents.
    pub free_bytes: u64,
    /// The number of physical volumes, including missing ones.
    pub pv_count: usize,
    /// The UUID and the last known device of each missing physical volume.
    pub missing_pvs: Vec<String>,
    /// Its visible volumes, by name.
    pub volumes: Vec<VolumeSummary>,
}

/// A logical volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeSummary {
    /// Its name.
    pub name: String,
    /// The type of its first segment.
    pub layout: String,
    /// Its size.
    pub size_bytes: u64,
    /// Its tags.
    pub tags: Vec<String>,
}

/// A change to one volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum VolumeChange {
    /// Activates the volume if this host owns its VG, even if it has the activation skip flag.
    Activate,
    /// Creates and activates a linear volume, without wiping it.
    Create {
        /// The minimum size.
        bytes: u64,
        /// Only checks that the volume could be created.
        is_dry_run: bool,
    },
    /// Creates an inactive snapshot store, which is never autoactivated.
    CreateStore {
        /// The size.
        bytes: u64,
        /// The tag that names the source volume.
        tag: String,
    },
    /// Removes a snapshot store.
    RemoveStore,
}

/// A clustered group on one disk, which one volume fills.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SingleVolume {
    /// The disk.
    pub disk: String,
    /// The group.
    pub group: String,
    /// The volume.
    pub volume: String,
    /// The tag that tells the group from another one with its name, as `KIND=ID`.
    pub tag: String,
}

/// A change to a [`SingleVolume`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum SingleVolumeChange {
    /// Creates it on an empty disk, and leaves it inactive.
    Create,
    /// Gives a copy of another such group its own name and UUIDs.
    ImportCopy,
    /// Extends it to the size of its disk.
    Grow,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_is_recognized_by_vg_path_and_mapper_name() {
        for path in ["/dev/my-data/home", "/dev/mapper/my--data-home"] {
            assert_eq!(Volumes::at(path).unwrap().to_string(), "my-data/home");
        }
        for path in
            ["/dev/drbd0", "/dev/disk/by-id/scsi-1", "/dev/mapper/mpatha", "/dev/mapper/a/b", "/srv/a/b"]
        {
            assert_eq!(Volumes::at(path), None, "{path}");
        }
    }
}
