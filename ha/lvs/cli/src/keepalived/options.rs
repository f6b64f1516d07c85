//! The command line of `keepalived`.

use std::path::PathBuf;

use clap::Parser;
use lvs_core::model::desired::{KeepalivedOptions, KeepalivedPart};

/// Run the virtual routers and virtual servers of a keepalived.conf until this process is stopped
///
/// plinthd runs them if it is in the same network namespace. Otherwise, this process runs the virtual routers itself, and rejects
/// virtual servers. SIGHUP reloads the file, and SIGTERM releases the virtual addresses.
#[derive(Debug, Parser)]
#[command(
    name = "keepalived",
    disable_version_flag = true,
    args_override_self = true,
    infer_long_args = true
)]
pub struct KeepalivedArgs {
    /// Use this file instead of /etc/keepalived/keepalived.conf
    #[arg(short = 'f', long, value_name = "FILE")]
    pub use_file: Option<PathBuf>,
    /// Check the file and exit; write the messages to LOG_FILE instead of standard error
    #[arg(short = 't', long, value_name = "LOG_FILE", num_args = 0..=1, require_equals = true)]
    pub config_test: Option<Option<PathBuf>>,
    /// Run only the virtual routers
    #[arg(short = 'P', long)]
    vrrp: bool,
    /// Run only the virtual servers and their health checks
    #[arg(short = 'C', long)]
    check: bool,
    /// Compare the file's @ conditions with ID instead of the host name
    #[arg(short = 'i', long, value_name = "ID")]
    config_id: Option<String>,
    /// Run in this network namespace; overrides net_namespace
    #[arg(short = 's', long, value_name = "NAME")]
    pub namespace: Option<String>,
    /// Stay in the foreground, and log to standard error
    #[arg(short = 'n', long)]
    pub dont_fork: bool,
    /// Log to standard error; needs --dont-fork
    #[arg(short = 'l', long)]
    log_console: bool,
    /// Do not log to syslog; needs --dont-fork
    #[arg(short = 'G', long)]
    no_syslog: bool,
    /// Log this process's debug messages
    #[arg(short = 'D', long)]
    pub log_detail: bool,
    /// Use this pid file instead of /run/keepalived.pid
    #[arg(short = 'p', long, value_name = "FILE")]
    pub pid: Option<PathBuf>,
    /// Also write the process ID to this file, as that of the VRRP process
    #[arg(short = 'r', long = "vrrp_pid", value_name = "FILE")]
    pub vrrp_pid: Option<PathBuf>,
    /// Also write the process ID to this file, as that of the checker process
    #[arg(short = 'c', long = "checkers_pid", value_name = "FILE")]
    pub checkers_pid: Option<PathBuf>,
    /// Print the number of the signal for STOP, RELOAD, DATA, STATS, STATS_CLEAR or JSON
    #[arg(long, value_name = "SIGFUNC")]
    pub signum: Option<String>,
    /// Print the version
    #[arg(short = 'v', long)]
    pub version: bool,
    /// Do not run BFD, which Plinth never runs
    #[arg(short = 'B', long = "no_bfd")]
    _no_bfd: bool,
    /// No effect; messages use the facility daemon
    #[arg(short = 'S', long, value_name = "FACILITY")]
    log_facility: Option<String>,
    /// No effect; use `plinth lvs status`
    #[arg(short = 'd', long)]
    dump_conf: bool,
    /// No effect; leftover addresses are always removed
    #[arg(short = 'X', long)]
    release_vips: bool,
    /// No effect; there are no child processes
    #[arg(short = 'R', long)]
    dont_respawn: bool,
    /// No effect; there are no child processes
    #[arg(long)]
    all: bool,
    /// No effect; there is no BFD process
    #[arg(short = 'b', long = "bfd_pid", value_name = "FILE")]
    bfd_pid: Option<PathBuf>,
    /// No effect; use `ip monitor address`
    #[arg(short = 'a', long)]
    address_monitoring: bool,
    /// No effect; use plinthd's metrics
    #[arg(short = 'x', long)]
    snmp: bool,
    /// No effect; use plinthd's metrics
    #[arg(short = 'A', long, value_name = "FILE")]
    snmp_agent_socket: Option<String>,
    #[arg(short = 'V', long, hide = true)]
    dont_release_vrrp: bool,
    #[arg(short = 'I', long, hide = true)]
    dont_release_ipvs: bool,
}

impl KeepalivedArgs {
    /// The options that affect how the file is read. As in keepalived, `-P` and `-C` together select the whole file.
    pub fn file_options(&self) -> KeepalivedOptions {
        let only = match (self.vrrp, self.check) {
            (true, false) => Some(KeepalivedPart::Vrrp),
            (false, true) => Some(KeepalivedPart::VirtualServers),
            _ => None,
        };
        KeepalivedOptions { config_id: self.config_id.clone(), only }
    }

    /// Describes the first option that Plinth cannot honor and that would affect traffic.
    pub fn unsupported(&self) -> Option<&'static str> {
        if self.dont_release_vrrp {
            Some("--dont-release-vrrp is not supported: the virtual addresses expire unless they are renewed")
        } else if self.dont_release_ipvs {
            Some(
                "--dont-release-ipvs is not supported: load the file with `plinth lvs use` to keep its services permanently",
            )
        } else {
            None
        }
    }

    /// Returns a notice for each option that has no effect.
    pub fn notices(&self) -> Vec<String> {
        let without_effect = [
            (self.log_console && !self.dont_fork, "--log-console", "it needs --dont-fork"),
            (self.no_syslog && !self.dont_fork, "--no-syslog", "it needs --dont-fork"),
            (self.log_facility.is_some(), "--log-facility", "messages use the facility daemon"),
            (self.dump_conf, "--dump-conf", "use `plinth lvs status`"),
            (self.release_vips, "--release-vips", "leftover addresses are always removed"),
            (self.dont_respawn, "--dont-respawn", "there are no child processes"),
            (self.all, "--all", "there are no child processes"),
            (self.bfd_pid.is_some(), "--bfd_pid", "there is no BFD process"),
            (self.address_monitoring, "--address-monitoring", "use `ip monitor address`"),
            (self.snmp, "--snmp", "use plinthd's metrics"),
            (self.snmp_agent_socket.is_some(), "--snmp-agent-socket", "use plinthd's metrics"),
        ];

        let given = without_effect.into_iter().filter(|(is_given, ..)| *is_given);
        given.map(|(_, option, reason)| format!("{option} has no effect: {reason}")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> KeepalivedArgs {
        KeepalivedArgs::try_parse_from(line.split(' ')).unwrap()
    }

    #[test]
    fn command_lines_of_neutron_and_octavia_are_accepted() {
        let neutron = parse("keepalived -P -f /r/keepalived.conf -p /r.pid -r /r.pid-vrrp -D");
        assert_eq!(neutron.file_options().only, Some(KeepalivedPart::Vrrp));
        assert_eq!((neutron.notices(), neutron.vrrp_pid), (Vec::new(), Some("/r.pid-vrrp".into())));

        let octavia =
            parse("keepalived --log-facility=1 -f /l.conf -p /l.pid -r /l.vrrp.pid -c /l.check.pid");
        assert_eq!(octavia.file_options(), KeepalivedOptions::default());
        assert_eq!(octavia.notices(), ["--log-facility has no effect: messages use the facility daemon"]);
    }

    #[test]
    fn config_test_takes_a_log_file_only_after_an_equals_sign() {
        assert_eq!(parse("keepalived -t -f /a").config_test, Some(None));
        assert_eq!(parse("keepalived -tf /a").use_file, Some("/a".into()));
        assert_eq!(parse("keepalived --config-test=/log").config_test, Some(Some("/log".into())));
    }

    #[test]
    fn options_that_would_leave_addresses_or_services_behind_are_rejected() {
        assert!(parse("keepalived -nlV").unsupported().is_some());
        assert!(parse("keepalived --dont-release-ipvs").unsupported().is_some());
        assert_eq!(parse("keepalived -n -n -l -D").unsupported(), None);
    }
}
