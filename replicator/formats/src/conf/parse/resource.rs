//! `resource NAME { ... }`, and `common`, which has the same sections.

use super::connection::ConnectionDraft;
use super::cursor::{StatementError, StatementResult, WordCursor};
use super::host::{HostDraft, VolumeDraft};
use super::{ConfigParser, block, expect_no_block};
use crate::conf::diagnostics::{SourceLocation, quote_for_display};
use crate::conf::model::{OptionSections, Setting};
use crate::conf::options::{OptionSection, find_keyword};
use crate::conf::syntax::Statement;

/// Maximum length of a resource name.
pub const NAME_BYTES_MAX: usize = 127;

pub(super) const RESOURCE_KEYWORDS: &[&str] = &[
    "protocol",
    "on",
    "floating",
    "stacked-on-top-of",
    "volume",
    "device",
    "disk",
    "meta-disk",
    "flexible-meta-disk",
    "net",
    "options",
    "startup",
    "handlers",
    "syncer",
    "proxy",
    "ignore-on",
    "connection",
    "connection-mesh",
];

/// A resource before inheritance is applied to its hosts.
#[derive(Clone, Debug)]
pub(super) struct ResourceDraft {
    pub name: String,
    pub location: SourceLocation,
    pub sections: OptionSections,
    pub hosts: Vec<HostDraft>,
    pub volumes: Vec<VolumeDraft>,
    pub connections: Vec<ConnectionDraft>,
}

impl ConfigParser<'_, '_> {
    pub(super) fn resource(
        &mut self,
        name: &str,
        statement: &Statement,
        inside: &[Statement],
    ) -> ResourceDraft {
        let location = self.location(statement.line());
        if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(base::text::is_nonprinting) {
            let message = format!(
                "invalid resource name {}: expected 1 to {NAME_BYTES_MAX} bytes of printable characters",
                quote_for_display(name)
            );
            self.findings.problem(&location, message);
        }

        let hosts = Vec::new();
        let volumes = Vec::new();
        let mut draft = ResourceDraft {
            name: name.to_owned(),
            location,
            sections: OptionSections::default(),
            hosts,
            volumes,
            connections: Vec::new(),
        };

        self.parse_body(inside, &mut draft, false);
        draft
    }

    pub(super) fn common(&mut self, inside: &[Statement]) -> OptionSections {
        let location = self.location(inside.first().map_or(0, Statement::line));
        let sections = OptionSections::default();
        let hosts = Vec::new();
        let volumes = Vec::new();

        let mut draft = ResourceDraft {
            name: "common".into(),
            location,
            sections,
            hosts,
            volumes,
            connections: Vec::new(),
        };

        self.parse_body(inside, &mut draft, true);
        for volume in &draft.volumes {
            self.findings.warn(
                &volume.location,
                "a volume in common has no effect: each resource defines its own volumes",
            );
        }

        draft.sections
    }

    fn parse_body(&mut self, inside: &[Statement], draft: &mut ResourceDraft, is_common: bool) {
        let mut seen: Vec<(&str, u32)> = Vec::new();
        for statement in inside {
            let name = statement.name();

            // `disk PATH` and `disk { ... }` are different statements.
            let is_unique =
                matches!(name, "protocol" | "net" | "startup" | "handlers" | "syncer" | "options" | "proxy")
                    || (name == "disk" && statement.words.len() == 1);
            let first = seen.iter().find(|(old, _)| is_unique && *old == name).map(|(_, line)| *line);
            let result = match first {
                Some(first) => Err(StatementError {
                    line: statement.line(),
                    message: format!("duplicate {name} in {}; first defined on line {first}", draft.name),
                }),
                None => self.parse_resource_statement(statement, draft, is_common),
            };

            if is_unique {
                seen.push((name, statement.line()));
            }

            if let Err(StatementError { line, message }) = result {
                self.problem(line, message);
            }
        }
    }

    fn parse_resource_statement(
        &mut self,
        statement: &Statement,
        draft: &mut ResourceDraft,
        is_common: bool,
    ) -> StatementResult<()> {
        let words = WordCursor::new(statement);
        let section = match statement.name() {
            "net" => Some(OptionSection::Net),
            "disk" if statement.words.len() == 1 => Some(OptionSection::Disk),
            "startup" => Some(OptionSection::Startup),
            "handlers" => Some(OptionSection::Handlers),
            "options" => Some(OptionSection::Options),
            "proxy" => Some(OptionSection::Proxy),
            _ => None,
        };

        if let Some(section) = section {
            words.expect_end()?;
            self.section(section, block(statement)?, &mut draft.sections);
            return Ok(());
        }

        match statement.name() {
            "protocol" => {
                let setting: Option<Setting> = self.option(OptionSection::Net, statement)?;
                draft.sections.net.extend(setting);
                Ok(())
            }
            "syncer" => {
                words.expect_end()?;
                self.syncer(block(statement)?, &mut draft.sections);
                Ok(())
            }
            "on" | "floating" | "stacked-on-top-of" | "connection" | "connection-mesh" if is_common => {
                Err(words.error(format!(
                    "{} is only valid inside a resource: common cannot have hosts",
                    statement.name()
                )))
            }
            "on" | "floating" | "stacked-on-top-of" => {
                let host = self.host(statement)?;
                draft.hosts.push(host);
                Ok(())
            }
            "connection" | "connection-mesh" => {
                let connection = self.connection(statement)?;
                draft.connections.push(connection);
                Ok(())
            }
            "ignore-on" => {
                expect_no_block(statement)?;
                self.warn(
                    statement.line(),
                    "ignore-on has no effect: a host without an `on` section is not part of the resource",
                );
                Ok(())
            }
            "volume" | "device" | "disk" | "meta-disk" | "flexible-meta-disk" => {
                self.parse_volume_statement(statement, &mut draft.volumes)
            }
            name => self.handle_unknown_keyword(name, "a resource", RESOURCE_KEYWORDS, statement),
        }
    }

    /// Returns the error for a keyword that is invalid in `context`.
    pub(super) fn handle_unknown_keyword(
        &self,
        name: &str,
        context: &str,
        keywords: &[&str],
        statement: &Statement,
    ) -> StatementResult<()> {
        let invalid = |message| Err(StatementError { line: statement.line(), message });
        match find_keyword(None, name) {
            Some(drbd9_keyword) => invalid(drbd9_keyword.refusal()),
            None => match OptionSection::ALL.into_iter().find(|section| section.option(name).is_some()) {
                Some(section) => invalid(format!("{name} belongs in {} {{ ... }}", section.name())),
                None if matches!(name, "include" | "global" | "common" | "resource") => {
                    invalid(format!("{name} is only valid at the top level; is a }} missing before it?"))
                }
                None => invalid(format!(
                    "unknown keyword {} in {context}{}",
                    quote_for_display(name),
                    self.findings.hint(name, keywords.iter().copied())
                )),
            },
        }
    }
}
