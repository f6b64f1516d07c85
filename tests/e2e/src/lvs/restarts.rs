//! Tests of restarts and path changes of one director with open connections.

use anyhow::Result;

use super::client::Protocol::Tcp;
use super::client::connections_per_server;
use super::director::ACTIVE_COLUMN;
use super::fixture::{ForwardingPath, LvsFixture};
use super::load::ConnectionLoad;
use super::net::{Address, FAMILIES, Host};
use super::service_config::{EQUAL_WEIGHTS, FORWARDING_METHODS, service};
use super::{becomes, same, step};

pub fn all(rig: &mut LvsFixture) -> Result<()> {
    rig.start_single_director()?;
    let all = || {
        FAMILIES.into_iter().flat_map(|family| {
            FORWARDING_METHODS.map(|method| (method, Address::pool(method as u8 + 1).at(family, 80)))
        })
    };
    rig.director(1).restore(
        &all()
            .map(|(method, address)| service(Tcp, address, "-s rr", method, &EQUAL_WEIGHTS))
            .collect::<String>(),
    )?;
    let services: Vec<_> = all().map(|(_, address)| address).collect();
    let (saved, load) = (rig.director(1).ok("ipvsadm -S -n")?, ConnectionLoad::start(&services, 20)?);
    let check_service = |rig: &LvsFixture| {
        load.assert_none_lost()?;
        same("the table", &rig.director(1).ok("ipvsadm -S -n")?, &saved)?;
        services
            .iter()
            .try_for_each(|&to| same("new connections", &connections_per_server(Tcp, 4, to)?, &[1; 4]))?;
        becomes("active connections", &vec![[Some(5); 4]; services.len()], || {
            let listing = rig.director(1).list("")?;
            Ok(services.iter().map(|&address| listing.column(Tcp, address, ACTIVE_COLUMN)).collect())
        })
    };
    step("SIGTERM", || {
        rig.daemon(1).stop()?;
        rig.daemon(1).launch()?;
        check_service(rig)
    })?;
    // The user-space connection table does not survive a killed daemon.
    if rig.path != ForwardingPath::Packet {
        step("kill -9 right after a change", || {
            rig.director(1).ok("ipvsadm -A -u 10.3.0.99:53")?;
            rig.daemon(1).kill()?;
            rig.daemon(1).launch()?;
            rig.director(1).ok("ipvsadm -D -u 10.3.0.99:53")
        })?;
        step("kill -9", || {
            rig.daemon(1).kill()?;
            step("without a daemon", || load.assert_none_lost())?;
            rig.daemon(1).launch()?;
            check_service(rig)
        })?;
        step("nft flush ruleset", || {
            rig.net.nft(Host::Director(1), "flush ruleset")?;
            becomes("the rules are back", &true, || {
                Ok(rig.net.run(Host::Director(1), "nft list tables")?.contains("plinth_lvs"))
            })?;
            check_service(rig)
        })?;
    }
    if rig.path == ForwardingPath::Tc {
        // Change the path before the daemon has noticed the flush on its own.
        step("a change of the path right after a flush", || {
            rig.net.nft(Host::Director(1), "flush ruleset")?;
            rig.director(1).ok("plinth lvs path --connections 5000")?;
            check_service(rig)
        })?;
        // The daemon replaces its maps, as it would after a crash during a path change or in a release with another map layout.
        step("a daemon that cannot take the maps over", || {
            rig.daemon(1).stop()?;
            std::fs::remove_file(rig.daemon(1).root().join("var/lib/plinth/lvs.json"))?;
            rig.daemon(1).launch()?;
            check_service(rig)
        })?;
    }
    let other = if rig.path == ForwardingPath::Tc { ForwardingPath::Packet } else { ForwardingPath::Tc };
    for path in [other, rig.path] {
        step(format!("a change to {path:?}"), || {
            let when = if path == other { "before-firewall" } else { "after-firewall" };
            rig.director(1).ok(&format!("plinth lvs path --{} --schedule {when}", path.name()))?;
            rig.is_on(path)?;
            check_service(rig)
        })?;
    }
    drop(load);
    if rig.path == ForwardingPath::Tc {
        rig.director(1).ok("ipvsadm -C")?;
    } else {
        rig.daemon(1).stop()?;
        rig.director(1).ok("plinth lvs withdraw")?;
    }
    becomes("what is left in the kernel", &(String::new(), false), || {
        let links = rig.net.run(Host::Director(1), "ip link show")?;
        let tables = rig.net.run(Host::Director(1), "nft list tables")?;
        Ok((tables, links.contains("xdp") || links.contains("plinth-lvs")))
    })?;
    same("the responding server", &super::client::knock(Tcp, 1, services[0])?, &None)
}
