//! `lvm`: runs one command, or an interactive shell.

use clvm_formats::metadata::vg::SegmentType;
use tool::Terminal;

use crate::commands::COMMANDS;
use crate::dispatch;

/// The maximum length of an input line.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// `lvm [COMMAND ARGUMENT...]`
pub fn lvm(args: &[String], t: &mut Terminal<'_>) -> i32 {
    if args.len() > 1 {
        return run_command(&args[1..], t);
    }

    let mut last_code = 0;
    loop {
        t.print("lvm> ");
        let _ = t.out.flush();
        let mut line = String::new();
        let read =
            std::io::BufRead::read_line(&mut std::io::Read::take(&mut *t.input, LINE_BYTES_MAX), &mut line);
        if !matches!(read, Ok(1..)) {
            t.print("\n");
            return last_code;
        }

        let words = split_args(&line);
        match words.first().map(String::as_str) {
            None => {}
            Some("quit" | "exit") => return last_code,
            Some(_) => last_code = run_command(&words, t),
        }
    }
}

/// Splits a line into words like a shell. Quotes preserve whitespace.
fn split_args(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;

    for character in line.trim_end_matches('\n').chars() {
        match (quote, character) {
            (Some(open), character) if character == open => quote = None,
            (None, '"' | '\'') => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (None, character) if character.is_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(character),
        }
    }

    words.extend(word);
    words
}

fn run_command(words: &[String], t: &mut Terminal<'_>) -> i32 {
    let name = words[0].as_str();
    match name {
        "version" | "--version" => t.print(&crate::host_commands::version(true)),
        "segtypes" => {
            t.print(&SegmentType::creatable_names().map(|kind| format!("  {kind}\n")).collect::<String>());
        }
        "formats" => t.print("  lvm2\n"),
        "devtypes" => return print_device_types(words, t),
        "tags" => {
            return dispatch::print_host_setting(words, t, |session| session.conf.host_tags().join(","));
        }
        "help" | "--help" | "-h" if words.len() == 1 => {
            let mut text =
                "  Available lvm commands:\n  Use 'lvm help <command>' for more information\n\n".to_owned();

            for command in COMMANDS.iter() {
                text.push_str(&format!("  {:<15} {}\n", command.name, command.description));
            }

            t.print(&text);
        }
        "help" => return dispatch::run(&[words[1].clone(), "--help".to_owned()], t),
        "systemid" => {
            return dispatch::print_host_setting(words, t, |session| {
                format!("system ID: {}", session.system_id().unwrap_or_default())
            });
        }
        "config" | "dumpconfig" => {
            let rest = words.iter().skip(1).cloned();
            return dispatch::run(
                &std::iter::once("lvmconfig".to_owned()).chain(rest).collect::<Vec<_>>(),
                t,
            );
        }
        _ if crate::commands::find(name).is_some() => return dispatch::run(words, t),
        _ => {
            t.print_stderr("  No such command.  Try 'lvm help'.\n");
            return 2;
        }
    }

    0
}

/// Implements `lvm devtypes`. Any block device can be a PV, so it lists the kernel's block device types.
fn print_device_types(words: &[String], t: &mut Terminal<'_>) -> i32 {
    if let Some(extra) = words.get(1) {
        t.print_stderr(&format!("  Command does not accept argument: {extra}.\n"));
        return 3;
    }
    match std::fs::read_to_string("/proc/devices") {
        Ok(text) => {
            t.print("  DevType\n");
            for name in block_device_types(&text).iter() {
                t.print(&format!("  {name}\n"));
            }
            0
        }
        Err(e) => {
            t.print_stderr(&format!("  Cannot read /proc/devices: {e}\n"));
            5
        }
    }
}

/// Returns the names of the block device drivers in the text of /proc/devices.
fn block_device_types(text: &str) -> std::collections::BTreeSet<&str> {
    let lines = text.lines().skip_while(|line| *line != "Block devices:").skip(1);
    lines.filter_map(|line| line.split_whitespace().nth(1)).collect()
}

#[cfg(test)]
mod tests {
    use base::Root;

    use super::*;

    #[test]
    fn device_types_are_the_block_drivers() {
        let text = "Character devices:\n  1 mem\n\nBlock devices:\n  8 sd\n  7 loop\n 65 sd\n";
        assert_eq!(Vec::from_iter(block_device_types(text)), ["loop", "sd"]);
    }

    #[test]
    fn shell_splits_and_runs_input_lines() {
        assert_eq!(split_args("lvs -S 'lv_name = a' \"\" b\n"), ["lvs", "-S", "lv_name = a", "", "b"]);
        let (code, out, err) =
            Terminal::capture(&Root::new("/nonexistent"), "formats\n\nzork\nquit\n", |t| {
                lvm(&["lvm".into()], t)
            });

        assert_eq!((code, out.as_str()), (2, "lvm>   lvm2\nlvm> lvm> lvm> "));
        assert!(err.starts_with("  No such command."));
    }
}
