//! The checks that run after the faults have ended.

use replicator_formats::wire::{ConnectionState as Conn, DiskState, Role};

use super::clients::{block_offset, block_value, blocks};
use super::{ClusterSim, ReplicaSim};
use crate::cluster::{MS, S};
use crate::{Failure, fail};

/// The time allowed for both nodes to be primary and in sync again.
const RECOVERY_TIMEOUT: u64 = 60 * S;

impl ReplicaSim {
    /// Whether both nodes are primary, connected and up to date.
    fn is_healthy(&self) -> bool {
        self.nodes.iter().all(|node| {
            let state = node.state();
            (state.disk, state.peer_disk) == (DiskState::UpToDate, DiskState::UpToDate)
                && (state.role, state.connection) == (Role::Primary, Conn::Connected)
        })
    }

    /// Checks that both disks hold the same data, and that the data matches the clients' history.
    fn compare(&mut self) -> Result<(), Failure> {
        for block in blocks() {
            let [a, b] = self.nodes.each_ref().map(|node| {
                let mut bytes = [0; 8];
                node.disk.visible(block_offset(block), &mut bytes);
                block_value(&bytes)
            });

            if a != b {
                fail!("the disks differ: block {block} is {a} and {b}");
            }

            self.clients.check_final_value(block, a)?;
        }
        self.clients.check()
    }
}

impl ClusterSim {
    fn wait_for_replicas(
        &mut self,
        what: &str,
        condition: impl Fn(&ReplicaSim) -> bool,
    ) -> Result<(), Failure> {
        let end = self.now() + RECOVERY_TIMEOUT;
        while !self.replica_pair.as_ref().is_none_or(|pair| condition(pair)) {
            if self.now() >= end {
                let states =
                    self.replica_pair.as_ref().map(|pair| pair.nodes.each_ref().map(|node| node.state()));
                fail!("{} s after the last fault, {what}: {states:?}", RECOVERY_TIMEOUT / S);
            }
            self.exchange_messages_for(100 * MS)?;
        }

        Ok(())
    }

    /// Waits until both nodes are in sync and serve their clients.
    pub(in crate::cluster) fn wait_for_replica_recovery(&mut self) -> Result<(), Failure> {
        self.wait_for_replicas("the nodes are not both primary", ReplicaSim::is_healthy)?;
        if let Some(pair) = &mut self.replica_pair {
            pair.clients.completion_counts = [0; 2];
        }

        self.wait_for_replicas("not all clients are being served", |pair| {
            pair.clients.completion_counts.iter().all(|&completions| completions >= 5)
        })?;

        self.replica_pair.as_ref().map_or(Ok(()), |pair| pair.clients.check())
    }

    /// Stops the clients and compares both disks.
    pub(in crate::cluster) fn compare_replicas(&mut self) -> Result<(), Failure> {
        if self.replica_pair.is_none() {
            return Ok(());
        }

        self.wait_for_replica_recovery()?;

        // Only write from now on, so that lost writes show up only in the disks' contents.
        if let Some(pair) = &mut self.replica_pair {
            pair.clients.only_write = true;
        }

        self.exchange_messages_for(200 * MS)?;
        if let Some(pair) = &mut self.replica_pair {
            pair.clients.is_stopped = true;
        }

        self.wait_for_replicas("some client I/O has not completed", |pair| pair.clients.is_idle())?;
        self.exchange_messages_for(200 * MS)?;
        self.replica_pair.as_mut().map_or(Ok(()), |pair| pair.compare())
    }
}
