//! Keeps the names and the automatic block devices of replicated devices in step with their configuration and role.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use base::{Root, lock};
use replicator_formats::wire::Role;

use crate::daemon::host::DaemonServices;
use crate::{PersistedConfig, Replicator};

/// How long the names from drbd.conf are reused. `drbdadm up all` sends several requests for each resource, and parsing the file for
/// each of them would take quadratic time.
const CONF_CACHE_TTL: Duration = Duration::from_secs(2);

/// What drbd.conf says about the names of one device.
#[derive(Clone, Debug)]
struct ConfiguredNames {
    resource: String,
    /// The path in the `device` statement.
    path: String,
    /// Whether the link in /dev/drbd/by-res includes the volume number.
    is_numbered: bool,
}

/// The names from one configuration file, by minor number.
struct ConfCache {
    file: PathBuf,
    read_at: Instant,
    names: BTreeMap<u32, ConfiguredNames>,
}

#[derive(Default)]
struct AliasTable {
    registered: BTreeMap<u32, Vec<String>>,
    conf: Option<ConfCache>,
}

/// The state of the node's replicated devices outside the replicator.
#[derive(Default)]
pub(crate) struct ReplicaDevices {
    aliases: Mutex<AliasTable>,
    /// The minors that the built-in agent has promoted. They get no automatic block device, because the agent attaches them itself unless
    /// `attach_devices` is off. This lock also orders offers and withdrawals.
    promoted_by_agent: Mutex<BTreeSet<u32>>,
}

/// The canonical name of a replicated device.
pub(crate) fn device_name(minor: u32) -> String {
    format!("/dev/drbd{minor}")
}

/// Reads the device names for this host. An invalid file has none; `drbdadm` reports its errors.
fn read_names(root: &Root, file: &std::path::Path) -> Option<BTreeMap<u32, ConfiguredNames>> {
    let conf = crate::local::read_files(root, &[file.to_string_lossy().into_owned()]).ok()?.configuration;
    let always_numbered = conf.global.udev_always_use_vnr;
    let mut names = BTreeMap::new();

    for (resource, host) in
        crate::local::local_host_sections(root, conf, std::env::var("__DRBD_NODE__").ok()).ok()?
    {
        let is_numbered = host.explicit || always_numbered;
        for device in host.volumes.iter().map(|volume| &volume.device) {
            names.insert(
                device.minor,
                ConfiguredNames { resource: resource.clone(), path: device.path(), is_numbered },
            );
        }
    }

    Some(names)
}

impl AliasTable {
    fn configured_names(&mut self, root: &Root, minor: u32) -> Option<ConfiguredNames> {
        // `drbdadm -c FILE` records its file for each device that it creates.
        let recorded = std::fs::read_link(root.join(format!("/var/lib/drbd/drbd-minor-{minor}.conf"))).ok();
        let file = recorded.or_else(|| crate::local::main_file(root))?;
        self.conf.take_if(|cache| {
            cache.file != file
                || cache.read_at.elapsed() > CONF_CACHE_TTL
                || !cache.names.contains_key(&minor)
        });

        let cache = self.conf.get_or_insert_with(|| {
            let names = read_names(root, &file).unwrap_or_default();
            ConfCache { file, read_at: Instant::now(), names }
        });

        cache.names.get(&minor).cloned()
    }
}

/// The resource name, volume number and backing disk of a device.
fn describe(config: &PersistedConfig, minor: u32) -> Option<(String, u16, Option<String>)> {
    let resource = config.resource_of(minor)?;
    let volume = config.volumes(resource).into_iter().find(|volume| volume.minor == minor)?;
    Some((resource.to_owned(), volume.number, volume.disk.map(|(disk, ..)| disk.to_owned())))
}

/// The names that DRBD's udev rules give to a device. An unnumbered volume can also be addressed as volume 0.
fn aliases_of(resource: &str, number: u16, disk: Option<&str>, conf: Option<ConfiguredNames>) -> Vec<String> {
    let mut aliases = vec![format!("/dev/drbd/by-res/{resource}/{number}")];
    if let Some(conf) = conf.filter(|conf| conf.resource == resource) {
        aliases.extend((!conf.is_numbered).then(|| format!("/dev/drbd/by-res/{resource}")));
        aliases.extend(conf.path.starts_with("/dev/drbd_").then_some(conf.path));
    }

    let disk = disk.and_then(|disk| disk.strip_prefix("/dev/").or_else(|| disk.strip_prefix('/')));
    aliases.extend(disk.map(|disk| format!("/dev/drbd/by-disk/{disk}")));
    aliases.retain(|alias| attach::is_replica_name(alias));
    aliases
}

impl ReplicaDevices {
    /// Registers the current aliases of a device, and removes its former ones.
    pub fn update_aliases(&self, host: &dyn DaemonServices, replicator: &Replicator, minor: u32) {
        let name = device_name(minor);
        let mut table = lock(&self.aliases);

        let aliases = match replicator.with_persisted_config(|config| describe(config, minor)) {
            Some((resource, number, disk)) => {
                aliases_of(&resource, number, disk.as_deref(), table.configured_names(host.root(), minor))
            }
            None => {
                // The file may be edited before the device is created again.
                table.conf = None;
                Vec::new()
            }
        };

        let former = table.registered.remove(&minor).unwrap_or_default();
        for alias in former.iter().filter(|alias| !aliases.contains(alias)) {
            if !table.registered.values().any(|others| others.contains(alias)) {
                host.registry().remove(alias);
            }
        }

        for alias in aliases.iter() {
            attach::update_alias(host.registry(), &name, alias);
        }

        let has_changed = former != aliases;
        table.registered.extend((!aliases.is_empty()).then_some((minor, aliases)));
        drop(table);

        for devices in host.automatic_devices().filter(|_| has_changed).iter() {
            devices.update_links(&name);
        }
    }

    /// Records who is about to promote a device.
    pub fn set_promoted_by_agent(&self, minor: u32, is_agent: bool) {
        let mut minors = lock(&self.promoted_by_agent);

        if is_agent {
            minors.insert(minor);
        } else {
            minors.remove(&minor);
        }
    }

    /// Offers a block device if the device is primary, and withdraws the offer otherwise. A promoting device is offered in both roles.
    pub fn update_offer(&self, host: &dyn DaemonServices, replicator: &Replicator, minor: u32) {
        let Some(devices) = host.automatic_devices() else { return };
        let promoted_by_agent = lock(&self.promoted_by_agent);
        let may_be_primary = !promoted_by_agent.contains(&minor)
            && replicator.with_persisted_config(|config| config.is_primary(minor));

        // A device that is configured as primary is secondary while it waits for the cluster.
        let Some(resources) = (if may_be_primary { replicator.view() } else { Some(Vec::new()) }) else {
            return;
        };
        let mut volumes = resources.iter().flat_map(|resource| &resource.volumes);
        match volumes.find(|volume| volume.minor == minor) {
            Some(volume) if volume.state.role == Role::Primary => devices.offer(&device_name(minor)),
            // The block device outlives a restart of the daemon.
            Some(volume) if volume.is_resuming_primary => {}
            _ => devices.withdraw(&device_name(minor)),
        }
    }

    /// Withdraws the offer of a device whose I/O gate has closed.
    pub fn withdraw_offer(&self, host: &dyn DaemonServices, device: &str) {
        let _order = lock(&self.promoted_by_agent);

        for devices in host.automatic_devices().iter() {
            devices.withdraw(device);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliases_match_the_udev_rules_of_drbd() {
        let conf = |resource: &str, path: &str, is_numbered| {
            Some(ConfiguredNames { resource: resource.into(), path: path.into(), is_numbered })
        };
        assert_eq!(
            aliases_of("r0", 0, Some("/dev/vg/r0"), conf("r0", "/dev/drbd_data", false)),
            ["/dev/drbd/by-res/r0/0", "/dev/drbd/by-res/r0", "/dev/drbd_data", "/dev/drbd/by-disk/vg/r0"]
        );
        assert_eq!(
            aliases_of("r0", 2, Some("nbd://a/b"), conf("r0", "/dev/drbd7", true)),
            ["/dev/drbd/by-res/r0/2"]
        );
        assert_eq!(
            aliases_of("r0", 0, None, conf("other", "/dev/drbd_data", false)),
            ["/dev/drbd/by-res/r0/0"]
        );
    }
}
