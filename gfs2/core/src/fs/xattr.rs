//! Extended attributes, including POSIX ACLs.

use gfs2_formats::ondisk::xattr::{
    self, NAME_BYTES_MAX, VALUE_BYTES_MAX, XattrEntry, XattrNamespace, XattrStorage,
};
use gfs2_formats::ondisk::{Dinode, DinodeFlags, HEADER_BYTES, MetaType};

use crate::fs::block_cache::BlockClass;
use crate::fs::change::FsChange;
use crate::fs::error::{OpResult, UserError, corruption_error};
use crate::fs::view::{BlockView, require_blocks};

/// The precondition of a `setxattr` call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum XattrPrecondition {
    /// The attribute may or may not exist.
    Any,
    /// The attribute must not exist.
    Absent,
    /// The attribute must exist.
    Present,
}

fn fs_format(view: &dyn BlockView) -> u32 {
    view.file_system().system.superblock.format
}

/// Splits a name into its namespace and the rest.
fn split_name<'n>(view: &dyn BlockView, name: &'n [u8]) -> OpResult<(XattrNamespace, &'n [u8])> {
    let found = XattrNamespace::ALL
        .into_iter()
        .find_map(|namespace| name.strip_prefix(namespace.prefix().as_bytes()).map(|rest| (namespace, rest)));
    match found {
        Some((_, rest)) if rest.len() > NAME_BYTES_MAX => Err(UserError::NameTooLong.into()),
        Some((_, [])) => Err(UserError::Invalid.into()),
        Some((namespace, rest)) if namespace.is_in(fs_format(view)) => Ok((namespace, rest)),
        _ => Err(UserError::Unsupported.into()),
    }
}

/// The blocks that hold an inode's attributes.
fn xattr_blocks(view: &dyn BlockView, inode: &Dinode) -> OpResult<Vec<u64>> {
    match inode.attributes {
        0 => Ok(Vec::new()),
        first if !inode.has(DinodeFlags::EA_INDIRECT) => Ok(vec![first]),
        first => {
            let pointers = &view.metadata(inode.inum.addr, first, MetaType::Indirect)?[HEADER_BYTES..];
            let pointers = pointers.as_chunks::<8>().0.iter().map(|pointer| u64::from_be_bytes(*pointer));
            Ok(pointers.filter(|block| *block != 0).collect())
        }
    }
}

/// Calls `visit` for every attribute until it returns a value.
fn search<T>(
    view: &dyn BlockView,
    inode: &Dinode,
    mut visit: impl FnMut(u64, XattrNamespace, &XattrEntry<'_>) -> OpResult<Option<T>>,
) -> OpResult<Option<T>> {
    for block in xattr_blocks(view, inode)? {
        for entry in xattr::entries(
            block,
            view.metadata(inode.inum.addr, block, MetaType::Attributes)?,
            fs_format(view),
        ) {
            let entry = entry?;
            let Some(namespace) = entry.space else { continue };
            let found = visit(block, namespace, &entry)?;
            if found.is_some() {
                return Ok(found);
            }
        }
    }
    Ok(None)
}

fn read_value(view: &dyn BlockView, inode: u64, block: u64, entry: &XattrEntry<'_>) -> OpResult<Vec<u8>> {
    if let Some(value) = entry.value() {
        return Ok(value.to_vec());
    }

    let length = entry.attribute.value_len as usize;
    if length > VALUE_BYTES_MAX {
        return Err(corruption_error(block, "ea_data_len", length as u64, "must be at most 65536"));
    }

    require_blocks(view, inode, &entry.blocks().collect::<Vec<_>>())?;
    let mut value = Vec::with_capacity(length);

    for at in entry.blocks() {
        value.extend_from_slice(&view.metadata(inode, at, MetaType::AttributeData)?[HEADER_BYTES..]);
    }

    if value.len() < length {
        return Err(corruption_error(
            block,
            "ea_num_ptrs",
            entry.attribute.pointers.into(),
            "must be large enough to hold the value",
        ));
    }

    value.truncate(length);
    Ok(value)
}

/// The value of an attribute.
pub fn get(view: &dyn BlockView, at: u64, name: &[u8]) -> OpResult<Vec<u8>> {
    let (namespace, name) = split_name(view, name)?;
    let found = search(view, &view.inode(at)?, |block, found, entry| {
        let is_match = found == namespace && entry.name == name;
        if is_match { read_value(view, at, block, entry).map(Some) } else { Ok(None) }
    })?;

    found.ok_or_else(|| UserError::NoAttribute.into())
}

/// The names of all attributes.
pub fn list(view: &dyn BlockView, at: u64) -> OpResult<Vec<Vec<u8>>> {
    let mut names = Vec::new();
    search(view, &view.inode(at)?, |_, namespace, entry| {
        names.push([namespace.prefix().as_bytes(), entry.name].concat());
        Ok(None::<()>)
    })?;
    Ok(names)
}

/// Removes an attribute and frees the blocks of its value. Returns whether the attribute existed.
fn remove_entry(
    change: &mut FsChange<'_>,
    inode: &mut Dinode,
    namespace: XattrNamespace,
    name: &[u8],
) -> OpResult<bool> {
    let found = search(change, inode, |block, found, entry| {
        let is_match = found == namespace && entry.name == name;
        Ok(is_match.then(|| (block, entry.at, entry.blocks().collect::<Vec<u64>>())))
    })?;

    let Some((block, at, value_blocks)) = found else { return Ok(false) };
    for value in value_blocks.into_iter().filter(|value| *value != 0) {
        change.free_inode_block(inode, value)?;
    }

    let format = fs_format(change);
    xattr::remove(change.edit_metadata(inode.inum.addr, block, MetaType::Attributes)?, format, at);
    Ok(true)
}

fn update_ctime(change: &mut FsChange<'_>, inode: &mut Dinode) -> OpResult<()> {
    inode.ctime = change.now.0;
    inode.ctime_ns = change.now.1;
    change.write_inode(inode)
}

/// Removes an attribute.
pub fn remove(change: &mut FsChange<'_>, at: u64, name: &[u8]) -> OpResult<()> {
    let (namespace, name) = split_name(change, name)?;
    let mut inode = mutable_inode(change, at)?;
    if !remove_entry(change, &mut inode, namespace, name)? {
        return Err(UserError::NoAttribute.into());
    }

    update_ctime(change, &mut inode)
}

fn mutable_inode(view: &dyn BlockView, at: u64) -> OpResult<Dinode> {
    let inode = view.inode(at)?;
    let is_immutable = inode.has(DinodeFlags::IMMUTABLE | DinodeFlags::APPEND_ONLY);
    if is_immutable { Err(UserError::Immutable.into()) } else { Ok(inode) }
}

/// Sets the value of an attribute.
pub fn set(
    change: &mut FsChange<'_>,
    at: u64,
    name: &[u8],
    value: &[u8],
    precondition: XattrPrecondition,
) -> OpResult<()> {
    let (namespace, name) = split_name(change, name)?;
    if value.len() > VALUE_BYTES_MAX {
        return Err(UserError::ValueTooLarge.into());
    }

    let mut inode = mutable_inode(change, at)?;
    match (remove_entry(change, &mut inode, namespace, name)?, precondition) {
        (true, XattrPrecondition::Absent) => return Err(UserError::Exists.into()),
        (false, XattrPrecondition::Present) => return Err(UserError::NoAttribute.into()),
        _ => {}
    }

    let geometry = change.geometry();
    let bytes_per_block = geometry.bytes_after_header() as usize;
    let mut value_blocks = Vec::new();
    if xattr::value_blocks(geometry, name.len(), value.len()) > 0 {
        for part in value.chunks(bytes_per_block) {
            let block = change.allocate_metadata_block(&mut inode, MetaType::AttributeData)?;
            change.edit_after_header(inode.inum.addr, block, MetaType::AttributeData)?[..part.len()]
                .copy_from_slice(part);
            value_blocks.push(block);
        }
    }

    let storage = match value_blocks.is_empty() {
        true => XattrStorage::Stuffed(value),
        false => XattrStorage::Blocks(value.len() as u32, &value_blocks),
    };

    insert_entry(change, &mut inode, namespace, name, storage)?;
    update_ctime(change, &mut inode)
}

/// Inserts an attribute, allocating a new block if necessary.
fn insert_entry(
    change: &mut FsChange<'_>,
    inode: &mut Dinode,
    namespace: XattrNamespace,
    name: &[u8],
    storage: XattrStorage<'_>,
) -> OpResult<()> {
    let format = fs_format(change);
    for block in xattr_blocks(change, inode)? {
        let mut bytes = change.metadata(inode.inum.addr, block, MetaType::Attributes)?.to_vec();
        if xattr::insert(&mut bytes, format, namespace, name, storage) {
            change.edit(inode.inum.addr, block, BlockClass::Metadata)?.copy_from_slice(&bytes);
            return Ok(());
        }
    }

    let block = change.allocate_metadata_block(inode, MetaType::Attributes)?;
    let bytes = change.edit_metadata(inode.inum.addr, block, MetaType::Attributes)?;
    xattr::clear(bytes);

    // The pointers to a value must fit in one block.
    if !xattr::insert(bytes, format, namespace, name, storage) {
        return Err(UserError::ValueTooLarge.into());
    }

    if inode.attributes == 0 {
        inode.attributes = block;
        return Ok(());
    }

    if !inode.has(DinodeFlags::EA_INDIRECT) {
        let pointers = change.allocate_metadata_block(inode, MetaType::Indirect)?;
        change.edit_after_header(inode.inum.addr, pointers, MetaType::Indirect)?[..8]
            .copy_from_slice(&inode.attributes.to_be_bytes());
        inode.attributes = pointers;
        inode.flags |= DinodeFlags::EA_INDIRECT;
    }

    let pointers = change.edit_after_header(inode.inum.addr, inode.attributes, MetaType::Indirect)?;
    let free = pointers.chunks_exact_mut(8).find(|pointer| pointer.iter().all(|byte| *byte == 0));
    free.ok_or(UserError::NoSpace)?.copy_from_slice(&block.to_be_bytes());
    Ok(())
}

/// Frees the last attribute block of an unlinked inode, and the values in it. Returns true if no attribute blocks remain.
pub(crate) fn free_last_xattr_block(change: &mut FsChange<'_>, inode: &mut Dinode) -> OpResult<bool> {
    let blocks = xattr_blocks(change, inode)?;
    if let Some(last) = blocks.last().copied() {
        let format = fs_format(change);
        let mut value_blocks = Vec::new();

        for entry in
            xattr::entries(last, change.metadata(inode.inum.addr, last, MetaType::Attributes)?, format)
        {
            value_blocks.extend(entry?.blocks().filter(|value| *value != 0));
        }

        for value in value_blocks {
            change.free_inode_block(inode, value)?;
        }

        change.free_inode_block(inode, last)?;
        if inode.has(DinodeFlags::EA_INDIRECT) {
            let pointers = change.edit_after_header(inode.inum.addr, inode.attributes, MetaType::Indirect)?;
            let slot = pointers.chunks_exact_mut(8).find(|pointer| **pointer == last.to_be_bytes());
            if let Some(pointer) = slot {
                pointer.fill(0);
            }
        }
    }

    if blocks.len() > 1 {
        return Ok(false);
    }

    if inode.has(DinodeFlags::EA_INDIRECT) {
        change.free_inode_block(inode, inode.attributes)?;
        inode.flags &= !DinodeFlags::EA_INDIRECT;
    }

    inode.attributes = 0;
    Ok(true)
}
