//! Tests encrypted pools through their commands.

use serde_json::json;

use super::Pool;

const PLAINTEXT: &[u8] = b"a known sentence";

fn contains(path: &str, text: &[u8]) -> bool {
    let mut grep = std::process::Command::new("grep");

    grep.env("LC_ALL", "C")
        .args(["-rqaF", "-e", str::from_utf8(text).unwrap(), path])
        .status()
        .unwrap()
        .success()
}

#[test]
fn disks_and_backups_reveal_neither_data_nor_secrets() {
    let mut pool = Pool::new(&[]);
    let disk = pool.rig.image("safe", 64);
    let created = pool.run(&format!("pool create safe --disk {disk} --encrypt"));
    let recovery_key = created["recovery_key"].as_str().unwrap();
    let key_file = pool.rig.root.write_file("/recovery", format!("{recovery_key}\r\n"));
    let with_key = format!("--recovery-key-file {}", key_file.display());

    let contents = PLAINTEXT.repeat(1 << 17);
    let image = pool.rig.root.write_file("/in", &contents);
    pool.run(&format!("volume import tank/db --from {}", image.display()));
    assert!(contains(&pool.disk, PLAINTEXT) && contains(&pool.disk, pool.secret.as_bytes()));

    pool.run("volume move tank/db --to safe");
    pool.refuses("volume move safe/db --to tank", "--decrypt");
    pool.run("pool key rewrap safe");
    pool.run(&format!("backup safe/db {}", pool.file("backup")));
    pool.crash();
    assert!(pool.exported("safe/db") == contents);

    for path in [&disk, &pool.file("backup")] {
        for text in [PLAINTEXT, pool.secret.as_bytes(), recovery_key.as_bytes()] {
            assert!(!contains(path, text), "{path} has {}", String::from_utf8_lossy(text));
        }
    }
    assert!(!pool.rig.log().contains(recovery_key));

    // Another host has only the disk, the backup and the recovery key.
    pool.run("pool export safe --yes");
    let other = Pool::new(&[]);
    let import = format!("pool import safe --disk {disk} --yes");
    let before = std::fs::read(&disk).unwrap();
    other.refuses(&import, "plinth pool key recover");

    let wrong = other.rig.root.write_file("/wrong", "0".repeat(64));
    other.refuses(&format!("pool check safe --disk {disk} --recovery-key-file {}", wrong.display()), "key");
    other.refuses(&format!("restore {} tank/db --create", pool.file("backup")), "recovery");
    assert!(std::fs::read(&disk).unwrap() == before && other.run("volume list") == json!([]));

    other.run(&format!("pool check safe --disk {disk} {with_key}"));
    other.run(&format!("pool key recover safe {with_key}"));
    assert!(!contains(&other.file("/var"), recovery_key.as_bytes()));
    other.run(&import);
    other.run(&format!("restore {} safe/copy --create", pool.file("backup")));
    assert!(other.exported("safe/db") == contents && other.exported("safe/copy") == contents);
}
