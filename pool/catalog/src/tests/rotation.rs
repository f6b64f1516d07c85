//! Planned rotations, and the stored form of extensions.

use super::*;

fn set_secret(number: u8, keep_old_secret: bool) -> Edit {
    let secret = Some(Secret(format!("secret-number-{number}")));
    update("a", HostUpdate { secret, keep_old_secret, ..HostUpdate::default() })
}

fn rotating() -> Fixture {
    Fixture::with(&[host("a", ""), set_secret(1, false), set_secret(2, true), set_secret(3, true)])
}

#[test]
fn old_secrets_stay_valid_until_they_are_dropped_or_replaced() {
    let fixture =
        rotating().after(&[update("a", HostUpdate { add_groups: words("g"), ..HostUpdate::default() })]);
    assert_eq!(fixture.catalog.old_secrets("a").count(), 2);

    for end in [
        update("a", HostUpdate { drop_old_secret: true, ..HostUpdate::default() }),
        set_secret(4, false),
        Edit::Access(AccessEdit::DeleteHost("a".into())),
    ] {
        assert!(rotating().after(&[end]).catalog.extensions.is_empty());
    }
}

#[test]
fn earlier_release_retains_extensions_and_cannot_revive_a_secret() {
    let catalog = rotating().catalog;
    let stored = Change::encode_all(&catalog.checkpoint()).unwrap();
    let replay = |changes: Vec<Change>| {
        let mut catalog = Catalog::default();
        for change in changes {
            drop(catalog.apply(change));
        }
        catalog
    };

    // An earlier release decodes only the carriers, and then writes its own checkpoint.
    let mut earlier = replay(postcard::from_bytes(&stored).unwrap());
    let upgrade = |earlier: &Catalog| {
        replay(Change::decode_all(&Change::encode_all(&earlier.checkpoint()).unwrap()).unwrap().0)
    };
    assert!(earlier.extensions.is_empty());
    assert_eq!(upgrade(&earlier), catalog);

    earlier.hosts.get_mut("a").unwrap().secret = Some(Secret("replaced-after-a-leak".into()));
    assert_eq!(upgrade(&earlier).old_secrets("a").count(), 0);
}
