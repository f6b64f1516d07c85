//! Block usage and limits of users and groups, and the statfs totals.

use gfs2_formats::ondisk::{Dinode, MetaType, Owner, Quota, QuotaChange, StatfsChange};

pub use crate::fs::accounting::recorded_quota_changes;
use crate::fs::block_map;
use crate::fs::change::FsChange;
use crate::fs::error::{OpResult, UserError};
use crate::fs::file_data::write_bytes;
pub use crate::fs::quota_record::of;
use crate::fs::quota_record::read_record;
use crate::fs::view::{BlockView, require_blocks};

/// The maximum number of owners that one change merges into the quota file.
const OWNERS_MAX: usize = 64;
/// The largest `quota_change` file that mkfs.gfs2 creates.
const CHANGES_BYTES_MAX: u64 = 64 << 20;
/// The number of `quota_change` blocks that are read together.
const QUOTA_READ_BATCH: usize = 4096;

/// Owners with their usage and limits.
pub type QuotaRecords = Vec<(Owner, Quota)>;

fn write_record(change: &mut FsChange<'_>, owner: Owner, quota: &Quota) -> OpResult<()> {
    let mut file = change.inode(change.file_system().system.quota.addr)?;
    let mut bytes = [0; Quota::BYTES];
    quota.write(&mut bytes);
    write_bytes(change, &mut file, owner.record_offset(), &bytes)?;

    change.write_inode(&file)
}

/// Sets an owner's limits, in blocks. 0 means no limit.
pub fn set(change: &mut FsChange<'_>, owner: Owner, limit: u64, warn: u64) -> OpResult<()> {
    let quota = read_record(change, owner)?;
    write_record(change, owner, &Quota { limit, warn, ..quota })
}

/// Corrects an owner's usage in the quota file.
pub fn set_value(change: &mut FsChange<'_>, owner: Owner, value: i64) -> OpResult<()> {
    let quota = read_record(change, owner)?;
    let value = value.saturating_sub(change.fs.accounting.quota(owner));
    write_record(change, owner, &Quota { value, ..quota })
}

/// Reads the first allocated block of the quota file at or after byte `from`, and lists its owners that have usage or limits. Also
/// returns the offset at which to continue.
pub fn list(view: &dyn BlockView, from: u64) -> OpResult<(QuotaRecords, Option<u64>)> {
    let at = view.file_system().system.quota.addr;
    let Some(data) = crate::fs::file_data::seek(view, at, from, true)? else { return Ok((Vec::new(), None)) };
    let record_bytes = Quota::BYTES as u64;
    let first = data / record_bytes;
    let end = (data + view.geometry().bytes()).div_ceil(record_bytes);
    let mut found = Vec::new();

    for number in first..end.min(2 << 32) {
        let id = (number / 2) as u32;
        let owner = if number % 2 == 0 { Owner::User(id) } else { Owner::Group(id) };
        found.extend(Some((owner, of(view, owner)?)).filter(|(_, quota)| *quota != Quota::default()));
    }

    Ok((found, Some(end * record_bytes).filter(|_| end < 2 << 32)))
}

/// Merges this node's quota changes into the shared quota file. Returns true when finished.
pub fn merge_changes(change: &mut FsChange<'_>) -> OpResult<bool> {
    let changes = change.fs.accounting.quotas();
    for (owner, blocks) in changes.iter().take(OWNERS_MAX) {
        let quota = read_record(change, *owner)?;
        write_record(change, *owner, &Quota { value: quota.value.saturating_add(*blocks), ..quota })?;
        let pending = change.quotas.entry(*owner).or_default();
        *pending = pending.saturating_sub(*blocks);
    }

    Ok(changes.len() <= OWNERS_MAX)
}

fn read_statfs(view: &dyn BlockView) -> OpResult<StatfsChange> {
    let at = view.file_system().system.statfs.addr;
    Ok(StatfsChange::read(&view.metadata(at, at, MetaType::Dinode)?[Dinode::BYTES..]))
}

/// The numbers of data blocks, free blocks and inodes, as far as this node knows.
pub fn statfs(view: &dyn BlockView) -> OpResult<StatfsChange> {
    Ok(read_statfs(view)?.plus(view.file_system().accounting.local()))
}

/// Merges this node's statfs changes into the shared statfs file.
pub fn merge_statfs_changes(change: &mut FsChange<'_>) -> OpResult<()> {
    let local = change.file_system().accounting.local();
    let totals = read_statfs(change)?.plus(local);
    let at = change.file_system().system.statfs.addr;
    totals.write(&mut change.edit_metadata(at, at, MetaType::Dinode)?[Dinode::BYTES..]);

    let [total, free, dinodes] = [local.total, local.free, local.dinodes].map(i64::wrapping_neg);
    change.statfs_change = change.statfs_change.plus(StatfsChange { total, free, dinodes });
    Ok(())
}

/// Merges the quota and statfs changes of a node that no longer has the file system mounted. That node's journal must have been
/// replayed, and must not be in use by any node. Returns true when finished.
pub fn merge_departed_node(change: &mut FsChange<'_>, jid: usize) -> OpResult<bool> {
    let system = &change.fs.system;
    let node = *system.nodes.get(jid).ok_or(UserError::NotFound)?;
    let master = system.statfs.addr;
    let file = change.inode(node.quota_change.addr)?;
    let at = node.statfs_change.addr;
    let mut blocks = Vec::new();

    for index in
        0..if file.is_stuffed() { 0 } else { file.size.min(CHANGES_BYTES_MAX) / change.geometry().bytes() }
    {
        blocks.extend(block_map::find(change, &file, index)?.block);
    }

    let mut budget = OWNERS_MAX;
    for batch in blocks.chunks(QUOTA_READ_BATCH) {
        require_blocks(change, file.inum.addr, batch)?;
    }

    for block in blocks {
        let records =
            recorded_quota_changes(change.metadata(file.inum.addr, block, MetaType::QuotaChange)?);
        for (slot, recorded) in records.collect::<Vec<_>>() {
            if budget == 0 {
                return Ok(false);
            }

            budget -= 1;
            let quota = read_record(change, recorded.owner())?;
            write_record(
                change,
                recorded.owner(),
                &Quota { value: quota.value.saturating_add(recorded.change), ..quota },
            )?;

            let records = change.edit_after_header(file.inum.addr, block, MetaType::QuotaChange)?;
            QuotaChange::default().write(&mut records[slot * QuotaChange::BYTES..]);
        }
    }

    let local = StatfsChange::read(&change.metadata(at, at, MetaType::Dinode)?[Dinode::BYTES..]);
    if local != StatfsChange::default() {
        let totals = read_statfs(change)?.plus(local);
        totals.write(&mut change.edit_metadata(master, master, MetaType::Dinode)?[Dinode::BYTES..]);
        StatfsChange::default().write(&mut change.edit_metadata(at, at, MetaType::Dinode)?[Dinode::BYTES..]);
    }
    Ok(true)
}
