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

const fn admin_command(name: &'static str, scope: CommandScope, about: &'static str) -> DrbdadmCommand {
    DrbdadmCommand { name, group: CommandAudience::People, scope, section: None, flags: &[], about }
}

const fn scripts(name: &'static str, scope: CommandScope, about: &'static str) -> DrbdadmCommand {
    DrbdadmCommand { group: CommandAudience::Scripts, ..admin_command(name, scope, about) }
}

const fn expert_command(name: &'static str, scope: CommandScope, about: &'static str) -> DrbdadmCommand {
    DrbdadmCommand { group: CommandAudience::Experts, ..admin_command(name, scope, about) }
}

const fn handler(name: &'static str, scope: CommandScope) -> DrbdadmCommand {
    DrbdadmCommand {
        group: CommandAudience::Handlers,
        ..admin_command(name, scope, "Runs this handler as the node would")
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
    with(admin_command("attach", Volumes, "Gives devices their disks"), Some(OptionSection::Disk), &[]),
    with(
        admin_command("status", AnyResources, "Says how resources are"),
        None,
        &[("verbose", false), ("statistics", false)],
    ),
    with(
        admin_command("disk-options", Volumes, "Changes options of disks"),
        Some(OptionSection::Disk),
        DEFAULTS,
    ),
    with(admin_command("detach", Volumes, "Takes devices their disks"), None, FORCE),
    with(
        admin_command("connect", Resources, "Connects resources to their peers"),
        Some(OptionSection::Net),
        &[("discard-my-data", false), ("tentative", false)],
    ),
    with(
        admin_command("net-options", Resources, "Changes options of connections"),
        Some(OptionSection::Net),
        DEFAULTS,
    ),
    with(admin_command("disconnect", Resources, "Ends connections"), None, FORCE),
    admin_command("up", Volumes, "Makes resources, attaches and connects them"),
    with(
        admin_command("resource-options", Resources, "Changes options of resources"),
        Some(OptionSection::Options),
        DEFAULTS,
    ),
    admin_command("down", Resources, "Ends all of that"),
    with(
        admin_command("primary", Volumes, "Makes devices writable here"),
        None,
        &[("force", false), ("overwrite-data-of-peer", false)],
    ),
    admin_command("secondary", Volumes, "Leaves writing to the peer"),
    admin_command("invalidate", Volumes, "Copies all data from the peer"),
    admin_command("invalidate-remote", Volumes, "Copies all data to the peer"),
    admin_command("outdate", Volumes, "Says that the data here is outdated"),
    with(
        admin_command("resize", Volumes, "Uses what disks have grown by"),
        None,
        &[("size", true), ("assume-peer-has-space", false), ("assume-clean", false)],
    ),
    with(
        admin_command("verify", Volumes, "Compares the disks of both nodes"),
        None,
        &[("start", true), ("stop", true)],
    ),
    admin_command("pause-sync", Volumes, "Stops a resync for a while"),
    admin_command("resume-sync", Volumes, "Goes on with it"),
    admin_command("adjust", Volumes, "Brings the node to what the file says"),
    admin_command("adjust-with-progress", Volumes, "The same, for start scripts"),
    admin_command("wait-connect", Volumes, "Waits for the peer"),
    admin_command("wait-con-int", File, "Waits for all peers, for start scripts"),
    admin_command("role", Volumes, "Primary or Secondary, here and there"),
    admin_command("cstate", Volumes, "The connection's state"),
    admin_command("dstate", Volumes, "The disks' states"),
    admin_command("dump", AnyResources, "Prints what the file says, in one form"),
    admin_command("dump-xml", AnyResources, "The same as XML"),
    with(admin_command("create-md", Volumes, "Makes metadata on disks"), None, FORCE),
    admin_command("show-gi", Volumes, "The generations of the data, explained"),
    admin_command("get-gi", Volumes, "The same in one line"),
    with(admin_command("dump-md", Volumes, "Prints metadata as text"), None, FORCE),
    with(admin_command("wipe-md", Volumes, "Takes metadata from disks"), None, FORCE),
    admin_command("apply-al", Volumes, "Puts the activity log into the bitmap, after a crash"),
    admin_command("hidden-commands", File, "Lists all other commands"),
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
    expert_command("sh-new-minor", Volumes, "Makes devices of a resource"),
    expert_command("new-minor", Volumes, "Makes devices of a resource"),
    expert_command("suspend-io", Volumes, "Keeps requests waiting"),
    expert_command("resume-io", Volumes, "Goes on with them"),
    expert_command("set-gi", OneVolume, "Sets the generations of the data"),
    with(
        expert_command("new-current-uuid", Volumes, "Begins a new generation of the data"),
        None,
        &[("clear-bitmap", false)],
    ),
    expert_command("check-resize", Volumes, "Finds out whether disks have grown while they were detached"),
];

/// Looks up a command by name.
pub(super) fn find(name: &str) -> Option<&'static DrbdadmCommand> {
    COMMANDS.iter().find(|command| command.name == name)
}
