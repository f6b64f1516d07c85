//! The early warnings of a pool, and the traffic of its volumes and hosts.

use testkit::command::write_script;
use testkit::loop_device::LoopDevice;
use testkit::ports::reserve_port;
use testkit::wait::wait_for_state;

use super::*;
use crate::cluster::scrape;

fn wait_for_status(rig: &Rig, expected: &str) -> String {
    wait_for_state(expected, || text(&rig.try_run(&["status"])), |status| status.contains(expected))
}

#[test]
fn traffic_of_ended_sessions_is_counted_for_each_volume_and_host() {
    let port = reserve_port();
    let pool = Pool::new(&["--metrics", &format!("127.0.0.1:{port}")]);
    pool.run("volume create tank/db --size 8M --host a");
    pool.run("volume create tank/logs --size 8M --host a");
    assert!(pool.write("a", 1, 1) && pool.write("a", 2, 1));

    let lines = [
        r#"plinth_pool_volume_bytes_total{pool="tank",volume="db",direction="write"} 4096"#,
        r#"plinth_pool_host_bytes_total{pool="tank",host="a",direction="write"} 8192"#,
        r#"plinth_pool_host_commands_total{pool="tank",host="a",direction="write"} 2"#,
        r#"plinth_pool_host_commands_total{pool="tank",host="b",direction="write"} 0"#,
        r#"plinth_pool_host_paths{pool="tank",host="a"} 0"#,
    ];
    let has_all = |metrics: &String| lines.iter().all(|line| metrics.lines().any(|found| found == *line));
    wait_for_state("the counters", || scrape(port).unwrap_or_default(), has_all);
}

#[test]
fn stored_growth_predicts_a_full_pool_after_a_restart() {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct History {
        uuid: String,
        samples: Vec<(u64, u64)>,
    }

    impl runtime::state::Stored for History {
        const VERSION: u32 = 1;
    }

    let mut pool = Pool::new(&[]);
    assert!(pool.rig.run(&words("pool show tank")).contains("not known yet"));

    // The pool has grown by half of its size in 6 hours.
    let root = base::Root::new(pool.rig.root.dir());
    let caller = pool_catalog::api::Caller {
        name: "test".to_owned(),
        credential: pool_catalog::api::Credential::Role(pool_catalog::Role::Admin),
    };
    let details =
        pool_api::PoolClient::new(&root, caller).send("tank", pool_catalog::api::typed::Pool).unwrap();
    let half = details.usage.size_bytes >> 21;
    pool.run(&format!("volume create tank/db --size {half}M"));
    pool.run("volume reserve tank/db");

    let now = tool::time::now();
    let samples = (0..=24).map(|index| (now - (24 - index) * 900, (half << 20) * index / 24)).collect();
    let history = History { uuid: details.uuid, samples };
    runtime::state::write(&pool.rig.path("/var/lib/plinth/usage/tank"), &history, 0o644).unwrap();
    pool.crash();

    wait_for_status(&pool.rig, "pool tank: at its present rate, it will be full in about");
    assert!(text(&pool.rig.try_run(&words("pool show tank"))).contains("per day, full in about"));
}

#[test]
fn failing_schedule_is_marked_until_it_works() {
    let pool = Pool::new(&[]);
    let size = pool.run("pool show tank")["usage"]["size_bytes"].as_u64().unwrap() >> 20;
    pool.run(&format!("volume create tank/db --size {}M --host b", size - 1));
    pool.run("volume reserve tank/db");

    // A snapshot would need as much space again as the volume has written.
    let data = pool.rig.root.write_file("/data", vec![1; 4 << 20]);
    assert!(pool.iscsi("b", 1, "write", data.to_str().unwrap()).status.success());
    pool.run("snapshot schedule set tank/often --volume db --every 1s --keep 1");

    wait_for_status(&pool.rig, "schedule often takes no snapshots");
    assert!(pool.run("snapshot schedule list")[0]["error"].as_str().unwrap().contains("reservations"));

    pool.run("volume reserve tank/db --off");
    wait_for_state("no error", || pool.run("snapshot schedule list"), |list| list[0]["error"].is_null());
}

#[test]
fn failing_disk_is_a_problem_and_one_without_smart_is_not_needs_root_needs_losetup() {
    let mut rig = Rig::new();
    let disk = LoopDevice::attach(rig.image("disk", 64), &[]).unwrap();
    let start = |rig: &mut Rig, report: Value| {
        let calls = rig.path("/calls");
        let status = &report["smartctl"]["exit_status"];
        let script =
            format!("#!/bin/sh\necho \"$@\" > {}\necho '{report}'\nexit {status}\n", calls.display());
        write_script(&rig.path("/smartctl"), &script).unwrap();

        let portal = format!("portal=127.0.0.1:{}", rig.port);
        let path = format!("{}:{}", rig.root.dir().display(), std::env::var("PATH").unwrap());
        let mut daemon = rig.command(&["plinthd", "--foreground", "--iscsi", &portal]);
        rig.adopt(daemon.env("PATH", path).stdin(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    };

    start(&mut rig, json!({ "smartctl": { "exit_status": 4 } }));
    rig.create_pool(disk.path(), 3);
    let status =
        wait_for_status(&rig, &format!("{} of pool tank: unknown (it does not support", disk.path()));
    assert!(!status.contains("Problems"), "{status}");
    assert!(std::fs::read_to_string(rig.path("/calls")).unwrap().contains("--nocheck=standby"));

    rig.stop_with_signal("TERM");
    start(&mut rig, json!({ "smartctl": { "exit_status": 8 }, "smart_status": { "passed": false } }));
    wait_for_status(&rig, &format!("disk {} of pool tank is failing", disk.path()));
    assert_eq!(rig.try_run(&["status"]).status.code(), Some(3));
    rig.stop_with_signal("TERM");
}
