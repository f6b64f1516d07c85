//! An encrypted pool: what its disk reveals, and changes of its keys with power failures.

use pool_catalog::Secret;
use world::RandomExt;

use super::*;

const DISK_BYTES: u64 = 64 << 20;
const PLAINTEXT: &[u8; 16] = b"known plaintext.";

fn encrypted_node(seed: u64) -> Node {
    let mut node = Node { has_label: true, ..Node::new(seed, DISK_BYTES) };
    node.target.key = Some(Key::generate(&mut node.target.random));
    node
}

fn disk_image(node: &Node) -> Buf {
    node.handle(&*node.disk).read(0, DISK_BYTES as usize).unwrap()
}

#[test]
fn disk_has_no_plaintext_and_no_secret() {
    for is_encrypted in [true, false] {
        let mut node = encrypted_node(2);
        node.target.key.take_if(|_| !is_encrypted);
        let mut pool = node.create().unwrap();

        let secret = Some(Secret("a-chap-secret-16".into()));
        let host = Host { initiators: ["iqn.c".into()].into(), secret, ..Host::default() };
        node.edit(&mut pool, &Edit::Access(AccessEdit::CreateHost("c".into(), host))).unwrap();
        node.edit(&mut pool, &new_volume("db", 4 << 20)).unwrap();

        // Whole chunks, partial chunks, the write log and merges each have their own way to the disk.
        let data = PLAINTEXT.repeat(CHUNK as usize / PLAINTEXT.len());
        node.volume("db").write(0, &data).unwrap();
        node.edit(&mut pool, &new_snapshot("db", "s")).unwrap();
        node.volume("db")
            .run(Request::write(4096, Bufs::from_iter([Buf::copy_of(&data[..4096])]), true))
            .unwrap();
        node.edit(&mut pool, &Edit::PurgeSnapshot(snapshot_name("db", "s"))).unwrap();
        while pool.reclaim().unwrap() {}
        assert_eq!(*node.volume("db").read(0, CHUNK as usize).unwrap(), data);

        let image = disk_image(&node);
        let blocks = Vec::from_iter(image.chunks(4096).filter(|block| !base::bytes::is_zero(block))).concat();
        for known in [PLAINTEXT, b"a-chap-secret-16"] {
            assert_eq!(blocks.windows(known.len()).any(|bytes| bytes == known), !is_encrypted);
        }
    }
}

#[test]
fn wrong_key_changes_nothing() {
    let mut node = encrypted_node(2);
    drop(node.create().unwrap());
    let before = disk_image(&node);

    node.target.key = Some(Key::generate(&mut node.target.random));
    assert_eq!(node.open().err().unwrap().message, "locked");
    assert!(*disk_image(&node) == *before);
}

#[test]
fn power_failure_during_a_rewrap_leaves_the_old_or_the_new_key_and_the_recovery_key() {
    world::each_seed(12, |seed| {
        let mut node = encrypted_node(seed);
        let mut random = SeededRandom::new(seed);
        let [recovery, new] = std::array::from_fn(|_| Key::generate(&mut random));

        let mut pool = node.create().unwrap();
        node.edit(&mut pool, &new_volume("db", 1 << 20)).unwrap();
        node.volume("db").write(0, &[7; 4096]).unwrap();
        node.volume("db").flush().unwrap();
        pool.set_recovery_key(&recovery, "test", 1).unwrap();

        node.fail_after(random.below(20));
        let is_complete =
            pool.rewrap(&layout::NodeKey { key: new.clone(), credential: None }, "test", 1).is_ok();
        node.crash(random.one_in(2));

        let old = node.target.key.replace(recovery).unwrap();
        let pool = node.open().unwrap();
        let opens = |key| pool.key_slots().unwrap().open(key).is_some();
        assert!(opens(&new) != opens(&old) && (opens(&new) || !is_complete));
        assert_eq!(*node.volume("db").read(0, 4096).unwrap(), [7; 4096]);
    });
}
