//! System IDs, which say which host owns a VG.

use std::io;
use std::path::PathBuf;

use base::Root;

use crate::store::LvmConf;

/// Returns this host's system ID. Returns `None` if the ID is unreadable, so the host then owns no VG.
pub fn system_id(conf: &LvmConf, root: &Root) -> Option<String> {
    read_system_id(conf, root).ok().flatten()
}

/// Reads this host's system ID from the source that `global/system_id_source` selects.
///
/// # Errors
/// The file that holds the ID cannot be read.
pub fn read_system_id(conf: &LvmConf, root: &Root) -> io::Result<Option<String>> {
    let first_line = |text: &str| {
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        lines.next().unwrap_or_default().to_owned()
    };

    let read = |path: PathBuf| {
        std::fs::read_to_string(&path)
            .map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))
    };

    let id = match conf.text("global/system_id_source").as_str() {
        "lvmlocal" => conf.text("local/system_id"),
        "uname" => rustix::system::uname().nodename().to_string_lossy().into_owned(),
        "machineid" => read(root.join("/etc/machine-id"))?.trim().to_owned(),
        "file" => first_line(&read(conf.path("global/system_id_file"))?),
        _ => String::new(),
    };

    Ok(Some(id).filter(|id| !id.is_empty()))
}

/// Whether this host may use VGs with the system ID `owner`.
pub fn is_local_system_id(conf: &LvmConf, root: &Root, owner: &str) -> bool {
    let local_id = system_id(conf, root);
    local_id.is_some_and(|local_id| {
        local_id == owner || conf.list("local/extra_system_ids").iter().any(|id| id == owner)
    })
}
