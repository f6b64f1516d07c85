//! Invites a host into this host's cluster, which it starts if there is none.

use std::net::{IpAddr, UdpSocket};

use base::{Root, ShellCommand, hex};
use ha_cluster::node::api::{ClusterStatus, NodeStanding};
use ha_engine::agents::AddressLocality;
use serde::Serialize;

use crate::channel::credentials::{servers, witness_host};
use crate::channel::stream::DAEMON_PORT;
use crate::error::{NOT_RUNNING, Result, refuse};
use crate::files::{self, Installation};
use crate::invitations::{self, Invitation, Progress, Role, Token};
use crate::names::{host_name, resolve};
use crate::new_cluster::{ClusterSpec, INITIAL_TOKEN_MS, NodeSpec};
use crate::{daemon, secrets, units};

/// How long an invitation is valid by default.
pub const DEFAULT_LIFETIME_SECONDS: u64 = 30 * 60;
const LIFETIME_SECONDS_MAX: u64 = 24 * 3600;

/// The settings of a cluster that an invitation starts.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
#[command(next_help_heading = "Options for a new cluster")]
pub struct NewClusterOptions {
    /// Cluster name (at most 15 characters); the default is "plinth-" and a random suffix
    #[arg(long, value_name = "NAME")]
    pub cluster: Option<String>,
    /// This host's node name, which the other nodes must resolve; the default is its host name, or its address if HOST is an address
    #[arg(long, value_name = "NAME")]
    pub node_name: Option<String>,
    /// Milliseconds of silence after which a node is declared dead; the default is 500
    #[arg(long, value_name = "MS")]
    pub token_timeout: Option<u32>,
}

/// Whom to invite.
#[derive(Clone, Debug)]
pub struct InviteRequest {
    /// The host, with its addresses on the cluster's further networks.
    pub host: NodeSpec,
    /// What it becomes.
    pub role: Role,
    /// Whether the printed command lets the nodes upgrade a witness, and power it off.
    pub is_dedicated: bool,
    /// How long the invitation is valid.
    pub lifetime_seconds: u64,
    /// Used if this host has no cluster.
    pub new_cluster: NewClusterOptions,
}

/// A new invitation. It does not implement `Debug`, because it contains the token.
#[derive(Serialize)]
pub struct Invited {
    /// The invitation's ID.
    pub id: String,
    /// The cluster's name.
    pub cluster: String,
    /// The invited host.
    pub host: String,
    /// What it becomes.
    pub role: Role,
    /// When the invitation expires, in seconds since 1970.
    pub expires_unix: u64,
    /// The command to run on that host.
    pub command: String,
}

/// Whether this host has the address.
pub fn is_own_address(ip: IpAddr) -> bool {
    AddressLocality::of(ip).is_ok_and(|locality| locality == AddressLocality::Local)
}

/// This host's address on the route to `host`. No packet is sent.
fn address_facing(host: &str) -> Result<IpAddr> {
    let Some(&remote) = resolve(host).first() else {
        return refuse(format!(
            "cannot resolve {host}; add the name to /etc/hosts or DNS, or specify an address"
        ));
    };
    if remote.is_loopback() || is_own_address(remote) {
        return refuse(format!("{host} is this host; invite another one"));
    }

    let socket = UdpSocket::bind(if remote.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" });
    let local =
        socket.and_then(|socket| socket.connect((remote, DAEMON_PORT)).and_then(|()| socket.local_addr()));
    Ok(local.map_err(|error| format!("cannot find a route to {host}: {error}"))?.ip())
}

/// This host as the first node. `address` faces the invited host.
fn first_node(request: &InviteRequest, address: IpAddr) -> Result<NodeSpec> {
    let chosen = request.new_cluster.node_name.clone();
    let uses_names = request.host.name.parse::<IpAddr>().is_err();
    let name = chosen.clone().unwrap_or_else(|| if uses_names { host_name() } else { address.to_string() });

    match resolve(&name).first() {
        // Debian maps a host's own name to 127.0.1.1, and a running node cannot change its address.
        Some(ip) if ip.is_loopback() => Ok(NodeSpec { name, addresses: vec![address.to_string()] }),
        Some(&ip) if ip == address || chosen.is_some() && is_own_address(ip) => Ok(NodeSpec::named(&name)),
        _ if chosen.is_some() => refuse(format!("invalid --node-name: {name} does not resolve to this host")),
        _ => Ok(NodeSpec::named(&address.to_string())),
    }
}

fn create_cluster(root: &Root, request: &InviteRequest, address: IpAddr) -> Result {
    let options = &request.new_cluster;
    let served = ha_engine::cluster::witness::read_keys(root).0;
    if let Some(cluster) = served.keys().next()
        && options.cluster.is_none()
        && root.join(invitations::CLAIM_SECRET_PATH).exists()
    {
        return refuse(format!(
            "this host is the witness of cluster {cluster}; run the command on a node, or add --cluster NAME to start another cluster here"
        ));
    }

    let node = first_node(request, address)?;
    let random_name = format!("plinth-{}", hex::encode(&secrets::random::<3>()?));
    let spec = ClusterSpec {
        name: options.cluster.clone().unwrap_or(random_name),
        nodes: vec![node.clone()],
        totem: vec![("token".into(), options.token_timeout.unwrap_or(INITIAL_TOKEN_MS).to_string())],
        ..ClusterSpec::default()
    };
    let conf = spec.text(&|_| Vec::new(), &mut drop)?;

    files::install(
        root,
        &Installation { conf, replaces: None, key: Some(files::new_key()?), node: Some(node.name) },
    )
}

/// Rejects options for a new cluster that the existing one contradicts.
fn check_options(root: &Root, options: &NewClusterOptions) -> Result {
    let text = files::read_conf(root)?.unwrap_or_default();
    let conf = ha_conf::draft::Draft::open(&text).map_err(|problem| format!("cluster.conf: {problem}"))?;
    let name = conf.cluster().text("name");
    let has_token =
        |ms: u32| conf.cluster().children_named("totem").any(|totem| totem.text("token") == ms.to_string());

    let is_consistent = options.cluster.as_ref().is_none_or(|wanted| wanted == name)
        && options.node_name.as_ref().is_none_or(|wanted| conf.node(wanted).is_some())
        && options.token_timeout.is_none_or(has_token);
    if !is_consistent {
        return refuse(format!(
            "this host already belongs to cluster {name}; omit --cluster, --node-name and --token-timeout"
        ));
    }
    Ok(())
}

/// Checks that `cluster` can take the host in that role. It is checked again at the join.
pub fn check_role(root: &Root, cluster: &ClusterStatus, host: &NodeSpec, role: Role) -> Result {
    let conf = ha_engine::cluster::configured(root).map_err(|error| error.to_string())?;
    let name = &host.name;
    let addresses = resolve(name);
    let is_same = |other: &str| {
        base::text::same_name(other, name) || resolve(other).iter().any(|ip| addresses.contains(ip))
    };

    let listed =
        conf.nodes.iter().find(|node| is_same(&node.name) || node.hosts().any(|other| is_same(other)));
    let witness = witness_host(&conf);
    let links = cluster.nodes.iter().find(|node| node.id == cluster.me).map_or(1, |node| node.paths.len());

    match (role, listed) {
        (Role::Witness, Some(node)) => refuse(format!(
            "{name} is the node {}; the witness must be a host outside the cluster",
            node.name
        )),
        (Role::Witness, None) if conf.quorumd.is_some() && witness.is_none() => {
            refuse("the cluster has a quorum disk, so it cannot also have a witness")
        }
        (Role::Node, Some(node)) if node.name != *name => {
            refuse(format!("{name} is the node {}; invite it under that name", node.name))
        }
        (Role::Witness, None) | (Role::Node, Some(_)) if !host.addresses.is_empty() => {
            refuse("--altname applies only to a new node")
        }
        (Role::Witness, None) | (Role::Node, Some(_)) => Ok(()),
        (Role::Node, None) if servers(&conf).iter().any(|server| is_same(server)) => refuse(format!(
            "{name} is the cluster's witness or storage server; use --witness, or invite another host as the witness first"
        )),
        (Role::Node, None) if host.addresses.len() + 1 != links => refuse(format!(
            "the cluster uses {links} network(s), so {name} needs {} address(es) besides that of its name; give each with --altname",
            links - 1
        )),
        (Role::Node, None) => Ok(()),
    }
}

/// Whether the node `name` is a member.
pub fn is_member(cluster: &ClusterStatus, name: &str) -> bool {
    cluster.nodes.iter().any(|node| node.name == name && node.standing == NodeStanding::Member)
}

/// Creates an invitation.
pub fn invite(root: &Root, request: &InviteRequest) -> Result<Invited> {
    let InviteRequest { host, role, lifetime_seconds, .. } = request;
    host.check()?;
    if request.is_dedicated && *role != Role::Witness {
        return refuse("only a witness can be dedicated");
    }
    if !(1..=LIFETIME_SECONDS_MAX).contains(lifetime_seconds) {
        return refuse("an invitation must be valid for between one second and one day");
    }
    let address = address_facing(&host.name)?;

    let is_new = files::read_conf(root)?.is_none();
    if !is_new {
        check_options(root, &request.new_cluster)?;
    } else if host.addresses.is_empty() {
        create_cluster(root, request, address)?;
    } else {
        return refuse("a new cluster has one network, so omit --altname; see `plinth pool address add`");
    }

    // A cluster of one node is one that an earlier, interrupted run may have created.
    if ha_engine::cluster::configured(root).map_err(|error| error.to_string())?.nodes.len() == 1 {
        units::enable_at_boot(root)?;
        daemon::join_membership(root)?;
    }
    let cluster = daemon::cluster(root)?.ok_or_else(|| format!("{NOT_RUNNING}; run `pcs cluster start`"))?;
    check_role(root, &cluster, host, *role)?;

    files::create_admin_key(root)?;
    files::open_channel(root)?;

    let token = Token::new()?;
    let expires_unix = tool::time::now() + lifetime_seconds;
    let invitation = Invitation {
        id: token.id(),
        key: token.key(),
        host: host.name.clone(),
        altnames: host.addresses.clone(),
        role: *role,
        expires_unix,
        progress: Progress::Open,
        claimant: None,
    };
    invitations::add(root, invitation)?;

    let command =
        ShellCommand::from_words(["plinth", "cluster", "join", &address.to_string(), &token.reveal()])
            .args(request.is_dedicated.then_some("--dedicated"));
    Ok(Invited {
        id: token.id(),
        cluster: cluster.name,
        host: host.name.clone(),
        role: *role,
        expires_unix,
        command: command.to_string(),
    })
}
