//! Keyword tables, and the parser that applies a table to the lines of a block.

use std::fmt::Display;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use super::stop_scripts::StopScriptDetector;
use super::syntax_tree::{self, ConfigLine, ConfigToken};
use crate::conf::diagnostics::{Error, Notices, Result, SourceLocation, hint, quoted};
use crate::conf::host_access::{HostAccess, ScriptProblem};
use crate::conf::value::{self, ValueResult};
use crate::model::desired::Script;

/// How a keyword is handled.
pub(super) enum KeywordAction<T> {
    /// The function parses the keyword's values.
    Set(fn(&mut T, &mut KeywordArgs<'_>) -> Result),
    /// The keyword has no effect, for the given reason.
    Skip(&'static str),
    /// The keyword is unsupported, so the file is rejected. The text describes a workaround.
    Reject(&'static str),
}

/// Keywords with their actions. Alternative spellings of a keyword are separated by spaces.
pub(super) type Keywords<T> = &'static [(&'static str, KeywordAction<T>)];

/// The keywords of one kind of block.
pub(super) struct KeywordTable<T: 'static> {
    pub name: &'static str,
    pub parts: &'static [Keywords<T>],
}

impl<T> KeywordTable<T> {
    pub fn keywords(&self) -> impl Iterator<Item = &'static str> + use<T> {
        self.parts.iter().copied().flatten().flat_map(|(names, _)| names.split(' '))
    }

    /// Returns the table's name if it contains `word`.
    pub fn block_of(&self, word: &str) -> Option<&'static str> {
        self.find(word).map(|_| self.name)
    }

    fn find(&self, word: &str) -> Option<&'static KeywordAction<T>> {
        let has = |names: &str| names.contains(word) && names.split(' ').any(|name| name == word);
        self.parts.iter().copied().flatten().find(|(names, _)| has(names)).map(|(_, action)| action)
    }

    /// Parses `lines`. A line may contain several statements.
    pub fn read<'l>(
        &self,
        lines: impl IntoIterator<Item = &'l ConfigLine>,
        into: &mut T,
        files: &mut dyn HostAccess,
        parser: &mut ParserState,
    ) -> Result {
        let is_word = |word: &str| self.find(word).is_some();
        for line in lines {
            let mut rest = &line.tokens[..];
            let mut block = line.block.as_deref();
            while let Some((word, after)) =
                rest.split_first().filter(|(word, _)| !word.starts_slash_comment() || block.is_some())
            {
                let action = self.find(&word.raw).ok_or_else(|| self.unknown(word, parser))?;
                let mut args = KeywordArgs {
                    keyword: word,
                    last: word,
                    rest: after,
                    block,
                    is_keyword: &is_word,
                    files,
                    parser,
                };

                args.apply(action, into)?;
                match args.rest.first() {
                    Some(next) if is_word(&next.raw) => {
                        let text = "keepalived reads only the first statement on a line, but Plinth applies all of them";
                        args.parser.notices.record(&next.location, text);
                    }
                    Some(next) if next.starts_slash_comment() && args.block.is_none() => break,
                    _ => args.expect_end()?,
                }

                rest = &after[after.len() - args.rest.len()..];
                block = args.block.and(block);
            }
        }

        Ok(())
    }

    fn unknown(&self, word: &ConfigToken, parser: &ParserState) -> Error {
        word.location.error(match (parser.block_of)(&word.raw) {
            Some(valid_block) => {
                format!(
                    "{} belongs in {valid_block}, not in {}; check the preceding braces",
                    word.raw, self.name
                )
            }
            None => format!(
                "unknown keyword {} in {}{}",
                quoted(&word.raw),
                self.name,
                hint(&word.raw, self.keywords())
            ),
        })
    }
}

/// Parser state shared by all blocks of a file.
pub(super) struct ParserState {
    pub notices: Notices,
    /// The default user and security settings for scripts.
    pub script_defaults: Script,
    /// `None` if the `keepalived` command loads the file, because scripts can then stop that command.
    pub stop_scripts: Option<StopScriptDetector>,
    /// The priority for the next rule that specifies none.
    pub next_rule_priority: u32,
    /// Returns the block in which a keyword is valid.
    pub block_of: fn(&str) -> Option<&'static str>,
}

/// The arguments and block that follow a keyword.
pub(super) struct KeywordArgs<'a> {
    pub keyword: &'a ConfigToken,
    /// The most recently consumed value.
    last: &'a ConfigToken,
    rest: &'a [ConfigToken],
    block: Option<&'a [ConfigLine]>,
    is_keyword: &'a dyn Fn(&str) -> bool,
    pub files: &'a mut dyn HostAccess,
    pub parser: &'a mut ParserState,
}

impl<'a> KeywordArgs<'a> {
    fn apply<T>(&mut self, action: &KeywordAction<T>, into: &mut T) -> Result {
        match action {
            KeywordAction::Set(set) => set(into, self),
            KeywordAction::Skip(reason) => self.skip(reason),
            KeywordAction::Reject(workaround) => self.reject(workaround),
        }
    }

    fn expect_end(&self) -> Result {
        match (self.rest.first(), self.block) {
            (Some(extra), _) => Err(extra.location.error(format!(
                "{}: unexpected extra value {}",
                self.keyword.raw,
                quoted(&extra.raw)
            ))),
            (None, Some(_)) => {
                Err(self.keyword.location.error(format!("{} does not take a block", self.keyword.raw)))
            }
            (None, None) => Ok(()),
        }
    }

    /// Skips the statement, with a notice that it has no effect.
    pub fn skip(&mut self, reason: &str) -> Result {
        self.parser.notices.warn_no_effect(&self.keyword.location, &self.keyword.raw, reason);
        self.drop_rest();

        // A missing `}` must not cause the rest of the file to be skipped.
        let mut inside = self
            .block
            .take_if(|_| self.rest.is_empty())
            .into_iter()
            .flatten()
            .filter_map(|line| line.tokens.first());

        match inside.find(|word| matches!(&*word.raw, "vrrp_instance" | "virtual_server" | "real_server")) {
            Some(word) => {
                Err(word.location.error(format!("{} does not belong in {}", word.raw, self.keyword.raw)))
            }
            None => Ok(()),
        }
    }

    /// Rejects an unsupported statement. An empty block is accepted, because it requests nothing.
    pub fn reject(&mut self, workaround: &str) -> Result {
        match self.block.take_if(|lines| lines.is_empty() && self.rest.is_empty()) {
            Some(_) => Ok(()),
            None => Err(self
                .keyword
                .location
                .error(format!("{} is not supported: {workaround}", self.keyword.raw))),
        }
    }

    /// Discards the remaining values, and returns whether there were any.
    pub fn drop_rest(&mut self) -> bool {
        std::iter::from_fn(|| self.optional()).count() > 0
    }

    /// Builds an error located at the most recently consumed value.
    pub fn error(&self, reason: impl Display) -> Error {
        self.last.location.error(format!("{}: {reason}", self.keyword.raw))
    }

    pub fn notice(&mut self, text: impl Into<String>) {
        self.parser.notices.record(&self.keyword.location, text);
    }

    pub fn location(&self) -> SourceLocation {
        self.keyword.location.clone()
    }

    fn next_token(&mut self) -> Result<&'a ConfigToken> {
        let (word, rest) = self.rest.split_first().ok_or_else(|| self.error("missing value"))?;
        self.last = word;
        self.rest = rest;
        Ok(word)
    }

    /// Whether the next word is a value rather than the next statement.
    pub fn has_more(&self) -> bool {
        self.rest.first().is_some_and(|word| !(self.is_keyword)(&word.raw) && !word.starts_slash_comment())
    }

    /// Consumes the next value, if the statement has one.
    pub fn optional(&mut self) -> Option<String> {
        self.has_more().then(|| self.text().ok())?
    }

    /// Consumes the next value if it is one of `names`.
    pub fn one_of(&mut self, names: &[&'static str]) -> Option<&'static str> {
        let name = names.iter().find(|name| self.rest.first().is_some_and(|word| word.raw == **name))?;
        self.next_token().ok().map(|_| *name)
    }

    /// Consumes the next value if `parse` accepts it.
    pub fn maybe<T>(&mut self, parse: impl FnOnce(&str) -> Option<T>) -> Option<T> {
        let value = parse(&self.rest.first()?.text())?;
        self.next_token().ok().map(|_| value)
    }

    pub fn text(&mut self) -> Result<String> {
        self.next_token().map(ConfigToken::text)
    }

    pub fn parse<T>(&mut self, parse: impl FnOnce(&str) -> ValueResult<T>) -> Result<T> {
        parse(&self.text()?).map_err(|reason| self.error(reason))
    }

    pub fn number<T: FromStr + PartialOrd + Display>(&mut self, range: RangeInclusive<T>) -> Result<T> {
        self.parse(|text| value::number(text, range))
    }

    /// Parses seconds and returns milliseconds.
    pub fn seconds(&mut self, min_ms: u32) -> Result<u32> {
        self.parse(|text| value::seconds(text, min_ms))
    }

    pub fn choice<T: Copy>(&mut self, choices: &[(&str, T)]) -> Result<T> {
        self.parse(|text| value::choice(text, choices))
    }

    /// Skips the statement and returns true if its next value differs from one of `names` only in case. keepalived does not recognise
    /// such a value, so the statement has no effect in keepalived either.
    pub fn skip_if_miscased(&mut self, names: &[&str]) -> bool {
        let correct_spelling =
            |text: &str| names.iter().find(|name| name.eq_ignore_ascii_case(text) && **name != text);
        let Some(name) = self.maybe(correct_spelling) else { return false };
        let statement = format!("{} {}", self.keyword.raw, self.last.raw);

        self.notice(format!("{statement} has no effect, as in keepalived; did you mean {name}?"));
        self.drop_rest();
        true
    }

    /// Whether the next value is the first on its line. Applies only within a list.
    pub fn begins_line(&self) -> bool {
        std::ptr::eq(self.last, self.keyword)
    }

    pub fn ip(&mut self) -> Result<IpAddr> {
        self.parse(value::host)
    }

    /// Parses an optional port, and returns 0 if there is none.
    pub fn port(&mut self) -> Result<u16> {
        if self.has_more() { self.number(0..=u16::MAX) } else { Ok(0) }
    }

    /// Parses an optional boolean, which defaults to on.
    pub fn parse_bool(&mut self) -> Result<bool> {
        if self.has_more() { self.parse(value::parse_bool) } else { Ok(true) }
    }

    /// Parses `WEIGHT [reverse|noreverse]`.
    pub fn weight(&mut self, max: i32) -> Result<(i32, Option<bool>)> {
        Ok((self.number(-max..=max)?, self.one_of(&["reverse", "noreverse"]).map(|word| word == "reverse")))
    }

    /// Parses one value as a program and its arguments.
    pub fn command(&mut self) -> Result<Script> {
        let command = syntax_tree::split(&self.next_token()?.raw)
            .and_then(|words| syntax_tree::split(&words.join(" ")));
        match command.ok_or_else(|| self.error("unclosed quote"))? {
            words if words.is_empty() => Err(self.error("no program specified")),
            words => Ok(Script { args: words, ..self.parser.script_defaults.clone() }),
        }
    }

    /// Parses `USER [[:]GROUP]`.
    pub fn user(&mut self) -> Result<(Option<String>, Option<String>)> {
        let user = self.text()?;
        let group = self.optional().unwrap_or_default();
        if group.starts_with(':') {
            self.notice("scripts run without supplementary groups");
        }

        Ok((Some(user), Some(group.trim_start_matches(':').to_owned()).filter(|group| !group.is_empty())))
    }

    /// Parses `COMMAND [USER [GROUP]]`.
    pub fn script(&mut self) -> Result<Option<Script>> {
        let mut script = self.command()?;
        if self.has_more() {
            (script.user, script.group) = self.user()?;
        }

        self.validate_script(&script).map(|()| Some(script))
    }

    /// Reports any problems with a script, as an error or as notices.
    pub fn validate_script(&mut self, script: &Script) -> Result {
        let program = script.args.first().map_or("", String::as_str);
        let is_operator = |word: &String| {
            matches!(&**word, "|" | "||" | "&&" | ";")
                || word.starts_with(['<', '>'])
                || word.starts_with("2>")
        };

        let wants_shell = script.args.iter().any(is_operator);
        let workaround =
            "the command is not run by a shell, so put it in a script file or use \"/bin/bash -c '...'\"";

        match self.files.script_problem(script) {
            Some(ScriptProblem::Refused(reason)) => return Err(self.error(format!("{program}: {reason}"))),
            Some(ScriptProblem::Missing) if wants_shell => {
                return Err(self.error(format!("{program} is not an executable program; {workaround}")));
            }
            Some(ScriptProblem::Missing) => {
                self.notice(format!(
                    "{program} is missing or not executable, and will fail until that is fixed"
                ));
            }
            Some(ScriptProblem::Insecure(reason)) => {
                self.notice(format!("{program} runs as root, and {reason}"));
            }
            None if wants_shell => {
                self.notice(format!(
                    "{program} receives |, && and > as literal arguments, as in keepalived 2; {workaround}"
                ));
            }
            None => {}
        }

        if self
            .parser
            .stop_scripts
            .as_mut()
            .is_some_and(|detector| detector.stops_keepalived(script, self.files))
        {
            self.notice(format!(
                "{program} appears to stop keepalived, which triggers no failover if the file is loaded with `plinth lvs use`; \
                 load it with the keepalived command instead"
            ));
        }

        Ok(())
    }

    /// Takes the lines of the keyword's block.
    fn lines(&mut self) -> Result<&'a [ConfigLine]> {
        match self.rest.first() {
            Some(_) => self.expect_end().map(|()| &[][..]),
            None => self.block.take().ok_or_else(|| {
                self.keyword.location.error(format!("{} requires a block in {{ }}", self.keyword.raw))
            }),
        }
    }

    pub fn has_block(&self) -> bool {
        self.block.is_some() && self.rest.is_empty()
    }

    /// Parses the keyword's block.
    pub fn block<T>(&mut self, table: &KeywordTable<T>, into: &mut T) -> Result {
        table.read(self.lines()?, into, self.files, self.parser)
    }

    /// Like `block`, but a line may also consist of names that `is_name` accepts. Returns those names.
    pub fn block_with_names<T>(
        &mut self,
        table: &KeywordTable<T>,
        into: &mut T,
        is_name: impl Fn(&str) -> bool,
    ) -> Result<Vec<String>> {
        let are_names =
            |line: &&ConfigLine| line.block.is_none() && line.tokens.iter().all(|word| is_name(&word.raw));
        let (names, others): (Vec<_>, Vec<_>) = self.lines()?.iter().partition(are_names);
        table.read(others, into, self.files, self.parser)?;

        Ok(names.iter().flat_map(|line| &line.tokens).map(ConfigToken::text).collect())
    }

    /// Parses a block that is a list. `entry` consumes the words of one entry, and a line may hold several entries.
    pub fn list(&mut self, mut entry: impl FnMut(&mut KeywordArgs<'_>) -> Result) -> Result {
        for line in self.lines()? {
            let word = self.keyword;
            let rest = &line.tokens[..];
            let block = line.block.as_deref();

            let mut args = KeywordArgs {
                keyword: word,
                last: word,
                rest,
                block,
                is_keyword: &|_| false,
                files: self.files,
                parser: self.parser,
            };

            while args.has_more() {
                entry(&mut args)?;
            }

            if args.block.is_some() {
                return Err(args.error("a list entry does not take a block; check the preceding braces"));
            }
        }
        Ok(())
    }

    /// The location of the most recently consumed value.
    pub fn last_value_location(&self) -> SourceLocation {
        self.last.location.clone()
    }
}
