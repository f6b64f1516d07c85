//! The options of drbd.conf. One table ([`table`]) of names, types, ranges, defaults and units drives parsing, validation, help
//! and the typed options.

mod idle;
mod kind;
mod later;
mod table;

pub use idle::{IDLE, idle};
pub use kind::{Kind, Unit, WrongValue, number};
pub use later::{Later, later};
pub use table::*;

/// An option section of drbd.conf.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Section {
    /// `options`: the resource itself.
    Options,
    /// `net`
    Net,
    /// `disk`
    Disk,
    /// `startup`
    Startup,
    /// `handlers`
    Handlers,
    /// `proxy`
    Proxy,
}

impl Section {
    /// All sections, in the order in which drbdadm prints them.
    pub const ALL: [Section; 6] =
        [Section::Options, Section::Net, Section::Disk, Section::Startup, Section::Proxy, Section::Handlers];

    /// The keyword in drbd.conf.
    pub fn name(self) -> &'static str {
        match self {
            Section::Options => "options",
            Section::Net => "net",
            Section::Disk => "disk",
            Section::Startup => "startup",
            Section::Handlers => "handlers",
            Section::Proxy => "proxy",
        }
    }

    /// Its options.
    pub fn options(self) -> &'static [Spec] {
        match self {
            Section::Options => ResourceOptions::OPTIONS,
            Section::Net => NetOptions::OPTIONS,
            Section::Disk => DiskOptions::OPTIONS,
            Section::Startup => StartupOptions::OPTIONS,
            Section::Handlers => HANDLERS,
            Section::Proxy => PROXY,
        }
    }

    /// Looks up an option by its current or former name.
    pub fn option(self, name: &str) -> Option<&'static Spec> {
        let name = OLD_NAMES.iter().find(|(s, old, _)| *s == self && *old == name).map_or(name, |o| o.2);
        let gone = GONE.iter().filter(|gone| gone.section == self);
        self.options().iter().chain(gone).find(|spec| spec.name == name)
    }
}

/// The definition of an option.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spec {
    /// Its name in drbd.conf.
    pub name: &'static str,
    /// The section that it belongs to.
    pub section: Section,
    /// The type of its value.
    pub kind: Kind,
    /// The first release whose manual lists it; `8.3` means 8.3 or earlier.
    pub since: &'static str,
    /// Its description.
    pub about: &'static str,
}

/// The current option for a keyword of the old `syncer` section.
pub fn of_syncer(word: &str) -> Option<&'static Spec> {
    let (_, section, name) = SYNCER.iter().find(|(old, ..)| *old == word)?;
    section.option(name)
}

/// The keywords of the old `syncer` section.
pub(crate) fn syncer_words() -> Vec<&'static str> {
    SYNCER.iter().map(|(word, ..)| *word).collect()
}

/// The boolean option that `word` disables with a `no-` prefix.
pub fn negated(section: Section, word: &str) -> Option<&'static Spec> {
    let name = word.strip_prefix("no-").filter(|name| NEGATED.contains(name))?;
    section.option(name)
}

#[cfg(test)]
mod tests;
