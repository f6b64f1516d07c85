//! Logins. Sessions are created concurrently, and their results are reported in record order.

use std::time::Duration;

use initiator_core::records::value::Startup;
use initiator_core::records::{InitiatorName, NodeRecord};
use initiator_engine::api::SessionView;
use initiator_engine::local::db::drop_untagged_duplicates;
use initiator_engine::local::exit_code::{AdmError, AdmExitCode};
use initiator_engine::local::operations::{KernelLogin, Login, LoginReply};
use initiator_engine::local::session_params;
use initiator_engine::local::startup::LoginParams;

use super::node::RecordFilter;
use super::options::usage;
use super::{AdmResult, EarlyExit, Iscsiadm};
use crate::adm::daemon_client::{login_reply_timeout, request, run_concurrently};

/// The reply timeout for a `--no_wait` login. It is just long enough for the request to reach the daemon.
const NO_WAIT: Duration = Duration::from_millis(10);

/// A session to create.
struct LoginJob {
    /// The session's description in messages: `[iface: ..., target: ..., portal: ...]`.
    description: String,
    login: Result<LoginParams, AdmError>,
}

impl Iscsiadm<'_, '_> {
    /// `--login`.
    pub(super) fn login_matching(&mut self, filter: &RecordFilter) -> AdmResult {
        self.login_to(filter, false)
    }

    /// Logs in to the matching records. With `add_session`, adds one session regardless of how many exist.
    pub(super) fn login_to(&mut self, filter: &RecordFilter, add_session: bool) -> AdmResult {
        let nodes = self.nodes(filter.target.as_deref())?;
        let unreadable_result = self.report_unreadable_records(&nodes, filter);
        self.warn_empty_records(&nodes, filter);

        let matching: Vec<NodeRecord> =
            drop_untagged_duplicates(nodes.readable).into_iter().filter(|n| filter.matches_node(n)).collect();
        if matching.is_empty() {
            unreadable_result?;
            return self.stop(AdmExitCode::NothingFound, "No records found");
        }

        match self.login_nodes(&matching, add_session) {
            Ok(()) => unreadable_result,
            Err(code) => self.stop(code, "Could not log into all portals"),
        }
    }

    /// `--loginall`.
    pub(super) fn login_all(&mut self, when: &str) -> AdmResult {
        let Some(startup) = parse_startup(when) else {
            self.error(&format!("Invalid loginall option {when}."));
            return Err(EarlyExit::Reported(usage(self.t)));
        };

        self.login_by_startup(startup)
    }

    /// Logs in to the records with this startup mode, or to all.
    pub(super) fn login_by_startup(&mut self, startup: Option<Startup>) -> AdmResult {
        let nodes = self.nodes(None)?;
        let unreadable_result = self.report_unreadable_records(&nodes, &RecordFilter::default());
        let is_selected = |n: &NodeRecord| startup.is_none_or(|s| n.starts(s));
        let (leading, all): (Vec<NodeRecord>, Vec<NodeRecord>) = drop_untagged_duplicates(nodes.readable)
            .into_iter()
            .filter(is_selected)
            .partition(|n| n.leading_login.on());
        if leading.is_empty() && all.is_empty() {
            unreadable_result?;
            return self.stop(AdmExitCode::NothingFound, "No records found");
        }

        let mut outcome = Ok(());
        if !all.is_empty()
            && let Err(code) = self.login_nodes(&all, false)
        {
            self.error("Could not log into all portals");
            outcome = Err(EarlyExit::Reported(code));
        }

        let missed = self.login_leading(&leading)?;
        if missed {
            self.error("Could not login all leading-login portals");
            outcome = outcome.and(Err(EarlyExit::Reported(AdmExitCode::FatalLogin)));
        }

        outcome.and(unreadable_result)
    }

    /// Handles `node.leading_login`: one session per target is enough, so the target's records are tried in turn. Returns whether
    /// any target is left without a session.
    fn login_leading(&mut self, leading: &[NodeRecord]) -> Result<bool, EarlyExit> {
        let mut sessions = self.sessions()?;
        let has = |sessions: &[SessionView], node: &NodeRecord| {
            sessions.iter().any(|s| s.connect.target.as_deref() == Some(&*node.name))
        };

        for node in leading {
            if !has(&sessions, node) && self.login_nodes(std::slice::from_ref(node), false).is_ok() {
                sessions = self.sessions()?;
            }
        }

        Ok(leading.iter().any(|n| !has(&sessions, n)))
    }

    /// Creates the missing sessions of `nodes`. Returns the code of the first failure.
    pub(super) fn login_nodes(&mut self, nodes: &[NodeRecord], add_session: bool) -> Result<(), AdmExitCode> {
        let known = self.sessions().and_then(|sessions| Ok((sessions, self.initiator()?)));
        let (sessions, names) = known.map_err(|error| self.report_failure(&error))?;
        let mut outcome = Ok(());
        let mut jobs = Vec::new();

        for node in nodes {
            match missing_qualifiers(node, &sessions, add_session) {
                Ok(qualifiers) => {
                    let suffix = if add_session || node.session.nr_sessions > 1 { " (multiple)" } else { "" };
                    for qualifier in qualifiers {
                        let job = LoginJob::new(node, &names, qualifier);
                        self.info(&format!("Logging in to {}{suffix}", job.description));
                        jobs.push(job);
                    }
                }
                Err(error) => {
                    self.error(&format!("{error:#}"));
                    outcome = outcome.and(Err(AdmExitCode::SessionExists));
                }
            }
        }

        outcome.and(self.run(&jobs))
    }

    fn report_failure(&mut self, error: &AdmError) -> AdmExitCode {
        self.error(&error.message);
        error.code
    }

    /// Requests all sessions from the daemon, and reports the results in order.
    fn run(&mut self, jobs: &[LoginJob]) -> Result<(), AdmExitCode> {
        let root = self.t.root.clone();
        let wait = self.options.wait;
        let mut outcome = Ok(());
        run_concurrently(jobs, &|job: &LoginJob| job.run(&root, wait), |job, result| match result {
            Ok(None) => {}
            Ok(Some(reply)) => {
                self.info(&format!("Login to {} successful.", job.description));
                for problem in reply.problems.iter() {
                    self.error(problem);
                }
            }
            Err(error) => {
                if error.code == AdmExitCode::NoDaemon {
                    self.error("can not connect to iSCSI daemon (111)!");
                }

                self.error(&format!("Could not login to {}.", job.description));
                self.report(&error);
                outcome = outcome.and(Err(error.code));
            }
        });
        outcome
    }
}

impl LoginJob {
    fn new(node: &NodeRecord, names: &InitiatorName, qualifier: u16) -> LoginJob {
        let description = format!(
            "[iface: {}, target: {}, portal: {},{}]",
            node.iface.name, node.name, node.conn.address, node.conn.port
        );

        let login =
            session_params::session(node, names, qualifier).map(|connect| LoginParams::of(node, connect));
        LoginJob { description, login }
    }

    /// Sends the login request. Returns `None` if the caller does not wait for the result.
    fn run(&self, root: &base::Root, wait: bool) -> Result<Option<LoginReply>, AdmError> {
        let login = self.login.as_ref().map_err(AdmError::clone)?;
        let limit = if wait { login_reply_timeout(&login.connect) } else { NO_WAIT };
        let send = if login.uses_kernel { request::<KernelLogin> } else { request::<Login> };

        match send(root, login, limit) {
            Err(error) if !wait && error.code == AdmExitCode::NoDaemon => Err(error),
            _ if !wait => Ok(None),
            reply => reply.map(Some),
        }
    }
}

/// Returns the qualifiers of a record's missing sessions, or an error if none is missing.
fn missing_qualifiers(
    node: &NodeRecord,
    sessions: &[SessionView],
    add_session: bool,
) -> anyhow::Result<Vec<u16>> {
    let filter = RecordFilter::of(node);
    let existing: Vec<u16> =
        sessions.iter().filter(|s| filter.matches_session(s)).map(|s| s.connect.qualifier).collect();
    let wanted = usize::try_from(node.session.nr_sessions).unwrap_or(0);
    if !add_session && existing.len() >= wanted {
        let s = if wanted == 1 { "" } else { "s" };
        anyhow::bail!(
            "{}: {wanted} session{s} requested, but {} already present.",
            node.iface.name,
            existing.len()
        );
    }

    let count = if add_session { 1 } else { wanted - existing.len() };
    Ok((0..u16::MAX).filter(|q| !existing.contains(q)).take(count).collect())
}

/// Parses the argument of `--loginall`. `Some(None)` means all records.
#[allow(clippy::option_option)]
pub(super) fn parse_startup(word: &str) -> Option<Option<Startup>> {
    match word {
        "all" => Some(None),
        word => Startup::ALL.iter().find(|(_, w)| *w == word).map(|(startup, _)| Some(*startup)),
    }
}
