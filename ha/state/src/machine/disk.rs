//! Tracks what this node has stored, and what it must write next.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::state::State;
use crate::stored::{Change, Header};
use crate::version::Version;

/// With more unwritten changes than this, the whole state is written instead.
const BACKLOG_MAX: usize = 64;

/// A write to stable storage. It must be atomic and durable.
#[derive(Clone, Debug)]
pub enum Write {
    /// Replace the header.
    Header(Header),
    /// Append a change to the journal, which then contains this state.
    Append(Change, Arc<State>),
    /// Replace the journal.
    Replace(Arc<State>),
    /// Replace or delete [`crate::StoredState::unmerged`].
    Unmerged(Option<Arc<State>>),
}

#[derive(Debug)]
pub(super) struct Disk {
    /// The stored header.
    pub header: Header,
    /// The content of the journal.
    pub state: Arc<State>,
    pub unmerged: Option<Arc<State>>,
    /// Whether the journal is an earlier or the same version of the state in memory.
    pub is_prefix: bool,
    backlog: VecDeque<(Change, Arc<State>)>,
    header_error: Option<String>,
    content_error: Option<String>,
    /// Whether the header, and the other files, have failed since the last retry.
    is_paused: (bool, bool),
}

impl Disk {
    pub fn new(header: Header, state: Arc<State>, unmerged: Option<Arc<State>>) -> Disk {
        let (backlog, header_error, content_error, is_paused) = Default::default();
        Disk { header, state, unmerged, is_prefix: true, backlog, header_error, content_error, is_paused }
    }

    /// The stored version of the state in memory.
    pub fn version(&self) -> Option<Version> {
        self.is_prefix.then(|| self.state.version())
    }

    pub fn error(&self) -> Option<&String> {
        self.header_error.as_ref().or(self.content_error.as_ref())
    }

    pub fn append(&mut self, change: Change, state: &Arc<State>) {
        self.is_prefix &= self.backlog.len() < BACKLOG_MAX;
        if self.is_prefix {
            self.backlog.push_back((change, Arc::clone(state)));
        }
    }

    /// Records that the state in memory was replaced. An equal one needs no write, so a node with a full disk can rejoin.
    pub fn replace(&mut self, state: &State) {
        self.backlog.clear();
        self.is_prefix = *self.state == *state;
        self.content_error = None;
    }

    /// Returns the next write that brings the disk closer to the given content. The header does not wait for a journal that
    /// cannot be written, because joining nodes wait for the header.
    pub fn next_write(
        &self,
        header: Header,
        state: &Arc<State>,
        unmerged: Option<&Arc<State>>,
    ) -> Option<Write> {
        if header != self.header && !self.is_paused.0 {
            Some(Write::Header(header))
        } else if self.is_paused.1 {
            None
        } else if unmerged.map(Arc::as_ptr) != self.unmerged.as_ref().map(Arc::as_ptr) {
            Some(Write::Unmerged(unmerged.cloned()))
        } else if !self.is_prefix {
            Some(Write::Replace(Arc::clone(state)))
        } else {
            self.backlog.front().map(|(change, state)| Write::Append(change.clone(), Arc::clone(state)))
        }
    }

    pub fn finish(&mut self, write: Write, result: Result<(), String>) {
        let (error, is_paused) = match write {
            Write::Header(_) => (&mut self.header_error, &mut self.is_paused.0),
            _ => (&mut self.content_error, &mut self.is_paused.1),
        };

        *is_paused = result.is_err();
        *error = result.err();
        match write {
            _ if *is_paused => {}
            Write::Header(header) => self.header = header,
            Write::Unmerged(state) => self.unmerged = state,
            Write::Append(_, state) => {
                self.backlog.pop_front();
                self.state = state;
            }
            Write::Replace(state) => {
                self.backlog.clear();
                (self.state, self.is_prefix) = (state, true);
            }
        }
    }

    pub fn retry(&mut self) {
        self.is_paused = (false, false);
    }
}
