//! `pcs config backup` and `pcs config restore`.

use std::path::PathBuf;

use super::command_line::PcsCommandLine;
use crate::arguments::optional_arg;
use crate::error::{Result, refuse};
use crate::host::files;
use crate::session::Session;

const SUFFIX: &str = ".tar.bz2";

pub fn backup(session: &mut Session, _: &PcsCommandLine, args: &[String]) -> Result {
    let Some(name) = optional_arg(args)? else {
        if session.options.json {
            return refuse(
                "--json requires a file name, because the backup would also go to standard output",
            );
        }

        let archive = session.backup()?;
        let written = session.t.out.write_all(&archive).and_then(|()| session.t.out.flush());
        return Ok(written.map_err(|error| format!("standard output: {error}"))?);
    };

    let path = PathBuf::from(format!("{}{SUFFIX}", name.strip_suffix(SUFFIX).unwrap_or(name)));
    if path.exists() && !session.options.force {
        return refuse(format!("'{}' already exists, use --force to overwrite", path.display()));
    }

    // The archive contains the cluster key and the passwords of fence devices.
    let archive = session.backup()?;
    std::path::absolute(&path)
        .and_then(|path| runtime::state::write_durably(&path, &archive, 0o600))
        .map_err(files::io_error(&path))
}

pub fn restore(session: &mut Session, line: &PcsCommandLine, args: &[String]) -> Result {
    session.restore(optional_arg(args)?, line.has("--local"))
}
