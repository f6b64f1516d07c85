//! Watches a witness's addresses, so that a failed network is reported and avoided while another one works.
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::lock;
use ha_link::ClusterKey;
use health::{FailureScope, Probe, ProbeSubject};
use task::Worker;

use super::client::{WitnessClient, WitnessClientError};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// The addresses of a witness.
pub(super) struct WitnessPaths {
    /// Those that work come first. The list is never empty.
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
        server: &str,
        alternatives: &[String],
        cluster: String,
        key: Arc<Mutex<ClusterKey>>,
    ) -> WitnessPaths {
        let all = [&[server.to_owned()], alternatives].concat();
        let addresses = Arc::new(Mutex::new(all.clone()));
        if alternatives.is_empty() {
            return WitnessPaths { addresses, _checker: None };
        }

        let probes: Vec<Probe> = all.iter().map(|address| probe(address)).collect();
        let order = Arc::clone(&addresses);
        let check = move || {
            let key = lock(&key).clone();
            let (working, failed): (Vec<String>, Vec<String>) = all
                .iter()
                .cloned()
                .partition(|address| WitnessClient::open(address, &cluster, &key, CHECK_TIMEOUT).is_ok());

            // If no path works, the quorum device is reported as offline.
            for (address, probe) in all.iter().zip(&probes) {
                let is_down = failed.contains(address) && !working.is_empty();
                probe.set_failure(is_down.then(|| {
                    "check that network's cables, switch and firewalls (`plinth doctor`)".to_owned()
                }));
            }
            *lock(&order) = [working, failed].concat();
            ControlFlow::Continue(())
        };

        let checker = Worker::every("witness-paths", CHECK_INTERVAL, check)
            .inspect_err(|error| tracing::error!(%error, "cannot watch the paths to the witness"));
        WitnessPaths { addresses, _checker: checker.ok() }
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
