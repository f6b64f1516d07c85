//! The commands of `crm`.

use super::{configure, define, operate, show};
use crate::attempt::CommandAttempt;
use crate::error::{Error, Result};
use crate::session::Session;

#[derive(Clone, Copy)]
pub enum CrmHandler {
    /// Changes the configuration.
    Change(fn(&mut CommandAttempt, &[String]) -> Result),
    /// Reads the configuration.
    Show(fn(&mut CommandAttempt, &[String]) -> Result),
    /// Sends requests to the cluster or the host.
    Ask(fn(&mut Session, &[String]) -> Result),
}

pub struct CrmCommand {
    pub level: &'static str,
    /// The command's names, separated by `|`.
    pub names: &'static str,
    takes: &'static str,
    pub about: &'static str,
    pub run: CrmHandler,
}

impl CrmCommand {
    pub fn usage(&self) -> String {
        ["crm", self.level, self.names, self.takes].join(" ").replace("  ", " ").trim_end().into()
    }

    /// Turns a usage error into a message that shows the command's syntax.
    pub fn explained(&self, done: Result) -> Result {
        done.map_err(
            |error| if error == Error::Usage { format!("syntax: {}", self.usage()).into() } else { error },
        )
    }
}

const fn command(
    level: &'static str,
    names: &'static str,
    takes: &'static str,
    about: &'static str,
    run: CrmHandler,
) -> CrmCommand {
    CrmCommand { level, names, takes, about, run }
}

pub static COMMANDS: &[CrmCommand] = &[
    command("", "status", "[full]", "what runs where", CrmHandler::Ask(operate::status)),
    command(
        "configure",
        "show",
        "[ID | type:KIND]...",
        "the configuration, in the words that make it",
        CrmHandler::Show(show::show),
    ),
    command("configure", "verify", "", "says what is wrong in it", CrmHandler::Show(configure::verify)),
    command(
        "configure",
        "get_property|get-property",
        "NAME...",
        "the values of properties",
        CrmHandler::Show(configure::property),
    ),
    command(
        "configure",
        "primitive",
        "ID [CLASS:[PROVIDER:]]AGENT [params NAME=VALUE...] [meta NAME=VALUE...] \
         [op ACTION NAME=VALUE...]...",
        "a resource; of the class stonith, a fence device",
        CrmHandler::Change(|work, words| define::new(work, "primitive", words)),
    ),
    command(
        "configure",
        "group",
        "ID MEMBER... [meta NAME=VALUE...]",
        "primitives that run together, one after the other",
        CrmHandler::Change(|work, words| define::new(work, "group", words)),
    ),
    command(
        "configure",
        "clone",
        "ID RESOURCE [meta NAME=VALUE...]",
        "it runs on several nodes",
        CrmHandler::Change(|work, words| define::new(work, "clone", words)),
    ),
    command(
        "configure",
        "ms|master",
        "ID RESOURCE [meta NAME=VALUE...]",
        "the same, and some instances are promoted",
        CrmHandler::Change(|work, words| define::new(work, "ms", words)),
    ),
    command(
        "configure",
        "location",
        "ID RESOURCE [role=ROLE] SCORE: NODE",
        "where it is to run",
        CrmHandler::Change(|work, words| define::new(work, "location", words)),
    ),
    command(
        "configure",
        "colocation|collocation",
        "ID SCORE: RESOURCE[:ROLE] OTHER[:ROLE]",
        "it runs where the other one does",
        CrmHandler::Change(|work, words| define::new(work, "colocation", words)),
    ),
    command(
        "configure",
        "order",
        "ID [KIND:] FIRST[:ACTION] THEN[:ACTION]... [symmetrical=false]",
        "each starts after the one before it",
        CrmHandler::Change(|work, words| define::new(work, "order", words)),
    ),
    command(
        "configure",
        "property",
        "NAME=VALUE...",
        "what holds for all services",
        CrmHandler::Change(|work, words| define::new(work, "property", words)),
    ),
    command(
        "configure",
        "rsc_defaults",
        "NAME=VALUE...",
        "meta attributes of resources that have none",
        CrmHandler::Change(|work, words| define::new(work, "rsc_defaults", words)),
    ),
    command(
        "configure",
        "op_defaults",
        "NAME=VALUE...",
        "timeout and on-fail of operations that have none",
        CrmHandler::Change(|work, words| define::new(work, "op_defaults", words)),
    ),
    command(
        "configure",
        "node",
        "[NUMBER:] NODE [attributes standby=on|off maintenance=on|off]",
        "what a node is in",
        CrmHandler::Change(|work, words| define::new(work, "node", words)),
    ),
    command(
        "configure",
        "fencing_topology",
        "[NODE:] DEVICE[,DEVICE]...",
        "in which order fence devices are tried",
        CrmHandler::Change(|work, words| define::new(work, "fencing_topology", words)),
    ),
    command(
        "configure",
        "monitor",
        "ID[:ROLE] INTERVAL[:TIMEOUT]",
        "gives a primitive a monitor",
        CrmHandler::Change(configure::monitor),
    ),
    command(
        "configure",
        "modgroup",
        "GROUP add ID [after|before MEMBER] | GROUP remove ID",
        "changes a group's members",
        CrmHandler::Change(configure::modgroup),
    ),
    command(
        "configure",
        "rename",
        "ID NEW",
        "gives a resource or a constraint another id",
        CrmHandler::Change(configure::rename),
    ),
    command(
        "configure",
        "delete|rm",
        "ID...",
        "takes it away; what is in a group or a clone stays",
        CrmHandler::Change(configure::delete),
    ),
    command(
        "configure",
        "erase",
        "",
        "takes all of pacemaker's resources and constraints away",
        CrmHandler::Change(configure::erase),
    ),
    command(
        "configure",
        "load",
        "update|replace FILE",
        "reads what show has printed; - is standard input",
        CrmHandler::Change(configure::load),
    ),
    command(
        "resource",
        "status|show|list|locate",
        "[ID...]",
        "where resources run",
        CrmHandler::Ask(operate::resources),
    ),
    command(
        "resource",
        "start",
        "ID...",
        "lets it run",
        CrmHandler::Change(|work, words| operate::target(work, words, "Started")),
    ),
    command(
        "resource",
        "stop",
        "ID...",
        "stops it",
        CrmHandler::Change(|work, words| operate::target(work, words, "Stopped")),
    ),
    command(
        "resource",
        "promote",
        "ID",
        "lets instances of a clone be promoted",
        CrmHandler::Change(|work, words| operate::target(work, words, "Promoted")),
    ),
    command(
        "resource",
        "demote",
        "ID",
        "none is promoted",
        CrmHandler::Change(|work, words| operate::target(work, words, "Unpromoted")),
    ),
    command(
        "resource",
        "manage",
        "ID...",
        "gives it back to the cluster",
        CrmHandler::Change(|work, words| operate::switch(work, words, "is-managed", "true")),
    ),
    command(
        "resource",
        "unmanage",
        "ID...",
        "it is neither started nor stopped",
        CrmHandler::Change(|work, words| operate::switch(work, words, "is-managed", "false")),
    ),
    command("resource", "maintenance", "ID [on|off]", "the same", CrmHandler::Change(operate::maintenance)),
    command(
        "resource",
        "restart",
        "ID...",
        "stops and starts it in its place",
        CrmHandler::Ask(operate::restart),
    ),
    command(
        "resource",
        "move|migrate",
        "ID [NODE] [LIFETIME] [force]",
        "moves it by a constraint, which stays until it is cleared or its lifetime is over",
        CrmHandler::Change(operate::pin),
    ),
    command(
        "resource",
        "ban",
        "ID [NODE] [LIFETIME] [force]",
        "keeps it from a node in the same way",
        CrmHandler::Change(operate::ban),
    ),
    command(
        "resource",
        "clear|unmove|unmigrate|unban",
        "ID",
        "takes these constraints away",
        CrmHandler::Change(operate::clear),
    ),
    command(
        "resource",
        "cleanup|refresh|reprobe",
        "[ID] [NODE]",
        "forgets failures, and says what has come of that",
        CrmHandler::Ask(operate::cleanup),
    ),
    command(
        "resource",
        "meta",
        "ID set NAME VALUE | ID delete|show NAME",
        "a meta attribute",
        CrmHandler::Change(|work, words| operate::attribute(work, words, true)),
    ),
    command(
        "resource",
        "param",
        "ID set NAME VALUE | ID delete|show NAME",
        "a parameter",
        CrmHandler::Change(|work, words| operate::attribute(work, words, false)),
    ),
    command(
        "node",
        "standby",
        "[NODE...]",
        "nothing runs there any more",
        CrmHandler::Change(|work, words| operate::node(work, words, "standby", true)),
    ),
    command(
        "node",
        "online",
        "[NODE...]",
        "takes that back",
        CrmHandler::Change(|work, words| operate::node(work, words, "standby", false)),
    ),
    command(
        "node",
        "maintenance",
        "[NODE...]",
        "nothing is started or stopped there",
        CrmHandler::Change(|work, words| operate::node(work, words, "maintenance", true)),
    ),
    command(
        "node",
        "ready",
        "[NODE...]",
        "takes that back",
        CrmHandler::Change(|work, words| operate::node(work, words, "maintenance", false)),
    ),
    command("node", "show|list|status", "", "the nodes, and what they are in", CrmHandler::Show(show::nodes)),
    command("node", "fence", "NODE", "fences it now", CrmHandler::Ask(operate::fence)),
    command("node", "clearstate", "NODE", "says that it is off", CrmHandler::Ask(operate::confirm)),
    command("ra", "classes", "", "the kinds of agents", CrmHandler::Ask(operate::classes)),
    command("ra", "list", "CLASS [PROVIDER]", "the names of agents", CrmHandler::Ask(operate::agents)),
    command(
        "ra",
        "providers",
        "AGENT",
        "who has an OCF agent of that name",
        CrmHandler::Ask(operate::providers),
    ),
    command(
        "ra",
        "info|meta",
        "[CLASS:[PROVIDER:]]AGENT",
        "its parameters and operations",
        CrmHandler::Ask(operate::describe),
    ),
    command(
        "cluster",
        "start",
        "",
        "this node joins its cluster",
        CrmHandler::Ask(|session, words| session.join(words, false)),
    ),
    command(
        "cluster",
        "stop",
        "",
        "this node gives up its services, and leaves",
        CrmHandler::Ask(|session, words| session.leave(words, false)),
    ),
    command("cluster", "status", "", "what runs where", CrmHandler::Ask(operate::status)),
];
