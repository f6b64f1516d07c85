//! `lvmconf`: sets the locking type in lvm.conf. The rest of the file, including its comments, is preserved.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use clvm_store::LvmConf;
use regex_lite::Regex;

use crate::session::{CommandError, CommandResult, CommandSession};

const LOCKING_TYPE_SETTING: &str = "global/locking_type";

/// `lvmconf`
pub fn run(session: &mut CommandSession<'_, '_>) -> CommandResult {
    let is_local = session.args.has_any(&["disable-cluster", "enable-halvm", "disable-halvm"]);
    let kind = match (session.args.has("enable-cluster"), is_local) {
        (true, false) => 3,
        (false, true) => 1,
        _ => {
            return Err(session.usage(
                "Specify one of --enable-cluster, --disable-cluster, --enable-halvm or --disable-halvm.",
            ));
        }
    };
    let path = session.args.value("file").map_or_else(|| session.conf.dir().join("lvm.conf"), PathBuf::from);
    let failed = |reason: &dyn std::fmt::Display| {
        CommandError::failed(format!("Cannot change {}: {reason}", path.display()))
    };
    // Edit the target of a symbolic link, so that the link is preserved.
    let real = path.canonicalize().unwrap_or_else(|_| path.clone());
    let (old, before) = match std::fs::read(&real).and_then(|text| Ok((text, Some(real.metadata()?)))) {
        // lvm.conf is optional, but a missing `--file` may be a typing error.
        Err(e) if e.kind() == io::ErrorKind::NotFound && !session.args.has("file") => (Vec::new(), None),
        read => read.map_err(|e| failed(&e))?,
    };
    let default_path = session.conf.dir().join("lvm.conf");
    if real == default_path.canonicalize().unwrap_or(default_path) {
        check_local_override(&session.conf.dir().join("lvmlocal.conf"), kind)
            .map_err(|reason| failed(&reason))?;
    }
    // Map each byte to one character, which preserves any encoding.
    let new = with_locking_type(&old.iter().copied().map(char::from).collect::<String>(), kind);
    let new: Vec<u8> = new.map_err(|e| failed(&e))?.chars().map(|byte| byte as u8).collect();
    let mut conf = LvmConf::default();
    conf.add(&path.to_string_lossy(), &String::from_utf8_lossy(&new)).map_err(|e| failed(&e))?;
    if conf.text(LOCKING_TYPE_SETTING) != kind.to_string() {
        return Err(failed(&format!("set locking_type = {kind} in its global section manually")));
    }
    if new != old && !session.is_test() {
        let created = real.parent().map_or(Ok(()), state::make_dir);
        created.and_then(|()| replace(&real, &new, before.as_ref())).map_err(|e| failed(&e))?;
    }
    Ok(())
}

/// Refuses a change to lvm.conf that would have no effect because lvmlocal.conf overrides it.
fn check_local_override(path: &Path, kind: u8) -> anyhow::Result<()> {
    let text = match std::fs::read(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read.map_err(|e| anyhow::anyhow!("{}: {e}", path.display()))?,
    };
    let (mut conf, name) = (LvmConf::default(), path.display());
    conf.add(&name.to_string(), &String::from_utf8_lossy(&text))?;
    let configured = conf.text(LOCKING_TYPE_SETTING);
    if conf.set().iter().any(|(set, _)| set == LOCKING_TYPE_SETTING) && configured != kind.to_string() {
        return Err(anyhow::anyhow!(
            "{name} overrides it with locking_type = {configured}. Use --file {name} to change that file."
        ));
    }
    Ok(())
}

/// Replaces a file atomically, keeping the owner and permissions in `before`.
fn replace(path: &Path, bytes: &[u8], before: Option<&Metadata>) -> io::Result<()> {
    let Some(before) = before else { return state::write_durably(path, bytes, 0o644) };
    let next = path.with_extension("lvmconf");
    state::write_durably(&next, bytes, 0o600)?;
    let replaced = std::os::unix::fs::chown(&next, Some(before.uid()), Some(before.gid()))
        .and_then(|()| std::fs::set_permissions(&next, before.permissions()))
        .and_then(|()| std::fs::File::open(&next)?.sync_all())
        .and_then(|()| std::fs::rename(&next, path));
    replaced.inspect_err(|_| drop(std::fs::remove_file(&next)))?;
    std::fs::File::open(path.parent().unwrap_or(path))?.sync_all()
}

fn with_locking_type(text: &str, kind: u8) -> Result<String, regex_lite::Error> {
    let set = Regex::new(r#"(?m)^([^#\n]*\blocking_type\s*=\s*)"?\d+"?"#)?;
    let section = Regex::new(r"(?m)^[^#\n]*\bglobal\s*\{")?;
    let end = if text.contains("\r\n") { "\r\n" } else { "\n" };
    Ok(if set.is_match(text) {
        set.replace_all(text, format!("${{1}}{kind}")).into_owned()
    } else if let Some(found) = section.find(text) {
        let (before, after) = text.split_at(found.end());
        format!("{before}{end}\tlocking_type = {kind}{after}")
    } else {
        let gap = if text.is_empty() || text.ends_with('\n') { "" } else { end };
        format!("{text}{gap}global {{{end}\tlocking_type = {kind}{end}}}{end}")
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
