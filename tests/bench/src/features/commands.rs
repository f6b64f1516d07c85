//! The provisioning and status commands.

use anyhow::Result;

use super::cost::RUNS;
use super::demo::{Demo, SERVING_NODE, STANDBY_NODE};
use super::lvm2::{Lvm2, Lvm2Costs};
use super::report::Report;

/// Each row's command, its arguments and its baseline. Together, the rows leave the pool as they found it.
const COMMANDS: [(&str, &str, Lvm2); 27] = [
    ("host create", "new$n --initiator iqn.2001-04.com.example:new$n --chap", Lvm2::Create),
    ("volume create", "tank/new$n --size 10G", Lvm2::Create),
    ("volume map", "tank/new$n --host new$n", Lvm2::Change),
    ("volume resize", "tank/new$n --size 20G", Lvm2::Change),
    ("volume label", "tank/new$n owner=bench", Lvm2::Change),
    ("snapshot create", "tank/new$n@s", Lvm2::Create),
    ("volume clone", "tank/new$n@s tank/clone$n", Lvm2::Create),
    ("volume rename", "tank/clone$n renamed$n", Lvm2::Change),
    ("snapshot rollback", "tank/new$n@s --yes", Lvm2::Change),
    ("volume show", "tank/new$n", Lvm2::Show),
    ("volume list", "", Lvm2::List),
    ("volume list --json", "", Lvm2::List),
    ("snapshot list", "", Lvm2::List),
    ("host show", "new$n", Lvm2::Show),
    ("host list", "", Lvm2::List),
    ("pool show", "tank", Lvm2::Summary),
    ("pool list", "", Lvm2::Summary),
    ("pool audit", "tank", Lvm2::List),
    ("status", "", Lvm2::Summary),
    // Exit code 3 reports findings, such as the demo's single network.
    ("doctor", "|| (($? == 3))", Lvm2::Summary),
    ("config export", "-", Lvm2::Summary),
    ("token create", "new$n --role viewer", Lvm2::Create),
    ("token delete", "new$n --yes", Lvm2::Remove),
    ("snapshot delete", "tank/new$n@s --yes", Lvm2::Remove),
    ("volume unmap", "tank/new$n --host new$n --yes", Lvm2::Change),
    ("volume delete", "tank/new$n --yes", Lvm2::Remove),
    ("host delete", "new$n --yes", Lvm2::Remove),
];

/// The rows that are not a plain command on the serving node: name, host, command line and baseline.
const OTHER_COMMANDS: [(&str, &str, &str, Lvm2); 2] = [
    ("`plinth volume list` on the standby", STANDBY_NODE, "plinth volume list", Lvm2::List),
    ("Prometheus metrics", SERVING_NODE, "curl -sf http://127.0.0.1:9260/metrics", Lvm2::List),
];

pub fn measure(demo: &Demo, lvm2: &Lvm2Costs, size: &str, report: &mut Report) -> Result<()> {
    let shell = demo.shell(SERVING_NODE);
    for (command, arguments, baseline) in COMMANDS {
        let cost = shell.measure(&format!("plinth {command} {arguments}"), RUNS)?;
        report.add(&format!("`plinth {command}`"), size, cost, lvm2.of(baseline));
    }
    shell.run(&format!("for n in {{1..{RUNS}}}; do plinth volume delete tank/renamed$n --yes; done"))?;

    for (name, host, command, baseline) in OTHER_COMMANDS {
        report.add(name, size, demo.shell(host).measure(command, RUNS)?, lvm2.of(baseline));
    }
    Ok(())
}
