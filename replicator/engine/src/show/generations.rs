//! `drbdsetup get-gi` and `show-gi`: the generation identifiers, in the format that `drbdmeta` uses for a detached disk.

use replicator_formats::ondisk::{Superblock, SuperblockFlags};
use replicator_formats::wire::{ConnectionState, DiskState, ReplicaState, Role, Uuids};

fn superblock(uuids: &Uuids, state: &ReplicaState) -> Superblock {
    let peer_is_old = (DiskState::Inconsistent..=DiskState::Outdated).contains(&state.peer_disk);
    let flags = SuperblockFlags(0)
        .with(SuperblockFlags::CONSISTENT, state.disk > DiskState::Inconsistent)
        .with(SuperblockFlags::WAS_UP_TO_DATE, state.disk > DiskState::Outdated)
        .with(SuperblockFlags::PRIMARY, state.role == Role::Primary)
        .with(SuperblockFlags::CONNECTED, state.connection >= ConnectionState::Connected)
        .with(SuperblockFlags::PEER_OUTDATED, peer_is_old);

    Superblock {
        current: uuids.current.0,
        bitmap: uuids.bitmap.0,
        history: uuids.history.map(|uuid| uuid.0),
        flags,
        ..Superblock::default()
    }
}

/// Formats the generation identifiers on one line.
pub fn generations(uuids: &Uuids, state: &ReplicaState) -> String {
    format!("{}\n", superblock(uuids, state).generation())
}

/// Formats the generation identifiers with explanations.
pub fn explain_generations(uuids: &Uuids, state: &ReplicaState) -> String {
    superblock(uuids, state).display_explained().to_string()
}
