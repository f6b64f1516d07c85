//! Random namespace and administrative operations by simulated users, checked by the oracle.

use std::cell::RefMut;
use std::rc::Rc;
use std::time::Duration;

use block::BlockDevice;
use gfs2_formats::ondisk::Owner;

use super::cluster::SimCluster;
use super::image::{GROUP, assert_consistent};
use super::kernel::USER;
use super::lock_manager::MountIndex;
use super::oracle::{Key, Oracle};
use super::sim_mount::SimMount;
use crate::fs::acl;
use crate::fs::namespace::{NewInode, RenameMode};
use crate::fs::xattr::XattrPrecondition;
use crate::node::{
    CreateRequest, FileId, FileLockHolder, LookupResult, Node, NodeError, RangeLock, Root, UserError,
};

pub const FILE: u32 = 0o100_644;
pub const DIRECTORY: u32 = 0o40_755;

/// The workload of a simulation's users.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// The number of distinct file names in a directory.
    pub names: u64,
    /// The relative frequencies of the five kinds of operations: namespace, file data, log file, file locks and administration.
    pub weights: [u64; 5],
    /// The maximum pause between two operations, in microseconds.
    pub pause: u64,
    /// The average number of operations for which the kernel caches an unused inode.
    pub inode_cache_ops: u64,
}

pub struct SimUser<'a> {
    pub mount: &'a SimMount,
    pub mount_index: MountIndex,
    pub world: Rc<SimCluster>,
    pub node: Rc<Node>,
    pub workload: Workload,
    /// The inodes that the kernel holds for this user's current operation.
    held: Vec<FileId>,
}

/// The operation was abandoned.
pub struct Abandoned;
pub type UserResult<T = ()> = Result<T, Abandoned>;

impl<'a> SimUser<'a> {
    pub fn new(mount: &'a SimMount, workload: Workload) -> Self {
        SimUser {
            mount,
            mount_index: mount.index,
            world: mount.world(),
            node: mount.node(),
            workload,
            held: Vec::new(),
        }
    }

    /// Returns the oracle, or `Abandoned` if this mount has ended.
    pub fn oracle(&self) -> UserResult<RefMut<'_, Oracle>> {
        if self.mount.has_ended.get() || self.node.check_mounted().is_err() {
            Err(Abandoned)
        } else {
            Ok(self.world.oracle.borrow_mut())
        }
    }

    /// Abandons the operation on an expected error, and panics on any other error. ESTALE and ENOENT are expected only if one of
    /// `files` may have been deleted.
    pub fn check_result<T>(&self, result: Result<T, NodeError>, files: &[FileId]) -> UserResult<T> {
        let oracle = self.oracle()?;
        let may_be_gone =
            || files.iter().any(|file| *file != self.node.cache.root() && !oracle.has_name(*file));

        match result {
            Ok(value) => return Ok(value),
            Err(NodeError::Refused(UserError::NoSpace | UserError::Quota)) => {}
            Err(NodeError::Refused(UserError::Stale | UserError::NotFound)) if may_be_gone() => {}
            Err(NodeError::Io(_)) if self.mount.has_injected_fault.get() => {}
            Err(e) => panic!("{} got the unexpected error {e:?} for {files:?}", self.mount_index),
        }

        Err(Abandoned)
    }

    pub async fn sleep_up_to(&self, max: u64) -> UserResult {
        self.node.sleep(Duration::from_micros(self.world.below(max + 1))).await.map_err(|_| Abandoned)
    }

    pub async fn run_operations(&mut self, operations: u64) {
        for _ in 0..operations {
            let mut choice = self.world.below(self.workload.weights.iter().sum());
            let kind = self
                .workload
                .weights
                .iter()
                .position(|weight| choice.checked_sub(*weight).map(|rest| choice = rest).is_none());

            let _ = match kind {
                Some(0) => self.namespace_operation().await,
                Some(1) => self.data_operation().await,
                Some(2) => self.log_operation().await,
                Some(3) => self.lock_operation().await,
                _ => self.admin_operation().await,
            };

            self.release_inodes();
            if self.sleep_up_to(self.workload.pause).await.is_err() || self.oracle().is_err() {
                return;
            }
        }
    }

    /// Releases this user's inodes, and lets the kernel forget some unused inodes.
    pub fn release_inodes(&mut self) {
        for file in self.held.drain(..) {
            self.mount.inode(file, |inode| inode.users -= 1);
        }
        self.forget(|| self.world.one_in(self.workload.inode_cache_ops));
    }

    pub fn forget(&self, mut should_evict: impl FnMut() -> bool) {
        let kernel = &mut *self.mount.kernel.borrow_mut();
        kernel.inodes.retain(|file, inode| {
            let is_evicted = inode.users == 0 && should_evict();
            if is_evicted {
                self.node.forget(*file, inode.lookups);
            }
            !is_evicted
        });
    }

    pub fn add_reference(&mut self, key: &Key, found: &LookupResult) -> UserResult<FileId> {
        let file = FileId::of(found.inode.inum);
        self.mount.inode(file, |inode| {
            inode.lookups += 1;
            inode.users += 1;
            inode.apply(&found.inode, true);
        });

        self.held.push(file);
        if let Some(lease) = found.lease {
            self.node.cache.record_entry_recipient(USER, key.0, found);
            self.node.cache.confirm_entries(USER);
            self.mount.inode(file, |inode| inode.owner = Some((found.inode.uid, self.world.now() + lease)));
            self.oracle()?.leases.insert((key.clone(), self.mount_index), self.world.now() + lease);
        }
        Ok(file)
    }

    pub async fn lookup(&mut self, key: &Key) -> UserResult<Option<FileId>> {
        let found = self.check_result(self.node.lookup(key.0, &key.1).await, &[key.0])?;
        let file = found.map(|found| self.add_reference(key, &found)).transpose()?;
        self.oracle()?.observe(self.mount_index, key, |value| value == file.map(|file| file.0));
        Ok(file)
    }

    fn set(&self, key: &Key, values: Vec<Option<u64>>) -> UserResult {
        self.world.log(
            self.mount_index,
            format_args!("{:.6} of {:?} is {values:?}", String::from_utf8_lossy(&key.1), key.0),
        );

        self.oracle()?.set(self.mount_index, key, values, self.world.now());
        Ok(())
    }

    fn expect_presence(&self, key: &Key, exists: bool) -> UserResult<Vec<Option<u64>>> {
        Ok(self.oracle()?.observe(self.mount_index, key, |value| value.is_some() == exists))
    }

    /// Looks up a name, and creates it if it does not exist.
    pub async fn lookup_or_create(&mut self, key: &Key, mode: u32) -> UserResult<FileId> {
        if let Some(file) = self.lookup(key).await? {
            return Ok(file);
        }

        let owner = self.world.below(3) as u32;
        let request = CreateRequest {
            new: NewInode { mode, uid: owner, gid: owner, ..NewInode::default() },
            umask: 0o22,
        };

        let found = match self.node.create(key.0, &key.1, &request).await {
            Err(NodeError::Refused(UserError::Exists)) => {
                return self.expect_presence(key, true).and(Err(Abandoned));
            }
            created => self.check_result(created, &[key.0])?,
        };

        self.expect_presence(key, false)?;
        let file = FileId::of(found.inode.inum);
        self.oracle()?.record_created(file);
        self.set(key, vec![Some(file.0)])?;

        self.add_reference(key, &found)
    }

    async fn directory(&mut self) -> UserResult<FileId> {
        let mut at = self.node.cache.root();
        for _ in 0..self.world.pick(&[0, 0, 0, 1, 1, 2]) {
            at = self.lookup_or_create(&(at, self.name(true)), DIRECTORY).await?;
        }
        Ok(at)
    }

    fn name(&self, is_directory: bool) -> Vec<u8> {
        let number = self.world.below(if is_directory { 2 } else { self.workload.names });
        // Long names make the directory grow.
        format!("{}{number}{}", if is_directory { 'd' } else { 'f' }, "-".repeat(number as usize % 3 * 110))
            .into_bytes()
    }

    pub async fn key(&mut self, is_directory: bool) -> UserResult<Key> {
        Ok((self.directory().await?, self.name(is_directory)))
    }

    async fn namespace_operation(&mut self) -> UserResult {
        let is_directory = self.world.one_in(5);
        let key = self.key(is_directory).await?;

        match self.world.below(12) {
            10 | 11 => self.access_by_handle().await,
            0..3 => self.remove(&key, is_directory).await,
            3..5 => self.rename(&key, is_directory).await,
            5 if !is_directory => self.link(&key).await,
            6 => self.list(key.0).await.map(drop),
            7 | 8 => self.xattr_operation(&key, is_directory).await,
            _ => self.lookup_or_create(&key, if is_directory { DIRECTORY } else { FILE }).await.map(drop),
        }
    }

    /// Accesses a cached inode by its number, as an NFS file handle does, even if the file has been removed since.
    async fn access_by_handle(&mut self) -> UserResult {
        let file = self.world.pick(&self.mount.kernel.borrow().inodes.keys().copied().collect::<Vec<_>>());
        self.mount.inode(file, |inode| inode.users += 1);
        self.held.push(file);

        let inode = self.check_result(self.node.cache.stat(file).await, &[file])?;
        assert_eq!(FileId::of(inode.inum), file, "{} got a different inode", self.mount_index);

        let name = (file, b"user.0".to_vec());
        self.check_result(
            self.node.set_attribute(file, (&name.1, &value(0)), XattrPrecondition::Any, &Root).await,
            &[file],
        )?;

        self.set(&name, vec![Some(0)])
    }

    pub async fn remove(&mut self, key: &Key, is_directory: bool) -> UserResult {
        self.lookup(key).await?.ok_or(Abandoned)?;
        match self.node.remove(key.0, &key.1, is_directory).await {
            Err(NodeError::Refused(UserError::NotFound)) => {
                return self.expect_presence(key, false).map(drop);
            }
            Err(NodeError::Refused(UserError::NotEmpty)) => return self.expect_presence(key, true).map(drop),
            removed => self.check_result(removed, &[key.0])?,
        }

        if let [Some(removed_file)] = self.expect_presence(key, true)?[..] {
            let names = self.oracle()?.keys(FileId(removed_file), false);
            names
                .into_iter()
                .try_for_each(|name| self.expect_presence(&(FileId(removed_file), name), false).map(drop))?;
        }

        self.set(key, vec![None])
    }

    async fn rename(&mut self, from: &Key, is_directory: bool) -> UserResult {
        let to = self.key(is_directory).await?;
        self.lookup(from).await?.ok_or(Abandoned)?;
        self.lookup(&to).await?;

        let mode = self.world.pick(&[
            RenameMode::Replace,
            RenameMode::Replace,
            RenameMode::NoReplace,
            RenameMode::Exchange,
        ]);

        self.rename_to(from, to, mode, is_directory).await
    }

    pub async fn rename_to(
        &mut self,
        from: &Key,
        to: Key,
        mode: RenameMode,
        is_directory: bool,
    ) -> UserResult {
        match self.node.rename((from.0, &from.1), (to.0, &to.1), mode, 1).await {
            Err(NodeError::Refused(UserError::Exists)) => return self.expect_presence(&to, true).map(drop),
            Err(NodeError::Refused(UserError::NotFound)) => return Ok(()),
            Err(NodeError::Refused(UserError::NotEmpty | UserError::Invalid)) if is_directory => {
                return Ok(());
            }
            renamed => self.check_result(renamed, &[from.0, to.0])?,
        }

        let moved = self.expect_presence(from, true)?;
        let existing = self
            .oracle()?
            .observe(self.mount_index, &to, |existing| mode != RenameMode::NoReplace || existing.is_none());

        // A rename between two links to the same file does nothing.
        let same: Vec<_> = moved.iter().copied().filter(|one| existing.contains(one)).collect();
        if same.len() == 1 && moved.len() + existing.len() == 2 {
            return Ok(());
        }

        let lease_of = |key: &Key| Ok(self.oracle()?.leases.get(&(key.clone(), self.mount_index)).copied());
        let leases =
            [(&to, lease_of(from)?), (from, lease_of(&to)?.filter(|_| mode == RenameMode::Exchange))];
        self.set(from, if mode == RenameMode::Exchange { existing } else { [same, vec![None]].concat() })?;
        self.set(&to, moved)?;

        for (key, until) in leases {
            self.oracle()?.leases.extend(until.map(|until| ((key.clone(), self.mount_index), until)));
        }
        Ok(())
    }

    async fn link(&mut self, from: &Key) -> UserResult {
        let file = self.lookup_or_create(from, FILE).await?;
        let to = self.key(false).await?;
        let found = match self.node.link(to.0, &to.1, file, 1).await {
            Err(NodeError::Refused(UserError::Exists)) => return self.expect_presence(&to, true).map(drop),
            linked => self.check_result(linked, &[to.0, file])?,
        };

        self.expect_presence(&to, false)?;
        self.set(&to, vec![Some(file.0)])?;
        self.add_reference(&to, &found).map(drop)
    }

    pub async fn list(&mut self, at: FileId) -> UserResult<Vec<Vec<u8>>> {
        let mut listed = self.check_result(self.node.list(at, 0, 1000, self.world.one_in(2)).await, &[at])?;
        self.node.touch_atime(at);
        listed.retain(|(dirent, _)| dirent.name[0] != b'.');

        let mut names = self.oracle()?.keys(at, false);
        names.extend(listed.iter().map(|(dirent, _)| dirent.name.clone()));

        for name in names {
            let entry = listed.iter().find(|(dirent, _)| dirent.name == name);
            let key = (at, name);
            self.oracle()?.observe(self.mount_index, &key, |value| {
                value == entry.map(|(dirent, _)| FileId::of(dirent.inum).0)
            });

            if let Some((_, Some(inode))) = entry {
                self.add_reference(&key, &self.node.listed(at, *inode))?;
            }
        }

        Ok(listed.into_iter().map(|(dirent, _)| dirent.name).collect())
    }

    pub async fn attribute(&self, key: &Key) -> UserResult {
        let found = match self.node.attribute(key.0, &key.1).await {
            Err(NodeError::Refused(UserError::NoAttribute)) => None,
            found => Some(self.check_result(found, &[key.0])?),
        };

        self.oracle()?.observe(self.mount_index, key, |tag| tag.map(value) == found);
        Ok(())
    }

    async fn xattr_operation(&mut self, entry_key: &Key, is_directory: bool) -> UserResult {
        let file = self.lookup_or_create(entry_key, if is_directory { DIRECTORY } else { FILE }).await?;
        let key = (file, format!("user.{}", self.world.below(3)).into_bytes());
        let set = async |name: &[u8], value: &[u8]| {
            self.check_result(
                self.node.set_attribute(file, (name, value), XattrPrecondition::Any, &Root).await,
                &[file],
            )
        };

        match self.world.below(6) {
            0 | 1 => self.attribute(&key).await,
            2 => match self.node.remove_attribute(file, &key.1, &Root).await {
                Err(NodeError::Refused(UserError::NoAttribute)) => {
                    self.expect_presence(&key, false).map(drop)
                }
                removed => self.check_result(removed, &[file]).and_then(|()| self.set(&key, vec![None])),
            },
            3 => {
                let entries = [1u8, 2, 4, 0x10, 0x20].map(|tag| [tag, 0, 7, 0, 1, 0, 0, 0]);
                let name = if is_directory { acl::DEFAULT_ACL } else { acl::ACCESS_ACL };
                set(name, &[&[2, 0, 0, 0], entries.as_flattened()].concat()).await
            }
            _ => {
                let tag = self.oracle()?.next_sequence();
                set(&key.1, &value(tag)).await?;
                self.set(&key, vec![Some(tag)])
            }
        }
    }

    async fn lock_operation(&mut self) -> UserResult {
        let file = FileId(self.world.below(2));
        let owner = self.oracle()?.next_sequence();
        let start = self.world.below(6);
        let is_exclusive = !self.world.one_in(3);
        let holder = FileLockHolder { owner, handle: owner, pid: 1, is_flock: self.world.one_in(4) };
        let range = RangeLock { holder, start, end: start + self.world.below(6), is_exclusive };

        let waits = self.world.one_in(2).then_some(owner);
        if self.world.one_in(3) {
            let time = Duration::from_micros(self.world.below(5000));
            self.node.mount.start(&Rc::downgrade(&self.node), async move |node| {
                if node.sleep(time).await.is_ok() {
                    node.file_locks.interrupt(owner);
                }
            });
        }

        match self.node.file_locks.lock(file, &range, waits).await {
            Err(NodeError::Busy) if waits.is_none() => return Ok(()),
            Err(NodeError::Interrupted) => return Ok(()),
            locked => self.check_result(locked, &[])?,
        }

        for (other_mount, _, other) in
            self.oracle()?.locks.iter().filter(|(_, other_file, _)| *other_file == file)
        {
            let overlaps =
                other.start <= range.end && start <= other.end && other.holder.is_flock == holder.is_flock;
            assert!(
                !overlaps || !(is_exclusive || other.is_exclusive),
                "{} has {range:?}, and {other_mount} {other:?}",
                self.mount_index
            );
        }

        self.oracle()?.locks.push((self.mount_index, file, range));
        self.sleep_up_to(self.world.pick(&[100, 5000, 60_000])).await?;
        self.oracle()?.locks.retain(|(.., other)| *other != range);

        match self.world.one_in(2) {
            true => self.check_result(self.node.file_locks.unlock(file, &range).await, &[]),
            false => self.check_result(self.node.file_locks.unlock_handle(file, owner).await, &[]),
        }
    }

    pub async fn commit(&self) -> UserResult {
        let step = self.oracle()?.next_sequence();
        self.check_result(self.node.commit().await, &[])?;
        self.oracle()?.synced(self.mount_index, step, None);
        Ok(())
    }

    async fn admin_operation(&mut self) -> UserResult {
        let world = &self.world;
        let node = &self.node;

        match world.below(200) {
            0..70 => self.commit().await,
            70..80 => self
                .check_result(node.admin.trim(0..u64::MAX, world.pick(&[0, 1 << 16])).await, &[])
                .map(drop),
            80..110 => self.check_result(node.statfs().await, &[]).map(drop),
            110..140 => {
                let limits = [Some(world.pick(&[0, 20, 100])), None, None];
                self.check_result(
                    node.admin.set_quota(Owner::User(1 + world.below(2) as u32), limits).await,
                    &[],
                )
            }
            140..150 => self.check_result(node.usage().await, &[]).map(drop),
            150..180 => self.freeze().await,
            199 if world.one_in(4) => {
                self.grow((10 << 20) / world.block()).await?;
                self.check_result(node.admin.add_journal(8 << 20).await, &[]).map(drop)
            }
            _ => self.grow(GROUP + 8).await,
        }
    }

    pub async fn grow(&self, blocks: u64) -> UserResult {
        let size = self.world.device.geometry().size_bytes + blocks * self.world.block();
        self.world.device.resize(size);
        self.check_result(self.node.admin.grow(size / self.world.block(), |_| ()).await, &[]).map(drop)
    }

    async fn freeze(&self) -> UserResult {
        match self.node.admin.freeze().await {
            Err(NodeError::Other(_)) => return Ok(()),
            frozen => self.check_result(frozen, &[])?,
        }

        self.world.log(self.mount_index, format_args!("froze the file system"));
        assert_eq!(
            self.world.frozen.replace(Some(self.mount_index)),
            None,
            "the file system was frozen twice"
        );

        if self.world.one_in(4) {
            assert_consistent(&self.world.device, false);
        }

        self.sleep_up_to(self.world.pick(&[1000, 200_000])).await?;
        drop(self.oracle()?);
        self.world.frozen.set(None);
        assert!(self.node.admin.thaw());

        Ok(())
    }
}

fn value(tag: u64) -> Vec<u8> {
    tag.to_be_bytes().repeat([1, 30, 700][tag as usize % 3])
}
