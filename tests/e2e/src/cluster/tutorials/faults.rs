//! Injects a series of faults into one four-node cluster behind a load balancer, undoing each before the next. No program on a
//! surviving node may see an error, no synced data may be lost, and the cluster must recover without any command. Stall times and
//! requests sent to a failed node are reported but not asserted.

use anyhow::{Context, Result, ensure};
use interop::star_network::{Host, STORAGE, pairs_between};
use testkit::wait::until;

use super::fault_report::FaultReport;
use super::gfs2_load::{self, Gfs2Load};
use super::hosts::{SimulatedHosts, name};
use super::http_client::HttpClient;
use super::{parser, runner};
use crate::cluster::ClusterEnv;
use crate::cluster::fixture::WAIT_TIMEOUT;
use crate::cluster::gfs2::run_concurrently;

/// The faults that are tested by default.
pub const DEFAULT_FAULTS: &str = "power off: director,cable cut: other";
/// The tutorial sections between the setup and the load balancer, which this test skips.
const SKIPPED_SECTIONS: [&str; 2] = ["Moving the service", "Failing one node after another"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum FaultKind {
    NoFault,
    Killed,
    /// Killed and restarted immediately, as systemd would do.
    KilledAndRestarted,
    PowerOff,
    Cable,
    Frozen,
    StoragePath,
    Split,
    Stopped,
    TargetRestarted,
    TargetKilled,
}

#[derive(Clone, Copy)]
enum FaultVictim {
    NoHost,
    /// The director, which is not the master of the quorum disk.
    Director,
    /// Neither the director nor the master of the quorum disk.
    Other,
    Master,
    /// The director and one other node.
    Half,
    /// The current master, three times in a row.
    AllButOne,
}

const FAULTS: &[(&str, FaultKind, FaultVictim)] = &[
    ("no fault", FaultKind::NoFault, FaultVictim::NoHost),
    ("clean stop: other node", FaultKind::Stopped, FaultVictim::Other),
    ("clean stop: director", FaultKind::Stopped, FaultVictim::Director),
    ("clean stop: quorum disk master", FaultKind::Stopped, FaultVictim::Master),
    ("daemon killed: other node", FaultKind::Killed, FaultVictim::Other),
    ("daemon killed: director", FaultKind::Killed, FaultVictim::Director),
    (
        "daemon killed and restarted immediately: director",
        FaultKind::KilledAndRestarted,
        FaultVictim::Director,
    ),
    ("power off: other node", FaultKind::PowerOff, FaultVictim::Other),
    ("power off: director", FaultKind::PowerOff, FaultVictim::Director),
    ("power off: quorum disk master", FaultKind::PowerOff, FaultVictim::Master),
    ("cable cut: other node", FaultKind::Cable, FaultVictim::Other),
    ("cable cut: director", FaultKind::Cable, FaultVictim::Director),
    ("frozen: other node", FaultKind::Frozen, FaultVictim::Other),
    ("frozen: director", FaultKind::Frozen, FaultVictim::Director),
    ("storage path cut: director", FaultKind::StoragePath, FaultVictim::Director),
    ("split 2:2", FaultKind::Split, FaultVictim::Half),
    ("target restarted", FaultKind::TargetRestarted, FaultVictim::NoHost),
    ("target killed and restarted", FaultKind::TargetKilled, FaultVictim::NoHost),
    ("node after node", FaultKind::PowerOff, FaultVictim::AllButOne),
];

struct FaultFixture<'a> {
    hosts: SimulatedHosts<'a>,
    table: FaultReport,
}

pub fn all(env: &ClusterEnv) -> Result<()> {
    let wanted = &env.options.faults;
    let selects = |prefix: &str, fault: &str| prefix == "all" || fault.starts_with(prefix);

    for prefix in wanted {
        let names: Vec<_> = FAULTS.iter().map(|fault| fault.0).collect();
        ensure!(
            names.iter().any(|fault| selects(prefix, fault)),
            "invalid --faults {prefix}: expected a prefix of one of {names:?}"
        );
    }

    let mut fixture =
        FaultFixture { hosts: SimulatedHosts::start(env, "faults", 4)?, table: FaultReport::default() };
    let mut steps = parser::chapter("Four nodes")?;
    steps.retain(|step| !SKIPPED_SECTIONS.contains(&step.section.as_str()));
    runner::run_steps(&fixture.hosts, &steps)?;
    gfs2_load::prepare(&fixture.hosts)?;

    let chosen = FAULTS.iter().filter(|fault| wanted.iter().any(|prefix| selects(prefix, fault.0)));
    let mut runs = (0..env.options.runs).flat_map(|_| chosen.clone());
    let result = runs.try_for_each(|&(fault_name, kind, victim)| {
        fixture.run_fault(fault_name, kind, victim).context(fault_name)
    });
    let result = result.and_then(|()| fixture.assert_file_system_clean());

    env.timeline.mark(format!("effects on clients:\n\n{}", fixture.table));
    result
}

impl FaultFixture<'_> {
    fn run_fault(&mut self, fault_name: &str, kind: FaultKind, victim: FaultVictim) -> Result<()> {
        let all = self.hosts.nodes.clone();
        let mut lost = Vec::new();
        let mut left = all.clone();
        let times = if matches!(victim, FaultVictim::AllButOne) { 3 } else { 1 };
        for _ in 0..times {
            let victims = self.choose_victims(victim, &left)?;
            let before = left.clone();
            left.retain(|host| !victims.contains(host));

            let row =
                if times == 1 { fault_name.to_owned() } else { format!("{fault_name}: {} left", left.len()) };
            let after = if kind == FaultKind::KilledAndRestarted { &all } else { &left };
            self.under_load(&row, (&before, &left, after), |hosts| inject_fault(hosts, kind, &victims))?;
            lost.extend(victims);
        }

        if lost.is_empty() || kind == FaultKind::KilledAndRestarted {
            return Ok(());
        }

        self.under_load(&format!("{fault_name}; recovery"), (&left, &left, &all), |hosts| {
            undo_fault(hosts, kind, &lost)
        })
    }

    /// Runs `action` while the nodes in `before` are under load. The load must survive on the nodes in `survivors`. `after` is
    /// the final membership.
    fn under_load(
        &mut self,
        row: &str,
        (before, survivors, after): (&[Host], &[Host], &[Host]),
        action: impl FnOnce(&SimulatedHosts<'_>) -> Result<()>,
    ) -> Result<()> {
        let hosts = &self.hosts;
        let loads = run_concurrently(before, |host| Gfs2Load::start(hosts, *host))?;
        let (mut loads, mut lost): (Vec<_>, Vec<_>) =
            loads.into_iter().partition(|load| survivors.contains(&load.host));
        let client = HttpClient::start(&hosts.env.star)?;

        client.wait_for_progress()?;
        hosts
            .env
            .timeline
            .mark(format!("== {row}; {:?} stay", survivors.iter().map(|host| host.0).collect::<Vec<_>>()));

        action(hosts)?;
        self.wait_until_settled(after)?;
        loads.iter_mut().try_for_each(Gfs2Load::wait_for_progress)?;
        client.wait_for_progress()?;
        hosts.env.timeline.mark("all loads are making progress");

        let nodes = run_concurrently(loads, |load| load.finish(hosts))?;
        let client = client.finish()?;
        self.table.add(row, &nodes, &client);

        let errors: Vec<_> = nodes.iter().flat_map(|node| &node.errors).collect();
        ensure!(errors.is_empty(), "{row}: {errors:#?}");

        // When a failed node learns that it was fenced, its own services terminate the processes that hang there.
        lost.iter_mut().filter(|load| after.contains(&load.host)).try_for_each(|load| load.stop(hosts))?;
        gfs2_load::verify(hosts, survivors[0], before)
    }

    /// Waits until exactly these nodes serve, no fencing is pending, and the director forwards to all of them.
    fn wait_until_settled(&self, nodes: &[Host]) -> Result<()> {
        let wait_for_line = |host, line: &str, expected: &str| {
            runner::watch(&self.hosts, host, line, &["...", expected, "..."].map(String::from)).map(drop)
        };
        let names: Vec<_> = nodes.iter().map(|host| name(*host)).collect();

        wait_for_line(nodes[0], "clustat", &format!("site {} started", names.join(",")))?;
        wait_for_line(nodes[0], "fence_tool ls", "victim count 0")?;
        wait_for_line(nodes[0], "cman_tool status", "Quorum device votes: 2")?;
        run_concurrently(nodes, |host| {
            wait_for_line(*host, "/etc/init.d/httpd status && cat /var/www/index.html", "Hello...")
        })?;

        let servers: Vec<_> = nodes.iter().map(|host| format!("{}:80", host.address())).collect();
        let listed = "ipvsadm -Ln | awk '/-> 10/ && $4 > 0 { print $2 }' | sort";
        runner::watch(&self.hosts, self.director(nodes[0])?, listed, &servers).map(drop)
    }

    /// Waits until `queried` reports the director as started, and returns the node that runs it.
    fn director(&self, queried: Host) -> Result<Host> {
        let expected = ["director web... started".to_owned()];
        let output = runner::watch(&self.hosts, queried, "clustat | grep director", &expected)?;
        self.hosts.host_by_name(output.split_whitespace().nth(1).unwrap_or_default())
    }

    /// Returns the master of the quorum disk.
    fn master(&self, nodes: &[Host]) -> Result<Host> {
        let query_status =
            |&host: &Host| Ok((host, self.hosts.shell(host, "plinth cluster status")?.output()?.stdout));
        until(WAIT_TIMEOUT, "the quorum disk has a master", || {
            let all = run_concurrently(nodes, query_status)?;
            Ok(all
                .into_iter()
                .find(|(_, output)| output.contains("this node is the master"))
                .map(|(host, _)| host))
        })
    }

    fn choose_victims(&self, victim: FaultVictim, nodes: &[Host]) -> Result<Vec<Host>> {
        let mut director = self.director(nodes[0])?;
        let master = self.master(nodes)?;
        let mut others: Vec<_> =
            nodes.iter().copied().filter(|host| ![director, master].contains(host)).collect();

        // Separate the director from the master, so that each row shows the loss of only one role.
        if director == master && !matches!(victim, FaultVictim::AllButOne) {
            director = others.remove(0);
            self.hosts.ok(master, &format!("clusvcadm -r director -m {}", name(director)))?;
        }

        Ok(match victim {
            FaultVictim::NoHost => vec![],
            FaultVictim::Director => vec![director],
            FaultVictim::Master | FaultVictim::AllButOne => vec![master],
            FaultVictim::Other => vec![others[0]],
            FaultVictim::Half => vec![director, others[0]],
        })
    }

    /// Asserts that the file system has no errors after all the faults.
    fn assert_file_system_clean(&self) -> Result<()> {
        let hosts = &self.hosts;
        let first = self.hosts.nodes[0];
        hosts.ok(first, "clusvcadm -d director && clusvcadm -d site")?;

        // The volume starts after the volume group's metadata.
        hosts.ok(STORAGE, "dd if=/srv/lun2.img of=/srv/www.img bs=64k skip=16 conv=sparse")?;
        let copy = hosts.log_directory(STORAGE).join("srv/www.img");
        let report = gfs2_formats::check::check(&mut gfs2_kit::FileDisk::open(&copy, false)?)?;
        ensure!(report.is_clean(), "{report:?}");

        Ok(())
    }
}

fn inject_fault(hosts: &SimulatedHosts<'_>, kind: FaultKind, victims: &[Host]) -> Result<()> {
    let star = &hosts.env.star;
    let each = |line: &str| victims.iter().try_for_each(|host| hosts.ok(*host, line).map(drop));
    let target =
        |end: &str| hosts.ok(STORAGE, &format!("{end} plinthd && systemctl start plinthd")).map(drop);
    let others: Vec<_> = hosts.nodes.iter().copied().filter(|host| !victims.contains(host)).collect();

    match kind {
        FaultKind::NoFault => Ok(()),
        FaultKind::Killed => each("systemctl kill -s KILL plinthd"),
        FaultKind::KilledAndRestarted => each("systemctl kill -s KILL plinthd && systemctl start plinthd"),
        FaultKind::PowerOff => victims.iter().try_for_each(|host| hosts.power_off(*host)),
        FaultKind::Cable => victims.iter().try_for_each(|host| star.cable(*host, false)),
        FaultKind::Frozen => each("systemctl kill -s STOP plinthd"),
        FaultKind::StoragePath => star.drop_traffic(&pairs_between(victims, &[STORAGE])),
        FaultKind::Split => star.drop_traffic(&pairs_between(victims, &others)),
        FaultKind::Stopped => each("systemctl stop plinthd"),
        FaultKind::TargetRestarted => target("systemctl stop"),
        FaultKind::TargetKilled => target("systemctl kill -s KILL"),
    }
}

fn undo_fault(hosts: &SimulatedHosts<'_>, kind: FaultKind, victims: &[Host]) -> Result<()> {
    let star = &hosts.env.star;
    let back = |&host: &Host| match kind {
        FaultKind::Killed | FaultKind::Stopped => hosts.ok(host, "systemctl start plinthd").map(drop),
        FaultKind::PowerOff => hosts.power_on(host),
        FaultKind::Cable => star.cable(host, true),
        FaultKind::Frozen => hosts.ok(host, "systemctl kill -s CONT plinthd").map(drop),
        FaultKind::StoragePath | FaultKind::Split => star.drop_traffic(&[]),
        FaultKind::NoFault
        | FaultKind::KilledAndRestarted
        | FaultKind::TargetRestarted
        | FaultKind::TargetKilled => Ok(()),
    };

    run_concurrently(victims, back).map(drop)
}
