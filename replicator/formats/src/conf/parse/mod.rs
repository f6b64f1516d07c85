//! Converts statements into a configuration.

mod connection;
mod cursor;
mod host;
mod inherit;
mod resource;
mod section;
mod topology;

use std::collections::BTreeMap;
use std::sync::Arc;

use base::SharedSort;

use self::cursor::{StatementError, StatementResult, WordCursor};
use self::resource::ResourceDraft;
use crate::conf::diagnostics::{ConfigDiagnostic, DiagnosticSink, SourceLocation, quote_for_display};
use crate::conf::model::{Configuration, GlobalSection, OptionSections};
use crate::conf::options::find_keyword;
use crate::conf::syntax::{self, Statement, StatementWord};
use crate::conf::{stacked, validate};

/// Maximum size of one file.
pub const FILE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of files in a configuration.
pub const FILES_MAX: usize = 4096;
/// Maximum number of resources in a configuration.
pub const RESOURCES_MAX: usize = 8192;
/// Maximum total size of all files.
const BYTES_MAX: usize = 16 << 20;

/// A file's name and text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceFile {
    /// The full path. It appears in messages, and includes are resolved relative to it.
    pub name: String,
    /// The contents.
    pub text: String,
}

/// Resolves an `include`, given its pattern and the name of the including file. Returns the matching files sorted by name, or an
/// error.
pub type IncludeResolver<'a> =
    dyn FnMut(&str, &str) -> Result<Vec<SourceFile>, Box<dyn std::error::Error>> + 'a;

/// A parsed configuration and its warnings.
#[derive(Clone, Debug, PartialEq)]
pub struct ParsedConfig {
    /// The configuration.
    pub configuration: Configuration,
    /// Warnings about statements that have no effect, in file order.
    pub warnings: Vec<ConfigDiagnostic>,
}

/// Parses `main` and its includes. The error lists all problems in file order.
pub fn read(
    main: SourceFile,
    include: &mut IncludeResolver<'_>,
) -> Result<ParsedConfig, Vec<ConfigDiagnostic>> {
    read_all(vec![main], include)
}

/// Parses several files as one configuration. The first file's name becomes the configuration's file name.
pub fn read_all(
    sources: Vec<SourceFile>,
    include: &mut IncludeResolver<'_>,
) -> Result<ParsedConfig, Vec<ConfigDiagnostic>> {
    let file = sources.first().map(|main| main.name.clone()).unwrap_or_default();
    let mut parser = ConfigParser {
        include,
        findings: DiagnosticSink::default(),
        file_order: BTreeMap::new(),
        bytes: 0,
        file: file.as_str().into(),
        global: None,
        common: None,
        resources: Vec::new(),
    };

    for source in sources {
        parser.source(source);
    }

    let ConfigParser { mut findings, global, common, resources, file_order, .. } = parser;
    let resources = inherit::resources(resources, &mut findings);
    let mut configuration = Configuration {
        file,
        global: global.map(|(_, global)| global).unwrap_or_default(),
        common: common.map(|(_, common)| common),
        resources,
    };

    stacked::resolve_lower_devices(&mut configuration, "", Some(&mut findings));
    validate::check(&configuration, &mut findings);

    let DiagnosticSink { mut problems, mut warnings } = findings;
    let order = |problem: &ConfigDiagnostic| {
        (file_order.get(&*problem.location.file).copied(), problem.location.line)
    };

    problems.shared_sort_by_key(order);
    warnings.shared_sort_by_key(order);

    if problems.is_empty() { Ok(ParsedConfig { configuration, warnings }) } else { Err(problems) }
}

struct ConfigParser<'r, 'i> {
    include: &'r mut IncludeResolver<'i>,
    findings: DiagnosticSink,
    /// The names of the files read so far, each with its position in the reading order. Each file is read only once.
    file_order: BTreeMap<String, usize>,
    bytes: usize,
    /// The current file.
    file: Arc<str>,
    global: Option<(SourceLocation, GlobalSection)>,
    common: Option<(SourceLocation, OptionSections)>,
    resources: Vec<ResourceDraft>,
}

/// Keywords allowed at the top level.
const TOP_LEVEL_KEYWORDS: &[&str] = &["global", "common", "resource", "include", "skip"];

impl ConfigParser<'_, '_> {
    fn source(&mut self, source: SourceFile) {
        let SourceFile { name, text } = source;
        if self.file_order.contains_key(&name) {
            return;
        }

        self.file_order.insert(name.clone(), self.file_order.len());
        let outer = std::mem::replace(&mut self.file, name.as_str().into());
        self.bytes = self.bytes.saturating_add(text.len());

        if self.file_order.len() > FILES_MAX || self.bytes > BYTES_MAX || text.len() > FILE_BYTES_MAX {
            self.problem(
                1,
                format!(
                    "configuration too large: the limits are {FILES_MAX} files, {FILE_BYTES_MAX} bytes per file and {BYTES_MAX} bytes \
                     in total"
                ),
            );
        } else {
            for statement in syntax::statements(&text, &self.file, &mut self.findings) {
                if self.findings.is_full() {
                    break;
                }
                if let Err(StatementError { line, message }) = self.statement(&statement) {
                    self.problem(line, message);
                }
            }
        }

        self.file = outer;
    }

    fn location(&self, line: u32) -> SourceLocation {
        SourceLocation { file: self.file.clone(), line }
    }

    fn problem(&mut self, line: u32, message: impl Into<String>) {
        self.findings.problem(&self.location(line), message);
    }

    fn warn(&mut self, line: u32, message: impl Into<String>) {
        self.findings.warn(&self.location(line), message);
    }

    fn statement(&mut self, statement: &Statement) -> StatementResult<()> {
        let mut words = WordCursor::new(statement);
        match statement.name() {
            "global" => {
                words.expect_end()?;
                let global = self.global(block(statement)?);
                self.set_once(statement, "global", |parser| &mut parser.global, global)
            }
            "common" => {
                words.expect_end()?;
                let common = self.common(block(statement)?);
                self.set_once(statement, "common", |parser| &mut parser.common, common)
            }
            "resource" => {
                let name = words.text("a name")?;
                words.expect_end()?;

                if self.resources.len() == RESOURCES_MAX {
                    return Err(words.error(format!("too many resources: the limit is {RESOURCES_MAX}")));
                }

                let draft = self.resource(name, statement, block(statement)?);
                self.resources.push(draft);
                Ok(())
            }
            "include" => {
                let pattern = words.text("a file or a pattern such as drbd.d/*.res")?;
                words.expect_end()?;
                self.parse_include(pattern, statement)
            }
            name => Err(self.unknown_keyword_error(statement, name)),
        }
    }

    fn unknown_keyword_error(&self, statement: &Statement, name: &str) -> StatementError {
        let message = if resource::RESOURCE_KEYWORDS.contains(&name) {
            format!("{name} is only valid inside a resource; is there an extra }} before it?")
        } else if let Some(drbd9_keyword) = find_keyword(None, name) {
            drbd9_keyword.refusal()
        } else {
            format!(
                "unknown top-level keyword {}{}",
                quote_for_display(name),
                self.findings.hint(name, TOP_LEVEL_KEYWORDS.iter().copied())
            )
        };
        StatementError { line: statement.line(), message }
    }

    fn set_once<T>(
        &mut self,
        statement: &Statement,
        name: &str,
        slot: impl Fn(&mut Self) -> &mut Option<(SourceLocation, T)>,
        value: T,
    ) -> StatementResult<()> {
        let location = self.location(statement.line());
        let old = slot(self).get_or_insert((location.clone(), value));
        match old.0.clone() {
            first if first == location => Ok(()),
            first => Err(StatementError {
                line: location.line,
                message: format!("duplicate {name} section; first defined at {first}"),
            }),
        }
    }

    fn parse_include(&mut self, pattern: &str, statement: &Statement) -> StatementResult<()> {
        let invalid = |message| StatementError { line: statement.line(), message };
        let sources =
            (self.include)(pattern, &self.file).map_err(|e| invalid(format!("include {pattern}: {e}")))?;
        for source in sources {
            self.source(source);
        }
        Ok(())
    }

    fn global(&mut self, inside: &[Statement]) -> GlobalSection {
        let mut global = GlobalSection::default();
        for statement in inside {
            if let Err(StatementError { line, message }) = self.global_option(&mut global, statement) {
                self.problem(line, message);
            }
        }
        global
    }

    fn global_option(&mut self, global: &mut GlobalSection, statement: &Statement) -> StatementResult<()> {
        const GLOBAL_KEYWORDS: &[&str] = &[
            "disable-ip-verification",
            "minor-count",
            "dialog-refresh",
            "usage-count",
            "udev-always-use-vnr",
            "cmd-timeout-short",
            "cmd-timeout-medium",
            "cmd-timeout-long",
        ];

        expect_no_block(statement)?;
        let mut words = WordCursor::new(statement);
        let number = |words: &mut WordCursor<'_>, min: u32, max: u32| {
            let at = words.clone();
            let number = words.number("a number", max)?;
            let invalid =
                || at.error(format!("{}: expected at least {min}, found {number}", statement.name()));

            u16::try_from(number).ok().filter(|_| number >= min).ok_or_else(invalid)
        };

        match statement.name() {
            "disable-ip-verification" => global.disable_ip_verification = true,
            "udev-always-use-vnr" => global.udev_always_use_vnr = true,
            "minor-count" => global.minor_count = u8::try_from(number(&mut words, 1, 255)?).ok(),
            "dialog-refresh" => global.dialog_refresh_seconds = number(&mut words, 0, 600)?,
            "cmd-timeout-short" => global.cmd_timeout_short_seconds = number(&mut words, 0, 900)?,
            "cmd-timeout-medium" => global.cmd_timeout_medium_seconds = number(&mut words, 0, 900)?,
            "cmd-timeout-long" => global.cmd_timeout_long_seconds = number(&mut words, 0, 900)?,
            "usage-count" => {
                global.usage_count = match words.text("yes, no or ask")? {
                    "yes" => Some(true),
                    "no" => Some(false),
                    "ask" => None,
                    other => {
                        return Err(words.error(format!(
                            "usage-count: expected yes, no or ask, found {}",
                            quote_for_display(other)
                        )));
                    }
                }
            }
            name => {
                return Err(match find_keyword(None, name) {
                    Some(drbd9_keyword) => words.error(drbd9_keyword.refusal()),
                    None => {
                        let hint = self.findings.hint(name, GLOBAL_KEYWORDS.iter().copied());
                        words.error(format!("unknown option {} in global{hint}", quote_for_display(name)))
                    }
                });
            }
        }

        words.expect_end()
    }
}

/// The statements in a required block.
fn block(statement: &Statement) -> StatementResult<&[Statement]> {
    statement.block.as_deref().ok_or_else(|| StatementError {
        line: statement.line(),
        message: format!("{}: expected a {{ ... }} block", statement.name()),
    })
}

fn expect_no_block(statement: &Statement) -> StatementResult<()> {
    if statement.block.is_none() {
        return Ok(());
    }

    let last = statement.words.last().map(StatementWord::display_text).unwrap_or_default();
    Err(StatementError {
        line: statement.line(),
        message: format!("expected ';' after {last}, found a block"),
    })
}
