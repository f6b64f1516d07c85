//! Journals of nodes that are gone.
//!
//! A node that has a journal has its glock. Whenever a node may have gone, each of the others stops using what is granted to it from then on, and
//! makes a *round*: with [`Glock::Control`], it tries the glocks of the journals, and replays those that it gets. What it had before stays in use:
//! no other journal has anything of that. The value of Control says which journals have been taken since they were last found clean.
//!
//! The end of a node is told by the cluster. One that stays and withdraws, one that mounts and one that adds groups make a *roll call*: they take
//! [`Glock::Live`] alone, which each other node gives up only when it has stopped in the same way.

use base::{Mono, NodeId};
use gfs2_core::{Glock, Mode, quota};
use gfs2_journal::{Files, Journal, Replayed, System, Trouble, bring_in};
use gfs2_ondisk::{Dinode, Disk, StatfsChange, log};

use crate::attempt::Doer;
use crate::host::{Level, Value, Wish};
use crate::node::{Error, Node};
use crate::rules::{Rule, holds};
use crate::tasks::Topic;

/// The first byte of Control's value; a bit for each of the first journals follows.
const VERSION: u8 = 1;

#[derive(Debug, Default)]
pub(crate) struct Recovery {
    /// Times that a node may have gone, and how many of them a round has come after.
    doubts: u64,
    cleared: u64,
    /// Since when there is a difference.
    pub since: Mono,
    /// Nodes that are lost and not fenced, since when; and the times that there were any.
    pub feared: Vec<(NodeId, Mono)>,
    fears: u64,
    /// Tasks of this node that need Control.
    controllers: u32,
    /// One of them is in a round.
    has_round: bool,
    /// One of them adds groups or a journal.
    pub grows: bool,
    /// The journal that is being looked at.
    pub looks_at: Option<usize>,
    /// One was: also a clean one's node may have had files open.
    has_looked: bool,
    /// Tasks that see to what other nodes have left.
    chores: u32,
    /// This node unmounts, and others have to see to something.
    pub leaves_chores: bool,
    /// This node's.
    pub jid: Option<usize>,
    /// All glocks are gone.
    pub is_lost: bool,
    /// They are given up, and nothing is under way.
    pub has_left: bool,
}

impl Recovery {
    /// Whether grants wait.
    pub fn bars(&self) -> bool {
        self.doubts != self.cleared
    }

    pub fn has_chores(&self) -> bool {
        self.has_round || self.chores > 0
    }
}

/// What a look at a journal found: what was replayed, and whether its node has left sums.
type Looked = (Option<Replayed>, bool);

fn look_at(disk: &mut dyn Disk, system: &System, jid: usize, now: (i64, u32)) -> Result<Looked, Trouble> {
    let journal = Journal::open(disk, system.geometry, system.journals[jid].addr)?;
    let replayed = bring_in(disk, system, &journal, now)?;
    // Content that its node overwrote is about to be seen, whether or not the journal knows of it.
    disk.flush()?;
    // Its files are known once all journals are replayed.
    let Some(node) = system.nodes.get(jid) else { return Ok((replayed, true)) };
    let mut files = Files { disk, geometry: system.geometry };
    let totals = StatfsChange::read(&files.dinode(node.statfs_change.addr)?.1[Dinode::BYTES..]);
    let changes = files.content(node.quota_change.addr)?;
    let mut records = changes.chunks_exact(system.geometry.block_bytes).flat_map(quota::noted_changes);
    Ok((replayed, totals != StatfsChange::default() || records.next().is_some()))
}

fn is_clean(disk: &mut dyn Disk, system: &System, jid: usize) -> Result<bool, Trouble> {
    let journal = Journal::open(disk, system.geometry, system.journals[jid].addr)?;
    Ok(journal.head(disk, system.geometry)?.flags & log::CLEAN != 0)
}

impl From<Trouble> for Error {
    fn from(trouble: Trouble) -> Error {
        match trouble {
            Trouble::Io(e) => e.into(),
            Trouble::Damaged(fault) => fault.into(),
            missing @ Trouble::Missing { .. } => Error::Other(missing.to_string()),
        }
    }
}

fn place(jid: usize) -> (usize, u8) {
    (1 + jid / 8, 1 << (jid % 8))
}

impl Node {
    pub(crate) fn feared(&self, nodes: Vec<NodeId>) {
        let recovery = &mut *self.recovery.borrow_mut();
        let since =
            |node| recovery.feared.iter().find(|(old, _)| *old == node).map_or(self.host.now(), |old| old.1);
        recovery.feared = nodes.into_iter().map(|node| (node, since(node))).collect();
        recovery.fears += u64::from(!recovery.feared.is_empty());
        self.tasks.wake(Topic::State);
    }

    /// A journal may have lost its node.
    pub(crate) fn doubt(&self) {
        let recovery = &mut *self.recovery.borrow_mut();
        if !recovery.bars() {
            recovery.since = self.host.now();
        }
        recovery.doubts += 1;
        self.fs.borrow_mut().doubt_zeroes();
        self.tasks.wake(Topic::State);
    }

    /// Does `work` while no other node has Control.
    pub(crate) async fn controlling<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        if !self.is_shared() {
            return work.await;
        }
        self.recovery.borrow_mut().controllers += 1;
        self.take(Glock::Control, Mode::Exclusive, Wish::Get).await?;
        let value = work.await;
        self.recovery.borrow_mut().controllers -= 1;
        if self.recovery.borrow().controllers == 0 && self.alive().is_ok() {
            self.give(Glock::Control, None);
        }
        value
    }

    fn may_need_a_look(&self, jid: usize) -> bool {
        let (byte, bit) = place(jid);
        let value = self.peek(Glock::Control, |entry| entry.value).filter(|value| value[0] == VERSION);
        value.and_then(|value| value.get(byte).copied()).is_none_or(|bits| bits & bit != 0)
    }

    /// Notes with Control whether a journal is to be looked at once nobody has it.
    pub(crate) fn note_journal(&self, jid: usize, needs_a_look: bool) {
        let mut all: Value = [u8::MAX; 32];
        all[0] = VERSION;
        let (byte, bit) = place(jid);
        self.entry(Glock::Control, |entry| {
            let value = entry.value.insert(entry.value.filter(|value| value[0] == VERSION).unwrap_or(all));
            value
                .get_mut(byte)
                .into_iter()
                .for_each(|bits| *bits = *bits & !bit | if needs_a_look { bit } else { 0 });
        });
    }

    pub(crate) async fn try_journal(&self, jid: usize) -> Result<bool, Error> {
        let glock = Glock::Journal(jid as u32);
        let is_mine = self.peek(glock, |entry| entry.held.is_some());
        Ok(!self.is_shared() || !is_mine && self.take(glock, Mode::Exclusive, Wish::Try).await?)
    }

    /// Learns of groups and journals that others have added.
    async fn find_system(&self) -> Result<(), Error> {
        if !self.recovery.borrow().grows {
            let system = self.job(System::find).await??;
            self.fs.borrow_mut().adopt(&system);
        }
        Ok(())
    }

    /// Replays a journal whose glock this node has; whether its node has left anything to see to.
    pub(crate) async fn recover(&self, jid: usize) -> Result<bool, Error> {
        let (mut system, now, began) = (self.fs.borrow().system().clone(), self.host.time(), self.host.now());
        self.log(Level::Info, format!("jid={jid}: Looking at journal..."));
        self.recovery.borrow_mut().looks_at = Some(jid);
        let is_spectator = self.settings.is_spectator;
        let looked = self.job(move |disk| {
            // Its node may have been adding groups.
            system.blocks = system.blocks.max(disk.size_bytes() / system.geometry.bytes());
            match is_spectator {
                true => is_clean(disk, &system, jid).map(|is_clean| (None, !is_clean)),
                false => look_at(disk, &system, jid, (now.0, now.1)),
            }
        });
        let looked = looked.await;
        self.recovery.borrow_mut().looks_at = None;
        let (replayed, has_sums) =
            looked?.inspect_err(|e| self.log(Level::Error, format!("jid={jid}: Failed: {e}")))?;
        if let Some(Replayed { blocks, found, revokes }) = replayed {
            let ms = self.host.now().since(began).as_millis();
            self.log(Level::Info, format!("jid={jid}: Replayed {blocks} of {found} blocks"));
            self.log(Level::Info, format!("jid={jid}: Found {revokes} revoke tags"));
            self.log(Level::Info, format!("jid={jid}: Journal replayed in {ms}ms"));
            self.counts.borrow_mut().replays += 1;
        }
        self.log(Level::Info, format!("jid={jid}: Done"));
        Ok(replayed.is_some() || has_sums)
    }

    /// A round, of all journals or of those that Control names. Gives those that this node keeps, to see to what their nodes left; none: a
    /// spectator found one that only others can replay.
    pub(crate) async fn round(&self, of_all: bool) -> Result<Option<Vec<usize>>, Error> {
        // A node that was cut off while it added groups leaves their index half in its place; its journal is one of those known.
        let found = self.find_system().await;
        let (mut kept, mut is_whole) = (Vec::new(), true);
        let (journals, own) = (self.fs.borrow().system().journals.len(), self.recovery.borrow().jid);
        for jid in (0..journals).filter(|jid| Some(*jid) != own && (of_all || self.may_need_a_look(*jid))) {
            self.log(Level::Info, format!("jid={jid}: Trying to acquire journal lock..."));
            if !self.try_journal(jid).await? {
                self.log(Level::Info, format!("jid={jid}: Busy"));
                continue;
            }
            let has_left_something = self.recover(jid).await?;
            // Nobody has checked that a spectator reads the same device as the nodes that mounted after it.
            if has_left_something || !self.settings.is_spectator {
                self.note_journal(jid, has_left_something);
            }
            self.recovery.borrow_mut().has_looked |= !of_all && !self.settings.is_spectator;
            is_whole &= !(has_left_something && self.settings.is_spectator);
            if has_left_something && !self.settings.is_spectator {
                kept.push(jid);
            } else {
                self.release_journal(jid).await?;
            }
        }
        if found.is_err() || !kept.is_empty() {
            self.find_system().await?;
        }
        Ok(is_whole.then_some(kept))
    }

    pub(crate) async fn release_journal(&self, jid: usize) -> Result<(), Error> {
        if self.is_shared() { self.give_back(Glock::Journal(jid as u32)).await } else { self.alive() }
    }

    pub(crate) fn begin_chores(&self, journals: Vec<usize>) {
        self.recovery.borrow_mut().chores += 1;
        self.start(async |node| {
            node.or_withdraw(node.see_to(journals).await);
            node.recovery.borrow_mut().chores -= 1;
        });
    }

    /// A node has unmounted and left some. Its journal is clean: so no grant has to wait for a fence because of it.
    pub(crate) fn inherit_chores(&self) {
        self.start(async |node| {
            if node.until(Topic::State, || node.recovery.borrow().feared.is_empty()).await.is_ok() {
                node.doubt();
            }
        });
    }

    /// Brings the sums of nodes that are gone to the totals, and frees what they had open.
    async fn see_to(&self, journals: Vec<usize>) -> Result<(), Error> {
        for jid in journals {
            if holds(Rule::FoldSums) {
                match self.until_done(Doer::OWN, |change| quota::fold_node(change, jid)).await {
                    Err(Error::Refused(e)) => {
                        self.log(Level::Warning, format!("jid={jid}: its sums stay there: {e}"));
                    }
                    done => done?,
                }
            }
            // Who takes the journal next reads these files without their glocks.
            self.settle_all().await?;
            let files = self.fs.borrow().system().nodes[jid];
            self.let_go(Glock::Inode(files.statfs_change.addr)).await?;
            self.let_go(Glock::Inode(files.quota_change.addr)).await?;
            self.release_journal(jid).await?;
        }
        self.sweep().await
    }

    /// Does `work` with Control and no other round beside it, at a time at which every glock that is refused has a holder that lives. While
    /// somebody is to be fenced, one may be refused for what that node may have had.
    pub(crate) async fn undisturbed(
        &self,
        mut work: impl AsyncFnMut() -> Result<bool, Error>,
    ) -> Result<(), Error> {
        loop {
            let is_calm = |r: &Recovery| !r.has_round && (r.feared.is_empty() || !holds(Rule::AwaitFence));
            self.until(Topic::State, || is_calm(&self.recovery.borrow())).await?;
            self.recovery.borrow_mut().has_round = true;
            let fears = self.recovery.borrow().fears;
            let is_done = self.controlling(work()).await;
            self.recovery.borrow_mut().has_round = false;
            self.tasks.wake(Topic::State);
            if !is_done? {
                self.sleep(std::time::Duration::from_secs(1)).await?;
            } else if self.recovery.borrow().fears == fears || !holds(Rule::AwaitFence) {
                return Ok(());
            }
        }
    }

    /// Makes a round whenever one is due.
    pub(crate) async fn keep_watch(&self) -> Result<(), Error> {
        loop {
            self.until(Topic::State, || self.recovery.borrow().bars()).await?;
            let doubts = self.recovery.borrow().doubts;
            // Who makes a roll call has given up its journal before; and who shares Live hears of the next one.
            let shares = || self.peek(Glock::Live, |entry| entry.held.is_some() && !entry.has_task);
            self.until(Topic::Glock(Glock::Live), shares).await?;
            let round = async || {
                let Some(kept) = self.round(false).await? else { return Ok(false) };
                if std::mem::take(&mut self.recovery.borrow_mut().has_looked) {
                    self.begin_chores(kept);
                }
                Ok(true)
            };
            self.undisturbed(round).await?;
            self.recovery.borrow_mut().cleared = doubts;
            if !self.recovery.borrow().bars() {
                let glocks = self
                    .glocks
                    .borrow()
                    .all
                    .iter()
                    .filter(|(_, e)| !e.is_usable && !e.is_due)
                    .map(|(g, _)| *g)
                    .collect::<Vec<_>>();
                glocks.into_iter().for_each(|glock| self.admit(glock));
                self.tasks.wake(Topic::State);
            }
        }
    }

    /// Returns when each other node has stopped using new grants until its next round, and has told its locks on ranges. With Control.
    pub(crate) async fn roll_call(&self) -> Result<(), Error> {
        if !self.is_shared() {
            return Ok(());
        }
        let is_idle = || self.peek(Glock::Live, |entry| !entry.has_task && entry.asked.is_none());
        self.until(Topic::Glock(Glock::Live), is_idle).await?;
        // Another call may come before this one.
        self.doubt();
        self.drop_glock(Glock::Live);
        self.take(Glock::Live, Mode::Exclusive, Wish::Get).await?;
        if self.peek(Glock::Live, |entry| entry.held == Some(Mode::Exclusive)) {
            self.give(Glock::Live, Some(Mode::Shared));
        }
        Ok(())
    }

    pub(crate) async fn answer_roll_call(&self) -> Result<(), Error> {
        while self.peek(Glock::Live, |entry| entry.wanted.is_some()) {
            self.doubt();
            self.publish_again().await?;
            self.drop_glock(Glock::Live);
            self.take(Glock::Live, Mode::Shared, Wish::Get).await?;
        }
        Ok(())
    }
}
