//! Makes a call that extends or shrinks a file wait until the kernels of the other nodes have the new size.
//!
//! Page faults, `copy_file_range` and AIO stop at the kernel's size without sending a request, so the size must arrive beforehand. It
//! travels in a broadcast, because moving the glock would cost a journal flush, and would split an append.
//!
//! ```text
//!   a node that has the file open:   Watch ─▶ releases the glock                    raises its kernel's size ─▶ Applied
//!   the node that extends the file:                        gets the glock ─▶ Grown ─┘                              └─▶ replies
//! ```
//!
//! Invariant: a node that has a file open either holds its glock, or is listed as a watcher on all other nodes.

mod size_watch;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::{Rc, Weak};

use base::NodeId;
use serde::{Deserialize, Serialize};

use crate::node::cache::KernelCache;
use crate::node::context::MountContext;
use crate::node::error::NodeError;
use crate::node::executor::WaitTopic;
use crate::node::file_id::FileId;
use crate::node::glocks::Glocks;
use crate::node::growth::size_watch::SizeWatch;
use crate::node::peer_restart::RestartBarrier;
use crate::node::safety_rules::{SafetyRule, is_enforced};

/// Mounts of every release parse the first four bytes as an empty list of byte-range locks. The last byte is the version.
const PREFIX: &[u8] = b"\x01\0\0\0size\x01";
/// The maximum number of notices in one message.
const NOTICES_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Notice {
    /// The sender has this file open.
    Watch(u64),
    /// The sender has closed this file.
    Unwatch(u64),
    /// The sender's mount has ended.
    UnwatchAll,
    /// Asks the node `to` to raise its kernel's size of a file.
    Grown { to: u32, number: u64, file: u64, size: u64 },
    /// The reply to `Grown` or `Shrunk`.
    Applied { to: u32, number: u64 },
    /// Asks the node `to` to fetch the size of a file again. The kernel lowers a size only when it reloads the attributes.
    Shrunk { to: u32, number: u64, file: u64 },
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GrowthMessage {
    /// How many notices the sender has sent, including these.
    sent: u64,
    notices: Vec<Notice>,
}

impl GrowthMessage {
    fn encode(&self) -> Vec<u8> {
        let encoded = postcard::to_extend(self, PREFIX.to_vec());
        debug_assert!(encoded.is_ok(), "{encoded:?}");
        encoded.unwrap_or_default()
    }

    /// Returns `None` if `bytes` is another kind of message.
    pub fn decode(bytes: &[u8]) -> Option<GrowthMessage> {
        postcard::from_bytes(bytes.strip_prefix(PREFIX)?).ok()
    }
}

#[cfg(feature = "fuzzing")]
pub(crate) fn fuzz(bytes: &[u8]) {
    if let Some(message) = GrowthMessage::decode(&[PREFIX, bytes].concat()) {
        assert_eq!(GrowthMessage::decode(&message.encode()), Some(message));
    }
}

#[derive(Debug, Default)]
struct GrowthTable {
    /// The files that this node watches.
    watched: BTreeSet<FileId>,
    /// The other nodes that watch each file.
    watchers: BTreeMap<FileId, BTreeSet<NodeId>>,
    /// The extensions in flight, by number, each with the nodes that have applied it.
    applied: BTreeMap<u64, BTreeSet<NodeId>>,
    /// Notices that wait for the delivery of the previous message.
    outbox: VecDeque<Notice>,
    sent: u64,
    delivered: u64,
}

impl GrowthTable {
    fn remove_watcher(&mut self, file: FileId, node: NodeId) {
        if self.watchers.get_mut(&file).is_some_and(|nodes| nodes.remove(&node) && nodes.is_empty()) {
            self.watchers.remove(&file);
        }
    }
}

/// Passes the sizes of open files between nodes.
pub(crate) struct Growth {
    me: Weak<Growth>,
    mount: Rc<MountContext>,
    glocks: Rc<Glocks>,
    cache: Rc<KernelCache>,
    table: RefCell<GrowthTable>,
    restarts: RestartBarrier,
    size_watches: RefCell<BTreeMap<FileId, SizeWatch>>,
}

impl Growth {
    pub(crate) fn new(mount: &Rc<MountContext>, glocks: &Rc<Glocks>, cache: &Rc<KernelCache>) -> Rc<Self> {
        Rc::new_cyclic(|me| Growth {
            me: me.clone(),
            mount: Rc::clone(mount),
            glocks: Rc::clone(glocks),
            cache: Rc::clone(cache),
            table: RefCell::default(),
            restarts: RestartBarrier::default(),
            size_watches: RefCell::default(),
        })
    }

    fn send_growth_notices(&self, notices: impl IntoIterator<Item = Notice>) {
        let table = &mut *self.table.borrow_mut();
        table.outbox.extend(notices);
        if table.outbox.is_empty() || table.delivered < table.sent || self.mount.check_mounted().is_err() {
            return;
        }

        let count = table.outbox.len().min(NOTICES_MAX);
        table.sent += count as u64;

        let message = GrowthMessage { sent: table.sent, notices: table.outbox.drain(..count).collect() };
        self.mount.host.broadcast(message.encode());
    }

    /// Returns when all nodes are certain to receive this node's notices before any later grant.
    async fn await_growth_notices(&self) -> Result<(), NodeError> {
        let queued = {
            let table = self.table.borrow();
            table.sent + table.outbox.len() as u64
        };
        self.mount.until(WaitTopic::Growth, || self.table.borrow().delivered >= queued).await
    }

    /// Watches the open files in block `at`, whose glock is about to go to another node.
    pub(crate) async fn watch_growth(&self, at: u64) -> Result<(), NodeError> {
        self.watch_files(self.cache.files_at(at)).await
    }

    /// Watches those of `files` that are open.
    pub(crate) async fn watch_files(&self, mut files: Vec<FileId>) -> Result<(), NodeError> {
        files.retain(|file| self.cache.update_referenced(*file, |state| state.opens > 0) == Some(true));
        files.retain(|file| self.table.borrow_mut().watched.insert(*file));
        if files.is_empty() {
            return Ok(());
        }

        self.send_growth_notices(files.iter().map(|file| Notice::Watch(file.0)));
        self.await_growth_notices().await
    }

    /// Sends all watches again, for a node that has just joined.
    pub(crate) async fn republish_watches(&self) -> Result<(), NodeError> {
        let watches: Vec<_> = self.table.borrow().watched.iter().map(|file| Notice::Watch(file.0)).collect();
        self.send_growth_notices(watches);
        self.await_growth_notices().await
    }

    /// Stops watching a file that has been closed.
    pub(crate) fn unwatch_growth(&self, file: FileId) {
        if self.table.borrow_mut().watched.remove(&file) {
            self.send_growth_notices([Notice::Unwatch(file.0)]);
        }
    }

    /// Stops watching all files, because the mount has ended.
    pub(crate) fn unwatch_all(&self) {
        if self.table.borrow().sent > 0 {
            self.mount.host.broadcast(GrowthMessage { sent: 0, notices: vec![Notice::UnwatchAll] }.encode());
        }
    }

    pub(crate) fn drop_node_watches(&self, node: NodeId) {
        self.table.borrow_mut().watchers.retain(|_, nodes| {
            nodes.remove(&node);
            !nodes.is_empty()
        });
        self.mount.tasks.wake(WaitTopic::Growth);
    }

    /// Whether another node may have the file open.
    pub(crate) fn is_watched(&self, file: FileId) -> bool {
        self.table.borrow().watchers.contains_key(&file) || self.may_be_open_on_restarting_node(file)
    }

    fn may_be_open_on_restarting_node(&self, file: FileId) -> bool {
        self.restarts.must_wait(&self.mount)
            && self.cache.update_referenced(file, |state| state.is_private) != Some(true)
    }

    /// Returns when each other node that has the file open has given `size` to its kernel, or has failed.
    pub(crate) async fn announce_growth(&self, file: FileId, size: u64) -> Result<(), NodeError> {
        self.notify_watchers(file, |to, number| Notice::Grown { to, number, file: file.0, size }).await
    }

    /// Like `announce_growth`, for a smaller size. The other nodes need the file's glock for that.
    pub(crate) async fn announce_shrink(&self, file: FileId) -> Result<(), NodeError> {
        self.notify_watchers(file, |to, number| Notice::Shrunk { to, number, file: file.0 }).await
    }

    async fn notify_watchers(
        &self,
        file: FileId,
        notice: impl Fn(u32, u64) -> Notice,
    ) -> Result<(), NodeError> {
        let round_trip = async || {
            // No file has the ID 0.
            self.send_growth_notices([Notice::Unwatch(0)]);
            self.await_growth_notices().await
        };

        // A restarting node stops watching, and misses the notices, until it has resumed.
        loop {
            if self.may_be_open_on_restarting_node(file) {
                self.restarts.wait(&self.mount, || false, &round_trip).await?;
            }

            let restarts = self.mount.host.peer_restarts();
            self.notify_current_watchers(file, &notice).await?;
            if self.mount.host.peer_restarts() == restarts {
                return Ok(());
            }
        }
    }

    async fn notify_current_watchers(
        &self,
        file: FileId,
        notice: impl Fn(u32, u64) -> Notice,
    ) -> Result<(), NodeError> {
        let watchers = self.table.borrow().watchers.get(&file).cloned();
        let Some(watchers) = watchers.filter(|_| is_enforced(SafetyRule::AnnounceGrowth)) else {
            return Ok(());
        };

        let number = self.mount.next_number();
        self.table.borrow_mut().applied.insert(number, BTreeSet::new());
        self.send_growth_notices(watchers.iter().map(|to| notice(to.0, number)));

        let is_settled = |node: &NodeId| {
            let table = self.table.borrow();
            table.applied.get(&number).is_some_and(|nodes| nodes.contains(node))
                || table.watchers.get(&file).is_none_or(|nodes| !nodes.contains(node))
                || self.mount.recovery.borrow().awaiting_fence.iter().any(|(failed, _)| failed == node)
        };

        let waited = self.mount.until(WaitTopic::Growth, || watchers.iter().all(is_settled)).await;
        self.table.borrow_mut().applied.remove(&number);
        waited
    }

    pub(crate) fn handle_growth_message(&self, from: NodeId, message: GrowthMessage) {
        self.mount.tasks.wake(WaitTopic::Growth);

        if Some(from) == self.mount.settings.node {
            // An earlier mount on this node may have sent the message.
            if message.sent == self.table.borrow().sent {
                self.table.borrow_mut().delivered = message.sent;
            }
            return self.send_growth_notices([]);
        }

        let is_me = |to| Some(NodeId(to)) == self.mount.settings.node;
        for notice in message.notices {
            match notice {
                Notice::Watch(file) => {
                    self.table.borrow_mut().watchers.entry(FileId(file)).or_default().insert(from);
                }
                Notice::Unwatch(file) => self.table.borrow_mut().remove_watcher(FileId(file), from),
                Notice::UnwatchAll => self.drop_node_watches(from),
                Notice::Grown { to, number, file, size } if is_me(to) => {
                    self.mount.start(&self.me, async move |this| {
                        // If the mount has ended, it has sent `UnwatchAll`. Any other error also fails the file's next request.
                        let _ = this.apply_growth(FileId(file), size).await;
                        this.send_growth_notices([Notice::Applied { to: from.0, number }]);
                    });
                }
                Notice::Shrunk { to, number, file } if is_me(to) => {
                    self.mount.start(&self.me, async move |this| {
                        // Errors are reported as for `Grown`.
                        let _ = this.cache.reload_open_size(FileId(file)).await;
                        this.send_growth_notices([Notice::Applied { to: from.0, number }]);
                    });
                }
                Notice::Applied { to, number } if is_me(to) => {
                    if let Some(nodes) = self.table.borrow_mut().applied.get_mut(&number) {
                        nodes.insert(from);
                    }
                }
                Notice::Grown { .. } | Notice::Shrunk { .. } | Notice::Applied { .. } => {}
            }
        }
    }

    async fn apply_growth(&self, file: FileId, announced: u64) -> Result<bool, NodeError> {
        // If the glock has overtaken the notice, the file may have been truncated since.
        let has_glock = self.mount.fs.borrow().granted_mode(file.glock()).is_some();
        let size = if has_glock { self.cache.stat(file).await?.size } else { announced };

        self.cache.raise_kernel_size(file, size).await
    }
}
