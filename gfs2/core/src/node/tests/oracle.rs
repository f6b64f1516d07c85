//! The oracle: the states that users may observe. A node that crashes can lose the changes that it has neither synced nor passed to
//! another node.
//!
//! An operation on names or attributes returns in the same step in which it takes effect, so these operations are checked in
//! completion order. File data is changed by one user at a time and read by any user. Each byte read must match a state that the
//! file may have had during the read.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use base::Mono;

use super::lock_manager::MountIndex;
use crate::node::{FileId, RangeLock};

/// The values that an item may have.
#[derive(Debug)]
struct PossibleValues<T> {
    current: Vec<T>,
    /// The values to which the item may revert after a crash. Each entry holds the mount that made a change, the change's sequence
    /// number, and the values that become possible again if that mount crashes.
    revertible: Vec<(MountIndex, u64, Vec<T>)>,
}

impl<T: Clone + PartialEq> PossibleValues<T> {
    fn new(value: T) -> Self {
        PossibleValues { current: vec![value], revertible: Vec::new() }
    }

    fn add(&mut self, more: Vec<T>) {
        for value in more {
            if !self.current.contains(&value) {
                self.current.push(value);
            }
        }
    }

    fn mark_observed(&mut self, mount: MountIndex, sequence: u64) {
        self.revertible.retain(|(other, since, _)| *other == mount || *since > sequence);
    }

    fn synced(&mut self, mount: MountIndex, sequence: u64) {
        self.revertible.retain(|(other, since, _)| *other != mount || *since > sequence);
    }

    fn set(&mut self, mount: MountIndex, sequence: u64, values: Vec<T>) {
        self.mark_observed(mount, sequence);
        self.revertible.push((mount, sequence, std::mem::take(&mut self.current)));
        self.add(values);
    }

    fn end_mount(&mut self, mount: MountIndex) {
        let lost: Vec<_> = self.revertible.extract_if(.., |(other, ..)| *other == mount).collect();
        for (.., values) in lost {
            self.add(values);
        }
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
    pub fn apply_to(&self, old: &Bytes) -> Bytes {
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
    /// Every state that has become possible, in order. A read is also checked against the states that were added while it was in
    /// flight.
    history: Vec<Bytes>,
}

impl FileContent {
    fn edited(&self) -> Vec<Bytes> {
        self.edit.iter().flat_map(|edit| self.states.current.iter().map(|old| edit.apply_to(old))).collect()
    }

    fn possible_states(&self) -> Vec<Bytes> {
        [self.states.current.clone(), self.edited()].concat()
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
    items: BTreeMap<Key, PossibleValues<Option<u64>>>,
    contents: BTreeMap<FileId, FileContent>,
    /// When each kernel's cached directory entries expire.
    pub leases: BTreeMap<(Key, MountIndex), Mono>,
    /// The acknowledged records of the shared log file, by tag. While a record could still be lost, its entry names the mount that
    /// appended it.
    pub records: BTreeMap<u64, (Option<MountIndex>, u64)>,
    pub locks: Vec<(MountIndex, FileId, RangeLock)>,
}

impl Oracle {
    pub fn next_sequence(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    fn possible_values(&mut self, key: &Key) -> &mut PossibleValues<Option<u64>> {
        self.items.entry(key.clone()).or_insert_with(|| PossibleValues::new(None))
    }

    /// Records that a node observed a value that satisfies `fits`. Returns the values that remain possible.
    pub fn observe(
        &mut self,
        mount: MountIndex,
        key: &Key,
        fits: impl Fn(Option<u64>) -> bool,
    ) -> Vec<Option<u64>> {
        let possible = self.possible_values(key);
        let before = possible.current.clone();
        possible.current.retain(|value| fits(*value));
        assert!(
            !possible.current.is_empty(),
            "{mount} expected one of {before:?} for {:?} in {:?}",
            String::from_utf8_lossy(&key.1),
            key.0
        );

        possible.mark_observed(mount, u64::MAX);
        possible.current.clone()
    }

    pub fn set(&mut self, mount: MountIndex, key: &Key, values: Vec<Option<u64>>, now: Mono) {
        let mut leases = self.leases.range((key.clone(), 0)..=(key.clone(), MountIndex::MAX));
        assert!(
            leases.all(|((_, other), until)| *other == mount || *until <= now),
            "a directory entry changed while another node had a lease on it"
        );

        self.leases.remove(&(key.clone(), mount));
        let sequence = self.next_sequence();
        self.possible_values(key).set(mount, sequence, values);
    }

    /// Returns the names, or the attributes, that have ever been accessed in the given inode.
    pub fn keys(&self, inode: FileId, are_attributes: bool) -> BTreeSet<Vec<u8>> {
        let all = self.items.range((inode, Vec::new())..).take_while(|((file, _), _)| *file == inode);
        all.map(|((_, name), _)| name.clone())
            .filter(|name| name.starts_with(b"user.") == are_attributes)
            .collect()
    }

    pub fn has_name(&self, file: FileId) -> bool {
        self.items.values().any(|possible| possible.current == [Some(file.0)])
    }

    /// Records a new file. It may reuse the number of a file that was lost in a crash.
    pub fn record_created(&mut self, file: FileId) {
        self.items.retain(|(inode, _), _| *inode != file);
        let states = PossibleValues::new(Bytes::default());
        self.contents.insert(file, FileContent { states, editor: None, edit: None, history: Vec::new() });
    }

    fn content(&mut self, file: FileId) -> &mut FileContent {
        self.contents.get_mut(&file).expect("the file was never created")
    }

    /// Makes a user the file's only writer. Returns false if the file already has a writer.
    pub fn claim(&mut self, mount: MountIndex, file: FileId) -> bool {
        let editor = &mut self.content(file).editor;
        editor.is_none() && editor.replace(mount).is_none()
    }

    pub fn unclaim(&mut self, file: FileId) {
        self.content(file).editor = None;
    }

    pub fn unique_state(&mut self, file: FileId) -> Option<Bytes> {
        let current = &self.content(file).states.current;
        (current.len() == 1).then(|| Rc::clone(&current[0]))
    }

    /// Records that the file's writer has read the whole file, which determines its state.
    pub fn resolve(&mut self, file: FileId, bytes: Vec<u8>) {
        let content = self.content(file);
        content.states.current = vec![Rc::new(bytes)];
        content.history.extend(content.possible_states());
    }

    pub fn begin_edit(&mut self, file: FileId, edit: Edit) {
        let content = self.content(file);
        content.edit = Some(edit);
        content.history.extend(content.edited());
    }

    pub fn finish_edit(&mut self, mount: MountIndex, file: FileId, is_whole: bool) {
        let sequence = self.next_sequence();
        let content = self.content(file);

        if is_whole {
            content.states.set(mount, sequence, content.edited());
        } else {
            content.states.revertible.push((mount, sequence, content.possible_states()));
            content.states.add(content.edited());
        }

        content.edit = None;
    }

    pub fn begin_read(&mut self, file: FileId) -> PendingRead {
        let sequence = self.next_sequence();
        let content = self.content(file);
        PendingRead { file, states: content.possible_states(), from: content.history.len(), sequence }
    }

    /// Checks the `bytes` returned by a read of `len` bytes at offset `at`.
    pub fn read(
        &mut self,
        mount: MountIndex,
        pending_read: PendingRead,
        (at, len): (usize, usize),
        bytes: &[u8],
    ) {
        let PendingRead { file, mut states, from, sequence } = pending_read;
        let content = self.content(file);
        states.extend_from_slice(&content.history[from..]);

        let part = |state: &Bytes| state.len().min(at)..state.len().min(at + len);
        if !states.iter().any(|state| state[part(state)] == *bytes) {
            let lens = || states.iter().map(|state| part(state).len());
            let fits = lens().min() <= Some(bytes.len()) && lens().max() >= Some(bytes.len());
            assert!(
                fits,
                "{mount} reads {} bytes at {at} of {file:?}, not {:?}",
                bytes.len(),
                lens().collect::<Vec<_>>()
            );

            for (offset, byte) in (at..).zip(bytes) {
                let all = || states.iter().map(|state| state.get(offset).copied().unwrap_or(0));
                assert!(
                    all().any(|value| value == *byte),
                    "{mount} reads {byte} at {offset} of {file:?}, not {:?}",
                    all().collect::<Vec<_>>()
                );
            }
        }

        content.states.mark_observed(mount, sequence);
    }

    pub fn check_size(&mut self, mount: MountIndex, file: FileId, size: u64) {
        let sizes: Vec<u64> =
            self.content(file).possible_states().iter().map(|state| state.len() as u64).collect();
        let fits = sizes.iter().min() <= Some(&size) && sizes.iter().max() >= Some(&size);
        assert!(fits, "{mount} finds {file:?} with {size} bytes, not {sizes:?}");
    }

    /// Records that a node's changes up to `sequence` are persisted. If `file` is given, this applies only to that file's data.
    pub fn synced(&mut self, mount: MountIndex, sequence: u64, file: Option<FileId>) {
        if let Some(file) = file {
            return self.content(file).states.synced(mount, sequence);
        }

        for content in self.contents.values_mut() {
            content.states.synced(mount, sequence);
        }

        for possible in self.items.values_mut() {
            possible.synced(mount, sequence);
        }

        for (other, since) in self.records.values_mut() {
            other.take_if(|other| *other == mount && *since <= sequence);
        }
    }

    /// Ends a mount. Its later results are ignored.
    pub fn end_mount(&mut self, mount: MountIndex) {
        for possible in self.items.values_mut() {
            possible.end_mount(mount);
        }

        for content in self.contents.values_mut() {
            content.states.end_mount(mount);
            if content.editor == Some(mount) {
                content.states.add(content.edited());
                content.editor = None;
                content.edit = None;
            }

            if content.states.current.len() > 1 {
                content.history.extend(content.possible_states());
            }
        }

        self.leases.retain(|(_, other), _| *other != mount);
        self.records.retain(|_, (other, _)| *other != Some(mount));
        self.locks.retain(|(other, ..)| *other != mount);
    }
}
