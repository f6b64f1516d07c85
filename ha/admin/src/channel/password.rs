//! Checks the password of hacluster for `pcs host auth`.

use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use base::{Root, lock};
use runtime::service::program::Program;
use serde::{Deserialize, Serialize};

use crate::error::{Result, refuse};
use crate::known_hosts::{self, AccessKey, USER};

/// PAM's helper, which knows every hash of the system's shadow file. It reads the password from its input.
const CHECK_PROGRAMS: [&str; 2] = ["/usr/sbin/unix_chkpwd", "/sbin/unix_chkpwd"];
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);
const CHECK_OUTPUT_BYTES_MAX: u64 = 4096;
/// PAM would ignore the rest of a longer password.
const PASSWORD_BYTES_MAX: usize = 511;
/// The failures in a row after which logins are delayed.
const FREE_FAILURES: u32 = 3;
const DELAY_MAX: Duration = Duration::from_secs(60);

/// A login request.
#[derive(Serialize, Deserialize)]
pub struct Login {
    pub user: String,
    pub password: String,
}

/// Limits guesses from all clients together, because an attacker may have many addresses.
#[derive(Default)]
struct Throttle {
    failures: u32,
    blocked_until: Option<Instant>,
}

impl Throttle {
    fn remaining(&self, now: Instant) -> Option<Duration> {
        self.blocked_until.filter(|until| *until > now).map(|until| until - now)
    }

    fn record_failure(&mut self, now: Instant) {
        self.failures = self.failures.saturating_add(1);

        let delay = |excess| Duration::from_secs(2u64.saturating_pow(excess)).min(DELAY_MAX);
        self.blocked_until = self.failures.checked_sub(FREE_FAILURES).map(|excess| now + delay(excess));
    }
}

/// Checks one login at a time.
#[derive(Default)]
pub struct PasswordChecker(Mutex<Throttle>);

impl PasswordChecker {
    /// Issues an access key if the login is valid.
    pub fn log_in(&self, root: &Root, request: &[u8]) -> Result<AccessKey> {
        let login: Login = serde_json::from_slice(request).map_err(|_| "invalid login request".to_owned())?;
        let mut throttle = lock(&self.0);
        if let Some(remaining) = throttle.remaining(Instant::now()) {
            return refuse(format!("too many failed logins; try again in {} s", remaining.as_secs() + 1));
        }

        if !is_valid(&login)? {
            throttle.record_failure(Instant::now());
            return refuse(
                "Username and/or password is incorrect; only hacluster can log in, so set its password with `passwd hacluster`",
            );
        }

        *throttle = Throttle::default();
        known_hosts::issue(root)
    }
}

fn is_valid(Login { user, password }: &Login) -> Result<bool> {
    if user != USER || password.is_empty() || password.len() > PASSWORD_BYTES_MAX || password.contains('\0') {
        return Ok(false);
    }

    let Some(path) = CHECK_PROGRAMS.iter().map(Path::new).find(|path| path.exists()) else {
        return refuse("cannot check the password, because PAM's unix_chkpwd is not installed");
    };
    let check = |mode: &str, input: &str| {
        let program = Program {
            path,
            arguments: &[USER, mode],
            variables: &[],
            input,
            limit: CHECK_TIMEOUT,
            output_bytes_max: CHECK_OUTPUT_BYTES_MAX,
        };
        program.run().map(|output| output.status.success()).map_err(|error| error.to_string())
    };

    Ok(check("nonull", &format!("{password}\0"))? && check("chkexpiry", "")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_after_the_free_failures_up_to_its_limit() {
        let now = Instant::now();
        let mut throttle = Throttle::default();
        let mut fail = || {
            throttle.record_failure(now);
            throttle.remaining(now).map_or(0, |delay| delay.as_secs())
        };

        assert_eq!([(); 10].map(|()| fail()), [0, 0, 1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(throttle.remaining(now + DELAY_MAX), None);
    }

    #[test]
    fn only_hacluster_with_a_plain_password_is_checked() {
        for (user, password) in [("root", "secret"), (USER, ""), (USER, "a\0b"), (USER, &"x".repeat(512))] {
            assert!(!is_valid(&Login { user: user.into(), password: password.into() }).unwrap());
        }
    }
}
