//! Copies that share their blocks.

use std::rc::Rc;
use std::time::Duration;

use block::{Channel, IoErrorKind};
use world::disk::{CrashPolicy, Fault, FaultEffect, FaultScope};

use super::host::*;
use super::scenario::*;
use super::*;
use crate::thin::log::Mutation;
use crate::thin::state::sharing::ShareSource;
use crate::thin::{PoolMessage, Reservation};

/// The source of the copies. Their destination is the scenario's volume.
const SOURCE: u32 = 2;

fn new_scenario() -> Scenario {
    let scenario = Scenario::with_log(1 << 20);
    scenario.pool.enable_partial_blocks(&mut scenario.host.io()).unwrap();

    for message in [PoolMessage::Delete(1), PoolMessage::CreateThin(1), PoolMessage::CreateThin(SOURCE)] {
        scenario.send(message);
    }
    scenario
}

fn share(from: u64, to: u64, len: u64) -> Request {
    share_from(SOURCE, from, to, len)
}

fn share_from(volume: u32, from: u64, to: u64, len: u64) -> Request {
    Request::new(Op::Share { volume: ShareSource { volume, epoch: 0 }.pack(), offset: from }, to, len)
}

impl Scenario {
    fn source(&self) -> Rc<dyn Channel> {
        let [_, channel] = self.host.open(&self.pool, SOURCE);
        channel
    }

    fn write_source(&self, request: Request) {
        self.host.run_request(&*self.source(), request).result.unwrap();
    }

    fn is_refused(&self, request: Request) -> bool {
        self.host.run_request(&*self.channels[0], request).result == Err(IoErrorKind::Unsupported.into())
    }
}

#[test]
fn copy_takes_no_space_and_both_sides_stay_independent() {
    let mut scenario = new_scenario();
    scenario.write_source(write(0, 1, 2 * CHUNK));
    scenario.write_source(write(3 * CHUNK + 4096, 2, 4096));
    scenario.run(write(8 * CHUNK, 9, 4 * CHUNK));

    scenario.run(share(0, 8 * CHUNK, 4 * CHUNK));
    assert_eq!(scenario.used_blocks(), 3);

    scenario.write_source(write(0, 3, 4096));
    scenario.write_source(write(3 * CHUNK, 4, 4096));
    scenario.run(write(9 * CHUNK, 5, CHUNK));
    scenario.fail_over();

    let offsets = [0, CHUNK, 2 * CHUNK, 3 * CHUNK, 3 * CHUNK + 4096];
    assert_eq!(offsets.map(|offset| scenario.read(8 * CHUNK + offset)), [1, 5, 0, 0, 2]);
    assert_eq!(offsets.map(|offset| scenario.read_volume(SOURCE, offset)), [3, 1, 0, 4, 2]);

    scenario.send(PoolMessage::Delete(SOURCE));
    assert_eq!((scenario.used_blocks(), scenario.read(8 * CHUNK)), (3, 1));
    scenario.host.check();
}

#[test]
fn copy_within_a_volume_is_independent_of_its_source() {
    let scenario = new_scenario();
    scenario.run(write(0, 1, CHUNK));
    scenario.run(share_from(1, 0, CHUNK, CHUNK));

    scenario.run(write(0, 2, 4096));
    assert_eq!([0, CHUNK].map(|offset| scenario.read(offset)), [2, 1]);
}

#[test]
fn sharing_is_refused_where_it_would_be_wrong() {
    let scenario = new_scenario();
    assert!(scenario.is_refused(share(4096, 0, CHUNK)));
    assert!(scenario.is_refused(share_from(7, 0, 0, CHUNK)));
    assert!(scenario.is_refused(share_from(1, CHUNK, 0, 2 * CHUNK)));

    scenario.pool.update_reservation(SOURCE, |_| Some(Reservation::default()));
    assert!(scenario.is_refused(share(0, 0, CHUNK)));

    // This volume is older than the pool's first timestamp.
    let old = Scenario::new();
    old.pool.enable_partial_blocks(&mut old.host.io()).unwrap();
    old.send(PoolMessage::CreateThin(SOURCE));
    assert!(old.is_refused(share(0, 0, CHUNK)));
}

/// Copies the first block while a slow write to this offset of its source is in flight. The copy must not change afterwards.
fn race_with_source_write(scenario: &mut Scenario, offset: u64) {
    let source = scenario.source();
    scenario.delay_data(Duration::from_secs(1));
    scenario.host.submit(&*source, write(offset, 2, 4096));

    scenario.run(share(0, 0, CHUNK));
    let copied = scenario.read(offset);
    (0..20).for_each(|_| scenario.host.run_for_a_while());
    assert_eq!(scenario.read(offset), copied, "wrong data");

    drop(source);
    scenario.lose_power();
    assert_eq!(scenario.read(offset), copied, "wrong data");
}

#[test]
fn sharing_waits_for_a_write_that_adds_subblocks() {
    check_rule_in(new_scenario, Mutation::ShareChangingBlock, |scenario| {
        scenario.write_source(write(0, 1, 4096));
        race_with_source_write(scenario, 4096);
    });
}

#[test]
fn sharing_drains_and_flushes_the_overwrites_of_its_source() {
    for mutation in [Mutation::ShareWithoutDrain, Mutation::ShareWithoutFlush] {
        check_rule_in(new_scenario, mutation, |scenario| {
            scenario.write_source(write(0, 1, CHUNK));
            scenario.commit();
            race_with_source_write(scenario, 0);
        });
    }
}

#[test]
fn completed_copy_survives_a_power_failure() {
    check_rule_in(new_scenario, Mutation::AcknowledgeVolatileSharing, |scenario| {
        scenario.write_source(write(0, 1, CHUNK));
        scenario.run(share(0, 0, CHUNK));

        scenario.lose_power();
        assert_eq!(scenario.read(0), 1, "wrong data");
    });
}

#[test]
fn write_to_a_shared_block_waits_for_the_commit() {
    check_rule_in(new_scenario, Mutation::WriteBeforeSharingCommit, |scenario| {
        scenario.write_source(write(0, 1, CHUNK));
        scenario.commit();
        scenario.run(write(0, 7, CHUNK));
        scenario.commit();

        let stall = Fault::whole_device(FaultScope::Writes, FaultEffect::Stall);
        scenario.host.metadata.inject(stall);
        scenario.start(0, share(0, 0, CHUNK));
        scenario.start(1, write(0, 2, 4096));

        // The source's block must not become a base while the last commit lets the source overwrite it.
        scenario.restart(|host| {
            host.flush_completed_writes();
            host.crash_with(CrashPolicy::LoseAll);
        });
        scenario.write_source(write(4096, 3, 4096));
        assert_ne!(scenario.read(4096), 3, "wrong data");
    });
}

#[test]
fn block_is_not_replaced_while_a_flush_logs_its_patch() {
    check_rule_in(new_scenario, Mutation::ReplaceClaimedBlock, |scenario| {
        scenario.write_source(write(0, 1, 4096));
        let source = scenario.source();

        let commit =
            scenario.host.metadata.inject(Fault::whole_device(FaultScope::Writes, FaultEffect::Stall));
        scenario.start(0, share(0, 0, CHUNK));
        let delay = Fault::whole_device(FaultScope::Writes, FaultEffect::Delay(Duration::from_secs(1)));
        scenario.host.data.inject(delay.within(scenario.host.log.clone()).times(1));
        scenario.host.submit(&*source, Request::flush());
        scenario.host.run_for_a_while();
        scenario.host.metadata.clear(commit);
        scenario.host.run_for_a_while();

        // The late patch must not be taken for a patch of this write.
        scenario.host.run_request(&*source, write(0, 2, 4096)).result.unwrap();
        (0..20).for_each(|_| scenario.host.run_for_a_while());

        let logged = scenario.pool.write().log_mut().subblocks.find(SOURCE, 0).unwrap();
        assert!(!logged.in_place.is_empty(), "wrong data");
    });
}

#[test]
fn revocation_ends_a_copy_that_is_waiting() {
    let scenario = new_scenario();
    let source = scenario.source();
    scenario.delay_data(Duration::from_secs(1));
    scenario.host.submit(&*source, write(0, 1, 4096));
    scenario.start(0, share(0, 0, CHUNK));

    scenario.pool.interrupt_sharing();
    (0..20).for_each(|_| scenario.host.run_for_a_while());
    assert_eq!((scenario.completed(), scenario.read(0)), (1, 0));
}
