//! `lvmconf`: sets the locking type in lvm.conf. The rest of the file, including its comments, is preserved.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clvm_api::store::LvmConf;
use regex_lite::Regex;
use runtime::state;

use crate::error::{CommandError, CommandResult};
use crate::session::CommandSession;

const LOCKING_TYPE_SETTING: &str = "global/locking_type";

/// `lvmconf`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let is_local = session.args.has_any(&["disable-cluster", "enable-halvm", "disable-halvm"]);
    let locking_type = match (session.args.has("enable-cluster"), is_local) {
        (true, false) => 3,
        (false, true) => 1,
        _ => {
            return Err(session.usage_error(
                "Specify one of --enable-cluster, --disable-cluster, --enable-halvm or --disable-halvm.",
            ));
        }
    };

    let path = session.args.value("file").map_or_else(|| session.conf.dir().join("lvm.conf"), PathBuf::from);
    let failed = |reason: &dyn std::fmt::Display| {
        CommandError::failed(format!("Cannot change {}: {reason}", path.display()))
    };

    // Edit the target of a symbolic link, so that the link is preserved.
    let target = path.canonicalize().unwrap_or_else(|_| path.clone());
    let (old, old_metadata) =
        match std::fs::read(&target).and_then(|text| Ok((text, Some(target.metadata()?)))) {
            // lvm.conf is optional, but a missing `--file` may be a typing error.
            Err(e) if e.kind() == io::ErrorKind::NotFound && !session.args.has("file") => (Vec::new(), None),
            read => read.map_err(|e| failed(&e))?,
        };

    let default_path = session.conf.dir().join("lvm.conf");
    if target == default_path.canonicalize().unwrap_or(default_path) {
        check_local_override(&session.conf.dir().join("lvmlocal.conf"), locking_type)
            .map_err(|reason| failed(&reason))?;
    }

    // Map each byte to one character, which preserves any encoding.
    let new = with_locking_type(&old.iter().copied().map(char::from).collect::<String>(), locking_type);
    let new: Vec<u8> = new.map_err(|e| failed(&e))?.chars().map(|byte| byte as u8).collect();
    let mut conf = LvmConf::default();
    conf.add(&path.to_string_lossy(), &base::text::file_text(&new)).map_err(|e| failed(&e))?;

    if conf.text(LOCKING_TYPE_SETTING) != locking_type.to_string() {
        return Err(failed(&format!("set locking_type = {locking_type} in its global section manually")));
    }

    if new != old && !session.is_test() {
        let created = target.parent().map_or(Ok(()), state::make_dir);
        created.and_then(|()| replace_file(&target, &new, old_metadata.as_ref())).map_err(|e| failed(&e))?;
    }
    Ok(())
}

/// Refuses a change to lvm.conf that would have no effect because lvmlocal.conf overrides it.
fn check_local_override(path: &Path, locking_type: u8) -> anyhow::Result<()> {
    let text = match std::fs::read(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read.map_err(|e| anyhow::anyhow!("{}: {e}", path.display()))?,
    };

    let mut conf = LvmConf::default();
    let name = path.display();
    conf.add(&name.to_string(), &base::text::file_text(&text))?;

    let configured = conf.text(LOCKING_TYPE_SETTING);
    if conf.set().iter().any(|(setting, _)| setting == LOCKING_TYPE_SETTING)
        && configured != locking_type.to_string()
    {
        return Err(anyhow::anyhow!(
            "{name} overrides it with locking_type = {configured}. Use --file {name} to change that file."
        ));
    }

    Ok(())
}

/// Replaces a file atomically, keeping the owner and permissions from `old_metadata`.
fn replace_file(path: &Path, bytes: &[u8], old_metadata: Option<&Metadata>) -> io::Result<()> {
    let Some(old_metadata) = old_metadata else { return state::write_durably(path, bytes, 0o644) };
    let next = path.with_extension("lvmconf");
    state::write_durably(&next, bytes, 0o600)?;

    let replaced = std::os::unix::fs::chown(&next, Some(old_metadata.uid()), Some(old_metadata.gid()))
        .and_then(|()| std::fs::set_permissions(&next, old_metadata.permissions()))
        .and_then(|()| std::fs::File::open(&next)?.sync_all())
        .and_then(|()| std::fs::rename(&next, path));

    replaced.inspect_err(|_| drop(std::fs::remove_file(&next)))?;
    std::fs::File::open(path.parent().unwrap_or(path))?.sync_all()
}

fn with_locking_type(text: &str, locking_type: u8) -> Result<String, regex_lite::Error> {
    let setting = Regex::new(r#"(?mR)^([^#\r\n]*\blocking_type\s*=\s*)"?\d+"?"#)?;
    let section = Regex::new(r"(?mR)^[^#\r\n]*\bglobal\s*\{")?;
    let newline = if text.contains("\r\n") { "\r\n" } else { "\n" };
    Ok(if setting.is_match(text) {
        setting.replace_all(text, format!("${{1}}{locking_type}")).into_owned()
    } else if let Some(found) = section.find(text) {
        let (before, after) = text.split_at(found.end());
        format!("{before}{newline}\tlocking_type = {locking_type}{after}")
    } else {
        let gap = if text.is_empty() || text.ends_with('\n') { "" } else { newline };
        format!("{text}{gap}global {{{newline}\tlocking_type = {locking_type}{newline}}}{newline}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setting_locking_type_preserves_rest_of_file() {
        for (old, new) in [
            ("", "global {\n\tlocking_type = 3\n}\n"),
            ("# global {", "# global {\nglobal {\n\tlocking_type = 3\n}\n"),
            (
                "global {\r\n\t# locking_type = 1\r\n}",
                "global {\r\n\tlocking_type = 3\r\n\t# locking_type = 1\r\n}",
            ),
            ("global { test=0 locking_type=\"1\" } # ours\n", "global { test=0 locking_type=3 } # ours\n"),
        ] {
            assert_eq!(with_locking_type(old, 3).unwrap(), new);
        }
    }
}
