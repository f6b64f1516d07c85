//! Files in DRBD 9 syntax.

use super::{NO_LOCAL_ADDRESS, parse_config, problems, two_host_resource};
use crate::conf::options::{DiskOptions, NetOptions};
use crate::conf::{Configuration, LocalHost, dump};

/// The addresses, and the effective options that differ from the defaults, of the first resource on its first host.
fn summary(all: &Configuration) -> String {
    let resource = &all.resources[0];
    let host = &resource.hosts[0];
    let mut words: Vec<String> =
        resource.hosts.iter().map(|host| format!("{}:{}", host.address.ip, host.address.port)).collect();
    let net = all.net_options(resource, host).differences_from(&NetOptions::default());
    let disk =
        all.disk_options(resource, &host.volumes[0], &|_| None).differences_from(&DiskOptions::default());

    words.extend(net.iter().chain(&disk).map(|(spec, value)| format!("{}={value}", spec.name)));
    words.extend(all.quorum(resource).map(|_| "quorum".to_owned()));
    words.extend(resource.diskless_hosts.iter().map(|name| format!("diskless={name}")));

    words.join(" ")
}

#[test]
fn files_from_guides_are_read_and_survive_a_dump() {
    let cases: Vec<&str> = include_str!("drbd9_files.txt").split("\n== ").skip(1).collect();
    assert_eq!(cases.len(), 18);

    for case in cases {
        let (name, rest) = case.split_once('\n').unwrap();
        let (text, expected) = rest.split_once("=> ").unwrap();
        let mut expected = expected.trim_end().split("\n!! ");
        let parsed = parse_config(text).unwrap_or_else(|problems| panic!("{name}: {problems:#?}"));
        let found = summary(&parsed.configuration);

        assert_eq!(Some(found.as_str()), expected.next(), "{name}");
        let expected: Vec<&str> = expected.collect();
        assert_eq!(parsed.warnings.len(), expected.len(), "{name}: {:#?}", parsed.warnings);

        for (warning, part) in parsed.warnings.iter().zip(expected) {
            assert!(warning.message.contains(part), "{name}: {warning}");
        }

        let printed =
            dump(&parsed.configuration, &LocalHost { name: "alice", has_address: NO_LOCAL_ADDRESS });
        assert_eq!(summary(&parse_config(&printed).unwrap().configuration), found, "{name}");
    }
}

#[test]
fn what_two_nodes_cannot_do_is_refused() {
    for (inside, expected) in [
        (
            "on carol { address 10.1.1.33:7789; } connection-mesh { hosts alice bob carol; }",
            "resource r has 3 replicas, but Plinth replicates between exactly two hosts",
        ),
        ("options { quorum all; }", "quorum 'all' is not supported: expected off, majority, 1 or 2"),
        ("options { quorum 3; }", "quorum '3' is not supported"),
        ("options { quorum-minimum-redundancy 2; }", "supported only with the value off"),
        ("net { transport rdma; }", "DRBD 9's transport is supported only with the value tcp"),
        ("net { tls; }", "DRBD 9's tls is supported only with the value no"),
        ("connection { host alice; host dave; }", "resource r has no host 'dave'"),
        ("connection { host alice; }", "expected exactly two host lines"),
        ("connection { host alice; host alice; }", "no connection between its two hosts with disks"),
        ("connection-mesh { hosts alice; }", "no connection between its two hosts with disks"),
        ("connection-mesh { hosts alice bob; } connection { host alice; host bob; }", "duplicate connection"),
        ("connection { host alice; host bob via proxy on p { } }", "via is not supported"),
        ("connection { host alice; host bob; volume 4 { disk { c-min-rate 1; } } }", "has no volume 4"),
        ("node-id 0;", "it belongs in an `on` or `floating` section"),
    ] {
        let found = problems(&two_host_resource("r", 0, inside));
        assert!(found[0].contains(expected), "{inside}: {found:#?}");
    }

    let with_hosts = |alice: &str, bob: &str| {
        let text = two_host_resource("r", 0, "");
        let text = text.replace("on alice {", &format!("on alice {{ {alice}"));
        problems(&text.replace("on bob {", &format!("on bob {{ {bob}"))).join("\n")
    };

    assert!(with_hosts("node-id 1;", "node-id 1;").contains("duplicate node-id 1"));
    assert!(with_hosts("node-id 32;", "").contains("expected a node ID from 0 to 31"));
    assert!(with_hosts("disk none;", "").contains("needs two hosts with disks, but has 1"));
}
