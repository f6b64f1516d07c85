//! Tests of how each probe handles good, bad and malicious replies.

use std::io::{Read, Write};
use std::net::{TcpListener, UdpSocket};
use std::process::Command;
use std::sync::Arc;
use std::thread::spawn;

use lvs_core::model::check::{
    BodyMatch, Check, Dialogue, Dns, Http, Login, Probe, Secret, SqlQuery, Tls, Udp,
};
use md5::{Digest, Md5};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::checks::{check, probe_with_reply, server, verdict};

fn login() -> Login {
    Login { user: "probe".into(), password: Secret { text: "s3cret".into() } }
}

fn dialogue_probe(dialogue: Dialogue) -> Probe {
    Probe::Dialogue(dialogue, None)
}

fn page(change: impl FnOnce(&mut Http)) -> Probe {
    let mut http = Http { path: "/ok?key=s3cret".into(), host: Some("shop".into()), ..Http::default() };
    change(&mut http);
    Probe::Http(Box::new(http))
}

/// Returns the verdict for a UDP server whose reply is computed by `reply`.
fn datagram(probe: Probe, reply: impl Fn(&[u8]) -> Vec<u8> + Send + 'static) -> String {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let check = check(socket.local_addr().unwrap(), probe);
    let server = spawn(move || {
        let mut request = [0; 2048];
        let (length, from) = socket.recv_from(&mut request).unwrap();
        socket.send_to(&reply(&request[..length]), from).unwrap();
        socket
    });

    (verdict(&check), server.join().unwrap()).0
}

#[test]
fn tcp_check_reports_success_timeout_refusal_and_bad_source() {
    assert_eq!(probe_with_reply(&Probe::Tcp, "").0, "up");
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();
    assert_eq!(verdict(&Check { timeout_ms: 50, ..check(address, page(|_| {})) }), "no reply within 0.05 s");

    // Use a port that this process owns but that accepts no connections.
    let taken = std::net::TcpStream::connect(address).unwrap();
    assert_eq!(verdict(&check(taken.local_addr().unwrap(), Probe::Tcp)), "Connection refused");

    let foreign = Check { source: "192.0.2.1".parse().ok(), ..check(address, Probe::Tcp) };
    assert!(verdict(&foreign).starts_with("untried: cannot bind to 192.0.2.1"));
}

#[test]
fn ping_check_succeeds_over_ipv4_and_ipv6_needs_root() {
    for loopback in ["127.0.0.1:0", "[::1]:0"] {
        assert_eq!(verdict(&check(loopback.parse().unwrap(), Probe::Ping(2))), "up", "this needs root");
    }
}

#[test]
fn http_check_validates_responses_and_follows_redirects() {
    let plain = "HTTP/1.0 200 OK\r\n\r\nall fine";
    let chunked = "HTTP/1.1 100 Go\r\n\r\nHTTP/1.1 200\r\nTransfer-Encoding: chunked\r\n\r\n5;x\r\nall f\r\n3\r\nine\r\n0\r\n\r\n";
    let text = |pattern: &str, is_unwanted| {
        page(|http| {
            http.text = Some(BodyMatch { pattern: pattern.into(), is_unwanted, ..BodyMatch::default() });
        })
    };

    let digest = |text: &str| page(|http| http.digest = Some(Md5::digest(text).into()));
    let long = format!("HTTP/1.0 200 OK\r\n\r\n{}", "x".repeat(20_000));
    for (probe, reply, expected) in [
        (digest("all fine"), plain, "up"),
        (digest("all fine"), chunked, "up"),
        (digest("other"), plain, "digest mismatch: got "),
        (text("l fi", false), chunked, "up"),
        (text("x$", false), &long, "up"),
        (text("bad", false), plain, "the page does not contain the expected text"),
        (text("fine", true), plain, "the page contains the unwanted text"),
        (page(|_| {}), "HTTP/1.1 503 Busy\r\n\r\n", "status 503"),
        (page(|http| http.statuses = vec![(401, 403)]), "HTTP/1.1 401 Who\n\n", "up"),
        (page(|_| {}), &chunked.replace("5;x", "ffffffffffffffff"), "invalid chunked encoding"),
        (page(|_| {}), "\x1b[2J key=s3cret\r\n", "not an HTTP response: \\u{1b}[2J ***"),
        (page(|_| {}), &"x".repeat(40_000), "the server sent a line longer than"),
        (page(|_| {}), "", "the server closed the connection"),
        (
            page(|http| http.follows_redirects = true),
            "HTTP/1.1 302 x\r\nLocation: http://other/\r\n\r\n",
            "redirect to another host",
        ),
    ] {
        let (found, received) = probe_with_reply(&probe, reply);
        assert!(found.starts_with(expected), "got {found}, expected {expected}");
        assert!(received.starts_with("GET /ok?key=s3cret HTTP/1.0\r\nHost: shop\r\n"), "{received}");
    }

    let (address, received) =
        server(vec!["HTTP/1.1 301 x\r\nLocation: http://shop/new\r\n\r\n".into(), plain.into()]);
    let whole = check(address, page(|http| http.path = "/http://u:s3cret@shop/a".into()));
    assert_eq!(whole.describe(), format!("HTTP {address} shop/a"));

    let moved = check(address, page(|http| http.follows_redirects = true));
    assert_eq!((verdict(&moved), moved.describe()), ("up".into(), format!("HTTP {address} /ok")));
    assert!(String::from_utf8(received.join().unwrap()).unwrap().contains("GET /new "));
}

#[test]
fn tls_check_verifies_certificates_and_sends_sni_needs_openssl() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();

    for arguments in [
        "-subj /CN=ca -keyout ca.key -out ca",
        "-subj /CN=other -keyout other.key -out other",
        "-subj /CN=shop -keyout key -out own -CA ca -CAkey ca.key -addext subjectAltName=DNS:shop -addext basicConstraints=CA:FALSE",
    ] {
        let all = format!("req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 {arguments}");
        let output = Command::new("openssl")
            .args(all.split(' '))
            .current_dir(directory.path())
            .output()
            .expect("this needs openssl");

        assert!(output.status.success(), "{output:?}");
    }

    let chain = vec![CertificateDer::from_pem_file(path("own")).unwrap()];
    let key = PrivateKeyDer::from_pem_file(path("key")).unwrap();
    #[allow(deprecated, reason = "there is one provider")]
    let config =
        Arc::new(rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key).unwrap());

    for (name, authority, expected) in [
        (None, None, "up"),
        (Some("shop"), Some("ca"), "up"),
        (None, Some("ca"), "up"),
        (Some("bank"), Some("ca"), "TLS: invalid peer certificate"),
        (None, Some("other"), "TLS: invalid peer certificate"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let config = config.clone();
        let tls = Some(Tls { name: name.map(String::from), authority: authority.map(path), identity: None });
        let digest = Some(Md5::digest(b"x".repeat(100_000)).into());
        let check =
            check(listener.local_addr().unwrap(), page(|http| (http.tls, http.digest) = (tls, digest)));

        let server = spawn(move || {
            let mut stream = rustls::StreamOwned::new(
                rustls::ServerConnection::new(config).unwrap(),
                listener.accept().unwrap().0,
            );

            let _ = stream.read(&mut [0; 1024]).and_then(|_| {
                stream.write_all(&[&b"HTTP/1.0 200 OK\r\n\r\n"[..], &b"x".repeat(100_000)].concat())
            });
            stream.conn.send_close_notify();

            let _ = (stream.flush(), stream.sock.read_to_end(&mut Vec::new()));
            stream.conn.server_name().map(String::from)
        });

        let found = verdict(&check);
        assert!(found.starts_with(expected), "got {found}, expected {expected}");
        assert_eq!(server.join().unwrap().as_deref(), name);
    }
}

#[test]
fn line_protocol_checks_validate_server_replies() {
    let plain = || {
        dialogue_probe(Dialogue::SendExpect {
            send: Secret { text: "PING\n".into() },
            expect: "^.PONG$".into(),
        })
    };

    let smtp = || dialogue_probe(Dialogue::Smtp("lb1".into()));
    for (probe, reply, expected, expected_request) in [
        (smtp(), "220-a\r\n220 b\r\n250 hi\r\n221 bye\r\n", "up", "HELO lb1\r\nQUIT\r\n"),
        (smtp(), "421 busy\r\n", "unexpected greeting: 421 busy", ""),
        (
            dialogue_probe(Dialogue::Pop(login())),
            "+OK\r\n+OK\r\n+OK\r\n",
            "up",
            "USER probe\r\nPASS s3cret\r\nQUIT\r\n",
        ),
        (
            dialogue_probe(Dialogue::Pop(login())),
            "+OK\r\n+OK\r\n-ERR not s3cret\r\n",
            "PASS: -ERR not ***",
            "USER probe",
        ),
        (
            dialogue_probe(Dialogue::Imap(login())),
            "* OK\r\n* CAPABILITY\r\na OK\r\n",
            "up",
            "a LOGIN \"probe\" \"s3cret\"\r\n",
        ),
        (dialogue_probe(Dialogue::Imap(login())), "* OK\r\na NO way\r\n", "LOGIN: NO way", "a LOGIN"),
        (dialogue_probe(Dialogue::Nntp), "400 later\r\n", "unexpected greeting: 400 later", ""),
        (plain(), "hello\r\n+PONG", "up", "PING\n"),
        (plain(), "-LOADING\r\n", "the reply does not contain the expected text", "PING\n"),
        (
            Probe::Sip { user: "a@b".into(), over_tcp: true },
            "SIP/2.0 100 Trying\r\n\r\nSIP/2.0 200 OK\r\n",
            "up",
            "OPTIONS sip:a@b",
        ),
    ] {
        let (found, received) = probe_with_reply(&probe, reply);
        assert!(found == expected && received.starts_with(expected_request), "{found}, {received}");
        assert!(!format!("{probe:?}").contains("s3cret"));
    }

    for (file, expected) in [("all fine", "up"), ("no", "the file does not contain the expected text")] {
        let [high, low] = server(vec![file.into()]).0.port().to_be_bytes();
        let ftp =
            dialogue_probe(Dialogue::Ftp { login: login(), path: Some("/ok".into()), expect: "fine".into() });
        assert_eq!(
            probe_with_reply(
                &ftp,
                format!(
                    "220 a\n331 b\n230-c\n d\n230 e\n200 f\n227 (192,0,2,1,{high},{low})\n150 g\n226 h\n"
                )
            )
            .0,
            expected
        );
    }
}

#[test]
fn udp_protocol_checks_validate_server_replies() {
    let udp = || {
        Probe::Udp(Udp { payload: vec![7], reply: Some(vec![(7, 0xff), (0x10, 0xf0)]), reply_bytes: (2, 9) })
    };
    assert_eq!(datagram(udp(), |query| vec![query[0], 0x1f]), "up");
    assert_eq!(datagram(udp(), |_| vec![7, 0x2f]), "the reply differs from the expected one at byte 1");
    assert_eq!(datagram(udp(), |_| vec![7]), "the reply has 1 bytes, expected 2 to 9");

    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let quiet = check(silent.local_addr().unwrap(), Probe::Udp(Udp::default()));
    assert_eq!(verdict(&Check { timeout_ms: 20, ..quiet.clone() }), "up");

    silent.connect(quiet.address).unwrap();
    assert_eq!(verdict(&quiet), "Connection refused", "the socket now accepts only its own datagrams");

    let record = |name: u8, last: u8| vec![0xc0, name, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 10, 0, 0, last];
    for (code, record, expected) in [
        (0, record(12, 7), "up"),
        (0, record(12, 8), "unexpected answer: 10.0.0.8"),
        (2, record(12, 7), "SERVFAIL"),
        (0, record(21, 7), "the response contains an unterminated name"),
    ] {
        let dns =
            Probe::Dns(Dns { name: "a.b".into(), kind: 1, expect: Some("0.7".into()), over_tcp: false });
        assert_eq!(
            datagram(dns, move |request| [&request[..2], &[0x81, code, 0, 1, 0, 1], &request[8..], &record]
                .concat()),
            expected
        );
    }

    assert_eq!(
        datagram(Probe::Sip { user: "a".into(), over_tcp: false }, |_| "SIP/2.0 503 Busy\r\n".into()),
        "OPTIONS: 503 Busy"
    );

    for (code, secret, expected) in [
        (2, "key", "up"),
        (3, "key", "Access-Reject"),
        (2, "other", "the reply's authenticator does not match the shared secret"),
    ] {
        let reply = move |request: &[u8]| {
            let pad = Md5::digest([b"key", &request[4..20]].concat());
            assert!(request[47..].iter().zip(pad).map(|(a, b)| a ^ b).take(7).eq(*b"s3cret\0"));
            let head = [code, request[1], 0, 20];
            [&head[..], &Md5::digest([&head, &request[4..20], secret.as_bytes()].concat())].concat()
        };
        assert_eq!(
            datagram(Probe::Radius { login: login(), secret: Secret { text: "key".into() } }, reply),
            expected
        );
    }
}

#[test]
fn ldap_and_database_checks_validate_server_replies() {
    let ldap = dialogue_probe(Dialogue::Ldap { login: login(), base: "o=x".into(), expect: "o=x".into() });
    let result = |operation: u8, code: u8| vec![0x30, 12, 2, 1, 1, operation, 7, 10, 1, code, 4, 0, 4, 0];
    let entry = b"\x30\x81\x0c\x02\x01\x02\x64\x07\x04\x03o=x\x30\0".to_vec();
    assert_eq!(probe_with_reply(&ldap, [result(0x61, 0), entry, result(0x65, 0)].concat()).0, "up");
    assert_eq!(probe_with_reply(&ldap, result(0x61, 49)).0, "bind failed with result 49: ");
    assert!(
        probe_with_reply(&ldap, b"\x30\x84\xff\xff\xff\xff")
            .0
            .starts_with("the server announced a record of 4294967295 bytes")
    );

    let query = SqlQuery { login: login(), database: "d".into(), text: "SELECT 1".into() };
    let hello = [
        &b"\x0a8\0iiii12345678\0\0\x82\x2d\0\0\x08\0\x15"[..],
        &[0; 10],
        b"123456789012\0mysql_native_password\0",
    ]
    .concat();
    let mysql = |packets: &[&[u8]]| {
        let framed = packets.iter().map(|packet| [&[packet.len() as u8, 0, 0, 0], *packet].concat());
        probe_with_reply(&dialogue_probe(Dialogue::Mysql(query.clone())), framed.collect::<Vec<_>>().concat())
            .0
    };
    assert_eq!(mysql(&[&hello, b"\0", b"\x01", b"column", b"\xfe", b"\x011", b"\xfe"]), "up");
    assert_eq!(mysql(&[&hello, b"\0", b"\x01", b"column", b"\xfe", b"\xfe"]), "the query returned no rows");
    assert_eq!(mysql(&[&hello, b"\xff\x15\x04#28000denied"]), "error 1045: denied");
    let pgsql = |messages: &[&str]| {
        let framed = messages.iter().map(|message| {
            format!("{}\0\0\0{}{}", &message[..1], char::from(message.len() as u8 + 3), &message[1..])
        });
        probe_with_reply(
            &dialogue_probe(Dialogue::Pgsql(query.clone())),
            format!("N{}", framed.collect::<String>()),
        )
        .0
    };
    assert_eq!(pgsql(&["R\0\0\0\x05salt", "R\0\0\0\0", "ZI", "Drow", "CSELECT 1\0", "ZI"]), "up");
    assert_eq!(pgsql(&["R\0\0\0\0", "ZI", "CSELECT 0\0", "ZI"]), "the query returned no rows");
    assert_eq!(pgsql(&["ESFATAL\0Mstarting up\0\0"]), "error: starting up");
}

#[test]
fn iscsi_check_interprets_login_status() {
    let pdu = |opcode: u8, flags: u8, status: [u8; 2], text: &str| {
        let mut all = vec![0; 48 + text.len().next_multiple_of(4)];
        (all[0], all[1], all[7], all[36], all[37]) = (opcode, flags, text.len() as u8, status[0], status[1]);
        all[48..48 + text.len()].copy_from_slice(text.as_bytes());
        all
    };

    let whole = [
        pdu(0x23, 0x81, [0, 0], "AuthMethod=None\0"),
        pdu(0x23, 0x87, [0, 0], ""),
        pdu(0x26, 0x80, [0, 0], ""),
    ];

    let of = |target: Option<&str>, reply: &[u8]| {
        probe_with_reply(
            &dialogue_probe(Dialogue::Iscsi {
                initiator: "iqn.2026-01.a:b".into(),
                target: target.map(String::from),
            }),
            reply,
        )
        .0
    };

    let disk = Some("iqn.2026-01.a:disk");
    assert_eq!(
        [of(disk, &whole.concat()), of(disk, &whole[..2].concat())],
        ["up", "the server closed the connection"]
    );
    assert_eq!(
        [of(disk, &pdu(0x23, 0, [0, 0], "AuthMethod=CHAP\0")), of(None, &pdu(0x23, 0, [2, 1], ""))],
        ["up", "up"]
    );
    assert!(of(disk, &pdu(0x23, 0, [2, 3], "")).starts_with("login failed: target not found"));
    assert_eq!(of(None, &pdu(0x23, 0, [3, 1], "")), "login failed: service unavailable (0x0301)");
}

#[test]
fn tls_without_an_authority_offers_schemes_for_p521_and_rsa_pss_keys() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let check = check(listener.local_addr().unwrap(), page(|http| http.tls = Some(Tls::default())));
    let server = spawn(move || {
        let mut stream = listener.accept().unwrap().0;
        let mut acceptor = rustls::server::Acceptor::default();

        loop {
            assert!(acceptor.read_tls(&mut stream).unwrap() > 0);
            if let Some(accepted) = acceptor.accept().map_err(|(e, _)| e).unwrap() {
                return accepted.client_hello().signature_schemes().to_vec();
            }
        }
    });

    verdict(&check);
    let offered = server.join().unwrap();
    assert!([0x0603, 0x0809].iter().all(|scheme| offered.contains(&(*scheme).into())), "{offered:?}");
}
