//! The names of a share's parts on its hosts.

use clvm_api::helper::SingleVolume;
use pool_api::procedures::Share;
use serde::{Deserialize, Serialize};

const VOLUME: &str = "data";
/// With the ID, a lock table's name stays within its 30 characters.
const TABLE_PREFIX_CHARS_MAX: usize = 21;

/// A short form of a unique name.
pub fn short_id(name: &str) -> String {
    format!("{:08x}", crc32c::crc32c(name.as_bytes()))
}

/// Where a share is on its hosts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Layout {
    /// The volume group.
    pub group: String,
    /// The WWN of the pool's volume.
    pub wwn: String,
}

impl Layout {
    /// The group of a new share. It stays the same if the volume is renamed.
    pub fn group_name(pool: &str, name: &str) -> String {
        format!("{pool}-{name}")
    }

    pub fn of(share: &Share, wwn: &str) -> Layout {
        Layout { group: share.group.clone(), wwn: wwn.to_owned() }
    }

    pub fn lvm(&self) -> SingleVolume {
        SingleVolume {
            disk: format!("/dev/disk/by-id/scsi-3{}", self.wwn),
            group: self.group.clone(),
            volume: VOLUME.to_owned(),
            tag: format!("plinth_share={}", self.wwn),
        }
    }

    /// The logical volume.
    pub fn device(&self) -> String {
        format!("/dev/{}/{VOLUME}", self.group)
    }

    pub fn lock_table(&self, cluster: &str) -> String {
        let prefix = String::from_iter(self.group.replace('.', "_").chars().take(TABLE_PREFIX_CHARS_MAX));
        format!("{cluster}:{prefix}-{}", short_id(&self.wwn))
    }

    pub fn resources(&self) -> Resources {
        Resources::of(&self.group)
    }
}

/// The IDs of a share's cluster resources.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Resources {
    pub clone: String,
    pub group: String,
    pub volume: String,
    pub mount: String,
}

impl Resources {
    /// The start of each clone's ID. The other IDs start differently, so that no share's name can produce one of another's.
    pub const CLONE_PREFIX: &str = "share-";

    pub fn of(group: &str) -> Resources {
        Resources {
            clone: format!("{}{group}", Resources::CLONE_PREFIX),
            group: format!("stack-{group}"),
            volume: format!("volume-{group}"),
            mount: format!("mount-{group}"),
        }
    }

    /// Whether `id` is one of the two that run on the hosts.
    pub fn has_primitive(&self, id: &str) -> bool {
        id == self.volume || id == self.mount
    }
}
