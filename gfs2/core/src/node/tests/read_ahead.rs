//! Tests that programs find their inodes fetched, and that read-ahead does not disturb other nodes.

use std::rc::Rc;
use std::time::Duration;

use super::cluster::SimCluster;
use super::oracle::Key;
use super::scenarios::{SECOND, as_user, key, two_nodes};
use super::sim_mount::SimMount;
use super::simulations::{DEFAULT_WORKLOAD, finish_and_verify};
use super::workload::{DIRECTORY, FILE, SimUser, UserResult};
use crate::node::{FileId, GlockMode};

const DIRECTORIES: usize = 8;
const FILES: usize = 12;

/// A directory and its files.
type Branch = (FileId, Vec<FileId>);

fn entry(directory: FileId, kind: char, number: usize) -> Key {
    (directory, format!("{kind}{number}").into_bytes())
}

/// The first node creates a tree that the second node has not seen.
fn tree(seed: u64) -> (Rc<SimCluster>, [Rc<SimMount>; 2], FileId, Vec<Branch>) {
    let (world, a, b) = two_nodes(seed);
    let (top, branches) = as_user(&a, async |user| {
        let top = user.lookup_or_create(&key(user, "d"), DIRECTORY).await?;
        let mut branches = Vec::new();

        for number in 0..DIRECTORIES {
            let directory = user.lookup_or_create(&entry(top, 'd', number), DIRECTORY).await?;
            let mut files = Vec::new();
            for number in 0..FILES {
                files.push(user.lookup_or_create(&entry(directory, 'f', number), FILE).await?);
            }
            branches.push((directory, files));
        }

        Ok((top, branches))
    });

    world.advance(20 * SECOND);
    (world, [a, b], top, branches)
}

/// Lists a directory with its inodes, as `ls -l` does.
async fn list(user: &mut SimUser<'_>, directory: FileId) -> UserResult {
    let entries = user.check_result(user.node.list(directory, 0, 100, true).await, &[directory])?;
    for (dirent, inode) in entries {
        if let Some(inode) = inode {
            let found = user.node.listed(directory, inode);
            user.add_reference(&(directory, dirent.name), &found)?;
        }
    }

    Ok(())
}

async fn enter_top(user: &mut SimUser<'_>, top: FileId) -> UserResult {
    user.lookup(&key(user, "d")).await?;
    for number in 0..DIRECTORIES {
        user.lookup(&entry(top, 'd', number)).await?;
    }

    list(user, top).await
}

async fn remove_branch(user: &mut SimUser<'_>, top: FileId, directory: FileId, number: usize) -> UserResult {
    for number in 0..FILES {
        user.remove(&entry(directory, 'f', number), false).await?;
    }

    user.remove(&entry(top, 'd', number), true).await
}

/// The weakest mode in which the node holds the glocks of these files.
fn held_mode(mount: &SimMount, files: &[FileId]) -> Option<GlockMode> {
    let node = mount.node();
    files.iter().map(|file| node.glocks.peek(file.glock(), |entry| entry.held)).min().unwrap()
}

/// Lists directories one after the other, without their inodes.
async fn walk(user: &mut SimUser<'_>, directories: &[FileId]) -> UserResult {
    for directory in directories {
        user.check_result(user.node.list(*directory, 0, 100, false).await, &[*directory])?;
    }

    Ok(())
}

fn directories(branches: &[Branch]) -> Vec<FileId> {
    branches.iter().map(|(directory, _)| *directory).collect()
}

#[test]
fn only_a_walk_fetches_the_files_of_other_directories() {
    for (count, expected) in [(2, None), (3, Some(GlockMode::Shared))] {
        let (world, [_, b], top, branches) = tree(1);
        let visited = directories(&branches[..count]);
        as_user(&b, async move |user| {
            enter_top(user, top).await?;
            walk(user, &visited).await
        });

        world.advance(SECOND);
        let (_, files) = branches[DIRECTORIES - 1].clone();
        assert_eq!(held_mode(&b, &files), expected);

        let before = b.node().status().counts.blocks_read;
        let last = branches[DIRECTORIES - 1].0;
        as_user(&b, async move |user| list(user, last).await);
        assert_eq!(b.node().status().counts.blocks_read == before, expected.is_some());
    }
}

#[test]
fn uncached_lookups_fetch_the_rest_of_the_directory() {
    let (world, [_, b], top, branches) = tree(1);
    let (directory, files) = branches[0].clone();

    as_user(&b, async move |user| {
        user.lookup(&key(user, "d")).await?;
        user.lookup(&entry(top, 'd', 0)).await?;
        for number in 0..4 {
            user.lookup(&entry(directory, 'f', number)).await?;
        }
        Ok(())
    });

    world.advance(SECOND);
    assert_eq!(held_mode(&b, &files), Some(GlockMode::Shared));
}

#[test]
fn removal_of_a_tree_fetches_exclusive_glocks() {
    let (world, [_, b], top, branches) = tree(1);
    let all = directories(&branches);

    as_user(&b, async move |user| {
        enter_top(user, top).await?;
        remove_branch(user, top, all[0], 0).await?;
        walk(user, &all[1..4]).await
    });

    world.advance(SECOND);
    assert_eq!(held_mode(&b, &branches[DIRECTORIES - 1].1), Some(GlockMode::Exclusive));
    finish_and_verify(&world);
}

#[test]
fn read_ahead_tolerates_a_node_that_replaces_the_tree() {
    world::each_seed(20, |seed| {
        let (world, [a, b], top, branches) = tree(seed);
        let [removed, walked] = [(); 2].map(|()| directories(&branches));

        let walker = world.spawn(&b, async move |mount| {
            let user = &mut SimUser::new(mount, DEFAULT_WORKLOAD);
            let _ = enter_top(user, top).await;
            for directory in walked {
                let _ = list(user, directory).await;
                mount.node().sleep(Duration::from_micros(mount.world().below(20_000))).await.unwrap();
            }
            user.release_inodes();
        });

        world.advance(world.below(SECOND / 5));
        as_user(&a, async move |user| {
            for (number, directory) in removed.into_iter().enumerate().rev() {
                remove_branch(user, top, directory, number).await?;
                user.release_inodes();
                user.lookup_or_create(&entry(top, 'f', number), FILE).await?;
            }
            Ok(())
        });

        world.finish(&walker);
        finish_and_verify(&world);
    });
}
