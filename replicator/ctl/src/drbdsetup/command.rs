//! The table of drbdsetup commands, with their arguments and descriptions.

use replicator_conf::options::{OptionKind, OptionSection, OptionUnit};

/// A positional argument. If `all` is allowed, it means every resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PositionalArgument {
    Minor,
    Resource,
    ResourceOrAll,
    Any,
    Volume,
    Disk,
    MetaDisk,
    MetaIndex,
    Local,
    Remote,
}

/// The kind of value that an option takes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum OptionArgument {
    Nothing,
    /// An address.
    Address,
    /// Any text. The code that uses it validates it.
    Text,
    Value(OptionKind),
}

/// A command.
#[derive(Clone, Copy, Debug)]
pub(super) struct DrbdsetupCommand {
    pub name: &'static str,
    pub arguments: &'static [PositionalArgument],
    /// Options specific to this command.
    pub own: &'static [(&'static str, OptionArgument)],
    /// The drbd.conf section whose options the command also accepts.
    pub section: Option<OptionSection>,
    pub about: &'static str,
}

impl DrbdsetupCommand {
    /// Whether the command changes the options of an existing object.
    pub fn is_change(&self) -> bool {
        self.name.ends_with("-options")
    }

    /// The command's options, in order.
    pub fn options(&self) -> impl Iterator<Item = (&'static str, OptionArgument)> + '_ {
        let section = self.section.map_or(&[][..], OptionSection::options);
        let changes = self.is_change();
        // These options apply only when the disk is attached.
        let counts = move |name: &str| !(changes && matches!(name, "size" | "max-bio-bvecs"));
        let more = section.iter().filter(move |spec| counts(spec.name));
        self.own.iter().copied().chain(more.map(|spec| (spec.name, OptionArgument::Value(spec.kind))))
    }
}

const YES_OR_NO: OptionArgument = OptionArgument::Value(OptionKind::Switch { default: false });
const SECTORS: OptionArgument =
    OptionArgument::Value(OptionKind::Number { min: 0, max: 1 << 41, default: 0, unit: OptionUnit::Sectors });
const STRIPES: OptionArgument =
    OptionArgument::Value(OptionKind::Number { min: 1, max: 1024, default: 1, unit: OptionUnit::One("") });
const STRIPE_KIB: OptionArgument = OptionArgument::Value(OptionKind::Number {
    min: 4,
    max: 16_777_216,
    default: 32,
    unit: OptionUnit::KibPerSecond,
});
const FORCE: &[(&str, OptionArgument)] = &[("force", YES_OR_NO)];
const DEFAULTS: &[(&str, OptionArgument)] = &[("set-defaults", OptionArgument::Nothing)];
const TIMEOUTS: &[(&str, OptionArgument)] = &[
    ("wfc-timeout", OptionArgument::Text),
    ("degr-wfc-timeout", OptionArgument::Text),
    ("outdated-wfc-timeout", OptionArgument::Text),
    ("wait-after-sb", OptionArgument::Text),
];

const fn command(
    name: &'static str,
    arguments: &'static [PositionalArgument],
    about: &'static str,
) -> DrbdsetupCommand {
    DrbdsetupCommand { name, arguments, own: &[], section: None, about }
}

const fn with(
    command: DrbdsetupCommand,
    own: &'static [(&'static str, OptionArgument)],
    section: Option<OptionSection>,
) -> DrbdsetupCommand {
    DrbdsetupCommand { own, section, ..command }
}

use PositionalArgument::{
    Any, Disk, Local, MetaDisk, MetaIndex, Minor, Remote, Resource, ResourceOrAll, Volume,
};

/// All commands.
pub(super) const COMMANDS: &[DrbdsetupCommand] = &[
    with(command("new-resource", &[Resource], "Makes a resource"), &[], Some(OptionSection::Options)),
    with(
        command("resource-options", &[Resource], "Changes options of a resource"),
        DEFAULTS,
        Some(OptionSection::Options),
    ),
    command("del-resource", &[Resource], "Takes a resource away that has no devices"),
    command("new-minor", &[Resource, Minor, Volume], "Makes a device"),
    command("del-minor", &[Minor], "Takes a device away that has no disk"),
    with(
        command("attach", &[Minor, Disk, MetaDisk, MetaIndex], "Gives a device its disk"),
        &[],
        Some(OptionSection::Disk),
    ),
    with(command("disk-options", &[Minor], "Changes options of a disk"), DEFAULTS, Some(OptionSection::Disk)),
    with(command("detach", &[Minor], "Takes a device its disk"), FORCE, None),
    with(
        command("connect", &[Resource, Local, Remote], "Connects a resource to its peer"),
        &[
            ("tentative", YES_OR_NO),
            ("discard-my-data", YES_OR_NO),
            ("alternate-address", OptionArgument::Address),
            ("alternate-peer-address", OptionArgument::Address),
        ],
        Some(OptionSection::Net),
    ),
    with(
        command("net-options", &[Local, Remote], "Changes options of a connection"),
        DEFAULTS,
        Some(OptionSection::Net),
    ),
    with(command("disconnect", &[Local, Remote], "Ends a connection"), FORCE, None),
    command("down", &[Resource], "Ends a resource with its devices and connection"),
    with(command("primary", &[Minor], "Makes a device writable here"), FORCE, None),
    command("secondary", &[Minor], "Leaves writing to the peer"),
    command("invalidate", &[Minor], "Copies all data from the peer"),
    command("invalidate-remote", &[Minor], "Copies all data to the peer"),
    command("outdate", &[Minor], "Says that the data here is outdated"),
    with(
        command("verify", &[Minor], "Compares the disks of both nodes"),
        &[("start", SECTORS), ("stop", SECTORS)],
        None,
    ),
    command("pause-sync", &[Minor], "Stops a resync for a while"),
    command("resume-sync", &[Minor], "Goes on with it"),
    command("suspend-io", &[Minor], "Keeps requests waiting"),
    command("resume-io", &[Minor], "Goes on with them"),
    with(
        command("resize", &[Minor], "Uses what the disks have grown by"),
        &[
            ("size", SECTORS),
            ("assume-peer-has-space", YES_OR_NO),
            ("assume-clean", YES_OR_NO),
            ("al-stripes", STRIPES),
            ("al-stripe-size-kB", STRIPE_KIB),
        ],
        None,
    ),
    command("check-resize", &[Minor], "Notes the disk's size, by which its metadata are found after it grew"),
    with(
        command("new-current-uuid", &[Minor], "Begins a new generation of the data"),
        &[("clear-bitmap", YES_OR_NO)],
        None,
    ),
    with(
        command("status", &[ResourceOrAll], "Says how resources are"),
        &[
            ("verbose", OptionArgument::Nothing),
            ("statistics", OptionArgument::Nothing),
            ("color", OptionArgument::Text),
        ],
        None,
    ),
    command("role", &[Minor], "Primary or Secondary, here and there"),
    command("state", &[Minor], "The same, by its old name"),
    command("cstate", &[Minor], "The connection's state"),
    command("dstate", &[Minor], "The disks' states"),
    command("sh-status", &[Any], "All states, for shells to evaluate"),
    with(
        command("show", &[Any], "Prints what was configured"),
        &[("show-defaults", OptionArgument::Nothing)],
        None,
    ),
    command("show-gi", &[Minor], "The generations of the data, explained"),
    command("get-gi", &[Minor], "The same in one line"),
    with(
        command("events2", &[ResourceOrAll], "Tells what there is, and then every change"),
        &[
            ("timestamps", OptionArgument::Nothing),
            ("statistics", OptionArgument::Nothing),
            ("now", OptionArgument::Nothing),
        ],
        None,
    ),
    command("events", &[Any], "The same in an older form"),
    with(command("wait-connect", &[Minor], "Waits for the peer"), TIMEOUTS, None),
    with(command("wait-sync", &[Minor], "Waits until both have the same data"), TIMEOUTS, None),
    command("udev", &[Minor], "Names of a device's links, for udev"),
];

/// Looks up a command by name.
pub(super) fn find(name: &str) -> Option<&'static DrbdsetupCommand> {
    COMMANDS.iter().find(|command| command.name == name)
}
