//! Converts statements into a configuration.

mod cursor;
mod host;
mod inherit;
mod resource;
mod section;

use std::collections::BTreeMap;
use std::sync::Arc;

use self::cursor::{Cursor, Read, Wrong};
use self::resource::Draft;
use crate::model::{Configuration, Global, Sections};
use crate::options::later;
use crate::problem::{Findings, Place, Problem, shown};
use crate::syntax::{self, Statement};
use crate::{rules, stacked};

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
pub struct Source {
    /// The full path. It appears in messages, and includes are resolved relative to it.
    pub name: String,
    /// The contents.
    pub text: String,
}

/// Resolves an `include`, given its pattern and the including file. Returns the files sorted by name, or the reason why there are
/// none.
pub type Include<'a> = dyn FnMut(&str, &str) -> Result<Vec<Source>, String> + 'a;

/// A parsed configuration and its warnings.
#[derive(Clone, Debug, PartialEq)]
pub struct Reading {
    /// The configuration.
    pub configuration: Configuration,
    /// Warnings about statements that have no effect, in file order.
    pub warnings: Vec<Problem>,
}

/// Parses `main` and its includes. The error lists all problems in file order.
pub fn read(main: Source, include: &mut Include<'_>) -> Result<Reading, Vec<Problem>> {
    read_all(vec![main], include)
}

/// Parses several files as one configuration, which is named after the first.
pub fn read_all(sources: Vec<Source>, include: &mut Include<'_>) -> Result<Reading, Vec<Problem>> {
    let file = sources.first().map(|main| main.name.clone()).unwrap_or_default();
    let mut reader = Reader {
        include,
        findings: Findings::default(),
        names: BTreeMap::new(),
        bytes: 0,
        file: file.as_str().into(),
        global: None,
        common: None,
        resources: Vec::new(),
    };
    sources.into_iter().for_each(|source| reader.source(source));
    let Reader { mut findings, global, common, resources, names, .. } = reader;
    let resources = inherit::resources(resources, &mut findings);
    let mut configuration = Configuration {
        file,
        global: global.map(|(_, global)| global).unwrap_or_default(),
        common: common.map(|(_, common)| common),
        resources,
    };
    stacked::settle(&mut configuration, "", Some(&mut findings));
    rules::check(&configuration, &mut findings);
    let Findings { mut problems, mut warnings } = findings;
    let order = |problem: &Problem| (names.get(&*problem.place.file).copied(), problem.place.line);
    problems.sort_by_key(order);
    warnings.sort_by_key(order);
    if problems.is_empty() { Ok(Reading { configuration, warnings }) } else { Err(problems) }
}

struct Reader<'r, 'i> {
    include: &'r mut Include<'i>,
    findings: Findings,
    /// The files read so far, with their order. Each is read only once.
    names: BTreeMap<String, usize>,
    bytes: usize,
    /// The current file.
    file: Arc<str>,
    global: Option<(Place, Global)>,
    common: Option<(Place, Sections)>,
    resources: Vec<Draft>,
}

/// Keywords allowed at the top level.
const TOP: &[&str] = &["global", "common", "resource", "include", "skip"];

impl Reader<'_, '_> {
    fn source(&mut self, source: Source) {
        let Source { name, text } = source;
        if self.names.contains_key(&name) {
            return;
        }
        self.names.insert(name.clone(), self.names.len());
        let outer = std::mem::replace(&mut self.file, name.as_str().into());
        self.bytes = self.bytes.saturating_add(text.len());
        if self.names.len() > FILES_MAX || self.bytes > BYTES_MAX || text.len() > FILE_BYTES_MAX {
            self.problem(
                1,
                format!(
                    "too large: {FILES_MAX} files of {FILE_BYTES_MAX} bytes, {BYTES_MAX} together, are read"
                ),
            );
        } else {
            for statement in syntax::statements(&text, &self.file, &mut self.findings) {
                if self.findings.is_full() {
                    break;
                }
                if let Err(Wrong { line, message }) = self.statement(&statement) {
                    self.problem(line, message);
                }
            }
        }
        self.file = outer;
    }

    fn place(&self, line: u32) -> Place {
        Place { file: self.file.clone(), line }
    }

    fn problem(&mut self, line: u32, message: impl Into<String>) {
        self.findings.problem(&self.place(line), message);
    }

    fn warn(&mut self, line: u32, message: impl Into<String>) {
        self.findings.warn(&self.place(line), message);
    }

    fn statement(&mut self, statement: &Statement) -> Read<()> {
        let mut words = Cursor::new(statement);
        match statement.name() {
            "global" => {
                words.end()?;
                let global = self.global(block(statement)?);
                self.once(statement, "global", |reader| &mut reader.global, global)
            }
            "common" => {
                words.end()?;
                let common = self.common(block(statement)?);
                self.once(statement, "common", |reader| &mut reader.common, common)
            }
            "resource" => {
                let name = words.text("its name")?;
                words.end()?;
                if self.resources.len() == RESOURCES_MAX {
                    return Err(words.wrong(format!("more than {RESOURCES_MAX} resources are not read")));
                }
                let draft = self.resource(name, statement, block(statement)?);
                self.resources.push(draft);
                Ok(())
            }
            "include" => {
                let pattern = words.text("a file, or a pattern such as drbd.d/*.res,")?;
                words.end()?;
                self.included(pattern, statement)
            }
            name => Err(self.unknown(statement, name)),
        }
    }

    fn unknown(&self, statement: &Statement, name: &str) -> Wrong {
        let message = if resource::WORDS.contains(&name) {
            format!("{name} stands in a resource; is there a }} too much before it?")
        } else if let Some(later) = later(None, name) {
            format!("{name} is a word of DRBD 9; here {}", later.instead)
        } else {
            format!("{} begins nothing{}", shown(name), self.findings.hint(name, TOP.iter().copied()))
        };
        Wrong { line: statement.line(), message }
    }

    fn once<T>(
        &mut self,
        statement: &Statement,
        name: &str,
        slot: impl Fn(&mut Self) -> &mut Option<(Place, T)>,
        value: T,
    ) -> Read<()> {
        let place = self.place(statement.line());
        let old = slot(self).get_or_insert((place.clone(), value));
        match old.0.clone() {
            first if first == place => Ok(()),
            first => {
                Err(Wrong { line: place.line, message: format!("{name} is there twice, first at {first}") })
            }
        }
    }

    fn included(&mut self, pattern: &str, statement: &Statement) -> Read<()> {
        let wrong = |message| Wrong { line: statement.line(), message };
        let sources =
            (self.include)(pattern, &self.file).map_err(|why| wrong(format!("include {pattern}: {why}")))?;
        sources.into_iter().for_each(|source| self.source(source));
        Ok(())
    }

    fn global(&mut self, inside: &[Statement]) -> Global {
        let mut global = Global::default();
        for statement in inside {
            if let Err(Wrong { line, message }) = self.global_option(&mut global, statement) {
                self.problem(line, message);
            }
        }
        global
    }

    fn global_option(&mut self, global: &mut Global, statement: &Statement) -> Read<()> {
        const WORDS: &[&str] = &[
            "disable-ip-verification",
            "minor-count",
            "dialog-refresh",
            "usage-count",
            "udev-always-use-vnr",
            "cmd-timeout-short",
            "cmd-timeout-medium",
            "cmd-timeout-long",
        ];
        no_block(statement)?;
        let mut words = Cursor::new(statement);
        let number = |words: &mut Cursor<'_>, min: u32, max: u32| {
            let at = words.clone();
            let number = words.number("a number", max)?;
            let wrong = || at.wrong(format!("{} is {number}; at least {min} is right", statement.name()));
            u16::try_from(number).ok().filter(|_| number >= min).ok_or_else(wrong)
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
                        return Err(
                            words.wrong(format!("usage-count is {}; yes, no or ask is right", shown(other)))
                        );
                    }
                }
            }
            name => {
                return Err(match later(None, name) {
                    Some(later) => words.wrong(format!("{name} is a word of DRBD 9; here {}", later.instead)),
                    None => {
                        let hint = self.findings.hint(name, WORDS.iter().copied());
                        words.wrong(format!("{} is no option of global{hint}", shown(name)))
                    }
                });
            }
        }
        words.end()
    }
}

/// The statements in a required block.
fn block(statement: &Statement) -> Read<&[Statement]> {
    statement.block.as_deref().ok_or_else(|| Wrong {
        line: statement.line(),
        message: format!("{} has no block; {{ ... }} was to come", statement.name()),
    })
}

/// Checks that the statement has no block.
fn no_block(statement: &Statement) -> Read<()> {
    if statement.block.is_none() {
        return Ok(());
    }
    let last = statement.words.last().map_or("", |word| &word.text);
    Err(Wrong {
        line: statement.line(),
        message: format!("a ; was to come after {}, and no block", shown(last)),
    })
}
