//! The iSCSI probe: a login to a target, then a logout (RFC 7143 6.3).

use iscsi::pdu::{
    BHS_LEN, LoginRequest, LoginResponse, LoginStage, LoginStatus, LogoutReason, LogoutRequest, RequestPdu,
    ResponsePdu, SegmentLengths, Tag, VERSION, padding,
};
use iscsi::serial::Serial;
use iscsi::text::{DuplicateKeyPolicy, Text, TextLimits, TextWriter};

use super::random;
use crate::checks::failure::{ProbeFailure, ProbeResult, fail};
use crate::checks::stream::ProbeStream;

/// Maximum number of PDUs to read during the login, and again while waiting for the logout response.
const PDUS_MAX: usize = 16;

pub(super) async fn probe_iscsi(
    stream: &mut ProbeStream,
    initiator: &str,
    target: Option<&str>,
) -> ProbeResult {
    let mut text = TextWriter::new();
    text.pair("InitiatorName", initiator);
    text.pair("SessionType", if target.is_some() { "Normal" } else { "Discovery" });

    if let Some(target) = target {
        text.pair("TargetName", target);
    }

    // Also offer CHAP, so that a target that requires a secret can choose it instead of rejecting the login.
    text.pair("AuthMethod", "None,CHAP");

    // Use a random ISID, because a login with the ISID of an existing session would end that session.
    let [a, b, c, d, e] = random()?;
    let mut request = LoginRequest {
        continues: false,
        stage: LoginStage::Security,
        transit: Some(LoginStage::Operational),
        version_max: VERSION,
        version_min: VERSION,
        isid: [0x80, a, b, c, d, e],
        tsih: 0,
        itt: Tag(1),
        cid: 0,
        cmd_sn: Serial(1),
        exp_stat_sn: Serial(0),
        data_len: 0,
    };

    let mut received = Vec::new();
    for _ in 0..PDUS_MAX {
        request.data_len = text.as_bytes().len() as u32;
        send(stream, &RequestPdu::Login(request), std::mem::take(&mut text).as_bytes()).await?;

        let (ResponsePdu::Login(response), data) = receive(stream).await? else {
            return fail("unexpected response to the login request");
        };
        if response.status != LoginStatus::Success {
            return check_login_failure(&response, target.is_some());
        }

        request.exp_stat_sn = Serial(response.sn.stat_sn.0.wrapping_add(1));
        received.extend(data);

        if response.continues {
            request.transit = None;
            continue;
        }

        let keys =
            Text::parse(std::mem::take(&mut received), TextLimits::NEGOTIATION, DuplicateKeyPolicy::Refused);
        let keys = keys.map_err(|error| {
            ProbeFailure::ServerReply("invalid text in the login response".into(), error.to_string().into())
        })?;
        if keys.get("AuthMethod") == Some("CHAP") {
            return Ok(());
        }

        request.stage = response.transit.unwrap_or(request.stage);
        request.transit = Some(match request.stage {
            LoginStage::Security => LoginStage::Operational,
            LoginStage::Operational => LoginStage::FullFeature,
            LoginStage::FullFeature => return log_out(stream, &request).await,
        });
    }

    fail("the login did not complete")
}

fn check_login_failure(response: &LoginResponse, has_name: bool) -> ProbeResult {
    match response.status {
        LoginStatus::AuthenticationFailure | LoginStatus::MovedTemporarily => Ok(()),
        // Without a target name, the check only tests that the portal responds, and it did.
        LoginStatus::AuthorizationFailure | LoginStatus::SessionTypeNotSupported if !has_name => Ok(()),
        status @ (LoginStatus::NotFound | LoginStatus::AuthorizationFailure) => {
            fail(format!("login failed: {}; the target must allow the check's initiator", status.text()))
        }
        status => fail(format!("login failed: {} ({:#06x})", status.text(), status.code())),
    }
}

async fn log_out(stream: &mut ProbeStream, login: &LoginRequest) -> ProbeResult {
    let LoginRequest { cid, cmd_sn, exp_stat_sn, .. } = *login;
    let logout = LogoutRequest {
        immediate: true,
        reason: LogoutReason::CloseSession,
        itt: Tag(2),
        cid,
        cmd_sn,
        exp_stat_sn,
    };

    send(stream, &RequestPdu::Logout(logout), &[]).await?;
    for _ in 0..PDUS_MAX {
        if let (ResponsePdu::Logout(_), _) = receive(stream).await? {
            return Ok(());
        }
    }

    fail("no response to the logout request")
}

async fn send(stream: &mut ProbeStream, request: &RequestPdu, data: &[u8]) -> ProbeResult {
    let mut header = [0; BHS_LEN];
    request.encode(&mut header);
    stream.send([&header, data, &[0; 3][..padding(data.len() as u32)]].concat()).await
}

async fn receive(stream: &mut ProbeStream) -> ProbeResult<(ResponsePdu, Vec<u8>)> {
    let header = stream.read_array().await?;
    let response = ResponsePdu::parse(&header)
        .map_err(|error| ProbeFailure::Server(format!("not an iSCSI response: {error}")))?;
    let frame = SegmentLengths::of(&header);
    if frame.data_len as usize > TextLimits::NEGOTIATION.bytes {
        return fail(format!("the login response announces {} bytes, which is too large", frame.data_len));
    }

    stream.read_exact(frame.ahs_len).await?;
    let data = stream.read_exact(frame.data_len as usize).await?;
    stream.read_exact(frame.padding()).await?;

    Ok((response, data))
}
