//! The commands of `pcs`.

use super::line::Line;
use super::{
    catalog, cluster, config, constraints, create, groups, listing, ops, resources, settings, status, stonith,
};
use crate::error::Result;
use crate::session::Session;
use crate::work::Work;

pub type OnText = fn(&mut Work, &Line, &[String]) -> Result;
type OnCluster = fn(&mut Session, &Line, &[String]) -> Result;

#[derive(Clone, Copy)]
pub enum Run {
    /// Changes the configuration.
    Change(OnText),
    /// Reads the configuration.
    Show(OnText),
    /// Sends requests to the cluster or the host.
    Ask(OnCluster),
    /// Runs a step on the cluster, and then changes the configuration.
    Prepared(OnCluster, OnText),
}

pub struct Command {
    /// The command's words. `|` separates synonyms.
    pub words: &'static str,
    /// The syntax of the arguments. The command accepts the options named here, and those common to its kind.
    pub takes: &'static str,
    /// The help text. Empty for an alias of another command.
    pub about: &'static str,
    pub run: Run,
}

const fn command(words: &'static str, takes: &'static str, about: &'static str, run: Run) -> Command {
    Command { words, takes, about, run }
}

pub static COMMANDS: &[Command] = &[
    command(
        "status",
        "[-f FILE] [--full] [--hide-inactive]",
        "nodes, resources and failures",
        Run::Ask(status::all),
    ),
    command("status xml", "[-f FILE]", "the same as crm_mon's XML", Run::Ask(status::xml)),
    command(
        "status resources",
        "[ID] [-f FILE] [--hide-inactive]",
        "where resources run",
        Run::Ask(status::resources),
    ),
    command(
        "status nodes",
        "",
        "which nodes are online, in standby or in maintenance",
        Run::Ask(status::nodes),
    ),
    command("status cluster", "[-f FILE]", "", Run::Ask(status::cluster)),
    command("config", "", "all that is configured", Run::Show(config::all)),
    command("config show", "", "", Run::Show(config::all)),
    command("cluster status", "[-f FILE]", "quorum, and the nodes", Run::Ask(status::cluster)),
    command(
        "cluster start",
        "[NODE...] [--all] [--wait[=N]]",
        "this node joins its cluster; others are reached by ssh",
        Run::Ask(cluster::start),
    ),
    command(
        "cluster stop",
        "[NODE...] [--all] [--force] [--wait[=N]]",
        "this node gives up its services, and leaves; others are reached by ssh",
        Run::Ask(cluster::stop),
    ),
    command(
        "cluster cib",
        "[FILE] [--config] [-f FILE]",
        "prints cluster.conf, or copies it for -f",
        Run::Ask(cluster::cib),
    ),
    command(
        "cluster cib-push",
        "FILE [--config | diff-against=ORIGINAL]",
        "makes the copy valid; with diff-against, only what was changed in it",
        Run::Change(cluster::push),
    ),
    command(
        "cluster verify",
        "[--full]",
        "says what is wrong in the configuration",
        Run::Show(cluster::verify),
    ),
    command("cluster config", "", "its name and its nodes", Run::Show(cluster::config)),
    command("cluster config show", "", "", Run::Show(cluster::config)),
    command("cluster standby", "[NODE... | --all]", "", Run::Change(settings::standby)),
    command("cluster unstandby", "[NODE... | --all]", "", Run::Change(settings::unstandby)),
    command(
        "node standby",
        "[NODE... | --all]",
        "nothing runs there any more",
        Run::Change(settings::standby),
    ),
    command("node unstandby", "[NODE... | --all]", "takes that back", Run::Change(settings::unstandby)),
    command(
        "node maintenance",
        "[NODE... | --all]",
        "nothing is started or stopped there",
        Run::Change(settings::maintenance),
    ),
    command(
        "node unmaintenance",
        "[NODE... | --all]",
        "takes that back",
        Run::Change(settings::unmaintenance),
    ),
    command("node attribute", "[NODE]", "which nodes are in one of these", Run::Show(settings::attributes)),
    command("property", "[--all | --defaults]", "", Run::Show(settings::all_properties)),
    command(
        "property config|list|show",
        "[NAME... | --all | --defaults]",
        "what is set",
        Run::Show(settings::properties),
    ),
    command("property set", "NAME=VALUE...", "sets properties", Run::Change(settings::set)),
    command("property unset", "NAME...", "gives them their defaults again", Run::Change(settings::unset)),
    command("resource", "[-f FILE] [--hide-inactive]", "", Run::Ask(status::all_resources)),
    command(
        "resource status",
        "[ID] [-f FILE] [--hide-inactive]",
        "where resources run",
        Run::Ask(status::resources),
    ),
    command("resource config", "[ID...]", "how they are configured", Run::Show(config::resources)),
    command("resource show", "[ID...] [-f FILE] [--full]", "", Run::Ask(status::show)),
    command("resource standards", "", "the kinds of agents", Run::Ask(catalog::standards)),
    command("resource providers", "", "who has OCF agents here", Run::Ask(catalog::providers)),
    command("resource agents", "[STANDARD[:PROVIDER]]", "the names of agents", Run::Ask(catalog::agents)),
    command("resource list", "[FILTER] [--nodesc]", "agents, and what they are for", Run::Ask(catalog::list)),
    command(
        "resource describe",
        "AGENT [--full]",
        "its parameters and operations",
        Run::Ask(catalog::describe),
    ),
    command(
        "resource create",
        "ID AGENT [NAME=VALUE...] [op ACTION NAME=VALUE...]... [meta NAME=VALUE...] \
         [clone|promotable [ID] [NAME=VALUE...]] [--group GROUP [--before ID | --after ID]] \
         [--disabled] [--no-default-ops]",
        "makes a primitive",
        Run::Change(create::create),
    ),
    command(
        "resource update",
        "ID [NAME=VALUE...] [op ACTION NAME=VALUE...]... [meta NAME=VALUE...]",
        "changes it; an empty value takes a name away",
        Run::Change(create::update),
    ),
    command("resource meta", "ID NAME=VALUE...", "changes meta attributes", Run::Change(resources::meta)),
    command(
        "resource delete|remove",
        "ID...",
        "stops it, and takes it away with its constraints",
        Run::Prepared(resources::stop_first, resources::delete),
    ),
    command("resource enable", "ID...", "lets it run", Run::Change(resources::enable)),
    command("resource disable", "ID...", "stops it", Run::Change(resources::disable)),
    command(
        "resource manage",
        "ID... [--monitor]",
        "gives it back to the cluster",
        Run::Change(resources::manage),
    ),
    command(
        "resource unmanage",
        "ID... [--monitor]",
        "it is neither started nor stopped; with --monitor, not watched either",
        Run::Change(resources::unmanage),
    ),
    command(
        "resource restart",
        "ID [--wait[=N]] [--dry-run]",
        "stops and starts it in its place",
        Run::Ask(resources::restart),
    ),
    command(
        "resource move",
        "ID [NODE] [--promoted] [--wait[=N]] [--dry-run]",
        "moves it, and leaves no constraint",
        Run::Ask(resources::relocate),
    ),
    command(
        "resource move-with-constraint",
        "ID [NODE] [lifetime=DURATION] [--promoted]",
        "moves it by a constraint, which stays until it is cleared or its lifetime is over",
        Run::Change(resources::pin),
    ),
    command(
        "resource ban",
        "ID [NODE] [lifetime=DURATION] [--promoted]",
        "keeps it from a node in the same way",
        Run::Change(resources::ban),
    ),
    command(
        "resource clear",
        "ID [NODE] [--promoted] [--expired]",
        "takes these constraints away",
        Run::Change(resources::clear),
    ),
    command(
        "resource cleanup|refresh",
        "[ID] [node=NODE] [--node NODE] [--wait[=N]] [--dry-run] [--force]",
        "forgets failures, and says what has come of that",
        Run::Ask(resources::cleanup),
    ),
    command(
        "resource failcount show",
        "[ID] [node=NODE]",
        "how often it has failed",
        Run::Ask(status::failcounts),
    ),
    command("resource failcount reset", "[ID] [node=NODE]", "", Run::Ask(resources::cleanup)),
    command("resource op add", "ID ACTION [NAME=VALUE...]", "gives it an operation", Run::Change(ops::add)),
    command(
        "resource op delete|remove",
        "ID ACTION [NAME=VALUE...] | OP-ID",
        "takes one away",
        Run::Change(ops::remove),
    ),
    command(
        "resource op defaults",
        "[config | update NAME=VALUE...]",
        "timeout and on-fail of operations that have none",
        Run::Change(settings::op_defaults),
    ),
    command(
        "resource defaults",
        "[config | update NAME=VALUE...]",
        "meta attributes of resources that have none",
        Run::Change(settings::defaults),
    ),
    command("resource group list", "", "groups and their members", Run::Show(groups::list)),
    command(
        "resource group add",
        "GROUP ID... [--before ID | --after ID]",
        "puts primitives into a group, which is made if need be",
        Run::Change(groups::add),
    ),
    command(
        "resource group delete|remove",
        "GROUP [ID...]",
        "takes them out of it",
        Run::Change(groups::remove),
    ),
    command("resource ungroup", "GROUP [ID...]", "the same", Run::Change(groups::remove)),
    command(
        "resource clone",
        "ID [CLONE] [meta] [NAME=VALUE...]",
        "runs it on several nodes",
        Run::Change(groups::clone),
    ),
    command(
        "resource promotable",
        "ID [CLONE] [meta] [NAME=VALUE...]",
        "the same, and some instances are promoted",
        Run::Change(groups::promotable),
    ),
    command(
        "resource master",
        "[CLONE] ID [NAME=VALUE...]",
        "the same in the words of pcs 0.9",
        Run::Change(groups::master),
    ),
    command("resource unclone", "ID", "runs it once again", Run::Change(groups::unclone)),
    command("constraint", "[--full] [--all]", "", Run::Show(listing::all)),
    command(
        "constraint config|list|show",
        "[--full] [--all]",
        "all constraints; --full with their ids, --all with those that have expired",
        Run::Show(listing::all),
    ),
    command("constraint ref", "ID...", "those that name a resource", Run::Show(listing::references)),
    command("constraint delete|remove", "CONSTRAINT...", "takes them away", Run::Change(constraints::remove)),
    command(
        "constraint location",
        "ID prefers|avoids NODE[=SCORE]... [--full] [--all]",
        "where it is to run",
        Run::Change(constraints::location),
    ),
    command(
        "constraint location add",
        "CONSTRAINT ID NODE SCORE [role=ROLE]",
        "the same, with an id",
        Run::Change(constraints::add_location),
    ),
    command(
        "constraint location config|list|show",
        "[resources [ID...]] [--full] [--all]",
        "shows locations",
        Run::Show(listing::locations),
    ),
    command("constraint location delete|remove", "CONSTRAINT...", "", Run::Change(constraints::remove)),
    command("constraint colocation", "[--full]", "", Run::Show(listing::colocations)),
    command(
        "constraint colocation config|list|show",
        "[--full]",
        "shows colocations",
        Run::Show(listing::colocations),
    ),
    command(
        "constraint colocation add",
        "[ROLE] ID with [ROLE] OTHER [SCORE] [NAME=VALUE...]",
        "it runs where the other one does",
        Run::Change(constraints::colocation),
    ),
    command(
        "constraint colocation set",
        "ID ID... [setoptions NAME=VALUE...]",
        "each runs where the one before it does",
        Run::Change(constraints::colocation_set),
    ),
    command(
        "constraint colocation delete|remove",
        "ID OTHER",
        "takes that back",
        Run::Change(constraints::remove_colocation),
    ),
    command(
        "constraint order",
        "[ACTION] FIRST then [ACTION] ID [NAME=VALUE...] [--full]",
        "it starts after the first, and stops before it",
        Run::Change(constraints::order),
    ),
    command(
        "constraint order set",
        "ID ID... [setoptions NAME=VALUE...]",
        "each starts after the one before it",
        Run::Change(constraints::order_set),
    ),
    command("constraint order config|list|show", "[--full]", "shows orders", Run::Show(listing::orders)),
    command(
        "constraint order delete|remove",
        "ID...",
        "takes all orders of these resources away",
        Run::Change(constraints::remove_orders),
    ),
    command("stonith", "", "", Run::Show(stonith::all)),
    command("stonith status", "[NAME]", "fence devices, and whom they fence", Run::Show(stonith::status)),
    command(
        "stonith config|show",
        "[NAME...] [--full]",
        "how they are configured",
        Run::Show(config::devices),
    ),
    command("stonith list", "[FILTER] [--nodesc]", "fence agents", Run::Ask(catalog::fence_agents)),
    command("stonith describe", "AGENT [--full]", "its parameters", Run::Ask(catalog::describe_fence_agent)),
    command(
        "stonith create",
        "NAME AGENT [NAME=VALUE...] [meta provides=unfencing]",
        "makes a device; it fences the nodes of pcmk_host_list or pcmk_host_map, or else all",
        Run::Change(stonith::create),
    ),
    command("stonith update", "NAME NAME=VALUE...", "changes it", Run::Change(stonith::update)),
    command("stonith delete|remove", "NAME...", "takes it away", Run::Change(stonith::delete)),
    command("stonith level", "", "", Run::Show(stonith::levels)),
    command("stonith level config", "", "in which order devices are tried", Run::Show(stonith::levels)),
    command(
        "stonith level add",
        "LEVEL NODE NAME...",
        "all of these have to succeed, or the next level is tried",
        Run::Change(stonith::add_level),
    ),
    command(
        "stonith level delete|remove",
        "LEVEL [[target] NODE]",
        "takes a level away",
        Run::Change(stonith::remove_level),
    ),
    command("stonith level clear", "[[target] NODE]", "takes all away", Run::Change(stonith::clear_levels)),
    command("stonith fence", "NODE", "fences it now", Run::Ask(stonith::fence)),
    command("stonith confirm", "NODE [--force]", "says that it is off", Run::Ask(stonith::confirm)),
];
