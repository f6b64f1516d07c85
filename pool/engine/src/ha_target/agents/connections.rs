//! Tracks the connections of the cluster's targets. Each node publishes a connection list for each of its open targets, so that the
//! target's next owner can reset the stale connections ([`super::tickle`]). Nothing waits for these lists, because a late list only
//! delays an initiator.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ha_cluster::node::group::{GroupEvent, GroupSendError};
use runtime::task;
use serde::{Deserialize, Serialize};
use target_config::service_targets::ServiceTargetOp;
use target_engine::ServiceCluster;

use super::TargetHost;
use super::connection_tracker::{CONNECTIONS_MAX, ConnectionTracker, ConnectionUpdate, VERSION};
use super::tickle::ConnectionAddresses;

const GROUP: &str = "targets";
/// The maximum number of drain messages queued for the target.
const DRAINS_MAX: usize = 64;
/// The minimum interval between a node's updates.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// The retry delay while the cluster is unavailable, and the timeout for passing a message to the cluster thread.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Why sessions could not be asked to log out.
#[derive(Debug, thiserror::Error)]
pub enum DrainError {
    /// This node has none of the sessions, and is not in the group through which it could reach other nodes.
    #[error(
        "cannot reach the target: only this node's target and the targets that are services of its cluster can be drained"
    )]
    Unreachable,
    /// The cluster refused the message.
    #[error("cannot send the drain message to the cluster: {0:?}")]
    Send(GroupSendError),
    /// The message cannot be serialized.
    #[error("cannot encode the drain message: {0}")]
    Encode(serde_json::Error),
}

/// Reports that a load balancer is draining the real server that has these connections.
#[derive(Serialize, Deserialize)]
struct DrainNotice {
    version: u32,
    #[serde(rename = "away")]
    connections: Vec<ConnectionAddresses>,
}

/// Keeps this node in the group whenever it is a cluster member.
pub fn listen(host: &Arc<dyn TargetHost>) -> io::Result<()> {
    let tracker = Arc::clone(&host.agent_state().connections);
    if tracker.swap_listening(true) {
        return Ok(());
    }

    host.service_targets().set_cluster(Arc::clone(&tracker) as _);
    let thread = |name: &str, body: fn(&ConnectionTracker, &Weak<dyn TargetHost>)| {
        let tracker = Arc::clone(&tracker);
        let host = Arc::downgrade(host);
        task::detach(name, move || body(&tracker, &host))
    };

    thread("targets-say", publish_updates)
        .and_then(|()| thread("targets-hear", receive_events))
        .inspect_err(|_| _ = tracker.swap_listening(false))
}

/// Call this before opening a target. It resets each of the target's previous connections as soon as this node has the
/// connection's service address.
pub fn before_open(host: &dyn TargetHost, target: &str) {
    host.agent_state().connections.open(target);
}

/// Call this before closing a target. It stops the target's tickles and connection reports.
pub fn before_close(host: &dyn TargetHost, target: &str) {
    host.agent_state().connections.close(target);
}

/// Asks the sessions with these connections to log out, on whichever node they are.
pub fn drain(host: &dyn TargetHost, connections: &[ConnectionAddresses]) -> Result<(), DrainError> {
    let Some(group) = host.agent_state().connections.group() else {
        return if drain_locally(host, connections) > 0 { Ok(()) } else { Err(DrainError::Unreachable) };
    };

    connections.chunks(CONNECTIONS_MAX).try_for_each(|chunk| {
        let bytes = serde_json::to_vec(&DrainNotice { version: VERSION, connections: chunk.to_vec() })
            .map_err(DrainError::Encode)?;
        group.send(&bytes, tool::SHORT_REQUEST_TIMEOUT).map_err(DrainError::Send)
    })
}

fn drain_locally(host: &dyn TargetHost, connections: &[ConnectionAddresses]) -> usize {
    let session_count = host.target_engine().map_or(0, |daemon| daemon.request_logout(connections));
    if session_count > 0 {
        tracing::info!(
            sessions = session_count,
            "asked sessions to log out because a load balancer is draining this node"
        );
    }

    session_count
}

/// Starts a thread that asks sessions to log out, and returns its queue. A separate thread is needed because a busy target must not
/// delay the group's events.
fn start_drain_worker(host: Weak<dyn TargetHost>) -> SyncSender<Vec<ConnectionAddresses>> {
    let (sender, receiver) = sync_channel::<Vec<ConnectionAddresses>>(DRAINS_MAX);
    let work = move || {
        for (connections, host) in
            receiver.iter().map_while(|connections| Some((connections, host.upgrade()?)))
        {
            drain_locally(&*host, &connections);
        }
    };

    if let Err(e) = task::detach("target-drain", work) {
        tracing::warn!(error = %e, "cannot start the thread that asks sessions to log out");
    }
    sender
}

fn handle_drain_notice(drain_queue: &SyncSender<Vec<ConnectionAddresses>>, bytes: &[u8]) {
    let message =
        serde_json::from_slice::<DrainNotice>(bytes).ok().filter(|message| message.version == VERSION);
    if let Some(Err(e)) = message.map(|message| drain_queue.try_send(message.connections)) {
        tracing::warn!(error = %e, "cannot queue a drain request; its sessions are not asked to log out");
    }
}

fn receive_events(tracker: &ConnectionTracker, host: &Weak<dyn TargetHost>) {
    let drain_queue = start_drain_worker(host.clone());
    while let Some(joined) = host.upgrade().map(|host| host.join_group(GROUP)) {
        let Some(group) = joined.map(Arc::new) else {
            std::thread::sleep(RETRY_DELAY);
            continue;
        };

        tracker.set_group(Some(Arc::clone(&group)));
        while let Some(event) = group.next(Duration::MAX) {
            match event {
                GroupEvent::Message { bytes, .. } => {
                    tracker.record_update(&bytes);
                    handle_drain_notice(&drain_queue, &bytes);
                }
                GroupEvent::Members(members) if !members.joined.is_empty() => {
                    tracker.resend_all();
                }
                GroupEvent::Evicted { .. } => {
                    for host in host.upgrade().iter() {
                        close_all(&**host);
                    }
                    group.released();
                }
                _ => {}
            }
        }

        tracker.set_group(None);
    }
}

fn publish_updates(tracker: &ConnectionTracker, host: &Weak<dyn TargetHost>) {
    loop {
        let changed = tracker.take_changed();
        let Some(services) = host.upgrade().map(|host| host.service_targets()) else {
            return;
        };

        for target in changed {
            let mut connections = services.connections(&target);
            connections.truncate(CONNECTIONS_MAX);

            let group = tracker.group();

            // Skipping is safe, because all lists are sent again when this node joins the group.
            let Some(group) = group.filter(|_| tracker.is_open(&target)) else {
                continue;
            };

            let message = ConnectionUpdate { version: VERSION, target, connections };
            match serde_json::to_vec(&message).map(|bytes| group.send(&bytes, RETRY_DELAY)) {
                Ok(Ok(())) => {}
                Ok(Err(_)) => tracker.sessions_changed(&message.target),
                Err(e) => {
                    tracing::error!(target = %message.target, error = %e, "cannot encode the connection list");
                }
            }
        }

        std::thread::sleep(UPDATE_INTERVAL_MIN);
    }
}

/// Closes all targets after an eviction, because other nodes may have taken them over.
fn close_all(host: &dyn TargetHost) {
    let Some(daemon) = host.target_engine() else { return };
    for view in daemon.service_targets().into_iter().filter(|view| view.target.is_clustered()) {
        before_close(host, &view.target.name);
        if let Err(refusal) = daemon.serve(&view.target.name, &ServiceTargetOp::Closed) {
            tracing::error!(target = %view.target.name, error = %refusal, "cannot close the target after this node was evicted");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    #[test]
    fn drain_messages_wait_in_a_bounded_queue_while_the_target_is_busy() {
        let (queue, busy_target) = sync_channel(DRAINS_MAX);
        let addresses =
            |port| (SocketAddr::from(([10, 0, 0, 1], 3260)), SocketAddr::from(([10, 0, 0, 2], port)));

        for port in 0..1000 {
            let message = DrainNotice { version: VERSION, connections: vec![addresses(port)] };
            handle_drain_notice(&queue, &serde_json::to_vec(&message).unwrap());
        }

        let queued: Vec<ConnectionAddresses> = busy_target.try_iter().flatten().collect();
        assert_eq!(queued, Vec::from_iter((0..DRAINS_MAX as u16).map(addresses)));
    }
}
