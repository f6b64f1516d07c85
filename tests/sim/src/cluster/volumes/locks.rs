//! What all users of locks know together, which is more than any node does: whether a grant may be, and what a value block has to say.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{Life, Mono, NodeId};
use ha_dlm::{Completion, Flags, LockId, Mode, Reply, Request, Status, VALUE_BYTES};
use world::Dice;

use super::super::devices::QUIET;
use super::{Cluster, Mutation, Volumes, Who};
use crate::{Failure, fail};

/// For how long a resource is kept that nobody has a lock of, about.
const FORGOTTEN: Duration = Duration::from_secs(9);

/// What a user hears.
#[derive(Clone, Debug)]
pub(in crate::cluster) enum Told {
    /// It is its turn.
    Turn,
    /// It has read the disks.
    Read,
    /// It has the lock that it asked for last, and what the value block says.
    Granted(Option<u64>),
    /// It does not get it.
    Refused,
    /// It has given it up.
    Unlocked(u64),
    /// All nodes answered that question, and whether all did what was asked.
    Answered(u64, bool),
    /// A write has ended, and whether it is on the medium.
    Written(u64, bool),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Asked {
        is_patient: bool,
    },
    Held,
    /// Its user does nothing with it any more.
    GivenUp,
    /// Its node lost it, and has not ended yet what used it.
    Lost,
}

/// A lock as its user knows it.
#[derive(Clone, Debug)]
pub(super) struct Own {
    pub node: NodeId,
    incarnation: u64,
    life: Life,
    who: Who,
    pub name: String,
    pub mode: Mode,
    id: Option<LockId>,
    state: State,
}

/// A life of a node, and the start that it belongs to.
type Writer = (NodeId, u64, Life);

/// What was written into a value block.
#[derive(Debug, Default)]
struct Values {
    /// In order; those that are not known to be there have who wrote them.
    all: Vec<(u64, Option<Writer>)>,
    /// When somebody got or gave up a lock last.
    used: Mono,
    /// So many may have been forgotten, since nobody had one for long.
    forgotten: usize,
    /// The last lock that was granted with a mode that relies on the value, and what its holder left after it was fenced.
    granted: u64,
    late: Option<u64>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Locks {
    /// By the token that all is asked with that is about it.
    pub all: BTreeMap<u64, Own>,
    values: BTreeMap<String, Values>,
}

impl Locks {
    /// Those of a node are gone, and what used them has ended.
    pub fn forget(&mut self, node: NodeId, only_lost: bool) {
        self.all.retain(|_, own| own.node != node || only_lost && own.state != State::Lost);
    }

    /// Somebody gets or gives up a lock. What nobody had one of for long may have been forgotten.
    fn uses(&mut self, now: Mono, name: &str) {
        let values = self.values.entry(name.to_owned()).or_default();
        if now.since(values.used) >= FORGOTTEN {
            values.forgotten = values.all.len();
        }
        values.used = now;
    }

    /// Nobody is left who could know anything.
    pub fn forget_values(&mut self) {
        self.values.values_mut().for_each(|values| values.forgotten = values.all.len());
    }

    /// A node lost all that it had. What was under way has ended before.
    pub fn lose(&mut self, node: NodeId) -> Result<(), Failure> {
        for (token, own) in self.all.iter_mut().filter(|(_, own)| own.node == node) {
            if matches!(own.state, State::Asked { .. } | State::GivenUp) {
                fail!("node {node} lost its locks, and request {token} for {} has no end", own.name);
            }
            own.state = State::Lost;
        }
        Ok(())
    }
}

fn bytes(number: u64) -> [u8; VALUE_BYTES] {
    let mut bytes = [7; VALUE_BYTES];
    bytes[..8].copy_from_slice(&number.to_le_bytes());
    bytes
}

impl Who {
    fn pid(self) -> u32 {
        match self {
            Who::Command => 1,
            Who::Activation(at) => 10 + at as u32,
            Who::Other(at) => 20 + at as u32,
        }
    }
}

impl Volumes {
    /// A user asks for a lock. None: its node may not ask for any now.
    pub fn lock(
        &mut self,
        cluster: &mut Cluster,
        (node, who): (NodeId, Who),
        name: &str,
        (mode, flags): (Mode, Flags),
    ) -> Option<u64> {
        let token = self.number();
        let live = self.nodes.get(&node)?;
        let (incarnation, life, now) = (live.incarnation, live.life.clone()?, cluster.time.now());
        let state = State::Asked { is_patient: !flags.has(Flags::NOQUEUE) };
        let own = Own { node, incarnation, life, who, name: name.to_owned(), mode, id: None, state };
        self.locks.all.insert(token, own);
        let flags = flags | Flags::VALBLK;
        let request = Request { name: name.as_bytes(), mode, flags, pid: who.pid(), token };
        cluster.trace.say(now, format_args!("{node}: {who:?} wants {mode:?} of {name}: {token}"));
        match self.ask_locks(cluster, node, |space, now| space.lock(now, &request)) {
            Some(Ok(Reply::Done(done))) => self.done(cluster, node, &done),
            Some(Ok(Reply::Waits(id))) => {
                self.locks.all.entry(token).and_modify(|own| own.id = Some(id));
            }
            _ => {
                self.locks.all.remove(&token);
                return None;
            }
        }
        Some(token)
    }

    /// A user gives a lock up, and may write the value block.
    pub fn unlock(&mut self, cluster: &mut Cluster, node: NodeId, token: u64, value: Option<u64>) {
        let held = |own: &&Own| own.state == State::Held;
        let Some((own, id)) = self.locks.all.get(&token).filter(held).and_then(|own| Some((own, own.id?)))
        else {
            return;
        };
        // What a node writes that was fenced and does not know it is for nobody, unless it reaches a master that does not know either.
        let is_over = self.is_over(cluster, (node, own.incarnation, &own.life));
        let Some(own) = self.locks.all.get_mut(&token) else { return };
        own.state = State::GivenUp;
        let value = value.filter(|_| own.mode.writes());
        let by = (node, own.incarnation, own.life.clone());
        let now = cluster.time.now();
        cluster.trace.say(now, format_args!("{node}: {token} is given up, {value:?}"));
        let values = self.locks.values.entry(own.name.clone()).or_default();
        values.all.extend(value.filter(|_| !is_over).map(|value| (value, Some(by))));
        if is_over && values.granted == token {
            values.late = value;
        }
        let value = value.map(bytes);
        let asked = self.ask_locks(cluster, node, |space, now| {
            space.unlock(now, id, Flags::VALBLK, token, value.as_ref())
        });
        match asked {
            Some(Ok(Reply::Done(done))) => self.done(cluster, node, &done),
            Some(Ok(Reply::Waits(_))) | None => {}
            Some(Err(why)) => {
                cluster.check(Err(Failure(format!("node {node} cannot give lock {token} up: {why}"))));
            }
        }
    }

    /// Something that was asked of a lock has ended.
    pub fn done(&mut self, cluster: &mut Cluster, node: NodeId, done: &Completion) {
        let twice = cluster.mutation == Some(Mutation::AnswerTwice) && self.random.one_in(20);
        for _ in 0..=u32::from(twice) {
            let legal = self.take_end(cluster, node, done);
            cluster.check(legal);
        }
    }

    fn take_end(&mut self, cluster: &mut Cluster, node: NodeId, done: &Completion) -> Result<(), Failure> {
        let (token, now) = (done.token, cluster.time.now());
        cluster.trace.say(now, format_args!("{node}: {token} is {:?}", done.status));
        let Some(own) = self.locks.all.get_mut(&token).filter(|own| own.node == node) else {
            fail!("node {node} hears of request {token}, which has ended: {:?}", done.status);
        };
        let (who, name) = (own.who, own.name.clone());
        let told = match (own.state, done.status) {
            (State::Asked { .. }, Status::Granted) if done.mode == Some(own.mode) => {
                (own.state, own.id) = (State::Held, Some(done.lock));
                let own = own.clone();
                if self.is_over(cluster, (node, own.incarnation, &own.life)) {
                    // It was granted before the node was fenced, of which that does not know.
                    Told::Granted(None)
                } else {
                    self.locks.uses(now, &name);
                    self.excludes(cluster, &own)?;
                    if let Some(values) = self.locks.values.get_mut(&name).filter(|_| own.mode > Mode::Cr) {
                        let came = values.late.take().filter(|late| done.value == Some(bytes(*late)));
                        values.all.extend(came.map(|late| (late, None)));
                        values.granted = token;
                    }
                    Told::Granted(self.value(cluster, &own, done)?)
                }
            }
            (State::Asked { is_patient: false }, Status::Again) => {
                self.locks.all.remove(&token);
                Told::Refused
            }
            (State::GivenUp, Status::Unlocked) => {
                self.locks.all.remove(&token);
                self.locks.uses(now, &name);
                let values = self.locks.values.entry(name).or_default();
                let is_its = |by: &mut Option<Writer>| by.as_ref().is_some_and(|by| by.0 == node);
                values
                    .all
                    .iter_mut()
                    .filter_map(|(_, by)| is_its(by).then_some(by))
                    .for_each(|by| *by = None);
                Told::Unlocked(token)
            }
            (State::Asked { .. } | State::GivenUp, Status::Lost) => {
                self.locks.all.remove(&token);
                return Ok(());
            }
            (state, status) => {
                fail!("request {token} of node {node} for {name} was {state:?}, and is {status:?}")
            }
        };
        cluster.note("lock", &[u64::from(node.0), token, done.status as u64]);
        self.told.push_back((node, who, told));
        Ok(())
    }

    /// Whether a life of a node can do nothing any more.
    pub fn is_over(&self, cluster: &Cluster, (node, incarnation, life): (NodeId, u64, &Life)) -> bool {
        let machine = &cluster.machines[&node];
        if cluster.devices.refuses(life) && !cluster.may_use_locks(node) {
            return true;
        }
        if machine.node.is_none() || machine.incarnation != incarnation {
            // What was on its way from it to the storage is there by now.
            return machine.died.is_none_or(|at| cluster.now() >= at + QUIET);
        }
        self.nodes.get(&node).is_some_and(|live| live.life.as_ref().is_some_and(|now| now != life))
    }

    /// Nobody has what does not go with it.
    fn excludes(&self, cluster: &Cluster, own: &Own) -> Result<(), Failure> {
        for other in self.locks.all.values().filter(|other| other.name == own.name) {
            let is_held = matches!(other.state, State::Held | State::Lost);
            let key = |own: &Own| (own.node, own.who);
            if !is_held || key(other) == key(own) || other.mode.is_compatible(own.mode) {
                continue;
            }
            let (node, mode, name) = (other.node, other.mode, &own.name);
            if other.state == State::Held && cluster.may_use_locks(node) {
                fail!(
                    "node {} gets {:?} of {name}, and node {node}, which may act, has {mode:?}",
                    own.node,
                    own.mode
                );
            }
            if !self.is_over(cluster, (node, other.incarnation, &other.life)) {
                fail!(
                    "node {} gets {:?} of {name}, and node {node}, which is not harmless, has {mode:?}",
                    own.node,
                    own.mode
                );
            }
        }
        Ok(())
    }

    /// What a user reads in the value block, if it may rely on it: the last value, but for those whose writers were lost meanwhile.
    fn value(&self, cluster: &Cluster, own: &Own, done: &Completion) -> Result<Option<u64>, Failure> {
        let Some(value) = done.value.filter(|_| !done.is_value_lost && own.mode > Mode::Cr) else {
            return Ok(None);
        };
        let read = value.first_chunk().map_or(0, |number| u64::from_le_bytes(*number));
        let values = &self.locks.values[&own.name];
        let mut least = values.all.len();
        while let Some((number, by)) = least.checked_sub(1).map(|last| &values.all[last]) {
            if *number == read {
                return Ok(Some(read));
            }
            let is_lost =
                |(node, incarnation, life): &Writer| self.is_over(cluster, (*node, *incarnation, life));
            if !by.as_ref().is_some_and(is_lost) {
                break;
            }
            least -= 1;
        }
        if read == 0 && least <= values.forgotten {
            return Ok(None);
        }
        let last = values.all.last().map_or(0, |last| last.0);
        fail!(
            "node {} reads {read} in the value block of {}, and {last} was written last",
            own.node,
            own.name
        )
    }

    /// Whoever writes a text has the group's lock, or had it when it was lost.
    pub fn may_write_texts(&self, cluster: &Cluster, life: &Life) -> Result<(), Failure> {
        let has = |own: &Own| {
            own.life == *life
                && own.name == super::commands::LOCK
                && own.mode == Mode::Ex
                && own.state != State::GivenUp
        };
        if self.locks.all.values().any(|own| has(own) && !matches!(own.state, State::Asked { .. })) {
            return Ok(());
        }
        let runs = cluster.machines[&life.node].node.is_some();
        let now = if runs { "runs" } else { "is off" };
        fail!("node {}, which {now}, writes a text of the group without its lock", life.node)
    }
}
