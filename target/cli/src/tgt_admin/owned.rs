//! Applies a configuration that another front end owns, such as `targetcli`, beside the daemon's other targets.
//!
//! Unlike an update from targets.conf, the whole change succeeds or fails together, and it is refused if it would affect a target or an
//! account that the front end does not own. To the daemon, these targets look like those from `tgtadm`: it persists them, and a reload
//! of targets.conf keeps them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use base::Root;
use base::text::same_name;
use serde::{Deserialize, Serialize};
use target_config::backend::{DEDICATED_SUFFIX, Portal};
use target_config::batch::{Batch, BatchResult};
use target_config::config::{AccountConf, TargetsConf};
use target_config::error::TgtError;
use target_config::mgmt::{ClientReply, MgmtRequest, Mode, Op, verb};
use target_config::service_targets::covers;
use target_config::target_params::TargetParams;
use target_config::{SavedState, SavedTarget};
use target_engine::mgmt_socket::{self, PATH_VARIABLE};
use tool::Terminal;

use super::connection::{ConnectionFailure, ControlPlane, SocketClient};
use super::create_target::ForcedPaths;
use super::daemon_state::{ApplyMode, DaemonState, NO_LUNS};
use super::devices;
use super::plan::{Planner, UpdateScope};
use super::step::{PlanStep, StepBuilder};

/// What a front end has created in the daemon. The front end stores this between its commands.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// The names of its targets.
    pub targets: BTreeSet<String>,
    /// The user names of its accounts.
    pub accounts: BTreeSet<String>,
    /// The addresses that the daemon listens on only for it.
    pub listeners: BTreeSet<SocketAddr>,
}

impl Ownership {
    /// Everything that either of the two has.
    pub fn union(&self, other: &Ownership) -> Ownership {
        Ownership {
            targets: &self.targets | &other.targets,
            accounts: &self.accounts | &other.accounts,
            listeners: &self.listeners | &other.listeners,
        }
    }
}

/// Why a request failed. Except after `Connection`, the daemon is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum OwnedError {
    /// No reply arrived, for this reason.
    #[error("cannot reach the target: {0}")]
    Connection(String),
    /// The daemon is not Plinth's.
    #[error("the running tgtd is not Plinth's; stop it first")]
    StockDaemon,
    /// Something else has a target with this name.
    #[error("target {0} already exists, and belongs to targets.conf or tgtadm")]
    ForeignTarget(String),
    /// Something else has an account with this user name.
    #[error("user {0} has a different password in targets.conf or tgtadm; choose another user name")]
    ForeignAccount(String),
    /// The daemon was changed after the plan was made.
    #[error("another command has changed the target's configuration in the meantime; try again")]
    Stale,
    /// The change cannot be made, for this reason.
    #[error("{0}")]
    Refused(String),
    /// The request or its reply is malformed.
    #[error("invalid management message: {0}")]
    Encoding(#[from] serde_json::Error),
}

impl From<ConnectionFailure> for OwnedError {
    fn from(failure: ConnectionFailure) -> Self {
        OwnedError::Connection(failure.text.trim_start_matches("tgtadm: ").to_owned())
    }
}

/// A planned change.
pub struct OwnedUpdate {
    /// What the front end owns after the change.
    pub ownership: Ownership,
    /// Whether the daemon refuses all logins, as it does after its service was stopped.
    pub is_daemon_offline: bool,
    requests: Vec<MgmtRequest>,
    base_revision: u64,
}

/// A session of a target.
#[derive(Debug, Deserialize)]
pub struct Session {
    /// The session ID.
    pub sid: u64,
    /// The initiator's name.
    pub initiator: String,
    /// The initiator's alias.
    pub alias: Option<String>,
    /// The connections.
    pub connections: Vec<Connection>,
}

/// A connection of a session.
#[derive(Debug, Deserialize)]
pub struct Connection {
    /// The connection ID.
    pub cid: u32,
    /// The initiator's address.
    pub address: String,
}

/// The daemon, as a front end that owns some of its targets sees it.
pub struct OwnedTargets<'a> {
    client: SocketClient,
    builder: StepBuilder,
    owned: &'a Ownership,
}

impl<'a> OwnedTargets<'a> {
    /// Finds the daemon's management socket. This sends nothing.
    pub fn new(root: &Root, variables: &BTreeMap<String, String>, owned: &'a Ownership) -> Self {
        let variable = variables.get(PATH_VARIABLE).map(String::as_str);
        let client = SocketClient { socket: mgmt_socket::path(root, variable, 0) };

        OwnedTargets { client, builder: StepBuilder { control_port: "0".into() }, owned }
    }

    /// Whether a daemon replies.
    pub fn is_reachable(&self) -> bool {
        self.client.send_request(&MgmtRequest::new(Mode::System, Op::Show)).is_ok()
    }

    /// Plans to replace what the front end owns with `conf`, and to make the daemon listen on `listeners`.
    pub fn plan(
        &self,
        conf: &TargetsConf,
        listeners: &[SocketAddr],
        terminal: &mut Terminal<'_>,
    ) -> Result<OwnedUpdate, OwnedError> {
        // Without the sessions, the planner does not ask for --force, which would also permit disks that are in use.
        let current = DaemonState { sessions: BTreeMap::new(), ..self.fetch(None)? };
        self.check_conflicts(conf, &current.saved)?;

        let mut conf = conf.clone();
        for target in conf.targets.values_mut() {
            devices::follow_renames(target, terminal);
        }

        let running = self.running(&current.saved).map(|target| target.name.clone());
        let scope = UpdateScope::Names(running.chain(conf.targets.keys().cloned()).collect());
        let planner = Planner {
            step_builder: &self.builder,
            conf: &conf,
            current: &current,
            force: false,
            is_reload: false,
            clears_all_targets: false,
            forced: &ForcedPaths::new(),
        };

        let plan = planner.update(&scope);
        if !plan.problems.is_empty() {
            return Err(OwnedError::Refused(plan.problems.join("\n")));
        }

        let mut steps = Vec::from_iter(plan.groups.into_iter().flat_map(|group| group.steps));
        let ownership = Ownership {
            targets: conf.targets.keys().cloned().collect(),
            accounts: self.plan_accounts(&conf, &current.saved, &mut steps),
            listeners: self.plan_listeners(listeners, &current.saved.portals, &mut steps),
        };

        let mut requests = Vec::from_iter(steps.into_iter().filter_map(|step| step.request));
        for request in &mut requests {
            request.force = (request.mode, request.op) == (Mode::Target.to_wire(), Op::Delete.to_wire());
        }

        let is_daemon_offline = !current.saved.system.online;
        Ok(OwnedUpdate { ownership, is_daemon_offline, requests, base_revision: current.revision })
    }

    /// Applies a plan atomically, and ends the sessions that could not log in again. Returns the daemon's warnings.
    pub fn apply(&self, update: &OwnedUpdate) -> Result<Vec<String>, OwnedError> {
        self.send_batch(update.requests.clone(), update.base_revision)
    }

    /// Refuses new logins to the owned targets, until the next update.
    pub fn set_offline(&self) -> Result<(), OwnedError> {
        let current = self.fetch(Some(NO_LUNS))?;
        let steps =
            self.running(&current.saved).map(|target| self.builder.target_state(target.tid, None, "offline"));

        self.send_batch(steps.filter_map(|step| step.request).collect(), current.revision).map(drop)
    }

    /// The names of the owned targets that accept logins.
    pub fn ready_targets(&self) -> Result<BTreeSet<String>, OwnedError> {
        let current = self.fetch(Some(NO_LUNS))?;
        let ready = self.running(&current.saved).filter(|target| target.ready);

        Ok(ready.map(|target| target.name.clone()).collect())
    }

    /// The sessions of the owned targets, each with its target's name.
    pub fn sessions(&self) -> Result<Vec<(String, Session)>, OwnedError> {
        let current = self.fetch(Some(NO_LUNS))?;
        let mut all = Vec::new();

        for target in self.running(&current.saved).filter(|target| current.in_use(target.tid)) {
            let payload = format!("{} connection show", verb::JSON);
            let request =
                MgmtRequest { tid: target.tid, payload, ..MgmtRequest::new(Mode::Plinth, Op::Plinth) };
            let sessions: Vec<Session> = serde_json::from_str(&self.send(&request)?)?;

            all.extend(sessions.into_iter().map(|session| (target.name.clone(), session)));
        }

        Ok(all)
    }

    fn fetch(&self, only: Option<&str>) -> Result<DaemonState, OwnedError> {
        let current = DaemonState::fetch(&self.client, only)?;

        if current.apply_mode == ApplyMode::Stock { Err(OwnedError::StockDaemon) } else { Ok(current) }
    }

    /// A target that has since been added to targets.conf belongs to that file.
    fn owns(&self, target: &SavedTarget) -> bool {
        !target.from_file && self.owned.targets.contains(&target.name)
    }

    fn running<'s>(&'s self, saved: &'s SavedState) -> impl Iterator<Item = &'s SavedTarget> {
        saved.targets.iter().filter(|target| self.owns(target))
    }

    /// Whether discovery or a target that the front end does not own refers to the account.
    fn is_used_by_others(&self, user: &str, saved: &SavedState) -> bool {
        let mut users =
            Vec::from_iter(saved.discovery.incoming.iter().chain(&saved.discovery.outgoing).cloned());

        for target in saved.targets.iter().filter(|target| !self.owns(target)) {
            let mut params = TargetParams::new(0, 0);
            for (name, value) in &target.params {
                params.set(name, value);
            }

            users.extend(target.bindings.incoming.iter().chain(&target.bindings.outgoing).cloned());
            for account in params.per_initiator_accounts() {
                users.extend([&account.incoming].into_iter().chain(&account.outgoing).cloned());
            }
        }

        users.iter().any(|other| other == user)
    }

    fn check_conflicts(&self, conf: &TargetsConf, saved: &SavedState) -> Result<(), OwnedError> {
        for target in saved.targets.iter().filter(|target| !self.owns(target)) {
            if conf.targets.keys().any(|name| same_name(name, &target.name)) {
                return Err(OwnedError::ForeignTarget(target.name.clone()));
            }
        }

        for AccountConf { user, password, .. } in logins(conf) {
            let differs =
                saved.accounts.iter().any(|other| other.user == *user && other.password.0 != *password);
            if differs && (!self.owned.accounts.contains(user) || self.is_used_by_others(user, saved)) {
                return Err(OwnedError::ForeignAccount(user.clone()));
            }
        }

        Ok(())
    }

    /// Deletes the owned accounts that nothing needs any longer, and returns the others. An account that already exists is used, but
    /// not owned.
    fn plan_accounts(
        &self,
        conf: &TargetsConf,
        saved: &SavedState,
        steps: &mut Vec<PlanStep>,
    ) -> BTreeSet<String> {
        let exists = |user: &String| saved.accounts.iter().any(|account| account.user == *user);
        let mut needed: BTreeSet<String> = logins(conf).map(|login| login.user.clone()).collect();

        for user in self.owned.accounts.difference(&needed) {
            if exists(user) && !self.is_used_by_others(user, saved) {
                steps.push(self.builder.delete_account(user));
            }
        }

        needed.retain(|user| self.owned.accounts.contains(user) || !exists(user));
        needed
    }

    /// Opens the listeners that no other covers, and closes the owned ones that are no longer needed. Returns the owned ones.
    fn plan_listeners(
        &self,
        wanted: &[SocketAddr],
        portals: &[Portal],
        steps: &mut Vec<PlanStep>,
    ) -> BTreeSet<SocketAddr> {
        // A listener that targets.conf has since opened for all targets belongs to that file.
        let is_owned =
            |portal: &&Portal| portal.is_dedicated && self.owned.listeners.contains(&portal.address);
        let old = BTreeSet::from_iter(portals.iter().filter(is_owned).map(|portal| portal.address));
        let others = &BTreeSet::from_iter(portals.iter().map(|portal| portal.address)) - &old;

        let is_covered = |address: SocketAddr| {
            let wider = wanted.iter().filter(|other| **other != address);
            wider.chain(&others).any(|listener| covers(*listener, address))
        };
        let new: BTreeSet<SocketAddr> =
            wanted.iter().copied().filter(|address| !is_covered(*address)).collect();

        steps.extend(old.difference(&new).map(|address| self.builder.portal(false, &address.to_string())));
        steps.extend(
            new.difference(&old)
                .map(|address| self.builder.portal(true, &format!("{address}{DEDICATED_SUFFIX}"))),
        );
        new
    }

    fn send_batch(&self, requests: Vec<MgmtRequest>, base_revision: u64) -> Result<Vec<String>, OwnedError> {
        if requests.is_empty() {
            return Ok(Vec::new());
        }

        let batch = Batch { base_revision, listed: Vec::new(), force: true, groups: vec![requests] };
        let done: BatchResult = serde_json::from_str(&self.send(&batch.request()?)?)?;

        match done.failed.into_iter().flatten().next() {
            None => Ok(done.warnings),
            Some(_) if done.previous_revision != base_revision => Err(OwnedError::Stale),
            Some(failed) => Err(refusal(failed.code, failed.detail)),
        }
    }

    fn send(&self, request: &MgmtRequest) -> Result<String, OwnedError> {
        match self.client.send_request(request)? {
            ClientReply::Text(text) => Ok(text),
            ClientReply::Refused { code, detail } => Err(refusal(code, detail)),
        }
    }
}

fn logins(conf: &TargetsConf) -> impl Iterator<Item = &AccountConf> {
    let bound = conf.targets.values().flat_map(|target| target.incoming.iter().chain(&target.outgoing));

    conf.accounts.iter().chain(bound)
}

fn refusal(code: u32, detail: String) -> OwnedError {
    match TgtError::from_code(code).filter(|_| detail.is_empty()) {
        Some(error) => OwnedError::Refused(error.to_string()),
        None => OwnedError::Refused(detail),
    }
}
