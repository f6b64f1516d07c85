//! The fast path: about half of the reads find their blocks in the disk's cache.

use std::collections::BTreeMap;

use base::random::SeededRandom;
use base::{Entropy, Mono};
use block::{Channel, FastRead, Pool, Request};
use target_core::session::{ConnId, FastPathUnits, MachineContext, SessionId};
use world::FaultDevice;

use super::{Session, SimLun, Target, machine};

struct Cache<'a>(&'a FaultDevice, &'a Pool);

impl Channel for Cache<'_> {
    fn submit(&self, request: Request) {
        panic!("{request:?} was submitted on the fast path");
    }

    fn read_now(&self, offset: u64, len: u32, _: bool) -> Option<FastRead> {
        let mut buf = self.1.get(len as usize);
        self.0.visible(offset, &mut buf);
        Some(FastRead::Bytes(buf))
    }
}

struct FastPathLuns<'a> {
    now: Mono,
    sessions: &'a BTreeMap<SessionId, Session>,
    luns: &'a [SimLun],
    pool: &'a Pool,
    random: &'a mut SeededRandom,
}

impl FastPathUnits for FastPathLuns<'_> {
    fn read(
        &mut self,
        session: SessionId,
        lun: u64,
        cdb: &[u8; 16],
        len: u32,
        lend: bool,
    ) -> Option<FastRead> {
        let unit = iscsi::lun::decode(lun).ok().filter(|_| self.random.below(2) == 0)? as usize;
        let nexus_lun = self.sessions.get(&session)?.nexus_luns.get(unit)?;
        nexus_lun.try_fast_read(self.now, &Cache(&self.luns[unit].disk, self.pool), cdb, len, lend)
    }

    fn write(&mut self, _: SessionId, _: u64, _: &[u8; 16], _: &[u8]) -> bool {
        false
    }
}

impl Target {
    /// Processes what a connection has received. Mutations apply only to the slow path.
    pub(super) fn process_received(&mut self, id: ConnId) {
        let Target { now, sessions, luns: units, pool, random, entropy, directory, .. } = self;
        let mut luns = FastPathLuns { now: *now, sessions, luns: units, pool, random };
        let mut cx = MachineContext { now: *now, pool, entropy, directory };
        if self.mutation.is_some() || self.state_machine.pump_fast_path(&mut cx, id, &mut luns, 64 * 1024) {
            machine!(self, pump, id);
        }
    }
}
