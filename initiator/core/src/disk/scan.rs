//! Discovers and identifies the LUNs of a session.

use std::collections::VecDeque;
use std::time::Duration;

use base::Mono;
use base::limits::LUNS_PER_TARGET_MAX;

use crate::disk::probe::{LunProbe, ProbeFailure};
use crate::disk::{DiskContext, UnitInfo};
use crate::scsi::{
    Command, CommandData, CommandOutcome, CompletedCommand, Sense, SenseKey, Status, cdb, parameter_data,
};

/// What a scan found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanResult {
    /// Every LUN that responded.
    pub luns: Vec<UnitInfo>,
    /// The LUN fields of the LUNs whose probe failed, with the reason.
    pub failed: Vec<(u64, String)>,
}

/// Why a session's LUNs cannot be listed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScanError {
    /// The session was lost during the scan.
    #[error("the session was lost")]
    SessionLost,
    /// REPORT LUNS timed out.
    #[error("REPORT LUNS timed out")]
    TimedOut,
    /// The reply to REPORT LUNS has no LUN list.
    #[error("REPORT LUNS returned no LUN list")]
    EmptyReply,
    /// The last retry of REPORT LUNS was aborted.
    #[error("REPORT LUNS was aborted")]
    Aborted,
    /// The last retry ended with CHECK CONDITION.
    #[error("REPORT LUNS failed: {0}")]
    Sense(Sense),
    /// The last retry ended with another status.
    #[error("REPORT LUNS failed with status {0:?}")]
    Status(Status),
}

/// The allocation length of the first REPORT LUNS, enough for 511 LUNs.
const LIST_BYTES: usize = 4096;
const LIST_BYTES_MAX: usize = 8 + 8 * LUNS_PER_TARGET_MAX;
const REPORT_LUNS_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum number of retries of REPORT LUNS.
const RETRIES_MAX: u32 = 20;
const REPORT_LUNS_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Sends REPORT LUNS and then probes each LUN, one command at a time.
#[derive(Debug)]
pub struct LunScan {
    list_bytes: usize,
    is_command_in_flight: bool,
    retries: u32,
    not_before: Mono,
    luns: VecDeque<u64>,
    probe: Option<LunProbe>,
    listed: bool,
    outcome: Option<Result<ScanResult, ScanError>>,
    partial_result: ScanResult,
    reset_lun: Option<u64>,
}

impl Default for LunScan {
    fn default() -> Self {
        LunScan::new()
    }
}

impl LunScan {
    /// Creates a scan of all LUNs.
    pub fn new() -> Self {
        LunScan {
            list_bytes: LIST_BYTES,
            is_command_in_flight: false,
            retries: 0,
            not_before: Mono::ZERO,
            luns: VecDeque::new(),
            probe: None,
            listed: false,
            outcome: None,
            partial_result: ScanResult::default(),
            reset_lun: None,
        }
    }

    /// Returns the next command, or `None` if one is in flight, or if the scan is finished or paused (see
    /// [`LunScan::next_deadline`]).
    pub fn poll_command(&mut self, cx: &mut DiskContext<'_>) -> Option<Command> {
        if let Some(probe) = &mut self.probe {
            return probe.poll(cx);
        }
        if self.listed || self.is_command_in_flight || self.outcome.is_some() || cx.now < self.not_before {
            return None;
        }

        self.is_command_in_flight = true;
        let data = CommandData::In(std::iter::once(cx.pool.get(self.list_bytes)).collect());
        Some(Command {
            lun: 0,
            cdb: cdb::report_luns(self.list_bytes as u32),
            data,
            timeout: REPORT_LUNS_TIMEOUT,
        })
    }

    /// Handles the command's completion.
    #[allow(clippy::needless_pass_by_value)] // consumes the buffers, like other completion handlers
    pub fn completed(&mut self, cx: &mut DiskContext<'_>, completed: CompletedCommand) {
        if let Some(probe) = &mut self.probe {
            probe.completed(cx, &completed);
            if probe.take_reset() {
                self.reset_lun = Some(probe.lun());
            }

            if probe.is_finished() {
                self.on_probe_finished();
            }
        } else if std::mem::take(&mut self.is_command_in_flight) {
            self.on_report_luns_done(cx, &completed);
        }
    }

    /// Takes the LUN field of the LUN that reported a power-on or reset. Call it after every [`LunScan::completed`].
    ///
    /// A LUN reports a reset only once. A disk that uses the LUN in this session must be notified
    /// ([`crate::disk::Disk::on_lun_reset`]) before it receives another completion, or a flush could succeed without a verification.
    pub fn take_reset(&mut self) -> Option<u64> {
        self.reset_lun.take()
    }

    /// Returns the time at which [`LunScan::poll_command`] continues after a pause. The scan pauses before it retries a LUN that is
    /// busy or becoming ready.
    pub fn next_deadline(&self) -> Mono {
        match &self.probe {
            Some(probe) => probe.deadline(),
            None if self.listed || self.is_command_in_flight || self.outcome.is_some() => Mono::NEVER,
            None => self.not_before,
        }
    }

    fn on_report_luns_done(&mut self, cx: &DiskContext<'_>, completed: &CompletedCommand) {
        let (status, sense) = match &completed.outcome {
            CommandOutcome::ConnectionLost { .. } => return self.fail(ScanError::SessionLost),
            CommandOutcome::Aborted => {
                return self.retry_report_luns(cx, REPORT_LUNS_RETRY_DELAY, ScanError::Aborted);
            }
            CommandOutcome::TimedOut => return self.fail(ScanError::TimedOut),
            CommandOutcome::Completed { status, sense, .. } => (*status, Sense::parse(sense)),
        };
        match (status, sense.key) {
            (Status::Good, _) => match parameter_data::luns(&completed.received()) {
                Some((_, needed_bytes))
                    if needed_bytes > self.list_bytes && self.list_bytes < LIST_BYTES_MAX =>
                {
                    self.list_bytes = needed_bytes.min(LIST_BYTES_MAX);
                }
                Some((luns, _)) => self.start_probing(luns),
                None => self.fail(ScanError::EmptyReply),
            },
            // Devices older than SPC-3 need not support the command. They have one LUN.
            (Status::CheckCondition, SenseKey::IllegalRequest) => self.start_probing(vec![0]),
            (Status::CheckCondition, SenseKey::UnitAttention) => {
                // REPORT LUNS is addressed to LUN 0.
                if sense.code() == 0x29 {
                    self.reset_lun = Some(0);
                }
                self.retry_report_luns(cx, Duration::ZERO, ScanError::Sense(sense));
            }
            (Status::CheckCondition, _) => {
                self.retry_report_luns(cx, REPORT_LUNS_RETRY_DELAY, ScanError::Sense(sense));
            }
            _ => self.retry_report_luns(cx, REPORT_LUNS_RETRY_DELAY, ScanError::Status(status)),
        }
    }

    fn retry_report_luns(&mut self, cx: &DiskContext<'_>, delay: Duration, error: ScanError) {
        self.retries += 1;
        self.not_before = cx.now + delay;

        if self.retries > RETRIES_MAX {
            self.fail(error);
        }
    }

    fn fail(&mut self, error: ScanError) {
        self.outcome = Some(Err(error));
    }

    fn start_probing(&mut self, mut luns: Vec<u64>) {
        self.listed = true;

        // Well-known logical units (SAM-5 4.7.5: address method 11b with C1h, ...) are not disks.
        luns.retain(|l| l >> 62 != 3);
        luns.sort_unstable();
        luns.dedup();
        luns.truncate(LUNS_PER_TARGET_MAX);
        self.luns = luns.into();
        self.probe_next_lun();
    }

    fn probe_next_lun(&mut self) {
        self.probe = self.luns.pop_front().map(LunProbe::new);
        if self.probe.is_none() {
            self.outcome = Some(Ok(std::mem::take(&mut self.partial_result)));
        }
    }

    fn on_probe_finished(&mut self) {
        let Some(probe) = self.probe.take() else { return };
        let lun = probe.lun();

        match probe.result() {
            Ok(info) => self.partial_result.luns.push(info),
            Err(ProbeFailure::NoLun) => {}
            Err(ProbeFailure::SessionLost) => return self.fail(ScanError::SessionLost),
            Err(ProbeFailure::Other(reason)) => self.partial_result.failed.push((lun, reason)),
        }

        self.probe_next_lun();
    }

    /// Takes the result once the scan has finished: the LUNs found, or the reason why the target could not list them.
    pub fn finish(&mut self) -> Option<Result<ScanResult, ScanError>> {
        self.outcome.take()
    }
}
