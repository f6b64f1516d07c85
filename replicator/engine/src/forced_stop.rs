//! Ends the I/O of a cluster service whose stop is waiting for a peer that does not respond.
//!
//! The alternative is a failed stop, after which the cluster fences the node. For this resource, fencing has the same effect: it is
//! disconnected and demoted, and its requests fail. But fencing also ends every other service of the node.

use block::IoErrorKind;
use replicator_peer::ReplicatedResource;

use crate::Replicator;
use crate::admin_actions::AwaitedResult;
use crate::engine::ReplicationEngine;

impl Replicator {
    /// Disconnects and demotes a resource that the cluster guards, and fails its requests. It may connect again, but is not promoted.
    pub fn force_stop(&self, resource: &str) {
        let name = resource.to_owned();

        self.engines.of_resource(resource).post_unbounded(move |engine: &mut ReplicationEngine| {
            engine.refresh_now();
            if let Ok(key) = engine.find(&name) {
                engine.force_stop(key);
            }
        });
    }
}

impl ReplicationEngine {
    fn force_stop(&mut self, key: u32) {
        let Some(resource) = self.resources.get(key as usize).filter(|r| r.is_guarded()) else { return };
        tracing::error!(resource = %resource.name, "the service cannot stop in time; disconnecting, and failing its requests");

        if self.is_awaited(key, AwaitedResult::Disconnected) {
            self.close_connection(key);
        } else {
            self.disconnect_until_allowed(key, "the service cannot stop in time");
        }

        self.fail_held_replies(key, IoErrorKind::Fenced);
        self.with_state_machine(key, ReplicatedResource::force_demote);
        self.drain_outputs(key);
    }
}
