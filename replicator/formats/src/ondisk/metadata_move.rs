//! Moves the internal metadata of an attached disk to the disk's new end.
//!
//! No other metadata I/O runs meanwhile, so the disk has what a crash would leave. The move copies that unchanged, including the
//! activity log. Either location therefore covers the data writes that continue.

use std::collections::VecDeque;

use crate::ondisk::change::{COPY_BYTES_MAX, MetadataStep, relocate_with_log};
use crate::ondisk::{BLOCK_BYTES, MetadataIoKind, MetadataLayout, MetadataLocation, Superblock};

#[derive(Debug)]
enum Stage {
    /// The log and the superblock must be read.
    Unread,
    /// Each write is durable when it completes, and only one is in flight, so the flushes are left out.
    Writing { layout: MetadataLayout, steps: VecDeque<MetadataStep>, copied: Option<Vec<u8>> },
}

/// The metadata on the disk is not what this process has written.
#[derive(Debug)]
pub(crate) struct UnmovableMetadata;

/// A move in progress.
#[derive(Debug)]
pub(crate) struct MetadataMove {
    old: MetadataLayout,
    old_bytes: u64,
    new_bytes: u64,
    stage: Stage,
}

impl MetadataMove {
    pub fn new(old: MetadataLayout, old_bytes: u64, new_bytes: u64) -> MetadataMove {
        MetadataMove { old, old_bytes, new_bytes, stage: Stage::Unread }
    }

    /// The next read or write with its offset. The previous one must have completed.
    pub fn next_io(&mut self) -> Option<(u64, MetadataIoKind)> {
        let Stage::Writing { steps, copied, .. } = &mut self.stage else {
            return Some((self.old.log, MetadataIoKind::Read(self.old.log_bytes() + BLOCK_BYTES)));
        };

        match steps.pop_front()? {
            MetadataStep::Write { offset, block } => Some((offset, MetadataIoKind::Write(block.to_vec()))),
            MetadataStep::Zero { offset, len } => {
                let part = len.min(COPY_BYTES_MAX);
                if part < len {
                    steps.push_front(MetadataStep::Zero { offset: offset + part, len: len - part });
                }
                Some((offset, MetadataIoKind::Write(vec![0; part as usize])))
            }
            step @ MetadataStep::Copy { from, to, len } => Some(match copied.take() {
                Some(bytes) => (to, MetadataIoKind::Write(bytes)),
                None => {
                    steps.push_front(step);
                    (from, MetadataIoKind::Read(len))
                }
            }),
            MetadataStep::Fill { .. } | MetadataStep::Flush => unreachable!("a move has no such step"),
        }
    }

    /// Completes a read of `bytes`.
    pub fn read_done(&mut self, bytes: &[u8]) -> Result<(), UnmovableMetadata> {
        if let Stage::Writing { copied, .. } = &mut self.stage {
            *copied = Some(bytes.to_vec());
            return Ok(());
        }

        let (log, block) = bytes.split_at_checked(self.old.log_bytes() as usize).ok_or(UnmovableMetadata)?;
        let (found, _) = Superblock::decode(block, MetadataLocation::Internal, self.old_bytes)
            .map_err(|_| UnmovableMetadata)?;
        let (layout, steps) =
            relocate_with_log(&found, &self.old, log, self.new_bytes).map_err(|_| UnmovableMetadata)?;

        let has_io =
            |step: &MetadataStep| !matches!(step, MetadataStep::Flush | MetadataStep::Zero { len: 0, .. });
        self.stage =
            Stage::Writing { layout, steps: steps.into_iter().filter(has_io).collect(), copied: None };
        Ok(())
    }

    /// The new layout and the disk's size, if no step is left.
    pub fn result(&self) -> Option<(MetadataLayout, u64)> {
        match &self.stage {
            Stage::Writing { layout, steps, .. } if steps.is_empty() => Some((*layout, self.new_bytes)),
            _ => None,
        }
    }
}
