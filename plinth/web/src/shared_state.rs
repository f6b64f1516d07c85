//! Typed access to the replicated state, through the control socket. The server and `plinth web` both use it. All
//! functions block.

use std::collections::BTreeMap;

use anyhow::{Context as _, Error, Result, anyhow};
use base::Root;
use base::stored::{self, Stored};
use ha_api::state::{
    self, AuditEntry, AuditQuery, AuditRecord, CommitError, Condition, Key, NotCurrent, PeekState, ReadAudit,
    ReadState, State, StateRequestError, Transaction, Version,
};
use runtime::control::{CallError, Failure};
use serde_json::Value;

use crate::now_ms;

const ACTOR_CHARS_MAX: usize = 200;
const ATTEMPTS_MAX: usize = 20;
const AUDIT_PAGE_RECORDS: usize = 1000;

/// How far this node can rely on its copy of the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It has every acknowledged change.
    Current,
    /// The state is not in use, because a node may still run release 0.4.
    Inactive,
    /// It may have missed a change.
    Stale(NotCurrent),
    /// No daemon serves the state.
    Stopped,
}

fn read(root: &Root, sections: &[&str]) -> Result<(State, Standing)> {
    let names = sections.iter().map(|&section| section.to_owned()).collect();

    match tool::request::<PeekState>(root, &names, tool::SHORT_REQUEST_TIMEOUT) {
        Ok(view) => {
            let standing = if view.is_active { Standing::Current } else { Standing::Inactive };
            Ok((view.state, view.not_current.map_or(standing, Standing::Stale)))
        }
        Err(CallError::NoDaemon { .. }) => Ok((state::read(root, sections)?.state, Standing::Stopped)),

        // The package has been upgraded, but the daemon of release 0.4 is still running.
        Err(CallError::Refused(failure)) if failure.kind == Failure::UNKNOWN_OP => {
            let is_in_cluster = ha_api::local::is_configured(root);
            Ok((State::default(), if is_in_cluster { Standing::Inactive } else { Standing::Stopped }))
        }
        Err(error) => Err(error.into()),
    }
}

/// Gives a node that has just started, or whose cluster is changing, a few seconds to become current.
pub fn wait_until_settled(root: &Root) -> Result<()> {
    if matches!(status(root)?.1, Standing::Stale(_)) {
        tool::request::<ReadState>(root, &Vec::new(), state::REQUEST_TIMEOUT)?;
    }
    Ok(())
}

/// The state's version, and this node's standing.
pub fn status(root: &Root) -> Result<(Version, Standing)> {
    read(root, &[]).map(|(state, standing)| (state.version(), standing))
}

/// The audit log, newest first.
pub fn audit_log(root: &Root) -> Result<Vec<AuditEntry>> {
    let mut log: Vec<AuditEntry> = Vec::new();

    loop {
        let query = AuditQuery { before: log.last().map(|entry| entry.number), limit: AUDIT_PAGE_RECORDS };
        let page = tool::request::<ReadAudit>(root, &query, tool::SHORT_REQUEST_TIMEOUT)?;
        if page.is_empty() {
            return Ok(log);
        }
        log.extend(page);
    }
}

/// Reads a value of this or an earlier release.
pub fn decode<T: Stored>(value: &Value) -> Result<T> {
    Ok(stored::from_bytes(&serde_json::to_vec(value)?)?)
}

/// A section as it was at one moment.
pub struct Section<T> {
    name: &'static str,
    state: State,
    values: BTreeMap<String, T>,
    /// This node's standing at that moment.
    pub standing: Standing,
}

impl<T: Stored> Section<T> {
    pub fn read(root: &Root, name: &'static str) -> Result<Section<T>> {
        let (state, standing) = read(root, &[name])?;

        let mut values = BTreeMap::new();
        for (key, entry) in state.section(name) {
            values.insert(key.to_owned(), decode(&entry.value).with_context(|| format!("{name}/{key}"))?);
        }
        Ok(Section { name, state, values, standing })
    }

    pub fn get(&self, name: &str) -> Option<&T> {
        self.values.get(name)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&String, &T)> {
        self.values.iter()
    }

    pub fn was_deleted(&self, name: &str) -> bool {
        self.get(name).is_none() && self.state.has_or_had(self.name, name)
    }
}

/// An atomic change. It fails with a conflict if one of its entries has changed since it was read.
#[derive(Default)]
pub struct Update {
    transaction: Transaction,
    /// Why the commit cannot succeed. The daemon would wait for quorum before it said so.
    obstacle: Option<Error>,
}

impl Update {
    fn require_unchanged<T>(&mut self, section: &Section<T>, name: &str) -> Key {
        match &section.standing {
            Standing::Current => {}
            Standing::Inactive => self.obstacle = Some(CommitError::NodesTooOld.into()),
            Standing::Stale(cause) => self.obstacle = Some(cause.clone().into()),
            Standing::Stopped => self.obstacle = Some(anyhow!("plinthd is not running")),
        }

        let key = Key::new(section.name, name);
        self.transaction.conditions.push(Condition::Entry(key.clone(), section.state.version_of(&key)));
        key
    }

    pub fn put<T: Stored>(&mut self, section: &Section<T>, name: &str, value: &T) -> Result<()> {
        let mut value = serde_json::to_value(value)?;
        value["version"] = T::VERSION.into();

        let key = self.require_unchanged(section, name);
        self.transaction.puts.push((key, value));
        Ok(())
    }

    pub fn delete<T>(&mut self, section: &Section<T>, name: &str) {
        let key = self.require_unchanged(section, name);
        self.transaction.deletes.push(key);
    }

    pub fn audit(&mut self, actor: &str, action: String) {
        self.audit_at(now_ms(), actor, action);
    }

    pub fn audit_at(&mut self, at_ms: u64, actor: &str, action: String) {
        let actor = actor.chars().take(ACTOR_CHARS_MAX).collect();
        self.transaction.audit.push(AuditRecord { time: at_ms / 1000, actor, action, details: Value::Null });
    }

    /// Returns once the change is in effect on every node that admits anyone.
    pub fn commit(self, root: &Root) -> Result<()> {
        match self.obstacle {
            Some(obstacle) => Err(obstacle),
            None if self.transaction.is_empty() => Ok(()),
            None => Ok(state::commit(root, &self.transaction).map(drop)?),
        }
    }
}

fn is_conflict(error: &Error) -> bool {
    matches!(error.downcast_ref(), Some(StateRequestError::Commit(CommitError::Conflict(_))))
}

/// Repeats `attempt`, which must read what it changes, while its commit meets a conflict.
pub fn retry_conflicts<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    for _ in 1..ATTEMPTS_MAX {
        match attempt() {
            Err(error) if is_conflict(&error) => {}
            result => return result,
        }
    }
    attempt()
}
