//! `plinth dmsetup`: answers two kinds of queries about the node daemon's volumes without reading any disk: the `info` queries of
//! Pacemaker's LVM-activate agent, and `deps` queries. All other calls are passed to the host's dmsetup, so this command can come
//! first in `PATH`.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use clvm_engine::api::{self, ActiveVolume};
use runtime::control;
use tool::Terminal;

use crate::daemon::{self, DaemonState};
use crate::error::CommandError;

const DMSETUP_PATHS: [&str; 2] = ["/usr/sbin/dmsetup", "/sbin/dmsetup"];
const USAGE: &str = "usage: plinth dmsetup info -c --noheadings [--noflush] -S 'vg_name=VG [&& lv_name=LV]'\n\
    \x20      plinth dmsetup deps -o blkdevname VG-LV\n\
    Lists active volumes, or the disks that underlie one, like dmsetup. Other calls, and queries that match no Plinth volume, are \
    passed to the host's dmsetup.\n";

/// The volumes that a `dmsetup info` query selects.
#[derive(Debug, PartialEq, Eq)]
struct InfoQuery<'a> {
    group: &'a str,
    volume: Option<&'a str>,
}

fn parse_info_query(args: &[String]) -> Option<InfoQuery<'_>> {
    let mut remaining = args.iter().map(String::as_str);
    let mut select = None;
    let [mut is_info, mut has_columns, mut has_no_headings] = [false; 3];

    while let Some(arg) = remaining.next() {
        match arg {
            "info" => is_info = true,
            "-c" | "-C" | "--columns" => has_columns = true,
            "--noheadings" => has_no_headings = true,
            "--noflush" => {}
            "-S" | "--select" => select = remaining.next(),
            _ => return None,
        }
    }

    let mut group = None;
    let mut volume = None;

    for condition in select.filter(|_| is_info && has_columns && has_no_headings)?.split("&&") {
        let (field, name) = condition.split_once('=')?;
        let name = Some(name.trim().trim_matches(['"', '\''])).filter(|name| !name.starts_with('~'))?;

        match field.trim() {
            "vg_name" | "vgname" => group = Some(name),
            "lv_name" | "lvname" => volume = Some(name),
            _ => return None,
        }
    }

    Some(InfoQuery { group: group?, volume })
}

/// Parses `deps -o blkdevname NAME` into VG and LV names. Device numbers (`-o devno`) are not supported, because the daemon's
/// disks have none.
fn parse_deps_query(args: &[String]) -> Option<(String, String)> {
    let mut remaining = args.iter().map(String::as_str);
    let mut operands = Vec::new();
    let mut list_by = None;

    while let Some(arg) = remaining.next() {
        match arg {
            "-o" | "--options" => list_by = remaining.next(),
            _ if arg.starts_with('-') => list_by = Some(arg.strip_prefix("-o")?),
            _ => operands.push(arg),
        }
    }

    let (["deps", name], Some("blkdevname" | "devname")) = (&operands[..], list_by) else { return None };
    let path = if name.starts_with('/') { (*name).to_owned() } else { format!("/dev/mapper/{name}") };
    let (group, volume) = crate::operands::split(&path).ok()?;
    Some((group, volume?))
}

/// Formats the devices that underlie a volume. Returns `None` if the daemon has no such volume.
fn dependencies(volume: &(String, String), t: &Terminal<'_>) -> Result<Option<String>, control::CallError> {
    if matches!(DaemonState::find(&t.root, daemon::status_timeout(t))?.0, DaemonState::Absent) {
        return Ok(None);
    }

    let underlying: Option<Vec<String>> =
        control::ControlClient::connect_read_only(&t.root)?
            .request::<api::ListUnderlyingDevices>(volume, tool::SHORT_REQUEST_TIMEOUT)?;
    let format_entry = |name: &String| format!(" ({})", name.rsplit('/').next().unwrap_or(name));

    Ok(underlying.map(|all| {
        format!("{} dependencies\t:{}\n", all.len(), all.iter().map(format_entry).collect::<String>())
    }))
}

/// Formats the columns: name, device numbers (none), state, open count, targets and events (not counted), UUID.
fn format_info_row(volume: &ActiveVolume) -> String {
    let name = [&volume.group, &volume.name].map(|part| part.replace('-', "--")).join("-");
    let uuid = [&volume.group_uuid, &volume.uuid].map(|uuid| uuid.replace('-', "")).concat();
    format!("{name}:-1:-1:L---:{}:::LVM-{uuid}\n", volume.users.len())
}

pub fn run(args: &[String], t: &mut Terminal<'_>) -> i32 {
    if args[1..] == ["--help"] {
        t.print(USAGE);
        return 0;
    }

    match parse_deps_query(&args[1..]).map_or(Ok(None), |volume| dependencies(&volume, t)) {
        Ok(None) => {}
        Ok(Some(line)) => {
            t.print(&line);
            return 0;
        }
        Err(reason) => return report_unknown_state(&daemon::unknown_state(&reason), t),
    }

    let query = parse_info_query(&args[1..]);
    if let Some(InfoQuery { group, volume }) = query {
        let active = match daemon::active_volumes(&t.root, daemon::status_timeout(t)) {
            Ok(active) => active,
            Err(error) => return report_unknown_state(&error, t),
        };

        let is_selected =
            |found: &&ActiveVolume| found.group == group && volume.is_none_or(|name| found.name == name);
        let lines: String = active.iter().filter(is_selected).map(format_info_row).collect();
        if !lines.is_empty() {
            t.print(&lines);
            return 0;
        }
    }

    let path = DMSETUP_PATHS
        .into_iter()
        .map(|path| t.root.join(path.trim_start_matches('/')))
        .find(|p| is_elf_binary(p));
    match (path, query) {
        (Some(path), _) => {
            let error = Command::new(&path).args(&args[1..]).exec();
            t.print_stderr(&format!("dmsetup: {}: {error}\n", path.display()));
            1
        }
        (None, Some(_)) => {
            t.print("No devices found\n");
            0
        }
        (None, None) => {
            t.print_stderr(&format!(
                "dmsetup: unsupported call, and the host has no dmsetup to pass it to\n{USAGE}"
            ));
            1
        }
    }
}

/// Reports that the daemon could not be queried, and returns the exit code.
fn report_unknown_state(error: &CommandError, t: &mut Terminal<'_>) -> i32 {
    t.print_stderr(&format!("dmsetup: {}\n", error.lines.join(" ")));
    1
}

/// Whether the file is an ELF binary. A script at this path would be a wrapper that calls this command again.
fn is_elf_binary(path: &Path) -> bool {
    let mut magic = [0; 4];
    std::fs::File::open(path).and_then(|mut file| std::io::Read::read_exact(&mut file, &mut magic)).is_ok()
        && magic == *b"\x7fELF"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fully_supported_queries_are_handled() {
        let args = |line: &str| line.split(';').map(str::to_owned).collect::<Vec<_>>();
        let query_args = args("info;--noheadings;--noflush;-c;-S;vg_name='a-b' && lv_name=c");
        assert_eq!(parse_info_query(&query_args), Some(InfoQuery { group: "a-b", volume: Some("c") }));

        for other in ["ls", "remove;a", "info;-c;-S;vg_name=a", "info;-c;--noheadings;-S;vg_name=a && open=0"]
        {
            assert_eq!(parse_info_query(&args(other)), None, "{other}");
        }

        for line in
            ["deps;-o;blkdevname;a--b-c", "deps;/dev/mapper/a--b-c;-odevname", "deps;-o;devname;/dev/a-b/c"]
        {
            assert_eq!(parse_deps_query(&args(line)), Some(("a-b".into(), "c".into())), "{line}");
        }

        for other in ["deps;a-b", "deps;-o;devno;a-b", "deps;-o;blkdevname", "deps;-o;blkdevname;-v;a-b"] {
            assert_eq!(parse_deps_query(&args(other)), None, "{other}");
        }
    }
}
