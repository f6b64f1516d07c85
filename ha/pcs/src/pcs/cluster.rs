//! This node's cluster membership, and copies of the configuration.

use std::path::Path;

use ha_conf::draft::{Draft, nested_resources};
use serde_json::json;

use super::command_line::PcsCommandLine;
use crate::arguments::{optional_arg, strs};
use crate::attempt::CommandAttempt;
use crate::error::{Error, Result, quoted, refuse};
use crate::session::{Session, write};

pub fn start(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    session.join(args, line.has("--all"))
}

pub fn stop(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    session.leave(args, line.has("--all"))
}

/// Strips `scope=configuration`, which means the whole file. Any other scope is refused.
fn without_scope(args: &[String]) -> Result<Vec<&str>> {
    let mut args = strs(args);
    args.retain(|word| *word != "scope=configuration");

    match args.iter().find(|word| word.starts_with("scope=")) {
        Some(scope) => refuse(format!(
            "{scope} is not supported because there is no CIB; cluster.conf is always copied whole"
        )),
        None => Ok(args),
    }
}

pub fn cib(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    let text = session.text()?;
    match without_scope(args)?[..] {
        [] => {
            session.report.out += &text;
            session.report.is_exact = true;
            session.report.add_result("text", text.into());
            Ok(())
        }
        [file] => write(Path::new(file), &text),
        _ => Err(Error::Usage),
    }
}

fn open(attempt: &CommandAttempt, path: &str) -> Result<Draft> {
    let copy = Draft::open(&attempt.host.read(path)?).map_err(|problem| format!("{path}: {problem}"))?;
    let (name, local_name) = (copy.cluster().text("name"), attempt.conf.cluster().text("name"));

    match copy.cluster().tag() {
        "cluster" if name == local_name => Ok(copy),
        "cluster" => {
            refuse(format!("{path} belongs to cluster '{name}', but this cluster is '{local_name}'"))
        }
        _ => refuse(format!(
            "{path} is not a cluster.conf; there is no CIB, so use `pcs cluster cib FILE` to make a working copy"
        )),
    }
}

/// Applies what differs between the files `original` and `copy`.
pub fn merge_copy(attempt: &mut CommandAttempt, original: &str, copy: &str) -> Result {
    let original = open(attempt, original)?;
    let copy = open(attempt, copy)?;

    attempt.conf.merge(&original, &copy).map_err(|error| format!("unable to push cib: {error}"))?;
    Ok(())
}

pub fn push(attempt: &mut CommandAttempt, line: &PcsCommandLine, args: &[String]) -> Result {
    let (path, original) = match without_scope(args)?[..] {
        [path] => (path, None),
        [path, other] => (path, Some(other.strip_prefix("diff-against=").ok_or(Error::Usage)?)),
        _ => return Err(Error::Usage),
    };

    let new = open(attempt, path)?;
    let before = attempt.conf.text()?;

    match original {
        Some(original) => merge_copy(attempt, original, path)?,
        None => {
            let resources =
                nested_resources(attempt.conf.rm()).into_iter().map(|element| element.id().to_owned());
            let constraints = attempt.conf.constraints().into_iter().map(|(id, _)| id);
            let mut removed: Vec<String> = resources
                .chain(constraints)
                .chain(attempt.conf.devices().map(|element| element.text("name").into()))
                .collect();

            removed.retain(|id| !new.is_used(id));
            if !removed.is_empty() {
                attempt.report.warn(format!(
                    "the push removes {}, which the copy lacks; use diff-against=ORIGINAL to keep what others have added",
                    quoted(removed.iter().map(String::as_str))
                ));
            }

            // The web UI's users are not part of a CIB, and an old copy must not restore a removed one.
            let users = Vec::from_iter(attempt.conf.cluster().children_named("webusers").cloned());
            attempt.conf.adopt(&new);

            if !new.cluster().children_named("webusers").eq(&users) {
                attempt.conf.cluster_mut().remove_children(|child| child.tag() == "webusers");
                for section in users {
                    attempt.conf.cluster_mut().push(section);
                }
            }
        }
    }

    let ignores_version =
        original.is_some() || line.has("--config") || args.iter().any(|word| word == "scope=configuration");

    if attempt.conf.text()? == before {
        attempt.report.add_message("The new CIB is the same as the original CIB, nothing to push.");
    } else if ignores_version || new.version() > attempt.conf.version() {
        attempt.report.add_message("CIB updated");
    } else {
        return refuse(format!(
            "Unable to push to the CIB because pushed configuration is older than existing one: its config_version is {}, and the \
             cluster has {}. Use diff-against=ORIGINAL to keep the changes made since, or --config to overwrite them.",
            new.version(),
            attempt.conf.version()
        ));
    }

    Ok(())
}

pub fn config(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args)?;
    let name = attempt.conf.cluster().text("name");
    let mut nodes = Vec::new();
    attempt.report.add_line(format!("Cluster Name: {name}\nNodes:"));

    for node in attempt.conf.nodes() {
        let name = node.text("name");
        let id = node.text("nodeid");
        attempt.report.add_line(format!("  {name}:\n    nodeid: {id}"));
        nodes.push(json!({ "name": name, "nodeid": id }));
    }

    attempt.report.add_result("cluster_name", name.into());
    attempt.report.add_result("nodes", nodes.into());
    Ok(())
}

pub fn corosync(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    session.show_corosync_conf(optional_arg(args)?)
}

pub fn verify(attempt: &mut CommandAttempt, _: &PcsCommandLine, args: &[String]) -> Result {
    super::require_no_args(args).and_then(|()| attempt.verify())
}
