//! Watches the carrier of the links on which initiators reach pools and highly available targets.

use std::time::Duration;

use crate::services::session::RunnerSessionShared;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl RunnerSessionShared {
    /// Runs until the session ends. It needs its own thread, because interface queries can block in the kernel.
    pub(crate) fn run_link_watcher(&self) {
        let mut logged_errors = Vec::new();

        while !self.wait(self.inner(), CHECK_INTERVAL, |inner| !inner.is_finished).is_finished {
            let services = self.inner().manager.storage_addresses();
            let mut errors = Vec::new();

            for (service, addresses) in services {
                let links = match crate::agents::links_without_carrier(&addresses) {
                    Ok(links) => links,
                    Err(outcome) => {
                        errors.push(outcome.reason);
                        continue;
                    }
                };

                let reported = self.inner().manager.report_storage_links(&service, &links);
                match reported {
                    Ok(true) => self.update_and_poll(|_, _| ()),
                    Ok(false) => {}
                    Err(refusal) => errors.push(refusal.message),
                }
            }

            for error in errors.iter().filter(|error| !logged_errors.contains(*error)) {
                tracing::warn!(%error, "cannot check the storage links");
            }
            logged_errors = errors;
        }
    }
}
