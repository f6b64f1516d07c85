//! `LVM_VG_NAME`: the VG of each LV that a command line names without a VG. See lvm(8).

use crate::error::{CommandError, CommandResult};
use crate::operands::strip_dev_prefix;
use crate::options::{ParsedArgs, converts_to_pool};
use crate::session::CommandSession;

/// The commands whose operands may be VGs as well as LVs.
const VG_OR_LV_COMMANDS: [&str; 5] = ["lvchange", "lvdisplay", "lvremove", "lvs", "vgmknodes"];

fn is_bare(operand: &str) -> bool {
    !operand.contains('/') && !operand.starts_with('@')
}

/// Completes the command's operands if `LVM_VG_NAME` is set. Unlike in lvm2, the name of an existing VG still means that VG.
///
/// # Errors
/// The devices cannot be scanned, or `lvremove` has an operand that could mean either a VG or an LV.
pub fn complete_operands(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let Some(vg) = session.t.variable("LVM_VG_NAME").filter(|vg| !vg.is_empty()).map(strip_dev_prefix) else {
        return Ok(());
    };

    let command = session.command.name;
    let mut named_vgs: Vec<String> = session
        .args
        .operands
        .iter()
        .filter(|name| VG_OR_LV_COMMANDS.contains(&command) && is_bare(name))
        .cloned()
        .collect();

    if !named_vgs.is_empty() {
        let inventory = session.scan_inventory()?;
        named_vgs.retain(|name| {
            inventory.scan.groups_named(name).next().is_some()
                || inventory.states.groups().contains(name)
                || session.foreign_vgs.iter().any(|(foreign, _)| foreign == name)
        });
    }

    if let Some(name) = named_vgs.first().filter(|_| command == "lvremove") {
        return Err(CommandError::failed(format!(
            "The name {name} is ambiguous, because LVM_VG_NAME is set. Use {vg}/{name} for one volume, or /dev/{name} for all volumes of VG {name}."
        )));
    }

    apply(command, &mut session.args, &vg, &named_vgs);
    Ok(())
}

/// Completes the operands of `command` with the default VG `vg`, except for the `named_vgs`.
fn apply(command: &str, args: &mut ParsedArgs, vg: &str, named_vgs: &[String]) {
    let names_vg = |key: &&str| args.value(key).is_some_and(|name| name.contains('/'));
    let lv_operands = match command {
        _ if VG_OR_LV_COMMANDS.contains(&command) => usize::MAX,
        "lvconvert" if args.has_any(&["merge", "mergesnapshot", "mergethin"]) => usize::MAX,
        // The operands are PVs.
        "lvconvert" if converts_to_pool(args) && args.has("thinpool") => 0,
        "lvconvert" | "lvextend" | "lvreduce" | "lvresize" => 1,
        "lvrename" if args.operands.len() == 2 => 1,
        "lvcreate" if args.operands.is_empty() && !["name", "thinpool"].iter().any(names_vg) => {
            return args.operands.push(vg.to_owned());
        }
        "lvcreate" if args.has("snapshot") && !args.has("virtualsize") => 1,
        _ => 0,
    };

    for operand in args.operands.iter_mut().take(lv_operands) {
        if is_bare(operand) && !named_vgs.contains(operand) {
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
                super::apply(&words[0], &mut args, "vg", &[]);
                assert_eq!(args.operands.join(" "), expected, "{line}");

                0
            });
        }
    }
}
