//! The lock manager's reports for administrators.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use base::NodeId;

use crate::api::{Explained, Known, Line, Lockspace, Party, Why};
use crate::driver::Input;
use crate::links::{self, Kind};
use crate::locks::{Locks, Trouble};
use crate::questions::{Answer, Question, party};

/// The timeout for replies from other nodes.
const ANSWER: Duration = Duration::from_secs(4);

impl Locks {
    /// The lockspaces of this node.
    pub fn lockspaces(&self) -> Result<Vec<Lockspace>, Trouble> {
        self.ask(|driver, _| driver.lockspaces())
    }

    /// This node's lockspaces, followed by those that only other `nodes` have joined. This node does not join them.
    fn lockspaces_of(&self, nodes: &[NodeId]) -> Result<Vec<Lockspace>, Trouble> {
        self.reach(nodes)?;
        let mut all = self.lockspaces()?;
        let others = nodes.iter().filter(|node| **node != self.me());
        for answer in self.questions(others.map(|node| (node.0, Question::Spaces)).collect())? {
            let Some(Answer::Spaces(mut spaces)) = answer else { continue };
            spaces.retain(|space| all.iter().all(|known| known.name != space.name));
            all.extend(spaces);
        }
        Ok(all)
    }

    /// Connects to the nodes that share no lockspace with this one. A node that has never had a lockspace does not listen.
    fn reach(&self, nodes: &[NodeId]) -> Result<(), Trouble> {
        let mut strangers = nodes.to_vec();
        let strangers = self.ask(move |driver, _| {
            strangers.retain(|node| driver.is_stranger(*node));
            strangers
        })?;
        let (tell, told) = sync_channel(strangers.len());
        for peer in strangers {
            let (cluster, tell) = (Arc::clone(&self.cluster), tell.clone());
            let body = move || drop(tell.try_send(links::call(&*cluster, peer)));
            let thread = std::thread::Builder::new().name("lock-call".into());
            thread.spawn(body).map_err(|e| Trouble::Failed(format!("node {peer} cannot be asked: {e}")))?;
        }
        drop(tell);
        let until = Instant::now() + ANSWER;
        while let Ok(made) = told.recv_timeout(until.saturating_duration_since(Instant::now())) {
            let Ok(made) = made else { continue };
            self.inbox.send(Input::Made(made)).map_err(|_| Trouble::silent())?;
        }
        Ok(())
    }

    /// All locks of a lockspace that this node knows of.
    pub fn dump(&self, lockspace: &str) -> Result<Vec<Known>, Trouble> {
        let name = lockspace.to_owned();
        let missing = format!("this node is not in lockspace {lockspace}");
        self.ask(move |driver, now| {
            let space = driver.dlm.lockspace(&name)?;
            let one = |(name, holder): (ha_dlm::Name, ha_dlm::Holder)| Known {
                master: space.master(name.as_bytes()).0,
                name: name.to_string(),
                party: party(&holder),
            };
            Some(space.dump(now).map(one).collect())
        })?
        .ok_or(Trouble::Failed(missing))
    }

    /// The holders and waiters of a resource according to its master, with the names of all processes.
    pub fn why(&self, lockspace: &str, name: &str) -> Result<Why, Trouble> {
        let (space, resource) = (lockspace.to_owned(), name.to_owned());
        let missing = || Trouble::Failed(format!("this node is not in lockspace {lockspace}"));
        let found = self.ask(move |driver, now| driver.why(now, &space, &resource))?.ok_or_else(missing)?;
        self.complete((self.me().0, found), lockspace, name)
    }

    /// Like `why`, for a lockspace that possibly only other `nodes` have joined.
    pub fn why_among(&self, nodes: &[NodeId], lockspace: &str, name: &str) -> Result<Why, Trouble> {
        let is_it = |space: &Lockspace| space.name == lockspace;
        if self.lockspaces()?.iter().any(is_it) {
            return self.why(lockspace, name);
        }
        let members = self.lockspaces_of(nodes)?.into_iter().find(is_it).map(|space| space.members);
        for member in members.unwrap_or_default() {
            let question = Question::Why { lockspace: lockspace.to_owned(), name: name.to_owned() };
            if let Some(Answer::Why(Some(found))) = self.questions(vec![(member, question)])?.pop().flatten()
            {
                return self.complete((member, found), lockspace, name);
            }
        }
        Err(Trouble::Failed(format!("no node that answers is in lockspace {lockspace}")))
    }

    /// Completes one node's report on a resource with what only the master knows, and with the process names from each node.
    fn complete(&self, (by, mut found): (u32, Why), lockspace: &str, name: &str) -> Result<Why, Trouble> {
        if found.master != by {
            let question = Question::Why { lockspace: lockspace.to_owned(), name: name.to_owned() };
            match self.questions(vec![(found.master, question)])?.pop().flatten() {
                Some(Answer::Why(Some(why))) => found = why,
                _ => found.is_partial = true,
            }
        }
        self.name_processes(found.holders.iter_mut().chain(&mut found.waiters).collect())?;
        Ok(found)
    }

    /// The waits in each lockspace of this node and of `nodes`, as reported by all of its members.
    pub fn explain(&self, nodes: &[NodeId]) -> Result<Vec<Explained>, Trouble> {
        let spaces = self.lockspaces_of(nodes)?;
        let question =
            |space: &Lockspace, node: &u32| (*node, Question::Explain { lockspace: space.name.clone() });
        let questions =
            spaces.iter().flat_map(|space| space.members.iter().map(|node| question(space, node)));
        let mut answers = self.questions(questions.collect())?.into_iter();
        let mut all = Vec::new();
        for space in spaces {
            let mut whole = Explained { lockspace: space.name, ..Explained::default() };
            if !space.is_joined {
                whole.waits_for.push("its members, which have not said yet what they have".into());
            }
            for node in space.members {
                let Some(Answer::Explain(Some(part))) = answers.next().flatten() else {
                    whole.silent.push(node);
                    continue;
                };
                whole.waits_for.extend(part.waits_for);
                whole.contended.extend(part.contended);
                whole.more += part.more;
                whole.deadlocks.extend(part.deadlocks);
            }
            whole.waits_for.sort_unstable();
            whole.waits_for.dedup();
            let longest = |why: &Why| why.waiters.iter().map(|party| party.seconds).fold(0.0, f64::max);
            whole.contended.sort_by(|(_, one), (_, other)| longest(other).total_cmp(&longest(one)));
            whole.deadlocks.sort_by_key(|line| std::cmp::Reverse(line.unix));
            all.push(whole);
        }
        let silent: BTreeSet<u32> = all.iter().flat_map(|whole| &whole.silent).copied().collect();
        let resources = all.iter_mut().flat_map(|whole| &mut whole.contended);
        let parties = resources.flat_map(|(_, why)| why.holders.iter_mut().chain(&mut why.waiters));
        self.name_processes(parties.filter(|party| !silent.contains(&party.node)).collect())?;
        Ok(all)
    }

    /// The lock manager's recent events, oldest first.
    pub fn diary(&self) -> Result<Vec<Line>, Trouble> {
        self.ask(|driver, _| driver.diary.lines())
    }

    /// Asks each node for the names of its processes.
    fn name_processes(&self, mut parties: Vec<&mut Party>) -> Result<(), Trouble> {
        parties.retain(|party| !party.is_lost);
        parties.sort_by_key(|party| party.node);
        let is_beside = |one: &&mut Party, other: &&mut Party| one.node == other.node;
        let question = |its: &[&mut Party]| {
            (its[0].node, Question::Commands(its.iter().map(|party| party.pid).collect()))
        };
        let answers = self.questions(parties.chunk_by(is_beside).map(question).collect())?;
        for (its, answer) in parties.chunk_by_mut(is_beside).zip(answers) {
            if let Some(Answer::Commands(commands)) = answer {
                its.iter_mut().zip(commands).for_each(|(party, command)| party.command = command);
            }
        }
        Ok(())
    }

    /// Queries nodes concurrently, which may include this one. A node that does not reply yields `None`.
    fn questions(&self, all: Vec<(u32, Question)>) -> Result<Vec<Option<Answer>>, Trouble> {
        let asked: Vec<(u64, Receiver<Vec<u8>>)> = self.ask(move |driver, now| {
            let one = |(node, question): (u32, Question)| {
                let (number, (tell, told)) = (driver.number(), sync_channel(1));
                if NodeId(node) == driver.me {
                    drop(
                        tell.try_send(serde_json::to_vec(&driver.answer(now, question)).unwrap_or_default()),
                    );
                    return (number, told);
                }
                let body =
                    [&number.to_be_bytes()[..], &serde_json::to_vec(&question).unwrap_or_default()].concat();
                if driver.say(now, NodeId(node), Kind::Question, &body) {
                    driver.answers.insert(number, tell);
                }
                (number, told)
            };
            all.into_iter().map(one).collect()
        })?;
        let until = Instant::now() + ANSWER;
        let hear = |(_, told): &(u64, Receiver<Vec<u8>>)| {
            serde_json::from_slice(&told.recv_timeout(until.saturating_duration_since(Instant::now())).ok()?)
                .ok()
        };
        let answers: Vec<Option<Answer>> = asked.iter().map(hear).collect();
        if answers.iter().any(Option::is_none) {
            let numbers: Vec<u64> = asked.into_iter().map(|(number, _)| number).collect();
            self.ask(move |driver, _| driver.answers.retain(|number, _| !numbers.contains(number)))?;
        }
        Ok(answers)
    }

    /// Members whose lock managers cannot be reached, and why.
    pub fn unreached(&self) -> Vec<(NodeId, String)> {
        self.ask(|driver, _| driver.unreached()).unwrap_or_default()
    }
}
