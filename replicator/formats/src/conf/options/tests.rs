use super::value::{OptionValue, number};
use super::*;

#[test]
fn option_table_is_consistent() {
    for section in OptionSection::ALL {
        let names: Vec<_> = section.options().iter().map(|spec| spec.name).collect();
        for spec in section.options() {
            assert_eq!(names.iter().filter(|name| **name == spec.name).count(), 1, "{}", spec.name);
            assert!(spec.section == section && !spec.description.ends_with('.'), "{}", spec.name);
            assert!(matches!(spec.since, "8.3" | "8.4"), "{}", spec.name);

            if let OptionKind::Number { min, max, default, .. } = spec.kind {
                assert!((min..=max).contains(&default), "{}", spec.name);
            }

            assert_eq!(find_keyword(Some(section), spec.name), None, "{}", spec.name);
        }
    }

    assert!(SYNCER.iter().all(|(word, ..)| from_syncer_keyword(word).is_some()));
    assert!(OLD_NAMES.iter().all(|(section, old, _)| section.option(old).is_some()));

    let sections = [OptionSection::Disk, OptionSection::Net];
    assert!(NEGATED.iter().all(|name| sections.iter().any(|s| negated(*s, &format!("no-{name}")).is_some())));
}

/// The maximum of every numeric option fits its field, so the value that is set can be read back.
#[test]
fn numbers_fit_their_fields() {
    for spec in
        [OptionSection::Net, OptionSection::Disk, OptionSection::Startup].iter().flat_map(|s| s.options())
    {
        let OptionKind::Number { max, .. } = spec.kind else { continue };
        let mut net = NetOptions::default();
        let mut disk = DiskOptions::default();
        let mut startup = StartupOptions::default();
        let text = max.to_string();

        match spec.section {
            OptionSection::Net => net.set(spec.name, &text).unwrap(),
            OptionSection::Disk => disk.set(spec.name, &text).unwrap(),
            _ => startup.set(spec.name, &text).unwrap(),
        }

        let all = format!("{net:?}{disk:?}{startup:?}");
        assert!(all.contains(&format!(": {text}")), "{} of {text}: {all}", spec.name);
    }
}

#[test]
fn option_values_are_parsed_and_validated() {
    for (text, unit, expected) in [
        ("3", OptionUnit::KibPerSecond, Some(3)),
        ("10M", OptionUnit::KibPerSecond, Some(10 << 10)),
        ("10m", OptionUnit::Count(""), Some(10 << 20)),
        ("2s", OptionUnit::Count("bytes"), Some(1024)),
        ("1k", OptionUnit::Sectors, Some(2)),
        ("7s", OptionUnit::Sectors, Some(7)),
        ("08", OptionUnit::Count(""), Some(8)),
        ("0x8", OptionUnit::Count(""), None),
        ("k", OptionUnit::Count(""), None),
        ("", OptionUnit::Count(""), None),
        ("-1", OptionUnit::Count(""), None),
        ("1.5M", OptionUnit::Count(""), None),
        ("18446744073709551615G", OptionUnit::Count(""), None),
        ("1é", OptionUnit::Count(""), None),
    ] {
        assert_eq!(number(text, unit), expected, "{text}");
    }

    let kind = |section: OptionSection, name: &str| section.option(name).unwrap().kind;
    let error_text = |section, name, text: &str| kind(section, name).read(text).unwrap_err().to_string();
    assert_eq!(
        error_text(OptionSection::Net, "timeout", "601"),
        "expected a number from 1 to 600 (tenths of a second), found '601'"
    );
    assert_eq!(
        error_text(OptionSection::Disk, "on-io-error", "pass-on"),
        "expected detach, pass_on or call-local-io-error, found 'pass-on'; did you mean pass_on?"
    );
    assert_eq!(kind(OptionSection::Net, "protocol").read("b"), Ok(OptionValue::Text("B")));
    assert_eq!(
        error_text(OptionSection::Net, "shared-secret", &"x".repeat(65)),
        "expected at most 64 bytes, found 65 bytes"
    );
}

#[test]
fn typed_options_begin_with_the_defaults() {
    let net = NetOptions::default();
    let disk = DiskOptions::default();
    assert_eq!((net.protocol, net.timeout_tenths, net.tcp_cork), (Protocol::C, 60, true));
    assert_eq!(
        (disk.resync_rate_kib_per_second, disk.c_fill_target_sectors, disk.al_extents),
        (250, 100, 1237)
    );
    assert_eq!((disk.on_io_error, disk.resync_after, disk.disk_barrier), (OnIoError::Detach, None, false));

    let mut net = net;
    assert!(net.set("protocol", "X").is_err() && net.set("protocol", "A").is_ok());
    assert_eq!(net.protocol, Protocol::A);
}

#[test]
fn manual_lists_all_ignored_options() {
    let manual = include_str!("../../../../../docs/reference/drbd-conf.md");
    for (names, reason) in IGNORED_OPTIONS {
        let all = OptionSection::ALL.map(OptionSection::options);
        let known = |name: &&&str| all.iter().any(|options| options.iter().any(|o| o.name == **name));
        assert_eq!(names.iter().filter(known).count(), names.len(), "{names:?}");

        let row = format!("| `{}` | {reason} |", names.join("`, `"));
        assert!(manual.contains(&row), "docs/reference/drbd-conf.md lacks\n{row}");
    }
}

/// The manual has a row for every entry of the option table.
#[test]
fn the_manual_has_all_options() {
    let manual = include_str!("../../../../../docs/reference/drbd-conf.md");
    let mut missing = String::new();

    for spec in OptionSection::ALL.iter().flat_map(|section| section.options()) {
        let row = match (spec.section, spec.kind.default()) {
            (OptionSection::Proxy, _) => continue,
            (OptionSection::Handlers, _) => format!("| `{}` | {} |\n", spec.name, spec.description),
            (_, default) => {
                let default = match default {
                    OptionValue::Boolean(on) => if on { "yes" } else { "no" }.to_owned(),
                    OptionValue::Number(number) => number.to_string(),
                    OptionValue::Text(text) => text.to_owned(),
                };
                format!("| `{}` | {} | {default} | {} |\n", spec.name, spec.kind, spec.description)
            }
        };
        if !manual.contains(&row) {
            missing += &row;
        }
    }

    assert!(missing.is_empty(), "docs/reference/drbd-conf.md lacks\n{missing}");
}
