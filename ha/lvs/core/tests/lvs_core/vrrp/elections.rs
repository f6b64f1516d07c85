use std::time::Duration;

use lvs_core::model::vrrp::VrrpState::{Backup, Fault, Master};
use lvs_core::model::vrrp::{Address, Instance, VrrpConfig};
use lvs_core::vrrp::{AddressClaim, VrrpAction};

use crate::vrrp::lan::{Lan, VIP, instance, single_instance_config};

fn two_router_lan(first: u8, second: u8) -> Lan {
    let mut lan = Lan::of([first, second].map(|priority| single_instance_config(instance(priority))));
    lan.advance(10_000);
    lan
}

#[test]
fn the_backup_takes_over_after_three_adverts_and_its_skew() {
    let mut lan = two_router_lan(150, 100);
    assert_eq!(lan.states(), [Master, Backup]);
    assert_eq!(lan.reasons(1), "10.0.0.1 is master with priority 150; this router has 100");

    let age_ms = lan.view(1).master.map_or(0, |master| master.age_ms);
    lan.is_split = true;
    lan.advance(3600 - age_ms);
    assert_eq!(lan.states(), [Master, Backup]);

    lan.advance(10);
    assert_eq!((lan.states(), lan.announcer), (vec![Master, Master], Some(1)));
}

#[test]
fn version_3_learns_the_masters_interval() {
    let fast = |priority, advert_ms| {
        single_instance_config(Instance { version: 3, advert_ms, ..instance(priority) })
    };
    let mut lan = Lan::of([fast(150, 2000), fast(100, 100)]);

    lan.advance(30_000);
    assert_eq!((lan.states(), lan.view(1).counters.became_master), (vec![Master, Backup], 1));
}

#[test]
fn stopped_master_is_replaced_after_skew_time() {
    let mut lan = two_router_lan(150, 100);
    lan.routers[0].set(&VrrpConfig::default(), lan.now);
    lan.advance(630);
    assert_eq!(lan.states(), [Master]);
    assert_eq!(lan.reasons(1), "became master because the previous master stepped down");
}

#[test]
fn higher_address_wins_priority_tie_and_equal_backup_never_preempts() {
    let mut lan = Lan::of([100, 100].map(|priority| single_instance_config(instance(priority))));
    lan.is_split = true;
    lan.advance(5000);
    lan.is_split = false;
    lan.advance(2000);
    assert_eq!(lan.states(), [Backup, Master]);

    lan.start(1, &VrrpConfig::default());
    lan.advance(5000);
    lan.start(1, &single_instance_config(instance(100)));
    lan.advance(20_000);
    assert_eq!(lan.states(), [Master, Backup]);
}

#[test]
fn owner_is_master_immediately_and_state_master_after_one_interval() {
    let mut lan = two_router_lan(50, 100);
    lan.start(0, &single_instance_config(Instance { preempts: false, ..instance(255) }));
    lan.advance(10);
    assert_eq!(lan.states(), [Master, Backup]);

    let mut lan = Lan::of([single_instance_config(Instance { starts_as_master: true, ..instance(100) })]);
    lan.advance(1000);
    assert_eq!(lan.states(), [Backup]);

    lan.advance(30);
    assert_eq!(lan.states(), [Master]);
}

#[test]
fn duplicate_address_is_logged_once_and_defended_with_backoff() {
    let mut lan = two_router_lan(150, 100);
    lan.blocked_pairs = vec![(0, 1), (1, 0)];
    lan.advance(300_000);
    assert_eq!(lan.warnings(0, "10.0.0.100 is also claimed by 01:01:01:01:01:01 on eth0"), 1);
    assert!((10..50).contains(&lan.view(0).counters.announced), "{:?}", lan.view(0));

    lan.blocked_pairs.clear();
    lan.advance(70_000);
    assert_eq!((lan.states(), lan.view(0).problems), (vec![Master, Backup], vec![]));

    lan.announcer = None;
    lan.routers[0].claimed("eth0", AddressClaim { ip: VIP, mac: [9; 6] }, lan.now);
    lan.advance(60);
    assert_eq!(lan.announcer, Some(0));
}

#[test]
fn master_announces_after_partition_heals_regardless_of_timing() {
    for phase_ms in (0..1000).step_by(100) {
        let mut lan = two_router_lan(150, 100);
        lan.is_split = true;
        lan.advance(12_000 + phase_ms);
        assert_eq!(lan.announcer, Some(1));

        lan.is_split = false;
        lan.advance(1300);
        assert_eq!((lan.states(), lan.announcer), (vec![Master, Backup], Some(0)), "{phase_ms}");
    }
}

#[test]
fn yielding_router_makes_the_winner_announce_again() {
    let mut lan = two_router_lan(150, 100);
    lan.blocked_pairs = vec![(0, 1)];

    while lan.view(1).state != Master {
        lan.advance(10);
    }

    lan.blocked_pairs.clear();
    lan.advance(20);
    assert_eq!(lan.states(), [Master, Backup]);

    // A stock winner would not respond to address claims, so the advertisement must trigger the announcement.
    let sent = lan.view(1).counters.sent;
    lan.advance(2000);
    assert_eq!((lan.view(1).counters.sent - sent, lan.announcer), (1, Some(0)));
}

#[test]
fn announcements_are_repeated_and_follow_the_carrier() {
    let mut lan = two_router_lan(150, 100);
    lan.link(0, true, 2);
    lan.advance(40_000);

    let rounds = lan
        .actions
        .iter()
        .filter_map(|(_, action)| if let VrrpAction::Announce(n) = action { Some(*n) } else { None });

    assert_eq!(rounds.collect::<Vec<_>>(), [5, 5, 5, 5, 1]);
    lan.link(0, false, 3);
    lan.advance(1000);
    assert_eq!((lan.states(), lan.reasons(0)), (vec![Fault, Master], "interface eth0 is down".into()));
}

#[test]
fn with_nopreempt_a_router_that_returns_sends_nothing() {
    let mut lan = two_router_lan(50, 100);
    for _ in 0..10 {
        lan.start(0, &single_instance_config(Instance { preempts: false, ..instance(150) }));
        lan.advance(10_000);
        assert_eq!((lan.states(), lan.view(0).counters.sent), (vec![Backup, Master], 0));
    }

    assert!(lan.reasons(0).contains("nopreempt"));
}

#[test]
fn preemption_waits_for_delay_and_connection_sync() {
    let mut lan = two_router_lan(50, 100);
    lan.start(0, &single_instance_config(Instance { preempt_delay_ms: 20_000, ..instance(150) }));
    lan.advance(20_000);
    assert!(lan.reasons(0).contains("preempt_delay"), "{}", lan.reasons(0));
    lan.routers[0].set_may_become_master(false);
    lan.advance(20_000);
    assert!(lan.reasons(0).contains("still syncing connections"), "{}", lan.reasons(0));
    lan.routers[0].set_may_become_master(true);
    lan.advance(4000);
    assert_eq!(lan.states(), [Master, Backup]);
    assert_eq!(lan.warnings(0, ""), 0, "the previous master received the announcement");

    lan.start(1, &single_instance_config(instance(255)));
    lan.routers[1].set_may_become_master(false);
    lan.is_split = true;
    lan.advance(20_000);
    assert_eq!(lan.states(), [Master, Backup]);
}

#[test]
fn rejected_adverts_are_counted_and_logged_once() {
    let with = |password| single_instance_config(Instance { password: Some([password; 8]), ..instance(100) });
    let mut lan = Lan::of([with(1), with(2)]);
    lan.advance(13_700);
    assert_eq!(lan.warnings(0, "rejected an advert from 10.0.0.2: its auth_pass does not match"), 1);
    assert_eq!(lan.view(0).counters.refused["password"], 11);
}

#[test]
fn a_reload_with_another_name_and_address_keeps_the_master() {
    let mut lan = two_router_lan(150, 100);
    let mut changed = Instance { name: "W".into(), ..instance(150) };
    changed.addresses.push(Address::new([10, 0, 0, 101].into()));
    lan.routers[0].set(&single_instance_config(changed), lan.now);
    lan.announcer = None;
    lan.advance(10_000);
    assert_eq!((lan.states(), lan.announcer), (vec![Master, Backup], Some(0)));
    assert_eq!([0, 1].map(|at| lan.view(at).counters.became_master), [1, 0]);
    assert_eq!(lan.warnings(1, "advertises different addresses"), 1);
}

#[test]
fn stalled_master_falls_back_to_backup() {
    let mut lan = Lan::of([single_instance_config(instance(100))]);
    lan.advance(5000);
    lan.now = lan.now + Duration::from_secs(5);
    lan.advance(10);
    assert_eq!((lan.states(), lan.view(0).counters.released["stalled"]), (vec![Backup], 1));
}

#[test]
fn router_that_cannot_add_addresses_does_not_preempt() {
    let mut lan = two_router_lan(50, 100);
    lan.start(0, &single_instance_config(instance(255)));
    lan.routers[0].tick(lan.now);
    lan.routers[0].report_address_failure("V", "no".into(), lan.now);
    lan.advance(29_000);
    assert_eq!((lan.states(), lan.view(1).counters.released.len()), (vec![Fault, Master], 0));

    lan.advance(1100);
    assert_eq!(lan.states(), [Master, Backup]);
}
