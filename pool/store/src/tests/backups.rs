//! Which snapshots may be the base of an incremental backup.

use pool_catalog::api::VolumeRename;
use pool_catalog::stream::{TransferRequest, TransferScope, TransferSession};

use super::redundancy::populated;
use super::*;

fn begin(
    node: &mut Node,
    pool: &mut OpenPool,
    snapshot: &str,
    since: Option<&str>,
) -> PoolResult<TransferSession> {
    let volume = pool.catalog().volumes.keys().next().unwrap().clone();
    let scope = TransferScope::Backup { volume, snapshot: snapshot.into(), since: since.map(Into::into) };
    let mut session = scope.into();

    let offer = TransferRequest::Offer { copies: Vec::new(), hands_over: false };
    pool.transfer(&mut session, offer, &mut node.target).map(|_| session)
}

#[test]
fn snapshot_of_an_unfinished_backup_is_no_base() {
    let (mut node, mut pool) = populated(2, true);
    for name in ["backup-1", "named", "last"] {
        node.edit(&mut pool, &new_snapshot("db", name)).unwrap();
    }

    let mut session = begin(&mut node, &mut pool, "first", None).unwrap();
    let refusal = begin(&mut node, &mut pool, "last", Some("first")).unwrap_err();
    assert!(refusal.message.contains("omit --since"), "{refusal}");
    pool.transfer(&mut session, TransferRequest::Confirm, &mut node.target).unwrap();

    // None of these finishes, and the backup that took `backup-1` did not even start to read.
    begin(&mut node, &mut pool, "first", None).unwrap();
    begin(&mut node, &mut pool, "named", Some("first")).unwrap();
    node.edit(&mut pool, &Edit::RenameVolume("db".into(), VolumeRename { name: "new".into(), wwn: None }))
        .unwrap();
    node.crash(true);
    let mut pool = node.open().unwrap();

    for base in ["backup-1", "named"] {
        let refusal = begin(&mut node, &mut pool, "last", Some(base)).unwrap_err();
        assert!(refusal.message.contains("the last complete one is first"), "{refusal}");
    }
    begin(&mut node, &mut pool, "last", Some("first")).unwrap();

    node.edit(&mut pool, &delete_volume("new")).unwrap();
    assert_eq!(pool.catalog().extensions, BTreeSet::new());
}
