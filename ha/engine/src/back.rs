//! A node that is in the cluster again tells the storage that could fence it (`fence_plinth`). That has lives that it refuses for
//! ever, and initiators that it knows by name alone: these it lets in again.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use ha_conf::Parameters;
use ha_node::{Node, Run, Verb};

use super::BuiltIn;

/// The agent that is asked.
const AGENT: &str = "fence_plinth";
/// How long a storage server may take.
const LIMIT: Duration = Duration::from_secs(10);
/// Between two attempts: first, and at most.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// The epoch of the life that is told; a later one ends the attempts for the ones before.
pub(super) type Told = Arc<AtomicU64>;

/// The storage devices that could fence this node, each once.
fn devices(node: &Node) -> Vec<(String, Parameters)> {
    let conf = node.conf();
    let mut all = Vec::new();
    let own = conf.node(node.me()).into_iter().flat_map(|n| &n.methods).flat_map(|m| &m.devices);
    for device in own {
        let mut parameters = conf.devices.get(&device.name).cloned().unwrap_or_default();
        parameters.extend(device.parameters.clone());
        let known = all.iter().any(|(name, _)| *name == device.name);
        if !known && parameters.get("agent").is_some_and(|a| a == AGENT) {
            all.push((device.name.clone(), parameters));
        }
    }
    all
}

/// Tells all of them, each on a thread of its own until it has heard.
pub(super) fn tell(node: &Node, agent: &BuiltIn, told: &Told) {
    let by = node.life();
    told.store(by.epoch.0, Ordering::Release);
    for (device, parameters) in devices(node) {
        let run = Run {
            id: 0,
            device,
            parameters,
            verb: Verb::On,
            node: by.node,
            epoch: by.epoch,
            incarnation: Some(by.incarnation),
            power: false,
            by: by.clone(),
            limit: LIMIT,
            other_keys: Vec::new(),
        };
        let (agent, told) = (Arc::clone(agent), Arc::clone(told));
        let thread = std::thread::Builder::new().name("fence-back".into());
        if let Err(e) = thread.spawn(move || persist(&run, &agent, &told)) {
            tracing::error!("no thread tells the storage that this node is back: {e}");
        }
    }
}

/// The node has left: nobody needs to hear of it any more.
pub(super) fn forget(told: &Told) {
    told.store(0, Ordering::Release);
}

fn persist(run: &Run, agent: &BuiltIn, told: &Told) {
    let mut pause = PAUSES.0;
    while told.load(Ordering::Acquire) == run.epoch.0 {
        let Some(Err(why)) = agent(run, "") else { return };
        if pause == PAUSES.0 {
            tracing::warn!("{}: it is not told yet that this node is back: {why}", run.device);
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(PAUSES.1);
    }
}
