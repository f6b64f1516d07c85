//! A pool whose requests a test orders by hand.

use std::rc::Rc;

use block::Channel;
use world::disk::{CrashPolicy, Fault, FaultEffect, FaultId, FaultScope, OpId};
use world::{FaultConfig, FaultDevice};

use super::host::*;
use super::*;
use crate::thin::log::{MUTATION, Mutation};
use crate::thin::{PoolMessage, Replay};

pub(super) const CHUNK: u64 = 64 << 10;
pub(super) const SMALLEST_LOG_BYTES: u64 = 152 << 10;

/// A pool with the volume 1, on a disk that an earlier volume has filled.
pub(super) struct Scenario {
    pub host: SimHost,
    pub pool: Arc<Pool>,
    pub channels: [Rc<dyn Channel>; 2],
}

impl Scenario {
    pub fn new() -> Scenario {
        Scenario::with_log(512 << 10)
    }

    pub fn with_log(log_bytes: u64) -> Scenario {
        let mut host = SimHost::with_log(1, 4 * SIZE, log_bytes);
        host.data = FaultDevice::new(FaultConfig {
            early_visibility_percent: 0,
            ..FaultConfig::harsh(host.log.end, 512, 1)
        });

        let disk = block::BlockDevice::open(&host.data, &host.threads[0]).unwrap();
        for request in [write(0, 0xee, 4 * SIZE), Request::flush()] {
            host.run_request(&*disk, request).result.unwrap();
        }

        let pool = host.pool(PoolOptions { discard_passdown: false, ..PoolOptions::default() });
        pool.execute_message(PoolMessage::CreateThin(1), &mut host.io()).unwrap();
        Scenario { channels: host.open(&pool, 1), host, pool }
    }

    pub fn run(&self, request: Request) {
        self.host.run_request(&*self.channels[0], request).result.unwrap();
    }

    /// Submits a request, and lets it get as far as it can.
    pub fn start(&self, thread: usize, request: Request) {
        self.host.submit(&*self.channels[thread], request);
        self.host.run_for_a_while();
    }

    /// Zeroes a range as WRITE SAME does on a volume of a storage pool.
    pub fn unmap_to_zeroes(&self, offset: u64, len: u64) {
        let thin = crate::thin::ThinVolume::new(Arc::clone(&self.pool), 1, SIZE);
        let thin = thin.with_durable_mappings();
        let channel = block::BlockDevice::open(&thin, &self.host.threads[0]).unwrap();

        let done =
            self.host.run_request(&*channel, Request::new(Op::WriteZeroes { unmap: true }, offset, len));
        assert_eq!(done.result, Ok(()));
    }

    pub fn commit(&self) {
        self.pool.commit(&mut self.host.io()).unwrap();
    }

    pub fn stall_log(&self) -> FaultId {
        let stall = Fault::whole_device(FaultScope::Writes, FaultEffect::Stall);

        self.host.data.inject(stall.within(self.host.log.clone()))
    }

    pub fn stall_data(&self) -> FaultId {
        let stall = Fault::whole_device(FaultScope::Writes, FaultEffect::Stall);

        self.host.data.inject(stall.within(0..self.host.log.start))
    }

    /// Starts a write whose record is delayed until the result is released.
    pub fn start_with_late_record(&self, thread: usize, request: Request) -> OpId {
        let delay = FaultEffect::Delay(std::time::Duration::from_secs(3600));
        let fault = Fault::whole_device(FaultScope::Writes, delay).within(self.host.log.clone());

        let fault = self.host.data.inject(fault);
        self.start(thread, request);
        self.host.data.clear(fault);
        self.host.data.in_flight()[0].id
    }

    pub fn finish(&self, fault: FaultId) {
        self.host.data.clear(fault);
        self.host.run_for_a_while();
    }

    pub fn completed(&self) -> usize {
        self.host.completed.0.take().iter().filter(|(_, done)| done.result.is_ok()).count()
    }

    /// The first byte at an offset.
    pub fn read(&self, offset: u64) -> u8 {
        let read = Request::read(offset, Bufs::from_iter([Buf::zeroed(512)]));

        self.host.run_request(&*self.channels[0], read).bufs[0][0]
    }

    pub fn succeeds(&self, request: Request) -> bool {
        self.host.run_request(&*self.channels[0], request).result.is_ok()
    }

    pub fn is_readable(&self, offset: u64) -> bool {
        self.succeeds(Request::read(offset, Bufs::from_iter([Buf::zeroed(512)])))
    }

    /// Loses power, and corrupts the blocks of the disk that `choose` returns. It gets those that are filled with ones: a patch
    /// of one block is in its data block, in its batch's parity, and in the batch.
    pub fn corrupt(&mut self, choose: impl FnOnce(&[u64]) -> Vec<u64>) -> Replay {
        self.restart(|host| {
            host.crash_with(CrashPolicy::LoseAll);
            host.data.clear_all();

            let has_data = |offset: &u64| {
                let mut block = [0; 4096];
                host.data.medium(*offset, &mut block);
                block == [1; 4096]
            };
            let copies = Vec::from_iter((0..host.log.end).step_by(4096).filter(has_data));

            let disk = block::BlockDevice::open(&host.data, &host.threads[0]).unwrap();
            for offset in choose(&copies) {
                host.run_request(&*disk, write(offset, 9, 512)).result.unwrap();
            }
        })
    }

    pub fn restart(&mut self, crash: impl FnOnce(&mut SimHost)) -> Replay {
        self.channels = [0, 1].map(|_| Rc::new(NullChannel) as _);
        crash(&mut self.host);
        self.host.data.clear_all();
        self.host.metadata.clear_all();

        let replay;
        (self.pool, replay) = self.host.replay(PoolOptions::default(), &self.host).unwrap();
        self.channels = self.host.open(&self.pool, 1);
        replay
    }

    pub fn fail_over(&mut self) -> Replay {
        self.restart(SimHost::fail_over)
    }

    pub fn lose_power(&mut self) -> Replay {
        self.restart(|host| host.crash_with(CrashPolicy::LoseAll))
    }

    pub fn incompatible_features(&self) -> [u8; 4] {
        let mut superblock = [0; BLOCK_BYTES];
        self.host.metadata.medium(0, &mut superblock);

        superblock[360..364].try_into().unwrap()
    }

    pub fn send(&self, message: PoolMessage) {
        self.pool.execute_message(message, &mut self.host.io()).unwrap();
    }

    pub fn used_blocks(&self) -> u64 {
        self.pool.status().data.0
    }

    pub fn read_volume(&self, volume: u32, offset: u64) -> u8 {
        let [channel, _] = self.host.open(&self.pool, volume);

        self.host.run_request(&*channel, Request::read(offset, Bufs::from_iter([Buf::zeroed(512)]))).bufs[0]
            [0]
    }

    /// Delays the next write to a data block.
    pub fn delay_data(&self, delay: std::time::Duration) {
        let fault = Fault::whole_device(FaultScope::Writes, FaultEffect::Delay(delay));

        self.host.data.inject(fault.within(0..self.host.log.start).times(1));
    }

    pub fn snapshot(&self) {
        self.pool
            .execute_message(PoolMessage::CreateSnap { volume: 2, origin: 1 }, &mut self.host.io())
            .unwrap();
    }
}

pub(super) fn fua(mut request: Request) -> Request {
    request.op = Op::Write { fua: true };
    request
}

/// Runs a scenario, and checks that it notices the mutation.
pub(super) fn check_rule_in(new: fn() -> Scenario, mutation: Mutation, scenario: fn(&mut Scenario)) {
    scenario(&mut new());

    MUTATION.set(Some(mutation));
    let result = world::catch_panic(|| scenario(&mut new()));
    MUTATION.set(None);

    assert!(result.is_err_and(|panic| panic.contains("wrong data")), "{mutation:?} was not detected");
}
