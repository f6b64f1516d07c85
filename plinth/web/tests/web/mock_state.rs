//! A mock node's replicated state. The nodes of a cluster share one value in memory.

use std::sync::{Arc, Mutex};

use ha_api::state::{
    AuditQuery, CheckClientKeys, CommitError, CommitState, NotCurrent, PeekState, ReadAudit, ReadState,
    State, StateView, Transaction, Version,
};
use runtime::control::Operation;
use serde_json::{Value, from_value, json};

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Mode {
    #[default]
    Current,
    /// Another node runs release 0.4.
    Inactive,
    /// The node has no quorum, and misses all changes.
    Isolated,
    /// The node is current, but cannot commit.
    DiskFull,
}

#[derive(Default)]
struct Replica {
    cluster: Arc<Mutex<State>>,
    mode: Mode,
    /// The state at the time of the isolation.
    frozen: Option<State>,
}

impl Replica {
    fn read(&self) -> State {
        self.frozen.clone().unwrap_or_else(|| self.cluster.lock().unwrap().clone())
    }

    fn commit(&self, transaction: &Transaction) -> Result<Version, CommitError> {
        match self.mode {
            Mode::Inactive => Err(CommitError::NodesTooOld),
            Mode::Isolated => Err(CommitError::NotCurrent(NotCurrent::NoQuorum)),
            Mode::DiskFull => Err(CommitError::Storage("No space left on device".into())),
            Mode::Current => {
                let mut state = self.cluster.lock().unwrap();
                *state = state.with(transaction)?;
                Ok(state.version())
            }
        }
    }
}

#[derive(Default)]
pub struct MockState(Mutex<Replica>);

impl MockState {
    /// Replaces this node's state with that of another node's cluster.
    pub fn join(&self, member: &MockState) {
        let cluster = Arc::clone(&member.0.lock().unwrap().cluster);
        self.0.lock().unwrap().cluster = cluster;
    }

    pub fn set_mode(&self, mode: Mode) {
        let mut replica = self.0.lock().unwrap();
        replica.frozen = (mode == Mode::Isolated).then(|| replica.read());
        replica.mode = mode;
    }

    /// A section's entries with their versions.
    pub fn section(&self, name: &str) -> Vec<Value> {
        self.0.lock().unwrap().read().section(name).map(|entry| json!(entry)).collect()
    }

    /// Returns `None` for the operations of other subsystems.
    pub fn serve(&self, op: &str, arguments: Value) -> Option<Value> {
        let replica = self.0.lock().unwrap();

        Some(match op {
            ReadState::NAME | PeekState::NAME => json!(StateView {
                state: replica.read().only(&from_value::<Vec<String>>(arguments).unwrap()),
                is_active: replica.mode != Mode::Inactive,
                not_current: (replica.mode == Mode::Isolated).then_some(NotCurrent::NoQuorum),
            }),
            CheckClientKeys::NAME if replica.mode == Mode::Isolated => {
                json!(Err::<(), _>(NotCurrent::NoQuorum))
            }
            CheckClientKeys::NAME => json!(Ok::<(), NotCurrent>(())),
            ReadAudit::NAME => {
                let AuditQuery { before, limit } = from_value(arguments).unwrap();
                let state = replica.read();
                let older = state.audit().rev().filter(|entry| before.is_none_or(|end| entry.number < end));
                json!(Vec::from_iter(older.take(limit)))
            }
            CommitState::NAME => json!(replica.commit(&from_value(arguments).unwrap())),
            _ => return None,
        })
    }
}
