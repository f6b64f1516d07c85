//! The elements and attributes of cluster.conf, based on RHCS's cluster.rng, cman(5), qdisk(5), fenced(8) and corosync.conf(5).
//! Lists those that Plinth reads, and those that occur in real files but have no effect, with the reason.

/// The schema of one kind of element.
pub(crate) struct Element {
    pub name: &'static str,
    /// The attributes that Plinth reads.
    pub read: &'static [&'static str],
    /// Attributes without effect, and why.
    pub unused: &'static [(&'static str, &'static [&'static str])],
    /// If set, all other attributes are accepted, and have no effect for this reason.
    pub others: Option<&'static str>,
    /// The permitted child elements.
    pub children: &'static [&'static Element],
    /// How often the element may occur, and how it is checked.
    pub rule: Rule,
}

/// How often an element may occur, and how it is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rule {
    /// At most once.
    Once,
    /// Several times, with different attributes. The occurrences are merged, as in RHCS.
    Parts,
    /// Any number of times.
    Many,
    /// Any number of times, with arbitrary attributes, which are fence agent parameters.
    Agent,
    /// The element and its content have no effect, for this reason.
    Unused(&'static str),
    /// Another parser handles the element, so its content is not checked.
    Foreign,
}

const fn element(name: &'static str, read: &'static [&'static str], rule: Rule) -> Element {
    Element { name, read, unused: &[], others: None, children: &[], rule }
}

const fn once(name: &'static str, read: &'static [&'static str]) -> Element {
    element(name, read, Rule::Once)
}

const fn unused(name: &'static str, why: &'static str) -> Element {
    element(name, &[], Rule::Unused(why))
}

const PROCESS: &str = "it was about a process that is not here";
const UNICAST: &str = "messages go to each node by itself";
const KEY: &str = "all messages are encrypted with the cluster's key (plinth keygen)";
const TOTEM: &str = "there is no ring that it could tune";
const LINKS: &str = "all addresses of a node are used, and one that fails is left by itself";
const WATCHED: &str = "a node that does not write in time is put out by the others";
const PLOCKS: &str = "locks are part of the node daemon";
const LOG: &str = "the node daemon has one log for everything";
const PORT: &str = "all messages use the port of cman";

static DLM: Element = unused("dlm", PLOCKS);
static GFS_CONTROLD: Element = unused("gfs_controld", PLOCKS);
static LOGGING: Element = unused("logging", LOG);
static GROUP: Element = unused("group", PROCESS);
static CLVMD: Element = unused("clvmd", PROCESS);
static FENCE_XVMD: Element = unused("fence_xvmd", PROCESS);
static UIDGID: Element = unused("uidgid", PROCESS);
static AISEXEC: Element = unused("aisexec", PROCESS);
static EVENT: Element = unused("event", PROCESS);

pub(crate) static CLUSTER: Element = Element {
    unused: &[("only the name counts", &["alias"])],
    children: &[
        &CMAN,
        &TOTEM_SECTION,
        &HEARTBEAT,
        &QUORUMD,
        &FENCE_DAEMON,
        &CLUSTERNODES,
        &FENCEDEVICES,
        &RM,
        &DLM,
        &GFS_CONTROLD,
        &LOGGING,
        &GROUP,
        &CLVMD,
        &FENCE_XVMD,
        &UIDGID,
        &AISEXEC,
        &EVENT,
    ],
    ..once("cluster", &["name", "config_version"])
};

static CMAN: Element = Element {
    read: &[
        "two_node",
        "expected_votes",
        "wait_for_all",
        "last_man_standing",
        "last_man_standing_window",
        "auto_tie_breaker",
        "auto_tie_breaker_node",
        "lower_after_fence",
        "port",
        "cluster_id",
    ],
    unused: &[
        (PROCESS, &["ccsd_poll", "debug_mask", "disable_openais", "disallowed", "nodename"]),
        (PROCESS, &["shutdown_timeout", "upgrading"]),
        ("the quorum disk has its own interval and tko", &["quorum_dev_poll"]),
        (UNICAST, &["broadcast", "transport"]),
        (KEY, &["keyfile"]),
        ("the id follows from the name as it always did; cluster_id sets another", &["hash_cluster_id"]),
        ("expected votes are agreed and kept by all nodes", &["expected_votes_tracking"]),
        ("totem's token says when a node is dead", &["deadnode_timeout", "hello_timer"]),
    ],
    children: &[&MULTICAST, &ALTMULTICAST],
    ..element("cman", &[], Rule::Parts)
};

static MULTICAST: Element = Element {
    unused: &[(UNICAST, &["interface", "ttl"]), (PORT, &["port"])],
    ..once("multicast", &["addr"])
};

static ALTMULTICAST: Element = unused("altmulticast", UNICAST);

static TOTEM_SECTION: Element = Element {
    unused: &[
        (LINKS, &["rrp_mode", "rrp_autorecovery_check_timeout", "rrp_problem_count_mcast_threshold"]),
        (LINKS, &["rrp_problem_count_threshold", "rrp_problem_count_timeout", "rrp_token_expired_timeout"]),
        (KEY, &["crypto_accept", "crypto_cipher", "crypto_hash", "crypto_type", "keyfile", "secauth"]),
        (UNICAST, &["transport"]),
        (TOTEM, &["downcheck", "fail_recv_const", "heartbeat_failures_allowed", "hold", "max_messages"]),
        (TOTEM, &["max_network_delay", "merge", "miss_count_const", "netmtu", "nodeid", "send_join"]),
        (TOTEM, &["seqno_unchanged_const", "threads", "token_retransmit", "version", "vsftype"]),
        (TOTEM, &["token_retransmits_before_loss_const", "window_size"]),
    ],
    others: Some(TOTEM),
    children: &[&INTERFACE],
    ..element("totem", &["token", "consensus", "join"], Rule::Parts)
};

static INTERFACE: Element = unused("interface", "the addresses are those of clusternode and altname");

static HEARTBEAT: Element = once("heartbeat", &["keepalive", "warntime", "deadtime", "initdead"]);

pub(crate) static QUORUMD: Element = Element {
    read: &[
        "interval",
        "tko",
        "tko_up",
        "upgrade_wait",
        "master_wait",
        "votes",
        "min_score",
        "label",
        "device",
        "witness",
        "master_wins",
        "allow_kill",
        "reboot",
    ],
    unused: &[
        (LOG, &["log_level", "log_facility", "status_file"]),
        (PROCESS, &["scheduler", "priority", "use_uptime", "cman_label", "stop_cman"]),
        (WATCHED, &["io_timeout", "max_error_cycles", "paranoid"]),
    ],
    children: &[&HEURISTIC],
    ..once("quorumd", &[])
};

static HEURISTIC: Element = element("heuristic", &["program", "score", "interval", "tko"], Rule::Many);

static FENCE_DAEMON: Element = Element {
    read: &["post_join_delay", "post_fail_delay", "override_time", "clean_start", "skip_undefined"],
    unused: &[("fence_ack_manual asks the node daemon", &["override_path"])],
    ..element("fence_daemon", &[], Rule::Parts)
};

static CLUSTERNODES: Element = Element { children: &[&CLUSTERNODE], ..once("clusternodes", &[]) };

static CLUSTERNODE: Element = Element {
    unused: &[("locks are spread over the nodes evenly", &["weight"])],
    children: &[&ALTNAME, &NODE_MULTICAST, &FENCE, &UNFENCE],
    ..element("clusternode", &["name", "nodeid", "votes"], Rule::Many)
};

static ALTNAME: Element = Element {
    unused: &[(UNICAST, &["mcast", "ttl"]), (PORT, &["port"])],
    ..element("altname", &["name"], Rule::Many)
};

static NODE_MULTICAST: Element = unused("multicast", UNICAST);

static FENCE: Element = Element { children: &[&METHOD], ..once("fence", &[]) };

static METHOD: Element = Element { children: &[&DEVICE], ..element("method", &["name"], Rule::Many) };

static UNFENCE: Element = Element { children: &[&DEVICE], ..once("unfence", &[]) };

static DEVICE: Element = element("device", &["name"], Rule::Agent);

static FENCEDEVICES: Element = Element { children: &[&FENCEDEVICE], ..once("fencedevices", &[]) };

static FENCEDEVICE: Element = element("fencedevice", &["name", "agent"], Rule::Agent);

static RM: Element = element("rm", &[], Rule::Foreign);
