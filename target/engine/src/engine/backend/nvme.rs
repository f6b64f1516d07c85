//! Applies the configuration of NVMe/TCP.

use std::io;
use std::net::SocketAddr;

use target_nvme::ControllerIdentity;

use super::EngineBackend;
use super::services::listen_freebind;
use crate::engine::message::{Protocol, WorkerMessage};
use crate::engine::nvme::NvmeConfig;

impl EngineBackend {
    /// Returns once no worker admits a host or a secret that `config` lacks. The result has the addresses that cannot be opened, which
    /// the next call tries again.
    pub(crate) fn configure_nvme(&mut self, config: NvmeConfig) -> Vec<(SocketAddr, io::Error)> {
        let wanted = config.listeners();
        if self.shared.nvme.set_config(config) {
            self.query_workers(|reply| WorkerMessage::RefreshNvme { reply });
        }

        for address in Vec::from_iter(self.nvme_listeners.extract_if(.., |open| !wanted.contains(open))) {
            self.query_workers(|reply| WorkerMessage::Unlisten { address, reply });
        }

        let mut failures = Vec::new();
        for address in wanted {
            match (!self.nvme_listeners.contains(&address)).then(|| listen_freebind(address)) {
                Some(Ok(socket)) => {
                    self.listen_on_first_worker(socket, address, Protocol::Nvme);
                    self.nvme_listeners.push(address);
                }
                Some(Err(error)) => failures.push((address, error)),
                None => {}
            }
        }

        failures
    }

    pub(crate) fn nvme_controllers(&self) -> Vec<ControllerIdentity> {
        self.shared.nvme.controllers()
    }
}
