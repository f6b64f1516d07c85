use lvs_core::model::desired::Script;
use lvs_core::model::vrrp::VrrpState::{Backup, Fault, Init, Master};
use lvs_core::model::vrrp::{
    Instance, NotifyScripts, SyncGroup, Track, Tracked, TrackedFile, TrackedScript, VrrpConfig,
};
use lvs_core::vrrp::TrackerReading;

use crate::vrrp::lan::{Lan, instance, single_instance_config};

fn script(command: &str) -> Script {
    Script { args: vec![command.into()], ..Script::default() }
}

fn tracking(mut instance: Instance, weight: i32, tracked_script: TrackedScript) -> VrrpConfig {
    instance.tracks.push(Track { object: Tracked::Script("api".into()), weight, is_reversed: false });
    VrrpConfig { scripts: [("api".into(), tracked_script)].into(), ..single_instance_config(instance) }
}

fn default_tracked_script() -> TrackedScript {
    TrackedScript::new(script("check"))
}

/// Reports a result of the first router's script, and advances time.
fn report_script_result(lan: &mut Lan, is_healthy: bool, ms: u64) {
    let reading = TrackerReading::Exited(i32::from(!is_healthy));
    lan.routers[0].read(&Tracked::Script("api".into()), reading, lan.now);
    lan.advance(ms);
}

#[test]
fn track_script_uses_first_result_then_fall_and_rise() {
    let mut lan =
        Lan::of([tracking(instance(150), 0, TrackedScript { fall: 2, rise: 3, ..default_tracked_script() })]);
    lan.advance(10_000);
    assert_eq!(lan.reasons(0), "waiting for the first result from script api");

    let mut states = lan.states();
    for is_healthy in [true, false, true, false, false, true, true, true] {
        report_script_result(&mut lan, is_healthy, 4000);
        states.extend(lan.states());
    }

    assert_eq!(states, [Init, Master, Master, Master, Master, Fault, Fault, Fault, Master]);
}

#[test]
fn weight_causes_failover_unless_nopreempt_and_fault_always_does() {
    for (weight, preempts, states, reason) in [
        (-60, true, [Backup, Master], "script api is failing (exit status 1): -60"),
        (-60, false, [Master, Backup], "with nopreempt, a lower priority never causes a failover"),
        (0, false, [Fault, Master], "script api is failing (exit status 1)"),
        (20, true, [Master, Backup], "+20 not applied"),
    ] {
        let first = tracking(Instance { preempts, ..instance(150) }, weight, default_tracked_script());
        let mut lan = Lan::of([first, single_instance_config(Instance { preempts, ..instance(100) })]);
        report_script_result(&mut lan, true, 10_000);
        report_script_result(&mut lan, false, 10_000);
        assert_eq!(lan.states(), states);
        assert!(lan.reasons(0).contains(reason), "{}", lan.reasons(0));
    }
}

#[test]
fn flapping_script_causes_only_one_failover() {
    for (weight, interval_ms) in [(0, 1000), (0, 3000), (0, 60_000), (-60, 5000)] {
        let first =
            tracking(instance(150), weight, TrackedScript { interval_ms, ..default_tracked_script() });
        let mut lan = Lan::of([first, single_instance_config(instance(100))]);
        report_script_result(&mut lan, true, 10_000);

        for run in 0..300_000 / interval_ms {
            report_script_result(&mut lan, run % 3 > 0, interval_ms.into());
        }

        assert_eq!([0, 1].map(|at| lan.view(at).counters.became_master), [1, 1], "{interval_ms}");
        report_script_result(&mut lan, true, 2000);
        assert!(lan.reasons(0).contains("failed recently"), "{}", lan.reasons(0));

        report_script_result(&mut lan, true, 185_000);
        assert_eq!(lan.states(), [Master, Backup]);
    }
}

#[test]
fn flap_damping_never_leaves_addresses_without_a_master() {
    let mut lan = Lan::of([tracking(instance(150), 0, default_tracked_script())]);
    for run in 0..21 {
        report_script_result(&mut lan, run % 2 == 0, 1000);
    }

    lan.advance(2500);
    assert_eq!(lan.states(), [Master]);
}

#[test]
fn track_file_value_is_multiplied_by_the_weight() {
    for (weight, is_reversed, number, priority) in [
        (1, false, -30, Some(70)),
        (2, true, 10, Some(80)),
        (5, false, i64::MAX, Some(254)),
        (1, false, -253, Some(1)),
        (2, false, -127, None),
        (0, false, 0, Some(100)),
        (0, false, 1, None),
        (0, true, 0, None),
    ] {
        let object = Tracked::File("f".into());
        let tracking_instance =
            Instance { tracks: vec![Track { object: object.clone(), weight, is_reversed }], ..instance(100) };

        let mut lan = Lan::of([VrrpConfig {
            files: [("f".into(), TrackedFile::default())].into(),
            ..single_instance_config(tracking_instance)
        }]);

        lan.routers[0].read(&object, TrackerReading::Number(number), lan.now);
        lan.advance(10);

        let view = lan.view(0);
        assert_eq!((view.state != Fault).then_some(view.effective_priority), priority, "{weight} {number}");
    }
}

#[test]
fn sync_group_fails_over_together_and_runs_notify_scripts() {
    let group = |mut config: VrrpConfig| {
        let notify = NotifyScripts {
            master: Some(script("up")),
            any: Some(script("any")),
            ..NotifyScripts::default()
        };

        let priority = config.instances[0].priority;
        config.instances.push(Instance {
            name: "W".into(),
            id: 52,
            notify: notify.clone(),
            ..instance(priority)
        });

        let members = vec!["V".into(), "W".into()];
        VrrpConfig {
            groups: vec![SyncGroup { name: "G".into(), members, notify, ..SyncGroup::default() }],
            ..config
        }
    };
    let mut lan = Lan::of([
        group(tracking(instance(150), 0, default_tracked_script())),
        group(single_instance_config(instance(100))),
    ]);
    report_script_result(&mut lan, true, 10_000);
    assert_eq!(lan.states(), [Master, Master, Backup, Backup]);
    report_script_result(&mut lan, false, 700);
    assert_eq!(lan.states(), [Fault, Fault, Master, Master]);
    assert_eq!(lan.routers[0].views(lan.now)[1].reasons, ["V: script api is failing (exit status 1)"]);
    lan.routers[0].set(&VrrpConfig::default(), lan.now);
    lan.advance(10);
    let notifications = |state| [format!("any INSTANCE W {state} 150"), format!("any GROUP G {state} 0")];
    let master = notifications("MASTER").map(|any| ["up".to_owned(), any]).concat();
    assert_eq!(
        lan.scripts(0),
        [&notifications("BACKUP")[..], &master, &notifications("FAULT"), &notifications("STOP")].concat()
    );

    // A router with the higher priority in only one instance takes over neither.
    let mut mixed = group(single_instance_config(instance(150)));
    mixed.instances[1].priority = 50;
    lan.start(0, &mixed);
    lan.advance(20_000);
    assert_eq!(lan.states(), [Backup, Backup, Master, Master]);
    assert!(lan.reasons(0).contains("is waiting for the rest of its sync group"), "{}", lan.reasons(0));
}
