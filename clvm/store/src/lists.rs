//! Which volumes a machine may activate: the lists of lvm.conf, and the machine's own tags.

use clvm_metadata::{LogicalVolume, VolumeGroup};

use crate::Conf;

/// What may be active on this machine at all.
pub const VOLUMES: &str = "activation/volume_list";
/// What becomes active without being named.
pub const AUTOMATIC: &str = "activation/auto_activation_volume_list";
/// What is activated read-only.
const READ_ONLY: &str = "activation/read_only_volume_list";

/// The machine's tags: its name where `tags/hosttags` says so, and each section below `tags` that is for all machines or names this one.
pub fn host_tags(conf: &Conf) -> Vec<String> {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let is_ours = |tag: &&str| {
        let hosts = format!("tags/{tag}/host_list");
        conf.get(&hosts).is_none() || conf.list(&hosts).contains(&host)
    };
    let sections = conf.sections().iter().filter_map(|section| section.strip_prefix("tags/"));
    let named = sections.filter(is_ours).map(|tag| tag.trim_start_matches('@').to_owned());
    conf.is_on("tags/hosttags").then(|| host.clone()).into_iter().chain(named).collect()
}

/// One of the two lists.
#[derive(Clone, Debug)]
pub struct List {
    /// None: it admits all.
    entries: Option<Vec<String>>,
    host_tags: Vec<String>,
}

impl List {
    /// That of a setting. A machine that has tags and no [`VOLUMES`] activates what has one of its tags.
    pub fn of(conf: &Conf, setting: &str) -> List {
        let host_tags = host_tags(conf);
        let usual = (setting == VOLUMES && !host_tags.is_empty()).then(|| vec!["@*".to_owned()]);
        List { entries: conf.get(setting).map(|_| conf.list(setting)).or(usual), host_tags }
    }

    /// The volumes that are activated read-only; none if the setting is absent.
    pub fn read_only(conf: &Conf) -> List {
        List { entries: Some(conf.list(READ_ONLY)), host_tags: host_tags(conf) }
    }

    /// Whether it names an LV, its group, or a tag of either; `@*` stands for the machine's tags.
    pub fn admits(&self, group: &VolumeGroup, lv: &LogicalVolume) -> bool {
        let has = |tag: &str| group.tags.iter().chain(&lv.tags).any(|has| has == tag);
        let is_it = |entry: &String| match entry.strip_prefix('@') {
            Some("*") => self.host_tags.iter().any(|tag| has(tag)),
            Some(tag) => has(tag),
            None => *entry == group.name || entry.split_once('/') == Some((&group.name, &lv.name)),
        };
        self.entries.as_ref().is_none_or(|entries| entries.iter().any(is_it))
    }
}
