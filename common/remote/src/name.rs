//! Parses and compares the names of remote disks.

use std::io;
use std::time::Duration;

use crate::error::{NotShareable, RemoteError, RemoteErrorReason};
use crate::{nbd, rbd};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RemoteAddress {
    Nbd(nbd::ExportAddress),
    Rbd(rbd::ImageAddress),
}

/// Whether `name` is meant as a remote disk and not as a path. It may still be invalid.
pub fn is_name(name: &str) -> bool {
    ["nbd:", "nbd+", "nbds:", "nbds+", "rbd:"].iter().any(|scheme| name.starts_with(scheme))
        && name.contains(':')
}

/// Whether `name` is meant as a Ceph image. It may still be invalid.
pub fn is_image(name: &str) -> bool {
    name.starts_with("rbd:")
}

fn image_address(name: &str) -> io::Result<rbd::ImageAddress> {
    match RemoteAddress::of(name).map_err(io::Error::other)? {
        RemoteAddress::Rbd(address) => Ok(address),
        RemoteAddress::Nbd(_) => Err(io::Error::other(format!("{name} is not a Ceph image"))),
    }
}

/// Succeeds if this host can read a Ceph image at `offset`. It uses a new client, and does not disturb the image's user.
pub fn probe_image(name: &str, offset: u64, timeout: Duration) -> io::Result<()> {
    rbd::probe(&image_address(name)?, offset, timeout)
}

/// Succeeds if this host's client for a Ceph image may blocklist another one.
pub fn probe_blocklisting(name: &str, timeout: Duration) -> io::Result<()> {
    rbd::probe_blocklisting(&image_address(name)?, timeout)
}

/// The log of fences in the object `object`, next to the Ceph image `name`.
pub fn fence_log(name: &str, object: &str) -> io::Result<rbd::FenceLog> {
    Ok(rbd::FenceLog { address: image_address(name)?, object: object.to_owned() })
}

/// Checks that several nodes may write to this disk concurrently.
pub fn check_shared(name: &str) -> Result<(), NotShareable> {
    match RemoteAddress::of(name) {
        Ok(RemoteAddress::Nbd(_)) => Err(NotShareable(name.to_owned())),
        _ => Ok(()),
    }
}

/// Returns a name for the disk that is the same on all nodes, whichever address and client identity they use. Disks on different
/// servers may have the same common name.
pub fn common_name(name: &str) -> Option<String> {
    Some(match RemoteAddress::of(name).ok()? {
        RemoteAddress::Nbd(nbd::ExportAddress { export, .. }) => format!("nbd:{export}"),
        RemoteAddress::Rbd(rbd::ImageAddress { pool, namespace, image, .. }) => {
            format!("rbd:{pool}/{namespace}/{image}")
        }
    })
}

/// Validates the syntax of a name, without contacting a server.
pub fn check(name: &str) -> Result<(), RemoteError> {
    RemoteAddress::of(name).map(drop)
}

/// Whether both names refer to the same remote disk.
pub fn is_same(one: &str, other: &str) -> bool {
    RemoteAddress::of(one)
        .is_ok_and(|one| RemoteAddress::of(other).is_ok_and(|other| one.disk() == other.disk()))
}

/// The fuzz entry point for tests/fuzz.
#[cfg(feature = "fuzzing")]
pub fn fuzz_name(input: &[u8]) {
    let name = String::from_utf8_lossy(input);
    assert_eq!(is_same(&name, &name), check(&name).is_ok());
    assert!(is_name(&name) || check(&name).is_err());
}

impl RemoteAddress {
    pub fn of(name: &str) -> Result<RemoteAddress, RemoteError> {
        match name.strip_prefix("rbd:") {
            // Omit the options from the message, because a user may have put a secret key there.
            Some(rest) => {
                let image = rest.split(':').next().unwrap_or_default();
                name.parse().map(RemoteAddress::Rbd).map_err(|error| RemoteError {
                    name: format!("rbd:{image}"),
                    reason: RemoteErrorReason::RbdAddress(error),
                })
            }
            None => name.parse().map(RemoteAddress::Nbd).map_err(|error| RemoteError {
                name: name.to_owned(),
                reason: RemoteErrorReason::NbdAddress(error),
            }),
        }
    }

    /// Returns the normalized address, which is the same for all names of a disk.
    pub fn disk(&self) -> RemoteAddress {
        let timeout = Duration::ZERO;
        match self.clone() {
            RemoteAddress::Nbd(address) => RemoteAddress::Nbd(nbd::ExportAddress { timeout, ..address }),
            RemoteAddress::Rbd(address) => RemoteAddress::Rbd(rbd::ImageAddress { timeout, ..address }),
        }
    }

    /// Whether both disks are on the same server or cluster.
    pub fn shares_server_with(&self, other: &RemoteAddress) -> bool {
        match (self, other) {
            (RemoteAddress::Nbd(one), RemoteAddress::Nbd(other)) => one.server == other.server,
            (RemoteAddress::Rbd(one), RemoteAddress::Rbd(other)) => {
                (&one.conf, &one.cluster) == (&other.conf, &other.cluster)
            }
            _ => false,
        }
    }

    /// Describes the disk for people.
    pub fn description(&self) -> String {
        match self {
            RemoteAddress::Nbd(address) => format!("an export of the NBD server at {}", address.server),
            RemoteAddress::Rbd(rbd::ImageAddress { snapshot, pool, cluster, id, .. }) => {
                let kind = if snapshot.is_some() { "a snapshot" } else { "an image" };
                format!("{kind} in pool {pool} of Ceph cluster {cluster}, opened as client.{id}")
            }
        }
    }
}
