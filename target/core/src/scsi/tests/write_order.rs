//! Tests that a write in flight is ordered before the later commands of other nexuses.

use super::*;

/// An UNMAP parameter list for blocks 8 and 100.
fn unmap_list() -> Vec<u8> {
    let descriptor = |lba: u64| [&lba.to_be_bytes()[..], &[0, 0, 0, 1, 0, 0, 0, 0]].concat();
    [vec![0, 38, 0, 32, 0, 0, 0, 0], descriptor(100), descriptor(8)].concat()
}

/// WRITE, WRITE AND VERIFY, WRITE SAME and UNMAP, each of which changes block 8 first.
fn writes() -> [(Vec<u8>, Vec<u8>); 4] {
    let block = |opcode| (cdb10(opcode, 0, 8, 1), vec![1; 512]);
    [block(0x2a), block(0x2e), block(0x41), (cdb10(0x42, 0, 0, 40), unmap_list())]
}

fn complete(rig: &Rig, task: &mut Task, mut step: TaskStep) -> Vec<u8> {
    loop {
        step = match step {
            TaskStep::Io { op, .. } => rig.step(task, rig.io(op)),
            TaskStep::Done(reply) => return TestReply::from(reply).expect_good(),
            other => panic!("{task:?}: {other:?}"),
        };
    }
}

#[test]
fn stalled_write_delays_only_overlapping_commands_of_other_nexuses() {
    let read = (cdb10(0x28, 0, 8, 1), Vec::new());
    for (first_cdb, first_data) in writes() {
        for (cdb, data) in writes().into_iter().chain([read.clone()]) {
            let rig = Rig::new(LuConfig { thin: true, ..LuConfig::default() });
            let mut fenced = rig.attach(1);
            let mut survivor = rig.attach(2);
            let mut first = rig.task(&mut fenced, &first_cdb, &first_data, 0);
            let stalled = rig.step(&mut first, TaskInput::Start);
            rig.run(&mut fenced, &cdb, &data, 512).expect_good();
            rig.run(&mut survivor, &cdb10(0x2a, 0, 9, 1), &[2; 512], 0).expect_good();

            let mut second = rig.task(&mut survivor, &cdb, &data, 512);
            assert!(
                matches!(rig.step(&mut second, TaskInput::Start), TaskStep::Wait),
                "{first:?}, {second:?}"
            );
            complete(&rig, &mut first, stalled);
            assert_eq!(rig.wakes.load(Ordering::SeqCst), 1);
            let step = rig.step(&mut second, TaskInput::Woken);
            let found = complete(&rig, &mut second, step);
            assert!(found.is_empty() || found == rig.peek(8 * 512, 512));
            assert!(rig.unit.ranges.is_free());
        }
    }
}

#[test]
fn nexus_is_alone_until_another_one_reaches_its_disk() {
    let rig = Rig::with_defaults();
    let first = rig.attach(1);
    assert!(first.is_sole_nexus());

    let second_lun = LogicalUnit::on_same_device(
        &rig.unit,
        LuConfig::default(),
        rig.device.geometry(),
        rig.device.features(),
    );

    let second = second_lun.attach(&nexus(2));
    assert!(!first.is_sole_nexus() && !second.is_sole_nexus());

    drop(second);
    assert!(!first.is_sole_nexus(), "the other nexus may have written");

    drop(first);
    assert!(rig.attach(3).is_sole_nexus());
}

#[test]
fn sanitize_and_format_of_an_unconfirmed_initiator_change_nothing() {
    let sanitize = (vec![0x48, 0x81, 0, 0, 0, 0, 0, 0, 5, 0], vec![1, 0, 0, 1, 9]);
    for (cdb, list) in [sanitize, (vec![0x04, 0, 0, 0, 0, 0], Vec::new())] {
        for is_aborted in [false, true] {
            let rig = Rig::with_defaults();
            let mut fenced = rig.attach(1);
            let mut survivor = rig.attach(2);
            rig.run(&mut survivor, &cdb10(0x2a, 0, 8, 1), &[2; 512], 0).expect_good();

            let stored = rig.unit.durable_state();
            let mut task = rig.task(&mut fenced, &cdb, &list, 0);
            assert!(matches!(rig.step(&mut task, TaskInput::Start), TaskStep::Confirm));
            assert!(!task.outlives_abort());
            assert_eq!(rig.unit.durable_state(), stored);
            assert_eq!(rig.run(&mut survivor, &cdb10(0x2a, 0, 8, 1), &[3; 512], 0).fixed_sense().0, 2);

            if !is_aborted {
                let result = Err(block::IoErrorKind::Frozen.into());
                let step =
                    rig.step(&mut task, TaskInput::Io { result, bufs: Bufs::new(), extents: Vec::new() });
                assert!(matches!(step, TaskStep::Done(reply) if reply.status != Status::Good));
            }

            drop(task);
            assert_eq!(rig.run(&mut survivor, &cdb10(0x28, 0, 8, 1), b"", 512).expect_good(), [2; 512]);
        }
    }
}

/// A cluster with a stopped clock, which keeps the callbacks of lock requests.
#[derive(Clone, Default)]
struct LockRequests(Arc<std::sync::Mutex<Vec<cluster::VerdictCallback>>>);

impl std::fmt::Debug for LockRequests {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("LockRequests")
    }
}

impl cluster::LunCluster for LockRequests {
    fn serves(&self) -> bool {
        true
    }

    fn now(&self) -> Mono {
        Mono::ZERO
    }

    fn submit(&self, request: cluster::ClusterRequest) {
        if let cluster::ClusterRequest::Lock(_, _, callback) = request {
            self.0.lock().unwrap().push(callback);
        }
    }
}

#[test]
fn poll_is_repeated_if_it_or_a_barrier_was_refused() {
    use cluster::ClusterVerdict::{Committed, Retry};

    let rig = Rig::with_defaults();
    let requests = LockRequests::default();
    let mut at = rig.attach(1);
    rig.unit.attach_to_cluster(Box::new(requests.clone()), true);
    let mut task = rig.task(&mut at, &cdb10(0x28, 0, 8, 1), b"", 512);
    let mut step = rig.step(&mut task, TaskInput::Start);
    for (verdict, lacks_barrier) in [(Retry, false), (Committed, true), (Committed, false)] {
        assert!(matches!(step, TaskStep::Wait), "{step:?}");
        if lacks_barrier {
            rig.unit.record_lock_refused();
        }

        let callback = requests.0.lock().unwrap().pop().unwrap();
        callback(verdict);
        step = rig.step(&mut task, TaskInput::Woken);
    }
    assert_eq!(rig.wakes.load(Ordering::SeqCst), 3);
    complete(&rig, &mut task, step);
    rig.run(&mut at, &cdb10(0x28, 0, 8, 1), b"", 512).expect_good();
    assert!(requests.0.lock().unwrap().is_empty(), "a valid poll was repeated");
}
