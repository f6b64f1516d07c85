//! Fault injection for the simulation.

use super::*;

impl Simulation {
    pub(super) fn inject_fault(&mut self) -> Result<(), String> {
        self.faults_left = self.faults_left.saturating_sub(1);
        if self.faults_left > 0 {
            let max = if self.random.one_in(3) { 50_000 } else { 4000 };
            self.schedule(0, max, SimulationEvent::InjectFault);
        }

        let path = self.random.below(self.paths.len() as u64) as usize;
        match self.random.below(16) {
            0..=6 => self.drop_session(path),
            7..=8 => return self.power_loss(),
            9..=10 => {
                trace!(self, "the LUN loses its cache and keeps running");
                self.target.abort_all();
                self.crash()?;
                self.reset(ResetKind::TargetCold);
            }
            11 => {
                trace!(self, "another initiator resets the LUN");
                self.reset(ResetKind::LogicalUnit);
            }
            12..=13 => {
                use AccessState::*;

                let to = [
                    ActiveOptimized,
                    ActiveOptimized,
                    ActiveNonOptimized,
                    Standby,
                    Unavailable,
                    Transitioning,
                ];

                let to = self.random.pick(&to);
                trace!(self, "path {path} becomes {to:?}");
                self.target.unit.set_access_state(1 + path as u16, to, false);
                self.schedule(0, 3_000_000, SimulationEvent::Access { path });
            }
            14 if self.params.seed.is_multiple_of(4) => {
                self.may_fail = true;
                let scope = if self.random.one_in(2) { FaultScope::Flushes } else { FaultScope::Reads };
                trace!(self, "{scope:?} fail once");
                self.target
                    .device
                    .inject(Fault::whole_device(scope, FaultEffect::Fail(IoErrorKind::Medium)).times(1));
            }
            _ => {
                trace!(self, "the disk is slow");
                let slow = Fault::whole_device(FaultScope::All, FaultEffect::Delay(us(20_000))).times(3);
                self.target.device.inject(slow);
            }
        }

        Ok(())
    }

    /// The initiator loses a session. The target may keep executing the commands that it has received for a while.
    fn drop_session(&mut self, path: usize) {
        let Some(session) = self.paths[path].session.take() else { return };
        trace!(self, "path {path} is cut");

        let arrivals = self
            .time
            .cancel_all(|e| matches!(e, SimulationEvent::CommandArrival { session: s, .. } if *s == session));

        // The first few commands in transit still arrive, late but in order.
        let received = self.random.below(arrivals.len() as u64 + 1) as usize;
        let mut arrival_at = self.time.now();

        for event in arrivals.into_iter().take(received) {
            arrival_at = arrival_at + us(self.random.pick(&[100, 10_000, 400_000]));
            arrival_at = arrival_at.min(self.time.now() + ARRIVAL_DELAY_MAX);
            self.time.at(arrival_at, event);
        }

        match self.random.one_in(3) {
            true if self.keeps_old_tasks => self.target.close(session),
            true => self.target.logout(session),
            false => self.paths[path].old_sessions.push(session),
        }

        self.notify_session_lost(path);
    }

    /// Notifies the disk that a path's session is lost, and schedules the path's return.
    fn notify_session_lost(&mut self, path: usize) {
        let id = PathId(path as u32);
        let is_reported_first = self.random.one_in(2);
        if is_reported_first {
            self.disk.path_down(cx!(self), id);
        }

        for (token, pending_command) in std::mem::take(&mut self.paths[path].in_flight) {
            let bufs = pending_command.command.data.into_bufs();
            let outcome = CommandOutcome::ConnectionLost { sent: true };
            self.disk.completed(cx!(self), token, CompletedCommand { outcome, bufs });
        }

        if !is_reported_first {
            self.disk.path_down(cx!(self), id);
        }

        let path_state = &mut self.paths[path];
        path_state.generation += 1;

        let generation = path_state.generation;
        let downtime = self.random.pick(&[500, 20_000, 3_000_000]);
        self.schedule(0, downtime, SimulationEvent::Up { path, generation });

        if self.random.one_in(4) {
            self.schedule(0, downtime, SimulationEvent::Fail { path, generation });
        }
    }

    pub(super) fn up(&mut self, path: usize, generation: u32) {
        if self.paths[path].generation != generation {
            return;
        }

        // The login replaces the target's old sessions. Unless the target lets the old tasks continue, the login waits until their
        // last disk operations have completed.
        for session in std::mem::take(&mut self.paths[path].old_sessions) {
            if self.keeps_old_tasks { self.target.close(session) } else { self.target.logout(session) }
        }

        if !self.keeps_old_tasks && self.target.is_settling() {
            return self.schedule(50, 200, SimulationEvent::Up { path, generation });
        }

        // Sometimes a new session replaces the old one, and its scan consumes the unit attention.
        let has_other_path = self.paths.iter().any(|l| l.session.is_some());
        let is_new_path = has_other_path && self.random.one_in(4);
        trace!(self, "path {path} is back{}", if is_new_path { " as a new path" } else { "" });

        let session = self.target.login(1 + path as u16);
        if self.omits_unit_attention || is_new_path {
            let cdb = [0; 16];
            self.target.command(
                session,
                0,
                &Command { lun: LUN, cdb, data: CommandData::None, timeout: us(1) },
            );

            self.target.replies.pop();
        }

        let path_state = &mut self.paths[path];
        path_state.generation += 1;
        path_state.session = Some(session);
        path_state.failed = false;

        let id = PathId(path as u32);
        if is_new_path {
            self.disk.remove_path(cx!(self), id);
            self.disk.add_path(cx!(self), id, self.infos[path].clone());
        } else {
            self.disk.path_up(cx!(self), id);
        }
    }

    /// The target loses power, and with it its sessions, tasks and cache.
    fn power_loss(&mut self) -> Result<(), String> {
        trace!(self, "the target loses power");
        for path in 0..self.paths.len() {
            let path_state = &mut self.paths[path];
            for session in std::mem::take(&mut path_state.old_sessions).into_iter().chain(path_state.session)
            {
                self.target.logout(session);
            }
        }

        self.crash()?;
        for (id, kind) in &mut self.pending {
            if let RequestKind::Flush(_, lost_blocks, ..) = kind {
                let covered = |b: &&u64| self.write_completed_at.get(*b).is_some_and(|at| at < id);
                lost_blocks.extend(self.unreported_lost_blocks.iter().filter(covered));
            }
        }

        for path in 0..self.paths.len() {
            if self.paths[path].session.take().is_some() {
                self.notify_session_lost(path);
            }
        }
        Ok(())
    }

    /// Drops the disk's cache, and checks that all flushed data has survived.
    fn crash(&mut self) -> Result<(), String> {
        self.target.lose_power();
        self.target.device.crash(InFlightPolicy::Fail);
        self.target.advance(self.time.now());
        self.data_losses += 1;

        for block in 0..BLOCKS {
            let mut bytes = [0; BLOCK as usize];
            self.target.device.medium(block * BLOCK, &mut bytes);
            self.oracle.check_after_crash(block, &bytes).map_err(|v| format!("after a power loss, {v}"))?;

            let read = self.oracle.read(block..block + 1);
            let lost = self.oracle.read_done(read, &bytes).is_err();
            if lost && !self.discarded.contains(&block) {
                self.unreported_lost_blocks.insert(block);
            }
        }

        self.oracle.mark_all_in_doubt();
        Ok(())
    }
}
