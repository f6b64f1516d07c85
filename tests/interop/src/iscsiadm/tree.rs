//! Record databases side by side.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::Result;
use testkit::command::Run;

/// Every path below `dir` with its kind, its mode, and its text or where it leads.
fn read(dir: &Path) -> Result<BTreeMap<String, String>> {
    let mut tree = BTreeMap::new();
    let mut todo = vec![dir.to_owned()];
    while let Some(next) = todo.pop() {
        for entry in std::fs::read_dir(&next)? {
            let path = entry?.path();
            let about = std::fs::symlink_metadata(&path)?;
            let mode = about.permissions().mode() & 0o7777;
            let says = if about.is_symlink() {
                format!("-> {}", std::fs::read_link(&path)?.display())
            } else if about.is_dir() {
                todo.push(path.clone());
                format!("{mode:o} folder")
            } else {
                format!("{mode:o} {}", std::fs::read_to_string(&path)?)
            };
            tree.insert(path.strip_prefix(dir)?.display().to_string(), says);
        }
    }
    Ok(tree)
}

/// The first thing in which two databases differ.
pub fn difference(stock: &Path, ours: &Path) -> Result<Option<String>> {
    let (stock, ours) = (read(stock)?, read(ours)?);
    let absent = "nothing".to_owned();
    for path in stock.keys().chain(ours.keys()) {
        let (a, b) = (stock.get(path).unwrap_or(&absent), ours.get(path).unwrap_or(&absent));
        if a != b {
            let line = a.lines().zip(b.lines()).find(|(a, b)| a != b).unwrap_or((a, b));
            return Ok(Some(format!("{path}\n  stock: {}\n  ours:  {}", line.0, line.1)));
        }
    }
    Ok(None)
}

/// Puts a copy of what is in `from` in place of what is in `to`.
pub fn replace(from: &Path, to: &Path) -> Result<()> {
    for entry in std::fs::read_dir(to)? {
        let path = entry?.path();
        if path.is_dir() && !path.is_symlink() {
            std::fs::remove_dir_all(path)?;
        } else {
            std::fs::remove_file(path)?;
        }
    }
    Run::new("cp").arg("-a").arg(from.join(".")).arg(to).success()?;
    Ok(())
}
