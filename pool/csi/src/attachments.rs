//! The controller's attachments, which are mappings of a volume to a node's host.
//!
//! A clone of a mounted file system can be mounted only after its journal has been replayed, which a read-only disk does not allow. A node
//! that only reads a cloned file system therefore gets a *replay copy*: a writable clone of its own, which it mounts read-only. The volume
//! itself is mapped for as long as that copy exists, so the rules for writers and for deletion apply as usual.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use pool_api::rest::Method;
use pool_catalog::api::{MapOptions, NewVolume, NvmeView, PoolView, VolumeView};
use pool_catalog::{Limits, Transport};
use tonic::Status;

use crate::CsiResult;
use crate::access::VolumeAccess;
use crate::address::{LunAddress, LunId};
use crate::controller::Controller;
use crate::ids::{self, CHAP_SECRET, VolumeId};
use crate::messages::{ControllerPublish, ControllerUnpublish, Empty, Published};
use crate::rest::found;

/// Several times the interval at which a node with multipath releases LUNs.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Controller {
    pub fn publish(&self, request: ControllerPublish) -> CsiResult<Published> {
        let ControllerPublish { volume_id, node_id, volume_capability, readonly, secrets } = request;
        let access = VolumeAccess::of(volume_capability.as_ref())?;
        let (node_host, initiator) = ids::node(&node_id)?;
        let transport = Transport::of(initiator);
        let host = ids::transport_host(node_host, transport);
        let node = (host.as_str(), initiator);
        let id = VolumeId::volume(&volume_id)?;
        let read_only = readonly || access.is_read_only;

        let VolumeView { mappings, lun: last_lun, .. } = self.api.get(&id.api_path())?;
        if mappings.iter().any(|mapping| mapping.host == node.0 && mapping.read_only != read_only) {
            return Err(Status::already_exists(format!(
                "{id} is already mapped to {} with another access mode",
                node.0
            )));
        }

        // A volume that was never mapped has no LUN.
        let (host, _) = node;
        let is_new_mapping = mappings.iter().all(|mapping| mapping.host != host);
        let may_have_old_device = is_new_mapping && last_lun != 0;
        if self.nodes_use_multipath && transport == Transport::Iscsi && may_have_old_device {
            // multipathd adds any disk with the volume's WWN to its old map, and the API does not say which LUNs were this volume's.
            self.await_release(&id.pool, node, self.stale_luns(&id.pool, node.1)?)?;
        }

        let chap = self.register_host(&id.pool, node, secrets.get(CHAP_SECRET).map(String::as_str))?;

        // A file system that one node writes is inconsistent for all others.
        let exclusive = access.is_single_node
            || access.mount.is_some() && mappings.iter().any(|mapping| !mapping.read_only);

        // A copy that has outlived its mapping is out of date.
        let is_reader = read_only && access.mount.is_some();
        if is_reader && is_new_mapping {
            self.delete_replay_copy(&id, host)?;
        }

        // The pool gives only an exclusive mapping a new LUN by itself.
        let mut options = MapOptions { read_only: Some(read_only), exclusive, lun: None };
        if may_have_old_device && !exclusive {
            options.lun = self.avoid_stale_lun(&id.pool, node, last_lun, read_only)?;
        }

        let mut volume = self.map(&id, host, &options)?;
        if is_reader && volume.source.is_some() {
            volume = self.map_replay_copy(&id, host, volume.limits)?;
        }

        let VolumeView { target, portals, nvme, lun, wwn, .. } = volume;
        let (target, portals) = match (transport, nvme) {
            (Transport::Iscsi, _) => (target, portals),
            (Transport::Nvme, Some(NvmeView { subsystem, portals })) => (subsystem, portals),
            (Transport::Nvme, None) => {
                return Err(Status::unavailable(format!("pool {} does not serve NVMe/TCP yet", id.pool)));
            }
        };

        let mut portals = portals.into_iter();
        let portal =
            portals.next().ok_or_else(|| Status::unavailable(format!("pool {} has no portal", id.pool)))?;

        let other_portals = portals.collect();
        let address =
            LunAddress { target, portal, other_portals, id: LunId { wwn, lun, transport }, chap, read_only };
        Ok(Published { publish_context: address.to_context() })
    }

    fn stale_luns(&self, pool: &str, initiator: &str) -> CsiResult<BTreeSet<u16>> {
        Ok(self.api.stale_luns(pool, initiator)?.map(|stale| stale.luns).unwrap_or_default())
    }

    /// Chooses another LUN if `lun` would revive a node's old disk.
    fn avoid_stale_lun(
        &self,
        pool: &str,
        (host, initiator): (&str, &str),
        lun: u16,
        read_only: bool,
    ) -> CsiResult<Option<u16>> {
        let mut taken = self.stale_luns(pool, initiator)?;
        if !taken.contains(&lun) {
            return Ok(None);
        }

        // In format 1, all mappings of a volume share one LUN, so a writer must wait until the old disk is gone.
        if self.api.get::<PoolView>(&format!("pools/{pool}"))?.format < Some(2) {
            if !read_only {
                self.await_release(pool, (host, initiator), [lun].into())?;
            }
            return Ok(None);
        }

        for volume in self.api.list::<VolumeView>(&format!("pools/{pool}/volumes"), "")? {
            let own = volume.mappings.iter().filter(|mapping| mapping.host == host);
            taken.extend(own.map(|mapping| mapping.lun.unwrap_or(volume.lun)));
        }

        Ok((1..u16::MAX).find(|lun| !taken.contains(lun)))
    }

    /// Waits until a node has released these stale LUNs. Their old devices could otherwise deliver the writes of an outdated mount.
    fn await_release(
        &self,
        pool: &str,
        (host, initiator): (&str, &str),
        mut awaited: BTreeSet<u16>,
    ) -> CsiResult<()> {
        let deadline = Instant::now() + RELEASE_TIMEOUT;

        while let Some(lun) = awaited.first() {
            if Instant::now() >= deadline {
                return Err(Status::failed_precondition(format!(
                    "node {host} has not released LUN {lun} of pool {pool}, so it may still have a device from an earlier \
                     attachment; see the log of the driver on that node, or if it has no such device, run `{}`",
                    base::shell_command!("plinth host release-luns {}", host)
                )));
            }

            std::thread::sleep(RELEASE_POLL_INTERVAL);
            awaited = &awaited & &self.stale_luns(pool, initiator)?;
        }
        Ok(())
    }

    /// In the reply, `lun` is this host's.
    fn map(&self, id: &VolumeId, host: &str, options: &MapOptions) -> CsiResult<VolumeView> {
        self.api.send(&Method::PUT, &id.mapping_path(host), options)
    }

    fn map_replay_copy(&self, id: &VolumeId, host: &str, limits: Limits) -> CsiResult<VolumeView> {
        let copy = id.replay_copy(host);
        if self.find(&copy)?.is_none() {
            let source = Some(id.name.clone());
            let new = NewVolume { name: copy.name.clone(), source, limits, ..NewVolume::default() };
            self.api.send::<VolumeView>(&Method::POST, &format!("pools/{}/volumes", id.pool), &new)?;
        }

        self.map(&copy, host, &MapOptions { read_only: Some(false), exclusive: true, lun: None })
    }

    fn delete_replay_copy(&self, id: &VolumeId, host: &str) -> CsiResult<()> {
        let copy = id.replay_copy(host);
        if self.find(&copy)?.is_some() {
            self.api.delete(&copy.mapping_path(host))?;
            self.api.delete(&copy.api_path())?;
        }
        Ok(())
    }

    /// When this returns, the node has no write in flight, even if it is unreachable.
    pub fn unpublish(&self, ControllerUnpublish { volume_id, node_id }: ControllerUnpublish) -> CsiResult {
        let Some(id) = found(VolumeId::volume(&volume_id))? else { return Ok(Empty {}) };
        let mut mappings = self.find(&id)?.map(|volume| volume.mappings).unwrap_or_default();
        mappings.retain(|mapping| node_id.is_empty() || ids::is_host_of(&node_id, &mapping.host));

        for mapping in mappings {
            if mapping.read_only {
                self.delete_replay_copy(&id, &mapping.host)?;
            }
            self.api.delete(&id.mapping_path(&mapping.host))?;
        }
        Ok(Empty {})
    }
}
