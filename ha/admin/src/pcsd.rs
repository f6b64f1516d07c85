//! The stand-in for pcsd: the administration channel on pcsd's port, for hosts that log in with the password
//! of hacluster. It is a process of its own, because a node whose plinthd runs also joins its cluster.

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use base::Root;
use runtime::service::{self, StartOptions, StartingDaemon};
use runtime::state;
use tool::Terminal;

use crate::channel::credentials::accepted_by_pcsd;
use crate::channel::server::{OWN_PROGRAM, Server, Service};
use crate::channel::stream::PCSD_PORT;
use crate::error::Result;
use crate::{files, program};

/// The internal command that starts the process.
pub const COMMAND: &str = "pcsd-listener";
/// The process listens here while it runs, and exits when it receives a byte.
const STOP_SOCKET: &str = "/run/plinth/pcsd";
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the stand-in is running.
pub fn is_running(root: &Root) -> bool {
    UnixStream::connect(root.join(STOP_SOCKET)).is_ok()
}

/// Starts the stand-in unless it is running.
pub fn start(root: &Root) -> Result {
    if is_running(root) {
        return Ok(());
    }

    let path = std::env::current_exe().map_err(|error| format!("cannot find this program: {error}"))?;
    program::run(root, &path, &[COMMAND])
}

/// Stops the stand-in, and waits until its port is closed.
pub fn stop(root: &Root) -> Result {
    let path = root.join(STOP_SOCKET);
    let stop = || {
        let mut process = UnixStream::connect(&path)?;
        process.set_read_timeout(Some(STOP_TIMEOUT))?;
        process.write_all(&[0])?;
        io::copy(&mut process, &mut io::sink()).map(drop)
    };

    stop().map_err(files::io_error(&path))
}

/// Runs [`COMMAND`], and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run(COMMAND, args, |_, t| {
        let options =
            StartOptions { name: "plinth", arguments: &[COMMAND.into()], foreground: false, debug: false };
        let result = service::run(options, |daemon| serve(&t.root, daemon));

        t.finish("pcsd", result.map(|()| 0).map_err(|error| format!("{error:#}").into()))
    })
}

fn serve(root: &Root, daemon: &StartingDaemon) -> anyhow::Result<()> {
    let service = Service {
        root: root.clone(),
        accepted: accepted_by_pcsd,
        // No cluster's key is accepted here.
        check_client_keys: Box::new(|| Ok(())),
        program: OWN_PROGRAM.into(),
    };
    let server = Server::start(None, PCSD_PORT, service)
        .with_context(|| format!("cannot listen on TCP port {PCSD_PORT}"))?;

    let path = root.join(STOP_SOCKET);
    state::make_dir(path.parent().unwrap_or(Path::new("/")))?;
    files::remove(&path)?;
    let listener = UnixListener::bind(&path).with_context(|| path.display().to_string())?;
    daemon.ready();

    loop {
        let (mut caller, _) = listener.accept()?;
        caller.set_read_timeout(Some(STOP_TIMEOUT))?;

        if caller.read_exact(&mut [0]).is_ok() {
            drop(server);
            return Ok(files::remove(&path)?);
        }
    }
}
