//! The commands with which guides verify a new cluster: `corosync-quorumtool`, `corosync-cfgtool`, `corosync-cmapctl` and
//! `crm_verify`. They only show information, in the layout of Corosync 3.

use std::fmt::Write;

use ha_admin::error::diagnostics_to_error;
use ha_cluster::node::api::{ClusterStatus, NodeStanding, NodeStatus};
use ha_engine::cluster::corosync_conf;
use tool::Terminal;

use crate::arguments::strs;
use crate::error::{NOT_RUNNING, Result};
use crate::host::daemon;
use crate::session::{CommonOptions, MessagePrefixes, Session};

/// The exit code of `corosync-quorumtool` without quorum.
const EXIT_NOT_QUORATE: i32 = 2;
/// Pacemaker's exit code for an invalid command line.
const EXIT_USAGE: i32 = 64;
/// Pacemaker's exit code for an invalid configuration.
const EXIT_CONFIG: i32 = 78;

const QUORUMTOOL_USAGE: &str = "Usage: corosync-quorumtool [-s | -l]

Show the cluster's votes and members. With -s, the exit code is 2 if there is no quorum. To change votes, use cman_tool.

Options:
  -s  Show the quorum status (default)
  -l  List the members
  -h  Print this help
";
const CFGTOOL_USAGE: &str = "Usage: corosync-cfgtool -s

Show the links between this node and the others.

Options:
  -s  Show the status of each link
  -h  Print this help
";
const CMAPCTL_USAGE: &str = "Usage: corosync-cmapctl [-g KEY | [-b] PREFIX...]

Show the cluster's name, nodes and members under Corosync's keys. Keys cannot be changed.

Options:
  -g KEY  Show one key
  -b      Show the keys that start with a prefix (default)
  -h      Print this help
";
const VERIFY_USAGE: &str = "Usage: crm_verify [-V] -L | -x FILE

Check a cluster.conf for errors. The exit code is 78 if it has any.

Options:
  -L, --live-check     Check the cluster's configuration
  -x, --xml-file FILE  Check a file
  -V, --verbose        Accepted for compatibility; all problems are always shown
  -h, --help           Print this help
";

fn members(cluster: &ClusterStatus) -> impl Iterator<Item = &NodeStatus> {
    cluster.nodes.iter().filter(|node| node.standing == NodeStanding::Member)
}

/// The output of `corosync-quorumtool -l`.
pub fn membership_text(cluster: &ClusterStatus) -> String {
    let device = cluster.quorum.device;
    let column = |text: &str| device.map(|_| format!("{text:>10} ")).unwrap_or_default();
    let mut text = format!(
        "\nMembership information\n----------------------\n    Nodeid      Votes {}Name\n",
        column("Qdevice")
    );

    let is_alive = cluster.disk.as_ref().is_some_and(|disk| disk.online);
    let flags =
        format!("{}A,{}V,NMW", if is_alive { "" } else { "N" }, if device == Some(0) { "N" } else { "" });

    for node in members(cluster) {
        let local = if node.id == cluster.me { " (local)" } else { "" };
        let _ = writeln!(text, "{:>10} {:>10} {}{}{local}", node.id.0, node.votes, column(&flags), node.name);
    }

    text + &device.map(|votes| format!("{:>10} {votes:>10} {}Qdevice\n", 0, column(""))).unwrap_or_default()
}

/// The output of `corosync-quorumtool -s`.
pub fn quorum_text(cluster: &ClusterStatus) -> String {
    let quorum = &cluster.quorum;
    let flags =
        [("2Node ", cluster.two_node), ("Quorate ", quorum.quorate), ("Qdevice ", quorum.device.is_some())];
    let flags: String = flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).collect();

    format!(
        "Quorum information\n------------------\nDate:             {}\nQuorum provider:  corosync_votequorum\nNodes:            {}\n\
         Node ID:          {}\nRing ID:          {:x}.{:x}\nQuorate:          {}\n\nVotequorum information\n----------------------\n\
         Expected votes:   {expected}\nHighest expected: {expected}\nTotal votes:      {}\nQuorum:           {} {}\n\
         Flags:            {flags}\n{}",
        tool::time::ctime(tool::time::now()).trim_end(),
        members(cluster).count(),
        cluster.me,
        members(cluster).next().map_or(cluster.me.0, |node| node.id.0),
        cluster.generation,
        if quorum.quorate { "Yes" } else { "No" },
        quorum.total,
        quorum.quorum,
        if quorum.quorate { " " } else { "Activity blocked" },
        membership_text(cluster),
        expected = quorum.expected,
    )
}

/// The output of `corosync-cfgtool -s`.
pub fn links_text(cluster: &ClusterStatus) -> String {
    let mut text = format!("Local node ID {}, transport knet\n", cluster.me);
    let local = cluster.nodes.iter().filter(|node| node.id == cluster.me).flat_map(|node| &node.paths);
    for (link, path) in local.enumerate() {
        let _ = writeln!(text, "LINK ID {link} udp\n\taddr\t= {}\n\tstatus:", path.address);
        for node in &cluster.nodes {
            let state = match node.paths.get(link) {
                _ if node.id == cluster.me => "localhost",
                Some(path) if path.is_up => "connected",
                _ => "disconnected",
            };
            let _ = writeln!(text, "\t\tnodeid: {:>10}:\t{state}", node.id.0);
        }
    }

    text
}

/// Corosync's keys, each with its type and value.
fn keys(cluster: &ClusterStatus) -> Vec<(String, String)> {
    let mut all = Vec::new();
    let mut add = |key: String, kind: &str, value: &dyn std::fmt::Display| {
        all.push((key, format!("({kind}) = {value}")));
    };

    for (index, node) in cluster.nodes.iter().enumerate() {
        add(format!("nodelist.node.{index}.name"), "str", &node.name);
        add(format!("nodelist.node.{index}.nodeid"), "u32", &node.id);

        for (link, path) in node.paths.iter().enumerate() {
            add(format!("nodelist.node.{index}.ring{link}_addr"), "str", &path.address);
        }
    }

    add("quorum.two_node".into(), "u8", &u8::from(cluster.two_node));
    for node in members(cluster) {
        let links =
            node.paths.iter().enumerate().map(|(link, path)| format!("r({link}) ip({}) ", path.address));
        add(format!("runtime.members.{}.config_version", node.id), "u64", &cluster.config_version);
        add(format!("runtime.members.{}.ip", node.id), "str", &links.collect::<String>());
        add(format!("runtime.members.{}.status", node.id), "str", &"joined");
    }

    add("totem.cluster_name".into(), "str", &cluster.name);
    all
}

impl Session<'_, '_> {
    /// Prints the corosync.conf that describes the cluster, according to `node` or to this node.
    pub fn show_corosync_conf(&mut self, node: Option<&str>) -> Result {
        let conf = match node {
            None => self.text()?,
            Some(node) => {
                self.hosts().inspect(node)?.conf.ok_or_else(|| format!("{node} has no cluster.conf"))?
            }
        };
        let text = corosync_conf::text(&ha_conf::parse(&conf).map_err(diagnostics_to_error)?);

        self.report.out += &text;
        self.report.add_result("text", text.into());
        Ok(())
    }
}

/// Prints `usage`, either on request or because the arguments are not supported.
fn print_usage(args: &[&str], usage: &str, t: &mut Terminal<'_>) -> i32 {
    let is_requested = matches!(args, ["-h" | "--help"]);
    if is_requested {
        t.print(usage);
    } else {
        t.print_stderr(usage);
    }

    i32::from(!is_requested)
}

/// Prints the text that `format` makes of the cluster's status, and returns the exit code that comes with it.
fn show(name: &str, t: &mut Terminal<'_>, format: impl Fn(&ClusterStatus) -> Result<(String, i32)>) -> i32 {
    let cluster =
        daemon::cluster(&t.root).and_then(|cluster| Ok(cluster.ok_or_else(|| NOT_RUNNING.to_owned())?));
    let result = cluster.and_then(|cluster| format(&cluster)).map(|(text, code)| {
        t.print(&text);
        code
    });

    t.finish(name, result.map_err(|error| error.to_string().into()))
}

pub fn quorumtool(args: &[String], t: &mut Terminal<'_>) -> i32 {
    match strs(&args[1..])[..] {
        [] | ["-s"] => show(&args[0], t, |cluster| {
            Ok((quorum_text(cluster), if cluster.quorum.quorate { 0 } else { EXIT_NOT_QUORATE }))
        }),
        ["-l"] => show(&args[0], t, |cluster| Ok((membership_text(cluster), 0))),
        ref other => print_usage(other, QUORUMTOOL_USAGE, t),
    }
}

pub fn cfgtool(args: &[String], t: &mut Terminal<'_>) -> i32 {
    match strs(&args[1..])[..] {
        ["-s"] => show(&args[0], t, |cluster| Ok((links_text(cluster), 0))),
        ref other => print_usage(other, CFGTOOL_USAGE, t),
    }
}

pub fn cmapctl(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let words = strs(&args[1..]);
    let (is_exact, wanted) = match &words[..] {
        ["-g", keys @ ..] if !keys.is_empty() => (true, keys),
        ["-b", prefixes @ ..] | prefixes => (false, prefixes),
    };
    if wanted.iter().any(|word| word.starts_with('-')) {
        return print_usage(&words, CMAPCTL_USAGE, t);
    }

    show(&args[0], t, |cluster| {
        let mut all = keys(cluster);
        if let Some(key) = wanted.iter().find(|key| is_exact && !all.iter().any(|(known, _)| known == *key)) {
            return crate::error::refuse(format!("Can't get key {key}. Error CS_ERR_NOT_EXIST"));
        }

        all.retain(|(key, _)| {
            wanted.is_empty()
                || wanted.iter().any(|word| if is_exact { key == word } else { key.starts_with(word) })
        });

        Ok((all.iter().map(|(key, value)| format!("{key} {value}\n")).collect(), 0))
    })
}

pub fn verify(args: &[String], t: &mut Terminal<'_>) -> i32 {
    let words = strs(&args[1..]);
    let is_cluster_of = |word: &str, letters: &str| {
        word.strip_prefix('-')
            .is_some_and(|rest| !rest.is_empty() && rest.chars().all(|c| letters.contains(c)))
    };

    let rest: Vec<&str> =
        words.iter().copied().filter(|word| *word != "--verbose" && !is_cluster_of(word, "V")).collect();
    let file = match rest[..] {
        [word] if word == "--live-check" || is_cluster_of(word, "LV") => None,
        ["-x" | "--xml-file", path] => Some(path.into()),
        _ => return print_usage(&words, VERIFY_USAGE, t) * EXIT_USAGE,
    };

    let prefixes = MessagePrefixes { error: "error: ", warning: "warning: ", plain: "" };
    let mut session = Session::new(t, CommonOptions { file, ..CommonOptions::default() }, prefixes);
    let result =
        session.run_without_commit(&|attempt| attempt.verify()).map(|report| session.report.append(report));

    session.finish(&result, VERIFY_USAGE) * EXIT_CONFIG
}
