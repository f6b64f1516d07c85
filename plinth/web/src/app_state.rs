//! The state that all requests share.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::sync::Semaphore;

use crate::certificates::Certificates;
use crate::contacts::Contacts;
use crate::peers::Peers;
use crate::plans::PendingPlans;
use crate::sessions::SessionStore;
use crate::status_cache::StatusCache;
use crate::throttle::LoginThrottle;

/// The maximum number of concurrent requests for stored history.
const HISTORY_REQUESTS_MAX: usize = 16;
/// The maximum number of requests that read their user at once. It leaves the control socket's connections to commands.
const USER_READS_MAX: usize = 4;

pub struct AppState {
    pub cache: Arc<StatusCache>,
    pub peers: Arc<Peers>,
    pub certificates: Arc<Certificates>,
    pub sessions: Arc<SessionStore>,
    pub user_read_permits: Arc<Semaphore>,
    /// When this node last admitted users, or when the server started.
    pub admitting_at: Mutex<Instant>,
    /// Whether this node has the changes that were made on nodes of release 0.4.
    pub contacts: Mutex<Contacts>,
    pub plans: Mutex<PendingPlans>,
    pub history_permits: Arc<Semaphore>,
    pub logins: Mutex<LoginThrottle>,
    /// Allows only one password to be hashed at a time, because hashing takes a whole CPU and 19 MiB of memory.
    pub hashing: Arc<Semaphore>,
}

impl AppState {
    pub fn new(cache: Arc<StatusCache>, peers: Arc<Peers>, certificates: Arc<Certificates>) -> AppState {
        AppState {
            sessions: Arc::new(SessionStore::open(&cache.options.root)),
            peers,
            cache,
            certificates,
            user_read_permits: Arc::new(Semaphore::new(USER_READS_MAX)),
            admitting_at: Mutex::new(Instant::now()),
            contacts: Mutex::default(),
            plans: Mutex::default(),
            history_permits: Arc::new(Semaphore::new(HISTORY_REQUESTS_MAX)),
            logins: Mutex::default(),
            hashing: Arc::new(Semaphore::new(1)),
        }
    }
}
