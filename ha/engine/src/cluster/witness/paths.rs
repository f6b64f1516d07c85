//! Watches a witness's addresses, so that a failed network is reported and avoided while another one works.
//!
//! Every host that has the cluster's key can grant a vote. A wrong alternative address would therefore create a second vote, so an
//! alternative is used only after it has led to the same process as the main address.
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::{Root, lock};
use ha_cluster::link::ClusterKey;
use ha_cluster::witness::{WitnessReply, WitnessRequest};
use runtime::health::{FailureScope, Probe, ProbeSubject};
use runtime::state;
use runtime::task::Worker;
use serde::{Deserialize, Serialize};

use super::client::{WitnessClient, WitnessClientError};
use crate::cluster::versioned_file::VersionedFile;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
const FILE: &str = "/var/lib/plinth/witness-paths";

/// The result of checking one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    Unreachable,
    /// The witness accepted the connection, but did not identify itself.
    Anonymous,
    Process(u64),
}

impl Answer {
    fn of(address: &str, cluster: &str, key: &ClusterKey) -> Answer {
        let Ok(mut client) = WitnessClient::open(address, cluster, key, CHECK_TIMEOUT) else {
            return Answer::Unreachable;
        };

        match client.request(&WitnessRequest::Identify, CHECK_TIMEOUT) {
            Ok(WitnessReply::Identity(process)) => Answer::Process(process),
            _ => Answer::Anonymous,
        }
    }
}

/// Whether `host` leads to the same process as `server`, on the same port. It is false unless both answer.
pub(super) fn is_address_of(key: &ClusterKey, cluster: &str, server: &str, host: &str) -> bool {
    let Some((_, port)) = ha_conf::server(server) else { return false };
    let other = Answer::of(&format!("[{host}]:{}", port.unwrap_or(super::PORT)), cluster, key);

    matches!(other, Answer::Process(_)) && other == Answer::of(server, cluster, key)
}

/// The addresses that lead to one witness. They are stored, because a node may start while the main address is unreachable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VerifiedPaths {
    server: String,
    alternatives: Vec<String>,
}

impl VerifiedPaths {
    pub fn load(root: &Root, server: &str) -> VerifiedPaths {
        match state::read::<VersionedFile<VerifiedPaths>>(&root.join(FILE)) {
            Ok(Some(VersionedFile(stored))) if stored.server == server => return stored,
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "the witness's other addresses need to be verified again"),
        }

        VerifiedPaths { server: server.to_owned(), alternatives: Vec::new() }
    }

    pub fn contains(&self, address: &str) -> bool {
        self.server == address || self.alternatives.iter().any(|verified| verified == address)
    }

    /// `answers` starts with the main address.
    fn updated(&self, answers: &[(String, Answer)]) -> VerifiedPaths {
        let verified = answers[1..].iter().filter(|(address, answer)| match (answers[0].1, *answer) {
            (Answer::Process(main), Answer::Process(other)) => main == other,
            _ => self.contains(address),
        });

        VerifiedPaths {
            server: self.server.clone(),
            alternatives: verified.map(|(address, _)| address.clone()).collect(),
        }
    }

    fn problem(&self, address: &str, answer: Answer) -> Option<String> {
        match answer {
            Answer::Unreachable => Some(
                "no reply; check that network's cables, switch and firewalls (`plinth doctor`)".to_owned(),
            ),
            _ if self.contains(address) => None,
            _ => Some(format!(
                "unused, because it is not known to lead to {}; check the altname in cluster.conf, and that the witness has this release",
                self.server
            )),
        }
    }
}

/// The addresses of a witness.
pub(super) struct WitnessPaths {
    /// The verified ones. Those that work come first. The list is never empty.
    addresses: Arc<Mutex<Vec<String>>>,
    _checker: Option<Worker>,
}

fn probe(address: &str) -> Probe {
    let name = format!("the path to the witness at {address}");
    Probe::new(ProbeSubject {
        name,
        scope: FailureScope::Report,
        stall_timeout: Duration::MAX,
        remedy: String::new(),
    })
}

impl WitnessPaths {
    pub fn watch(
        root: Root,
        server: &str,
        alternatives: &[String],
        cluster: String,
        key: Arc<Mutex<ClusterKey>>,
    ) -> WitnessPaths {
        let addresses = Arc::new(Mutex::new(vec![server.to_owned()]));
        if alternatives.is_empty() {
            return WitnessPaths { addresses, _checker: None };
        }

        let all = [&[server.to_owned()], alternatives].concat();
        let probes: Vec<Probe> = all.iter().map(|address| probe(address)).collect();
        let order = Arc::clone(&addresses);
        let mut loaded = None;

        let check = move || {
            let key = lock(&key).clone();
            let mut answers: Vec<_> =
                all.iter().map(|address| (address.clone(), Answer::of(address, &cluster, &key))).collect();
            let previous = loaded.take().unwrap_or_else(|| VerifiedPaths::load(&root, &all[0]));
            let verified = previous.updated(&answers);

            // If no path works, the quorum device is reported as offline.
            let is_reachable = answers.iter().any(|(_, answer)| *answer != Answer::Unreachable);
            for ((address, answer), probe) in answers.iter().zip(&probes) {
                probe.set_failure(verified.problem(address, *answer).filter(|_| is_reachable));
            }

            answers.sort_by_key(|(_, answer)| *answer == Answer::Unreachable);
            *lock(&order) = answers
                .into_iter()
                .map(|(address, _)| address)
                .filter(|address| verified.contains(address))
                .collect();

            if verified != previous
                && let Err(error) = state::write(&root.join(FILE), &VersionedFile(verified.clone()), 0o600)
            {
                tracing::error!(%error, "cannot record the witness's verified addresses");
            }
            loaded = Some(verified);
            ControlFlow::Continue(())
        };

        let checker = Worker::every("witness-paths", CHECK_INTERVAL, check)
            .inspect_err(|error| tracing::error!(%error, "cannot watch the paths to the witness"));
        WitnessPaths { addresses, _checker: checker.ok() }
    }

    /// Whether the client's address is still verified.
    pub fn allows(&self, client: &WitnessClient) -> bool {
        lock(&self.addresses).iter().any(|address| address == client.server())
    }

    pub fn connect(
        &self,
        cluster: &str,
        key: &ClusterKey,
        timeout: Duration,
    ) -> Result<WitnessClient, WitnessClientError> {
        let addresses = lock(&self.addresses).clone();
        WitnessClient::open_any(&addresses[0], &addresses[1..], cluster, key, timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::Answer::*;
    use super::*;

    #[test]
    fn alternative_is_used_only_after_it_led_to_the_same_witness() {
        let mut paths = VerifiedPaths { server: "a".into(), alternatives: Vec::new() };

        for (main, other, is_used) in [
            (Unreachable, Process(1), false),
            (Anonymous, Anonymous, false),
            (Process(1), Process(1), true),
            (Unreachable, Process(2), true),
            (Process(3), Process(2), false),
            (Unreachable, Process(2), false),
        ] {
            paths = paths.updated(&[("a".into(), main), ("b".into(), other)]);
            assert_eq!((paths.contains("a"), paths.contains("b")), (true, is_used), "{main:?} {other:?}");
        }
    }
}
