//! `ocf:heartbeat:portblock`: drops the packets for a service's ports while the service starts or stops.
//!
//! With iptables, the rule is the same as the stock script's, so either can remove the other's rule. Without iptables, each rule
//! has its own nftables table.

use std::net::IpAddr;
use std::time::Instant;

use ha_conf::rm::Operation;
use ha_services::manager::agent::{AgentCall, AgentOutcome, OcfCode};
use linux::interfaces;

use crate::agents::environment::{AgentEnvironment, ProgramExit, run_to_exit};
use crate::agents::parameters::{StepResult, config_error, error, nonempty_parameter, required};
use crate::agents::scripts::service;
use crate::agents::start_marker::StartMarker;

/// The limit of iptables' multiport match, in which a range counts twice.
const PORTS_MAX: usize = 15;

#[derive(Clone, Copy)]
enum Chain {
    Input,
    Output,
}

/// The validated parameters of a resource.
struct PortBlock<'a> {
    environment: &'a AgentEnvironment,
    call: &'a AgentCall,
    deadline: Instant,
    protocol: &'a str,
    ports: &'a str,
    address: &'a str,
    chains: &'static [Chain],
    /// Whether a start blocks the ports. Otherwise, a stop does.
    blocks_on_start: bool,
}

pub fn run(environment: &AgentEnvironment, call: &AgentCall, deadline: Instant) -> StepResult {
    let is_started = StartMarker::of(&environment.root, call).is();
    let agent = match PortBlock::of(environment, call, deadline) {
        Ok(agent) => agent,
        // With invalid parameters, the resource can never have been started.
        Err(_) if call.operation == Operation::Stop => return service(environment, call),
        Err(reason) => return Err(reason),
    };

    match call.operation {
        Operation::Start => agent.set_blocked(agent.blocks_on_start)?,
        Operation::Stop if agent.blocks_on_start || is_started => {
            agent.set_blocked(!agent.blocks_on_start)?;
        }
        // Without a rule, the marker decides, because the `unblock` resource removes the rule of the `block` resource.
        Operation::Monitor if agent.is_blocked()? => {
            return Ok(AgentOutcome::of(if agent.blocks_on_start {
                OcfCode::Ok
            } else {
                OcfCode::NotRunning
            }));
        }
        _ => {}
    }

    service(environment, call)
}

fn is_network(text: &str) -> bool {
    let (address, prefix) = text.split_once('/').unwrap_or((text, "0"));
    address.parse().is_ok_and(|ip: IpAddr| prefix.parse().is_ok_and(|bits: u8| bits <= interfaces::bits(ip)))
}

fn is_port_list(text: &str) -> bool {
    let is_port = |port: &str| port.bytes().all(|b| b.is_ascii_digit()) && port.parse::<u16>().is_ok();
    text.split([',', ':']).count() <= PORTS_MAX
        && text.split(',').all(|range| range.splitn(2, ':').all(is_port))
}

impl<'a> PortBlock<'a> {
    fn of(environment: &'a AgentEnvironment, call: &'a AgentCall, deadline: Instant) -> StepResult<Self> {
        let invalid = |name: &str, value: &str, expected: &str| {
            Err(config_error(format!("invalid {name} '{value}': expected {expected}")))
        };
        let protocol = required(call, "protocol")?;
        let ports = required(call, "portno")?;
        let address = nonempty_parameter(call, "ip").unwrap_or("0.0.0.0/0");

        if !matches!(protocol, "tcp" | "udp") {
            return invalid("protocol", protocol, "tcp or udp");
        }
        if !is_port_list(ports) {
            return invalid("portno", ports, "up to 15 ports, such as 3260 or 137:139,445");
        }
        if !is_network(address) {
            return invalid("ip", address, "an address or a network");
        }

        let chains: &[Chain] = match nonempty_parameter(call, "direction").unwrap_or("in") {
            "in" => &[Chain::Input],
            "out" => &[Chain::Output],
            "both" => &[Chain::Input, Chain::Output],
            other => return invalid("direction", other, "in, out or both"),
        };

        let blocks_on_start = match required(call, "action")? {
            "block" => true,
            "unblock" => false,
            other => return invalid("action", other, "block or unblock"),
        };

        Ok(PortBlock { environment, call, deadline, protocol, ports, address, chains, blocks_on_start })
    }

    fn is_ipv6(&self) -> bool {
        self.address.contains(':')
    }

    /// Runs a firewall tool, and fails if its exit code exceeds `code_max`. Returns `None` if the tool is not installed.
    fn run_tool(&self, tool: &str, args: &[&str], code_max: i32) -> StepResult<Option<ProgramExit>> {
        match run_to_exit(self.environment.command(tool).args(args), self.call, self.deadline) {
            Err(outcome) if outcome.code == OcfCode::NotInstalled => Ok(None),
            Ok(exit) if exit.code > code_max => Err(error(format!("{tool}: {}", exit.err.trim()))),
            other => other.map(Some),
        }
    }

    /// Checks (`-C`), inserts (`-I`) or deletes (`-D`) the rule. Returns false if a check finds no rule, or if there is no iptables.
    fn iptables(&self, action: &str, chain: Chain) -> StepResult<bool> {
        let (name, address, ports) = match chain {
            Chain::Input => ("INPUT", "-d", "--dports"),
            Chain::Output => ("OUTPUT", "-s", "--sports"),
        };

        let rule =
            ["-p", self.protocol, address, self.address, "-m", "multiport", ports, self.ports, "-j", "DROP"];
        let tool = if self.is_ipv6() { "ip6tables" } else { "iptables" };
        let args = [&["-w", action, name], &rule[..]].concat();

        Ok(self.run_tool(tool, &args, i32::from(action == "-C"))?.is_some_and(|exit| exit.code == 0))
    }

    fn nft_table(&self, chain: Chain) -> String {
        let PortBlock { protocol, address, ports, .. } = self;
        let chain = chain as u8;
        format!("inet plinth_portblock_{chain}_{protocol}_{address}_{ports}")
            .replace(':', "-")
            .replace(',', ".")
    }

    fn has_nft_table(&self, chain: Chain) -> StepResult<bool> {
        let tables = self.run_tool("nft", &["list tables"], 0)?;
        let line = format!("table {}", self.nft_table(chain));
        Ok(tables.is_some_and(|exit| exit.out.lines().any(|found| found == line)))
    }

    /// Returns false if there is no nft.
    fn add_nft_table(&self, chain: Chain) -> StepResult<bool> {
        let (hook, side) = match chain {
            Chain::Input => ("input", 'd'),
            Chain::Output => ("output", 's'),
        };

        let table = self.nft_table(chain);
        let family = if self.is_ipv6() { "ip6" } else { "ip" };
        let PortBlock { protocol, address, .. } = self;
        let ports = self.ports.replace(':', "-");
        let commands = format!(
            "add table {table}; add chain {table} ports {{ type filter hook {hook} priority 0; }}; \
             add rule {table} ports {family} {side}addr {address} {protocol} {side}port {{ {ports} }} drop"
        );

        Ok(self.run_tool("nft", &[&commands], 0)?.is_some())
    }

    fn has_rule(&self, chain: Chain) -> StepResult<bool> {
        Ok(self.iptables("-C", chain)? || self.has_nft_table(chain)?)
    }

    fn is_blocked(&self) -> StepResult<bool> {
        self.chains.iter().try_fold(true, |all, chain| Ok(all && self.has_rule(*chain)?))
    }

    fn set_blocked(&self, is_blocked: bool) -> StepResult<()> {
        self.chains
            .iter()
            .try_for_each(|chain| if is_blocked { self.block(*chain) } else { self.unblock(*chain) })
    }

    fn block(&self, chain: Chain) -> StepResult<()> {
        if self.has_rule(chain)? || self.iptables("-I", chain)? || self.add_nft_table(chain)? {
            return Ok(());
        }
        Err(AgentOutcome::because(
            OcfCode::NotInstalled,
            "cannot block the ports: install iptables or nftables",
        ))
    }

    fn unblock(&self, chain: Chain) -> StepResult<()> {
        // The stock script may have inserted the rule more than once.
        while self.iptables("-C", chain)? {
            self.iptables("-D", chain)?;
        }

        if self.has_nft_table(chain)? {
            self.run_tool("nft", &[&format!("delete table {}", self.nft_table(chain))], 0)?;
        }
        Ok(())
    }
}
