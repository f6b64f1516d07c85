//! A volume's sector sizes.

use super::*;

const EARLIER: SectorSizes = SectorSizes { logical_bytes: 4096, physical_bytes: 16384 };

fn clone_of(source: &str, name: &str) -> Edit {
    Edit::CreateVolume(NewVolume { name: name.into(), source: Some(source.into()), ..NewVolume::default() })
}

fn adopt(fixture: &mut Fixture) {
    for change in fixture.catalog.missing_sector_changes(EARLIER) {
        drop(fixture.catalog.apply(change));
    }
}

#[test]
fn earlier_volume_and_its_copies_keep_their_sectors() {
    let mut fixture = Fixture::with(&[volume("old", ""), snapshot("old", "s")]);
    fixture.catalog.extensions.clear();
    adopt(&mut fixture);

    let mut fixture = fixture.after(&[volume("new", ""), clone_of("old", "a"), clone_of("old@s", "b")]);
    adopt(&mut fixture);

    for name in ["old", "old@s", "a", "b"] {
        assert_eq!(fixture.catalog.sector_sizes(name), Some(EARLIER), "{name}");
    }
    assert_eq!(fixture.catalog.sector_sizes("new"), Some(SectorSizes::DEFAULT));
}

#[test]
fn record_ends_with_its_volume() {
    let delete = Edit::DeleteVolume { name: "a".into(), snapshots: false };
    let mut fixture = Fixture::with(&[volume("a", ""), volume("b", ""), delete]);
    assert_eq!(fixture.catalog.extensions.len(), 1);

    // An earlier release leaves the record behind.
    fixture.catalog.volumes.clear();
    adopt(&mut fixture);
    assert!(fixture.catalog.extensions.is_empty());
}
