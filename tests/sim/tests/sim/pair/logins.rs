//! Logins: authentication, refusals, redirections, discovery.

use std::time::Duration;

use initiator_core::session::{
    ChapCredentials, LoginFailure, SessionAction, SessionConfig, SessionEndReason, SessionPurpose,
};
use iscsi::chap::{Account, Algorithm, AuthError};
use iscsi::discovery::SendTargetsResponse;
use iscsi::pdu::LoginStatus;
use target_core::session::{AuthPolicy, LoginRefusal, PortalAddress, TargetListing};

use super::fixture::{PairFixture, call_initiator, config};
use super::target_end::TargetEnd;

fn account(user: &str, secret: &str) -> Account {
    Account { user: user.into(), secret: secret.as_bytes().to_vec() }
}

fn chap(credentials: ChapCredentials, policy: AuthPolicy, discovery: bool) -> PairFixture {
    let mut far = TargetEnd::new(2);
    if discovery {
        far.dir.discovery = policy;
    } else {
        far.dir.auth = policy;
    }

    let purpose = if discovery { SessionPurpose::Discovery } else { config().purpose };
    PairFixture::with(SessionConfig { credentials, purpose, ..config() }, far, 3)
}

fn failed(mut r: PairFixture) -> LoginFailure {
    r.wait(Duration::from_secs(60));
    r.finish();

    match r.ended {
        Some(SessionEndReason::Failed(failure)) => failure,
        other => panic!("{other:?}"),
    }
}

#[test]
fn one_way_and_mutual_chap_work_with_every_algorithm() {
    for algorithm in Algorithm::ALL {
        for mutual in [false, true] {
            for discovery in [false, true] {
                let credentials = ChapCredentials {
                    initiator: Some(account("bob", "a long secret")),
                    target: mutual.then(|| account("disk", "another secret")),
                    algorithms: vec![algorithm],
                };

                let policy = AuthPolicy {
                    incoming: vec![account("alice", "x"), account("bob", "a long secret")],
                    outgoing: Some(account("disk", "another secret")),
                    algorithms: vec![],
                };

                let mut r = chap(credentials, policy, discovery);
                r.run_until_idle();

                if discovery {
                    assert_eq!(r.ended, Some(SessionEndReason::LoggedOut), "{algorithm:?} {mutual}");
                } else {
                    r.up();
                }

                r.finish();
            }
        }
    }
}

#[test]
fn authentication_failure_reports_side_and_reason() {
    let bob = || Some(account("bob", "a long secret"));
    let policy = || AuthPolicy {
        incoming: vec![account("bob", "a long secret")],
        outgoing: Some(account("disk", "another secret")),
        algorithms: vec![],
    };

    let refused = LoginFailure::Refused(LoginStatus::AuthenticationFailure);
    let try_with = |initiator, target, policy| {
        failed(chap(ChapCredentials { initiator, target, algorithms: vec![] }, policy, false))
    };

    assert_eq!(try_with(Some(account("bob", "wrong secret")), None, policy()), refused);
    assert_eq!(try_with(Some(account("rob", "a long secret")), None, policy()), refused);
    assert_eq!(try_with(None, None, policy()), refused);
    assert_eq!(
        try_with(bob(), Some(account("disk", "not its secret")), policy()),
        LoginFailure::Auth(AuthError::Refused("disk".into()))
    );
    assert_eq!(
        try_with(bob(), Some(account("disk", "a long secret")), policy()),
        LoginFailure::Auth(AuthError::SameSecret)
    );

    // A target without authentication cannot prove its identity, so an initiator that requires mutual CHAP must not continue.
    let open = failed(chap(
        ChapCredentials {
            initiator: bob(),
            target: Some(account("disk", "another secret")),
            algorithms: vec![],
        },
        AuthPolicy::default(),
        false,
    ));

    assert_eq!(open, refused);
}

#[test]
fn login_with_credentials_succeeds_if_target_requires_none() {
    let credentials =
        ChapCredentials { initiator: Some(account("bob", "a long secret")), ..ChapCredentials::default() };
    let mut r = chap(credentials, AuthPolicy::default(), false);
    r.up();

    let info = r.s.info();
    assert_eq!((info.portal_group, info.target_alias.as_deref()), (Some(1), Some("a disk")));
    assert_ne!(info.tsih, 0);

    r.finish();
}

#[test]
fn login_failures_are_reported_and_only_transient_ones_are_retried() {
    for (refusal, status, attempts) in [
        (LoginRefusal::NotFound, LoginStatus::NotFound, 1),
        (LoginRefusal::Removed, LoginStatus::TargetRemoved, 1),
        (LoginRefusal::NotAuthorized, LoginStatus::AuthorizationFailure, 1),
        (LoginRefusal::Unavailable, LoginStatus::ServiceUnavailable, 4),
        (LoginRefusal::OutOfResources, LoginStatus::OutOfResources, 4),
    ] {
        let mut r = PairFixture::new(config());
        r.target.dir.refusal = Some(refusal);
        r.wait(Duration::from_secs(60));
        assert_eq!(r.connects.len(), attempts, "{status:?}");
        assert_eq!(failed(r), LoginFailure::Refused(status));
    }

    let mut r = PairFixture::new(config());
    r.refuses_connections = true;
    r.wait(Duration::from_secs(60));
    assert_eq!(r.connects.len(), 4);

    let failure = failed(r);
    assert_eq!(failure.to_string(), "cannot connect to 10.0.0.1:3260: connection refused");

    let mut r = PairFixture::new(config());
    r.stalled = true;
    r.wait(Duration::from_secs(120));
    assert_eq!(failed(r), LoginFailure::TimedOut);
}

fn redirect(port: u16, permanent: bool) -> LoginRefusal {
    LoginRefusal::Redirect { to: PortalAddress::Socket(([10, 0, 0, 1], port).into()), permanent }
}

#[test]
fn follows_redirections_and_remembers_the_permanent_ones() {
    for permanent in [false, true] {
        let mut r = PairFixture::new(config());
        r.target.dir.refusals_by_port =
            [(3260, redirect(3261, permanent)), (3261, redirect(3262, false))].into();
        r.up();

        let ports = |r: &PairFixture| r.connects.iter().map(|c| c.port).collect::<Vec<_>>();
        assert_eq!(ports(&r), [3260, 3261, 3262]);
        assert_eq!(r.s.info().current.port, 3262);

        r.cut_all();
        r.wait(Duration::from_secs(1));
        assert_eq!(r.login_count(), 2);

        let again: &[u16] = if permanent { &[3261, 3262] } else { &[3260, 3261, 3262] };
        assert_eq!(ports(&r)[3..], *again);

        r.finish();
    }

    let mut r = PairFixture::new(config());
    r.target.dir.refusals_by_port = [(3260, redirect(3261, false)), (3261, redirect(3260, true))].into();
    r.wait(Duration::from_secs(60));
    assert_eq!(r.connects.len(), 9);
    assert!(
        matches!(failed(r), LoginFailure::Protocol(reason) if reason.contains("more than 8 consecutive redirections"))
    );
}

#[test]
fn discovers_thousands_of_targets_and_logs_out() {
    for targets in [0, 1, 3000] {
        let mut far = TargetEnd::new(1);
        let portal = |n: u32| PortalAddress::Socket(([10, 1, (n >> 8) as u8, n as u8], 3260).into());
        far.dir.listing = (0..targets)
            .map(|n| TargetListing {
                name: format!("iqn.2026-11.plinth.pair:t{n}"),
                portals: vec![(portal(n), 1), (portal(n + 1), 2)],
            })
            .collect();

        let mut c = config();
        c.purpose = SessionPurpose::Discovery;
        c.settings.max_recv_len = 8192;

        let mut r = PairFixture::with(c, far, 1);
        r.chunk_bytes_max = 5000;
        r.run_until_idle();
        assert_eq!(r.ended, Some(SessionEndReason::LoggedOut));

        let [SessionAction::Discovered(SendTargetsResponse { records, .. })] = &r.actions[..] else {
            panic!("{:?}", r.actions)
        };

        assert_eq!(records.len(), targets as usize);
        for (n, record) in records.iter().enumerate() {
            assert_eq!(record.name.as_str(), format!("iqn.2026-11.plinth.pair:t{n}"));
            assert_eq!(record.addresses.len(), 2);
            assert_eq!(record.addresses[1].group, Some(2));
        }

        r.finish();
    }
}

#[test]
fn a_logout_ends_a_session_in_any_state() {
    // While connecting, while logging in, and while waiting to reconnect.
    let mut r = PairFixture::new(config());
    call_initiator!(r, logout);
    r.finish();
    assert_eq!(r.ended, Some(SessionEndReason::LoggedOut));

    let mut r = PairFixture::new(config());
    r.stalled = true;
    r.run_until_idle();
    call_initiator!(r, logout);
    r.finish();
    assert_eq!(r.ended, Some(SessionEndReason::LoggedOut));

    let mut r = PairFixture::new(config());
    r.up();
    r.refuses_connections = true;
    r.cut_all();
    r.wait(Duration::from_secs(3));
    call_initiator!(r, logout);
    r.finish();
    assert_eq!(r.ended, Some(SessionEndReason::LoggedOut));

    // With a target that does not respond.
    let mut r = PairFixture::new(config());
    r.up();
    r.stalled = true;
    call_initiator!(r, logout);
    r.wait(Duration::from_secs(14));
    r.finish();
    assert_eq!(r.ended, Some(SessionEndReason::LogoutTimedOut));
}
