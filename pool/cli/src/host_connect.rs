//! `plinth host connect`, which runs on a host, and the hint that prints it on a storage node.

use std::io::{BufRead, IsTerminal, Read};
use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use clap::Args;
use initiator_cli::connect::{Account, Chap, ConnectRequest, Portal, Target, connect};
use pool_catalog::api::HostView;
use pool_catalog::{ErrorKind, names};
use tool::{Table, size};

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
    /// A pool's target and all of its portals; can be repeated [default: the targets that are already connected]
    #[arg(long, value_name = "IQN@ADDRESS:PORT,...", value_parser = target)]
    target: Vec<Target>,
    /// Read the CHAP secret from the first line of standard input [default: keep the stored one]
    #[arg(long, requires = "name")]
    secret_stdin: bool,
    /// Log in without CHAP
    #[arg(long, conflicts_with = "secret_stdin")]
    no_chap: bool,
}

fn target(text: &str) -> Result<Target, String> {
    let expected =
        || "expected a target and its portals, such as iqn.2001-04.com.example:tank@10.0.0.5:3260".to_owned();
    let (name, addresses) = text.split_once('@').ok_or_else(expected)?;
    names::check_target(name).map_err(|error| error.message)?;

    let mut portals = Vec::new();
    for address in addresses.split(',') {
        let address: SocketAddr = address.parse().map_err(|_| expected())?;
        let portal = Portal { host: address.ip().to_string(), port: address.port() };

        if !portals.contains(&portal) {
            portals.push(portal);
        }
        if portals.len() > PORTALS_MAX {
            return Err(format!("a target has at most {PORTALS_MAX} portals"));
        }
    }

    Ok(Target { name: name.to_owned(), portals })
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

    pub fn run(self, session: &mut Session<'_, '_>) -> Result<()> {
        if session.client.is_remote() {
            return Err(ErrorKind::Invalid
                .error("`plinth host connect` sets up this host, and does not use --api")
                .into());
        }

        let chap = self.chap(&mut *session.t.input)?;
        let request = ConnectRequest {
            initiator_names: self.initiator,
            targets: self.target,
            chap,
            needs_own_initiator: false,
        };

        let shows_progress = !session.json && std::io::stderr().is_terminal();
        let report = connect(session.t, &request, &|step| {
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
