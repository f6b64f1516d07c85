//! Automatic logins at node startup, for records with `node.startup = automatic` or `onboot`.
//!
//! Each login is retried with increasing delays until it succeeds. Several run concurrently, so that an unresponsive portal does
//! not delay the others.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use runtime::task;

use crate::api::{ConnectParams, InitiatorError, InitiatorErrorKind};
use crate::local::startup::{LoginParams, RecordSessionKey};

/// The number of concurrent logins.
const WORKERS: usize = 4;
/// The initial and maximum delay between attempts.
const RETRY_DELAY_BOUNDS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// A session to establish.
#[derive(Clone, Debug)]
pub struct DesiredSession {
    /// The login parameters from the record, as read at daemon startup.
    pub login: LoginParams,
    /// `node.leading_login`: if several records for one target set this, only one of them needs a session.
    pub leading: bool,
}

impl DesiredSession {
    pub fn target(&self) -> &str {
        self.login.connect.target.as_deref().unwrap_or("?")
    }
}

#[derive(Debug)]
struct PendingLogin {
    id: u64,
    desired: DesiredSession,
    next_attempt_at: Instant,
    retry_delay: Duration,
    attempts: u32,
    last_error: Option<String>,
    /// Whether a worker is currently attempting this login.
    in_progress: bool,
}

impl PendingLogin {
    /// Whether both logins are leading logins to the same target, so that one session is enough.
    fn is_redundant_with(&self, other: &PendingLogin) -> bool {
        self.id != other.id
            && self.desired.leading
            && other.desired.leading
            && self.desired.target() == other.desired.target()
    }
}

#[derive(Debug, Default)]
struct LoginQueue {
    waiting: Vec<PendingLogin>,
    next_id: u64,
    stopped: bool,
}

/// The queue of pending automatic logins.
#[derive(Clone, Debug, Default)]
pub struct AutoLogin(Arc<(Mutex<LoginQueue>, Condvar)>);

impl AutoLogin {
    /// Starts the workers. `login` establishes a session, and may block for any length of time.
    pub fn start(
        login: impl Fn(&DesiredSession) -> Result<(), InitiatorError> + Send + Sync + 'static,
    ) -> std::io::Result<AutoLogin> {
        let auto_login = AutoLogin::default();
        let login = Arc::new(login);

        for _ in 0..WORKERS {
            let auto_login = auto_login.clone();
            let login = Arc::clone(&login);
            task::detach("startup", move || auto_login.run_worker(&*login))?;
        }

        Ok(auto_login)
    }

    fn queue(&self) -> MutexGuard<'_, LoginQueue> {
        base::lock(&self.0.0)
    }

    /// Replaces the pending logins with `desired`, and tries them immediately.
    pub fn set_desired(&self, desired: Vec<DesiredSession>) {
        let mut queue = self.queue();

        // An attempt that is in progress runs to completion, but is not retried.
        queue.waiting.clear();
        self.enqueue(&mut queue, desired);
    }

    /// Adds `desired` to the pending logins, and tries them immediately.
    pub fn add_desired(&self, desired: Vec<DesiredSession>) {
        self.enqueue(&mut self.queue(), desired);
    }

    fn enqueue(&self, queue: &mut LoginQueue, desired: Vec<DesiredSession>) {
        let next_attempt_at = Instant::now();
        for desired in desired {
            let id = queue.next_id;
            queue.next_id += 1;
            queue.waiting.push(PendingLogin {
                id,
                desired,
                next_attempt_at,
                retry_delay: RETRY_DELAY_BOUNDS.0,
                attempts: 0,
                last_error: None,
                in_progress: false,
            });
        }

        self.0.1.notify_all();
    }

    /// Cancels the pending login for this session.
    pub fn cancel(&self, session: &ConnectParams) {
        let key = RecordSessionKey::of(session);
        self.queue().waiting.retain(|pending| RecordSessionKey::of(&pending.desired.login.connect) != key);
    }

    /// Retries all pending logins immediately.
    pub fn retry_now(&self) {
        let now = Instant::now();
        for pending in self.queue().waiting.iter_mut() {
            (pending.next_attempt_at, pending.retry_delay) = (now, RETRY_DELAY_BOUNDS.0);
        }

        self.0.1.notify_all();
    }

    /// Whether any login has not finished its first attempt.
    pub fn is_first_attempt_pending(&self) -> bool {
        self.queue().waiting.iter().any(|pending| pending.attempts == 0)
    }

    /// Whether any login has not succeeded yet.
    pub fn is_pending(&self) -> bool {
        !self.queue().waiting.is_empty()
    }

    /// The sessions that are still missing, with the reason.
    pub fn missing(&self) -> Vec<String> {
        let queue = self.queue();
        let tried = queue.waiting.iter().filter(|pending| pending.attempts > 0);
        tried
            .map(|pending| {
                let c = &pending.desired.login.connect;
                let target = pending.desired.target();
                let last_error = pending.last_error.as_deref().unwrap_or("reason unknown");
                format!(
                    "no session to {target} at {}:{} after {} attempts: {last_error}",
                    c.host, c.port, pending.attempts
                )
            })
            .collect()
    }

    /// Stops all further attempts.
    pub fn stop(&self) {
        self.queue().stopped = true;
        self.0.1.notify_all();
    }

    fn run_worker(&self, login: &dyn Fn(&DesiredSession) -> Result<(), InitiatorError>) {
        while let Some((id, desired)) = self.claim_next_login() {
            let result = login(&desired);
            self.finish(id, result);
        }
    }

    /// Waits for the next login that is due, and marks it as in progress. Returns `None` after `stop`.
    fn claim_next_login(&self) -> Option<(u64, DesiredSession)> {
        let mut queue = self.queue();
        while !queue.stopped {
            let now = Instant::now();
            let is_claimable = |pending: &&PendingLogin| {
                !pending.in_progress
                    && !queue
                        .waiting
                        .iter()
                        .any(|other| other.in_progress && other.is_redundant_with(pending))
            };

            let due = queue
                .waiting
                .iter()
                .filter(is_claimable)
                .min_by_key(|pending| pending.next_attempt_at)
                .map(|pending| (pending.id, pending.next_attempt_at));

            let wait = match due {
                Some((id, next)) if next <= now => {
                    let found = queue.waiting.iter_mut().find(|pending| pending.id == id);
                    let found = found.map(|pending| {
                        pending.in_progress = true;
                        (id, pending.desired.clone())
                    });

                    return found;
                }
                Some((_, next)) => next - now,
                None => Duration::from_secs(3600),
            };

            queue = self.0.1.wait_timeout(queue, wait).unwrap_or_else(PoisonError::into_inner).0;
        }

        None
    }

    fn finish(&self, id: u64, result: Result<(), InitiatorError>) {
        let mut queue = self.queue();
        let Some(at) = queue.waiting.iter().position(|pending| pending.id == id) else { return };
        let error = match result {
            Err(e) if e.kind != InitiatorErrorKind::SessionExists => e,
            _ => {
                let done = queue.waiting.remove(at);
                queue.waiting.retain(|pending| !done.is_redundant_with(pending));
                return;
            }
        };

        let waiting = &mut queue.waiting[at];
        if waiting.last_error.as_ref() != Some(&error.message) {
            tracing::warn!(target = %waiting.desired.target(), %error, "automatic login failed; retrying");
        }

        waiting.last_error = Some(error.message);
        waiting.attempts += 1;
        waiting.in_progress = false;
        waiting.next_attempt_at = Instant::now() + waiting.retry_delay;
        waiting.retry_delay = (waiting.retry_delay * 2).min(RETRY_DELAY_BOUNDS.1);
        self.0.1.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    fn desired(target: &str, leading: bool) -> DesiredSession {
        let connect =
            ConnectParams { target: Some(target.into()), ..ConnectParams::new("127.0.0.1", 3260, "iqn.i") };
        DesiredSession {
            login: LoginParams { connect, attach: true, scan: true, uses_kernel: false },
            leading,
        }
    }

    #[test]
    fn failed_login_is_retried_without_blocking_other_sessions() {
        let attempts = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&attempts);
        let auto_login = AutoLogin::start(move |session| {
            let failed = |kind| Err(InitiatorError { kind, message: "no route".into() });
            match session.login.connect.target.as_deref() {
                Some("iqn.slow") if count.fetch_add(1, Ordering::SeqCst) == 0 => {
                    failed(InitiatorErrorKind::Transport)
                }
                Some("iqn.never") => failed(InitiatorErrorKind::Authentication),
                Some("iqn.there") => failed(InitiatorErrorKind::SessionExists),
                _ => Ok(()),
            }
        })
        .unwrap();

        auto_login.set_desired(vec![
            desired("iqn.never", false),
            desired("iqn.slow", false),
            desired("iqn.there", false),
            desired("iqn.quick", false),
        ]);

        testkit::wait::wait_for("the second login attempt", || {
            attempts.load(Ordering::SeqCst) == 2 && auto_login.missing().len() == 1
        });

        let missing = auto_login.missing();
        assert!(missing[0].contains("iqn.never") && missing[0].contains("no route"), "{missing:?}");

        auto_login.cancel(&desired("iqn.never", false).login.connect);
        assert!(auto_login.missing().is_empty());

        auto_login.stop();
    }

    #[test]
    fn leading_login_logs_in_once_per_target() {
        let logins = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&logins);
        let auto_login = AutoLogin::start(move |_| {
            std::thread::sleep(Duration::from_millis(20));
            count.fetch_add(1, Ordering::SeqCst);
            Ok(())
        })
        .unwrap();

        auto_login.set_desired(vec![
            desired("iqn.a", true),
            desired("iqn.a", true),
            desired("iqn.b", true),
            desired("iqn.a", false),
        ]);

        testkit::wait::wait_for("no login is pending", || auto_login.queue().waiting.is_empty());
        assert_eq!(logins.load(Ordering::SeqCst), 3);

        auto_login.stop();
    }
}
