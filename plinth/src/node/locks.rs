//! The node's lock manager (ha_locks). It starts when the first lockspace is requested, and leaves all lockspaces before the node
//! leaves the cluster.

use std::collections::BTreeMap;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use base::{Incarnation, Life, Mono, NodeId, Root, lock};
use control::Failure;
use ha_engine::Group;
use ha_locks::api::{self, About, Asked, Asks, GivesUp, Ticket, Wanted};
use ha_locks::{Cluster, Member, Refusal, Trouble};
use ha_node::api::NOT_JOINED;
use ha_node::group::News;
use ha_stream::{Card, Cipher, Terms};
use serde_json::Value;

use super::cluster::{self, Seat};
use super::context::Context;
use super::membership::Membership;
use super::part::Part;
use super::question::{Question, answer, done};
use super::status::{Problems, Status};

/// The subsystem that runs the lock manager.
pub struct Locks;

/// The timeout for sending a message to a group.
const WORD: Duration = Duration::from_secs(30);

const NO_CLUSTER: &str = "this node is in no cluster; `cman_tool join` brings it in";
const EVICTED: &str = "this node was evicted from its cluster, and is not back yet";

type State = Mutex<Option<Arc<ha_locks::Locks>>>;

/// The lock manager's interface to the cluster.
struct Link {
    context: Weak<Context>,
    root: Root,
    membership: Arc<Membership>,
    /// The latest incarnation of each node that has ended.
    ended: Arc<Mutex<BTreeMap<NodeId, Life>>>,
}

/// A membership in a group.
struct Joined {
    group: Group,
    ended: Arc<Mutex<BTreeMap<NodeId, Life>>>,
}

fn remember(ended: &Mutex<BTreeMap<NodeId, Life>>, life: &Life) {
    let mut ended = lock(ended);
    let is_later = |old: &Life| (old.incarnation, old.epoch) < (life.incarnation, life.epoch);
    if ended.get(&life.node).is_none_or(is_later) {
        ended.insert(life.node, life.clone());
    }
}

impl Member for Joined {
    fn next(&self, patience: Duration) -> Option<News> {
        let news = self.group.next(patience)?;
        match &news {
            News::Harmless(life) => remember(&self.ended, life),
            News::Members(members) => members.joined.iter().for_each(|life| {
                // If a node joins as a new incarnation, all of its earlier ones have ended.
                let incarnation = Incarnation(life.incarnation.0.saturating_sub(1));
                remember(&self.ended, &Life { incarnation, epoch: base::Epoch(u64::MAX), ..life.clone() });
            }),
            _ => {}
        }
        Some(news)
    }

    fn send(&self, bytes: &[u8]) -> Result<(), String> {
        self.group.send(bytes, WORD).map_err(|e| e.to_string())
    }

    fn released(&self) {
        self.group.released();
    }

    fn acts_until(&self) -> Mono {
        self.group.acts_until()
    }
}

impl Link {
    fn life(&self) -> Result<Life, String> {
        let life = self.membership.for_session().map_err(|_| EVICTED.to_owned())?;
        life.ok_or_else(|| NO_CLUSTER.to_owned())
    }
}

impl Cluster for Link {
    fn me(&self) -> Result<NodeId, String> {
        Ok(self.life()?.node)
    }

    fn join(&self, group: &str) -> Result<Arc<dyn Member>, String> {
        let context = self.context.upgrade().ok_or("the daemon ends")?;
        let group = cluster::join(&context, group)?;
        Ok(Arc::new(Joined { group, ended: Arc::clone(&self.ended) }))
    }

    fn terms(&self, peer: NodeId) -> Result<Terms, String> {
        let conf = ha_engine::configured(&self.root).map_err(|e| e.to_string())?;
        let key = ha_engine::read_key(&self.root).map_err(|e| e.to_string())?;
        let life = self.life()?;
        let name = |id| conf.nodes.iter().find(|node| node.id == id).map(|node| node.name.clone());
        Ok(Terms {
            key,
            own: Card { name: name(life.node).unwrap_or_default(), life },
            peer: (peer, name(peer).ok_or_else(|| format!("cluster.conf has no node {peer}"))?),
            ended: lock(&self.ended).get(&peer).cloned(),
            ciphers: Cipher::of_this_machine().to_vec(),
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

fn refused(trouble: &Trouble) -> Failure {
    let kind = match trouble {
        Trouble::Busy(_) => Failure::BUSY,
        Trouble::Deadlock(_) => api::DEADLOCK,
        Trouble::Lost(_) | Trouble::Refused(Refusal::NoQuorum | Refusal::NoMember) => api::SUSPENDED,
        _ => "lock",
    };
    Failure::new(kind, trouble.to_string())
}

/// Fails without quorum, which is required to join a lockspace.
fn check_quorum(context: &Context) -> Result<(), Failure> {
    match cluster::seat(context) {
        Seat::NoQuorum(why) => Err(Failure::new(api::SUSPENDED, why)),
        Seat::Out | Seat::Waits | Seat::In => Ok(()),
    }
}

/// Returns the lock manager, starting it if necessary.
pub fn manager(context: &Arc<Context>) -> Result<Arc<ha_locks::Locks>, Failure> {
    match context.state::<Membership>().for_session() {
        Ok(Some(_)) => {}
        Ok(None) => return Err(Failure::new(NOT_JOINED, NO_CLUSTER)),
        Err(_) => return Err(Failure::new(api::SUSPENDED, EVICTED)),
    }
    let state = context.state::<State>();
    let mut state = lock(&state);
    if let Some(locks) = &*state {
        return Ok(Arc::clone(locks));
    }
    let (membership, ended) = (context.state::<Membership>(), Arc::default());
    let link = Link { context: Arc::downgrade(context), root: context.root.clone(), membership, ended };
    let locks = ha_locks::Locks::start(Arc::new(link)).map_err(|why| Failure::new("lock", why))?;
    Ok(Arc::clone(state.insert(Arc::new(locks))))
}

impl Part for Locks {
    fn name(&self) -> &'static str {
        "locks"
    }

    fn start(&self, _: &Arc<Context>) -> anyhow::Result<()> {
        Ok(())
    }

    fn is_running(&self, context: &Context) -> bool {
        lock(&context.state::<State>()).is_some()
    }

    fn operations(&self) -> &'static [&'static str] {
        &[
            api::LOCK,
            api::ASK,
            api::HEAR,
            api::UNLOCK,
            api::WATCH,
            api::LIST,
            api::WHY,
            api::DUMP,
            api::EXPLAIN,
            api::DIARY,
            api::JOIN,
            api::LEAVE,
        ]
    }

    fn views(&self) -> &'static [&'static str] {
        &[api::LIST, api::WHY, api::DUMP, api::EXPLAIN, api::DIARY]
    }

    fn answer(&self, context: &Arc<Context>, question: &mut Question<'_>) -> Result<Value, Failure> {
        if [api::LIST, api::DIARY].contains(&question.op) && !self.is_running(context) {
            return Ok(Value::Array(Vec::new()));
        }
        let locks = manager(context)?;
        match question.op {
            api::LOCK => answer(locks.lock(&question.body::<Wanted>()?).map_err(|e| refused(&e))?),
            api::ASK => {
                let mut asks: Asks = question.body()?;
                // Use the PID from the socket, because the client may see a different one, for example in a container.
                asks.wanted.pid = u32::try_from(question.pid).unwrap_or_default();
                let asked = locks.claim(&asks).map_err(|e| refused(&e))?;
                if matches!(asked, Asked::Later(_)) {
                    check_quorum(context)?;
                }
                answer(asked)
            }
            api::HEAR => answer(locks.hear(question.body::<Ticket>()?).map_err(|e| refused(&e))?),
            api::UNLOCK => {
                locks.unlock(&question.body::<GivesUp>()?).map(|()| done()).map_err(|e| refused(&e))
            }
            api::WATCH => {
                let limit = Duration::from_millis(api::WATCH_MS);
                answer(locks.wait_for_loss(&question.body::<GivesUp>()?, limit).map_err(|e| refused(&e))?)
            }
            api::LIST => answer(locks.lockspaces().map_err(|e| refused(&e))?),
            api::WHY => {
                let About { lockspace, name } = question.body()?;
                answer(
                    locks
                        .why_among(&cluster::members(context), &lockspace, &name)
                        .map_err(|e| refused(&e))?,
                )
            }
            api::DUMP => answer(locks.dump(&question.body::<About>()?.lockspace).map_err(|e| refused(&e))?),
            api::EXPLAIN => answer(locks.explain(&cluster::members(context)).map_err(|e| refused(&e))?),
            api::DIARY => answer(locks.diary().map_err(|e| refused(&e))?),
            api::JOIN => {
                let joined = locks.join(&question.body::<About>()?.lockspace);
                joined
                    .map(|()| done())
                    .map_err(|e| check_quorum(context).err().unwrap_or_else(|| refused(&e)))
            }
            api::LEAVE => {
                locks.leave(&question.body::<About>()?.lockspace).map(|()| done()).map_err(|e| refused(&e))
            }
            _ => Err(question.unknown()),
        }
    }

    fn status(&self, context: &Context, _: &mut Status, problems: &mut Problems) {
        let locks = lock(&context.state::<State>()).clone();
        let unreached = locks.map(|locks| locks.unreached()).unwrap_or_default();
        problems.missing.extend(
            unreached
                .into_iter()
                .map(|(node, why)| {
                    format!("the lock manager of node {node} cannot be reached: {why}; check the firewall, and run `plinth status` there")
                }),
        );
    }

    fn stop(&self, context: &Context, _: Duration) {
        let Some(locks) = lock(&context.state::<State>()).take() else { return };
        for space in locks.lockspaces().unwrap_or_default() {
            if let Err(why) = locks.leave(&space.name) {
                tracing::warn!("{why}: these processes lose them");
            }
        }
    }
}
