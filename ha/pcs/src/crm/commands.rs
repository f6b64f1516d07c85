//! The commands of `crm`.

use super::{cluster, configure, constraint_listing, corosync, define, operate, shadow, show};
use crate::attempt::CommandAttempt;
use crate::error::{Error, Result};
use crate::session::Session;

#[derive(Clone, Copy)]
pub enum CrmHandler {
    /// Changes the configuration.
    Change(fn(&mut CommandAttempt, &[String]) -> Result),
    /// Reads the configuration.
    Show(fn(&mut CommandAttempt, &[String]) -> Result),
    /// Like `Show`, but the output goes to the file that the first argument names.
    Save(fn(&mut CommandAttempt, &[String]) -> Result),
    /// Sends requests to the cluster or the host.
    Request(fn(&mut Session, &[String]) -> Result),
}

pub struct CrmCommand {
    pub level: &'static str,
    /// The command's names, separated by `|`.
    pub names: &'static str,
    syntax: &'static str,
    pub help: &'static str,
    pub run: CrmHandler,
}

impl CrmCommand {
    pub fn usage(&self) -> String {
        ["crm", self.level, self.names, self.syntax].join(" ").replace("  ", " ").trim_end().into()
    }

    /// Turns a usage error into a message that shows the command's syntax.
    pub fn with_usage_message(&self, result: Result) -> Result {
        result.map_err(
            |error| if error == Error::Usage { format!("syntax: {}", self.usage()).into() } else { error },
        )
    }
}

const fn command(
    level: &'static str,
    names: &'static str,
    syntax: &'static str,
    help: &'static str,
    run: CrmHandler,
) -> CrmCommand {
    CrmCommand { level, names, syntax, help, run }
}

pub static COMMANDS: &[CrmCommand] = &[
    command(
        "",
        "status",
        "[full]",
        "Show the status of nodes and resources",
        CrmHandler::Request(operate::status),
    ),
    command("", "verify", "", "Check the configuration for errors", CrmHandler::Show(configure::verify)),
    command(
        "maintenance",
        "on",
        "[ID]",
        "Put the cluster or one resource in maintenance mode",
        CrmHandler::Change(|attempt, args| operate::cluster_maintenance(attempt, args, true)),
    ),
    command(
        "maintenance",
        "off",
        "[ID]",
        "Take the cluster or one resource out of maintenance mode",
        CrmHandler::Change(|attempt, args| operate::cluster_maintenance(attempt, args, false)),
    ),
    command(
        "maintenance",
        "action",
        "ID start|stop|monitor",
        "Run a primitive's agent on this node; a start is refused if it may be active on another",
        CrmHandler::Request(operate::action),
    ),
    command(
        "cib",
        "new",
        "NAME",
        "Copy the configuration to a shadow, and work on that",
        CrmHandler::Request(shadow::new),
    ),
    command(
        "cib",
        "use",
        "[NAME|live]",
        "Work on a shadow, or on the cluster's configuration",
        CrmHandler::Request(shadow::select),
    ),
    command(
        "cib",
        "commit",
        "[NAME]",
        "Apply a shadow's changes to the cluster",
        CrmHandler::Request(shadow::commit),
    ),
    command("cib", "reset", "NAME", "Discard a shadow's changes", CrmHandler::Request(shadow::reset)),
    command("cib", "delete", "NAME", "Delete a shadow", CrmHandler::Request(shadow::delete)),
    command("cib", "list", "", "List this node's shadows", CrmHandler::Request(shadow::list)),
    command(
        "corosync",
        "show",
        "",
        "Describe the cluster in the format of corosync.conf",
        CrmHandler::Request(corosync::show),
    ),
    command(
        "corosync",
        "status",
        "[ring|quorum]",
        "Show the links to the other nodes, or the votes",
        CrmHandler::Request(corosync::status),
    ),
    command(
        "configure",
        "show",
        "[ID | type:KIND]...",
        "Show the configuration as crm statements",
        CrmHandler::Show(show::show),
    ),
    command(
        "configure",
        "save",
        "FILE [ID | type:KIND]...",
        "Write what show prints to a file, for load",
        CrmHandler::Save(|attempt, args| show::show(attempt, args.get(1..).ok_or(Error::Usage)?)),
    ),
    command(
        "configure",
        "verify",
        "",
        "Check the configuration for errors",
        CrmHandler::Show(configure::verify),
    ),
    command(
        "configure",
        "get_property|get-property",
        "NAME...",
        "Show the values of cluster properties",
        CrmHandler::Show(configure::property),
    ),
    command(
        "configure",
        "primitive",
        "ID [CLASS:[PROVIDER:]]AGENT [params NAME=VALUE...] [meta NAME=VALUE...] \
         [op ACTION NAME=VALUE...]...",
        "Create a resource, or a fence device if the class is stonith",
        CrmHandler::Change(|attempt, args| define::new(attempt, "primitive", args)),
    ),
    command(
        "configure",
        "group",
        "ID MEMBER... [meta NAME=VALUE...]",
        "Create a group of primitives that run on the same node and start in order",
        CrmHandler::Change(|attempt, args| define::new(attempt, "group", args)),
    ),
    command(
        "configure",
        "clone",
        "ID RESOURCE [meta NAME=VALUE...]",
        "Run a resource on several nodes",
        CrmHandler::Change(|attempt, args| define::new(attempt, "clone", args)),
    ),
    command(
        "configure",
        "ms|master",
        "ID RESOURCE [meta NAME=VALUE...]",
        "Run a resource on several nodes, and promote some of its instances",
        CrmHandler::Change(|attempt, args| define::new(attempt, "ms", args)),
    ),
    command(
        "configure",
        "location",
        "ID RESOURCE [role=ROLE] SCORE: NODE | ID RESOURCE rule SCORE: EXPRESSION [rule ...]",
        "Set a resource's preference for a node",
        CrmHandler::Change(|attempt, args| define::new(attempt, "location", args)),
    ),
    command(
        "configure",
        "colocation|collocation",
        "ID SCORE: RESOURCE[:ROLE] OTHER[:ROLE]",
        "Run a resource on the same node as another",
        CrmHandler::Change(|attempt, args| define::new(attempt, "colocation", args)),
    ),
    command(
        "configure",
        "order",
        "ID [KIND:] FIRST[:ACTION] THEN[:ACTION]... [symmetrical=false]",
        "Start each resource after the previous one",
        CrmHandler::Change(|attempt, args| define::new(attempt, "order", args)),
    ),
    command(
        "configure",
        "property",
        "NAME=VALUE...",
        "Set cluster properties",
        CrmHandler::Change(|attempt, args| define::new(attempt, "property", args)),
    ),
    command(
        "configure",
        "rsc_defaults",
        "NAME=VALUE...",
        "Set the default meta attributes of resources",
        CrmHandler::Change(|attempt, args| define::new(attempt, "rsc_defaults", args)),
    ),
    command(
        "configure",
        "op_defaults",
        "NAME=VALUE...",
        "Set the default timeout and on-fail of operations",
        CrmHandler::Change(|attempt, args| define::new(attempt, "op_defaults", args)),
    ),
    command(
        "configure",
        "node",
        "[NUMBER:] NODE [attributes NAME=VALUE...]",
        "Set a node's permanent attributes, including standby and maintenance",
        CrmHandler::Change(|attempt, args| define::new(attempt, "node", args)),
    ),
    command(
        "configure",
        "fencing_topology",
        "[NODE:] DEVICE[,DEVICE]...",
        "Set the order in which fence devices are tried",
        CrmHandler::Change(|attempt, args| define::new(attempt, "fencing_topology", args)),
    ),
    command(
        "configure",
        "monitor",
        "ID[:ROLE] INTERVAL[:TIMEOUT]",
        "Add a monitor operation to a primitive",
        CrmHandler::Change(configure::monitor),
    ),
    command(
        "configure",
        "modgroup",
        "GROUP add ID [after|before MEMBER] | GROUP remove ID",
        "Add or remove a group member",
        CrmHandler::Change(configure::modgroup),
    ),
    command(
        "configure",
        "rename",
        "ID NEW",
        "Rename a resource or a constraint",
        CrmHandler::Change(configure::rename),
    ),
    command(
        "configure",
        "delete|rm",
        "ID...",
        "Delete objects; the members of a deleted group or clone are kept",
        CrmHandler::Change(configure::delete),
    ),
    command(
        "configure",
        "erase",
        "",
        "Delete all Pacemaker-style resources and constraints",
        CrmHandler::Change(configure::erase),
    ),
    command(
        "configure",
        "load",
        "update|replace FILE",
        "Load statements in the format that show prints; - reads standard input",
        CrmHandler::Change(configure::load),
    ),
    command(
        "resource",
        "status|show|list|locate",
        "[ID...]",
        "Show where resources are running",
        CrmHandler::Request(operate::resources),
    ),
    command(
        "resource",
        "start",
        "ID...",
        "Allow resources to start",
        CrmHandler::Change(|attempt, args| operate::target(attempt, args, "Started")),
    ),
    command(
        "resource",
        "stop",
        "ID...",
        "Stop resources",
        CrmHandler::Change(|attempt, args| operate::target(attempt, args, "Stopped")),
    ),
    command(
        "resource",
        "promote",
        "ID",
        "Allow instances of a clone to be promoted",
        CrmHandler::Change(|attempt, args| operate::target(attempt, args, "Promoted")),
    ),
    command(
        "resource",
        "demote",
        "ID",
        "Demote all instances of a clone",
        CrmHandler::Change(|attempt, args| operate::target(attempt, args, "Unpromoted")),
    ),
    command(
        "resource",
        "manage",
        "ID...",
        "Return resources to cluster control",
        CrmHandler::Change(|attempt, args| {
            operate::set_meta_recursively(attempt, args, "is-managed", "true")
        }),
    ),
    command(
        "resource",
        "unmanage",
        "ID...",
        "Prevent the cluster from starting or stopping resources",
        CrmHandler::Change(|attempt, args| {
            operate::set_meta_recursively(attempt, args, "is-managed", "false")
        }),
    ),
    command(
        "resource",
        "maintenance",
        "ID [on|off]",
        "Put a resource in maintenance mode, in which the cluster neither starts nor stops it",
        CrmHandler::Change(operate::maintenance),
    ),
    command(
        "resource",
        "restart",
        "ID...",
        "Restart resources on their current nodes",
        CrmHandler::Request(operate::restart),
    ),
    command(
        "resource",
        "move|migrate",
        "ID [NODE] [LIFETIME] [force]",
        "Move a resource with a constraint that remains until it is cleared or expires",
        CrmHandler::Change(operate::pin),
    ),
    command(
        "resource",
        "ban",
        "ID [NODE] [LIFETIME] [force]",
        "Ban a resource from a node with a constraint that remains until it is cleared or expires",
        CrmHandler::Change(operate::ban),
    ),
    command(
        "resource",
        "clear|unmove|unmigrate|unban",
        "ID",
        "Remove the constraints created by move and ban",
        CrmHandler::Change(operate::clear),
    ),
    command(
        "resource",
        "cleanup|refresh|reprobe",
        "[ID] [NODE]",
        "Clear resource failures, and report the result",
        CrmHandler::Request(operate::cleanup),
    ),
    command(
        "resource",
        "constraints",
        "ID",
        "Show a resource's location and colocation constraints",
        CrmHandler::Show(constraint_listing::show),
    ),
    command(
        "resource",
        "failcount",
        "ID show|delete NODE",
        "Show or clear a resource's fail count on a node",
        CrmHandler::Request(operate::failcount),
    ),
    command(
        "resource",
        "meta",
        "ID set NAME VALUE | ID delete|show NAME",
        "Set, delete or show a meta attribute",
        CrmHandler::Change(|attempt, args| operate::attribute(attempt, args, true)),
    ),
    command(
        "resource",
        "param",
        "ID set NAME VALUE | ID delete|show NAME",
        "Set, delete or show a parameter",
        CrmHandler::Change(|attempt, args| operate::attribute(attempt, args, false)),
    ),
    command(
        "node",
        "standby",
        "[NODE...]",
        "Put nodes in standby, so that they run no resources",
        CrmHandler::Change(|attempt, args| operate::node(attempt, args, "standby", true)),
    ),
    command(
        "node",
        "online",
        "[NODE...]",
        "Take nodes out of standby",
        CrmHandler::Change(|attempt, args| operate::node(attempt, args, "standby", false)),
    ),
    command(
        "node",
        "maintenance",
        "[NODE...]",
        "Put nodes in maintenance mode, so that nothing is started or stopped on them",
        CrmHandler::Change(|attempt, args| operate::node(attempt, args, "maintenance", true)),
    ),
    command(
        "node",
        "ready",
        "[NODE...]",
        "Take nodes out of maintenance mode",
        CrmHandler::Change(|attempt, args| operate::node(attempt, args, "maintenance", false)),
    ),
    command("node", "show|list|status", "", "List the nodes and their modes", CrmHandler::Show(show::nodes)),
    command(
        "node",
        "attribute",
        "NODE set NAME VALUE | NODE delete|show NAME",
        "Set, delete or show a permanent node attribute",
        CrmHandler::Change(operate::node_attribute),
    ),
    command(
        "node",
        "status-attr",
        "NODE set NAME VALUE | NODE delete|show NAME",
        "Set, delete or show a transient node attribute",
        CrmHandler::Request(operate::transient_attribute),
    ),
    command("node", "fence", "NODE", "Fence a node immediately", CrmHandler::Request(operate::fence)),
    command(
        "node",
        "clearstate",
        "NODE",
        "Confirm that a node is powered off",
        CrmHandler::Request(operate::confirm),
    ),
    command("ra", "classes", "", "List the agent classes", CrmHandler::Request(operate::classes)),
    command(
        "ra",
        "list",
        "CLASS [PROVIDER]",
        "List the agents of a class",
        CrmHandler::Request(operate::agents),
    ),
    command(
        "ra",
        "providers",
        "AGENT",
        "List the providers that have this OCF agent",
        CrmHandler::Request(operate::providers),
    ),
    command(
        "ra",
        "info|meta",
        "[CLASS:[PROVIDER:]]AGENT",
        "Show an agent's parameters and operations",
        CrmHandler::Request(operate::describe),
    ),
    command(
        "cluster",
        "init",
        "[-y] [-n NAME] [-N NODE]... [-A ADDRESS] [--qnetd-hostname HOST] | csync2",
        "Create, enable and start a cluster of this host and the other nodes",
        CrmHandler::Request(cluster::init),
    ),
    command(
        "cluster",
        "join",
        "[-y] -c NODE",
        "Add this host to the cluster of NODE",
        CrmHandler::Request(cluster::join),
    ),
    command(
        "cluster",
        "remove",
        "[-y] NODE",
        "Stop a node, destroy its configuration, and remove it from the cluster",
        CrmHandler::Request(cluster::remove),
    ),
    command(
        "cluster",
        "start",
        "[NODE... | --all]",
        "Start plinthd and join the cluster",
        CrmHandler::Request(cluster::start),
    ),
    command(
        "cluster",
        "stop",
        "[NODE... | --all]",
        "Stop the services, and leave the cluster",
        CrmHandler::Request(cluster::stop),
    ),
    command(
        "cluster",
        "enable",
        "[NODE... | --all]",
        "Start plinthd at boot",
        CrmHandler::Request(|session, args| cluster::enable(session, args, true)),
    ),
    command(
        "cluster",
        "disable",
        "[NODE... | --all]",
        "Do not start plinthd at boot",
        CrmHandler::Request(|session, args| cluster::enable(session, args, false)),
    ),
    command(
        "cluster",
        "run",
        "COMMAND [NODE...]",
        "Run a shell command on all nodes, or on these nodes",
        CrmHandler::Request(cluster::run),
    ),
    command(
        "cluster",
        "copy",
        "FILE [NODE...]",
        "Copy a file to all other nodes, or to these nodes",
        CrmHandler::Request(cluster::copy),
    ),
    command(
        "cluster",
        "status",
        "",
        "Show the status of nodes and resources",
        CrmHandler::Request(operate::status),
    ),
];
