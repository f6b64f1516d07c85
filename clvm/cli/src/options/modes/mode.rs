//! The definition of a mode, and the parts that the mode tables share.

use crate::options::parse::ParsedArgs;

/// Options that every mode accepts. The session reads them: they select settings, devices, units and the test mode.
pub const SESSION_OPTIONS: &str =
    "commandprofile config devices devicesfile driverloaded help longhelp profile test units version";

/// Options that a mode accepts without reading them.
#[derive(Clone, Copy, Debug)]
pub struct IgnoredOptions {
    /// The keys of the options, separated by spaces.
    pub options: &'static str,
    /// The accepted arguments. If the list is empty, any argument is accepted.
    pub values: &'static [&'static str],
    /// Why it is safe to ignore the options.
    pub reason: &'static str,
}

pub(super) const fn ignore(options: &'static str, reason: &'static str) -> IgnoredOptions {
    IgnoredOptions { options, values: &[], reason }
}

pub(super) const fn only(
    options: &'static str,
    values: &'static [&'static str],
    reason: &'static str,
) -> IgnoredOptions {
    IgnoredOptions { options, values, reason }
}

/// One form of a command.
#[derive(Clone, Copy, Debug)]
pub struct CommandMode {
    /// The name of the command, followed by a description if the command has several modes.
    pub name: &'static str,
    /// Whether a command line has this form. The first matching mode is selected.
    pub(super) matches: fn(&ParsedArgs) -> bool,
    /// Options whose only effect is to select this mode.
    selectors: &'static str,
    /// Options that the command reads in this mode, as space-separated lists.
    pub read: &'static [&'static str],
    ignores: &'static [IgnoredOptions],
    /// The maximum number of operands. Extra operands are rejected, because the command would ignore them.
    pub max_operands: usize,
}

/// Creates a mode that matches every command line, unless [`CommandMode::when`] restricts it.
pub(super) const fn mode(name: &'static str, read: &'static [&'static str]) -> CommandMode {
    CommandMode { name, matches: |_| true, selectors: "", read, ignores: &[], max_operands: usize::MAX }
}

/// Options that apply only to volumes of type `mirror`. Every mode accepts them, because the type is not always known from the command
/// line, and each image of a raid has its own persistent log.
const MIRROR_LOG_OPTIONS: &str = "corelog mirrorlog";

/// Options that cannot change the result of a mode that does not list them. Each entry starts with a prefix of the modes' names.
#[rustfmt::skip]
const HARMLESS_OPTIONS: &[(&str, IgnoredOptions)] = &[
    ("", NO_BACKUP),
    ("lvcreate", ignore("maxrecoveryrate minrecoveryrate", "the volume is not a raid")),
    ("lvcreate", ignore("nosync regionsize", "the volume has no images")),
    ("lvcreate", ignore("poolmetadataspare", "no pool is created")),
    ("lvcreate", only("mirrors", &["0"], "the volume has no images")),
    ("lvcreate", only("errorwhenfull", &["n"], "no pool is created")),
    ("lvc", only("stripes", &["1"], "the result is not striped")),
    ("lvc", ignore("stripesize", "there is only one stripe")),
    ("lvconvert", only("readahead", &["auto"], "use lvchange")),
    ("lvconvert --merge", ignore("alloc regionsize", "no extents are allocated")),
    ("lvconvert --s", ignore("alloc regionsize", "no extents are allocated")),
    ("lvconvert to a thin", ignore("regionsize", "the volume gets no images")),
    ("lvreduce", ignore("alloc nosync stripes stripesize", "no extents are allocated")),
    ("lvs", only("configreport", &["lv"], "there is only one report")),
    ("pvs", only("configreport", &["pv"], "there is only one report")),
    ("vgs", only("configreport", &["vg"], "there is only one report")),
    ("pvmove --abort", ignore("alloc atomic", "no move is started")),
    ("vgreduce --removemissing", ignore("all", "only missing PVs are removed")),
];

fn contains(list: &str, key: &str) -> bool {
    list.split_whitespace().any(|listed| listed == key)
}

impl CommandMode {
    pub(super) const fn when(self, matches: fn(&ParsedArgs) -> bool) -> CommandMode {
        CommandMode { matches, ..self }
    }

    pub(super) const fn selected_by(self, selectors: &'static str) -> CommandMode {
        CommandMode { selectors, ..self }
    }

    pub(super) const fn ignoring(self, ignores: &'static [IgnoredOptions]) -> CommandMode {
        CommandMode { ignores, ..self }
    }

    pub(super) const fn operands(self, max_operands: usize) -> CommandMode {
        CommandMode { max_operands, ..self }
    }

    /// Whether the command reads the option in this mode.
    pub fn reads(&self, key: &str) -> bool {
        contains(SESSION_OPTIONS, key) || self.read.iter().any(|list| contains(list, key))
    }

    /// The entry that allows this mode to ignore the option.
    pub fn ignored(&self, key: &str) -> Option<&IgnoredOptions> {
        self.ignores.iter().find(|ignored| contains(ignored.options, key))
    }

    /// Whether the mode accepts the option for at least one value of its argument.
    pub fn lists(&self, key: &str) -> bool {
        self.reads(key) || contains(self.selectors, key) || self.ignored(key).is_some()
    }

    /// Whether the mode accepts the option with this argument.
    pub fn accepts(&self, key: &str, value: &str) -> bool {
        match self.ignored(key) {
            Some(ignored) => ignored.values.is_empty() || ignored.values.contains(&value),
            None => self.lists(key) || contains(MIRROR_LOG_OPTIONS, key) || self.is_harmless(key, value),
        }
    }

    fn is_harmless(&self, key: &str, value: &str) -> bool {
        HARMLESS_OPTIONS.iter().any(|(prefix, IgnoredOptions { options, values, .. })| {
            self.name.starts_with(prefix)
                && contains(options, key)
                && (values.is_empty() || values.contains(&value))
        })
    }
}

pub(super) const NO_BACKUP: IgnoredOptions = ignore("autobackup", "the metadata is not changed");
pub(super) const NO_WRITE: IgnoredOptions = ignore("readonly", "the metadata is not changed");
pub(super) const NOT_ACTIVATED: IgnoredOptions =
    ignore("activationmode ignoreactivationskip partial", "no inactive volume is activated");
pub(super) const ACTIVATION: &str = "activate activationmode ignoreactivationskip partial refresh select";

/// Whether `-a` activates volumes.
pub(super) fn activates(args: &ParsedArgs) -> bool {
    args.value("activate").is_some_and(|value| !value.ends_with(['n', '0']))
}
