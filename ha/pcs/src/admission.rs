//! Serves the steps of `plinth cluster join` (`ha_admin::join`) on the node that has issued the invitation.
//!
//! Every change of the voters is one [`MembershipChange`], which the members adopt atomically.

use std::fs::File;
use std::time::{Duration, Instant};

use base::Root;
use ha_admin::channel::client::connect;
use ha_admin::channel::credentials::{servers, witness_host};
use ha_admin::channel::stream::DAEMON_PORT;
use ha_admin::conf_file;
use ha_admin::invitations::{self, Invitation, Progress, Role};
use ha_admin::invite::{check_role, is_member};
use ha_admin::join::{Grant, JoinRequest, JoinStep, Offer, key_proof};
use ha_admin::new_cluster::NodeSpec;
use ha_admin::protocol::parse_request;
use ha_cluster::node::api::{ClusterStatus, NodeStanding};
use ha_conf::ClusterConf;
use ha_conf::draft::Draft;
use ha_engine::cluster::witness::{KEYS_DIR, PORT as WITNESS_PORT};
use serde_json::{Value, json};
use tool::Terminal;

use crate::error::{NOT_RUNNING, Result, quoted, refuse};
use crate::host::membership_change::MembershipChange;
use crate::host::{Hosts, NodeFacts, NodeRequest, daemon, files, resolve};

/// How long a new node or witness may take to appear.
const APPEAR_TIMEOUT: Duration = Duration::from_secs(60);
/// Its directory is locked during a step.
const LOCK_PATH: &str = "/run/plinth/join/lock";

/// Serves one request of the holder of the invitation `id`.
pub fn admit(t: &Terminal<'_>, id: &str, request: &[u8]) -> Result<Value> {
    let JoinRequest { step, claimant, key_proofs } = parse_request(request)?;
    let root = &t.root;
    invitations::find(root, id)?.check_claimant(&claimant)?;

    let _lock = wait_for_turn(root, id)?;
    let invitation = invitations::find(root, id)?;
    invitation.check_claimant(&claimant)?;

    let key = ha_engine::cluster::read_key(root).map_err(|error| error.to_string())?;
    if key.alternate.is_some() {
        return refuse("a key rotation is unfinished; run `plinth rotate-key` first");
    }

    let has_key = key_proofs.contains(&key_proof(&key.current, id));
    let admission = Admission { root, hosts: Hosts::new(t), invitation, key: key.current.to_vec(), has_key };
    let advance = |progress| invitations::advance(root, id, &claimant, progress);

    match step {
        JoinStep::Describe => Ok(json!(admission.describe()?)),
        JoinStep::Claim => {
            admission.check()?;
            admission.check_port(DAEMON_PORT)?;
            advance(Progress::Joining)?;
            Ok(json!(admission.grant()?))
        }
        JoinStep::Complete if admission.invitation.progress != Progress::Joining || !has_key => {
            refuse("the host has not installed the cluster's key")
        }
        JoinStep::Complete => {
            admission.check()?;
            let mut warnings = match admission.invitation.role {
                Role::Node => admission.complete_node()?,
                Role::Witness => admission.complete_witness()?,
            };
            warnings.extend(fencing_warning(&admission.conf()?));

            advance(Progress::Used)?;
            Ok(json!(warnings))
        }
    }
}

/// Lets hosts that are joined at the same time take turns. A node that is halfway goes first, unless it has stalled.
fn wait_for_turn(root: &Root, id: &str) -> Result<File> {
    let path = root.join(LOCK_PATH);
    conf_file::create_directory(&path)?;
    let deadline = Instant::now() + APPEAR_TIMEOUT;

    loop {
        let lock = conf_file::lock(&path)?;
        let mut halfway = invitations::read(root)?;
        halfway.retain(|one| one.role == Role::Node && one.progress == Progress::Joining);
        if halfway.is_empty() || halfway.iter().any(|one| one.id == id) || Instant::now() >= deadline {
            return Ok(lock);
        }

        drop(lock);
        std::thread::sleep(tool::POLL_INTERVAL);
    }
}

fn fencing_warning(conf: &ClusterConf) -> Option<String> {
    let unfenced =
        quoted(conf.nodes.iter().filter(|node| node.methods.is_empty()).map(|node| node.name.as_str()));
    let fix = if conf.devices.is_empty() && conf.quorumd.is_none() {
        "run `plinth cluster invite HOST --witness`, or configure a fence device"
    } else {
        "add it to a fence device"
    };

    (!unfenced.is_empty()).then(|| {
        format!("nothing fences {unfenced} yet, so if such a node fails, the others wait for `fence_ack_manual`; {fix}")
    })
}

struct Admission<'a> {
    root: &'a Root,
    hosts: Hosts,
    invitation: Invitation,
    key: Vec<u8>,
    /// Whether the invited host already has `key`.
    has_key: bool,
}

impl Admission<'_> {
    fn conf(&self) -> Result<ClusterConf> {
        Ok(ha_engine::cluster::configured(self.root).map_err(|error| error.to_string())?)
    }

    fn cluster(&self) -> Result<ClusterStatus> {
        Ok(daemon::cluster(self.root)?.ok_or_else(|| NOT_RUNNING.to_owned())?)
    }

    fn describe(&self) -> Result<Offer> {
        let Invitation { host, role, progress, altnames, .. } = &self.invitation;
        if *progress != Progress::Used {
            self.check()?;
        }

        let conf = self.conf()?;
        let nodes = conf.nodes.iter().flat_map(|node| std::iter::once(&node.name).chain(node.hosts()));
        let names = nodes.chain([host]).chain(altnames).cloned().chain(servers(&conf)).collect();

        Ok(Offer {
            cluster: conf.name,
            host: host.clone(),
            addresses: resolve(host),
            role: *role,
            names,
            has_key: self.has_key,
            progress: *progress,
        })
    }

    /// Checks that the cluster can take the host now.
    fn check(&self) -> Result {
        let Invitation { host, role, altnames, .. } = &self.invitation;
        let cluster = self.cluster()?;
        let is_listed = cluster.nodes.iter().any(|node| node.name == *host);

        // An interrupted join has added the addresses already.
        let addresses = if is_listed { Vec::new() } else { altnames.clone() };
        check_role(self.root, &cluster, &NodeSpec { name: host.clone(), addresses }, *role)?;

        match role {
            Role::Node if is_member(&cluster, host) && !self.has_key => {
                refuse(format!("another host is running as the node {host}; stop it first"))
            }
            Role::Node if is_listed => Ok(()),
            Role::Node if cluster.nodes.len() == 2 && cluster.nodes[1].votes == 0 => refuse(format!(
                "{} has not finished joining; repeat its join, or run `{}`",
                cluster.nodes[1].name,
                base::shell_command!("pcs cluster node remove {}", cluster.nodes[1].name)
            )),
            Role::Witness if self.has_key && witness_host(&self.conf()?) == Some(host) => Ok(()),
            _ => require_all_members(&cluster),
        }
    }

    fn check_port(&self, port: u16) -> Result {
        let Invitation { host, role, .. } = &self.invitation;
        let advice = format!("allow plinth-{} in its firewall", role.name());

        connect(host, port)
            .map_err(|error| format!("cannot reach TCP port {port} of {host}: {error}; {advice}"))?;
        Ok(())
    }

    fn grant(&self) -> Result<Grant> {
        let Invitation { host, role, altnames, .. } = &self.invitation;
        let key = self.key.clone();
        let missing = |path| format!("{path} does not exist");
        let admin_key = files::read_admin_key(self.root)?.ok_or_else(|| missing(files::ADMIN_KEY_PATH))?;
        if *role == Role::Witness {
            return Ok(Grant::Witness {
                key,
                secret: ha_admin::dedication::witness_secret(&admin_key, host),
            });
        }

        // A reinstalled node changes nothing in cluster.conf, so it can return to a cluster without quorum.
        if self.conf()?.node_by_name(host).is_none() {
            MembershipChange::AddNode {
                name: host.clone(),
                alternatives: altnames.clone(),
                skip_offline: false,
            }
            .commit(self.root)?;
        }

        let conf = files::read_conf(self.root)?.ok_or_else(|| missing(ha_engine::cluster::CONF_PATH))?;
        Ok(Grant::Node { conf, key, admin_key })
    }

    fn wait_until(&self, condition: impl Fn(ClusterStatus) -> Result) -> Result {
        tool::retry(Some(APPEAR_TIMEOUT), || condition(self.cluster()?))
    }

    fn complete_node(&self) -> Result<Vec<String>> {
        let host = &self.invitation.host;
        let has_joined = |cluster: ClusterStatus| match is_member(&cluster, host) {
            true if cluster.quorum.quorate => Ok(()),
            true => refuse(format!(
                "{host} is a member, but the cluster has no quorum: {}",
                cluster.quorum.reason
            )),
            false => refuse(format!(
                "{host} has not become a member; allow plinth-node in the firewalls of all nodes, and see `plinth status`"
            )),
        };
        self.wait_until(has_joined)?;

        let cluster = self.cluster()?;
        let needs_vote = cluster.nodes.len() == 2
            && cluster.nodes.iter().any(|node| node.name == *host && node.votes == 0);
        if !needs_vote {
            return Ok(Vec::new());
        }

        let warnings = MembershipChange::GrantVote(host.clone()).commit(self.root)?.warnings;
        self.wait_until(has_joined)?;
        Ok(warnings.into_iter().chain(self.wait_for_witness().err().map(|error| error.to_string())).collect())
    }

    fn wait_for_witness(&self) -> Result {
        let conf = self.conf()?;
        let Some(witness) = witness_host(&conf) else { return Ok(()) };

        self.wait_until(|cluster| match cluster.disk {
            Some(device) if device.online && device.device.contains(witness) => Ok(()),
            device => refuse(format!(
                "the witness {witness} is configured, but is offline: {}",
                device.map(|device| device.state).unwrap_or_default()
            )),
        })
    }

    fn complete_witness(&self) -> Result<Vec<String>> {
        let host = &self.invitation.host;
        let before = self.conf()?;
        self.check_port(WITNESS_PORT)?;
        let mut warnings = self.check_other_nodes_resolve(&before)?;

        if witness_host(&before) != Some(host) {
            warnings.extend(self.switch_witness()?);
        }
        self.wait_for_witness()?;

        // No node uses the former witness any more, so a failure here is only a warning.
        let remaining = servers(&self.conf()?);
        let is_former = |old: &String| {
            !remaining.contains(old) && resolve(old).iter().all(|ip| !resolve(host).contains(ip))
        };
        for old in servers(&before).into_iter().filter(is_former) {
            let request =
                NodeRequest::RemoveWitnessKey { cluster: before.name.clone(), key: self.key.clone() };
            if self.hosts.call_server(&old, &request).is_err() {
                warnings.push(format!(
                    "the former witness {old} is unreachable, and still has the cluster key in {KEYS_DIR}; run `plinth rotate-key`"
                ));
            }
        }
        Ok(warnings)
    }

    fn switch_witness(&self) -> Result<Vec<String>> {
        let text = files::read_conf(self.root)?.unwrap_or_default();
        let draft = Draft::open(&text).map_err(|problem| format!("cluster.conf: {problem}"))?;
        let former = draft.cluster().children_named("quorumd").next();
        let votes = former.and_then(|device| device.text("votes").trim().parse().ok());

        if former.is_some() {
            MembershipChange::SuspendWitness.commit(self.root)?;
        }
        Ok(MembershipChange::SetWitness { host: self.invitation.host.clone(), votes }
            .commit(self.root)?
            .warnings)
    }

    /// Returns a warning for each node that cannot be asked.
    fn check_other_nodes_resolve(&self, conf: &ClusterConf) -> Result<Vec<String>> {
        let host = &self.invitation.host;
        let names = Vec::from_iter(conf.nodes.iter().map(|node| &node.name));
        let request = NodeRequest::Inspect { names_to_resolve: vec![host.clone()] };

        let mut warnings = Vec::new();
        for (name, facts) in names.iter().zip(self.hosts.call_all::<NodeFacts>(&names, &request)) {
            match facts {
                Ok(facts) if facts.unresolved.is_empty() => {}
                Ok(_) => {
                    return refuse(format!(
                        "{name} cannot resolve {host}; add the name to its /etc/hosts or to DNS"
                    ));
                }
                Err(_) => warnings
                    .push(format!("cannot check that {name} resolves {host}; run `plinth doctor` there")),
            }
        }
        Ok(warnings)
    }
}

/// An absent node could still rely on the former witness, and a new one does not know which nodes are outdated.
fn require_all_members(cluster: &ClusterStatus) -> Result {
    let absent = cluster.nodes.iter().filter(|node| node.standing != NodeStanding::Member);

    match quoted(absent.map(|node| node.name.as_str())) {
        absent if !absent.is_empty() => refuse(format!("all nodes must be members; start {absent} first")),
        _ if !cluster.quorum.quorate => {
            refuse(format!("the cluster has no quorum: {}", cluster.quorum.reason))
        }
        _ => Ok(()),
    }
}
