//! The differences between two thin volumes, from the metadata alone. Subtrees that both share are skipped.

use std::collections::BTreeMap;

use block::IoErrorKind;

use crate::thin::admin::{PoolIoFn, PoolMessageError};
use crate::thin::block_manager::{BlockManager, MetadataResult};
use crate::thin::mapping::{MAPPING_TREE, MappingView, unpack};
use crate::thin::pool::Pool;

/// The blocks that differ within a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Delta {
    /// For each such block, its data blocks in the volume and in the base.
    pub blocks: BTreeMap<u64, [Option<u64>; 2]>,
    /// The end of the range. `u64::MAX` means that no difference follows.
    pub end: u64,
}

fn delta(
    metadata: &BlockManager,
    volume: u32,
    base: Option<u32>,
    from: u64,
) -> MetadataResult<Option<Delta>> {
    let mut paths = Vec::new();
    for id in std::iter::once(volume).chain(base) {
        let Some(view) = MappingView::new(metadata, id)? else { return Ok(None) };
        paths.push(MAPPING_TREE.path(metadata, view.root(), from)?);
    }

    if let [new, old] = &paths[..]
        && let Some(end) = new
            .nodes
            .iter()
            .find_map(|(at, end)| Some(old.nodes.iter().find(|(other, _)| other == at)?.1.min(*end)))
    {
        return Ok(Some(Delta { end, ..Delta::default() }));
    }

    let end = paths.iter().flat_map(|path| &path.nodes).fold(u64::MAX, |end, node| end.min(node.1));
    let mut blocks = BTreeMap::<u64, [Option<u64>; 2]>::new();

    for (side, leaf) in paths.iter().map(|path| path.leaf).enumerate() {
        for entry in (0..leaf.len()).filter(|entry| (from..end).contains(&leaf.key(*entry))) {
            blocks.entry(leaf.key(entry)).or_default()[side] = Some(unpack(leaf.value_u64(entry)).0);
        }
    }

    blocks.retain(|_, [new, old]| new != old);
    Ok(Some(Delta { blocks, end }))
}

impl Pool {
    /// Compares a volume with `base`, or with an empty volume, in a range that starts at the block `from` and takes bounded work.
    ///
    /// # Errors
    /// A volume does not exist, or the metadata cannot be read.
    pub fn delta(
        &self,
        volume: u32,
        base: Option<u32>,
        from: u64,
        io: &mut PoolIoFn<'_>,
    ) -> Result<Delta, PoolMessageError> {
        let found = self.until_done(io, |pool| {
            let state = pool.read();
            state.read_step_result(delta(&state.blocks, volume, base, from))
        })?;
        found.ok_or(PoolMessageError::Io(IoErrorKind::Gone.into()))
    }
}
