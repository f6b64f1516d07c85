//! Logs in to the demo's portal with Plinth's initiator, writes, reads back and measures the rates.
//!
//! The test has a temporary target and disk of its own, because the demo's disk may hold the user's data
//! from an earlier run, and a client may already be reconnecting to it.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use base::Entropy;
use base::random::SeededRandom;
use block::{BlockDevice, Registry};
use initiator_engine::Initiator;
use initiator_engine::api::ConnectParams;
use initiator_engine::bench::{self, BenchParams};
use plinth_quickstart::DemoTarget;
use reactor::{BlockingDevice, ReactorThread};
use target_config::mgmt::{MgmtRequest, Mode, Op};
use target_engine::tgtd::TargetHandle;

const TARGET: &str = "iqn.2026-01.com.example:self-test";
const INITIATOR: &str = "iqn.2026-01.com.example:demo";
const MIB: usize = 1 << 20;
const DISK_MIB_MAX: u64 = 64;
const LOGOUT_TIMEOUT: Duration = Duration::from_secs(5);
const RANDOM_READS: BenchParams = BenchParams {
    write_percent: 0,
    flushes: false,
    random: true,
    block_bytes: 4096,
    depth: 32,
    time: Duration::from_millis(500),
};

/// The measurements of a successful test.
pub struct SelfTestReport {
    mib: usize,
    write_time: Duration,
    read_time: Duration,
    iops: f64,
}

impl fmt::Display for SelfTestReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SelfTestReport { mib, write_time, read_time, iops } = *self;
        let rate = |time: Duration| mib as f64 / time.as_secs_f64();

        writeln!(f, "Plinth's initiator logged in, wrote {mib} MiB to a temporary disk, and verified it.\n")?;
        writeln!(f, "  write and flush             {:>8.0} MiB/s", rate(write_time))?;
        writeln!(f, "  read back, cached           {:>8.0} MiB/s", rate(read_time))?;
        write!(f, "  random 4 KiB reads, cached  {iops:>8.0} IOPS at queue depth {}", RANDOM_READS.depth)
    }
}

/// Runs the test. `daemon` must not have a target yet, and has none after a successful test.
pub fn run(demo: &DemoTarget, daemon: &TargetHandle) -> Result<SelfTestReport> {
    let manage = |mode: Mode, op: Op, payload: String| {
        daemon.apply(&MgmtRequest { tid: 1, lun: 1, force: true, payload, ..MgmtRequest::new(mode, op) })
    };
    manage(Mode::Target, Op::New, format!("targetname={TARGET}"))?;
    manage(Mode::Target, Op::Bind, format!("initiator-name={INITIATOR}"))?;

    // The LUN keeps the file open, so its space is freed however the test ends.
    let disk = demo.dir.join(format!("self-test-{}.img", std::process::id()));
    let mib = plinth_quickstart::make_disk(&disk, demo.mib.clamp(1, DISK_MIB_MAX))?;
    let exported = manage(Mode::Device, Op::New, format!("path={}", disk.display()));
    std::fs::remove_file(&disk).with_context(|| format!("cannot remove {}", disk.display()))?;
    exported?;

    let reactor = ReactorThread::start("iscsi").context("cannot start the initiator's reactor")?;
    let registry: Arc<Registry> = Arc::default();
    let initiator = Initiator::start(&reactor, Arc::clone(&registry), |_| ())?;
    let report = log_in(&initiator, &registry, demo.portal).and_then(|device| {
        measure(&reactor, device)
            .with_context(|| format!("cannot use a disk of {mib} MiB in {} (see --dir)", demo.dir.display()))
    });

    initiator.stop(LOGOUT_TIMEOUT);
    reactor.stop();
    manage(Mode::Target, Op::Delete, String::new())?;

    report
}

fn log_in(initiator: &Initiator, registry: &Registry, portal: SocketAddr) -> Result<Arc<dyn BlockDevice>> {
    let mut params = ConnectParams::new(portal.ip().to_string(), portal.port(), INITIATOR);
    params.target = Some(TARGET.to_owned());
    initiator.login(&params).with_context(|| format!("cannot log in to {portal}"))?;

    let disks = initiator.disks()?;
    disks.first().and_then(|disk| registry.get(&disk.device)).context("the initiator found no disk")
}

fn measure(reactor: &ReactorThread, device: Arc<dyn BlockDevice>) -> Result<SelfTestReport> {
    let disk = BlockingDevice::open(Arc::clone(&device))?;
    let mut data = vec![0; usize::try_from(disk.geometry().size_bytes)?];
    SeededRandom::new(1).fill(&mut data);

    let start = Instant::now();
    write(&disk, &data)?;
    let write_time = start.elapsed();

    let start = Instant::now();
    verify(&disk, &data)?;
    let read_time = start.elapsed();

    let random_reads = bench::run(reactor, device, RANDOM_READS, |_| ())?;
    if let Some(error) = random_reads.error {
        return Err(error).context("a random read failed");
    }

    Ok(SelfTestReport { mib: data.len() / MIB, write_time, read_time, iops: random_reads.iops() })
}

fn write(disk: &BlockingDevice, data: &[u8]) -> Result<()> {
    for (index, chunk) in data.chunks(MIB).enumerate() {
        let offset = (index * MIB) as u64;
        disk.write(offset, chunk, false).with_context(|| format!("cannot write at {index} MiB"))?;
    }

    disk.flush().context("cannot flush")
}

fn verify(disk: &BlockingDevice, data: &[u8]) -> Result<()> {
    for (index, expected) in data.chunks(MIB).enumerate() {
        let offset = (index * MIB) as u64;
        let found = disk.read(offset, MIB).with_context(|| format!("cannot read at {index} MiB"))?;
        ensure!(found[..] == *expected, "the data at {index} MiB differs from what was written");
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verification_finds_a_changed_sector() {
        let disk = BlockingDevice::open(Arc::new(block::MemoryDevice::new(2 << 20, 512))).unwrap();
        let data = vec![7; 2 * MIB];
        write(&disk, &data).unwrap();
        verify(&disk, &data).unwrap();

        disk.write((2 << 20) - 512, &[8; 512], false).unwrap();

        assert!(verify(&disk, &data).unwrap_err().to_string().contains("at 1 MiB differs"));
    }
}
