//! An operator who runs administrative commands for one pool, in random order and on either node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use base::Entropy;
use base::random::SeededRandom;
use interop::star_network::Host;

use super::super::fixture::{NODES, OverlapFixture};
use super::pools::{COMMAND_TIMEOUT, POOLS, PoolSpec};
use crate::cluster::tutorials::hosts::name;

/// The exit code for invalid arguments, which means that this file has a mistake.
const USAGE_ERROR: i32 = 2;

/// Keeps an outage from using up the commands.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

const GROW: &str = "plinth pool grow $P --yes";
/// Every so many commands are a growth, because it races with the I/O in flight.
const GROW_INTERVAL: u64 = 4;
const GROW_MIB: usize = 2;

/// Shell scripts that stop at the first failure. P is the pool, Q the other pool, N a node, DB a writer's volume, and NEW an unused name.
/// The function `new` creates the volume $P/$NEW.
pub const COMMANDS: &[&str] = &[
    "new --reserve",
    "plinth volume clone $DB $P/$NEW",
    "new; plinth volume resize $P/$NEW --size 64M",
    "new; plinth volume rename $P/$NEW $NEW-renamed",
    "new; plinth volume set $P/$NEW --write-cache off; plinth volume delete --yes $P/$NEW",
    "plinth volume label $DB owner=$N; plinth volume limit $DB --iops 5000",
    "plinth volume reserve $DB; plinth volume reserve $DB --off",
    "plinth volume map $DB --host reader --read-only; plinth volume unmap $DB --host reader",
    "plinth volume list $P; plinth volume show $DB; plinth top $P --interval 1",
    "plinth snapshot create $DB@$NEW; plinth snapshot show $DB@$NEW; plinth snapshot list $P",
    "plinth snapshot create $DB@$NEW; plinth snapshot delete --yes $DB@$NEW",
    "new; plinth snapshot create $P/$NEW@old; plinth snapshot rollback --yes $P/$NEW@old",
    "plinth snapshot create $DB@$NEW; plinth snapshot map $DB@$NEW --host reader; plinth snapshot unmap $DB@$NEW --host reader",
    "plinth snapshot schedule set $P/hourly --volume db1 --every 1h --keep 1; plinth snapshot schedule list $P; plinth snapshot schedule delete --yes $P/hourly",
    "plinth backup $DB /tmp/$NEW; plinth restore /tmp/$NEW $P/$NEW --create --yes; rm /tmp/$NEW*",
    "new; plinth mirror accept $Q/$NEW --listen $Q_ADDRESS:5408 > /tmp/$NEW; plinth mirror create $P/$NEW --to plinth://$Q_ADDRESS/$Q --key-file /tmp/$NEW; plinth mirror sync $P/$NEW; plinth mirror show $P/$NEW; plinth mirror test $Q/$NEW; plinth mirror promote --yes $Q/$NEW; plinth mirror failback --yes $P/$NEW; plinth mirror delete --yes $P/$NEW; plinth mirror delete --yes $Q/$NEW",
    "plinth host create $NEW --initiator iqn.2026-11.org.plinth.e2e:$NEW; plinth host update --yes $NEW --chap; plinth host delete --yes $NEW",
    "plinth host list; plinth host show app; plinth host stale-luns; plinth host release-luns --yes reader",
    "plinth host disconnect --yes app --pool $P",
    "plinth token create $NEW --role admin; plinth token list; plinth token delete --yes $NEW",
    "plinth pool show $P; plinth pool audit $P; plinth pool list || [ $? = 3 ]",
    "plinth pool scrub $P; plinth pool integrity status $P",
    "plinth pool integrity disable --yes $P; plinth pool integrity enable $P",
    "plinth pool move $P $N",
    "plinth pool add-disk $P --disk /srv/$P-c --yes",
    "plinth pool replace-disk $P --node $N --old 1 --disk /srv/$P-$SPARE_DISK --overwrite --yes",
    "plinth pool upgrade $P --yes",
    "plinth pool address add $P $SPARE_ADDRESS --yes; plinth pool address remove $P $SPARE_ADDRESS --yes",
    "plinth reload",
    "plinth status || :; plinth doctor || :; drbdadm status; pcs status",
    GROW,
];

/// Undoes what the commands have left, including those that were interrupted.
const CLEAN_UP: &str = r#"names() { plinth $1 list $P | grep -o "^\($P/\)\?$2" | sed "s,^$P/,,"; }
    for name in $(names mirror 'new[^ ]*'); do
        plinth mirror delete --yes $P/$name || { plinth mirror promote --yes --force $P/$name; plinth mirror delete --yes $P/$name; }
    done
    for name in $(names volume 'new[^ ]*'); do plinth volume delete --yes $P/$name --snapshots; done
    for name in $(names snapshot 'db[0-9]@[^ ]*'); do plinth snapshot unmap $P/$name --host reader; plinth snapshot delete --yes $P/$name; done
    for n in 1 2 3; do plinth volume reserve $P/db$n --off; done
    plinth pool integrity enable $P"#;

/// How often a command has run, and how often it has succeeded.
#[derive(Clone, Copy, Default)]
pub struct CommandCount {
    pub runs: u32,
    pub successes: u32,
}

pub struct Operator {
    pub pool: &'static PoolSpec,
    pub counts: BTreeMap<&'static str, CommandCount>,
    random: SeededRandom,
    /// The commands that must run before any other is repeated.
    remaining: Vec<&'static str>,
    first_disk_mib: usize,
    commands_run: u64,
}

impl Operator {
    pub fn new(pool: &'static PoolSpec, seed: u64) -> Operator {
        Operator {
            pool,
            counts: BTreeMap::new(),
            random: SeededRandom::new(seed),
            remaining: Vec::new(),
            first_disk_mib: pool.first_disk_mib,
            commands_run: 0,
        }
    }

    pub fn run_random_command(&mut self, fixture: &OverlapFixture<'_>) -> Result<()> {
        if self.remaining.is_empty() {
            self.remaining = COMMANDS.to_vec();
        }

        let command = match self.random.below(GROW_INTERVAL) {
            0 => GROW,
            _ => self.remaining.swap_remove(self.random.below(self.remaining.len() as u64) as usize),
        };
        let host = NODES[self.random.below(2) as usize];

        if !self.run(fixture, host, command)? {
            std::thread::sleep(FAILURE_PAUSE);
        }
        Ok(())
    }

    /// Runs one command, and returns whether it has succeeded. It may fail if the pool is full or a fault is active, but it must end.
    pub fn run(&mut self, fixture: &OverlapFixture<'_>, host: Host, command: &'static str) -> Result<bool> {
        if command == GROW {
            self.enlarge_disks(fixture)?;
        }

        let line = format!("{}; set -e; {command}", self.next_variables());

        // This fails while the host has no power.
        let Ok(shell) = fixture.hosts.shell(host, &line) else { return Ok(false) };
        let started = Instant::now();
        let output = shell.limit(COMMAND_TIMEOUT).output()?;

        let error = output.stdout.lines().last().filter(|_| !output.ok()).unwrap_or("");
        let (pool, seconds) = (self.pool.name, started.elapsed().as_secs_f32());
        println!("{}, {pool}, {seconds:.1} s: {command:.70}: {:?} {error}", name(host), output.code);

        let transcript = format!("{}# {line}\n{}", name(host), output.text());
        ensure!(!output.timed_out, "a command does not end: {transcript}");
        ensure!(output.code != Some(USAGE_ERROR), "invalid arguments: {transcript}");

        let count = self.counts.entry(command).or_default();
        count.runs += 1;
        count.successes += u32::from(output.ok());
        Ok(output.ok())
    }

    /// Defines what [`COMMANDS`] use.
    fn next_variables(&mut self) -> String {
        self.commands_run += 1;

        let PoolSpec { name: pool, spare_address, writers, .. } = self.pool;
        let other = POOLS[usize::from(POOLS[0].name == *pool)];
        let node = name(NODES[self.random.below(2) as usize]);
        let spare_disk = ['b', 'd'][self.random.below(2) as usize];
        let writer = 1 + self.random.below((*writers).into());

        format!(
            "P={pool} Q={} Q_ADDRESS={} N={node} DB={pool}/db{writer} NEW=new-{pool}{} SPARE_DISK={spare_disk} SPARE_ADDRESS={spare_address}
             new() {{ plinth volume create $P/$NEW --size 1M \"$@\"; }}",
            other.name, other.address, self.commands_run
        )
    }

    /// Enlarges the first disk of each node that has power.
    fn enlarge_disks(&mut self, fixture: &OverlapFixture<'_>) -> Result<()> {
        self.first_disk_mib += GROW_MIB;
        let line = format!("truncate -s {}M /srv/{}-a", self.first_disk_mib, self.pool.name);

        for shell in NODES.iter().filter_map(|&host| fixture.hosts.shell(host, &line).ok()) {
            shell.limit(COMMAND_TIMEOUT).output()?;
        }
        Ok(())
    }

    pub fn clean_up(&self, fixture: &OverlapFixture<'_>) -> Result<()> {
        let line = format!("P={}; {CLEAN_UP}", self.pool.name);

        fixture.hosts.shell(NODES[0], &line)?.limit(COMMAND_TIMEOUT).success().map(drop)
    }
}
