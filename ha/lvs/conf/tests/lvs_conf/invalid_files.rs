//! Tests of the position and reason reported for invalid files.

use crate::{changed, read};

/// Each row has a valid file, the text to replace, its replacement, and part of the expected error.
#[rustfmt::skip]
const INVALID_EDITS: &[(&str, &str, &str, &str)] = &[
    ("packaged.conf", "priority", "prioriti", ":18:5: unknown word \"prioriti\" in vrrp_instance; did you mean priority?"),
    ("packaged.conf", "priority 100", "priority 300", ":18:14: priority: \"300\" is not a whole number from 1 to 255"),
    ("packaged.conf", "priority 100", "priority 100 50", ":18:18: priority: \"50\" is one word too many"),
    ("packaged.conf", "1111\n    }", "1111", ":20:20: this { has no }"),
    ("packaged.conf", "advert_int 1", "}", "this } closes nothing; by its indentation, the one at /packaged.conf:19"),
    ("packaged.conf", "lb_algo rr", "lb_algo wr", ":31:13: lb_algo: \"wr\" is none of rr, wrr"),
    ("packaged.conf", "8443\n", "8443\n}\nreal_server 10.9.1.2 {\n", "real_server belongs in virtual_server, not in the top level"),
    ("packaged.conf", "10.9.1.1 443", "10.9.1.1:443", "write 10.9.1.1 443, with a space"),
    ("packaged.conf", "10.9.1.1 443", "2001:db8::1 443", "only a tunnel leads there"),
    ("packaged.conf", "protocol TCP", "protocol SCTP", "is none of TCP, UDP"),
    ("packaged.conf", "nat_mask", "persistence_engine", "persistence_engine is not supported"),
    ("packaged.conf", "digest 0", "digest ", "is not an MD5 sum"),
    ("packaged.conf", "status_code", "regex \"a(?!b)\" #", "the regular expression cannot be used"),
    ("packaged.conf", "auth_type PASS", "auth_type AH", "AH is not supported"),
    ("kubernetes.conf", "    api\n", "    apo\n", ":25:5: the script apo is not defined; did you mean api?"),
    ("kubernetes.conf", "nopreempt", "no_accept", "no_accept is not supported"),
    ("kubernetes.conf", "/bin/sh -c", "[[ -f /down ]] &&", "no shell reads the command"),
    ("kubernetes.conf", "\" root", "\" master", "there is no user master"),
    ("kubernetes.conf", "\"/bin/echo master 'two words'\"", "“/bin/echo”", ":27:17: “ is a typographic quote"),
    ("kubernetes.conf", "words'\"", "words'", ":27:17: a quote is not closed"),
    ("kubernetes.conf", "label", "lable", "did you mean label?"),
    ("kubernetes.conf", "vrrp_instance VI_1 {", "vrrp_instance A { interface eth0 virtual_router_id 60 virtual_ipaddress { 10.9.0.6 } }\nvrrp_instance B {", ":8: vrrp_instance B: A (/kubernetes.conf:7) has virtual_router_id 60 on eth0 already"),
    ("gateway.conf", "table 100", "nexthop", "\"nexthop\" is not supported in a route"),
    ("gateway.conf", "table 100", "onlink", "onlink needs via and dev"),
    ("gateway.conf", "brd +", "\ndev eth0 10.9.0.9", "the address comes before dev"),
    ("gateway.conf", "2001:db8::5/64", "}\nversion 3\nvirtual_routes {", "it needs a virtual_ipaddress"),
    ("resolvers.conf", "fwmark 7", "10.9.0.4 53", "UDP 10.9.0.4:53 is defined at"),
    ("resolvers.conf", "10.9.0.3-4", "10.0.0.0/8", "more than the 16384 addresses"),
    ("resolvers.conf", "PING_CHECK", "BFD_CHECK", "BFD_CHECK is not supported"),
    ("templated.conf", "$NET=10.9.1", "$NET=${NET}", "a variable has itself in its value"),
    ("templated.conf", "1, 2, 3", "1, 0, 3", "write ~SEQ("),
    ("templated.conf", "1, 2, 3", "1, 300", "is not an IP address"),
    ("shop.cf", "quiescent", "quiesent", ":5:1: unknown word \"quiesent\"; did you mean quiescent?"),
    ("shop.cf", "\trequest", "request", ":14:1: request belongs to a virtual="),
    ("shop.cf", ":80 gate\n", ":80\n", ":11:7: real: gate, masq or ipip must follow"),
    ("shop.cf", "10.9.1.2", "10.9.1.1", "has the real server 10.9.1.1:80 already"),
    ("shop.cf", "scheduler=rr", "httpmethod=HEAD", "receive finds nothing"),
    ("mail.cf", "mail.example", "male.example", "no address is known"),
    ("mail.cf", "10.9.1.1->10.9.1.2", "10.9.1.2->10.9.1.1", "is no range"),
    ("mail.cf", "u:7", "l:7", "the lower threshold 7 is above"),
    ("mail.cf", "s3cret\"", "s3cret", "passwd: its quote is not closed"),
    ("marks.cf", "virtual6", "virtual", "and fallback6 with virtual6"),
    ("marks.cf", ":3306", ":1521", "a check of oracle is not supported: write checktype=connect"),
];

#[test]
fn invalid_setting_is_reported_without_leaking_secrets() {
    let wrong = INVALID_EDITS.iter().filter_map(|(name, old, new, wanted)| {
        let found = changed(name, old, new).err().unwrap_or_default();
        (!found.contains(wanted) || found.contains("s3cret")).then(|| format!("{new}: {found}"))
    });
    assert_eq!(wrong.collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn unbounded_expansion_and_bad_includes_are_rejected() {
    let long = "x".repeat(4000);
    for (text, wanted) in [
        ("include *", "/a includes itself"),
        ("include nothing", "there is no such file"),
        ("includew nothing*", "there is no such file"),
        ("$A=x \\\n$A\n$A", "deep in each other"),
        (&format!("~SEQ(A,60000) ~SEQ(B,60000) $C=1 {long}"), "more than 32 MiB"),
        (&"a {\n".repeat(100), "too deep"),
        ("virtual=10.9.0.5:80", "its name must end in .cf"),
    ] {
        let found = read(&[("a", text.as_bytes())]).unwrap_err();
        assert!(found.contains(wanted), "{found}");
    }
}
