//! The OCF actions that Pacemaker invokes.

use std::time::{Duration, Instant};

use attach::api::{Attach, AttachRequest, Detach, DetachRequest};
use replicator_engine::PersistedConfig;
use replicator_engine::api::ResourceStatus;
use replicator_engine::local::agent::link_to;
use replicator_engine::local::agent::parameters::AgentParameters;
use replicator_engine::local::agent::score::{PromotionScore, score};
use replicator_formats::conf::request::ReplicatorRequest;
use replicator_formats::wire::{DiskState, Role};
use runtime::control::{self, CallError};
use tool::ocf::{self, OcfCode, OcfError, generic};
use tool::{LONG_REQUEST_TIMEOUT, Terminal};

use super::pacemaker::{has_other_promoted_node, set_score};
use crate::wait::PeerWaitOptions;
use crate::{daemon_client, drbdadm};

/// Delay between retries.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a daemon may take to restart before its resources are considered gone.
const DAEMON_RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// Exit code of `drbdadm primary` if no up-to-date data is accessible. Retrying does not help.
const EXIT_NO_DATA: i32 = 17;

/// An action in progress.
pub(super) struct AgentInvocation<'a, 't> {
    params: AgentParameters,
    t: &'a mut Terminal<'t>,
    deadline: Instant,
    /// The resource is stacked on another one.
    stacked: bool,
    devices: Vec<String>,
    host_name: String,
}

/// Runs drbdadm and returns its exit code and captured output.
fn run_drbdadm_captured(args: &[&str], t: &Terminal<'_>) -> (i32, String) {
    let args: Vec<String> = args.iter().map(|&arg| arg.to_owned()).collect();
    let mut out = Vec::new();
    let mut err = Vec::new();

    let code = drbdadm::run(
        &args,
        &mut Terminal {
            input: &mut std::io::empty(),
            out: &mut out,
            is_stdout: false,
            err: &mut err,
            root: t.root.clone(),
            variables: t.variables.clone(),
        },
    );

    let output = if code == 0 { out } else { err };
    (code, String::from_utf8_lossy(&output).trim_end().to_owned())
}

impl<'a, 't> AgentInvocation<'a, 't> {
    /// Creates the agent for an action. If the action is `stop` and the resource is running, but its configuration is unreadable,
    /// takes the resource down directly and returns `None`. Otherwise the stop would fail and Pacemaker would fence the node, even for
    /// an error in another resource's configuration.
    pub fn for_action(
        action: &str,
        params: AgentParameters,
        t: &'a mut Terminal<'t>,
    ) -> Result<Option<AgentInvocation<'a, 't>>, OcfError> {
        let is_running = |t: &Terminal<'_>| {
            daemon_client::view(t).is_ok_and(|all| all.iter().any(|r| r.name == params.resource))
        };
        if action == "stop" && is_running(t) {
            let exit_code_of = |extra_args: &[&str]| {
                run_drbdadm_captured(&[&["drbdadm", "-c", &params.file], extra_args].concat(), t).0
            };
            let is_known = exit_code_of(&["sh-dev", &params.resource]) == 0
                || exit_code_of(&["-S", "sh-dev", &params.resource]) == 0;
            if !is_known
                && daemon_client::send_and_print(
                    &ReplicatorRequest::Down { resource: params.resource.clone() },
                    t,
                )
                .is_ok()
            {
                return Ok(None);
            }
        }

        AgentInvocation::new(params, t).map(Some)
    }

    /// Looks up the resource in its configuration file.
    fn new(params: AgentParameters, t: &'a mut Terminal<'t>) -> Result<AgentInvocation<'a, 't>, OcfError> {
        let limit = ocf::limit(t);
        let is_probe = t.variable("OCF_RESKEY_CRM_meta_interval").is_none_or(|interval| interval == "0");
        let host_name =
            drbdadm::local_host_name(t).map_err(|error| OcfError(OcfCode::Installed, error.message))?;

        let mut agent = AgentInvocation {
            params,
            t,
            deadline: Instant::now() + limit,
            stacked: false,
            devices: Vec::new(),
            host_name,
        };

        let (mut code, mut output) = agent.adm(&["sh-dev"]);
        if code != 0 {
            agent.stacked = true;
            let stacked_result = agent.adm(&["sh-dev"]);
            if stacked_result.0 == 0 {
                (code, output) = stacked_result;
            }
        }

        if code != 0 {
            // Probes also run on nodes that do not have the resource.
            let code = if is_probe { OcfCode::NotRunning } else { OcfCode::Installed };
            let reason = if is_probe { String::new() } else { output };
            return Err(OcfError(code, reason));
        }

        agent.devices = output.lines().map(str::to_owned).collect();
        Ok(agent)
    }

    /// Runs drbdadm on the resource and returns its exit code and output.
    fn adm(&mut self, command: &[&str]) -> (i32, String) {
        let mut args = vec!["drbdadm", "-c", &self.params.file];
        args.extend(self.stacked.then_some("-S"));
        args.extend(command);
        args.push(&self.params.resource);

        run_drbdadm_captured(&args, self.t)
    }

    /// Runs drbdadm and reports a failure. The caller retries.
    fn run_adm_or_log(&mut self, command: &[&str]) -> i32 {
        let (code, output) = self.adm(command);
        if code != 0 {
            self.t.print_stderr(&format!(
                "drbdadm {} {}: {output}\n",
                command.join(" "),
                self.params.resource
            ));
        }

        code
    }

    /// Returns the resource's current state. If the daemon is restarting, waits for it, because the new daemon restores the same
    /// resources.
    fn query_status(&mut self) -> Result<Option<ResourceStatus>, OcfError> {
        let deadline = Instant::now() + DAEMON_RESTART_TIMEOUT;
        loop {
            match daemon_client::view(self.t) {
                Ok(all) => {
                    let found = all.into_iter().find(|r| r.name == self.params.resource);
                    return Ok(found.filter(|r| !r.volumes.is_empty()));
                }
                // The next daemon will not restore the resource.
                Err(CallError::NoDaemon { .. }) if !self.is_persisted() => return Ok(None),
                Err(e) if Instant::now() >= deadline => return Err(generic(e.to_string())),
                Err(_) => std::thread::sleep(RETRY_DELAY / 5),
            }
        }
    }

    /// Whether the resource is in the persisted configuration, so that the next daemon restores it.
    fn is_persisted(&self) -> bool {
        match PersistedConfig::load(&self.t.root) {
            Ok(persisted) => {
                persisted.unwrap_or_default().resources().any(|(name, _)| name == self.params.resource)
            }
            // The daemon restores nothing from a corrupt file, but it may succeed in reading a file that the agent cannot read.
            Err(e) => e.io().is_some(),
        }
    }

    /// Sleeps before a retry. Fails if the retry would exceed Pacemaker's timeout.
    fn sleep_before_retry(&self, failure_text: &str) -> Result<(), OcfError> {
        if Instant::now() + RETRY_DELAY >= self.deadline {
            return Err(generic(format!("{}: {failure_text} in time", self.params.resource)));
        }

        std::thread::sleep(RETRY_DELAY);
        Ok(())
    }

    fn set_score(&mut self, r: &ResourceStatus) {
        let peer_is_primary = r.role() == Role::Secondary
            && r.peer_role() == Role::Primary
            && r.volumes.iter().all(|v| v.state.peer_disk == DiskState::UpToDate);
        let removes_score = peer_is_primary
            && (self.params.unscore_if_peer_primary
                || (self.params.unscore_unexpected_primary
                    && !has_other_promoted_node(self.t, &self.host_name)));

        let score = if removes_score { PromotionScore::None } else { score(r, self.params.scores) };
        set_score(self.t, score);

        let is_in_sync = |v: &replicator_engine::api::VolumeStatus| {
            v.state.disk == DiskState::UpToDate && v.state.peer_disk == DiskState::UpToDate
        };
        if self.params.unfences && r.role() == Role::Primary && r.volumes.iter().all(is_in_sync) {
            self.run_adm_or_log(&["unfence-peer"]);
        }
    }

    pub fn start(&mut self) -> Result<OcfCode, OcfError> {
        if self.params.primaries_max > 1 && !self.allows_two_primaries() {
            let reason = format!(
                "promoted-max is 2, but {} does not set allow-two-primaries in drbd.conf",
                self.params.resource
            );
            return Err(OcfError(OcfCode::Configured, reason));
        }

        let mut failures = 0;
        loop {
            match self.query_status()? {
                Some(r) if r.role() == Role::Primary => {
                    self.t
                        .print_stderr(&format!("{} is already primary; demoting it\n", self.params.resource));
                    self.detach_block_devices();
                    self.run_adm_or_log(&["secondary"]);
                }
                Some(r) if r.volumes.iter().any(|v| v.disk.is_some()) => break,
                _ => {
                    let created = self.run_adm_or_log(&["new-resource"]) == 0
                        && self.run_adm_or_log(&["new-minor"]) == 0;
                    if created && self.run_adm_or_log(&["attach"]) == 0 {
                        continue;
                    }

                    failures += 1;
                    if failures == 2 {
                        return Err(generic(format!(
                            "{}: cannot attach the backing disks",
                            self.params.resource
                        )));
                    }
                }
            }
            self.sleep_before_retry("did not start")?;
        }

        if !self.params.connect_only_after_promote {
            self.connect();
        }

        if let Some(r) = self.query_status()? {
            self.set_score(&r);
        }

        Ok(OcfCode::Success)
    }

    fn allows_two_primaries(&mut self) -> bool {
        let (code, text) = self.adm(&["-d", "dump"]);
        let is_option_line = |line: &str| {
            let words: Vec<&str> = line.trim().trim_end_matches(';').split_whitespace().collect();
            matches!(words.as_slice(), ["allow-two-primaries"] | ["allow-two-primaries", "yes"])
        };

        code == 0 && text.lines().any(is_option_line)
    }

    /// Connects and waits for the peer. If drbd.conf lists several peers, uses the one that Pacemaker names.
    fn connect(&mut self) {
        if self.adm(&["adjust"]).0 != 0 {
            let peer = self.peer();
            let command: Vec<&str> = match &peer {
                Some(peer) => vec!["--peer", peer, "adjust"],
                None => vec!["adjust"],
            };

            self.run_adm_or_log(&command);
        }

        let Some(seconds) = self.params.wait_seconds.filter(|seconds| *seconds > 0) else { return };
        let minors: Vec<u32> = self
            .query_status()
            .ok()
            .flatten()
            .map_or(Vec::new(), |r| r.volumes.iter().map(|v| v.minor).collect());

        for minor in minors {
            let wait = PeerWaitOptions {
                minor,
                default_timeout: seconds,
                degraded: seconds,
                outdated: seconds,
                ..PeerWaitOptions::default()
            };
            // Continue even without the peer.
            let _ = wait.run(self.t);
        }
    }

    /// Another node that runs the resource or is about to.
    fn peer(&self) -> Option<String> {
        let lists = ["start", "promote", "promoted", "master", "unpromoted", "slave", "demote"];
        let names = lists
            .iter()
            .filter_map(|list| self.t.variable(&format!("OCF_RESKEY_CRM_meta_notify_{list}_uname")));

        names
            .flat_map(str::split_whitespace)
            .find(|name| !name.eq_ignore_ascii_case(&self.host_name))
            .map(str::to_owned)
    }

    pub fn stop(&mut self) -> Result<OcfCode, OcfError> {
        while let Some(r) = self.query_status()? {
            if r.role() == Role::Primary {
                self.detach_block_devices();
                self.run_adm_or_log(&["secondary"]);
            }
            if self.run_adm_or_log(&["down"]) != 0 {
                self.sleep_before_retry("did not stop")?;
            }
        }

        // The resource may still exist without devices.
        let _ = self.adm(&["down"]);
        if self.params.stop_outdates_secondary && self.is_other_node_primary() {
            self.run_adm_or_log(&["outdate"]);
        }

        set_score(self.t, PromotionScore::None);
        Ok(OcfCode::Success)
    }

    /// Whether another node is primary, according to Pacemaker's notification variables at the start of this action.
    fn is_other_node_primary(&self) -> bool {
        let notify_list = |list: &str| {
            self.t.variable(&format!("OCF_RESKEY_CRM_meta_notify_{list}_uname")).unwrap_or_default()
        };
        let stopping = notify_list("stop");
        let primaries =
            notify_list("promoted").split_whitespace().chain(notify_list("master").split_whitespace());

        let is_stopping = |name: &str| stopping.split_whitespace().any(|other| other == name);
        primaries.into_iter().any(|name| !name.eq_ignore_ascii_case(&self.host_name) && !is_stopping(name))
    }

    pub fn promote(&mut self) -> Result<OcfCode, OcfError> {
        let mut tried = false;
        loop {
            let Some(r) = self.query_status()? else {
                return Err(generic(format!("{} was not started", self.params.resource)));
            };
            if r.role() == Role::Primary {
                break;
            }

            let is_rejected =
                tried && r.peer_role() == Role::Primary && !has_other_promoted_node(self.t, &self.host_name);
            if is_rejected && self.params.fail_promote_early && self.params.primaries_max == 1 {
                set_score(self.t, PromotionScore::None);
                return Err(generic(
                    "cannot promote: the peer is primary, but Pacemaker does not know it as promoted",
                ));
            }

            match self.run_adm_or_log(&["primary"]) {
                0 => continue,
                EXIT_NO_DATA => {
                    return Err(generic("cannot promote this node: no up-to-date data is accessible"));
                }
                _ => {}
            }

            tried = true;
            self.sleep_before_retry("was not promoted")?;
        }

        if self.params.connect_only_after_promote {
            self.connect();
        }

        if self.params.attaches {
            for device in self.devices.clone() {
                self.attach(&device)?;
            }
        }

        Ok(OcfCode::Success)
    }

    /// Attaches a device as a kernel block device, and links its configured name to it.
    fn attach(&mut self, device: &str) -> Result<(), OcfError> {
        let attachment = tool::request::<Attach>(
            &self.t.root,
            &AttachRequest { name: device.to_owned(), ..AttachRequest::default() },
            LONG_REQUEST_TIMEOUT,
        )
        .map_err(|e| {
            generic(format!("cannot attach {device}: {e}; set attach_devices=false to skip this step"))
        })?;

        let link = self.t.root.join(device);
        link_to(&link, &attachment.path).map_err(|e| generic(format!("{}: {e}", link.display())))
    }

    /// Detaches the kernel block devices. Devices that are in use are reported and stay attached.
    fn detach_block_devices(&mut self) {
        for device in self.devices.clone() {
            let detached = tool::request::<Detach>(
                &self.t.root,
                &DetachRequest { name: device.clone(), force: false },
                LONG_REQUEST_TIMEOUT,
            );

            let link = self.t.root.join(&device);
            match detached {
                Ok(_) if link.is_symlink() => {
                    if let Err(e) = std::fs::remove_file(&link) {
                        self.t.print_stderr(&format!("{}: {e}\n", link.display()));
                    }
                }
                Err(CallError::Refused(failure)) if failure.kind == control::Failure::BUSY => {
                    self.t.print_stderr(&format!("{device}: {failure}\n"));
                }
                // The device is not attached, or has no link to remove.
                _ => {}
            }
        }
        let _ = self.t.err.flush();
    }

    pub fn demote(&mut self) -> Result<OcfCode, OcfError> {
        loop {
            match self.query_status()? {
                None => return Err(generic(format!("{} was not started", self.params.resource))),
                Some(r) if r.role() == Role::Secondary => return Ok(OcfCode::Success),
                Some(_) => {
                    self.detach_block_devices();
                    if self.run_adm_or_log(&["secondary"]) != 0 {
                        self.sleep_before_retry("was not demoted")?;
                    }
                }
            }
        }
    }

    /// Reports whether the resource runs, and in which role. If `update_score` is set, also updates the promotion score.
    pub fn monitor(&mut self, update_score: bool) -> Result<OcfCode, OcfError> {
        let Some(r) = self.query_status()? else { return Ok(OcfCode::NotRunning) };
        if update_score {
            self.set_score(&r);
        }

        Ok(if r.role() == Role::Primary { OcfCode::RunningPromoted } else { OcfCode::Success })
    }

    pub fn notify(&mut self) -> Result<OcfCode, OcfError> {
        let meta = |name: &str| {
            self.t.variable(&format!("OCF_RESKEY_CRM_meta_notify_{name}")).unwrap_or_default().to_owned()
        };
        let kind = meta("type");
        let operation = meta("operation");

        if operation == "start" && !self.params.connect_only_after_promote {
            self.connect();
        }

        if kind == "post"
            && let Some(r) = self.query_status()?
        {
            self.set_score(&r);
            let is_peer_unknown = r.volumes.iter().any(|v| v.state.peer_disk == DiskState::DUnknown);
            if is_peer_unknown
                && self.params.stop_outdates_secondary
                && r.role() == Role::Secondary
                && self.is_other_node_primary()
            {
                self.run_adm_or_log(&["outdate"]);
                set_score(self.t, PromotionScore::None);
            }
        }

        Ok(OcfCode::Success)
    }

    pub fn reload(&mut self) -> Result<OcfCode, OcfError> {
        if let Some(r) = self.query_status()? {
            self.run_adm_or_log(&["adjust"]);
            self.set_score(&r);
        }
        Ok(OcfCode::Success)
    }
}
