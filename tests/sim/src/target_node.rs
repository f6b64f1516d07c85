//! A target node and its disks across crashes. The node is killed or loses power, stays down for a while, and restarts with what
//! its disks have persisted.

use std::time::Duration;

use base::Mono;
use world::disk::InFlightPolicy;
use world::streams::StreamNetwork;
use world::{FaultDevice, Trace};

use crate::target::{Mutation, Target, TargetConfig};
use crate::{Failure, fail};

/// The maximum number of buffer bytes that a target may have in use.
const BUFFERS_MAX: usize = 64 << 20;

/// A target node with its disks.
pub struct TargetNode {
    /// The backing disks, in LUN order.
    pub disks: Vec<FaultDevice>,
    config: TargetConfig,
    target: Option<Target>,
    /// When the node restarts, and the state that its own disk has persisted.
    pending_restart: Option<(Mono, Vec<Vec<u8>>)>,
    /// Whether the next start stands for a peer that takes over with all completed writes, and knows that.
    is_failing_over: bool,
    seed: u64,
    starts: u64,
}

impl TargetNode {
    /// Starts a node.
    pub fn start(
        now: Mono,
        config: TargetConfig,
        disks: Vec<FaultDevice>,
        seed: u64,
    ) -> Result<TargetNode, Failure> {
        let target = Some(Target::start(now, &config, &disks, &[], seed)?);
        Ok(TargetNode {
            disks,
            config,
            target,
            pending_restart: None,
            is_failing_over: false,
            seed,
            starts: 1,
        })
    }

    /// Returns the target, if it is running.
    pub fn target(&mut self) -> Option<&mut Target> {
        self.target.as_mut()
    }

    /// Whether the target is running.
    pub fn is_running(&self) -> bool {
        self.target.is_some()
    }

    /// Whether the target is running without any sessions or connections.
    pub fn is_idle(&self) -> bool {
        self.target.as_ref().is_some_and(|t| t.sessions() + t.connections() == 0)
    }

    /// Fails if the target still holds tasks or buffers after the last logout.
    pub fn check_no_leaks(&self) -> Result<(), Failure> {
        let Some(target) = &self.target else { fail!("the target is not running after the faults ended") };
        let tasks = target.tasks();
        let bytes = target.used_bytes();
        if tasks > 0 || bytes > 0 {
            fail!("after the last logout: {tasks} tasks, {bytes} bytes of buffers");
        }
        Ok(())
    }

    /// Returns when the next timer expires.
    pub fn next_deadline(&self) -> Mono {
        let disks = self.disks.iter().filter_map(FaultDevice::next_due);
        let target = self.target.iter().map(Target::next_deadline);
        disks.chain(target).chain(self.pending_restart.iter().map(|r| r.0)).min().unwrap_or(Mono::NEVER)
    }

    /// Advances the disks and the target to `now`.
    pub fn pump(&mut self, now: Mono, net: &mut StreamNetwork, trace: &mut Trace) -> Result<(), Failure> {
        for d in self.disks.iter() {
            d.advance(now);
        }

        let Some(target) = &mut self.target else { return Ok(()) };
        target.pump(now, net, trace)?;

        if target.used_bytes() > BUFFERS_MAX {
            fail!("the target uses {} bytes of buffers, which exceeds the limit", target.used_bytes());
        }
        Ok(())
    }

    /// Crashes the target for `downtime`. With `power` its disks lose power too, and otherwise only the process dies.
    pub fn crash(&mut self, now: Mono, power: bool, downtime: Duration, trace: &mut Trace) {
        let Some(target) = self.target.take() else { return };
        trace.record(now, "crash", &[u64::from(power)]);

        if power {
            self.pending_restart = Some((now + downtime, target.kill()));
            for (unit, disk) in self.disks.iter().enumerate() {
                let r = disk.crash(InFlightPolicy::Drop);
                trace.record(now, "lost", &[unit as u64, r.unflushed, r.persisted, r.older]);
            }
        } else {
            // I/O that the process has submitted to the kernel completes before the process is gone.
            for d in self.disks.iter() {
                d.clear_all();
                d.release_all();
            }
            self.pending_restart = Some((now + downtime, target.kill()));
        }
    }

    /// Fails the target over to a node with a current replica, which takes `downtime`.
    pub fn fail_over(&mut self, now: Mono, downtime: Duration, trace: &mut Trace) {
        self.is_failing_over |= self.is_running();
        self.crash(now, false, downtime, trace);
    }

    /// Restarts the node if that is due, or now if `immediately` is set.
    pub fn restart(&mut self, now: Mono, immediately: bool, trace: &mut Trace) -> Result<bool, Failure> {
        let Some((_, persisted)) = self.pending_restart.take_if(|r| r.0 <= now || immediately) else {
            return Ok(false);
        };

        self.starts += 1;
        trace.record(now, "start", &[self.starts]);

        if !std::mem::take(&mut self.is_failing_over)
            && self.config.mutation != Some(Mutation::ClaimContinuity)
        {
            self.config.intact_since = now;
        }

        let seed = self.seed ^ self.starts << 48;
        self.target = Some(Target::start(now, &self.config, &self.disks, &persisted, seed)?);
        Ok(true)
    }
}
