//! Joins a cluster with an invitation. The inviting node's side is `ha_pcs::admit`.
//!
//! ```text
//!   Describe ─▶ check this host, start its daemon ─▶ Claim ─▶ install the keys, join ─▶ Complete
//! ```
//!
//! Nothing changes in the cluster before `Claim`, and the host gets its vote only at `Complete`, when it is
//! known to work. Each step can be repeated.

use std::net::IpAddr;

use base::Root;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::channel::client::{ExchangeError, exchange};
use crate::channel::credentials::Credential;
use crate::error::{Error, Result, quoted, refuse};
use crate::files::{self, Installation};
use crate::invitations::{CLAIM_SECRET_PATH, Progress, Role, Token};
use crate::invite::is_own_address;
use crate::names::{cluster_name, host_name, resolve};
use crate::protocol::{self, Reply};
use crate::ssh::check_host;
use crate::{daemon, dedication, secrets, units};

/// A step of a join.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum JoinStep {
    /// Changes nothing. Replies with an [`Offer`].
    Describe,
    /// Reserves the invitation, and adds a new node to cluster.conf. Replies with a [`Grant`].
    Claim,
    /// Gives the host its vote. Replies with warnings.
    Complete,
}

/// A request of an invited host.
#[derive(Clone, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The step.
    pub step: JoinStep,
    /// Identifies the host. It is different for each invitation.
    pub claimant: [u8; 32],
    /// The [`key_proof`] of each cluster key that the host has.
    pub key_proofs: Vec<[u8; 32]>,
}

/// What an invitation is for.
#[derive(Serialize, Deserialize)]
pub struct Offer {
    /// The cluster's name.
    pub cluster: String,
    /// The invited host's name.
    pub host: String,
    /// The addresses of that name, as the cluster resolves it.
    pub addresses: Vec<IpAddr>,
    /// What the host becomes.
    pub role: Role,
    /// The names that a node must resolve.
    pub names: Vec<String>,
    /// Whether the host already has the cluster's key.
    pub has_key: bool,
    /// How far its join has come.
    pub progress: Progress,
}

/// What a host needs in order to join.
#[derive(Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are the contents of files")]
pub enum Grant {
    /// For a node.
    Node { conf: String, key: Vec<u8>, admin_key: Vec<u8> },
    /// The witness gets no key with which it could command a node. `secret` authenticates the nodes to a dedicated witness.
    Witness { key: Vec<u8>, secret: [u8; 32] },
}

/// A finished join.
#[derive(Debug, Serialize)]
pub struct Joined {
    /// The cluster's name.
    pub cluster: String,
    /// This host's name in it.
    pub host: String,
    /// What it has become.
    pub role: Role,
    /// What is left to do.
    pub warnings: Vec<String>,
}

/// Shows that a host has `key`, without revealing it to a cluster that has another.
pub fn key_proof(key: &[u8; 32], invitation: &str) -> [u8; 32] {
    secrets::derive(key, &format!("key proof {invitation}"))
}

struct Inviter<'a> {
    root: &'a Root,
    address: &'a str,
    token: &'a Token,
    claim_secret: Vec<u8>,
}

impl Inviter<'_> {
    fn call<R: DeserializeOwned>(&self, step: JoinStep) -> Result<R> {
        let Inviter { address, token, .. } = self;
        let id = token.id();
        let keys = ha_engine::cluster::witness::read_keys(self.root).0;
        let request = JoinRequest {
            step,
            claimant: secrets::derive(&self.claim_secret, &id),
            key_proofs: keys.values().map(|key| key_proof(&key.current, &id)).collect(),
        };

        let reply = exchange(address, &Credential::invitation(&id, token.key()), &protocol::encode(&request));
        let reply = reply.map_err(|error| match error {
            ExchangeError::Unauthorized => format!(
                "{address} does not accept this token: it is mistyped, has expired, or was revoked or replaced; run `plinth cluster invite` again"
            ),
            ExchangeError::Unreachable(..) => format!(
                "cannot reach {address}: {error}; check that plinthd runs there, and that its firewall allows plinth-node"
            ),
            error => format!("{address}: {error}"),
        })?;

        let reply: Reply = serde_json::from_str(&reply).unwrap_or(Ok(serde_json::Value::Null));
        protocol::parse_reply(address, reply)
    }
}

/// Checks that this is the invited host, and that it is free to join.
fn check_this_host(root: &Root, offer: &Offer) -> Result {
    let Offer { cluster, host, .. } = offer;

    // A witness may be behind NAT.
    let is_invited = offer.addresses.iter().copied().any(is_own_address)
        || offer.role == Role::Witness && ha_conf::is_same_host(host, &host_name());
    if !is_invited {
        let addresses = Vec::from_iter(offer.addresses.iter().map(IpAddr::to_string)).join(" or ");
        return refuse(format!(
            "this invitation is for {host}, but this host does not have the address {addresses}; run the command on {host}"
        ));
    }

    if offer.role == Role::Witness {
        return Ok(());
    }

    let own_cluster = files::read_conf(root)?.as_deref().map(cluster_name);
    if let Some(own) = own_cluster.filter(|own| own != cluster || !offer.has_key) {
        return refuse(format!(
            "this host belongs to another cluster, named {own}; to add a host to that cluster, run `plinth cluster invite` \
             here instead, or to leave it for good, run `pcs cluster destroy` first"
        ));
    }

    match quoted(offer.names.iter().map(String::as_str).filter(|name| resolve(name).is_empty())) {
        unresolved if unresolved.is_empty() => Ok(()),
        unresolved => {
            refuse(format!("this host cannot resolve {unresolved}; add each name to /etc/hosts or DNS"))
        }
    }
}

fn install(root: &Root, offer: &Offer, grant: Grant, is_dedicated: bool) -> Result {
    match grant {
        Grant::Node { conf, key, admin_key } => {
            // A node that has the files already gets a newer cluster.conf from the other members.
            if files::read_conf(root)?.is_none() {
                let node = Some(offer.host.clone());
                files::install(root, &Installation { conf, replaces: None, key: Some(key), node })?;
            }
            files::write_admin_key(root, &admin_key)?;

            daemon::join(root)?;
            units::start_cluster_units(root)
        }
        Grant::Witness { key, secret } => {
            files::add_witness_key(root, &offer.cluster, &key)?;
            dedication::set(root, &offer.cluster, is_dedicated.then_some(secret))?;

            // The target records which nodes were fenced.
            let path = root.join(files::TARGETS_CONF);
            if !path.exists() {
                files::write(&path, files::EMPTY_TARGETS_CONF.as_bytes(), 0o600)?;
            }
            daemon::start_engine(root, "target")
        }
    }
}

/// Joins the cluster of the node at `address`. A witness that `is_dedicated` lets the nodes run commands as root. `announce` gets a
/// description of each long step.
pub fn join(
    root: &Root,
    address: &str,
    token: &Token,
    is_dedicated: bool,
    announce: &mut dyn FnMut(&str),
) -> Result<Joined> {
    check_host(address).map_err(|error| error.to_string())?;
    let secret_path = root.join(CLAIM_SECRET_PATH);
    let claim_secret = files::read(&secret_path)?.map_or_else(files::new_key, Ok)?;
    let inviter = Inviter { root, address, token, claim_secret };

    let offer: Offer = inviter.call(JoinStep::Describe)?;
    check_this_host(root, &offer)?;
    match offer.role {
        Role::Node if is_dedicated => return refuse("this invitation is for a node; omit --dedicated"),
        Role::Witness if is_dedicated => dedication::check(root, &offer.cluster)?,
        _ => {}
    }

    let mut run = || {
        announce("Starting plinthd...");
        files::write(&secret_path, &inviter.claim_secret, 0o600)?;
        files::open_channel(root)?;
        units::enable_at_boot(root)?;

        announce(&format!("Joining cluster {}...", offer.cluster));
        install(root, &offer, inviter.call(JoinStep::Claim)?, is_dedicated)?;
        inviter.call(JoinStep::Complete)
    };

    // Repeating a finished join changes nothing, so a change of `--dedicated` needs a new invitation.
    let is_dedicated_now = dedication::read(root)?.is_some_and(|own| own.cluster == offer.cluster);
    let warnings = match offer.progress {
        Progress::Used if offer.has_key && is_dedicated == is_dedicated_now => Vec::new(),
        Progress::Used => {
            return refuse("this invitation has already been used; run `plinth cluster invite` again");
        }
        Progress::Open | Progress::Joining => {
            run().map_err(|error: Error| error.and("fix the problem, and run the same command again"))?
        }
    };

    Ok(Joined { cluster: offer.cluster, host: offer.host, role: offer.role, warnings })
}
