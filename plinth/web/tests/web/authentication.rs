//! Tests of authentication and access control.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;

use plinth_web::users;
use serde_json::json;
use sha2::{Digest, Sha256};
use testkit::wait::wait_for_value;

use crate::browser::{Browser, HttpResponse, PASSWORD};
use crate::rig::TestHost;
use crate::tls_client::{client, handshake};

#[test]
fn only_static_files_are_served_without_login() {
    let mut host = TestHost::new();
    let anonymous = host.serve();

    for endpoint in ["session", "overview", "history", "events", "users"] {
        assert_eq!(anonymous.get(endpoint).status, 401, "{endpoint}");
    }

    for endpoint in ["explain", "plan", "confirm"] {
        assert_eq!(anonymous.post(endpoint, &json!({})).status, 401, "{endpoint}");
    }

    let forged = anonymous.with("Cookie", &format!("plinth-{}=00", anonymous.address.port()));
    assert_eq!(forged.get("overview").status, 401);

    let page = anonymous.send("GET /", "");
    assert_eq!(
        (page.body.as_str(), page.header("content-type")),
        (include_str!("../../page/index.html"), "text/html; charset=utf-8")
    );

    for response in [page, anonymous.get("overview"), anonymous.send("GET /nothing", "")] {
        let policy = response.header("content-security-policy");
        assert!(policy.starts_with("default-src 'none';") && !policy.contains("unsafe"), "{policy}");
    }

    assert_eq!(anonymous.send("GET /../Cargo.toml", "").status, 404);
    assert_eq!(host.node.request_count("status"), 0, "an unauthenticated request must not trigger polling");
}

#[test]
fn cross_origin_requests_and_invalid_bodies_are_rejected() {
    let mut host = TestHost::new();
    let ann = host.serve().login("ann");
    let topic = json!({ "kind": "machine", "machine": ann.get("session").json()["machine"] });
    let same_origin = ann.with("Origin", &format!("http://{}", ann.address));

    assert_eq!(same_origin.post("explain", &topic).json()["command"], "plinth status");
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

    assert_eq!(ann.with("Content-Type", "text/plain").post("overview", &topic).status, 405);
    assert_eq!(ann.post("explain", &json!({ "kind": "secrets" })).status, 400);
    assert_eq!(ann.post("session", &json!({ "user": "ann", "password": "x".repeat(9000) })).status, 413);

    for (kind, name) in [("device", "/etc/shadow"), ("service", "--config=/etc/shadow")] {
        let refused =
            ann.post("explain", &json!({ "kind": kind, "machine": topic["machine"], "name": name }));
        assert!(refused.status == 409 && refused.body.contains("no object of this kind"), "{refused:?}");
    }

    assert_eq!(ann.post("explain", &json!({ "kind": "machine", "machine": "127.0.0.9" })).status, 404);
}

#[test]
fn sessions_end_on_logout_password_change_and_user_removal() {
    let mut host = TestHost::new();
    let anonymous = host.serve();
    let cookie = anonymous.post("session", &json!({ "user": "ann", "password": PASSWORD }));
    assert!(cookie.header("set-cookie").ends_with("; Path=/; HttpOnly; SameSite=Strict"), "{cookie:?}");
    let [first, second] = [(); 2].map(|()| anonymous.login("ann"));
    assert!(first.send("DELETE /api/v1/session", "").header("set-cookie").contains("Max-Age=0"));
    assert_eq!([first.get("session").status, second.get("session").status], [401, 200]);

    assert_eq!(host.web("passwd ann --stdin --view-only", &format!("{PASSWORD}\n")).0, 0);
    assert_eq!(second.get("session").status, 401);
    assert!(
        host.web("passwd ann --stdin", PASSWORD).1.starts_with("ann has view-only access"),
        "a password change must keep the access level"
    );
    let viewer = anonymous.login("ann");
    assert_eq!(viewer.get("overview").status, 200);
    assert_eq!(viewer.post("plan", &json!({ "kind": "drill" })).status, 403);
    assert_eq!(viewer.post("confirm", &json!({ "token": "" })).status, 403);
    assert_eq!(host.web("remove ann", "").0, 0);
    assert_eq!(viewer.get("session").status, 401);

    host.directory.write_file(users::FILE, "{");
    let broken = anonymous.post("session", &json!({ "user": "ann", "password": PASSWORD }));
    assert!(broken.status == 503 && !broken.body.contains("/etc"), "{broken:?}");
    assert!(
        host.web("passwd ann --stdin", PASSWORD).2.contains("web-users"),
        "a corrupt user file must not be overwritten"
    );
}

#[test]
fn user_from_before_the_first_start_is_hashed_private_and_imported() {
    let unstarted = world::TestDir::new();
    users::set(unstarted.root(), "ann", PASSWORD, None).unwrap();
    let file = unstarted.path(users::FILE);
    let text = std::fs::read_to_string(&file).unwrap();
    assert!(
        text.contains("$argon2id$") && text.contains("\"version\"") && !text.contains(PASSWORD),
        "{text}"
    );
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    let host = TestHost::without_users();
    let file = host.directory.write_file(users::FILE, text);
    for (line, input, expected) in [
        ("passwd bob --stdin", "short\n", "8 characters"),
        ("passwd bob --stdin", &"x".repeat(2000), "1024 bytes"),
        ("passwd b/b --stdin", PASSWORD, "letters, digits"),
        ("remove bob", "", "unknown user \"bob\""),
        ("", "", "is not serving the web UI"),
    ] {
        let (code, _, stderr) = host.web(line, input);
        assert!(code == 1 && stderr.contains(expected), "{line}: {stderr}");
    }

    assert_eq!(host.web("users", "").1, "USER  ACCESS\nann   admin\n");
    assert!(!file.exists());
}

#[test]
fn password_guessing_is_throttled() {
    let mut host = TestHost::new();
    let anonymous = host.serve();
    let guess = |user: &str| anonymous.post("session", &json!({ "user": user, "password": "a wrong one" }));
    let known = guess("ann");
    let unknown = guess("nobody");

    assert_eq!((known.status, &known.body), (401, &unknown.body));
    let throttled = (0..12).map(|_| guess("ann")).find(|response| response.status != 401).unwrap();
    assert!(throttled.status == 429 && throttled.header("retry-after").parse::<u32>().unwrap() > 0);
}

#[test]
fn slow_clients_are_disconnected_and_do_not_block_others() {
    let mut host = TestHost::new();
    let anonymous = host.serve();
    let mut slow: Vec<_> = (0..60).map(|_| anonymous.connect()).collect();
    slow[0].write_all(b"GET / HTTP/1.1\r\nHo").unwrap();

    let half = "POST /api/v1/session HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 9\r\n\r\n{";
    slow[1].write_all(half.as_bytes()).unwrap();

    for stream in &mut slow {
        stream.read_to_end(&mut Vec::new()).unwrap();
    }

    assert_eq!(anonymous.send("GET /", "").status, 200);
}

#[test]
fn connections_beyond_the_limit_get_429() {
    let mut host = TestHost::new();
    let anonymous = host.serve();
    let streams: Vec<_> = (0..200).map(|_| anonymous.connect()).collect();

    // The first connections keep their permits until they are used.
    let last_first = streams.into_iter().rev();
    let responses: Vec<_> =
        last_first.map(|stream| anonymous.request_over(stream, "GET /api/v1/ca", "").unwrap()).collect();
    assert_eq!((responses[0].status, responses[0].header("retry-after")), (429, "1"));
    assert!(responses.iter().all(|response| [200, 429].contains(&response.status)));
    assert_eq!(responses[199].json()["in_use"], false);
}

/// Logs in over TLS, trusting only `certificate`. Returns `None` if the handshake fails.
fn login_with_tls(browser: &Browser, certificate: &str) -> Option<HttpResponse> {
    let client = client("localhost", certificate);
    let login = json!({ "user": "ann", "password": PASSWORD }).to_string();
    let named = browser.with("Host", "san.example:443").with("Origin", "https://san.example:443");
    named.request_over(rustls::StreamOwned::new(client, browser.connect()), "POST /api/v1/session", &login)
}

#[test]
fn non_loopback_listener_uses_tls_with_a_persistent_certificate() {
    let mut host = TestHost::new();
    let fingerprint =
        |host: &TestHost| host.server.as_ref().unwrap().handle().endpoint().fingerprint.unwrap();
    let browser = host.try_serve("0.0.0.0:0", None).unwrap();
    let file = host.directory.path("/var/lib/plinth/web/certificate.pem");
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let trusted = std::fs::read_to_string(&file).unwrap();
    let chain = handshake(browser.address, "localhost", &trusted).unwrap();
    let sum: Vec<String> = Sha256::digest(&chain[0]).iter().map(|byte| format!("{byte:02X}")).collect();
    let response = login_with_tls(&browser, &trusted).unwrap();
    let cookie = response.header("set-cookie");
    assert!(cookie.starts_with("__Host-") && cookie.ends_with("; Secure"), "{cookie}");
    assert!(browser.request_over(browser.connect(), "GET /", "").is_none(), "plain HTTP must be refused");
    host.try_serve("0.0.0.0:0", None).unwrap();
    assert_eq!(fingerprint(&host), sum.join(":"));

    let [installed, other] =
        [(); 2].map(|()| rcgen::generate_simple_self_signed(["localhost".into()]).unwrap());
    host.directory.write_file("/etc/plinth/web.crt", installed.cert.pem());
    for key in [String::new(), other.signing_key.serialize_pem()] {
        host.directory.write_file("/etc/plinth/web.key", key);
        let refused = format!("{:#}", host.try_serve("0.0.0.0:0", None).err().unwrap());
        assert!(refused.contains("web.key"), "{refused}");
    }
    host.directory.write_file("/etc/plinth/web.key", installed.signing_key.serialize_pem());
    let browser = host.try_serve("0.0.0.0:0", None).unwrap();
    assert_eq!(login_with_tls(&browser, &installed.cert.pem()).unwrap().status, 200);
}

#[test]
fn reload_installs_a_valid_certificate_and_reports_an_invalid_one() {
    let mut host = TestHost::new();
    let browser = host.try_serve("0.0.0.0:0", None).unwrap();
    let [installed, other] =
        [(); 2].map(|()| rcgen::generate_simple_self_signed(["localhost".into()]).unwrap());

    host.directory.write_file("/etc/plinth/web.crt", installed.cert.pem());
    for (key, is_valid) in [(&installed, true), (&other, false), (&installed, true)] {
        host.directory.write_file("/etc/plinth/web.key", key.signing_key.serialize_pem());
        let server = host.server.as_mut().unwrap();
        assert_eq!(server.reload_certificate().is_ok(), is_valid);
        assert_eq!(server.problems().concat().contains("previous certificate"), !is_valid);

        // The HTTP process receives the certificate asynchronously.
        let response =
            wait_for_value("the installed certificate", || login_with_tls(&browser, &installed.cert.pem()));
        assert_eq!(response.status, 200);
    }
}
