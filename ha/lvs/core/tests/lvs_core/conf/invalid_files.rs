//! Tests of the position and reason reported for invalid files.

use crate::conf::{read, read_edited};

/// Each row has a valid file, the text to replace, its replacement, and part of the expected error.
#[rustfmt::skip]
const INVALID_EDITS: &[(&str, &str, &str, &str)] = &[
    ("packaged.conf", "priority", "prioriti", ":18:5: unknown keyword \"prioriti\" in vrrp_instance; did you mean priority?"),
    ("packaged.conf", "priority 100", "priority 300", ":18:14: priority: invalid value \"300\": expected an integer from 1 to 255"),
    ("packaged.conf", "priority 100", "priority 100 50", ":18:18: priority: unexpected extra value \"50\""),
    ("packaged.conf", "1111\n    }", "1111", ":20:20: this { has no matching }"),
    ("packaged.conf", "advert_int 1", "}", "unmatched }; judging by its indentation, the extra one is at /packaged.conf:19"),
    ("packaged.conf", "lb_algo rr", "lb_algo wr", ":31:13: lb_algo: invalid value \"wr\": expected one of rr, wrr"),
    ("packaged.conf", "8443\n", "8443\n}\nreal_server 10.9.1.2 {\n", "real_server belongs in virtual_server, not in the top level"),
    ("packaged.conf", "10.9.1.1 443", "10.9.1.1:443", "with a space: 10.9.1.1 443"),
    ("packaged.conf", "10.9.1.1 443", "2001:db8::1 443", "only a tunnel can reach it"),
    ("packaged.conf", "protocol TCP", "protocol SCTP", "expected one of TCP, UDP"),
    ("packaged.conf", "nat_mask", "persistence_engine", "persistence_engine is not supported"),
    ("packaged.conf", "digest 0", "digest ", "invalid MD5 digest"),
    ("packaged.conf", "status_code", "regex \"a(?!b)\" #", "unsupported regular expression"),
    ("packaged.conf", "auth_type PASS", "auth_type AH", "AH is not supported"),
    ("kubernetes.conf", "    api\n", "    apo\n", ":25:5: script apo is not defined; did you mean api?"),
    ("kubernetes.conf", "nopreempt", "no_accept", "no_accept is not supported"),
    ("kubernetes.conf", "/bin/sh -c", "[[ -f /down ]] &&", "the command is not run by a shell"),
    ("kubernetes.conf", "\" root", "\" master", "user master does not exist"),
    ("kubernetes.conf", "\"/bin/echo master 'two words'\"", "“/bin/echo”", ":27:17: typographic quote “"),
    ("kubernetes.conf", "words'\"", "words'", ":27:17: unclosed quote"),
    ("kubernetes.conf", "label", "lable", "did you mean label?"),
    ("kubernetes.conf", "vrrp_instance VI_1 {", "vrrp_instance A { interface eth0 virtual_router_id 60 virtual_ipaddress { 10.9.0.6 } }\nvrrp_instance B {", ":8: vrrp_instance B: A (/kubernetes.conf:7) already uses virtual_router_id 60 on eth0"),
    ("gateway.conf", "table 100", "nexthop", "\"nexthop\" is not supported in a route"),
    ("gateway.conf", "table 100", "onlink", "onlink requires via and dev"),
    ("gateway.conf", "brd +", "\ndev eth0 10.9.0.9", "expected an address before dev"),
    ("gateway.conf", "2001:db8::5/64", "}\nversion 3\nvirtual_routes {", "require a virtual_ipaddress"),
    ("resolvers.conf", "fwmark 7", "10.9.0.4 53", "UDP 10.9.0.4:53 is already defined at"),
    ("resolvers.conf", "10.9.0.3-4", "10.0.0.0/8", "exceeds the limit of 16384 addresses"),
    ("resolvers.conf", "PING_CHECK", "BFD_CHECK", "BFD_CHECK is not supported"),
    ("templated.conf", "$NET=10.9.1", "$NET=${NET}", "recursive variable definition"),
    ("templated.conf", "1, 2, 3", "1, 0, 3", "invalid loop: expected ~SEQ("),
    ("templated.conf", "1, 2, 3", "1, 300", "is not an IP address"),
    ("shop.cf", "quiescent", "quiesent", ":5:1: unknown keyword \"quiesent\"; did you mean quiescent?"),
    ("shop.cf", "\trequest", "request", ":14:1: request is a setting of a virtual service"),
    ("shop.cf", ":80 gate\n", ":80\n", ":11:7: real: expected gate, masq or ipip"),
    ("shop.cf", "10.9.1.2", "10.9.1.1", "already has real server 10.9.1.1:80"),
    ("shop.cf", "scheduler=rr", "httpmethod=HEAD", "receive cannot match"),
    ("mail.cf", "mail.example", "male.example", "cannot resolve host"),
    ("mail.cf", "10.9.1.1->10.9.1.2", "10.9.1.2->10.9.1.1", "invalid range"),
    ("mail.cf", "u:7", "l:7", "lower threshold 7 exceeds"),
    ("mail.cf", "s3cret\"", "s3cret", "passwd: unclosed quote"),
    ("marks.cf", "virtual6", "virtual", "and fallback6 with virtual6"),
    ("marks.cf", ":3306", ":1521", "checking oracle is not supported: use checktype=connect"),
];

#[test]
fn invalid_setting_is_reported_without_leaking_secrets() {
    let mismatches = INVALID_EDITS.iter().filter_map(|(name, old, new, expected)| {
        let error = read_edited(name, old, new).err().unwrap_or_default();
        (!error.contains(expected) || error.contains("s3cret")).then(|| format!("{new}: {error}"))
    });
    assert_eq!(mismatches.collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn unbounded_expansion_and_bad_includes_are_rejected() {
    let long = "x".repeat(4000);
    for (text, expected) in [
        ("include *", "/a includes itself"),
        ("include nothing", "no such file"),
        ("includew nothing*", "no such file"),
        ("$A=x \\\n$A\n$A", "levels deep"),
        (&format!("~SEQ(A,60000) ~SEQ(B,60000) $C=1 {long}"), "more than 32 MiB"),
        (&"a {\n".repeat(100), "nested too deeply"),
        ("virtual=10.9.0.5:80", "its name must end in .cf"),
    ] {
        let error = read(&[("a", text.as_bytes())]).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
