//! Property tests. The first compares random ipvsadm changes with a model. The second mixes such changes with files, checks and
//! restarts, and checks invariant I13 of tests/sim/src/lvs: no new connection goes to a server with weight 0.

use proptest::prelude::*;

use super::*;

fn change() -> impl Strategy<Value = TableChange> {
    (0..12, 80u16..83, 1u8..5, 0u32..3).prop_map(|(kind, port, host, weight)| {
        let key = key(Protocol::Tcp, port);
        match kind {
            0..=2 => TableChange::AddService(Service::new(key, Scheduler::Rr)),
            3 => TableChange::EditService(Service::new(key, Scheduler::Wlc)),
            4 => TableChange::DeleteService(key),
            5..=7 => TableChange::AddServer(key, server(host, weight)),
            8 | 9 => TableChange::EditServer(key, server(host, weight)),
            10 => TableChange::DeleteServer(key, at(host)),
            _ if weight == 0 => TableChange::Clear,
            _ => TableChange::Zero(Some(key)),
        }
    })
}

type Model = BTreeMap<ServiceKey, (Service, Vec<Server>)>;

fn apply_to_model(model: &mut Model, change: &TableChange) -> Result<(), TableChangeError> {
    let position = |servers: &[Server], address| servers.iter().position(|server| server.address == address);
    match change {
        TableChange::AddService(service) if model.contains_key(&service.key) => {
            return Err(TableChangeError::Exists);
        }
        TableChange::AddService(service) => drop(model.insert(service.key, (service.clone(), Vec::new()))),
        TableChange::EditService(service) => {
            model.get_mut(&service.key).ok_or(TableChangeError::NoService)?.0 = service.clone();
        }
        TableChange::DeleteService(key) => drop(model.remove(key).ok_or(TableChangeError::NoService)?),
        TableChange::Zero(Some(key)) => drop(model.get(key).ok_or(TableChangeError::NoService)?),
        TableChange::AddServer(key, server) | TableChange::EditServer(key, server) => {
            let servers = &mut model.get_mut(key).ok_or(TableChangeError::NoService)?.1;
            match (position(servers, server.address), matches!(change, TableChange::AddServer(..))) {
                (Some(_), true) => return Err(TableChangeError::Exists),
                (None, false) => return Err(TableChangeError::NoEntry),
                (None, true) => servers.insert(0, *server),
                (Some(at), false) => servers[at] = *server,
            }
        }
        TableChange::DeleteServer(key, address) => {
            let servers = &mut model.get_mut(key).ok_or(TableChangeError::NoService)?.1;
            servers.remove(position(servers, *address).ok_or(TableChangeError::NoEntry)?);
        }
        _ => model.clear(),
    }

    Ok(())
}

proptest! {
    #[test]
    fn manual_changes_match_the_ip_vs_model(steps in prop::collection::vec((change(), 0..8), 0..60)) {
        let (mut fixture, mut model) = (DirectorFixture::new(&[]), Model::new());
        for (change, restart_choice) in steps {
            prop_assert_eq!(fixture.change(&change), apply_to_model(&mut model, &change));
            if restart_choice < 2 {
                fixture.restart();
                if restart_choice == 0 {
                    fixture.table = Table::new(4096, 2);
                }
                fixture.load(&[]);
            }
            fixture.director.update_stats(fixture.table.stats().unwrap(), fixture.now);
            prop_assert_eq!(fixture.director.services(), model.values().cloned().collect::<Vec<_>>());
        }
    }

    #[test]
    fn only_listed_servers_with_nonzero_weight_get_connections(
        steps in prop::collection::vec((change(), 0..6, prop::collection::btree_set(1u8..5, 0..4), 1u8..5), 0..60),
    ) {
        let (mut services, mut fixture) = (Vec::new(), DirectorFixture::new(&[]));
        for (change, kind, hosts, host) in steps {
            match kind {
                0 => {
                    let hosts: Vec<u8> = hosts.into_iter().collect();
                    services = vec![DesiredService { sorry: Some(server(4, 1)), ..desired_service(web(), &hosts) }];
                    services.truncate(usize::from(host > 1));
                    fixture.load(&services);
                }
                1 => fixture.set_health(host, hosts.len() > 1),
                2 => {
                    fixture.restart();
                    fixture.load(&services);
                }
                _ => drop(fixture.change(&change)),
            }
            let listed = fixture.listed(web()).unwrap_or_default();
            match fixture.connect(web()).1 {
                Some(server) => prop_assert!(listed.iter().any(|(at, weight)| *at == server && *weight > 0)),
                None => prop_assert!(listed.iter().all(|(_, weight)| *weight == 0)),
            }
            let before = fixture.director.table();
            fixture.round();
            prop_assert_eq!(fixture.listed(web()).unwrap_or_default(), listed, "{:?}", before);
            prop_assert_eq!(fixture.director.faults().count(), 0);
        }
    }
}
