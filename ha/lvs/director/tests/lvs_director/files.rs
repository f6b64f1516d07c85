//! Tests of precedence between configuration files and manual changes.

use super::*;

#[test]
fn removed_server_drains_until_last_connection_or_timeout() {
    let with = |hosts: &[u8]| [DesiredService { drain_ms: 60_000, ..wanted(web(), hosts) }];
    let mut rig = DirectorFixture::new(&with(&[1, 2]));
    let mut open = [rig.connect(web()), rig.connect(web())];
    open.sort_by_key(|(_, server)| *server);
    rig.load(&with(&[3]));
    assert_eq!((rig.listed(web()).unwrap(), rig.connect(web()).1), (vec![(at(3), 1)], Some(at(3))));
    assert_eq!(rig.packet(web(), open[0].0, TcpFlags::RST), Some(at(1)));
    rig.pass(59);
    assert_eq!([rig.standing(1), rig.standing(2)], [None, Some(RealServerState::Leaving)]);
    assert_eq!(rig.packet(web(), open[1].0, TcpFlags::ACK), Some(at(2)));
    rig.pass(1);
    assert_eq!((rig.standing(2), rig.packet(web(), open[1].0, TcpFlags::ACK)), (None, None));
}

#[test]
fn removed_service_drains_until_its_last_connection_ends() {
    let mut rig = DirectorFixture::new(&[wanted(web(), &[1])]);
    let (port, _) = rig.connect(web());
    rig.load(&[]);
    assert_eq!((rig.listed(web()), rig.packet(web(), port, TcpFlags::RST)), (None, Some(at(1))));
    rig.pass(15);
    assert!(!rig.director.has_services() && rig.table.figures().unwrap().is_empty());
}

#[test]
fn manual_changes_persist_until_the_config_file_changes() {
    let services = [wanted(web(), &[1, 2])];
    let mut rig = DirectorFixture::new(&services);
    rig.change(&TableChange::DeleteServer(web(), at(1))).unwrap();
    rig.change(&TableChange::AddServer(web(), server(5, 3))).unwrap();
    rig.verdict(1, true);
    rig.restart();
    rig.load(&services);
    assert_eq!(rig.listed(web()).unwrap(), [(at(2), 1), (at(5), 3)]);
    assert_eq!(rig.standing(1), Some(RealServerState::Deleted));
    rig.load(&[wanted(web(), &[1, 2, 3])]);
    assert_eq!(rig.listed(web()).unwrap(), [(at(1), 1), (at(2), 1), (at(3), 1)]);
}

#[test]
fn manually_restored_server_is_managed_by_the_config_file_again() {
    let mut rig = DirectorFixture::new(&[wanted(web(), &[1])]);
    rig.change(&TableChange::DeleteServer(web(), at(1))).unwrap();
    rig.change(&TableChange::AddServer(web(), server(1, 1))).unwrap();
    assert!(!rig.director.report()[0].is_manual);
    rig.verdict(1, false);
    assert_eq!(rig.listed(web()).unwrap(), []);
}

#[test]
fn reload_restores_deleted_service_with_its_connections() {
    let services = [wanted(web(), &[1])];
    let mut rig = DirectorFixture::new(&services);
    let (port, _) = rig.connect(web());
    rig.change(&TableChange::Clear).unwrap();
    rig.pass(3);
    assert_eq!(
        (rig.listed(web()), rig.change(&TableChange::DeleteService(web()))),
        (None, Err(TableChangeError::NoService))
    );
    rig.load(&services);
    assert_eq!(rig.packet(web(), port, TcpFlags::ACK), Some(at(1)));
}

#[test]
fn unreadable_config_at_startup_keeps_all_services() {
    let mut rig = DirectorFixture::new(&[wanted(web(), &[1, 2])]);
    rig.change(&TableChange::EditServer(web(), server(2, 0))).unwrap();
    rig.restart();
    rig.pass(2);
    assert_eq!(rig.listed(web()).unwrap(), [(at(1), 1), (at(2), 0)]);
    let (before, taken_back) = (rig.director.kept(), key(Protocol::Tcp, 443));
    rig.change(&TableChange::AddService(Service::new(taken_back, Scheduler::Rr))).unwrap();
    rig.director.restore(before);
    rig.round();
    assert_eq!(rig.listed(taken_back), None);
    assert_eq!(rig.connect(web()).1, Some(at(1)));
}

#[test]
fn foreign_services_are_kept_and_external_changes_are_repaired() {
    let (mut rig, theirs) = (DirectorFixture::new(&[wanted(web(), &[1])]), key(Protocol::Tcp, 443));
    rig.table.set_service(&Service::new(theirs, Scheduler::Rr)).unwrap();
    rig.table.set_server(&theirs, &server(7, 1)).unwrap();
    rig.table.remove_service(&web()).unwrap();
    rig.pass(2);
    assert_eq!([rig.listed(web()).unwrap(), rig.listed(theirs).unwrap()], [[(at(1), 1)], [(at(7), 1)]]);
    rig.change(&TableChange::AddServer(theirs, server(8, 1))).unwrap();
    assert_eq!(rig.listed(theirs).unwrap(), [(at(7), 1), (at(8), 1)]);
}

#[test]
fn invalid_config_files_leave_the_table_unchanged() {
    let mut rig = DirectorFixture::new(&[wanted(web(), &[1])]);
    let wrong = [
        vec![wanted(web(), &[1]), wanted(web(), &[2])],
        vec![wanted(web(), &[2, 2])],
        vec![wanted(key(Protocol::Tcp, 0), &[1])],
    ];
    for (services, words) in wrong.iter().zip(["a service stands once", "stands twice", "needs persistence"])
    {
        let why = rig.director.set_files(&[file(services)]).unwrap_err().to_string();
        assert!(why.starts_with("file:1: ") && why.contains(words), "{why}");
    }
    rig.round();
    assert_eq!(rig.listed(web()).unwrap(), [(at(1), 1)]);
}

#[test]
fn records_of_single_services_add_up_to_the_whole_state() {
    let (mut rig, other) = (DirectorFixture::new(&[wanted(web(), &[1])]), key(Protocol::Udp, 53));
    let mut journaled = rig.director.kept();
    for change in [
        TableChange::AddService(Service::new(other, Scheduler::Rr)),
        TableChange::AddServer(other, server(2, 1)),
        TableChange::EditServer(web(), server(1, 5)),
        TableChange::DeleteService(other),
    ] {
        rig.change(&change).unwrap();
        journaled.apply(change.service().iter().map(|key| rig.director.record(key)));
        assert_eq!(journaled, rig.director.kept(), "{change:?}");
    }
}

#[test]
fn unreadable_file_at_the_start_leaves_its_services_and_the_other_files_in_force() {
    let other = key(Protocol::Udp, 53);
    let mut rig = DirectorFixture::new(&[wanted(web(), &[1])]);
    rig.restart();
    let readable = LoadedConfigFile { path: "other".into(), ..file(&[wanted(other, &[2])]) };
    rig.director.set_partial_files(&[readable]).unwrap();
    rig.pass(2);
    assert_eq!([rig.listed(web()), rig.listed(other)], [1, 2].map(|host| Some(vec![(at(host), 1)])));
}
