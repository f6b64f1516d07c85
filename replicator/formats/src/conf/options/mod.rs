//! The options of drbd.conf. One table ([`table`]) of names, types, ranges, defaults and units drives parsing, validation, help
//! and the typed options.

mod drbd9;
mod ignored;
mod table;
mod value;

pub(crate) use drbd9::AUTO_PROMOTE_TIMEOUT_TENTHS_DEFAULT;
pub use drbd9::{AUTO_PROMOTE_TIMEOUT_TENTHS_MAX, Drbd9Keyword, find_keyword};
pub use ignored::{IGNORED_OPTIONS, ignored_reason};
pub use table::*;
pub use value::{InvalidOptionValue, OptionKind, OptionUnit, number};

/// An option section of drbd.conf.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OptionSection {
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

impl OptionSection {
    /// All sections, in the order in which drbdadm prints them.
    pub const ALL: [OptionSection; 6] = [
        OptionSection::Options,
        OptionSection::Net,
        OptionSection::Disk,
        OptionSection::Startup,
        OptionSection::Proxy,
        OptionSection::Handlers,
    ];

    /// The keyword in drbd.conf.
    pub fn name(self) -> &'static str {
        match self {
            OptionSection::Options => "options",
            OptionSection::Net => "net",
            OptionSection::Disk => "disk",
            OptionSection::Startup => "startup",
            OptionSection::Handlers => "handlers",
            OptionSection::Proxy => "proxy",
        }
    }

    /// Its options.
    pub fn options(self) -> &'static [OptionSpec] {
        match self {
            OptionSection::Options => ResourceOptions::OPTIONS,
            OptionSection::Net => NetOptions::OPTIONS,
            OptionSection::Disk => DiskOptions::OPTIONS,
            OptionSection::Startup => StartupOptions::OPTIONS,
            OptionSection::Handlers => HANDLERS,
            OptionSection::Proxy => PROXY,
        }
    }

    /// Looks up an option by its current or former name.
    pub fn option(self, name: &str) -> Option<&'static OptionSpec> {
        let name = OLD_NAMES.iter().find(|(s, old, _)| *s == self && *old == name).map_or(name, |o| o.2);
        let others =
            OBSOLETE_OPTIONS.iter().chain(drbd9::RETAINED_OPTIONS).filter(|spec| spec.section == self);
        self.options().iter().chain(others).find(|spec| spec.name == name)
    }
}

/// The definition of an option.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct OptionSpec {
    /// Its name in drbd.conf.
    pub name: &'static str,
    /// The section that it belongs to.
    pub section: OptionSection,
    /// The type of its value.
    pub kind: OptionKind,
    /// The first release whose manual lists it; `8.3` means 8.3 or earlier.
    pub since: &'static str,
    /// Its description.
    pub description: &'static str,
}

impl OptionSpec {
    /// Whether only DRBD 9 has this option, so that drbdsetup does not accept it.
    pub fn is_drbd9_only(&self) -> bool {
        drbd9::RETAINED_OPTIONS.contains(self)
    }
}

/// Returns the option that has replaced a keyword of the old `syncer` section.
pub fn from_syncer_keyword(word: &str) -> Option<&'static OptionSpec> {
    let (_, section, name) = SYNCER.iter().find(|(old, ..)| *old == word)?;
    section.option(name)
}

/// The keywords of the old `syncer` section.
pub(crate) fn syncer_keywords() -> Vec<&'static str> {
    SYNCER.iter().map(|(word, ..)| *word).collect()
}

/// If `word` is the `no-` form of a boolean option, returns that option.
pub fn negated(section: OptionSection, word: &str) -> Option<&'static OptionSpec> {
    let name = word.strip_prefix("no-").filter(|name| NEGATED.contains(name))?;
    section.option(name)
}

#[cfg(test)]
mod tests;
