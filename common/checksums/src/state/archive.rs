//! The requests to save blocks, which the state counts until another thread has finished them.

use std::sync::{Arc, Mutex, OnceLock, Weak};

use super::State;

/// The maximum number of unfinished [`ArchiveRequest`]s of a device.
pub const ARCHIVE_REQUESTS_MAX: usize = 64;

/// Starts to save blocks, without blocking.
pub type ArchiveFn = Arc<dyn Fn(ArchiveRequest) + Send + Sync>;

/// Blocks to save. The request fails if it is dropped without [`ArchiveRequest::confirm`].
#[derive(Debug)]
pub struct ArchiveRequest {
    /// The number and the contents of each block.
    pub blocks: Vec<(u64, Vec<u8>)>,
    is_saved: Arc<OnceLock<bool>>,
    state: Weak<Mutex<State>>,
}

impl ArchiveRequest {
    /// The request sets `is_saved` when it ends. The caller has counted it in [`State::archive_requests`].
    pub(crate) fn new(
        blocks: Vec<(u64, Vec<u8>)>,
        is_saved: Arc<OnceLock<bool>>,
        state: &Arc<Mutex<State>>,
    ) -> ArchiveRequest {
        ArchiveRequest { blocks, is_saved, state: Arc::downgrade(state) }
    }

    /// Reports that the blocks are on stable storage.
    pub fn confirm(self) {
        self.is_saved.get_or_init(|| true);
    }
}

impl Drop for ArchiveRequest {
    fn drop(&mut self) {
        self.is_saved.get_or_init(|| false);
        if let Some(state) = self.state.upgrade() {
            let mut state = base::lock(&state);
            state.archive_requests -= 1;
            state.wake();
        }
    }
}
