//! Resources whose peer is a node of this node's cluster: where both lose each other, the cluster says who goes on.
//!
//! ```text
//!   connection lost ─▶ requests wait ─▶ Happened::Apart ─▶ the cluster ─┬─▶ Word::Harmless ─▶ they go on without the peer
//!                                                                       └─▶ Word::GiveUp ───▶ refused, the door is closed
//!   the peer is a member ─▶ Word::Together ─▶ connected ─▶ both have the same ─▶ primary again, the door is open
//! ```
//!
//! What follows from a word is decided by `replicator/cluster`, whose `Guard` each resource has; here it is done.

use std::time::Duration;

use base::{Life, Mono, NodeId};
use block::{BlockDevice, Common, IoError, IoErrorKind, Request};
use ha_stream::Terms;
use replicator_cluster::Step;
pub use replicator_cluster::Word;
use replicator_conf::Address;
use replicator_conf::options::Fencing;
use replicator_wire::{Role, State};

use crate::connection::Stage;
use crate::engine::Engine;
use crate::resource::Resource;

/// Until held answers, and devices that are to be primary again, are looked at once more.
const LOOK: Duration = Duration::from_millis(20);

/// The cluster that this node may be in.
pub trait Cluster: Send + Sync {
    /// Whether the other end of a resource's connection is a node of this node's cluster. May read files.
    fn has_peer(&self, resource: &str, peer: &Address) -> bool;
    /// How a resource meets its peer, between the addresses of this node and of that one. An error says why that cannot be known: then
    /// nobody connects. Asked before each try; may read files.
    fn manner(&self, resource: &str, local: &Address, peer: &Address) -> Result<Manner, String>;
    /// The last life of a node that is over, as far as this node knows. Waits for nothing.
    fn ended(&self, node: NodeId) -> Option<Life>;
    /// Whether this node may answer users of such a resource at this moment. Asked for each request: waits for nothing.
    fn may_act(&self) -> bool;
    /// Something happened. Waits for nothing.
    fn hear(&self, happened: Happened);
}

/// How a connection begins.
#[derive(Clone, Debug)]
pub enum Manner {
    /// As DRBD's do: the peer is no node of this node's cluster.
    Plain,
    /// Encrypted, by these terms, or not at all.
    Encrypted(Terms),
    /// As DRBD's do, since an admin allows it for a node that cannot encrypt yet: encrypted by these terms as soon as it can.
    PlainUntil(Terms),
}

impl Manner {
    /// Whether the peer is a node of this node's cluster.
    pub fn is_of_cluster(&self) -> bool {
        !matches!(self, Manner::Plain)
    }
}

/// A node without a cluster.
impl Cluster for () {
    fn has_peer(&self, _: &str, _: &Address) -> bool {
        false
    }

    fn manner(&self, _: &str, _: &Address, _: &Address) -> Result<Manner, String> {
        Ok(Manner::Plain)
    }

    fn ended(&self, _: NodeId) -> Option<Life> {
        None
    }

    fn may_act(&self) -> bool {
        true
    }

    fn hear(&self, _: Happened) {}
}

/// What the cluster hears of a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Happened {
    /// This node is a primary without its peer: requests wait for a [`Word`].
    Apart {
        /// Its name.
        resource: String,
    },
    /// There is an encrypted connection with that node.
    Encrypted {
        /// The peer.
        peer: NodeId,
    },
    /// Its users have to know other things of the device: [`block::BlockDevice::common`].
    Changed {
        /// Its name in the registry.
        device: String,
    },
    /// The device has a size now: who waits for it can have it.
    Came {
        /// Its number.
        minor: u32,
    },
    /// The disk of the device is not used any more, nor by the daemon that follows.
    DiskFailed {
        /// Its number.
        minor: u32,
    },
    /// This node may use the device. Whatever was opened before stays refused.
    Opened {
        /// Its name in the registry.
        device: String,
    },
    /// It may not.
    Closed {
        /// Its name in the registry.
        device: String,
    },
}

impl Resource {
    /// Whether the cluster says who goes on: a device that may have two primaries, or whose drbd.conf wants a lost peer fenced.
    pub fn is_guarded(&self) -> bool {
        let connection = self.connection.as_ref();
        let two_primaries = connection.map_or(self.guard.two_primaries, |c| c.options.allow_two_primaries);
        let fences = self.volumes.values().any(|v| v.options.fencing == Fencing::ResourceAndStonith);
        self.guard.has_peer && (two_primaries || fences)
    }

    /// Whether the cluster lets both sides connect.
    pub fn may_connect(&self) -> bool {
        !self.is_guarded() || self.guard.may_connect(&self.states())
    }

    /// What both nodes know of a volume: its resource and both ends are in drbd.conf, which is the same on both.
    fn common(&self, volume: u16) -> Option<Common> {
        let connection = self.connection.as_ref()?;
        let mut ends = [connection.local, connection.peer];
        ends.sort_unstable();
        Some(Common {
            name: format!("drbd {}/{volume} {} {}", self.name, ends[0], ends[1]),
            place: u16::from(connection.local != ends[0]),
            at_once: connection.options.allow_two_primaries,
        })
    }

    /// A door of a guarded device is open while this node is primary.
    fn may_open(&self, volume: u16) -> bool {
        !self.is_guarded() || self.machine.state(volume).is_some_and(|state| state.role == Role::Primary)
    }

    fn has_door_to_open(&self) -> bool {
        self.volumes.values().any(|volume| !volume.door.is_open() && self.may_open(volume.number))
    }

    pub fn is_primary(&self) -> bool {
        self.states().iter().any(|(_, state)| state.role == Role::Primary)
    }

    fn states(&self) -> Vec<(u16, State)> {
        self.volumes.keys().filter_map(|&number| Some((number, self.machine.state(number)?))).collect()
    }
}

impl Engine {
    /// A resource has a connection, or other options: its doors follow.
    pub fn guard(&mut self, key: u32) {
        let Some(resource) = self.resources.get(key as usize) else { return };
        let primary = resource.is_primary();
        if resource.is_guarded()
            && resource.volumes.values().any(|v| v.options.fencing != Fencing::ResourceAndStonith)
        {
            tracing::info!(
                "drbd {}: when the peer is lost, requests wait until the cluster has fenced it, whatever `fencing` says in drbd.conf: \
                 both nodes may be primary",
                resource.name
            );
        }
        if resource.is_guarded() && !primary {
            // What it knew when it was here last may be old.
            self.machine(key, replicator_peer::Resource::give_up);
        }
        self.set_doors(key);
    }

    /// Opens and closes the doors of a resource, and tells their users.
    pub fn set_doors(&mut self, key: u32) {
        let Some(resource) = self.resources.get(key as usize) else { return };
        let guarded = resource.is_guarded();
        for volume in resource.volumes.values() {
            let open = resource.may_open(volume.number);
            // Without a connection it is to initiators what it was.
            let common = resource.common(volume.number).or_else(|| volume.door.common());
            volume.shortcut.set_guarded(guarded);
            let is_new = volume.door.set_kind(common, guarded);
            let is_moved = volume.door.set_open(open);
            let device = volume.device.name().to_owned();
            match (is_moved, open) {
                (true, true) => self.cluster.hear(Happened::Opened { device }),
                (true, false) => self.cluster.hear(Happened::Closed { device }),
                (false, _) if is_new => self.cluster.hear(Happened::Changed { device }),
                (false, _) => {}
            }
        }
        if resource.has_door_to_open() {
            self.due = self.due.min(self.now + LOOK);
        }
    }

    /// Gives a user's request to the machine. One that passed the door just before it was closed is refused as all later ones are: of
    /// "read-only" or a medium error, an initiator would not learn that another path leads to the data.
    pub fn take_request(&mut self, key: u32, volume: u16, request: Request) {
        match self.volume(key, volume).filter(|volume| volume.door.is_open()) {
            Some(volume) => volume.shortcut.begins(&request),
            None => return self.ring.completions().push(request, Err(IoErrorKind::Fenced.into())),
        }
        self.machine(key, |m, cx| m.submit(cx, volume, request));
    }

    /// Gives a request back to its user, as soon as that may know how it went.
    pub fn answer_user(&mut self, key: u32, request: Request, result: Result<(), IoError>) {
        let answer = match self.resources.get_mut(key as usize).filter(|r| r.is_guarded()) {
            Some(resource) => resource.guard.answer(request, result, self.cluster.may_act()),
            None => Some((request, result)),
        };
        match answer {
            Some((request, result)) => self.ring.completions().push(request, result),
            None => self.due = self.now,
        }
    }

    /// Ends what is held with an error.
    pub fn refuse_held(&mut self, key: u32, why: IoErrorKind) {
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        for (request, _) in resource.guard.take_held() {
            self.ring.completions().push(request, Err(why.into()));
        }
    }

    /// Does what the cluster says.
    pub fn heed(&mut self, key: u32, word: Word) {
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let is_guarded = resource.is_guarded();
        resource.guard.heed(word, is_guarded);
        self.due = self.now;
        while let Some(resource) = self.resources.get_mut(key as usize) {
            let states = resource.states();
            match resource.guard.step(&states) {
                Some(Step::Separate(why)) => self.separate(key, &why),
                Some(Step::GoOn) => {
                    tracing::warn!("drbd {}: goes on without the peer, as the cluster says", resource.name);
                    self.machine(key, replicator_peer::Resource::peer_is_harmless);
                }
                Some(Step::GiveUp(why)) => {
                    if states.iter().any(|(_, state)| state.role == Role::Primary) {
                        tracing::warn!("drbd {}: given up for now: {why}", resource.name);
                    }
                    self.refuse_held(key, IoErrorKind::Fenced);
                    self.machine(key, replicator_peer::Resource::give_up);
                    self.settle(key);
                }
                None => return,
            }
        }
    }

    /// Ends a connection, or the try to have one. The next one waits for the cluster.
    fn separate(&mut self, key: u32, why: &str) {
        self.greeting(key, |handshake, _, _| handshake.handle_disconnect());
        self.end_introductions(key);
        self.end_line(key, why, false);
        let now = self.now;
        let connection = self.resources.get_mut(key as usize).and_then(|r| r.connection.as_mut());
        if let Some(connection) = connection.filter(|c| c.listener.is_some()) {
            connection.stage = Stage::Waiting(now);
        }
        self.due = now;
        self.settle(key);
    }

    /// An admin takes this node's data, whatever they are worth; the cluster knows that nobody else uses the others.
    pub fn force(&mut self, key: u32) {
        if self.resources.get(key as usize).is_some_and(|r| r.is_guarded() && r.guard.is_harmless()) {
            self.machine(key, replicator_peer::Resource::peer_is_harmless);
        }
    }

    /// Somebody wants a device to be primary, now or as soon as that may be; or does not any more.
    pub fn return_later(&mut self, key: u32, volume: u16, wanted: bool) {
        let Some(resource) = self.resources.get_mut(key as usize) else { return };
        let wanted = wanted && resource.is_guarded();
        resource.guard.set_returns(volume, wanted);
        self.due = self.now;
    }

    /// Whether a resource's peer is a node of the cluster.
    pub fn set_has_peer(&mut self, name: &str, has_peer: bool) {
        let Some(resource) = self.find(name).ok().and_then(|key| self.resources.get_mut(key as usize)) else {
            return;
        };
        resource.guard.has_peer = has_peer;
    }

    /// Does what became possible, and says when to look again.
    pub fn tend_guard(&mut self, key: u32) -> Mono {
        let (now, may_act) = (self.now, self.cluster.may_act());
        let Some(resource) = self.resources.get_mut(key as usize) else { return Mono::NEVER };
        let mut ready = Vec::new();
        if may_act {
            for (request, result) in resource.guard.take_held() {
                self.ring.completions().push(request, result);
            }
            let states = resource.states();
            ready = resource.guard.returning(&states);
        }
        let opens = resource.has_door_to_open();
        let waits = resource.guard.waits() || opens;
        if opens {
            self.set_doors(key);
        }
        for number in ready {
            self.machine(key, |m, cx| m.promote(cx, number, false));
        }
        if waits { now + LOOK } else { Mono::NEVER }
    }

    /// Whether a resource waits for a word, and has all data.
    pub fn waits_for_word(&self, name: &str) -> bool {
        let found = self.find(name).ok().and_then(|key| self.resources.get(key as usize));
        found.is_some_and(|r| r.is_guarded() && replicator_cluster::waits_for_word(&r.states()))
    }
}
