//! Tests of the lists that cover all hosts.

use super::*;
use crate::mapping_index::MappingIndex;

fn fixture() -> Fixture {
    Fixture { has_format_2: true, ..Fixture::default() }.after(&[
        host("a", "g"),
        host("b", "g"),
        host("c", ""),
        volume("both", "a g"),
        volume("own", "a"),
        volume("shared", "g"),
        volume("unmapped", ""),
        snapshot("both", "s"),
        Edit::MapSnapshot(
            SnapshotName { volume: "both".into(), name: "s".into() },
            words("a"),
            SnapshotMapOptions::default(),
        ),
    ])
}

#[test]
fn index_lists_each_volume_of_a_host_once_and_snapshots_last() {
    let catalog = fixture().catalog;
    let index = MappingIndex::of(&catalog);

    for (name, expected) in [("a", "both own shared both@s"), ("b", "both shared"), ("c", "")] {
        let host = &catalog.hosts[name];
        let indexed = index.volumes_of(name, host);

        assert_eq!(Vec::from_iter(indexed.iter().map(|(name, _)| (*name).clone())), words(expected));
        assert_eq!(indexed, Vec::from_iter(catalog.volumes_of(name, host)));
    }
}

#[test]
fn list_has_only_the_selected_initiators_with_stale_luns() {
    let fixture = fixture();
    let lun = fixture.catalog.volumes["own"].lun;
    let catalog = fixture.after(&[Edit::Unmap("own".into(), words("a"))]).catalog;

    assert_eq!(catalog.list_stale_luns(|_| true), [("iqn.2001-04.com.example:a".to_owned(), [lun].into())]);
    assert_eq!(catalog.list_stale_luns(|initiator| initiator.ends_with(":b")), []);
}
