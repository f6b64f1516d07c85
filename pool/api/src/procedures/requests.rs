//! The bodies of the API's requests for pools, disks, mirrors and alerts. A disk is named by the `id` under which its node lists it.

use std::net::SocketAddr;

use pool_catalog::api::{KeySource, patterns};
use pool_catalog::mirrors::{MirrorUrl, OutgoingSettings, key_bytes};
use pool_catalog::names::NAME_PATTERN;
use pool_catalog::{ErrorKind, INTERVAL_SECONDS_MAX, PoolResult, Secret, names};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::{MirrorTask, PoolProcedure, PoolTask};
use crate::operations::{DISKS_MAX, INITIAL_FORMAT, LATEST_FORMAT};

/// What cluster.conf accepts.
const TOKEN_MS_MAX: u32 = i32::MAX as u32;

/// A new pool.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewPool {
    /// Its name.
    #[schemars(pattern(patterns::POOL), extend("not" = { "const": "all" }))]
    pub name: String,
    /// Its disks on the node that receives the request.
    #[schemars(length(min = 1, max = DISKS_MAX))]
    pub disks: Vec<String>,
    /// Destroy existing data on the disks.
    #[serde(default)]
    pub overwrite: bool,
    /// The name of its iSCSI target, instead of a generated one.
    #[schemars(pattern(patterns::ISCSI_NAME))]
    pub iqn: Option<String>,
    /// The format of its disks. New pools always have the latest one that all nodes read.
    #[schemars(range(min = INITIAL_FORMAT, max = LATEST_FORMAT))]
    pub format: Option<u32>,
    /// Makes it highly available.
    pub failover: Option<Failover>,
    /// Encrypts it. Ask for its recovery key once the job has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<KeySource>,
}

/// Where a pool fails over to. It needs either `peer` and `peer_disks`, or `shared`.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("oneOf" = [
    {
        "title": "Replicated",
        "required": ["peer", "peer_disks"],
        "properties": { "peer": { "type": "string" }, "peer_disks": { "minItems": 1 }, "shared": { "const": false } },
        "anyOf": [
            { "properties": { "witness": { "type": "null" } } },
            { "properties": { "quorum_disk": { "type": "null" } } },
        ],
    },
    {
        "title": "Shared",
        "required": ["shared"],
        "properties": {
            "shared": { "const": true },
            "peer": { "type": "null" },
            "peer_disks": { "maxItems": 0 },
            "witness": { "type": "null" },
            "quorum_disk": { "type": "null" },
            "token_ms": { "type": "null" },
        },
    },
]))]
pub struct Failover {
    /// The floating addresses for initiators, as IP or IP/PREFIX. No host may have them yet.
    #[schemars(length(min = 1))]
    pub addresses: Vec<String>,
    /// The host that holds the second copy. It must have joined the cluster, or accept root's ssh.
    pub peer: Option<String>,
    /// The peer's disks, one for each of the pool's.
    #[serde(default)]
    pub peer_disks: Vec<String>,
    /// All nodes of this cluster reach the pool's only disk under the same name.
    #[serde(default)]
    pub shared: bool,
    /// A third host that breaks ties and fences nodes.
    pub witness: Option<String>,
    /// A small shared disk to use instead of a witness.
    pub quorum_disk: Option<String>,
    /// The node on which a new pool starts if both are available.
    pub prefer: Option<String>,
    /// Milliseconds of silence after which a node of a new cluster is declared dead. The default is 500.
    #[schemars(range(min = 1, max = TOKEN_MS_MAX))]
    pub token_ms: Option<u32>,
}

/// A second node for a pool that has one.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewPeer {
    /// The peer and the floating addresses.
    #[schemars(schema_with = "failover_to_peer")]
    pub failover: Failover,
    /// Destroy existing data on the peer's disks.
    #[serde(default)]
    pub overwrite: bool,
}

fn failover_to_peer(generator: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "allOf": [
            generator.subschema_for::<Failover>(),
            { "required": ["peer"], "properties": { "peer": { "type": "string" } } },
        ],
    })
}

/// Further disks for a pool.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewDisks {
    /// The disks of the node that receives the request.
    #[schemars(length(min = 1, max = DISKS_MAX))]
    pub disks: Vec<String>,
    /// For a replicated pool: the other node's disks, one for each of `disks`.
    #[serde(default)]
    pub peer_disks: Vec<String>,
    /// Destroy existing data on the disks.
    #[serde(default)]
    pub overwrite: bool,
}

/// Where a pool moves to.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolMove {
    /// The node.
    pub node: String,
}

/// A disk that takes the place of another.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplacementDisk {
    /// The new disk.
    pub disk: String,
    /// The node that has both disks. The default is the one that receives the request.
    pub node: Option<String>,
    /// The number of the old disk. It is needed unless the pool has only one, or only one has failed.
    #[schemars(range(max = DISKS_MAX - 1))]
    pub index: Option<u32>,
    /// Destroy existing data on the new disk.
    #[serde(default)]
    pub overwrite: bool,
}

/// A disk to take out of its pool.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OldDisk {
    /// Its `device` in the pool's list of disks. For a pair, that may also be the disk of the node that receives the request.
    pub disk: String,
}

/// A peer that was reinstalled with the same name and address.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplacementNode {
    /// The reinstalled node.
    pub node: String,
    /// All of its disks, if their paths have changed.
    #[serde(default)]
    pub disks: Vec<String>,
    /// Destroy existing data on its disks.
    #[serde(default)]
    pub overwrite: bool,
}

/// A floating address to add.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewAddress {
    /// IP or IP/PREFIX.
    pub address: String,
}

/// A floating address to remove.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OldAddress {
    /// The address.
    pub address: String,
    /// Also stop using its network for membership, replication and the witness.
    #[serde(default)]
    pub network: bool,
}

/// A pool that disks already hold.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolImport {
    /// Its disks. By default, all unused disks that the node lists are examined.
    #[serde(default)]
    pub disks: Vec<String>,
    /// The name of its iSCSI target, instead of its previous one.
    #[schemars(pattern(patterns::ISCSI_NAME))]
    pub iqn: Option<String>,
    /// Import one copy of a replicated pool, whose other node will never serve it again.
    #[serde(default)]
    pub force: bool,
}

/// A disk that a node has recorded, but that is no longer present.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MissingDisk {
    /// Its `id`.
    pub disk: String,
}

/// The settings of a pool's checksums.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("anyOf" = [
    { "properties": { "enabled": { "const": true } } },
    { "properties": { "scrub_every_seconds": { "type": "null" } } },
]))]
pub struct IntegritySettings {
    /// False deletes the checksums.
    pub enabled: bool,
    /// With `enabled`: the time between scrubs, or 0 for never. By default, it stays as it is.
    pub scrub_every_seconds: Option<u32>,
}

/// The settings of a mirror's destination. Omitted ones keep their values.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MirrorDestination {
    /// How many earlier copies to retain; initially 48.
    #[schemars(range(min = 1, max = 1000))]
    pub keep: Option<u32>,
    /// The minimum time between the retained copies; initially an hour.
    #[schemars(range(min = 1, max = INTERVAL_SECONDS_MAX))]
    pub keep_every_seconds: Option<u64>,
    /// What to put before the names of the volumes.
    #[schemars(pattern(patterns::MIRROR_PREFIX))]
    pub prefix: Option<String>,
    /// IP:PORT; initially port 5408 of all addresses.
    #[schemars(pattern(patterns::socket_address()))]
    pub listen: Option<SocketAddr>,
    /// Replace the key. The old one stops working immediately.
    #[serde(default)]
    pub new_key: bool,
}

/// The settings of a mirror's source. Omitted ones keep their values.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MirrorSource {
    /// The volumes, which are copied as one consistent group. An existing mirror needs all that it has, and can gain others.
    #[schemars(length(min = 1), inner(pattern(NAME_PATTERN)))]
    pub volumes: Vec<String>,
    /// Where and how they are copied.
    #[serde(flatten)]
    pub link: MirrorLink,
}

/// How a mirror's source reaches the other site. Omitted settings keep their values.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MirrorLink {
    /// The other site, as `plinth://HOST[:PORT]/POOL`. It is needed unless this pool has the mirror.
    #[schemars(pattern(patterns::mirror_url()), extend("not" = { "type": "string", "pattern": "/all/*$" }))]
    pub url: Option<String>,
    /// The key that the destination has returned. It is needed unless this pool has the mirror.
    #[schemars(with = "Option<String>", pattern(patterns::MIRROR_KEY))]
    pub key: Option<Secret>,
    /// The interval between copies; initially 5 minutes.
    #[schemars(range(min = 1, max = INTERVAL_SECONDS_MAX))]
    pub every_seconds: Option<u64>,
    /// The age from which the last copy is a problem. It must exceed the interval; initially it is three intervals, and at least a minute.
    #[schemars(range(min = 2, max = OutgoingSettings::MAX_AGE_SECONDS_MAX))]
    pub max_age_seconds: Option<u64>,
    /// The limit on network traffic, or 0 for none.
    #[schemars(range(max = *OutgoingSettings::BYTES_PER_SECOND.end()))]
    #[schemars(extend("anyOf" = [{ "const": 0 }, { "minimum": OutgoingSettings::BYTES_PER_SECOND.start() }]))]
    pub bytes_per_second: Option<u64>,
}

/// How a copy is made.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum MirrorSyncMode {
    /// Finish an interrupted copy first.
    #[default]
    Resume,
    /// Abandon an interrupted copy.
    Restart,
    /// Read the volumes at both sites, and resend what differs.
    Verify,
}

/// A copy that is made now.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MirrorSync {
    /// How it is made.
    #[serde(default)]
    pub mode: MirrorSyncMode,
}

/// Writable clones of a mirror's latest copy.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MirrorTest {
    /// The hosts and groups to map them to.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// What to append to the names of the volumes. The default is `-test`.
    #[schemars(pattern("^[A-Za-z0-9._-]{1,62}$"))]
    pub suffix: Option<String>,
}

/// Makes a mirror's latest copy writable.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MirrorPromotion {
    /// The hosts and groups to map the volumes to.
    #[serde(default)]
    pub hosts: Vec<String>,
    /// Promote even during the last transfer of a failback. The other site must be powered off or destroyed.
    #[serde(default)]
    pub force: bool,
}

/// A webhook or mail server that receives alerts.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewWebhook {
    /// Its http or https URL, or `smtp://USER:PASSWORD@HOST:PORT?from=ADDRESS&to=ADDRESS`, also with smtps. No reply
    /// contains more of it than the host and the recipients.
    #[schemars(
        with = "String",
        pattern(r#"^(https?|smtps?)://([!"$-.0->@-~]*@)?[!"$-.0->A-~]+([/?#][!-~]*)?$"#),
        length(max = 2048)
    )]
    pub url: Secret,
}

fn require(condition: bool, message: &str) -> PoolResult {
    if condition { Ok(()) } else { Err(ErrorKind::Invalid.error(message)) }
}

fn check_disk_count(disks: &[String]) -> PoolResult {
    require((1..=DISKS_MAX).contains(&disks.len()), &format!("expected 1 to {DISKS_MAX} disks"))
}

impl Failover {
    fn check(&self) -> PoolResult {
        require(!self.addresses.is_empty(), "a pool that fails over needs an address")?;
        require(self.shared != self.peer.is_some(), "expected either a peer or a shared disk")?;
        require(
            self.witness.is_none() || self.quorum_disk.is_none(),
            "expected a witness or a quorum disk, but not both",
        )?;
        require(
            self.token_ms.is_none_or(|ms| (1..=TOKEN_MS_MAX).contains(&ms)),
            &format!("invalid token_ms: expected 1 to {TOKEN_MS_MAX}"),
        )?;

        if !self.shared {
            return require(!self.peer_disks.is_empty(), "a peer needs peer_disks");
        }

        let has_cluster_options =
            self.witness.is_some() || self.quorum_disk.is_some() || self.token_ms.is_some();
        require(
            self.peer_disks.is_empty() && !has_cluster_options,
            "peer_disks, witness, quorum_disk and token_ms need a peer",
        )
    }
}

impl MirrorLink {
    /// Parses `url`.
    pub fn parse_url(&self) -> PoolResult<Option<MirrorUrl>> {
        self.url.as_deref().map(str::parse).transpose()
    }

    fn check(&self) -> PoolResult {
        self.parse_url()?;
        self.key.as_ref().map(key_bytes).transpose()?;
        self.every_seconds.map_or(Ok(()), OutgoingSettings::check_interval)?;
        self.max_age_seconds.map_or(Ok(()), |seconds| OutgoingSettings::check_max_age(seconds, 1))?;
        self.bytes_per_second.map_or(Ok(()), OutgoingSettings::check_bandwidth)
    }
}

impl PoolTask {
    /// Checks what the request's schema states, so that no job starts with a malformed value.
    pub fn check(&self) -> PoolResult {
        match self {
            PoolTask::Procedure(procedure) => procedure.check(),
            PoolTask::Import(PoolImport { iqn: Some(iqn), .. }) => names::check_target(iqn),
            PoolTask::Mirror(_, MirrorTask::Create(MirrorSource { volumes, link })) => {
                require(!volumes.is_empty(), "expected at least one volume")?;
                link.check()
            }
            PoolTask::Mirror(_, MirrorTask::Failback(link)) => link.check(),
            PoolTask::ImportVolume(new) => new.check(),
            PoolTask::ExportVolume(_, image) => image.check(),
            PoolTask::Share(_, super::ShareTask::Create(new)) => new.check(),
            PoolTask::Share(_, super::ShareTask::Mount(_, at)) => at.check(),
            PoolTask::Mirror(_, MirrorTask::Test(MirrorTest { suffix: Some(suffix), .. })) => require(
                !suffix.is_empty() && names::check("volume", &format!("v{suffix}")).is_ok(),
                &format!("invalid suffix {suffix:?}: expected 1 to 62 letters, digits and ._-"),
            ),
            _ => Ok(()),
        }
    }
}

impl PoolProcedure {
    fn check(&self) -> PoolResult {
        match self {
            PoolProcedure::Create(NewPool { disks, iqn, format, failover, encryption, .. }) => {
                check_disk_count(disks)?;
                encryption.as_ref().map_or(Ok(()), KeySource::check)?;
                iqn.as_deref().map_or(Ok(()), names::check_target)?;
                require(
                    format.is_none_or(|format| (INITIAL_FORMAT..=LATEST_FORMAT).contains(&format)),
                    &format!("invalid format: expected {LATEST_FORMAT}"),
                )?;
                failover.as_ref().map_or(Ok(()), Failover::check)
            }
            PoolProcedure::AddPeer(NewPeer { failover, .. }) => {
                require(!failover.shared, "only a new pool can be on a shared disk")?;
                failover.check()
            }
            PoolProcedure::AddDisk(NewDisks { disks, .. }) => check_disk_count(disks),
            PoolProcedure::ReplaceDisk(ReplacementDisk { index, .. }) => require(
                index.is_none_or(|index| (index as usize) < DISKS_MAX),
                &format!("invalid index: a pool has at most {DISKS_MAX} disks"),
            ),
            _ => Ok(()),
        }
    }
}
