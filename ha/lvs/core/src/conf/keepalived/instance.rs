//! Parses the `vrrp_instance` and `vrrp_sync_group` blocks.

use std::net::IpAddr;

use base::SharedSort;

use super::addresses::{addresses, routes};
use super::global::{
    FIFO_NOTICE, GlobalDefs, HasVrrpDefaults, MAIL_NOTICE, PROCESS_NOTICE, SyncDaemonDraft, VrrpDefaults,
};
use super::keywords::KeywordAction::{Reject, Set, Skip};
use super::keywords::{KeywordArgs, KeywordTable, Keywords};
use super::rules::rules;
use super::tracked::{self, TrackerDefinitions, TrackerReference};
use crate::conf::diagnostics::{Notices, Result, SourceLocation};
use crate::conf::value;
use crate::conf::value::ValueError;
use crate::model::vrrp::{Instance, NotifyScripts, OWNER_PRIORITY, SyncGroup, Track, Tracked, VrrpConfig};

pub(super) const BFD_HINT: &str =
    "run a BFD daemon (such as FRR's bfdd) for the session, and query it from a script";

/// Settings common to instances and sync groups.
#[derive(Default)]
pub(super) struct TrackAndNotify {
    tracks: Vec<TrackerReference>,
    notify: NotifyScripts,
}

trait HasTrackAndNotify: AsMut<TrackAndNotify> + Sized + 'static {
    const COMMON: Keywords<Self> = &[
        (
            "track_interface track_script track_file track_process",
            Set(|t, a| tracked::list(&mut t.as_mut().tracks, a)),
        ),
        ("notify", Set(|t, a| a.script().map(|script| t.as_mut().notify.any = script))),
        ("notify_master", Set(|t, a| a.script().map(|script| t.as_mut().notify.master = script))),
        ("notify_backup", Set(|t, a| a.script().map(|script| t.as_mut().notify.backup = script))),
        ("notify_fault", Set(|t, a| a.script().map(|script| t.as_mut().notify.fault = script))),
        ("notify_stop", Set(|t, a| a.script().map(|script| t.as_mut().notify.stop = script))),
        (
            "notify_deleted",
            Set(|_, a| if a.has_more() { a.reject(DELETED_NOTICE) } else { a.skip(DELETED_NOTICE) }),
        ),
        ("track_bfd", Reject(BFD_HINT)),
        ("smtp_alert", Skip(MAIL_NOTICE)),
    ];
}

const DELETED_NOTICE: &str = "an instance that is removed from the file runs notify_stop";

pub(super) struct InstanceDraft {
    instance: Instance,
    defaults: VrrpDefaults,
    common: TrackAndNotify,
    is_master: Option<bool>,
    has_password: bool,
    password: Option<String>,
    /// Whether `use_vmac` was given. The interface name may still have to be derived from the router ID.
    has_vmac: bool,
    /// `unicast_fault_no_peer`
    needs_peers: bool,
    nopreempt: Option<SourceLocation>,
    sync: Option<SyncDaemonDraft>,
}

impl AsMut<VrrpDefaults> for InstanceDraft {
    fn as_mut(&mut self) -> &mut VrrpDefaults {
        &mut self.defaults
    }
}

impl AsMut<TrackAndNotify> for InstanceDraft {
    fn as_mut(&mut self) -> &mut TrackAndNotify {
        &mut self.common
    }
}

impl HasVrrpDefaults for InstanceDraft {}
impl HasTrackAndNotify for InstanceDraft {}

pub(super) const TABLE: KeywordTable<InstanceDraft> = KeywordTable {
    name: "vrrp_instance",
    parts: &[KEYWORDS, InstanceDraft::COMMON, InstanceDraft::DEFAULTS],
};

const KEYWORDS: Keywords<InstanceDraft> = &[
    (
        "state",
        Set(|d, a| {
            let states = [("MASTER", true), ("BACKUP", false), ("SLAVE", false), ("EQUAL", false)];
            d.is_master = Some(!a.skip_if_miscased(&["MASTER"]) && a.choice(&states)?);
            Ok(())
        }),
    ),
    ("interface", Set(|d, a| a.parse(value::interface).map(|name| d.instance.interface = name))),
    ("virtual_router_id", Set(|d, a| a.number(1..=255).map(|id| d.instance.id = id))),
    ("priority", Set(|d, a| a.number(1..=255).map(|n| d.instance.priority = n))),
    ("advert_int", Set(|d, a| a.seconds(10).map(|ms| d.instance.advert_ms = ms))),
    ("nopreempt", Set(|d, a| a.parse_bool().map(|on| d.nopreempt = on.then(|| a.location())))),
    ("preempt", Set(|d, a| a.parse_bool().map(|on| d.nopreempt = (!on).then(|| a.location())))),
    ("preempt_delay", Set(|d, a| a.seconds(0).map(|ms| d.instance.preempt_delay_ms = ms))),
    ("authentication", Set(|d, a| a.block(&AUTHENTICATION, d))),
    ("mcast_src_ip unicast_src_ip", Set(|d, a| a.ip().map(|ip| d.instance.source = Some(ip)))),
    ("mcast_dst_ip", Set(|d, a| a.parse(multicast).map(|ip| d.instance.group = Some(ip)))),
    ("unicast_peer", Set(|d, a| a.list(|entry| peer(&mut d.instance.peers, entry)))),
    ("unicast_fault_no_peer", Set(|d, a| a.parse_bool().map(|on| d.needs_peers = on))),
    ("virtual_ipaddress", Set(|d, a| addresses(&mut d.instance.addresses, a))),
    ("virtual_ipaddress_excluded", Set(|d, a| addresses(&mut d.instance.excluded, a))),
    ("virtual_routes", Set(|d, a| routes(&mut d.instance.routes, a))),
    ("virtual_rules", Set(|d, a| rules(&mut d.instance.rules, a))),
    ("use_vmac", Set(vmac)),
    ("vmac_xmit_base", Set(|d, a| a.parse_bool().map(|on| d.instance.vmac_xmit_base = on))),
    ("dont_track_primary", Set(|d, a| a.parse_bool().map(|on| d.instance.tracks_interface = !on))),
    (
        "notify_master_rx_lower_pri",
        Set(|d, a| a.script().map(|script| d.common.notify.lower_prio_received = script)),
    ),
    ("lvs_sync_daemon_interface", Set(|d, a| SyncDaemonDraft::read(a).map(|sync| d.sync = Some(sync)))),
    // Plinth always behaves as these keywords request.
    ("accept native_ipv6 no_virtual_ipaddress", Set(|_, a| a.parse_bool().map(drop))),
    ("no_accept", Reject("use an nftables rule to drop packets to the virtual addresses")),
    (
        "use_ipvlan use_vmac_addr",
        Reject("create the interface beforehand, and name it with `dev` after the address"),
    ),
    ("vrf", Reject("set `interface` to an interface in the VRF")),
    ("auth_hmac", Reject("adverts are not signed; in a cluster, the address does not need VRRP")),
    ("track_src_ip", Reject("track a script that checks for the address")),
    (
        "old_unicast_checksum",
        Set(|_, a| {
            a.one_of(&["never"])
                .map_or_else(|| a.reject("upgrade the other router to keepalived 1.3.6 or later"), |_| Ok(()))
        }),
    ),
    (
        "unicast_ttl",
        Set(|_, a| {
            if a.number(0..=255u8)? == 255 {
                Ok(())
            } else {
                a.reject("adverts are always sent with a TTL of 255")
            }
        }),
    ),
    ("promote_secondaries", Skip("a master keeps its addresses even if another address is deleted")),
    ("timer_expired_backup thread_timer_expired kernel_rx_buf_size debug", Skip(PROCESS_NOTICE)),
];

pub(super) const AUTHENTICATION: KeywordTable<InstanceDraft> = KeywordTable {
    name: "authentication",
    parts: &[&[
        (
            "auth_type",
            Set(|d, a| {
                let kinds = [("PASS", Some(true)), ("NONE", Some(false)), ("AH", None)];
                let has_password =
                    if a.skip_if_miscased(&["PASS", "AH"]) { Some(false) } else { a.choice(&kinds)? };
                d.has_password = has_password.ok_or_else(|| {
                    a.error("AH is not supported: use PASS on all routers, or no authentication")
                })?;
                Ok(())
            }),
        ),
        (
            "auth_pass",
            Set(|d, a| {
                let password = d.password.insert(a.text()?);

                // Consume the remaining words, so that an error message cannot reveal the rest of the password.
                if a.drop_rest() || password.len() > 8 {
                    a.notice("only the first 8 bytes of the first word of auth_pass are used");
                }
                Ok(())
            }),
        ),
    ]],
};

fn multicast(text: &str) -> value::ValueResult<IpAddr> {
    value::ip(text).and_then(|ip| if ip.is_multicast() { Ok(ip) } else { Err(ValueError::NotMulticast(ip)) })
}

fn peer(peers: &mut Vec<IpAddr>, args: &mut KeywordArgs<'_>) -> Result {
    let (ip, is_network) = args.parse(|text| value::host(text).map(|ip| (ip, text.contains('/'))))?;
    if is_network {
        args.notice(format!(
            "the prefix length of unicast_peer {ip} has no effect: only that single address is a peer"
        ));
    }

    peers.push(ip);
    match args.one_of(&["min_ttl", "max_ttl"]) {
        Some(word) => {
            Err(args
                .error(format!("{word} is not supported: use check_unicast_src, and nftables for the TTL")))
        }
        None => Ok(()),
    }
}

fn vmac(draft: &mut InstanceDraft, args: &mut KeywordArgs<'_>) -> Result {
    draft.has_vmac = true;
    while args.has_more() {
        match args.one_of(&["name", "netlink_notify_msg", "group"]) {
            Some("netlink_notify_msg") => args.notice("netlink_notify_msg has no effect"),
            Some("group") => {
                return Err(args.error("group is not supported: set it with `ip link` in a notify script"));
            }
            _ => match args.text()? {
                mac if mac.contains(':') => {
                    return Err(
                        args.error("only the standard VRRP MAC address is supported; remove this address")
                    );
                }
                name => {
                    draft.instance.vmac = Some(value::interface(&name).map_err(|reason| args.error(reason))?);
                }
            },
        }
    }

    Ok(())
}

pub(super) fn read(
    args: &mut KeywordArgs<'_>,
    global: &mut GlobalDefs,
    definitions: &TrackerDefinitions,
) -> Result<Instance> {
    let location = args.location();
    let name = args.text()?;
    let mut draft = InstanceDraft {
        instance: Instance::new(name.clone(), location.short()),
        defaults: global.vrrp.clone(),
        common: TrackAndNotify::default(),
        is_master: None,
        has_password: false,
        password: None,
        has_vmac: false,
        needs_peers: false,
        nopreempt: None,
        sync: None,
    };

    args.block(&TABLE, &mut draft)?;
    if let Some(mut sync) = draft.sync.take().filter(|_| global.sync.is_none()) {
        sync.instance = Some(name);
        global.sync = Some(sync);
    }

    draft.instance.tracks = draft.common.resolve(definitions, &mut args.parser.notices)?;
    draft.apply_defaults(global);
    draft.normalize_like_keepalived(args)?;
    draft.warn_about_ineffective_settings(args);

    Ok(draft.instance)
}

impl TrackAndNotify {
    fn resolve(&self, definitions: &TrackerDefinitions, notices: &mut Notices) -> Result<Vec<Track>> {
        let mut tracks = std::collections::BTreeMap::new();
        for (at, reference) in self.tracks.iter().enumerate() {
            let track = definitions.resolve(reference)?;
            if tracks.entry(&reference.object).or_insert((at, track)).0 != at {
                notices.record(
                    &reference.location,
                    format!("{} is tracked twice; using the first entry", reference.object),
                );
            }
        }

        let mut tracks: Vec<_> = tracks.into_values().collect();
        tracks.shared_sort_by_key(|(at, _)| *at);
        Ok(tracks.into_iter().map(|(_, track)| track).collect())
    }
}

impl InstanceDraft {
    /// Fills in the settings that come from other keywords or other blocks.
    fn apply_defaults(&mut self, global: &GlobalDefs) {
        let instance = &mut self.instance;
        let defaults = &self.defaults;
        instance.notify = std::mem::take(&mut self.common.notify);
        instance.announcements = defaults.announcements;
        instance.version = defaults.version.unwrap_or(instance.version);
        instance.down_adverts = defaults.down_adverts.unwrap_or(instance.down_adverts);
        instance.checks_source = defaults.checks_source;
        instance.checks_addresses = !defaults.skips_address_check;
        instance.replies_to_lower_prio = !defaults.ignores_lower_priority;
        instance.replies_to_higher_prio = defaults.replies_to_higher_prio;
        instance.checksum_as_v2 = defaults.checksum_as_v2;
        instance.startup_delay_ms = global.startup_delay_ms;
        instance.starts_as_master = self.is_master.unwrap_or(instance.priority == OWNER_PRIORITY);
        instance.preempts = self.nopreempt.is_none();
        instance.group = instance.group.or(if instance.is_v6() { global.groups.1 } else { global.groups.0 });

        if self.has_vmac && instance.vmac.is_none() {
            instance.vmac =
                Some(format!("{}.{}", global.vmac_prefix.as_deref().unwrap_or("vrrp"), instance.id));
        }

        instance.password = self.password.as_ref().filter(|_| self.has_password).map(|text| {
            let mut bytes = [0; 8];
            for (byte, password_byte) in bytes.iter_mut().zip(text.bytes()) {
                *byte = password_byte;
            }
            bytes
        });
    }

    /// Adjusts the settings as keepalived does, because the other router may run keepalived with the same file.
    fn normalize_like_keepalived(&mut self, args: &mut KeywordArgs<'_>) -> Result {
        let instance = &mut self.instance;
        if self.needs_peers && instance.peers.is_empty() {
            return Err(args.error("unicast_fault_no_peer is set, but there is no unicast_peer"));
        }

        if self.has_password != self.password.is_some() {
            args.notice(
                "adverts have no password: authentication requires both auth_type PASS and auth_pass",
            );
        }

        if instance.advert_version() == 3 && instance.password.take().is_some() {
            args.notice("authentication has no effect in VRRP version 3");
        }

        let step = if instance.advert_version() == 2 { 1000 } else { 10 };
        if !instance.advert_ms.is_multiple_of(step) {
            instance.advert_ms = ((instance.advert_ms + step / 2) / step * step).max(step);
            let seconds = f64::from(instance.advert_ms) / 1000.0;
            let version = instance.advert_version();
            args.notice(format!(
                "advert_int is rounded to {seconds}, the nearest value that VRRP version {version} can encode"
            ));
        }

        if self.defaults.is_strict {
            if !instance.peers.is_empty() {
                return Err(args.error("vrrp_strict does not allow unicast_peer; remove one of them"));
            }

            instance.password = None;
            instance.preempt_delay_ms = 0;
            instance.replies_to_higher_prio = false;
            instance.starts_as_master = instance.priority == OWNER_PRIORITY;

            args.notice(
                "with vrrp_strict, authentication and preempt_delay are disabled and only priority 255 starts as MASTER; unlike \
                 keepalived, Plinth accepts packets to the virtual addresses",
            );
        }

        Ok(())
    }

    fn warn_about_ineffective_settings(&self, args: &mut KeywordArgs<'_>) {
        let name = &self.instance.name;
        let location = self.nopreempt.as_ref().unwrap_or(&args.keyword.location);

        if self.instance.starts_as_master && (!self.instance.preempts || self.instance.preempt_delay_ms > 0) {
            let word = if self.instance.preempts { "preempt_delay" } else { "nopreempt" };
            args.parser.notices.record(
                location,
                format!("{name}: {word} has no effect with state MASTER; use state BACKUP"),
            );
        }

        if self.instance.checks_source && self.instance.peers.is_empty() {
            let text = format!(
                "{name}: check_unicast_src has no effect without unicast_peer: adverts from any host are accepted"
            );
            args.parser.notices.record(&args.keyword.location, text);
        }

        let Instance { addresses, excluded, routes, rules, notify, .. } = &self.instance;
        if addresses.is_empty()
            && excluded.is_empty()
            && routes.is_empty()
            && rules.is_empty()
            && *notify == NotifyScripts::default()
        {
            let text = format!("{name} has no virtual_ipaddress, route or notify script");
            args.parser.notices.record(&args.keyword.location, text);
        }

        warn_about_track_weights(&self.instance, &self.instance.tracks, location, &mut args.parser.notices);
    }
}

fn warn_about_track_weights(
    instance: &Instance,
    tracks: &[Track],
    location: &SourceLocation,
    notices: &mut Notices,
) {
    let name = &instance.name;

    // Ignore tracked files, because a file's value can cause a fault regardless of its weight.
    let Some(Track { object, .. }) =
        tracks.iter().find(|track| track.weight != 0 && !matches!(track.object, Tracked::File(_)))
    else {
        return;
    };

    if !instance.preempts && !instance.starts_as_master {
        let reason = "a backup with nopreempt takes over only if there is no master, however low the master's priority; use weight 0 to \
                 trigger a failover";
        notices
            .record(location, format!("{name}: nopreempt conflicts with the weight of {object}: {reason}"));
    }
}

#[derive(Default)]
pub(super) struct GroupDraft {
    group: SyncGroup,
    common: TrackAndNotify,
}

impl AsMut<TrackAndNotify> for GroupDraft {
    fn as_mut(&mut self) -> &mut TrackAndNotify {
        &mut self.common
    }
}

impl HasTrackAndNotify for GroupDraft {}

pub(super) const GROUP: KeywordTable<GroupDraft> = KeywordTable {
    name: "vrrp_sync_group",
    parts: &[
        &[
            ("group", Set(|d, a| a.list(|entry| entry.text().map(|name| d.group.members.push(name))))),
            (
                "sync_group_tracking_weight global_tracking",
                Set(|d, a| a.parse_bool().map(|on| d.group.tracks_weights = on)),
            ),
            ("notify_priority_changes", Skip(FIFO_NOTICE)),
        ],
        GroupDraft::COMMON,
    ],
};

/// Parses a sync group. Must be called after all instances have been parsed.
pub(super) fn read_group(
    args: &mut KeywordArgs<'_>,
    config: &VrrpConfig,
    definitions: &TrackerDefinitions,
) -> Result<SyncGroup> {
    let location = args.location();
    let name = args.text()?;
    let mut draft = GroupDraft::default();

    // The oldest files list the members without `group`.
    let is_member = |word: &str| config.instances.iter().any(|instance| instance.name == word);
    let members = args.block_with_names(&GROUP, &mut draft, is_member)?;
    let mut group = SyncGroup { name, location: location.short(), ..draft.group };
    let notices = &mut args.parser.notices;

    group.members.extend(members);
    group.tracks = draft.common.resolve(definitions, notices)?;
    group.notify = draft.common.notify;

    if group.members.is_empty() {
        return Err(args.error("no instances are listed in group"));
    }

    for instance in config.instances.iter().filter(|instance| group.members.contains(&instance.name)) {
        let mut weighted = instance.tracks.iter().chain(&group.tracks).filter(|track| track.weight != 0);
        match weighted.next().filter(|_| group.members.len() > 1 && !group.tracks_weights) {
            Some(Track { object, .. }) => {
                let effect = if matches!(object, Tracked::Interface(_)) {
                    "is treated as having weight 0"
                } else {
                    "is not tracked"
                };

                let remedy = "use weight 0 or sync_group_tracking_weight";
                notices.record(
                    &location,
                    format!(
                        "{}: {object} has a weight, so it {effect} in a sync group; {remedy}",
                        group.name
                    ),
                );
            }
            None => warn_about_track_weights(instance, &group.tracks, &location, notices),
        }
    }

    Ok(group)
}
