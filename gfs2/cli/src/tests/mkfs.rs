use super::*;
use crate::mkfs::run;

#[test]
fn mkfs_prompts_and_prints_summary() {
    let image = ImageFile::empty(200);
    let line = "-t c:f -j 2 -U 00112233-4455-6677-8899-aabbccddeeff IMAGE";

    for refusal in ["", "n\n", "maybe\n"] {
        assert_eq!(image.run(run, line, refusal).0, 255);
        assert!(gfs2_formats::check::check(&mut image.open(DeviceAccess::Inspect)).is_err());
    }

    let expected = "This will destroy any data on IMAGE
Are you sure you want to proceed? [y/n] Adding journals: Done
Building resource groups: Done
Creating quota file: Done
Writing superblock and syncing: Done
Device:                    IMAGE
Block size:                4096
Device size:               0.20 GB (51200 blocks)
Filesystem size:           0.20 GB (51198 blocks)
Journals:                  2
Journal size:              8MB
Resource groups:           3
Locking protocol:          \"lock_dlm\"
Lock table:                \"c:f\"
UUID:                      00112233-4455-6677-8899-aabbccddeeff
";

    assert_eq!(image.run(run, line, "y\n"), (0, expected.into(), String::new()));
    assert_eq!(gfs2_formats::check::check(&mut image.open(DeviceAccess::Inspect)).unwrap().faults, []);

    let (code, out, err) = image.run(run, "-O -p lock_nolock --json IMAGE 9000", "");
    assert_eq!((code, err.lines().next()), (0, Some("It appears to contain an existing filesystem (gfs2)")));
    assert_eq!(serde_json::from_str::<serde_json::Value>(&out).unwrap()["blocks"], 8999);
}

#[test]
fn mkfs_errors_state_valid_values() {
    let image = ImageFile::empty(40);
    for (line, code, expected) in [
        ("IMAGE", 255, "-t CLUSTER:NAME"),
        ("-t a.b:c IMAGE", 255, "invalid character '.'"),
        ("-t c:f -J 7 IMAGE", 255, "between 8 and 1024"),
        ("-t c:f -j 2 IMAGE", 255, "needs 8192"),
        ("-t c:f -J 30 IMAGE", 255, "is 20MB"),
        ("-t c:f -o sunit=4k,swidth=0 IMAGE", 255, "stripe width"),
        ("-t c:f -U 1 IMAGE", 255, "8-4-4-4-12"),
        ("-t c:f IMAGE.not", 1, "IMAGE.not: No such file or directory\n"),
    ] {
        let (found, _, err) = image.run(run, &format!("-O {line}"), "");
        assert!(found == code && err.contains(expected), "{line}: {found} {err}");
    }

    let _mount = image.lock_as_mounted();
    let (code, _, err) = image.run(run, "-O -t c:f IMAGE", "");
    assert!(code == 1 && err.contains("busy"), "{err}");
}
