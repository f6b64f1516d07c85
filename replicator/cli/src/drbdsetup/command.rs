//! The table of drbdsetup commands, with their arguments and descriptions.

use replicator_formats::conf::options::{OptionKind, OptionSection, OptionUnit};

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
    Flag,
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
    pub specific_options: &'static [(&'static str, OptionArgument)],
    /// The drbd.conf section whose options the command also accepts.
    pub section: Option<OptionSection>,
    pub description: &'static str,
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

        // `attach` accepts these options, but `disk-options` cannot change them.
        let is_accepted = move |name: &str| !(changes && matches!(name, "size" | "max-bio-bvecs"));
        let section_specs = section.iter().filter(move |spec| is_accepted(spec.name));
        self.specific_options
            .iter()
            .copied()
            .chain(section_specs.map(|spec| (spec.name, OptionArgument::Value(spec.kind))))
    }
}

const YES_OR_NO: OptionArgument = OptionArgument::Value(OptionKind::Boolean { default: false });
const SECTORS: OptionArgument =
    OptionArgument::Value(OptionKind::Number { min: 0, max: 1 << 41, default: 0, unit: OptionUnit::Sectors });
const STRIPES: OptionArgument =
    OptionArgument::Value(OptionKind::Number { min: 1, max: 1024, default: 1, unit: OptionUnit::Count("") });
const STRIPE_KIB: OptionArgument = OptionArgument::Value(OptionKind::Number {
    min: 4,
    max: 16_777_216,
    default: 32,
    unit: OptionUnit::KibPerSecond,
});
const FORCE: &[(&str, OptionArgument)] = &[("force", YES_OR_NO)];
const DEFAULTS: &[(&str, OptionArgument)] = &[("set-defaults", OptionArgument::Flag)];
const TIMEOUTS: &[(&str, OptionArgument)] = &[
    ("wfc-timeout", OptionArgument::Text),
    ("degr-wfc-timeout", OptionArgument::Text),
    ("outdated-wfc-timeout", OptionArgument::Text),
    ("wait-after-sb", OptionArgument::Text),
];

const fn command(
    name: &'static str,
    arguments: &'static [PositionalArgument],
    description: &'static str,
) -> DrbdsetupCommand {
    DrbdsetupCommand { name, arguments, specific_options: &[], section: None, description }
}

const fn with_options(
    command: DrbdsetupCommand,
    specific_options: &'static [(&'static str, OptionArgument)],
    section: Option<OptionSection>,
) -> DrbdsetupCommand {
    DrbdsetupCommand { specific_options, section, ..command }
}

use PositionalArgument::{
    Any, Disk, Local, MetaDisk, MetaIndex, Minor, Remote, Resource, ResourceOrAll, Volume,
};

pub(super) const COMMANDS: &[DrbdsetupCommand] = &[
    with_options(
        command("new-resource", &[Resource], "Create a resource"),
        &[],
        Some(OptionSection::Options),
    ),
    with_options(
        command("resource-options", &[Resource], "Change a resource's options"),
        DEFAULTS,
        Some(OptionSection::Options),
    ),
    command("del-resource", &[Resource], "Delete a resource that has no devices"),
    command("new-minor", &[Resource, Minor, Volume], "Create a device"),
    command("del-minor", &[Minor], "Delete a diskless device"),
    with_options(
        command("attach", &[Minor, Disk, MetaDisk, MetaIndex], "Attach a backing disk to a device"),
        &[],
        Some(OptionSection::Disk),
    ),
    with_options(
        command("disk-options", &[Minor], "Change a disk's options"),
        DEFAULTS,
        Some(OptionSection::Disk),
    ),
    with_options(command("detach", &[Minor], "Detach a device's backing disk"), FORCE, None),
    with_options(
        command("connect", &[Resource, Local, Remote], "Connect a resource to its peer"),
        &[
            ("tentative", YES_OR_NO),
            ("discard-my-data", YES_OR_NO),
            ("alternate-address", OptionArgument::Address),
            ("alternate-peer-address", OptionArgument::Address),
        ],
        Some(OptionSection::Net),
    ),
    with_options(
        command("net-options", &[Local, Remote], "Change a connection's options"),
        DEFAULTS,
        Some(OptionSection::Net),
    ),
    with_options(command("disconnect", &[Local, Remote], "Close a connection"), FORCE, None),
    command("down", &[Resource], "Take down a resource with its devices and connection"),
    with_options(
        command("primary", &[Minor], "Promote a device to primary, making it writable on this node"),
        FORCE,
        None,
    ),
    command("secondary", &[Minor], "Demote a device to secondary"),
    command("invalidate", &[Minor], "Resync all data from the peer"),
    command("invalidate-remote", &[Minor], "Resync all data to the peer"),
    command("outdate", &[Minor], "Mark the local data as outdated"),
    with_options(
        command("verify", &[Minor], "Compare the disks of both nodes (online verification)"),
        &[("start", SECTORS), ("stop", SECTORS)],
        None,
    ),
    command("pause-sync", &[Minor], "Pause a resync"),
    command("resume-sync", &[Minor], "Resume a paused resync"),
    command("suspend-io", &[Minor], "Suspend I/O"),
    command("resume-io", &[Minor], "Resume suspended I/O"),
    with_options(
        command("resize", &[Minor], "Resize a device after its disks have grown"),
        &[
            ("size", SECTORS),
            ("assume-peer-has-space", YES_OR_NO),
            ("assume-clean", YES_OR_NO),
            ("al-stripes", STRIPES),
            ("al-stripe-size-kB", STRIPE_KIB),
        ],
        None,
    ),
    command(
        "check-resize",
        &[Minor],
        "Record the disk's size, so that its metadata can be found after it grows",
    ),
    with_options(
        command("new-current-uuid", &[Minor], "Start a new data generation"),
        &[("clear-bitmap", YES_OR_NO)],
        None,
    ),
    with_options(
        command("status", &[ResourceOrAll], "Show the status of resources"),
        &[
            ("verbose", OptionArgument::Flag),
            ("statistics", OptionArgument::Flag),
            ("color", OptionArgument::Text),
        ],
        None,
    ),
    command("role", &[Minor], "Show the local and peer roles (Primary or Secondary)"),
    command("state", &[Minor], "Deprecated alias for role"),
    command("cstate", &[Minor], "Show the connection state"),
    command("dstate", &[Minor], "Show the local and peer disk states"),
    command("sh-status", &[Any], "Print all states as shell variables"),
    with_options(
        command("show", &[Any], "Print the running configuration"),
        &[("show-defaults", OptionArgument::Flag)],
        None,
    ),
    command("show-gi", &[Minor], "Show the data generation identifiers, with explanations"),
    command("get-gi", &[Minor], "Show the data generation identifiers on one line"),
    with_options(
        command("events2", &[ResourceOrAll], "Print the current state, and then every change"),
        &[
            ("timestamps", OptionArgument::Flag),
            ("statistics", OptionArgument::Flag),
            ("now", OptionArgument::Flag),
            ("full", OptionArgument::Flag),
            ("poll", OptionArgument::Flag),
        ],
        None,
    ),
    command("events", &[Any], "Like events2, in an older format"),
    with_options(command("wait-connect", &[Minor], "Wait for the peer to connect"), TIMEOUTS, None),
    with_options(command("wait-sync", &[Minor], "Wait until both nodes are in sync"), TIMEOUTS, None),
    command("udev", &[Minor], "Print the names of a device's links, for udev"),
];

/// The options that come from DRBD 9. `xml-help` omits them, because it describes the interface of 8.4.
pub(super) const DRBD9_OPTIONS: [&str; 2] = ["full", "poll"];

/// Looks up a command by name.
pub(super) fn find(name: &str) -> Option<&'static DrbdsetupCommand> {
    COMMANDS.iter().find(|command| command.name == name)
}

impl PositionalArgument {
    /// An argument's name in messages.
    pub fn name(self) -> &'static str {
        match self {
            PositionalArgument::Minor => "minor",
            PositionalArgument::Resource => "resource",
            PositionalArgument::ResourceOrAll => "resource|all",
            PositionalArgument::Any => "resource|minor|all",
            PositionalArgument::Volume => "volume",
            PositionalArgument::Disk => "lower_dev",
            PositionalArgument::MetaDisk => "meta_data_dev",
            PositionalArgument::MetaIndex => "meta_data_index",
            PositionalArgument::Local => "local_addr",
            PositionalArgument::Remote => "remote_addr",
        }
    }
}
