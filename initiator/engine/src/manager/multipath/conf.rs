//! The settings of multipath.conf(5) that decide a disk's name.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use base::Root;
use regex_lite::Regex;

use super::error::{NamingError, SyntaxProblem};
use crate::api::DiskView;

const MAIN_FILE: &str = "/etc/multipath.conf";

/// The disks that get a name although they have none on record: `find_multipaths`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewDisks {
    All,
    WithSeveralPaths,
    None,
}

/// A regular expression. A leading `!` negates it.
#[derive(Debug)]
struct Pattern {
    regex: Regex,
    is_negated: bool,
}

impl Pattern {
    fn parse(text: &str) -> Option<Pattern> {
        let rest = text.strip_prefix('!');
        let regex = match rest.unwrap_or(text) {
            "*" => ".*",
            regex => regex,
        };

        Some(Pattern { regex: Regex::new(regex).ok()?, is_negated: rest.is_some() })
    }
}

/// The settings that several sections may have.
#[derive(Debug, Default)]
struct Naming {
    is_friendly: Option<bool>,
    prefix: Option<String>,
}

/// Selects the disks that match all of its patterns, and at least one.
#[derive(Debug, Default)]
struct Selector {
    wwid: Option<Pattern>,
    vendor: Option<Pattern>,
    product: Option<Pattern>,
}

impl Selector {
    fn matches(&self, wwid: &str, disk: &DiskView) -> bool {
        let fields = [(&self.wwid, wwid), (&self.vendor, &disk.vendor), (&self.product, &disk.product)];
        let mut results = fields
            .into_iter()
            .filter_map(|(pattern, text)| pattern.as_ref().map(|p| p.regex.is_match(text) != p.is_negated))
            .peekable();

        results.peek().is_some() && results.all(|is_match| is_match)
    }
}

/// A `multipath` subsection.
#[derive(Debug, Default)]
struct DiskSection {
    wwid: String,
    alias: Option<String>,
    naming: Naming,
}

/// The main file and its drop-in files.
#[derive(Debug)]
pub struct MultipathConf {
    pub new_disks: NewDisks,
    pub bindings_file: String,
    pub wwids_file: String,
    /// The keywords that have no effect on Plinth's disks.
    pub unused_keywords: BTreeSet<String>,
    config_dir: String,
    defaults: Naming,
    overrides: Naming,
    devices: Vec<(Selector, Naming)>,
    disks: Vec<DiskSection>,
    blacklist: Vec<Selector>,
    exceptions: Vec<Selector>,
}

impl Default for MultipathConf {
    fn default() -> MultipathConf {
        MultipathConf {
            new_disks: NewDisks::All,
            bindings_file: "/etc/multipath/bindings".into(),
            wwids_file: "/etc/multipath/wwids".into(),
            unused_keywords: BTreeSet::new(),
            config_dir: "/etc/multipath/conf.d".into(),
            defaults: Naming::default(),
            overrides: Naming::default(),
            devices: Vec::new(),
            disks: Vec::new(),
            blacklist: Vec::new(),
            exceptions: Vec::new(),
        }
    }
}

/// Reads a text file. Returns `None` if it does not exist.
pub fn read_optional(path: &Path) -> Result<Option<String>, NamingError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(base::text::file_text(&bytes))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(NamingError::in_file(path)(error)),
    }
}

fn drop_in_files(directory: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let mut files = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeSet::new(),
        entries => entries?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?,
    };

    files.retain(|path| path.extension().is_some_and(|extension| extension == "conf"));
    Ok(files)
}

/// Splits a line into words, quoted strings and braces. `#` and `!` begin a comment.
fn tokens(line: &str) -> Vec<&str> {
    let mut found = Vec::new();
    let mut rest = line.trim_start();

    while !rest.is_empty() && !rest.starts_with(['#', '!']) {
        let (token, after) = match rest.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').unwrap_or((quoted, "")),
            None if rest.starts_with(['{', '}']) => rest.split_at(1),
            None => {
                let end = rest.find(|c: char| c.is_whitespace() || "{}\"#!".contains(c));
                rest.split_at(end.unwrap_or(rest.len()))
            }
        };

        found.push(token);
        rest = after.trim_start();
    }

    found
}

fn boolean(value: &str) -> Option<bool> {
    match value {
        "yes" | "on" | "1" => Some(true),
        "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

fn find_multipaths(value: &str) -> Option<NewDisks> {
    match (value, boolean(value)) {
        ("strict", _) => Some(NewDisks::None),
        ("smart", _) | (_, Some(true)) => Some(NewDisks::WithSeveralPaths),
        ("greedy", _) | (_, Some(false)) => Some(NewDisks::All),
        _ => None,
    }
}

impl MultipathConf {
    /// Returns `None` if the host has no multipath.conf.
    pub fn read(root: &Root) -> Result<Option<MultipathConf>, NamingError> {
        let main = root.join(MAIN_FILE);
        let Some(text) = read_optional(&main)? else { return Ok(None) };
        let mut conf = MultipathConf::default();
        conf.parse(&main, &text)?;

        // An empty `config_dir` disables the drop-in files.
        if !conf.config_dir.is_empty() {
            let directory = root.join(&conf.config_dir);
            for path in drop_in_files(&directory).map_err(NamingError::in_file(&directory))? {
                conf.parse(&path, &read_optional(&path)?.unwrap_or_default())?;
            }
        }

        Ok(Some(conf))
    }

    fn parse(&mut self, path: &Path, text: &str) -> Result<(), NamingError> {
        let error = |line, problem| NamingError::Syntax { path: path.to_owned(), line, problem };
        let mut sections = Vec::new();

        for (index, line) in text.lines().enumerate() {
            self.parse_line(&mut sections, &tokens(line)).map_err(|problem| error(index + 1, problem))?;
        }

        // The file may be incomplete, and a name that was given by mistake would stay.
        if sections.is_empty() {
            Ok(())
        } else {
            Err(error(text.lines().count(), SyntaxProblem::UnclosedSection))
        }
    }

    fn parse_line<'a>(
        &mut self,
        sections: &mut Vec<&'a str>,
        mut tokens: &[&'a str],
    ) -> Result<(), SyntaxProblem> {
        loop {
            tokens = match tokens {
                [] => return Ok(()),
                ["}", rest @ ..] => {
                    sections.pop().ok_or(SyntaxProblem::UnmatchedBrace)?;
                    rest
                }
                // The section's name was on the previous line.
                ["{", rest @ ..] => rest,
                [name, "{", rest @ ..] => {
                    self.open_section(sections, name);
                    rest
                }
                [name] if is_section(name) => {
                    self.open_section(sections, name);
                    &[]
                }
                [keyword, rest @ ..] => {
                    let (values, rest) =
                        rest.split_at(rest.iter().take_while(|token| **token != "}").count());
                    let value = values.first().copied().unwrap_or_default();
                    self.set(sections, keyword, value).ok_or_else(|| SyntaxProblem::InvalidValue {
                        keyword: (*keyword).to_owned(),
                        value: value.to_owned(),
                    })?;
                    rest
                }
            };
        }
    }

    fn open_section<'a>(&mut self, sections: &mut Vec<&'a str>, name: &'a str) {
        sections.push(name);

        match sections[..] {
            ["blacklist", "device"] => self.blacklist.push(Selector::default()),
            ["blacklist_exceptions", "device"] => self.exceptions.push(Selector::default()),
            ["devices", "device"] => self.devices.push(Default::default()),
            ["multipaths", "multipath"] => self.disks.push(DiskSection::default()),
            _ => {}
        }
    }

    fn selector_of(&mut self, sections: &[&str]) -> Option<&mut Selector> {
        match sections {
            ["blacklist", "device"] => self.blacklist.last_mut(),
            ["blacklist_exceptions", "device"] => self.exceptions.last_mut(),
            ["devices", "device"] => self.devices.last_mut().map(|(selector, _)| selector),
            _ => None,
        }
    }

    fn naming_of(&mut self, sections: &[&str]) -> Option<&mut Naming> {
        match sections {
            ["defaults"] => Some(&mut self.defaults),
            ["overrides"] => Some(&mut self.overrides),
            ["devices", "device"] => self.devices.last_mut().map(|(_, naming)| naming),
            ["multipaths", "multipath"] => self.disks.last_mut().map(|disk| &mut disk.naming),
            _ => None,
        }
    }

    /// Returns `None` if the value is invalid.
    fn set(&mut self, sections: &[&str], keyword: &str, value: &str) -> Option<()> {
        let by_wwid = || Some(Selector { wwid: Some(Pattern::parse(value)?), ..Selector::default() });
        let has_selector = self.selector_of(sections).is_some();
        let has_naming = self.naming_of(sections).is_some();

        match (sections, keyword) {
            (["defaults"], "find_multipaths") => self.new_disks = find_multipaths(value)?,
            (["defaults"], "bindings_file") => value.clone_into(&mut self.bindings_file),
            (["defaults"], "wwids_file") => value.clone_into(&mut self.wwids_file),
            (["defaults"], "config_dir") => value.clone_into(&mut self.config_dir),
            (["blacklist"], "wwid") => self.blacklist.push(by_wwid()?),
            (["blacklist_exceptions"], "wwid") => self.exceptions.push(by_wwid()?),
            (["multipaths", "multipath"], "wwid") => value.clone_into(&mut self.disks.last_mut()?.wwid),
            (["multipaths", "multipath"], "alias") => self.disks.last_mut()?.alias = Some(value.to_owned()),
            (_, "vendor") if has_selector => {
                self.selector_of(sections)?.vendor = Some(Pattern::parse(value)?);
            }
            (_, "product") if has_selector => {
                self.selector_of(sections)?.product = Some(Pattern::parse(value)?);
            }
            (_, "user_friendly_names") if has_naming => {
                self.naming_of(sections)?.is_friendly = Some(boolean(value)?);
            }
            (_, "alias_prefix") if has_naming => self.naming_of(sections)?.prefix = Some(value.to_owned()),
            _ => _ = self.unused_keywords.insert(keyword.to_owned()),
        }
        Some(())
    }

    /// As in multipathd, an exception only lifts an entry of its own kind.
    pub fn is_blacklisted(&self, wwid: &str, disk: &DiskView) -> bool {
        let has = |list: &[Selector], is_by_wwid| {
            list.iter().any(|entry| entry.wwid.is_some() == is_by_wwid && entry.matches(wwid, disk))
        };

        [true, false]
            .into_iter()
            .any(|is_by_wwid| has(&self.blacklist, is_by_wwid) && !has(&self.exceptions, is_by_wwid))
    }

    /// The last alias that the files give to `wwid`.
    pub fn alias(&self, wwid: &str) -> Option<&str> {
        self.disks.iter().rev().filter(|disk| disk.wwid == wwid).find_map(|disk| disk.alias.as_deref())
    }

    /// The WWIDs that have `name` as their alias.
    pub fn wwids_with_alias(&self, name: &str) -> impl Iterator<Item = &str> {
        let candidates = self.disks.iter().filter(move |disk| disk.alias.as_deref() == Some(name));

        candidates.map(|disk| disk.wwid.as_str()).filter(move |wwid| self.alias(wwid) == Some(name))
    }

    /// The prefix of the disk's name, or `None` if it gets no user-friendly name.
    pub fn friendly_prefix(&self, wwid: &str, disk: &DiskView) -> Option<&str> {
        let own =
            self.disks.iter().rev().filter(|section| section.wwid == wwid).map(|section| &section.naming);
        let devices = self.devices.iter().rev().filter(|(selector, _)| selector.matches(wwid, disk));
        let by_precedence: Vec<&Naming> = own
            .chain([&self.overrides])
            .chain(devices.map(|(_, naming)| naming))
            .chain([&self.defaults])
            .collect();

        let is_friendly = by_precedence.iter().find_map(|naming| naming.is_friendly)?;
        is_friendly
            .then(|| by_precedence.into_iter().find_map(|naming| naming.prefix.as_deref()).unwrap_or("mpath"))
    }
}

fn is_section(name: &str) -> bool {
    [
        "defaults",
        "overrides",
        "blacklist",
        "blacklist_exceptions",
        "devices",
        "device",
        "multipaths",
        "multipath",
    ]
    .contains(&name)
}
