//! This node's cluster membership, and copies of the configuration.

use std::path::Path;

use ha_conf::draft::{Draft, within};
use serde_json::json;

use super::command_line::PcsCommandLine;
use crate::arguments::strs;
use crate::attempt::CommandAttempt;
use crate::error::{Error, Result, quoted, refuse};
use crate::session::{Session, write};

pub fn start(session: &mut Session, line: &PcsCommandLine, words: &[String]) -> Result {
    session.join(words, line.has("--all"))
}

pub fn stop(session: &mut Session, line: &PcsCommandLine, words: &[String]) -> Result {
    session.leave(words, line.has("--all"))
}

/// Strips the scope argument. A Pacemaker scope that covers the whole configuration means the whole file.
fn without_scope(words: &[String]) -> Result<Vec<&str>> {
    let mut words = strs(words);
    words.retain(|word| *word != "scope=configuration");
    match words.iter().find(|word| word.starts_with("scope=")) {
        Some(scope) => refuse(format!("there is no CIB, and so no {scope}: cluster.conf is copied whole")),
        None => Ok(words),
    }
}

pub fn cib(session: &mut Session, _: &PcsCommandLine, words: &[String]) -> Result {
    let text = session.text()?;
    match without_scope(words)?[..] {
        [] => {
            session.report.out += &text;
            session.report.is_exact = true;
            session.report.tell("text", text.into());
            Ok(())
        }
        [file] => write(Path::new(file), &text),
        _ => Err(Error::Usage),
    }
}

fn open(work: &CommandAttempt, path: &str) -> Result<Draft> {
    let copy = Draft::open(&work.around.read(path)?).map_err(|problem| format!("{path}: {problem}"))?;
    let (name, own) = (copy.cluster().text("name"), work.conf.cluster().text("name"));
    match copy.cluster().tag() {
        "cluster" if name == own => Ok(copy),
        "cluster" => refuse(format!("{path} is of the cluster '{name}', and this one is '{own}'")),
        _ => refuse(format!(
            "{path} is no cluster.conf; there is no CIB, and `pcs cluster cib FILE` makes a copy to work on"
        )),
    }
}

pub fn push(work: &mut CommandAttempt, line: &PcsCommandLine, words: &[String]) -> Result {
    let (path, original) = match without_scope(words)?[..] {
        [path] => (path, None),
        [path, other] => (path, Some(other.strip_prefix("diff-against=").ok_or(Error::Usage)?)),
        _ => return Err(Error::Usage),
    };
    let (new, before) = (open(work, path)?, work.conf.text()?);
    match original {
        Some(original) => {
            let original = open(work, original)?;
            work.conf.merge(&original, &new).map_err(|why| format!("unable to push cib: {why}"))?;
        }
        None => {
            let resources = within(work.conf.rm()).into_iter().map(|own| own.id().to_owned());
            let constraints = work.conf.constraints().into_iter().map(|(id, _)| id);
            let mut gone: Vec<String> = resources
                .chain(constraints)
                .chain(work.conf.devices().map(|own| own.text("name").into()))
                .collect();
            gone.retain(|id| !new.is_used(id));
            if !gone.is_empty() {
                work.report.warn(format!(
                    "the copy does not have {}, and neither has the cluster after it; diff-against=ORIGINAL keeps what others have added",
                    quoted(gone.iter().map(String::as_str))
                ));
            }
            work.conf.adopt(&new);
        }
    }
    let whatever =
        original.is_some() || line.has("--config") || words.iter().any(|word| word == "scope=configuration");
    if work.conf.text()? == before {
        work.report.say("The new CIB is the same as the original CIB, nothing to push.");
    } else if whatever || new.version() > work.conf.version() {
        work.report.say("CIB updated");
    } else {
        return refuse(format!(
            "Unable to push to the CIB because pushed configuration is older than existing one: its config_version is {}, and the \
             cluster has {}. diff-against=ORIGINAL keeps what was changed meanwhile, --config undoes it.",
            new.version(),
            work.conf.version()
        ));
    }
    Ok(())
}

pub fn config(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    super::none(words)?;
    let (name, mut nodes) = (work.conf.cluster().text("name"), Vec::new());
    work.report.line(format!("Cluster Name: {name}\nNodes:"));
    for node in work.conf.nodes() {
        let (name, id) = (node.text("name"), node.text("nodeid"));
        work.report.line(format!("  {name}:\n    nodeid: {id}"));
        nodes.push(json!({ "name": name, "nodeid": id }));
    }
    work.report.tell("cluster_name", name.into());
    work.report.tell("nodes", nodes.into());
    Ok(())
}

pub fn verify(work: &mut CommandAttempt, _: &PcsCommandLine, words: &[String]) -> Result {
    super::none(words).and_then(|()| work.verify())
}
