//! `plinth top`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use base::SharedSort;
use clap::Parser;
use pool_catalog::api::{PoolActivity, Timing, typed};
use serde::Serialize;
use tool::{ExitError, Table, Terminal, size};

use crate::connection::ConnectionOptions;
use crate::operands::pool_name;

const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

/// Show the busiest volumes, and where their latency comes from. READ and WRITE are the mean times from a command to its status. DISK
/// and PEER are the mean times in which the pool's disk and its peer complete a write, in parallel. QUEUE is the rest of WRITE, such as
/// rate limits, data transfer and the allocation of new blocks
#[derive(Debug, Parser)]
#[command(name = "plinth top", version)]
struct Arguments {
    /// Show only this pool
    #[arg(value_parser = pool_name)]
    pool: Option<String>,
    /// The length of a sample
    #[arg(long, short = 'd', value_name = "SECONDS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=3600))]
    interval: u64,
    /// Exit after this many samples; the default is 1, or no limit on a terminal
    #[arg(long, short = 'n', value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// The maximum number of volumes
    #[arg(long, default_value_t = 20)]
    limit: usize,
    /// Print one line of JSON for each sample
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionOptions,
}

#[derive(Serialize)]
struct VolumeRates {
    volume: String,
    reads_per_second: u64,
    writes_per_second: u64,
    bytes_per_second: u64,
    read_us: Option<u64>,
    write_us: Option<u64>,
    queue_us: Option<u64>,
    disk_us: Option<u64>,
    peer_us: Option<u64>,
}

fn mean_us(before: Timing, after: Timing) -> Option<u64> {
    Some(
        after
            .nanoseconds
            .checked_sub(before.nanoseconds)?
            .checked_div(after.count.checked_sub(before.count)?)?
            / 1000,
    )
}

fn rates(
    pool: &str,
    before: &PoolActivity,
    after: &PoolActivity,
    elapsed: Duration,
) -> impl Iterator<Item = VolumeRates> {
    let rate = move |before: u64, after: u64| {
        (after.saturating_sub(before) as f64 / elapsed.as_secs_f64()).ceil() as u64
    };
    // Counters from two nodes cannot be compared.
    after.volumes.iter().filter(|_| before.node == after.node).map(move |(name, now)| {
        let old = before.volumes.get(name).cloned().unwrap_or_default();
        let write_us = mean_us(old.writes, now.writes);
        let disk_us = write_us.and(mean_us(before.disk, after.disk));
        let peer_us = write_us.and(mean_us(before.peer, after.peer));

        VolumeRates {
            volume: format!("{pool}/{name}"),
            reads_per_second: rate(old.reads.count, now.reads.count),
            writes_per_second: rate(old.writes.count, now.writes.count),
            bytes_per_second: rate(old.bytes, now.bytes),
            read_us: mean_us(old.reads, now.reads),
            write_us,
            queue_us: write_us
                .zip(disk_us.max(peer_us))
                .map(|(total, storage)| total.saturating_sub(storage)),
            disk_us,
            peer_us,
        }
    })
}

fn table(rows: &[VolumeRates]) -> Table<9> {
    let mut table =
        Table::new(["VOLUME", "READS/S", "WRITES/S", "DATA/S", "READ", "WRITE", "QUEUE", "DISK", "PEER"]);
    table.extend(rows.iter().map(|row| {
        let [read, write, queue, disk, peer] =
            [row.read_us, row.write_us, row.queue_us, row.disk_us, row.peer_us]
                .map(|us| us.map_or_else(|| "-".to_owned(), |us| format!("{:.2} ms", us as f64 / 1000.0)));
        let [reads, writes] = [row.reads_per_second, row.writes_per_second].map(|count| count.to_string());

        [row.volume.clone(), reads, writes, size::text(row.bytes_per_second), read, write, queue, disk, peer]
    }));
    table
}

fn run(arguments: &Arguments, t: &mut Terminal<'_>) -> Result<()> {
    let client = arguments.connection.client(t)?.without_retries();
    let is_live = !arguments.json && std::io::stdout().is_terminal();
    let pools = client.scope(arguments.pool.as_deref())?;
    ensure!(!pools.is_empty(), "there is no pool; see `plinth pool create`");

    let mut previous = BTreeMap::<&str, (PoolActivity, Instant)>::new();
    for sample in 0..=arguments.count.unwrap_or(if is_live { u64::MAX } else { 1 }) {
        std::thread::sleep(Duration::from_secs(arguments.interval * sample.min(1)));
        let mut rows = Vec::new();
        let mut problems = Vec::new();

        for pool in &pools {
            match (previous.remove(pool.as_str()), client.send(pool, typed::Activity)) {
                (before, Ok(now)) => {
                    rows.extend(
                        before.iter().flat_map(|(before, at)| rates(pool, before, &now, at.elapsed())),
                    );
                    previous.insert(pool, (now, Instant::now()));
                }
                (_, Err(error)) => problems.push(error.message),
            }
        }

        if sample == 0 {
            ensure!(!previous.is_empty(), "{}", problems.join("; "));
            continue;
        }

        rows.shared_sort_by_key(|row| std::cmp::Reverse(row.reads_per_second + row.writes_per_second));
        rows.truncate(arguments.limit);

        let text = if arguments.json {
            serde_json::json!({ "volumes": rows, "problems": problems }).to_string()
        } else {
            format!("{}{}{}", if is_live { CLEAR_SCREEN } else { "" }, table(&rows), problems.join("\n"))
        };

        writeln!(t.out, "{text}").and_then(|()| t.out.flush())?;
    }

    Ok(())
}

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth top", args, |args, t| {
        let result = tool::arguments(args, t).map_or_else(Ok, |arguments| run(&arguments, t).map(|()| 0));
        t.finish("plinth top", result.map_err(|e| ExitError::new(1, format!("{e:#}"))))
    })
}
