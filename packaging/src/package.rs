//! The contents that all package formats share: files, description and scripts.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::commands::Commands;
use crate::manual::{self, ManPageSubject};
use crate::{completions, licenses, output};

pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The shell functions that each format's maintainer scripts call.
pub const SCRIPT_FUNCTIONS: &str = include_str!("../scripts/events.sh");
/// A summary line, followed by paragraphs.
const DESCRIPTION: &str = include_str!("../description");
const NAMES_SCRIPT: &str = "plinth-names";
/// The units that plinth-names installs under the names of the services that Plinth replaces.
const UNITS_DIR: &str = "usr/share/plinth/units";

/// Files and directories of the repository, each with its destination. If a destination ends with a slash, the source keeps its
/// name and is placed in that directory. Files under /etc are configuration that the administrator may edit.
const FILES: &[(&str, &str)] = &[
    ("packaging/systemd/plinthd.service", "usr/lib/systemd/system/"),
    ("packaging/systemd/plinthd.socket", "usr/lib/systemd/system/"),
    ("packaging/systemd/plinth-tgtd.service", "usr/lib/systemd/system/"),
    ("packaging/systemd/plinth-volumes.service", "usr/lib/systemd/system/"),
    ("packaging/systemd/plinth-nvme.service", "usr/lib/systemd/system/"),
    ("packaging/systemd/plinth-nvme-shutdown.service", "usr/lib/systemd/system/"),
    ("packaging/systemd/plinth-drbd.service", "usr/lib/systemd/system/"),
    ("packaging/systemd/plinth-drbd-disk@.service", "usr/lib/systemd/system/"),
    ("packaging/systemd/plinth-device@.service", "usr/lib/systemd/system/"),
    ("packaging/systemd/plinth-attach@.service", "usr/lib/systemd/system/"),
    ("packaging/systemd/stock-names", UNITS_DIR),
    ("packaging/systemd/plinth-fstab-generator", "usr/lib/systemd/system-generators/"),
    ("packaging/systemd/default", "etc/default/plinth"),
    ("packaging/firewall/firewalld", "usr/lib/firewalld/services"),
    ("packaging/firewall/ufw", "etc/ufw/applications.d/plinth"),
    ("packaging/scripts/needrestart.conf", "etc/needrestart/conf.d/plinth.conf"),
    ("packaging/scripts/dpkg.cfg", "etc/dpkg/dpkg.cfg.d/plinth"),
    ("packaging/scripts/init-script", "usr/share/plinth/"),
    ("packaging/rescue/read-pool", "usr/share/plinth/"),
    ("packaging/scripts/plinth-names", "usr/sbin/"),
    ("packaging/debian/copyright", "usr/share/doc/plinth/"),
    ("packaging/grafana", "usr/share/doc/plinth/examples"),
    ("packaging/prometheus", "usr/share/doc/plinth/examples"),
    ("packaging/container", "usr/share/doc/plinth/examples"),
    ("packaging/ansible", "usr/share/plinth/"),
    ("packaging/etc", "usr/share/plinth/"),
    ("packaging/xen", "usr/share/plinth/"),
    ("examples", "usr/share/doc/plinth/"),
    ("docs", "usr/share/doc/plinth"),
    ("README.md", "usr/share/doc/plinth/"),
    ("CHANGELOG.md", "usr/share/doc/plinth/"),
    ("SECURITY.md", "usr/share/doc/plinth/"),
    ("LICENSE", "usr/share/doc/plinth/"),
];

/// The input for building a package in any format.
pub struct Package {
    pub staging_dir: StagingDir,
    /// The files of the separate package with the symbols.
    pub symbols: StagingDir,
    /// The tool names that other packages may also provide.
    pub tools: Vec<String>,
    pub revision: u32,
    /// Whether to skip compression.
    pub is_uncompressed: bool,
}

impl Package {
    /// Fills in the fields of `template` that all formats share. `description` formats each line of the description.
    pub fn fill(&self, template: &str, description: fn(&str) -> String) -> String {
        let (summary, rest) = DESCRIPTION.split_once('\n').unwrap_or_default();
        template
            .replace("@VERSION@", VERSION)
            .replace("@REVISION@", &self.revision.to_string())
            .replace("@SUMMARY@", summary)
            .replace("@DESCRIPTION@", &rest.lines().map(description).collect::<Vec<_>>().join("\n"))
    }

    /// The paths at which another package may install a tool or a service with the same name as one of Plinth's.
    pub fn conflicting_paths(&self) -> Result<Vec<String>> {
        let tool_paths = |tool| ["/sbin", "/usr/sbin", "/usr/bin"].map(|dir| format!("{dir}/{tool}"));
        let mut paths: Vec<String> = self.tools.iter().flat_map(tool_paths).collect();

        for unit in self.staging_dir.paths(&["-path", &format!("*/{UNITS_DIR}/*.service")])? {
            let name = unit.rsplit('/').next().unwrap_or_default().trim_end_matches(".service");
            paths.extend(["/lib", "/usr/lib"].map(|dir| format!("{dir}/systemd/system/{name}.service")));
            paths.push(format!("/etc/init.d/{name}"));
        }
        Ok(paths)
    }
}

/// The package's staging directory.
pub struct StagingDir(pub PathBuf);

impl StagingDir {
    /// The sorted absolute paths of the entries that match `test`, a find(1) expression.
    pub fn paths(&self, test: &[&str]) -> Result<Vec<String>> {
        let mut find = Command::new("find");
        let found =
            output(find.arg(&self.0).args(["-mindepth", "1"]).args(test).args(["-printf", "/%P\\n"]))?;
        let mut all: Vec<String> = found.lines().map(str::to_owned).collect();

        all.sort();
        Ok(all)
    }

    pub fn write(&self, path: &str, mode: u32, content: impl AsRef<[u8]>) -> Result<PathBuf> {
        let to = self.0.join(path);
        fs::create_dir_all(to.parent().context("the file has no parent directory")?)?;
        fs::write(&to, content).with_context(|| to.display().to_string())?;
        fs::set_permissions(&to, fs::Permissions::from_mode(mode))?;
        Ok(to)
    }

    /// Copies a file, or a directory recursively.
    pub fn copy(&self, from: &Path, to: &str) -> Result<()> {
        let path_text = || from.display().to_string();
        let metadata = fs::metadata(from).with_context(path_text)?;
        if metadata.is_file() {
            let mode = if metadata.permissions().mode() & 0o100 == 0 { 0o644 } else { 0o755 };
            return self.write(to, mode, fs::read(from).with_context(path_text)?).map(drop);
        }

        for entry in fs::read_dir(from).with_context(path_text)? {
            let entry = entry?;
            self.copy(&entry.path(), &format!("{to}/{}", entry.file_name().to_string_lossy()))?;
        }
        Ok(())
    }

    fn link(&self, path: &str, to: &str) -> Result<()> {
        let at = self.0.join(path);
        fs::create_dir_all(at.parent().context("the link has no parent directory")?)?;
        symlink(to, &at).with_context(|| at.display().to_string())
    }

    /// Writes a gzip-compressed file.
    fn write_gz(&self, path: &str, text: &str) -> Result<()> {
        let plain = self.write(path, 0o644, text)?;
        output(Command::new("gzip").args(["-9n"]).arg(plain)).map(drop)
    }
}

/// Stages the files in the empty directory `dir`. Returns the tree and the tool names.
pub fn stage_files(repository: &Path, program: &Path, dir: &Path) -> Result<(StagingDir, Vec<String>)> {
    let tree = StagingDir(dir.join("tree"));
    let commands = Commands::discover(program, &dir.join("links"))?;
    let tools: Vec<String> = commands.tools.iter().filter(|t| *t != "plinthd").cloned().collect();
    tree.copy(program, "usr/bin/plinth")?;
    tree.link("usr/sbin/plinthd", "../bin/plinth")?;
    tools.iter().try_for_each(|tool| tree.link(&format!("usr/lib/plinth/{tool}"), "../../bin/plinth"))?;

    // Pacemaker runs each resource agent as an executable file.
    for agent in ["drbd", "Filesystem"] {
        let script = format!("#!/bin/sh\nexec /usr/bin/plinth ocf-{} \"$@\"\n", agent.to_lowercase());
        tree.write(&format!("usr/lib/ocf/resource.d/plinth/{agent}"), 0o755, script)?;
    }

    for (from, to) in FILES {
        let name = if to.ends_with('/') { from.rsplit('/').next().unwrap_or(from) } else { "" };
        tree.copy(&repository.join(from), &format!("{to}{name}"))?;
    }

    tree.write_gz("usr/share/doc/plinth/libraries", &licenses::of_dependencies(repository)?)?;
    add_help(&tree, &commands)?;

    // Make the permissions independent of the umask.
    output(Command::new("chmod").args(["-R", "u=rwX,go=rX"]).arg(&tree.0))?;

    // `cp` gives the copies in /etc the same mode, and guides put CHAP passwords there.
    let with_secrets = ["iscsi/iscsid.conf", "tgt/targets.conf"];
    output(
        Command::new("chmod").arg("600").args(with_secrets).current_dir(tree.0.join("usr/share/plinth/etc")),
    )?;
    Ok((tree, tools))
}

fn add_help(tree: &StagingDir, commands: &Commands) -> Result<()> {
    let main = ("plinth", "a storage-area network in user space");
    let subjects = commands.summaries.iter().map(|(name, summary)| (name.as_str(), summary.as_str()));
    for (name, summary) in std::iter::once(main).chain(subjects) {
        let is_tool = commands.tools.iter().any(|t| t == name);
        let command = if is_tool || name == "plinth" { name.to_owned() } else { format!("plinth {name}") };

        // Give the tools' pages the `plinth-` prefix too, because installed stock packages may have pages with the tools' names.
        let page = if name.starts_with("plinth") { name.to_owned() } else { format!("plinth-{name}") };
        let subject = ManPageSubject { page: &page, command: &command, summary };
        let text = manual::page(subject, VERSION, &commands.helps_of(&command));
        tree.write_gz(&format!("usr/share/man/man8/{page}.8"), &text)?;
    }

    let help = output(Command::new("sh").arg(tree.0.join("usr/sbin").join(NAMES_SCRIPT)).arg("--help"))?;
    let subject = ManPageSubject {
        page: NAMES_SCRIPT,
        command: NAMES_SCRIPT,
        summary: "choose whether a command name runs Plinth or another package's tool",
    };

    let text = manual::page(subject, VERSION, &[(NAMES_SCRIPT.to_owned(), help)]);
    tree.write_gz(&format!("usr/share/man/man8/{NAMES_SCRIPT}.8"), &text)?;

    let mut names = vec!["plinth".to_owned()];

    // Other packages ship completions for these tools: bash-completion, drbd-utils, pcs and crmsh.
    let has_stock_completion = |tool: &str| {
        ["iscsiadm", "drbdadm", "pcs", "crm"].contains(&tool)
            || ["lv", "pv", "vg"].iter().any(|prefix| tool.starts_with(prefix))
    };

    names.extend(commands.tools.iter().filter(|tool| !has_stock_completion(tool)).cloned());
    let dir = "usr/share/bash-completion/completions";
    tree.write(&format!("{dir}/plinth"), 0o644, completions::bash(&commands.completions(), &names))?;

    names.iter().skip(1).try_for_each(|name| tree.link(&format!("{dir}/{name}"), "plinth"))
}
