//! Logs in to pools, with open-iscsi or with Plinth's initiator. All volumes of a pool share its sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use base::lock;
use pool_catalog::Secret;
use tonic::Status;

use crate::CsiResult;
use crate::address::LunAddress;
use crate::chap::{self, DefaultSecretFile};
use crate::ids::CHAP_SECRET;
use crate::messages::StringMap;
use crate::programs::HostCommand;

const EXIT_SESSION_EXISTS: i32 = 15;
const EXIT_NO_OBJECTS: i32 = 21;
/// For this long after a failure, a portal is tried only if no other works. Each attempt may take the whole login timeout.
const LOGIN_RETRY_DELAY: Duration = Duration::from_secs(120);

struct NodeRecord<'a> {
    iscsiadm: &'a HostCommand,
    target: &'a str,
    portal: &'a str,
}

impl NodeRecord<'_> {
    fn run(&self, arguments: &[&str], tolerated: Option<i32>) -> CsiResult<bool> {
        let selector = ["-m", "node", "-T", self.target, "-p", self.portal];
        self.iscsiadm.run_tolerating(&[&selector, arguments].concat(), tolerated)
    }

    fn exists(&self) -> CsiResult<bool> {
        self.run(&[], Some(EXIT_NO_OBJECTS))
    }

    fn set(&self, name: &str, value: &str) -> CsiResult<()> {
        self.run(&["-o", "update", "-n", &format!("node.session.{name}"), "-v", value], None).map(drop)
    }

    fn log_in(&self) -> CsiResult<()> {
        self.run(&["--login"], Some(EXIT_SESSION_EXISTS)).map(drop)
    }
}

pub struct Logins {
    iscsiadm: HostCommand,
    uses_all_portals: bool,
    default_secret: DefaultSecretFile,
    /// When each portal has last failed. It is locked while records change.
    failures: Mutex<BTreeMap<String, Instant>>,
}

impl Logins {
    pub fn new(iscsiadm: HostCommand, uses_all_portals: bool, default_secret: DefaultSecretFile) -> Logins {
        Logins { iscsiadm, uses_all_portals, default_secret, failures: Mutex::default() }
    }

    pub fn shared_secret(&self, address: &LunAddress, secrets: &StringMap) -> CsiResult<Option<String>> {
        if !address.chap.uses_default_secret {
            return Ok(secrets.get(CHAP_SECRET).cloned());
        }

        self.default_secret.read()?.map(Some).ok_or_else(|| {
            Status::failed_precondition(
                "this node has no default CHAP secret; give its driver the same --chap-secret-file as the controller",
            )
        })
    }

    fn records<'a>(&'a self, address: &'a LunAddress) -> Vec<NodeRecord<'a>> {
        let others = address.other_portals.iter().filter(|_| self.uses_all_portals);
        let record =
            |portal: &'a String| NodeRecord { iscsiadm: &self.iscsiadm, target: &address.target, portal };

        [&address.portal].into_iter().chain(others).map(record).collect()
    }

    fn write_record(
        &self,
        record: &NodeRecord<'_>,
        address: &LunAddress,
        shared_secret: Option<&str>,
    ) -> CsiResult<()> {
        let is_new = !record.exists()?;
        if is_new {
            record.run(&["-o", "new"], None)?;
        }

        if is_new || self.uses_all_portals {
            record.set("scan", "manual")?;
        }
        if self.uses_all_portals {
            record.set("initial_login_retry_max", "1")?;
        }

        // Without a secret, the record keeps the one that it has.
        if let Some((user, shared_secret)) = address.chap.user.as_deref().zip(shared_secret) {
            record.set("auth.authmethod", "CHAP")?;
            record.set("auth.username", user)?;
            record.set("auth.password", &chap::node_secret(shared_secret, address.chap.salt.as_deref()))?;
        }
        Ok(())
    }

    /// Succeeds if at least one portal has a session.
    pub fn log_in(&self, address: &LunAddress, secrets: &StringMap) -> CsiResult<()> {
        let shared_secret = self.shared_secret(address, secrets)?;
        let mut failures = lock(&self.failures);
        let records = self.records(address);
        for record in &records {
            self.write_record(record, address, shared_secret.as_deref())?;
        }

        failures.retain(|_, failed_at| failed_at.elapsed() < LOGIN_RETRY_DELAY);
        let (suspect, preferred): (Vec<_>, Vec<_>) =
            records.iter().partition(|record| failures.contains_key(record.portal));

        let mut result = Ok(());
        for group in [preferred, suspect] {
            let mut has_session = false;
            for record in group {
                match record.log_in() {
                    Ok(()) => has_session = true,
                    Err(status) => {
                        tracing::warn!(portal = record.portal, error = status.message(), "cannot log in");
                        failures.insert(record.portal.to_owned(), Instant::now());
                        result = Err(status);
                    }
                }
            }

            if has_session {
                return Ok(());
            }
        }
        result
    }

    /// Logs in to a portal if it has a record and no session.
    pub fn restore(&self, target: &str, portal: &str) -> CsiResult<()> {
        let record = NodeRecord { iscsiadm: &self.iscsiadm, target, portal };
        let exists = {
            let _records = lock(&self.failures);
            record.exists()?
        };

        if exists { record.log_in() } else { Ok(()) }
    }

    /// The CHAP secrets in the target's records. A node is told its secret only when it stages a volume.
    pub fn stored_secrets(&self, target: &str) -> CsiResult<BTreeSet<Secret>> {
        let records = self.iscsiadm.output(&["-m", "node", "-T", target, "--show"])?;
        let secrets = records.lines().filter_map(|line| line.strip_prefix("node.session.auth.password = "));

        Ok(secrets.filter(|secret| *secret != "<empty>").map(|secret| Secret(secret.to_owned())).collect())
    }

    /// Rescans the sessions of Plinth's user-space initiator to one target.
    pub fn rescan(&self, target: &str) -> CsiResult<()> {
        self.iscsiadm.run(&["-m", "node", "-T", target, "--rescan"])
    }

    pub fn rescan_all(&self) -> CsiResult<()> {
        self.iscsiadm.run(&["-m", "session", "--rescan"])
    }
}
