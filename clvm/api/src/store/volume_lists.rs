//! Which volumes a host may activate: the volume lists in lvm.conf.

use clvm_formats::metadata::{LogicalVolume, VolumeGroup};

use crate::store::LvmConf;

/// The setting that lists the volumes which may be active on this host.
pub const VOLUME_LIST: &str = "activation/volume_list";
/// The setting that lists the volumes which are activated automatically.
pub const AUTO_ACTIVATION_LIST: &str = "activation/auto_activation_volume_list";
/// The setting that lists the volumes which are activated read-only.
const READ_ONLY_LIST: &str = "activation/read_only_volume_list";

/// A volume list from lvm.conf.
#[derive(Clone, Debug)]
pub struct VolumeList {
    /// The entries. `None` admits all volumes.
    entries: Option<Vec<String>>,
    host_tags: Vec<String>,
}

impl VolumeList {
    /// Reads a list from a setting. A host that has tags but no [`VOLUME_LIST`] activates the volumes that have one of its tags.
    pub fn of(conf: &LvmConf, setting: &str) -> VolumeList {
        let host_tags = conf.host_tags();
        let default_entries =
            (setting == VOLUME_LIST && !host_tags.is_empty()).then(|| vec!["@*".to_owned()]);
        VolumeList { entries: conf.get(setting).map(|_| conf.list(setting)).or(default_entries), host_tags }
    }

    /// Reads the list of volumes that are activated read-only. It is empty if the setting is absent.
    pub fn read_only(conf: &LvmConf) -> VolumeList {
        VolumeList { entries: Some(conf.list(READ_ONLY_LIST)), host_tags: conf.host_tags() }
    }

    /// Whether the list names an LV, its VG, or a tag of either. `@*` stands for the host's tags.
    pub fn admits(&self, group: &VolumeGroup, lv: &LogicalVolume) -> bool {
        let has_tag = |tag: &str| group.tags.iter().chain(&lv.tags).any(|other| other == tag);
        let is_match = |entry: &String| match entry.strip_prefix('@') {
            Some("*") => self.host_tags.iter().any(|tag| has_tag(tag)),
            Some(tag) => has_tag(tag),
            None => *entry == group.name || entry.split_once('/') == Some((&group.name, &lv.name)),
        };

        self.entries.as_ref().is_none_or(|entries| entries.iter().any(is_match))
    }
}
