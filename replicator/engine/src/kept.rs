//! What makes the resources what they are: the calls that made them, brought up to date by those that changed them.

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

/// See the module. The next process makes the resources from it, `drbdsetup show` prints it, and `drbdadm adjust` compares it with the
/// file.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Kept {
    /// The calls, in order.
    pub requests: Vec<Request>,
    /// Bytes that the disks of devices had, by which their metadata are found after they grew.
    #[serde(default)]
    pub disk_bytes: BTreeMap<u32, u64>,
    /// For whom requests to devices wait.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub suspensions: BTreeMap<u32, Suspensions>,
    /// Resources that may have two primaries for now, whatever their connections' options say.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub loans: BTreeMap<String, Loan>,
}

/// What the file of a node's resources holds.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Resources {
    kept: Kept,
}

impl Stored for Resources {
    const VERSION: u32 = 1;
}

/// A device that there is.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct KeptVolume<'k> {
    /// Its number in the resource.
    pub number: u16,
    /// Its number on the node.
    pub minor: u32,
    /// Its disk, where that has its metadata, and its options.
    pub disk: Option<(&'k str, &'k MetaDisk, &'k DiskOptions)>,
}

/// A connection that there is, or is to be.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct KeptConnection<'k> {
    /// Where the node listens.
    pub local: &'k Address,
    /// Where the peer does.
    pub peer: &'k Address,
    /// Its options.
    pub options: &'k NetOptions,
}

impl Kept {
    /// Where a daemon keeps it for the next one, until the machine starts anew.
    pub const FILE: &str = "/run/plinth/replicas.json";

    /// What the last daemon had.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn load(root: &Root) -> Result<Option<Kept>, StateError> {
        let Some(Resources { mut kept }) = state::read(&root.join(Kept::FILE))? else { return Ok(None) };
        crate::journal::replay(root, &mut kept)?;
        Ok(Some(kept))
    }

    /// Keeps it for the next one.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn save(self, root: &Root) -> Result<(), StateError> {
        // It may have a shared secret.
        state::write(&root.join(Kept::FILE), &Resources { kept: self }, 0o600)
    }

    /// The files and devices that a replicated device lies on: its disk, and where its metadata are.
    pub fn below(&self, of: u32) -> Vec<String> {
        let Some((disk, meta_disk, _)) = self.disk(of) else { return Vec::new() };
        let apart = match meta_disk {
            MetaDisk::Internal => None,
            MetaDisk::Whole(path) | MetaDisk::Indexed(path, _) => Some(path.clone()),
        };
        iter::once(disk.to_owned()).chain(apart).collect()
    }

    /// The disk of a device, where its metadata are, and its options.
    pub fn disk(&self, of: u32) -> Option<(&str, &MetaDisk, &DiskOptions)> {
        self.requests.iter().find_map(|request| match request {
            Request::Attach { minor, disk, meta_disk, options } if *minor == of => {
                Some((disk.as_str(), meta_disk, options))
            }
            _ => None,
        })
    }

    /// All devices, by their numbers.
    pub fn minors(&self) -> impl Iterator<Item = u32> {
        self.requests.iter().filter_map(|request| match request {
            Request::NewMinor { minor, .. } => Some(*minor),
            _ => None,
        })
    }

    /// Resources by their names, in the order in which they were made.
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

    /// Whether a device is a primary's.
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

    /// After `request` was carried out.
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
            // Whoever asks for that does not want it to stay.
            Request::Connect { tentative: true, .. } => {}
            Request::Connect { resource, .. } => {
                all.retain(|r| !matches!(r, Request::Connect { resource: other, .. } if other == resource));
                let mut again = request.clone();
                if let Request::Connect { discard_my_data, .. } = &mut again {
                    // That was a wish for one connection.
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

    /// Takes a resource out, with all that was about its devices.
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

/// Options of `made` are what `by` made of them. The engine has taken these values: they are right.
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
            // They count from the moment at which the disk was attached.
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
            // That is no part of the configuration: it ends by itself.
            options.allow_two_primaries &= !lends(changes, stands, options.allow_two_primaries);
            done
        }
        _ => Ok(()),
    };
}
