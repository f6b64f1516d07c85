//! The table of drbdadm commands.

use replicator_formats::conf::options::OptionSection;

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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CommandAudience {
    Administrators,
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
    pub description: &'static str,
}

impl DrbdadmCommand {
    /// Whether the command changes the options of an existing object.
    pub fn is_change(&self) -> bool {
        self.name.ends_with("-options")
    }
}

const fn admin_command(name: &'static str, scope: CommandScope, description: &'static str) -> DrbdadmCommand {
    DrbdadmCommand {
        name,
        group: CommandAudience::Administrators,
        scope,
        section: None,
        flags: &[],
        description,
    }
}

const fn script_command(
    name: &'static str,
    scope: CommandScope,
    description: &'static str,
) -> DrbdadmCommand {
    DrbdadmCommand { group: CommandAudience::Scripts, ..admin_command(name, scope, description) }
}

const fn expert_command(
    name: &'static str,
    scope: CommandScope,
    description: &'static str,
) -> DrbdadmCommand {
    DrbdadmCommand { group: CommandAudience::Experts, ..admin_command(name, scope, description) }
}

const fn handler(name: &'static str, scope: CommandScope) -> DrbdadmCommand {
    DrbdadmCommand {
        group: CommandAudience::Handlers,
        ..admin_command(name, scope, "Run this handler as the node would")
    }
}

const fn with_options(
    command: DrbdadmCommand,
    section: Option<OptionSection>,
    flags: &'static [(&'static str, bool)],
) -> DrbdadmCommand {
    DrbdadmCommand { section, flags, ..command }
}

const FORCE: &[(&str, bool)] = &[("force", false)];
const DEFAULTS: &[(&str, bool)] = &[("set-defaults", false)];

use CommandScope::{AnyResources, File, OneVolume, Resources, Volumes};

pub(super) const COMMANDS: &[DrbdadmCommand] = &[
    with_options(
        admin_command("attach", Volumes, "Attach the backing disks"),
        Some(OptionSection::Disk),
        &[],
    ),
    with_options(
        admin_command("status", AnyResources, "Show the status of resources"),
        None,
        &[("verbose", false), ("statistics", false)],
    ),
    with_options(
        admin_command("disk-options", Volumes, "Change disk options"),
        Some(OptionSection::Disk),
        DEFAULTS,
    ),
    with_options(admin_command("detach", Volumes, "Detach the backing disks"), None, FORCE),
    with_options(
        admin_command("connect", Resources, "Connect resources to their peers"),
        Some(OptionSection::Net),
        &[("discard-my-data", false), ("tentative", false)],
    ),
    with_options(
        admin_command("net-options", Resources, "Change network options"),
        Some(OptionSection::Net),
        DEFAULTS,
    ),
    with_options(
        admin_command("disconnect", Resources, "Disconnect resources from their peers"),
        None,
        FORCE,
    ),
    admin_command("up", Volumes, "Create, attach and connect resources"),
    with_options(
        admin_command("resource-options", Resources, "Change resource options"),
        Some(OptionSection::Options),
        DEFAULTS,
    ),
    admin_command("down", Resources, "Disconnect, detach and delete resources"),
    with_options(
        admin_command("primary", Volumes, "Promote devices to primary, making them writable on this node"),
        None,
        &[("force", false), ("overwrite-data-of-peer", false)],
    ),
    admin_command("secondary", Volumes, "Demote devices to secondary"),
    admin_command("invalidate", Volumes, "Resync all data from the peer"),
    admin_command("invalidate-remote", Volumes, "Resync all data to the peer"),
    admin_command("outdate", Volumes, "Mark the local data as outdated"),
    with_options(
        admin_command("resize", Volumes, "Resize devices after their disks have grown"),
        None,
        &[("size", true), ("assume-peer-has-space", false), ("assume-clean", false)],
    ),
    with_options(
        admin_command("verify", Volumes, "Compare the disks of both nodes (online verification)"),
        None,
        &[("start", true), ("stop", true)],
    ),
    admin_command("pause-sync", Volumes, "Pause a resync"),
    admin_command("resume-sync", Volumes, "Resume a paused resync"),
    admin_command("adjust", Volumes, "Apply the configuration file to the running node"),
    admin_command("adjust-with-progress", Volumes, "Like adjust, for init scripts"),
    admin_command("wait-connect", Volumes, "Wait for the peer to connect"),
    admin_command("wait-sync", Volumes, "Wait until both nodes have the same data"),
    admin_command("wait-con-int", File, "Wait for all peers to connect, for init scripts"),
    admin_command("role", Volumes, "Show the local and peer roles (Primary or Secondary)"),
    admin_command("cstate", Volumes, "Show the connection state"),
    admin_command("dstate", Volumes, "Show the local and peer disk states"),
    admin_command("dump", AnyResources, "Print the configuration in normalized form"),
    admin_command("dump-xml", AnyResources, "Print the configuration as XML"),
    with_options(
        admin_command("create-md", Volumes, "Create metadata on the disks"),
        None,
        &[("force", false), ("max-peers", true)],
    ),
    with_options(
        admin_command("convert-md", Volumes, "Convert DRBD 9 metadata, keeping the data"),
        None,
        FORCE,
    ),
    admin_command("show-gi", Volumes, "Show the data generation identifiers, with explanations"),
    admin_command("get-gi", Volumes, "Show the data generation identifiers on one line"),
    with_options(admin_command("dump-md", Volumes, "Print the metadata as text"), None, FORCE),
    with_options(admin_command("wipe-md", Volumes, "Wipe the metadata from the disks"), None, FORCE),
    admin_command("apply-al", Volumes, "Apply the activity log to the bitmap after a crash"),
    admin_command("hidden-commands", File, "List all other commands"),
    script_command("sh-nop", File, "Check that the configuration is valid"),
    script_command("sh-resources", File, "Print resource names on one line"),
    script_command("sh-resource", Resources, "Print resource names, one per line"),
    script_command("sh-mod-parms", File, "Print the DRBD kernel module parameters"),
    script_command("sh-dev", Volumes, "Print device paths"),
    script_command("sh-udev", OneVolume, "Print a device's links, for udev"),
    script_command("sh-minor", Volumes, "Print minor numbers"),
    script_command("sh-ll-dev", Volumes, "Print backing disks"),
    script_command("sh-md-dev", Volumes, "Print metadata disks"),
    script_command("sh-md-idx", Volumes, "Print the location of the metadata on each metadata disk"),
    script_command("sh-ip", Volumes, "Print this node's addresses"),
    script_command("sh-lr-of", Resources, "Print the lower resources of stacked resources"),
    script_command("sh-b-pri", File, "Promote resources according to become-primary-on"),
    script_command("sh-status", File, "Print all states as shell variables"),
    script_command("proxy-up", Resources, "Not available: requires DRBD Proxy"),
    script_command("proxy-down", Resources, "Not available: requires DRBD Proxy"),
    script_command("new-resource", Resources, "Create resources without devices"),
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
    expert_command("sh-new-minor", Volumes, "Create the devices of a resource"),
    expert_command("new-minor", Volumes, "Create the devices of a resource"),
    expert_command("suspend-io", Volumes, "Suspend I/O"),
    expert_command("resume-io", Volumes, "Resume suspended I/O"),
    expert_command("set-gi", OneVolume, "Set the data generation identifiers"),
    with_options(
        expert_command("new-current-uuid", Volumes, "Start a new data generation"),
        None,
        &[("clear-bitmap", false)],
    ),
    expert_command("check-resize", Volumes, "Check whether disks grew while they were detached"),
];

/// Looks up a command by name.
pub(super) fn find(name: &str) -> Option<&'static DrbdadmCommand> {
    // DRBD 9 has a separate command for the resync options.
    let name = if name == "peer-device-options" { "disk-options" } else { name };
    COMMANDS.iter().find(|command| command.name == name)
}
