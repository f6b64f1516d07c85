//! When this node has rejoined the cluster, notifies the storage servers that can fence it (`fence_plinth`). A server refuses fenced
//! incarnations forever. If a server can identify an initiator only by name, it refuses that initiator until this notification
//! arrives.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ha_cluster::node::{DeviceAction, FenceRun, Node};
use ha_conf::Parameters;
use runtime::task;

use super::BuiltInFencer;

/// The agent whose devices are notified.
const AGENT: &str = "fence_plinth";
/// The timeout for one storage server.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);
/// The initial and the maximum retry delay.
const RETRY_DELAY_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// The epoch of the incarnation that is being announced. Storing a later epoch ends the retries for earlier ones.
pub(super) type AnnouncedEpoch = Arc<AtomicU64>;

/// Returns the storage devices that can fence this node, without duplicates.
fn devices(node: &Node) -> Vec<(String, Parameters)> {
    let conf = node.conf();
    let mut storage_devices = Vec::new();
    let method_devices = conf.node(node.me()).into_iter().flat_map(|n| &n.methods).flat_map(|m| &m.devices);
    for device in method_devices {
        let mut parameters = conf.devices.get(&device.name).cloned().unwrap_or_default();
        parameters.extend(device.parameters.clone());

        let is_duplicate = storage_devices.iter().any(|(name, _)| *name == device.name);
        if !is_duplicate && parameters.get("agent").is_some_and(|a| a == AGENT) {
            storage_devices.push((device.name.clone(), parameters));
        }
    }

    storage_devices
}

/// Notifies each device from its own thread, which retries until it succeeds.
pub(super) fn announce(node: &Node, agent: &BuiltInFencer, announced: &AnnouncedEpoch) {
    let by = node.incarnation();
    announced.store(by.epoch.0, Ordering::Release);

    for (device, parameters) in devices(node) {
        let run = FenceRun {
            id: 0,
            device,
            parameters,
            verb: DeviceAction::On,
            node: by.node,
            epoch: by.epoch,
            incarnation: Some(by.incarnation),
            power: false,
            by: by.clone(),
            limit: SERVER_TIMEOUT,
            cluster_id: node.conf().cluster_id(),
            has_seen_all: false,
            other_keys: Vec::new(),
            registrations: ha_cluster::node::Registrations::default(),
        };

        let agent = Arc::clone(agent);
        let announced = Arc::clone(announced);
        if let Err(e) = task::detach("unfence", move || announce_with_retries(&run, &agent, &announced)) {
            tracing::error!(error = %e, "cannot start a thread to notify the storage that this node has rejoined");
        }
    }
}

/// Stops the notifications, because the node has left the cluster.
pub(super) fn stop_announcing(announced: &AnnouncedEpoch) {
    announced.store(0, Ordering::Release);
}

fn announce_with_retries(run: &FenceRun, agent: &BuiltInFencer, announced: &AnnouncedEpoch) {
    let mut retry_delay = RETRY_DELAY_RANGE.0;
    while announced.load(Ordering::Acquire) == run.epoch.0 {
        let Some(Err(error)) = agent(run, "") else { return };
        if retry_delay == RETRY_DELAY_RANGE.0 {
            tracing::warn!(device = %run.device, %error, "cannot notify the fence device that this node has rejoined; retrying");
        }

        std::thread::sleep(retry_delay);
        retry_delay = (retry_delay * 2).min(RETRY_DELAY_RANGE.1);
    }
}
