//! Who may command whom. Each credential has a name, which travels in the clear, and a key.
//!
//! | caller | key | may request |
//! |---|---|---|
//! | a node of this host's cluster | derived from the cluster key and the administration key | everything |
//! | a cluster that this host serves | derived from that cluster's key | what concerns that key and its vote |
//! | a node whose dedicated witness this host is | derived from the cluster key and a secret of this witness | everything |
//! | an invited host | derived from the token | the steps of its own join |
//! | a storage node that manages this host's shares | granted by root on this host | everything |
//! | a host that has logged in to pcsd's stand-in | issued at that login | everything |
//! | anyone, at pcsd's stand-in | public | a login |
//!
//! Witnesses and storage servers have the cluster key, but only nodes have the administration key. A rotation
//! of the cluster key changes every key that is derived from it, and so locks out a former node too.

use std::collections::BTreeMap;

use base::Root;
use ha_cluster::link::ClusterKey;
use ha_conf::ClusterConf;
use ha_engine::cluster::witness::read_keys;

use super::grants;
use super::stream::{DAEMON_PORT, PCSD_PORT};
use crate::error::Result;
use crate::known_hosts::{self, AccessKey};
use crate::secrets::derive;
use crate::{dedication, files, invitations};

// A served cluster's credential has that cluster's name, which is a file name and so has no slash.
const NODE_NAME: &str = "/node";
const DEDICATED_NAME: &str = "/dedicated";
const ANONYMOUS_NAME: &str = "/login";
const INVITATION_PREFIX: &str = "/i/";
const ACCESS_KEY_PREFIX: &str = "/p/";
const GRANT_PREFIX: &str = "/g/";

/// What a client presents.
#[derive(Clone, Debug)]
pub struct Credential {
    pub(super) name: String,
    pub(super) key: ClusterKey,
    pub(crate) port: u16,
}

/// Whom a credential identifies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A fully trusted host.
    Administrator,
    /// A node of this cluster, whose witness or storage server this host is.
    ServedCluster(String),
    /// The holder of the invitation with this ID.
    Invited(String),
    /// Anyone.
    Anonymous,
}

/// Derives both keys of a rotation, so that the result rotates with the cluster key.
fn derive_both(key: &ClusterKey, derive: impl Fn(&[u8; 32]) -> [u8; 32]) -> ClusterKey {
    ClusterKey { current: derive(&key.current), alternate: key.alternate.as_ref().map(derive) }
}

impl Credential {
    /// A node's credential for the other nodes.
    pub fn node(cluster_key: &ClusterKey, admin_key: &[u8]) -> Credential {
        let key = derive_both(cluster_key, |key| derive(&[key, admin_key].concat(), "node"));
        Credential { name: NODE_NAME.to_owned(), key, port: DAEMON_PORT }
    }

    /// A node's credential for its witness and its storage servers.
    pub fn served_cluster(cluster: &str, cluster_key: &ClusterKey) -> Credential {
        let key = derive_both(cluster_key, |key| derive(key, "served cluster"));
        Credential { name: cluster.to_owned(), key, port: DAEMON_PORT }
    }

    /// A node's credential for a dedicated witness, which has a [`dedication::witness_secret`].
    pub fn dedicated_witness(cluster_key: &ClusterKey, secret: &[u8; 32]) -> Credential {
        let key = derive_both(cluster_key, |key| derive(&[*key, *secret].concat(), "dedicated witness"));
        Credential { name: DEDICATED_NAME.to_owned(), key, port: DAEMON_PORT }
    }

    /// An invited host's credential.
    pub fn invitation(id: &str, key: [u8; 32]) -> Credential {
        Credential { name: format!("{INVITATION_PREFIX}{id}"), key: ClusterKey::new(key), port: DAEMON_PORT }
    }

    /// The credential of a host to which root on another one has granted this key.
    pub fn granted(AccessKey { id, key }: &AccessKey) -> Credential {
        Credential { name: format!("{GRANT_PREFIX}{id}"), key: ClusterKey::new(*key), port: DAEMON_PORT }
    }

    fn access_key(AccessKey { id, key }: &AccessKey) -> Credential {
        Credential { name: format!("{ACCESS_KEY_PREFIX}{id}"), key: ClusterKey::new(*key), port: PCSD_PORT }
    }

    /// With a public key, the handshake authenticates nobody, but still hides the traffic from a listener.
    pub(super) fn anonymous() -> Credential {
        Credential { name: ANONYMOUS_NAME.to_owned(), key: ClusterKey::new([0; 32]), port: PCSD_PORT }
    }
}

/// The host that is a cluster's witness.
pub fn witness_host(conf: &ClusterConf) -> Option<&str> {
    Some(ha_conf::server(conf.quorumd.as_ref()?.witness.as_ref()?)?.0)
}

/// The witness and the storage servers of a cluster.
pub fn servers(conf: &ClusterConf) -> Vec<String> {
    let uses = conf
        .nodes
        .iter()
        .flat_map(|node| node.methods.iter().flat_map(|method| &method.devices).chain(&node.unfence));

    let storage = uses.filter_map(|used| {
        let device = conf
            .devices
            .get(&used.name)
            .filter(|device| ha_conf::agent_name(device) == ha_conf::STORAGE_AGENT)?;
        used.parameters.get("ipaddr").or(device.get("ipaddr"))
    });

    let witness = conf.quorumd.iter().filter_map(|quorumd| quorumd.witness.as_deref());
    let mut hosts = Vec::new();
    for server in witness.chain(storage.flat_map(|list| list.split([',', ' ']))) {
        let host = ha_conf::server(server).map(|(host, _)| host.to_owned());
        hosts.extend(host.filter(|host| !hosts.contains(host) && conf.node_by_name(host).is_none()));
    }
    hosts
}

/// This host's cluster and its keys, if the host has joined through the channel.
fn membership(root: &Root) -> Result<Option<(ClusterConf, ClusterKey, Vec<u8>)>> {
    let Some(admin_key) = files::read_admin_key(root)? else { return Ok(None) };
    if !ha_engine::cluster::is_configured(root) {
        return Ok(None);
    }

    let conf = ha_engine::cluster::configured(root).map_err(|error| error.to_string())?;
    let key = ha_engine::cluster::read_key(root).map_err(|error| error.to_string())?;
    Ok(Some((conf, key, admin_key)))
}

/// The credentials to try for `host`, in order.
pub fn for_host(root: &Root, host: &str) -> Result<Vec<Credential>> {
    // A server's credential is never a fallback, because a witness could then pose as a node.
    let of_cluster = membership(root)?.map(|(conf, key, admin_key)| {
        if !servers(&conf).iter().any(|server| base::text::same_name(server, host)) {
            return vec![Credential::node(&key, &admin_key)];
        }

        // Only the witness knows whether it is dedicated.
        let witness = witness_host(&conf).filter(|witness| base::text::same_name(witness, host));
        let secret = witness.map(|witness| dedication::witness_secret(&admin_key, witness));
        let dedicated = secret.map(|secret| Credential::dedicated_witness(&key, &secret));
        dedicated.into_iter().chain([Credential::served_cluster(&conf.name, &key)]).collect()
    });
    let of_login = known_hosts::read(root)?.get(host).map(Credential::access_key);

    Ok(of_cluster.into_iter().flatten().chain(of_login).collect())
}

/// The credentials that a listener accepts, by name.
pub type Accepted = BTreeMap<String, (ClusterKey, Caller)>;

/// Collects credentials. An unreadable file locks out only its own callers.
fn collect(sources: impl IntoIterator<Item = Result<Vec<(Credential, Caller)>>>) -> Accepted {
    let mut accepted = Accepted::new();
    for source in sources {
        match source {
            Ok(all) => accepted.extend(all.into_iter().map(|(one, caller)| (one.name, (one.key, caller)))),
            Err(error) => tracing::error!(%error, "cannot read credentials of the administration channel"),
        }
    }
    accepted
}

/// The credentials that the daemon accepts now.
pub fn accepted_by_daemon(root: &Root) -> Accepted {
    let mut served = read_keys(root).0;

    // This cluster's witness has its key too, and must not get anything from a node with it. If cluster.conf
    // is invalid, that key has not been read.
    if let Ok(conf) = ha_engine::cluster::configured(root) {
        served.remove(&conf.name);
    }

    let dedicated = dedication::read(root).map(|dedication| {
        let credential = dedication.and_then(|dedication| {
            Some(Credential::dedicated_witness(served.get(&dedication.cluster)?, &dedication.secret))
        });
        Vec::from_iter(credential.map(|credential| (credential, Caller::Administrator)))
    });

    let served = served
        .into_iter()
        .map(|(name, key)| (Credential::served_cluster(&name, &key), Caller::ServedCluster(name)));

    let nodes = membership(root).map(|membership| {
        let credential = membership.map(|(_, key, admin_key)| Credential::node(&key, &admin_key));
        Vec::from_iter(credential.map(|credential| (credential, Caller::Administrator)))
    });

    let invited = invitations::read(root).map(|all| {
        let entry = |one: invitations::Invitation| {
            (Credential::invitation(&one.id, one.key), Caller::Invited(one.id))
        };
        all.into_iter().map(entry).collect()
    });

    let granted = grants::read(root)
        .map(|all| all.iter().map(|key| (Credential::granted(key), Caller::Administrator)).collect());

    collect([Ok(served.collect()), dedicated, nodes, invited, granted])
}

/// The credentials that pcsd's stand-in accepts now.
pub fn accepted_by_pcsd(root: &Root) -> Accepted {
    let issued = known_hosts::issued(root)
        .map(|all| all.iter().map(|key| (Credential::access_key(key), Caller::Administrator)).collect());

    collect([Ok(vec![(Credential::anonymous(), Caller::Anonymous)]), issued])
}
