//! Tests of how health checks, quorum and drains affect a service.

use lvs_core::director::DrainedServer;

use super::*;

#[test]
fn failed_server_keeps_tcp_connections_and_loses_udp_flows() {
    let dns = key(Protocol::Udp, 53);
    let mut fixture = DirectorFixture::new(&[desired_service(web(), &[1]), desired_service(dns, &[1])]);
    let (port, _) = fixture.connect(web());
    assert_eq!(fixture.packet(dns, 7, 0), Some(at(1)));

    fixture.load(&[desired_service(web(), &[1, 2]), desired_service(dns, &[1, 2])]);
    fixture.set_health(1, false);
    assert_eq!(fixture.listed(web()).unwrap(), [(at(2), 1)]);
    assert_eq!(fixture.packet(dns, 7, 0), Some(at(2)));
    assert_eq!(fixture.packet(web(), port, TcpFlags::ACK), Some(at(1)));
    assert!((0..10).all(|_| fixture.connect(web()).1 == Some(at(2))));
}

#[test]
fn health_survives_reload_check_change_and_restart() {
    let mut service = desired_service(web(), &[1, 2]);
    service.servers[1].alpha = true;

    let mut fixture = DirectorFixture::new(std::slice::from_ref(&service));
    assert_eq!(
        [fixture.server_state(1), fixture.server_state(2)],
        [Some(RealServerState::Up), Some(RealServerState::Unchecked)]
    );

    fixture.set_health(1, false);
    fixture.set_health(2, true);

    for server in service.servers.iter_mut() {
        server.checks[0].interval_ms += 1;
    }

    fixture.load(std::slice::from_ref(&service));
    assert_eq!(fixture.listed(web()).unwrap(), [(at(2), 1)]);

    fixture.restart();
    fixture.load(&[service]);
    assert_eq!(fixture.listed(web()).unwrap(), [(at(2), 1)]);
}

#[test]
fn sorry_server_is_used_below_quorum_with_hysteresis() {
    let mut service = DesiredService {
        sorry: Some(server(9, 1)),
        quorum: 3,
        hysteresis: 1,
        quorum_up: script("gained"),
        quorum_down: script("lost"),
        omega: true,
        ..desired_service(web(), &[1, 2, 3, 4])
    };

    (service.servers[0].notify_up, service.servers[0].notify_down) = (script("up"), script("down"));
    let mut fixture = DirectorFixture::new(&[service]);
    assert_eq!(fixture.scripts(), ["gained"]);

    for host in [1, 2] {
        fixture.set_health(host, false);
    }

    assert_eq!((fixture.scripts(), fixture.listed(web()).unwrap().len()), (vec!["down".into()], 2));
    fixture.set_health(3, false);
    assert_eq!((fixture.scripts(), fixture.listed(web()).unwrap()), (vec!["lost".into()], vec![(at(9), 1)]));

    for host in [2, 3] {
        fixture.set_health(host, true);
    }

    assert_eq!(
        (fixture.connect(web()).1, fixture.server_state(4)),
        (Some(at(9)), Some(RealServerState::NoQuorum))
    );

    fixture.set_health(1, true);
    assert_eq!(
        (fixture.scripts(), fixture.server_state(9)),
        (vec!["up".into(), "gained".into()], Some(RealServerState::Standby))
    );
    assert!((0..8).all(|_| fixture.connect(web()).1 != Some(at(9))));

    fixture.director.shutdown();
    assert_eq!(fixture.scripts(), ["down", "lost"]);
}

#[test]
fn slow_start_ramps_up_recovered_server_even_with_weight_one() {
    let mut fixture =
        DirectorFixture::new(&[DesiredService { slow_start_ms: 9000, ..desired_service(web(), &[1, 2]) }]);
    let share =
        |fixture: &mut DirectorFixture| (0..660).filter(|_| fixture.connect(web()).1 == Some(at(1))).count();

    assert_eq!(share(&mut fixture), 330, "a server that is up from the start gets its full weight");
    fixture.set_health(1, false);
    fixture.advance(20);
    fixture.set_health(1, true);
    assert_eq!((share(&mut fixture), fixture.listed(web()).unwrap()), (60, vec![(at(1), 1), (at(2), 1)]));

    fixture.advance(4);
    assert_eq!((share(&mut fixture), fixture.server_state(1)), (220, Some(RealServerState::Starting)));

    fixture.advance(5);
    assert_eq!((share(&mut fixture), fixture.server_state(1)), (330, Some(RealServerState::Up)));
}

#[test]
fn manual_weight_overrides_script_weight() {
    let mut fixture = DirectorFixture::new(&[desired_service(web(), &[1])]);
    fixture
        .health
        .insert(check(1), CheckHealth { is_up: Some(true), weight: Some(7), ..CheckHealth::default() });
    fixture.round();
    assert_eq!(fixture.listed(web()).unwrap(), [(at(1), 7)]);

    fixture.change(&TableChange::EditServer(web(), server(1, 0))).unwrap();
    assert_eq!(fixture.listed(web()).unwrap(), [(at(1), 0)]);
}

#[test]
fn drain_requests_logout_once_and_only_for_iscsi() {
    let iscsi = key(Protocol::Tcp, 3260);
    let mut fixture = DirectorFixture::new(&[desired_service(web(), &[1]), desired_service(iscsi, &[1])]);
    let (port, _) = fixture.connect(iscsi);
    fixture.director.set_drains(&[DrainedServer { ip: at(1).ip(), port: None }]);
    fixture.advance(2);

    let logout_requests: Vec<_> = fixture
        .director
        .take_effects()
        .into_iter()
        .filter(|e| matches!(e, DirectorEffect::RequestLogout(..)))
        .collect();

    assert_eq!(logout_requests, [DirectorEffect::RequestLogout(iscsi, at(1))]);
    assert_eq!((fixture.packet(iscsi, port, TcpFlags::ACK), fixture.connect(iscsi).1), (Some(at(1)), None));
}

#[test]
fn rates_converge_and_totals_survive_service_removal() {
    let dns = key(Protocol::Udp, 53);
    let mut fixture = DirectorFixture::new(&[desired_service(dns, &[1])]);

    for _ in 0..60 {
        for _ in 0..100 {
            assert!(fixture.packet(dns, 7, 0).is_some());
        }
        fixture.advance(1);
    }

    let rates = fixture.director.table().services[0].servers[0].rates;
    assert_eq!((rates.in_packets, rates.in_bytes.div_ceil(10)), (100, 600));

    fixture.advance(120);
    assert_eq!(fixture.director.table().services[0].rates, lvs_core::model::Counters::default());

    fixture.change(&TableChange::Clear).unwrap();
    fixture.round();
    assert_eq!(fixture.director.total().in_packets, 6000);
}

/// Counts how many of 240 clients go to each server, or to none.
fn hashed_clients(
    fixture: &mut DirectorFixture,
) -> std::collections::BTreeMap<Option<std::net::SocketAddr>, usize> {
    use lvs_core::model::{Plane, PredictedServer, Protocol, Tuple};

    let mut counts = std::collections::BTreeMap::new();
    for host in 0..240 {
        let source = ([10, 9, 0, host], 999).into();
        let destination = ([10, 0, 0, host], 80).into();
        let choice = fixture.table.predict(
            &web(),
            &Tuple { protocol: Protocol::Tcp, source, destination },
            fixture.now,
        );

        let server = if let Ok(PredictedServer::Scheduled(server)) = choice { Some(server) } else { None };
        *counts.entry(server).or_default() += 1;
    }

    counts
}

#[test]
fn hashing_schedulers_serve_all_clients_with_a_failed_or_a_sorry_server() {
    use lvs_core::model::Scheduler::{Dh, Mh, Sh};
    for (scheduler, inhibit, has_sorry) in
        [Sh, Mh, Dh].into_iter().flat_map(|s| [(s, false, false), (s, true, false), (s, false, true)])
    {
        let mut service = desired_service(web(), &[1, 2, 3]);
        service.service.scheduler = scheduler;
        service.sorry = has_sorry.then(|| server(9, 1));

        for server in service.servers.iter_mut() {
            server.inhibit = inhibit;
        }

        let mut fixture = DirectorFixture::new(std::slice::from_ref(&service));
        let before = hashed_clients(&mut fixture);
        assert!(before.len() == 3 && before.values().all(|count| (55..105).contains(count)), "{before:?}");

        fixture.set_health(2, false);
        let servers: Vec<_> = hashed_clients(&mut fixture).into_keys().collect();
        assert_eq!(servers, [Some(at(1)), Some(at(3))], "{scheduler:?}");
        assert_eq!(fixture.director.table().services[0].service, service.service);

        fixture.set_health(2, true);
        assert_eq!(hashed_clients(&mut fixture), before);
    }
}

#[test]
fn fallback_command_runs_for_a_service_that_begins_without_servers() {
    let mut service = desired_service(web(), &[1]);
    (service.servers[0].alpha, service.notifies_at_start, service.quorum_down) =
        (true, true, script("start"));

    let mut fixture = DirectorFixture::new(&[service]);
    fixture.set_health(1, false);
    assert_eq!(fixture.scripts(), ["start"]);
}

#[test]
fn hashing_schedulers_serve_all_clients_when_a_check_sets_weight_0() {
    use lvs_core::model::Scheduler::{Dh, Mh, Sh};
    for scheduler in [Sh, Mh, Dh] {
        let mut service = desired_service(web(), &[1, 2]);
        service.service.scheduler = scheduler;

        let mut fixture = DirectorFixture::new(&[service]);
        fixture.health.entry(check(2)).or_default().weight = Some(0);
        fixture.set_health(2, true);
        assert_eq!(hashed_clients(&mut fixture), [(Some(at(1)), 240)].into(), "{scheduler:?}");
    }
}

#[test]
fn hashing_schedulers_find_the_last_server_among_many_inhibited_ones() {
    use lvs_core::model::Scheduler::{Mh, Sh};
    for (scheduler, count, survivor) in [(Sh, 300, 0), (Sh, 300, 299), (Mh, 100, 0), (Mh, 100, 99)] {
        let mut service = desired_service(web(), &[1]);
        let template = service.servers[0].clone();
        let numbered = |n: u16| {
            let mut real = template.clone();
            let host = if n == survivor { 1 } else { 2 };
            real.server.address = ([10, host, (n >> 8) as u8, n as u8], 80).into();
            real.server.weight = if n == survivor { 1 } else { 100 };
            real.inhibit = true;
            real.checks = vec![check(host)];
            real
        };

        service.service.scheduler = scheduler;
        service.servers = (0..count).map(numbered).collect();

        let last = service.servers[usize::from(survivor)].server.address;
        let mut fixture = DirectorFixture::new(&[service]);
        fixture.set_health(2, false);
        assert_eq!(hashed_clients(&mut fixture), [(Some(last), 240)].into(), "{scheduler:?} {survivor}");
    }
}
