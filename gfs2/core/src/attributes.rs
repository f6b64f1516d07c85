//! Extended attributes, including POSIX ACLs.

use gfs2_ondisk::attributes::{self, Content, Entry, NAME_BYTES_MAX, Space, VALUE_BYTES_MAX};
use gfs2_ondisk::{Dinode, Flags, HEADER_BYTES, Kind};

use crate::change::Change;
use crate::stop::{Refused, Step};
use crate::store::Class;
use crate::view::{View, damaged, gather};

/// The precondition of a `setxattr` call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// The attribute may or may not exist.
    Any,
    /// The attribute must not exist.
    None,
    /// The attribute must exist.
    Some,
}

fn format(view: &dyn View) -> u32 {
    view.file_system().system.superblock.format
}

/// Splits a name into its namespace and the rest.
fn split<'n>(view: &dyn View, name: &'n [u8]) -> Step<(Space, &'n [u8])> {
    let found = Space::ALL
        .into_iter()
        .find_map(|space| name.strip_prefix(space.prefix().as_bytes()).map(|rest| (space, rest)));
    match found {
        Some((_, rest)) if rest.len() > NAME_BYTES_MAX => Err(Refused::NameTooLong.into()),
        Some((_, [])) => Err(Refused::Invalid.into()),
        Some((space, rest)) if space.is_in(format(view)) => Ok((space, rest)),
        _ => Err(Refused::Unsupported.into()),
    }
}

/// The blocks that hold an inode's attributes.
fn blocks(view: &dyn View, inode: &Dinode) -> Step<Vec<u64>> {
    match inode.attributes {
        0 => Ok(Vec::new()),
        first if !inode.has(Flags::EA_INDIRECT) => Ok(vec![first]),
        first => {
            let pointers = &view.metadata(inode.inum.addr, first, Kind::Indirect)?[HEADER_BYTES..];
            let pointers = pointers.as_chunks::<8>().0.iter().map(|pointer| u64::from_be_bytes(*pointer));
            Ok(pointers.filter(|block| *block != 0).collect())
        }
    }
}

/// Calls `each` for every attribute until it returns a value.
fn search<T>(
    view: &dyn View,
    inode: &Dinode,
    mut each: impl FnMut(u64, Space, &Entry<'_>) -> Step<Option<T>>,
) -> Step<Option<T>> {
    for block in blocks(view, inode)? {
        for entry in
            attributes::entries(block, view.metadata(inode.inum.addr, block, Kind::Attributes)?, format(view))
        {
            let entry = entry?;
            let Some(space) = entry.space else { continue };
            let found = each(block, space, &entry)?;
            if found.is_some() {
                return Ok(found);
            }
        }
    }
    Ok(None)
}

fn value(view: &dyn View, inode: u64, block: u64, entry: &Entry<'_>) -> Step<Vec<u8>> {
    if let Some(value) = entry.value() {
        return Ok(value.to_vec());
    }
    let length = entry.attribute.value_len as usize;
    if length > VALUE_BYTES_MAX {
        return Err(damaged(block, "ea_data_len", length as u64, "can be up to 65536"));
    }
    gather(view, inode, &entry.blocks().collect::<Vec<_>>())?;
    let mut value = Vec::with_capacity(length);
    for at in entry.blocks() {
        value.extend_from_slice(&view.metadata(inode, at, Kind::AttributeData)?[HEADER_BYTES..]);
    }
    if value.len() < length {
        return Err(damaged(
            block,
            "ea_num_ptrs",
            entry.attribute.pointers.into(),
            "has to be enough for the value",
        ));
    }
    value.truncate(length);
    Ok(value)
}

/// The value of an attribute.
pub fn get(view: &dyn View, at: u64, name: &[u8]) -> Step<Vec<u8>> {
    let (space, name) = split(view, name)?;
    let found = search(view, &view.inode(at)?, |block, found, entry| {
        let is_it = found == space && entry.name == name;
        if is_it { value(view, at, block, entry).map(Some) } else { Ok(None) }
    })?;
    found.ok_or_else(|| Refused::NoAttribute.into())
}

/// The names of all attributes.
pub fn list(view: &dyn View, at: u64) -> Step<Vec<Vec<u8>>> {
    let mut names = Vec::new();
    search(view, &view.inode(at)?, |_, space, entry| {
        names.push([space.prefix().as_bytes(), entry.name].concat());
        Ok(None::<()>)
    })?;
    Ok(names)
}

/// Removes an attribute and frees the blocks of its value. Returns whether the attribute existed.
fn take(change: &mut Change<'_>, inode: &mut Dinode, space: Space, name: &[u8]) -> Step<bool> {
    let found = search(change, inode, |block, found, entry| {
        let is_it = found == space && entry.name == name;
        Ok(is_it.then(|| (block, entry.at, entry.blocks().collect::<Vec<u64>>())))
    })?;
    let Some((block, at, values)) = found else { return Ok(false) };
    for value in values.into_iter().filter(|value| *value != 0) {
        change.give_back(inode, value)?;
    }
    let format = format(change);
    attributes::remove(change.edit_metadata(inode.inum.addr, block, Kind::Attributes)?, format, at);
    Ok(true)
}

fn touch(change: &mut Change<'_>, inode: &mut Dinode) -> Step<()> {
    (inode.ctime, inode.ctime_ns) = (change.now.0, change.now.1);
    change.put_inode(inode)
}

/// Removes an attribute.
pub fn remove(change: &mut Change<'_>, at: u64, name: &[u8]) -> Step<()> {
    let (space, name) = split(change, name)?;
    let mut inode = changeable(change, at)?;
    if !take(change, &mut inode, space, name)? {
        return Err(Refused::NoAttribute.into());
    }
    touch(change, &mut inode)
}

fn changeable(view: &dyn View, at: u64) -> Step<Dinode> {
    let inode = view.inode(at)?;
    let is_fixed = inode.has(Flags::IMMUTABLE | Flags::APPEND_ONLY);
    if is_fixed { Err(Refused::Immutable.into()) } else { Ok(inode) }
}

/// Sets the value of an attribute.
pub fn set(change: &mut Change<'_>, at: u64, name: &[u8], value: &[u8], expect: Expect) -> Step<()> {
    let (space, name) = split(change, name)?;
    if value.len() > VALUE_BYTES_MAX {
        return Err(Refused::ValueTooLarge.into());
    }
    let mut inode = changeable(change, at)?;
    match (take(change, &mut inode, space, name)?, expect) {
        (true, Expect::None) => return Err(Refused::Exists.into()),
        (false, Expect::Some) => return Err(Refused::NoAttribute.into()),
        _ => {}
    }
    let geometry = change.geometry();
    let each = geometry.headed_bytes() as usize;
    let mut values = Vec::new();
    if attributes::value_blocks(geometry, name.len(), value.len()) > 0 {
        for part in value.chunks(each) {
            let block = change.provide_metadata(&mut inode, Kind::AttributeData)?;
            change.edit_headed(inode.inum.addr, block, Kind::AttributeData)?[..part.len()]
                .copy_from_slice(part);
            values.push(block);
        }
    }
    let content = match values.is_empty() {
        true => Content::Stuffed(value),
        false => Content::Blocks(value.len() as u32, &values),
    };
    place(change, &mut inode, space, name, content)?;
    touch(change, &mut inode)
}

/// Inserts an attribute, allocating a new block if necessary.
fn place(
    change: &mut Change<'_>,
    inode: &mut Dinode,
    space: Space,
    name: &[u8],
    content: Content<'_>,
) -> Step<()> {
    let format = format(change);
    for block in blocks(change, inode)? {
        let mut bytes = change.metadata(inode.inum.addr, block, Kind::Attributes)?.to_vec();
        if attributes::insert(&mut bytes, format, space, name, content) {
            change.edit(inode.inum.addr, block, Class::Metadata)?.copy_from_slice(&bytes);
            return Ok(());
        }
    }
    let block = change.provide_metadata(inode, Kind::Attributes)?;
    let bytes = change.edit_metadata(inode.inum.addr, block, Kind::Attributes)?;
    attributes::clear(bytes);
    // The pointers to a value must fit in one block.
    if !attributes::insert(bytes, format, space, name, content) {
        return Err(Refused::ValueTooLarge.into());
    }
    if inode.attributes == 0 {
        inode.attributes = block;
        return Ok(());
    }
    if !inode.has(Flags::EA_INDIRECT) {
        let pointers = change.provide_metadata(inode, Kind::Indirect)?;
        change.edit_headed(inode.inum.addr, pointers, Kind::Indirect)?[..8]
            .copy_from_slice(&inode.attributes.to_be_bytes());
        inode.attributes = pointers;
        inode.flags |= Flags::EA_INDIRECT;
    }
    let pointers = change.edit_headed(inode.inum.addr, inode.attributes, Kind::Indirect)?;
    let free = pointers.chunks_exact_mut(8).find(|pointer| pointer.iter().all(|byte| *byte == 0));
    free.ok_or(Refused::NoSpace)?.copy_from_slice(&block.to_be_bytes());
    Ok(())
}

/// Frees the last attribute block of an unlinked inode, and the values in it. Returns true if no attribute blocks remain.
pub(crate) fn free_some(change: &mut Change<'_>, inode: &mut Dinode) -> Step<bool> {
    let blocks = blocks(change, inode)?;
    if let Some(last) = blocks.last().copied() {
        let format = format(change);
        let mut values = Vec::new();
        for entry in
            attributes::entries(last, change.metadata(inode.inum.addr, last, Kind::Attributes)?, format)
        {
            values.extend(entry?.blocks().filter(|value| *value != 0));
        }
        for value in values {
            change.give_back(inode, value)?;
        }
        change.give_back(inode, last)?;
        if inode.has(Flags::EA_INDIRECT) {
            let pointers = change.edit_headed(inode.inum.addr, inode.attributes, Kind::Indirect)?;
            let place = pointers.chunks_exact_mut(8).find(|pointer| **pointer == last.to_be_bytes());
            place.into_iter().for_each(|pointer| pointer.fill(0));
        }
    }
    if blocks.len() > 1 {
        return Ok(false);
    }
    if inode.has(Flags::EA_INDIRECT) {
        change.give_back(inode, inode.attributes)?;
        inode.flags &= !Flags::EA_INDIRECT;
    }
    inode.attributes = 0;
    Ok(true)
}
