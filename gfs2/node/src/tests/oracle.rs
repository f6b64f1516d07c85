//! The oracle: the states that users may observe in a file system whose nodes can lose changes that they have neither synced nor
//! passed to another node.
//!
//! An operation on names or attributes returns in the same step in which it takes effect, so these operations are checked in
//! completion order. File data is changed by one user at a time and read by any user. Each byte read must match a state that the
//! file may have had during the read.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use base::Mono;

use super::lock_manager::MountIndex;
use crate::{FileId, RangeLock};

/// The possible current values of an item. `revertible` holds the values to which it may revert if a node crashes, with the step of
/// the change.
#[derive(Debug)]
struct PossibleValues<T> {
    now: Vec<T>,
    revertible: Vec<(MountIndex, u64, Vec<T>)>,
}

impl<T: Clone + PartialEq> PossibleValues<T> {
    fn new(value: T) -> Self {
        PossibleValues { now: vec![value], revertible: Vec::new() }
    }

    fn add(&mut self, more: Vec<T>) {
        for one in more {
            if !self.now.contains(&one) {
                self.now.push(one);
            }
        }
    }

    fn mark_observed(&mut self, by: MountIndex, turn: u64) {
        self.revertible.retain(|(who, since, _)| *who == by || *since > turn);
    }

    fn synced(&mut self, by: MountIndex, turn: u64) {
        self.revertible.retain(|(who, since, _)| *who != by || *since > turn);
    }

    fn set(&mut self, by: MountIndex, turn: u64, values: Vec<T>) {
        self.mark_observed(by, turn);
        self.revertible.push((by, turn, std::mem::take(&mut self.now)));
        self.add(values);
    }

    fn end_mount(&mut self, of: MountIndex) {
        let lost: Vec<_> = self.revertible.extract_if(.., |(who, ..)| *who == of).collect();
        lost.into_iter().for_each(|(.., values)| self.add(values));
    }
}

pub type Bytes = Rc<Vec<u8>>;

#[derive(Clone, Debug)]
pub enum Edit {
    Write(usize, Vec<u8>),
    Size(usize),
    AtLeast(usize),
    Punch(usize, usize),
}

impl Edit {
    pub fn of(&self, old: &Bytes) -> Bytes {
        let mut new = old.to_vec();
        match self {
            Edit::Write(at, bytes) => {
                new.resize(old.len().max(at + bytes.len()), 0);
                new[*at..at + bytes.len()].copy_from_slice(bytes);
            }
            Edit::Size(size) => new.resize(*size, 0),
            Edit::AtLeast(size) => new.resize(old.len().max(*size), 0),
            Edit::Punch(from, to) => new[old.len().min(*from)..old.len().min(*to)].fill(0),
        }
        Rc::new(new)
    }
}

#[derive(Debug)]
struct FileContent {
    states: PossibleValues<Bytes>,
    editor: Option<MountIndex>,
    edit: Option<Edit>,
    /// The states that have become possible, for checking reads in flight.
    history: Vec<Bytes>,
}

impl FileContent {
    fn edited(&self) -> Vec<Bytes> {
        self.edit.iter().flat_map(|edit| self.states.now.iter().map(|old| edit.of(old))).collect()
    }

    fn possible_states(&self) -> Vec<Bytes> {
        [self.states.now.clone(), self.edited()].concat()
    }
}

/// A read in flight.
pub struct PendingRead {
    file: FileId,
    states: Vec<Bytes>,
    from: usize,
    sequence: u64,
}

/// A name in a directory, or an attribute of a file.
pub type Key = (FileId, Vec<u8>);

#[derive(Debug, Default)]
pub struct Oracle {
    sequence: u64,
    facts: BTreeMap<Key, PossibleValues<Option<u64>>>,
    contents: BTreeMap<FileId, FileContent>,
    /// When each kernel's cached directory entries expire.
    pub leases: BTreeMap<(Key, MountIndex), Mono>,
    /// The acknowledged records of the shared log file. A record that could still be lost includes the mount that appended it.
    pub records: BTreeMap<u64, (Option<MountIndex>, u64)>,
    pub locks: Vec<(MountIndex, FileId, RangeLock)>,
}

impl Oracle {
    pub fn next_sequence(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    fn fact(&mut self, key: &Key) -> &mut PossibleValues<Option<u64>> {
        self.facts.entry(key.clone()).or_insert_with(|| PossibleValues::new(None))
    }

    /// Records that a node observed a value that satisfies `fits`. Returns the values that remain possible.
    pub fn observe(
        &mut self,
        by: MountIndex,
        key: &Key,
        fits: impl Fn(Option<u64>) -> bool,
    ) -> Vec<Option<u64>> {
        let fact = self.fact(key);
        let before = fact.now.clone();
        fact.now.retain(|value| fits(*value));
        assert!(
            !fact.now.is_empty(),
            "{by} expected one of {before:?} for {:?} in {:?}",
            String::from_utf8_lossy(&key.1),
            key.0
        );
        fact.mark_observed(by, u64::MAX);
        fact.now.clone()
    }

    pub fn set(&mut self, by: MountIndex, key: &Key, values: Vec<Option<u64>>, now: Mono) {
        let mut leases = self.leases.range((key.clone(), 0)..=(key.clone(), MountIndex::MAX));
        assert!(
            leases.all(|((_, who), until)| *who == by || *until <= now),
            "a directory entry changed while another node had a lease on it"
        );
        self.leases.remove(&(key.clone(), by));
        let turn = self.next_sequence();
        self.fact(key).set(by, turn, values);
    }

    /// Returns the names, or the attributes, that have ever been accessed in the given inode.
    pub fn keys(&self, of: FileId, are_attributes: bool) -> BTreeSet<Vec<u8>> {
        let all = self.facts.range((of, Vec::new())..).take_while(|((file, _), _)| *file == of);
        all.map(|((_, name), _)| name.clone())
            .filter(|name| name.starts_with(b"user.") == are_attributes)
            .collect()
    }

    pub fn has_name(&self, file: FileId) -> bool {
        self.facts.values().any(|fact| fact.now == [Some(file.0)])
    }

    /// Records a new file. It may reuse the number of a file that was lost in a crash.
    pub fn record_created(&mut self, file: FileId) {
        self.facts.retain(|(of, _), _| *of != file);
        let states = PossibleValues::new(Bytes::default());
        self.contents.insert(file, FileContent { states, editor: None, edit: None, history: Vec::new() });
    }

    fn content(&mut self, file: FileId) -> &mut FileContent {
        self.contents.get_mut(&file).expect("the file was never created")
    }

    /// Makes a user the file's only writer. Returns false if the file already has a writer.
    pub fn claim(&mut self, by: MountIndex, file: FileId) -> bool {
        let editor = &mut self.content(file).editor;
        editor.is_none() && editor.replace(by).is_none()
    }

    pub fn unclaim(&mut self, file: FileId) {
        self.content(file).editor = None;
    }

    pub fn certain(&mut self, file: FileId) -> Option<Bytes> {
        let now = &self.content(file).states.now;
        (now.len() == 1).then(|| Rc::clone(&now[0]))
    }

    /// Records that the file's writer has read the whole file, which determines its state.
    pub fn resolve(&mut self, file: FileId, bytes: Vec<u8>) {
        let content = self.content(file);
        content.states.now = vec![Rc::new(bytes)];
        content.history.extend(content.possible_states());
    }

    pub fn begin_edit(&mut self, file: FileId, edit: Edit) {
        let content = self.content(file);
        content.edit = Some(edit);
        content.history.extend(content.edited());
    }

    pub fn finish(&mut self, by: MountIndex, file: FileId, is_whole: bool) {
        let turn = self.next_sequence();
        let content = self.content(file);
        if is_whole {
            content.states.set(by, turn, content.edited());
        } else {
            content.states.revertible.push((by, turn, content.possible_states()));
            content.states.add(content.edited());
        }
        content.edit = None;
    }

    pub fn begin_read(&mut self, file: FileId) -> PendingRead {
        let turn = self.next_sequence();
        let content = self.content(file);
        PendingRead { file, states: content.possible_states(), from: content.history.len(), sequence: turn }
    }

    /// Checks the `bytes` returned by a read of `len` bytes at offset `at`.
    pub fn read(&mut self, by: MountIndex, watch: PendingRead, (at, len): (usize, usize), bytes: &[u8]) {
        let PendingRead { file, mut states, from, sequence: turn } = watch;
        let content = self.content(file);
        states.extend_from_slice(&content.history[from..]);
        let part = |state: &Bytes| state.len().min(at)..state.len().min(at + len);
        if !states.iter().any(|state| state[part(state)] == *bytes) {
            let lens = || states.iter().map(|state| part(state).len());
            let fits = lens().min() <= Some(bytes.len()) && lens().max() >= Some(bytes.len());
            assert!(
                fits,
                "{by} reads {} bytes at {at} of {file:?}, not {:?}",
                bytes.len(),
                lens().collect::<Vec<_>>()
            );
            for (offset, byte) in (at..).zip(bytes) {
                let all = || states.iter().map(|state| state.get(offset).copied().unwrap_or(0));
                assert!(
                    all().any(|one| one == *byte),
                    "{by} reads {byte} at {offset} of {file:?}, not {:?}",
                    all().collect::<Vec<_>>()
                );
            }
        }
        content.states.mark_observed(by, turn);
    }

    pub fn size(&mut self, by: MountIndex, file: FileId, size: u64) {
        let sizes: Vec<u64> =
            self.content(file).possible_states().iter().map(|state| state.len() as u64).collect();
        let fits = sizes.iter().min() <= Some(&size) && sizes.iter().max() >= Some(&size);
        assert!(fits, "{by} finds {file:?} with {size} bytes, not {sizes:?}");
    }

    /// Records that a node's changes up to step `turn` are persisted: those to the data of `file`, or all changes if `file` is
    /// `None`.
    pub fn synced(&mut self, by: MountIndex, turn: u64, file: Option<FileId>) {
        if let Some(file) = file {
            return self.content(file).states.synced(by, turn);
        }
        self.contents.values_mut().for_each(|content| content.states.synced(by, turn));
        self.facts.values_mut().for_each(|fact| fact.synced(by, turn));
        for (who, since) in self.records.values_mut() {
            who.take_if(|who| *who == by && *since <= turn);
        }
    }

    /// Ends a mount. Its later results are ignored.
    pub fn end_mount(&mut self, of: MountIndex) {
        self.facts.values_mut().for_each(|fact| fact.end_mount(of));
        for content in self.contents.values_mut() {
            content.states.end_mount(of);
            if content.editor == Some(of) {
                content.states.add(content.edited());
                (content.editor, content.edit) = (None, None);
            }
            if content.states.now.len() > 1 {
                content.history.extend(content.possible_states());
            }
        }
        self.leases.retain(|(_, who), _| *who != of);
        self.records.retain(|_, (who, _)| *who != Some(of));
        self.locks.retain(|(who, ..)| *who != of);
    }
}
