//! The load balancer's commands. The baseline is nft, with a map from each service to a chain that spreads its connections.

use anyhow::Result;

use super::cost::{RUNS, Shell};
use super::demo::{Demo, STANDBY_NODE, WITNESS};
use super::report::Report;

/// The addresses are from the range for benchmarks (RFC 2544). The demo's hosts have no route to it.
const DEFINITIONS: &str = r#"
address() { vip=198.18.$(($1 / 250)).$(($1 % 250 + 1)); }
ipvsadm_rules() {
    for ((s = 0; s < services; s++)); do
        address $s
        echo "-A -t $vip:80 -s rr"
        for server in 1 2; do echo "-a -t $vip:80 -r 198.19.0.$server:80 -m"; done
    done
}
nft_rules() {
    echo "add table lb; add map lb services { type ipv4_addr . inet_service : verdict; }"
    for ((s = 0; s < services; s++)); do
        address $s
        echo "add chain lb s$s"
        echo "add rule lb s$s dnat to numgen inc mod 2 map { 0 : 198.19.0.1, 1 : 198.19.0.2 }"
        echo "add element lb services { $vip . 80 : goto s$s }"
    done
}"#;

struct Row {
    name: &'static str,
    command: &'static str,
    nft: &'static str,
    runs: u32,
}

const LIST: &str = "nft list table lb";

const ROWS: [Row; 10] = [
    Row { name: "ipvsadm -R", command: "ipvsadm -R </tmp/rules", nft: "nft -f /tmp/rules", runs: 1 },
    Row {
        name: "ipvsadm -A",
        command: "ipvsadm -A -t 198.19.1.$n:80 -s rr",
        nft: r#"nft "add chain lb new$n; add element lb services { 198.19.1.$n . 80 : goto new$n }""#,
        runs: RUNS,
    },
    Row {
        name: "ipvsadm -a",
        command: "ipvsadm -a -t 198.19.1.$n:80 -r 198.19.0.1:80 -m",
        nft: "nft add rule lb new$n dnat to 198.19.0.1",
        runs: RUNS,
    },
    Row {
        name: "ipvsadm -e",
        command: "ipvsadm -e -t 198.19.1.$n:80 -r 198.19.0.1:80 -m -w 0",
        nft: r#"nft "flush chain lb new$n; add rule lb new$n drop""#,
        runs: RUNS,
    },
    Row {
        name: "ipvsadm -L -t",
        command: "ipvsadm -Ln -t 198.19.1.$n:80",
        nft: "nft list chain lb new$n",
        runs: RUNS,
    },
    Row { name: "ipvsadm -L", command: "ipvsadm -Ln", nft: LIST, runs: RUNS },
    Row { name: "ipvsadm -S", command: "ipvsadm -Sn", nft: LIST, runs: RUNS },
    Row {
        name: "plinth balancer status",
        command: "plinth balancer status || (($? == 3))",
        nft: LIST,
        runs: RUNS,
    },
    Row {
        name: "ipvsadm -D",
        command: "ipvsadm -D -t 198.19.1.$n:80",
        nft: r#"nft "delete element lb services { 198.19.1.$n . 80 }; delete chain lb new$n""#,
        runs: RUNS,
    },
    Row { name: "ipvsadm -C", command: "ipvsadm -C", nft: "nft delete table lb", runs: 1 },
];

pub fn measure(demo: &Demo, services: u32, report: &mut Report) -> Result<()> {
    // nft runs on another host, because a director reacts to changes of its host's rules.
    let shell = |host| -> Shell<'_> {
        demo.shell(host).with_definitions(format!("services={services}{DEFINITIONS}"))
    };
    let director = shell(WITNESS);
    let firewall = shell(STANDBY_NODE);

    director.run("ipvsadm_rules >/tmp/rules")?;
    firewall.run("nft_rules >/tmp/rules")?;

    for Row { name, command, nft, runs } in ROWS {
        let cost = director.measure(command, runs)?;
        let baseline = firewall.measure(nft, runs)?;
        report.add(&format!("`{name}`"), &format!("{services} services"), cost, ("nft", baseline));
    }
    Ok(())
}
