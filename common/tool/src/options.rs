//! Parsed command lines.

use crate::Terminal;
use crate::getopt::{OptionSpec, ParsedOption, parse};

/// Options and operands.
#[derive(Clone, Debug, Default)]
pub struct ParsedArgs {
    /// Options with their arguments, in order.
    pub options: Vec<(char, String)>,
    /// The arguments that are not options.
    pub operands: Vec<String>,
}

impl ParsedArgs {
    /// Parses `args`, the first of which is the command's name. At the first invalid option, prints the C library's message and
    /// returns `None`.
    pub fn read(args: &[String], spec: &OptionSpec, t: &mut Terminal<'_>) -> Option<ParsedArgs> {
        let parsed = parse(args, spec);
        let mut parsed_args = ParsedArgs { operands: parsed.operands, ..ParsedArgs::default() };

        for item in parsed.items {
            match item {
                ParsedOption::Option(letter, value) => {
                    parsed_args.options.push((letter, value.unwrap_or_default()));
                }
                ParsedOption::Invalid(message) => {
                    t.print_stderr(&format!("{message}\n"));
                    return None;
                }
            }
        }

        Some(parsed_args)
    }

    /// Returns the argument of the option's last occurrence, or an empty string if that occurrence has no argument. Returns `None` if
    /// the option was not given.
    pub fn option(&self, letter: char) -> Option<&str> {
        self.options.iter().rfind(|o| o.0 == letter).map(|o| o.1.as_str())
    }

    /// Whether the option was given.
    pub fn has(&self, letter: char) -> bool {
        self.option(letter).is_some()
    }
}

/// Parses the arguments of one of Plinth's own commands. For a help request or a usage error, prints the text and returns the
/// exit code as the error.
pub fn arguments<T: clap::Parser>(args: &[String], t: &mut Terminal<'_>) -> Result<T, i32> {
    T::try_parse_from(args).map_err(|e| {
        if e.use_stderr() {
            t.print_stderr(&crate::typed_secrets::usage_error(&e));
            return 2;
        }

        t.print(&e.to_string());
        0
    })
}
