//! Fuzzes the load balancer's configuration files, and servers' replies to its health checks.
#![allow(clippy::disallowed_types, reason = "health checks use sockets")]

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener};
use std::sync::LazyLock;

use lvs_core::conf::InMemoryHost;
use lvs_core::model::check::{BodyMatch, Check, Dialogue, Dns, Http, Login, Probe, Secret, SqlQuery};
use lvs_core::model::{SERVERS_MAX, SERVICES_MAX};
use lvs_engine::checks::schedule::CheckOutcome;

use crate::FuzzTarget;

/// Any text must either be rejected with one printable line, or yield services within the limits.
pub const KEEPALIVED: FuzzTarget = FuzzTarget {
    name: "keepalived-conf",
    description: "keepalived.conf",
    input_bytes_max: 4096,
    run: |input| fuzz_config_file("/a.conf", input),
};
/// Applies the keepalived.conf target's checks to ldirectord.cf.
pub const LDIRECTORD: FuzzTarget = FuzzTarget {
    name: "ldirectord-cf",
    description: "ldirectord.cf",
    input_bytes_max: 4096,
    run: |input| fuzz_config_file("/a.cf", input),
};
/// The first input byte selects the probe. A server on the loopback interface sends the remaining bytes as its reply.
pub const CHECK_REPLIES: FuzzTarget = FuzzTarget {
    name: "lvs-check-replies",
    description: "replies to health checks",
    input_bytes_max: 4096,
    run: fuzz_probe_reply,
};

fn is_printable(text: &str) -> bool {
    !text.is_empty() && !text.contains(base::text::is_nonprinting)
}

fn fuzz_config_file(path: &str, input: &[u8]) {
    let files = [(path.into(), input.into()), ("/d/pool".into(), "real_server 10.0.0.1".into())].into();
    match lvs_core::conf::read(
        path,
        &mut InMemoryHost { files, hostname: "lb1".into(), ..InMemoryHost::default() },
    ) {
        Ok(config) => {
            assert!(config.services.len() <= SERVICES_MAX && config.vrrp.check().is_ok());
            assert!(config.notices.iter().all(|notice| is_printable(notice)));

            for service in config.services {
                assert!(service.servers.len() <= SERVERS_MAX && service.hysteresis < service.quorum);
                let mut checks = service.servers.iter().flat_map(|server| &server.checks);
                assert!(
                    checks.all(|check| check.fall > 0
                        && check.timeout_ms > 0
                        && is_printable(&check.describe()))
                );
            }
        }
        Err(error) => {
            assert!(error.location.starts_with('/') && is_printable(&error.to_string()), "{error:?}");
        }
    }
}

fn probe(choice: u8) -> Probe {
    let login = Login { user: "u".into(), password: Secret { text: "p".into() } };
    let expect = String::from("ok");
    let text = Some(BodyMatch { pattern: "ok".into(), from: 1, ..BodyMatch::default() });

    let dialogue = match choice % 10 {
        // Do not follow redirects or fetch FTP files, because the fuzzed reply would then choose a port on this host.
        0 => return Probe::Http(Box::new(Http { path: "/".into(), text, ..Http::default() })),
        1 => return Probe::Dns(Dns { name: "a".into(), kind: 1, expect: Some(expect), over_tcp: true }),
        2 => Dialogue::Ftp { login, path: None, expect },
        3 => Dialogue::Smtp("a".into()),
        4 => Dialogue::Pop(login),
        5 => Dialogue::Imap(login),
        6 => Dialogue::Ldap { login, base: "o=ok".into(), expect },
        7 => Dialogue::Mysql(SqlQuery { login, ..SqlQuery::default() }),
        8 => Dialogue::Pgsql(SqlQuery { login, ..SqlQuery::default() }),
        _ => Dialogue::Iscsi { initiator: "iqn.2026-01.a:b".into(), target: None },
    };

    Probe::Dialogue(dialogue, None)
}

fn fuzz_probe_reply(input: &[u8]) {
    static LISTENER: LazyLock<TcpListener> =
        LazyLock::new(|| TcpListener::bind("127.0.0.1:0").expect("cannot bind a loopback port"));

    let Some((choice, reply)) = input.split_first() else { return };
    let check = Check::new(LISTENER.local_addr().expect("the listener has no address"), probe(*choice));
    let outcome = std::thread::scope(|scope| {
        scope.spawn(|| {
            let (mut stream, _) = LISTENER.accept().expect("the health check did not connect");
            let _ = (
                stream.write_all(reply),
                stream.shutdown(Shutdown::Write),
                stream.read_to_end(&mut Vec::new()),
            );
        });
        lvs_engine::checks::run_check_once(&check)
    });

    if let CheckOutcome::Failed(reason) = outcome {
        assert!(is_printable(&reason) && reason.len() < 1024, "{reason:?}");
    }
}
