use proptest::prelude::*;

use crate::conf::options::{OptionSection, Protocol};
use crate::conf::*;

mod drbd9;

const NO_LOCAL_ADDRESS: &dyn Fn(&str) -> bool = &|_| false;

fn source(name: &str, text: &str) -> SourceFile {
    SourceFile { name: name.into(), text: text.into() }
}

fn parse_config(text: &str) -> Result<ParsedConfig, Vec<String>> {
    let read = read(source("/f", text), &mut |pattern, _| Err(format!("no {pattern}").into()));
    read.map_err(|problems| problems.iter().map(ToString::to_string).collect())
}

fn problems(text: &str) -> Vec<String> {
    parse_config(text).expect_err(text)
}

/// Returns a resource with two hosts, with `extra` inserted in its body.
fn two_host_resource(name: &str, number: u16, extra: &str) -> String {
    format!(
        "resource {name} {{ device minor {number}; disk /dev/sd{number}; meta-disk internal; {extra}\n\
         on alice {{ address 10.1.1.31:{port}; }} on bob {{ address 10.1.1.32:{port}; }} }}\n",
        port = 7789 + number
    )
}

#[test]
fn options_are_inherited_from_common() {
    let text = "common { protocol B; disk { resync-rate 10M; al-extents 200; } }\n".to_owned()
        + &two_host_resource(
            "a",
            0,
            "net { timeout 30; after-sb-0pri discard-node-bob; } disk { al-extents 300; }",
        )
        + &two_host_resource("b", 1, "disk { resync-after a; } syncer { rate 1M; verify-alg md5; }");

    let all = parse_config(&text).unwrap().configuration;
    let a = all.resource("a").unwrap();
    let b = all.resource("b").unwrap();
    let alice = &a.hosts[0];
    let bob = &a.hosts[1];
    let net = all.net_options(a, alice);

    assert_eq!(
        (net.protocol, net.timeout_tenths, net.after_sb_0pri.word()),
        (Protocol::B, 30, "discard-remote")
    );
    assert_eq!(all.net_options(a, bob).after_sb_0pri.word(), "discard-local");

    let node = LocalHost { name: "alice", has_address: NO_LOCAL_ADDRESS };
    let find_local_host = |resource: &ResourceSection| node.host(resource).cloned();
    let disk = all.disk_options(b, &b.hosts[0].volumes[0], &find_local_host);
    assert_eq!((disk.resync_rate_kib_per_second, disk.al_extents, disk.resync_after), (1024, 200, Some(0)));
    assert_eq!(all.net_options(b, alice).verify_alg, "md5");
    assert_eq!(all.disk_options(a, &alice.volumes[0], &find_local_host).al_extents, 300);
    assert_eq!(node.peer(a, None).map(|host| host.address.ip.as_str()), Ok("10.1.1.32"));
}

#[test]
fn all_errors_are_reported_in_one_pass() {
    let text =
        "global { usage-cout no; }\ncommon {\n net { timout 3; timeout 601; ping-int }\n}\nresorce r { }\n";
    assert_eq!(
        problems(text),
        [
            "/f:1: unknown option 'usage-cout' in global; did you mean usage-count?",
            "/f:3: missing ';' after 'ping-int'",
            "/f:3: unknown option 'timout' in net; did you mean timeout?",
            "/f:3: invalid value for timeout: expected a number from 1 to 600 (tenths of a second), found '601'",
            "/f:3: ping-int: expected a number from 1 to 120 (seconds)",
            "/f:5: unknown top-level keyword 'resorce'; did you mean resource?",
        ]
    );
}

#[test]
fn misplaced_keywords_are_reported() {
    for (inside, expected) in [
        ("net { resync-rate 3; }", "/f:1: resync-rate belongs in the disk section, not in net"),
        ("net { on alice { } }", "/f:1: unknown option 'on' in net; is a } missing before it?"),
        ("timeout 3;", "/f:1: timeout belongs in net { ... }"),
        ("net { timeout 3\n ping-int 5; }", "/f:1: missing ';' between '3' and 'ping-int'"),
        ("net { } net { }", "/f:1: duplicate net in r; first defined on line 1"),
        ("device /dev/drbd3;", "/f:1: duplicate device for volume 0"),
        (
            "volume 1 { device minor 3; disk /dev/x; meta-disk internal; }",
            "/f:2: resource r mixes numbered volumes with an unnumbered one; put each volume in a volume N { ... } section",
        ),
        (
            "net { protocol A; allow-two-primaries; }",
            "/f:1: resource r sets allow-two-primaries, which requires protocol C, but /f:1 sets protocol A",
        ),
        (
            "startup { become-primary-on both; }",
            "/f:1: resource r has become-primary-on both, which requires allow-two-primaries in the net section",
        ),
        (
            "startup { become-primary-on bop; }",
            "/f:1: become-primary-on bop: resource r has no such host; did you mean bob?",
        ),
        (
            "net { after-sb-0pri discard-node-carol; }",
            "/f:1: discard-node-carol: resource r has no host carol",
        ),
        ("disk { resync-after r; }", "/f:1: resync-after r: circular dependency; r would wait for itself"),
    ] {
        let found = problems(&two_host_resource("r", 0, inside));
        assert!(found.contains(&expected.to_owned()), "{inside}: {found:#?}");
    }
}

#[test]
fn diagnostics_never_quote_the_shared_secret() {
    for (text, expected) in [
        ("net { shared-secret SECRET+a==; } }", "the shared secret must be in double quotes, because"),
        ("net { shared-secret [SECRET]; } }", "the shared secret must be in double quotes"),
        ("net { shared-secret \"SECRET;\n} }", "the shared secret has no closing quote"),
        ("net { shared-secret \"SECRET\" } }", "missing ';' after the shared secret"),
        ("net { shared-secret \"SECRET\"\n timeout 3; } }", "missing ';' after the shared secret"),
        ("net { shared-secret SECRET-a SECRET-b; } }", "if it contains spaces, put it in double quotes"),
        ("net { shared-secret SECRET { } } }", "expected ';' after the shared secret"),
        ("net { shared-secret SECRET", "unexpected end of file after the shared secret"),
        ("net { shared-secret=SECRET; } }", "'shared-secret...' must be in double quotes"),
        ("net { timeout 3\n shared-secret SECRET+a; } }", "missing ';' between '3' and 'shared-secret'"),
        (
            "net { verify-alg \"md5; shared-secret SECRET;\n} }",
            "'\"md5; shared-secret...' has no closing quote",
        ),
        ("net { verify-alg \"md5; shared-secret \"SECRET\";\n} }", "the shared secret has no closing quote"),
        (
            "startup { become-primary-on a\n shared-secret SECRET; } }",
            "missing ';' between 'shared-secret' and",
        ),
    ] {
        let found = problems(&format!("resource r {{ {text}")).join("\n");
        assert!(found.contains(expected) && !found.contains("SECRET"), "{text}: {found}");
    }
    // The next statement is quoted as usual.
    assert_eq!(
        problems("common { net { shared-secret SECRET; timeout 3 4; } }"),
        ["/f:1: missing ';' between '3' and '4'"]
    );
}

#[test]
fn resources_cannot_share_minors_disks_or_addresses() {
    let two = |a: &str, b: &str| format!("resource r {{ {a} }}\nresource s {{ {b} }}");
    let host = |minor: u32, disk: &str, meta: &str, address: &str| {
        format!("on alice {{ device minor {minor}; disk {disk}; meta-disk {meta}; address {address}; }}")
    };
    let first = host(0, "/dev/a", "/dev/m[0]", "10.0.0.1:1");

    for (second, expected) in [
        (host(0, "/dev/b", "internal", "10.0.0.1:2"), "minor 0 on alice"),
        (host(1, "/dev/a", "internal", "10.0.0.1:2"), "the disk /dev/a on alice"),
        (host(1, "/dev/b", "/dev/m[0]", "10.0.0.1:2"), "metadata slot 0 of /dev/m on alice"),
        (host(1, "/dev/b", "/dev/a", "10.0.0.1:2"), "the disk /dev/a on alice"),
        (host(1, "/dev/b", "internal", "10.0.0.1:1"), "the address ipv4 10.0.0.1:1"),
    ] {
        let expected =
            format!("/f:2: resource s cannot use {expected}: it is already used by resource r at /f:1");
        assert_eq!(problems(&two(&first, &second)), [expected]);
    }

    assert!(parse_config(&two(&first, &host(1, "/dev/b", "/dev/m[1]", "10.0.0.1:2"))).is_ok());
}

#[test]
fn each_file_is_included_only_once() {
    let mut included = Vec::new();
    let read = read(source("/etc/drbd.conf", "include \"d/*.res\"; include x;"), &mut |pattern, from| {
        included.push(format!("{from}: {pattern}"));
        Ok(vec![source("/etc/d/a.res", "include a.res;\n\nresource a { }")])
    });

    let all = read.unwrap().configuration;
    assert_eq!(all.resources.len(), 1);
    assert_eq!(all.resources[0].location.to_string(), "/etc/d/a.res:3");
    assert_eq!(included, ["/etc/drbd.conf: d/*.res", "/etc/d/a.res: a.res", "/etc/drbd.conf: x"]);
    assert_eq!(problems("include x;"), ["/f:1: include x: no x"]);
}

#[test]
fn stacked_resource_uses_the_local_lower_device() {
    let below = "resource low { disk /dev/a; meta-disk internal; on alice { device minor 1; address 10.0.0.1:1; } \
                 on bob { device minor 2; address 10.0.0.2:1; } }";
    let above = "resource up { device /dev/drbd9; stacked-on-top-of low { address 10.0.0.9:1; } \
                 on carol { disk /dev/b; meta-disk internal; address 10.0.0.3:1; } }";
    let all = parse_config(&format!("{above}\n{below}")).unwrap().configuration;
    let disk = |all: &Configuration| all.resources[0].hosts[0].volumes[0].disk.clone();

    assert_eq!(
        (disk(&all).as_str(), disk(&all.clone().resolved_for_host("bob")).as_str()),
        ("/dev/drbd1", "/dev/drbd2")
    );

    let node = |name| LocalHost { name, has_address: NO_LOCAL_ADDRESS };
    assert!(node("bob").is_stacked(&all.resources[0]) && !node("carol").is_stacked(&all.resources[0]));
    assert_eq!(
        problems(above),
        ["/f:1: cannot stack up on low: it does not exist, has no hosts, or is itself stacked"]
    );
}

#[test]
fn dump_round_trips_through_the_parser() {
    let text = "global { usage-count no; }\r\ncommon { handlers { fence-peer \"/x \\\"y\\\"\"; } }\r\n"
        .to_owned()
        + &two_host_resource(
            "\"a b\"",
            0,
            "net { allow-two-primaries; no-tcp-cork; } startup { become-primary-on both; }",
        )
        + &two_host_resource("b", 1, "")
            .replace("on bob { address 10.1.1.32:7790; }", "floating ipv6 [fd00::1]:7790;");

    let all = parse_config(&text).unwrap().configuration;
    let node = LocalHost { name: "alice", has_address: NO_LOCAL_ADDRESS };
    let printed = dump(&all, &node);
    assert!(
        printed.contains("        allow-two-primaries yes;\n        tcp-cork          no;\n"),
        "{printed}"
    );
    assert_eq!(
        dump(&parse_config(&printed).unwrap().configuration, &node).replace(char::is_numeric, ""),
        printed.replace(char::is_numeric, "")
    );
    assert!(dump_xml(&all).contains("<option name=\"fence-peer\" value=\"/x &quot;y&quot;\"/>"));
}

fn word() -> impl Strategy<Value = String> {
    let known = OptionSection::ALL.iter().flat_map(|s| s.options().iter().map(|spec| spec.name.to_owned()));
    let words = "global common resource r on alice bob { } { } ; ; ; [ ] : \" # \n device minor 0 1 disk /dev/a meta-disk \
                 internal volume address 10.0.0.1:1 ipv6 [::1]:2 net startup proxy plugin yes no skip include floating \
                 stacked-on-top-of syncer 10M connection connection-mesh host hosts path node-id none port quorum";
    let all: Vec<String> = words.split(' ').map(str::to_owned).chain(known).collect();

    prop::sample::select(all)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(400) })]

    #[test]
    fn arbitrary_text_is_parsed_or_rejected(words in prop::collection::vec(word(), 0..60)) {
        if let Err(found) = parse_config(&words.join(" ")) {
            prop_assert!((1..=PROBLEMS_MAX + 1).contains(&found.len()));
        }
    }

    #[test]
    fn quoted_strings_round_trip(text in "[^\\n]{0,20}") {
        let all = parse_config(&two_host_resource("r", 0, &format!("handlers {{ pri-lost {}; }}", quoted(&text)))).unwrap().configuration;
        prop_assert_eq!(all.handler(&all.resources[0], "pri-lost"), Some(text));
    }
}
