//! Command lines that Plinth prints for the operator to paste into a shell.

use std::fmt::{self, Display, Write};

use crate::text::{escape_for_shell, is_nonprinting};

/// Builds a [`ShellCommand`] from a template. Each `{}` is quoted, so that a shell reads it as literal text within one word.
///
/// The template cannot capture variables, as in `{name}`, because those would not be quoted.
#[macro_export]
macro_rules! shell_command {
    ($template:literal $(, $value:expr)* $(,)?) => {
        $crate::ShellCommand::from_quoted(format_args!(concat!($template) $(, $crate::shell::Quoted(&$value))*))
    };
}

/// A command line on one line, in which every value is quoted. Start one with [`shell_command!`] or [`ShellCommand::from_words`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShellCommand(String);

impl ShellCommand {
    /// For [`shell_command!`], which has quoted the values.
    #[doc(hidden)]
    pub fn from_quoted(line: fmt::Arguments<'_>) -> Self {
        Self(line.to_string())
    }

    /// The command with this program and these arguments.
    pub fn from_words(words: impl IntoIterator<Item = impl Display>) -> Self {
        Self(String::new()).args(words)
    }

    /// Appends one argument.
    #[must_use]
    pub fn arg(self, word: impl Display) -> Self {
        self.append(&Self(Quoted(&word).to_string()))
    }

    /// Appends several arguments.
    #[must_use]
    pub fn args(self, words: impl IntoIterator<Item = impl Display>) -> Self {
        words.into_iter().fold(self, Self::arg)
    }

    /// Appends the words of `rest`, such as an option with its value.
    #[must_use]
    pub fn append(mut self, rest: &Self) -> Self {
        if !self.0.is_empty() && !rest.0.is_empty() {
            self.0.push(' ');
        }

        self.0.push_str(&rest.0);
        self
    }
}

impl Display for ShellCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl From<ShellCommand> for String {
    fn from(command: ShellCommand) -> Self {
        command.0
    }
}

/// A value of a [`ShellCommand`].
#[doc(hidden)]
pub struct Quoted<'a>(pub &'a dyn Display);

impl Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let word = self.0.to_string();

        // A terminal interprets control characters even between quotes, and a backtick would end the command within a message.
        let needs_escape = |c: char| is_nonprinting(c) || c == '`';
        if !word.contains(needs_escape) {
            return f.write_str(&escape_for_shell(&word));
        }

        // Dollar-single-quotes (POSIX.1-2024, XCU 2.2.4). Three octal digits cannot absorb a following digit.
        f.write_str("$'")?;
        for c in word.chars() {
            if needs_escape(c) || c == '\'' || c == '\\' {
                for byte in c.encode_utf8(&mut [0; 4]).bytes() {
                    write!(f, "\\{byte:03o}")?;
                }
            } else {
                f.write_char(c)?;
            }
        }
        f.write_char('\'')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_reads_each_value_as_one_word() {
        let values =
            ["", "a b;echo", "it's", "$HOME", "*", "~", "a`id`", "line\n1\\'", "\u{1b}[31m\u{202e}\u{e9}"];

        for value in values {
            let line = shell_command!("printf '<%s>' {} x={}", value, value).arg(value).to_string();
            let printed = std::process::Command::new("bash").args(["-c", &line]).output().unwrap().stdout;

            assert_eq!(String::from_utf8(printed).unwrap(), format!("<{value}><x={value}><{value}>"));
            assert!(!line.contains(is_nonprinting) && !line.contains('`'), "{line}");
        }
    }

    #[test]
    fn ordinary_values_are_not_quoted() {
        let command = ShellCommand::from_words(["plinth", "pool"]).append(&shell_command!("grow {}", "tank"));

        assert_eq!(command.args(["--disk", "/dev/sdb"]).to_string(), "plinth pool grow tank --disk /dev/sdb");
    }
}
