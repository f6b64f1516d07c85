//! Operations on existing sessions: logout, rescan and statistics.

use base::SharedSort;
use initiator_core::records::NodeRecord;
use initiator_core::records::value::Startup;
use initiator_engine::api::SessionView;
use initiator_engine::local::exit_code::AdmExitCode;
use initiator_engine::local::operations::{Logout, LogoutRequest, Rescan, RescanRequest};
use serde_json::{Value, json};

use super::login::parse_startup;
use super::node::RecordFilter;
use super::options::usage;
use super::{AdmResult, EarlyExit, Iscsiadm};
use crate::adm::daemon_client::{login_reply_timeout, logout_reply_timeout, request, run_concurrently};

type SessionFilter<'a> = &'a dyn Fn(&SessionView) -> bool;

/// Describes a session for messages: `[sid: ..., target: ..., portal: ...]`.
fn description(session: &SessionView) -> String {
    format!(
        "[sid: {}, target: {}, portal: {},{}]",
        session.sid,
        session.connect.target.as_deref().unwrap_or_default(),
        session.connect.host,
        session.connect.port
    )
}

impl Iscsiadm<'_, '_> {
    /// `--logoutall`.
    pub(super) fn logout_all(&mut self, when: &str) -> AdmResult {
        let Some(selected) = parse_startup(when).filter(|s| *s != Some(Startup::OnBoot)) else {
            self.error(&format!("Invalid logoutall option {when}."));
            return Err(EarlyExit::Reported(usage(self.t)));
        };

        self.logout_by_startup(selected)
    }

    /// Logs out of the records with this startup mode, or of all. Sessions with `onboot` startup are kept, because the system may be
    /// running from their disks.
    pub(super) fn logout_by_startup(&mut self, selected: Option<Startup>) -> AdmResult {
        let nodes = self.nodes(None)?;
        let should_log_out =
            |n: &NodeRecord| n.startup != Startup::OnBoot && selected.is_none_or(|s| n.starts(s));
        let filters: Vec<RecordFilter> = nodes
            .readable
            .iter()
            .map(|s| &s.node)
            .filter(|n| should_log_out(n))
            .map(RecordFilter::of)
            .collect();

        self.logout_matching(&|s| filters.iter().any(|p| p.matches_session(s)))
    }

    /// `--logout`. Sessions are logged out sequentially, because several may share the same disks.
    pub(super) fn logout_matching(&mut self, filter: SessionFilter<'_>) -> AdmResult {
        let sessions: Vec<_> = self.sessions()?.into_iter().filter(|s| filter(s)).collect();
        if sessions.is_empty() {
            return self.stop(AdmExitCode::NothingFound, "No matching sessions found");
        }

        // If the configuration explicitly disables safe logout, force the logout as open-iscsi does.
        let force = self.options.force || self.db.config()?.safe_logout == Some(false);
        for session in &sessions {
            self.info(&format!("Logging out of session {}", description(session)));
        }

        let mut outcome = Ok(());
        for session in &sessions {
            let body = LogoutRequest { sid: session.sid, force };
            let limit = logout_reply_timeout(&session.connect);
            match request::<Logout>(&self.t.root, &body, limit) {
                Ok(_) => self.info(&format!("Logout of {} successful.", description(session))),
                Err(error) => {
                    self.error(&format!("Could not logout of {}.", description(session)));
                    self.report(&error);
                    outcome = outcome.and(Err(error.code));
                }
            }
        }

        match outcome {
            Ok(()) => Ok(()),
            Err(code) => self.stop(code, "Could not logout of all requested sessions"),
        }
    }

    /// `--rescan`. Sessions are rescanned concurrently, so that an unresponsive target does not delay finding the LUNs of other
    /// targets.
    pub(super) fn rescan(&mut self, filter: SessionFilter<'_>) -> AdmResult {
        let mut sessions = self.matching_sessions(filter)?;
        for session in &sessions {
            self.info(&format!("Rescanning session {}", description(session)));
        }

        // Put logged-in sessions first, in case there are more sessions than concurrent requests.
        sessions.shared_sort_by_key(|s| !s.is_logged_in());
        let root = &self.t.root.clone();
        let rescan_one = |s: &SessionView| {
            request::<Rescan>(root, &RescanRequest { sid: s.sid }, login_reply_timeout(&s.connect))
        };
        let mut first_error = None;

        run_concurrently(&sessions, &rescan_one, |session, result| {
            if let Err(error) = result {
                self.error(&format!("Could not rescan session sid {}.", session.sid));
                self.error(&error.message);
                first_error.get_or_insert(error.code);
            }
        });

        match first_error {
            None => Ok(()),
            Some(code) => {
                self.stop(code, &format!("Could not execute operation on all sessions: {}", code.text()))
            }
        }
    }

    /// `--stats`.
    pub(super) fn stats(&mut self, filter: SessionFilter<'_>) -> AdmResult {
        let mut sessions = self.matching_sessions(filter)?;
        for session in sessions.iter_mut().filter(|session| session.kernel_host.is_some()) {
            match initiator_engine::kernel::statistics(&self.t.root, session.sid) {
                Ok(counters) => session.stats = counters,
                Err(error) => return self.stop(AdmExitCode::Sysfs, &error.message),
            }
        }

        if self.options.json {
            let all = sessions.iter().map(|s| {
                let counters = s.stats.iter().map(|(name, count)| (name.clone(), Value::from(*count)));
                json!({ "sid": s.sid, "stats": Value::Object(counters.collect()) })
            });
            return self.json(&all.collect::<Vec<_>>());
        }
        for session in &sessions {
            let text = format_stats(session);
            self.t.print(&text);
        }
        Ok(())
    }

    fn matching_sessions(&mut self, filter: SessionFilter<'_>) -> Result<Vec<SessionView>, EarlyExit> {
        let sessions: Vec<_> = self.sessions()?.into_iter().filter(|s| filter(s)).collect();
        if sessions.is_empty() {
            return self.stop(AdmExitCode::NothingFound, "No session found.");
        }

        Ok(sessions)
    }
}

/// The last standard counter. Any counters after it are extensions.
const LAST_STANDARD_COUNTER: &str = "timeout_err";

fn format_stats(session: &SessionView) -> String {
    let mut text = format!("Stats for session {}\niSCSI SNMP:\n", description(session));
    let mut extended = false;

    for (name, count) in &session.stats {
        if extended {
            text.push_str("iSCSI Extended:\n");
            extended = false;
        }

        text.push_str(&format!("\t{name}: {count}\n"));
        extended |= name == LAST_STANDARD_COUNTER;
    }

    text
}
