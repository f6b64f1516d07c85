//! Applies random operations to a file system and to a model of it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use base::Entropy;
use base::random::SeededRandom;
use gfs2_formats::ondisk::Owner;
use world::each_seed;

use super::*;
use crate::fs::file_data::InodeAttributes;
use crate::fs::namespace::RenameMode;
use crate::fs::xattr::XattrPrecondition;

/// The start offsets of the two regions in which a file has data.
const DATA_OFFSETS: [u64; 2] = [0, 1 << 33];
const LENGTH: u64 = 200_000;

#[derive(Clone, Default)]
pub(super) struct ModelInode {
    mode: u32,
    size: u64,
    content: [Rc<Vec<u8>>; 2],
    names: BTreeMap<Vec<u8>, u64>,
    attributes: BTreeMap<Vec<u8>, Vec<u8>>,
    uid: u32,
}

impl ModelInode {
    fn zero_range(&mut self, from: u64, to: u64) {
        for (base_offset, content) in DATA_OFFSETS.iter().zip(&mut self.content) {
            let range = |at: u64| at.saturating_sub(*base_offset).min(LENGTH * 2) as usize;
            Rc::make_mut(content)[range(from)..range(to)].fill(0);
        }
    }
}

/// The expected state: all inodes, by inode number.
#[derive(Clone, Default)]
pub(super) struct Model {
    pub root: u64,
    pub nodes: BTreeMap<u64, ModelInode>,
    /// Files whose data was modified since this set was last cleared.
    pub written: BTreeSet<u64>,
}

impl Model {
    pub fn new(root: u64) -> Self {
        let node = ModelInode { mode: DIRECTORY, ..ModelInode::default() };
        Model { root, nodes: BTreeMap::from([(root, node)]), written: BTreeSet::new() }
    }

    fn random_inode(&self, random: &mut SeededRandom, directory: bool) -> Option<u64> {
        let all = self.nodes.iter().filter(|(_, node)| is_directory(node.mode) == directory);
        let all: Vec<u64> = all.map(|(at, _)| *at).collect();
        (!all.is_empty()).then(|| all[random.below(all.len() as u64) as usize])
    }

    fn links(&self, at: u64) -> usize {
        self.nodes.values().flat_map(|node| node.names.values()).filter(|inode| **inode == at).count()
    }

    fn node(&mut self, at: u64) -> &mut ModelInode {
        self.nodes.get_mut(&at).unwrap()
    }

    fn drop_link(&mut self, at: u64) {
        if self.links(at) == 0 {
            self.nodes.remove(&at);
        }
    }
}

fn random_name(random: &mut SeededRandom) -> Vec<u8> {
    let number = random.below(60);
    format!("{number}{}", "-long".repeat(number as usize % 9)).into_bytes()
}

/// Runs one random operation. Returns `Err` if the disk failed.
pub(super) fn step<D: Disk>(
    mount: &mut BlockingMount<D>,
    model: &mut Model,
    random: &mut SeededRandom,
) -> Result<(), BlockingOpError> {
    let directory = model.random_inode(random, true).unwrap();
    match random.below(20) {
        0..5 => try_create(mount, model, random, directory),
        5..7 => try_remove(mount, model, random, directory),
        7 | 8 => try_rename(mount, model, random, directory),
        _ => match model.random_inode(random, false) {
            Some(file) => modify_file(mount, model, random, (directory, file)),
            None => Ok(()),
        },
    }
}

fn split_user_error<T>(result: Result<T, BlockingOpError>) -> Result<Result<T, UserError>, BlockingOpError> {
    match result {
        Ok(value) => Ok(Ok(value)),
        Err(BlockingOpError::Refused(user_error)) if user_error != UserError::Withdrawn => {
            Ok(Err(user_error))
        }
        Err(failure) => Err(failure),
    }
}

fn try_create<D: Disk>(
    mount: &mut BlockingMount<D>,
    model: &mut Model,
    random: &mut SeededRandom,
    directory: u64,
) -> Result<(), BlockingOpError> {
    let name = random_name(random);
    let uid = random.below(3) as u32;
    let mode = if random.below(4) == 0 { DIRECTORY } else { FILE };
    let new = NewInode { mode, uid, gid: uid, ..NewInode::default() };
    let result =
        split_user_error(mount.change(&[], |change| namespace::create(change, directory, &name, &new)))?;

    match result {
        Ok(inode) => {
            let content = [0, 1].map(|_| Rc::new(vec![0; LENGTH as usize * 2]));
            let node = ModelInode { mode, uid, content, ..ModelInode::default() };
            assert!(model.nodes.insert(inode.inum.addr, node).is_none());
            assert!(model.node(directory).names.insert(name, inode.inum.addr).is_none());
        }
        Err(UserError::Exists) => assert!(model.nodes[&directory].names.contains_key(&name)),
        Err(user_error) => assert_eq!(user_error, UserError::NoSpace),
    }

    Ok(())
}

fn try_remove<D: Disk>(
    mount: &mut BlockingMount<D>,
    model: &mut Model,
    random: &mut SeededRandom,
    directory: u64,
) -> Result<(), BlockingOpError> {
    let name = random_name(random);
    let found = model.nodes[&directory].names.get(&name).copied();
    let is_directory = found.is_some_and(|at| is_directory(model.nodes[&at].mode));
    match split_user_error(
        mount.change(&[], |change| namespace::remove(change, directory, &name, is_directory)),
    )? {
        Ok(unlinked) => {
            let at = found.unwrap();
            model.node(directory).names.remove(&name);
            model.drop_link(at);
            assert_eq!(unlinked.is_some(), !model.nodes.contains_key(&at));

            mount.release(unlinked)?;
        }
        Err(UserError::NotEmpty) => assert!(!model.nodes[&found.unwrap()].names.is_empty()),
        Err(user_error) => assert_eq!((user_error, found), (UserError::NotFound, None)),
    }

    Ok(())
}

fn try_rename<D: Disk>(
    mount: &mut BlockingMount<D>,
    model: &mut Model,
    random: &mut SeededRandom,
    from: u64,
) -> Result<(), BlockingOpError> {
    let to = model.random_inode(random, true).unwrap();
    let old = random_name(random);
    let new = random_name(random);
    let exchange = random.below(3) == 0;
    let mode = if exchange { RenameMode::Exchange } else { RenameMode::Replace };
    let rename = |change: &mut FsChange<'_>| namespace::rename(change, (from, &old), (to, &new), mode);
    let Ok(unlinked) = split_user_error(mount.change(&[], rename))? else { return Ok(()) };

    let moved = model.nodes[&from].names[&old];
    let existing = model.nodes[&to].names.get(&new).copied();
    if existing == Some(moved) {
        return Ok(());
    }

    model.node(to).names.insert(new, moved);
    match existing.filter(|_| exchange) {
        Some(existing) => drop(model.node(from).names.insert(old, existing)),
        None => drop(model.node(from).names.remove(&old)),
    }

    if let Some(existing) = existing {
        model.drop_link(existing);
    }

    mount.release(unlinked)
}

fn modify_file<D: Disk>(
    mount: &mut BlockingMount<D>,
    model: &mut Model,
    random: &mut SeededRandom,
    (directory, at): (u64, u64),
) -> Result<(), BlockingOpError> {
    let region = usize::from(random.below(5) == 0);
    let start = random.below(LENGTH);
    let offset = DATA_OFFSETS[region] + start;
    let length = if random.below(3) == 0 { random.below(LENGTH) } else { random.below(5000) };
    let end = offset + length;
    let operation = random.below(12);

    if !(3..7).contains(&operation) {
        model.written.insert(at);
    }

    let node = model.node(at);
    match operation {
        0 => {
            let size = if random.below(3) == 0 { start % 5000 } else { offset };
            if split_user_error(mount.change(&[], |change| file_data::truncate(change, at, size)))?.is_ok() {
                mount.until_done(|change| file_data::continue_truncate(change, at))?;
                node.zero_range(size, u64::MAX);
                node.size = size;
            }
        }
        1 => {
            let mut is_done = false;
            while !is_done {
                is_done = mount.change(&[], |change| file_data::punch(change, at, offset, length))?;
            }

            node.zero_range(offset, end);
        }
        2 => {
            let mut next = Some(offset);
            while let Some(from) = next {
                let allocate =
                    |change: &mut FsChange<'_>| file_data::allocate(change, at, from, end - from, false);
                let Ok(rest) = split_user_error(mount.change(&[], allocate))? else { break };
                next = rest;
                node.size = node.size.max(rest.unwrap_or(end));
            }
        }
        3 => {
            let name = random_name(random);
            let result =
                split_user_error(mount.change(&[], |change| namespace::link(change, directory, &name, at)))?;
            if result.is_ok() {
                assert!(model.node(directory).names.insert(name, at).is_none());
            }
        }
        4 | 5 => {
            let name = format!("user.{}", random.below(9)).into_bytes();
            let value = vec![random.next_u64() as u8; length as usize % 7000];
            let set =
                |change: &mut FsChange<'_>| xattr::set(change, at, &name, &value, XattrPrecondition::Any);
            if split_user_error(mount.change(&[], set))?.is_ok() {
                node.attributes.insert(name, value);
            }
        }
        6 => {
            let uid = random.below(4) as u32;
            let attributes = InodeAttributes { uid: Some(uid), ..InodeAttributes::default() };
            mount.change(&[], |change| file_data::set(change, at, &attributes))?;
            node.uid = uid;
        }
        _ => {
            let bytes = vec![random.next_u64() as u8 | 1; length as usize];
            if split_user_error(mount.write(at, offset, &bytes))?.is_ok() {
                Rc::make_mut(&mut node.content[region])[start as usize..(start + length) as usize]
                    .copy_from_slice(&bytes);
                node.size = if length > 0 { node.size.max(end) } else { node.size };
            } else {
                // The write may have partly succeeded.
                let existing = mount.read(at, offset, length as usize)?;
                Rc::make_mut(&mut node.content[region])[start as usize..start as usize + existing.len()]
                    .copy_from_slice(&existing);
                node.size = mount.run_read_only(|view| view.inode(at))?.size;
            }
        }
    }

    Ok(())
}

fn check_equal<T: PartialEq + ?Sized>(found: &T, wanted: &T, property: &str, at: u64) -> Result<(), String> {
    if found == wanted { Ok(()) } else { Err(format!("{property} of {at}")) }
}

/// Compares the file system with the model, ignoring the data of the files in `ignored_files`.
pub(super) fn compare<D: Disk>(
    mount: &mut BlockingMount<D>,
    model: &Model,
    ignored_files: &BTreeSet<u64>,
) -> Result<(), String> {
    let mut todo = vec![model.root];
    while let Some(at) = todo.pop() {
        let node = &model.nodes[&at];
        let inode = mount.run_read_only(|view| view.inode(at)).map_err(|failure| failure.to_string())?;
        check_equal(&(inode.mode, inode.uid), &(node.mode, node.uid), "mode and owner", at)?;

        let names = mount.run_read_only(|view| xattr::list(view, at)).unwrap();
        check_equal(&names.len(), &node.attributes.len(), "attributes", at)?;

        for (name, value) in &node.attributes {
            let found = mount.run_read_only(|view| xattr::get(view, at, name));
            check_equal(&found.as_ref(), &Ok(value), "an attribute", at)?;
        }

        if !is_directory(node.mode) {
            check_equal(&inode.size, &node.size, "size", at)?;
            for (base_offset, content) in
                DATA_OFFSETS.iter().zip(&node.content).filter(|_| !ignored_files.contains(&at))
            {
                let found = mount.read(at, *base_offset, content.len()).unwrap();
                let wanted = node.size.saturating_sub(*base_offset).min(content.len() as u64) as usize;
                check_equal(&found[..], &content[..wanted], "content", at)?;
            }

            continue;
        }

        let found = mount.run_read_only(|view| directory::read(view, at, 0, usize::MAX)).unwrap();
        let found = found.into_iter().filter(|entry| entry.name != b"." && entry.name != b"..");
        let found: BTreeMap<_, _> = found.map(|entry| (entry.name, entry.inum.addr)).collect();
        check_equal(&found, &node.names, "names", at)?;
        todo.extend(node.names.values());
    }

    Ok(())
}

#[test]
fn random_operations_match_model_long_running() {
    each_seed(12, |seed| {
        let mut random = SeededRandom::new(seed);
        let block_bytes = [512, 1024, 4096][random.below(3) as usize];
        let mut mount = mount_fs(make_fs([12, 16, 40][random.below(3) as usize], block_bytes, 1));
        let mut model = Model::new(root(&mount));

        for _ in 0..8 {
            for _ in 0..random.below(120) {
                mount.now.0 += 1;
                step(&mut mount, &mut model, &mut random).unwrap();
            }

            let is_clean = random.below(2) == 0;
            let mut disk = if is_clean {
                mount.close().unwrap()
            } else {
                mount.sync().unwrap();
                mount.abandon()
            };

            let report = replay_and_check(&mut disk);
            assert_eq!((report.faults, report.unlinked), (vec![], vec![]));

            mount = mount_fs(disk);
            assert_eq!(compare(&mut mount, &model, &BTreeSet::new()), Ok(()));

            for (owner, blocks) in report.usage {
                let quota = mount.run_read_only(|view| quota::of(view, owner)).unwrap();
                assert_eq!(quota.value, blocks as i64, "{owner:?}");
            }

            assert_eq!(mount.run_read_only(|view| quota::of(view, Owner::User(99))).unwrap().value, 0);
        }
    });
}
