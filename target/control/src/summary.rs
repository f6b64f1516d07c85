//! What a node says of its target in a few words.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::backend::{Backend, DeviceType};
use super::{Control, Tid};
use crate::admission::Closed;

/// The target's configuration, as far as a node's status shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Where it listens.
    pub portals: Vec<String>,
    /// Configured portals that could not be opened.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_portals: Vec<String>,
    /// Its targets.
    pub targets: Vec<TargetView>,
    /// Nodes of clusters that it refuses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fenced: Vec<Closed>,
}

/// A target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetView {
    /// Its number.
    pub tid: Tid,
    /// Its iSCSI name.
    pub name: String,
    /// Sessions of initiators.
    pub sessions: usize,
    /// Units, without the controller.
    pub units: Vec<UnitView>,
}

/// A logical unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitView {
    /// Its number.
    pub lun: u64,
    /// What stands behind it: a file, or a device of the registry.
    pub path: Option<String>,
    /// Bytes.
    pub size_bytes: u64,
    /// What stands behind it could not be opened.
    pub missing: bool,
}

impl Control {
    /// The whole of it.
    pub fn summary(&self, backend: &dyn Backend) -> Summary {
        let targets = self.conf.targets.values().map(|target| {
            let units = target.luns.iter().filter(|(_, lun)| lun.spec.device_type != DeviceType::Controller);
            TargetView {
                tid: target.tid,
                name: target.name.clone(),
                sessions: backend.sessions(target.tid).len(),
                units: units
                    .map(|(&number, lun)| UnitView {
                        lun: number,
                        path: lun.spec.path.clone(),
                        size_bytes: backend.lun_info(lun.handle).size,
                        missing: lun.missing,
                    })
                    .collect(),
            }
        });
        Summary {
            portals: self.conf.portals.iter().map(|p| p.address.to_string()).collect(),
            failed_portals: self.conf.absent_portals.iter().map(|p| p.address.to_string()).collect(),
            targets: targets.collect(),
            fenced: Vec::new(),
        }
    }

    /// Paths of units that could not be opened.
    pub fn missing_media(&self) -> BTreeSet<String> {
        let luns = self.conf.targets.values().flat_map(|target| target.luns.values());
        luns.filter(|lun| lun.missing).filter_map(|lun| Some(lun.spec.medium()?.into_owned())).collect()
    }

    /// Units on `path`: target, number, and whether it could not be opened.
    pub fn units_on<'a>(&'a self, path: &'a str) -> impl Iterator<Item = (&'a str, Tid, u64, bool)> {
        self.conf.targets.values().flat_map(move |target| {
            let on = target.luns.iter().filter(move |(_, lun)| lun.spec.medium().as_deref() == Some(path));
            on.map(|(&number, lun)| (target.name.as_str(), target.tid, number, lun.missing))
        })
    }
}
