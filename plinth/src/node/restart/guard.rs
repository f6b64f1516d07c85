//! The process that detaches a cluster node's disks if no daemon has started by the end of a restart. The other nodes then fence this
//! one, so no later daemon could resume those disks, and their users would wait in vain.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use attach::Attacher;
use base::Root;
use reactor::{ReactorThread, clock};

use super::handover::Handover;

/// The guard's command name in the binary.
pub const COMMAND: &str = "restart-guard";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts the guard, which outlives this daemon.
pub fn start(root: &Root) -> std::io::Result<()> {
    let mut command = Command::new("/proc/self/exe");
    command.arg(COMMAND).arg(root.dir()).current_dir("/").process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().map(drop)
}

fn run(root: &Root) -> anyhow::Result<()> {
    let Some(handover) = Handover::read(root)? else { return Ok(()) };
    let is_waiting = || Handover::read(root).map(|current| current == Some(handover));
    while is_waiting()? && clock::now() < handover.deadline() {
        std::thread::sleep(POLL_INTERVAL);
    }

    let _lock = Handover::lock(root)?;
    if !is_waiting()? {
        return Ok(());
    }

    Handover::remove(root)?;
    let reactor = ReactorThread::start("guard")?;
    let attacher = Attacher::start(&reactor, root).context("cannot take over the attachments")?;
    for attachment in attacher.list() {
        let path = attachment.path.display();
        match attacher.detach(&attachment.name, true) {
            Ok(()) => {
                eprintln!("{COMMAND}: plinthd has not started in time, so {path} was detached by force");
            }
            Err(error) => eprintln!("{COMMAND}: cannot detach {path}: {error}"),
        }
    }

    Ok(())
}

/// The guard's entry point. Takes the arguments, starting with the command name, and returns the exit code.
pub fn main(arguments: &[OsString]) -> i32 {
    let [_, root] = arguments else {
        eprintln!(
            "{COMMAND}: internal command that the node daemon runs for a restart; do not run it manually"
        );
        return 2;
    };

    let result = run(&Root::new(std::path::PathBuf::from(root)));
    i32::from(result.inspect_err(|error| eprintln!("{COMMAND}: {error:#}")).is_err())
}
