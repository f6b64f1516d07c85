//! CPU time, memory use and CPU affinity of processes.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};

/// CPU time of all threads of a process since its start, at the scheduler's resolution.
pub fn process_time(pid: u32) -> Result<Duration> {
    let mut clock: libc::clockid_t = 0;

    // SAFETY: `clock` is valid for writing the result.
    let rc = unsafe { libc::clock_getcpuclockid(pid as libc::pid_t, &mut clock) };
    if rc != 0 {
        return Err(std::io::Error::from_raw_os_error(rc)).context("clock_getcpuclockid");
    }

    clock_time(clock)
}

/// CPU time of the calling thread.
pub fn thread_time() -> Result<Duration> {
    clock_time(libc::CLOCK_THREAD_CPUTIME_ID)
}

fn clock_time(clock: libc::clockid_t) -> Result<Duration> {
    let mut t = libc::timespec { tv_sec: 0, tv_nsec: 0 };

    // SAFETY: `t` is valid for writing the result.
    if unsafe { libc::clock_gettime(clock, &mut t) } != 0 {
        return Err(std::io::Error::last_os_error()).context("clock_gettime");
    }

    Ok(Duration::new(t.tv_sec as u64, t.tv_nsec as u32))
}

/// Resident memory of a process, in bytes.
pub fn resident_bytes(pid: u32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:")).context("no VmRSS")?;
    Ok(line.trim().trim_end_matches(" kB").trim().parse::<u64>()? * 1024)
}

/// Pins the process, or the calling thread if `pid` is `None`, to one core.
pub fn pin(pid: Option<u32>, core: usize) -> std::io::Result<()> {
    pin_to(pid, &[core])
}

/// Pins the process, or the calling thread if `pid` is `None`, to a set of cores.
pub fn pin_to(pid: Option<u32>, cores: &[usize]) -> std::io::Result<()> {
    let mut set = rustix::thread::CpuSet::new();
    for &core in cores.iter() {
        set.set(core);
    }

    let pid = pid.and_then(|p| rustix::process::Pid::from_raw(p as i32));
    Ok(rustix::thread::sched_setaffinity(pid, &set)?)
}

/// Lets the calling thread, and anything that it starts later, run on all cores.
pub fn unpin() -> Result<()> {
    let mut set = rustix::thread::CpuSet::new();
    let cores =
        std::fs::read_to_string("/proc/cpuinfo")?.lines().filter(|l| l.starts_with("processor")).count();
    for core in 0..cores {
        set.set(core);
    }

    Ok(rustix::thread::sched_setaffinity(None, &set)?)
}

/// CPU time of the children that were waited for.
pub fn children_time() -> Result<Duration> {
    // SAFETY: all zeroes is a valid `rusage`.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };

    // SAFETY: `usage` is valid for writing the result.
    if unsafe { libc::getrusage(libc::RUSAGE_CHILDREN, &mut usage) } != 0 {
        return Err(std::io::Error::last_os_error()).context("getrusage");
    }

    let time = |t: libc::timeval| Duration::new(t.tv_sec as u64, t.tv_usec as u32 * 1000);
    Ok(time(usage.ru_utime) + time(usage.ru_stime))
}

/// CPU time of all descendants of this process: those that run, and those that were waited for.
pub fn descendants_time() -> Result<Duration> {
    let mut total = children_time()?;
    let mut pending = children(std::process::id())?;

    while let Some(pid) = pending.pop() {
        // If the process has exited meanwhile, its time passes to its parent.
        if let (Ok(own), Ok(reaped), Ok(children)) = (process_time(pid), reaped_time(pid), children(pid)) {
            total += own + reaped;
            pending.extend(children);
        }
    }

    Ok(total)
}

fn children(pid: u32) -> Result<Vec<u32>> {
    let mut children = Vec::new();

    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let thread = thread?.path();
        match fs::read_to_string(thread.join("children")) {
            Ok(list) => children.extend(list.split_whitespace().map(str::parse::<u32>)),
            Err(_) if !thread.exists() => {}
            Err(error) => return Err(error).with_context(|| thread.display().to_string()),
        }
    }

    Ok(children.into_iter().collect::<Result<_, _>>()?)
}

/// CPU time of the children that another process has waited for.
fn reaped_time(pid: u32) -> Result<Duration> {
    /// The position of `cutime` and `cstime` after the command name; see proc_pid_stat(5).
    const FIRST_FIELD: usize = 13;
    const TICK: Duration = Duration::from_millis(10);

    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, fields) = stat.rsplit_once(')').context("no command name")?;
    let ticks = fields.split_whitespace().skip(FIRST_FIELD).take(2).map(str::parse::<u32>);

    Ok(TICK * ticks.sum::<Result<u32, _>>()?)
}
