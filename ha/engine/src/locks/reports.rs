//! The lock manager's reports for administrators.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use base::NodeId;
use runtime::task;

use crate::locks::api::{
    DumpedLock, EventLogEntry, LockParty, LockspaceStatus, LockspaceWaits, ResourceContention,
};
use crate::locks::driver::DriverInput;
use crate::locks::error::{LockFailure, LockManagerError, spawn_errno};
use crate::locks::links::{self, MessageKind};
use crate::locks::manager::LockManager;
use crate::locks::peer_queries::{PeerQuery, PeerReply, to_lock_party};

/// The timeout for replies from other nodes.
const PEER_REPLY_TIMEOUT: Duration = Duration::from_secs(4);

impl LockManager {
    /// The lockspaces of this node.
    pub fn lockspaces(&self) -> Result<Vec<LockspaceStatus>, LockManagerError> {
        self.with_driver(|driver, _| driver.lockspaces())
    }

    /// This node's lockspaces, followed by those that only other `nodes` have joined. This node does not join them.
    fn lockspaces_of(&self, nodes: &[NodeId]) -> Result<Vec<LockspaceStatus>, LockManagerError> {
        self.connect_to_peers(nodes)?;
        let mut all = self.lockspaces()?;
        let others = nodes.iter().filter(|node| **node != self.me());
        for reply in self.query_peers(others.map(|node| (node.0, PeerQuery::Spaces)).collect())? {
            let Some(PeerReply::Spaces(mut spaces)) = reply else { continue };
            spaces.retain(|space| all.iter().all(|known| known.name != space.name));
            all.extend(spaces);
        }

        Ok(all)
    }

    /// Connects to the nodes that share no lockspace with this one. A node that has never had a lockspace does not listen.
    fn connect_to_peers(&self, nodes: &[NodeId]) -> Result<(), LockManagerError> {
        let mut unconnected = nodes.to_vec();
        let unconnected = self.with_driver(move |driver, _| {
            unconnected.retain(|node| driver.is_unknown_peer(*node));
            unconnected
        })?;

        let (sender, receiver) = sync_channel(unconnected.len());
        for peer in unconnected {
            let cluster = Arc::clone(&self.cluster);
            let sender = sender.clone();
            let body = move || drop(sender.try_send(links::connect(&*cluster, peer)));
            task::detach("lock-call", body).map_err(|e| LockFailure::ConnectThread(peer, spawn_errno(&e)))?;
        }

        drop(sender);
        let until = Instant::now() + PEER_REPLY_TIMEOUT;
        while let Ok(link) = receiver.recv_timeout(until.saturating_duration_since(Instant::now())) {
            let Ok(link) = link else { continue };
            self.inbox.send(DriverInput::Connected(link)).map_err(|_| LockFailure::NoReply)?;
        }
        Ok(())
    }

    /// All locks of a lockspace that this node knows of.
    pub fn dump(&self, lockspace: &str) -> Result<Vec<DumpedLock>, LockManagerError> {
        let name = lockspace.to_owned();

        self.with_driver(move |driver, now| {
            let space = driver.dlm.lockspace(&name)?;
            let to_dumped_lock = |(name, holder): (ha_locks::ResourceName, ha_locks::Holder)| DumpedLock {
                master: space.master(name.as_bytes()).0,
                name: name.to_string(),
                party: to_lock_party(&holder),
            };

            Some(space.dump(now).map(to_dumped_lock).collect())
        })?
        .ok_or_else(|| LockFailure::NotJoined(lockspace.to_owned()).into())
    }

    /// The holders and waiters of a resource according to its master, with the names of all processes.
    pub fn explain_contention(
        &self,
        lockspace: &str,
        name: &str,
    ) -> Result<ResourceContention, LockManagerError> {
        let space = lockspace.to_owned();
        let resource = name.to_owned();
        let missing = || LockFailure::NotJoined(lockspace.to_owned());
        let found = self
            .with_driver(move |driver, now| driver.resource_contention(now, &space, &resource))?
            .ok_or_else(missing)?;

        self.complete_from_master((self.me().0, found), lockspace, name)
    }

    /// Like `explain_contention`, but this node need not have joined the lockspace if one of `nodes` has.
    pub fn explain_contention_among(
        &self,
        nodes: &[NodeId],
        lockspace: &str,
        name: &str,
    ) -> Result<ResourceContention, LockManagerError> {
        let is_match = |space: &LockspaceStatus| space.name == lockspace;
        if self.lockspaces()?.iter().any(is_match) {
            return self.explain_contention(lockspace, name);
        }

        let members = self.lockspaces_of(nodes)?.into_iter().find(is_match).map(|space| space.members);
        for member in members.unwrap_or_default() {
            let query = PeerQuery::Contention { lockspace: lockspace.to_owned(), name: name.to_owned() };
            if let Some(PeerReply::Contention(Some(found))) =
                self.query_peers(vec![(member, query)])?.pop().flatten()
            {
                return self.complete_from_master((member, found), lockspace, name);
            }
        }

        Err(LockFailure::NoReachableMember(lockspace.to_owned()).into())
    }

    /// Completes one node's report on a resource with what only the master knows, and with the process names from each node.
    fn complete_from_master(
        &self,
        (reporter, mut found): (u32, ResourceContention),
        lockspace: &str,
        name: &str,
    ) -> Result<ResourceContention, LockManagerError> {
        if found.master != reporter {
            let query = PeerQuery::Contention { lockspace: lockspace.to_owned(), name: name.to_owned() };
            match self.query_peers(vec![(found.master, query)])?.pop().flatten() {
                Some(PeerReply::Contention(Some(contention))) => found = contention,
                _ => found.is_partial = true,
            }
        }

        self.resolve_process_names(found.holders.iter_mut().chain(&mut found.waiters).collect())?;
        Ok(found)
    }

    /// The waits in each lockspace of this node and of `nodes`, as reported by all of its members.
    pub fn explain(&self, nodes: &[NodeId]) -> Result<Vec<LockspaceWaits>, LockManagerError> {
        let spaces = self.lockspaces_of(nodes)?;
        let query = |space: &LockspaceStatus, node: &u32| {
            (*node, PeerQuery::Explain { lockspace: space.name.clone() })
        };
        let queries = spaces.iter().flat_map(|space| space.members.iter().map(|node| query(space, node)));
        let mut replies = self.query_peers(queries.collect())?.into_iter();

        let mut all = Vec::new();
        for space in spaces {
            let mut merged = LockspaceWaits { lockspace: space.name, ..LockspaceWaits::default() };
            if !space.is_joined {
                merged.recovery_blockers.push("its members, which have not reported their locks yet".into());
            }

            for node in space.members {
                let Some(PeerReply::Explain(Some(part))) = replies.next().flatten() else {
                    merged.unresponsive.push(node);
                    continue;
                };

                merged.recovery_blockers.extend(part.recovery_blockers);
                merged.contended.extend(part.contended);
                merged.omitted += part.omitted;
                merged.deadlocks.extend(part.deadlocks);
            }

            merged.recovery_blockers.sort_unstable();
            merged.recovery_blockers.dedup();

            let longest = |contention: &ResourceContention| {
                contention.waiters.iter().map(|party| party.seconds).fold(0.0, f64::max)
            };
            merged.contended.sort_by(|(_, one), (_, other)| longest(other).total_cmp(&longest(one)));
            merged.deadlocks.sort_by_key(|line| std::cmp::Reverse(line.unix));
            all.push(merged);
        }

        let unresponsive: BTreeSet<u32> =
            all.iter().flat_map(|merged| &merged.unresponsive).copied().collect();
        let resources = all.iter_mut().flat_map(|merged| &mut merged.contended);
        let parties = resources
            .flat_map(|(_, contention)| contention.holders.iter_mut().chain(&mut contention.waiters));

        self.resolve_process_names(parties.filter(|party| !unresponsive.contains(&party.node)).collect())?;
        Ok(all)
    }

    /// The lock manager's recent events, oldest first.
    pub fn event_log(&self) -> Result<Vec<EventLogEntry>, LockManagerError> {
        self.with_driver(|driver, _| driver.log.lines())
    }

    /// Asks each node for the names of its processes.
    fn resolve_process_names(&self, mut parties: Vec<&mut LockParty>) -> Result<(), LockManagerError> {
        parties.retain(|party| !party.is_awaiting_fence);
        parties.sort_by_key(|party| party.node);

        let is_same_node = |one: &&mut LockParty, other: &&mut LockParty| one.node == other.node;
        let query = |node_parties: &[&mut LockParty]| {
            (node_parties[0].node, PeerQuery::Commands(node_parties.iter().map(|party| party.pid).collect()))
        };
        let replies = self.query_peers(parties.chunk_by(is_same_node).map(query).collect())?;

        for (node_parties, reply) in parties.chunk_by_mut(is_same_node).zip(replies) {
            if let Some(PeerReply::Commands(commands)) = reply {
                for (party, command) in node_parties.iter_mut().zip(commands) {
                    party.command = command;
                }
            }
        }

        Ok(())
    }

    /// Queries nodes concurrently. This node may be one of them. A node that does not reply yields `None`.
    fn query_peers(
        &self,
        queries: Vec<(u32, PeerQuery)>,
    ) -> Result<Vec<Option<PeerReply>>, LockManagerError> {
        let pending: Vec<(u64, Receiver<Vec<u8>>)> = self.with_driver(move |driver, now| {
            let send_query =
                |(node, query): (u32, PeerQuery)| {
                    let number = driver.next_number();
                    let (sender, receiver) = sync_channel(1);
                    if NodeId(node) == driver.me {
                        drop(sender.try_send(
                            serde_json::to_vec(&driver.handle_query(now, query)).unwrap_or_default(),
                        ));
                        return (number, receiver);
                    }

                    let body =
                        [&number.to_be_bytes()[..], &serde_json::to_vec(&query).unwrap_or_default()].concat();
                    if driver.send_to_peer(now, NodeId(node), MessageKind::Query, &body) {
                        driver.pending_replies.insert(number, sender);
                    }

                    (number, receiver)
                };
            queries.into_iter().map(send_query).collect()
        })?;

        let until = Instant::now() + PEER_REPLY_TIMEOUT;
        let receive = |(_, receiver): &(u64, Receiver<Vec<u8>>)| {
            serde_json::from_slice(
                &receiver.recv_timeout(until.saturating_duration_since(Instant::now())).ok()?,
            )
            .ok()
        };

        let replies: Vec<Option<PeerReply>> = pending.iter().map(receive).collect();
        if replies.iter().any(Option::is_none) {
            let numbers: Vec<u64> = pending.into_iter().map(|(number, _)| number).collect();
            self.with_driver(move |driver, _| {
                driver.pending_replies.retain(|number, _| !numbers.contains(number));
            })?;
        }

        Ok(replies)
    }

    /// Members whose lock managers cannot be reached, and why.
    pub fn unreachable_members(&self) -> Vec<(NodeId, String)> {
        self.with_driver(|driver, _| driver.unreachable_members()).unwrap_or_default()
    }
}
