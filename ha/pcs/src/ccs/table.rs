//! The actions of `ccs`.

use super::{Context, edits, listings, services};
use crate::error::Result;

type ConfFn = fn(&mut Context, &[String]) -> Result;

#[derive(Clone, Copy)]
pub(super) enum Handler {
    /// Changes the file, and increments its version.
    Edit(ConfFn),
    /// Reads the file.
    List(ConfFn),
    SetVersion,
    Create,
    SetConf,
    CheckConf,
    /// Starts or stops one node or all nodes.
    Switch {
        is_on: bool,
        all: bool,
    },
}

pub(super) struct Action {
    pub name: &'static str,
    /// The arguments. If this starts with a capital letter, the first argument must follow the action's name.
    pub syntax: &'static str,
    help: &'static str,
    pub handler: Handler,
}

const fn action(name: &'static str, syntax: &'static str, help: &'static str, handler: Handler) -> Action {
    Action { name, syntax, help, handler }
}

const fn edit(name: &'static str, syntax: &'static str, help: &'static str, run: ConfFn) -> Action {
    action(name, syntax, help, Handler::Edit(run))
}

const fn list(name: &'static str, help: &'static str, run: ConfFn) -> Action {
    action(name, "", help, Handler::List(run))
}

const fn switch(name: &'static str, help: &'static str, is_on: bool, all: bool) -> Action {
    action(name, "[--noenable | --nodisable]", help, Handler::Switch { is_on, all })
}

const PAIRS: &str = "[NAME=VALUE...]";

pub(super) static ACTIONS: &[Action] = &[
    action("--createcluster", "NAME", "Create a cluster.conf; -i replaces an existing one", Handler::Create),
    list("--getconf", "Print cluster.conf", listings::conf),
    action("--setconf", "", "Copy the file of -f to the host of -h", Handler::SetConf),
    action("--checkconf", "", "Check that all nodes have the same cluster.conf", Handler::CheckConf),
    list("--getversion", "Print config_version", listings::version),
    action("--setversion", "NUMBER", "Set config_version", Handler::SetVersion),
    edit("--incversion", "", "Increment config_version", edits::increment_version),
    switch("--start", "Start the host's node, and enable it at boot", true, false),
    switch("--stop", "Stop the host's node, and disable it at boot", false, false),
    switch("--startall", "Start and enable all nodes", true, true),
    switch("--stopall", "Stop and disable all nodes", false, true),
    list("--lsnodes", "List the nodes", listings::nodes),
    edit("--addnode", "NODE [--nodeid ID] [--votes N]", "Add a node", edits::add_node),
    edit("--rmnode", "NODE", "Remove a node", edits::remove_node),
    edit("--addalt", "NODE ADDRESS [NAME=VALUE...]", "Set a node's second address", edits::add_alternative),
    edit("--rmalt", "NODE", "Remove a node's second address", edits::remove_alternative),
    list("--lsfencedev", "List the fence devices", listings::fence_devices),
    edit("--addfencedev", "DEVICE agent=AGENT [NAME=VALUE...]", "Add a fence device", edits::add_device),
    edit("--rmfencedev", "DEVICE", "Remove a fence device", edits::remove_device),
    action(
        "--lsfenceinst",
        "[NODE]",
        "List the nodes' fence methods",
        Handler::List(listings::fence_instances),
    ),
    edit("--addmethod", "METHOD NODE", "Add a fence method to a node", edits::add_method),
    edit("--rmmethod", "METHOD NODE", "Remove a fence method", edits::remove_method),
    edit(
        "--addfenceinst",
        "DEVICE NODE METHOD [NAME=VALUE...] [--nounfence]",
        "Add a device to a fence method",
        edits::add_instance,
    ),
    edit(
        "--rmfenceinst",
        "DEVICE NODE METHOD",
        "Remove a device from a fence method",
        edits::remove_instance,
    ),
    edit(
        "--addunfenceinst",
        "DEVICE NODE [NAME=VALUE...]",
        "Unfence a node with a device",
        edits::add_unfence,
    ),
    edit("--rmunfenceinst", "DEVICE NODE", "Stop unfencing a node with a device", edits::remove_unfence),
    list("--lsfailoverdomain", "List the failover domains", listings::domains),
    edit(
        "--addfailoverdomain",
        "DOMAIN [restricted] [ordered] [nofailback]",
        "Add a failover domain",
        services::add_domain,
    ),
    edit("--rmfailoverdomain", "DOMAIN", "Remove a failover domain", services::remove_domain),
    edit(
        "--addfailoverdomainnode",
        "DOMAIN NODE [PRIORITY]",
        "Add a node to a failover domain",
        services::add_domain_node,
    ),
    edit(
        "--rmfailoverdomainnode",
        "DOMAIN NODE",
        "Remove a node from a failover domain",
        services::remove_domain_node,
    ),
    list("--lsservices", "List the services, global resources and virtual machines", listings::services),
    edit("--addresource", "TYPE [NAME=VALUE...]", "Add a global resource", services::add_resource),
    edit(
        "--rmresource",
        "TYPE NAME=VALUE...",
        "Remove the first global resource with these attributes",
        services::remove_resource,
    ),
    edit("--addservice", "SERVICE [NAME=VALUE...]", "Add a service", |c, args| {
        services::add(c, args, "service")
    }),
    edit("--rmservice", "SERVICE", "Remove a service", |c, args| services::remove(c, args, "service")),
    edit(
        "--addsubservice",
        "SERVICE [PARENT[[N]]:]...TYPE [NAME=VALUE...]",
        "Add a resource to a service",
        services::add_child,
    ),
    edit(
        "--rmsubservice",
        "SERVICE [PARENT[[N]]:]...TYPE[[N]]",
        "Remove a resource from a service",
        services::remove_child,
    ),
    edit("--addvm", "VM [NAME=VALUE...]", "Add a virtual machine", |c, args| services::add(c, args, "vm")),
    edit("--rmvm", "VM", "Remove a virtual machine", |c, args| services::remove(c, args, "vm")),
    list("--lsquorum", "List the quorum disk and its heuristics", listings::quorum),
    edit("--setquorumd", PAIRS, "Replace the quorum disk's settings", |c, args| {
        edits::set(c, args, "quorumd")
    }),
    edit("--addheuristic", "[program=COMMAND] [NAME=VALUE...]", "Add a heuristic", edits::add_heuristic),
    edit("--rmheuristic", PAIRS, "Remove the first heuristic with these attributes", edits::remove_heuristic),
    list("--lsmisc", "List the other settings", listings::misc),
    edit("--settotem", PAIRS, "Replace totem's settings", |c, args| edits::set(c, args, "totem")),
    edit("--setcman", PAIRS, "Replace cman's settings", |c, args| edits::set(c, args, "cman")),
    edit("--setfencedaemon", PAIRS, "Replace fence_daemon's settings", |c, args| {
        edits::set(c, args, "fence_daemon")
    }),
    edit("--setrm", PAIRS, "Replace rm's settings", |c, args| edits::set(c, args, "rm")),
    edit("--setdlm", PAIRS, "Replace dlm's settings, which have no effect", |c, args| {
        edits::set(c, args, "dlm")
    }),
    edit("--setlogging", PAIRS, "Replace logging's settings, which have no effect", |c, args| {
        edits::set(c, args, "logging")
    }),
    edit(
        "--setmulticast",
        "[ADDRESS] [NAME=VALUE...]",
        "Set the multicast address, which is only displayed",
        edits::set_multicast,
    ),
];

pub(super) fn usage() -> String {
    let entry = |action: &Action| {
        format!("  {}\n      {}\n", format!("{} {}", action.name, action.syntax).trim_end(), action.help)
    };
    let actions: String = ACTIONS.iter().map(entry).collect();

    format!(
        "Usage: ccs [-h HOST | -f FILE] [ACTION] [--sync [--activate]]

Edit a cluster.conf, copy it to the nodes, and start or stop them. Other hosts are reached as `pcs` reaches them.

Options:
  -h, --host HOST          Work on this host's cluster.conf (default: the local host)
  -f, --file FILE          Work on a local file
  -i, --ignore             Do not validate the file, and allow --createcluster to replace it
  -p, --password PASSWORD  Not used, because there is no ricci
  --sync                   Copy the file and the cluster key to all nodes
  --activate               Make the running cluster adopt the file
  --help                   Print this help

Actions:
{actions}"
    )
}
