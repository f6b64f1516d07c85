//! Tests of authentication and access control.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use plinth_web::users;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::browser::{Browser, HttpResponse, PASSWORD};
use crate::rig::TestHost;

#[test]
fn only_static_files_are_served_without_login() {
    let mut machine = TestHost::new();
    let stranger = machine.serve();
    for what in ["session", "overview", "history", "events"] {
        assert_eq!(stranger.get(what).status, 401, "{what}");
    }
    for what in ["explain", "plan", "confirm"] {
        assert_eq!(stranger.post(what, &json!({})).status, 401, "{what}");
    }
    let made_up = stranger.with("Cookie", &format!("plinth-{}=00", stranger.address.port()));
    assert_eq!(made_up.get("overview").status, 401);
    let page = stranger.send("GET /", "");
    assert_eq!(
        (page.body.as_str(), page.header("content-type")),
        (include_str!("../../page/index.html"), "text/html; charset=utf-8")
    );
    for answer in [page, stranger.get("overview"), stranger.send("GET /nothing", "")] {
        let policy = answer.header("content-security-policy");
        assert!(policy.starts_with("default-src 'none';") && !policy.contains("unsafe"), "{policy}");
    }
    assert_eq!(stranger.send("GET /../Cargo.toml", "").status, 404);
    assert_eq!(machine.node.asked("status"), 0, "a stranger makes nobody look");
}

#[test]
fn cross_origin_requests_and_invalid_bodies_are_rejected() {
    let mut machine = TestHost::new();
    let ann = machine.serve().login("ann");
    let topic = json!({ "kind": "machine", "machine": ann.get("session").json()["machine"] });
    let own = ann.with("Origin", &format!("http://{}", ann.address));
    assert_eq!(own.post("explain", &topic).json()["command"], "plinth status");
    for (header, value, status) in [
        ("Origin", "http://127.0.0.1:1", 403),
        ("Origin", "null", 403),
        ("Host", "shop.example", 403),
        ("Host", "", 400),
        ("X-Plinth-Csrf", "", 403),
        ("Content-Type", "text/plain", 400),
    ] {
        assert_eq!(ann.with(header, value).post("explain", &topic).status, status, "{header}: {value}");
    }
    assert_eq!(ann.post("explain", &json!({ "kind": "secrets" })).status, 400);
    assert_eq!(ann.post("session", &json!({ "user": "ann", "password": "x".repeat(9000) })).status, 413);
    for (kind, name) in [("device", "/etc/shadow"), ("service", "--config=/etc/shadow")] {
        let refused =
            ann.post("explain", &json!({ "kind": kind, "machine": topic["machine"], "name": name }));
        assert!(refused.status == 409 && refused.body.contains("no such thing"), "{refused:?}");
    }
    assert_eq!(ann.post("explain", &json!({ "kind": "machine", "machine": "127.0.0.9" })).status, 404);
}

#[test]
fn sessions_end_on_logout_password_change_and_user_removal() {
    let mut machine = TestHost::new();
    let stranger = machine.serve();
    let cookie = stranger.post("session", &json!({ "user": "ann", "password": PASSWORD }));
    assert!(cookie.header("set-cookie").ends_with("; Path=/; HttpOnly; SameSite=Strict"), "{cookie:?}");
    let [first, second] = [(); 2].map(|()| stranger.login("ann"));
    assert!(first.send("DELETE /api/v1/session", "").header("set-cookie").contains("Max-Age=0"));
    assert_eq!([first.get("session").status, second.get("session").status], [401, 200]);

    assert_eq!(machine.web("passwd ann --stdin --view-only", &format!("{PASSWORD}\n")).0, 0);
    assert_eq!(second.get("session").status, 401);
    assert!(machine.web("passwd ann --stdin", PASSWORD).1.starts_with("ann may look on"), "the rights stay");
    let viewer = stranger.login("ann");
    assert_eq!(viewer.get("overview").status, 200);
    assert_eq!(viewer.post("plan", &json!({ "kind": "drill" })).status, 403);
    assert_eq!(viewer.post("confirm", &json!({ "token": "" })).status, 403);
    assert_eq!(machine.web("remove ann", "").0, 0);
    assert_eq!(viewer.get("session").status, 401);

    machine.folder.put(users::FILE, "{");
    let broken = stranger.post("session", &json!({ "user": "ann", "password": PASSWORD }));
    assert!(broken.status == 503 && !broken.body.contains("/etc"), "{broken:?}");
    assert!(machine.web("passwd ann --stdin", PASSWORD).2.contains("web-users"), "it is not written over");
}

#[test]
fn users_file_stores_hashes_and_is_owner_only() {
    let machine = TestHost::new();
    let file = machine.folder.path(users::FILE);
    let text = std::fs::read_to_string(&file).unwrap();
    assert!(
        text.contains("$argon2id$") && text.contains("\"version\"") && !text.contains(PASSWORD),
        "{text}"
    );
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    for (line, input, said) in [
        ("passwd bob --stdin", "short\n", "8 signs"),
        ("passwd bob --stdin", &"x".repeat(2000), "1024 bytes"),
        ("passwd b/b --stdin", PASSWORD, "letters, digits"),
        ("remove bob", "", "no user \"bob\""),
        ("", "", "serves no page"),
    ] {
        let (code, _, complaint) = machine.web(line, input);
        assert!(code == 1 && complaint.contains(said), "{line}: {complaint}");
    }
    assert_eq!(machine.web("users", "").1, "USER  MAY\nann   look and act\n");
}

#[test]
fn password_guessing_is_throttled() {
    let mut machine = TestHost::new();
    let stranger = machine.serve();
    let guess = |user: &str| stranger.post("session", &json!({ "user": user, "password": "a wrong one" }));
    let (known, unknown) = (guess("ann"), guess("nobody"));
    assert_eq!((known.status, &known.body), (401, &unknown.body));
    let throttled = (0..12).map(|_| guess("ann")).find(|answer| answer.status != 401).unwrap();
    assert!(throttled.status == 429 && throttled.header("retry-after").parse::<u32>().unwrap() > 0);
}

#[test]
fn slow_clients_are_disconnected_and_do_not_block_others() {
    let mut machine = TestHost::new();
    let stranger = machine.serve();
    let mut slow: Vec<_> = (0..60).map(|_| stranger.connect()).collect();
    slow[0].write_all(b"GET / HTTP/1.1\r\nHo").unwrap();
    let half = "POST /api/v1/session HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 9\r\n\r\n{";
    slow[1].write_all(half.as_bytes()).unwrap();
    for stream in &mut slow {
        stream.read_to_end(&mut Vec::new()).unwrap();
    }
    assert_eq!(stranger.send("GET /", "").status, 200);
}

/// Logs in over TLS, trusting only `certificate`.
fn login_with_tls(browser: &Browser, certificate: CertificateDer<'static>) -> HttpResponse {
    let mut trusted = rustls::RootCertStore::empty();
    trusted.add(certificate).unwrap();
    #[allow(deprecated, reason = "the provider that the server has")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config =
        rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let config = Arc::new(config.with_root_certificates(trusted).with_no_client_auth());
    let client = rustls::ClientConnection::new(config, "localhost".try_into().unwrap()).unwrap();
    let login = json!({ "user": "ann", "password": PASSWORD }).to_string();
    let named = browser.with("Host", "san.example:443").with("Origin", "https://san.example:443");
    named.over(rustls::StreamOwned::new(client, browser.connect()), "POST /api/v1/session", &login).unwrap()
}

#[test]
fn non_loopback_listener_uses_tls_with_a_persistent_certificate() {
    let mut machine = TestHost::new();
    let fingerprint =
        |machine: &TestHost| machine.server.as_ref().unwrap().listening().fingerprint.clone().unwrap();
    let browser = machine.try_serve("0.0.0.0:0", None).unwrap();
    let file = machine.folder.path("/var/lib/plinth/web/certificate.pem");
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let own = CertificateDer::from_pem_file(&file).unwrap();
    let sum: Vec<String> = Sha256::digest(&own).iter().map(|byte| format!("{byte:02X}")).collect();
    let answer = login_with_tls(&browser, own);
    let cookie = answer.header("set-cookie");
    assert!(cookie.starts_with("__Host-") && cookie.ends_with("; Secure"), "{cookie}");
    assert!(browser.over(browser.connect(), "GET /", "").is_none(), "nothing is served in the clear");
    machine.try_serve("0.0.0.0:0", None).unwrap();
    assert_eq!(fingerprint(&machine), sum.join(":"));

    let [admins, other] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["localhost".into()]).unwrap());
    machine.folder.put("/etc/plinth/web.crt", admins.cert.pem());
    for key in [String::new(), other.signing_key.serialize_pem()] {
        machine.folder.put("/etc/plinth/web.key", key);
        let refused = format!("{:#}", machine.try_serve("0.0.0.0:0", None).err().unwrap());
        assert!(refused.contains("web.key"), "{refused}");
    }
    machine.folder.put("/etc/plinth/web.key", admins.signing_key.serialize_pem());
    let browser = machine.try_serve("0.0.0.0:0", None).unwrap();
    assert_eq!(login_with_tls(&browser, admins.cert.der().clone()).status, 200);
}
