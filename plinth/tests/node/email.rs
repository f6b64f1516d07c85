//! Tests alerts by e-mail against a mail server on loopback.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::Arc;

use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::rig::{Rig, text};

const ADDRESSES: &str = "from=san@example.com&to=ops@example.com,ann@example.com";
/// `\0ann\0hunter2` in Base64.
const LOGIN: &str = "AGFubgBodW50ZXIy";

#[derive(Clone, Copy, PartialEq)]
enum Server {
    Plain,
    StartTls,
    Tls,
    RefusingLogin,
}

/// Replies to commands until the client leaves or starts TLS, and records them. Returns whether it starts TLS.
fn converse(stream: impl Read + Write, server: Server, greets: bool, received: &mut String) -> Option<()> {
    let mut stream = BufReader::new(stream);
    let mut is_in_message = false;
    if greets {
        stream.get_mut().write_all(b"220 mock\r\n").ok()?;
    }

    loop {
        let mut line = String::new();
        stream.read_line(&mut line).ok().filter(|bytes| *bytes > 0)?;
        received.push_str(&line);

        let command = line.split_whitespace().next().unwrap_or_default();
        let reply = match command {
            "." => "250 queued".to_owned(),
            _ if is_in_message => continue,
            "EHLO" if server == Server::StartTls => "250-mock\r\n250-STARTTLS\r\n250 AUTH PLAIN".to_owned(),
            "EHLO" => "250-mock\r\n250 AUTH PLAIN".to_owned(),
            "AUTH" if server == Server::RefusingLogin => format!("535 hunter2 is wrong: {}", line.trim()),
            "AUTH" => "235 welcome".to_owned(),
            "DATA" => "354 go on".to_owned(),
            "STARTTLS" => "220 go on".to_owned(),
            _ => "250 done".to_owned(),
        };

        is_in_message = command == "DATA";
        stream.get_mut().write_all(format!("{reply}\r\n").as_bytes()).ok()?;
        if command == "STARTTLS" {
            return Some(());
        }
    }
}

/// Runs `plinth test-alert` for a URL with the word PORT. Returns its output, and what the server has received
/// without and with TLS.
fn send(server: Server, url: &str, is_trusted: bool) -> (String, [String; 2]) {
    let rig = Rig::new();
    let identity = || rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let own = identity();
    rig.write("/ca.pem", &if is_trusted { own.cert.pem() } else { identity().cert.pem() });

    let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
    #[allow(deprecated, reason = "the product has no other provider")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.unwrap().with_no_client_auth();
    let config = config.with_single_cert(vec![own.cert.der().clone()], key.into()).unwrap();

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port().to_string();
    rig.write("/etc/plinth/alerts", &url.replace("PORT", &port));

    let receiver = std::thread::spawn(move || {
        let socket = listener.accept().unwrap().0;
        let [mut plain, mut encrypted] = [String::new(), String::new()];
        let is_implicit = matches!(server, Server::Tls | Server::RefusingLogin);

        if is_implicit || converse(&socket, server, true, &mut plain).is_some() {
            let stream = StreamOwned::new(ServerConnection::new(Arc::new(config)).unwrap(), socket);
            converse(stream, server, is_implicit, &mut encrypted);
        }
        [plain, encrypted]
    });

    let output = rig.command(&["test-alert"]).env("SSL_CERT_FILE", rig.path("/ca.pem")).output().unwrap();
    let output = text(&output);
    assert!(output.contains("ops@example.com, ann@example.com via 127.0.0.1"), "{output}");
    assert!(!output.contains("hunter2") && !output.contains(LOGIN), "{output}");

    (output, receiver.join().unwrap())
}

#[test]
fn alert_reaches_all_recipients_through_tls() {
    for (server, scheme) in [(Server::StartTls, "smtp"), (Server::Tls, "smtps")] {
        let url = format!("{scheme}://ann:hunter2@127.0.0.1:PORT?{ADDRESSES}");
        let (output, [plain, encrypted]) = send(server, &url, true);

        assert!(output.contains("Sent a test alert") && !plain.contains("AUTH"), "{output}{plain}");
        for part in [LOGIN, "RCPT TO:<ops@example.com>", "RCPT TO:<ann@example.com>", "Subject: Test alert"] {
            assert!(encrypted.contains(part), "{part}: {encrypted}");
        }
    }
}

#[test]
fn relay_without_tls_must_be_chosen() {
    let (output, [plain, _]) =
        send(Server::Plain, &format!("smtp://127.0.0.1:PORT?tls=none&{ADDRESSES}"), true);

    assert!(output.contains("Sent a test alert") && plain.contains("Subject: Test alert"), "{output}{plain}");
}

#[test]
fn password_is_not_sent_without_verified_tls() {
    let url = format!("smtp://ann:hunter2@127.0.0.1:PORT?{ADDRESSES}");

    for (server, expected) in [(Server::Plain, "STARTTLS"), (Server::StartTls, "certificate")] {
        let (output, received) = send(server, &url, false);

        assert!(output.contains("cannot send") && output.contains(expected), "{output}");
        assert!(!received.concat().contains("AUTH"), "{received:?}");
    }
}

#[test]
fn refused_login_is_reported_without_the_password() {
    let (output, _) =
        send(Server::RefusingLogin, &format!("smtps://ann:hunter2@127.0.0.1:PORT?{ADDRESSES}"), true);

    assert!(output.contains("535") && output.contains("is wrong"), "{output}");
}
