//! Injects a series of faults into one four-node cluster behind a load balancer, undoing each before the next. No program on a
//! surviving node may see an error, no synced data may be lost, and the cluster must recover without any command. Stall times and
//! requests sent to a failed node are reported but not asserted.

use anyhow::{Context, Result, ensure};
use interop::star::{Host, STORAGE, between};
use testkit::wait::until;

use super::http::Client;
use super::io::{self, Load};
use super::machines::{Machines, name};
use super::table::Table;
use super::{page, typist};
use crate::cluster::World;
use crate::cluster::gfs2::at_once;
use crate::cluster::rig::PATIENCE;

/// The faults that are tested by default.
pub const USUAL_FAULTS: &str = "power off: director,cable cut: other";
/// The tutorial sections between the setup and the load balancer, which this test skips.
const LEFT_OUT: [&str; 2] = ["Moving the service", "Failing one node after another"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Harm {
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
enum Whom {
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

const FAULTS: &[(&str, Harm, Whom)] = &[
    ("no fault", Harm::Nothing, Whom::Nobody),
    ("clean stop: other node", Harm::Stopped, Whom::Other),
    ("clean stop: director", Harm::Stopped, Whom::Director),
    ("clean stop: master of the quorum disk", Harm::Stopped, Whom::Master),
    ("daemon killed: other node", Harm::Killed, Whom::Other),
    ("daemon killed: director", Harm::Killed, Whom::Director),
    ("daemon killed and restarted at once: director", Harm::KilledAndRestarted, Whom::Director),
    ("power off: other node", Harm::PowerOff, Whom::Other),
    ("power off: director", Harm::PowerOff, Whom::Director),
    ("power off: master of the quorum disk", Harm::PowerOff, Whom::Master),
    ("cable cut: other node", Harm::Cable, Whom::Other),
    ("cable cut: director", Harm::Cable, Whom::Director),
    ("frozen: other node", Harm::Frozen, Whom::Other),
    ("frozen: director", Harm::Frozen, Whom::Director),
    ("storage path cut: director", Harm::StoragePath, Whom::Director),
    ("split 2:2", Harm::Split, Whom::Half),
    ("target restarted", Harm::TargetRestarted, Whom::Nobody),
    ("target killed and restarted", Harm::TargetKilled, Whom::Nobody),
    ("node after node", Harm::PowerOff, Whom::AllButOne),
];

struct Site<'a> {
    machines: Machines<'a>,
    table: Table,
}

pub fn all(world: &World) -> Result<()> {
    let (wanted, means) =
        (&world.options.faults, |word: &str, fault: &str| word == "all" || fault.starts_with(word));
    for word in wanted {
        let names: Vec<_> = FAULTS.iter().map(|fault| fault.0).collect();
        ensure!(names.iter().any(|fault| means(word, fault)), "--faults {word}: there are {names:?}");
    }
    let mut site = Site { machines: Machines::start(world, "faults", 4)?, table: Table::default() };
    let mut steps = page::chapter("Four nodes")?;
    steps.retain(|step| !LEFT_OUT.contains(&step.section.as_str()));
    typist::follow(&site.machines, &steps)?;
    io::prepare(&site.machines)?;
    let chosen = FAULTS.iter().filter(|fault| wanted.iter().any(|word| means(word, fault.0)));
    let mut runs = (0..world.options.runs).flat_map(|_| chosen.clone());
    let done = runs.try_for_each(|&(what, harm, whom)| site.meet(what, harm, whom).context(what));
    let done = done.and_then(|()| site.is_clean());
    world.story.mark(format!("what clients saw:\n\n{}", site.table));
    done
}

impl Site<'_> {
    fn meet(&mut self, what: &str, harm: Harm, whom: Whom) -> Result<()> {
        let (all, mut lost) = (self.machines.nodes.clone(), Vec::new());
        let mut left = all.clone();
        let times = if matches!(whom, Whom::AllButOne) { 3 } else { 1 };
        for _ in 0..times {
            let (victims, before) = (self.choose(whom, &left)?, left.clone());
            left.retain(|host| !victims.contains(host));
            let row = if times == 1 { what.to_owned() } else { format!("{what}: {} left", left.len()) };
            let after = if harm == Harm::KilledAndRestarted { &all } else { &left };
            self.under_load(&row, (&before, &left, after), |machines| strike(machines, harm, &victims))?;
            lost.extend(victims);
        }
        if lost.is_empty() || harm == Harm::KilledAndRestarted {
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
        act: impl FnOnce(&Machines<'_>) -> Result<()>,
    ) -> Result<()> {
        let machines = &self.machines;
        let loads = at_once(before, |host| Load::start(machines, *host))?;
        let (mut loads, mut lost): (Vec<_>, Vec<_>) =
            loads.into_iter().partition(|load| stay.contains(&load.host));
        let client = Client::start(&machines.world.star)?;
        client.goes_on()?;
        machines
            .world
            .story
            .mark(format!("== {row}; {:?} stay", stay.iter().map(|host| host.0).collect::<Vec<_>>()));
        act(machines)?;
        self.settles(after)?;
        loads.iter_mut().try_for_each(Load::goes_on)?;
        client.goes_on()?;
        machines.world.story.mark("all goes on");
        let (nodes, client) = (at_once(loads, |load| load.end(machines))?, client.end()?);
        self.table.add(row, &nodes, &client);
        let errors: Vec<_> = nodes.iter().flat_map(|node| &node.errors).collect();
        ensure!(errors.is_empty(), "{row}: {errors:#?}");
        // Processes that hang on a failed node are terminated by that node's own services when it learns that it was fenced.
        lost.iter_mut().filter(|load| after.contains(&load.host)).try_for_each(|load| load.stop(machines))?;
        io::verify(machines, stay[0], before)
    }

    /// Waits until exactly these nodes serve, no fencing is pending, and the director forwards to all of them.
    fn settles(&self, nodes: &[Host]) -> Result<()> {
        let shows = |host, line: &str, answer: &str| {
            typist::watch(&self.machines, host, line, &["...", answer, "..."].map(String::from)).map(drop)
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
        typist::watch(&self.machines, self.director(nodes[0])?, listed, &servers).map(drop)
    }

    /// Waits until `asked` reports the director as started, and returns the node that runs it.
    fn director(&self, asked: Host) -> Result<Host> {
        let answer = ["director web... started".to_owned()];
        let said = typist::watch(&self.machines, asked, "clustat | grep director", &answer)?;
        self.machines.called(said.split_whitespace().nth(1).unwrap_or_default())
    }

    /// Returns the master of the quorum disk.
    fn master(&self, nodes: &[Host]) -> Result<Host> {
        let says =
            |&host: &Host| Ok((host, self.machines.shell(host, "plinth cluster status")?.output()?.stdout));
        until(PATIENCE, "the quorum disk has a master", || {
            let all = at_once(nodes, says)?;
            Ok(all
                .into_iter()
                .find(|(_, said)| said.contains("this node is the master"))
                .map(|(host, _)| host))
        })
    }

    fn choose(&self, whom: Whom, nodes: &[Host]) -> Result<Vec<Host>> {
        let (mut director, master) = (self.director(nodes[0])?, self.master(nodes)?);
        let mut others: Vec<_> =
            nodes.iter().copied().filter(|host| ![director, master].contains(host)).collect();
        // Separate the director from the master, so that each row shows the loss of only one role.
        if director == master && !matches!(whom, Whom::AllButOne) {
            director = others.remove(0);
            self.machines.ok(master, &format!("clusvcadm -r director -m {}", name(director)))?;
        }
        Ok(match whom {
            Whom::Nobody => vec![],
            Whom::Director => vec![director],
            Whom::Master | Whom::AllButOne => vec![master],
            Whom::Other => vec![others[0]],
            Whom::Half => vec![director, others[0]],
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

fn strike(machines: &Machines<'_>, harm: Harm, victims: &[Host]) -> Result<()> {
    let star = &machines.world.star;
    let each = |line: &str| victims.iter().try_for_each(|host| machines.ok(*host, line).map(drop));
    let target =
        |end: &str| machines.ok(STORAGE, &format!("{end} plinthd && systemctl start plinthd")).map(drop);
    let others: Vec<_> = machines.nodes.iter().copied().filter(|host| !victims.contains(host)).collect();
    match harm {
        Harm::Nothing => Ok(()),
        Harm::Killed => each("systemctl kill -s KILL plinthd"),
        Harm::KilledAndRestarted => each("systemctl kill -s KILL plinthd && systemctl start plinthd"),
        Harm::PowerOff => victims.iter().try_for_each(|host| machines.switch_off(*host)),
        Harm::Cable => victims.iter().try_for_each(|host| star.cable(*host, false)),
        Harm::Frozen => each("systemctl kill -s STOP plinthd"),
        Harm::StoragePath => star.lose(&between(victims, &[STORAGE])),
        Harm::Split => star.lose(&between(victims, &others)),
        Harm::Stopped => each("systemctl stop plinthd"),
        Harm::TargetRestarted => target("systemctl stop"),
        Harm::TargetKilled => target("systemctl kill -s KILL"),
    }
}

fn mend(machines: &Machines<'_>, harm: Harm, victims: &[Host]) -> Result<()> {
    let star = &machines.world.star;
    let back = |&host: &Host| match harm {
        Harm::Killed | Harm::Stopped => machines.ok(host, "systemctl start plinthd").map(drop),
        Harm::PowerOff => machines.switch_on(host),
        Harm::Cable => star.cable(host, true),
        Harm::Frozen => machines.ok(host, "systemctl kill -s CONT plinthd").map(drop),
        Harm::StoragePath | Harm::Split => star.lose(&[]),
        Harm::Nothing | Harm::KilledAndRestarted | Harm::TargetRestarted | Harm::TargetKilled => Ok(()),
    };
    at_once(victims, back).map(drop)
}
