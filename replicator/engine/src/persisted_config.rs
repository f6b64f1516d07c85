//! The persisted configuration: the requests that created the resources, with later changes merged in.

use std::collections::BTreeMap;
use std::iter;
use std::time::Duration;

use base::Root;
use replicator_formats::conf::options::{DiskOptions, NetOptions, ResourceOptions};
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};
use replicator_formats::conf::{HostAddress, MetaDisk};
use runtime::state::{self, StateError, Stored};
use serde::{Deserialize, Serialize};

use crate::dual_primary_grant::{DualPrimaryGrant, is_temporary_grant};
use crate::suspensions::Suspensions;

/// The persisted configuration. The next process restores the resources from it, `drbdsetup show` prints it, and `drbdadm adjust`
/// compares it with drbd.conf.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PersistedConfig {
    /// The requests, in order.
    pub requests: Vec<ReplicatorRequest>,
    /// The last known size of each device's disk, used to find its metadata after the disk grows.
    #[serde(default)]
    pub disk_bytes: BTreeMap<u32, u64>,
    /// The I/O suspensions of each device.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub suspensions: BTreeMap<u32, Suspensions>,
    /// Resources that temporarily allow two primaries, regardless of their connection options.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "loans")]
    pub dual_primary_grants: BTreeMap<String, DualPrimaryGrant>,
    /// The resources with `auto-promote yes`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub auto_promote: BTreeMap<String, AutoPromoteState>,
}

/// The persisted `auto-promote` state of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AutoPromoteState {
    /// `auto-promote-timeout`, in tenths of a second.
    pub timeout_tenths: u32,
    /// A write has promoted the resource, so it is demoted once it is idle.
    pub is_promoted: bool,
}

impl AutoPromoteState {
    /// How long a request waits for the peer to be demoted.
    pub fn timeout(self) -> Duration {
        Duration::from_millis(u64::from(self.timeout_tenths) * 100)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StateFileContents {
    #[serde(rename = "kept")]
    config: PersistedConfig,
}

impl Stored for StateFileContents {
    const VERSION: u32 = 1;
}

/// A configured device.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PersistedVolume<'k> {
    /// Its number in the resource.
    pub number: u16,
    /// Its minor number on the node.
    pub minor: u32,
    /// Its disk, metadata location and disk options.
    pub disk: Option<(&'k str, &'k MetaDisk, &'k DiskOptions)>,
}

/// A configured connection, whether or not it is established.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PersistedConnection<'k> {
    /// The local address.
    pub local: &'k HostAddress,
    /// The peer's address.
    pub peer: &'k HostAddress,
    /// Its options.
    pub options: &'k NetOptions,
}

impl PersistedConfig {
    /// The file in which a daemon saves its configuration for the next one. It does not survive a reboot.
    pub const FILE: &str = "/run/plinth/replicas.json";

    /// Reads the main file, without the journal.
    pub(crate) fn read_main_file(root: &Root) -> Result<Option<PersistedConfig>, StateError> {
        Ok(state::read(&root.join(PersistedConfig::FILE))?.map(|StateFileContents { config }| config))
    }

    /// Saves the configuration for the next daemon.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(self, root: &Root) -> Result<(), StateError> {
        // The file may contain a shared secret.
        state::write(&root.join(PersistedConfig::FILE), &StateFileContents { config: self }, 0o600)
    }

    /// The files or devices below a replicated device: its disk and its external metadata.
    pub fn backing_paths(&self, wanted: u32) -> Vec<String> {
        let Some((disk, meta_disk, _)) = self.disk(wanted) else { return Vec::new() };
        let external = match meta_disk {
            MetaDisk::Internal => None,
            MetaDisk::Dedicated(path) | MetaDisk::Indexed(path, _) => Some(path.clone()),
        };

        iter::once(disk.to_owned()).chain(external).collect()
    }

    /// A device's disk, metadata location and disk options.
    pub fn disk(&self, wanted: u32) -> Option<(&str, &MetaDisk, &DiskOptions)> {
        self.requests.iter().find_map(|request| match request {
            ReplicatorRequest::Attach { minor, disk, meta_disk, options } if *minor == wanted => {
                Some((disk.as_str(), meta_disk, options))
            }
            _ => None,
        })
    }

    /// The minor numbers of all devices.
    pub fn minors(&self) -> impl Iterator<Item = u32> {
        self.requests.iter().filter_map(|request| match request {
            ReplicatorRequest::NewMinor { minor, .. } => Some(*minor),
            _ => None,
        })
    }

    /// The name of a device's resource.
    pub fn resource_of(&self, wanted: u32) -> Option<&str> {
        self.requests.iter().find_map(|request| match request {
            ReplicatorRequest::NewMinor { resource, minor, .. } if *minor == wanted => {
                Some(resource.as_str())
            }
            _ => None,
        })
    }

    /// The names and options of all resources, in creation order.
    pub fn resources(&self) -> impl Iterator<Item = (&str, &ResourceOptions)> {
        self.requests.iter().filter_map(|request| match request {
            ReplicatorRequest::NewResource { resource, options } => Some((resource.as_str(), options)),
            _ => None,
        })
    }

    /// The volumes of a resource.
    pub fn volumes(&self, name: &str) -> Vec<PersistedVolume<'_>> {
        let of_resource = |request: &ReplicatorRequest| match request {
            ReplicatorRequest::NewMinor { resource, minor, volume } if resource == name => {
                Some((*volume, *minor))
            }
            _ => None,
        };

        let found = self.requests.iter().filter_map(of_resource);
        found.map(|(number, minor)| PersistedVolume { number, minor, disk: self.disk(minor) }).collect()
    }

    /// Whether a device is configured as primary.
    pub fn is_primary(&self, wanted: u32) -> bool {
        let is_match = |request: &ReplicatorRequest| matches!(request, ReplicatorRequest::Device { minor, action: DeviceAction::Primary { .. } } if *minor == wanted);
        self.requests.iter().any(is_match)
    }

    /// Whether a write has promoted a device's resource, so that it is demoted once it is idle.
    pub fn is_auto_promoted(&self, minor: u32) -> bool {
        self.auto_promote
            .iter()
            .any(|(name, state)| state.is_promoted && self.resource_of(minor) == Some(name))
    }

    /// Whether `suspend-io` is in force for a device.
    pub fn is_suspended(&self, minor: u32) -> bool {
        self.suspensions.get(&minor).is_some_and(Suspensions::is_io_suspended)
    }

    /// The connection of a resource.
    pub fn connection(&self, name: &str) -> Option<PersistedConnection<'_>> {
        self.requests.iter().find_map(|request| match request {
            ReplicatorRequest::Connect { resource, local, peer, options, .. } if resource == name => {
                Some(PersistedConnection { local, peer, options })
            }
            _ => None,
        })
    }

    /// Records a request that has succeeded.
    pub(crate) fn record_request(&mut self, request: &ReplicatorRequest) {
        let all = &mut self.requests;
        match request {
            ReplicatorRequest::NewResource { resource, .. } => {
                let is_match =
                    |r: &ReplicatorRequest| matches!(r, ReplicatorRequest::NewResource { resource: other, .. } if other == resource);
                if !all.iter().any(is_match) {
                    all.push(request.clone());
                }
            }
            ReplicatorRequest::NewMinor { .. } => {
                if !all.contains(request) {
                    all.push(request.clone());
                }
            }
            ReplicatorRequest::Attach { minor, .. } => {
                match all.iter_mut().find(|r| matches!(r, ReplicatorRequest::Attach { minor: other, .. } if other == minor)) {
                    Some(earlier) => earlier.clone_from(request),
                    None => all.push(request.clone()),
                }
            }
            ReplicatorRequest::AutoPromote { resource, timeout_tenths } => self.set_auto_promote(resource, *timeout_tenths),
            // A dry run is not persisted.
            ReplicatorRequest::Connect { tentative: true, .. } => {}
            ReplicatorRequest::Connect { resource, .. } => {
                all.retain(|r| !matches!(r, ReplicatorRequest::Connect { resource: other, .. } if other == resource));
                let mut persisted = request.clone();
                if let ReplicatorRequest::Connect { discard_my_data, .. } = &mut persisted {
                    // This flag applies to one connection only.
                    *discard_my_data = false;
                }

                all.push(persisted);
            }
            ReplicatorRequest::Disconnect { local, .. } => {
                all.retain(|r| !matches!(r, ReplicatorRequest::Connect { local: other, .. } if other == local));
            }
            ReplicatorRequest::Detach { minor, .. } => {
                all.retain(|r| !matches!(r, ReplicatorRequest::Attach { minor: other, .. } if other == minor));
            }
            ReplicatorRequest::Device { minor, action: DeviceAction::Primary { .. } } => {
                let persisted = ReplicatorRequest::Device { minor: *minor, action: DeviceAction::Primary { force: false } };
                if !all.contains(&persisted) {
                    all.push(persisted);
                }
            }
            ReplicatorRequest::Device { minor, action: DeviceAction::Secondary } => {
                all.retain(|r| !matches!(r, ReplicatorRequest::Device { minor: other, .. } if other == minor));
            }
            ReplicatorRequest::ResourceOptions { .. } | ReplicatorRequest::DiskOptions { .. } | ReplicatorRequest::NetOptions { .. } => {
                for recorded in all.iter_mut() {
                    apply_option_changes(recorded, request);
                }
            }
            ReplicatorRequest::Down { resource } | ReplicatorRequest::DelResource { resource } => self.remove_resource(resource),
            ReplicatorRequest::DelMinor { minor: deleted, .. } => all.retain(|r| {
                !matches!(r, ReplicatorRequest::NewMinor { minor, .. } | ReplicatorRequest::Attach { minor, .. } | ReplicatorRequest::Device { minor, .. }
                    if minor == deleted)
            }),
            ReplicatorRequest::Device { minor, action: DeviceAction::Resize { size_sectors, .. } } => {
                for recorded in all {
                    if let ReplicatorRequest::Attach { minor: wanted, options, .. } = recorded
                        && wanted == minor
                    {
                        options.size_sectors = *size_sectors;
                    }
                }
            }
            ReplicatorRequest::Status { .. } | ReplicatorRequest::Device { .. } => {}
        }
    }

    fn set_auto_promote(&mut self, name: &str, timeout_tenths: Option<u32>) {
        let is_promoted = self.auto_promote.remove(name).is_some_and(|state| state.is_promoted);
        let state = timeout_tenths.map(|timeout_tenths| AutoPromoteState { timeout_tenths, is_promoted });
        self.auto_promote.extend(state.map(|state| (name.to_owned(), state)));
    }

    /// Removes a resource and all requests for its devices.
    fn remove_resource(&mut self, name: &str) {
        self.auto_promote.remove(name);
        let minors: Vec<u32> = self.volumes(name).iter().map(|volume| volume.minor).collect();
        self.requests.retain(|request| match request {
            ReplicatorRequest::NewResource { resource, .. } | ReplicatorRequest::Connect { resource, .. } => {
                resource != name
            }
            ReplicatorRequest::NewMinor { minor, .. }
            | ReplicatorRequest::Attach { minor, .. }
            | ReplicatorRequest::Device { minor, .. } => !minors.contains(minor),
            _ => true,
        });
    }
}

/// Applies the option changes in `update` to `recorded`. The values are valid, because the engine has accepted them.
fn apply_option_changes(recorded: &mut ReplicatorRequest, update: &ReplicatorRequest) {
    let applied = match (recorded, update) {
        (
            ReplicatorRequest::NewResource { resource, options },
            ReplicatorRequest::ResourceOptions { resource: wanted, changes },
        ) if resource == wanted => options.apply(changes),
        (
            ReplicatorRequest::Attach { minor, options, .. },
            ReplicatorRequest::DiskOptions { minor: wanted, changes },
        ) if minor == wanted => {
            // `disk-options` cannot change these options, so keep their values.
            let size = options.size_sectors;
            let max_bio_bvecs = options.max_bio_bvecs;
            let result = options.apply(changes);
            options.size_sectors = size;
            options.max_bio_bvecs = max_bio_bvecs;
            result
        }
        (
            ReplicatorRequest::Connect { local, peer, options, .. },
            ReplicatorRequest::NetOptions { local: other_local, peer: other_peer, changes },
        ) if (&*local, &*peer) == (other_local, other_peer) => {
            let is_permanent = options.allow_two_primaries;
            let result = options.apply(changes);

            // A temporary allowance is not part of the configuration, because it expires automatically.
            options.allow_two_primaries &=
                !is_temporary_grant(changes, is_permanent, options.allow_two_primaries);
            result
        }
        _ => Ok(()),
    };
    if let Err(e) = applied {
        tracing::error!(error = %e, "cannot record an option change; the next daemon will not apply it");
    }
}
