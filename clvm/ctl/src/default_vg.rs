//! `LVM_VG_NAME`: the VG of each LV that a command line names without a VG. See lvm(8).

use crate::operands::strip_dev_prefix;
use crate::options::{ParsedArgs, converts_to_pool};

/// Completes the operands of `command` with the default VG `vg`.
pub fn apply(command: &str, args: &mut ParsedArgs, vg: &str) {
    let vg = strip_dev_prefix(vg);
    let names_vg = |key: &&str| args.value(key).is_some_and(|name| name.contains('/'));
    let lv_operands = match command {
        "lvchange" | "lvdisplay" | "lvremove" | "lvs" | "vgmknodes" => usize::MAX,
        "lvconvert" if args.has_any(&["merge", "mergesnapshot", "mergethin"]) => usize::MAX,
        // The operands are PVs.
        "lvconvert" if converts_to_pool(args) && args.has("thinpool") => 0,
        "lvconvert" | "lvextend" | "lvreduce" | "lvresize" => 1,
        "lvrename" if args.operands.len() == 2 => 1,
        "lvcreate" if args.operands.is_empty() && !["name", "thinpool"].iter().any(names_vg) => {
            return args.operands.push(vg);
        }
        "lvcreate" if args.has("snapshot") && !args.has("virtualsize") => 1,
        _ => 0,
    };
    for operand in args.operands.iter_mut().take(lv_operands) {
        if !operand.contains('/') && !operand.starts_with('@') {
            *operand = format!("{vg}/{operand}");
        }
    }
}

#[cfg(test)]
mod tests {
    use base::Root;
    use tool::Terminal;

    #[test]
    fn only_bare_lv_names_get_the_default_vg() {
        for (line, expected) in [
            ("lvremove a other/b @tag /dev/other", "vg/a other/b @tag /dev/other"),
            ("lvs", ""),
            ("vgs a", "a"),
            ("lvextend -l+1 a drbd0", "vg/a drbd0"),
            ("lvrename a b", "vg/a b"),
            ("lvrename other a b", "other a b"),
            ("lvcreate -l1 -n a", "vg"),
            ("lvcreate -l1 -n other/a", ""),
            ("lvcreate -l1 other", "other"),
            ("lvcreate -l1 -s a", "vg/a"),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            Terminal::capture(&Root::new("/nonexistent"), "", |t| {
                let mut args =
                    crate::options::read(crate::commands::find(&words[0]).unwrap(), &words, t).unwrap();
                super::apply(&words[0], &mut args, "/dev/vg");
                assert_eq!(args.operands.join(" "), expected, "{line}");
                0
            });
        }
    }
}
