//! The volumes' part of `plinth status`.

use base::shell_command;
use block::Registry;

use crate::VolumeEngine;
use crate::api::ActiveVolume;

/// Status lines about a node's volumes.
#[derive(Debug)]
pub struct VolumeStatus {
    /// One line for each active volume.
    pub volumes: Vec<String>,
    /// One line for each running backup.
    pub backups: Vec<String>,
    /// The health problems of active volumes, as the device path and a message.
    pub degraded: Vec<(String, String)>,
    /// The volumes that are waiting to be reactivated, as the device path and a message.
    pub awaiting_reactivation: Vec<(String, String)>,
}

impl VolumeStatus {
    /// Returns the status lines for the volume at `path` and for the pool that contains it. `all` lists the node's active volumes.
    pub fn status_lines(all: &[ActiveVolume], path: &str) -> Vec<String> {
        let is_relevant = |active: &&ActiveVolume| {
            let Some(name) = path.strip_prefix(&format!("/dev/{}/", active.group)) else { return false };
            let upper = &active.upper_volumes;
            let is_shown = active.metadata.is_some() || upper.is_empty();
            is_shown && (active.name == name || upper.iter().any(|upper| upper == name))
        };
        all.iter().filter(is_relevant).map(summary).collect()
    }

    /// Describes the volumes that have a device in `registry`, and the thin pools.
    pub fn of(engine: &VolumeEngine, registry: &Registry) -> VolumeStatus {
        let path = |active: &ActiveVolume| format!("/dev/{}/{}", active.group, active.name);
        let mut shown = engine.list();

        // Include pools, which have no device, because a pool reports a problem before its volumes do.
        shown.retain(|active| active.metadata.is_some() || registry.get(&path(active)).is_some());
        let problem = |active: &ActiveVolume| {
            Some((path(active), format!("{}: {}", path(active), active.problem.as_ref()?)))
        };

        let reactivation_line = |(name, reason): (String, String)| {
            let message = format!("{name} was active before and is waiting to be reactivated: {reason}");
            (name, message)
        };

        let cancelled_line = |name: String| {
            let message = format!(
                "{name}: its deferred merge was cancelled, because a failover could have rolled it back while it was in use; stop its \
                 users and run `lvconvert --merge` again, or run `{}` to keep its contents",
                shell_command!("lvchange --refresh {}", name)
            );
            (name, message)
        };

        let cancelled = engine.cancelled_merges().into_iter().map(cancelled_line);
        VolumeStatus {
            volumes: shown.iter().map(summary).collect(),
            backups: engine.copies(),
            degraded: shown.iter().filter_map(problem).chain(cancelled).collect(),
            awaiting_reactivation: engine
                .awaiting_reactivation()
                .into_iter()
                .map(reactivation_line)
                .collect(),
        }
    }
}

/// A one-line summary of a volume.
fn summary(active: &ActiveVolume) -> String {
    let percent = |hundredths: u32| format!("{}.{:02}%", hundredths / 100, hundredths % 100);
    let mut line = format!("/dev/{}/{}", active.group, active.name);
    let mut append = |detail: String| line.push_str(&format!(", {detail}"));

    if let Some(sync) = active.sync.filter(|sync| *sync < 10_000) {
        append(format!("{} copied", percent(sync)));
    }

    if let Some(data) = active.data {
        append(format!("{} full", percent(data)));
    }

    if let Some(full) = active.metadata {
        append(format!("metadata {} full", percent(full)));
    }

    for autoextend_summary in active.autoextend_summary.iter() {
        append(autoextend_summary.clone());
    }

    for user in active.users.iter() {
        append(format!("used by {user}"));
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_about_a_thin_volume_include_its_pool() {
        let volume =
            |name: &str| ActiveVolume { group: "vg".into(), name: name.into(), ..ActiveVolume::default() };
        let pool = ActiveVolume { metadata: Some(0), upper_volumes: vec!["thin".into()], ..volume("pool") };
        let all = [pool, volume("thin"), volume("other")];
        assert_eq!(VolumeStatus::status_lines(&all, "/dev/vg/thin"), [summary(&all[0]), summary(&all[1])]);
        assert_eq!(VolumeStatus::status_lines(&all, "/dev/vg/other"), [summary(&all[2])]);
        assert!(VolumeStatus::status_lines(&all, "/dev/vg2/thin").is_empty());
    }
}
