//! Restricts the REST API to the disks that their nodes list, so that a request cannot name any other file or device.

use anyhow::{Result, bail};
use pool_api::procedures::{
    Failover, NewDisks, NewPeer, NewPool, NodeDisk, NodeDiskState, PoolProcedure, ReplacementDisk,
    ReplacementNode,
};
use pool_catalog::ErrorKind;
use pool_setup::cluster::steps::Host;

use super::PoolCommands;
use super::procedures::Pool;

impl PoolCommands<'_, '_, '_> {
    fn find_listed(&self, host: &Host, ids: &[String]) -> Result<Vec<NodeDisk>> {
        let listed = if ids.is_empty() { Vec::new() } else { self.hosts().disks(host)? };
        let find = |id: &String| {
            let is_named =
                |disk: &&NodeDisk| disk.path.as_ref().is_some_and(|path| path == id || disk.id == *id);
            let unknown = || ErrorKind::NotFound.error(format!("{} lists no disk {id:?}", host.name));

            Ok(listed.iter().find(is_named).ok_or_else(unknown)?.clone())
        };

        ids.iter().map(find).collect()
    }

    /// The pool's own disks pass, so that a procedure can be resumed. The procedure checks the contents of the others.
    pub(super) fn check_listed(&self, pool: &str, host: &Host, ids: &[String]) -> Result<()> {
        for NodeDisk { id, state, pool: owner, uses, .. } in self.find_listed(host, ids)? {
            if state == NodeDiskState::InUse && owner.as_deref() != Some(pool) {
                let reason = if uses.is_empty() { String::new() } else { format!(": {}", uses.join(", ")) };
                bail!(ErrorKind::InUse.error(format!("{id} on {} is in use{reason}", host.name)));
            }
        }
        Ok(())
    }

    fn check_failover_disks(&self, pool: &str, failover: &Failover) -> Result<()> {
        let Some(peer) = &failover.peer else { return Ok(()) };
        let peer = self.named_host(peer)?;
        self.check_listed(pool, &peer, &failover.peer_disks)?;

        // An existing cluster uses its quorum disk, and the procedure does not format it again.
        let has_cluster = ha_admin::files::read_conf(&self.session.t.root)?.is_some();
        for host in [Host::local(), peer] {
            match has_cluster {
                true => drop(self.find_listed(&host, failover.quorum_disk.as_slice())?),
                false => self.check_listed(pool, &host, failover.quorum_disk.as_slice())?,
            }
        }
        Ok(())
    }

    pub(super) fn check_disks_are_listed(&self, pool: &Pool, procedure: &PoolProcedure) -> Result<()> {
        let name = &pool.name;
        let local = Host::local();

        match procedure {
            PoolProcedure::Create(NewPool { disks, failover, .. }) => {
                self.check_listed(name, &local, disks)?;
                failover.as_ref().map_or(Ok(()), |failover| self.check_failover_disks(name, failover))
            }
            PoolProcedure::AddPeer(NewPeer { failover, .. }) => self.check_failover_disks(name, failover),
            PoolProcedure::AddDisk(NewDisks { disks, peer_disks, .. }) => {
                self.check_listed(name, &local, disks)?;

                match self.setup(pool).peer()? {
                    Some(_) if peer_disks.is_empty() => {
                        bail!(ErrorKind::Invalid.error("a replicated pool needs peer_disks"))
                    }
                    Some(peer) => self.check_listed(name, &peer, peer_disks),
                    None => Ok(()),
                }
            }
            PoolProcedure::ReplaceDisk(ReplacementDisk { disk, node, .. }) => {
                let host = self.setup(pool).replica_host(node.as_deref())?;
                self.check_listed(name, &host, std::slice::from_ref(disk))
            }
            PoolProcedure::ReplaceNode(ReplacementNode { node, disks, .. }) => {
                self.check_listed(name, &self.setup(pool).replica_host(Some(node))?, disks)
            }
            PoolProcedure::Grow
            | PoolProcedure::Move(_)
            | PoolProcedure::RemoveDisk(_)
            | PoolProcedure::Upgrade
            | PoolProcedure::AddAddress(_)
            | PoolProcedure::RemoveAddress(_)
            | PoolProcedure::Delete => Ok(()),
        }
    }
}
