//! Tests of a node that hands its mount over to its next daemon.

use super::coherence::shared_file;
use super::scenarios::SECOND;
use crate::node::{FileLockHolder, NodeError, RangeLock};

/// The other node tries to take a lock while its holder has no daemon.
pub fn a_lock_holder_restarts(seed: u64) {
    let (world, [a, b], file) = shared_file(seed);
    let lock = RangeLock { holder: FileLockHolder::default(), start: 0, end: 9, is_exclusive: true };
    world.on(&a, async move |mount| mount.node().file_locks.lock(file, &lock, None).await).unwrap();

    b.peer_restarts.set(1);
    let handed_over = world.on(&a, async |mount| {
        let node = mount.node();
        node.release_kernel_caches().await?;
        node.flush_for_restart().await?;

        mount.is_closing.set(true);
        node.hand_over()
    });
    let saved = handed_over.unwrap();
    world.wait_until("the node to leave", || a.has_left_lockspace.get());

    let attempt = world.spawn(&b, async move |mount| mount.node().file_locks.lock(file, &lock, None).await);
    world.advance(SECOND);

    let successor = world.boot(a.id.0);
    world.on(&successor, async move |mount| mount.node().resume(&saved).await).unwrap();
    b.peer_restarts.set(2);
    assert_eq!(world.finish(&attempt), Err(NodeError::Busy));

    world.on(&successor, async move |mount| mount.node().file_locks.unlock(file, &lock).await).unwrap();
    assert_eq!(
        world.on(&b, async move |mount| mount.node().file_locks.lock(file, &lock, None).await),
        Ok(())
    );
}

#[test]
fn file_lock_stays_with_a_node_that_restarts() {
    world::each_seed(20, a_lock_holder_restarts);
}
