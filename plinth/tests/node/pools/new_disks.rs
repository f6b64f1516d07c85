//! What a pool checks before it takes a disk.

use std::fs::File;
use std::os::unix::fs::FileExt;

use super::Pool;

const MIB: u64 = 1 << 20;

#[test]
fn data_that_samples_miss_is_not_overwritten() {
    let pool = Pool::new(&[]);
    let disk = pool.rig.image("large", 1 << 20);
    let file = File::options().write(true).open(&disk).unwrap();

    // With this much allocated, a search no longer reads every extent.
    let zeroes = vec![0; MIB as usize];
    (0..260).for_each(|index| file.write_all_at(&zeroes, index * MIB).unwrap());
    let offset = 999_999 * MIB + 768 * 1024;
    file.write_all_at(b"x", offset).unwrap();

    for command in ["create other", "add-disk tank", "replace-disk tank"] {
        pool.refuses(&format!("pool {command} --disk {disk}"), &format!("contains data at offset {offset}"));
    }

    file.set_len(offset).unwrap();
    let steps =
        |options: &str| pool.run(&format!("pool create other --disk {disk} --dry-run{options}")).to_string();
    assert!(steps("").contains("is blank") && !steps(" --assume-blank").contains("is blank"));
}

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
