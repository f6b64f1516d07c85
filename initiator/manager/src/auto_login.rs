//! Automatic logins at node startup, for records with `node.startup = automatic` or `onboot`.
//!
//! Each login is retried with increasing delays until it succeeds. Several run concurrently, so that an unresponsive portal does
//! not delay the others.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use initiator_adm::startup::{LoginParams, RecordSessionKey};
use initiator_engine::api::{ConnectParams, InitiatorError, InitiatorErrorKind};

/// The number of concurrent logins.
const WORKERS: usize = 4;
/// The initial and maximum delay between attempts.
const RETRY_DELAY_BOUNDS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// A session to establish.
#[derive(Clone, Debug)]
pub struct DesiredSession {
    /// The login parameters from the record, as read at daemon startup.
    pub login: LoginParams,
    /// `node.leading_login`: among the records that set it, one session per target is enough.
    pub leading: bool,
}

impl DesiredSession {
    fn target(&self) -> &str {
        self.login.connect.target.as_deref().unwrap_or("?")
    }
}

#[derive(Debug)]
struct PendingLogin {
    id: u64,
    desired: DesiredSession,
    next: Instant,
    retry_delay: Duration,
    attempts: u32,
    last_error: Option<String>,
    /// Whether a worker is currently trying it.
    in_progress: bool,
}

impl PendingLogin {
    /// Whether one session to the target satisfies both.
    fn shares(&self, other: &PendingLogin) -> bool {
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
        let startup = AutoLogin::default();
        let login = Arc::new(login);
        for _ in 0..WORKERS {
            let (startup, login) = (startup.clone(), Arc::clone(&login));
            task::detach("startup", move || startup.run_worker(&*login))?;
        }
        Ok(startup)
    }

    fn list(&self) -> MutexGuard<'_, LoginQueue> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the pending logins with `desired`, and tries them immediately.
    pub fn set_desired(&self, desired: Vec<DesiredSession>) {
        let next = Instant::now();
        let mut list = self.list();
        // An attempt that is in progress runs to completion, but is not retried.
        list.waiting.clear();
        for desired in desired {
            let id = list.next_id;
            list.next_id += 1;
            list.waiting.push(PendingLogin {
                id,
                desired,
                next,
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
        self.list().waiting.retain(|w| RecordSessionKey::of(&w.desired.login.connect) != key);
    }

    /// Retries all pending logins immediately.
    pub fn retry_now(&self) {
        let now = Instant::now();
        self.list().waiting.iter_mut().for_each(|w| (w.next, w.retry_delay) = (now, RETRY_DELAY_BOUNDS.0));
        self.0.1.notify_all();
    }

    /// Whether any login has not finished its first attempt.
    pub fn is_first_attempt_pending(&self) -> bool {
        self.list().waiting.iter().any(|w| w.attempts == 0)
    }

    /// Whether any login has not succeeded yet.
    pub fn is_pending(&self) -> bool {
        !self.list().waiting.is_empty()
    }

    /// The sessions that are still missing, with the reason.
    pub fn missing(&self) -> Vec<String> {
        let list = self.list();
        let tried = list.waiting.iter().filter(|w| w.attempts > 0);
        tried
            .map(|w| {
                let (c, target) = (&w.desired.login.connect, w.desired.target());
                let last_error = w.last_error.as_deref().unwrap_or("reason unknown");
                format!(
                    "no session to {target} at {}:{} after {} attempts: {last_error}",
                    c.host, c.port, w.attempts
                )
            })
            .collect()
    }

    /// Stops all further attempts.
    pub fn stop(&self) {
        self.list().stopped = true;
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
        let mut list = self.list();
        while !list.stopped {
            let now = Instant::now();
            let free = |w: &&PendingLogin| {
                !w.in_progress && !list.waiting.iter().any(|o| o.in_progress && o.shares(w))
            };
            let due = list.waiting.iter().filter(free).min_by_key(|w| w.next).map(|w| (w.id, w.next));
            let wait = match due {
                Some((id, next)) if next <= now => {
                    let found = list.waiting.iter_mut().find(|w| w.id == id);
                    let found = found.map(|w| {
                        w.in_progress = true;
                        (id, w.desired.clone())
                    });
                    return found;
                }
                Some((_, next)) => next - now,
                None => Duration::from_secs(3600),
            };
            list = self.0.1.wait_timeout(list, wait).unwrap_or_else(PoisonError::into_inner).0;
        }
        None
    }

    fn finish(&self, id: u64, result: Result<(), InitiatorError>) {
        let mut list = self.list();
        let Some(at) = list.waiting.iter().position(|w| w.id == id) else { return };
        let error = match result {
            Err(e) if e.kind != InitiatorErrorKind::SessionExists => e,
            _ => {
                let done = list.waiting.remove(at);
                list.waiting.retain(|w| !done.shares(w));
                return;
            }
        };
        let waiting = &mut list.waiting[at];
        if waiting.last_error.as_ref() != Some(&error.message) {
            tracing::warn!(target = %waiting.desired.target(), %error, "automatic login failed; retrying");
        }
        waiting.last_error = Some(error.message);
        waiting.attempts += 1;
        waiting.in_progress = false;
        waiting.next = Instant::now() + waiting.retry_delay;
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
        DesiredSession { login: LoginParams { connect, attach: true, scan: true }, leading }
    }

    #[test]
    fn failed_login_is_retried_without_blocking_other_sessions() {
        let attempts = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&attempts);
        let startup = AutoLogin::start(move |w| {
            let failed = |kind| Err(InitiatorError { kind, message: "no route".into() });
            match w.login.connect.target.as_deref() {
                Some("iqn.slow") if count.fetch_add(1, Ordering::SeqCst) == 0 => {
                    failed(InitiatorErrorKind::Transport)
                }
                Some("iqn.never") => failed(InitiatorErrorKind::Authentication),
                Some("iqn.there") => failed(InitiatorErrorKind::SessionExists),
                _ => Ok(()),
            }
        })
        .unwrap();
        startup.set_desired(vec![
            desired("iqn.never", false),
            desired("iqn.slow", false),
            desired("iqn.there", false),
            desired("iqn.quick", false),
        ]);
        testkit::wait::wait_for("the second login attempt", || {
            attempts.load(Ordering::SeqCst) == 2 && startup.missing().len() == 1
        });
        let missing = startup.missing();
        assert!(missing[0].contains("iqn.never") && missing[0].contains("no route"), "{missing:?}");
        startup.cancel(&desired("iqn.never", false).login.connect);
        assert!(startup.missing().is_empty());
        startup.stop();
    }

    #[test]
    fn leading_login_logs_in_once_per_target() {
        let logins = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&logins);
        let startup = AutoLogin::start(move |_| {
            std::thread::sleep(Duration::from_millis(20));
            count.fetch_add(1, Ordering::SeqCst);
            Ok(())
        })
        .unwrap();
        startup.set_desired(vec![
            desired("iqn.a", true),
            desired("iqn.a", true),
            desired("iqn.b", true),
            desired("iqn.a", false),
        ]);
        testkit::wait::wait_for("no login is pending", || startup.list().waiting.is_empty());
        assert_eq!(logins.load(Ordering::SeqCst), 3);
        startup.stop();
    }
}
