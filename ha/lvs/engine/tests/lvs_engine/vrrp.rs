//! Tests of VRRP routers with the real kernel. Each test has its own network namespaces and needs root.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::unwrap_used)]

use std::net::{IpAddr, UdpSocket};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lvs_core::model::desired::Script;
use lvs_core::model::vrrp::{
    Address, ArgumentMatch, Instance, NotifyScripts, Route, Track, Tracked, TrackedFile, TrackedProcess,
    TrackedScript, VrrpConfig, VrrpState,
};
use lvs_engine::vrrp::VirtualRouters;
use testkit::command::ChildGuard;
use testkit::netns::Namespace;
use testkit::wait::wait_for;

fn ip(arguments: &str) -> String {
    let output = Command::new("ip").args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Creates two hosts whose `eth0` interfaces are connected, and moves this thread into the first.
fn hosts() -> [Namespace; 2] {
    let namespaces = ["first", "second"].map(|label| Namespace::new(label).unwrap());
    namespaces[0].connect("eth0", &namespaces[1], "eth0", "").unwrap();

    for (number, host) in (1..).zip(&namespaces) {
        host.add_addresses("eth0", &[format!("10.9.0.{number}/24"), format!("fd09::{number}/64")]).unwrap();
    }

    namespaces[0].enter().unwrap();
    namespaces
}

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn instance(vip: &str) -> Instance {
    let interface = "eth0".into();
    let addresses = vec![Address::new(address(vip))];
    Instance {
        interface,
        id: 51,
        version: 3,
        advert_ms: 50,
        addresses,
        ..Instance::new("V".into(), String::new())
    }
}

fn single_instance_config(instance: Instance) -> VrrpConfig {
    VrrpConfig { instances: vec![instance], ..VrrpConfig::default() }
}

fn start(config: &VrrpConfig) -> VirtualRouters {
    let routers = VirtualRouters::start(Arc::new(|| true)).unwrap();
    routers.set(config);
    routers
}

fn wait_for_state(routers: &VirtualRouters, state: VrrpState) {
    wait_for(state.as_str(), || routers.views().first().is_some_and(|view| view.state == state));
}

fn shell(text: &str) -> Script {
    Script { args: ["/bin/sh", "-c", text, "sh"].map(str::to_owned).into(), ..Script::default() }
}

#[test]
fn master_adds_restores_and_removes_addresses_and_routes_needs_root() {
    let _hosts = hosts();
    let mut router = instance("10.9.0.100");
    router.addresses[0] = Address { prefix: 24, label: Some("eth0:1".into()), ..router.addresses[0].clone() };
    router.excluded =
        vec![Address::new(address("fd09::100")), Address { scope: 253, ..Address::new(address("10.8.0.1")) }];
    router.routes = vec![
        Route { via: Some(address("10.9.0.2")), metric: Some(7), ..Route::new(address("10.7.0.0"), 16) },
        Route {
            via: Some(address("10.4.0.1")),
            interface: Some("eth0".into()),
            is_onlink: true,
            ..Route::new(address("10.5.0.0"), 16)
        },
        Route { is_blackhole: true, table: 1000, ..Route::new(address("10.6.0.0"), 16) },
        Route { interface: Some("eth0".into()), ..Route::new(address("fd07::"), 64) },
    ];
    let all = || ip("-o address") + &ip("route show table all");
    let expected = [
        "secondary dynamic eth0:1",
        "fd09::100/128",
        "10.8.0.1/32 scope link",
        "10.7.0.0/16 via",
        "10.5.0.0/16 via",
        "blackhole",
        "fd07::/64",
    ];
    ip("address add 10.9.0.100/24 dev eth0");
    ip("route add 10.7.0.0/16 via 10.9.0.2 metric 7 proto 18");

    let may_take_over = Arc::new(AtomicBool::new(false));
    let gate = may_take_over.clone();
    let routers = VirtualRouters::start(Arc::new(move || gate.load(Ordering::Relaxed))).unwrap();
    routers.set(&single_instance_config(router));
    wait_for("the router waits for connection sync", || {
        routers.views().iter().any(|view| view.reasons.concat().contains("still syncing connections"))
    });
    assert!(!all().contains("10.9.0.100") && !all().contains("10.7.0.0"), "left over: {}", all());
    may_take_over.store(true, Ordering::Relaxed);
    wait_for_state(&routers, VrrpState::Master);
    let is_fully_configured =
        || Some(all()).is_some_and(|all| expected.iter().all(|text| all.contains(text)));
    assert!(is_fully_configured(), "{}", all());
    ip("address del 10.9.0.100/24 dev eth0");
    ip("route del 10.7.0.0/16");
    wait_for("the deleted address and route are restored", is_fully_configured);
    ip("link set eth0 down");
    wait_for_state(&routers, VrrpState::Fault);
    ip("link set eth0 up");
    wait_for("addresses and routes are restored after link up", is_fully_configured);
    routers.stop();
    assert!(expected.iter().all(|text| !all().contains(text)), "{}", all());
}

#[test]
fn routers_without_an_address_elect_a_master_needs_root() {
    let [_first, second] = hosts();
    let with = |priority| {
        single_instance_config(Instance {
            addresses: Vec::new(),
            version: 2,
            advert_ms: 1000,
            priority,
            ..instance("0.0.0.0")
        })
    };

    assert_eq!(with(1).check(), Ok(()));
    let lower = start(&with(100));
    second.enter().unwrap();

    let higher = start(&with(255));
    wait_for_state(&higher, VrrpState::Master);
    wait_for("the other router receives an advert", || {
        lower.views().iter().any(|view| view.master.is_some())
    });
    wait_for_state(&lower, VrrpState::Backup);
    higher.stop();
    wait_for_state(&lower, VrrpState::Master);
}

#[test]
fn address_owner_keeps_the_interface_address_on_stop_needs_root() {
    let _hosts = hosts();
    let routers = start(&single_instance_config(Instance { priority: 255, ..instance("10.9.0.1") }));
    wait_for_state(&routers, VrrpState::Master);
    routers.stop();

    let remaining = ip("-o -4 address show dev eth0");
    assert!(
        remaining.contains("10.9.0.1/24") && remaining.contains("forever") && remaining.lines().count() == 1,
        "{remaining}"
    );
}

#[test]
fn static_addresses_and_routes_follow_config_and_survive_stop_needs_root() {
    let _hosts = hosts();
    let static_address =
        |text| Address { prefix: 24, interface: Some("eth0".into()), ..Address::new(address(text)) };
    let route = Route { via: Some(address("10.8.0.2")), ..Route::new(address("10.7.0.0"), 16) };
    let static_addresses = vec![static_address("10.8.0.1"), static_address("10.6.0.1")];
    let routers =
        start(&VrrpConfig { static_addresses, static_routes: vec![route], ..VrrpConfig::default() });

    let has = |arguments| ip("route").contains(arguments);
    wait_for("the static addresses and route are added", || {
        has("10.7.0.0/16 via 10.8.0.2") && has("10.6.0.1")
    });
    routers.set(&VrrpConfig { static_addresses: vec![static_address("10.8.0.1")], ..VrrpConfig::default() });
    wait_for("one address and the route are removed", || !has("10.7.0.0") && !has("10.6.0.1"));
    routers.stop();
    assert!(has("10.8.0.1") && !ip("-4 address").contains("dynamic"), "{}", ip("address"));
}

#[test]
fn address_rejected_by_kernel_causes_fault_state_needs_root() {
    let _hosts = hosts();
    let mut router = instance("10.9.0.100");
    router.addresses[0].prefix = 33;

    let routers = start(&single_instance_config(router));
    wait_for_state(&routers, VrrpState::Fault);
    assert!(routers.views()[0].problems[0].starts_with("cannot add 10.9.0.100/33 on eth0"));
}

#[test]
fn virtual_mac_is_reachable_and_moves_on_failover_needs_root() {
    for (vip, mac) in [("10.9.0.100", "00:00:5e:00:01:33"), ("fd09::100", "00:00:5e:00:02:33")] {
        let [first, second] = hosts();
        let with = |priority| {
            single_instance_config(Instance { vmac: Some("vrrp.51".into()), priority, ..instance(vip) })
        };
        let routers = start(&with(100));

        wait_for_state(&routers, VrrpState::Master);
        let server = UdpSocket::bind((address(vip), 7)).unwrap();
        server.set_nonblocking(true).unwrap();
        second.enter().unwrap();

        let client = UdpSocket::bind(if vip.contains(':') { "[::]:0" } else { "0.0.0.0:0" }).unwrap();
        client.set_nonblocking(true).unwrap();
        wait_for("a reply arrives", || {
            let _ = client.send_to(b"?", (address(vip), 7));
            let _ = server.recv_from(&mut [0]).and_then(|(_, from)| server.send_to(b"!", from));
            client.recv(&mut [0]).is_ok()
        });
        assert!(ip(&format!("neighbour show {vip}")).contains(mac), "{}", ip("neighbour"));

        let higher = start(&with(150));
        wait_for_state(&higher, VrrpState::Master);
        first.enter().unwrap();
        wait_for("the first router becomes backup", || {
            routers.views()[0].state == VrrpState::Backup && !ip("link").contains(mac)
        });
    }
}

#[test]
fn scripts_files_and_processes_are_tracked_and_notify_scripts_run_in_order_needs_root() {
    let _hosts = hosts();
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let track = |object, weight| Track { object, weight, is_reversed: false };
    let tracks = vec![
        track(Tracked::Script("s".into()), 0),
        track(Tracked::File("f".into()), 2),
        track(Tracked::Process("p".into()), 10),
    ];

    let master = Some(shell(&format!("sleep 0.2; echo slow >> {}", path("told"))));
    let notify = NotifyScripts {
        master,
        any: Some(shell(&format!("echo $1 $2 $3 >> {}", path("told")))),
        ..NotifyScripts::default()
    };

    let script = TrackedScript::new(shell(&format!("test ! -e {}", path("broken"))));
    let arguments = ["cat", "-", &path("unique")];
    let process = TrackedProcess::new(arguments.map(str::to_owned).into());

    let routers = start(&VrrpConfig {
        scripts: [("s".into(), TrackedScript { interval_ms: 200, timeout_ms: Some(60_000), ..script })]
            .into(),
        files: [("f".into(), TrackedFile { path: path("number"), initial: Some(3), overwrites: false })]
            .into(),
        processes: [("p".into(), TrackedProcess { arguments: Some(ArgumentMatch::Exact), ..process })].into(),
        ..single_instance_config(Instance { tracks, notify, ..instance("10.9.0.100") })
    });

    wait_for_state(&routers, VrrpState::Master);
    let priority = |expected: u8| {
        wait_for(&format!("priority {expected}"), || routers.views()[0].effective_priority == expected);
    };

    priority(106);
    let running =
        ChildGuard(Command::new(arguments[0]).args(&arguments[1..]).stdin(Stdio::piped()).spawn().unwrap());
    priority(116);
    std::fs::write(path("number"), "-20\n").unwrap();
    priority(70);
    drop(running);
    priority(60);
    std::fs::write(path("broken"), "").unwrap();
    wait_for_state(&routers, VrrpState::Fault);
    routers.stop();

    let reported = || std::fs::read_to_string(path("told")).unwrap_or_default();
    wait_for("the last script has run", || reported().contains("STOP"));
    assert!(
        reported()
            .ends_with("INSTANCE V BACKUP\nslow\nINSTANCE V MASTER\nINSTANCE V FAULT\nINSTANCE V STOP\n"),
        "{}",
        reported()
    );
}
