//! Tests each negotiation rule, and complete negotiations between two negotiators.

use proptest::prelude::*;

use super::*;
use crate::params::{DigestKind, TaskReporting};
use crate::text::{DuplicateKeyPolicy, TextLimits};

fn text(pairs: &str) -> Text {
    let bytes: String = pairs.split_whitespace().map(|pair| format!("{pair}\0")).collect();
    Text::parse(bytes.into_bytes(), TextLimits::NEGOTIATION, DuplicateKeyPolicy::Refused).unwrap()
}

fn written_pairs(out: &TextWriter) -> String {
    let text = String::from_utf8(out.as_bytes().to_vec()).unwrap();
    text.split_terminator('\0').collect::<Vec<_>>().join(" ")
}

fn target() -> Negotiator {
    Negotiator::leading(Role::Target, NegotiationSettings::default())
}

/// Returns the reply of `negotiator` to `pairs` in the operational stage.
fn response_to(negotiator: &mut Negotiator, pairs: &str) -> Result<String, NegotiationError> {
    let mut out = TextWriter::new();
    negotiator.receive(&text(pairs), LoginStage::Operational, &mut out)?;
    Ok(written_pairs(&out))
}

fn with(settings: &[(&str, &str)]) -> NegotiationSettings {
    let mut s = NegotiationSettings::default();
    for (key, value) in settings.iter() {
        s.set(key, value).unwrap();
    }
    s
}

#[test]
fn each_key_is_answered_by_its_negotiation_rule() {
    let settings = with(&[
        ("MaxConnections", "4"),
        ("InitialR2T", "No"),
        ("ImmediateData", "Yes"),
        ("MaxBurstLength", "65536"),
        ("FirstBurstLength", "32768"),
        ("DefaultTime2Wait", "3"),
        ("DefaultTime2Retain", "10"),
        ("MaxOutstandingR2T", "2"),
        ("ErrorRecoveryLevel", "1"),
        ("HeaderDigest", "CRC32C,None"),
        ("DataDigest", "None"),
        ("iSCSIProtocolLevel", "2"),
    ]);
    for (proposal, expected) in [
        ("MaxConnections=8", "MaxConnections=4"),
        ("MaxConnections=1", "MaxConnections=1"),
        ("InitialR2T=No", "InitialR2T=No"),
        ("InitialR2T=Yes", "InitialR2T=Yes"),
        ("ImmediateData=No", "ImmediateData=No"),
        ("MaxBurstLength=0x40000", "MaxBurstLength=65536"),
        ("FirstBurstLength=262144", "FirstBurstLength=32768"),
        ("FirstBurstLength=512", "FirstBurstLength=512"),
        ("DefaultTime2Wait=0", "DefaultTime2Wait=3"),
        ("DefaultTime2Wait=3600", "DefaultTime2Wait=3600"),
        ("DefaultTime2Retain=20", "DefaultTime2Retain=10"),
        ("MaxOutstandingR2T=1", "MaxOutstandingR2T=1"),
        ("ErrorRecoveryLevel=2", "ErrorRecoveryLevel=1"),
        ("DataPDUInOrder=No", "DataPDUInOrder=Yes"),
        ("DataSequenceInOrder=Yes", "DataSequenceInOrder=Yes"),
        ("HeaderDigest=CRC32C,None", "HeaderDigest=CRC32C"),
        ("HeaderDigest=None,CRC32C", "HeaderDigest=None"),
        ("HeaderDigest=X-other,CRC32C", "HeaderDigest=CRC32C"),
        ("DataDigest=CRC32C,None", "DataDigest=None"),
        ("TaskReporting=FastAbort,RFC3720", "TaskReporting=RFC3720"),
        ("iSCSIProtocolLevel=31", "iSCSIProtocolLevel=2"),
        // Invalid proposals leave the value unchanged.
        ("MaxConnections=0", "MaxConnections=Reject"),
        ("MaxConnections=65536", "MaxConnections=Reject"),
        ("MaxBurstLength=511", "MaxBurstLength=Reject"),
        ("MaxBurstLength=16777216", "MaxBurstLength=Reject"),
        ("MaxBurstLength=99999999999999999999", "MaxBurstLength=Reject"),
        ("FirstBurstLength=many", "FirstBurstLength=Reject"),
        ("InitialR2T=maybe", "InitialR2T=Reject"),
        ("ErrorRecoveryLevel=3", "ErrorRecoveryLevel=Reject"),
        ("HeaderDigest=", "HeaderDigest=Reject"),
        ("DataDigest=MD5", "DataDigest=Reject"),
        ("TaskReporting=FastAbort", "TaskReporting=Reject"),
        // RFC 7143 13.25
        ("IFMarker=Yes", "IFMarker=No"),
        ("OFMarker=No", "OFMarker=No"),
        ("IFMarkInt=2048~8192", "IFMarkInt=Irrelevant"),
        ("OFMarkInt=1", "OFMarkInt=Irrelevant"),
        // Unknown keys.
        ("X-com.example.speed=fast", "X-com.example.speed=NotUnderstood"),
        ("RDMAExtensions=Yes", "RDMAExtensions=NotUnderstood"),
        ("X-com.example.speed=NotUnderstood", ""),
        // Declarations get no reply.
        ("MaxRecvDataSegmentLength=512", ""),
        ("InitiatorAlias=me", ""),
    ] {
        let mut n = Negotiator::leading(Role::Target, settings.clone());
        assert_eq!(response_to(&mut n, proposal).unwrap(), expected, "{proposal}");

        let key = Key::parse(proposal.split('=').next().unwrap());
        if expected.ends_with("=Reject") {
            assert_eq!(n.session(), &SessionParams::default());
            assert_eq!(n.connection(), &ConnectionParams::default());
        } else if let Some(agreed) = key.and_then(|key| n.session().get(key)) {
            let value = expected.split('=').nth(1).unwrap();
            let value = value::boolean(value).map_or_else(|| value::number(value).unwrap(), u64::from);
            assert_eq!(u64::from(agreed), value, "{proposal}");
        }
    }
}

#[test]
fn key_cannot_be_negotiated_twice() {
    for (key, again) in [
        ("MaxConnections=1", "MaxConnections=1"),
        ("HeaderDigest=None", "HeaderDigest=None"),
        ("MaxRecvDataSegmentLength=512", "MaxRecvDataSegmentLength=1024"),
        ("SessionType=Normal", "SessionType=Discovery"),
        ("InitiatorAlias=a", "InitiatorAlias=b"),
        ("IFMarker=No", "IFMarker=No"),
    ] {
        let mut n = target();
        response_to(&mut n, key).unwrap();

        let error = response_to(&mut n, again).unwrap_err();
        assert!(matches!(error, NegotiationError::Repeated(_)), "{error}");
        assert_eq!(error.login_status(), LoginStatus::InitiatorError);
    }

    for same in
        ["SessionType=Normal", "InitiatorName=iqn.2026-11.org.plinth:a", "MaxRecvDataSegmentLength=512"]
    {
        let mut n = target();
        response_to(&mut n, same).unwrap();
        assert!(response_to(&mut n, same).is_ok(), "libiscsi declares {same} twice");
    }

    let mut n = target();
    response_to(&mut n, "MaxConnections=0").unwrap();
    assert!(response_to(&mut n, "MaxConnections=1").is_err(), "a rejected key must not be negotiated again");
}

#[test]
fn declarative_keys_are_recorded_and_validated() {
    let mut n = target();
    let pairs = "InitiatorName=IQN.2001-04.com.example:Host InitiatorAlias=x SessionType=Normal \
                 TargetName=iqn.2001-04.com.example:Disk MaxRecvDataSegmentLength=0x10000";
    assert_eq!(response_to(&mut n, pairs).unwrap(), "");
    assert_eq!(n.declared().initiator_name.as_ref().unwrap().as_str(), "IQN.2001-04.com.example:Host");
    assert_eq!(n.declared().target_name.as_deref(), Some("iqn.2001-04.com.example:Disk"));
    assert_eq!(n.connection().max_send_len, 65536);
    assert_eq!(n.session_type(), SessionType::Normal);

    for bad in [
        "MaxRecvDataSegmentLength=511",
        "MaxRecvDataSegmentLength=16777216",
        "MaxRecvDataSegmentLength=x",
        "MaxRecvDataSegmentLength=Reject",
        "InitiatorName=a\u{1b}b",
        "TargetName=",
        "TargetAlias=t",
        "TargetAddress=10.0.0.1:3260,1",
        "TargetPortalGroupTag=1",
        "MaxConnections=Reject",
        "HeaderDigest=NotUnderstood",
        "X-dev.plinth.life=mycluster/4/12",
        "X-dev.plinth.life=NotUnderstood",
        "SendTargets=All",
        "AuthMethod=None",
        "CHAP_A=5",
    ] {
        let error = response_to(&mut target(), bad).unwrap_err();
        assert_eq!(error.login_status(), LoginStatus::InitiatorError, "{bad}: {error}");
    }

    let error = response_to(&mut target(), "SessionType=Other").unwrap_err();
    assert_eq!(error.login_status(), LoginStatus::SessionTypeNotSupported);
}

#[test]
fn keys_are_accepted_only_in_their_login_stage() {
    let receive = |stage, pairs: &str| {
        let mut out = TextWriter::new();
        let text = text(pairs);
        target().receive(&text, stage, &mut out).map(|received| {
            let security: Vec<_> = received.security.iter().map(|&(key, v)| (key, v.to_owned())).collect();
            (written_pairs(&out), security, received.send_targets.map(str::to_owned))
        })
    };

    let (out, security, _) =
        receive(LoginStage::Security, "InitiatorName=iqn.2001-04.com.example AuthMethod=CHAP,None SRP_U=x")
            .unwrap();
    assert_eq!(out, "SRP_U=NotUnderstood");
    assert_eq!(security, [(Key::AuthMethod, "CHAP,None".to_owned())]);
    assert!(matches!(
        receive(LoginStage::Security, "MaxConnections=1"),
        Err(NegotiationError::WrongStage { key: Key::MaxConnections, stage: LoginStage::Security })
    ));
    assert!(receive(LoginStage::FullFeature, "SessionType=Normal").is_err());

    let (out, _, all) =
        receive(LoginStage::FullFeature, "SendTargets=All MaxConnections=2 HeaderDigest=None X-a=b").unwrap();
    assert_eq!(all.as_deref(), Some("All"));
    assert_eq!(out, "MaxConnections=Reject HeaderDigest=Reject X-a=NotUnderstood");
}

#[test]
fn incarnation_can_be_declared_in_any_login_stage() {
    assert_eq!(Key::parse(base::INCARNATION_KEY), Some(Key::Life));
    let incarnation = text("X-dev.plinth.life=mycluster/4/12/17");

    for stage in [LoginStage::Security, LoginStage::Operational] {
        let mut n = target();
        let mut out = TextWriter::new();
        n.receive(&incarnation, stage, &mut out).unwrap();
        assert_eq!(n.declared().incarnation.as_ref().unwrap().to_string(), "mycluster/4/12/17");
        assert!(out.is_empty(), "a declaration must get no reply");
        assert!(n.receive(&text("X-dev.plinth.life=mycluster/4/12/18"), stage, &mut out).is_err());
    }

    assert!(target().receive(&incarnation, LoginStage::FullFeature, &mut TextWriter::new()).is_err());
    let mut initiator = Negotiator::leading(Role::Initiator, NegotiationSettings::default());

    for reply in ["X-dev.plinth.life=NotUnderstood", "X-dev.plinth.life=Fenced"] {
        let mut out = TextWriter::new();
        initiator.receive(&text(reply), LoginStage::Security, &mut out).unwrap();
        assert!(out.is_empty());
    }
}

#[test]
fn segment_length_can_be_redeclared_in_full_feature_phase() {
    let mut n = target();
    response_to(&mut n, "MaxRecvDataSegmentLength=4096").unwrap();

    let mut out = TextWriter::new();
    for len in [8192u32, 65536] {
        let text = text(&format!("MaxRecvDataSegmentLength={len}"));
        n.receive(&text, LoginStage::FullFeature, &mut out).unwrap();
        assert_eq!(n.connection().max_send_len, len);
    }

    assert!(out.is_empty());
}

#[test]
fn discovery_makes_session_keys_irrelevant_in_any_key_order() {
    let mut n = target();
    let out = response_to(
        &mut n,
        "MaxConnections=1 InitialR2T=No DefaultTime2Wait=0 HeaderDigest=None SessionType=Discovery",
    );

    assert_eq!(
        out.unwrap(),
        "MaxConnections=Irrelevant InitialR2T=Irrelevant DefaultTime2Wait=2 HeaderDigest=None"
    );
    assert!(n.session().initial_r2t);
}

#[test]
fn first_burst_length_never_exceeds_max_burst_length() {
    // Both keys in one request, in either order.
    let mut n = target();
    assert_eq!(
        response_to(&mut n, "FirstBurstLength=65536 MaxBurstLength=4096").unwrap(),
        "MaxBurstLength=4096 FirstBurstLength=4096"
    );

    // Without unsolicited data, FirstBurstLength is irrelevant.
    let mut n = target();
    assert_eq!(
        response_to(&mut n, "FirstBurstLength=65536 ImmediateData=No InitialR2T=Yes MaxBurstLength=512")
            .unwrap(),
        "ImmediateData=No InitialR2T=Yes MaxBurstLength=512 FirstBurstLength=Irrelevant"
    );
    assert_eq!(n.session().first_burst_len, 512);

    // If the initiator does not propose FirstBurstLength, the target does.
    let mut n = target();
    response_to(&mut n, "MaxBurstLength=4096 MaxRecvDataSegmentLength=8192").unwrap();

    let mut out = TextWriter::new();
    n.offer(&mut out);
    assert_eq!(written_pairs(&out), "MaxRecvDataSegmentLength=262144 FirstBurstLength=4096");
    assert!(!n.is_complete());
    assert!(matches!(
        response_to(&mut n.clone(), "FirstBurstLength=8192"),
        Err(NegotiationError::InvalidReply { .. })
    ));
    assert!(matches!(
        response_to(&mut n.clone(), "FirstBurstLength=Reject"),
        Err(NegotiationError::InvalidReply { .. })
    ));

    response_to(&mut n, "FirstBurstLength=1024").unwrap();
    assert!(n.is_complete());
    assert_eq!(n.session().first_burst_len, 1024);

    // A later MaxBurstLength that is smaller than the agreed FirstBurstLength.
    let mut n = target();
    response_to(&mut n, "FirstBurstLength=65536").unwrap();
    assert_eq!(
        response_to(&mut n, "MaxBurstLength=512"),
        Err(NegotiationError::BurstLengths { first: 65536, max: 512 })
    );
}

#[test]
fn target_proposes_only_required_keys() {
    let mut out = TextWriter::new();
    target().offer(&mut out);
    assert_eq!(written_pairs(&out), "MaxRecvDataSegmentLength=262144");

    let strict = with(&[
        ("HeaderDigest", "CRC32C"),
        ("ImmediateData", "No"),
        ("MaxBurstLength", "8192"),
        ("FirstBurstLength", "4096"),
        ("DefaultTime2Wait", "5"),
        ("MaxRecvDataSegmentLength", "8192"),
    ]);
    let mut n = Negotiator::leading(Role::Target, strict.clone());
    let mut out = TextWriter::new();
    n.offer(&mut out);
    let proposals =
        "HeaderDigest=CRC32C ImmediateData=No MaxBurstLength=8192 FirstBurstLength=4096 DefaultTime2Wait=5";
    assert_eq!(written_pairs(&out), proposals);
    assert_eq!(response_to(&mut n, proposals).unwrap(), "", "a reply must get no reply");
    assert!(n.is_complete());
    assert_eq!(n.connection().header_digest, DigestKind::Crc32c);
    let mut again = TextWriter::new();
    n.offer(&mut again);
    assert!(again.is_empty(), "keys must be offered only once");

    let mut n = Negotiator::leading(Role::Target, strict.clone());
    let error = response_to(&mut n, "HeaderDigest=None").unwrap_err();
    assert!(matches!(error, NegotiationError::NoCommonValue { key: Key::HeaderDigest, .. }), "{error}");

    for refused in ["HeaderDigest=None", "HeaderDigest=Reject", "ImmediateData=Yes", "DefaultTime2Wait=1"] {
        let mut n = Negotiator::leading(Role::Target, strict.clone());
        n.offer(&mut TextWriter::new());
        let error = response_to(&mut n, refused).unwrap_err();
        assert!(matches!(error, NegotiationError::InvalidReply { .. }), "{error}");
    }
}

#[test]
fn additional_connection_cannot_change_session_parameters() {
    let session =
        SessionParams { max_connections: 3, max_burst_len: 1024, first_burst_len: 512, ..Default::default() };
    let mut n = Negotiator::joining(Role::Target, NegotiationSettings::default(), session.clone());
    assert_eq!(
        response_to(&mut n, "MaxConnections=8 HeaderDigest=CRC32C MaxBurstLength=65536").unwrap(),
        "MaxConnections=Reject HeaderDigest=CRC32C MaxBurstLength=Reject"
    );

    let mut out = TextWriter::new();
    n.offer(&mut out);
    assert_eq!(written_pairs(&out), "MaxRecvDataSegmentLength=262144");
    assert_eq!(n.session(), &session);
}

/// Runs an initiator against a target until both are settled.
fn negotiate(
    initiator: NegotiationSettings,
    target: NegotiationSettings,
    kind: SessionType,
) -> Result<(Negotiator, Negotiator), NegotiationError> {
    let mut i = Negotiator::leading(Role::Initiator, initiator);
    let mut t = Negotiator::leading(Role::Target, target);
    i.set_session_type(kind);

    let kind = if kind == SessionType::Normal { "Normal" } else { "Discovery" };
    let mut to_target = TextWriter::new();
    to_target.pair("SessionType", kind);
    i.offer(&mut to_target);

    for _ in 0..4 {
        let mut to_initiator = TextWriter::new();
        let parse = |w: &TextWriter| {
            Text::parse(w.as_bytes().to_vec(), TextLimits::NEGOTIATION, DuplicateKeyPolicy::Refused).unwrap()
        };

        t.receive(&parse(&to_target), LoginStage::Operational, &mut to_initiator)?;
        t.offer(&mut to_initiator);
        to_target = TextWriter::new();
        i.receive(&parse(&to_initiator), LoginStage::Operational, &mut to_target)?;

        if i.is_complete() && t.is_complete() {
            return Ok((i, t));
        }
    }

    panic!("the negotiation did not settle");
}

#[test]
fn initiator_and_target_agree_on_parameters() {
    let (i, t) = negotiate(
        with(&[("HeaderDigest", "CRC32C,None"), ("InitialR2T", "No"), ("MaxBurstLength", "16776192")]),
        with(&[("InitialR2T", "Yes"), ("MaxBurstLength", "1048576")]),
        SessionType::Normal,
    )
    .unwrap();

    assert_eq!(i.session(), t.session());
    assert_eq!(t.connection().header_digest, DigestKind::Crc32c);
    assert_eq!(i.connection().header_digest, DigestKind::Crc32c);
    assert_eq!((t.session().initial_r2t, t.session().max_burst_len), (true, 1_048_576));
    assert_eq!(i.connection().max_send_len, t.connection().max_recv_len);
}

#[test]
fn initiator_tolerates_target_without_newer_keys() {
    let mut i = Negotiator::leading(
        Role::Initiator,
        with(&[("TaskReporting", "FastAbort,RFC3720"), ("iSCSIProtocolLevel", "2")]),
    );

    let mut out = TextWriter::new();
    i.offer(&mut out);
    assert!(written_pairs(&out).contains("TaskReporting=FastAbort,RFC3720 iSCSIProtocolLevel=2"));

    response_to(&mut i, "TaskReporting=NotUnderstood iSCSIProtocolLevel=NotUnderstood MaxBurstLength=512 FirstBurstLength=65536").unwrap();
    assert_eq!(i.session().task_reporting, TaskReporting::Rfc3720);
    assert_eq!(
        (i.session().max_burst_len, i.session().first_burst_len),
        (512, 512),
        "the initiator must lower FirstBurstLength"
    );
    assert!(
        response_to(&mut i, "InitiatorName=iqn.2001-04.com.example").is_err(),
        "a target must not send InitiatorName"
    );
}

/// The kernel's target (LIO) omits the replies that RFC 7143 6.2.2 makes optional.
#[test]
fn boolean_key_decided_by_proposal_needs_no_reply() {
    let settings = with(&[("ImmediateData", "No"), ("InitialR2T", "Yes")]);
    let mut n = Negotiator::leading(Role::Initiator, settings);
    n.offer(&mut TextWriter::new());
    assert!(!n.is_complete());

    let others = "HeaderDigest=None DataDigest=None MaxConnections=1 MaxBurstLength=262144 FirstBurstLength=65536 \
        DefaultTime2Wait=2 DefaultTime2Retain=20 MaxOutstandingR2T=1";
    assert_eq!(response_to(&mut n, others).unwrap(), "");
    assert!(!n.is_complete(), "ErrorRecoveryLevel still needs a reply");

    response_to(&mut n, "ErrorRecoveryLevel=0").unwrap();
    assert!(n.is_complete());

    let s = n.session();
    assert!(!s.immediate_data && s.initial_r2t && s.data_pdu_in_order && s.data_sequence_in_order);

    // A reply may still arrive, and must then have the correct value.
    assert!(response_to(&mut n, "ImmediateData=No").is_ok());
    assert!(response_to(&mut n, "InitialR2T=No").is_err());
}

fn any_settings() -> impl Strategy<Value = NegotiationSettings> {
    let digests = || {
        prop_oneof![
            Just(vec![DigestKind::None]),
            Just(vec![DigestKind::Crc32c]),
            Just(vec![DigestKind::Crc32c, DigestKind::None])
        ]
    };

    let numbers =
        (1u16..20, any::<bool>(), any::<bool>(), 512u32..100_000, 512u32..100_000, 0u16..30, 0u16..30);
    let more = (1u16..9, any::<bool>(), any::<bool>(), 0u8..3, 0u8..3, 512u32..500_000);
    (numbers, more, digests(), digests()).prop_map(|(a, b, header_digest, data_digest)| NegotiationSettings {
        session: SessionParams {
            max_connections: a.0,
            initial_r2t: a.1,
            immediate_data: a.2,
            max_burst_len: a.3,
            first_burst_len: a.4,
            time2wait: a.5,
            time2retain: a.6,
            max_outstanding_r2t: b.0,
            data_pdu_in_order: b.1,
            data_sequence_in_order: b.2,
            error_recovery_level: b.3,
            task_reporting: TaskReporting::Rfc3720,
            protocol_level: b.4,
        },
        header_digest,
        data_digest,
        task_reporting: vec![TaskReporting::Rfc3720],
        max_recv_len: b.5,
    })
}

proptest! {
    /// With any settings, both sides either agree on the same values or find no common digest.
    #[test]
    fn any_two_settings_agree_or_have_no_common_digest(a in any_settings(), b in any_settings(), discovery in any::<bool>()) {
        let kind = if discovery { SessionType::Discovery } else { SessionType::Normal };
        match negotiate(a.clone(), b.clone(), kind) {
            Ok((i, t)) => {
                prop_assert_eq!(i.session(), t.session());
                prop_assert_eq!(i.connection().header_digest, t.connection().header_digest);
                prop_assert_eq!(i.connection().data_digest, t.connection().data_digest);
                prop_assert_eq!(i.connection().max_send_len, t.connection().max_recv_len);
                prop_assert_eq!(t.connection().max_send_len, i.connection().max_recv_len);
                prop_assert!(t.session().first_burst_len <= t.session().max_burst_len);
                prop_assert!(t.session().max_connections <= 8);
            }
            Err(NegotiationError::NoCommonValue { key, .. }) => {
                let disjoint = |x: &[DigestKind], y: &[DigestKind]| x.iter().all(|d| !y.contains(d));
                let nothing_in_common = match key {
                    Key::HeaderDigest => disjoint(&a.header_digest, &b.header_digest),
                    _ => disjoint(&a.data_digest, &b.data_digest),
                };
                prop_assert!(nothing_in_common);
            }
            Err(NegotiationError::InvalidReply { key, .. }) => {
                // The target rejected a digest that the initiator insists on.
                prop_assert!(matches!(key, Key::HeaderDigest | Key::DataDigest));
            }
            Err(other) => prop_assert!(false, "{}", other),
        }
    }

    #[test]
    fn never_panics(pairs in proptest::collection::vec((0usize..40, "[0-9A-Za-z,~.:-]{0,12}|Yes|No|Reject|0x[0-9a-f]{1,9}"), 0..12), initiator in any::<bool>(), stage in 0u8..3) {
        let mut bytes = Vec::new();
        for (key, value) in pairs {
            let name = Key::ALL.get(key).map_or("X-unknown", |key| key.name());
            bytes.extend_from_slice(format!("{name}={value}\0").as_bytes());
        }
        let role = if initiator { Role::Initiator } else { Role::Target };
        let mut n = Negotiator::leading(role, NegotiationSettings::default());
        let mut out = TextWriter::new();
        if initiator {
            n.offer(&mut out);
        }
        let stage = [LoginStage::Security, LoginStage::Operational, LoginStage::FullFeature][usize::from(stage)];
        if let Ok(text) = Text::parse(bytes, TextLimits::NEGOTIATION, DuplicateKeyPolicy::Refused)
            && n.receive(&text, stage, &mut out).is_ok()
        {
            // A target still has to propose a smaller FirstBurstLength where the default is too large.
            n.offer(&mut out);
            prop_assert!(!n.is_complete() || n.session().first_burst_len <= n.session().max_burst_len);
        }
    }
}
