//! Fixed sequences of requests and faults that the random workload does not produce or observe.

use std::rc::Rc;

use block::{Buf, Bufs, Request};
use replicator_wire::ConnectionState as Conn;

use super::{BLOCK, PairSimulation, SimPlan};
use crate::sim_node::CompletionCollector;

impl PairSimulation {
    fn connected(checksums: bool) -> PairSimulation {
        let mut pair = PairSimulation::new(SimPlan { checksums, ..SimPlan::new(0) });
        pair.connect_and_promote();
        pair
    }

    fn succeeds(&mut self, mut request: Request) -> bool {
        let (collector, mut completed) = (Rc::<CompletionCollector>::default(), Vec::new());
        request.push_frame(collector.clone(), 0);
        self.nodes[0].call(self.time.now(), |r, cx| r.submit(cx, 0, request));
        self.run_until("a request completes", |_| {
            completed.extend(collector.take());
            !completed.is_empty()
        });
        completed[0].1.result.is_ok()
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> bool {
        self.succeeds(Request::write(offset, Bufs::from_iter([Buf::copy_of(bytes)]), false))
    }

    fn cut_link(&mut self) {
        self.is_link_down = true;
        self.drop_connection();
        self.run_until("both have noticed", |pair| pair.is_up == [false; 2]);
    }
}

#[test]
fn secondary_flushes_on_request_when_idle_and_after_losing_the_primary() {
    let triggers: [fn(&mut PairSimulation); 3] = [
        |pair| assert!(pair.succeeds(Request::flush())),
        |pair| pair.run_until_idle("the epoch times out"),
        |pair| {
            pair.cut_link();
            pair.run_until("the secondary is idle", |pair| pair.nodes[1].resource.is_idle());
        },
    ];
    for trigger in triggers {
        let mut pair = PairSimulation::connected(false);
        assert!((0..10).all(|block| pair.write(block * BLOCK, &[1; 512])));
        assert_eq!(pair.nodes[1].disk.unflushed_blocks(), 10);
        trigger(&mut pair);
        assert_eq!(pair.nodes[1].disk.unflushed_blocks(), 0);
    }
}

#[test]
fn partial_write_to_a_corrupt_block_fails_alone_and_repairs_it_during_a_resync() {
    let mut pair = PairSimulation::connected(true);
    assert!(pair.write(BLOCK, &[1; 4096]));
    pair.cut_link();
    pair.nodes[0].overwrite(BLOCK, &[0xee; 4096]);
    assert!(!pair.write(BLOCK, &[2; 512]) && !pair.write(0, &[2; 4608]));
    pair.is_link_down = false;
    pair.run_until("the resync starts", |pair| pair.state(1).connection == Conn::SyncTarget);
    assert!(pair.write(BLOCK, &[3; 512]));
    pair.run_until_idle("the resync ends");
    assert!(pair.nodes.iter().all(|node| node.read(BLOCK, BLOCK) == [&[3; 512][..], &[1; 3584]].concat()));
}

#[test]
fn resync_preserves_the_verified_copy_of_a_block_that_is_in_doubt() {
    let mut pair = PairSimulation::connected(true);
    assert!(
        pair.write(BLOCK, &[1; 8192]) && pair.succeeds(Request::flush()) && pair.nodes[0].settle_block(BLOCK)
    );
    pair.cut_link();
    assert!(pair.write(0, &[2; 4096]));
    pair.nodes[0].overwrite(BLOCK, &[0xee; 4096]);
    pair.crash(0);
    pair.is_link_down = false;
    pair.run_until_idle("the resync ends");
    let device = &pair.nodes[1].checksums.as_ref().unwrap().device;
    assert!(std::iter::from_fn(|| device.take_preserved()).eq([(1, vec![1; 4096])]));
}
