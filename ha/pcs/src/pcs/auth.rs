//! `pcs host auth`: logs in to pcsd's stand-in on other hosts, or else checks the access that this host has.

use std::io::IsTerminal;
use std::process::{Command, Stdio};

use ha_admin::channel::client::{ExchangeError, log_in};
use ha_admin::known_hosts;
use serde_json::{Map, json};
use tool::Terminal;

use super::cluster_setup::nodes;
use super::command_line::PcsCommandLine;
use crate::error::{Error, Result, refuse, refuse_all};
use crate::host::{Hosts, NodeRequest};
use crate::session::Session;
use crate::setup::node_names;
use crate::ssh::check_host;

const DEFAULT_USER: &str = "hacluster";

/// The hosts on the command line, or else all nodes.
fn names_or_all(session: &Session, names: Vec<String>) -> Result<Vec<String>> {
    if names.is_empty() { node_names(&session.text()?) } else { Ok(names) }
}

/// Prints `INDENT NAME: STATE` for each host.
fn report(
    session: &mut Session,
    names: &[String],
    results: Vec<Result>,
    indent: &str,
    [good, bad]: [&str; 2],
) -> Result {
    let mut problems = Vec::new();
    let mut states = Map::new();

    for (name, result) in names.iter().zip(results) {
        session.report.add_line(format!("{indent}{name}: {}", if result.is_ok() { good } else { bad }));
        states.insert(name.clone(), json!(result.is_ok()));
        problems.extend(result.err().iter().flat_map(Error::messages));
    }

    session.report.add_result("reachable", states.into());
    refuse_all(problems)
}

fn prompt_for_password(t: &mut Terminal<'_>) -> Result<Option<String>> {
    let stty = |setting| match Command::new("stty").arg(setting).stdout(Stdio::null()).status() {
        Ok(status) if status.success() => Ok(()),
        _ => refuse("cannot run stty to hide the password; use -p"),
    };

    stty("-echo")?;
    let password = t.prompt("Password: ");
    t.print_stderr("\n");

    stty("echo").map(|()| password)
}

/// Obtains a key for one host. Root's ssh needs none, so it still works if the login fails.
fn authorize(session: &mut Session, hosts: &Hosts, name: &str, user: &str, password: &str) -> Result {
    check_host(name).map_err(|error| error.to_string())?;

    let problem = match log_in(name, user, password) {
        Ok(key) => return known_hosts::add(&hosts.root, [(name.to_owned(), key)].into()),
        Err(ExchangeError::Unreachable(..)) if hosts.is_local(name) => return Ok(()),
        Err(error @ ExchangeError::Unreachable(..)) => {
            format!(
                "{name}: Unable to connect to pcsd ({error}); run `systemctl start pcsd` there, and open that port"
            )
        }
        Err(error) => format!("{name}: {error}"),
    };

    match hosts.call_through_ssh(name, &NodeRequest::Ping) {
        Ok(()) => {
            session.report.warn(format!("{problem}; using root's ssh instead"));
            Ok(())
        }
        Err(_) => refuse(problem),
    }
}

pub fn auth(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    let user = line.value("-u").unwrap_or(DEFAULT_USER);
    let mut password = line.value("-p").map(str::to_owned);

    let nodes = nodes(args)?;
    if nodes.iter().any(|node| !node.addresses.is_empty()) {
        session.report.warn_omitted(
            "ignoring addr: commands connect to the node's name; give cluster addresses to `pcs cluster setup`",
        );
    }
    let names = names_or_all(session, nodes.into_iter().map(|node| node.name).collect())?;

    let hosts = session.hosts();
    let mut results = Vec::new();
    if password.is_none() {
        results = hosts.call_all(&names, &NodeRequest::Ping);
        if results.iter().any(Result::is_err) && session.t.is_stdout && std::io::stdin().is_terminal() {
            password = prompt_for_password(session.t)?;
        }
    }

    if let Some(password) = password {
        results = names.iter().map(|name| authorize(session, &hosts, name, user, &password)).collect();
    }
    report(session, &names, results, "", ["Authorized", "Not authorized"])
}

pub fn pcsd_status(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    let names = names_or_all(session, args.to_vec())?;
    let results = session.hosts().call_all(&names, &NodeRequest::Ping);

    report(session, &names, results, "  ", ["Online", "Offline"])
}
