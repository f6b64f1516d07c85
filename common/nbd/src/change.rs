//! A change of an export's bytes, which outlives the request that asked for it.

use std::rc::Rc;

/// What a range is to have.
#[derive(Clone, Debug)]
pub(crate) enum Content {
    /// These bytes, of which the first one belongs to the export's byte `base`.
    Data {
        bytes: Rc<[u8]>,
        base: u64,
    },
    Zeroes {
        unmap: bool,
    },
    /// Anything.
    Trim,
}

#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub start: u64,
    pub end: u64,
    pub content: Content,
}

impl Content {
    /// Its bytes for a range that it has; none where it has no data.
    pub fn data(&self, start: u64, end: u64) -> Option<&[u8]> {
        match self {
            Content::Data { bytes, base } => Some(&bytes[(start - base) as usize..(end - base) as usize]),
            Content::Zeroes { .. } | Content::Trim => None,
        }
    }

    /// The memory that it keeps, with that of keeping it.
    pub fn cost(&self) -> u64 {
        const BESIDE: u64 = 512;
        BESIDE + if let Content::Data { bytes, .. } = self { bytes.len() as u64 } else { 0 }
    }
}
