//! Tracks the connections of the cluster's targets. Each node publishes them for its open targets, so that the next owner can
//! reset the stale connections ([`super::tickle`]). Nothing waits for these lists, because a late list only delays an initiator.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, PoisonError, RwLock, Weak};
use std::time::Duration;

use base::limits::TARGETS_MAX;
use base::lock;
use ha_engine::Group;
use ha_node::group::GroupEvent;
use serde::{Deserialize, Serialize};
use target_control::service_targets::ServiceTargetOp;
use target_daemon::{ServiceCluster, ServiceTargets};

use super::tickle;
use crate::node::cluster;
use crate::node::context::NodeContext;
use crate::node::target::RunningTarget;

const GROUP: &str = "targets";
/// The version of [`ConnectionUpdate`] messages.
const VERSION: u32 = 1;
/// The maximum number of connections reported per target, so that they fit in one message.
const CONNECTIONS_MAX: usize = 1000;
/// The maximum number of drain messages queued for the target.
const DRAINS_MAX: usize = 64;
/// The minimum interval between a node's updates.
const UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// The retry delay while the cluster is unavailable, and the timeout for passing a message to the cluster thread.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A connection's target and initiator addresses.
pub type ConnectionAddresses = (SocketAddr, SocketAddr);

#[derive(Serialize, Deserialize)]
struct ConnectionUpdate {
    version: u32,
    target: String,
    connections: Vec<ConnectionAddresses>,
}

/// Reports that a load balancer is draining the real server that has these connections.
#[derive(Serialize, Deserialize)]
struct DrainNotice {
    version: u32,
    away: Vec<ConnectionAddresses>,
}

#[derive(Default)]
struct ConnectionLists {
    /// The last reported connections of each target.
    heard: BTreeMap<String, Vec<ConnectionAddresses>>,
    /// The targets that are open on this node, each with a token that keeps its tickle thread running.
    open: BTreeMap<String, Arc<()>>,
    /// The open targets whose connection list needs to be sent.
    changed: BTreeSet<String>,
}

#[derive(Default)]
struct ConnectionTracker {
    listens: AtomicBool,
    group: RwLock<Option<Arc<Group>>>,
    lists: Mutex<ConnectionLists>,
    more: Condvar,
}

impl ServiceCluster for ConnectionTracker {
    fn may_act(&self) -> bool {
        self.group
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .as_ref()
            .is_some_and(|group| group.may_act())
    }

    fn sessions_changed(&self, target: &str) {
        let mut lists = lock(&self.lists);
        // Ignore changes while a target is closing, because the next node needs the list from before the close.
        if lists.open.contains_key(target) {
            lists.changed.insert(target.to_owned());
            self.more.notify_one();
        }
    }
}

/// Keeps this node in the group whenever it is a cluster member.
pub fn listen(context: &Arc<NodeContext>) -> io::Result<()> {
    let sessions = context.state::<ConnectionTracker>();
    if sessions.listens.swap(true, Ordering::AcqRel) {
        return Ok(());
    }
    context.state::<ServiceTargets>().set_cluster(Arc::clone(&sessions) as _);
    let thread = |name: &str, body: fn(&ConnectionTracker, &Weak<NodeContext>)| {
        let (sessions, context) = (Arc::clone(&sessions), Arc::downgrade(context));
        std::thread::Builder::new().name(name.into()).spawn(move || body(&sessions, &context)).map(drop)
    };
    thread("targets-say", ConnectionTracker::say)
        .and_then(|()| thread("targets-hear", ConnectionTracker::hear))
        .inspect_err(|_| sessions.listens.store(false, Ordering::Release))
}

/// Call this before opening a target. It resets the target's previous connections as soon as their addresses arrive on this node.
pub fn opens(context: &NodeContext, target: &str) {
    let (sessions, wanted) = (context.state::<ConnectionTracker>(), Arc::new(()));
    let mut lists = lock(&sessions.lists);
    let old = lists.heard.get(target).cloned().unwrap_or_default();
    if let Err(e) = tickle::start(old, Arc::downgrade(&wanted)) {
        tracing::warn!("{target}: its initiators have to find out by themselves that it has moved: {e}");
    }
    lists.open.insert(target.to_owned(), wanted);
}

/// Call this before closing a target. It stops the target's tickles and connection reports.
pub fn closes(context: &NodeContext, target: &str) {
    let sessions = context.state::<ConnectionTracker>();
    let mut lists = lock(&sessions.lists);
    lists.open.remove(target);
    lists.changed.remove(target);
}

/// Asks the sessions with these connections to log out, on whichever node they are.
pub fn ask_away(context: &NodeContext, connections: &[ConnectionAddresses]) -> Result<(), String> {
    let group =
        context.state::<ConnectionTracker>().group.read().unwrap_or_else(PoisonError::into_inner).clone();
    let Some(group) = group else {
        let why = "only this node's target, and targets that are services of its cluster, can be told";
        return if send_away(context, connections) > 0 { Ok(()) } else { Err(why.into()) };
    };
    connections.chunks(CONNECTIONS_MAX).try_for_each(|away| {
        let bytes =
            serde_json::to_vec(&DrainNotice { version: VERSION, away: away.to_vec() }).unwrap_or_default();
        group
            .send(&bytes, tool::SHORT_REQUEST_TIMEOUT)
            .map_err(|e| format!("the cluster does not take the message: {e:?}"))
    })
}

fn send_away(context: &NodeContext, connections: &[ConnectionAddresses]) -> usize {
    let asked = context.state::<RunningTarget>().handle().map_or(0, |daemon| daemon.ask_away(connections));
    if asked > 0 {
        tracing::info!("{asked} sessions are asked to log out: a load balancer drains this node");
    }
    asked
}

/// Starts a thread that asks sessions to log out, and returns its queue. The target may be busy, and must not delay the group's
/// events.
fn usher(context: Weak<NodeContext>) -> SyncSender<Vec<ConnectionAddresses>> {
    let (to, from) = sync_channel::<Vec<ConnectionAddresses>>(DRAINS_MAX);
    let work = move || {
        for (away, context) in from.iter().map_while(|away| Some((away, context.upgrade()?))) {
            send_away(&context, &away);
        }
    };
    if let Err(e) = std::thread::Builder::new().name("targets-away".into()).spawn(work) {
        tracing::warn!("no thread to ask sessions to log out: {e}");
    }
    to
}

fn handle_drain_notice(usher: &SyncSender<Vec<ConnectionAddresses>>, bytes: &[u8]) {
    let said = serde_json::from_slice::<DrainNotice>(bytes).ok().filter(|said| said.version == VERSION);
    if let Some(Err(e)) = said.map(|said| usher.try_send(said.away)) {
        tracing::warn!("sessions are not asked to log out: {e}");
    }
}

impl ConnectionTracker {
    fn set_group(&self, group: Option<Arc<Group>>) {
        *self.group.write().unwrap_or_else(PoisonError::into_inner) = group;
    }

    fn hear(&self, context: &Weak<NodeContext>) {
        let usher = usher(context.clone());
        while let Some(joined) = context.upgrade().map(|context| cluster::join(&context, GROUP)) {
            let Ok(group) = joined.map(Arc::new) else {
                std::thread::sleep(RETRY_DELAY);
                continue;
            };
            self.set_group(Some(Arc::clone(&group)));
            while let Some(news) = group.next(Duration::MAX) {
                match news {
                    GroupEvent::Message { bytes, .. } => {
                        self.note(&bytes);
                        handle_drain_notice(&usher, &bytes);
                    }
                    GroupEvent::Members(members) if !members.joined.is_empty() => {
                        let mut lists = lock(&self.lists);
                        lists.changed = lists.open.keys().cloned().collect();
                        self.more.notify_one();
                    }
                    GroupEvent::Evicted { .. } => {
                        context.upgrade().iter().for_each(|context| close_all(context));
                        group.released();
                    }
                    _ => {}
                }
            }
            self.set_group(None);
        }
    }

    fn note(&self, bytes: &[u8]) {
        let Some(mut said) =
            serde_json::from_slice::<ConnectionUpdate>(bytes).ok().filter(|said| said.version == VERSION)
        else {
            return;
        };
        said.connections.truncate(CONNECTIONS_MAX);
        let heard = &mut lock(&self.lists).heard;
        if heard.len() < TARGETS_MAX || heard.contains_key(&said.target) {
            heard.insert(said.target, said.connections);
        }
    }

    fn say(&self, context: &Weak<NodeContext>) {
        loop {
            let lists = self.more.wait_while(lock(&self.lists), |lists| lists.changed.is_empty());
            let changed = std::mem::take(&mut lists.unwrap_or_else(PoisonError::into_inner).changed);
            let Some(services) = context.upgrade().map(|context| context.state::<ServiceTargets>()) else {
                return;
            };
            for target in changed {
                let mut connections = services.connections(&target);
                connections.truncate(CONNECTIONS_MAX);
                let group = self.group.read().unwrap_or_else(PoisonError::into_inner).clone();
                // Skipping is safe, because all lists are sent again when this node joins the group.
                let Some(group) = group.filter(|_| lock(&self.lists).open.contains_key(&target)) else {
                    continue;
                };
                let said = ConnectionUpdate { version: VERSION, target, connections };
                if group.send(&serde_json::to_vec(&said).unwrap_or_default(), RETRY_DELAY).is_err() {
                    self.sessions_changed(&said.target);
                }
            }
            std::thread::sleep(UPDATE_INTERVAL_MIN);
        }
    }
}

/// Closes all targets after an eviction, because other nodes may have taken them over.
fn close_all(context: &NodeContext) {
    let Some(daemon) = context.state::<RunningTarget>().handle() else { return };
    for view in daemon.served() {
        closes(context, &view.target.name);
        if let Err(refusal) = daemon.serve(&view.target.name, &ServiceTargetOp::Closed) {
            tracing::error!("{} stays open on a node that was evicted: {refusal}", view.target.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_messages_wait_in_a_bounded_queue_while_the_target_is_busy() {
        let (queue, busy_target) = sync_channel(DRAINS_MAX);
        let ends = |port| (SocketAddr::from(([10, 0, 0, 1], 3260)), SocketAddr::from(([10, 0, 0, 2], port)));
        for port in 0..1000 {
            let message = DrainNotice { version: VERSION, away: vec![ends(port)] };
            handle_drain_notice(&queue, &serde_json::to_vec(&message).unwrap());
        }
        let queued: Vec<ConnectionAddresses> = busy_target.try_iter().flatten().collect();
        assert_eq!(queued, Vec::from_iter((0..DRAINS_MAX as u16).map(ends)));
    }

    #[test]
    fn latest_valid_connection_list_wins_and_largest_fits_a_message() {
        let far: SocketAddr = "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff%4294967295]:65535".parse().unwrap();
        let said = |version, count| {
            let said =
                ConnectionUpdate { version, target: "t".repeat(223), connections: vec![(far, far); count] };
            serde_json::to_vec(&said).unwrap()
        };
        assert!(said(VERSION, CONNECTIONS_MAX).len() <= ha_node::group::MESSAGE_BYTES_MAX);
        let sessions = ConnectionTracker::default();
        for bytes in [said(VERSION, 5), said(VERSION, 2), said(VERSION + 1, 3), b"{".to_vec(), Vec::new()] {
            sessions.note(&bytes);
        }
        assert_eq!(lock(&sessions.lists).heard.values().map(Vec::len).collect::<Vec<_>>(), [2]);
    }
}
