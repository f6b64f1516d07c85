//! Lock clients that are unrelated to volumes. They take shared and exclusive locks, with or without queuing, and use value
//! blocks.

use base::{Entropy, NodeId};
use ha_locks::{Flags, Mode};
use world::RandomExt;

use super::lock_model::ClientEvent;
use super::{ClientId, ClusterSim, VolumeSim};

/// The number of such clients per node.
pub(super) const CLIENTS_PER_NODE: usize = 2;
/// The number of lock names. It is small so that clients contend.
const LOCK_NAMES: u64 = 3;

/// The lock that a client holds or has requested.
#[derive(Debug)]
pub(super) struct LockClient {
    lock: u64,
}

impl VolumeSim {
    pub fn handle_lock_client_event(
        &mut self,
        cluster: &mut ClusterSim,
        node: NodeId,
        at: usize,
        event: ClientEvent,
    ) {
        let client = ClientId::Other(at);
        let lock =
            self.nodes.get(&node).and_then(|live| live.lock_clients[at].as_ref()).map(|other| other.lock);
        match (lock, event) {
            (None, ClientEvent::Timer) => {
                self.schedule_client_step(cluster, node, client, 60_000);
                if self.is_quiescing {
                    return;
                }

                let name = format!("other{}", self.random.below(LOCK_NAMES));
                let mode = self.random.pick(&[Mode::Cr, Mode::Pr, Mode::Pr, Mode::Pw, Mode::Ex, Mode::Ex]);
                let flags = if self.random.one_in(3) { Flags::NOQUEUE } else { Flags::NONE };
                let lock = self.lock(cluster, (node, client), &name, (mode, flags));

                if let Some(live) = self.nodes.get_mut(&node) {
                    live.lock_clients[at] = lock.map(|lock| LockClient { lock });
                }
            }
            // Hold the lock for a while.
            (Some(_), ClientEvent::Granted(..)) => self.schedule_client_step(cluster, node, client, 30_000),
            (Some(lock), ClientEvent::Timer) => {
                let value = self.number();
                self.unlock(cluster, node, lock, Some(value));
            }
            (Some(_), ClientEvent::Refused | ClientEvent::Unlocked(_)) => {
                if let Some(live) = self.nodes.get_mut(&node) {
                    live.lock_clients[at] = None;
                }
                self.schedule_client_step(cluster, node, client, 60_000);
            }
            _ => {}
        }
    }
}
