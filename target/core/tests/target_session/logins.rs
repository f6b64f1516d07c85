//! Logins: stages, refusals, CHAP, long text, reinstatement, several connections, handover.

use LoginStage::{FullFeature, Operational, Security};
use iscsi::chap::{Algorithm, AuthProgress, InitiatorAuth};
use iscsi::pdu::*;
use iscsi::text::{DuplicateKeyPolicy, Text, TextLimits, TextWriter};
use target_core::scsi;
use target_core::session::*;

use crate::common::*;

/// Logs in with CHAP from the security stage, and returns the last response.
fn chap(
    w: &mut Harness,
    i: &mut TestInitiator,
    mut auth: InitiatorAuth,
    names: &[(&str, &str)],
) -> LoginResponse {
    let mut out = TextWriter::new();
    out.pair("InitiatorName", INITIATOR);

    for (k, v) in names.iter() {
        out.pair(k, v);
    }

    auth.start(&mut out);
    let mut transit = None;

    loop {
        let (pdu, response) = i.login_step(w, Security, transit, out.as_bytes());
        if !pdu.status.is_success() || pdu.transit.is_some() {
            return pdu;
        }

        let text =
            Text::parse(response.into_bytes(), TextLimits::NEGOTIATION, DuplicateKeyPolicy::Refused).unwrap();
        let keys: Vec<_> = text
            .iter()
            .filter_map(|(k, v)| Some((iscsi::params::Key::parse(k)?, v)))
            .filter(|(k, _)| k.rule() == iscsi::params::NegotiationRule::Security)
            .collect();

        out = TextWriter::new();
        let progress = auth.step(&keys, &mut w.rng, &mut out).unwrap();

        // The initiator sends its CHAP response with the T bit set.
        transit =
            (progress == AuthProgress::Done || out.as_bytes().starts_with(b"CHAP_N")).then_some(FullFeature);
    }
}

fn status_of(data: &[u8], stage: LoginStage) -> LoginStatus {
    let mut w = Harness::new();
    status_in(&mut w, data, stage)
}

fn status_in(w: &mut Harness, data: &[u8], stage: LoginStage) -> LoginStatus {
    let mut i = TestInitiator::new(w);
    let (pdu, _) = i.login_step(w, stage, Some(FullFeature), data);
    assert_eq!(w.closed(i.conn), !pdu.status.is_success());
    pdu.status
}

const INCARNATION: &str = "mycluster/4/12/17";

/// Fences the incarnation [`INCARNATION`].
fn fence_incarnation(w: &Harness) {
    w.dir.0.borrow_mut().fenced = Box::new(|initiator| match &initiator.incarnation {
        Some(incarnation) if incarnation.to_string() == INCARNATION => Err(FenceScope::Incarnation),
        _ => Ok(()),
    });
}

#[test]
fn fenced_incarnation_cannot_log_in() {
    let mut w = Harness::new();
    let mut i = TestInitiator::new(&mut w);
    i.login(&mut w, &[(base::INCARNATION_KEY, INCARNATION)]);

    let id = w.session_up();
    assert_eq!(w.machine.session(id).unwrap().incarnation, Some(INCARNATION.parse().unwrap()));

    // The incarnation is fenced during its login. It makes no difference whether the first request or a later one names it.
    for first in [true, false] {
        w.dir.0.borrow_mut().fenced = Box::new(|_| Ok(()));
        let mut i = TestInitiator::new(&mut w);
        i.isid[5] = 9;

        let names =
            [("InitiatorName", INITIATOR), ("TargetName", TARGET), (base::INCARNATION_KEY, INCARNATION)];
        let (pdu, _) =
            i.login_step(&mut w, Operational, None, &text(if first { &names } else { &names[..2] }));

        assert!(pdu.status.is_success());
        fence_incarnation(&w);

        let rest = if first { vec![] } else { text(&names[2..]) };
        let (pdu, response) = i.login_step(&mut w, Operational, Some(FullFeature), &rest);
        assert_eq!(pdu.status, LoginStatus::AuthorizationFailure);
        assert_eq!(response, "X-dev.plinth.life=Fenced\0");
        assert!(w.closed(i.conn));
    }

    // Other incarnations are admitted, even of the same node. A fenced third-party initiator is told to retry.
    let mut i = TestInitiator::new(&mut w);
    i.isid[5] = 8;
    i.login(&mut w, &[(base::INCARNATION_KEY, "mycluster/4/13/0")]);
    w.dir.0.borrow_mut().fenced = Box::new(|_| Err(FenceScope::Initiator));

    let names = text(&[("InitiatorName", INITIATOR), ("TargetName", TARGET)]);
    assert_eq!(status_in(&mut w, &names, Operational), LoginStatus::ServiceUnavailable);

    let bad = text(&[("InitiatorName", INITIATOR), ("TargetName", TARGET), (base::INCARNATION_KEY, "a/b")]);
    assert_eq!(status_of(&bad, Operational), LoginStatus::InitiatorError);
}

#[test]
fn late_session_type_does_not_bypass_discovery_chap() {
    let mut w = Harness::new();
    w.dir.0.borrow_mut().discovery.incoming = vec![account("joe", "secret")];

    let mut i = TestInitiator::new(&mut w);
    let names = text(&[("InitiatorName", INITIATOR), ("TargetName", TARGET)]);
    assert!(i.login_step(&mut w, Operational, None, &names).0.status.is_success());

    let late = text(&[("SessionType", "Discovery")]);
    assert_eq!(
        i.login_step(&mut w, Operational, Some(FullFeature), &late).0.status,
        LoginStatus::InitiatorError
    );
    assert!(w.closed(i.conn));
}

#[test]
fn login_is_checked_against_policy_at_completion() {
    type Change = fn(&mut Harness);

    let changes: [(Change, LoginStatus); 4] = [
        (|w| w.dir.0.borrow_mut().refusal = Some(LoginRefusal::NotFound), LoginStatus::NotFound),
        (
            |w| w.dir.0.borrow_mut().auth.incoming = vec![account("joe", "secret")],
            LoginStatus::ServiceUnavailable,
        ),
        (|w| w.dir.0.borrow_mut().discovery.incoming = vec![account("joe", "secret")], LoginStatus::Success),
        (|_| {}, LoginStatus::Success),
    ];

    for (change, status) in changes {
        let mut w = Harness::new();
        let mut i = TestInitiator::new(&mut w);
        let names = text(&[("InitiatorName", INITIATOR), ("TargetName", TARGET)]);
        assert!(i.login_step(&mut w, Operational, None, &names).0.status.is_success());

        change(&mut w);
        assert_eq!(i.login_step(&mut w, Operational, Some(FullFeature), &[]).0.status, status);
        assert_eq!(w.closed(i.conn), !status.is_success());
    }

    let mut w = Harness::new();
    let mut i = TestInitiator::new(&mut w);
    let names = text(&[("InitiatorName", INITIATOR), ("SessionType", "Discovery")]);
    assert!(i.login_step(&mut w, Operational, None, &names).0.status.is_success());

    w.dir.0.borrow_mut().discovery.incoming = vec![account("joe", "secret")];
    let last = i.login_step(&mut w, Operational, Some(FullFeature), &[]).0;
    assert_eq!(last.status, LoginStatus::ServiceUnavailable);
}

#[test]
fn discovery_session_ends_with_its_credentials() {
    let [joe, ann] = ["joe", "ann"].map(|user| account(user, "a-discovery-secret"));
    let mut w = Harness::new();
    let set_accounts = |w: &mut Harness, accounts| {
        w.dir.0.borrow_mut().discovery.incoming = accounts;
        w.machine.end_revoked_discovery_sessions(cx!(w));
        w.run_until_idle();
    };

    let mut normal = TestInitiator::new(&mut w);
    normal.login(&mut w, &[]);
    let mut anonymous = TestInitiator::new(&mut w);
    let names = text(&[("InitiatorName", INITIATOR), ("SessionType", "Discovery")]);
    assert!(anonymous.login_step(&mut w, Operational, Some(FullFeature), &names).0.status.is_success());

    set_accounts(&mut w, vec![joe.clone(), ann.clone()]);
    assert!(w.closed(anonymous.conn));

    let [of_joe, of_ann] = [joe, ann.clone()].map(|user| {
        let mut i = TestInitiator::new(&mut w);
        let auth = InitiatorAuth::new(Some(user), None, &[]).unwrap();
        assert_eq!(chap(&mut w, &mut i, auth, &[("SessionType", "Discovery")]).transit, Some(FullFeature));
        i.conn
    });

    set_accounts(&mut w, vec![account("joe", "the-next-secret"), ann]);
    assert_eq!([of_joe, of_ann, normal.conn].map(|conn| w.closed(conn)), [true, false, false]);

    set_accounts(&mut w, Vec::new());
    assert_eq!([of_ann, normal.conn].map(|conn| w.closed(conn)), [true, false]);
}

#[test]
fn all_connections_of_a_session_must_have_same_incarnation() {
    let mut w = Harness::new();
    w.dir.0.borrow_mut().params.session.max_connections = 4;

    let mut i = TestInitiator::new(&mut w);
    i.login(&mut w, &[(base::INCARNATION_KEY, INCARNATION), ("MaxConnections", "4")]);

    for (incarnation, status) in [
        (Some("mycluster/4/12/18"), LoginStatus::CannotIncludeInSession),
        (None, LoginStatus::CannotIncludeInSession),
        (Some(INCARNATION), LoginStatus::Success),
    ] {
        let mut other = TestInitiator::new(&mut w);
        other.tsih = i.tsih;
        other.cid = 1;

        let mut names = vec![("InitiatorName", INITIATOR), ("TargetName", TARGET)];
        names.extend(incarnation.map(|incarnation| (base::INCARNATION_KEY, incarnation)));

        let (pdu, _) = other.login_step(&mut w, Operational, Some(FullFeature), &text(&names));
        assert_eq!(pdu.status, status, "{incarnation:?}");
    }
}

#[test]
fn single_request_login_negotiates_keys_and_creates_session() {
    let mut w = Harness::new();
    let mut i = TestInitiator::new(&mut w);
    let response =
        i.login(&mut w, &[("MaxBurstLength", "65536"), ("X-com.example.key", "1"), ("IFMarker", "Yes")]);

    for expected in [
        "TargetPortalGroupTag=1\0",
        "TargetAlias=a disk\0",
        "MaxBurstLength=65536\0",
        "X-com.example.key=NotUnderstood\0",
    ] {
        assert!(response.contains(expected), "{expected} in {response}");
    }

    let id = w.session_up();
    let s = w.machine.session(id).unwrap();
    assert_eq!(
        (s.tid, s.key.initiator.as_str(), s.connections.len(), s.params.max_burst_len),
        (1, INITIATOR, 1, 65536)
    );
    assert_eq!(s.tsih, i.tsih);

    i.logout(&mut w, LogoutReason::CloseSession, 0);
    let ResponsePdu::Logout(p) = i.recv(&mut w).0 else { panic!() };
    assert_eq!(p.response, LogoutResponse::Success);
    assert!(w.session_down());

    w.assert_empty();
}

#[test]
fn login_passes_through_all_stages() {
    let mut w = Harness::new();
    let mut i = TestInitiator::new(&mut w);
    let mut data = text(&NAMES);
    data.extend(text(&[("AuthMethod", "CHAP,None")]));

    let (pdu, response) = i.login_step(&mut w, Security, Some(Operational), &data);
    assert_eq!((pdu.stage, pdu.transit, pdu.tsih), (Security, Some(Operational), 0));
    assert!(response.contains("AuthMethod=None\0"));

    let (pdu, _) = i.login_step(&mut w, Operational, None, &text(&[("InitialR2T", "Yes")]));
    assert_eq!((pdu.stage, pdu.transit), (Operational, None));

    let (pdu, _) = i.login_step(&mut w, Operational, Some(FullFeature), &[]);
    assert_eq!((pdu.transit, pdu.tsih), (Some(FullFeature), 1));

    w.session_up();
}

#[test]
fn rejected_logins_return_matching_status() {
    let names = text(&NAMES);
    assert_eq!(status_of(&text(&NAMES[1..]), Operational), LoginStatus::MissingParameter);
    assert_eq!(status_of(&text(&NAMES[..1]), Operational), LoginStatus::MissingParameter);
    assert_eq!(status_of(b"junk", Operational), LoginStatus::InitiatorError);

    let other = text(&[NAMES[0], ("TargetName", "iqn.2001-04.com.example:none")]);
    assert_eq!(status_of(&other, Operational), LoginStatus::NotFound);

    let kind = text(&[NAMES[0], NAMES[1], ("SessionType", "Strange")]);
    assert_eq!(status_of(&kind, Operational), LoginStatus::SessionTypeNotSupported);

    let twice = text(&[NAMES[0], NAMES[1], NAMES[0]]);
    assert_eq!(status_of(&twice, Operational), LoginStatus::InitiatorError);

    for (refusal, status) in [
        (LoginRefusal::Removed, LoginStatus::TargetRemoved),
        (LoginRefusal::NotAuthorized, LoginStatus::AuthorizationFailure),
        (LoginRefusal::Unavailable, LoginStatus::ServiceUnavailable),
        (LoginRefusal::OutOfResources, LoginStatus::OutOfResources),
    ] {
        let mut w = Harness::new();
        w.dir.0.borrow_mut().refusal = Some(refusal);
        assert_eq!(status_in(&mut w, &names, Operational), status);
        w.assert_empty();
    }
}

#[test]
fn redirect_returns_moved_status_and_target_address() {
    for (permanent, status) in [(false, LoginStatus::MovedTemporarily), (true, LoginStatus::MovedPermanently)]
    {
        let mut w = Harness::new();
        let to = PortalAddress::Socket("[fe80::1]:3261".parse().unwrap());
        w.dir.0.borrow_mut().refusal = Some(LoginRefusal::Redirect { to, permanent });

        let mut i = TestInitiator::new(&mut w);
        let (pdu, response) = i.login_step(&mut w, Operational, Some(FullFeature), &text(&NAMES));
        assert_eq!((pdu.status, response.as_str()), (status, "TargetAddress=[fe80::1]:3261\0"));
        assert!(w.closed(i.conn));
    }
}

#[test]
fn invalid_login_requests_are_rejected() {
    let mut w = Harness::new();

    // A SCSI command before the login.
    let mut i = TestInitiator::new(&mut w);
    let c = i.read10(512);
    i.start(&mut w, c);

    let (pdu, _) = i.recv_login(&mut w);
    assert_eq!(pdu.status, LoginStatus::InvalidDuringLogin);

    // An unsupported version, an invalid stage, and fields that change during the login.
    let mut i = TestInitiator::new(&mut w);
    let mut pdu = i.login_request(Operational, None, false);
    pdu.version_min = 1;
    pdu.version_max = 2;
    w.send(i.conn, &wire(&RequestPdu::Login(pdu), &[], &text(&NAMES), false, false));
    assert_eq!(i.recv_login(&mut w).0.status, LoginStatus::UnsupportedVersion);

    let mut i = TestInitiator::new(&mut w);
    let mut bytes =
        wire(&RequestPdu::Login(i.login_request(Operational, None, false)), &[], &[], false, false);
    bytes[1] = 0x08;
    w.send(i.conn, &bytes);
    assert_eq!(i.recv_login(&mut w).0.status, LoginStatus::InitiatorError);

    let mut i = TestInitiator::new(&mut w);
    i.login_step(&mut w, Operational, None, &text(&NAMES));
    i.isid[5] = 9;
    assert_eq!(i.login_step(&mut w, Operational, None, &[]).0.status, LoginStatus::InitiatorError);

    let mut i = TestInitiator::new(&mut w);
    i.login_step(&mut w, Operational, None, &text(&NAMES));
    assert_eq!(i.login_step(&mut w, Security, None, &[]).0.status, LoginStatus::InitiatorError);

    let mut i = TestInitiator::new(&mut w);
    i.tsih = 77;

    let (pdu, _) = i.login_step(&mut w, Operational, None, &text(&NAMES));
    assert_eq!(pdu.status, LoginStatus::SessionDoesNotExist);

    w.assert_empty();
}

#[test]
fn login_time_length_and_connection_limits_are_enforced() {
    let mut w = Harness::new();
    let mut i = TestInitiator::new(&mut w);
    i.login_step(&mut w, Operational, None, &text(&NAMES));
    w.wait(14);
    assert!(!w.closed(i.conn));

    w.wait(2);
    assert!(w.closed(i.conn));

    let mut i = TestInitiator::new(&mut w);
    i.login_step(&mut w, Operational, None, &text(&NAMES));

    let last =
        (0..70).map(|_| i.login_step(&mut w, Operational, None, &[]).0.status).find(|s| !s.is_success());
    assert_eq!(last, Some(LoginStatus::InitiatorError));

    // Text that never ends.
    let i = TestInitiator::new(&mut w);
    for _ in 0..20 {
        if !w.closed(i.conn) {
            let pdu = RequestPdu::Login(i.login_request(Operational, None, true));
            w.send(i.conn, &wire(&pdu, &[], &[b'a'; 8000], false, false));
        }
    }

    assert!(w.closed(i.conn));

    // More than fits into a login segment.
    let i = TestInitiator::new(&mut w);
    let pdu = RequestPdu::Login(i.login_request(Operational, None, false));
    w.send(i.conn, &wire(&pdu, &[], &[b'a'; 9000], false, false));
    assert!(w.closed(i.conn));

    let limits = MachineConfig { unauthenticated_max: 2, connections_max: 3, ..MachineConfig::default() };
    let mut w = Harness::with(MockDirectory::new(), limits);
    let mut a = TestInitiator::new(&mut w);
    w.connect();

    let peer = PeerInfo {
        peer: "10.0.0.9:1".parse().unwrap(),
        local: "10.0.0.1:1".parse().unwrap(),
        portal_group: 1,
    };

    assert_eq!(w.machine.accept(cx!(w), peer), Err(ConnectionRefusal::TooManyUnauthenticated(2)));
    a.login(&mut w, &[]);
    w.connect();
    assert_eq!(w.machine.accept(cx!(w), peer), Err(ConnectionRefusal::TooManyConnections(3)));
}

#[test]
fn long_login_text_is_continued_in_both_directions() {
    let mut w = Harness::new();
    let mut i = TestInitiator::new(&mut w);

    // Each unknown key gets its own reply, so 400 of them produce a response of more than 8192 bytes.
    let keys: Vec<String> = (0..400).map(|n| format!("X-com.example.key{n}")).collect();
    let mut data = text(&NAMES);

    for k in &keys {
        data.extend(text(&[(k, "1")]));
    }

    let pieces: Vec<&[u8]> = data.chunks(3000).collect();
    let mut response = String::new();

    for (n, piece) in pieces.iter().enumerate() {
        let last = n + 1 == pieces.len();
        let pdu = i.login_request(Operational, last.then_some(FullFeature), !last);
        w.send(i.conn, &wire(&RequestPdu::Login(pdu), &[], piece, false, false));

        let (pdu, data) = i.recv_login(&mut w);
        assert_eq!((pdu.continues, data.is_empty()), (last, !last));

        response += &data;
    }

    loop {
        let (pdu, data) = i.login_step(&mut w, Operational, Some(FullFeature), &[]);
        response += &data;
        assert_eq!(pdu.transit.is_some(), !pdu.continues);

        if !pdu.continues {
            break;
        }
    }

    assert_eq!(response.matches("=NotUnderstood\0").count(), 400);
    w.session_up();
}

#[test]
fn one_way_and_mutual_chap_logins_work() {
    for algorithm in Algorithm::ALL {
        let mut w = Harness::new();
        w.dir.0.borrow_mut().auth = AuthPolicy {
            incoming: vec![account("bob", "secret-of-bob-1"), account("eve", "another-secret")],
            outgoing: Some(account("target", "secret-of-target")),
            algorithms: vec![],
        };

        let names = &NAMES[1..];
        let user = Some(account("bob", "secret-of-bob-1"));
        let mut i = TestInitiator::new(&mut w);
        let auth = InitiatorAuth::new(user.clone(), None, &[algorithm]).unwrap();

        assert_eq!(chap(&mut w, &mut i, auth, names).transit, Some(FullFeature));
        w.session_up();

        let mut i = TestInitiator::new(&mut w);
        i.isid[5] = 2;

        let peer = Some(account("target", "secret-of-target"));
        let auth = InitiatorAuth::new(user, peer, &[algorithm]).unwrap();
        assert_eq!(chap(&mut w, &mut i, auth, names).transit, Some(FullFeature));

        w.session_up();
        let mut i = TestInitiator::new(&mut w);
        let auth = InitiatorAuth::new(Some(account("bob", "wrong")), None, &[algorithm]).unwrap();
        assert_eq!(chap(&mut w, &mut i, auth, names).status, LoginStatus::AuthenticationFailure);
    }
}

#[test]
fn authentication_cannot_be_bypassed() {
    let required = || {
        let w = Harness::new();
        w.dir.0.borrow_mut().auth.incoming = vec![account("bob", "secret-of-bob-1")];
        w
    };

    let names = text(&NAMES);
    let mut none = names.clone();
    none.extend(text(&[("AuthMethod", "None")]));

    for (data, stage) in [(&names, Operational), (&names, Security), (&none, Security)] {
        let mut w = required();
        assert_eq!(status_in(&mut w, data, stage), LoginStatus::AuthenticationFailure);
        w.assert_empty();
    }

    // The target does not grant a stage transition in the middle of CHAP.
    let mut w = required();
    let mut i = TestInitiator::new(&mut w);
    let mut data = names.clone();
    data.extend(text(&[("AuthMethod", "CHAP")]));

    let (pdu, _) = i.login_step(&mut w, Security, Some(FullFeature), &data);
    assert_eq!((pdu.status, pdu.transit), (LoginStatus::Success, None));

    let (pdu, _) = i.login_step(&mut w, Security, Some(Operational), &text(&[("CHAP_A", "5")]));
    assert_eq!((pdu.status, pdu.transit), (LoginStatus::Success, None));

    let (pdu, _) = i.login_step(&mut w, Operational, Some(FullFeature), &[]);
    assert!(!pdu.status.is_success());

    w.assert_empty();
}

#[test]
fn send_targets_lists_targets_according_to_session_type() {
    let mut w = Harness::new();
    w.dir.0.borrow_mut().discovery.incoming = vec![account("disco", "secret-of-disco")];

    let mut i = TestInitiator::new(&mut w);
    let auth = InitiatorAuth::new(Some(account("disco", "secret-of-disco")), None, &[]).unwrap();
    let pdu = chap(&mut w, &mut i, auth, &[("SessionType", "Discovery")]);
    assert_eq!(pdu.transit, Some(FullFeature));
    assert_ne!(pdu.tsih, 0);
    assert!(w.actions.is_empty(), "a discovery session must not be reported to the engine");

    let send_targets = |i: &mut TestInitiator, w: &mut Harness, query: &str, ttt: Tag| {
        let pdu = TextRequest {
            immediate: false,
            final_: true,
            continues: false,
            lun: 0,
            itt: Tag(7),
            ttt,
            cmd_sn: iscsi::serial::Serial(i.cmd_sn),
            exp_stat_sn: iscsi::serial::Serial(i.exp_stat_sn),
            data_len: 0,
        };

        i.cmd_sn += 1;
        let data = if query == "-" { vec![] } else { text(&[("SendTargets", query)]) };
        i.send(w, &RequestPdu::Text(pdu), &data);

        let (ResponsePdu::Text(p), data) = i.recv(w) else { panic!() };
        (p, String::from_utf8(data).unwrap())
    };

    let all = format!("TargetName={TARGET}\0TargetAddress=10.0.0.1:3260,1\0");
    assert_eq!(send_targets(&mut i, &mut w, "All", Tag::RESERVED).1, all);
    assert_eq!(send_targets(&mut i, &mut w, TARGET, Tag::RESERVED).1, all);
    assert_eq!(send_targets(&mut i, &mut w, "iqn.2001-04.com.example:no", Tag::RESERVED).1, "");
    assert_eq!(send_targets(&mut i, &mut w, "", Tag::RESERVED).1, "SendTargets=Reject\0");

    // A long list is split across several PDUs.
    let portal = PortalAddress::Host("san.example.com".into(), 3260);
    w.dir.0.borrow_mut().listing = (0..500)
        .map(|n| TargetListing {
            name: format!("iqn.2001-04.com.example:t{n}"),
            portals: vec![(portal.clone(), 1)],
        })
        .collect();

    let (mut p, mut list) = send_targets(&mut i, &mut w, "All", Tag::RESERVED);
    let mut pieces = 1;

    while p.continues {
        assert!(!p.final_ && !p.ttt.is_reserved());
        let (next, more) = send_targets(&mut i, &mut w, "-", p.ttt);
        (p, pieces) = (next, pieces + 1);
        list += &more;
    }

    assert!(p.final_ && p.ttt.is_reserved() && pieces > 3);
    assert_eq!(list.matches("TargetAddress=san.example.com:3260,1\0").count(), 500);

    // A discovery session accepts no SCSI commands.
    let c = i.read10(512);
    i.start(&mut w, c);
    assert!(matches!(i.recv(&mut w).0, ResponsePdu::Reject(_)) && w.closed(i.conn));

    // A normal session lists only its own target.
    let (mut w, mut i, _) = logged_in(&[]);
    assert_eq!(send_targets(&mut i, &mut w, "All", Tag::RESERVED).1, "SendTargets=Reject\0");
    assert_eq!(send_targets(&mut i, &mut w, "", Tag::RESERVED).1, all);
}

#[test]
fn session_reinstatement_waits_for_the_old_tasks() {
    let (mut w, mut old, first) = logged_in(&[]);
    let read = old.read10(512);
    old.start(&mut w, read);

    let (task, ..) = w.take_command();
    let mut new = TestInitiator::new(&mut w);
    new.send_login(&mut w, Operational, Some(FullFeature), &text(&NAMES));
    assert!(w.closed(old.conn));
    assert!(new.has_received_nothing(&w), "the old session's task still runs");
    assert!(
        matches!(w.action(|a| matches!(a, TargetAction::AbortTask { .. })), Some(TargetAction::AbortTask { task: t }) if t == task)
    );

    w.machine.task_aborted(cx!(w), task);
    w.run_until_idle();

    let order: Vec<bool> = w
        .actions
        .iter()
        .map(|a| matches!(a, TargetAction::SessionDown { session, .. } if *session == first))
        .collect();

    assert_eq!(order, [true, false]);
    let mut response = new.recv_login(&mut w).0;
    if response.transit.is_none() {
        response = new.login_step(&mut w, Operational, Some(FullFeature), &[]).0;
    }

    assert_eq!(response.transit, Some(FullFeature));
    assert_ne!(response.tsih, 0);
    assert!(w.session_down());

    w.session_up();
    w.machine.task_done(
        cx!(w),
        task,
        scsi::ScsiReply {
            status: scsi::Status::Good,
            sense: None,
            data_in: scsi::DataIn::None,
            transfer_len: 0,
        },
    );

    w.run_until_idle();
    assert!(new.has_received_nothing(&w), "a stale id is ignored");
}

fn second_connection(w: &mut Harness, i: &TestInitiator, cid: u16) -> TestInitiator {
    let mut j = TestInitiator::new(w);
    j.tsih = i.tsih;
    j.cid = cid;
    j.cmd_sn = i.cmd_sn;
    j
}

#[test]
fn session_supports_multiple_connections_up_to_the_limit() {
    let (mut w, mut i, s) = logged_in(&[("MaxConnections", "2"), ("ImmediateData", "Yes")]);
    let mut j = second_connection(&mut w, &i, 1);
    j.login(&mut w, &[]);
    assert_eq!(w.machine.session(s).unwrap().connections.len(), 2);

    let third =
        second_connection(&mut w, &i, 2).login_step(&mut w, Operational, Some(FullFeature), &text(&NAMES)).0;
    assert_eq!(third.status, LoginStatus::TooManyConnections);

    // Commands on both connections run in CmdSN order, whatever their order of arrival.
    let first = i.read10(512);
    j.cmd_sn = i.cmd_sn;

    let mut late = j.write10(100);
    late.itt = Tag(1000);
    j.send(&mut w, &RequestPdu::ScsiCommand(late), &pattern(100));
    assert_eq!(w.pending_commands(), 0, "an earlier command is missing");

    i.start(&mut w, first);
    assert_eq!(w.pending_commands(), 2);

    let (t1, _, c1) = w.take_command();
    let (t2, _, c2) = w.take_command();
    assert_eq!((c1.cdb[0], c2.cdb[0]), (0x28, 0x2a));
    assert!(bytes_of(&c2) == pattern(100));

    w.complete_good(t2, &[], 100);
    w.complete_good(t1, &pattern(512), 512);
    assert_eq!(j.recv_scsi(&mut w).0.itt, Tag(1000));

    i.recv_data(&mut w);

    // Logging out one connection leaves the other open.
    j.logout(&mut w, LogoutReason::CloseConnection, 1);
    let ResponsePdu::Logout(p) = j.recv(&mut w).0 else { panic!() };
    assert_eq!(p.response, LogoutResponse::Success);
    assert!(w.closed(j.conn) && !w.closed(i.conn));

    i.logout(&mut w, LogoutReason::CloseConnection, 9);
    let ResponsePdu::Logout(p) = i.recv(&mut w).0 else { panic!() };
    assert_eq!(p.response, LogoutResponse::CidNotFound);
}

#[test]
fn connection_reinstatement_waits_for_old_tasks_and_keeps_session() {
    let (mut w, mut i, s) = logged_in(&[("MaxConnections", "2")]);
    let read = i.read10(512);
    i.start(&mut w, read);

    let (task, ..) = w.take_command();
    let mut again = second_connection(&mut w, &i, 0);
    again.send_login(&mut w, Operational, Some(FullFeature), &text(&NAMES));
    assert!(w.closed(i.conn) && again.has_received_nothing(&w));

    w.machine.task_aborted(cx!(w), task);
    w.run_until_idle();

    let mut response = again.recv_login(&mut w).0;
    if response.transit.is_none() {
        response = again.login_step(&mut w, Operational, Some(FullFeature), &[]).0;
    }

    assert_eq!((response.transit, response.tsih), (Some(FullFeature), i.tsih));
    assert!(!w.session_down());
    assert_eq!(w.machine.session(s).unwrap().connections.len(), 1);

    let read = again.read10(512);
    again.start(&mut w, read);

    let (task, ..) = w.take_command();
    w.complete_good(task, &pattern(512), 512);
    again.recv_data(&mut w);
}

#[test]
fn connection_loss_ends_session_at_recovery_level_0() {
    let (mut w, i, _) = logged_in(&[("MaxConnections", "2")]);
    let mut j = second_connection(&mut w, &i, 1);
    j.login(&mut w, &[]);
    w.machine.conn_failed(cx!(w), j.conn);
    w.run_until_idle();
    assert!(w.closed(i.conn) && w.session_down());

    w.assert_empty();
}

#[test]
fn new_connection_is_handed_over_to_thread_of_its_session() {
    let dir = MockDirectory::new();
    let mut a = Harness::with(dir.clone(), MachineConfig { thread: 0, ..MachineConfig::default() });
    let mut b = Harness::with(dir, MachineConfig { thread: 1, ..MachineConfig::default() });
    let mut i = TestInitiator::new(&mut a);

    i.login(&mut a, &[("MaxConnections", "4")]);
    let id = a.session_up();

    // The second connection arrives on the other thread, with its names split across two requests.
    let mut j = second_connection(&mut b, &i, 1);
    let data = text(&NAMES);
    let pdu = j.login_request(Operational, None, true);
    b.send(j.conn, &wire(&RequestPdu::Login(pdu), &[], &data[..30], false, false));

    let (first, _) = j.recv_login(&mut b);
    let pdu = j.login_request(Operational, Some(FullFeature), false);
    b.send(j.conn, &wire(&RequestPdu::Login(pdu), &[], &data[30..], false, false));
    assert!(j.has_received_nothing(&b));

    let Some(TargetAction::Handover { conn, thread }) = b.actions.pop() else { panic!() };
    assert_eq!((conn, thread), (j.conn, 0));

    let transfer = b.machine.extract(conn).unwrap();
    let peer = PeerInfo {
        peer: "10.0.0.9:1".parse().unwrap(),
        local: "10.0.0.1:1".parse().unwrap(),
        portal_group: 1,
    };

    let adopted = a.machine.adopt(cx!(a), peer, transfer).unwrap();
    a.wires.insert(adopted, SimulatedLink::default());
    a.run_until_idle();
    j.conn = adopted;
    assert_eq!(j.exp_stat_sn, first.sn.stat_sn.0 + 1);

    let mut response = j.recv_login(&mut a).0;
    if response.transit.is_none() {
        response = j.login_step(&mut a, Operational, Some(FullFeature), &[]).0;
    }

    assert_eq!((response.transit, response.tsih), (Some(FullFeature), i.tsih));
    assert_eq!(a.machine.session(id).unwrap().connections.len(), 2);
}
