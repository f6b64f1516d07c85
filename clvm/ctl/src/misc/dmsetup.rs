//! `plinth dmsetup`: the one question that Pacemaker's LVM-activate asks device-mapper, answered for the node daemon's volumes without a look at
//! any disk. All else goes to the machine's own dmsetup, so that this one may stand before it in `PATH`.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use attach::Attachment;
use clvm_engine::api::Active;
use tool::Terminal;

use crate::daemon::Daemon;

const PLACES: [&str; 2] = ["/usr/sbin/dmsetup", "/sbin/dmsetup"];
const USAGE: &str = "usage: plinth dmsetup info -c --noheadings [--noflush] -S 'vg_name=VG [&& lv_name=LV]'\n\
    Lists active volumes as dmsetup does. Other calls, and those that name no such volume, go to the machine's dmsetup.\n";

/// The volumes that are asked for.
#[derive(Debug, PartialEq, Eq)]
struct Question<'a> {
    group: &'a str,
    volume: Option<&'a str>,
}

fn question(args: &[String]) -> Option<Question<'_>> {
    let (mut words, mut select) = (args.iter().map(String::as_str), None);
    let [mut is_info, mut has_columns, mut is_bare] = [false; 3];
    while let Some(word) = words.next() {
        match word {
            "info" => is_info = true,
            "-c" | "-C" | "--columns" => has_columns = true,
            "--noheadings" => is_bare = true,
            "--noflush" => {}
            "-S" | "--select" => select = words.next(),
            _ => return None,
        }
    }
    let (mut group, mut volume) = (None, None);
    for condition in select.filter(|_| is_info && has_columns && is_bare)?.split("&&") {
        let (field, name) = condition.split_once('=')?;
        let name = Some(name.trim().trim_matches(['"', '\''])).filter(|name| !name.starts_with('~'))?;
        match field.trim() {
            "vg_name" | "vgname" => group = Some(name),
            "lv_name" | "lvname" => volume = Some(name),
            _ => return None,
        }
    }
    Some(Question { group: group?, volume })
}

/// Name, device numbers (none), state, users, targets and events (not counted), UUID.
fn line(volume: &Active) -> String {
    let name = [&volume.group, &volume.name].map(|part| part.replace('-', "--")).join("-");
    let uuid = [&volume.group_uuid, &volume.uuid].map(|uuid| uuid.replace('-', "")).concat();
    format!("{name}:-1:-1:L---:{}:::LVM-{uuid}\n", volume.users.len())
}

/// A volume whose users wait for the next node daemon is still in use here.
fn waiting(left: &Attachment) -> Option<Active> {
    let (group, name) = left.name.strip_prefix("/dev/")?.split_once('/')?;
    Some(Active { group: group.to_owned(), name: name.to_owned(), ..Active::default() })
}

pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    if args[1..] == ["--help"] {
        t.print(USAGE);
        return 0;
    }
    let question = question(&args[1..]);
    if let Some(Question { group, volume }) = question {
        let active = match Daemon::find(&t.root).map_err(|error| error.to_string()) {
            Ok((Daemon::Silent(why), ..)) | Err(why) => {
                t.complain(&format!("dmsetup: nobody knows what is active: {why}\n"));
                return 1;
            }
            Ok((Daemon::Runs(_), active, _)) => active,
            Ok(_) => attach::left(&t.root).iter().filter_map(waiting).collect(),
        };
        let is_meant = |found: &&Active| found.group == group && volume.is_none_or(|name| found.name == name);
        let lines: String = active.iter().filter(is_meant).map(line).collect();
        if !lines.is_empty() {
            t.print(&lines);
            return 0;
        }
    }
    let place =
        PLACES.into_iter().map(|place| t.root.join(place.trim_start_matches('/'))).find(|p| is_program(p));
    match (place, question) {
        (Some(place), _) => {
            let error = Command::new(&place).args(&args[1..]).exec();
            t.complain(&format!("dmsetup: {}: {error}\n", place.display()));
            1
        }
        (None, Some(_)) => {
            t.print("No devices found\n");
            0
        }
        (None, None) => {
            t.complain(&format!("dmsetup: the machine has none for this call\n{USAGE}"));
            1
        }
    }
}

/// A script there would be one that calls this again.
fn is_program(path: &Path) -> bool {
    let mut magic = [0; 4];
    std::fs::File::open(path).and_then(|mut file| std::io::Read::read_exact(&mut file, &mut magic)).is_ok()
        && magic == *b"\x7fELF"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_understood_whole_is_answered() {
        let args = |line: &str| line.split(';').map(str::to_owned).collect::<Vec<_>>();
        let asked = args("info;--noheadings;--noflush;-c;-S;vg_name='a-b' && lv_name=c");
        assert_eq!(question(&asked), Some(Question { group: "a-b", volume: Some("c") }));
        for other in ["ls", "remove;a", "info;-c;-S;vg_name=a", "info;-c;--noheadings;-S;vg_name=a && open=0"]
        {
            assert_eq!(question(&args(other)), None, "{other}");
        }
    }
}
