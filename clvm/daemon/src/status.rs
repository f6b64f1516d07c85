//! The volumes' part of `plinth status`.

use block::Registry;
use clvm_engine::VolumeEngine;
use clvm_engine::api::ActiveVolume;

/// Status lines about a node's volumes.
#[derive(Debug)]
pub struct VolumeStatus {
    /// One line for each active volume.
    pub volumes: Vec<String>,
    /// One line for each running backup.
    pub backups: Vec<String>,
    /// The health problems of active volumes.
    pub degraded: Vec<String>,
    /// The volumes that are waiting to be reactivated.
    pub awaited: Vec<String>,
}

impl VolumeStatus {
    /// Describes the volumes that have a device in `registry`, and the thin pools.
    pub fn of(engine: &VolumeEngine, registry: &Registry) -> VolumeStatus {
        let path = |active: &ActiveVolume| format!("/dev/{}/{}", active.group, active.name);
        let mut shown = engine.list();
        // Include pools, which have no device, because a pool's problems show before those of its volumes.
        shown.retain(|active| active.metadata.is_some() || registry.get(&path(active)).is_some());
        let problem = |active: &ActiveVolume| Some(format!("{}: {}", path(active), active.trouble.as_ref()?));
        let awaited = |(name, reason)| format!("{name} was active before and is waiting to be reactivated: {reason}");
        VolumeStatus {
            volumes: shown.iter().map(summary).collect(),
            backups: engine.copies(),
            degraded: shown.iter().filter_map(problem).collect(),
            awaited: engine.awaited().into_iter().map(awaited).collect(),
        }
    }
}

/// A one-line summary of a volume.
fn summary(active: &ActiveVolume) -> String {
    let percent = |hundredths: u32| format!("{}.{:02}%", hundredths / 100, hundredths % 100);
    let mut line = format!("/dev/{}/{}", active.group, active.name);
    let mut append = |detail: String| line.push_str(&format!(", {detail}"));
    active
        .sync
        .filter(|sync| *sync < 10_000)
        .into_iter()
        .for_each(|sync| append(format!("{} copied", percent(sync))));
    active.data.into_iter().for_each(|data| append(format!("{} full", percent(data))));
    active.metadata.into_iter().for_each(|full| append(format!("metadata {} full", percent(full))));
    active.outlook.iter().for_each(|outlook| append(outlook.clone()));
    active.users.iter().for_each(|user| append(format!("used by {user}")));
    line
}
