//! Makes a received copy equal to its source, although the snapshot that it builds on is damaged.

use std::collections::BTreeSet;

use pool_catalog::PoolResult;
use pool_catalog::stream::{TransferReply, TransferRequest, UNIT_BYTES, UnitDigests};

use crate::mirror::endpoint::{Endpoint, unexpected_reply};

/// Whether a transfer compares the whole copy with its source, which reads both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verification {
    /// Only the new data and known damage are checked.
    None,
    /// It does, because the volumes are about to change sites.
    BeforeHandOver,
    /// It does, because the operator has asked for that.
    Required,
}

fn resend(from: &mut dyn Endpoint, to: &mut dyn Endpoint, position: u64) -> PoolResult {
    match from.call(TransferRequest::Resend(position))? {
        TransferReply::Batch(batch) if batch.start == position => {
            to.call(TransferRequest::Patch(batch)).map(drop)
        }
        _ => Err(unexpected_reply()),
    }
}

pub(crate) fn repair_known_damage(from: &mut dyn Endpoint, to: &mut dyn Endpoint, end: u64) -> PoolResult {
    let mut position = 0;

    while position < end {
        match to.call(TransferRequest::FindDamage(position))? {
            TransferReply::Position(damaged) if damaged >= end => break,
            TransferReply::Position(damaged) if damaged >= position => position = damaged,
            _ => return Err(unexpected_reply()),
        }

        resend(from, to, position)?;
        position = position.saturating_add(UNIT_BYTES);
    }

    Ok(())
}

fn receive_digests(endpoint: &mut dyn Endpoint, position: u64) -> PoolResult<UnitDigests> {
    match endpoint.receive()? {
        TransferReply::Digests(digests) if digests.end > position => Ok(digests),
        _ => Err(unexpected_reply()),
    }
}

pub(crate) fn verify(
    from: &mut dyn Endpoint,
    to: &mut dyn Endpoint,
    end: u64,
    progress: &mut dyn FnMut(u64, u64),
) -> PoolResult {
    let mut position = 0;

    while position < end {
        progress(position, end);
        from.send(TransferRequest::Digests(position))?;
        to.send(TransferRequest::Digests(position))?;
        let source = receive_digests(from, position)?;
        let copy = receive_digests(to, position)?;

        let compared = position..source.end.min(copy.end);
        let units = BTreeSet::from_iter(
            source.units.keys().chain(copy.units.keys()).filter(|unit| compared.contains(unit)),
        );
        for unit in units {
            if source.units.get(unit) != copy.units.get(unit) || copy.units.get(unit) == Some(&None) {
                resend(from, to, *unit)?;
            }
        }
        position = compared.end;
    }

    Ok(())
}
