//! The commands of `pcs`.

use ha_conf::rm::Operation;

use super::command_line::{ConfigHandlerFn, PcsCommandLine};
use super::{
    agent_catalog, auth, backup, cluster, cluster_setup, constraint_listing, constraints, create, groups,
    ops, quorum, relations, resource_config, resources, settings, status, stonith,
};
use crate::error::Result;
use crate::session::Session;

type ClusterHandlerFn = fn(&mut Session, &PcsCommandLine, &[String]) -> Result;

#[derive(Clone, Copy)]
pub enum PcsHandler {
    /// Changes the configuration.
    Change(ConfigHandlerFn),
    /// Reads the configuration.
    Show(ConfigHandlerFn),
    /// Sends requests to the cluster or the host.
    Request(ClusterHandlerFn),
    /// Runs a step on the cluster, and then changes the configuration.
    Prepared(ClusterHandlerFn, ConfigHandlerFn),
}

pub struct PcsCommand {
    /// The command's words. `|` separates synonyms.
    pub name: &'static str,
    /// The syntax of the arguments. The command accepts the options named here, and the options common to all commands with the same
    /// kind of handler.
    pub syntax: &'static str,
    /// The help text. Empty for an alias of another command.
    pub help: &'static str,
    pub run: PcsHandler,
}

const fn command(
    name: &'static str,
    syntax: &'static str,
    help: &'static str,
    run: PcsHandler,
) -> PcsCommand {
    PcsCommand { name, syntax, help, run }
}

pub static COMMANDS: &[PcsCommand] = &[
    command(
        "status",
        "[-f FILE] [--full] [--hide-inactive]",
        "Show nodes, resources and failures",
        PcsHandler::Request(status::all),
    ),
    command(
        "status xml",
        "[-f FILE]",
        "Show the status in the XML format of crm_mon",
        PcsHandler::Request(status::xml),
    ),
    command(
        "status resources",
        "[ID] [-f FILE] [--hide-inactive]",
        "Show where resources are running",
        PcsHandler::Request(status::resources),
    ),
    command(
        "status nodes",
        "",
        "Show which nodes are online, in standby or in maintenance",
        PcsHandler::Request(status::nodes),
    ),
    command("status cluster", "[-f FILE]", "", PcsHandler::Request(status::cluster)),
    command("config", "", "Show the entire configuration", PcsHandler::Show(resource_config::all)),
    command("config show", "", "", PcsHandler::Show(resource_config::all)),
    command(
        "config backup",
        "[FILE] [--force]",
        "Save cluster.conf and the cluster key in FILE.tar.bz2, or print that archive",
        PcsHandler::Request(backup::backup),
    ),
    command(
        "config restore",
        "[FILE] [--local]",
        "Restore a backup on all nodes, or only on this one; the cluster must be stopped",
        PcsHandler::Request(backup::restore),
    ),
    command(
        "cluster status",
        "[-f FILE]",
        "Show the quorum state and the nodes",
        PcsHandler::Request(status::cluster),
    ),
    command(
        "host auth",
        "[NODE [addr=ADDRESS]]... [-u USER] [-p PASSWORD]",
        "Log in to pcsd on the hosts, so that this host can set them up",
        PcsHandler::Request(auth::auth),
    ),
    command(
        "cluster auth",
        "[NODE...] [-u USER] [-p PASSWORD] [--force]",
        "",
        PcsHandler::Request(auth::auth),
    ),
    command(
        "cluster setup",
        "NAME (NODE [addr=ADDRESS]...)... [transport TYPE ...] [totem NAME=VALUE...] [quorum NAME=VALUE...] \
         [--start [--wait[=N]]] [--enable] [--force] [--name NAME] [--transport TYPE] [--token MS] [--token_coefficient MS] \
         [--join MS] [--consensus MS] [--miss_count_const N] [--fail_recv_const N] [--wait_for_all=0|1] \
         [--auto_tie_breaker=0|1] [--last_man_standing=0|1] [--last_man_standing_window=MS]",
        "Create a cluster: install a new key and cluster.conf on each node; --force destroys their existing clusters",
        PcsHandler::Request(cluster_setup::setup),
    ),
    command(
        "cluster destroy",
        "[--all] [--force]",
        "Leave the cluster, and remove its key and configuration from this node or all nodes",
        PcsHandler::Request(cluster_setup::destroy),
    ),
    command(
        "cluster enable",
        "[NODE...] [--all]",
        "Start plinthd at boot",
        PcsHandler::Request(cluster_setup::enable),
    ),
    command(
        "cluster disable",
        "[NODE...] [--all]",
        "Do not start plinthd at boot",
        PcsHandler::Request(cluster_setup::disable),
    ),
    command(
        "cluster sync",
        "",
        "Copy this node's cluster.conf and key to all nodes, and apply the file",
        PcsHandler::Request(cluster_setup::sync),
    ),
    command(
        "cluster node add",
        "NODE [addr=ADDRESS]... [--start [--wait[=N]]] [--enable] [--skip-offline]",
        "Add a node to the running cluster",
        PcsHandler::Request(cluster_setup::add_node),
    ),
    command(
        "cluster node remove|delete",
        "NODE... [--skip-offline | --force]",
        "Stop nodes, destroy their configuration, and remove them from the running cluster",
        PcsHandler::Request(cluster_setup::remove_nodes),
    ),
    command("cluster pcsd-status", "[NODE...]", "", PcsHandler::Request(auth::pcsd_status)),
    command(
        "status pcsd",
        "[NODE...]",
        "Show which nodes this host can command",
        PcsHandler::Request(auth::pcsd_status),
    ),
    command("status corosync", "", "Show the members and their votes", PcsHandler::Request(quorum::members)),
    command(
        "status nodes corosync",
        "",
        "Show which nodes are members",
        PcsHandler::Request(quorum::corosync_nodes),
    ),
    command("status nodes both", "", "", PcsHandler::Request(quorum::all_nodes)),
    command("status quorum", "", "", PcsHandler::Request(quorum::status)),
    command("quorum", "", "", PcsHandler::Show(quorum::config)),
    command("quorum config", "", "Show the quorum options and the witness", PcsHandler::Show(quorum::config)),
    command(
        "quorum update",
        "NAME=VALUE...",
        "Set auto_tie_breaker, last_man_standing, last_man_standing_window or wait_for_all",
        PcsHandler::Change(quorum::update),
    ),
    command(
        "quorum expected-votes",
        "VOTES",
        "Set the running cluster's expected votes; only do so if the missing nodes are powered off",
        PcsHandler::Request(quorum::set_expected_votes),
    ),
    command("quorum status", "", "Show the votes and the members", PcsHandler::Request(quorum::status)),
    command(
        "quorum device add",
        "model net host=HOST [algorithm=ffsplit|lms] [port=PORT] [tls=on|required]",
        "Make a host outside the cluster its witness",
        PcsHandler::Request(quorum::add_device),
    ),
    command(
        "quorum device remove|delete",
        "",
        "Remove the witness",
        PcsHandler::Request(quorum::remove_device),
    ),
    command(
        "quorum device status",
        "[--full]",
        "Show the state of the witness or quorum disk",
        PcsHandler::Request(quorum::device_status),
    ),
    command(
        "qdevice setup model",
        "net [--enable] [--start]",
        "Prepare this host to be a witness",
        PcsHandler::Request(quorum::setup_witness),
    ),
    command(
        "qdevice start",
        "net",
        "Start plinthd on this witness",
        PcsHandler::Request(quorum::start_witness),
    ),
    command(
        "qdevice enable",
        "net",
        "Start plinthd on this witness at boot",
        PcsHandler::Request(quorum::enable_witness),
    ),
    command(
        "qdevice status",
        "net [CLUSTER] [--full]",
        "Show the clusters that this witness serves",
        PcsHandler::Request(quorum::witness_status),
    ),
    command(
        "cluster start",
        "[NODE...] [--all] [--wait[=N]]",
        "Start plinthd and join the cluster; other nodes need pcsd or root's ssh",
        PcsHandler::Request(cluster::start),
    ),
    command(
        "cluster stop",
        "[NODE...] [--all] [--force] [--wait[=N]]",
        "Stop this node's services, and leave the cluster",
        PcsHandler::Request(cluster::stop),
    ),
    command(
        "cluster cib",
        "[FILE] [--config] [-f FILE]",
        "Print cluster.conf, or save a copy for use with -f",
        PcsHandler::Request(cluster::cib),
    ),
    command(
        "cluster cib-push",
        "FILE [--config | diff-against=ORIGINAL]",
        "Apply a copy to the cluster; with diff-against, apply only the changes made to the copy",
        PcsHandler::Change(cluster::push),
    ),
    command(
        "cluster verify",
        "[--full]",
        "Check the configuration for errors",
        PcsHandler::Show(cluster::verify),
    ),
    command(
        "cluster corosync",
        "[NODE]",
        "Describe the cluster in the format of corosync.conf",
        PcsHandler::Request(cluster::corosync),
    ),
    command("cluster config", "", "Show the cluster's name and nodes", PcsHandler::Show(cluster::config)),
    command("cluster config show", "", "", PcsHandler::Show(cluster::config)),
    command("cluster standby", "[NODE... | --all]", "", PcsHandler::Change(settings::standby)),
    command("cluster unstandby", "[NODE... | --all]", "", PcsHandler::Change(settings::unstandby)),
    command(
        "node standby",
        "[NODE... | --all]",
        "Put nodes in standby, so that they run no resources",
        PcsHandler::Change(settings::standby),
    ),
    command(
        "node unstandby",
        "[NODE... | --all]",
        "Take nodes out of standby",
        PcsHandler::Change(settings::unstandby),
    ),
    command(
        "node maintenance",
        "[NODE... | --all]",
        "Put nodes in maintenance mode, so that nothing is started or stopped on them",
        PcsHandler::Change(settings::maintenance),
    ),
    command(
        "node unmaintenance",
        "[NODE... | --all]",
        "Take nodes out of maintenance mode",
        PcsHandler::Change(settings::unmaintenance),
    ),
    command(
        "node attribute",
        "[NODE [NAME=VALUE...]]",
        "Show or set permanent node attributes; an empty value removes one",
        PcsHandler::Change(settings::attributes),
    ),
    command("property", "[--all | --defaults]", "", PcsHandler::Show(settings::all_properties)),
    command(
        "property config|list|show",
        "[NAME... | --all | --defaults]",
        "Show cluster properties",
        PcsHandler::Show(settings::properties),
    ),
    command(
        "property defaults",
        "[NAME...]",
        "Show the defaults of cluster properties",
        PcsHandler::Show(settings::property_defaults),
    ),
    command("property set", "NAME=VALUE...", "Set cluster properties", PcsHandler::Change(settings::set)),
    command(
        "property unset",
        "NAME...",
        "Reset cluster properties to their defaults",
        PcsHandler::Change(settings::unset),
    ),
    command("resource", "[-f FILE] [--hide-inactive]", "", PcsHandler::Request(status::all_resources)),
    command(
        "resource status",
        "[ID] [-f FILE] [--hide-inactive]",
        "Show where resources are running",
        PcsHandler::Request(status::resources),
    ),
    command(
        "resource config",
        "[ID...]",
        "Show the configuration of resources",
        PcsHandler::Show(resource_config::resources),
    ),
    command("resource show", "[ID...] [-f FILE] [--full]", "", PcsHandler::Request(status::show)),
    command(
        "resource standards",
        "",
        "List the agent standards",
        PcsHandler::Request(agent_catalog::standards),
    ),
    command(
        "resource providers",
        "",
        "List the OCF providers on this host",
        PcsHandler::Request(agent_catalog::providers),
    ),
    command(
        "resource agents",
        "[STANDARD[:PROVIDER]]",
        "List agent names",
        PcsHandler::Request(agent_catalog::agents),
    ),
    command(
        "resource list",
        "[FILTER] [--nodesc]",
        "List agents with their descriptions",
        PcsHandler::Request(agent_catalog::list),
    ),
    command(
        "resource describe",
        "AGENT [--full]",
        "Show an agent's parameters and operations",
        PcsHandler::Request(agent_catalog::describe),
    ),
    command(
        "resource create",
        "ID AGENT [NAME=VALUE...] [op ACTION NAME=VALUE...]... [meta NAME=VALUE...] \
         [clone|promotable [ID] [NAME=VALUE...]] [--group GROUP [--before ID | --after ID]] \
         [--disabled] [--no-default-ops] [--future]",
        "Create a primitive",
        PcsHandler::Change(create::create),
    ),
    command(
        "resource update",
        "ID [NAME=VALUE...] [op ACTION NAME=VALUE...]... [meta NAME=VALUE...]",
        "Change a resource; an empty value removes the option",
        PcsHandler::Change(create::update),
    ),
    command(
        "resource meta",
        "ID NAME=VALUE...",
        "Change a resource's meta attributes",
        PcsHandler::Change(resources::meta),
    ),
    command(
        "resource delete|remove",
        "ID...",
        "Stop resources, and delete them with their constraints",
        PcsHandler::Prepared(resources::stop_before_delete, resources::delete),
    ),
    command("resource enable", "ID...", "Allow resources to start", PcsHandler::Change(resources::enable)),
    command(
        "resource disable",
        "ID... [--safe [--no-strict]]",
        "Stop resources; --safe refuses if other resources would stop or, unless --no-strict, move",
        PcsHandler::Prepared(resources::check_safe_disable, resources::disable),
    ),
    command(
        "resource safe-disable",
        "ID... [--no-strict]",
        "Same as resource disable --safe; --force skips the check",
        PcsHandler::Prepared(resources::check_unless_forced, resources::disable),
    ),
    command(
        "resource debug-start",
        "ID [--full]",
        "Start a primitive on this node, unless it may be active on another; --full shows the agent's input",
        PcsHandler::Request(|session, line, args| resources::debug(session, line, args, Operation::Start)),
    ),
    command(
        "resource debug-stop",
        "ID [--full]",
        "Stop a primitive on this node",
        PcsHandler::Request(|session, line, args| resources::debug(session, line, args, Operation::Stop)),
    ),
    command(
        "resource debug-monitor",
        "ID [--full]",
        "Check a primitive on this node, and exit with the agent's code",
        PcsHandler::Request(|session, line, args| resources::debug(session, line, args, Operation::Monitor)),
    ),
    command(
        "resource relations",
        "ID [--full]",
        "Show the groups, clones and ordering constraints that lead to other resources",
        PcsHandler::Show(relations::show),
    ),
    command(
        "resource manage",
        "ID... [--monitor]",
        "Return resources to cluster control",
        PcsHandler::Change(resources::manage),
    ),
    command(
        "resource unmanage",
        "ID... [--monitor]",
        "Prevent the cluster from starting or stopping resources; --monitor also disables monitoring",
        PcsHandler::Change(resources::unmanage),
    ),
    command(
        "resource restart",
        "ID [--wait[=N]] [--dry-run]",
        "Restart a resource on its current nodes",
        PcsHandler::Request(resources::restart),
    ),
    command(
        "resource move",
        "ID [NODE] [--promoted] [--wait[=N]] [--dry-run]",
        "Move a resource without leaving a constraint",
        PcsHandler::Request(resources::relocate),
    ),
    command(
        "resource move-with-constraint",
        "ID [NODE] [lifetime=DURATION] [--promoted]",
        "Move a resource with a constraint that remains until it is cleared or expires",
        PcsHandler::Change(resources::pin),
    ),
    command(
        "resource ban",
        "ID [NODE] [lifetime=DURATION] [--promoted]",
        "Ban a resource from a node with a constraint that remains until it is cleared or expires",
        PcsHandler::Change(resources::ban),
    ),
    command(
        "resource clear",
        "ID [NODE] [--promoted] [--expired]",
        "Remove the constraints created by move-with-constraint and ban",
        PcsHandler::Change(resources::clear),
    ),
    command(
        "resource cleanup|refresh",
        "[ID] [node=NODE] [--node NODE] [--wait[=N]] [--dry-run] [--force]",
        "Clear resource failures, and report the result",
        PcsHandler::Request(resources::cleanup),
    ),
    command(
        "resource failcount show",
        "[ID] [node=NODE]",
        "Show the fail counts of resources",
        PcsHandler::Request(status::failcounts),
    ),
    command("resource failcount", "[ID] [node=NODE]", "", PcsHandler::Request(status::failcounts)),
    command("resource failcount reset", "[ID] [node=NODE]", "", PcsHandler::Request(resources::cleanup)),
    command(
        "resource op add",
        "ID ACTION [NAME=VALUE...]",
        "Add an operation to a resource",
        PcsHandler::Change(ops::add),
    ),
    command(
        "resource op delete|remove",
        "ID ACTION [NAME=VALUE...] | OP-ID",
        "Remove an operation from a resource",
        PcsHandler::Change(ops::remove),
    ),
    command(
        "resource op defaults",
        "[config | update NAME=VALUE...]",
        "Show or set the default timeout and on-fail of operations",
        PcsHandler::Change(settings::op_defaults),
    ),
    command(
        "resource defaults",
        "[config | update NAME=VALUE...]",
        "Show or set the default meta attributes of resources",
        PcsHandler::Change(settings::defaults),
    ),
    command("resource group list", "", "List groups and their members", PcsHandler::Show(groups::list)),
    command(
        "resource group add",
        "GROUP ID... [--before ID | --after ID]",
        "Add primitives to a group, creating it if necessary",
        PcsHandler::Change(groups::add),
    ),
    command(
        "resource group delete|remove",
        "GROUP [ID...]",
        "Remove resources from a group",
        PcsHandler::Change(groups::remove),
    ),
    command(
        "resource ungroup",
        "GROUP [ID...]",
        "Same as resource group remove",
        PcsHandler::Change(groups::remove),
    ),
    command(
        "resource clone",
        "ID [CLONE] [meta] [NAME=VALUE...]",
        "Run a resource on several nodes",
        PcsHandler::Change(groups::clone),
    ),
    command(
        "resource promotable",
        "ID [CLONE] [meta] [NAME=VALUE...]",
        "Run a resource on several nodes, and promote some of its instances",
        PcsHandler::Change(groups::promotable),
    ),
    command(
        "resource master",
        "[CLONE] ID [NAME=VALUE...]",
        "Same as resource promotable, in the syntax of pcs 0.9",
        PcsHandler::Change(groups::master),
    ),
    command(
        "resource unclone",
        "ID",
        "Turn a clone back into a single resource",
        PcsHandler::Change(groups::unclone),
    ),
    command("constraint", "[--full] [--all]", "", PcsHandler::Show(constraint_listing::all)),
    command(
        "constraint config|list|show",
        "[--full] [--all]",
        "List all constraints; --full adds their IDs, and --all includes expired ones",
        PcsHandler::Show(constraint_listing::all),
    ),
    command(
        "constraint ref",
        "ID...",
        "List the constraints that refer to a resource",
        PcsHandler::Show(constraint_listing::references),
    ),
    command(
        "constraint delete|remove",
        "CONSTRAINT...",
        "Remove constraints",
        PcsHandler::Change(constraints::remove),
    ),
    command(
        "constraint location",
        "ID prefers|avoids NODE[=SCORE]... | ID rule [NAME=VALUE...] EXPRESSION [--full] [--all]",
        "Make a resource prefer or avoid nodes, by name or by their attributes",
        PcsHandler::Change(constraints::location),
    ),
    command(
        "constraint location add",
        "CONSTRAINT ID NODE SCORE [role=ROLE]",
        "Add a location constraint with a given ID",
        PcsHandler::Change(constraints::add_location),
    ),
    command(
        "constraint location config|list|show",
        "[resources [ID...]] [--full] [--all]",
        "List location constraints",
        PcsHandler::Show(constraint_listing::locations),
    ),
    command(
        "constraint location delete|remove",
        "CONSTRAINT...",
        "",
        PcsHandler::Change(constraints::remove),
    ),
    command("constraint colocation", "[--full]", "", PcsHandler::Show(constraint_listing::colocations)),
    command(
        "constraint colocation config|list|show",
        "[--full]",
        "List colocation constraints",
        PcsHandler::Show(constraint_listing::colocations),
    ),
    command(
        "constraint colocation add",
        "[ROLE] ID with [ROLE] OTHER [SCORE] [NAME=VALUE...]",
        "Run a resource on the same node as another",
        PcsHandler::Change(constraints::colocation),
    ),
    command(
        "constraint colocation set",
        "ID... [NAME=VALUE...] [set ID... [NAME=VALUE...]]... [setoptions NAME=VALUE...]",
        "Run each resource on the same node as the previous one",
        PcsHandler::Change(constraints::colocation_set),
    ),
    command(
        "constraint colocation delete|remove",
        "ID OTHER",
        "Remove the colocation of two resources",
        PcsHandler::Change(constraints::remove_colocation),
    ),
    command(
        "constraint order",
        "[ACTION] FIRST then [ACTION] ID [NAME=VALUE...] [--full]",
        "Start a resource after FIRST, and stop it before FIRST",
        PcsHandler::Change(constraints::order),
    ),
    command(
        "constraint order set",
        "ID... [NAME=VALUE...] [set ID... [NAME=VALUE...]]... [setoptions NAME=VALUE...]",
        "Start each resource after the previous one",
        PcsHandler::Change(constraints::order_set),
    ),
    command(
        "constraint order config|list|show",
        "[--full]",
        "List ordering constraints",
        PcsHandler::Show(constraint_listing::orders),
    ),
    command(
        "constraint order delete|remove",
        "ID...",
        "Remove all ordering constraints of these resources",
        PcsHandler::Change(constraints::remove_orders),
    ),
    command("stonith", "", "", PcsHandler::Show(stonith::all)),
    command(
        "stonith status",
        "[NAME]",
        "List fence devices and the nodes that they fence",
        PcsHandler::Show(stonith::status),
    ),
    command(
        "stonith config|show",
        "[NAME...] [--full]",
        "Show the configuration of fence devices",
        PcsHandler::Show(resource_config::devices),
    ),
    command(
        "stonith list",
        "[FILTER] [--nodesc]",
        "List fence agents",
        PcsHandler::Request(agent_catalog::fence_agents),
    ),
    command(
        "stonith describe",
        "AGENT [--full]",
        "Show a fence agent's parameters",
        PcsHandler::Request(agent_catalog::describe_fence_agent),
    ),
    command(
        "stonith create",
        "NAME AGENT [NAME=VALUE...] [meta provides=unfencing]",
        "Create a fence device for the nodes in pcmk_host_list or pcmk_host_map (default: all nodes)",
        PcsHandler::Change(stonith::create),
    ),
    command(
        "stonith update",
        "NAME NAME=VALUE...",
        "Change a fence device",
        PcsHandler::Change(stonith::update),
    ),
    command("stonith delete|remove", "NAME...", "Delete fence devices", PcsHandler::Change(stonith::delete)),
    command("stonith level", "", "", PcsHandler::Show(stonith::levels)),
    command(
        "stonith level config",
        "",
        "Show the order in which fence devices are tried",
        PcsHandler::Show(stonith::levels),
    ),
    command(
        "stonith level add",
        "LEVEL NODE NAME...",
        "Add a fencing level; if any of its devices fails, the next level is tried",
        PcsHandler::Change(stonith::add_level),
    ),
    command(
        "stonith level delete|remove",
        "LEVEL [[target] NODE]",
        "Remove a fencing level",
        PcsHandler::Change(stonith::remove_level),
    ),
    command(
        "stonith level clear",
        "[[target] NODE]",
        "Remove all fencing levels",
        PcsHandler::Change(stonith::clear_levels),
    ),
    command(
        "stonith level verify",
        "",
        "Check that the devices of all fencing levels exist",
        PcsHandler::Show(stonith::verify_levels),
    ),
    command("stonith history", "", "", PcsHandler::Request(stonith::all_history)),
    command(
        "stonith history show",
        "[NODE]",
        "List the finished and pending fences",
        PcsHandler::Request(stonith::history),
    ),
    command(
        "stonith history cleanup",
        "[NODE]",
        "Clear the finished fences from the history",
        PcsHandler::Request(stonith::clear_history),
    ),
    command(
        "stonith history update",
        "",
        "Same as stonith history show, because all members have the same history",
        PcsHandler::Request(stonith::all_history),
    ),
    command(
        "stonith cleanup|refresh",
        "[NAME] [node=NODE] [--node NODE]",
        "Same as resource cleanup",
        PcsHandler::Request(resources::cleanup),
    ),
    command("stonith fence", "NODE", "Fence a node immediately", PcsHandler::Request(stonith::fence)),
    command(
        "stonith confirm",
        "NODE [--force]",
        "Confirm that a node is powered off",
        PcsHandler::Request(stonith::confirm),
    ),
];
