//! `plinth demo --cluster`: the process that owns the demo hosts, runs the plan on them, and serves the other demo commands.

use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use runtime::control::{ControlHandler, ControlRequest, ControlServer, Failure, Operation, PeerCredentials};
use runtime::service::{ShutdownReason, ShutdownReceiver, ShutdownSender};
use serde_json::Value;

use crate::arguments::Arguments;
use crate::demo_host::{DemoHostHandle, init};
use crate::directory::DemoDir;
use crate::plan::{self, ClusterParams, SiteSettings, Step, StepAction};
use crate::process::COMMAND_TIMEOUT;
use crate::protocol::{
    ControlHost, DemoHostInfo, FAILED, GetOverview, HostAction, Overview, RunOnHost, StopDemo,
};
use crate::rack::Rack;

/// The timeout for one step on one demo host.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// How many lines of a demo host's log are shown if a step fails on it.
const LOG_LINES: usize = 15;

struct Demo {
    directory: DemoDir,
    /// `None` once shutdown has begun.
    rack: Mutex<Option<Rack>>,
    settings: SiteSettings,
    is_bare: bool,
    is_pool: bool,
    is_ready: AtomicBool,
    shutdown_sender: ShutdownSender,
}

/// How much progress output to print.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ProgressFormat {
    Commands,
    Titles,
    Json,
}

/// Runs the demo until it is told to stop, and then removes everything that it created.
pub fn run(directory: &DemoDir, params: ClusterParams, arguments: &Arguments) -> Result<()> {
    crate::requirements::all()?;
    let shutdown = ShutdownReceiver::default();
    let hangup_sender = shutdown.sender();
    shutdown.serve_signals(move || hangup_sender.request_shutdown(ShutdownReason::Request))?;

    let progress_format = match (arguments.json, arguments.quiet) {
        (true, _) => ProgressFormat::Json,
        (_, true) => ProgressFormat::Titles,
        _ => ProgressFormat::Commands,
    };

    let locked_dir = directory.create_and_lock()?;
    let result = Rack::new(directory, params).and_then(|rack| {
        let settings = SiteSettings::of(params, rack.switch.subnet, &password()?);
        let rack = Mutex::new(Some(rack));
        let is_ready = AtomicBool::new(false);
        let directory = directory.clone();
        let is_bare = arguments.bare;
        let shutdown_sender = shutdown.sender();

        Arc::new(Demo {
            directory,
            rack,
            settings,
            is_bare,
            is_pool: params.is_pool,
            is_ready,
            shutdown_sender,
        })
        .run_until_shutdown(params, progress_format, &shutdown)
    });

    result.and(locked_dir.remove())?;
    if progress_format != ProgressFormat::Json {
        say!("The demo has stopped. Its hosts and disks have been removed.");
    }
    Ok(())
}

pub fn password() -> Result<String> {
    Ok(format!("{:016x}", getrandom::u64().map_err(|e| anyhow!("cannot generate a random password: {e}"))?))
}

impl Demo {
    fn run_until_shutdown(
        self: Arc<Self>,
        params: ClusterParams,
        progress_format: ProgressFormat,
        shutdown: &ShutdownReceiver,
    ) -> Result<()> {
        let (_open, socket) = self.directory.socket()?;
        let _server = ControlServer::bind(&socket, Arc::clone(&self) as _)
            .context("cannot create the demo's control socket")?;

        let relay = |(name, _): &(String, u8)| -> Result<_> {
            let root = self.directory.root(name);
            let root = std::fs::create_dir_all(&root).and_then(|()| std::fs::File::open(root))?;
            let socket = format!("/proc/self/fd/{}{}", root.as_raw_fd(), crate::pool::SSH_SOCKET);
            Ok((ControlServer::bind(socket.as_ref(), Arc::clone(&self) as _)?, root))
        };

        let _relays = params
            .hosts()
            .iter()
            .filter(|_| self.is_pool || self.is_bare)
            .map(relay)
            .collect::<Result<Vec<_>>>()?;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                if let Err(e) = self.build(params, progress_format) {
                    self.shutdown_sender.request_shutdown(ShutdownReason::Failed(format!("{e:#}")));
                }
            });

            let result = shutdown.wait();

            // Powering off a demo host also ends any step that is running on it.
            let rack = base::lock(&self.rack).take();
            result.and(rack.map_or(Ok(()), Rack::shut_down))
        })
    }

    fn with_rack<T>(&self, work: impl FnOnce(&mut Rack) -> Result<T>) -> Result<T> {
        work(
            self.rack
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .as_mut()
                .context("the demo is shutting down")?,
        )
    }

    fn build(&self, params: ClusterParams, progress_format: ProgressFormat) -> Result<()> {
        let started_at = Instant::now();
        let steps = if self.is_bare { Vec::new() } else { plan::steps(params) };
        let title = |number: usize, title: &str| match progress_format {
            ProgressFormat::Json => {}
            _ => say!(
                "[{:>2}/{}, {:>2} s] {title}",
                number + 1,
                steps.len() + 1,
                started_at.elapsed().as_secs()
            ),
        };

        let names: Vec<String> = params.hosts().into_iter().map(|(name, _)| name).collect();
        title(0, &format!("Start the hosts and connect them to a switch: {}", names.join(", ")));
        names.iter().try_for_each(|name| self.with_rack(|rack| rack.power_on(name)).map(drop))?;

        for (number, step) in (1..).zip(&steps) {
            title(number, step.title);
            if progress_format == ProgressFormat::Commands {
                say!("{}", crate::script::format_step(step, &self.settings));
            }

            self.run_step(step).with_context(|| format!("step {} ({}) failed", number + 1, step.title))?;
        }

        self.is_ready.store(true, Ordering::Release);
        let overview = self.overview()?;

        match progress_format {
            ProgressFormat::Json => say!("{}", serde_json::to_string(&overview)?),
            _ => say!("{}", welcome_message(&overview, &self.directory.command(), started_at.elapsed())),
        }
        Ok(())
    }

    fn host_handle(&self, name: &str) -> Result<DemoHostHandle> {
        self.with_rack(|rack| rack.host(name)?.host_handle().with_context(|| format!("{name} is off")))
    }

    /// Runs a step on all of its demo hosts concurrently.
    fn run_step(&self, step: &Step) -> Result<()> {
        let (argv, input) = match &step.action {
            StepAction::Commands(text) => (vec!["sh", "-e"], self.settings.fill(text).into_bytes()),
            StepAction::Copy { from, file, to } => (
                plan::install_secret_command(to),
                self.host_handle(from)?.run(&["cat", file], &[], COMMAND_TIMEOUT)?.success()?,
            ),
        };

        let run_on_host = |name: &String| {
            let result =
                self.host_handle(name)?.run(&argv, &input, STEP_TIMEOUT).and_then(|output| output.success());
            result.map(drop).map_err(|e| anyhow!("on {name}: {e:#}{}", self.log_tail(name)))
        };

        std::thread::scope(|scope| {
            let threads: Vec<_> = step.on.iter().map(|name| scope.spawn(|| run_on_host(name))).collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?)
        })
    }

    /// Returns the last lines of a demo host's log. Error messages include them, because the log is removed when the demo ends.
    fn log_tail(&self, name: &str) -> String {
        let path = self.directory.root(name).join(init::LOG.trim_start_matches('/'));
        let Ok(log) = std::fs::read_to_string(path) else { return String::new() };
        let lines: Vec<&str> = log.lines().collect();
        format!("\nLast lines of its log:\n{}", lines[lines.len().saturating_sub(LOG_LINES)..].join("\n"))
    }

    fn overview(&self) -> Result<Overview> {
        self.with_rack(|rack| {
            Ok(Overview {
                ready: self.is_ready.load(Ordering::Acquire),
                bare: self.is_bare,
                pool: self.is_pool,
                interface: rack.switch.interface.clone(),
                address: rack.switch.subnet.address(plan::SITE_OCTET),
                user: plan::USER.into(),
                password: self.settings.fill("@PASSWORD@"),
                hosts: rack.hosts(),
            })
        })
    }

    fn control_host(&self, action: HostAction, name: &str) -> Result<DemoHostInfo> {
        ensure!(
            self.is_ready.load(Ordering::Acquire),
            "the demo is not ready yet; use `status --wait` to wait for it"
        );

        match action {
            HostAction::Kill => self.with_rack(|rack| rack.power_off(name))?,
            HostAction::Disconnect => self.with_rack(|rack| rack.plug(name, false))?,
            HostAction::Reconnect => self.with_rack(|rack| rack.plug(name, true))?,
            HostAction::Start => {
                let handle = self.with_rack(|rack| rack.power_on(name))?;
                let start = format!("[ ! -x {0} ] || {0}", plan::RC_LOCAL);
                let started = handle.run(&["sh", "-c", &start], &[], STEP_TIMEOUT)?.success();
                started.with_context(|| format!("{name} is on, but its {} failed", plan::RC_LOCAL))?;
            }
        }

        self.with_rack(|rack| rack.host(name))
    }
}

impl ControlHandler for Demo {
    fn handle(
        &self,
        _: PeerCredentials,
        op: &str,
        body: Value,
        progress: &mut dyn FnMut(Value),
    ) -> Result<Value, Failure> {
        let failed = |error: anyhow::Error| Failure::new(FAILED, format!("{error:#}"));
        let mut request = ControlRequest::new(op, body, progress);

        match op {
            GetOverview::NAME => request.serve::<GetOverview>(|(), _| self.overview().map_err(failed)),
            ControlHost::NAME => request
                .serve::<ControlHost>(|(action, name), _| self.control_host(action, &name).map_err(failed)),
            RunOnHost::NAME => request.serve::<RunOnHost>(|(name, line, input), _| {
                let output = self
                    .host_handle(&name)
                    .and_then(|host| host.run(&["sh", "-c", &line], input.as_bytes(), STEP_TIMEOUT))
                    .map_err(failed)?;
                Ok((output.code.unwrap_or(1), String::from_utf8_lossy(&output.out).into_owned(), output.err))
            }),
            StopDemo::NAME => request.serve::<StopDemo>(|(), _| {
                self.shutdown_sender.request_shutdown(ShutdownReason::Request);
                Ok(())
            }),
            _ => Err(Failure::new(FAILED, format!("the running demo does not support the operation `{op}`"))),
        }
    }
}

fn welcome_message(overview: &Overview, demo: &base::ShellCommand, elapsed: Duration) -> String {
    let (subject, examples): (_, &[_]) = match overview.bare {
        true => {
            ("The hosts are", &[("on web1", "open a shell on web1"), ("status", "show the hosts' addresses")])
        }
        false => (
            "The SAN is",
            &[
                ("status", "show the state of the hosts"),
                ("on web1 pcs status", "run a command on web1; omit it to get a shell"),
                ("load", "send requests to the web site and report the results"),
                ("kill web1", "power off web1; `start web1` powers it on"),
                ("disconnect web2", "unplug web2's network cable; `reconnect web2` plugs it back in"),
            ],
        ),
    };

    let mut table = tool::Table::default().indent(2).gap(3);
    table.extend(
        examples.iter().map(|(argv, description)| [format!("{demo} {argv}"), format!("# {description}")]),
    );

    let table = if overview.pool { crate::pool::tour(overview, demo) } else { table.to_string() };
    format!(
        "\n{subject} ready after {} s.\n\n{}In another terminal, as root and in this directory:\n\n{table}\nTo stop: Ctrl-C, or {demo} stop",
        elapsed.as_secs(),
        crate::status::url_list(overview)
    )
}
