//! Tests of precedence between configuration files and manual changes.

use super::*;

#[test]
fn removed_server_drains_until_last_connection_or_timeout() {
    let with = |hosts: &[u8]| [DesiredService { drain_ms: 60_000, ..desired_service(web(), hosts) }];
    let mut fixture = DirectorFixture::new(&with(&[1, 2]));
    let mut open = [fixture.connect(web()), fixture.connect(web())];
    open.sort_by_key(|(_, server)| *server);
    fixture.load(&with(&[3]));
    assert_eq!((fixture.listed(web()).unwrap(), fixture.connect(web()).1), (vec![(at(3), 1)], Some(at(3))));
    assert_eq!(fixture.packet(web(), open[0].0, TcpFlags::RST), Some(at(1)));

    fixture.advance(59);
    assert_eq!([fixture.server_state(1), fixture.server_state(2)], [None, Some(RealServerState::Leaving)]);
    assert_eq!(fixture.packet(web(), open[1].0, TcpFlags::ACK), Some(at(2)));

    fixture.advance(1);
    assert_eq!((fixture.server_state(2), fixture.packet(web(), open[1].0, TcpFlags::ACK)), (None, None));
}

#[test]
fn removed_service_drains_until_its_last_connection_ends() {
    let mut fixture = DirectorFixture::new(&[desired_service(web(), &[1])]);
    let (port, _) = fixture.connect(web());
    fixture.load(&[]);
    assert_eq!((fixture.listed(web()), fixture.packet(web(), port, TcpFlags::RST)), (None, Some(at(1))));

    fixture.advance(15);
    assert!(!fixture.director.has_services() && fixture.table.stats().unwrap().is_empty());
}

#[test]
fn manual_changes_persist_until_the_config_file_changes() {
    let services = [desired_service(web(), &[1, 2])];
    let mut fixture = DirectorFixture::new(&services);
    fixture.change(&TableChange::DeleteServer(web(), at(1))).unwrap();
    fixture.change(&TableChange::AddServer(web(), server(5, 3))).unwrap();
    fixture.set_health(1, true);
    fixture.restart();
    fixture.load(&services);
    assert_eq!(fixture.listed(web()).unwrap(), [(at(2), 1), (at(5), 3)]);
    assert_eq!(fixture.server_state(1), Some(RealServerState::Deleted));

    fixture.load(&[desired_service(web(), &[1, 2, 3])]);
    assert_eq!(fixture.listed(web()).unwrap(), [(at(1), 1), (at(2), 1), (at(3), 1)]);
}

#[test]
fn manually_restored_server_is_managed_by_the_config_file_again() {
    let mut fixture = DirectorFixture::new(&[desired_service(web(), &[1])]);
    fixture.change(&TableChange::DeleteServer(web(), at(1))).unwrap();
    fixture.change(&TableChange::AddServer(web(), server(1, 1))).unwrap();
    assert!(!fixture.director.report()[0].is_manual);

    fixture.set_health(1, false);
    assert_eq!(fixture.listed(web()).unwrap(), []);
}

#[test]
fn reload_restores_deleted_service_with_its_connections() {
    let services = [desired_service(web(), &[1])];
    let mut fixture = DirectorFixture::new(&services);
    let (port, _) = fixture.connect(web());
    fixture.change(&TableChange::Clear).unwrap();
    fixture.advance(3);
    assert_eq!(
        (fixture.listed(web()), fixture.change(&TableChange::DeleteService(web()))),
        (None, Err(TableChangeError::NoService))
    );

    fixture.load(&services);
    assert_eq!(fixture.packet(web(), port, TcpFlags::ACK), Some(at(1)));
}

#[test]
fn unreadable_config_at_startup_keeps_all_services() {
    let mut fixture = DirectorFixture::new(&[desired_service(web(), &[1, 2])]);
    fixture.change(&TableChange::EditServer(web(), server(2, 0))).unwrap();
    fixture.restart();
    fixture.advance(2);
    assert_eq!(fixture.listed(web()).unwrap(), [(at(1), 1), (at(2), 0)]);

    let before = fixture.director.retained_state();
    let rolled_back = key(Protocol::Tcp, 443);
    fixture.change(&TableChange::AddService(Service::new(rolled_back, Scheduler::Rr))).unwrap();
    fixture.director.restore(before);
    fixture.round();
    assert_eq!(fixture.listed(rolled_back), None);
    assert_eq!(fixture.connect(web()).1, Some(at(1)));
}

#[test]
fn foreign_services_are_kept_and_external_changes_are_repaired() {
    let mut fixture = DirectorFixture::new(&[desired_service(web(), &[1])]);
    let foreign = key(Protocol::Tcp, 443);
    fixture.table.set_service(&Service::new(foreign, Scheduler::Rr)).unwrap();
    fixture.table.set_server(&foreign, &server(7, 1)).unwrap();
    fixture.table.remove_service(&web()).unwrap();
    fixture.advance(2);
    assert_eq!(
        [fixture.listed(web()).unwrap(), fixture.listed(foreign).unwrap()],
        [[(at(1), 1)], [(at(7), 1)]]
    );

    fixture.change(&TableChange::AddServer(foreign, server(8, 1))).unwrap();
    assert_eq!(fixture.listed(foreign).unwrap(), [(at(7), 1), (at(8), 1)]);
}

#[test]
fn invalid_config_files_leave_the_table_unchanged() {
    let mut fixture = DirectorFixture::new(&[desired_service(web(), &[1])]);
    let invalid = [
        vec![desired_service(web(), &[1]), desired_service(web(), &[2])],
        vec![desired_service(web(), &[2, 2])],
        vec![desired_service(key(Protocol::Tcp, 0), &[1])],
    ];

    for (services, expected) in
        invalid.iter().zip(["a service can be defined only once", "is listed twice", "requires persistence"])
    {
        let message = fixture.director.set_files(&[file(services)]).unwrap_err().to_string();
        assert!(message.starts_with("file:1: ") && message.contains(expected), "{message}");
    }

    fixture.round();
    assert_eq!(fixture.listed(web()).unwrap(), [(at(1), 1)]);
}

#[test]
fn records_of_single_services_add_up_to_the_whole_state() {
    let mut fixture = DirectorFixture::new(&[desired_service(web(), &[1])]);
    let other = key(Protocol::Udp, 53);
    let mut journaled = fixture.director.retained_state();

    for change in [
        TableChange::AddService(Service::new(other, Scheduler::Rr)),
        TableChange::AddServer(other, server(2, 1)),
        TableChange::EditServer(web(), server(1, 5)),
        TableChange::DeleteService(other),
    ] {
        fixture.change(&change).unwrap();
        journaled.apply(change.service().iter().map(|key| fixture.director.record(key)));
        assert_eq!(journaled, fixture.director.retained_state(), "{change:?}");
    }
}

#[test]
fn unreadable_file_at_the_start_leaves_its_services_and_the_other_files_in_force() {
    let other = key(Protocol::Udp, 53);
    let mut fixture = DirectorFixture::new(&[desired_service(web(), &[1])]);
    fixture.restart();

    let readable = LoadedConfigFile { path: "other".into(), ..file(&[desired_service(other, &[2])]) };
    fixture.director.set_partial_files(&[readable]).unwrap();
    fixture.advance(2);
    assert_eq!([fixture.listed(web()), fixture.listed(other)], [1, 2].map(|host| Some(vec![(at(host), 1)])));
}
