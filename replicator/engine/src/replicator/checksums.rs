//! The calls about the checksums of replicated volumes. See [`crate::integrity`].

use std::path::PathBuf;
use std::sync::Arc;

use scrub::{IntegrityAction, IntegrityStatus};

use super::Replicator;
use crate::checksum_control::IntegrityControl;
use crate::engine::ReplicationEngine;
use crate::integrity::{IntegrityError, PoolUser};
use crate::timeouts::ENGINE_CALL_TIMEOUT;

impl Replicator {
    /// Allows checksums, with their files in `directory`. Call this before creating resources.
    pub fn set_checksum_dir(&self, directory: PathBuf) {
        let new = || Arc::new(IntegrityControl::new(directory, Arc::clone(&self.engines)));
        let control = Arc::clone(self.integrity.get_or_init(new));

        self.engines.configure(move |engine| engine.env.checksum_worker = Some(control));
    }

    /// Declares that a pool uses a device, until `pool` is dropped. Checksums are turned on in the background, unless an administrator has
    /// turned them off.
    pub fn declare_pool(&self, minor: u32, pool: &Arc<PoolUser>) {
        let pool = Arc::downgrade(pool);

        self.engines.of_minor(minor).post_unbounded(move |engine| {
            if let Ok((mut router, number)) = engine.find_minor(minor)
                && let Some(mut checksums) = router.checksums(number)
            {
                checksums.set_pool(pool);
                router.review_integrity(number);
            }
        });
    }

    /// Whether both disks are up to date, and the peer can keep checksums on its disk.
    pub fn can_reserve_checksums(&self, minor: u32) -> bool {
        self.call_volume(minor, |router, number| Ok(router.cx.checksums(number)?.can_reserve())) == Ok(true)
    }

    /// Performs a request about a device's checksums, and returns their status.
    pub fn integrity(&self, minor: u32, action: IntegrityAction) -> Result<IntegrityStatus, IntegrityError> {
        self.integrity.get().ok_or(IntegrityError::Disabled)?.run_action(minor, action)
    }

    /// Waits until the scrubbers of detached disks have released them. With `stops_all`, the daemon is about to exit.
    pub(super) fn wait_for_scrubbers(&self, stops_all: bool) {
        let stop = move |engine: &mut ReplicationEngine| {
            if stops_all {
                engine.each_checksums(|mut checksums| checksums.stop_scrubber());
            }
            engine.env.closing_scrubbers.clone()
        };

        // All engines are asked before the first wait, so that the scrubbers stop concurrently.
        let engines = self.engines.all();
        for closing in
            Vec::from_iter(engines.iter().flat_map(|engine| engine.call(ENGINE_CALL_TIMEOUT, stop)))
        {
            closing.wait();
        }
    }
}
