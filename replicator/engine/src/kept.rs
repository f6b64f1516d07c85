//! The persisted configuration: the requests that created the resources, updated by those that changed them.

use base::Root;
use replicator_conf::options::{DiskOptions, NetOptions, ResourceOptions};
use replicator_conf::request::{Action, Request};
use replicator_conf::{Address, MetaDisk};
use serde::{Deserialize, Serialize};
use state::{StateError, Stored};
use std::collections::BTreeMap;
use std::iter;

use crate::loans::{Loan, lends};
use crate::suspensions::Suspensions;

/// The persisted configuration. The next process restores the resources from it, `drbdsetup show` prints it, and `drbdadm adjust`
/// compares it with drbd.conf.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Kept {
    /// The requests, in order.
    pub requests: Vec<Request>,
    /// The last known size of each device's disk, used to find its metadata after the disk grows.
    #[serde(default)]
    pub disk_bytes: BTreeMap<u32, u64>,
    /// The I/O suspensions of each device.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub suspensions: BTreeMap<u32, Suspensions>,
    /// Resources that temporarily allow two primaries, regardless of their connection options.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub loans: BTreeMap<String, Loan>,
}

/// The contents of the state file.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Resources {
    kept: Kept,
}

impl Stored for Resources {
    const VERSION: u32 = 1;
}

/// A configured device.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct KeptVolume<'k> {
    /// Its number in the resource.
    pub number: u16,
    /// Its minor number on the node.
    pub minor: u32,
    /// Its disk, metadata location and disk options.
    pub disk: Option<(&'k str, &'k MetaDisk, &'k DiskOptions)>,
}

/// A configured connection, whether or not it is established.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct KeptConnection<'k> {
    /// The local address.
    pub local: &'k Address,
    /// The peer's address.
    pub peer: &'k Address,
    /// Its options.
    pub options: &'k NetOptions,
}

impl Kept {
    /// The file in which a daemon saves its configuration for the next one. It does not survive a reboot.
    pub const FILE: &str = "/run/plinth/replicas.json";

    /// Loads the previous daemon's configuration.
    ///
    /// # Errors
    /// The state cannot be read.
    pub fn load(root: &Root) -> Result<Option<Kept>, StateError> {
        let Some(Resources { mut kept }) = state::read(&root.join(Kept::FILE))? else { return Ok(None) };
        crate::journal::replay(root, &mut kept)?;
        Ok(Some(kept))
    }

    /// Saves the configuration for the next daemon.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(self, root: &Root) -> Result<(), StateError> {
        // The file may contain a shared secret.
        state::write(&root.join(Kept::FILE), &Resources { kept: self }, 0o600)
    }

    /// The files or devices below a replicated device: its disk and its external metadata.
    pub fn below(&self, of: u32) -> Vec<String> {
        let Some((disk, meta_disk, _)) = self.disk(of) else { return Vec::new() };
        let apart = match meta_disk {
            MetaDisk::Internal => None,
            MetaDisk::Whole(path) | MetaDisk::Indexed(path, _) => Some(path.clone()),
        };
        iter::once(disk.to_owned()).chain(apart).collect()
    }

    /// A device's disk, metadata location and disk options.
    pub fn disk(&self, of: u32) -> Option<(&str, &MetaDisk, &DiskOptions)> {
        self.requests.iter().find_map(|request| match request {
            Request::Attach { minor, disk, meta_disk, options } if *minor == of => {
                Some((disk.as_str(), meta_disk, options))
            }
            _ => None,
        })
    }

    /// The minor numbers of all devices.
    pub fn minors(&self) -> impl Iterator<Item = u32> {
        self.requests.iter().filter_map(|request| match request {
            Request::NewMinor { minor, .. } => Some(*minor),
            _ => None,
        })
    }

    /// The names and options of all resources, in creation order.
    pub fn resources(&self) -> impl Iterator<Item = (&str, &ResourceOptions)> {
        self.requests.iter().filter_map(|request| match request {
            Request::NewResource { resource, options } => Some((resource.as_str(), options)),
            _ => None,
        })
    }

    /// The volumes of a resource.
    pub fn volumes(&self, name: &str) -> Vec<KeptVolume<'_>> {
        let of_it = |request: &Request| match request {
            Request::NewMinor { resource, minor, volume } if resource == name => Some((*volume, *minor)),
            _ => None,
        };
        let found = self.requests.iter().filter_map(of_it);
        found.map(|(number, minor)| KeptVolume { number, minor, disk: self.disk(minor) }).collect()
    }

    /// Whether a device is configured as primary.
    pub fn is_primary(&self, of: u32) -> bool {
        let is_it = |request: &Request| matches!(request, Request::Device { minor, action: Action::Primary { .. } } if *minor == of);
        self.requests.iter().any(is_it)
    }

    /// Whether `suspend-io` is in force for a device.
    pub fn is_suspended(&self, minor: u32) -> bool {
        self.suspensions.get(&minor).is_some_and(Suspensions::hold)
    }

    /// The connection of a resource.
    pub fn connection(&self, name: &str) -> Option<KeptConnection<'_>> {
        self.requests.iter().find_map(|request| match request {
            Request::Connect { resource, local, peer, options, .. } if resource == name => {
                Some(KeptConnection { local, peer, options })
            }
            _ => None,
        })
    }

    /// Records a request that has succeeded.
    pub(crate) fn note(&mut self, request: &Request) {
        let all = &mut self.requests;
        match request {
            Request::NewResource { resource, .. } => {
                let is_it =
                    |r: &Request| matches!(r, Request::NewResource { resource: other, .. } if other == resource);
                if !all.iter().any(is_it) {
                    all.push(request.clone());
                }
            }
            Request::NewMinor { .. } => {
                if !all.contains(request) {
                    all.push(request.clone());
                }
            }
            Request::Attach { minor, .. } => {
                match all.iter_mut().find(|r| matches!(r, Request::Attach { minor: other, .. } if other == minor)) {
                    Some(earlier) => earlier.clone_from(request),
                    None => all.push(request.clone()),
                }
            }
            // A dry run is not persisted.
            Request::Connect { tentative: true, .. } => {}
            Request::Connect { resource, .. } => {
                all.retain(|r| !matches!(r, Request::Connect { resource: other, .. } if other == resource));
                let mut again = request.clone();
                if let Request::Connect { discard_my_data, .. } = &mut again {
                    // This flag applies to one connection only.
                    *discard_my_data = false;
                }
                all.push(again);
            }
            Request::Disconnect { local, .. } => {
                all.retain(|r| !matches!(r, Request::Connect { local: other, .. } if other == local));
            }
            Request::Detach { minor, .. } => {
                all.retain(|r| !matches!(r, Request::Attach { minor: other, .. } if other == minor));
            }
            Request::Device { minor, action: Action::Primary { .. } } => {
                let again = Request::Device { minor: *minor, action: Action::Primary { force: false } };
                if !all.contains(&again) {
                    all.push(again);
                }
            }
            Request::Device { minor, action: Action::Secondary } => {
                all.retain(|r| !matches!(r, Request::Device { minor: other, .. } if other == minor));
            }
            Request::ResourceOptions { .. } | Request::DiskOptions { .. } | Request::NetOptions { .. } => {
                all.iter_mut().for_each(|made| change(made, request));
            }
            Request::Down { resource } | Request::DelResource { resource } => self.forget(resource),
            Request::DelMinor { minor: gone } => all.retain(|r| {
                !matches!(r, Request::NewMinor { minor, .. } | Request::Attach { minor, .. } | Request::Device { minor, .. }
                    if minor == gone)
            }),
            Request::Device { minor, action: Action::Resize { size_sectors, .. } } => {
                for made in all {
                    if let Request::Attach { minor: of, options, .. } = made
                        && of == minor
                    {
                        options.size_sectors = *size_sectors;
                    }
                }
            }
            Request::Status { .. } | Request::Device { .. } => {}
        }
    }

    /// Removes a resource and all requests for its devices.
    fn forget(&mut self, name: &str) {
        let minors: Vec<u32> = self.volumes(name).iter().map(|volume| volume.minor).collect();
        self.requests.retain(|request| match request {
            Request::NewResource { resource, .. } | Request::Connect { resource, .. } => resource != name,
            Request::NewMinor { minor, .. }
            | Request::Attach { minor, .. }
            | Request::Device { minor, .. } => !minors.contains(minor),
            _ => true,
        });
    }
}

/// Applies the option changes in `by` to `made`. The values are valid, because the engine has accepted them.
fn change(made: &mut Request, by: &Request) {
    let _ = match (made, by) {
        (Request::NewResource { resource, options }, Request::ResourceOptions { resource: of, changes })
            if resource == of =>
        {
            options.apply(changes)
        }
        (Request::Attach { minor, options, .. }, Request::DiskOptions { minor: of, changes })
            if minor == of =>
        {
            // These options apply only when the disk is attached.
            let (size, parts) = (options.size_sectors, options.max_bio_bvecs);
            let done = options.apply(changes);
            (options.size_sectors, options.max_bio_bvecs) = (size, parts);
            done
        }
        (
            Request::Connect { local, peer, options, .. },
            Request::NetOptions { local: near, peer: far, changes },
        ) if (&*local, &*peer) == (near, far) => {
            let stands = options.allow_two_primaries;
            let done = options.apply(changes);
            // A temporary allowance is not part of the configuration, because it expires automatically.
            options.allow_two_primaries &= !lends(changes, stands, options.allow_two_primaries);
            done
        }
        _ => Ok(()),
    };
}
