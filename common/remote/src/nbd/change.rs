//! A modification of an export's data, which outlives the request that made it.

use std::rc::Rc;

use block::write_journal::InheritedWrite;

/// The new content of a range.
#[derive(Clone, Debug)]
pub(crate) enum ChangeContent {
    /// Data whose first byte belongs at offset `base` of the export.
    Data {
        bytes: Rc<[u8]>,
        base: u64,
    },
    Zeroes {
        unmap: bool,
    },
    /// Unspecified content.
    Trim,
    /// A write of an earlier process, of which only hashes are known. It is verified, and never sent.
    Inherited(Rc<InheritedWrite>),
}

#[derive(Clone, Debug)]
pub(crate) struct DataChange {
    pub start: u64,
    pub end: u64,
    pub content: ChangeContent,
}

impl ChangeContent {
    /// Returns the data for a subrange, or `None` if this content has no data.
    pub fn data(&self, start: u64, end: u64) -> Option<&[u8]> {
        match self {
            ChangeContent::Data { bytes, base } => {
                Some(&bytes[(start - base) as usize..(end - base) as usize])
            }
            ChangeContent::Zeroes { .. } | ChangeContent::Trim | ChangeContent::Inherited(_) => None,
        }
    }

    /// Returns the memory that retaining this content uses, including overhead.
    pub fn cost(&self) -> u64 {
        const OVERHEAD_BYTES: u64 = 512;
        OVERHEAD_BYTES + if let ChangeContent::Data { bytes, .. } = self { bytes.len() as u64 } else { 0 }
    }
}
