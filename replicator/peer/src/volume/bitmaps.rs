//! Bits that are set because of something else than a write of this node's: the peer's bitmap, single blocks that it did not send,
//! everything before a full resync. And this node's bitmap on its way to the peer.
//!
//! Only some pages are in memory, so that all of it goes on step by step while pages come from the disk.

use std::collections::VecDeque;
use std::ops::Range;

use block::{Bufs, IoError, Request};
use replicator_ondisk::Bitmap;
use replicator_ondisk::bitmap::{Cursor, Found, Held};
use replicator_wire::bitmap::{Receiver, Sender};
use replicator_wire::dialect::BITMAP_PACKET_MAX;
use replicator_wire::{ConnectionState as Conn, DataPacket, Extent, State, Uuid};

use super::debt::Marked;
use super::{Env, Volume, Work, blocks, sectors};

/// Blocks of a page of the bitmap.
const PAGE_BLOCKS: u64 = 32_768;
/// Runs that are gathered before a packet is made of them: more do not fit into any.
const RUNS_MAX: usize = 20_000;
/// Ranges of bits that wait to be set; beyond that the peer's packets wait.
const MARKS_MAX: usize = 40_000;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Exchange {
    /// Blocks whose bits are to be set, or cleared.
    marks: VecDeque<Mark>,
    /// How many of them clear bits. A write sets its bits without this queue, so writes wait while there is one.
    clears: usize,
    /// The page of the first of them, which is held.
    held: Option<u32>,
    outgoing: Option<Outgoing>,
    /// What is still to come of the peer's bitmap.
    incoming: Option<Receiver>,
    /// The peer's bitmap is here whole, and this node's is on its way whole.
    is_received: bool,
    is_sent: bool,
    durable: Durable,
    /// Somebody wanted to know before a resync begins.
    pub(super) asked: Asked,
    /// The source began before all bits were set here.
    pub(super) early_uuid: Option<Uuid>,
    /// What the target is to be told once this disk has it.
    pub(super) sync_uuid: Option<Uuid>,
}

/// Whether somebody was asked for something, and has answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Asked {
    #[default]
    No,
    Open,
    Yes,
}

/// Whether the disk of a source has everything for good that was written on connections before. What only its cache has could be lost
/// after the target has it, and no bit would say so.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Durable {
    #[default]
    No,
    /// The work that flushes.
    Asked(usize),
    Yes,
}

#[derive(Debug)]
struct Mark {
    blocks: Range<u64>,
    differ: bool,
}

#[derive(Debug)]
struct Outgoing {
    sender: Sender,
    cursor: Cursor,
    runs: VecDeque<Range<u64>>,
    /// No runs follow.
    is_last: bool,
}

impl Exchange {
    pub(super) fn is_idle(&self) -> bool {
        self.marks.is_empty() && self.outgoing.is_none()
    }

    /// Whether both bitmaps are known on both sides, and every mark is made.
    pub(super) fn is_over(&self) -> bool {
        self.is_received && self.is_sent && self.is_idle()
    }

    /// Whether all bits are set that are to be.
    pub(super) fn has_all_marks(&self) -> bool {
        self.marks.is_empty()
    }

    /// Whether the bitmap is being cleared.
    pub(super) fn is_clearing(&self) -> bool {
        self.clears > 0
    }

    /// A new exchange.
    pub(super) fn restart(&mut self) {
        (self.incoming, self.is_received, self.is_sent) = (None, false, false);
        (self.durable, self.asked, self.sync_uuid) = (Durable::No, Asked::No, None);
    }
}

impl Volume {
    /// Blocks may differ from the peer's.
    pub(super) fn mark(&mut self, blocks: Range<u64>) {
        if !blocks.is_empty() {
            self.bitmaps.marks.push_back(Mark { blocks, differ: true });
        }
    }

    /// Everything may differ.
    pub(super) fn mark_all(&mut self) {
        self.forget_spare();
        if let Some(disk) = &mut self.disk {
            let blocks = disk.metadata.bitmap().blocks();
            (disk.all_differ, disk.marked) = (true, Marked::Not);
            self.mark(0..blocks);
        }
    }

    /// Nothing differs.
    pub(super) fn clear_all(&mut self) {
        if let Some(disk) = &mut self.disk {
            let blocks = disk.metadata.bitmap().blocks();
            (disk.all_differ, disk.marked) = (false, Marked::Yes);
            self.bitmaps.marks.push_back(Mark { blocks: 0..blocks, differ: false });
            self.bitmaps.clears += 1;
        }
    }

    /// Drops the marks of a disk that is gone. Returns whether there were any.
    pub(super) fn drop_marks(&mut self) -> bool {
        self.is_thawing |= std::mem::take(&mut self.bitmaps.clears) > 0;
        self.bitmaps.held = None;
        !std::mem::take(&mut self.bitmaps.marks).is_empty()
    }

    /// The peer wrote something that it did not send.
    pub fn take_out_of_sync(&mut self, env: &mut Env<'_, '_>, extent: Extent) {
        if sectors(extent).end > self.met.size_sectors() {
            return self.break_off(env, format!("OUT_OF_SYNC beyond the end of the device: {extent:?}"));
        }
        self.forget_spare();
        self.mark(blocks(&sectors(extent)));
        self.advance(env);
    }

    /// Whether the peer's packets have to wait.
    pub fn is_busy(&self) -> bool {
        self.bitmaps.marks.len() > MARKS_MAX || self.is_serving_enough() || self.has_many_peer_writes()
    }

    /// Starts to send this node's bitmap.
    pub(super) fn send_bitmap(&mut self, env: &mut Env<'_, '_>) {
        let (Some(disk), Some(line)) = (&mut self.disk, env.line.as_ref()) else { return };
        let blocks = disk.metadata.bitmap().blocks();
        let Some(sender) = Sender::new(&line.agreed.dialect, blocks, self.config.compress_bitmap) else {
            return;
        };
        let outgoing = Outgoing { sender, cursor: Cursor::default(), runs: VecDeque::new(), is_last: false };
        self.bitmaps.outgoing = Some(outgoing);
    }

    /// A packet of the peer's bitmap.
    pub fn take_bitmap(&mut self, env: &mut Env<'_, '_>, packet: &DataPacket, payload: &Bufs) {
        let Some(disk) = &mut self.disk else { return };
        if self.has_lost_disk && !matches!(self.state.connection, Conn::WFBitMapS | Conn::WFBitMapT) {
            // The rest of one that makes no sense any more.
            return;
        }
        let blocks = disk.metadata.bitmap().blocks();
        let bytes: Vec<u8> = payload.iter().flat_map(|buf| buf.iter().copied()).collect();
        let incoming = self.bitmaps.incoming.take().or_else(|| Receiver::new(blocks));
        let Some(mut incoming) = incoming else { return };
        match incoming.take(packet, &bytes) {
            Ok(runs) => self.bitmaps.marks.extend(runs.map(|blocks| Mark { blocks, differ: true })),
            Err(error) => return self.break_off(env, error.to_string()),
        }
        self.bitmaps.is_received = incoming.is_complete();
        self.bitmaps.incoming = Some(incoming);
        self.advance(env);
    }

    /// Goes on as far as pages are there. Whether anything moved.
    pub(super) fn advance_bitmaps(&mut self, env: &mut Env<'_, '_>) -> bool {
        let mut moved = self.advance_marks(env);
        // What is sent has all marks in it.
        if !self.bitmaps.marks.is_empty() || self.is_saving() {
            return moved;
        }
        let connection = self.state.connection;
        let sends = match connection {
            Conn::WFBitMapS => true,
            // The target answers with both in one.
            Conn::WFBitMapT => self.bitmaps.is_received,
            _ => false,
        };
        if matches!(connection, Conn::StartingSyncS | Conn::StartingSyncT) {
            return self.begin_full_resync(env) || moved;
        }
        if sends && self.bitmaps.outgoing.is_none() && !self.bitmaps.is_sent {
            self.send_bitmap(env);
        }
        moved |= self.advance_outgoing(env);
        if self.bitmaps.is_over() {
            match connection {
                Conn::WFBitMapS => return self.begins_source(env) || moved,
                Conn::WFBitMapT => self.change(env, State { connection: Conn::WFSyncUUID, ..self.state }),
                _ => return moved,
            }
            return true;
        }
        moved
    }

    /// All bits are set for a resync that somebody asked for.
    fn begin_full_resync(&mut self, env: &mut Env<'_, '_>) -> bool {
        if self.state.connection == Conn::StartingSyncS {
            return self.begins_source(env);
        }
        self.change(env, State { connection: Conn::WFSyncUUID, ..self.state });
        if let Some(uuid) = self.bitmaps.early_uuid.take() {
            self.take_sync_uuid(env, uuid);
        }
        true
    }

    /// Begins a resync from this node as soon as that may be. Whether it has begun.
    pub(super) fn begins_source(&mut self, env: &mut Env<'_, '_>) -> bool {
        self.may_resync(env) && self.is_source_durable(env) && self.begin_source(env)
    }

    /// Whether a flush covers the peer's writes of connections before; begins one.
    fn is_source_durable(&mut self, env: &mut Env<'_, '_>) -> bool {
        let is_old = |work: &Work| matches!(work, Work::PeerWrite(write) if write.is_old());
        if self.bitmaps.durable == Durable::No && !self.works.iter().any(|(_, work)| is_old(work)) {
            let key = self.works.insert(Work::SourceFlush);
            self.bitmaps.durable = Durable::Asked(key);
            self.ask_disk(env, key, Request::flush());
        }
        self.bitmaps.durable == Durable::Yes
    }

    pub(super) fn source_flushed(&mut self, env: &mut Env<'_, '_>, key: usize, result: Result<(), IoError>) {
        self.works.try_remove(key);
        match result {
            Ok(()) if self.bitmaps.durable == Durable::Asked(key) => self.bitmaps.durable = Durable::Yes,
            Ok(()) => {}
            Err(_) => self.fail_disk(env),
        }
    }

    fn advance_marks(&mut self, env: &mut Env<'_, '_>) -> bool {
        let Some(disk) = &mut self.disk else { return self.drop_marks() };
        let bitmap = disk.metadata.bitmap();
        let mut moved = false;
        let mut failed = false;
        while let Some(first) = self.bitmaps.marks.front_mut() {
            let page = Bitmap::page_of(first.blocks.start);
            // A page without bits need not be read to clear it: that is every page of a new device.
            let is_clear = !first.differ && self.bitmaps.held.is_none() && bitmap.is_empty(page);
            if self.bitmaps.held.is_none() && !is_clear {
                match bitmap.hold(page) {
                    Ok(Held::Ready | Held::Loading) => self.bitmaps.held = Some(page),
                    Err(replicator_ondisk::bitmap::BitmapError::NoRoom) => break,
                    Err(_) => {
                        failed = true;
                        break;
                    }
                }
            }
            if !is_clear && !bitmap.is_ready(page) {
                break;
            }
            let end = first.blocks.end.min((u64::from(page) + 1) * PAGE_BLOCKS);
            let part = first.blocks.start..end;
            if !is_clear {
                failed |= if first.differ { bitmap.set(part) } else { bitmap.clear(part) }.is_err();
            }
            moved = true;
            first.blocks.start = end;
            let next = if first.blocks.is_empty() {
                if !first.differ {
                    self.bitmaps.clears -= 1;
                    self.is_thawing = true;
                }
                self.bitmaps.marks.pop_front();
                self.bitmaps.marks.front().map(|mark| Bitmap::page_of(mark.blocks.start))
            } else {
                Some(page + 1)
            };
            if next != Some(page) && self.bitmaps.held.take().is_some() {
                bitmap.release(page);
            }
        }
        if failed {
            self.fail_disk(env);
        }
        moved
    }

    fn advance_outgoing(&mut self, env: &mut Env<'_, '_>) -> bool {
        let mut moved = false;
        loop {
            let (Some(disk), Some(outgoing)) = (&mut self.disk, &mut self.bitmaps.outgoing) else {
                return moved;
            };
            while !outgoing.is_last && outgoing.runs.len() < RUNS_MAX {
                match disk.metadata.bitmap().next_blocks(&mut outgoing.cursor) {
                    Ok(Found::Blocks(run)) => {
                        match outgoing.runs.back_mut().filter(|last| last.end == run.start) {
                            // A run may go on over the end of a page.
                            Some(last) => last.end = run.end,
                            None => outgoing.runs.push_back(run),
                        }
                    }
                    Ok(Found::Wait) => return moved,
                    Ok(Found::End) => outgoing.is_last = true,
                    Err(_) => {
                        self.fail_disk(env);
                        return moved;
                    }
                }
            }
            let mut out = [0; BITMAP_PACKET_MAX];
            let runs = &mut outgoing.runs;
            let packet = outgoing
                .sender
                .fill(&mut out, |from| runs.get(runs.partition_point(|run| run.end <= from)).cloned());
            while runs.front().is_some_and(|run| run.end <= outgoing.sender.done()) {
                runs.pop_front();
            }
            moved = true;
            let Some(packet) = packet else {
                disk.metadata.bitmap().close(&mut outgoing.cursor);
                self.bitmaps.outgoing = None;
                self.bitmaps.is_sent = true;
                return moved;
            };
            let len = packet.payload() as usize;
            let mut payload = Bufs::new();
            if len > 0 {
                let mut buf = env.cx.pool.get(len);
                buf.copy_from_slice(&out[..len]);
                payload.push(buf);
            }
            self.send_with(env, packet, payload);
        }
    }

    /// The connection is gone. Marks are made all the same.
    pub(super) fn stop_exchange(&mut self) {
        if let (Some(disk), Some(mut outgoing)) = (&mut self.disk, self.bitmaps.outgoing.take()) {
            disk.metadata.bitmap().close(&mut outgoing.cursor);
        }
        self.bitmaps.restart();
        self.bitmaps.early_uuid = None;
    }
}
