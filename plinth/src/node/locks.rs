//! The node's lock manager (ha_locks). It starts when the first lockspace is requested, and leaves all lockspaces before the node
//! leaves the cluster.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use base::{Incarnation, Mono, NodeId, NodeIncarnation, Root, lock};
use control::Failure;
use ha_engine::Group;
use ha_locks::api::{
    self, HeldLockRef, LockPoll, LockQuery, PolledLockRequest, PolledLockState, TakeLockRequest,
};
use ha_locks::{Cluster, GroupMember, LockManagerError, LockRefusal};
use ha_node::api::NOT_JOINED;
use ha_node::group::GroupEvent;
use ha_stream::{Cipher, HandshakeParams, NodeIdentity};
use serde_json::Value;

use super::cluster::{self, MembershipStatus};
use super::context::NodeContext;
use super::control_request::{ControlRequest, answer, done};
use super::membership::Membership;
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;

/// The subsystem that runs the lock manager.
pub struct Locks;

/// The timeout for sending a message to a group.
const GROUP_SEND_TIMEOUT: Duration = Duration::from_secs(30);

const NO_CLUSTER: &str = "this node is in no cluster; `cman_tool join` brings it in";
const EVICTED: &str = "this node was evicted from its cluster, and is not back yet";

#[derive(Default)]
enum ManagerState {
    #[default]
    NotStarted,
    Running(Arc<ha_locks::LockManager>),
    /// The daemon is stopping. A second manager would reuse the lock IDs that the first one's users still hold.
    Stopped,
}

type LocksState = Mutex<ManagerState>;

impl ManagerState {
    fn running(&self) -> Option<Arc<ha_locks::LockManager>> {
        if let ManagerState::Running(locks) = self { Some(Arc::clone(locks)) } else { None }
    }
}

/// The lock manager's interface to the cluster.
struct LocksClusterLink {
    context: Weak<NodeContext>,
    root: Root,
    membership: Arc<Membership>,
    /// The latest incarnation of each node that has ended.
    ended: Arc<Mutex<BTreeMap<NodeId, NodeIncarnation>>>,
}

/// A membership in a group.
struct GroupMembership {
    group: Group,
    ended: Arc<Mutex<BTreeMap<NodeId, NodeIncarnation>>>,
}

fn remember(ended: &Mutex<BTreeMap<NodeId, NodeIncarnation>>, life: &NodeIncarnation) {
    let mut ended = lock(ended);
    let is_later = |old: &NodeIncarnation| (old.incarnation, old.epoch) < (life.incarnation, life.epoch);
    if ended.get(&life.node).is_none_or(is_later) {
        ended.insert(life.node, life.clone());
    }
}

impl GroupMember for GroupMembership {
    fn next(&self, patience: Duration) -> Option<GroupEvent> {
        let news = self.group.next(patience)?;
        match &news {
            GroupEvent::Harmless(life) => remember(&self.ended, life),
            GroupEvent::Members(members) => members.joined.iter().for_each(|life| {
                // If a node joins as a new incarnation, all of its earlier ones have ended.
                let incarnation = Incarnation(life.incarnation.0.saturating_sub(1));
                remember(
                    &self.ended,
                    &NodeIncarnation { incarnation, epoch: base::Epoch(u64::MAX), ..life.clone() },
                );
            }),
            _ => {}
        }
        Some(news)
    }

    fn send(&self, bytes: &[u8]) -> Result<(), String> {
        self.group.send(bytes, GROUP_SEND_TIMEOUT).map_err(|e| e.to_string())
    }

    fn released(&self) {
        self.group.released();
    }

    fn acts_until(&self) -> Mono {
        self.group.acts_until()
    }
}

impl LocksClusterLink {
    fn life(&self) -> Result<NodeIncarnation, String> {
        let life = self.membership.for_session().map_err(|_| EVICTED.to_owned())?;
        life.ok_or_else(|| NO_CLUSTER.to_owned())
    }
}

impl Cluster for LocksClusterLink {
    fn me(&self) -> Result<NodeId, String> {
        Ok(self.life()?.node)
    }

    fn join(&self, group: &str) -> Result<Arc<dyn GroupMember>, String> {
        let context = self.context.upgrade().ok_or("the daemon ends")?;
        let group = cluster::join(&context, group).map_err(|e| e.to_string())?;
        Ok(Arc::new(GroupMembership { group, ended: Arc::clone(&self.ended) }))
    }

    fn terms(&self, peer: NodeId) -> Result<HandshakeParams, String> {
        let conf = ha_engine::configured(&self.root).map_err(|e| e.to_string())?;
        let key = ha_engine::read_key(&self.root).map_err(|e| e.to_string())?;
        let life = self.life()?;
        let name = |id| conf.nodes.iter().find(|node| node.id == id).map(|node| node.name.clone());
        Ok(HandshakeParams {
            key,
            own: NodeIdentity { name: name(life.node).unwrap_or_default(), life },
            peer: (peer, name(peer).ok_or_else(|| format!("cluster.conf has no node {peer}"))?),
            ended: lock(&self.ended).get(&peer).cloned(),
            ciphers: Cipher::preferred_on_this_host().to_vec(),
        })
    }

    fn addresses(&self, node: NodeId) -> Vec<IpAddr> {
        let Ok(conf) = ha_engine::configured(&self.root) else { return Vec::new() };
        let node = conf.nodes.iter().find(|known| known.id == node);
        let names = node.iter().flat_map(|node| std::iter::once(&node.name).chain(&node.alternatives));
        let mut all: Vec<IpAddr> = names
            .filter_map(|name| (name.as_str(), 0).to_socket_addrs().ok())
            .flatten()
            .map(|at| at.ip())
            .collect();
        all.dedup();
        all
    }
}

fn refused(trouble: &LockManagerError) -> Failure {
    let kind = match trouble {
        LockManagerError::Busy(_) => "busy",
        LockManagerError::Deadlock(_) => api::DEADLOCK,
        LockManagerError::Lost(_)
        | LockManagerError::Refused(LockRefusal::NoQuorum | LockRefusal::NoMember) => api::SUSPENDED,
        _ => "lock",
    };
    Failure::new(kind, trouble.to_string())
}

/// Fails without quorum, which is required to join a lockspace.
fn check_quorum(context: &NodeContext) -> Result<(), Failure> {
    match cluster::seat(context) {
        MembershipStatus::NoQuorum(why) => Err(Failure::new(api::SUSPENDED, why)),
        MembershipStatus::Out | MembershipStatus::Waits | MembershipStatus::In => Ok(()),
    }
}

/// Returns the lock manager, starting it if necessary.
pub fn manager(context: &Arc<NodeContext>) -> Result<Arc<ha_locks::LockManager>, Failure> {
    match context.state::<Membership>().for_session() {
        Ok(Some(_)) => {}
        Ok(None) => return Err(Failure::new(NOT_JOINED, NO_CLUSTER)),
        Err(_) => return Err(Failure::new(api::SUSPENDED, EVICTED)),
    }
    let state = context.state::<LocksState>();
    let mut state = lock(&state);
    match &*state {
        ManagerState::NotStarted => {}
        ManagerState::Running(locks) => return Ok(Arc::clone(locks)),
        ManagerState::Stopped => return Err(Failure::new(NOT_JOINED, "the daemon is stopping")),
    }
    let (membership, ended) = (context.state::<Membership>(), Arc::default());
    let link =
        LocksClusterLink { context: Arc::downgrade(context), root: context.root.clone(), membership, ended };
    let locks = ha_locks::LockManager::start(Arc::new(link)).map_err(|why| Failure::new("lock", why))?;
    let locks = Arc::new(locks);
    *state = ManagerState::Running(Arc::clone(&locks));
    Ok(locks)
}

impl Subsystem for Locks {
    fn name(&self) -> &'static str {
        "locks"
    }

    fn start(&self, _: &Arc<NodeContext>) -> anyhow::Result<()> {
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        lock(&context.state::<LocksState>()).running().is_some()
    }

    fn operations(&self) -> &'static [&'static str] {
        &[
            api::LOCK,
            api::REQUEST_LOCK,
            api::POLL_LOCK,
            api::UNLOCK,
            api::WATCH,
            api::LIST,
            api::WHY,
            api::DUMP,
            api::EXPLAIN,
            api::EVENT_LOG,
            api::JOIN,
            api::LEAVE,
        ]
    }

    fn views(&self) -> &'static [&'static str] {
        &[api::LIST, api::WHY, api::DUMP, api::EXPLAIN, api::EVENT_LOG]
    }

    fn answer(
        &self,
        context: &Arc<NodeContext>,
        question: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        if [api::LIST, api::EVENT_LOG].contains(&question.op) && !self.is_running(context) {
            return Ok(Value::Array(Vec::new()));
        }
        let locks = manager(context)?;
        match question.op {
            api::LOCK => answer(locks.lock(&question.body::<TakeLockRequest>()?).map_err(|e| refused(&e))?),
            api::REQUEST_LOCK => {
                let mut asks: PolledLockRequest = question.body()?;
                // Use the PID from the socket, because the client may see a different one, for example in a container.
                asks.wanted.pid = u32::try_from(question.pid).unwrap_or_default();
                let asked = locks.claim(&asks).map_err(|e| refused(&e))?;
                if matches!(asked, PolledLockState::Later(_)) {
                    check_quorum(context)?;
                }
                answer(asked)
            }
            api::POLL_LOCK => answer(locks.hear(question.body::<LockPoll>()?).map_err(|e| refused(&e))?),
            api::UNLOCK => {
                locks.unlock(&question.body::<HeldLockRef>()?).map(|()| done()).map_err(|e| refused(&e))
            }
            api::WATCH => {
                let limit = Duration::from_millis(api::LONG_POLL_MS);
                answer(locks.wait_for_loss(&question.body::<HeldLockRef>()?, limit).map_err(|e| refused(&e))?)
            }
            api::LIST => answer(locks.lockspaces().map_err(|e| refused(&e))?),
            api::WHY => {
                let LockQuery { lockspace, name } = question.body()?;
                answer(
                    locks
                        .explain_contention_among(&cluster::members(context), &lockspace, &name)
                        .map_err(|e| refused(&e))?,
                )
            }
            api::DUMP => {
                answer(locks.dump(&question.body::<LockQuery>()?.lockspace).map_err(|e| refused(&e))?)
            }
            api::EXPLAIN => answer(locks.explain(&cluster::members(context)).map_err(|e| refused(&e))?),
            api::EVENT_LOG => answer(locks.diary().map_err(|e| refused(&e))?),
            api::JOIN => {
                let joined = locks.join(&question.body::<LockQuery>()?.lockspace);
                joined
                    .map(|()| done())
                    .map_err(|e| check_quorum(context).err().unwrap_or_else(|| refused(&e)))
            }
            api::LEAVE => locks
                .leave(&question.body::<LockQuery>()?.lockspace)
                .map(|()| done())
                .map_err(|e| refused(&e)),
            _ => Err(question.unknown()),
        }
    }

    fn status(&self, context: &NodeContext, _: &mut DaemonStatus, problems: &mut Problems) {
        let locks = lock(&context.state::<LocksState>()).running();
        let unreached = locks.map(|locks| locks.unreached()).unwrap_or_default();
        problems.missing.extend(
            unreached
                .into_iter()
                .map(|(node, why)| {
                    format!("the lock manager of node {node} cannot be reached: {why}; check the firewall, and run `plinth status` there")
                }),
        );
    }

    fn stop(&self, context: &NodeContext, _: Duration) {
        let state = std::mem::replace(&mut *lock(&context.state::<LocksState>()), ManagerState::Stopped);
        let ManagerState::Running(locks) = state else { return };
        for space in locks.lockspaces().unwrap_or_default() {
            if let Err(why) = locks.leave(&space.name) {
                tracing::warn!("{why}: these processes lose them");
            }
        }
    }
}
