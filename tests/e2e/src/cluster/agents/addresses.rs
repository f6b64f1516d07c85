//! Tests the built-in IP address agent with two hosts and a client. The test takes the place of the hosts' daemons.

use std::io::{ErrorKind, Read};
use std::net::{IpAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use base::Root;
use ha_conf::rm::Operation::{self, Monitor, Start, Stop};
use ha_engine::agents::{AgentCall, Agents, OcfCode, VolumeAgent};
use interop::star_network::{Host, NON_MEMBER, StarNetwork};
use testkit::command::TestCommand;
use testkit::wait::{DEFAULT_TIMEOUT, until};

use crate::cluster::ClusterEnv;
use crate::cluster::fixture::WAIT_TIMEOUT;

const SERVICE_ADDRESSES: [&str; 2] = ["10.79.0.50", "fd79::50"];
const UNUSED_MAC: &str = "02:00:00:00:00:99";

struct AgentHost<'a> {
    star: &'a StarNetwork,
    host: Host,
    agents: Agents,
}

impl<'a> AgentHost<'a> {
    fn new(star: &'a StarNetwork, host: Host) -> AgentHost<'a> {
        AgentHost {
            star,
            host,
            agents: Agents::new(&Root::new("/nonexistent"), VolumeAgent::NONE, Vec::new()),
        }
    }

    fn ip(&self, args: &str) -> Result<String> {
        Ok(TestCommand::new("ip")
            .args(["-n", &self.star.namespace(self.host)])
            .args(args.split(' '))
            .success()?
            .stdout)
    }

    fn has_address(&self, ip: &str) -> Result<bool> {
        Ok(self.ip("-o addr")?.contains(&format!(" {ip}/")))
    }

    /// Runs `operation`, asserts `code` and returns the reason. `extra_parameters` holds space-separated `NAME=VALUE` parameters.
    fn run_expecting(
        &self,
        operation: Operation,
        ip: &str,
        extra_parameters: &str,
        code: OcfCode,
    ) -> Result<String> {
        let parameters = [("ip", ip)]
            .into_iter()
            .chain(extra_parameters.split(' ').filter_map(|word| word.split_once('=')));

        let call = AgentCall {
            operation,
            resource: ip.into(),
            agent: "ocf:plinth:IPaddr2".into(),
            parameters: parameters.map(|(name, value)| (name.into(), value.into())).collect(),
            meta: Vec::new(),
            timeout_ms: WAIT_TIMEOUT.as_millis() as u64,
            interval_ms: 0,
        };

        let outcome = self.star.run_in_namespace(self.host, || Ok(self.agents.run(&call)))?;
        ensure!(
            outcome.code == code,
            "{operation:?} of {ip} with '{extra_parameters}': expected {code:?}, got {outcome:?}"
        );

        Ok(outcome.reason)
    }

    fn run_ok(&self, operation: Operation, ip: &str, extra_parameters: &str) -> Result<()> {
        self.run_expecting(operation, ip, extra_parameters, OcfCode::Ok).map(drop)
    }

    /// Renews the leases for `time`, as a running node does.
    fn renew_leases_for(&self, time: Duration) {
        let started = Instant::now();
        while started.elapsed() < time {
            self.agents.renew();
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Renews the leases until the client learns, without sending a request, that the address is on this host.
    fn await_announcement(&self, client: &AgentHost<'_>, ip: &str) -> Result<()> {
        let link = self.ip("-br link show eth0")?;
        let mac = link.split_whitespace().nth(2).context("the link has no MAC address")?;
        until(DEFAULT_TIMEOUT, &format!("the client learns the MAC address for {ip}"), || {
            self.agents.renew();
            Ok(client.ip(&format!("neigh show {ip}"))?.contains(mac).then_some(()))
        })
    }

    fn set_stale_neighbor(&self, ip: &str) -> Result<()> {
        self.ip(&format!("neigh replace {ip} dev eth0 lladdr {UNUSED_MAC} nud stale")).map(drop)
    }
}

fn address_moves([one, two, client]: &[AgentHost<'_>; 3], ip: &str) -> Result<()> {
    one.run_expecting(Monitor, ip, "", OcfCode::NotRunning)?;
    [Stop, Start, Start, Monitor].into_iter().try_for_each(|operation| one.run_ok(operation, ip, ""))?;

    // This socket also accepts IPv4.
    let server = one.star.run_in_namespace(one.host, || Ok(TcpListener::bind("[::]:0")?))?;
    let connect = |to: IpAddr| {
        let client_end = one
            .star
            .run_in_namespace(client.host, || Ok(TcpStream::connect((to, server.local_addr()?.port()))?))?;
        anyhow::Ok([client_end, server.accept()?.0])
    };

    let service_sockets = connect(ip.parse()?)?;
    let unrelated_sockets = connect(one.host.address().into())?;
    [Stop, Stop].into_iter().try_for_each(|operation| one.run_ok(operation, ip, ""))?;

    for mut end in service_sockets {
        end.set_read_timeout(Some(Duration::from_secs(20)))?;
        let read = end.read(&mut [0]).map_err(|e| e.kind());
        ensure!(
            matches!(read, Err(ErrorKind::ConnectionReset | ErrorKind::ConnectionAborted)),
            "{end:?}: {read:?}"
        );
    }

    for other in unrelated_sockets {
        ensure!(other.take_error()?.is_none(), "a connection to another address was reset");
    }

    ensure!(!one.has_address(ip)?, "the address is still configured after the stop");
    two.run_ok(Start, ip, "")?;

    // Simulate the loss of three announcements.
    for _ in 0..3 {
        two.await_announcement(client, ip)?;
        client.set_stale_neighbor(ip)?;
    }

    two.await_announcement(client, ip)?;
    two.run_ok(Stop, ip, "")
}

/// If an agent finds its address already configured, it does not announce the address until the cluster heals or the link comes back.
fn existing_address([one, _, client]: &[AgentHost<'_>; 3]) -> Result<()> {
    let ip = SERVICE_ADDRESSES[0];
    let new_agent = AgentHost::new(one.star, one.host);
    AgentHost::new(one.star, one.host).run_ok(Start, ip, "")?;
    client.set_stale_neighbor(ip)?;
    new_agent.run_ok(Monitor, ip, "")?;
    new_agent.renew_leases_for(Duration::from_millis(300));
    ensure!(client.ip("neigh")?.contains(UNUSED_MAC), "a probe announced the address");
    new_agent.agents.announce();
    new_agent.await_announcement(client, ip)?;

    let new_agent = AgentHost::new(one.star, one.host);
    new_agent.run_ok(Monitor, ip, "monitor_link=on")?;
    one.star.cable(one.host, false)?;
    for operation in [Monitor, Start] {
        ensure!(
            new_agent.run_expecting(operation, ip, "monitor_link=on", OcfCode::Error)?
                == "eth0 has no carrier"
        );
    }
    client.set_stale_neighbor(ip)?;
    one.star.cable(one.host, true)?;
    new_agent.await_announcement(client, ip)?;
    new_agent.run_ok(Stop, ip, "")
}

fn leases_expire([one, two, _]: &[AgentHost<'_>; 3]) -> Result<()> {
    let new_agent = AgentHost::new(one.star, one.host);
    for ip in SERVICE_ADDRESSES {
        one.run_ok(Start, ip, "lease=1")?;
        new_agent.run_ok(Monitor, ip, "lease=1")?;
    }

    let later = ["10.79.0.51", "fd79::51"];
    later.iter().try_for_each(|ip| two.run_ok(Start, ip, "lease=1"))?;
    until(WAIT_TIMEOUT, "unrenewed leases expire", || {
        new_agent.renew_leases_for(Duration::from_millis(100));
        Ok((!two.has_address(later[0])? && !two.has_address(later[1])?).then_some(()))
    })?;

    two.renew_leases_for(Duration::from_millis(200));
    for (ip, expired) in SERVICE_ADDRESSES.iter().zip(later) {
        ensure!(one.has_address(ip)?, "{ip} was not renewed");
        new_agent.run_ok(Stop, ip, "lease=1")?;
        two.run_expecting(Monitor, expired, "lease=1", OcfCode::NotRunning)?;
    }

    let routes = [one, two].map(|host| host.ip("-6 route show fd79::/64").unwrap_or_default());
    ensure!(routes.iter().all(|route| route.contains("eth0") && !route.contains("expires")), "{routes:?}");
    Ok(())
}

fn many_addresses(env: &ClusterEnv, one: &AgentHost<'_>) -> Result<()> {
    let parameters = "nic=eth0 cidr_netmask=255.255.255.0 iflabel=san";
    let all: Vec<String> = (1..=21).map(|n| format!("10.80.0.{n}")).collect();
    let concurrently = |operation, all: &[String]| {
        let started = Instant::now();
        std::thread::scope(|scope| {
            let threads: Vec<_> =
                all.iter().map(|ip| scope.spawn(move || one.run_ok(operation, ip, parameters))).collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?)
        })?;

        env.timeline.mark(format!(
            "{operation:?} of {} addresses: {} ms",
            all.len(),
            started.elapsed().as_millis()
        ));

        anyhow::Ok(())
    };

    one.run_ok(Start, &all[0], parameters)?;
    concurrently(Start, &all)?;

    // Removing the primary address of a subnet must keep the other addresses, even if no start operation has set
    // `promote_secondaries`.
    one.star.run_in_namespace(one.host, || {
        Ok(std::fs::write("/proc/sys/net/ipv4/conf/eth0/promote_secondaries", "0")?)
    })?;
    one.run_ok(Stop, &all[0], parameters)?;

    let output = one.ip("-o addr show label eth0:san")?;
    ensure!(output.matches("/24 brd 10.80.0.255 ").count() == 20, "{output}");

    concurrently(Stop, &all)?;
    ensure!(!one.ip("-o addr")?.contains("10.80."), "some addresses remain after the stop");
    Ok(())
}

fn invalid_parameters(one: &AgentHost<'_>) -> Result<()> {
    for (ip, extra_parameters, code, expected) in [
        ("10.81.0.1", "", OcfCode::InvalidParameter, "no interface is in the subnet"),
        (SERVICE_ADDRESSES[0], "nic=eth7", OcfCode::InvalidParameter, "interface eth7 does not exist"),
        (SERVICE_ADDRESSES[0], "cidr_netmask=255.0.255.0", OcfCode::NotConfigured, "prefix"),
        (SERVICE_ADDRESSES[1], "cidr_netmask=129", OcfCode::NotConfigured, "1 to 128"),
        (SERVICE_ADDRESSES[0], "lease=maybe", OcfCode::NotConfigured, "true or false"),
        (SERVICE_ADDRESSES[0], "lvs_support=true", OcfCode::NotConfigured, "ocf:heartbeat:IPaddr2"),
        (SERVICE_ADDRESSES[0], "iflabel=muchtoolongforit", OcfCode::NotConfigured, "15 bytes"),
    ] {
        let reason = one.run_expecting(Start, ip, extra_parameters, code)?;
        ensure!(reason.contains(expected) && !one.has_address(ip)?, "{extra_parameters}: {reason}");
        one.run_ok(Stop, ip, extra_parameters)?;
    }
    Ok(())
}

/// Runs all checks of the address agent.
pub fn all(env: &ClusterEnv) -> Result<()> {
    let hosts = [Host(1), Host(2), NON_MEMBER].map(|host| AgentHost::new(&env.star, host));
    for agent_host in &hosts {
        env.star.cable(agent_host.host, true)?;
        agent_host.ip(&format!("addr replace fd79::1:{}/64 dev eth0 nodad", agent_host.host.0))?;
    }

    let result = (|| {
        SERVICE_ADDRESSES.iter().try_for_each(|ip| address_moves(&hosts, ip).context(*ip))?;
        existing_address(&hosts).context("an existing address")?;
        leases_expire(&hosts).context("leases")?;
        many_addresses(env, &hosts[0]).context("many")?;

        invalid_parameters(&hosts[0])
    })();

    hosts.iter().try_for_each(|agent_host| agent_host.ip("-6 addr flush dev eth0 scope global").map(drop))?;
    result
}
