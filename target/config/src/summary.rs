//! A short summary of the target for the node's status.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::backend::{Backend, DeviceType};
use super::{ControlState, Tid};
use crate::admission::FencedNode;

/// The part of the target's configuration that a node's status shows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetSummary {
    /// The addresses that the daemon listens on.
    pub portals: Vec<String>,
    /// Configured portals that could not be opened.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_portals: Vec<String>,
    /// The configured targets.
    pub targets: Vec<TargetView>,
    /// The fenced cluster nodes whose logins are refused.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fenced: Vec<FencedNode>,
}

/// A target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetView {
    /// The target ID.
    pub tid: Tid,
    /// The target's iSCSI name.
    pub name: String,
    /// The number of sessions.
    pub sessions: usize,
    /// The LUNs, excluding the controller.
    pub units: Vec<UnitView>,
}

/// A logical unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitView {
    /// The logical unit number.
    pub lun: u64,
    /// The backing store: a file, or a device in the registry.
    pub path: Option<String>,
    /// The size in bytes.
    pub size_bytes: u64,
    /// Whether the backing store could not be opened.
    pub missing: bool,
    /// The name of a clustered LUN in its cluster. Only the daemon uses it.
    #[serde(skip)]
    pub cluster_name: Option<String>,
    /// The name under which the backing store is opened. Only the daemon uses it.
    #[serde(skip)]
    pub medium: Option<String>,
}

impl ControlState {
    /// Summarizes the portals and targets.
    pub fn summary(&self, backend: &dyn Backend) -> TargetSummary {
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
                        medium: lun.spec.medium().map(String::from),
                        cluster_name: lun.spec.cluster_names().next().map(|(name, _)| name.to_owned()),
                    })
                    .collect(),
            }
        });
        TargetSummary {
            portals: self.conf.portals.open().iter().map(|p| p.address.to_string()).collect(),
            failed_portals: self.conf.portals.absent().iter().map(|p| p.address.to_string()).collect(),
            targets: targets.collect(),
            fenced: Vec::new(),
        }
    }

    /// The portals on which the target could not listen.
    pub fn absent_portals(&self) -> Vec<crate::backend::Portal> {
        self.conf.portals.absent().to_vec()
    }

    /// The paths of the backing stores that could not be opened.
    pub fn missing_backing_stores(&self) -> BTreeSet<String> {
        let luns = self.conf.targets.values().flat_map(|target| target.luns.values());
        luns.filter(|lun| lun.missing).filter_map(|lun| Some(lun.spec.medium()?.into_owned())).collect()
    }

    /// A LUN's backend handle and specification.
    pub fn lun_spec(&self, tid: Tid, lun: u64) -> Option<(crate::LunHandle, &crate::LunSpec)> {
        self.conf.targets.get(&tid)?.luns.get(&lun).map(|lun| (lun.handle, &lun.spec))
    }

    /// All LUNs, each as target name, settings and backend handle.
    pub fn lun_handles(&self) -> impl Iterator<Item = (&str, &crate::LunSpec, crate::LunHandle)> {
        self.conf
            .targets
            .values()
            .flat_map(|target| target.luns.values().map(|lun| (target.name.as_str(), &lun.spec, lun.handle)))
    }

    /// The LUNs backed by `path`, each as target name, target ID, LUN, and whether opening it failed.
    pub fn luns_backed_by<'a>(&'a self, path: &'a str) -> impl Iterator<Item = (&'a str, Tid, u64, bool)> {
        self.conf.targets.values().flat_map(move |target| {
            let on = target.luns.iter().filter(move |(_, lun)| lun.spec.medium().as_deref() == Some(path));
            on.map(|(&number, lun)| (target.name.as_str(), target.tid, number, lun.missing))
        })
    }
}
