//! `tgt-admin`: applies targets.conf to a daemon, and dumps a daemon's state as targets.conf.
//!
//! The daemon may be Plinth or a stock tgtd. No change is requested until the configuration has been read and the devices have
//! been checked. A plan has one group of steps per target, and each group succeeds or fails independently: what cannot be done is
//! reported, and the rest is done. A Plinth daemon applies the whole plan atomically, so no login sees a partial change. An
//! update applies only the differences.

mod backing_stores;
pub(crate) mod config_files;
mod connection;
mod create_target;
pub(crate) mod daemon_state;
pub(crate) mod devices;
mod diff;
pub(crate) mod dump;
mod execute;
mod options;
pub mod owned;
mod plan;
mod service_start;
mod step;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use config_files::SystemFiles;
use connection::{ConnectionFailure, ControlPlane, SocketClient};
use create_target::ForcedPaths;
use daemon_state::{ApplyMode, DaemonState, NO_LUNS};
use options::{TgtAdminAction, TgtAdminOptions, help_of, usage};
use plan::{Plan, Planner, UpdateScope};
use runtime::state;
use service_start::ConfiguredAccess;
use step::StepBuilder;
use target_config::config::{LoadedConfig, TargetsConf, load};
use target_config::error::TgtError;
use target_config::mgmt::{ClientReply, MgmtRequest, Mode, Op};
use target_engine::tgtd;

use crate::Terminal;
use crate::tgtadm::{EINVAL, socket_path};

pub(crate) const CONF: &str = "/etc/tgt/targets.conf";
/// The configuration file that tgt's service scripts pass to mean "no targets at all".
const EMPTY_CONF: &str = "/dev/null";
/// Maximum number of planning attempts when concurrent changes keep making the plan stale. Each retry means that another caller
/// made progress.
const PLANS_MAX: usize = 100;

/// Runs the command line `args`.
pub fn run(args: &[String], terminal: &mut Terminal<'_>) -> i32 {
    let conf = terminal.root.join(CONF);
    let options = match TgtAdminOptions::read(args.get(1..).unwrap_or_default()) {
        Ok(options) => options,
        Err(error) => {
            terminal.print_stderr(&format!("{error:#}\n"));
            return 1;
        }
    };

    let immediate_output = match &options.action {
        TgtAdminAction::Help => Some(usage(&conf.display().to_string())),
        TgtAdminAction::None => Some("No action specified.\n".to_owned()),
        TgtAdminAction::Delete(selector) if selector == "help" => Some(help_of("delete")),
        TgtAdminAction::Offline(selector) if selector == "help" => Some(help_of("offline")),
        TgtAdminAction::Ready(selector) if selector == "help" => Some(help_of("ready")),
        TgtAdminAction::Update(selector) if selector == "help" => Some(help_of("update")),
        _ => None,
    };

    if let Some(text) = immediate_output {
        terminal.print(&text);
        return 0;
    }

    run_invocation(options, conf, None, terminal)
}

/// Applies targets.conf to a daemon in this process, as `tgt-admin --update ALL` does for any daemon. Unlike that command, it also
/// ends the sessions that could no longer log in.
pub fn update(daemon: tgtd::TargetHandle, terminal: &mut Terminal<'_>) -> i32 {
    let conf = terminal.root.join(CONF);
    run_invocation(TgtAdminOptions::reload(), conf, Some(Box::new(daemon)), terminal)
}

/// Runs `tgt-admin --update ALL` through the daemon's management socket.
pub(crate) fn update_through_socket(terminal: &mut Terminal<'_>) -> i32 {
    let conf = terminal.root.join(CONF);
    run_invocation(TgtAdminOptions::new(TgtAdminAction::Update("ALL".into())), conf, None, terminal)
}

/// Runs `plinth check-tgtd-upgrade`, which the package runs before it restarts the standalone target.
pub fn check_upgrade(_: &[String], terminal: &mut Terminal<'_>) -> i32 {
    let conf = terminal.root.join(CONF);
    if !conf.exists() {
        return 0;
    }

    let invocation = Invocation::prepare(TgtAdminOptions::new(TgtAdminAction::Execute), conf, None, terminal);
    match invocation.and_then(|mut invocation| invocation.check_upgrade()) {
        Ok(code) => code,
        Err(exit) => exit.print(terminal),
    }
}

/// Runs the action. If `control_plane` is `None`, uses the daemon's management socket.
fn run_invocation(
    options: TgtAdminOptions,
    conf: PathBuf,
    control_plane: Option<Box<dyn ControlPlane>>,
    terminal: &mut Terminal<'_>,
) -> i32 {
    match Invocation::prepare(options, conf, control_plane, terminal).and_then(|mut run| run.run_action()) {
        Ok(code) => code,
        Err(exit) => exit.print(terminal),
    }
}

/// An early exit: the text for each output stream, and the exit code.
#[derive(Debug)]
struct EarlyExit {
    out: String,
    err: String,
    code: i32,
}

impl EarlyExit {
    fn err(text: impl Into<String>, code: i32) -> Self {
        EarlyExit { out: String::new(), err: text.into(), code }
    }

    /// tgt-admin prints its own errors to standard output.
    fn out(text: impl Into<String>, code: i32) -> Self {
        EarlyExit { out: text.into(), err: String::new(), code }
    }

    fn print(self, terminal: &mut Terminal<'_>) -> i32 {
        terminal.print(&self.out);
        if !self.err.is_empty() {
            terminal.print_stderr(&format!("{}\n", self.err));
        }
        self.code
    }
}

impl From<ConnectionFailure> for EarlyExit {
    fn from(failure: ConnectionFailure) -> Self {
        EarlyExit::err(failure.text, failure.code)
    }
}

struct Invocation<'a, 'b> {
    options: TgtAdminOptions,
    step_builder: StepBuilder,
    control_plane: Box<dyn ControlPlane>,
    loaded: Option<LoadedConfig>,
    ignore_errors: bool,
    terminal: &'a mut Terminal<'b>,
}

impl<'a, 'b> Invocation<'a, 'b> {
    /// Reads the configuration if the action needs it. The configuration may name the control port.
    fn prepare(
        options: TgtAdminOptions,
        conf: PathBuf,
        control_plane: Option<Box<dyn ControlPlane>>,
        terminal: &'a mut Terminal<'b>,
    ) -> Result<Self, EarlyExit> {
        let needs_conf = matches!(options.action, TgtAdminAction::Execute | TgtAdminAction::Update(_));
        let loaded = needs_conf.then(|| Self::load(&options, conf, terminal)).transpose()?;
        let in_conf = loaded.as_ref().and_then(|l| l.conf.control_port);
        let given = options.control_port.as_deref().filter(|p| *p != "0");
        let control_port = match (given, in_conf) {
            (Some(_), Some(_)) => {
                let text = "Multiple control-port definitions are not allowed!\n\
                            Check your config file for errors.\n";
                return Err(EarlyExit::out(text, 1));
            }
            (Some(port), None) => {
                port.parse().map_err(|_| EarlyExit::err(format!("-C {port}: expected a number"), EINVAL))?
            }
            (None, port) => port.unwrap_or(0),
        };

        let control_plane = control_plane
            .unwrap_or_else(|| Box::new(SocketClient { socket: socket_path(terminal, control_port) }));
        let ignore_errors = options.ignore_errors || loaded.as_ref().is_some_and(|l| l.conf.ignore_errors);
        let step_builder = StepBuilder { control_port: control_port.to_string() };

        Ok(Invocation { options, step_builder, control_plane, loaded, ignore_errors, terminal })
    }

    fn load(
        options: &TgtAdminOptions,
        default: PathBuf,
        terminal: &mut Terminal<'_>,
    ) -> Result<LoadedConfig, EarlyExit> {
        let path = match &options.conf {
            Some(path) => PathBuf::from(path),
            None => default,
        };

        let path = std::path::absolute(&path).unwrap_or(path);
        if !path.exists() {
            let shown = options.conf.clone().unwrap_or_else(|| path.display().to_string());
            return Err(EarlyExit::err(format!("Config file {shown} not found. Exiting..."), 2));
        }

        if let Some(shown) = options.conf.as_ref().filter(|_| options.verbose || options.pretend) {
            terminal.print(&format!("# Using {shown} as configuration file\n\n"));
        }

        let mut loaded = load(&path, &SystemFiles(terminal.root.clone()))
            .map_err(|e| EarlyExit::err(e.to_string(), EINVAL))?;
        for target in loaded.conf.targets.values_mut() {
            devices::follow_renames(target, terminal);
        }

        for warning in &loaded.warnings {
            terminal.print_stderr(&format!("{warning}\n"));
        }
        Ok(loaded)
    }

    fn run_action(&mut self) -> Result<i32, EarlyExit> {
        match self.options.action.clone() {
            TgtAdminAction::Show => self.show(),
            TgtAdminAction::Dump => self.dump(),
            TgtAdminAction::Execute => self.execute(),
            TgtAdminAction::Update(selector) => self.update(&selector),
            TgtAdminAction::Delete(selector) => self.delete(&selector),
            TgtAdminAction::Offline(selector) => self.set_target_state("offline", &selector),
            TgtAdminAction::Ready(selector) => self.set_target_state("ready", &selector),
            TgtAdminAction::Help | TgtAdminAction::None => Ok(0),
        }
    }

    fn show(&mut self) -> Result<i32, EarlyExit> {
        let line = format!("tgtadm -C {} --op show --mode target", self.step_builder.control_port);
        if self.options.pretend {
            self.terminal.print(&format!("{line}\n"));
            return Ok(0);
        }

        match self.control_plane.send_request(&MgmtRequest::new(Mode::Target, Op::Show)) {
            Ok(ClientReply::Text(text)) => {
                self.terminal.print(&text);
                Ok(0)
            }
            Ok(ClientReply::Refused { code, .. }) => Err(self.failed(&line, &error_text(code), EINVAL)),
            Err(failure) => Err(self.failed(&line, &failure.text, failure.code)),
        }
    }

    fn failed(&self, line: &str, reason: &str, code: i32) -> EarlyExit {
        EarlyExit {
            out: format!("Command:\n\t{line}\nexited with code: {code}.\n"),
            err: reason.to_owned(),
            code,
        }
    }

    fn dump(&mut self) -> Result<i32, EarlyExit> {
        let current = DaemonState::fetch(&*self.control_plane, None)?;
        let stdout = std::io::stdout();
        let is_file = self.terminal.is_stdout
            && rustix::fs::fstat(&stdout)
                .is_ok_and(|stat| rustix::fs::FileType::from_raw_mode(stat.st_mode).is_file());

        if is_file {
            // The dump contains passwords.
            rustix::fs::fchmod(&stdout, rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR).map_err(|e| {
                EarlyExit::err(format!("tgt-admin: cannot restrict the dump file's permissions: {e}"), 1)
            })?;
        }

        self.terminal.print(&dump::dump(&current));
        if is_file {
            // Some file systems report a lack of free space only late.
            let _ = self.terminal.out.flush();
            rustix::fs::fsync(&stdout).map_err(|e| {
                EarlyExit::err(format!("tgt-admin: cannot sync the dump file, so it is incomplete: {e}"), 1)
            })?;
        }

        Ok(0)
    }

    /// Plans against the daemon's current state and executes the plan. Retries if the daemon was changed in the meantime.
    fn plan_and_apply(
        &mut self,
        only: Option<&str>,
        build_plan: impl Fn(&Planner<'_>) -> Plan,
    ) -> Result<i32, EarlyExit> {
        let conf = self.loaded.as_ref().map_or_else(TargetsConf::default, |l| l.conf.clone());
        let mut forced = ForcedPaths::new();
        let mut lock = None;

        for _ in 0..PLANS_MAX {
            let current = DaemonState::fetch(&*self.control_plane, only)?;
            let step_builder = &self.step_builder;
            let force = self.options.force;
            let clears_all_targets = self.clears_all_targets();

            let planner = Planner {
                step_builder,
                conf: &conf,
                current: &current,
                force,
                is_reload: self.options.is_reload,
                clears_all_targets,
                forced: &forced,
            };

            let plan = build_plan(&planner);

            // Another invocation may be about to change the state, or to remove a file that it has just created.
            let needs_lock =
                current.apply_mode == ApplyMode::Stock || plan.creates_files() || !plan.problems.is_empty();
            if needs_lock && lock.is_none() {
                lock = Some(self.control_plane.lock_exclusive()?);
                continue;
            }

            if let Some(code) = self.execute_plan(&plan, &current, &mut forced)? {
                return Ok(if self.ignore_errors { 0 } else { code });
            }
        }

        Err(EarlyExit::err(
            "tgt-admin: the daemon's configuration keeps changing concurrently; no further changes were applied",
            EINVAL,
        ))
    }

    fn clears_all_targets(&self) -> bool {
        self.options.conf.as_deref() == Some(EMPTY_CONF)
    }

    fn execute(&mut self) -> Result<i32, EarlyExit> {
        if let Some(restored) = self.starting_service()? {
            self.apply_edited_access_rules(&restored)?;
        }

        let code = self.plan_and_apply(None, |planner| planner.execute())?;

        // systemd stops a service whose ExecStartPost fails.
        if code != 0 && self.starting_service()?.is_some_and(|current| !current.saved.targets.is_empty()) {
            let text = "exiting with code 0 despite the errors, because a failure here would stop the service's daemon and all its targets";
            self.terminal.print_stderr(&format!("tgt-admin: {text}\n"));
            return Ok(0);
        }
        Ok(code)
    }

    /// The daemon's state, if this command is a step of the daemon's systemd service.
    fn starting_service(&self) -> Result<Option<DaemonState>, EarlyExit> {
        let main = self.terminal.variable("MAINPID").and_then(|pid| pid.parse::<u32>().ok());
        let Some(main) = main else { return Ok(None) };

        let current = DaemonState::fetch(&*self.control_plane, Some(NO_LUNS))?;
        Ok((current.pid == Some(main)).then_some(current))
    }

    fn access_path(&self) -> PathBuf {
        ConfiguredAccess::path(&self.terminal.root, &self.step_builder.control_port)
    }

    fn configured_access(&self) -> ConfiguredAccess {
        self.loaded.as_ref().map(|loaded| ConfiguredAccess::of(&loaded.conf)).unwrap_or_default()
    }

    fn last_start(&mut self) -> Option<ConfiguredAccess> {
        state::read(&self.access_path()).unwrap_or_else(|error| {
            self.terminal
                .print_stderr(&format!("tgt-admin: cannot read the last start's access rules: {error}\n"));
            None
        })
    }

    fn apply_access_rules(
        &mut self,
        name: &str,
        plan: impl Fn(&Planner<'_>) -> Plan,
    ) -> Result<(), EarlyExit> {
        match self.plan_and_apply(Some(name), plan)? {
            0 => Ok(()),
            code => {
                Err(EarlyExit::err(format!("tgt-admin: cannot apply the new access rules of {name}"), code))
            }
        }
    }

    /// Fails if the service's next start would revoke access that may have been granted with `tgtadm`.
    fn check_upgrade(&mut self) -> Result<i32, EarlyExit> {
        let running = DaemonState::fetch(&*self.control_plane, Some(NO_LUNS))?;
        let configured = self.configured_access();

        // An open target must not stay open until an administrator reads this.
        let targets = running.saved.targets.iter().filter(|target| !service_start::is_open(target));
        let affected = targets.filter(|target| configured.restricted(target).is_some());
        let names = Vec::from_iter(affected.map(|target| target.name.as_str()));
        if names.is_empty() || self.last_start().is_some() {
            return Ok(0);
        }

        let text = format!(
            "plinth: these targets admit initiators or accounts that targets.conf excludes, and the next start of plinth-tgtd \
             revokes that access: {}\nCompare targets.conf with `tgt-admin --show`, and add those that you want to keep.",
            names.join(", ")
        );
        Err(EarlyExit::err(text, 1))
    }

    /// Revokes the access that targets.conf excludes, at a start that has no record of the previous one. See [`service_start`].
    fn migrate_unrecorded_access(
        &mut self,
        configured: &ConfiguredAccess,
        restored: &DaemonState,
    ) -> Result<(), EarlyExit> {
        for target in &restored.saved.targets {
            if configured.restricted(target).is_some() {
                let name = &target.name;
                self.apply_access_rules(name, |planner| planner.restrict(name))?;
                self.terminal.print_stderr(&format!(
                    "tgt-admin: revoked the access to {name} that targets.conf excludes; to grant what it adds, reload the service\n"
                ));
            }
        }

        Ok(())
    }

    /// Fails, and so stops the service, if a target would otherwise run with outdated rules.
    fn apply_edited_access_rules(&mut self, restored: &DaemonState) -> Result<(), EarlyExit> {
        let configured = self.configured_access();
        let last_start = self.last_start();

        if last_start.is_none() {
            self.migrate_unrecorded_access(&configured, restored)?;
        }

        for name in
            last_start.iter().flat_map(|last_start| configured.edited_since(last_start, &restored.saved))
        {
            let has_chap =
                restored.saved.target(&name).is_some_and(|target| !target.bindings.incoming.is_empty());
            let is_chap_from_file =
                last_start.iter().chain([&configured]).any(|file| file.requires_chap(&name));
            if has_chap && !is_chap_from_file {
                let text = format!(
                    "tgt-admin: the new access rules of {name} would turn off its CHAP; add its incominguser to targets.conf"
                );
                return Err(EarlyExit::err(text, EINVAL));
            }

            let scope = UpdateScope::Name(name.clone());
            self.apply_access_rules(&name, |planner| planner.update(&scope))?;
        }

        if last_start.as_ref() != Some(&configured)
            && !self.options.pretend
            && let Err(error) = state::write(&self.access_path(), &configured, 0o600)
        {
            self.terminal.print_stderr(&format!("tgt-admin: cannot record the access rules: {error}\n"));
        }
        Ok(())
    }

    fn update(&mut self, selector: &str) -> Result<i32, EarlyExit> {
        let current = DaemonState::fetch(&*self.control_plane, Some(NO_LUNS))?;
        if self.clears_all_targets() && current.persistent && selector == "ALL" {
            let text = "tgtd --persist keeps its targets for the next start; use --delete ALL to remove them";
            self.terminal.print_stderr(&format!("tgt-admin: {text}\n"));
            return Ok(0);
        }

        let scope = self.scope(selector, &current)?;
        let only = match &scope {
            UpdateScope::All | UpdateScope::Names(_) => None,
            UpdateScope::Name(name) => Some(name.as_str()),
        };

        self.plan_and_apply(only, |planner| planner.update(&scope))
    }

    fn scope(&self, selector: &str, current: &DaemonState) -> Result<UpdateScope, EarlyExit> {
        if selector == "ALL" {
            return Ok(UpdateScope::All);
        }

        if let Some(tid) = selector.strip_prefix("tid=") {
            let found = current.saved.targets.iter().find(|t| t.tid.to_string() == tid);
            let none = || EarlyExit::out(format!("There is no target with tid {tid}, can't continue!\n"), 1);
            return found.map(|t| UpdateScope::Name(t.name.clone())).ok_or_else(none);
        }

        let in_conf = self.loaded.as_ref().is_some_and(|l| l.conf.targets.contains_key(selector));
        if !in_conf && current.saved.target(selector).is_none() {
            let text = format!(
                "Target {selector} is currently not configured\nand does not exist in the config file - can't continue!\n"
            );
            return Err(EarlyExit::out(text, 1));
        }

        Ok(UpdateScope::Name(selector.to_owned()))
    }

    fn delete(&mut self, selector: &str) -> Result<i32, EarlyExit> {
        self.plan_and_apply(Some(NO_LUNS), |planner| {
            let mut plan = Plan::default();
            let targets = &planner.current.saved.targets;
            let chosen: Vec<_> = match selector.strip_prefix("tid=") {
                _ if selector == "ALL" => targets.iter().collect(),
                Some(tid) => targets.iter().filter(|t| t.tid.to_string() == tid).collect(),
                None => targets.iter().filter(|t| t.name == selector).collect(),
            };

            if chosen.is_empty() && selector != "ALL" {
                let description = selector
                    .strip_prefix("tid=")
                    .map_or(format!("name {selector}"), |tid| format!("tid {tid}"));
                plan.add_comment(format!("# Target with {description} does not exist!"));
            }

            for target in chosen {
                planner.remove(target, &mut plan);
            }
            plan
        })
    }

    fn set_target_state(&mut self, state: &str, selector: &str) -> Result<i32, EarlyExit> {
        let current = DaemonState::fetch(&*self.control_plane, Some(NO_LUNS))?;
        let number = selector.strip_prefix("tid=").map(str::parse::<i32>);
        if let Some(Err(_)) = number {
            return Err(EarlyExit::err(format!("{selector}: expected a number"), EINVAL));
        }

        if current.saved.target(selector).is_none() && number.is_none() && selector != "ALL" {
            let text = format!("There is no target with name \"{selector}\", can't {state} it!\n");
            return Err(EarlyExit::out(text, 1));
        }

        self.plan_and_apply(Some(NO_LUNS), |planner| {
            let mut plan = Plan::default();
            let one = |tid: i32, name: Option<&str>| planner.step_builder.target_state(tid, name, state);
            let targets = &planner.current.saved.targets;

            match &number {
                Some(Ok(tid)) => plan.add("", vec![one(*tid, None)]),
                _ if selector == "ALL" => {
                    for t in targets.iter() {
                        plan.add("", vec![one(t.tid, None)]);
                    }
                }
                _ => {
                    let named = targets.iter().find(|t| t.name == selector);
                    plan.add("", named.map(|t| one(t.tid, Some(selector))).into_iter().collect());
                }
            }

            plan
        })
    }
}

fn error_text(code: u32) -> String {
    let text =
        TgtError::from_code(code).map_or_else(|| "(unknown tgtadm_errno)".to_owned(), |e| e.to_string());
    format!("tgtadm: {text}")
}
