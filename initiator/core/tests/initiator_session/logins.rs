//! Tests the details of Login Requests that the tests against the real target cannot observe.

use std::time::Duration;

use initiator_core::session::{LoginFailure, SessionAction, SessionEndReason, SessionPurpose};
use iscsi::chap::{Account, Algorithm};
use iscsi::pdu::*;

use crate::common::{ScriptedTarget, config};

fn login_request(target: &mut ScriptedTarget) -> (LoginRequest, String) {
    let requests = target.requests();
    let [(RequestPdu::Login(request), text)] = &requests[..] else { panic!("{requests:?}") };
    (*request, String::from_utf8(text.clone()).unwrap())
}

fn respond(target: &mut ScriptedTarget, request: &LoginRequest, status: LoginStatus, text: &str) {
    let sn = target.sn();
    let response = LoginResponse {
        continues: false,
        stage: request.stage,
        transit: request.transit.filter(|_| status.is_success()),
        version_max: 0,
        version_active: 0,
        isid: request.isid,
        tsih: 9,
        itt: request.itt,
        sn,
        status,
        data_len: 0,
    };

    target.send_pdu(&ResponsePdu::Login(response), text.as_bytes());
}

/// Stock tgt chooses algorithm 7 (SHA-256), and then rejects the correct response.
#[test]
fn login_retries_with_other_chap_algorithms_if_chosen_one_fails() {
    for (algorithms, expected_offer) in [
        (vec![], Some("CHAP_A=8,6,5\0")),
        (vec![Algorithm::Sha256, Algorithm::Md5], Some("CHAP_A=5\0")),
        (vec![Algorithm::Sha256], None),
    ] {
        let mut c = config();
        c.credentials.initiator = Some(Account { user: "bob".into(), secret: b"a secret".to_vec() });
        c.credentials.algorithms = algorithms;

        let mut target = ScriptedTarget::connected(c);
        let (first, text) = login_request(&mut target);
        assert!(text.ends_with("AuthMethod=CHAP,None\0") && first.transit.is_none());

        respond(&mut target, &first, LoginStatus::Success, "AuthMethod=CHAP\0");
        let (second, _) = login_request(&mut target);
        respond(&mut target, &second, LoginStatus::Success, "CHAP_A=7\0CHAP_I=1\0CHAP_C=0x0102030405\0");

        let (third, text) = login_request(&mut target);
        assert!(text.starts_with("CHAP_N=bob\0CHAP_R=0x") && third.transit == Some(LoginStage::Operational));

        respond(&mut target, &third, LoginStatus::InitiatorError, "");
        let Some(expected_offer) = expected_offer else {
            let end = target.actions.pop();
            let refused = LoginFailure::Refused(LoginStatus::InitiatorError);
            assert!(
                matches!(&end, Some(SessionAction::Ended(SessionEndReason::Failed(f))) if *f == refused),
                "{end:?}"
            );

            continue;
        };

        let Some(SessionAction::Connect { conn, .. }) = target.actions.pop() else {
            panic!("the login was not retried")
        };

        target.conn = conn;
        target.closed = false;
        call_session!(target, connected, conn);

        let (first, _) = login_request(&mut target);
        respond(&mut target, &first, LoginStatus::Success, "AuthMethod=CHAP\0");
        assert_eq!(login_request(&mut target).1, expected_offer);
    }
}

#[test]
fn long_login_text_is_split_and_reassembled() {
    let mut c = config();
    c.alias = Some("long ".repeat(2000));

    let mut target = ScriptedTarget::connected(c);
    let (first, mut text) = login_request(&mut target);
    assert!(first.continues && first.transit.is_none() && text.len() == 8192);

    respond(&mut target, &first, LoginStatus::Success, "");
    let (second, rest) = login_request(&mut target);
    assert!(!second.continues && second.transit == Some(LoginStage::Operational));

    text += &rest;
    assert!(text.contains(&"long ".repeat(2000)) && text.ends_with("AuthMethod=None\0"));

    let sn = target.sn();
    let mut piece = LoginResponse {
        continues: true,
        stage: LoginStage::Security,
        transit: None,
        version_max: 0,
        version_active: 0,
        isid: second.isid,
        tsih: 0,
        itt: second.itt,
        sn,
        status: LoginStatus::Success,
        data_len: 0,
    };

    target.send_pdu(&ResponsePdu::Login(piece), b"AuthMethod=No");
    let (third, text) = login_request(&mut target);
    assert!(text.is_empty() && third.transit.is_none());

    piece.continues = false;
    piece.sn = target.sn();
    target.send_pdu(&ResponsePdu::Login(piece), b"ne\0X-vendor.key=1\0");

    let (fourth, text) = login_request(&mut target);
    assert_eq!(
        (fourth.transit, text.as_str()),
        (Some(LoginStage::Operational), "X-vendor.key=NotUnderstood\0")
    );
}

#[test]
fn target_can_renegotiate_max_recv_data_segment_length() {
    let mut target = ScriptedTarget::up(config());
    let lun = 0;
    let sn = target.sn();
    let event = AsyncEvent::NegotiationRequest;

    let pdu = AsyncMessage {
        event,
        vendor_code: 0,
        lun,
        sn,
        parameter1: 0,
        parameter2: 0,
        parameter3: 9,
        data_len: 0,
    };

    target.send_pdu(&ResponsePdu::Async(pdu), &[]);
    let requests = target.requests();
    let [(RequestPdu::Text(request), text)] = &requests[..] else { panic!("{requests:?}") };
    assert_eq!(text, b"MaxRecvDataSegmentLength=262144\0");

    let sn = target.sn();
    let itt = request.itt;
    let pdu =
        TextResponse { final_: true, continues: false, lun: 0, itt, ttt: Tag::RESERVED, sn, data_len: 0 };

    target.send_pdu(&ResponsePdu::Text(pdu), b"MaxRecvDataSegmentLength=1024\0");
    assert_eq!(target.session.info().connections[0].1.max_send_len, 1024);

    target.submit(1, crate::common::data_out(4096));
    assert_eq!(target.requests()[0].1.len(), 1024);
}

#[test]
fn additional_connection_sends_tsih_and_omits_session_type() {
    let mut c = config();
    c.connections = 2;

    let mut target = ScriptedTarget::connected(c);
    target.login();

    let Some(SessionAction::Connect { conn, .. }) = target.actions.pop() else {
        panic!("no second connection")
    };

    target.conn = conn;
    call_session!(target, connected, conn);

    let (request, text) = login_request(&mut target);
    assert_eq!((request.tsih, request.cid), (77, 1));
    assert!(text.contains("InitiatorName=") && text.contains("TargetName=") && !text.contains("SessionType"));
}

fn cluster_node_config() -> initiator_core::session::SessionConfig {
    initiator_core::session::SessionConfig {
        incarnation: Some("mycluster/4/12/17".parse().unwrap()),
        ..config()
    }
}

const FENCED: &str = "X-dev.plinth.life=Fenced\0";

#[test]
fn every_session_login_carries_the_node_incarnation() {
    let incarnation_key = "X-dev.plinth.life=mycluster/4/12/17\0";
    let mut c = cluster_node_config();
    c.connections = 2;
    let mut target = ScriptedTarget::connected(c.clone());
    let (first, text) = login_request(&mut target);
    assert!(text.contains(incarnation_key), "{text}");
    // A target that does not know the key replies NotUnderstood, and the initiator does not answer that.
    respond(&mut target, &first, LoginStatus::Success, "AuthMethod=None\0X-dev.plinth.life=NotUnderstood\0");
    assert!(!login_request(&mut target).1.contains("life"));

    let mut target = ScriptedTarget::connected(c.clone());
    target.login();
    let Some(SessionAction::Connect { conn, .. }) = target.actions.pop() else {
        panic!("no second connection")
    };
    target.conn = conn;
    call_session!(target, connected, conn);
    assert!(
        login_request(&mut target).1.contains(incarnation_key),
        "an additional connection must send the incarnation"
    );

    let mut target = ScriptedTarget::up(cluster_node_config());
    let conn = target.conn;
    call_session!(target, conn_failed, conn, "lost");
    target.down_reason();
    target.now = target.session.next_deadline();
    call_session!(target, tick);
    target.connect();
    assert!(login_request(&mut target).1.contains(incarnation_key), "a reconnect must send the incarnation");

    let mut target = ScriptedTarget::connected(initiator_core::session::SessionConfig {
        purpose: SessionPurpose::Discovery,
        ..c
    });
    assert!(!login_request(&mut target).1.contains("life"), "a discovery session has no LUNs to fence");
}

#[test]
fn fenced_incarnation_never_retries_login() {
    // At the first login, a fenced incarnation does not retry, although other failures would be retried.
    let fenced = SessionEndReason::Failed(LoginFailure::Fenced("mycluster/4/12/17".parse().unwrap()));
    let mut c = cluster_node_config();
    c.initial_attempts = 8;
    let mut target = ScriptedTarget::connected(c);
    let (first, _) = login_request(&mut target);
    respond(&mut target, &first, LoginStatus::AuthorizationFailure, FENCED);
    assert!(
        matches!(&target.actions[..], [SessionAction::Ended(end)] if *end == fenced),
        "{:?}",
        target.actions
    );

    // On a reconnect, the waiting commands complete immediately.
    let mut target = ScriptedTarget::up(cluster_node_config());
    target.command(1, crate::common::data_out(512));
    let conn = target.conn;
    call_session!(target, conn_failed, conn, "lost");
    target.down_reason();
    target.now = target.session.next_deadline();
    call_session!(target, tick);
    target.connect();
    target.submit(2, crate::common::data_out(512));
    let (first, _) = login_request(&mut target);
    respond(&mut target, &first, LoginStatus::AuthorizationFailure, FENCED);
    assert!(
        matches!(&target.actions[..], [SessionAction::Ended(end)] if *end == fenced),
        "{:?}",
        target.actions
    );
    assert_eq!(target.done.iter().map(|d| d.0).collect::<Vec<_>>(), [1, 2]);
    target.wait(Duration::from_secs(3600));
    assert_eq!(target.actions.len(), 1, "a fenced incarnation must not reconnect");
}

#[test]
fn other_login_refusals_are_not_treated_as_fencing() {
    for (incarnation, status, text) in [
        (None, LoginStatus::AuthorizationFailure, FENCED),
        (cluster_node_config().incarnation, LoginStatus::AuthorizationFailure, ""),
        (
            cluster_node_config().incarnation,
            LoginStatus::AuthorizationFailure,
            "X-dev.plinth.life=NotUnderstood\0",
        ),
        (cluster_node_config().incarnation, LoginStatus::NotFound, FENCED),
    ] {
        let mut target =
            ScriptedTarget::connected(initiator_core::session::SessionConfig { incarnation, ..config() });
        let (first, _) = login_request(&mut target);
        respond(&mut target, &first, status, text);

        let refused = SessionEndReason::Failed(LoginFailure::Refused(status));
        assert!(
            matches!(&target.actions[..], [SessionAction::Ended(end)] if *end == refused),
            "{:?}",
            target.actions
        );
    }
}
