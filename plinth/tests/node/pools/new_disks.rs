//! What a pool checks before it takes a disk.

use std::fs::File;
use std::os::unix::fs::FileExt;

use super::Pool;

const MIB: u64 = 1 << 20;

#[test]
fn chosen_target_is_refused_while_the_earlier_one_is_unreadable() {
    let pool = Pool::new(&[]);
    pool.run("pool export tank --yes");

    let file = File::options().write(true).open(&pool.disk).unwrap();
    for label in [12 * MIB - 4096, 20 * MIB - 4096] {
        file.write_all_at(&[1; 64], label + 64).unwrap();
    }

    let create =
        format!("pool create other --disk {} --overwrite --iqn iqn.2001-04.com.example:q", pool.disk);
    pool.refuses(&create, &format!("`dd if=/dev/zero of={} bs=1M count=1", pool.disk));

    file.write_all_at(&vec![0; MIB as usize], 0).unwrap();
    pool.run(&create);
}
