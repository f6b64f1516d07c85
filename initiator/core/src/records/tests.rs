//! Round-trip tests for every key of every record type.

use proptest::prelude::*;

use crate::records::field::KeyAttribute;
use crate::records::record::{Record, SetError, ShowOptions};
use crate::records::value::RecordValue;
use crate::records::{DiscoveryRecord, IfaceRecord, InitiatorName, IscsidConf, NodeRecord};

/// Derives candidate strings from `seed`, and sets `value` to the first one that is valid for it.
fn set_arbitrary_value(value: &mut dyn RecordValue, seed: u32) -> bool {
    let candidates = [
        seed.to_string(),
        (seed % 200).to_string(),
        ["Yes", "No", "manual", "automatic", "onboot", "auto", "None", "CHAP", "CRC32C", "SHA1,MD5", "fw"]
            [seed as usize % 11]
            .to_owned(),
        format!("text {seed}"),
    ];

    let first = seed as usize % candidates.len();
    (0..candidates.len()).any(|i| value.set(&candidates[(first + i) % candidates.len()]).is_ok())
}

fn arbitrary_record<R: Record>(seeds: &[u32]) -> R {
    let mut record = R::default();
    let keys: Vec<_> = record.entries().iter().map(|e| (e.key, e.attribute)).collect();
    for ((key, _), seed) in keys.iter().filter(|k| k.1 != KeyAttribute::Hidden).zip(seeds.iter().cycle()) {
        if *key == "discovery.type" {
            continue;
        }

        let (_, value) = record.value_mut(key).unwrap();
        set_arbitrary_value(value, *seed);
    }

    record.unknown_mut().push(("node.later".into(), "x = y".into()));
    record
}

fn assert_round_trip<R: Record + PartialEq + std::fmt::Debug>(seeds: &[u32]) {
    let record = arbitrary_record::<R>(seeds);
    let text = record.write();
    let read = R::parse(&text).unwrap();
    assert_eq!(read.write(), text);
    assert_eq!(read, record);
    assert!(text.lines().all(|l| l.len() < crate::records::key_value::LINE_BYTES_MAX));
}

proptest! {
    #[test]
    fn records_round_trip(seeds in prop::collection::vec(any::<u32>(), 1..200)) {
        assert_round_trip::<NodeRecord>(&seeds);
        assert_round_trip::<DiscoveryRecord>(&seeds);
        assert_round_trip::<IfaceRecord>(&seeds);
    }

    /// Any file is either parsed or rejected, and a parsed record survives being written and parsed again.
    #[test]
    fn arbitrary_text_is_parsed_or_rejected(lines in prop::collection::vec(
        prop_oneof![
            "[ #a-z=.0-9\\[\\]]{0,30}",
            (0usize..130, "[ -~]{0,20}").prop_map(|(at, value)| {
                let node = NodeRecord::default();
                let entries = node.entries();
                format!("{} = {value}", entries[at % entries.len()].key)
            }),
        ],
        0..12,
    )) {
        let text = lines.join("\n");
        if let Ok(node) = NodeRecord::parse(&text) {
            prop_assert_eq!(NodeRecord::parse(&node.write()).unwrap(), node);
        }
        let _ = IscsidConf::parse(&text);
        let _ = crate::records::InitiatorName::parse(&text);
    }
}

#[test]
fn parse_error_names_the_invalid_line() {
    let text = NodeRecord::default().write().replace("node.startup = manual", "node.startup = never");
    assert_eq!(
        NodeRecord::parse(&text).unwrap_err().to_string(),
        "line 3: invalid value \"never\" for node.startup: expected manual, automatic or onboot"
    );
}

#[test]
fn plinth_settings_are_written_as_comments_only_if_set() {
    let mut node = NodeRecord::default();
    assert!(!node.write().contains("plinth") && !node.show(ShowOptions::default()).contains("plinth"));

    node.change("node.plinth.attach", "No").unwrap();
    assert!(node.write().contains("\n# node.plinth.attach = No\n# END RECORD\n"));
    assert!(node.show(ShowOptions::default()).contains("\nnode.plinth.attach = No\n"));
    assert_eq!(NodeRecord::parse(&node.write()).unwrap(), node);
}

#[test]
fn record_changes_are_validated_and_passwords_are_masked() {
    let mut node = NodeRecord::default();
    assert!(matches!(node.change("node.name", "x"), Err(SetError::Immutable(_))));
    assert!(matches!(node.change("node.nothing", "x"), Err(SetError::Unknown(_))));
    assert!(matches!(node.change("iface.ipv6_router", "x"), Err(SetError::Unknown(_))));
    assert!(matches!(node.change("node.startup", "x"), Err(SetError::Value { .. })));

    let too_long = node.change("node.session.auth.password", &"secret".repeat(1000)).unwrap_err();
    assert!(!too_long.to_string().contains("secretsecret"), "{too_long}");

    node.change("node.session.auth.password", "secretsecret").unwrap();
    let hidden = node.show(ShowOptions::default());
    let plain = node.show(ShowOptions { secrets: true });
    assert!(
        hidden.contains("auth.password = ********\n") && plain.contains("auth.password = secretsecret\n")
    );
}

#[test]
fn iscsid_conf_provides_defaults_for_new_records() {
    let config = IscsidConf::parse(
        "node.startup = automatic\nnode.session.auth.chap_algs = SHA256\n#node.leading_login = Yes\n\
         discovery.sendtargets.auth.username = bob\niscsid.safe_logout = Yes\niscsid.startup = /bin/x y\n",
    )
    .unwrap();

    assert!(
        config.safe_logout == Some(true) && config.node.starts(crate::records::value::Startup::Automatic)
    );
    assert_eq!(config.node.session.auth.chap_algs, config.discovery.auth.chap_algs);
    assert_eq!(&*config.discovery.auth.username, "bob");
    assert_eq!(IscsidConf::parse("\nnode.session.auth.authmethod = CHPA\n").unwrap_err().line, 2);
}

#[test]
fn unknown_settings_are_reported_with_suggestions() {
    let text = "node.starup = automatic\nnode.session.timeo.replacment_timeout = 15\nnode.session.auth.username =\n\
                zork.zork = 1\niscsid.startup = x\nNode.startup = manual\n";
    let config = IscsidConf::parse(text).unwrap();
    let warnings: Vec<String> = config.unknown.iter().map(ToString::to_string).collect();

    assert_eq!(
        warnings,
        [
            "line 1: unknown setting node.starup; did you mean node.startup?",
            "line 2: unknown setting node.session.timeo.replacment_timeout; did you mean \
             node.session.timeo.replacement_timeout?",
            "line 4: unknown setting zork.zork; the line is ignored",
            "line 6: unknown setting Node.startup; did you mean node.startup?",
        ]
    );
    assert!(config.node.starts(crate::records::value::Startup::Manual));
}

#[test]
fn initiator_name_file_is_parsed() {
    let names = InitiatorName::parse("InitiatorName=iqn.a\r\nInitiatorAlias=\r\n").unwrap();
    assert!(&*names.name == "iqn.a" && names.alias.is_none() && !names.generate);
    assert!(InitiatorName::parse("GenerateName=yes\n").unwrap().generate);
}

#[test]
fn parse_errors_do_not_show_passwords() {
    for line in ["node.session.auth.password SECRET", "node.session.auth.password = SECRET\u{1}x"] {
        let error = crate::records::IscsidConf::parse(line).unwrap_err().to_string();
        assert!(error.contains("node.session.auth.password") && !error.contains("SECRET"), "{error}");
    }
}
