//! Option sections, such as `net { ... }`.

use super::cursor::{StatementError, StatementResult, WordCursor};
use super::{ConfigParser, block, expect_no_block};
use crate::conf::diagnostics::quote_for_display;
use crate::conf::model::{OptionSections, Setting};
use crate::conf::options::{
    Drbd9Keyword, OptionKind, OptionSection, OptionSpec, find_keyword, from_syncer_keyword, negated,
};
use crate::conf::resolve::overwrite;
use crate::conf::syntax::{Statement, WordKind};

/// Keywords of `startup` that are not ordinary options.
const STARTUP_KEYWORDS: &[&str] = &["become-primary-on", "stacked-timeouts"];

impl ConfigParser<'_, '_> {
    /// Reads the statements of a section into `sections`.
    pub(super) fn section(
        &mut self,
        section: OptionSection,
        inside: &[Statement],
        sections: &mut OptionSections,
    ) {
        for statement in inside {
            let result = match (section, statement.name()) {
                (OptionSection::Startup, "become-primary-on") => become_primary_on(statement, sections),
                (OptionSection::Startup, "stacked-timeouts") => {
                    sections.stacked_timeouts = true;
                    expect_no_block(statement).and_then(|()| WordCursor::new(statement).expect_end())
                }
                (OptionSection::Proxy, "plugin") => block(statement)
                    .and_then(|lines| lines.iter().map(plugin).collect::<StatementResult<Vec<_>>>())
                    .map(|lines| sections.plugins.extend(lines)),
                // DRBD 9 moved this option from `disk` to `net`.
                (OptionSection::Net, "fencing") => self
                    .option(OptionSection::Disk, statement)
                    .map(|setting| overwrite(&mut sections.disk, setting.as_slice())),
                _ => self
                    .option(section, statement)
                    .map(|setting| sections.section_options_mut(section).extend(setting)),
            };
            if let Err(StatementError { line, message }) = result {
                self.problem(line, message);
            }
        }
    }

    /// Parses the old `syncer` section, whose options now belong to three other sections.
    pub(super) fn syncer(&mut self, inside: &[Statement], sections: &mut OptionSections) {
        for statement in inside {
            let result = match from_syncer_keyword(statement.name()) {
                Some(spec) => self.value(spec, statement),
                None => Err(self.unknown_option("syncer", None, statement)),
            };
            match result {
                Ok(setting) => sections.section_options_mut(setting.option.section).push(setting),
                Err(StatementError { line, message }) => self.problem(line, message),
            }
        }
    }

    /// Parses an option of `section`. Warns and returns `None` if the option is ignored.
    pub(super) fn option(
        &mut self,
        section: OptionSection,
        statement: &Statement,
    ) -> StatementResult<Option<Setting>> {
        let name = statement.name();
        if let Some(spec) = section.option(name) {
            return self.value(spec, statement).map(Some);
        }

        if let Some(option) = negated(section, name) {
            expect_no_block(statement)?;
            WordCursor::new(statement).expect_end()?;
            return Ok(Some(Setting {
                option,
                value: "no".into(),
                location: self.location(statement.line()),
            }));
        }

        match find_keyword(Some(section), name) {
            Some(keyword) => self.drbd9_option(keyword, statement).map(|()| None),
            None => Err(self.unknown_option(section.name(), Some(section), statement)),
        }
    }

    /// Accepts, ignores or refuses a DRBD 9 option that configures nothing in Plinth.
    fn drbd9_option(&mut self, keyword: Drbd9Keyword, statement: &Statement) -> StatementResult<()> {
        expect_no_block(statement)?;
        let mut words = WordCursor::new(statement);
        let value = if words.peek().is_none() { "yes" } else { words.text("a value")? };
        words.expect_end()?;

        if keyword.satisfied_by.contains(&value) {
            return Ok(());
        }
        if !keyword.is_ignorable {
            return Err(StatementError { line: statement.line(), message: keyword.refusal() });
        }

        let Drbd9Keyword { keyword, explanation, .. } = keyword;
        self.warn(statement.line(), format!("{keyword} is a DRBD 9 option and has no effect: {explanation}"));
        Ok(())
    }

    fn value(&mut self, option: &'static OptionSpec, statement: &Statement) -> StatementResult<Setting> {
        expect_no_block(statement)?;
        let mut words = WordCursor::new(statement);
        let mut value = match option.kind {
            OptionKind::Boolean { .. } if words.peek().is_none() => "yes",
            kind => words.text(&kind.to_string())?,
        };

        words.expect_end()?;
        if option.name == "quorum"
            && let Some(message) = crate::conf::quorum::check_value(value)
        {
            return Err(StatementError { line: statement.line(), message });
        }

        if option.name == "rr-conflict" && matches!(value, "retry-connect" | "auto-discard") {
            let message = format!(
                "DRBD 9's rr-conflict {value} acts like disconnect: after such a conflict, demote the node and run `drbdadm connect`"
            );
            self.warn(statement.line(), message);
            value = "disconnect";
        }

        // `discard-node-NAME` is checked later, when the host names are known.
        let names_node = option.name == "after-sb-0pri" && value.starts_with("discard-node-");
        if !names_node {
            let invalid = |reason| StatementError {
                line: statement.line(),
                message: format!("invalid value for {}: {reason}", statement.name()),
            };
            option.kind.read(value).map_err(invalid)?;
        }

        Ok(Setting { option, value: value.to_owned(), location: self.location(statement.line()) })
    }

    fn unknown_option(
        &self,
        section_name: &str,
        section: Option<OptionSection>,
        statement: &Statement,
    ) -> StatementError {
        let name = statement.name();
        let elsewhere = OptionSection::ALL.into_iter().find(|other| {
            Some(*other) != section && *other != OptionSection::Proxy && other.option(name).is_some()
        });

        let keywords = || -> Vec<&str> {
            let names = section.map_or_else(crate::conf::options::syncer_keywords, |s| {
                s.options().iter().map(|spec| spec.name).collect()
            });
            names
                .into_iter()
                .chain(
                    if section == Some(OptionSection::Startup) { STARTUP_KEYWORDS } else { &[] }
                        .iter()
                        .copied(),
                )
                .collect()
        };

        let message = if let Some(other) = elsewhere {
            format!("{name} belongs in the {} section, not in {section_name}", other.name())
        } else if statement.block.is_some() || super::resource::RESOURCE_KEYWORDS.contains(&name) {
            format!(
                "unknown option {} in {section_name}; is a }} missing before it?",
                quote_for_display(name)
            )
        } else {
            format!(
                "unknown option {} in {section_name}{}",
                quote_for_display(name),
                self.findings.hint(name, keywords().into_iter())
            )
        };

        StatementError { line: statement.line(), message }
    }
}

fn become_primary_on(statement: &Statement, sections: &mut OptionSections) -> StatementResult<()> {
    expect_no_block(statement)?;
    let mut words = WordCursor::new(statement);
    let mut names = vec![words.text("a host name or `both`")?.to_owned()];

    // Stop at a shared secret. Otherwise, a missing `;` would make the secret a node name, which a validation error would then quote.
    while words.peek().is_some_and(|word| !word.is_secret) {
        names.push(words.text("a host name")?.to_owned());
    }

    words.expect_end()?;
    sections.become_primary_on = names;
    Ok(())
}

/// Parses a `plugin` line without interpreting it.
fn plugin(statement: &Statement) -> StatementResult<String> {
    let words = WordCursor::new(statement);
    expect_no_block(statement)?;

    if statement.words.iter().any(|word| word.kind != WordKind::Unquoted) {
        return Err(words.error("a plugin line must consist of plain words, such as `zlib level 9;`"));
    }

    Ok(statement.words.iter().map(|word| word.text.as_str()).collect::<Vec<_>>().join(" "))
}
