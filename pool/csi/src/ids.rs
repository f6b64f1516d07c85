//! The IDs of volumes, snapshots and nodes. Kubernetes stores them, so their syntax cannot change.

use std::fmt;

use anyhow::Context as _;
use pool_catalog::{Transport, names};
use sha2::{Digest, Sha256};
use tonic::Status;

use crate::CsiResult;

pub const VOLUME_PREFIX: &str = pool_catalog::names::CSI_VOLUME_PREFIX;
pub const SNAPSHOT_PREFIX: &str = "csi-snapshot.";
const REPLAY_COPY_PREFIX: &str = "csi-replay.";
/// The key of the CHAP secret in the secrets of publish and stage requests.
pub const CHAP_SECRET: &str = "chap-secret";
const DIGEST_BYTES: usize = 20;
/// No node's name has an underscore, so this cannot produce another node's host.
const NVME_HOST_SUFFIX: &str = "_nvme";
const SHORT_DIGEST_BYTES: usize = 8;

pub fn required<'a>(field: &str, value: &'a str) -> CsiResult<&'a str> {
    Some(value)
        .filter(|value| !value.is_empty())
        .ok_or_else(|| Status::invalid_argument(format!("{field} is missing")))
}

/// Returns `prefix` and `name`, or a digest in place of a name that a pool would reject.
pub fn object_name(prefix: &str, name: &str) -> String {
    let plain = Some(format!("{prefix}{name}")).filter(|plain| names::check("object", plain).is_ok());
    plain.unwrap_or_else(|| format!("{prefix}{}", base::hex::encode(&Sha256::digest(name)[..DIGEST_BYTES])))
}

/// `POOL/VOLUME`.
pub struct VolumeId {
    pub pool: String,
    pub name: String,
}

impl VolumeId {
    fn parse(kind: &str, id: &str, is_snapshot: bool) -> CsiResult<VolumeId> {
        let (pool, name) = required(&format!("the {kind} ID"), id)?.split_once('/').unwrap_or_default();
        if names::check_pool(pool).and(names::check(kind, name)).is_err()
            || name.starts_with(SNAPSHOT_PREFIX) != is_snapshot
        {
            return Err(Status::not_found(format!(
                "there is no {kind} {id:?}; an ID has the form POOL/NAME"
            )));
        }

        Ok(VolumeId { pool: pool.to_owned(), name: name.to_owned() })
    }

    pub fn volume(id: &str) -> CsiResult<VolumeId> {
        VolumeId::parse("volume", id, false)
    }

    pub fn snapshot(id: &str) -> CsiResult<VolumeId> {
        VolumeId::parse("snapshot", id, true)
    }

    pub fn api_path(&self) -> String {
        format!("pools/{}/volumes/{}", self.pool, self.name)
    }

    pub fn mapping_path(&self, host: &str) -> String {
        format!("{}/mappings/{host}", self.api_path())
    }

    /// The clone in which a read-only host replays this volume's journal.
    pub fn replay_copy(&self, host: &str) -> VolumeId {
        // No name can contain a slash, so the result is always a digest.
        let name = object_name(REPLAY_COPY_PREFIX, &format!("{}/{host}", self.name));
        VolumeId { pool: self.pool.clone(), name }
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.pool, self.name)
    }
}

/// The HOST in a node's ID.
pub fn node_host(prefix: &str, node: &str) -> anyhow::Result<String> {
    anyhow::ensure!(!node.is_empty(), "--node must not be empty");
    let host = object_name(prefix, node);

    names::check("host", &host).context("invalid --host-prefix")?;
    Ok(host)
}

/// The name of a node's host in the pools. A node has one host for each transport, so that it keeps its volumes when it switches.
pub fn transport_host(host: &str, transport: Transport) -> String {
    let bytes_max = names::NAME_BYTES_MAX - NVME_HOST_SUFFIX.len();

    match transport {
        Transport::Iscsi => host.to_owned(),
        Transport::Nvme if host.len() <= bytes_max => format!("{host}{NVME_HOST_SUFFIX}"),
        // The start remains, because a token may be limited to a prefix.
        Transport::Nvme => {
            let digest = base::hex::encode(&Sha256::digest(host)[..SHORT_DIGEST_BYTES]);
            format!("{host:.0$}{digest}{NVME_HOST_SUFFIX}", bytes_max - digest.len())
        }
    }
}

/// Whether a host belongs to the node with this ID. Kubernetes sends the node's current ID, even for an earlier attachment.
pub fn is_host_of(node_id: &str, name: &str) -> bool {
    node(node_id).is_ok_and(|(host, _)| name == host || name == transport_host(host, Transport::Nvme))
}

/// Splits `HOST/INITIATOR`. The ID has both, so that two nodes with the same initiator name are not mistaken for one.
pub fn node(id: &str) -> CsiResult<(&str, &str)> {
    let parts =
        required("the node ID", id)?.split_once('/').filter(|(host, _)| names::check("host", host).is_ok());
    parts.ok_or_else(|| {
        Status::not_found(format!("there is no node {id:?}; an ID has the form HOST/INITIATOR"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_owns_the_hosts_of_both_transports() {
        for id in ["csi-a/iqn.a", "csi-a/nqn.a"] {
            assert!(is_host_of(id, "csi-a") && is_host_of(id, "csi-a_nvme") && !is_host_of(id, "csi-b_nvme"));
        }
    }

    #[test]
    fn long_nvme_host_names_are_valid_and_distinct() {
        let [a, b] =
            ["a", "b"].map(|end| transport_host(&format!("csi-{}{end}", "x".repeat(58)), Transport::Nvme));

        assert!(a != b && a.starts_with("csi-") && names::check("host", &a).is_ok(), "{a}");
    }
}
