//! The records in the system files of the master directory.

use crate::ondisk::record::record;

record! {
    /// The inode numbers that one node may assign (`inum_rangeN`).
    InumRange, 16 {
        /// The next number.
        start: u64 = 0 "ir_start";
        /// How many are left.
        length: u64 = 8 "ir_length";
    }
}

record! {
    /// The file system's totals (`statfs`), or one node's changes to them (`statfs_changeN`).
    StatfsChange, 24 {
        /// The number of data blocks.
        total: i64 = 0 "sc_total";
        /// The number of free blocks.
        free: i64 = 8 "sc_free";
        /// The number of inodes.
        dinodes: i64 = 16 "sc_dinodes";
    }
}

impl StatfsChange {
    /// The field-by-field sum.
    #[must_use]
    pub fn plus(self, other: StatfsChange) -> StatfsChange {
        StatfsChange {
            total: self.total.wrapping_add(other.total),
            free: self.free.wrapping_add(other.free),
            dinodes: self.dinodes.wrapping_add(other.dinodes),
        }
    }
}

record! {
    /// The usage and limits of a user or group, in blocks (`quota`). A record's index is twice the ID, plus one for a group.
    Quota, 88 {
        /// The hard limit, or 0 for none.
        limit: u64 = 0 "qu_limit";
        /// The warning level, or 0 for none.
        warn: u64 = 8 "qu_warn";
        /// The current usage.
        value: i64 = 16 "qu_value";
    }
}

record! {
    /// One node's change to a quota (`quota_changeN`).
    QuotaChange, 16 {
        /// The change in blocks.
        change: i64 = 0 "qc_change";
        /// 1 for a user, 0 for a group.
        flags: u32 = 8 "qc_flags";
        /// The user or group ID.
        id: u32 = 12 "qc_id";
    }
}

/// A user or group to which blocks are charged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Owner {
    /// A user ID.
    User(u32),
    /// A group ID.
    Group(u32),
}

impl Owner {
    /// The byte offset of the owner's record in `quota`.
    pub fn record_offset(self) -> u64 {
        let number = match self {
            Owner::User(id) => 2 * u64::from(id),
            Owner::Group(id) => 2 * u64::from(id) + 1,
        };
        number * Quota::BYTES as u64
    }
}

impl QuotaChange {
    /// The owner that the change applies to.
    pub fn owner(&self) -> Owner {
        if self.flags & 1 == 1 { Owner::User(self.id) } else { Owner::Group(self.id) }
    }

    /// A change of `change` blocks for `owner`.
    pub fn of(owner: Owner, change: i64) -> Self {
        match owner {
            Owner::User(id) => QuotaChange { change, flags: 1, id },
            Owner::Group(id) => QuotaChange { change, flags: 0, id },
        }
    }
}
