//! Forwards commands to the node that serves a pool. A request goes to all members of a cluster group. The serving node replies, and
//! the others decline, so no node needs to know where a pool is.
//!
//! An announcement is sent as a request for a pool without a name.

use std::collections::{BTreeSet, HashMap};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use base::{Entropy, NodeId, lock, shell_command};
use ha_cluster::node::Release;
use ha_cluster::node::group::{GroupEvent, GroupSendError, MESSAGE_BYTES_MAX};
use ha_engine::cluster::Group;
use pool_api::operations::{INITIAL_FORMAT, split_remote};
use pool_catalog::api::typed::Reply;
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use reactor::SystemEntropy;
use runtime::task;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::host::PoolHost;
use crate::worker::{PoolWorker, wait_for_reply};

/// The owner of a router and of this node's pools.
pub(crate) trait RouterHost: Send + Sync + 'static {
    fn router(&self) -> &Router;
    /// `None` once the daemon is shutting down.
    fn daemon(&self) -> Option<Arc<dyn PoolHost>>;
    /// `None` if another node is addressed.
    fn destination(&self, address: &str) -> Option<Destination>;
    /// What the other members must know about this node.
    fn announcement(&self) -> PoolResult<Value>;
    /// Receives a member's announcement, including this node's own.
    fn on_announcement(&self, announcement: Value) -> PoolResult;
}

/// Where a request for this node goes.
pub(crate) enum Destination {
    Worker(Arc<PoolWorker>),
    /// It needs no pool, and this is its reply.
    Reply(PoolResult<Value>),
    /// It needs no pool, and this computes its reply without waiting.
    Handler(Box<dyn FnOnce(Value) -> PoolResult<Value>>),
    /// It takes some seconds, and this returns its reply, or `None` to decline it.
    Task(Box<dyn FnOnce() -> Option<Value> + Send>),
}

const GROUP: &str = "pools";
const VERSION: u32 = 1;
/// Escaping can double a part's size.
const PART_BYTES: usize = MESSAGE_BYTES_MAX / 4;
const REPLY_BYTES_MAX: usize = 16 << 20;
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(200);
const MEMBER_POLLS: usize = 50;
const MEMBER_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Serialize, Deserialize)]
struct Message {
    version: u32,
    /// A random number that pairs a request with its replies.
    id: u64,
    body: Body,
    /// The format in which the sender creates pools. Without it, release 0.4 would create shared pools of format 1.
    #[serde(default)]
    format: Option<u32>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Body {
    /// The request is parsed separately, so that the serving node can refuse one from a later release.
    Request {
        pool: String,
        request: Value,
    },
    Decline,
    /// A part of the JSON text of a `PoolResult<Value>`.
    Reply {
        text: String,
        is_last: bool,
    },
}

struct PendingRequest {
    pool: String,
    /// The members that have not declined.
    candidates: BTreeSet<NodeId>,
    text: String,
    reply: SyncSender<PoolResult<Value>>,
}

#[derive(Default)]
struct RouterState {
    is_started: bool,
    /// Set while this node is an active member.
    group: Option<Arc<Group>>,
    members: BTreeSet<NodeId>,
    pending: HashMap<u64, PendingRequest>,
}

#[derive(Default)]
pub(crate) struct Router {
    state: Mutex<RouterState>,
    /// Held from composing an announcement until it is sent, so that an older one cannot overtake a newer one.
    announcing: Mutex<()>,
}

fn send(group: &Group, id: u64, body: Body) -> PoolResult {
    let message = Message { version: VERSION, id, body, format: Some(INITIAL_FORMAT) };
    let bytes = serde_json::to_vec(&message).map_err(|e| ErrorKind::Invalid.error(e))?;
    group.send(&bytes, SEND_TIMEOUT).map_err(|error| match error {
        GroupSendError::TooLong(_) => ErrorKind::TooLarge.error(error),
        _ => ErrorKind::Unavailable.error(format!("cannot reach the cluster: {error}")),
    })
}

fn unserved(address: &str) -> PoolError {
    ErrorKind::Unavailable.error(match split_remote(address) {
        Some((_, node)) => format!("node {node} is down or cut off"),
        None => format!(
            "no node serves pool {address}; see `{}`",
            shell_command!("plinth service explain {}", address)
        ),
    })
}

fn send_reply(group: &Group, id: u64, reply: &PoolResult<impl Serialize>) -> PoolResult {
    let text = serde_json::to_string(reply).map_err(|e| ErrorKind::Storage.error(e))?;
    let mut rest = text.as_str();
    while !rest.is_empty() {
        let end = (PART_BYTES..rest.len()).find(|end| rest.is_char_boundary(*end));
        let (part, remainder) = rest.split_at(end.unwrap_or(rest.len()));
        rest = remainder;
        send(group, id, Body::Reply { text: part.to_owned(), is_last: rest.is_empty() })?;
    }

    Ok(())
}

fn reply_later(group: &Arc<Group>, id: u64, task: Box<dyn FnOnce() -> Option<Value> + Send>) -> PoolResult {
    let group = Arc::downgrade(group);
    let body = move || {
        let sent = match (task(), group.upgrade()) {
            (Some(reply), Some(group)) => send_reply(&group, id, &Ok(reply)),
            (None, Some(group)) => send(&group, id, Body::Decline),
            (_, None) => Ok(()),
        };
        sent.unwrap_or_else(
            |error| tracing::warn!(%error, "cannot reply to a pool request from another node"),
        );
    };

    task::detach("pool-reply", body)
        .map_err(|e| ErrorKind::Unavailable.error(format!("cannot start a thread: {e}")))
}

impl Router {
    /// Keeps this node in the group from now on.
    pub fn start(&self, manager: &Weak<impl RouterHost>) -> PoolResult {
        let mut state = lock(&self.state);
        let manager = manager.clone();

        if !state.is_started {
            task::detach("pool-router", move || while run_membership(&manager).is_some() {})
                .map_err(|e| ErrorKind::Unavailable.error(format!("cannot start a thread: {e}")))?;
            state.is_started = true;
        }
        Ok(())
    }

    pub fn forward(&self, pool: &str, request: Value) -> PoolResult<Value> {
        let id = SystemEntropy.next_u64();
        let (reply, replies) = sync_channel(1);
        let body = Body::Request { pool: pool.to_owned(), request };

        let mut state = lock(&self.state);
        let group = state.group.clone().ok_or_else(|| {
            ErrorKind::Unavailable.error(format!(
                "cannot reach pool {pool}: this node has no quorum; see `plinth cluster explain`"
            ))
        })?;

        // The request is recorded before it is sent, because a reply to an unknown ID is ignored.
        let pending = PendingRequest {
            pool: pool.to_owned(),
            candidates: state.members.clone(),
            text: String::new(),
            reply,
        };
        state.pending.insert(id, pending);
        drop(state);

        let result = send(&group, id, body).and_then(|()| wait_for_reply(pool, &replies));
        lock(&self.state).pending.remove(&id);
        result
    }

    /// Sends the host's announcement. If this node is not an active member, it does that when it becomes one.
    pub fn announce(&self, host: &impl RouterHost) {
        let _guard = lock(&self.announcing);
        let Some(group) = lock(&self.state).group.clone() else { return };
        let body = host.announcement().map(|request| Body::Request { pool: String::new(), request });

        if let Err(error) = body.and_then(|body| send(&group, 0, body)) {
            tracing::warn!(%error, "cannot tell the other nodes about this node's pools");
        }
    }

    /// Whether every node in cluster.conf is known to run at least `release`. One that is down counts with its last known release.
    pub fn all_nodes_run(&self, release: Release) -> bool {
        let group = lock(&self.state).group.clone();

        group.is_some_and(|group| group.cluster_version().all_nodes >= release)
    }

    /// The cluster's members, while this node is an active one.
    pub fn members(&self) -> Option<BTreeSet<NodeId>> {
        let state = lock(&self.state);

        state.group.is_some().then(|| state.members.clone())
    }

    /// Waits a few seconds until this node is active and all of `nodes` are members. Returns whether that is so.
    pub fn wait_for_members(&self, nodes: &[NodeId]) -> bool {
        for _ in 0..MEMBER_POLLS {
            let state = lock(&self.state);
            if state.group.is_some() && nodes.iter().all(|node| state.members.contains(node)) {
                return true;
            }

            drop(state);
            std::thread::sleep(MEMBER_POLL_INTERVAL);
        }

        false
    }

    fn on_reply(&self, from: NodeId, id: u64, part: Option<(String, bool)>) {
        let mut state = lock(&self.state);
        let Some(pending) = state.pending.get_mut(&id) else { return };
        if !pending.candidates.contains(&from) {
            return;
        }

        let result = if let Some((text, is_last)) = part {
            pending.candidates = [from].into();
            pending.text += &text;

            let expects_more = !is_last && pending.text.len() < REPLY_BYTES_MAX;
            if expects_more {
                return;
            }

            serde_json::from_str(&pending.text)
                .unwrap_or_else(|e| Err(ErrorKind::Storage.error(format!("invalid reply: {e}"))))
        } else {
            pending.candidates.remove(&from);
            if !pending.candidates.is_empty() {
                return;
            }

            Err(unserved(&pending.pool))
        };

        // The caller may have timed out.
        drop(pending.reply.try_send(result));
        state.pending.remove(&id);
    }

    /// Applies a membership change, and fails the pending requests, whose replies may never arrive.
    fn reset(&self, change: impl FnOnce(&mut RouterState)) {
        let mut state = lock(&self.state);
        change(&mut state);
        state.pending.clear();
    }
}

/// Handles one period of membership. Returns `None` if the daemon has stopped.
fn run_membership(manager: &Weak<impl RouterHost>) -> Option<()> {
    let Some(group) = manager.upgrade()?.daemon()?.join_group(GROUP).map(Arc::new) else {
        std::thread::sleep(JOIN_RETRY_DELAY);
        return Some(());
    };

    while let Some(event) = group.next(Duration::MAX) {
        let manager = manager.upgrade()?;
        match event {
            GroupEvent::Message { from, bytes } => on_message(&*manager, &group, from, &bytes),
            GroupEvent::Members(members) => {
                manager.router().reset(|state| state.members = members.all.into_iter().collect());
                manager.router().announce(&*manager);
            }
            GroupEvent::Active { .. } => {
                lock(&manager.router().state).group = Some(Arc::clone(&group));
                manager.router().announce(&*manager);
            }
            GroupEvent::Suspended | GroupEvent::Ended { .. } => {
                manager.router().reset(|state| state.group = None);
            }
            GroupEvent::Evicted { .. } => {
                manager.router().reset(|state| state.group = None);
                group.released();
            }
            GroupEvent::Fenced(_) => {}
        }
    }

    Some(())
}

fn on_message(manager: &impl RouterHost, group: &Arc<Group>, from: NodeId, bytes: &[u8]) {
    let warn = |error| tracing::warn!(%error, "cannot reply to a pool request from another node");
    let Ok(Message { version: VERSION, id, body, .. }) = serde_json::from_slice(bytes) else {
        return tracing::warn!(%from, "ignoring a pool message of an unknown version");
    };

    let (pool, request) = match body {
        // Release 0.4 asks for the format with an empty request, which is declined below.
        Body::Request { pool, request } if pool.is_empty() && !request.is_null() => {
            if let Err(error) = manager.on_announcement(request) {
                tracing::warn!(%error, %from, "cannot record another node's pools");
            }
            return;
        }
        Body::Request { pool, request } => (pool, request),
        Body::Decline => return manager.router().on_reply(from, id, None),
        Body::Reply { text, is_last } => return manager.router().on_reply(from, id, Some((text, is_last))),
    };
    let worker = match manager.destination(&pool) {
        Some(Destination::Worker(worker)) => worker,
        Some(Destination::Reply(reply)) => return send_reply(group, id, &reply).unwrap_or_else(warn),
        Some(Destination::Handler(handle)) => {
            return send_reply(group, id, &handle(request)).unwrap_or_else(warn);
        }
        Some(Destination::Task(task)) => return reply_later(group, id, task).unwrap_or_else(warn),
        None => return send(group, id, Body::Decline).unwrap_or_else(warn),
    };

    // A queued job must not keep this node in the group.
    let group = Arc::downgrade(group);
    let reply = move |reply: PoolResult<Reply>| {
        if let Some(group) = group.upgrade() {
            send_reply(&group, id, &reply).unwrap_or_else(warn);
        }
    };
    match serde_json::from_value(request) {
        Ok(request) => worker.submit(request, Box::new(reply)),
        Err(e) => reply(Err(ErrorKind::Refused.error(format!(
            "upgrade the node that serves pool {pool}: it does not support this request: {e}"
        )))),
    }
}
