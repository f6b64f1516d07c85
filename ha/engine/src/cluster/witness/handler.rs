//! Handles requests from nodes that have authenticated with their cluster's key.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::{Entropy as _, Mono, NodeId, NodeIncarnation, lock};
use ha_cluster::fence::DeviceAction;
use ha_cluster::witness::fenced::FencedIncarnations;
use ha_cluster::witness::lease::VoteLease;
use ha_cluster::witness::{PortalOwner, VoteRequest, WitnessReply, WitnessRequest};
use runtime::state;

use super::vote_files::{self, UnreadableVote};
use crate::cluster::enable_realtime;

/// The cap on a fence request's timeout, regardless of what the client asks for.
const FENCE_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// The maximum number of concurrent portal queries. If they hang, fences must still find a worker thread.
const PORTAL_QUERIES_MAX: usize = 16;

/// An error from the storage that implements [`Admission`]. The error's text is sent to the node that made the request.
pub type AdmissionError = Box<dyn std::error::Error + Send + Sync>;

/// The interface through which this host's storage refuses nodes. All methods may block, because they are called on worker
/// threads.
pub trait Admission: Send + Sync {
    /// Fails if this host may have missed the revocation of `cluster`'s key. It must not block.
    fn check_key(&self, cluster: &str) -> Result<(), AdmissionError>;
    /// Fails unless `cluster` may fence these initiators.
    fn check_initiators(&self, cluster: &str, initiators: &[String]) -> Result<(), AdmissionError>;
    /// Permanently refuses `last` and all earlier incarnations. Also refuses any session of `initiators` that does not identify its
    /// node. Returns `Ok` only once no I/O from these incarnations and sessions is in flight.
    fn close(
        &self,
        last: &NodeIncarnation,
        initiators: &[String],
        limit: Duration,
    ) -> Result<(), AdmissionError>;
    /// Readmits the node's initiators, because it has rejoined its cluster as incarnation `rejoined`.
    fn open(&self, rejoined: &NodeIncarnation) -> Result<(), AdmissionError>;
    /// Returns the reason if this incarnation is refused.
    fn is_closed(&self, incarnation: &NodeIncarnation) -> Option<String>;
    /// Checks that there is storage on which a node could be fenced.
    fn check(&self) -> Result<(), AdmissionError>;
    /// Finds out whether this storage is what an initiator reaches as `target` at `address`.
    fn portal_owner(&self, target: &str, address: SocketAddr) -> Result<PortalOwner, AdmissionError>;
}

/// The result of handling a request.
pub(super) enum HandlerResult {
    Immediate(WitnessReply),
    /// Work that may wait for a disk, and so runs on a worker thread.
    Deferred(Box<dyn FnOnce() -> WitnessReply + Send>),
}

/// The request handler for fencing and votes.
pub(super) struct RequestHandler {
    admission: Arc<dyn Admission>,
    fenced: Arc<Mutex<FencedIncarnations>>,
    votes: Arc<VoteTable>,
    identity: u64,
    /// Each portal query in flight holds a reference.
    portal_queries: Arc<()>,
}

impl RequestHandler {
    pub fn new(admission: Arc<dyn Admission>, state_dir: PathBuf) -> RequestHandler {
        let votes = VoteTable { dir: state_dir, leases: Mutex::default(), write_lock: Mutex::default() };
        RequestHandler {
            admission,
            fenced: Arc::default(),
            votes: Arc::new(votes),
            identity: reactor::SystemEntropy.next_u64(),
            portal_queries: Arc::default(),
        }
    }

    /// Loads the persisted vote state of these clusters, so that they can be served.
    pub fn load_clusters<'a>(&self, now: Mono, clusters: impl Iterator<Item = &'a String>) {
        self.votes.load(now, clusters);
    }

    /// Returns the node that holds each cluster's vote.
    pub fn holders(&self, now: Mono) -> BTreeMap<String, Option<NodeId>> {
        let leases = lock(&self.votes.leases);
        leases.iter().map(|(name, l)| (name.clone(), l.as_ref().ok().and_then(|l| l.holder(now)))).collect()
    }

    fn find_portal(&self, target: String, address: SocketAddr) -> HandlerResult {
        if Arc::strong_count(&self.portal_queries) > PORTAL_QUERIES_MAX {
            return HandlerResult::Immediate(WitnessReply::Failed(
                "too many portal queries are in progress".into(),
            ));
        }

        let admission = Arc::clone(&self.admission);
        let permit = Arc::clone(&self.portal_queries);

        HandlerResult::Deferred(Box::new(move || {
            let owner = admission.portal_owner(&target, address);
            drop(permit);

            owner.map_or_else(|error| WitnessReply::Failed(error.to_string()), WitnessReply::Portal)
        }))
    }

    pub fn handle(&self, now: Mono, cluster: &str, request: WitnessRequest) -> HandlerResult {
        match request {
            WitnessRequest::Identify => HandlerResult::Immediate(WitnessReply::Identity(self.identity)),
            WitnessRequest::FindPortal { target, address } => self.find_portal(target, address),
            WitnessRequest::Fence { by, verb, last, initiators, limit_ms } => {
                let admission = Arc::clone(&self.admission);
                let fenced = Arc::clone(&self.fenced);
                let by = by.to_node_incarnation(cluster);
                let last = last.to_node_incarnation(cluster);
                let limit = Duration::from_millis(limit_ms.into()).min(FENCE_TIMEOUT_MAX);

                HandlerResult::Deferred(Box::new(move || {
                    fence(&*admission, &fenced, &by, verb, &last, &initiators, limit)
                }))
            }
            WitnessRequest::Vote(claim) => {
                match lock(&self.fenced).refusal(&claim.by.to_node_incarnation(cluster)) {
                    Some(reason) => HandlerResult::Immediate(WitnessReply::Refused(reason)),
                    None => self.votes.claim(now, cluster, &claim),
                }
            }
            WitnessRequest::ReleaseVote { by, number } => {
                HandlerResult::Immediate(self.votes.with_lease(cluster, |lease| {
                    lease.release(now, by, number);
                    WitnessReply::Done
                }))
            }
            WitnessRequest::StoreRecord { by, number, memory } => {
                self.votes
                    .update_and_persist(now, cluster, |lease| lease.store_record(now, by, number, memory))
            }
        }
    }
}

fn fence(
    admission: &dyn Admission,
    fenced: &Mutex<FencedIncarnations>,
    by: &NodeIncarnation,
    verb: DeviceAction,
    last: &NodeIncarnation,
    initiators: &[String],
    limit: Duration,
) -> WitnessReply {
    let is_fencing = matches!(verb, DeviceAction::Off | DeviceAction::Reboot);
    let refused = |reason: String| WitnessReply::Refused(format!("the storage refuses {by}: {reason}"));
    if let Some(reason) = admission.is_closed(by) {
        return refused(reason);
    }

    // A status request fails too, so that the nodes report a wrong name before they need the fence.
    if verb != DeviceAction::On
        && !initiators.is_empty()
        && let Err(error) = admission.check_initiators(&by.cluster, initiators)
    {
        if is_fencing {
            tracing::warn!(node = %last, requested_by = %by, %error, "refusing a fence request");
        }
        return WitnessReply::Failed(error.to_string());
    }

    {
        // Do not block while holding this lock, because vote requests take it too.
        let mut fenced = lock(fenced);
        if let Some(reason) = fenced.refusal(by) {
            return refused(reason);
        }

        if is_fencing {
            fenced.closes(last);
        }
    }

    let result = match verb {
        DeviceAction::Off | DeviceAction::Reboot => admission.close(last, initiators, limit),
        DeviceAction::On => admission.open(last),
        DeviceAction::Status => admission.check(),
    };

    if is_fencing {
        lock(fenced).closed(last, result.is_ok());
    }

    match (&result, verb) {
        // Nodes check their devices periodically, and report a failure themselves.
        (_, DeviceAction::Status) => {}
        (Ok(()), _) => {
            tracing::info!(action = ?verb, node = %last, requested_by = %by, "fence request completed");
        }
        (Err(reason), _) => {
            tracing::error!(action = ?verb, node = %last, requested_by = %by, error = %reason, "fence request failed");
        }
    }

    result.map_or_else(|error| WitnessReply::Failed(error.to_string()), |()| WitnessReply::Done)
}

/// Why a vote cannot be granted.
#[derive(Debug, thiserror::Error)]
enum VoteError {
    #[error("cluster {0} is no longer served by this host")]
    NotServed(String),
    #[error("{0}; the witness cannot grant its vote until it can write this file")]
    Write(state::StateError),
}

/// The votes of all clusters, and their files.
struct VoteTable {
    dir: PathBuf,
    /// Each cluster's lease, or the reason why it could not be loaded.
    leases: Mutex<BTreeMap<String, Result<VoteLease, UnreadableVote>>>,
    /// Held while a file is written.
    write_lock: Mutex<()>,
}

impl VoteTable {
    fn load<'a>(&self, now: Mono, clusters: impl Iterator<Item = &'a String>) {
        for name in clusters {
            // A loaded lease is more current than its file.
            if matches!(lock(&self.leases).get(name), Some(Ok(_))) {
                continue;
            }

            let lease = vote_files::read(&self.dir, name).map(|persisted| VoteLease::new(now, persisted));
            if let Err(reason) = &lease {
                tracing::error!(cluster = %name, error = %reason, "witness: cannot load the vote state");
            }

            lock(&self.leases).insert(name.clone(), lease);
        }
    }

    fn with_lease(&self, cluster: &str, f: impl FnOnce(&mut VoteLease) -> WitnessReply) -> WitnessReply {
        match lock(&self.leases).get_mut(cluster) {
            Some(Ok(lease)) => f(lease),
            Some(Err(reason)) => WitnessReply::Failed(reason.to_string()),
            None => WitnessReply::Failed(VoteError::NotServed(cluster.into()).to_string()),
        }
    }

    fn claim(self: &Arc<Self>, now: Mono, cluster: &str, claim: &VoteRequest) -> HandlerResult {
        let mut must_persist = false;
        let reply = self.with_lease(cluster, |lease| match lease.claim(now, claim) {
            Ok(is_write_needed) => {
                must_persist = is_write_needed;
                // The current holder already has the record.
                let memory = if claim.holds_vote { Vec::new() } else { lease.persisted().memory.clone() };
                WitnessReply::Granted { memory }
            }
            Err(busy) => {
                let remaining_ms = busy.remaining.as_millis().try_into().unwrap_or(u32::MAX);
                WitnessReply::HeldByOther { by: busy.by, remaining_ms }
            }
        });

        if must_persist { self.persist_then_reply(cluster, reply) } else { HandlerResult::Immediate(reply) }
    }

    /// Applies `update`, which returns whether the lease accepted the change. An accepted change is persisted before the reply.
    fn update_and_persist(
        self: &Arc<Self>,
        now: Mono,
        cluster: &str,
        update: impl FnOnce(&mut VoteLease) -> bool,
    ) -> HandlerResult {
        let reply = self.with_lease(cluster, |lease| {
            if update(lease) {
                WitnessReply::Done
            } else {
                WitnessReply::HeldByOther { by: lease.holder(now), remaining_ms: 0 }
            }
        });
        if reply == WitnessReply::Done {
            self.persist_then_reply(cluster, reply)
        } else {
            HandlerResult::Immediate(reply)
        }
    }

    /// Returns work that persists the current state and then sends `reply`.
    fn persist_then_reply(self: &Arc<Self>, cluster: &str, reply: WitnessReply) -> HandlerResult {
        let votes = Arc::clone(self);
        let cluster = cluster.to_owned();
        HandlerResult::Deferred(Box::new(move || {
            enable_realtime();
            match votes.write(&cluster) {
                Ok(()) => reply,
                Err(reason) => {
                    tracing::error!(%cluster, error = %reason, "witness: cannot persist the vote state");
                    WitnessReply::Failed(reason.to_string())
                }
            }
        }))
    }

    fn write(&self, cluster: &str) -> Result<(), VoteError> {
        let _guard = lock(&self.write_lock);
        let persisted = match lock(&self.leases).get(cluster) {
            Some(Ok(lease)) => lease.persisted().clone(),
            _ => return Err(VoteError::NotServed(cluster.into())),
        };

        vote_files::write(&self.dir, cluster, &persisted).map_err(VoteError::Write)?;
        if let Some(Ok(lease)) = lock(&self.leases).get_mut(cluster) {
            lease.stored(&persisted);
        }
        Ok(())
    }
}
