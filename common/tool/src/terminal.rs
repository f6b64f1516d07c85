//! A command's standard streams and environment.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{BufRead, Read, Write};

use base::Root;
use base::root::ROOT_VARIABLE;
use serde::Serialize;

use crate::ExitError;
use crate::output::CheckedStdout;

/// The maximum length of an answer to a prompt.
const ANSWER_BYTES_MAX: u64 = 256;

/// Streams and environment of a command.
pub struct Terminal<'a> {
    /// Standard input.
    pub input: &'a mut dyn BufRead,
    /// Standard output.
    pub out: &'a mut dyn Write,
    /// Whether `out` is the process's standard output, and not a buffer.
    pub is_stdout: bool,
    /// Standard error.
    pub err: &'a mut dyn Write,
    /// The configuration root.
    pub root: Root,
    /// The environment variables that are valid UTF-8.
    pub variables: BTreeMap<String, String>,
}

/// Returns the configuration root from the environment.
pub fn root() -> Root {
    std::env::var_os(ROOT_VARIABLE).map_or_else(Root::default, Root::new)
}

/// Returns the environment variables that are valid UTF-8.
pub fn variables() -> BTreeMap<String, String> {
    let text = |(name, value): (OsString, OsString)| name.into_string().ok().zip(value.into_string().ok());

    std::env::vars_os().filter_map(text).collect()
}

impl Terminal<'_> {
    /// Runs `command` with the process's own streams and environment, and returns its exit code. `name` replaces the first of
    /// `args`, so that messages start with the plain command name. A closed output pipe stops the command's printing, but not its
    /// work. [`crate::output::finish`] reports output errors.
    pub fn run(name: &str, args: &[OsString], command: fn(&[String], &mut Terminal<'_>) -> i32) -> i32 {
        let rest = args.iter().skip(1).map(|a| a.to_string_lossy().into_owned());
        let args: Vec<String> = std::iter::once(name.to_owned()).chain(rest).collect();
        let mut input = std::io::stdin().lock();
        let mut out = CheckedStdout;
        let mut err = std::io::stderr().lock();

        let mut terminal = Terminal {
            input: &mut input,
            out: &mut out,
            is_stdout: true,
            err: &mut err,
            root: root(),
            variables: variables(),
        };

        let code = command(&args, &mut terminal);
        let _ = terminal.out.flush();
        code
    }

    /// Runs `command` below `root` without a terminal, with `input` as standard input and an empty environment. Returns its exit
    /// code, standard output and standard error.
    pub fn capture(
        root: &Root,
        input: &str,
        command: impl FnOnce(&mut Terminal<'_>) -> i32,
    ) -> (i32, String, String) {
        let mut input = input.as_bytes();
        let mut out = Vec::new();
        let mut err = Vec::new();

        let code = command(&mut Terminal {
            input: &mut input,
            out: &mut out,
            is_stdout: false,
            err: &mut err,
            root: root.clone(),
            variables: BTreeMap::new(),
        });

        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        (code, text(out), text(err))
    }

    /// Prints to standard output.
    pub fn print(&mut self, text: &str) {
        let _ = self.out.write_all(text.as_bytes());
    }

    /// Prints to standard error, after flushing standard output. Masks passwords.
    pub fn print_stderr(&mut self, text: &str) {
        let _ = self.out.flush();
        let _ = self.err.write_all(crate::output::without_passwords(text).as_bytes());
    }

    /// Prints `value` as indented JSON.
    pub fn json(&mut self, value: &impl Serialize) -> serde_json::Result<()> {
        let text = serde_json::to_string_pretty(value)?;
        self.print(&format!("{text}\n"));
        Ok(())
    }

    /// Returns the exit code of the command `name`, after printing its error message, if any.
    pub fn finish(&mut self, name: &str, result: Result<i32, ExitError>) -> i32 {
        result.unwrap_or_else(|error| {
            if !error.message.is_empty() {
                self.print_stderr(&format!("{name}: {}\n", error.message));
            }
            error.code
        })
    }

    /// Prompts with `prompt` and returns the trimmed reply, which is cut off at a length limit. Returns `None` if it cannot be
    /// read as text.
    pub fn prompt(&mut self, prompt: &str) -> Option<String> {
        self.print(prompt);
        let _ = self.out.flush();
        let mut line = String::new();
        Read::take(&mut *self.input, ANSWER_BYTES_MAX).read_line(&mut line).ok()?;

        Some(line.trim().to_owned())
    }

    /// Returns an environment variable.
    pub fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_captures_input_output_and_exit_code() {
        let captured = Terminal::capture(&Root::new("/r"), " yes \n", |t| {
            assert_eq!(t.prompt("Sure? ").as_deref(), Some("yes"));
            t.json(&[1]).unwrap();
            t.finish("tool", Err(ExitError::new(3, "no")))
        });

        assert_eq!(captured, (3, "Sure? [\n  1\n]\n".into(), "tool: no\n".into()));
        let silent = Terminal::capture(&Root::new("/r"), "", |t| {
            t.finish("tool", Err(ExitError::already_reported(2)))
        });

        assert_eq!(silent, (2, String::new(), String::new()));
    }
}
