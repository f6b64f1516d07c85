//! Checks that each tool reads every option letter that it accepts, unless the letter is listed here with a reason for ignoring it.

/// Each tool's source code, and the option letters that it ignores.
const TOOLS: &[(&str, &str)] = &[
    (include_str!("../mkfs.rs"), ""),
    (include_str!("../fsck.rs"), ""),
    (include_str!("../tune.rs"), ""),
    (include_str!("../online/status.rs"), ""),
    (include_str!("../online/quota.rs"), ""),
    // -D prints debug output. -K turns off discards, and gfs2_grow issues none.
    (include_str!("../online/grow.rs"), "DK"),
    // -c belongs to `counters` and -X to `quota`, which are rejected. -D prints debug output.
    (include_str!("../online/tool.rs"), "cDX"),
    // mount(8) passes these on. -n concerns /etc/mtab, which is never written, and -t is the type that selected this helper.
    (include_str!("../online/mount.rs"), "nt"),
    (include_str!("../online/umount.rs"), "nt"),
];

#[test]
fn every_accepted_option_is_read() {
    for (source, ignored) in TOOLS {
        let grammars: Vec<&str> = ["OptionSpec::short(\"", "without_json(\""]
            .iter()
            .flat_map(|start| source.split(start).skip(1))
            .filter_map(|rest| rest.split('"').next())
            .collect();

        let title = source.lines().next().unwrap();
        assert!(!grammars.is_empty(), "{title}: no grammar");

        for letter in grammars.concat().chars().filter(|letter| *letter != ':') {
            assert_ne!(
                source.contains(&format!("'{letter}'")),
                ignored.contains(letter),
                "{title}: -{letter}"
            );
        }

        assert_eq!(source.contains("OptionSpec::short("), source.contains("has(JSON)"), "{title}: --json");
    }
}

#[test]
fn sizes_in_megabytes_may_have_a_unit() {
    let sizes = ["16", "16M", "16m", "16MB", "16MiB", "1G", "16K", "M", "-1", "16x"]
        .map(crate::cli_common::megabytes);
    assert_eq!(sizes, [Some(16), Some(16), Some(16), Some(16), Some(16), Some(1024), None, None, None, None]);
}
