//! Tests of planned restarts. Node 3 restarts.

use std::time::Duration;

use base::{Incarnation, NodeId};
use ha_cluster::fence::{RestartRefusal, RestartStage};

use super::cluster::{CONTINUING, Cluster, FRESH, conf};

const TIMEOUT_S: u64 = 30;

fn stage(c: &mut Cluster, at: u32) -> Option<RestartStage> {
    c.at(at).restart().map(|restart| restart.stage)
}

fn announced() -> Cluster {
    let mut c = Cluster::fully_joined(conf(3, &[&["san"]]));
    c.at(3).announce_restart(Duration::from_secs(TIMEOUT_S)).unwrap();
    c.run_until_idle();
    assert_eq!(stage(&mut c, 3), Some(RestartStage::Confirmed));
    c
}

fn between_daemons() -> Cluster {
    let mut c = announced();
    let cx = c.cx();
    c.at(3).leave(cx);
    c.run_until_idle();
    c.view_with_clean_leaves(true, &[(1, CONTINUING), (2, CONTINUING)], &[3]);
    c
}

fn start_successor(c: &mut Cluster, has_state: bool) {
    c.start(3);
    if has_state {
        c.at(3).succeed(Incarnation(1));
    }
    c.view(true, &[(1, CONTINUING), (2, CONTINUING), (3, FRESH)]);
}

/// Checks that the other nodes wait until the pending fence of node 3 has succeeded.
fn expect_fence(c: &mut Cluster) {
    let run = c.take_run();
    assert!(run.node == 3 && stage(c, 1).is_some());

    c.complete(&run, Ok(()));
    assert_eq!(stage(c, 1), None);
}

#[test]
fn successor_with_the_state_resumes_without_a_fence() {
    let mut c = between_daemons();
    c.advance(TIMEOUT_S - 1);
    assert_eq!(c.at(1).check_restart(), Err(RestartRefusal::Busy("web3".into())));

    start_successor(&mut c, true);
    assert_eq!(c.at(3).may_resume(), Some(true));

    c.at(3).end_restart();
    c.run_until_idle();
    c.advance(2 * TIMEOUT_S);
    assert!(c.runs.is_empty() && stage(&mut c, 1).is_none());
}

#[test]
fn node_that_returns_late_or_without_the_state_is_fenced_and_does_not_resume() {
    for (delay, has_state) in [(TIMEOUT_S + 1, true), (0, false)] {
        let mut c = between_daemons();
        c.advance(delay);
        if has_state {
            expect_fence(&mut c);
        }

        start_successor(&mut c, has_state);
        if !has_state {
            assert_eq!(c.at(3).may_resume(), None);
            expect_fence(&mut c);
        }
        assert_eq!(c.at(3).may_resume(), Some(false));
    }
}

#[test]
fn crash_after_the_announcement_is_fenced_immediately() {
    let mut c = announced();
    c.view(true, &[(1, CONTINUING), (2, CONTINUING)]);
    expect_fence(&mut c);

    start_successor(&mut c, true);
    assert_eq!(c.at(3).may_resume(), Some(false));
}

#[test]
fn successor_that_never_ends_the_restart_is_fenced() {
    let mut c = between_daemons();
    start_successor(&mut c, true);
    c.advance(TIMEOUT_S + 1);
    assert_eq!(c.at(3).may_resume(), None);
    expect_fence(&mut c);
}

#[test]
fn operator_can_fence_a_node_between_its_daemons() {
    let mut c = between_daemons();
    let cx = c.cx();
    c.at(1).request_by_operator(cx, NodeId(3)).unwrap();
    c.run_until_idle();
    expect_fence(&mut c);
}

#[test]
fn node_that_joins_during_a_restart_learns_of_it() {
    let mut c = between_daemons();
    c.view_with_clean_leaves(true, &[(1, CONTINUING)], &[2]);
    c.start(2);
    c.view(true, &[(1, CONTINUING), (2, FRESH)]);
    assert_eq!(stage(&mut c, 2), Some(RestartStage::Confirmed));
}

#[test]
fn cancellation_covers_an_announcement_in_flight() {
    let mut c = Cluster::fully_joined(conf(3, &[&["san"]]));
    c.at(3).announce_restart(Duration::from_secs(TIMEOUT_S)).unwrap();
    c.at(3).end_restart();
    c.run_until_idle();
    assert_eq!(stage(&mut c, 1), None);
}
