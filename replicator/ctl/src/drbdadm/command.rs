//! The table of drbdadm commands.

use replicator_conf::options::OptionSection;

/// What a command works on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommandScope {
    /// The whole configuration; names are ignored.
    File,
    /// The named resources, or all if none is named.
    AnyResources,
    /// The named resources.
    Resources,
    /// Resources or individual volumes.
    Volumes,
    /// Individual volumes only.
    OneVolume,
}

/// A command's intended audience.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommandAudience {
    People,
    Scripts,
    Handlers,
    Experts,
}

/// A command.
#[derive(Clone, Copy, Debug)]
pub(super) struct DrbdadmCommand {
    pub name: &'static str,
    pub group: CommandAudience,
    pub scope: CommandScope,
    /// The drbd.conf section whose options are passed to the backend.
    pub section: Option<OptionSection>,
    /// Additional backend options, and whether each requires a value.
    pub flags: &'static [(&'static str, bool)],
    pub about: &'static str,
}

impl DrbdadmCommand {
    /// Whether the command changes the options of an existing object.
    pub fn is_change(&self) -> bool {
        self.name.ends_with("-options")
    }
}

const fn people(name: &'static str, scope: CommandScope, about: &'static str) -> DrbdadmCommand {
    DrbdadmCommand { name, group: CommandAudience::People, scope, section: None, flags: &[], about }
}

const fn scripts(name: &'static str, scope: CommandScope, about: &'static str) -> DrbdadmCommand {
    DrbdadmCommand { group: CommandAudience::Scripts, ..people(name, scope, about) }
}

const fn experts(name: &'static str, scope: CommandScope, about: &'static str) -> DrbdadmCommand {
    DrbdadmCommand { group: CommandAudience::Experts, ..people(name, scope, about) }
}

const fn handler(name: &'static str, scope: CommandScope) -> DrbdadmCommand {
    DrbdadmCommand {
        group: CommandAudience::Handlers,
        ..people(name, scope, "Runs this handler as the node would")
    }
}

const fn with(
    command: DrbdadmCommand,
    section: Option<OptionSection>,
    flags: &'static [(&'static str, bool)],
) -> DrbdadmCommand {
    DrbdadmCommand { section, flags, ..command }
}

const FORCE: &[(&str, bool)] = &[("force", false)];
const DEFAULTS: &[(&str, bool)] = &[("set-defaults", false)];

use CommandScope::{AnyResources, File, OneVolume, Resources, Volumes};

/// All commands.
pub(super) const COMMANDS: &[DrbdadmCommand] = &[
    with(people("attach", Volumes, "Gives devices their disks"), Some(OptionSection::Disk), &[]),
    with(
        people("status", AnyResources, "Says how resources are"),
        None,
        &[("verbose", false), ("statistics", false)],
    ),
    with(people("disk-options", Volumes, "Changes options of disks"), Some(OptionSection::Disk), DEFAULTS),
    with(people("detach", Volumes, "Takes devices their disks"), None, FORCE),
    with(
        people("connect", Resources, "Connects resources to their peers"),
        Some(OptionSection::Net),
        &[("discard-my-data", false), ("tentative", false)],
    ),
    with(
        people("net-options", Resources, "Changes options of connections"),
        Some(OptionSection::Net),
        DEFAULTS,
    ),
    with(people("disconnect", Resources, "Ends connections"), None, FORCE),
    people("up", Volumes, "Makes resources, attaches and connects them"),
    with(
        people("resource-options", Resources, "Changes options of resources"),
        Some(OptionSection::Options),
        DEFAULTS,
    ),
    people("down", Resources, "Ends all of that"),
    with(
        people("primary", Volumes, "Makes devices writable here"),
        None,
        &[("force", false), ("overwrite-data-of-peer", false)],
    ),
    people("secondary", Volumes, "Leaves writing to the peer"),
    people("invalidate", Volumes, "Copies all data from the peer"),
    people("invalidate-remote", Volumes, "Copies all data to the peer"),
    people("outdate", Volumes, "Says that the data here is outdated"),
    with(
        people("resize", Volumes, "Uses what disks have grown by"),
        None,
        &[("size", true), ("assume-peer-has-space", false), ("assume-clean", false)],
    ),
    with(
        people("verify", Volumes, "Compares the disks of both nodes"),
        None,
        &[("start", true), ("stop", true)],
    ),
    people("pause-sync", Volumes, "Stops a resync for a while"),
    people("resume-sync", Volumes, "Goes on with it"),
    people("adjust", Volumes, "Brings the node to what the file says"),
    people("adjust-with-progress", Volumes, "The same, for start scripts"),
    people("wait-connect", Volumes, "Waits for the peer"),
    people("wait-con-int", File, "Waits for all peers, for start scripts"),
    people("role", Volumes, "Primary or Secondary, here and there"),
    people("cstate", Volumes, "The connection's state"),
    people("dstate", Volumes, "The disks' states"),
    people("dump", AnyResources, "Prints what the file says, in one form"),
    people("dump-xml", AnyResources, "The same as XML"),
    with(people("create-md", Volumes, "Makes metadata on disks"), None, FORCE),
    people("show-gi", Volumes, "The generations of the data, explained"),
    people("get-gi", Volumes, "The same in one line"),
    with(people("dump-md", Volumes, "Prints metadata as text"), None, FORCE),
    with(people("wipe-md", Volumes, "Takes metadata from disks"), None, FORCE),
    people("apply-al", Volumes, "Puts the activity log into the bitmap, after a crash"),
    people("hidden-commands", File, "Lists all other commands"),
    scripts("sh-nop", File, "Reads the file, and says whether it is right"),
    scripts("sh-resources", File, "Names of resources in one line"),
    scripts("sh-resource", Resources, "Names of resources, a line each"),
    scripts("sh-mod-parms", File, "Parameters of DRBD's kernel module"),
    scripts("sh-dev", Volumes, "Devices"),
    scripts("sh-udev", OneVolume, "Links of a device, for udev"),
    scripts("sh-minor", Volumes, "Minor numbers"),
    scripts("sh-ll-dev", Volumes, "Disks below"),
    scripts("sh-md-dev", Volumes, "Disks with metadata"),
    scripts("sh-md-idx", Volumes, "Where metadata is on them"),
    scripts("sh-ip", Volumes, "Addresses of this node"),
    scripts("sh-lr-of", Resources, "Resources below stacked ones"),
    scripts("sh-b-pri", File, "Makes primary what become-primary-on says"),
    scripts("sh-status", File, "All states, for shells to evaluate"),
    scripts("proxy-up", Resources, "Of DRBD Proxy, which is not here"),
    scripts("proxy-down", Resources, "Of DRBD Proxy, which is not here"),
    scripts("new-resource", Resources, "Makes resources without devices"),
    handler("before-resync-target", OneVolume),
    handler("after-resync-target", OneVolume),
    handler("before-resync-source", OneVolume),
    handler("pri-on-incon-degr", OneVolume),
    handler("pri-lost-after-sb", OneVolume),
    handler("fence-peer", Volumes),
    handler("unfence-peer", Volumes),
    handler("local-io-error", OneVolume),
    handler("pri-lost", OneVolume),
    handler("initial-split-brain", OneVolume),
    handler("split-brain", OneVolume),
    handler("out-of-sync", OneVolume),
    experts("sh-new-minor", Volumes, "Makes devices of a resource"),
    experts("new-minor", Volumes, "Makes devices of a resource"),
    experts("suspend-io", Volumes, "Keeps requests waiting"),
    experts("resume-io", Volumes, "Goes on with them"),
    experts("set-gi", OneVolume, "Sets the generations of the data"),
    with(
        experts("new-current-uuid", Volumes, "Begins a new generation of the data"),
        None,
        &[("clear-bitmap", false)],
    ),
    experts("check-resize", Volumes, "Finds out whether disks have grown while they were detached"),
];

/// Looks up a command by name.
pub(super) fn find(name: &str) -> Option<&'static DrbdadmCommand> {
    COMMANDS.iter().find(|command| command.name == name)
}
