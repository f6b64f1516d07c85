//! Decides which subblocks of a partial block the log makes valid.

use std::collections::BTreeMap;
use std::ops::Range;

use block::{Buf, IoError};

use super::{DataIo, FoundRecord, RecoveredBlock, tolerate_damage};
use crate::thin::log::Mutation;
use crate::thin::log::format::{Contents, DataChecksum, GROUP_PARITY, Record};
use crate::thin::log::parity::Parity;
use crate::thin::partial::PartialBlock;
use crate::thin::subblocks::{SUBBLOCK_BYTES, Subblocks};

/// The number of subblocks that are read concurrently.
const READ_STEP: usize = 256;

/// How a subblock in its data block compares with a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InPlace {
    Matches,
    Differs,
    Unreadable,
}

/// The bytes of a record's subblock on the data device.
fn place(record: &Record, chunk_bytes: u64) -> Range<u64> {
    let start = record.data.saturating_mul(chunk_bytes).min(1 << 60) + u64::from(record.offset);

    start..start + SUBBLOCK_BYTES
}

/// Compares the subblocks that have no intact patch with their records.
pub(super) fn verify_in_place(
    records: &mut [FoundRecord],
    chunk_bytes: u64,
    io: &dyn DataIo,
) -> Result<(), IoError> {
    let needs_data = |found: &&mut FoundRecord| {
        matches!(found.record.contents, Contents::Subblock { .. }) && found.patch.is_none()
    };
    let mut unverified = Vec::from_iter(records.iter_mut().filter(needs_data));

    for step in unverified.chunks_mut(READ_STEP) {
        let ranges = Vec::from_iter(step.iter().map(|found| place(&found.record, chunk_bytes)));

        for (found, read) in step.iter_mut().zip(io.read_data(&ranges)) {
            found.in_place = match tolerate_damage(read)? {
                Some(data) if DataChecksum::of(&data) == found.record.checksum => InPlace::Matches,
                Some(_) if Mutation::SkipVerification.is_active() => InPlace::Matches,
                Some(_) => InPlace::Differs,
                None => InPlace::Unreadable,
            };
        }
    }

    Ok(())
}

/// Gives a patch to each subblock that is the only one missing from its parity group. The patches are appended to `log`.
pub(super) fn repair_groups(
    records: &mut [FoundRecord],
    log: &mut Vec<u8>,
    chunk_bytes: u64,
    io: &dyn DataIo,
) -> Result<(), IoError> {
    let identity = |record: &Record| (record.data, record.offset, record.checksum);
    let patches = BTreeMap::from_iter(
        records.iter().filter_map(|found| Some((identity(&found.record), found.patch.clone()?))),
    );

    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for found in records.iter_mut().filter(|_| !Mutation::IgnoreParity.is_active()) {
        if let Some(headers) = found.group {
            groups.entry(headers).or_default().push(found);
        }
    }

    for (headers, members) in groups {
        let (in_place, others): (Vec<_>, Vec<_>) =
            members.into_iter().partition(|found| found.in_place == InPlace::Matches);
        let (overwritten, mut missing): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|found| patches.contains_key(&identity(&found.record)));
        let [missing] = &mut missing[..] else { continue };

        let mut contents = Parity::of(&[]);
        for header in headers {
            contents
                .append(log.get(header..).and_then(|header| header.get(GROUP_PARITY)).unwrap_or_default());
        }
        for found in overwritten {
            contents.append(&log[patches[&identity(&found.record)].clone()]);
        }
        for read in
            io.read_data(&Vec::from_iter(in_place.iter().map(|found| place(&found.record, chunk_bytes))))
        {
            contents.append(tolerate_damage(read)?.as_deref().unwrap_or_default());
        }

        if DataChecksum::of(contents.bytes()) == missing.record.checksum {
            missing.patch = Some(log.len()..log.len() + contents.bytes().len());
            log.extend_from_slice(contents.bytes());
        }
    }

    Ok(())
}

/// `records` are those of one data block, oldest first. The last commit has the subblocks `committed`.
pub(super) fn recover_subblocks(records: &[FoundRecord], committed: Subblocks, log: &[u8]) -> RecoveredBlock {
    let Some(last) = records.last().map(|found| found.record) else { return RecoveredBlock::Unchanged };
    let mut valid = Subblocks::default();
    let mut patches = Vec::new();

    for found in records.iter().rev() {
        let offset = u64::from(found.record.offset);
        let subblock = Subblocks::at(offset);
        let is_committed = committed.overlaps(subblock) && !Mutation::ReplayCommittedBlock.is_active();
        if is_committed || valid.overlaps(subblock) {
            continue;
        }

        match (&found.patch, found.in_place) {
            (Some(place), _) => patches.push((offset, Buf::copy_of(&log[place.clone()]))),
            (None, InPlace::Matches) => {}
            // Its reads then fail, instead of returning older data. The block's other subblocks stay readable.
            (None, InPlace::Unreadable) if found.record.len == 0 && found.was_complete => {}
            // The write may not have reached the disk, so accepting the damage could expose another volume's data.
            (None, InPlace::Unreadable) if found.record.len == 0 => return RecoveredBlock::Lost(last.data),
            (None, _) if found.was_complete && !found.record.is_unprotected() => {
                return RecoveredBlock::Lost(last.data);
            }
            (None, _) => continue,
        }
        valid = valid | subblock;
    }

    if valid.is_empty() {
        return RecoveredBlock::Unchanged;
    }
    RecoveredBlock::Partial {
        data: last.data,
        added: PartialBlock { base: last.contents.base(), valid },
        patches,
    }
}
