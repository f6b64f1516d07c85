//! The sequence of requests that transfers one copy.

use pool_catalog::api::SyncMode;
use pool_catalog::mirrors::{Mirror, MirrorRole};
use pool_catalog::stream::{TransferReply, TransferRequest};
use pool_catalog::{ErrorKind, PoolResult};

use crate::mirror::endpoint::{Endpoint, unexpected_reply};
use crate::mirror::pipeline::Pipeline;
use crate::mirror::verification::{Verification, repair_known_damage, verify};

/// Asks for a mirror's role and the names of its copies, oldest first.
pub fn status(endpoint: &mut dyn Endpoint) -> PoolResult<(MirrorRole, Vec<String>)> {
    let TransferReply::Status(role, copies) = endpoint.call(TransferRequest::Status)? else {
        return Err(unexpected_reply());
    };
    Ok((role, copies))
}

/// Fails unless the destination can receive further volumes.
pub fn check_new_volumes(destination: &mut dyn Endpoint, volumes: Vec<String>) -> PoolResult {
    // After this reply, a lost connection most likely means that the next request is unknown there.
    status(destination)?;

    match destination.call(TransferRequest::CheckNewVolumes(volumes)) {
        Err(error) if error.kind == ErrorKind::Unavailable => Err(error
            .kind
            .error(format!("{error}; to add or remove volumes, the other site needs release 0.5 or later"))),
        result => result.map(drop),
    }
}

/// Tells a pool that the other one is encrypted, and returns whether it is too.
pub fn confirm_encryption(pool: &mut dyn Endpoint) -> PoolResult<bool> {
    match pool.call(TransferRequest::ConfirmEncryption) {
        Ok(TransferReply::Encrypted(is_encrypted)) => Ok(is_encrypted),
        Ok(_) => Err(unexpected_reply()),
        Err(error) if error.kind == ErrorKind::Unavailable => Err(error
            .kind
            .error(format!("{error}; for an encrypted pool, the other site needs release 0.5 or later"))),
        Err(error) => Err(error),
    }
}

/// Passes a part of the offered stream to the receiver that has begun it.
pub(super) fn copy_batches(
    from: &mut dyn Endpoint,
    to: &mut dyn Endpoint,
    std::ops::Range { start: mut position, end }: std::ops::Range<u64>,
    mut progress: impl FnMut(u64),
) -> PoolResult {
    from.call(TransferRequest::Seek(position))?;
    let mut reads = Pipeline::new(from);
    let mut writes = Pipeline::new(to);

    while position < end {
        progress(position);
        let batch = reads.read()?;
        position = batch.end;
        writes.write(batch)?;
    }

    reads.finish()?;
    writes.finish()
}

/// Transfers one copy, and reports its position and size to `progress`. Returns false if it was an interrupted one, which may lack recent writes.
pub fn replicate(
    from: &mut dyn Endpoint,
    to: &mut dyn Endpoint,
    mode: SyncMode,
    verification: Verification,
    mut progress: impl FnMut(u64, u64),
) -> PoolResult<bool> {
    let (role, copies) = status(to)?;
    Mirror::check_receiving(role)?;

    let TransferReply::Offer { header, is_current, mut completion } =
        from.call(TransferRequest::Offer { copies, hands_over: mode == SyncMode::HandOver })?
    else {
        return Err(unexpected_reply());
    };
    let end = header.end();
    let snapshot = header.snapshot.clone();

    let TransferReply::Position(position) = to.call(TransferRequest::Begin(header))? else {
        return Err(unexpected_reply());
    };
    if mode == SyncMode::Restart && !is_current {
        from.call(TransferRequest::Abort)?;
        return Ok(false);
    }

    // A change to a part of a damaged chunk would fail, so the repair comes first.
    repair_known_damage(from, to, end)?;

    copy_batches(from, to, position..end, |position| progress(position, end))?;

    if verification != Verification::None {
        verify(from, to, end, &mut progress)?;
    }

    if completion.is_final {
        // The sender may have been promoted again during the transfer.
        let (role, copies) = status(from)?;
        completion.is_final = role == MirrorRole::HandingBack && copies.last() == Some(&snapshot);
    }

    to.call(TransferRequest::Commit(completion))?;
    progress(end, end);
    from.call(TransferRequest::Confirm)?;

    Ok(is_current)
}
