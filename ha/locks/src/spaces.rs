//! The lockspaces of this node, each with its group and the threads that hear and speak to it.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::{Mono, NodeId};
use ha_node::group::News;

use crate::cluster::Member;
use crate::driver::{Driver, Input};

/// Words to a group that wait.
const WORDS_MAX: usize = 4096;
/// How often it is looked whether this node has left a group.
const GROUP_LOOK: Duration = Duration::from_millis(100);
/// Members agree faster than this on who is there, also where a disk is slow.
const SUSPENDED_MAX: Duration = Duration::from_secs(3);
/// How long processes have to end what they did with locks that this node has lost, where nothing else says when they have.
const GRACE: Duration = Duration::from_secs(2);
/// For ten seconds.
const LOOKS_UNTIL_TOLD: u32 = 100;

/// A lockspace of this node.
pub(crate) struct Space {
    pub member: Arc<dyn Member>,
    pub words: SyncSender<Vec<u8>>,
    pub is_joined: bool,
    /// The group has been activated on this node. That is a separate event after the join, and requests are refused until then.
    was_active: bool,
    /// Who may still hold something, and is to be fenced.
    pub feared: Vec<base::Life>,
    /// Since when its side of the cluster may not act.
    suspended: Option<Mono>,
    /// Since when a change of members is not over.
    recovers: Option<Mono>,
    /// That is no loss of quorum yet.
    pub is_quorate: bool,
    /// Who waits until it can be used, or is left.
    pub joins: Vec<SyncSender<()>>,
    pub leaves: Vec<SyncSender<()>>,
}

impl Space {
    /// Whether joining is complete, so that a first request is not refused for lack of quorum.
    pub fn is_ready(&self) -> bool {
        self.is_joined && self.was_active
    }

    /// Wakes the callers that wait for [`Self::is_ready`].
    pub fn complete_joins(&mut self) {
        if self.is_ready() {
            tell_all(&mut self.joins);
        }
    }
}

/// Who wants to know when a lockspace is lost, for as long as it does.
pub(crate) struct Watcher {
    pub lockspace: String,
    pub tell: SyncSender<()>,
    pub is_awaited: Weak<()>,
}

impl Driver {
    /// Since when this node may not act; none: it may.
    pub fn act(&mut self, name: &str, suspended: Option<Mono>) {
        if let Some(space) = self.spaces.get_mut(name) {
            (space.suspended, space.is_quorate) = (suspended, suspended.is_none() || space.is_quorate);
            space.was_active |= suspended.is_none();
            space.complete_joins();
        }
    }

    /// A lockspace has other members, or one that was lost is harmless.
    pub fn note_news(&mut self, now: Mono, name: &str, news: &News) {
        let list = |nodes: &mut dyn Iterator<Item = NodeId>| {
            nodes.map(|node| format!(" {node}")).collect::<String>()
        };
        match news {
            News::Members(group) => {
                let (all, left) =
                    (list(&mut group.all.iter().copied()), list(&mut group.left.iter().copied()));
                let [joined, feared] =
                    [&group.joined, &group.feared].map(|lives| list(&mut lives.iter().map(|life| life.node)));
                self.diary
                    .note(name, format!("members{all}; joined{joined}; left{left}; to be fenced{feared}"));
                self.spaces.get_mut(name).map(|space| space.recovers.get_or_insert(now));
            }
            News::Harmless(life) => {
                self.diary.note(name, format!("node {} is harmless: its locks are free", life.node));
            }
            _ => {}
        }
    }

    pub fn note_recoveries(&mut self, now: Mono) {
        for (name, space) in self.spaces.iter_mut().filter(|(_, space)| space.is_joined) {
            let Some(since) = space.recovers else { continue };
            let Some(locks) = self.dlm.lockspace(name) else { continue };
            let change = locks.change();
            if change.sequence.0 == change.sequence.1 && change.fencing.is_empty() {
                space.recovers = None;
                let (ms, (count, ..)) = (now.since(since).as_millis(), locks.counts());
                self.diary.note(
                    name,
                    format!("change {} is over after {ms} ms, with {count} locks", change.sequence.0),
                );
            }
        }
    }

    /// Each change of members suspends all for a moment. What lasts is a loss of quorum, and nobody knows for how long the others wait then:
    /// processes end what they do with their locks.
    pub fn look_at_quorum(&mut self, now: Mono) {
        let is_over = |space: &Space| {
            space.is_quorate && space.suspended.is_some_and(|since| now.since(since) >= SUSPENDED_MAX)
        };
        let lost = self.spaces.iter_mut().filter(|(_, space)| is_over(space));
        let lost: Vec<String> = lost
            .map(|(name, space)| {
                space.is_quorate = false;
                name.clone()
            })
            .collect();
        for name in lost {
            tracing::warn!("lockspace {name}: there is no quorum: commands with locks are ended");
            self.diary.note(&name, "no quorum: commands with locks are ended".into());
            self.alarm(&name);
        }
    }

    /// All locks of this node are gone. The others hear that once nobody here uses them any more.
    pub fn lose(&mut self, name: &str) {
        self.alarm(name);
        // What was to be sent is of a stay that is over.
        for peer in std::mem::take(&mut self.unsent).into_keys() {
            self.dlm.handle_end(reactor::clock::now(), peer);
        }
        let mut users = self.drop_claims(name);
        users.extend(self.sessions.lose(name));
        users.extend(self.relying.iter().cloned());
        let grace = if self.processes.is_empty() { Duration::ZERO } else { GRACE };
        let Some(space) = self.spaces.get_mut(name) else { return };
        (space.is_joined, space.was_active) = (false, false);
        let (member, name) = (Arc::clone(&space.member), name.to_owned());
        let body = move || {
            std::thread::sleep(grace);
            for look in 0u32.. {
                if users.iter().all(|user| user.strong_count() == 0) {
                    break;
                }
                if look == LOOKS_UNTIL_TOLD {
                    tracing::error!(
                        "lockspace {name}: commands whose locks are lost do not end; it is not left before they do"
                    );
                }
                std::thread::sleep(GROUP_LOOK);
            }
            member.released();
        };
        if let Err(e) = std::thread::Builder::new().name("lock-release".into()).spawn(body) {
            tracing::error!("a lockspace is lost: {e}: this node is no member before it restarts");
        }
    }

    fn alarm(&mut self, name: &str) {
        self.end_users(name);
        for watcher in self.watchers.extract_if(.., |watcher| watcher.lockspace == name) {
            // Who waits no more has no use for it.
            let _ = watcher.tell.try_send(());
        }
    }

    /// This node is not in a lockspace any more.
    pub fn part(&mut self, name: &str) {
        // It may not have heard yet that it has lost all there.
        if self.spaces.get(name).is_some_and(|space| space.is_joined) {
            self.lose(name);
        }
        self.retire(name);
    }

    /// The same where it has no locks there.
    pub fn retire(&mut self, name: &str) {
        self.alarm(name);
        self.drop_claims(name);
        self.sessions.lose(name);
        self.dlm.part(name);
        if let Some(mut space) = self.spaces.remove(name) {
            self.diary.note(name, "left".into());
            tell_all(&mut space.leaves);
        }
    }

    /// It is one, as soon as its group says so.
    pub fn come(&mut self, name: &str, tail: u8, member: &Arc<dyn Member>) -> Result<(), String> {
        self.dlm.join(name, tail).map_err(|e| e.to_string())?;
        let (words, said) = sync_channel::<Vec<u8>>(WORDS_MAX);
        let thread = |body: Box<dyn FnOnce() + Send>| {
            std::thread::Builder::new().name("lock-group".into()).spawn(body).map_err(|e| e.to_string())
        };
        let (of, inbox, group) = (Arc::downgrade(member), self.inbox.clone(), name.to_owned());
        thread(Box::new(move || {
            for word in said {
                let Some(member) = of.upgrade() else { return };
                if let Err(why) = member.send(&word) {
                    let _ = inbox.send(Input::Parted(group, why));
                    return;
                }
            }
        }))?;
        let (of, inbox, group) = (Arc::downgrade(member), self.inbox.clone(), name.to_owned());
        thread(Box::new(move || {
            loop {
                // The node leaves the group with the last one who has the member.
                let Some(member) = of.upgrade() else { return };
                let Some(news) = member.next(GROUP_LOOK) else { continue };
                let is_last = matches!(news, News::Ended { .. });
                if inbox.send(Input::News(group.clone(), news)).is_err() {
                    return;
                }
                if is_last {
                    break;
                }
            }
            let _ = inbox.send(Input::Parted(group, "this node has left the cluster".into()));
        }))?;
        let (joins, leaves) = (Vec::new(), Vec::new());
        let member = Arc::clone(member);
        let space = Space {
            member,
            words,
            is_joined: false,
            was_active: false,
            feared: Vec::new(),
            suspended: None,
            recovers: None,
            is_quorate: true,
            joins,
            leaves,
        };
        self.spaces.insert(name.to_owned(), space);
        Ok(())
    }
}

pub(crate) fn tell_all(waiting: &mut Vec<SyncSender<()>>) {
    for waits in waiting.drain(..) {
        // Who waits no more has no use for it.
        let _ = waits.try_send(());
    }
}
