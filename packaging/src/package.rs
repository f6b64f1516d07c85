//! The package's files, and dpkg-deb's work on them.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::commands::Commands;
use crate::manual::{self, Subject};
use crate::{completions, licenses, output};

const VERSION: &str = env!("CARGO_PKG_VERSION");

const COMMON: &str = include_str!("../debian/common.sh");
const SCRIPTS: &[(&str, &str)] = &[
    ("postinst", include_str!("../debian/postinst")),
    ("prerm", include_str!("../debian/prerm")),
    ("postrm", include_str!("../debian/postrm")),
];

/// Files of the repository, each with the folder that it goes to.
const FILES: &[(&str, &str)] = &[
    ("packaging/systemd/plinthd.service", "usr/lib/systemd/system"),
    ("packaging/systemd/plinthd.socket", "usr/lib/systemd/system"),
    ("packaging/systemd/plinth-tgtd.service", "usr/lib/systemd/system"),
    ("packaging/systemd/plinth-drbd.service", "usr/lib/systemd/system"),
    ("packaging/grafana/plinth.json", "usr/share/doc/plinth/examples"),
    ("packaging/prometheus/plinth.rules.yml", "usr/share/doc/plinth/examples"),
    ("examples/targets.conf", "usr/share/doc/plinth/examples"),
    ("README.md", "usr/share/doc/plinth"),
    ("CHANGELOG.md", "usr/share/doc/plinth"),
];

/// The package's folder while it is made.
struct Tree(PathBuf);

impl Tree {
    fn write(&self, path: &str, mode: u32, content: impl AsRef<[u8]>) -> Result<PathBuf> {
        let to = self.0.join(path);
        fs::create_dir_all(to.parent().context("a file without a folder")?)?;
        fs::write(&to, content).with_context(|| to.display().to_string())?;
        fs::set_permissions(&to, fs::Permissions::from_mode(mode))?;
        Ok(to)
    }

    fn copy(&self, from: &Path, to: &str, mode: u32) -> Result<()> {
        self.write(to, mode, fs::read(from).with_context(|| from.display().to_string())?).map(drop)
    }

    fn link(&self, path: &str, to: &str) -> Result<()> {
        let at = self.0.join(path);
        fs::create_dir_all(at.parent().context("a link without a folder")?)?;
        symlink(to, &at).with_context(|| at.display().to_string())
    }

    /// A file that is kept compressed.
    fn write_gz(&self, path: &str, text: &str) -> Result<()> {
        let plain = self.write(path, 0o644, text)?;
        output(Command::new("gzip").args(["-9n"]).arg(plain)).map(drop)
    }
}

/// Makes the package of `program` in `out`.
pub fn make(repository: &Path, program: &Path, revision: u32, out: &Path) -> Result<PathBuf> {
    fs::create_dir_all(out).with_context(|| out.display().to_string())?;
    let tree = Tree(out.join("tree"));
    if tree.0.exists() {
        fs::remove_dir_all(&tree.0)?;
    }
    let scratch = out.join("links");
    let commands = Commands::ask(program, &scratch)?;
    fs::remove_dir_all(&scratch)?;
    tree.copy(program, "usr/bin/plinth", 0o755)?;
    tree.link("usr/sbin/plinthd", "../bin/plinth")?;
    for tool in commands.tools.iter().filter(|t| *t != "plinthd") {
        tree.link(&format!("usr/lib/plinth/{tool}"), "../../bin/plinth")?;
    }
    // Pacemaker calls a resource agent by its file.
    for agent in ["drbd", "Filesystem"] {
        let script = format!("#!/bin/sh\nexec /usr/bin/plinth ocf-{} \"$@\"\n", agent.to_lowercase());
        tree.write(&format!("usr/lib/ocf/resource.d/plinth/{agent}"), 0o755, script)?;
    }
    for (from, to) in FILES {
        let name = Path::new(from).file_name().unwrap_or_default().to_string_lossy();
        tree.copy(&repository.join(from), &format!("{to}/{name}"), 0o644)?;
    }
    for entry in fs::read_dir(repository.join("docs"))? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        tree.copy(&path, &format!("usr/share/doc/plinth/{name}"), 0o644)?;
    }
    tree.write("etc/default/plinth", 0o644, include_str!("../debian/default"))?;
    tree.write("usr/share/doc/plinth/copyright", 0o644, include_str!("../debian/copyright"))?;
    tree.write_gz("usr/share/doc/plinth/libraries", &licenses::of_dependencies(repository)?)?;
    add_help(&tree, &commands)?;
    add_control(&tree, &commands, program, revision)?;
    pack(&tree, out, revision)
}

fn add_help(tree: &Tree, commands: &Commands) -> Result<()> {
    let main = ("plinth", "a storage-area network in user space");
    let subjects = commands.abouts.iter().map(|(name, about)| (name.as_str(), about.as_str()));
    for (name, about) in std::iter::once(main).chain(subjects) {
        let is_tool = commands.tools.iter().any(|t| t == name);
        let command = if is_tool || name == "plinth" { name.to_owned() } else { format!("plinth {name}") };
        // The tools' pages have names of their own too: those of the packages that they stand for may be installed.
        let page = if name.starts_with("plinth") { name.to_owned() } else { format!("plinth-{name}") };
        let subject = Subject { page: &page, command: &command, about };
        let text = manual::page(subject, VERSION, &commands.helps_of(&command));
        tree.write_gz(&format!("usr/share/man/man8/{page}.8"), &text)?;
    }
    let mut names = vec!["plinth".to_owned()];
    // Other packages have files for these: bash-completion, drbd-utils, pcs and crmsh.
    let is_theirs = |tool: &str| {
        ["iscsiadm", "drbdadm", "pcs", "crm"].contains(&tool)
            || ["lv", "pv", "vg"].iter().any(|begin| tool.starts_with(begin))
    };
    names.extend(commands.tools.iter().filter(|tool| !is_theirs(tool)).cloned());
    let dir = "usr/share/bash-completion/completions";
    tree.write(&format!("{dir}/plinth"), 0o644, completions::bash(&commands.words(), &names))?;
    names.iter().skip(1).try_for_each(|name| tree.link(&format!("{dir}/{name}"), "plinth"))
}

fn add_control(tree: &Tree, commands: &Commands, program: &Path, revision: u32) -> Result<()> {
    let size = output(Command::new("du").args(["-sk", "--apparent-size"]).arg(&tree.0))?;
    let size = size.split_whitespace().next().unwrap_or("0");
    let control = include_str!("../debian/control")
        .replace("@VERSION@", &format!("{VERSION}-{revision}"))
        .replace("@ARCHITECTURE@", &architecture()?)
        .replace(
            "@LIBC@",
            &libc_version(&fs::read(program)?).context("the program needs no version of libc")?,
        )
        .replace("@SIZE@", size);
    tree.write("DEBIAN/control", 0o644, control)?;
    tree.write("DEBIAN/conffiles", 0o644, "/etc/default/plinth\n")?;
    let tools: Vec<&str> = commands.tools.iter().map(String::as_str).filter(|t| *t != "plinthd").collect();
    let triggers =
        tools.iter().flat_map(|t| ["/sbin", "/usr/sbin"].map(|dir| format!("interest-noawait {dir}/{t}\n")));
    tree.write("DEBIAN/triggers", 0o644, triggers.collect::<String>())?;
    for (name, script) in SCRIPTS {
        tree.write(&format!("DEBIAN/{name}"), 0o755, COMMON.replace("@TOOLS@", &tools.join(" ")) + script)?;
    }
    let sums = "find . -type f -not -path './DEBIAN/*' -printf '%P\\0' | sort -z | xargs -0 md5sum";
    let sums = output(Command::new("sh").args(["-ec", sums]).current_dir(&tree.0))?;
    tree.write("DEBIAN/md5sums", 0o644, sums).map(drop)
}

fn architecture() -> Result<String> {
    Ok(output(Command::new("dpkg").arg("--print-architecture"))?.trim().to_owned())
}

/// The newest version of libc's symbols that the program names.
fn libc_version(program: &[u8]) -> Option<String> {
    const MARK: &[u8] = b"GLIBC_2.";
    let minor = |at: usize| {
        let digits = program[at + MARK.len()..].iter().take(3).take_while(|b| b.is_ascii_digit());
        digits.fold(None, |n: Option<u32>, b| Some(n.unwrap_or(0) * 10 + u32::from(b - b'0')))
    };
    let marks = program.windows(MARK.len()).enumerate().filter(|(_, w)| *w == MARK);
    marks.filter_map(|(at, _)| minor(at)).max().map(|minor| format!("2.{minor}"))
}

fn pack(tree: &Tree, out: &Path, revision: u32) -> Result<PathBuf> {
    let package = out.join(format!("plinth_{VERSION}-{revision}_{}.deb", architecture()?));
    let mut dpkg = Command::new("dpkg-deb");
    dpkg.args(["--root-owner-group", "-Zgzip", "--build"]).arg(&tree.0).arg(&package);
    output(&mut dpkg)?;
    fs::remove_dir_all(&tree.0)?;
    Ok(package)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_libc_counts() {
        assert_eq!(libc_version(b"..GLIBC_2.2.5\0GLIBC_2.34\0GLIBC_2.9\0"), Some("2.34".into()));
        assert_eq!(libc_version(b"GLIBC_PRIVATE"), None);
    }
}
