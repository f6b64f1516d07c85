//! Example-based tests of each scheduler.

use lvs_core::model::{
    Family, ForwardMethod, Plane, Scheduler, Server, Service, ServiceKey, Tuple, WEIGHT_MAX,
};
use lvs_core::table::{MH_BUCKETS, Wrr, dh_bucket, mh_bucket, mh_order, sh_bucket, sh_order};

use crate::table::{SYN, TableFixture, address, server};

#[test]
fn rr_continues_after_the_last_selected_server() {
    let mut fixture = TableFixture::tcp(Scheduler::Rr, &[1, 9, 1]);
    assert_eq!(fixture.schedule_new_clients(5), [3, 2, 1, 3, 2]);

    fixture.set_weight(4, 1);
    assert_eq!(fixture.schedule_new_clients(3), [1, 4, 3]);

    fixture.remove(3);
    fixture.set_weight(1, 0);
    assert_eq!(fixture.schedule_new_clients(3), [2, 4, 2]);
}

#[test]
fn wrr_selects_servers_by_descending_weight_level() {
    let order: Vec<usize> = Wrr::order(&[40, 30, 0, 20]).map(|(_, index)| index).collect();
    assert_eq!(order, [0, 0, 1, 0, 1, 3, 0, 1, 3]);
    assert_eq!(
        TableFixture::tcp(Scheduler::Wrr, &[3, 2, 1]).schedule_new_clients(9),
        [3, 2, 1, 1, 2, 1, 3, 2, 1]
    );
    assert_eq!(TableFixture::tcp(Scheduler::Wrr, &[0, 0]).schedule_new_clients(1), [0]);
}

#[test]
fn wrr_skips_overloaded_server_with_maximum_weight() {
    let mut fixture = TableFixture::tcp(Scheduler::Wrr, &[1]);
    let giant = Server { upper: 1, ..Server::new(server(2), ForwardMethod::Nat, WEIGHT_MAX) };
    fixture.table.set_server(&fixture.service.key, &giant).unwrap();
    assert_eq!(fixture.schedule_new_clients(1), [2]);
    assert_eq!(fixture.schedule_new_clients(1000), [1; 1000]);
}

#[test]
fn load_based_schedulers_break_ties_by_list_order() {
    for (scheduler, weights, order) in [
        (Scheduler::Lc, [1, 5, 1], [3, 2, 1, 3, 2, 1, 3, 2]),
        (Scheduler::Wlc, [1, 2, 3], [3, 2, 1, 3, 2, 3, 3, 2]),
        (Scheduler::Sed, [1, 2, 5], [3, 3, 2, 3, 3, 3, 2, 1]),
        (Scheduler::Nq, [1, 2, 5], [3, 2, 1, 3, 3, 3, 3, 2]),
        (Scheduler::Fo, [2, 2, 1], [2; 8]),
        (Scheduler::Ovf, [1, 2, 1], [2, 2, 2, 3, 3, 1, 1, 0]),
    ] {
        assert_eq!(TableFixture::tcp(scheduler, &weights).schedule_new_clients(8), order, "{scheduler:?}");
    }
}

#[test]
fn overload_starts_at_upper_threshold_and_ends_below_lower() {
    let mut fixture = TableFixture::tcp(Scheduler::Fo, &[1]);
    fixture
        .table
        .set_server(
            &fixture.service.key,
            &Server { upper: 4, ..Server::new(server(2), ForwardMethod::Nat, 2) },
        )
        .unwrap();

    for _ in 0..4 {
        assert_eq!(fixture.schedule_new_clients(1), [2]);
        fixture.advance(10);
    }

    fixture.advance(21);
    assert_eq!((fixture.server_stats(2).active, fixture.schedule_new_clients(1)), (3, vec![1]));

    fixture.advance(10);
    assert_eq!(fixture.schedule_new_clients(3), [2, 2, 1]);
}

#[test]
fn hashes_and_lookup_tables_match_linux() {
    let ips = ["10.0.0.1:0", "192.0.2.77:40000", "[2001:db8::1:2]:443"].map(address);
    assert_eq!(ips.map(|a| sh_bucket(a.ip(), a.port(), 0)), [39, 222, 80,]);
    assert_eq!(ips.map(|a| dh_bucket(a.ip())), [39, 58, 26,]);
    assert_eq!(ips.map(|a| mh_bucket(a.ip(), a.port(), 0)), [3711, 3904, 2482,]);
    assert_eq!(sh_order(&[2, 0, 3])[..8], [0, 0, 1, 2, 2, 2, 0, 0]);

    let order = mh_order(&[(server(1), 10), (server(2), 0), (server(3), 990), (server(4), 300)], false);
    assert_eq!(order[..16], [3, 3, 2, 3, 2, 3, 2, 2, 2, 0, 2, 2, 2, 2, 2, 2,]);
    assert_eq!([0, 1, 2, 3].map(|index| order.iter().filter(|p| **p == index).count()), [63, 0, 3087, 943]);
    assert_eq!((order.len(), mh_order(&[(server(1), 0)], false).len()), (MH_BUCKETS, 0));
}

#[test]
fn quiescing_a_hashed_server_affects_only_its_own_clients() {
    for scheduler in [Scheduler::Sh, Scheduler::Mh] {
        let mut fixture = TableFixture::tcp(scheduler, &[1, 1, 1]);
        let all = |fixture: &mut TableFixture, port| {
            (0..300).map(|client| fixture.server_for(fixture.tuple(client, port), SYN)).collect()
        };
        let before: Vec<u8> = all(&mut fixture, 1);

        assert_eq!(before, all(&mut fixture, 2));
        assert!((1..=3).all(|n| before.iter().filter(|to| **to == n).count() > 60));

        fixture.set_weight(2, 0);
        assert!(
            before.iter().zip(all(&mut fixture, 3)).all(|(old, new)| new == if *old == 2 { 0 } else { *old })
        );

        fixture.change(|service| service.flags.fallback = true);
        let after: Vec<u8> = all(&mut fixture, 4);
        assert!(before.iter().zip(&after).all(|(old, new)| if *old == 2 {
            [1, 3].contains(new)
        } else {
            new == old
        }));

        fixture.change(|service| service.flags.port = true);
        assert_ne!(all(&mut fixture, 5), all(&mut fixture, 6));
    }
}

fn fwmark_fixture(scheduler: Scheduler, weights: &[u32]) -> TableFixture {
    TableFixture::of(
        Service::new(ServiceKey::Mark { mark: 7, family: Family::Inet }, scheduler),
        1000,
        ForwardMethod::Route,
        weights,
    )
}

/// Returns the servers chosen for `count` new clients of one destination.
fn schedule_clients(fixture: &mut TableFixture, destination: u8, count: usize) -> Vec<u8> {
    let one = |_| {
        fixture.clients += 1;
        fixture.server_for(
            Tuple { destination: ([8, 8, 8, destination], 80).into(), ..fixture.tuple(fixture.clients, 1) },
            SYN,
        )
    };
    (0..count).map(one).collect()
}

#[test]
fn dh_hashes_only_the_destination() {
    let mut fixture = fwmark_fixture(Scheduler::Dh, &[1, 50, 1]);
    for destination in 0..30 {
        let index = dh_bucket([8, 8, 8, destination].into()) % 3;
        assert_eq!(schedule_clients(&mut fixture, destination, 2), [3 - index as u8; 2]);
    }
}

#[test]
fn lblc_keeps_destination_until_overload_or_24_hour_expiry() {
    let mut fixture = fwmark_fixture(Scheduler::Lblc, &[2, 2]);
    assert_eq!(schedule_clients(&mut fixture, 1, 8), [2, 2, 2, 1, 1, 1, 1, 1]);

    fixture.advance(70);
    assert_eq!(
        (schedule_clients(&mut fixture, 1, 1), schedule_clients(&mut fixture, 2, 1)),
        (vec![1], vec![2])
    );

    fixture.advance(24 * 3600 + 60);
    assert_eq!(schedule_clients(&mut fixture, 1, 1), [2]);
}

#[test]
fn lblcr_replicates_busy_destination_and_shrinks_after_24_hours() {
    let mut fixture = fwmark_fixture(Scheduler::Lblcr, &[2, 2]);
    assert_eq!(schedule_clients(&mut fixture, 1, 9), [2, 2, 2, 1, 1, 1, 1, 2, 1]);

    fixture.advance(23 * 3600);
    assert_eq!(schedule_clients(&mut fixture, 1, 2), [1, 2]);

    fixture.advance(2 * 3600);
    assert_eq!(schedule_clients(&mut fixture, 1, 2), [2, 2]);
}
