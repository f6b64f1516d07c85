//! Fuzzes iSCSI text: sequences joined by the C bit, value encodings, and negotiation in both roles.

use iscsi::address::TargetAddress;
use iscsi::discovery::parse_records;
use iscsi::name::IscsiName;
use iscsi::negotiate::{Negotiator, Role};
use iscsi::params::{Key, NegotiationSettings, SessionParams};
use iscsi::pdu::LoginStage;
use iscsi::text::value::{self, Base64, Hex};
use iscsi::text::{DuplicateKeyPolicy, Text, TextAccumulator, TextLimits, TextWriter};

use crate::FuzzTarget;

/// The first input byte selects the role and the settings. Each data segment then has a flags byte (0x80 is C, the low bits are
/// the stage), a length byte and its data.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "iscsi-text",
    description: "key=value text, and login and text negotiation as target and as initiator",
    input_bytes_max: 8192,
    run,
};

const STAGES: [LoginStage; 4] =
    [LoginStage::Operational, LoginStage::Security, LoginStage::FullFeature, LoginStage::Operational];

fn run(input: &[u8]) {
    let Some((&choice, mut rest)) = input.split_first() else { return };
    let mut negotiator = new_negotiator(choice);
    let mut out = TextWriter::new();

    if choice & 2 != 0 {
        negotiator.offer(&mut out);
    }

    let duplicate_keys =
        if choice & 4 != 0 { DuplicateKeyPolicy::TargetRecords } else { DuplicateKeyPolicy::Refused };
    let mut accumulator = TextAccumulator::new(TextLimits { bytes: 4096, max_keys: 64 });
    let mut failed = false;

    while let [flags, len, tail @ ..] = rest {
        let (segment, after) = tail.split_at(tail.len().min(usize::from(*len)));
        rest = after;

        let Ok(Some(text)) = accumulator.push(segment, flags & 0x80 != 0, duplicate_keys) else { continue };
        assert!(accumulator.is_empty());

        check_values(&text);
        if failed {
            continue;
        }

        let mut out = TextWriter::new();
        let stage = STAGES[usize::from(flags & 3)];
        match negotiator.receive(&text, stage, &mut out) {
            Ok(_) if stage == LoginStage::Operational => negotiator.offer(&mut out),
            Ok(_) => {}
            Err(error) => {
                assert!(!error.to_string().is_empty() && !error.login_status().is_success());
                failed = true;
            }
        }

        assert_output_parses(&out);
        assert_negotiated_values_valid(&negotiator, failed);
    }
}

fn new_negotiator(choice: u8) -> Negotiator {
    let mut settings = NegotiationSettings::default();
    if choice & 8 != 0 {
        for (key, text) in [
            ("HeaderDigest", "CRC32C"),
            ("InitialR2T", "Yes"),
            ("ImmediateData", "No"),
            ("MaxBurstLength", "1024"),
            ("FirstBurstLength", "512"),
            ("DefaultTime2Wait", "9"),
            ("iSCSIProtocolLevel", "2"),
        ] {
            assert_eq!(settings.set(key, text), Ok(()));
        }
    }

    let role = if choice & 1 != 0 { Role::Initiator } else { Role::Target };
    match choice & 16 != 0 {
        true => Negotiator::joining(role, settings, SessionParams::default()),
        false => Negotiator::leading(role, settings),
    }
}

/// Checks that the other side can parse this side's output.
fn assert_output_parses(out: &TextWriter) {
    let text = Text::parse(out.as_bytes().to_vec(), TextLimits::NEGOTIATION, DuplicateKeyPolicy::Refused);
    assert!(text.is_ok(), "{text:?}");

    let mut other = Negotiator::leading(Role::Initiator, NegotiationSettings::default());
    let mut reply = TextWriter::new();
    other.offer(&mut reply);

    if let Ok(text) = text {
        let _ = other.receive(&text, LoginStage::Operational, &mut reply);
    }
}

/// Checks that the negotiated values are within the ranges of RFC 7143 13.
fn assert_negotiated_values_valid(negotiator: &Negotiator, failed: bool) {
    let session = negotiator.session();
    let connection = negotiator.connection();

    if !failed && negotiator.is_complete() {
        assert!(session.first_burst_len <= session.max_burst_len, "{session:?}");
    }

    assert!((1..=8).contains(&session.max_connections) && session.error_recovery_level <= 2);
    for len in
        [session.max_burst_len, session.first_burst_len, connection.max_send_len, connection.max_recv_len]
    {
        assert!((512..=0xff_ffff).contains(&len), "{session:?} {connection:?}");
    }
}

fn check_values(text: &Text) {
    let parsed = parse_records(text);
    assert!(parsed.records.len() + parsed.skipped.len() <= text.len());

    let mut settings = NegotiationSettings::default();
    for (key, value) in text.iter() {
        if let Ok(name) = IscsiName::parse(value) {
            assert_eq!(name.as_str(), value, "parsing must preserve the name");
            assert_eq!(
                IscsiName::parse(&value.to_lowercase()).ok().filter(|n| *n != name),
                None,
                "names must compare case-insensitively"
            );
        }

        if let Ok(address) = TargetAddress::parse(value) {
            assert_eq!(TargetAddress::parse(&address.to_string()), Ok(address));
        }

        if let Some(bytes) = value::binary(value, 1024) {
            assert_eq!(value::binary(&Hex(&bytes).to_string(), 1024).as_ref(), Some(&bytes));
            assert_eq!(value::binary(&Base64(&bytes).to_string(), 1024).as_ref(), Some(&bytes));
        }

        if let Some(n) = value::number(value) {
            assert_eq!(value::number(&n.to_string()), Some(n));
        }

        if settings.set(key, value).is_ok() {
            let text = Key::parse(key).and_then(|key| settings.get(key));
            assert!(text.is_some_and(|text| settings.set(key, &text).is_ok()));
        }
    }
}
