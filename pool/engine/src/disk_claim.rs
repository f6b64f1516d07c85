//! A node's use of a shared disk, from before the pool opens until no write of that node can arrive any more.
//!
//! | the previous owner | Ceph | a LUN |
//! |---|---|---|
//! | stopped the pool | It has closed the image, and then released the lock. | Its writes have completed. |
//! | stopped it after failed writes | It is blocklisted. | It has settled them. Otherwise, its stop fails, and it is fenced. |
//! | failed | It is fenced in any way, and blocklisted. | It is fenced. |

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use block::{FencedReads, Gate};
use pool_catalog::{ErrorKind, PoolResult};
use pool_store::layout::{self, DiskContents};

use crate::claims::{Heartbeat, Owner, PORTALS_MAX};
use crate::config::PoolConfig;
use crate::disks::{FENCED, PoolDisk};
use crate::host::PoolHost;
use crate::in_doubt::InDoubtWrites;
use crate::members::open_raw;

/// How often the serving node reads the disk's owner.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a stop waits for an image's lock to be released, which spares the next node the blocklisting.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of node names that always fit into the owner's record.
const NODES_MAX: usize = 8;

/// The right to write to a shared disk. Dropping it waits for the requests in flight.
pub(crate) struct Claim {
    /// The disk without the gate.
    disk: Rc<PoolDisk>,
    gate: Arc<Gate>,
    owner: Owner,
    last_check: Cell<Instant>,
}

/// The UUID of the pool on a disk, even if it is not formatted yet.
pub(crate) fn pool_uuid(disk: &PoolDisk) -> PoolResult<Option<String>> {
    Ok(match layout::probe(disk)? {
        DiskContents::Pool { uuid, .. } | DiskContents::Claimed(uuid) => Some(uuid),
        DiskContents::Empty | DiskContents::Other => None,
    })
}

/// This node's cluster, as an owner that is not serving the pool.
pub(crate) fn local_owner(host: &dyn PoolHost, uuid: &str) -> PoolResult<Owner> {
    let conf = host.cluster_conf().and_then(|text| ha_conf::parse(&text).ok());
    let (conf, incarnation) = conf.zip(host.cluster_incarnation()).ok_or_else(|| {
        ErrorKind::Unavailable.error("this node is not in a cluster with a valid cluster.conf")
    })?;

    let (own, others): (Vec<_>, Vec<_>) = conf.nodes.iter().partition(|node| node.id == incarnation.node);
    let nodes = own.into_iter().chain(others).take(NODES_MAX).map(|node| node.name.clone()).collect();

    Ok(Owner {
        uuid: uuid.to_owned(),
        cluster: conf.name.clone(),
        nodes,
        portals: Vec::new(),
        is_serving: false,
        is_adopted: false,
    })
}

/// This node as the owner of the pool. Fails if the disk holds something else.
fn serving_owner(host: &dyn PoolHost, config: &PoolConfig, disk: &PoolDisk) -> PoolResult<Owner> {
    let uuid = pool_uuid(disk)?.filter(|uuid| config.uuid.as_ref() == Some(uuid)).ok_or_else(|| {
        let path = &config.definition.device;
        ErrorKind::Storage.error(format!("{path} does not hold this pool, or its label is corrupt"))
    })?;
    let portals = config.portals.iter().take(PORTALS_MAX).map(|portal| portal.address.to_string());

    Ok(Owner { portals: portals.collect(), is_serving: true, ..local_owner(host, &uuid)? })
}

/// Fails if `fence_ceph` has fenced this node, which may not have noticed. It would otherwise blocklist its successor.
fn check_not_fenced(host: &dyn PoolHost) -> PoolResult {
    let conf = host.cluster_conf().and_then(|text| ha_conf::parse(&text).ok());
    let (conf, own) = conf
        .zip(host.member_incarnation())
        .ok_or_else(|| ErrorKind::Unavailable.error("this node is not a cluster member"))?;
    let devices = conf.devices.values().filter(|device| ha_conf::agent_name(device) == ha_conf::CEPH_AGENT);

    for (image, object) in devices.filter_map(|device| device.get("image").zip(device.get("object"))) {
        let is_fenced =
            remote::fence_log(image, object).and_then(|log| log.is_fenced(&own, remote::OPEN_TIMEOUT));

        if is_fenced
            .map_err(|e| ErrorKind::Unavailable.error(format!("cannot read the cluster's fences: {e}")))?
        {
            return Err(
                ErrorKind::Refused.error("another node has fenced this one; see `plinth cluster explain`")
            );
        }
    }

    Ok(())
}

impl Claim {
    pub fn take(
        host: &dyn PoolHost,
        config: &PoolConfig,
        disk: Rc<PoolDisk>,
        in_doubt: &Arc<InDoubtWrites>,
    ) -> PoolResult<Claim> {
        let mut owner = serving_owner(host, config, &disk)?;
        owner.check_not_replaced(&*disk)?;
        config.check_lease(host)?;

        if disk.remote.is_some() {
            check_not_fenced(host)?;
            disk.take_lock()?;
            // Another cluster may have adopted the pool meanwhile.
            owner.check_not_replaced(&*disk)?;
        } else {
            disk.timer.in_doubt.get_or_init(|| Arc::clone(in_doubt));
        }
        owner.is_adopted = Owner::read(&*disk, &owner.uuid)?.is_some_and(|found| found.is_adopted);
        owner.write(&*disk)?;

        Ok(Claim {
            disk,
            gate: Arc::new(Gate::new(FencedReads::Refused)),
            owner,
            last_check: Instant::now().into(),
        })
    }

    /// Opens the disk for the pool. Its requests fail once the claim has ended.
    pub fn pool_disk(&self) -> PoolResult<Rc<PoolDisk>> {
        self.disk.with_gate(&self.gate)
    }

    /// Whether this is the pool's first opening in the cluster that has adopted it.
    pub fn is_adopted(&self) -> bool {
        self.owner.is_adopted
    }

    /// Records that the pool has been opened.
    pub fn finish_adoption(&mut self) -> PoolResult {
        if !self.owner.is_adopted {
            return Ok(());
        }

        self.renew()?;
        self.owner.is_adopted = false;
        self.owner.write(&*self.disk)
    }

    /// Fails if this node has lost its path to the disk, or another cluster has taken it. The disk's own timeouts apply.
    pub fn check(&self) -> PoolResult {
        if self.last_check.get().elapsed() < CHECK_INTERVAL {
            return Ok(());
        }
        self.last_check.set(Instant::now());

        // The pool must not write while it closes: that would reach another owner's data, or fail and be in doubt.
        self.renew().and_then(|()| self.show_liveness()).inspect_err(|_| self.fence())
    }

    /// Ceph lists an image's clients, and can cut them off. On a LUN, only the heartbeat keeps another cluster from forcing its way in.
    fn show_liveness(&self) -> PoolResult {
        if self.disk.remote.is_some() { Ok(()) } else { Heartbeat::beat(&*self.disk) }
    }

    fn renew(&self) -> PoolResult {
        match Owner::read(&*self.disk, &self.owner.uuid)? {
            Some(found) if found == self.owner => Ok(()),
            Some(found) => Err(ErrorKind::Refused.error(format!("{found} has taken its disk"))),
            // The record's place moves if the disk grows.
            None => self.owner.write(&*self.disk),
        }
    }

    fn fence(&self) {
        let is_fenced = self.gate.set(FENCED);
        debug_assert!(is_fenced, "the gate has no later state");
    }

    fn drain(&self) {
        let (drained, is_drained) = std::sync::mpsc::sync_channel::<()>(0);
        self.fence();
        self.gate.when_drained(move || drop(drained));

        // This returns once the sender is dropped.
        let _ = is_drained.recv();
    }

    /// Records an orderly stop, after which another cluster may adopt the pool.
    pub fn release(self) {
        self.drain();

        let is_settled = self.disk.timer.in_doubt.get().is_none_or(|writes| writes.is_empty());
        let released = Owner { is_serving: false, ..self.owner.clone() };
        if is_settled && let Err(error) = self.renew().and_then(|()| released.write(&*self.disk)) {
            tracing::warn!(%error, "cannot record on the shared disk that its pool has stopped");
        }

        let is_image = self.disk.remote.is_some();
        drop(self);
        if is_image {
            remote::wait_closed(UNLOCK_TIMEOUT);
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.drain();
    }
}

/// Succeeds once the LUN of a closed pool can no longer execute the writes that have failed.
pub(crate) fn settle(host: &dyn PoolHost, config: &PoolConfig, writes: &InDoubtWrites) -> PoolResult {
    // An incarnation that has ended is fenced before another node starts the pool.
    if writes.is_empty() || config.check_incarnation(host).is_err() {
        return Ok(());
    }

    let (_, disk) = open_raw(host, config, 0, config.uuid.as_deref())?;
    serving_owner(host, config, &disk)?.check_not_replaced(&*disk)?;

    let block_bytes = disk.device.geometry().logical_block_bytes as usize;
    writes.settle(&*disk, block_bytes).map_err(|e| ErrorKind::Storage.error(e))
}
