//! Reports the hosts from which a rollback or restore has unmapped a volume.

use pool_catalog::api::VolumeView;

/// Describes each mapping that the volume had `before`, and lacks `after`.
pub fn notices(before: &VolumeView, after: &VolumeView) -> Vec<String> {
    let volume = format!("{}/{}", after.pool, after.name);
    let removed = before.mappings.iter().filter(|old| after.mappings.iter().all(|new| new.host != old.host));

    removed
        .map(|mapping| {
            let map = base::shell_command!("plinth volume map {} --host {}", volume, mapping.host)
                .args(mapping.read_only.then_some("--read-only"));

            format!(
                "{volume} is no longer mapped to {}, because a host that has not logged out may have the old contents in its cache; \
                 remove the device there or reboot, and then run `{map}`",
                mapping.host
            )
        })
        .collect()
}
