//! Tests the history with a simulated clock.

use pool_catalog::api::{PoolActivity, Timing, VolumeActivity};
use world::TestDir;

use super::frame::{IoCounters, PoolTotals, Tier};
use super::*;

const HOUR_S: u64 = 3600;
/// The rates of [`frame`].
const RATES: [Option<f64>; 6] = [Some(4096.0), Some(0.0), Some(1.0), Some(0.0), Some(250.0), None];

/// A frame in which each of `volumes` volumes reads 4 KiB per second.
fn frame(tier: Tier, volumes: u64) -> Frame {
    let io = |count| IoCounters([4096 * count, 0, count, 0, 250_000 * count, 0]);
    let pool = PoolTotals {
        uuid: "u".into(),
        covered_ms: tier.step_s * 1000,
        used_bytes: 1,
        size_bytes: 2,
        io: io(tier.step_s * volumes),
    };
    Frame { pool, volumes: (0..volumes).map(|index| (format!("v{index}"), io(tier.step_s))).collect() }
}

fn record(history: &HistoryStore, tier: Tier, from_s: u64, until_s: u64, volumes: u64) {
    for at_s in (from_s..until_s).step_by(tier.step_s as usize) {
        let now_s = at_s + tier.step_s;
        history.with_store(|store| store.maintain(now_s)).unwrap();
        history
            .with_store(|store| store.insert("tank", tier.key(at_s), frame(tier, volumes), now_s))
            .unwrap();
    }
}

fn history(directory: &TestDir) -> HistoryStore {
    HistoryStore::new(directory.path("/history"))
}

fn last_full_hour_s() -> u64 {
    TIERS[2].key(now_ms() / 1000).start_s
}

#[test]
fn week_survives_a_restart_and_a_damaged_file_in_bounded_space() {
    let directory = TestDir::new();
    let now_s = last_full_hour_s() + 900;
    let recent_s = last_full_hour_s() - HOUR_S;
    record(&history(&directory), TIERS[2], recent_s - 180 * HOUR_S, recent_s, 1);
    record(&history(&directory), TIERS[0], recent_s, now_s, 1);

    let damaged = directory.write_file(&format!("/history/tank/3600-{}", recent_s - 10 * HOUR_S), "{");
    let history = history(&directory);
    for (seconds, step_ms, count) in
        [(HOUR_S, 30_000, 120), (86_400, 600_000, 17), (SECONDS_MAX, 3_600_000, 179)]
    {
        let graph = history.graph("tank", Some("v0"), seconds, now_s).unwrap();
        let gaps = graph.points.iter().filter(|point| point[1..] != RATES).count();

        assert_eq!(
            (graph.step_ms, graph.points.len(), gaps),
            (step_ms, count, usize::from(seconds == SECONDS_MAX))
        );
        assert!(graph.points.is_sorted_by_key(|point| point[0].unwrap() as u64));
    }

    let pool = history.graph("tank", None, HOUR_S, now_s).unwrap();
    assert_eq!(pool.points[0][1..], [&RATES[..], &[Some(1.0), Some(2.0)]].concat());
    assert_eq!(history.graph("tank", Some("idle"), HOUR_S, now_s).unwrap().points[0][1], Some(0.0));

    let files = std::fs::read_dir(directory.path("/history/tank")).unwrap().count();
    assert!(files <= TIERS[0].frames_max() + TIERS[2].frames_max() + 8 && !damaged.exists(), "{files}");

    history.with_store(|store| store.forget_deleted(&[], now_s)).unwrap();
    assert!(directory.path("/history/tank").exists());
    history.with_store(|store| store.forget_deleted(&[], now_s + 2 * SECONDS_MAX)).unwrap();
    assert!(!directory.path("/history/tank").exists());
}

#[test]
fn nodes_combine_their_frames_after_a_failover() {
    let directories = [TestDir::new(), TestDir::new()];
    let [old, new] = [history(&directories[0]), history(&directories[1])];
    let start_s = TIERS[1].key(now_ms() / 1000).start_s - 1200;
    let now_s = start_s + 1200;
    record(&old, TIERS[0], start_s, start_s + 300, 1500);
    record(&new, TIERS[0], start_s + 300, start_s + 720, 1);

    let mut batches = 0;
    while new.import("tank", old.export(FrameRequest::new(&new, "tank".into()).unwrap()).unwrap()).unwrap() {
        batches += 1;
    }
    assert_eq!(batches, 2);

    new.with_store(|store| store.maintain(now_s)).unwrap();
    let read_ops = |wwn| new.graph("tank", Some(wwn), 86_400, now_s).unwrap().points[0][3];
    assert_eq!([read_ops("v0"), read_ops("v1499")], [Some(1.0), Some(0.5)]);
}

#[test]
fn new_pool_does_not_inherit_the_history_of_its_name() {
    let directory = TestDir::new();
    let history = history(&directory);
    let now_s = last_full_hour_s();
    record(&history, TIERS[0], now_s - 90, now_s, 1);

    let first =
        Frame { pool: PoolTotals { uuid: "new".into(), ..PoolTotals::default() }, ..Frame::default() };
    history.with_store(|store| store.insert("tank", TIERS[0].key(now_s), first, now_s)).unwrap();
    assert_eq!(history.graph("tank", None, HOUR_S, now_s).unwrap().points.len(), 1);
}

#[test]
fn frame_follows_renames_and_counter_resets_and_omits_idle_volumes() {
    let activity = |volumes: &[(&str, &str, u64)]| {
        let volume = |&(name, wwn, count): &(&str, &str, u64)| {
            let reads = Timing { count, nanoseconds: 0 };
            (name.to_owned(), VolumeActivity { reads, wwn: wwn.into(), ..VolumeActivity::default() })
        };
        PoolActivity { volumes: volumes.iter().map(volume).collect(), ..PoolActivity::default() }
    };

    let mut frame = Frame::default();
    frame.add_activity(
        &activity(&[("a", "1", 100), ("b", "2", 100), ("idle", "3", 100)]),
        &activity(&[("renamed", "1", 101), ("b", "2", 2), ("idle", "3", 100), ("new", "4", 4)]),
    );

    let reads = Vec::from_iter(frame.volumes.iter().map(|(wwn, io)| (wwn.as_str(), io.0[2])));
    assert_eq!((reads, frame.pool.io.0[2]), (vec![("1", 1), ("2", 2), ("4", 4)], 7));
}
