//! `plinth support-bundle`. It collects only what is listed here, so keys, password files and initiator records are never read.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use base::Root;
use base::root::ROOT_VARIABLE;
use clap::Parser;
use flate2::write::GzEncoder;
use ha_conf::draft::Draft;
use runtime::service::program::Program;
use tool::{Progress, Terminal};

use crate::diagnostics::redact;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const OUTPUT_BYTES_MAX: usize = 32 << 20;
const CLUSTER_CONF: &str = "/etc/cluster/cluster.conf";
const FILES: [&str; 6] = [
    "/etc/os-release",
    "/etc/default/plinth",
    CLUSTER_CONF,
    "/etc/drbd.conf",
    "/etc/tgt/targets.conf",
    "/etc/lvm/lvm.conf",
];
const DIRECTORIES: [&str; 2] = ["/etc/drbd.d", "/etc/tgt/conf.d"];
const COMMANDS: [(&str, &str); 21] = [
    ("version", "plinth --version"),
    ("status", "plinth status --json"),
    ("devices", "plinth devices"),
    ("cluster", "plinth cluster status --json"),
    ("fencing", "plinth fence_tool dump"),
    ("services", "plinth clustat"),
    ("replicas", "plinth replica status --json"),
    ("pools", "plinth pool list --json"),
    ("volumes", "plinth volume list"),
    ("snapshots", "plinth snapshot list"),
    ("hosts", "plinth host list"),
    ("targets", "plinth tgtadm --mode target --op show"),
    ("sessions", "plinth iscsiadm -m session -P 1"),
    ("load-balancer", "plinth ipvsadm -L -n"),
    ("kernel", "uname -a"),
    ("addresses", "ip address"),
    ("routes", "ip route"),
    ("disks", "lsblk"),
    ("dmesg", "dmesg"),
    ("syslog", "grep -ahsw -e plinthd -e tgtd /var/log/syslog /var/log/messages"),
    (
        "log",
        "journalctl --no-pager --lines=20000 --output=short-iso-precise --identifier=plinthd --identifier=tgtd",
    ),
];

/// Collect this host's status, configuration and logs in one archive, without keys and passwords
#[derive(Parser)]
#[command(name = "plinth support-bundle", version)]
struct Arguments {
    /// The archive to create [default: plinth-HOST-TIME.tar.gz]
    file: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// A failure is recorded too, because bundles come from broken hosts.
fn command_output(root: &Root, line: &str) -> String {
    let words: Vec<&str> = line.split(' ').collect();
    let program = Program {
        path: (if words[0] == "plinth" { crate::diagnostics::PROGRAM } else { words[0] }).as_ref(),
        arguments: &words[1..],
        variables: &[(ROOT_VARIABLE, root.dir().as_os_str())],
        input: "",
        limit: COMMAND_TIMEOUT,
        output_bytes_max: OUTPUT_BYTES_MAX as u64,
    };

    match program.run() {
        Ok(output) => format!("$ {line}\n{}\n{}\n", output.first(OUTPUT_BYTES_MAX), output.status),
        Err(error) => format!("$ {line}\n{error}\n"),
    }
}

/// Comments are removed, because they can hold passwords in any form.
fn configuration(root: &Root, path: &str) -> Result<String> {
    let bytes = fs::read(root.join(path))?;
    if path == CLUSTER_CONF {
        let text = ha_conf::text(&bytes).map_err(|e| anyhow!("{e}"))?;
        return Ok(Draft::open(&text).map_err(|_| anyhow!("it is not valid XML"))?.without_secrets()?);
    }

    // A backslash could continue a line with a password.
    let text = base::text::file_text(&bytes).replace("\\\n", "");
    Ok(match path {
        "/etc/default/plinth" => redact::environment_file(&text),
        _ if path.starts_with("/etc/drbd.") => redact::drbd_conf(&text),
        _ if path.starts_with("/etc/tgt/") => redact::targets_conf(&text),
        _ => redact::plain_file(&text),
    })
}

fn write_archive(root: &Root, file: File, name: &str, progress: &Progress) -> Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(file, flate2::Compression::default()));
    let mut add = |path: &str, text: &str| {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(tool::time::now());

        archive.append_data(&mut header, format!("{name}{path}"), text.as_bytes())
    };

    add("/format", "1\n")?;
    let included = DIRECTORIES.iter().flat_map(|dir| {
        fs::read_dir(root.join(dir))
            .into_iter()
            .flatten()
            .flatten()
            .map(move |entry| format!("{dir}/{}", entry.file_name().display()))
    });

    let included = included
        .filter(|path| Path::new(path).extension().is_some_and(|kind| kind == "conf" || kind == "res"));
    for path in FILES.map(str::to_owned).into_iter().chain(included).filter(|path| root.join(path).is_file())
    {
        add(
            &path,
            &configuration(root, &path).unwrap_or_else(|error| format!("This file was omitted: {error}\n")),
        )?;
    }

    progress.of(COMMANDS.len() as u64);
    for (done, (title, line)) in (1..).zip(COMMANDS) {
        add(&format!("/{title}.txt"), &redact::output(&command_output(root, line)))?;
        progress.at(done);
    }

    Ok(archive.into_inner()?.finish()?.sync_all()?)
}

fn collect(Arguments { file, json }: Arguments, t: &mut Terminal<'_>) -> Result<()> {
    let name = format!("plinth-{}-{}", crate::diagnostics::host_name(), tool::time::now());
    let root = Root::new(std::path::absolute(t.root.dir())?);
    let path = file.unwrap_or_else(|| format!("{name}.tar.gz").into());
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)
        .with_context(|| format!("cannot create {}", path.display()))?;

    let progress = Progress::steps("commands done", json);
    let result = write_archive(&root, file, &name, &progress);
    progress.done();
    result
        .or_else(|error| fs::remove_file(&path).map_err(anyhow::Error::from).and(Err(error)))
        .with_context(|| format!("cannot write {}", path.display()))?;

    if json {
        return Ok(t.json(&serde_json::json!({ "file": path.to_string_lossy() }))?);
    }

    t.print(&format!(
        "Wrote {}. It contains host names, addresses and logs, so review it before you share it.\n",
        path.display()
    ));
    Ok(())
}

/// The entry point of `plinth support-bundle`.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth support-bundle", args, |args, t| crate::diagnostics::run_command(args, t, collect))
}
