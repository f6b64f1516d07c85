//! The level `cib`: named copies of cluster.conf, which take the place of shadow CIBs.
//!
//! A shadow is a directory with the working copy and the text from which it was made. A commit applies only the difference between
//! the two, so it preserves what others have changed in the meantime.

use std::path::{Path, PathBuf};

use ha_admin::files::io_error;

use crate::error::{Error, Result, refuse};
use crate::pcs::cluster::merge_copy;
use crate::session::{Session, write};

const DIRECTORY: &str = "/var/lib/plinth/shadows";
const COPY: &str = "cluster.conf";
const ORIGINAL: &str = "original.conf";
/// The name that stands for the cluster's own configuration.
const LIVE: &str = "live";

fn directory(session: &Session, name: &str) -> Result<PathBuf> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if name.is_empty() || name == LIVE || name.starts_with('.') || !name.chars().all(is_allowed) {
        return refuse(format!(
            "invalid shadow CIB name '{name}': expected letters, digits, '-', '_' and '.', and not '{LIVE}'"
        ));
    }

    Ok(session.t.root.join(DIRECTORY).join(name))
}

fn existing(session: &Session, name: &str) -> Result<PathBuf> {
    let directory = directory(session, name)?;

    if directory.join(COPY).exists() { Ok(directory) } else { refuse(format!("{name}: no such shadow CIB")) }
}

/// The name of the shadow that the session works on.
pub fn current(session: &Session) -> Option<String> {
    let path = session.options.file.as_ref()?.strip_prefix(session.t.root.join(DIRECTORY)).ok()?;

    Some(path.parent()?.to_string_lossy().into_owned())
}

fn check_changeable(session: &Session) -> Result {
    if session.options.dry_run || session.options.file.is_some() && current(session).is_none() {
        return refuse("shadow CIBs cannot be changed in a dry run, or while CIB_file is set");
    }

    Ok(())
}

/// Runs `action` on the cluster's own configuration, whichever shadow is in use.
fn on_live<T>(session: &mut Session, action: impl FnOnce(&mut Session) -> Result<T>) -> Result<T> {
    let file = session.options.file.take();
    let result = action(session);

    session.options.file = file;
    result
}

/// Makes the shadow in `directory` a copy of the cluster's configuration.
fn copy_live(session: &mut Session, directory: &Path) -> Result {
    let text = on_live(session, |session| session.text())?;
    std::fs::create_dir_all(directory).map_err(io_error(directory))?;

    // If this is interrupted, an old working copy must not be compared with the new original.
    ha_admin::files::remove(&directory.join(COPY))?;
    write(&directory.join(ORIGINAL), &text)?;
    write(&directory.join(COPY), &text)
}

pub fn new(session: &mut Session, args: &[String]) -> Result {
    let [name] = args else { return Err(Error::Usage) };
    check_changeable(session)?;

    let directory = directory(session, name)?;
    if directory.join(COPY).exists() && !session.options.force {
        return refuse(format!(
            "shadow CIB {name} already exists; use `{}` to discard its changes",
            base::shell_command!("cib reset {}", name)
        ));
    }

    copy_live(session, &directory)?;
    session.report.add_message(format!("cib.new: {name} shadow CIB created"));
    select(session, args)
}

pub fn reset(session: &mut Session, args: &[String]) -> Result {
    let [name] = args else { return Err(Error::Usage) };
    check_changeable(session)?;

    copy_live(session, &existing(session, name)?)
}

pub fn select(session: &mut Session, args: &[String]) -> Result {
    if session.options.file.is_some() && current(session).is_none() {
        return refuse("another CIB cannot be used while CIB_file is set");
    }

    session.options.file = match args {
        [] => None,
        [name] if name == LIVE => None,
        [name] => Some(existing(session, name)?.join(COPY)),
        _ => return Err(Error::Usage),
    };
    Ok(())
}

pub fn commit(session: &mut Session, args: &[String]) -> Result {
    let name = match args {
        [] => current(session).ok_or(Error::Usage)?,
        [name] => name.clone(),
        _ => return Err(Error::Usage),
    };
    check_changeable(session)?;

    let directory = existing(session, &name)?;
    let [original, copy] = [ORIGINAL, COPY].map(|file| directory.join(file).to_string_lossy().into_owned());
    on_live(session, |session| session.run_command(&|attempt| merge_copy(attempt, &original, &copy)))?;

    session.report.add_message(format!("cib.commit: committed '{name}' shadow CIB to the cluster"));
    copy_live(session, &directory)
}

pub fn delete(session: &mut Session, args: &[String]) -> Result {
    let [name] = args else { return Err(Error::Usage) };
    check_changeable(session)?;

    if current(session).as_ref() == Some(name) {
        return refuse(format!("{name} shadow CIB is in use"));
    }

    let directory = existing(session, name)?;
    std::fs::remove_dir_all(&directory).map_err(io_error(&directory))
}

pub fn list(session: &mut Session, args: &[String]) -> Result {
    let [] = args else { return Err(Error::Usage) };
    let directory = session.t.root.join(DIRECTORY);
    if !directory.exists() {
        return Ok(());
    }

    let mut names = std::collections::BTreeSet::new();
    for entry in std::fs::read_dir(&directory).map_err(io_error(&directory))? {
        names.insert(entry.map_err(io_error(&directory))?.file_name().to_string_lossy().into_owned());
    }

    for name in &names {
        session.report.add_line(name);
    }

    session.report.add_result("shadows", serde_json::json!(names));
    Ok(())
}
