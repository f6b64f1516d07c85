//! `lvmconf`: the type of locking in lvm.conf. All else of the file stays as it is, with its remarks.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use clvm_store::Conf;
use regex_lite::Regex;

use crate::session::{Done, Fail, Session};

/// `lvmconf`
pub fn run(session: &mut Session<'_, '_>) -> Done {
    let is_local = session.given.has_any(&["disable-cluster", "enable-halvm", "disable-halvm"]);
    let kind =
        match (session.given.has("enable-cluster"), is_local) {
            (true, false) => 3,
            (false, true) => 1,
            _ => return Err(session.usage(
                "One of --enable-cluster, --disable-cluster, --enable-halvm and --disable-halvm is needed.",
            )),
        };
    let path = session.given.value("file").map_or_else(|| session.conf.dir().join("lvm.conf"), PathBuf::from);
    let failed =
        |why: &dyn std::fmt::Display| Fail::failed(format!("{} is not changed: {why}", path.display()));
    // A link stays one.
    let real = path.canonicalize().unwrap_or_else(|_| path.clone());
    let (old, mode) =
        match std::fs::read(&real).and_then(|text| Ok((text, real.metadata()?.permissions().mode()))) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => (Vec::new(), 0o644),
            read => read.map_err(|e| failed(&e))?,
        };
    // Byte for byte, in whatever encoding.
    let new = with_type(&old.iter().copied().map(char::from).collect::<String>(), kind);
    let new: Vec<u8> = new.map_err(|e| failed(&e))?.chars().map(|byte| byte as u8).collect();
    let mut conf = Conf::default();
    conf.add(&path.to_string_lossy(), &String::from_utf8_lossy(&new)).map_err(|e| failed(&e))?;
    if conf.text("global/locking_type") != kind.to_string() {
        return Err(failed(&format!("write locking_type = {kind} into its section global with an editor")));
    }
    if new != old && !session.is_test() {
        let made = real.parent().map_or(Ok(()), state::make_dir);
        made.and_then(|()| state::write_durably(&real, &new, mode & 0o7777)).map_err(|e| failed(&e))?;
    }
    Ok(())
}

fn with_type(text: &str, kind: u8) -> Result<String, regex_lite::Error> {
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
    fn all_else_stays() {
        for (old, new) in [
            ("", "global {\n\tlocking_type = 3\n}\n"),
            ("# global {", "# global {\nglobal {\n\tlocking_type = 3\n}\n"),
            (
                "global {\r\n\t# locking_type = 1\r\n}",
                "global {\r\n\tlocking_type = 3\r\n\t# locking_type = 1\r\n}",
            ),
            ("global { test=0 locking_type=\"1\" } # ours\n", "global { test=0 locking_type=3 } # ours\n"),
        ] {
            assert_eq!(with_type(old, 3).unwrap(), new);
        }
    }
}
