//! Parses a command line, which has the form `[PATH] [COMMAND] [VALUE | NAME=VALUE]...`.

use std::collections::BTreeMap;
use std::str::FromStr;

use crate::error::{Error, Result};

/// The last word of the usage of a command that takes any further arguments.
const VARIADIC: &str = "...";

#[derive(Debug, Default, PartialEq, Eq)]
pub struct CommandLine {
    /// Empty for the current directory.
    pub path: String,
    /// Empty if the line only changes the directory.
    pub command: String,
    pub words: Vec<String>,
    pub pairs: Vec<(String, String)>,
}

impl CommandLine {
    pub fn parse(text: &str) -> CommandLine {
        let text = text.trim();
        let first = text.split_whitespace().next().unwrap_or_default();
        let is_path = first.contains('/') && !first.contains('=') || [".", ".."].contains(&first);
        let (path, rest) = text.split_at(if is_path { first.len() } else { 0 });

        // No space is needed after the command, as in `cd..`.
        let rest = rest.trim_start();
        let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(rest.len());
        let (command, rest) = rest.split_at(end);

        let mut line = CommandLine { path: path.into(), command: command.into(), ..CommandLine::default() };
        for word in rest.split_whitespace() {
            match word.split_once('=').filter(|(name, _)| is_keyword(name)) {
                Some((name, value)) => line.pairs.push((name.into(), unquoted(value).into())),
                None => line.words.push(unquoted(word).into()),
            }
        }

        line
    }
}

fn is_keyword(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-')
}

fn unquoted(word: &str) -> &str {
    let inside = |quote: char| word.strip_prefix(quote)?.strip_suffix(quote);

    inside('"').or_else(|| inside('\'')).unwrap_or(word)
}

/// A command's arguments, by the names of its parameters.
#[derive(Debug, Default)]
pub struct Arguments {
    values: BTreeMap<&'static str, String>,
    /// The further values of a variadic command.
    pub words: Vec<String>,
    /// The further `NAME=VALUE` arguments of a variadic command.
    pub pairs: Vec<(String, String)>,
}

impl Arguments {
    /// Assigns the arguments of `line` to the parameters in `usage`, such as `name [size]`.
    pub fn bind(usage: &'static str, line: CommandLine) -> Result<Arguments> {
        let is_variadic = usage.ends_with(VARIADIC);
        let parameters = usage.split_whitespace().filter(|word| *word != VARIADIC);
        let names = Vec::from_iter(parameters.map(|word| word.trim_matches(['[', ']'])));
        if line.words.len() > names.len() && !is_variadic {
            return Err(Error::TooManyParameters { given: line.words.len(), max: names.len() });
        }

        let mut words = line.words.into_iter();
        let values = names.iter().copied().zip(words.by_ref()).collect();
        let mut arguments = Arguments { values, words: words.collect(), pairs: Vec::new() };

        for (name, value) in line.pairs {
            match names.iter().copied().find(|known| *known == name) {
                Some(known) if arguments.values.contains_key(known) => {
                    return Err(Error::DuplicateParameter(name));
                }
                Some(known) => drop(arguments.values.insert(known, value)),
                None if is_variadic => arguments.pairs.push((name, value)),
                None => return Err(Error::UnexpectedKeyword(name)),
            }
        }

        Ok(arguments)
    }

    pub fn optional(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    pub fn required(&self, name: &'static str) -> Result<&str> {
        self.optional(name).ok_or(Error::MissingParameter(name))
    }

    pub fn flag(&self, name: &str, default: bool) -> Result<bool> {
        let parse = |text| base::parse_bool(text).ok_or_else(|| Error::invalid(name, "true or false"));

        self.optional(name).map_or(Ok(default), parse)
    }

    pub fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let parse = |text: &str| text.parse().map_err(|_| Error::invalid(name, "a number"));

        self.optional(name).map(parse).transpose()
    }
}
