//! Runs the quorum disk heuristics, which decide whether a node is eligible for the disk's votes. Each runs on its own thread.

use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use ha_conf::Heuristic;
use runtime::service::program::wait_while;
use runtime::task::{StopSignal, Worker};
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};

/// The poll interval while waiting for killed processes to exit.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long killed processes take to exit, unless they are stuck in the kernel.
const KILL_TIMEOUT: Duration = Duration::from_millis(500);

/// The handle to the heuristic threads. When it is dropped, each thread stops once its current program has exited or been killed.
pub(super) struct HeuristicThreads(#[allow(dead_code)] Vec<Worker>);

/// Starts the heuristics. `report` receives a heuristic's index and the number of attempts that count as failed, which is 0 on
/// success.
pub(super) fn start(
    heuristics: &[Heuristic],
    report: impl Fn(usize, u32) + Clone + Send + 'static,
) -> HeuristicThreads {
    let start_thread = |(index, heuristic): (usize, &Heuristic)| {
        let report = report.clone();
        let mut program = ShellCommand { command_line: heuristic.program.clone(), last_killed: None };
        let interval = Duration::from_secs(heuristic.interval.max(1).into());
        let schedule = (interval, heuristic.tko.max(1));
        let body = move |stop: &StopSignal| {
            run_periodically(schedule, &mut program, stop, |failures| report(index, failures));
        };

        Worker::start("heuristic", body)
            .inspect_err(|e| tracing::error!(error = %e, "qdiskd: cannot start a thread for a heuristic"))
            .ok()
    };
    HeuristicThreads(heuristics.iter().enumerate().filter_map(start_thread).collect())
}

trait HeuristicProgram {
    /// Runs the program and returns whether it succeeded. If it is still running at `deadline`, kills it and its descendants and
    /// returns `None`.
    fn run(&mut self, deadline: Instant) -> Option<bool>;
    /// Whether a killed process still exists. Such a process is blocked in the kernel, and a new one would block too.
    fn is_hung(&mut self) -> bool;
}

fn run_periodically(
    (interval, tko): (Duration, u32),
    program: &mut impl HeuristicProgram,
    stop: &StopSignal,
    report: impl Fn(u32),
) {
    loop {
        let started_at = Instant::now();
        let failures = if program.is_hung() {
            1
        } else {
            match program.run(started_at + interval * tko) {
                Some(success) => u32::from(!success),
                // The program ran for `tko` intervals, so it counts as `tko` failed attempts.
                None => tko,
            }
        };

        report(failures);
        if stop.wait(interval.saturating_sub(started_at.elapsed())) {
            return;
        }
    }
}

struct ShellCommand {
    command_line: String,
    /// The last process that was killed, which may still exist.
    last_killed: Option<Child>,
}

impl ShellCommand {
    fn spawn(&self) -> std::io::Result<Child> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &self.command_line]).current_dir("/").process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
    }
}

/// Returns the process group of the child and its descendants.
fn process_group_of(child: &Child) -> Option<Pid> {
    i32::try_from(child.id()).ok().and_then(Pid::from_raw)
}

impl HeuristicProgram for ShellCommand {
    fn run(&mut self, deadline: Instant) -> Option<bool> {
        let failed = |e: std::io::Error| {
            tracing::error!(program = %self.command_line, error = %e, "qdiskd: cannot run the heuristic");
            Some(false)
        };

        let mut child = match self.spawn() {
            Ok(child) => child,
            Err(e) => return failed(e),
        };
        match wait_while(&mut child, deadline, || true) {
            Ok(Some(status)) => return Some(status.success()),
            Ok(None) => {}
            Err(e) => return failed(e),
        }

        // The process may have exited just now.
        let _ = process_group_of(&child).map(|group| kill_process_group(group, Signal::KILL));
        self.last_killed = Some(child);

        let kill_deadline = Instant::now() + KILL_TIMEOUT;
        while Instant::now() < kill_deadline && self.is_hung() {
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        None
    }

    fn is_hung(&mut self) -> bool {
        let has_exited = |child: &mut Child| {
            let is_reaped = !matches!(child.try_wait(), Ok(None));
            is_reaped && process_group_of(child).is_none_or(|group| test_kill_process_group(group).is_err())
        };

        self.last_killed.take_if(has_exited);
        self.last_killed.is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn heuristic_reports_exit_status_and_is_killed_on_timeout() {
        let long = Instant::now() + Duration::from_secs(600);
        let shell = |text: &str| ShellCommand { command_line: text.into(), last_killed: None };
        assert_eq!(shell("exit 0").run(long), Some(true));
        assert_eq!(shell("exit 3").run(long), Some(false));

        let mut sleeps = shell("sleep 600 & sleep 600");
        assert_eq!(sleeps.run(Instant::now() + Duration::from_millis(50)), None);

        while sleeps.is_hung() {
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
    }

    /// A program that, once started, stays stuck in the kernel for `polls_left` polls.
    struct Stuck {
        started: bool,
        polls_left: u32,
    }

    impl HeuristicProgram for Stuck {
        fn run(&mut self, _: Instant) -> Option<bool> {
            self.started = true;
            (self.polls_left == 0).then_some(true)
        }

        fn is_hung(&mut self) -> bool {
            let is_stuck = self.started && self.polls_left > 0;
            self.polls_left -= u32::from(is_stuck);
            is_stuck
        }
    }

    #[test]
    fn hung_heuristic_counts_as_missed_and_is_not_restarted() {
        let stop = StopSignal::default();
        let reported = RefCell::new(Vec::new());
        let report = |missed| {
            reported.borrow_mut().push(missed);
            if reported.borrow().len() == 4 {
                stop.stop();
            }
        };

        run_periodically(
            (EXIT_POLL_INTERVAL, 5),
            &mut Stuck { started: false, polls_left: 2 },
            &stop,
            report,
        );
        assert_eq!(reported.into_inner(), [5, 1, 1, 0]);
    }
}
