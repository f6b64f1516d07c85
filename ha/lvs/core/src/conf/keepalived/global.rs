//! Parses the `global_defs` and `SSL` blocks.

use std::net::{IpAddr, SocketAddr};

use super::keywords::KeywordAction::{Reject, Set, Skip};
use super::keywords::{KeywordArgs, KeywordTable, Keywords};
use crate::conf::diagnostics::{Result, SourceLocation};
use crate::conf::source_text;
use crate::conf::value::{self, COUNT_MAX, SECONDS_MAX};
use crate::model::check::Tls;
use crate::model::sync::{IPVS_SYNC_GROUP, SyncSettings, SyncTransport};
use crate::model::vrrp::GarpSettings;
use crate::model::{Timeouts, vrrp};

pub(super) const MAIL_NOTICE: &str = "Plinth sends no email; use notify scripts, or alert on the metrics";
pub(super) const SNMP_NOTICE: &str =
    "Plinth has no SNMP or D-Bus interface; use `plinth lvs status --json` or the metrics";
pub(super) const PROCESS_NOTICE: &str = "it tunes keepalived's own processes, files and sockets";
pub(super) const GARP_PACING_NOTICE: &str =
    "only garp_master_* and garp_lower_prio_* control address announcements";
pub(super) const LINKS_NOTICE: &str =
    "link changes are reported by the kernel, and interfaces may be added or removed at any time";
pub(super) const LOG_NOTICE: &str =
    "every state change is logged, and `plinth lvs status` counts the failures";
pub(super) const FIFO_NOTICE: &str = "notify scripts run only on state changes";

#[derive(Default)]
pub(super) struct GlobalDefs {
    pub vrrp: VrrpDefaults,
    /// The IPv4 and IPv6 multicast groups for adverts.
    pub groups: (Option<IpAddr>, Option<IpAddr>),
    pub startup_delay_ms: u32,
    pub vmac_prefix: Option<String>,
    pub default_interface: Option<String>,
    pub timeouts: Option<Timeouts>,
    pub sync: Option<SyncDaemonDraft>,
    /// `nftables_ipvs`
    pub has_nftables_ipvs: bool,
    /// The path of the CA certificate from the `SSL` block.
    pub authority: Option<String>,
    certificate: Option<String>,
    key: Option<String>,
}

/// Settings that can be set for one instance, or for all instances in `global_defs`. In `global_defs`, most of their keywords have
/// the prefix `vrrp_`.
#[derive(Clone, Default)]
pub(super) struct VrrpDefaults {
    pub announcements: GarpSettings,
    pub version: Option<u8>,
    pub down_adverts: Option<u8>,
    pub is_strict: bool,
    pub checks_source: bool,
    pub skips_address_check: bool,
    pub checksum_as_v2: bool,
    pub ignores_lower_priority: bool,
    pub replies_to_higher_prio: bool,
}

/// `lvs_sync_daemon`
pub(super) struct SyncDaemonDraft {
    pub location: SourceLocation,
    pub interface: String,
    pub instance: Option<String>,
    id: Option<u8>,
    address: SocketAddr,
    ttl: u8,
    bytes_max: u16,
}

impl AsMut<VrrpDefaults> for GlobalDefs {
    fn as_mut(&mut self) -> &mut VrrpDefaults {
        &mut self.vrrp
    }
}

/// Keywords common to `global_defs` and `vrrp_instance`.
pub(super) trait HasVrrpDefaults: AsMut<VrrpDefaults> + Sized + 'static {
    const DEFAULTS: Keywords<Self> = &[
        ("vrrp_version version", Set(|t, a| a.number(2..=3).map(|n| t.as_mut().version = Some(n)))),
        ("vrrp_strict strict_mode", Set(|t, a| a.parse_bool().map(|on| t.as_mut().is_strict = on))),
        (
            "vrrp_down_timer_adverts down_timer_adverts",
            Set(|t, a| a.number(1..=100).map(|n| t.as_mut().down_adverts = Some(n))),
        ),
        (
            "vrrp_check_unicast_src check_unicast_src",
            Set(|t, a| a.parse_bool().map(|on| t.as_mut().checks_source = on)),
        ),
        (
            "vrrp_skip_check_adv_addr skip_check_adv_addr",
            Set(|t, a| a.parse_bool().map(|on| t.as_mut().skips_address_check = on)),
        ),
        ("v3_checksum_as_v2", Set(|t, a| a.parse_bool().map(|on| t.as_mut().checksum_as_v2 = on))),
        (
            "vrrp_lower_prio_no_advert lower_prio_no_advert",
            Set(|t, a| a.parse_bool().map(|on| t.as_mut().ignores_lower_priority = on)),
        ),
        (
            "vrrp_higher_prio_send_advert higher_prio_send_advert",
            Set(|t, a| a.parse_bool().map(|on| t.as_mut().replies_to_higher_prio = on)),
        ),
        (
            "vrrp_garp_master_delay garp_master_delay",
            Set(|t, a| a.seconds(0).map(|ms| garp(t).delay_ms = ms)),
        ),
        (
            "vrrp_garp_master_repeat garp_master_repeat",
            Set(|t, a| repeats(a).map(|n| garp(t).repeat = n.max(1))),
        ),
        (
            "vrrp_garp_master_refresh garp_master_refresh",
            Set(|t, a| a.seconds(0).map(|ms| garp(t).refresh_ms = ms)),
        ),
        (
            "vrrp_garp_master_refresh_repeat garp_master_refresh_repeat",
            Set(|t, a| repeats(a).map(|n| garp(t).refresh_repeat = n.max(1))),
        ),
        (
            "vrrp_garp_lower_prio_delay garp_lower_prio_delay",
            Set(|t, a| a.seconds(0).map(|ms| garp(t).lower_delay_ms = Some(ms))),
        ),
        (
            "vrrp_garp_lower_prio_repeat garp_lower_prio_repeat",
            Set(|t, a| repeats(a).map(|n| garp(t).lower_repeat = Some(n))),
        ),
        ("vrrp_garp_extra_if garp_extra_if vrrp_vmac_garp_intvl vmac_garp_intvl", Skip(GARP_PACING_NOTICE)),
        ("vrrp_notify_priority_changes notify_priority_changes", Skip(FIFO_NOTICE)),
        (
            "vrrp_owner_ignore_adverts owner_ignore_adverts",
            Skip("an address owner never yields to a lower priority"),
        ),
        ("linkbeat_use_polling", Skip(LINKS_NOTICE)),
    ];
}

impl HasVrrpDefaults for GlobalDefs {}

fn garp(into: &mut impl AsMut<VrrpDefaults>) -> &mut GarpSettings {
    &mut into.as_mut().announcements
}

fn repeats(args: &mut KeywordArgs<'_>) -> Result<u32> {
    args.number(0..=COUNT_MAX / 1000)
}

pub(super) const TABLE: KeywordTable<GlobalDefs> =
    KeywordTable { name: "global_defs", parts: &[KEYWORDS, GlobalDefs::DEFAULTS, OTHER_KEYWORDS] };

const KEYWORDS: Keywords<GlobalDefs> = &[
    // keepalived uses the router ID only for mail and SNMP. Plinth ignores the keyword without a notice, because every file sets it.
    (
        "router_id lvs_id",
        Set(|_, a| {
            a.maybe(|_| Some(()));
            a.drop_rest();
            Ok(())
        }),
    ),
    ("include_check", Set(include_check)),
    (
        "script_user",
        Set(|_, a| {
            a.user().map(|user_and_group| {
                (a.parser.script_defaults.user, a.parser.script_defaults.group) = user_and_group;
            })
        }),
    ),
    (
        "enable_script_security",
        Set(|_, a| a.parse_bool().map(|on| a.parser.script_defaults.requires_secure_path = on)),
    ),
    ("vrrp_mcast_group4", Set(|g, a| group(a, true).map(|ip| g.groups.0 = Some(ip)))),
    ("vrrp_mcast_group6", Set(|g, a| group(a, false).map(|ip| g.groups.1 = Some(ip)))),
    (
        "vrrp_startup_delay",
        Set(|g, a| a.seconds(0).map(|ms| g.startup_delay_ms = g.startup_delay_ms.max(ms))),
    ),
    ("vrrp_delay_after_boot", Set(delay_after_boot)),
    ("vrrp_min_garp", Set(min_garp)),
    ("vmac_prefix", Set(|g, a| a.parse(value::interface).map(|name| g.vmac_prefix = Some(name)))),
    ("default_interface", Set(|g, a| a.parse(value::interface).map(|name| g.default_interface = Some(name)))),
    ("lvs_timeouts", Set(timeouts)),
    ("lvs_sync_daemon", Set(|g, a| SyncDaemonDraft::read(a).map(|sync| g.sync = Some(sync)))),
    ("nftables_ipvs", Set(parse_nftables_ipvs)),
];

const OTHER_KEYWORDS: Keywords<GlobalDefs> = &[
    (
        "startup_script shutdown_script",
        Reject(
            "run the script from ExecStartPre= or ExecStopPost= in a drop-in for the daemon's systemd unit",
        ),
    ),
    (
        "notify_fifo notify_fifo_script vrrp_notify_fifo vrrp_notify_fifo_script lvs_notify_fifo lvs_notify_fifo_script",
        Reject("use notify, notify_up and notify_down, or read `plinth lvs watch --json`"),
    ),
    ("reload_time_file reload_repeat", Reject("run `plinth lvs reload` from a timer")),
    (
        "notification_email notification_email_from smtp_server smtp_helo_name smtp_connect_timeout smtp_alert smtp_alert_vrrp \
         smtp_alert_checker no_email_faults no_checker_emails",
        Skip(MAIL_NOTICE),
    ),
    (
        "snmp_socket enable_traps enable_snmp_vrrp enable_snmp_keepalived enable_snmp_rfc enable_snmp_rfcv2 enable_snmp_rfcv3 \
         enable_snmp_checker snmp_vs_stats_update_interval snmp_rs_stats_update_interval enable_dbus dbus_service_name \
         dbus_no_interface_name",
        Skip(SNMP_NOTICE),
    ),
    (
        "process_names process_name vrrp_process_name checker_process_name lvs_process_name bfd_process_name use_symlink_paths \
         max_auto_priority min_auto_priority_delay vrrp_priority vrrp_no_swap vrrp_rt_priority vrrp_cpu_affinity vrrp_rlimit_rttime \
         vrrp_rlimit_rtime checker_priority checker_no_swap checker_rt_priority checker_cpu_affinity checker_rlimit_rttime \
         checker_rlimit_rtime bfd_priority bfd_no_swap bfd_rt_priority bfd_cpu_affinity bfd_rlimit_rttime bfd_rlimit_rtime \
         vrrp_netlink_cmd_rcv_bufs vrrp_netlink_cmd_rcv_bufs_force vrrp_netlink_monitor_rcv_bufs vrrp_netlink_monitor_rcv_bufs_force \
         process_monitor_rcv_bufs process_monitor_rcv_bufs_force lvs_netlink_cmd_rcv_bufs lvs_netlink_cmd_rcv_bufs_force \
         lvs_netlink_monitor_rcv_bufs lvs_netlink_monitor_rcv_bufs_force vrrp_rx_bufs_policy vrrp_rx_bufs_multiplier umask \
         reload_check_config reload_file config_save_dir tmp_config_directory data_use_instance json_version iproute_usr_dir \
         iproute_etc_dir state_dump_file stats_dump_file json_dump_file state_file_location stats_file_location json_file_location \
         startup_script_timeout shutdown_script_timeout vmac_addr_prefix",
        Skip(PROCESS_NOTICE),
    ),
    (
        "vrrp_iptables vrrp_ipsets nftables nftables_priority nftables_counters nftables_ifindex nftables_ipvs_priority \
         nftables_ipvs_start_fwmark disable_local_igmp",
        Skip("Plinth's VRRP needs no firewall rules"),
    ),
    ("vrrp_garp_interval vrrp_gna_interval", Skip(GARP_PACING_NOTICE)),
    ("dynamic_interfaces", Skip(LINKS_NOTICE)),
    ("checker_log_all_failures log_unknown_vrids", Skip(LOG_NOTICE)),
    ("fifo_write_vrrp_states_on_reload rs_init_notifies", Skip(FIFO_NOTICE)),
    ("set_supplementary_groups", Skip("scripts run without supplementary groups")),
    ("random_seed", Skip("${_RANDOM} is seeded from the host name")),
    (
        "lvs_flush lvs_flush_on_stop lvs_flush_onstop",
        Skip("the table outlives the daemon, and a reload removes whatever is no longer in a file"),
    ),
];

pub(super) fn group(args: &mut KeywordArgs<'_>, is_v4: bool) -> Result<IpAddr> {
    match args.ip()? {
        ip if ip.is_multicast() && ip.is_ipv4() == is_v4 => Ok(ip),
        ip => Err(args.error(format!("{ip} is not an IPv{} multicast group", if is_v4 { 4 } else { 6 }))),
    }
}

/// Only validates the arguments, because the preprocessor has already applied the keyword.
fn include_check(_: &mut GlobalDefs, args: &mut KeywordArgs<'_>) -> Result {
    let kinds = [("readable", ()), ("match", ()), ("wildcard_match", ()), ("brace_match", ())];
    while args.has_more() {
        args.parse(|kind| value::choice(kind.trim_start_matches(['+', '-']), &kinds))?;
    }
    Ok(())
}

fn delay_after_boot(global: &mut GlobalDefs, args: &mut KeywordArgs<'_>) -> Result {
    global.startup_delay_ms = global.startup_delay_ms.max(args.seconds(0)?);
    args.notice(
        "Plinth measures vrrp_delay_after_boot from the start of the instance, like vrrp_startup_delay",
    );
    Ok(())
}

fn min_garp(global: &mut GlobalDefs, args: &mut KeywordArgs<'_>) -> Result {
    if args.parse_bool()? {
        global.vrrp.announcements.repeat = 1;
        global.vrrp.announcements.delay_ms = 0;
    }
    Ok(())
}

fn parse_nftables_ipvs(global: &mut GlobalDefs, args: &mut KeywordArgs<'_>) -> Result {
    global.has_nftables_ipvs = true;
    args.skip("each address of a virtual_server_group is a separate service")
}

fn timeouts(global: &mut GlobalDefs, args: &mut KeywordArgs<'_>) -> Result {
    let timeouts = global.timeouts.get_or_insert(Timeouts { tcp: 0, tcp_fin: 0, udp: 0 });
    loop {
        let timeout = match args.choice(&[("tcp", 0), ("tcpfin", 1), ("udp", 2)])? {
            0 => &mut timeouts.tcp,
            1 => &mut timeouts.tcp_fin,
            _ => &mut timeouts.udp,
        };

        *timeout = args.number(0..=SECONDS_MAX)?;
        if !args.has_more() {
            return Ok(());
        }
    }
}

impl SyncDaemonDraft {
    pub fn read(args: &mut KeywordArgs<'_>) -> Result<SyncDaemonDraft> {
        let location = args.location();
        let interface = args.parse(value::interface)?;
        let mut sync = SyncDaemonDraft {
            location,
            interface,
            instance: None,
            id: None,
            address: IPVS_SYNC_GROUP,
            ttl: 1,
            bytes_max: 0,
        };

        while args.has_more() {
            match args.one_of(&["inst", "id", "maxlen", "port", "ttl", "group"]) {
                Some("maxlen") => sync.bytes_max = args.number(1..=65_507)?,
                Some("port") => sync.address.set_port(args.number(1..=u16::MAX)?),
                Some("ttl") => sync.ttl = args.number(1..=255)?,
                Some("group") => match args.ip()? {
                    ip if ip.is_multicast() => sync.address.set_ip(ip),
                    ip => return Err(args.error(format!("{ip} is not a multicast group"))),
                },
                Some("inst") => sync.instance = Some(args.text()?),
                // Old files give the instance and the ID without their keywords.
                None if sync.instance.is_none() => sync.instance = Some(args.text()?),
                _ => sync.id = Some(args.number(0..=255)?),
            }
        }

        Ok(sync)
    }

    pub fn settings(self, config: &vrrp::VrrpConfig) -> Result<SyncSettings> {
        let id_of = |name: &String| {
            let instance = config.instances.iter().find(|instance| instance.name == *name);
            instance
                .map(|instance| instance.id)
                .ok_or_else(|| self.location.error(format!("vrrp_instance {name} is not defined")))
        };

        let id = self.id.or(self.instance.as_ref().map(id_of).transpose()?).unwrap_or(0);
        let transport =
            SyncTransport::Group { interface: self.interface, address: self.address, ttl: self.ttl };
        Ok(SyncSettings { id, transport, bytes_max: self.bytes_max })
    }
}

pub(super) const SSL: KeywordTable<GlobalDefs> = KeywordTable {
    name: "SSL",
    parts: &[&[
        ("ca", Set(authority)),
        ("certificate", Set(|g, a| pem_path(a, "CERTIFICATE").map(|path| g.certificate = Some(path)))),
        ("key", Set(|g, a| pem_path(a, "PRIVATE KEY").map(|path| g.key = Some(path)))),
        ("password", Skip("the key must be stored without a password")),
    ]],
};

fn authority(global: &mut GlobalDefs, args: &mut KeywordArgs<'_>) -> Result {
    global.authority = Some(pem_path(args, "CERTIFICATE")?);
    args.notice("unlike in keepalived, SSL_GET fails if the server's certificate is not signed by this ca");
    Ok(())
}

/// Parses the path of a PEM file, and checks that the file has a section whose label ends in `label`.
fn pem_path(args: &mut KeywordArgs<'_>, label: &str) -> Result<String> {
    let path = args.text()?;
    let reason = match source_text::read(&path, args.files) {
        _ if !path.starts_with('/') => "expected an absolute path".into(),
        Ok(Some(text)) if label != "CERTIFICATE" && text.contains("ENCRYPTED") => {
            "the key is encrypted; store it without a password (openssl pkey), readable only by root".into()
        }
        Ok(Some(text)) if text.contains(&format!("{label}-----")) => return Ok(path),
        Ok(Some(_)) => format!("no PEM-encoded {label} found"),
        Ok(None) => "no such file".into(),
        Err(error) => error.to_string(),
    };

    Err(args.error(format!("{path}: {reason}")))
}

impl GlobalDefs {
    /// Returns the TLS settings from the `SSL` block.
    pub fn tls(&self) -> Tls {
        let identity =
            self.certificate.clone().map(|chain| (chain.clone(), self.key.clone().unwrap_or(chain)));
        Tls { name: None, authority: self.authority.clone(), identity }
    }
}
