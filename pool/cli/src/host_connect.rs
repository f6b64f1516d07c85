//! `plinth host connect`, which runs on a host, and the hint that prints it on a storage node.

mod nvme_host;

use std::io::{BufRead, IsTerminal, Read};
use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use base::Root;
use clap::Args;
use initiator_cli::connect::{self, Account, Chap, ConnectReport, ConnectRequest, Portal, Target};
use pool_catalog::api::{HostView, Outcome};
use pool_catalog::{ErrorKind, Transport, names};
use tool::{Table, Terminal, size};

use self::nvme_host::{NvmeRequest, NvmeTarget};
use crate::session::{PROBLEM_EXIT_CODE, Session};

const SECRET_LINE_BYTES_MAX: u64 = 1024;
const PORTALS_MAX: usize = 64;

#[derive(Debug, Args)]
pub struct ConnectArguments {
    /// This host's name in the pools, which is its CHAP user
    name: Option<String>,
    /// Fail unless this host has this initiator name; can be repeated to allow several
    #[arg(long, value_name = "IQN")]
    initiator: Vec<String>,
    /// Fail if this host has another NQN; can be repeated to allow several. A host without an NQN gets this one
    #[arg(long, value_parser = nqn, conflicts_with = "initiator")]
    nqn: Vec<String>,
    /// A pool's iSCSI target or NVMe subsystem, and all of its portals; can be repeated [default: those that are already connected]
    #[arg(long, value_name = "IQN|NQN@ADDRESS:PORT,...", value_parser = target)]
    target: Vec<PoolTarget>,
    /// Read the host's secret from the first line of standard input [default: keep the stored one]
    #[arg(long, requires = "name")]
    secret_stdin: bool,
    /// Log in without CHAP or DH-HMAC-CHAP
    #[arg(long, conflicts_with = "secret_stdin")]
    no_chap: bool,
    /// Disconnect from an NVMe subsystem, or from some of its portals, now and at boot
    #[arg(long, value_name = "NQN[@ADDRESS:PORT,...]", value_parser = forgotten_target)]
    #[arg(conflicts_with_all = ["name", "initiator", "nqn", "target", "no_chap"])]
    forget: Option<NvmeTarget>,
    /// Keep running, and connect the saved NVMe portals whenever one is missing. The unit plinth-nvme does this
    #[arg(long, conflicts_with_all = ["name", "initiator", "nqn", "target", "no_chap", "forget"])]
    watch: bool,
}

/// An iSCSI target or an NVMe subsystem.
#[derive(Clone, Debug)]
struct PoolTarget {
    name: String,
    portals: Vec<SocketAddr>,
}

impl PoolTarget {
    fn to_iscsi(&self) -> Target {
        let portal = |address: &SocketAddr| Portal { host: address.ip().to_string(), port: address.port() };
        Target { name: self.name.clone(), portals: self.portals.iter().map(portal).collect() }
    }

    /// The kernel compares NQNs exactly, and those of pools are in lowercase.
    fn to_nvme(&self) -> NvmeTarget {
        NvmeTarget { nqn: self.name.to_ascii_lowercase(), portals: self.portals.iter().copied().collect() }
    }
}

fn nqn(text: &str) -> Result<String, String> {
    if Transport::of(text) != Transport::Nvme {
        return Err("expected a name that starts with \"nqn.\"".to_owned());
    }

    names::initiator(text).map_err(|error| error.message)
}

fn target(text: &str) -> Result<PoolTarget, String> {
    let expected =
        || "expected a target and its portals, such as iqn.2001-04.com.example:tank@10.0.0.5:3260".to_owned();
    let (name, addresses) = text.split_once('@').ok_or_else(expected)?;
    match Transport::of(name) {
        Transport::Iscsi => names::check_target(name).map_err(|error| error.message)?,
        Transport::Nvme => nqn(name).map(drop)?,
    }

    let mut portals = Vec::new();
    for address in addresses.split(',') {
        let portal: SocketAddr = address.parse().map_err(|_| expected())?;

        if !portals.contains(&portal) {
            portals.push(portal);
        }
        if portals.len() > PORTALS_MAX {
            return Err(format!("a target has at most {PORTALS_MAX} portals"));
        }
    }

    Ok(PoolTarget { name: name.to_owned(), portals })
}

fn forgotten_target(text: &str) -> Result<NvmeTarget, String> {
    let Some((name, _)) = text.split_once('@') else {
        return Ok(PoolTarget { name: nqn(text)?, portals: Vec::new() }.to_nvme());
    };

    nqn(name).and_then(|_| target(text)).map(|target| target.to_nvme())
}

impl ConnectArguments {
    fn chap(&self, input: &mut dyn BufRead) -> Result<Chap> {
        let Some(user) = self.name.clone().filter(|_| self.secret_stdin) else {
            return Ok(if self.no_chap { Chap::None } else { Chap::Stored(self.name.clone()) });
        };

        let mut line = String::new();
        Read::take(input, SECRET_LINE_BYTES_MAX).read_line(&mut line).context("cannot read the secret")?;

        let secret = base::text::decode(line.as_bytes()).text.trim().to_owned();
        if secret.is_empty() {
            return Err(ErrorKind::Invalid.error("standard input has no secret").into());
        }
        Ok(Chap::Account(Account { user, secret }))
    }

    /// The transports that the command is for. A machine can be two hosts, one for each.
    fn transports(&self, root: &Root, chap: &Chap) -> Result<Vec<Transport>> {
        let targets = self.target.iter().map(|target| Transport::of(&target.name));
        let mut named = Vec::from_iter(targets);
        named.extend((!self.initiator.is_empty()).then_some(Transport::Iscsi));
        named.extend((!self.nqn.is_empty()).then_some(Transport::Nvme));
        named.dedup();

        match named.len() {
            0 => {}
            1 => return Ok(named),
            _ => {
                return Err(ErrorKind::Invalid
                    .error("a host has either iSCSI names or NQNs; use one command for each")
                    .into());
            }
        }

        let saved = nvme_host::saved(root)?;
        if !saved.0.iter().any(|subsystem| nvme_host::is_for(self.name.as_deref(), subsystem)) {
            return Ok(vec![Transport::Iscsi]);
        }
        if !connect::has_targets(root)? {
            return Ok(vec![Transport::Nvme]);
        }

        Ok(match (chap, &self.name) {
            (Chap::Account(account), _) if nvme::Key::parse(&account.secret).is_err() => {
                vec![Transport::Iscsi]
            }
            (_, Some(_)) => vec![Transport::Nvme],
            (_, None) => vec![Transport::Iscsi, Transport::Nvme],
        })
    }

    fn connect(&self, t: &Terminal<'_>, chap: Chap, progress: &dyn Fn(String)) -> Result<ConnectReport> {
        let transports = self.transports(&t.root, &chap)?;
        let mut report = ConnectReport::default();

        if transports.contains(&Transport::Nvme) {
            let targets = Vec::from_iter(self.target.iter().map(PoolTarget::to_nvme));
            let request =
                NvmeRequest { host: self.name.as_deref(), nqns: &self.nqn, targets: &targets, chap: &chap };
            report = nvme_host::connect(t, &request, progress)?;
        }

        if transports.contains(&Transport::Iscsi) {
            let request = ConnectRequest {
                initiator_names: self.initiator.clone(),
                targets: self.target.iter().map(PoolTarget::to_iscsi).collect(),
                chap,
                needs_own_initiator: false,
            };

            let iscsi = connect::connect(t, &request, progress)?;
            report.initiator = iscsi.initiator;
            report.disks.extend(iscsi.disks);
            report.problems.extend(iscsi.problems);
        }

        Ok(report)
    }

    pub fn run(self, session: &mut Session<'_, '_>) -> Result<()> {
        if session.client.is_remote() {
            return Err(ErrorKind::Invalid
                .error("`plinth host connect` sets up this host, and does not use --api")
                .into());
        }

        if self.watch {
            nvme_host::watch(&session.t.root);
        }
        if let Some(target) = &self.forget {
            nvme_host::forget(&session.t.root, target)?;
            return session.show(&Outcome { changed: true }, |_| "Disconnected.".to_owned());
        }

        let chap = self.chap(&mut *session.t.input)?;
        let shows_progress = !session.json && std::io::stderr().is_terminal();
        let report = self.connect(session.t, chap, &|step| {
            if shows_progress {
                tool::output::print_stderr(format_args!("{step}\n"));
            }
        })?;

        for problem in &report.problems {
            session.warn(problem);
            session.exit_code = PROBLEM_EXIT_CODE;
        }

        session.show(&report, |report| {
            if report.disks.is_empty() {
                return "This host sees no volume yet. Map one to it, and run `plinth host connect` again."
                    .to_owned();
            }

            let mut table = Table::new(["DEVICE", "SIZE", "PATHS", "LUN", "TARGET"]);
            table.extend(report.disks.iter().map(|disk| {
                let size = size::text(disk.size_bytes);
                [disk.device.clone(), size, disk.paths.to_string(), disk.lun.to_string(), disk.target.clone()]
            }));
            table.to_string()
        })
    }
}

/// The paragraph that says how to connect `host`. It is empty while none of the host's pools is online.
pub fn hint(session: &mut Session<'_, '_>, host: &HostView) -> String {
    match session.client.without_retries().host_connect_command(host) {
        Ok(Some(command)) => {
            format!("\n\nTo connect a Linux host that has Plinth, run on it as root:\n    {command}")
        }
        Ok(None) => String::new(),
        Err(error) => {
            session.warn(&format!("cannot tell how to connect: {error}"));
            String::new()
        }
    }
}
