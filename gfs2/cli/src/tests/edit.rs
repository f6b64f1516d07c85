use super::*;
use crate::edit::run;

#[test]
fn inspection_works_while_file_system_is_mounted() {
    let image = ImageFile::formatted("-t c:f");
    let _mount = image.lock_as_mounted();

    for (line, expected) in [
        ("sb", "  sb_locktable          c:f\n"),
        (
            "master size",
            "File    quota\n------------------------------------------------------\nDevice size: 10240 blocks\n",
        ),
        ("journals", "journal0: 0x12    8MB clean.\n"),
        ("journal0", "0x18 (j+   0): Log header: "),
        ("rg 1", "RG #1 located at: 2074 (0x81a)\n"),
        ("quota", "Entry #2\n"),
        ("18", "This inode contains 5 indirect blocks  (at height 0 of 2)\n"),
        ("root field di_nlink", "2\n"),
        ("0x12 blockalloc", "3 (Meta )\n"),
        ("sb -x", "00010000 01161970 00000001 "),
    ] {
        let (code, out, err) = image.run(run, &format!("-p {line} IMAGE"), "");
        assert!(code == 0 && out.contains(expected), "{line}: {out}{err}");
    }

    for (line, code, expected) in [
        ("IMAGE", 1, "interactive mode is not supported"),
        ("rgrepair IMAGE", 1, "rgrepair is not supported"),
        ("-p root field di_size 7 IMAGE", 1, "changing values is not supported"),
        ("-p rg 9 IMAGE", 1, "has 2"),
        ("-p 99999 IMAGE", 255, "has 10240"),
        ("-p journal7 IMAGE", 255, "journal 7 does not exist: the file system has 1,"),
    ] {
        let (found, _, err) = image.run(run, line, "");
        assert!(found == code && err.contains(expected), "{line}: {found} {err}");
    }
}
