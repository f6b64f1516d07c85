//! Simulated user operations on file data, both through the kernel's cache and bypassing it.

use std::collections::BTreeSet;

use block::{Buf, Bufs};
use gfs2_formats::ondisk::DinodeFlags;

use super::kernel::{PAGE, USER};
use super::oracle::{Bytes, Edit};
use super::workload::{Abandoned, FILE, SimUser, UserResult};
use crate::fs::file_data::InodeAttributes;
use crate::node::{FileId, NodeError, Root, SetattrRequest, UserError, WriteOptions};

/// A length that exceeds the size of every file.
const WHOLE_FILE_BYTES: usize = 1 << 22;
/// The size of a record in the shared log file. A record is smaller than any sector, so a full disk never truncates it.
const RECORD: usize = 104;

pub fn bufs(bytes: &[u8]) -> Bufs {
    std::iter::once(Buf::copy_of(bytes)).collect()
}

impl SimUser<'_> {
    async fn fetch(&self, file: FileId, (at, len): (usize, usize), is_cached: bool) -> UserResult<Vec<u8>> {
        let chunks =
            self.check_result(self.node.io.read(file, at as u64, len as u64, is_cached).await, &[])?;
        self.node.touch_atime(file);
        Ok(chunks.iter().map(|chunk| &chunk[..]).collect::<Vec<_>>().concat())
    }

    pub async fn read(&self, file: FileId, range: (usize, usize)) -> UserResult<Vec<u8>> {
        let pending_read = self.oracle()?.begin_read(file);
        let bytes = self.fetch(file, range, false).await?;
        self.oracle()?.read(self.mount_index, pending_read, range, &bytes);
        Ok(bytes)
    }

    async fn read_page(&self, file: FileId, page: usize) -> UserResult {
        let pending_read = self.oracle()?.begin_read(file);
        let range = (page * PAGE, PAGE);
        self.mount.lock_page(file, page).await;

        let (cached, changes) =
            self.mount.inode(file, |inode| (inode.pages.get(&page).cloned(), inode.changes));
        let bytes = match cached {
            Some(bytes) => Ok(bytes),
            None => self.fetch(file, range, true).await,
        };

        self.mount.inode(file, |inode| {
            inode
                .pages
                .extend(bytes.iter().filter(|_| inode.changes == changes).map(|bytes| (page, bytes.clone())));
        });

        self.mount.unlock_page(file, page);
        let bytes = bytes?;
        self.oracle()?.read(self.mount_index, pending_read, range, &bytes);
        Ok(())
    }

    async fn stat(&self, file: FileId) -> UserResult {
        if self.mount.inode(file, |inode| inode.size.is_none()) {
            self.check_result(self.mount.getattr(file, USER, 2000).await, &[])?;
        }

        if let Some(size) = self.mount.inode(file, |inode| inode.size) {
            self.oracle()?.check_size(self.mount_index, file, size);
        }
        Ok(())
    }

    pub async fn data_operation(&mut self) -> UserResult {
        let key = self.key(false).await?;
        let maps = self.world.one_in(4);
        let file = self.lookup_or_create(&key, FILE).await?;
        match self.node.open(file, maps).await {
            // The kernel would look the name up again.
            Err(NodeError::Refused(UserError::Stale)) => {
                self.check_result(self.node.open(file, maps).await, &[file])?
            }
            opened => self.check_result(opened, &[file])?,
        };

        self.world.log(self.mount_index, format_args!("opens {file:?}"));
        for _ in 0..=self.world.below(6) {
            let _ = match self.world.below(20) {
                0..2 => self.read(file, (self.random_offset(), self.length())).await.map(drop),
                2..6 => self.read_page(file, self.world.below(3) as usize).await,
                6 => self.stat(file).await,
                7 | 8 => self.sync(file).await,
                9 => self.remove(&key, false).await,
                10 => self.sleep_up_to(self.world.pick(&[1000, 200_000])).await,
                _ => self.change_file(file, maps).await,
            };
            drop(self.oracle()?);
        }

        self.world.log(self.mount_index, format_args!("closes {file:?}"));
        self.node.release(file, maps);
        Ok(())
    }

    pub async fn sync(&self, file: FileId) -> UserResult {
        let step = self.oracle()?.next_sequence();
        self.check_result(self.node.sync(file, self.world.one_in(2)).await, &[])?;
        self.oracle()?.synced(self.mount_index, step, Some(file));
        Ok(())
    }

    fn random_offset(&self) -> usize {
        let max = if self.world.one_in(40) { 150_000 } else { self.world.pick(&[1, 300, 5000, 12_000]) };
        let unit = self.world.pick(&[1, 1, 512, PAGE]);
        self.world.below(max) as usize / unit * unit
    }

    fn length(&self) -> usize {
        (1 + self.random_offset()).next_multiple_of(self.world.pick(&[1, 1, 512, PAGE]))
    }

    fn bytes(&self, len: usize) -> Vec<u8> {
        let first = self.world.below(255) as usize;
        let step = self.world.below(250) as usize;
        let pattern: Vec<u8> = (0..251).map(|index| 1 + ((first + index * step) % 255) as u8).collect();
        pattern.repeat(len / 251 + 1)[..len].to_vec()
    }

    async fn change_file(&self, file: FileId, maps: bool) -> UserResult {
        if !self.oracle()?.claim(self.mount_index, file) {
            return Ok(());
        }

        let changed = self.change_claimed(file, maps).await;
        self.oracle()?.unclaim(file);
        changed
    }

    async fn change_claimed(&self, file: FileId, maps: bool) -> UserResult {
        let choice = self.world.below(20);
        let at = self.random_offset();
        let len = self.length();

        // The offset of an append depends on what survived a crash.
        if self.oracle()?.unique_state(file).is_none() || choice < 2 {
            let bytes = self.read(file, (0, WHOLE_FILE_BYTES)).await?;
            self.oracle()?.resolve(file, bytes);
        }

        let old = self.oracle()?.unique_state(file).ok_or(Abandoned)?;
        let size = SetattrRequest { size: Some(at as u64), ..SetattrRequest::default() };

        match choice {
            0 | 1 => self.write(file, old.len(), self.bytes(len), true).await,
            2..12 if maps => self.write_mapped(file, &old).await,
            2..12 => self.write(file, at, self.bytes(len), false).await,
            12..15 => {
                self.edit(file, Edit::Size(at), async {
                    self.node.set(file, &size, &Root).await.map(|_| true)
                })
                .await
            }
            15 | 16 => {
                let punch = async { self.node.punch(file, at as u64, len as u64).await.map(|()| true) };
                self.edit(file, Edit::Punch(at, at + len), punch).await
            }
            17 => {
                let keeps_size = self.world.one_in(2);
                let len =
                    if keeps_size && self.world.one_in(2) { 200 * self.world.block() as usize } else { len };
                let work = async {
                    self.node.allocate(file, (at as u64, len as u64), keeps_size, 1).await.map(|()| true)
                };

                self.edit(file, Edit::AtLeast(if keeps_size { 0 } else { at + len }), work).await
            }
            18 => {
                match self
                    .node
                    .set_flags(file, self.world.pick(&[DinodeFlags::JDATA, DinodeFlags::SYNC]), &Root)
                    .await
                {
                    Err(NodeError::Refused(UserError::Invalid)) => Ok(()),
                    set => self.check_result(set, &[]),
                }
            }
            _ => self.chown(file, self.world.below(3) as u32).await,
        }
    }

    pub async fn chown(&self, file: FileId, uid: u32) -> UserResult {
        let old = self.check_result(self.node.cache.stat(file).await, &[])?.uid;
        let settings = InodeAttributes { uid: Some(uid), mode: Some(0o640), ..InodeAttributes::default() };
        self.check_result(
            self.node.set(file, &SetattrRequest { settings, ..SetattrRequest::default() }, &Root).await,
            &[],
        )?;

        for mount in self
            .world
            .running()
            .iter()
            .filter(|mount| mount.index != self.mount_index && !mount.has_ended.get())
        {
            let owner = mount.kernel.borrow().inodes.get(&file).and_then(|inode| inode.owner);
            let is_wrong = |(cached_uid, until)| old != uid && cached_uid != uid && until > self.world.now();
            assert!(!owner.is_some_and(is_wrong), "{} still caches the old owner of {file:?}", mount.index);
        }

        Ok(())
    }

    /// Applies an edit and records it in the oracle. `work` returns whether it applied the whole edit.
    pub async fn edit(
        &self,
        file: FileId,
        edit: Edit,
        work: impl Future<Output = Result<bool, NodeError>>,
    ) -> UserResult {
        match &edit {
            Edit::Write(at, bytes) => {
                self.world.log(self.mount_index, format_args!("{file:?}: Write({at}, {})", bytes.len()));
            }
            edit => self.world.log(self.mount_index, format_args!("{file:?}: {edit:?}")),
        }

        self.oracle()?.begin_edit(file, edit);
        let done = work.await;
        self.world.log(self.mount_index, format_args!("{file:?}: {done:?}"));

        self.mount.inode(file, |inode| {
            inode.invalidate();
            inode.changes += 1;
            inode.pages.clear();
        });

        self.oracle()?.finish_edit(self.mount_index, file, done == Ok(true));
        self.check_result(done, &[]).map(drop)
    }

    pub async fn write(&self, file: FileId, at: usize, bytes: Vec<u8>, appends: bool) -> UserResult {
        let options = WriteOptions { appends, is_cached: self.world.one_in(2), ..WriteOptions::default() };
        let data = bufs(&bytes);
        let len = bytes.len();
        let last = (at + bytes.len() - 1) / PAGE;
        let work =
            async { self.node.io.write(file, at as u64, data, options).await.map(|written| written == len) };

        if !options.is_cached {
            return self.edit(file, Edit::Write(at, bytes), work).await;
        }

        self.mount.lock_page(file, last).await;
        let done = self.edit(file, Edit::Write(at, bytes), work).await;
        if let (Ok(()), Some(all)) =
            (&done, self.oracle().ok().and_then(|mut oracle| oracle.unique_state(file)))
        {
            let page = all.chunks(PAGE).nth(last).map(|page| (last, page.to_vec()));
            self.mount.inode(file, |inode| inode.pages.extend(page));
        }

        self.mount.unlock_page(file, last);
        done
    }

    async fn write_mapped(&self, file: FileId, old: &Bytes) -> UserResult {
        let page = self.world.below(old.len().div_ceil(PAGE).clamp(1, 3) as u64) as usize;
        self.read_page(file, page).await?;
        self.sleep_up_to(300).await?;

        let bytes = self.mount.inode(file, |inode| {
            let page_bytes = inode
                .pages
                .get_mut(&page)
                .filter(|page_bytes| !page_bytes.is_empty() && !inode.locked.contains(&page))?;

            *page_bytes = self.bytes(page_bytes.len());
            inode.dirty.insert(page);
            Some(page_bytes.clone())
        });

        let work = async {
            let _ = self.sleep_up_to(self.world.pick(&[1000, 30_000])).await;
            self.mount.lock_page(file, page).await;
            self.mount.launder(file, page).await;
            Ok(!self.mount.inode(file, |inode| std::mem::take(&mut inode.has_failed)))
        };

        self.edit(file, Edit::Write(page * PAGE, bytes.ok_or(Abandoned)?), work).await
    }

    /// Appends to or reads the log file, which all users share concurrently.
    pub async fn log_operation(&mut self) -> UserResult {
        let file = self.lookup_or_create(&(self.node.cache.root(), b"log".to_vec()), FILE).await?;
        if self.world.one_in(5) { self.read_log(file).await.map(drop) } else { self.append(file).await }
    }

    pub async fn append(&self, file: FileId) -> UserResult {
        let tag = self.oracle()?.next_sequence();
        let options = WriteOptions { appends: true, ..WriteOptions::default() };
        let written = self.node.io.write(file, 0, bufs(&tag.to_be_bytes().repeat(RECORD / 8)), options).await;
        assert_eq!(self.check_result(written, &[])?, RECORD);

        let mut oracle = self.oracle()?;
        let step = oracle.next_sequence();
        oracle.records.insert(tag, (Some(self.mount_index), step));
        Ok(())
    }

    /// Verifies the log file and returns its number of records.
    pub async fn read_log(&self, file: FileId) -> UserResult<usize> {
        let step = self.oracle()?.next_sequence();
        let bytes = self.fetch(file, (0, WHOLE_FILE_BYTES), false).await?;
        let mut tags = BTreeSet::new();

        for record in bytes.chunks(RECORD) {
            let tag = u64::from_be_bytes(*record.first_chunk().unwrap());
            assert!(tag != 0 && record == tag.to_be_bytes().repeat(RECORD / 8), "torn append: {record:?}");
            assert!(tags.insert(tag), "duplicate append");
        }

        for (tag, (writer, _)) in self.oracle()?.records.iter_mut().filter(|(_, (_, since))| *since < step) {
            assert!(tags.contains(tag), "{} does not see append {tag}", self.mount_index);
            writer.take_if(|writer| *writer != self.mount_index);
        }

        Ok(tags.len())
    }

    /// Reads and verifies the whole file system. No changes may run concurrently.
    pub async fn verify_all(&mut self) -> UserResult {
        let mut directories = vec![self.node.cache.root()];
        while let Some(at) = directories.pop() {
            for name in self.list(at).await? {
                let file = self.lookup(&(at, name.clone())).await?.unwrap();
                let attributes = self.oracle()?.keys(file, true);
                for name in attributes {
                    self.attribute(&(file, name)).await?;
                }

                match name[0] {
                    b'd' => directories.push(file),
                    b'l' => drop(self.read_log(file).await?),
                    _ => drop(self.read(file, (0, WHOLE_FILE_BYTES)).await?),
                }
            }
        }

        self.release_inodes();
        Ok(())
    }
}
