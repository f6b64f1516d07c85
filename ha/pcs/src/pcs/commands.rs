//! The commands of `pcs`.

use super::command_line::PcsCommandLine;
use super::{
    agent_catalog, cluster, constraint_listing, constraints, create, groups, ops, resource_config, resources,
    settings, status, stonith,
};
use crate::attempt::CommandAttempt;
use crate::error::Result;
use crate::session::Session;

pub type ConfigHandlerFn = fn(&mut CommandAttempt, &PcsCommandLine, &[String]) -> Result;
type ClusterHandlerFn = fn(&mut Session, &PcsCommandLine, &[String]) -> Result;

#[derive(Clone, Copy)]
pub enum PcsHandler {
    /// Changes the configuration.
    Change(ConfigHandlerFn),
    /// Reads the configuration.
    Show(ConfigHandlerFn),
    /// Sends requests to the cluster or the host.
    Ask(ClusterHandlerFn),
    /// Runs a step on the cluster, and then changes the configuration.
    Prepared(ClusterHandlerFn, ConfigHandlerFn),
}

pub struct PcsCommand {
    /// The command's words. `|` separates synonyms.
    pub words: &'static str,
    /// The syntax of the arguments. The command accepts the options named here, and those common to its kind.
    pub takes: &'static str,
    /// The help text. Empty for an alias of another command.
    pub about: &'static str,
    pub run: PcsHandler,
}

const fn command(
    words: &'static str,
    takes: &'static str,
    about: &'static str,
    run: PcsHandler,
) -> PcsCommand {
    PcsCommand { words, takes, about, run }
}

pub static COMMANDS: &[PcsCommand] = &[
    command(
        "status",
        "[-f FILE] [--full] [--hide-inactive]",
        "nodes, resources and failures",
        PcsHandler::Ask(status::all),
    ),
    command("status xml", "[-f FILE]", "the same as crm_mon's XML", PcsHandler::Ask(status::xml)),
    command(
        "status resources",
        "[ID] [-f FILE] [--hide-inactive]",
        "where resources run",
        PcsHandler::Ask(status::resources),
    ),
    command(
        "status nodes",
        "",
        "which nodes are online, in standby or in maintenance",
        PcsHandler::Ask(status::nodes),
    ),
    command("status cluster", "[-f FILE]", "", PcsHandler::Ask(status::cluster)),
    command("config", "", "all that is configured", PcsHandler::Show(resource_config::all)),
    command("config show", "", "", PcsHandler::Show(resource_config::all)),
    command("cluster status", "[-f FILE]", "quorum, and the nodes", PcsHandler::Ask(status::cluster)),
    command(
        "cluster start",
        "[NODE...] [--all] [--wait[=N]]",
        "this node joins its cluster; others are reached by ssh",
        PcsHandler::Ask(cluster::start),
    ),
    command(
        "cluster stop",
        "[NODE...] [--all] [--force] [--wait[=N]]",
        "this node gives up its services, and leaves; others are reached by ssh",
        PcsHandler::Ask(cluster::stop),
    ),
    command(
        "cluster cib",
        "[FILE] [--config] [-f FILE]",
        "prints cluster.conf, or copies it for -f",
        PcsHandler::Ask(cluster::cib),
    ),
    command(
        "cluster cib-push",
        "FILE [--config | diff-against=ORIGINAL]",
        "makes the copy valid; with diff-against, only what was changed in it",
        PcsHandler::Change(cluster::push),
    ),
    command(
        "cluster verify",
        "[--full]",
        "says what is wrong in the configuration",
        PcsHandler::Show(cluster::verify),
    ),
    command("cluster config", "", "its name and its nodes", PcsHandler::Show(cluster::config)),
    command("cluster config show", "", "", PcsHandler::Show(cluster::config)),
    command("cluster standby", "[NODE... | --all]", "", PcsHandler::Change(settings::standby)),
    command("cluster unstandby", "[NODE... | --all]", "", PcsHandler::Change(settings::unstandby)),
    command(
        "node standby",
        "[NODE... | --all]",
        "nothing runs there any more",
        PcsHandler::Change(settings::standby),
    ),
    command(
        "node unstandby",
        "[NODE... | --all]",
        "takes that back",
        PcsHandler::Change(settings::unstandby),
    ),
    command(
        "node maintenance",
        "[NODE... | --all]",
        "nothing is started or stopped there",
        PcsHandler::Change(settings::maintenance),
    ),
    command(
        "node unmaintenance",
        "[NODE... | --all]",
        "takes that back",
        PcsHandler::Change(settings::unmaintenance),
    ),
    command(
        "node attribute",
        "[NODE]",
        "which nodes are in one of these",
        PcsHandler::Show(settings::attributes),
    ),
    command("property", "[--all | --defaults]", "", PcsHandler::Show(settings::all_properties)),
    command(
        "property config|list|show",
        "[NAME... | --all | --defaults]",
        "what is set",
        PcsHandler::Show(settings::properties),
    ),
    command("property set", "NAME=VALUE...", "sets properties", PcsHandler::Change(settings::set)),
    command(
        "property unset",
        "NAME...",
        "gives them their defaults again",
        PcsHandler::Change(settings::unset),
    ),
    command("resource", "[-f FILE] [--hide-inactive]", "", PcsHandler::Ask(status::all_resources)),
    command(
        "resource status",
        "[ID] [-f FILE] [--hide-inactive]",
        "where resources run",
        PcsHandler::Ask(status::resources),
    ),
    command(
        "resource config",
        "[ID...]",
        "how they are configured",
        PcsHandler::Show(resource_config::resources),
    ),
    command("resource show", "[ID...] [-f FILE] [--full]", "", PcsHandler::Ask(status::show)),
    command("resource standards", "", "the kinds of agents", PcsHandler::Ask(agent_catalog::standards)),
    command("resource providers", "", "who has OCF agents here", PcsHandler::Ask(agent_catalog::providers)),
    command(
        "resource agents",
        "[STANDARD[:PROVIDER]]",
        "the names of agents",
        PcsHandler::Ask(agent_catalog::agents),
    ),
    command(
        "resource list",
        "[FILTER] [--nodesc]",
        "agents, and what they are for",
        PcsHandler::Ask(agent_catalog::list),
    ),
    command(
        "resource describe",
        "AGENT [--full]",
        "its parameters and operations",
        PcsHandler::Ask(agent_catalog::describe),
    ),
    command(
        "resource create",
        "ID AGENT [NAME=VALUE...] [op ACTION NAME=VALUE...]... [meta NAME=VALUE...] \
         [clone|promotable [ID] [NAME=VALUE...]] [--group GROUP [--before ID | --after ID]] \
         [--disabled] [--no-default-ops]",
        "makes a primitive",
        PcsHandler::Change(create::create),
    ),
    command(
        "resource update",
        "ID [NAME=VALUE...] [op ACTION NAME=VALUE...]... [meta NAME=VALUE...]",
        "changes it; an empty value takes a name away",
        PcsHandler::Change(create::update),
    ),
    command(
        "resource meta",
        "ID NAME=VALUE...",
        "changes meta attributes",
        PcsHandler::Change(resources::meta),
    ),
    command(
        "resource delete|remove",
        "ID...",
        "stops it, and takes it away with its constraints",
        PcsHandler::Prepared(resources::stop_before_delete, resources::delete),
    ),
    command("resource enable", "ID...", "lets it run", PcsHandler::Change(resources::enable)),
    command("resource disable", "ID...", "stops it", PcsHandler::Change(resources::disable)),
    command(
        "resource manage",
        "ID... [--monitor]",
        "gives it back to the cluster",
        PcsHandler::Change(resources::manage),
    ),
    command(
        "resource unmanage",
        "ID... [--monitor]",
        "it is neither started nor stopped; with --monitor, not watched either",
        PcsHandler::Change(resources::unmanage),
    ),
    command(
        "resource restart",
        "ID [--wait[=N]] [--dry-run]",
        "stops and starts it in its place",
        PcsHandler::Ask(resources::restart),
    ),
    command(
        "resource move",
        "ID [NODE] [--promoted] [--wait[=N]] [--dry-run]",
        "moves it, and leaves no constraint",
        PcsHandler::Ask(resources::relocate),
    ),
    command(
        "resource move-with-constraint",
        "ID [NODE] [lifetime=DURATION] [--promoted]",
        "moves it by a constraint, which stays until it is cleared or its lifetime is over",
        PcsHandler::Change(resources::pin),
    ),
    command(
        "resource ban",
        "ID [NODE] [lifetime=DURATION] [--promoted]",
        "keeps it from a node in the same way",
        PcsHandler::Change(resources::ban),
    ),
    command(
        "resource clear",
        "ID [NODE] [--promoted] [--expired]",
        "takes these constraints away",
        PcsHandler::Change(resources::clear),
    ),
    command(
        "resource cleanup|refresh",
        "[ID] [node=NODE] [--node NODE] [--wait[=N]] [--dry-run] [--force]",
        "forgets failures, and says what has come of that",
        PcsHandler::Ask(resources::cleanup),
    ),
    command(
        "resource failcount show",
        "[ID] [node=NODE]",
        "how often it has failed",
        PcsHandler::Ask(status::failcounts),
    ),
    command("resource failcount reset", "[ID] [node=NODE]", "", PcsHandler::Ask(resources::cleanup)),
    command(
        "resource op add",
        "ID ACTION [NAME=VALUE...]",
        "gives it an operation",
        PcsHandler::Change(ops::add),
    ),
    command(
        "resource op delete|remove",
        "ID ACTION [NAME=VALUE...] | OP-ID",
        "takes one away",
        PcsHandler::Change(ops::remove),
    ),
    command(
        "resource op defaults",
        "[config | update NAME=VALUE...]",
        "timeout and on-fail of operations that have none",
        PcsHandler::Change(settings::op_defaults),
    ),
    command(
        "resource defaults",
        "[config | update NAME=VALUE...]",
        "meta attributes of resources that have none",
        PcsHandler::Change(settings::defaults),
    ),
    command("resource group list", "", "groups and their members", PcsHandler::Show(groups::list)),
    command(
        "resource group add",
        "GROUP ID... [--before ID | --after ID]",
        "puts primitives into a group, which is made if need be",
        PcsHandler::Change(groups::add),
    ),
    command(
        "resource group delete|remove",
        "GROUP [ID...]",
        "takes them out of it",
        PcsHandler::Change(groups::remove),
    ),
    command("resource ungroup", "GROUP [ID...]", "the same", PcsHandler::Change(groups::remove)),
    command(
        "resource clone",
        "ID [CLONE] [meta] [NAME=VALUE...]",
        "runs it on several nodes",
        PcsHandler::Change(groups::clone),
    ),
    command(
        "resource promotable",
        "ID [CLONE] [meta] [NAME=VALUE...]",
        "the same, and some instances are promoted",
        PcsHandler::Change(groups::promotable),
    ),
    command(
        "resource master",
        "[CLONE] ID [NAME=VALUE...]",
        "the same in the words of pcs 0.9",
        PcsHandler::Change(groups::master),
    ),
    command("resource unclone", "ID", "runs it once again", PcsHandler::Change(groups::unclone)),
    command("constraint", "[--full] [--all]", "", PcsHandler::Show(constraint_listing::all)),
    command(
        "constraint config|list|show",
        "[--full] [--all]",
        "all constraints; --full with their ids, --all with those that have expired",
        PcsHandler::Show(constraint_listing::all),
    ),
    command(
        "constraint ref",
        "ID...",
        "those that name a resource",
        PcsHandler::Show(constraint_listing::references),
    ),
    command(
        "constraint delete|remove",
        "CONSTRAINT...",
        "takes them away",
        PcsHandler::Change(constraints::remove),
    ),
    command(
        "constraint location",
        "ID prefers|avoids NODE[=SCORE]... [--full] [--all]",
        "where it is to run",
        PcsHandler::Change(constraints::location),
    ),
    command(
        "constraint location add",
        "CONSTRAINT ID NODE SCORE [role=ROLE]",
        "the same, with an id",
        PcsHandler::Change(constraints::add_location),
    ),
    command(
        "constraint location config|list|show",
        "[resources [ID...]] [--full] [--all]",
        "shows locations",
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
        "shows colocations",
        PcsHandler::Show(constraint_listing::colocations),
    ),
    command(
        "constraint colocation add",
        "[ROLE] ID with [ROLE] OTHER [SCORE] [NAME=VALUE...]",
        "it runs where the other one does",
        PcsHandler::Change(constraints::colocation),
    ),
    command(
        "constraint colocation set",
        "ID ID... [setoptions NAME=VALUE...]",
        "each runs where the one before it does",
        PcsHandler::Change(constraints::colocation_set),
    ),
    command(
        "constraint colocation delete|remove",
        "ID OTHER",
        "takes that back",
        PcsHandler::Change(constraints::remove_colocation),
    ),
    command(
        "constraint order",
        "[ACTION] FIRST then [ACTION] ID [NAME=VALUE...] [--full]",
        "it starts after the first, and stops before it",
        PcsHandler::Change(constraints::order),
    ),
    command(
        "constraint order set",
        "ID ID... [setoptions NAME=VALUE...]",
        "each starts after the one before it",
        PcsHandler::Change(constraints::order_set),
    ),
    command(
        "constraint order config|list|show",
        "[--full]",
        "shows orders",
        PcsHandler::Show(constraint_listing::orders),
    ),
    command(
        "constraint order delete|remove",
        "ID...",
        "takes all orders of these resources away",
        PcsHandler::Change(constraints::remove_orders),
    ),
    command("stonith", "", "", PcsHandler::Show(stonith::all)),
    command(
        "stonith status",
        "[NAME]",
        "fence devices, and whom they fence",
        PcsHandler::Show(stonith::status),
    ),
    command(
        "stonith config|show",
        "[NAME...] [--full]",
        "how they are configured",
        PcsHandler::Show(resource_config::devices),
    ),
    command(
        "stonith list",
        "[FILTER] [--nodesc]",
        "fence agents",
        PcsHandler::Ask(agent_catalog::fence_agents),
    ),
    command(
        "stonith describe",
        "AGENT [--full]",
        "its parameters",
        PcsHandler::Ask(agent_catalog::describe_fence_agent),
    ),
    command(
        "stonith create",
        "NAME AGENT [NAME=VALUE...] [meta provides=unfencing]",
        "makes a device; it fences the nodes of pcmk_host_list or pcmk_host_map, or else all",
        PcsHandler::Change(stonith::create),
    ),
    command("stonith update", "NAME NAME=VALUE...", "changes it", PcsHandler::Change(stonith::update)),
    command("stonith delete|remove", "NAME...", "takes it away", PcsHandler::Change(stonith::delete)),
    command("stonith level", "", "", PcsHandler::Show(stonith::levels)),
    command(
        "stonith level config",
        "",
        "in which order devices are tried",
        PcsHandler::Show(stonith::levels),
    ),
    command(
        "stonith level add",
        "LEVEL NODE NAME...",
        "all of these have to succeed, or the next level is tried",
        PcsHandler::Change(stonith::add_level),
    ),
    command(
        "stonith level delete|remove",
        "LEVEL [[target] NODE]",
        "takes a level away",
        PcsHandler::Change(stonith::remove_level),
    ),
    command(
        "stonith level clear",
        "[[target] NODE]",
        "takes all away",
        PcsHandler::Change(stonith::clear_levels),
    ),
    command("stonith fence", "NODE", "fences it now", PcsHandler::Ask(stonith::fence)),
    command("stonith confirm", "NODE [--force]", "says that it is off", PcsHandler::Ask(stonith::confirm)),
];
