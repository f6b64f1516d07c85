//! An operator who runs administrative commands at random, on either node.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use base::Entropy;
use base::random::SeededRandom;

use super::super::fixture::{NODES, OverlapFixture};
use super::{COMMAND_TIMEOUT, POOLS};
use crate::cluster::tutorials::hosts::name;

/// The exit code for invalid arguments, which means that this file has a mistake.
const USAGE_ERROR: i32 = 2;

const GROW: &str =
    "for host in web1 web2; do ssh $host truncate -s +4M /srv/$P-a; done; plinth pool grow $P --yes";

/// Shell lines, in which P is a pool, N a node, and I a small number. The writers' volumes `db1`, `db2` and so on keep their data.
const COMMANDS: &[&str] = &[
    "plinth volume create $P/new$I --size 2M",
    "plinth volume create $P/new$I --size 1M --reserve",
    "plinth volume clone $P/db1 $P/new$I",
    "plinth volume resize $P/new$I --size 64M",
    "plinth volume rename $P/new$I other$I; plinth volume rename $P/other$I new$I",
    "plinth volume label $P/db$I owner=$N",
    "plinth volume set $P/new$I --write-cache off",
    "plinth volume limit $P/db$I --iops 5000",
    "plinth volume reserve $P/db$I && plinth volume reserve $P/db$I --off",
    "plinth volume map $P/db$I --host reader --read-only",
    "plinth volume unmap $P/db$I --host reader",
    "plinth volume delete --yes $P/new$I --snapshots",
    "plinth volume list $P && plinth volume show $P/db$I",
    "plinth snapshot create $P/db$I@short",
    "plinth snapshot create $P/new$I@old && plinth snapshot rollback --yes $P/new$I@old",
    "plinth snapshot map $P/db$I@short --host reader && plinth snapshot unmap $P/db$I@short --host reader",
    "plinth snapshot delete --yes $P/db$I@short",
    "plinth snapshot list $P",
    "plinth snapshot schedule set $P/hourly --volume db$I --every 1h --keep 1 && plinth snapshot schedule delete --yes $P/hourly",
    "plinth backup $P/db$I /srv/stream$I; code=$?; rm -f /srv/stream$I; exit $code",
    "plinth host create host$I --initiator iqn.2026-11.org.plinth.e2e:host$I",
    "plinth host update --yes host$I --chap",
    "plinth host delete --yes host$I",
    "plinth host disconnect --yes app",
    "plinth token create token$I --role admin && plinth token delete --yes token$I",
    "plinth pool list; plinth pool show $P; plinth pool audit $P",
    "plinth pool scrub $P",
    "plinth pool move $P $N",
    "plinth pool add-disk $P --disk /srv/$P-c --yes",
    "plinth pool replace-disk $P --node $N --old 1 --disk /srv/$P-d --overwrite --yes",
    "plinth pool upgrade $P --yes",
    "plinth pool address add $P $SPARE_ADDRESS --yes && plinth pool address remove $P $SPARE_ADDRESS --yes",
    "plinth status; plinth doctor; drbdadm status; pcs status",
    GROW,
    GROW,
    GROW,
    GROW,
];

/// Frees what the commands have allocated, so that the writers can go on.
pub const CLEAN_UP: &str = "for i in 1 2 3; do
        plinth volume reserve $P/db$i --off; plinth volume delete --yes $P/new$i --snapshots; plinth volume delete --yes $P/other$i --snapshots
    done
    plinth snapshot list $P | grep -o 'db[0-9]@[^ ]*' | while read -r name; do
        plinth snapshot unmap $P/$name --host reader; plinth snapshot delete --yes $P/$name
    done; true";

/// Counts how often each command has run, and how often it has succeeded.
#[derive(Default)]
pub struct Operator {
    counts: BTreeMap<&'static str, (u32, u32)>,
}

impl Operator {
    /// Runs one command. It may fail, because the pool is full or a fault is active, but it must end.
    pub fn run_command(&mut self, fixture: &OverlapFixture<'_>, random: &mut SeededRandom) -> Result<()> {
        let command = COMMANDS[random.below(COMMANDS.len() as u64) as usize];
        let pool = POOLS[random.below(2) as usize];
        let [host, node] = [0; 2].map(|_| NODES[random.below(2) as usize]);

        let (number, spare) = (1 + random.below(3), pool.spare_address);
        let line = format!("P={} N={} I={number} SPARE_ADDRESS={spare}; {command}", pool.name, name(node));

        // This fails while the host has no power.
        let Ok(shell) = fixture.hosts.shell(host, &line) else { return Ok(()) };
        let output = shell.limit(COMMAND_TIMEOUT).output()?;

        let transcript = format!("{}# {line}\n{}", name(host), output.text());
        println!(
            "{}# {line}: {:?} {}",
            name(host),
            output.code,
            output.stdout.lines().last().filter(|_| !output.ok()).unwrap_or("")
        );
        ensure!(!output.timed_out, "a command does not end: {transcript}");
        ensure!(output.code != Some(USAGE_ERROR), "invalid arguments: {transcript}");

        let (runs, successes) = self.counts.entry(command).or_default();
        *runs += 1;
        *successes += u32::from(output.ok());
        Ok(())
    }

    pub fn print_counts(&self) {
        for (command, (runs, successes)) in &self.counts {
            println!("{successes:3} of {runs:3} succeeded: {command}");
        }
    }
}
