//! `targetctl`: saves, restores or clears the configuration of `targetcli`.

use tool::Terminal;

use crate::daemon::DaemonControl;
use crate::draft::Draft;
use crate::error::Result;
use crate::save_file;
use crate::transaction::{self, Access};

const USAGE: &str = "Usage: targetctl save [FILE] | restore [FILE] | clear

Save, replace or delete the targets and storage objects of targetcli. Pools and the targets of targets.conf are not affected.
The default FILE is /etc/rtslib-fb-target/saveconfig.json, or /etc/target/saveconfig.json if only that exists.
";
/// As with rtslib's targetctl.
const EXIT_USAGE: i32 = 255;

type Action = fn(&mut Draft, Option<&str>) -> Result;

/// Runs the command line `args`, and returns its exit code.
pub fn run(args: &[String], terminal: &mut Terminal<'_>, control: DaemonControl) -> i32 {
    let words = Vec::from_iter(args.iter().skip(1).map(String::as_str));
    let action: Action = match words[..] {
        ["save"] | ["save", _] => save,
        ["restore"] | ["restore", _] => restore,
        ["clear"] => clear,
        ["--help" | "-h"] => {
            terminal.print(USAGE);
            return 0;
        }
        _ => {
            terminal.print_stderr(USAGE);
            return EXIT_USAGE;
        }
    };

    let result =
        transaction::run(terminal, control, Access::Write, |draft| action(draft, words.get(1).copied()));
    for line in result.iter().flat_map(|draft| &draft.output) {
        terminal.print(&format!("{line}\n"));
    }

    terminal.finish("targetctl", result.map(|_| 0).map_err(|error| error.to_string().into()))
}

fn save(draft: &mut Draft, file: Option<&str>) -> Result {
    let path = save_file::chosen_path(draft, file)?;
    save_file::save(draft, &path)?;

    draft.output.clear();
    Ok(())
}

fn restore(draft: &mut Draft, file: Option<&str>) -> Result {
    let path = save_file::chosen_path(draft, file)?;

    if !save_file::restore(draft, &path, true)? {
        draft.say(format!("No saved config file at {}, ok, exiting", path.display()));
    }
    Ok(())
}

fn clear(draft: &mut Draft, _: Option<&str>) -> Result {
    save_file::clear(draft);
    Ok(())
}
