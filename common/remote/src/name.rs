//! What a name stands for.

use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    Nbd(nbd::Address),
    Rbd(rbd::Address),
}

/// Whether it is meant as the name of a remote disk, and not as a path. It may still be wrong.
pub fn is_name(name: &str) -> bool {
    ["nbd:", "nbd+", "nbds:", "nbds+", "rbd:"].iter().any(|scheme| name.starts_with(scheme))
        && name.contains(':')
}

/// Refuses a disk that several nodes must not write to at a time.
pub fn check_shared(name: &str) -> Result<(), String> {
    match Address::of(name) {
        Ok(Address::Nbd(_)) => Err(format!(
            "{name} is an NBD export, which is for one node at a time: after a break, a node would write again what another one has overwritten"
        )),
        _ => Ok(()),
    }
}

/// What each node calls the disk, by whichever address and as whichever client it gets there. Disks of other servers may be called the same.
pub fn common_name(name: &str) -> Option<String> {
    Some(match Address::of(name).ok()? {
        Address::Nbd(nbd::Address { export, .. }) => format!("nbd:{export}"),
        Address::Rbd(rbd::Address { pool, namespace, image, .. }) => {
            format!("rbd:{pool}/{namespace}/{image}")
        }
    })
}

/// Says what is wrong with a name, without asking anybody.
pub fn check(name: &str) -> Result<(), String> {
    Address::of(name).map(drop)
}

/// Whether both are names of one remote disk.
pub fn is_same(one: &str, other: &str) -> bool {
    Address::of(one).is_ok_and(|one| Address::of(other).is_ok_and(|other| one.disk() == other.disk()))
}

/// For tests/fuzz.
#[cfg(feature = "fuzzing")]
pub fn fuzz_name(input: &[u8]) {
    let name = String::from_utf8_lossy(input);
    assert_eq!(is_same(&name, &name), check(&name).is_ok());
    assert!(is_name(&name) || check(&name).is_err());
}

impl Address {
    pub fn of(name: &str) -> Result<Address, String> {
        match name.strip_prefix("rbd:") {
            // Somebody may have taken a key for an option.
            Some(rest) => {
                let image = rest.split(':').next().unwrap_or_default();
                name.parse().map(Address::Rbd).map_err(|why| format!("rbd:{image}: {why}"))
            }
            None => name.parse().map(Address::Nbd).map_err(|why| format!("{name}: {why}")),
        }
    }

    /// The same for all names of a disk.
    pub fn disk(&self) -> Address {
        let timeout = Duration::ZERO;
        match self.clone() {
            Address::Nbd(address) => Address::Nbd(nbd::Address { timeout, ..address }),
            Address::Rbd(address) => Address::Rbd(rbd::Address { timeout, ..address }),
        }
    }

    /// Whether one server, or one cluster, has both.
    pub fn is_beside(&self, other: &Address) -> bool {
        match (self, other) {
            (Address::Nbd(one), Address::Nbd(other)) => one.server == other.server,
            (Address::Rbd(one), Address::Rbd(other)) => {
                (&one.conf, &one.cluster) == (&other.conf, &other.cluster)
            }
            _ => false,
        }
    }

    /// In words.
    pub fn about(&self) -> String {
        match self {
            Address::Nbd(address) => format!("an export of the NBD server at {}", address.server),
            Address::Rbd(rbd::Address { snapshot, pool, cluster, id, .. }) => {
                let what = if snapshot.is_some() { "a snapshot" } else { "an image" };
                format!("{what} in the pool {pool} of the Ceph cluster {cluster}, as client.{id}")
            }
        }
    }
}
