//! This node's commits, from their submission to their acknowledgement.

use std::sync::Arc;

use base::NodeId;

use super::{Standing, StateMachine};
use crate::errors::{CommitError, NotCurrent};
use crate::stored::Change;
use crate::transaction::Transaction;
use crate::version::Version;
use crate::wire::{Message, Report};

/// Identifies a commit on the node that submitted it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommitId(pub u64);

#[derive(Debug)]
pub(super) enum Commit {
    Queued(Transaction),
    /// It was sent in this round, with this number.
    Proposed(u64, Transaction),
    Applied(Version),
}

impl StateMachine {
    /// Submits a transaction. Its result follows from [`StateMachine::take_results`] or [`StateMachine::cancel`]. An empty
    /// transaction changes nothing, and succeeds once the present state is confirmed.
    pub fn submit(&mut self, transaction: Transaction) -> CommitId {
        self.last_number += 1;
        let id = CommitId(self.last_number);
        self.commits.insert(id, Commit::Queued(transaction));
        id
    }

    /// Stops waiting for a commit, and returns why it has not finished.
    pub fn cancel(&mut self, id: CommitId) -> CommitError {
        let obstacle = self.obstacle().unwrap_or_else(|| self.unconfirmed_by(self.state.version()));
        match self.commits.remove(&id) {
            Some(Commit::Queued(_)) => obstacle,
            _ => CommitError::UnknownOutcome(obstacle.to_string()),
        }
    }

    /// Returns the commits that have finished.
    pub fn take_results(&mut self) -> Vec<(CommitId, Result<Version, CommitError>)> {
        let merge =
            self.results.iter().position(|(id, _)| Some(*id) == self.merge).map(|at| self.results.remove(at));
        if let Some((_, result)) = merge {
            self.merge = None;

            // Entries that exceed the limits would never fit. After any other failure, the merge is submitted again.
            if matches!(result, Ok(_) | Err(CommitError::Invalid(_))) {
                self.unmerged = None;
            }
        }
        std::mem::take(&mut self.results)
    }

    /// Why no commit can be proposed or acknowledged right now.
    pub fn obstacle(&self) -> Option<CommitError> {
        let blocked =
            |node: &NodeId, problem: &str| CommitError::Blocked(format!("{} {problem}", self.name_of(*node)));
        match self.standing() {
            Standing::Holder if self.is_active() => {}
            Standing::Holder => return Some(CommitError::NotCurrent(NotCurrent::NoQuorum)),
            Standing::Inactive => return Some(CommitError::NodesTooOld),
            Standing::Waiting(cause) => return Some(CommitError::NotCurrent(cause)),
        }

        let errors =
            self.holder_reports().filter_map(|(node, report)| Some((node, report.storage_error.as_ref()?)));
        let storage = errors
            .map(|(node, error)| CommitError::Storage(format!("{}: {error}", self.name_of(node))))
            .next();
        let is_holder = |node: &&NodeId| matches!(self.reports.get(node), Some(Report::Holder(_)));
        let behind = self.participants().find(|node| !is_holder(node));

        let unfenced = self
            .awaiting_fence
            .first()
            .map(|node| blocked(node, "is not fenced yet; run `plinth cluster explain`"));
        storage.or(unfenced).or_else(|| {
            behind.map(|node| {
                blocked(node, "has not received the configuration; run `plinth status` on that node")
            })
        })
    }

    /// The members of the group and of the view, all of which must confirm a commit.
    fn participants(&self) -> impl Iterator<Item = &NodeId> {
        self.members().iter().chain(&self.info.view_members)
    }

    fn has_confirmed(&self, node: NodeId, version: Version) -> bool {
        matches!(self.reports.get(&node), Some(Report::Holder(report)) if report.has_stored_members && report.stored >= Some(version))
    }

    fn unconfirmed_by(&self, version: Version) -> CommitError {
        let slow = self.participants().find(|node| !self.has_confirmed(**node, version));
        CommitError::Blocked(format!(
            "{} has not replied in time",
            self.name_of(*slow.unwrap_or(&self.info.me))
        ))
    }

    /// Proposes the queued commits, and acknowledges the confirmed ones.
    pub(super) fn advance_commits(&mut self) {
        let obstacle = self.obstacle();
        if let (None, None, Some(unmerged)) = (&obstacle, self.merge, &self.unmerged) {
            self.merge = Some(self.submit(self.state.merge(unmerged)));
        }

        for (id, commit) in std::mem::take(&mut self.commits) {
            let is_confirmed = |version| self.participants().all(|node| self.has_confirmed(*node, version));
            let next = match (commit, &obstacle) {
                (Commit::Queued(transaction), None) => self.propose(transaction),
                (Commit::Queued(_), Some(error)) if is_lasting(error) => Err(error.clone()),
                (Commit::Applied(_), Some(CommitError::Storage(error))) => {
                    Err(CommitError::UnknownOutcome(error.clone()))
                }
                (Commit::Applied(version), None) if is_confirmed(version) => {
                    self.results.push((id, Ok(version)));
                    continue;
                }
                (commit, _) => Ok(commit),
            };

            match next {
                Ok(commit) => drop(self.commits.insert(id, commit)),
                Err(error) => self.results.push((id, Err(error))),
            }
        }
    }

    fn propose(&mut self, transaction: Transaction) -> Result<Commit, CommitError> {
        // What fails here would fail on all members, and need not be sent.
        self.state.with(&transaction).map(drop)?;
        if transaction.is_empty() {
            return Ok(Commit::Applied(self.state.version()));
        }

        self.last_number += 1;
        self.send(&Message::Propose { number: self.last_number, transaction: transaction.clone() });
        Ok(Commit::Proposed(self.last_number, transaction))
    }

    /// Applies a proposal. Its sender had seen that all members are holders, so all of them get the same result.
    pub(super) fn handle_proposal(&mut self, from: NodeId, number: u64, transaction: Transaction) {
        let Some(tenure) = &self.tenure else { return };
        if self.last_proposals.get(&from).is_some_and(|last| *last >= number) {
            return;
        }
        self.last_proposals.insert(from, number);

        let mut next = (*self.state).clone();
        next.enter_era(tenure.era);
        let result = next.apply(&transaction).map(|()| next.version());
        if let Ok(version) = result {
            self.state = Arc::new(next);
            self.disk.append(Change::new(version, transaction), &self.state);
        }

        let is_this = |commit: &Commit| {
            from == self.info.me && matches!(commit, Commit::Proposed(sent, _) if *sent == number)
        };
        let Some(id) = self.commits.iter().find(|(_, commit)| is_this(commit)).map(|(id, _)| *id) else {
            return;
        };
        self.commits.remove(&id);
        match result {
            Ok(version) => drop(self.commits.insert(id, Commit::Applied(version))),
            Err(error) => self.results.push((id, Err(error))),
        }
    }

    /// Queues the proposals of the round that has ended again. No member has applied them.
    pub(super) fn requeue_proposals(&mut self) {
        for commit in self.commits.values_mut() {
            if let Commit::Proposed(_, transaction) = commit {
                *commit = Commit::Queued(std::mem::take(transaction));
            }
        }
    }

    /// Fails the commits that were sent, because this node will not learn their outcome.
    pub(super) fn abandon_sent_commits(&mut self) {
        let error = CommitError::UnknownOutcome("this node has left the cluster".into());
        self.commits.retain(|id, commit| {
            let is_queued = matches!(commit, Commit::Queued(_));
            self.results.extend((!is_queued).then(|| (*id, Err(error.clone()))));
            is_queued
        });
    }
}

/// Whether waiting for a few seconds would not help.
fn is_lasting(error: &CommitError) -> bool {
    match error {
        CommitError::NotCurrent(cause) => !cause.is_transient(),
        CommitError::Blocked(_) => false,
        _ => true,
    }
}
