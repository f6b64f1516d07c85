//! `plinth links DIR`: creates a symlink for each command that replaces a stock tool. If `DIR` is in the PATH, it also creates
//! one for `plinth` itself.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use base::shell_command;

const USAGE: &str = "Usage: plinth links DIR

Creates a link in DIR for each compatible command, and creates DIR if it does not exist. If DIR is in the PATH, it also
creates a link for plinth itself, and skips links that would hide an installed Pacemaker tool.";

/// Pacemaker's tools, which must not be shadowed: Pacemaker may run Plinth's agents, and those agents reach Pacemaker through
/// these tools. An installed csync2 has its own peers and configuration.
const PACEMAKER_TOOLS: &[&str] = &[
    "pcs",
    "crm",
    "crm_mon",
    "attrd_updater",
    "crm_attribute",
    "crm_master",
    "crm_node",
    "crm_simulate",
    "crm_resource",
    "cibadmin",
    "crm_verify",
    "stonith_admin",
    "corosync-quorumtool",
    "corosync-cfgtool",
    "corosync-cmapctl",
    "corosync-keygen",
    "csync2",
];

/// Runs the command and returns its exit code. `tools` are the names to link.
pub fn main(arguments: &[OsString], tools: impl Iterator<Item = &'static str>) -> i32 {
    let [_, dir] = arguments else {
        eprintln!("{USAGE}");
        return 2;
    };

    if dir == "--help" || dir == "-h" {
        println!("{USAGE}");
        return 0;
    }

    if dir.as_encoded_bytes().starts_with(b"-") {
        eprintln!("plinth links: unknown option {}\n\n{USAGE}", dir.display());
        return 2;
    }

    match create_links(Path::new(dir), tools) {
        Ok(created) => {
            for path in created {
                println!("{}", path.display());
            }
            0
        }
        Err(e) => {
            eprintln!("plinth links: {e}");
            1
        }
    }
}

fn create_links(dir: &Path, tools: impl Iterator<Item = &'static str>) -> io::Result<Vec<PathBuf>> {
    let program = std::env::current_exe()?;
    std::fs::create_dir_all(dir)?;

    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let plinth_link = is_in_search_path(dir, &search_path).then_some("plinth");
    let mut created = Vec::new();

    for name in plinth_link.into_iter().chain(tools) {
        let path = dir.join(name);
        let with_path = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
        if is_lvm2_tool(&path, &program) {
            eprintln!("plinth links: skipping {}: it belongs to lvm2", path.display());
            continue;
        }

        if let Some(stock_tool) = plinth_link.and_then(|_| find_pacemaker_tool(name, &search_path)) {
            eprintln!(
                "plinth links: not shadowing Pacemaker's {}; run `{}` to use Plinth's version",
                stock_tool.display(),
                shell_command!("plinth {}", name)
            );
            continue;
        }

        match std::fs::symlink_metadata(&path) {
            // Replace only symlinks. A real program with this name belongs to another package.
            Ok(meta) if meta.is_symlink() => std::fs::remove_file(&path).map_err(with_path)?,
            // This file is the running program itself.
            Ok(_) if path.canonicalize()? == program => continue,
            Ok(_) => {
                return Err(with_path(io::Error::new(
                    io::ErrorKind::AlreadyExists,
                    "already exists and is not a symbolic link",
                )));
            }
            Err(_) => {}
        }

        symlink(&program, &path).map_err(with_path)?;
        created.push(path);
    }

    Ok(created)
}

/// Whether `path` is one of lvm2's tools. They are links to a single program, which the host needs in order to boot.
fn is_lvm2_tool(path: &Path, program: &Path) -> bool {
    path.canonicalize().is_ok_and(|real| real != *program && real.file_name() == Some(OsStr::new("lvm")))
}

/// Finds Pacemaker's tool `name` in the search path `path`. Pacemaker's tools are regular files, whereas Plinth's tools are links.
fn find_pacemaker_tool(name: &str, path: &OsStr) -> Option<PathBuf> {
    let mut candidates =
        std::env::split_paths(path).map(|dir| dir.join(name)).filter(|_| PACEMAKER_TOOLS.contains(&name));
    candidates.find(|file| file.symlink_metadata().is_ok_and(|meta| meta.is_file()))
}

/// Whether a shell with this `PATH` finds programs in `dir`.
fn is_in_search_path(dir: &Path, path: &OsStr) -> bool {
    let real = |p: &Path| p.canonicalize().ok();
    real(dir).is_some_and(|dir| std::env::split_paths(path).any(|p| real(&p).as_ref() == Some(&dir)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_directory_is_recognized_through_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        let bin = dir.path().join("bin");
        let other = dir.path().join("sbin");
        std::fs::create_dir(&bin).unwrap();
        symlink(&bin, &other).unwrap();

        let path = std::env::join_paths([Path::new("/nosuch"), &other]).unwrap();
        assert!(is_in_search_path(&bin, &path));
        assert!(!is_in_search_path(dir.path(), &path));
    }

    #[test]
    fn stock_pacemaker_tools_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["crm_mon", "tgtadm"].iter() {
            std::fs::write(dir.path().join(name), "").unwrap();
        }

        symlink(dir.path().join("tgtadm"), dir.path().join("pcs")).unwrap();
        let found =
            ["crm_mon", "tgtadm", "pcs", "crm"].map(|name| find_pacemaker_tool(name, dir.path().as_os_str()));
        assert_eq!(found, [Some(dir.path().join("crm_mon")), None, None, None]);
    }

    #[test]
    fn stock_lvm2_tools_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let lvm = dir.path().join("lvm");
        let pvs = dir.path().join("pvs");
        let plinth = dir.path().join("plinth");

        std::fs::write(&lvm, "").unwrap();
        std::fs::write(&plinth, "").unwrap();
        symlink(&lvm, &pvs).unwrap();
        assert!(is_lvm2_tool(&lvm, &plinth) && is_lvm2_tool(&pvs, &plinth));

        std::fs::remove_file(&pvs).unwrap();
        symlink(&plinth, &pvs).unwrap();
        assert!(!is_lvm2_tool(&pvs, &plinth) && !is_lvm2_tool(&dir.path().join("vgs"), &plinth));
    }
}
