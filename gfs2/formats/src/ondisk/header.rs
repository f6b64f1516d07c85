//! The header at the start of every metadata block.

use crate::ondisk::fault::BlockFaults;
use crate::ondisk::record::FieldCodec;

/// `GFS2_MAGIC`.
pub const MAGIC: u32 = 0x0116_1970;
/// The size of the header in bytes.
pub const HEADER_BYTES: usize = 24;

/// The type of a metadata block (`GFS2_METATYPE_*`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum MetaType {
    /// The superblock.
    Superblock = 1,
    /// The first block of a resource group.
    Group = 2,
    /// A further bitmap block of a resource group.
    Bitmap = 3,
    /// An inode.
    Dinode = 4,
    /// Pointers to an inode's data or attribute blocks.
    Indirect = 5,
    /// Entries of a hashed directory.
    Leaf = 6,
    /// Part of a hashed directory's table.
    Table = 7,
    /// The header that ends a journal transaction.
    LogHeader = 8,
    /// Describes the blocks that follow it in the journal.
    LogDescriptor = 9,
    /// Extended attributes.
    Attributes = 10,
    /// The value of an attribute.
    AttributeData = 11,
    /// Revokes that did not fit in their descriptor.
    LogBlock = 12,
    /// A node's quota changes.
    QuotaChange = 14,
}

impl MetaType {
    /// All block types.
    pub const ALL: [MetaType; 13] = [
        MetaType::Superblock,
        MetaType::Group,
        MetaType::Bitmap,
        MetaType::Dinode,
        MetaType::Indirect,
        MetaType::Leaf,
        MetaType::Table,
        MetaType::LogHeader,
        MetaType::LogDescriptor,
        MetaType::Attributes,
        MetaType::AttributeData,
        MetaType::LogBlock,
        MetaType::QuotaChange,
    ];

    /// The value of `mh_format` (`GFS2_FORMAT_*`).
    pub fn format(self) -> u32 {
        match self {
            MetaType::Attributes => 1600,
            MetaType::AttributeData => 1700,
            MetaType::LogBlock => 1000,
            MetaType::QuotaChange => 1400,
            other => other as u32 * 100,
        }
    }

    /// The type in the header of `block`, or `None` if it has no valid header.
    pub fn of(block: &[u8]) -> Option<MetaType> {
        let kind: u32 = FieldCodec::read(block, 4);
        let is_metadata = u32::read(block, 0) == MAGIC;
        MetaType::ALL.into_iter().find(|known| is_metadata && *known as u32 == kind)
    }

    /// Writes a header of this type, and leaves the rest of the block unchanged.
    pub fn write_header(self, block: &mut [u8]) {
        MAGIC.write(block, 0);
        (self as u32).write(block, 4);
        0u64.write(block, 8);
        self.format().write(block, 16);
        0u32.write(block, 20);
    }

    /// Checks that `block`, the content of block `at`, has a header of this type.
    pub fn check(self, at: u64, block: &[u8]) -> BlockFaults {
        let mut faults = BlockFaults::of(at);
        faults.expect_equal("mh_magic", u32::read(block, 0), MAGIC);
        faults.expect_equal("mh_type", u32::read(block, 4), self as u32);
        faults.expect_equal("mh_format", u32::read(block, 16), self.format());
        faults
    }

    /// Whether `block` has this type. Like the kernel, a mount checks nothing more; only a file system check verifies `mh_format`.
    pub fn is(self, block: &[u8]) -> bool {
        MetaType::of(block) == Some(self)
    }
}
