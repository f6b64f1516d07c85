use super::*;
use crate::tune::run as tune;

fn sb(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let done = crate::superblock::run(&args[1..], false, t);
    t.finish("gfs2_tool", done.map(|()| 0))
}

#[test]
fn tunegfs2_and_gfs2_tool_see_each_others_changes() {
    let image = ImageFile::formatted("-p lock_nolock -o format=1801");
    let uuid = "00112233-4455-6677-8899-aabbccddeeff";
    assert_eq!(image.run(tune, &format!("-o lockproto=lock_dlm -L a:b -r 1802 -U {uuid} IMAGE"), "").0, 0);
    assert_eq!(image.run(sb, "IMAGE proto", "").1, "current lock protocol name = \"lock_dlm\"\n");

    let all = image.run(sb, "IMAGE all", "").1;
    assert!(all.contains("  sb_fs_format = 1802\n") && all.contains(uuid), "{all}");
    assert_eq!(image.run(sb, "IMAGE table x:y", "n\n").0, 1);

    let (code, out, _) = image.run(sb, "IMAGE table c:d", "y\n");
    assert!(code == 0 && out.ends_with("= \"a:b\"\nnew lock table name = \"c:d\"\nDone\n"), "{out}");
    assert!(image.run(tune, "-l IMAGE", "").1.ends_with("Lock protocol: lock_dlm\nLock table: c:d\n"));
    assert_eq!(gfs2_formats::check::check(&mut image.open(DeviceAccess::Inspect)).unwrap().faults, []);
}

#[test]
fn invalid_values_and_changes_while_mounted_are_refused() {
    let image = ImageFile::formatted("-t a:b");
    let before = image.run(sb, "IMAGE all", "");

    for line in ["proto x", "table x", "ondisk 1801", "ondisk 7", "multihost 1", "uuid 1", "size", "all 1"] {
        assert_eq!(image.run(sb, &format!("IMAGE {line}"), "y\n").0, 1, "{line}");
    }

    for (line, code) in [("-L x", 65), ("-r 1801", 65), ("-o x=y", 64), ("-U 1", 255), ("-o lockproto=x", 65)]
    {
        assert_eq!(image.run(tune, &format!("{line} IMAGE"), "").0, code, "{line}");
    }

    let _mount = image.lock_as_mounted();
    assert_eq!(image.run(tune, "-L c:d IMAGE", "").0, 74);
    assert_eq!(image.run(sb, "IMAGE all", ""), before);
}
