//! `targetcli`: runs one command from its arguments, or a shell that reads commands from standard input.

use std::io::{BufRead, Read};

use tool::Terminal;

use crate::daemon::DaemonControl;
use crate::draft::Draft;
use crate::error::{Error, Result};
use crate::setting_tables::Preference;
use crate::syntax::CommandLine;
use crate::transaction::{self, Access};
use crate::{commands, save_file};

const USAGE: &str = "Usage: targetcli [--version | --help | [PATH] COMMAND [VALUE | NAME=VALUE]...]

Export files and block devices over iSCSI with LIO's commands. Without arguments, targetcli starts a shell that reads commands from
standard input. `targetcli ls` shows the directories, and `targetcli PATH help` lists the commands of one.

Examples:
  targetcli /backstores/block create disk1 /dev/sdb
  targetcli /iscsi create iqn.2026-01.com.example:san
  targetcli /iscsi/iqn.2026-01.com.example:san/tpg1/luns create /backstores/block/disk1
  targetcli /iscsi/iqn.2026-01.com.example:san/tpg1/acls create iqn.2026-01.com.example:node1
  targetcli saveconfig
";
const LINE_BYTES_MAX: usize = 64 << 10;
/// A longer path is shortened in the prompt.
const PROMPT_CHARS_MAX: usize = 30;

/// Runs the command line `args`, and returns its exit code.
pub fn run(args: &[String], terminal: &mut Terminal<'_>, control: DaemonControl) -> i32 {
    let words = args.get(1..).unwrap_or_default();
    let mut shell = Shell { terminal, control, directory: "/".into() };

    let result = match words.first().map(String::as_str) {
        None => shell.interact(),
        Some("--help" | "-h") => {
            shell.terminal.print(USAGE);
            Ok(())
        }
        Some("--version" | "-v") => shell.execute("version").map(drop),
        Some(option) if option.starts_with('-') => {
            Err(Error::Unsupported(format!("the option {}", option.split('=').next().unwrap_or(option))))
        }
        Some(_) => shell.execute(&words.join(" ")).map(drop),
    };

    match result {
        Ok(()) => 0,
        Err(error) => {
            shell.report(&error);
            1
        }
    }
}

struct Shell<'a, 'b> {
    terminal: &'a mut Terminal<'b>,
    control: DaemonControl,
    directory: String,
}

impl Shell<'_, '_> {
    /// As in targetcli, an error neither ends the shell nor changes its exit code.
    fn interact(&mut self) -> Result {
        let version = commands::version_number();
        self.terminal
            .print(&format!("targetcli shell version {version}\nFor help on commands, type 'help'.\n\n"));

        loop {
            let Some(line) = self.read_line()? else {
                self.terminal.print("exit\n");
                break;
            };
            if line.trim().is_empty() || line.trim_start().starts_with('#') {
                continue;
            }

            match self.execute(&line) {
                Ok(draft) if draft.is_exiting => break,
                Ok(_) => {}
                Err(error) => self.report(&error),
            }
        }

        self.transact(Access::Write, save_on_exit).map(drop)
    }

    /// Prompts for a line. Returns `None` at the end of the input.
    fn read_line(&mut self) -> Result<Option<String>> {
        self.terminal.print(&prompt(&self.directory));
        // The command's exit reports errors of standard output.
        let _ = self.terminal.out.flush();

        let mut line = String::new();
        let read = Read::take(&mut *self.terminal.input, LINE_BYTES_MAX as u64).read_line(&mut line);

        match read.map_err(|error| Error::io("read", "standard input", error))? {
            0 => Ok(None),
            LINE_BYTES_MAX => Err(Error::invalid("line", format!("fewer than {LINE_BYTES_MAX} bytes"))),
            _ => Ok(Some(line)),
        }
    }

    fn execute(&mut self, text: &str) -> Result<Draft> {
        let line = CommandLine::parse(text);
        let directory = self.directory.clone();

        self.transact(commands::access(&line), |draft| commands::execute(draft, &directory, line))
    }

    fn transact(&mut self, access: Access, work: impl FnOnce(&mut Draft) -> Result) -> Result<Draft> {
        let mut draft = transaction::run(self.terminal, self.control, access, work)?;

        for line in &draft.output {
            self.terminal.print(&format!("{line}\n"));
        }
        if let Some(directory) = draft.new_directory.take() {
            self.directory = directory;
        }

        Ok(draft)
    }

    fn report(&mut self, error: &Error) {
        self.terminal.print_stderr(&format!("{error}\n"));
    }
}

fn save_on_exit(draft: &mut Draft) -> Result {
    if !draft.prefers(Preference::SAVE_ON_EXIT) {
        return Ok(());
    }

    // Looking around must not replace the file of a LIO that is still in use.
    let path = save_file::default_path(&draft.root);
    let config = &draft.state.config;
    if config.storage_objects.is_empty() && config.targets.is_empty() && save_file::is_edited(draft)? {
        draft.say(format!(
            "{} is left unchanged, because it has not been restored; see restoreconfig",
            path.display()
        ));
        return Ok(());
    }

    draft.say("Global pref auto_save_on_exit=true");
    save_file::save(draft, &path)
}

fn prompt(directory: &str) -> String {
    let half = (PROMPT_CHARS_MAX - 3) / 2;
    let ends = directory.get(..half).zip(directory.get(directory.len().saturating_sub(half)..));

    match ends.filter(|_| directory.len() > PROMPT_CHARS_MAX) {
        Some((start, end)) => format!("{start}...{end}> "),
        None => format!("{directory}> "),
    }
}
