//! The state that all requests share.

use std::sync::{Arc, Mutex};

use tokio::sync::Semaphore;

use crate::cluster_sync::ClusterSync;
use crate::peers::Peers;
use crate::plans::PendingPlans;
use crate::status_cache::StatusCache;
use crate::throttle::LoginThrottle;

/// The maximum number of concurrent requests for stored history.
const HISTORY_REQUESTS_MAX: usize = 16;

pub struct AppState {
    pub cache: Arc<StatusCache>,
    pub peers: Arc<Peers>,
    pub sync: Arc<ClusterSync>,
    pub plans: Mutex<PendingPlans>,
    pub history_permits: Arc<Semaphore>,
    pub logins: Mutex<LoginThrottle>,
    /// Allows only one password to be hashed at a time, because hashing takes a whole CPU and 19 MiB of memory.
    pub hashing: Arc<Semaphore>,
}

impl AppState {
    pub fn new(cache: Arc<StatusCache>, peers: Arc<Peers>, sync: Arc<ClusterSync>) -> AppState {
        AppState {
            peers,
            cache,
            sync,
            plans: Mutex::default(),
            history_permits: Arc::new(Semaphore::new(HISTORY_REQUESTS_MAX)),
            logins: Mutex::default(),
            hashing: Arc::new(Semaphore::new(1)),
        }
    }
}
