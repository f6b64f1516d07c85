//! The changes of this node's data generations. [`crate::peer::generation`] compares them with the peer's.

use replicator_formats::wire::{ConnectionState as Conn, DiskState, Uuid, Uuids};

use super::superblock::update_generations;
use crate::peer::generation::RESYNC_STEP;
use crate::peer::shared::context::Context;

fn push_history(uuids: &mut Uuids, old: Uuid) {
    uuids.history = [old, uuids.history[0]];
}

/// Moves the bitmap's generation into the history, and makes the bitmap relative to `base`.
fn replace_bitmap_base(uuids: &mut Uuids, base: Uuid) {
    if !uuids.bitmap.is_none() {
        push_history(uuids, uuids.bitmap);
    }

    uuids.bitmap = base;
}

/// Retires the bitmap's generation, because the bitmap no longer tracks any changes.
fn retire_bitmap_base(uuids: &mut Uuids) {
    if !uuids.bitmap.is_none() {
        replace_bitmap_base(uuids, Uuid::NONE);
    }
}

pub fn random_uuid(cx: &mut Context<'_>) -> Uuid {
    Uuid(cx.entropy.next_u64() | 1 << 63)
}

/// Starts a new generation because the data changes without the peer. The bitmap becomes relative to the old one.
pub fn start(cx: &mut Context<'_>) {
    let new = random_uuid(cx);
    cx.disk.generation.clear();

    update_generations(cx, |uuids| {
        if uuids.bitmap.is_none() {
            uuids.bitmap = uuids.current;
        } else {
            // The bitmap stays relative to the same generation.
            push_history(uuids, uuids.current);
        }

        uuids.current = new;
    });
}

/// Starts a new generation, and makes the bitmap relative to the previous generation, even if the bitmap already had a base.
pub fn start_with_new_base(cx: &mut Context<'_>) {
    update_generations(cx, retire_bitmap_base);
    start(cx);
}

/// Schedules a new generation if the peer will miss the following writes.
pub fn schedule_if_alone(cx: &mut Context<'_>) {
    let state = cx.state();
    // Such a peer receives each write, or is told its blocks.
    let is_peer_informed = state.connection >= Conn::Connected && state.peer_disk >= DiskState::Inconsistent;

    if !is_peer_informed && state.disk == DiskState::UpToDate && !cx.facts().is_force_demoting {
        let has_bitmap_base = !cx.disk.is_attached() || cx.disk.has_bitmap_base();
        cx.disk.generation.schedule(has_bitmap_base);
    }
}

/// Whether the generation in which the next request completes is on stable storage. Starts it if it is due and I/O is not frozen.
pub fn ensure_recorded(cx: &mut Context<'_>) -> bool {
    let is_due = cx.disk.generation.is_due() && cx.disk.is_attached() && !cx.facts().is_force_demoting;
    if !is_due {
        return !cx.disk.is_superblock_pending();
    }

    if !cx.is_frozen() {
        start(cx);
    }
    false
}

/// Makes the bitmap relative to the peer's generation. The bitmap must mark every block that may differ from that generation.
pub fn rebase_bitmap(cx: &mut Context<'_>, peer: Uuid) {
    update_generations(cx, |uuids| replace_bitmap_base(uuids, peer));
}

/// Forgets the history, because both disks were declared identical.
pub fn reset(cx: &mut Context<'_>, current: Uuid) {
    update_generations(cx, |uuids| *uuids = Uuids { current, ..Uuids::default() });
}

/// Prepares a resync from this node, and returns the generation that the target uses during the resync.
pub fn record_source_start(cx: &mut Context<'_>) -> Uuid {
    let random = cx.entropy.next_u64();
    let mut sync_uuid = Uuid::NONE;

    update_generations(cx, |uuids| {
        let has_base = !uuids.bitmap.is_none() && !uuids.bitmap.is_same(Uuid::JUST_CREATED);
        sync_uuid = Uuid(if has_base { uuids.bitmap.0.wrapping_add(RESYNC_STEP) } else { random });
        replace_bitmap_base(uuids, sync_uuid);
    });

    sync_uuid
}

pub fn record_target_start(cx: &mut Context<'_>, sync_uuid: Uuid) {
    // The source may have rebased its bitmap since the handshake. Both histories must agree in case it misses the end.
    let base = Uuid(sync_uuid.0.wrapping_sub(RESYNC_STEP));
    if cx.disk.uuids().is_some_and(|local| local.current.is_same(base)) {
        let rebased = cx.reports.peer_uuids().map(|peer| Uuids { bitmap: base, ..peer });
        cx.reports.set_peer_uuids(rebased);
    }

    update_generations(cx, |uuids| {
        uuids.current = sync_uuid;
        uuids.bitmap = Uuid::NONE;
    });
}

pub fn record_source_end(cx: &mut Context<'_>) {
    update_generations(cx, retire_bitmap_base);
}

/// Adopts the peer's generations, as they are after [`record_source_end`].
pub fn record_target_end(cx: &mut Context<'_>) {
    let Some(peer) = cx.reports.peer_uuids() else { return };

    update_generations(cx, |uuids| {
        let sync_uuid = uuids.current;
        *uuids = peer;
        replace_bitmap_base(uuids, sync_uuid);
        retire_bitmap_base(uuids);
    });
}
