//! The first process of a machine: it keeps the system's log, and its standard input is the power cord.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process_group, wait};

/// Its name among the commands.
pub const COMMAND: &str = "demo-init";
/// Where the log is.
pub(crate) const LOG: &str = "/var/log/syslog";
/// Then it becomes syslog.1.
const LOG_BYTES_MAX: u64 = 16 << 20;
const MESSAGE_BYTES_MAX: usize = 8192;
/// Until processes that have ended are taken away.
const LOOK: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
/// How long the others may take to die.
const DYING: Duration = Duration::from_secs(20);

/// Runs until the power goes off; gives its exit code.
pub fn main(_: &[OsString]) -> i32 {
    match run() {
        Ok(()) => 0,
        Err(e) => {
            tool::output::complain(format_args!("plinth {COMMAND}: {e:#}\n"));
            1
        }
    }
}

fn run() -> Result<()> {
    ensure!(getpid().is_init(), "this is for the machines of `plinth demo --cluster` alone");
    let socket = UnixDatagram::bind("/dev/log").context("/dev/log")?;
    socket.set_nonblocking(true)?;
    say!("up");
    let (cord, mut message) = (std::io::stdin(), vec![0; MESSAGE_BYTES_MAX]);
    loop {
        let mut ready = [PollFd::new(&cord, PollFlags::IN), PollFd::new(&socket, PollFlags::IN)];
        if poll(&mut ready, Some(&LOOK)).is_ok() && !ready[0].revents().is_empty() {
            return power_off();
        }
        if let Ok(bytes) = socket.recv(&mut message) {
            // A full disk loses lines, and turns no machine off.
            let _ = log(&String::from_utf8_lossy(&message[..bytes]));
        }
        reap();
    }
}

fn log(message: &str) -> std::io::Result<()> {
    let text = message.strip_prefix('<').and_then(|rest| Some(rest.split_once('>')?.1)).unwrap_or(message);
    let mut file = File::options().create(true).append(true).open(LOG)?;
    file.write_all(format!("{}\n", text.trim_end()).as_bytes())?;
    if file.metadata()?.len() > LOG_BYTES_MAX {
        fs::rename(LOG, format!("{LOG}.1"))?;
    }
    Ok(())
}

fn reap() {
    while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
}

/// Mounts and interfaces go with their namespaces. Loop devices are the whole kernel's, and would stay.
fn power_off() -> Result<()> {
    // The group of init means all others of this namespace; there may be none.
    let _ = kill_process_group(Pid::INIT, Signal::KILL);
    let is_other =
        |entry: fs::DirEntry| entry.file_name().to_string_lossy().parse().is_ok_and(|n: u32| n > 1);
    let until = Instant::now() + DYING;
    while fs::read_dir("/proc")?.flatten().any(is_other) && Instant::now() < until {
        reap();
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(attach::abandon(&base::Root::default())?)
}
