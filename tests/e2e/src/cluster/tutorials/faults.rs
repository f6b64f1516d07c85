//! Injects a series of faults into one four-node cluster behind a load balancer, undoing each before the next. No program on a
//! surviving node may see an error, no synced data may be lost, and the cluster must recover without any command. Stall times and
//! requests sent to a failed node are reported but not asserted.

use anyhow::{Context, Result, ensure};
use interop::star_network::{Host, STORAGE, between};
use testkit::wait::until;

use super::fault_report::FaultReport;
use super::gfs2_load::{self, Gfs2Load};
use super::hosts::{SimulatedHosts, name};
use super::http_client::HttpClient;
use super::{parser, runner};
use crate::cluster::ClusterEnv;
use crate::cluster::fixture::WAIT_TIMEOUT;
use crate::cluster::gfs2::at_once;

/// The faults that are tested by default.
pub const DEFAULT_FAULTS: &str = "power off: director,cable cut: other";
/// The tutorial sections between the setup and the load balancer, which this test skips.
const SKIPPED_SECTIONS: [&str; 2] = ["Moving the service", "Failing one node after another"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum FaultKind {
    Nothing,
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
    Nobody,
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
    ("no fault", FaultKind::Nothing, FaultVictim::Nobody),
    ("clean stop: other node", FaultKind::Stopped, FaultVictim::Other),
    ("clean stop: director", FaultKind::Stopped, FaultVictim::Director),
    ("clean stop: master of the quorum disk", FaultKind::Stopped, FaultVictim::Master),
    ("daemon killed: other node", FaultKind::Killed, FaultVictim::Other),
    ("daemon killed: director", FaultKind::Killed, FaultVictim::Director),
    ("daemon killed and restarted at once: director", FaultKind::KilledAndRestarted, FaultVictim::Director),
    ("power off: other node", FaultKind::PowerOff, FaultVictim::Other),
    ("power off: director", FaultKind::PowerOff, FaultVictim::Director),
    ("power off: master of the quorum disk", FaultKind::PowerOff, FaultVictim::Master),
    ("cable cut: other node", FaultKind::Cable, FaultVictim::Other),
    ("cable cut: director", FaultKind::Cable, FaultVictim::Director),
    ("frozen: other node", FaultKind::Frozen, FaultVictim::Other),
    ("frozen: director", FaultKind::Frozen, FaultVictim::Director),
    ("storage path cut: director", FaultKind::StoragePath, FaultVictim::Director),
    ("split 2:2", FaultKind::Split, FaultVictim::Half),
    ("target restarted", FaultKind::TargetRestarted, FaultVictim::Nobody),
    ("target killed and restarted", FaultKind::TargetKilled, FaultVictim::Nobody),
    ("node after node", FaultKind::PowerOff, FaultVictim::AllButOne),
];

struct FaultFixture<'a> {
    machines: SimulatedHosts<'a>,
    table: FaultReport,
}

pub fn all(world: &ClusterEnv) -> Result<()> {
    let (wanted, means) =
        (&world.options.faults, |word: &str, fault: &str| word == "all" || fault.starts_with(word));
    for word in wanted {
        let names: Vec<_> = FAULTS.iter().map(|fault| fault.0).collect();
        ensure!(names.iter().any(|fault| means(word, fault)), "--faults {word}: there are {names:?}");
    }
    let mut site =
        FaultFixture { machines: SimulatedHosts::start(world, "faults", 4)?, table: FaultReport::default() };
    let mut steps = parser::chapter("Four nodes")?;
    steps.retain(|step| !SKIPPED_SECTIONS.contains(&step.section.as_str()));
    runner::follow(&site.machines, &steps)?;
    gfs2_load::prepare(&site.machines)?;
    let chosen = FAULTS.iter().filter(|fault| wanted.iter().any(|word| means(word, fault.0)));
    let mut runs = (0..world.options.runs).flat_map(|_| chosen.clone());
    let done = runs.try_for_each(|&(what, harm, whom)| site.meet(what, harm, whom).context(what));
    let done = done.and_then(|()| site.is_clean());
    world.story.mark(format!("what clients saw:\n\n{}", site.table));
    done
}

impl FaultFixture<'_> {
    fn meet(&mut self, what: &str, harm: FaultKind, whom: FaultVictim) -> Result<()> {
        let (all, mut lost) = (self.machines.nodes.clone(), Vec::new());
        let mut left = all.clone();
        let times = if matches!(whom, FaultVictim::AllButOne) { 3 } else { 1 };
        for _ in 0..times {
            let (victims, before) = (self.choose(whom, &left)?, left.clone());
            left.retain(|host| !victims.contains(host));
            let row = if times == 1 { what.to_owned() } else { format!("{what}: {} left", left.len()) };
            let after = if harm == FaultKind::KilledAndRestarted { &all } else { &left };
            self.under_load(&row, (&before, &left, after), |machines| strike(machines, harm, &victims))?;
            lost.extend(victims);
        }
        if lost.is_empty() || harm == FaultKind::KilledAndRestarted {
            return Ok(());
        }
        self.under_load(&format!("{what}; the return"), (&left, &left, &all), |machines| {
            mend(machines, harm, &lost)
        })
    }

    /// Runs `act` with a load on the nodes `before`. The load must survive on those in `stay`, and `after` is the final
    /// membership.
    fn under_load(
        &mut self,
        row: &str,
        (before, stay, after): (&[Host], &[Host], &[Host]),
        act: impl FnOnce(&SimulatedHosts<'_>) -> Result<()>,
    ) -> Result<()> {
        let machines = &self.machines;
        let loads = at_once(before, |host| Gfs2Load::start(machines, *host))?;
        let (mut loads, mut lost): (Vec<_>, Vec<_>) =
            loads.into_iter().partition(|load| stay.contains(&load.host));
        let client = HttpClient::start(&machines.world.star)?;
        client.goes_on()?;
        machines
            .world
            .story
            .mark(format!("== {row}; {:?} stay", stay.iter().map(|host| host.0).collect::<Vec<_>>()));
        act(machines)?;
        self.settles(after)?;
        loads.iter_mut().try_for_each(Gfs2Load::goes_on)?;
        client.goes_on()?;
        machines.world.story.mark("all goes on");
        let (nodes, client) = (at_once(loads, |load| load.end(machines))?, client.end()?);
        self.table.add(row, &nodes, &client);
        let errors: Vec<_> = nodes.iter().flat_map(|node| &node.errors).collect();
        ensure!(errors.is_empty(), "{row}: {errors:#?}");
        // Processes that hang on a failed node are terminated by that node's own services when it learns that it was fenced.
        lost.iter_mut().filter(|load| after.contains(&load.host)).try_for_each(|load| load.stop(machines))?;
        gfs2_load::verify(machines, stay[0], before)
    }

    /// Waits until exactly these nodes serve, no fencing is pending, and the director forwards to all of them.
    fn settles(&self, nodes: &[Host]) -> Result<()> {
        let shows = |host, line: &str, answer: &str| {
            runner::watch(&self.machines, host, line, &["...", answer, "..."].map(String::from)).map(drop)
        };
        let names: Vec<_> = nodes.iter().map(|host| name(*host)).collect();
        shows(nodes[0], "clustat", &format!("site {} started", names.join(",")))?;
        shows(nodes[0], "fence_tool ls", "victim count 0")?;
        shows(nodes[0], "cman_tool status", "Quorum device votes: 2")?;
        at_once(nodes, |host| {
            shows(*host, "/etc/init.d/httpd status && cat /var/www/index.html", "Hello...")
        })?;
        let servers: Vec<_> = nodes.iter().map(|host| format!("{}:80", host.address())).collect();
        let listed = "ipvsadm -Ln | awk '/-> 10/ && $4 > 0 { print $2 }' | sort";
        runner::watch(&self.machines, self.director(nodes[0])?, listed, &servers).map(drop)
    }

    /// Waits until `asked` reports the director as started, and returns the node that runs it.
    fn director(&self, asked: Host) -> Result<Host> {
        let answer = ["director web... started".to_owned()];
        let said = runner::watch(&self.machines, asked, "clustat | grep director", &answer)?;
        self.machines.called(said.split_whitespace().nth(1).unwrap_or_default())
    }

    /// Returns the master of the quorum disk.
    fn master(&self, nodes: &[Host]) -> Result<Host> {
        let says =
            |&host: &Host| Ok((host, self.machines.shell(host, "plinth cluster status")?.output()?.stdout));
        until(WAIT_TIMEOUT, "the quorum disk has a master", || {
            let all = at_once(nodes, says)?;
            Ok(all
                .into_iter()
                .find(|(_, said)| said.contains("this node is the master"))
                .map(|(host, _)| host))
        })
    }

    fn choose(&self, whom: FaultVictim, nodes: &[Host]) -> Result<Vec<Host>> {
        let (mut director, master) = (self.director(nodes[0])?, self.master(nodes)?);
        let mut others: Vec<_> =
            nodes.iter().copied().filter(|host| ![director, master].contains(host)).collect();
        // Separate the director from the master, so that each row shows the loss of only one role.
        if director == master && !matches!(whom, FaultVictim::AllButOne) {
            director = others.remove(0);
            self.machines.ok(master, &format!("clusvcadm -r director -m {}", name(director)))?;
        }
        Ok(match whom {
            FaultVictim::Nobody => vec![],
            FaultVictim::Director => vec![director],
            FaultVictim::Master | FaultVictim::AllButOne => vec![master],
            FaultVictim::Other => vec![others[0]],
            FaultVictim::Half => vec![director, others[0]],
        })
    }

    /// Asserts that the file system has no errors after all the faults.
    fn is_clean(&self) -> Result<()> {
        let (machines, first) = (&self.machines, self.machines.nodes[0]);
        machines.ok(first, "clusvcadm -d director && clusvcadm -d site")?;
        // The volume starts after the volume group's metadata.
        machines.ok(STORAGE, "dd if=/srv/lun2.img of=/srv/www.img bs=64k skip=16 conv=sparse")?;
        let copy = machines.home(STORAGE).join("srv/www.img");
        let report = gfs2_check::check(&mut gfs2_kit::FileDisk::open(&copy, false)?)?;
        ensure!(report.is_clean(), "{report:?}");
        Ok(())
    }
}

fn strike(machines: &SimulatedHosts<'_>, harm: FaultKind, victims: &[Host]) -> Result<()> {
    let star = &machines.world.star;
    let each = |line: &str| victims.iter().try_for_each(|host| machines.ok(*host, line).map(drop));
    let target =
        |end: &str| machines.ok(STORAGE, &format!("{end} plinthd && systemctl start plinthd")).map(drop);
    let others: Vec<_> = machines.nodes.iter().copied().filter(|host| !victims.contains(host)).collect();
    match harm {
        FaultKind::Nothing => Ok(()),
        FaultKind::Killed => each("systemctl kill -s KILL plinthd"),
        FaultKind::KilledAndRestarted => each("systemctl kill -s KILL plinthd && systemctl start plinthd"),
        FaultKind::PowerOff => victims.iter().try_for_each(|host| machines.switch_off(*host)),
        FaultKind::Cable => victims.iter().try_for_each(|host| star.cable(*host, false)),
        FaultKind::Frozen => each("systemctl kill -s STOP plinthd"),
        FaultKind::StoragePath => star.lose(&between(victims, &[STORAGE])),
        FaultKind::Split => star.lose(&between(victims, &others)),
        FaultKind::Stopped => each("systemctl stop plinthd"),
        FaultKind::TargetRestarted => target("systemctl stop"),
        FaultKind::TargetKilled => target("systemctl kill -s KILL"),
    }
}

fn mend(machines: &SimulatedHosts<'_>, harm: FaultKind, victims: &[Host]) -> Result<()> {
    let star = &machines.world.star;
    let back = |&host: &Host| match harm {
        FaultKind::Killed | FaultKind::Stopped => machines.ok(host, "systemctl start plinthd").map(drop),
        FaultKind::PowerOff => machines.switch_on(host),
        FaultKind::Cable => star.cable(host, true),
        FaultKind::Frozen => machines.ok(host, "systemctl kill -s CONT plinthd").map(drop),
        FaultKind::StoragePath | FaultKind::Split => star.lose(&[]),
        FaultKind::Nothing
        | FaultKind::KilledAndRestarted
        | FaultKind::TargetRestarted
        | FaultKind::TargetKilled => Ok(()),
    };
    at_once(victims, back).map(drop)
}
