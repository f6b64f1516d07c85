//! I/O to the store, its move from a file to the disk, and the requests that overlap it there.

use std::ops::Range;
use std::rc::Rc;

use block::{Buf, Bufs, Channel, IoError, IoErrorKind, Op, Request};
use smallvec::{SmallVec, smallvec};

use super::Io;
use crate::access::MoveStep;
use crate::format::{BLOCK_BYTES, REGION_DATA_BYTES, REGION_PAGES, page_offset, slices};
use crate::locks::LockMode;
use crate::placement::{LABEL_OFFSETS, Placement};
use crate::store::StoreLocation;

async fn all(requests: impl Iterator<Item = impl Future<Output = Request>>) -> Result<(), IoError> {
    let mut result = Ok(());
    for request in SmallVec::<[_; 2]>::from_iter(requests) {
        result = result.and(request.await.result);
    }
    result
}

fn write_block(offset: u64, block: &[u8], fua: bool) -> Request {
    Request::write(offset, Bufs::from_iter([Buf::copy_of(block)]), fua)
}

impl Io {
    /// The copies of the store's block at `offset`. The first one is complete.
    fn copies(&self, offset: u64) -> SmallVec<[(&Rc<dyn Channel>, u64); 2]> {
        match &self.state().location {
            StoreLocation::Separate | StoreLocation::Reserved(_) => smallvec![(&self.store, offset)],
            StoreLocation::Both(placement) => {
                smallvec![(&self.store, offset), (&self.disk, placement.locate(offset))]
            }
            StoreLocation::Disk(placement) => smallvec![(&self.disk, placement.locate(offset))],
        }
    }

    pub async fn read_store(&self, offset: u64) -> Result<Buf, IoError> {
        let (channel, offset) = self.copies(offset)[0];

        self.fetch(channel, offset, BLOCK_BYTES).await
    }

    pub async fn write_store<const N: usize>(
        &self,
        blocks: [(u64, Buf); N],
        fua: bool,
    ) -> Result<(), IoError> {
        let mut writes = SmallVec::<[_; 2]>::new();

        for (offset, block) in blocks {
            let copies = self.copies(offset);
            for (channel, offset) in &copies[1..] {
                writes.push(self.submit(channel, write_block(*offset, &block, fua)));
            }

            let (channel, offset) = copies[0];
            writes.push(self.submit(channel, Request::write(offset, Bufs::from_buf([block]), fua)));
        }

        all(writes.into_iter()).await
    }

    pub async fn flush_store(&self) -> Result<(), IoError> {
        all(self.copies(0).into_iter().map(|(channel, _)| self.submit(channel, Request::flush()))).await
    }

    /// Refuses to drop data. Only a resync of the pool itself may do that, because it knows that the extents hold none.
    pub async fn check_reserved_write(&self, request: &Request) -> Result<(), IoError> {
        if !self.state().reserved.would_drop_data(request) {
            return Ok(());
        }

        let is_resync_target = self.state().is_resync_target;
        let placement = self.state().location.placement().cloned();
        for offset in LABEL_OFFSETS.into_iter().filter(|_| is_resync_target) {
            let block = self.fetch(&self.disk, offset, BLOCK_BYTES).await;
            let labeled = block.ok().and_then(|block| Placement::of_label(offset, &block));
            if labeled.as_ref() == placement.as_deref() {
                return Ok(());
            }
        }

        Err(IoError::at(IoErrorKind::ReadOnly, request.offset))
    }

    /// Performs the parts of a request that are before and after a reserved extent.
    pub async fn around(&self, reserved: Range<u64>, request: &mut Request) -> Result<(), IoError> {
        let mut data = Vec::from_iter(slices(&request.bufs, 0)).concat();
        if request.op == Op::Read {
            data.fill(0);
        }

        for part in [request.offset..reserved.start, reserved.end..request.offset + request.len]
            .into_iter()
            .filter(|part| !part.is_empty())
        {
            let within = (part.start - request.offset) as usize..(part.end - request.offset) as usize;
            let mut piece = Request::new(request.op, part.start, part.end - part.start);
            piece.bufs.extend(data.get(within.clone()).map(Buf::copy_of));

            if request.op == Op::Read {
                self.read(&mut piece).await?;
                data[within].copy_from_slice(&piece.bufs[0]);
            } else {
                self.write(&mut piece).await?;
            }
        }

        let mut rest = &data[..];
        for buf in request.bufs.iter_mut().filter(|_| request.op == Op::Read) {
            let part;
            (part, rest) = rest.split_at(buf.len());
            buf.copy_from_slice(part);
        }
        Ok(())
    }

    pub async fn move_store(&self, step: MoveStep, offset: u64) -> Result<(), IoError> {
        let location = self.state().location.clone();

        match (step, location) {
            (MoveStep::Begin, StoreLocation::Reserved(placement) | StoreLocation::Both(placement)) => {
                for extent in placement.all_extents() {
                    drop(self.lock(extent.start, extent.end - extent.start, LockMode::Exclusive).await);
                }

                self.state().location = StoreLocation::Both(placement);
                Ok(())
            }
            (MoveStep::Copy, StoreLocation::Both(placement)) => {
                self.copy_region(&placement, offset / REGION_DATA_BYTES).await
            }
            (MoveStep::Complete, StoreLocation::Both(_)) => {
                self.save_all_maps().await?;
                self.flush_store().await
            }
            (MoveStep::Finish, StoreLocation::Both(placement) | StoreLocation::Disk(placement)) => {
                self.state().location = StoreLocation::Disk(placement);
                self.wait_for_pages().await;
                self.save_all_maps().await
            }
            _ => Err(IoErrorKind::Unsupported.into()),
        }
    }

    async fn copy_region(&self, placement: &Placement, region: u64) -> Result<(), IoError> {
        let pages = region * REGION_PAGES..(region + 1) * REGION_PAGES;
        self.wait_for(|state| state.cache.claim(&pages).then_some(())).await;

        let copy = async {
            let stored =
                self.fetch(&self.store, page_offset(pages.start), REGION_PAGES * BLOCK_BYTES).await?;
            let write = |(page, block)| {
                self.submit(&self.disk, write_block(placement.locate(page_offset(page)), block, false))
            };

            all(pages.clone().zip(stored.chunks(BLOCK_BYTES as usize)).map(write)).await
        };
        let result = copy.await;

        let mut state = self.state();
        state.cache.release(&pages);
        state.wake();
        result
    }
}
