//! Tests with files of the shape that OpenStack's Neutron and Octavia generate, and with the options of the `keepalived` command.

use lvs_core::conf::InMemoryHost;
use lvs_core::model::desired::{DesiredConfig, KeepalivedOptions, KeepalivedPart};
use lvs_core::model::vrrp::Rule;

/// A Neutron HA router. In all of these texts, `;` stands for a line break.
const ROUTER: &str = "global_defs {;notification_email_from neutron@openstack.local;router_id neutron;};\
    vrrp_script ha_health_check_7 {;script \"/routers/a/check.sh\";interval 5;fall 2;rise 2;};\
    vrrp_instance VR_7 {;state BACKUP;interface ha-1;virtual_router_id 7;priority 50;garp_master_delay 60;nopreempt;advert_int 2;\
    authentication {;auth_type PASS;auth_pass secret;};track_interface {;ha-1;};virtual_ipaddress {;169.254.0.7/24 dev ha-1;};\
    virtual_ipaddress_excluded {;192.0.2.9/24 dev qg-1 no_track;fe80::9/64 dev qg-1 scope link no_track;};\
    virtual_routes {;0.0.0.0/0 via 192.0.2.1 dev qg-1 no_track protocol static;198.51.100.0/24 dev qg-1 scope link no_track protocol static;};\
    track_script {;ha_health_check_7;};}";

/// The VRRP file of an Octavia amphora with two virtual addresses.
const AMPHORA: &str = "vrrp_script check_script {;script /octavia/check.sh;interval 5;fall 2;rise 2;};\
    vrrp_instance 3f2a {;interface eth1;virtual_router_id 1;priority 100;nopreempt;accept;garp_master_refresh 5;\
    garp_master_refresh_repeat 2;advert_int 1;authentication {;auth_type PASS;auth_pass 1a2b3c4;};\
    unicast_src_ip 10.0.0.1;unicast_peer {;10.0.0.2;};virtual_ipaddress {;10.0.0.5;};virtual_ipaddress_excluded {;2001:db8::5;};\
    virtual_routes {;10.0.0.0/24 dev eth1 src 10.0.0.5 scope link table 1;default via 10.0.0.254 dev eth1 onlink table 1;\
    10.7.0.0/16 dev eth1 gateway 10.0.0.253 onlink table 1;2001:db8::/64 dev eth1 src 2001:db8::5 scope link table 1;};\
    virtual_rules {;from 10.0.0.5/32 table 1 priority 100;from 2001:db8::5/128 table 1 priority 100;};track_script {;check_script;};}";

/// The file of an Octavia UDP listener.
const LISTENER: &str = "# Configuration for Listener 1;net_namespace amphora-haproxy;virtual_server_group ipv4-group {;10.0.0.5 53;};\
    virtual_server group ipv4-group {;lb_algo wrr;lb_kind NAT;protocol UDP;persistence_timeout 360;\
    persistence_granularity 255.255.255.255;delay_loop 30;delay_before_retry 30;retry 3;\
    real_server 10.1.0.1 53 {;weight 13;uthreshold 98;MISC_CHECK {;misc_path \"/octavia/udp.sh 10.1.0.1 53\";misc_timeout 31;};};\
    real_server 10.1.0.2 53 {;weight 1;HTTP_GET {;url {;path /;status_code 200;};connect_ip 10.1.0.2;connect_port 80;connect_timeout 5;};};\
    real_server 10.1.0.3 53 {;weight 1;TCP_CHECK {;connect_ip 10.1.0.3;connect_port 80;connect_timeout 5;};};};\
    virtual_server_group ipv6-group {;2001:db8::5 53;};virtual_server group ipv6-group {;lb_algo sh;lb_kind NAT;protocol UDP;\
    persistence_timeout 360;persistence_granularity 128;real_server 2001:db8:1::1 53 {;weight 1;};}";

fn read_with(text: &str, options: &KeepalivedOptions) -> Result<DesiredConfig, String> {
    let mut host = InMemoryHost { hostname: "lb1".into(), ..InMemoryHost::default() };
    host.files.insert("/a.conf".into(), text.replace(';', "\n").into());
    lvs_core::conf::read_for_keepalived("/a.conf", options, &mut host).map_err(|error| error.to_string())
}

fn read(text: &str) -> Result<DesiredConfig, String> {
    read_with(text, &KeepalivedOptions::default())
}

#[track_caller]
fn assert_only_notice(config: &DesiredConfig, part: &str) {
    assert!(matches!(&config.notices[..], [notice] if notice.contains(part)), "{:?}", config.notices);
}

#[test]
fn neutron_router_does_not_track_its_gateway_interface() {
    let config = read(ROUTER).unwrap();
    let instance = &config.vrrp.instances[0];
    let tracked: Vec<_> =
        instance.addresses.iter().chain(&instance.excluded).map(|address| address.tracks_interface).collect();

    assert_eq!(tracked, [true, false, false]);
    let routes: Vec<_> =
        instance.routes.iter().map(|route| (route.prefix, route.protocol, route.tracks_interface)).collect();
    assert_eq!(routes, [(0, 4, false), (24, 4, false)]);
    assert_only_notice(&config, "notification_email_from has no effect");
}

#[test]
fn octavia_amphora_has_source_rules_and_host_routes() {
    let config = read(AMPHORA).unwrap();
    let instance = &config.vrrp.instances[0];
    let rule = |ip: &str, prefix| {
        let from = Some((ip.parse().unwrap(), prefix));
        Rule { is_v6: prefix == 128, from, table: 1, priority: 100, ..Rule::default() }
    };

    assert_eq!(instance.rules, [rule("10.0.0.5", 32), rule("2001:db8::5", 128)]);
    assert_eq!((instance.routes[2].via, instance.routes[2].table), (Some([10, 0, 0, 253].into()), 1));
    assert_only_notice(&config, "gateway means via");
}

#[test]
fn octavia_listener_names_its_namespace() {
    let config = read(LISTENER).unwrap();
    assert_eq!(config.namespace.as_deref(), Some("amphora-haproxy"));

    let services: Vec<_> = config
        .services
        .iter()
        .map(|desired| (desired.service.key.to_string(), desired.servers.len()))
        .collect();

    assert_eq!(services, [("UDP 10.0.0.5:53".into(), 3), ("UDP [2001:db8::5]:53".into(), 1)]);
    assert_eq!(config.notices, [""; 0]);
    assert!(read(&LISTENER.replace("UDP", "SCTP")).unwrap_err().contains("SCTP"));
    assert!(read("net_namespace ../x").unwrap_err().contains("expected a name that `ip netns` lists"));
}

#[test]
fn rules_get_default_priorities_and_unsupported_selectors_are_rejected() {
    let config = read("static_rules {;from all fwmark 0x10/0xf0 iif eth0 lookup 7;inet6 oif eth1;}").unwrap();
    let first = Rule {
        mark: Some((16, 240)),
        input_interface: Some("eth0".into()),
        table: 7,
        priority: 16_384,
        ..Rule::default()
    };

    let second = Rule {
        is_v6: true,
        output_interface: Some("eth1".into()),
        table: 254,
        priority: 16_383,
        ..Rule::default()
    };

    assert_eq!(config.vrrp.static_rules, [first, second]);
    for (rule, message) in [
        ("from 10.0.0.1 to ::1", "not in the same address family"),
        ("not from 10.0.0.1", "not supported in a rule"),
    ] {
        let error = read(&format!("static_rules {{;{rule};}}")).unwrap_err();
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn command_options_select_the_parts_and_the_conditions() {
    let text = format!("{LISTENER};{}", ROUTER.replace("priority 50", "@lb1 priority 50;@a.b priority 60"));
    let summary = |config_id: Option<&str>, only| {
        let config =
            read_with(&text, &KeepalivedOptions { config_id: config_id.map(Into::into), only }).unwrap();
        (config.vrrp.instances.first().map(|instance| instance.priority), config.services.len())
    };

    assert_eq!(summary(None, None), (Some(50), 2));
    assert_eq!(summary(Some("a.b"), Some(KeepalivedPart::Vrrp)), (Some(60), 0));
    assert_eq!(summary(None, Some(KeepalivedPart::VirtualServers)), (None, 2));
}
