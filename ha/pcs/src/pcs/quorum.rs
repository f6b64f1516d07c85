//! The commands for quorum, Corosync's membership and the quorum device, which is Plinth's witness.

use ha_admin::error::diagnostics_to_error;
use ha_cluster::node::api::{ExpectedVotesRequest, NodeStanding};
use ha_engine::cluster::corosync_conf::{QuorumDevice, quorum_device, quorum_options};
use ha_engine::cluster::operations::SetExpectedVotes;
use runtime::state;
use serde_json::json;

use super::command_line::PcsCommandLine;
use crate::arguments::{pairs, sections, strs, take_pair};
use crate::attempt::CommandAttempt;
use crate::corosync;
use crate::error::{Error, Result, quoted, refuse};
use crate::host::{daemon, units};
use crate::session::Session;

/// The options of corosync-qdevice that have no equivalent.
const IGNORED_OPTIONS: [&str; 5] =
    ["timeout", "sync_timeout", "connect_timeout", "force_ip_version", "tie_breaker"];

/// The options that `pcs quorum update` accepts. They have the same names in the `cman` element.
const OPTIONS: [&str; 4] =
    ["auto_tie_breaker", "last_man_standing", "last_man_standing_window", "wait_for_all"];

pub fn config(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)?;
    let conf = ha_conf::parse(&attempt.conf.text()?).map_err(diagnostics_to_error)?;
    let options = quorum_options(&conf);

    attempt.report.add_line("Options:");
    for (name, value) in &options {
        attempt.report.add_line(format!("  {name}: {value}"));
    }
    attempt.report.add_result("options", options.into_iter().collect());

    if let Some(QuorumDevice { host, algorithm, votes }) = quorum_device(&conf) {
        attempt.report.add_line(format!(
            "Device:\n  votes: {votes}\n  Model: net\n    algorithm: {algorithm}\n    host: {host}"
        ));
        attempt.report.add_result("device", json!({ "votes": votes, "algorithm": algorithm, "host": host }));
    } else if conf.quorumd.is_some() {
        attempt
            .report
            .add_message("The cluster also has a quorum disk; `pcs quorum device status` shows it.");
    }

    Ok(())
}

pub fn update(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    for (name, value) in pairs(super::require_args(args)?)? {
        if !OPTIONS.contains(&name.as_str()) {
            return refuse(format!(
                "invalid quorum option '{name}', allowed options are: {}",
                quoted(OPTIONS)
            ));
        }

        attempt.conf.cluster_mut().section("cman").assign(&name, &value);
    }

    Ok(())
}

pub fn set_expected_votes(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    let [word] = args else { return Err(Error::Usage) };
    let Ok(votes @ 1..) = word.parse::<u32>() else {
        return refuse(format!("'{word}' is not a valid expected votes value, use positive integer"));
    };

    tool::request::<SetExpectedVotes>(
        &session.t.root,
        &ExpectedVotesRequest { votes },
        tool::LONG_REQUEST_TIMEOUT,
    )?;
    Ok(())
}

pub fn status(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)?;
    let cluster = session.running_cluster()?;
    session.report.out += &corosync::quorum_text(&cluster);
    session.report.add_result("cluster", json!(cluster));
    Ok(())
}

pub fn members(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)?;
    let cluster = session.running_cluster()?;
    session.report.out += &corosync::membership_text(&cluster);
    session.report.add_result("nodes", json!(cluster.nodes));
    Ok(())
}

/// `pcs status nodes corosync`.
pub fn corosync_nodes(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)?;
    let cluster = session.running_cluster()?;
    session.report.add_line("Corosync Nodes:");

    for (label, is_member) in [("Online", true), ("Offline", false)] {
        let nodes = cluster.nodes.iter().filter(|node| (node.standing == NodeStanding::Member) == is_member);
        let names: Vec<&str> = nodes.map(|node| node.name.as_str()).collect();
        session.report.add_line(format!(" {label}: {}", names.join(" ")).trim_end());
        session.report.add_result(&label.to_lowercase(), json!(names));
    }
    Ok(())
}

/// `pcs status nodes both`.
pub fn all_nodes(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    corosync_nodes(session, line, args).and_then(|()| super::status::nodes(session, line, args))
}

pub fn add_device(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    let (generic, keyword_sections) = sections(args, &["model", "heuristics"]);
    let mut options = match keyword_sections[..] {
        [("model", [model, options @ ..])] if model == "net" => [pairs(generic)?, pairs(options)?].concat(),
        [("model", [model, ..])] => {
            return refuse(format!("'{model}' is not a valid model value, use 'net'"));
        }
        [_, _, ..] => {
            return refuse("heuristics are not supported with a quorum device; a quorum disk supports them");
        }
        _ => return Err(Error::Usage),
    };

    let host =
        take_pair(&mut options, "host").ok_or_else(|| "required option 'host' is missing".to_owned())?;
    let address = match take_pair(&mut options, "port") {
        Some(port) if host.contains(':') => format!("[{host}]:{port}"),
        Some(port) => format!("{host}:{port}"),
        None => host,
    };

    let votes = match take_pair(&mut options, "algorithm").as_deref() {
        None | Some("ffsplit") => Some(1),
        Some("lms") => None,
        Some(other) => {
            return refuse(format!("'{other}' is not a valid algorithm value, use 'ffsplit', 'lms'"));
        }
    };

    match take_pair(&mut options, "tls").as_deref() {
        None | Some("on" | "required") => {}
        Some("off") => session
            .report
            .warn_omitted("ignoring tls=off: the link to a witness is always encrypted".to_owned()),
        Some(other) => {
            return refuse(format!("'{other}' is not a valid tls value, use 'off', 'on', 'required'"));
        }
    }

    for (name, _) in options {
        if !IGNORED_OPTIONS.contains(&name.as_str()) {
            return refuse(format!("invalid quorum device option '{name}'"));
        }
        session.report.warn_omitted(format!("ignoring {name}: the node that holds the witness's vote keeps it until it is silent for the token timeout"));
    }

    session.add_witness(&address, votes)
}

pub fn remove_device(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args).and_then(|()| session.remove_witness())
}

pub fn device_status(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)?;
    let cluster = session.running_cluster()?;
    let Some(device) = &cluster.disk else { return refuse("no quorum device is defined in this cluster") };

    let ids = |only_members: bool| {
        let nodes =
            cluster.nodes.iter().filter(|node| !only_members || node.standing == NodeStanding::Member);
        nodes.map(|node| node.id.to_string()).collect::<Vec<_>>().join(", ")
    };

    session.report.add_line(format!(
        "Qdevice information\n-------------------\nModel:\t\t\tNet\nNode ID:\t\t{}\nConfigured node list:\t{}\nMembership node \
         list:\t{}\n\nQdevice-net information\n----------------------\nCluster name:\t\t{}\nQNetd host:\t\t{}\nState:\t\t\t{}\n\
         Details:\t\t{}",
        cluster.me,
        ids(false),
        ids(true),
        cluster.name,
        device.device,
        if device.online { "Connected" } else { "Connect failed" },
        device.state
    ));

    session.report.add_result("device", json!(device));
    Ok(())
}

fn require_model(args: &[String]) -> Result {
    match strs(args)[..] {
        ["net"] => Ok(()),
        [model] => refuse(format!("'{model}' is not a valid model value, use 'net'")),
        _ => Err(Error::Usage),
    }
}

/// `pcs qdevice setup model net`. The witness starts to listen when the first cluster gives it a key.
pub fn setup_witness(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    let should_enable = line.has("--enable");
    let should_start = line.has("--start");
    require_model(args)?;

    let keys = session.t.root.join(ha_engine::cluster::witness::KEYS_DIR);
    state::make_dir(&keys).map_err(|e| format!("{}: {e}", keys.display()))?;
    session.report.add_message("Quorum device 'net' initialized");

    if should_enable {
        enable_witness(session, line, args)?;
    }

    if should_start { start_witness(session, line, args) } else { Ok(()) }
}

pub fn enable_witness(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    require_model(args).and_then(|()| units::enable_daemon(&session.t.root, true))?;
    session.report.add_message("quorum device enabled");
    Ok(())
}

pub fn start_witness(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    require_model(args).and_then(|()| daemon::start(&session.t.root))?;
    session.report.add_message("quorum device started");
    Ok(())
}

pub fn witness_status(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    let (model, only) = args.split_at(args.len().min(1));
    require_model(model)?;

    let status = daemon::status(&session.t.root)?
        .ok_or_else(|| "Unable to get quorum device status: plinthd is not running".to_owned())?;
    let Some(mut witness) = status.witness else {
        session.report.add_line("Connected clusters:\t\t0");
        return Ok(());
    };

    session.report.add_line(format!(
        "QNetd address:\t\t\t{}\nConnected clusters:\t\t{}",
        witness.address,
        witness.clusters.len()
    ));

    witness.clusters.retain(|cluster| only.is_empty() || only.contains(&cluster.name));
    for cluster in &witness.clusters {
        let holder = cluster.vote.map_or("none".into(), |id| format!("node ID {id}"));
        session.report.add_line(format!("Cluster \"{}\":\n    Vote:\t\t{holder}", cluster.name));
    }

    session.report.add_result("witness", json!(witness));
    Ok(())
}
