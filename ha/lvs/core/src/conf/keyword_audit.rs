//! Tries every keyword of both file formats in a valid file. Each one must change the parsed configuration, be rejected as
//! unsupported, produce a notice that it has no effect, or be listed in the manual under "Keywords without effect".

use crate::conf::audit_context::AuditContext;
use crate::conf::{Error, InMemoryHost};
use crate::model::desired::DesiredConfig;

const MANUAL: &str = include_str!("../../../../../docs/reference/lvs-files.md");
/// Values that are tried for every keyword, separated by `|`.
const TRIAL_VALUES: &str = "|2|3|7|255|off|on|10.0.0.7|10.0.0.7 81|224.0.0.7|ff02::7|255.255.255.0|eth7|root|/bin/true|/pem|MASTER|NONE|UDP|DR|inet6|rr\
    |tcp 7|initial|1.1|MX|never|HEAD|ping|udp|imap|flag-1|caseless|iqn.2026-01.a.b:c|0123456789abcdef0123456789abcdef|other|{ }|{ 10.0.0.7 }\
    |{ eth7 }|{ other }|{ from 10.0.7.0/24 }|{ 10.0.7.0/24 dev eth7 }|{ auth_type NONE }|{ path /other }|{ url { path /other } }|{ connect_port 7 }|{ misc_path /bin/true }\
    |{ track_file other }|10.0.0.7 81 { }|10.0.0.7:81 masq|[fd00::7]:81 masq";

/// Keywords whose only effect is that more files are rejected.
const VALIDATION_ONLY_KEYWORDS: [&str; 2] = ["include_check", "unicast_fault_no_peer"];

fn parse(context: &AuditContext, statement: &str) -> Result<DesiredConfig, Error> {
    let mut host = InMemoryHost::default();
    let text = context.text.replace(';', "\n").replace("@@", statement);
    host.files.insert(context.path.into(), text.into());
    host.files.insert("/pem".into(), b"CERTIFICATE-----\nPRIVATE KEY-----".into());
    host.files.insert("/certificate".into(), b"CERTIFICATE-----".into());

    crate::conf::read(context.path, &mut host)
}

fn is_accounted_for(context: &AuditContext, word: &str) -> bool {
    let without_notices = |config: DesiredConfig| DesiredConfig { notices: Vec::new(), ..config };
    let mut baseline = parse(context, "").ok().map(without_notices);
    let separator = if context.path.ends_with(".cf") { "=" } else { " " };
    TRIAL_VALUES.split('|').any(|value| match parse(context, &format!("{word}{separator}{value}")) {
        Ok(config)
            if config.notices.iter().any(|notice| notice.contains(&format!("{word} has no effect"))) =>
        {
            true
        }
        Ok(config) => {
            let config = without_notices(config);
            *baseline.get_or_insert_with(|| config.clone()) != config
        }
        Err(error) => error.message.starts_with(&format!("{word} is not supported")),
    })
}

#[test]
fn every_keyword_is_read_reported_rejected_or_documented() {
    let documented =
        MANUAL.split("\n## ").find(|section| section.starts_with("Keywords without effect")).unwrap();
    let mut ignored = Vec::new();

    for contexts in
        crate::conf::keepalived::contexts().into_iter().chain([crate::conf::ldirectord::contexts()])
    {
        for word in contexts[0].keywords.iter().filter(|word| !VALIDATION_ONLY_KEYWORDS.contains(word)) {
            if !documented.contains(&format!("`{word}`"))
                && !contexts.iter().any(|context| is_accounted_for(context, word))
            {
                ignored.push(format!(
                    "{word} in {}",
                    contexts[0].text.rsplit_once("@@").unwrap().0.rsplit(";;").next().unwrap()
                ));
            }
        }
    }

    assert_eq!(ignored, [""; 0]);
}
