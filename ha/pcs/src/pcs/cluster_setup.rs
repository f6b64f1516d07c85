//! The commands that create a cluster and change its nodes, in the syntax of pcs 0.9, 0.10 and 0.11.

use super::command_line::{LEGACY_OPTIONS, PcsCommandLine};
use crate::arguments::{NameValuePairs, pairs, sections};
use crate::attempt::CommandReport;
use crate::error::{Error, Result, refuse};
use crate::session::Session;
use crate::setup::{Activation, ClusterSpec, NodeSpec, node_names, sync};

const TRANSPORTS: [&str; 3] = ["knet", "udp", "udpu"];
const TRANSPORT_NOTE: &str = "nodes always exchange encrypted unicast UDP on all of their addresses";
/// The options that each section of pcs 0.10 accepts. Those that [`apply_option`] does not use have no effect.
const SECTION_OPTIONS: [(&str, &str); 6] = [
    ("transport", "ip_version knet_pmtud_interval link_mode netmtu"),
    (
        "link",
        "linknumber link_priority mcastport ping_interval ping_precision ping_timeout pong_count transport bindnetaddr broadcast \
         mcastaddr ttl",
    ),
    ("compression", "level model threshold"),
    ("crypto", "cipher hash model"),
    (
        "totem",
        "block_unlisted_ips consensus downcheck fail_recv_const heartbeat_failures_allowed hold join max_messages max_network_delay \
         merge miss_count_const send_join seqno_unchanged_const token token_coefficient token_retransmit \
         token_retransmits_before_loss_const window_size",
    ),
    ("quorum", "auto_tie_breaker last_man_standing last_man_standing_window wait_for_all"),
];

/// Parses `NODE [addr=ADDRESS]...`, or `NODE[,ADDRESS]` from pcs 0.9.
pub(super) fn nodes(words: &[String]) -> Result<Vec<NodeSpec>> {
    let mut all: Vec<NodeSpec> = Vec::new();
    for word in words {
        match (word.split_once('='), all.last_mut()) {
            (Some(("addr", address)), Some(node)) => node.addresses.push(address.into()),
            (Some(("addr", _)), None) => return Err(Error::Usage),
            (Some((name, _)), _) => {
                return refuse(format!("invalid node option '{name}', allowed option is: 'addr'"));
            }
            (None, _) => all.push(match word.split_once(',') {
                Some((name, second)) => {
                    NodeSpec { name: name.into(), addresses: vec![name.into(), second.into()] }
                }
                None => NodeSpec::named(word),
            }),
        }
    }

    Ok(all)
}

fn apply_option(
    spec: &mut ClusterSpec,
    section: &str,
    (name, value): (String, String),
    report: &mut CommandReport,
) -> Result {
    let allowed = SECTION_OPTIONS.iter().find(|(known, _)| *known == section).map_or("", |(_, names)| names);
    if !allowed.split(' ').any(|known| known == name) {
        return refuse(format!(
            "invalid {section} option '{name}', allowed options are: {}",
            allowed.replace(' ', ", ")
        ));
    }

    match (section, name.as_str()) {
        ("totem", _) => spec.totem.push((name, value)),
        ("quorum", _) => spec.cman.push((name, value)),
        ("link", "mcastport") if spec.cman.iter().all(|(other, port)| other != "port" || *port == value) => {
            spec.cman.push(("port".into(), value));
        }
        ("link", "mcastport") => return refuse("all links must have the same mcastport"),
        _ => report.warn_omitted(format!("ignoring {section} option {name}: {TRANSPORT_NOTE}")),
    }

    Ok(())
}

/// Parses the arguments of `pcs cluster setup`.
fn cluster_spec(line: &PcsCommandLine, args: &[String], report: &mut CommandReport) -> Result<ClusterSpec> {
    let mut options: Vec<(&str, NameValuePairs)> = Vec::new();
    for (option, section) in LEGACY_OPTIONS {
        options.extend(line.value(option).map(|value| (section, vec![(option[2..].into(), value.into())])));
    }

    let (name, rest) = match (line.value("--name"), args.split_first()) {
        (Some(name), _) => (name, args),
        (None, Some((name, rest))) => (name.as_str(), rest),
        (None, None) => return Err(Error::Usage),
    };

    let (node_words, keyword_sections) = sections(rest, &SECTION_OPTIONS.map(|(section, _)| section));
    for (section, words) in keyword_sections {
        let words = match (section, words.split_first()) {
            ("transport", Some((kind, rest))) if TRANSPORTS.contains(&kind.as_str()) => rest,
            ("transport", _) => return refuse("transport requires a type: 'knet', 'udp' or 'udpu'"),
            _ => words,
        };
        options.push((section, pairs(words)?));
    }

    let mut spec = ClusterSpec { name: name.into(), nodes: nodes(node_words)?, ..ClusterSpec::default() };
    if spec.nodes.is_empty() {
        return refuse("No nodes have been specified");
    }

    for (section, pairs) in options {
        pairs.into_iter().try_for_each(|pair| apply_option(&mut spec, section, pair, report))?;
    }
    Ok(spec)
}

/// The cluster.conf that `pcs cluster setup` with `args` would install if no name resolved.
#[cfg(any(test, feature = "fuzzing"))]
pub fn offline_conf(args: &[String]) -> Result<(String, CommandReport)> {
    let line = PcsCommandLine::read(args)?;
    let mut report = CommandReport::default();
    let text = cluster_spec(&line, &line.args, &mut report)?.text(&|_| Vec::new(), &mut drop)?;
    Ok((text, report))
}

fn activation(session: &Session, line: &PcsCommandLine) -> Result<Activation> {
    let activation = Activation { start: line.has("--start"), enable: line.has("--enable") };
    if session.options.wait.is_some() && !activation.start {
        return refuse("Cannot specify '--wait' without specifying '--start'");
    }

    Ok(activation)
}

pub fn setup(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    let activation = activation(session, line)?;
    let spec = cluster_spec(line, args, &mut session.report)?;
    session.create_cluster(&spec, activation)
}

pub fn destroy(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    let all = line.has("--all");
    super::require_no_args(args).and_then(|()| session.destroy_cluster(all))
}

pub fn enable(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    session.enable_nodes(&session.selected_nodes(args, line.has("--all"))?, true)
}

pub fn disable(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    session.enable_nodes(&session.selected_nodes(args, line.has("--all"))?, false)
}

pub fn add_node(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    let activation = activation(session, line)?;
    let skip_offline = line.has("--skip-offline");
    let [node] = &nodes(args)?[..] else { return Err(Error::Usage) };
    session.add_node(&session.hosts().local_name(), node, activation, skip_offline)
}

pub fn remove_nodes(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    let skip_offline = line.has("--skip-offline") || session.options.force;
    super::require_args(args)?.iter().try_for_each(|name| session.remove_node(name, skip_offline))
}

pub fn sync(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)?;
    let text = ha_admin::conf_file::read(&session.t.root.join(ha_engine::cluster::CONF_PATH))?;
    for warning in sync::distribute(&session.hosts(), &text, true)? {
        session.report.warn(warning);
    }

    session.report_nodes(&node_names(&text)?, "Succeeded");
    Ok(())
}
