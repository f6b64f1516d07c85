//! Tests of how valid files are interpreted.

use lvs_core::model::check::Probe;
use lvs_core::model::desired::DesiredConfig;
use lvs_core::model::{ForwardMethod, Timeouts, Tunnel, TunnelChecksum};

use crate::conf::{FILES, read, read_edited, text};

fn file(name: &str) -> DesiredConfig {
    read_edited(name, "", "").unwrap()
}

/// Lists the services, their servers with weights, and each check with its interval, timeout and failure threshold.
fn table(config: &DesiredConfig) -> Vec<String> {
    let mut lines = Vec::new();
    for desired in &config.services {
        let persistence = desired.service.persistence.map(|p| format!(" {}/{}", p.timeout_s, p.mask));
        let sorry = desired.sorry.map(|server| format!(" sorry {}", server.address));
        lines.push(format!(
            "{} {}{}{}",
            desired.service.key,
            desired.service.scheduler.name(),
            persistence.unwrap_or_default(),
            sorry.unwrap_or_default()
        ));

        for real in &desired.servers {
            let checks = real.checks.iter().map(|check| {
                format!(", {} {}/{}/{}", check.describe(), check.interval_ms, check.timeout_ms, check.fall)
            });
            lines.push(format!(
                "{} {} {}{}",
                real.server.address,
                real.server.forward.as_str(),
                real.server.weight,
                checks.collect::<String>()
            ));
        }
    }

    lines
}

fn assert_notices(config: &DesiredConfig, parts: &[&str]) {
    let all_match = config.notices.len() == parts.len()
        && config.notices.iter().zip(parts).all(|(notice, part)| notice.contains(part));
    assert!(all_match, "{:#?}", config.notices);
}

fn probe(config: &DesiredConfig, service: usize, check: usize) -> &Probe {
    &config.services[service].servers[0].checks[check].probe
}

#[test]
fn distribution_keepalived_conf_is_parsed() {
    let config = file("packaged.conf");
    let server =
        "10.9.1.1:443 Masq 0, HTTPS 10.9.1.1:443 / 6000/3000/4, HTTPS 10.9.1.1:443 /ready 6000/3000/4";
    assert_eq!(table(&config), ["TCP 10.9.0.5:443 rr 50/255.255.255.255 sorry 10.9.1.9:8443", server]);
    assert!(matches!(probe(&config, 0, 1), Probe::Http(http) if http.statuses == [(200, 204), (301, 301)]));

    let instance = &config.vrrp.instances[0];
    assert_eq!(
        (instance.password, instance.starts_as_master, instance.checks_addresses),
        (None, false, false)
    );
    assert_notices(
        &config,
        &[":3: notification_email has no effect", "vrrp_garp_interval", "with vrrp_strict", "nat_mask"],
    );
}

#[test]
fn vrrp_instances_and_sync_groups_are_parsed() {
    let config = file("kubernetes.conf");
    let instance = &config.vrrp.instances[0];
    let script = &config.vrrp.scripts["api"];
    assert_eq!(
        (instance.password, instance.preempts, instance.tracks[0].weight),
        (Some(*b"longer-t"), false, -60)
    );
    assert_eq!(script.script.args, ["/bin/sh", "-c", "exec 3</dev/null"]);
    assert_eq!(instance.notify.master.as_ref().unwrap().args, ["/bin/echo", "master", "two words"]);
    assert_notices(
        &config,
        &["first 8 bytes", ":9: VI_1: nopreempt conflicts with the weight of script api"],
    );
    assert_notices(&read_edited("kubernetes.conf", "weight -60", "").unwrap(), &["first 8 bytes"]);

    let config = file("gateway.conf");
    let [outside, inside] = &config.vrrp.instances[..] else { panic!() };
    assert_eq!((outside.advert_ms, outside.vmac.as_deref()), (250, Some("vrrp.1")));
    assert_eq!((inside.addresses[0].broadcast, inside.routes[0].table), (Some([10, 9, 1, 255].into()), 100));
    assert_eq!(config.vrrp.static_addresses[0].interface.as_deref(), Some("eth0"));
    assert_eq!(
        (config.sync.as_ref().unwrap().id, config.timeouts),
        (2, Some(Timeouts { tcp: 7200, tcp_fin: 0, udp: 60 }))
    );
    assert_notices(&config, &["inside: nopreempt has no effect with state MASTER"]);
    let old =
        read_edited("gateway.conf", "group {\n\t\toutside\n\t\tinside\n\t}", "outside\ninside").unwrap();
    assert_eq!(old.vrrp.groups[0].members, ["outside", "inside"]);
}

#[test]
fn unusual_configs_that_keepalived_accepts_are_accepted() {
    let cloud = read_edited("kubernetes.conf", "10.9.0.5/24 dev eth0 label eth0:1", "").unwrap();
    assert_eq!(cloud.vrrp.instances[0].addresses, []);
    assert_notices(&cloud, &["first 8 bytes", "nopreempt"]);

    let idle =
        read(&[("a", b"vrrp_instance V {\ninterface eth0\nvirtual_router_id 1\nstate EQUAL\n}")]).unwrap();
    assert_notices(&idle, &["V has no virtual_ipaddress"]);

    let config = read_edited("gateway.conf", "table 100", "dev eth1 onlink scope 200").unwrap();
    let route = &config.vrrp.instances[1].routes[0];
    assert_eq!((route.is_onlink, route.scope), (true, Some(200)));
    assert_eq!(read_edited("packaged.conf", "lb_algo rr", "quorum 0").unwrap().services[0].quorum, 1);
    assert!(read(&[("a", b"global_defs {\nrouter_id\n}")]).is_ok());
}

#[test]
fn lowercase_values_are_interpreted_as_in_keepalived() {
    let config = read_edited("gateway.conf", "state MASTER", "state master").unwrap();
    assert!(!config.vrrp.instances[1].starts_as_master);
    assert_notices(&config, &["state master has no effect, as in keepalived; did you mean MASTER?"]);

    let config = read_edited("kubernetes.conf", "PASS", "pass").unwrap();
    assert_eq!(config.vrrp.instances[0].password, None);

    let text = b"virtual_server 10.9.0.5 80 {\nprotocol tcp\nlb_kind dr\nreal_server 10.9.1.1 81\n}";
    let config = read(&[("a", text)]).unwrap();
    assert_eq!(table(&config), ["TCP 10.9.0.5:80 wlc", "10.9.1.1:81 Masq 1"]);
    assert_notices(&config, &["lb_kind dr has no effect"]);
}

#[test]
fn script_that_stops_keepalived_causes_a_notice() {
    for (command, script, expects_notice) in [
        ("/check", "if ! pidof nginx; then\n  systemctl stop keepalived.service\nfi", true),
        ("/bin/bash /check", "/etc/init.d/keepalived stop", true),
        ("/check", "kill $(cat /run/keepalived.pid)", true),
        ("pkill keepalived", "", true),
        ("/check", "# killall keepalived\nkillall -0 keepalived\n/etc/keepalived/web stop", false),
    ] {
        let file = text("kubernetes.conf").replace("/bin/sh -c 'exec 3</dev/null'", command);
        let config = read(&[("a", file.as_bytes()), ("check", script.as_bytes())]).unwrap();
        assert_eq!(
            config.notices[0].contains("appears to stop keepalived"),
            expects_notice,
            "{command}: {script}"
        );
    }
}

#[test]
fn groups_templates_and_plinth_keywords_are_parsed() {
    let config = file("resolvers.conf");
    let checks = "Tunnel 4, DNS 10.9.1.1:53 example.net 60000/5000/4, ping 10.9.1.1 60000/5000/2, UDP 10.9.1.1:53 60000/5000/2";
    assert_eq!(
        table(&config)[2..],
        ["UDP 10.9.0.4:53 mh", &format!("10.9.1.1:53 {checks}"), "FWM 7 mh", &format!("10.9.1.1:0 {checks}")]
    );
    let real = &config.services[0].servers[0];
    assert!(real.alpha && real.inhibit && config.services[0].service.flags.port);
    assert_eq!(
        real.server.forward,
        ForwardMethod::Tunnel(Tunnel::Gue { port: 5555, checksum: TunnelChecksum::None })
    );
    assert!(
        matches!(probe(&config, 0, 2), Probe::Udp(udp) if udp.payload == [0xab, 0x12, 15, 3] && udp.reply == Some(vec![(0xab, 255), (2, 15)]))
    );

    let config = file("templated.conf");
    assert_eq!(
        table(&config)[3..],
        [
            "TCP 10.9.0.5:587 wrr",
            "10.9.1.1:587 Route 5, script /bin/echo 60000/60000/1",
            "10.9.1.3:587 Route 5, script /bin/echo 60000/60000/1"
        ]
    );
    assert!(
        matches!(probe(&config, 1, 0), Probe::Script { script, sets_weight: true } if script.args[1..] == ["lb1", "1"])
    );
    assert_eq!(config.services[0].servers[0].checks, config.services[1].servers[0].checks);

    let config = file("storage.conf");
    let first = "10.9.1.1:3260 FullNat 1, iSCSI 10.9.1.1:3260 iqn.2026-01.net.example:disk 60000/5000/2, file /run/pause 500/5000/1";
    assert_eq!(
        table(&config)[1..],
        [first, "10.9.1.2:3261 FullNat 1, TCP 10.9.1.2:3261 60000/5000/2, SMTP 10.9.1.2:25 60000/5000/2"]
    );
    let desired = &config.services[0];
    assert_eq!(
        (
            desired.slow_start_ms,
            desired.drain_ms,
            desired.service.local_addresses.len(),
            desired.servers[0].checks[0].rise
        ),
        (30_000, 120_000, 2, 3)
    );
}

#[test]
fn ldirectord_configs_are_parsed() {
    let config = file("shop.cf");
    assert_eq!(
        table(&config),
        [
            "TCP 10.9.0.5:80 rr sorry 127.0.0.1:80",
            "10.9.1.1:80 Route 1, HTTP 10.9.1.1:80 /ok.html 1000/3000/1",
            "10.9.1.2:80 Route 3, HTTP 10.9.1.2:80 /alive.html 1000/3000/1"
        ]
    );
    assert!(
        config.auto_reloads && config.services[0].servers[0].alpha && !config.services[0].servers[0].inhibit
    );
    assert_notices(&config, &["logfile", ":18: scheduler is already set on line 17"]);
    assert_eq!(read_edited("shop.cf", "gate 3", "gate -w 3"), Ok(config));

    let config = file("mail.cf");
    assert_eq!(
        table(&config)[2..],
        [
            "10.9.1.2:25 Masq 2, maintenance 10.9.1.2:25 1000/5000/1, SMTP 10.9.1.2:25 or TCP 10000/30000/1",
            "TCP 10.9.0.5:993 wrr",
            "10.9.1.9:993 Tunnel 0, maintenance 10.9.1.9:0 1000/5000/1, IMAPS 10.9.1.9:993 10000/30000/3",
        ]
    );
    let server = config.services[0].servers[0].server;
    assert_eq!(
        (&*table(&config)[0], server.lower, server.upper),
        ("TCP 10.9.0.5:25 wrr 600/255.255.255.0", 50, 100)
    );
    assert!(
        matches!(probe(&config, 0, 0), Probe::Maintenance(paths) if paths.len() == 6 && paths[4] == "/etc/ha.d/off/r1:25")
    );

    let config = file("marks.cf");
    assert!(
        matches!(probe(&config, 0, 0), Probe::Script { script, .. } if script.args[1..] == ["1", "0", "10.9.1.1", "0"])
    );
    assert_eq!(table(&config)[2], "UDP [2001:db8::5]:53 wrr sorry [::1]:53");
    assert!(
        matches!(probe(&config, 1, 0), Probe::Dns(dns) if dns.name == "5.0.9.10.in-addr.arpa" && !dns.over_tcp)
    );
    assert_eq!(
        table(&config)[5..],
        [
            "10.9.1.1:3307 Masq 1, MySQL 10.9.1.1:3307 10000/30000/1",
            "TCP 10.9.0.5:8000 wrr",
            "10.9.1.1:8000 Route 1"
        ]
    );
    assert_notices(&config, &["are not checked", "only NAT changes the port"]);
}

#[test]
fn perl_regular_expressions_are_translated() {
    for (perl, matching, non_matching) in [
        (r#"{"a":"#, r#"{"a":1}"#, "a"),
        (r"^OK$", "OK\n", "OK\n\n"),
        (r"\<b\>\ [\w-.]{2}\/", "<b> -./", "b ab/"),
        (r"(?i)\Qa.b\E[]x[]", "A.B[", "axb["),
    ] {
        let config = read_edited("shop.cf", r##"{"state":"#1"}"##, perl).unwrap();
        let Probe::Http(http) = probe(&config, 0, 0) else { panic!() };
        let pattern = regex_lite::Regex::new(&http.text.as_ref().unwrap().pattern).unwrap();
        assert!(pattern.is_match(matching) && !pattern.is_match(non_matching), "{perl} as {pattern}");
    }
}

#[test]
fn conditional_lines_apply_only_to_the_named_host() {
    let other = text("templated.conf").replace("lb1", "main");
    let weight = |config: &DesiredConfig| config.services[0].servers[0].server.weight;
    let config = read(&[("a", other.as_bytes())]).unwrap();
    assert_eq!(weight(&config), 6);
    assert_notices(&config, &["/a:2: no @ condition names this host (lb1)"]);
    assert_eq!(weight(&read(&[("a", format!("$_INSTANCE=main\n{other}").as_bytes())]).unwrap()), 5);

    let first = read_edited("templated.conf", "$SERVER= \\\n", "$SERVER= \\\n@main ops \\\n").unwrap();
    assert_eq!(table(&first), table(&file("templated.conf")));
}

#[test]
fn include_expands_globs_in_sorted_order() {
    let service = |port: u16| format!("virtual_server 10.9.0.5 {port} {{\nprotocol TCP\ninclude ../pool\n}}");
    let main = "include conf.d/*.{conf,on}\ninclude none/*\n";
    let a = service(1);
    let b = service(2);
    let files = [
        ("main", main),
        ("conf.d/b.conf", &b),
        ("conf.d/a.conf", &a),
        ("conf.d/.a.conf", "x"),
        ("conf.d/a.conf~", "x"),
        ("conf.d/../pool", "real_server 10.9.1.1"),
    ];

    let config = read(&files.map(|(name, text)| (name, text.as_bytes()))).unwrap();
    assert_eq!(
        table(&config),
        ["TCP 10.9.0.5:1 wlc", "10.9.1.1:1 Masq 1", "TCP 10.9.0.5:2 wlc", "10.9.1.1:2 Masq 1"]
    );
    assert_eq!(config.services[1].location, "/conf.d/b.conf:1");
    assert_notices(&config, &["matches no file"]);
}

#[test]
fn encoding_and_line_endings_do_not_affect_parsing() {
    for (name, _) in FILES {
        let text = text(name);
        for bytes in [
            format!("\u{feff}{}", text.replace('\n', "\r\n")).into_bytes(),
            text.replace('\n', "\r").into_bytes(),
            text.replace('\n', " \t\n").trim_end().into(),
            text.replace("\n  ", "\n\u{a0}\u{a0}").into_bytes(),
            format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
            [text.as_bytes(), b"# f\xfcr alle\n"].concat(),
        ] {
            assert_eq!(read(&[(name, &bytes)]), Ok(file(name)), "{name}");
        }
    }
}

#[test]
fn prefix_lengths_remarks_and_unused_scripts_are_accepted() {
    let file = |prefix: &str, remark: &str, script: &str| {
        let text = format!(
            "vrrp_instance V {{ {remark};interface eth0;virtual_router_id 7;priority 90 {remark};nopreempt {remark};\
             unicast_src_ip fd00::1{prefix};unicast_peer {{;fd00::2{prefix} {remark};}};virtual_ipaddress {{;fd00::80/64 preferred_lft 0;}};}};\
             virtual_server 10.0.0.80{prefix} 80 {{;protocol TCP;real_server 10.0.1.1{prefix} 80 {{;}};}};{script}"
        );
        read(&[("a.conf", text.replace(';', "\n").as_bytes())]).map(|config| (config.vrrp, config.services))
    };

    let plain = file("", "", "").unwrap();
    let broken = "vrrp_script old {;script \"</dev/tcp/missing/25\";};";
    assert!(plain.0.instances[0].addresses[0].is_deprecated);
    assert_eq!(file("/24", "//lower priority", broken).unwrap(), plain);

    let tracked = format!("{broken}vrrp_sync_group G {{;group {{;V;}};track_script {{;old;}};}}");
    assert!(file("", "", &tracked).unwrap_err().contains("not run by a shell"));
}

#[test]
fn settings_that_do_not_apply_to_their_block_are_reported() {
    let service = |address: &str, lines: &str| {
        format!("virtual_server {address} 80 {{;protocol TCP;{lines};real_server 10.0.1.1 80 {{;}};}}")
    };
    let web = |lines| service("10.0.0.80", lines);

    let router = |lines: &str| {
        format!(
            "vrrp_instance V {{;interface eth0;virtual_router_id 7;virtual_ipaddress {{;10.0.0.80;}};{lines};}}"
        )
    };

    let notices = |text: &str| read(&[("a.conf", text.replace(';', "\n").as_bytes())]).unwrap().notices;
    for (text, expected) in [
        (service("0.0.0.0", ""), "matches no packets"),
        (web("lb_algo rr;sh-port"), "a scheduler flag has no effect"),
        (web("lb_algo sh;slow_start 9"), "slow_start has no effect"),
        (web("local_address 10.0.1.9"), "local_address has no effect"),
        (web("ip_family inet6"), "ip_family has no effect"),
        (
            web("persistence_timeout 0;persistence_granularity 255.0.0.0"),
            "persistence_granularity has no effect",
        ),
        (web("sorry_server 10.0.1.7 80;sorry_server 10.0.1.8 80"), "sorry_server 10.0.1.7:80 has no effect"),
        (router("check_unicast_src"), "check_unicast_src has no effect"),
        (router("unicast_peer {;10.0.0.0/24;}"), "only that single address is a peer"),
    ] {
        assert!(
            matches!(&notices(&text)[..], [notice] if notice.contains(expected)),
            "{text}: {:?}",
            notices(&text)
        );
    }

    let applicable = [
        web("lb_algo mh;mh-port;lb_kind FNAT;local_address 10.0.1.9;ip_family inet"),
        router("check_unicast_src;unicast_peer {;10.0.0.2;}"),
    ];

    assert_eq!(notices(&applicable.join(";")), [""; 0]);
}
