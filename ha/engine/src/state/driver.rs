//! The state's thread. It owns the files, commits directly on a host without a cluster, and runs a [`Session`] on a cluster node.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use base::Root;
use ha_api::state::StateFiles;
use ha_cluster::node::group::GroupEvent;
use ha_state::{CommitError, Consent, NotCurrent, Transaction};
use runtime::task;

use super::session::{PendingCommit, Reply, Session};
use super::shared::{ENFORCE_TIMEOUT, Shared, Verdict};
use crate::cluster::{Engine, is_configured};

/// How often the thread looks for cluster.conf and the cluster engine, and for expired commits.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The same on a host without a cluster, where an idle daemon must not use the CPU.
const STANDALONE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of requests that share one round of writes and reports.
const BATCH_MAX: usize = 32;

/// Returns the daemon's cluster engine while it runs.
pub type ClusterSource = Box<dyn Fn() -> Option<Arc<Engine>> + Send>;

pub(super) enum Request {
    Commit {
        transaction: Transaction,
        deadline: Instant,
        reply: Reply,
    },
    Accept(Consent),
    /// An event for the session with this number.
    Event(u64, GroupEvent),
    Stop,
}

struct Driver {
    root: Root,
    cluster: ClusterSource,
    shared: Arc<Shared>,
    sender: Sender<Request>,
    files: Result<StateFiles, String>,
    session: Option<Session>,
    session_number: u64,
    /// The commits and the consent that no session has taken yet.
    queued: Vec<PendingCommit>,
    consent: Option<Consent>,
}

/// Opens the files and publishes their state before it returns.
pub(super) fn start(
    root: &Root,
    cluster: ClusterSource,
    shared: &Arc<Shared>,
) -> (Sender<Request>, Option<task::Task>) {
    let (sender, receiver) = mpsc::channel();
    let mut driver = Driver {
        root: root.clone(),
        cluster,
        shared: Arc::clone(shared),
        sender: sender.clone(),
        files: open(root),
        session: None,
        session_number: 0,
        queued: Vec::new(),
        consent: None,
    };

    driver.serve_without_session();
    let thread = task::spawn("state", move || driver.run(&receiver));
    let refuse =
        |error: &std::io::Error| shared.set_verdict(Verdict::Refuse(NotCurrent::Storage(error.to_string())));
    (sender, thread.inspect_err(refuse).ok())
}

fn open(root: &Root) -> Result<StateFiles, String> {
    StateFiles::open(root).map_err(|error| {
        format!("{error}; repair the file, or delete it and restore an export with `plinth config apply`")
    })
}

impl Driver {
    fn run(mut self, receiver: &Receiver<Request>) {
        loop {
            let is_standalone = self.session.is_none() && !is_configured(&self.root);
            let interval = if is_standalone { STANDALONE_POLL_INTERVAL } else { POLL_INTERVAL };

            let first = receiver.recv_timeout(interval).ok();
            for request in first.into_iter().chain(receiver.try_iter().take(BATCH_MAX)) {
                match request {
                    Request::Commit { transaction, deadline, reply } => {
                        self.queued.push(PendingCommit { transaction, deadline, reply });
                    }
                    Request::Accept(consent) => self.consent = Some(consent),
                    Request::Event(number, event) => {
                        if let Some(session) = self.session.as_mut().filter(|_| number == self.session_number)
                        {
                            session.handle(event);
                        }
                    }
                    Request::Stop => return self.shared.set_verdict(Verdict::default()),
                }
            }
            self.step();
        }
    }

    fn step(&mut self) {
        if self.files.is_err() {
            self.files = open(&self.root);
        }
        if self.session.is_none() {
            self.session = self.start_session();
        }

        if let (Some(session), Ok(files)) = (&mut self.session, &mut self.files) {
            self.consent.take().into_iter().for_each(|consent| session.accept(consent));
            self.queued.drain(..).for_each(|commit| session.submit(files, commit));
            if session.step(files).is_continue() {
                return;
            }
        }

        self.serve_without_session();
        self.session = None;
    }

    fn start_session(&mut self) -> Option<Session> {
        let (files, engine) = (self.files.as_ref().ok()?, (self.cluster)()?);
        self.session_number += 1;

        let (sender, number) = (self.sender.clone(), self.session_number);
        let forward = move |event| sender.send(Request::Event(number, event)).is_ok();
        Session::start(engine, files.content(), &self.shared, forward)
    }

    fn serve_without_session(&mut self) {
        let forgotten = self.files.as_mut().map_or(Ok(()), StateFiles::forget_destroyed_cluster);
        self.shared.set_storage_error(forgotten.err().map(|error| error.to_string()).as_deref());

        let files = match &mut self.files {
            Ok(files) if !is_configured(&self.root) => files,
            Ok(files) => {
                self.shared.publish(files.state(), false);
                if files.is_from_cluster() {
                    self.shared.set_active(true);
                }
                return self.refuse(&NotCurrent::NoQuorum);
            }
            Err(error) => {
                let cause = NotCurrent::Storage(error.clone());
                return self.refuse(&cause);
            }
        };

        let enforce = |state: &Arc<_>| {
            self.shared.publish(state, true);
            self.shared.enforce(ENFORCE_TIMEOUT);
        };

        enforce(files.state());
        self.shared.set_verdict(Verdict::Always);
        self.consent = None;

        for commit in self.queued.drain(..) {
            commit
                .reply
                .send(files.commit(&commit.transaction).inspect(enforce).map(|state| state.version()));
        }
    }

    /// Refuses logins, and fails the commits that cannot wait for a session any longer.
    fn refuse(&mut self, cause: &NotCurrent) {
        self.shared.set_verdict(Verdict::Refuse(cause.clone()));
        for commit in
            self.queued.extract_if(.., |commit| !cause.is_transient() || commit.deadline <= Instant::now())
        {
            commit.reply.send(Err(CommitError::NotCurrent(cause.clone())));
        }
    }
}
