//! Tests with metadata text from lvm2, and with generated text.

use proptest::prelude::*;

use super::samples::sample_creation_info;
use crate::metadata::VolumeGroup;
use crate::metadata::text::{DEPTH_MAX, Entry, Item, LinePosition, LocalTime, Section, TextFormat, Value};
use crate::metadata::vg::{Flags, SegmentArea, SegmentKind};

/// A group with LVs of every kind, as lvm2 2.03.16 wrote it to a backup file.
const ALL_LV_TYPES_VG: &str = include_str!("all_lv_types.vg");

/// Converts a backup to lvm2's on-disk form: no indentation, no comments, and the header at the end.
fn on_disk(backup: &str) -> String {
    let (head, group) = backup.split_at(backup.find("\nvgx {").unwrap() + 1);
    let plain = |line: &str| {
        let tabs = if line.contains("migration_threshold") { "\t" } else { "" };
        let text = line.trim_start_matches('\t').split("\t#").next().unwrap_or_default();
        format!("{tabs}{}\n", text.trim_end_matches('\t'))
    };

    group.lines().map(plain).chain([head.to_owned()]).collect()
}

#[test]
fn lvm2_metadata_round_trips_byte_for_byte() {
    let (group, creation_info) = VolumeGroup::parse(ALL_LV_TYPES_VG).unwrap();
    assert_eq!(group.print(&creation_info, TextFormat::Backup(LocalTime::default())), ALL_LV_TYPES_VG);

    let disk = on_disk(ALL_LV_TYPES_VG);
    assert_eq!(group.print(&creation_info, TextFormat::Disk), disk);
    assert_eq!(VolumeGroup::parse(&disk).unwrap(), (group.clone(), creation_info));
    assert_eq!(Section::parse(&disk).unwrap().print(), disk);

    // A hand-edited file may list the LVs first.
    let (start, rest) = disk.split_at(disk.find("physical_volumes").unwrap());
    let (pvs, rest) = rest.split_at(rest.find("logical_volumes").unwrap());
    let (lvs, rest) = rest.split_at(rest.find("historical").unwrap());
    let (other, _) = VolumeGroup::parse(&[start, lvs, pvs, rest].concat()).unwrap();

    assert_eq!((other.pvs, other.lvs), (group.pvs, group.lvs));
}

#[test]
fn unknown_entries_in_place_of_lv_section_round_trip() {
    let disk = on_disk(ALL_LV_TYPES_VG);
    let start = disk.find("\n\nlogical_volumes").unwrap();
    let end = disk.find("\n# Generated").unwrap();

    for unknown_entry in ["\nother {\n}", "\n\nother = 1", "\t# a remark"] {
        let (group, creation_info) =
            VolumeGroup::parse(&[&disk[..start], unknown_entry, "\n}", &disk[end..]].concat()).unwrap();
        assert_eq!(
            VolumeGroup::parse(&group.print(&creation_info, TextFormat::Disk)).unwrap().0,
            group,
            "{unknown_entry}"
        );
    }
}

#[test]
fn lvm2_metadata_parses_into_expected_fields() {
    let (group, creation_info) = VolumeGroup::parse(ALL_LV_TYPES_VG).unwrap();
    assert_eq!(
        (creation_info.description.as_str(), creation_info.host.as_str()),
        ("vgcfgbackup -f \"zoo\" vgx", "node1")
    );
    assert_eq!((group.seqno, group.extent_size, group.pvs.len()), (8, 2048, 2));
    assert!(group.flags.has(&Flags::NOAUTOACTIVATE) && !group.flags.has(&Flags::CLUSTERED));

    let kind = |name: &str| &group.lv(name).unwrap().segments[0].kind;
    let SegmentKind::Raid(raid) = kind("r5") else { panic!("r5") };
    assert_eq!((raid.level.as_str(), raid.legs.len(), raid.stripe_size), ("raid5_ls", 3, Some(128)));

    let SegmentKind::ThinPool(pool) = kind("pool") else { panic!("pool") };
    assert_eq!((pool.data.as_str(), pool.messages.len()), ("pool_tdata", 1));

    let SegmentKind::Striped(striped) = kind("str") else { panic!("str") };
    assert!(matches!(striped.stripes[..], [SegmentArea::Pv { pv: 0, .. }, SegmentArea::Pv { pv: 1, .. }]));
    assert_eq!(kind("cp"), &SegmentKind::Other("cache-pool".to_owned()));
    assert_eq!(group.lv("cp").unwrap().segments[0].unknown.len(), 7);

    let visible = group.lvs.iter().zip(group.visible()).filter(|(_, is_visible)| *is_visible);
    let visible: Vec<&str> = visible.map(|(lv, _)| lv.name.as_str()).collect();
    let expected = "lin str mir r1 r5 r0 snap pool thin1 thin2 ext thin3 cached err";
    assert_eq!(visible.join(" "), expected, "must match lvs without -a");
}

#[test]
fn parse_errors_name_location_and_cause() {
    for (from, to, message) in [
        (
            "seqno = 8",
            "seqno = \"x\"",
            "line 13: vgx: seqno is \"x\", expected an integer within the field's range",
        ),
        ("seqno = 8", "seqno 8", "line 13: expected = or { after \"seqno\""),
        ("seqno = 8", "", "vgx: missing field seqno"),
        ("extent_count = 4\t", "extent_count = 5\t", "expected a non-empty segment starting at 5"),
        ("\"pv0\", 0\n", "\"pv0\", 1\n", "extent 4 of pv0 is allocated to both lin and str"),
        ("\"pv0\", 0\n", "\"pv0\", 298\n", "lin uses extents 298 to 302 of pv0, which has only 299"),
        ("\"pv0\", 0\n", "\"pv7\", 0\n", "lin refers to pv7, which does not exist"),
        ("\"pv0\", 0\n", "\"lin\", 0\n", "lin is stacked on itself"),
        (
            "stripe_count = 2",
            "stripe_count = 3",
            "str/segment1: the segment declares 3 stripes, mirrors or devices",
        ),
        ("segment_count = 2", "segment_count = 1", "lin: segment_count is 1, but 2 segments are listed"),
        ("\tlin {", "\t../lin {", "invalid name \"../lin\""),
        ("\tstr {", "\tlin {", "duplicate name or UUID lin"),
        ("\"cling\"", "\"clung\"", "expected one of contiguous, cling, cling_by_tags"),
        ("version = 1", "version = 2", "not volume group metadata"),
        ("vgx {", "vgx {\n}\nvgx {", "vgx: missing field id"),
        ("device = \"/dev/loop0", "device = /dev/\"loop0", "line 29: expected = or { after \"loop0\""),
    ] {
        assert!(ALL_LV_TYPES_VG.contains(from), "{from}");
        let error = VolumeGroup::parse(&ALL_LV_TYPES_VG.replacen(from, to, 1)).unwrap_err().to_string();
        assert!(error.contains(message), "{from:?} as {to:?}: {error}");
    }

    let deep = "a {".repeat(DEPTH_MAX + 1);
    assert!(Section::parse(&deep).unwrap_err().message.starts_with("sections are nested more than 16 deep"));
    assert!(
        Section::parse("a {").unwrap_err().message.starts_with("unexpected end of text inside a section")
    );
    assert!(Section::parse("a = 1 }").unwrap_err().message.starts_with("unexpected } outside a section"));
}

#[test]
fn alternative_syntax_is_accepted() {
    let text = r##"a = 1 b = -0755 c = .5 'd e' = 'x\y' f = word g = [1,2 3] # end
"h#" { } i = "\\ \" \n""##;
    let printed = r##"a = 1
b = -493
c = .5
"d e" = "x\\y"
f = "word"
g = [1, 2, 3]	# end
"h#" {
}
i = "\\ \" \\n"
"##;

    assert_eq!(Section::parse(text).unwrap().print(), printed);
}

fn value() -> impl Strategy<Value = Value<'static>> {
    prop_oneof![
        any::<i64>().prop_map(Value::Int),
        "[0-9]{1,3}\\.[0-9]{0,3}".prop_map(|number| Value::Float(number.into())),
        "[ -~\u{e4}\n]{0,12}".prop_map(|text| Value::Text(text.into())),
    ]
}

fn item() -> impl Strategy<Value = Item<'static>> {
    let list = (prop::collection::vec(value(), 0..7), 0..4u8).prop_map(|(values, per_line)| {
        // Limit `per_line` to the number of values, because a larger number would not survive a round trip. The parser infers
        // `per_line` from the printed lines, so it cannot recover the number from a list that is empty or does not fill one line.
        let per_line = usize::from(per_line).min(values.len()) as u8;
        Item::List { values, per_line }
    });
    prop_oneof![value().prop_map(Item::Value), list]
        .prop_recursive(4, 40, 6, |inner| section(inner).prop_map(Item::Section))
}

fn section(item: impl Strategy<Value = Item<'static>>) -> impl Strategy<Value = Section<'static>> {
    let position = prop_oneof![Just(LinePosition::Next), Just(LinePosition::AfterBlankLine)];
    let entry = ("[a-z][a-z0-9_#= ]{0,8}", item, position, any::<bool>()).prop_map(
        |(key, item, position, is_compact)| {
            let is_compact_syntax = is_compact && !matches!(item, Item::Section(_));
            Entry { key: key.into(), item, position, is_compact_syntax }
        },
    );

    (prop::collection::vec(entry, 0..6), any::<bool>())
        .prop_map(|(entries, has_blank_line)| Section { entries, has_blank_line })
}

proptest! {
    #[test]
    fn section_tree_round_trips(tree in section(item())) {
        let text = tree.print();
        prop_assert_eq!(Section::parse(&text).map(Section::into_owned), Ok(tree), "{}", text);
    }

    #[test]
    fn arbitrary_text_is_rejected_or_round_trips(text in "([a-z]{1,3}|[{}=\\[\\],\"'#\\\\ \n]|[0-9.+-]{1,3}){0,60}") {
        if let Ok(tree) = Section::parse(&text) {
            let again = tree.print();
            prop_assert_eq!(Section::parse(&again).unwrap().print(), again);
        }
    }

    /// A group with a few characters changed is either rejected, or survives printing and parsing.
    #[test]
    fn corrupt_group_is_rejected_or_round_trips(changes in prop::collection::vec((0..ALL_LV_TYPES_VG.len(), "[ -~]?|segment1|lin|pv0|99999999999"), 1..3)) {
        let mut text = ALL_LV_TYPES_VG.to_owned();
        for (at, new) in changes {
            let at = at.min(text.len() - 1);
            text.replace_range(at..at + 1, &new);
        }
        if let Ok((group, _)) = VolumeGroup::parse(&text) {
            let again = group.print(&sample_creation_info(), TextFormat::Disk);
            let parsed = VolumeGroup::parse(&again);
            prop_assert_eq!(parsed.map(|(group, _)| group.print(&sample_creation_info(), TextFormat::Disk)), Ok(again));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Any disk contents are either parsed or rejected, and a parsed group can be changed.
    #[test]
    fn arbitrary_disk_contents_do_not_panic(start in any::<u8>(), changes in prop::collection::vec((0..ALL_LV_TYPES_VG.len(), any::<u8>()), 0..3)) {
        let mut disk = vec![start];
        disk.extend(on_disk(ALL_LV_TYPES_VG).into_bytes());
        for (at, new) in changes {
            let at = 1 + at % (disk.len() - 1);
            disk[at] = new;
        }
        crate::metadata::fuzz(&disk);
        crate::metadata::fuzz(&disk[disk.len() / 2..]);
    }
}
