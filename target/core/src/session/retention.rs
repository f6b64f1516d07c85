//! Error recovery levels 1 and 2 (RFC 7143 7). Responses are retained until they are acknowledged, and resent when a SNACK
//! requests them. At level 2, a lost connection's tasks continue on another connection.
//!
//! Retention is bounded. Beyond the limits, the oldest data and then the oldest responses are dropped. A SNACK for a dropped PDU is
//! rejected, and the initiator escalates to a higher level of recovery.

use std::collections::VecDeque;

use iscsi::pdu::{Snack, Tag};
use iscsi::serial::Serial;

use crate::session::tx::{
    DataInPlan, PduFormat, Tx, TxItem, TxItemKind, segment_len, segment_start, segments_of,
};

/// Maximum bytes of data retained per connection.
const UNACKED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum number of responses retained per connection.
const UNACKED_MAX: usize = 1024;

/// The responses of one connection that were sent but not yet acknowledged. There are none at recovery level 0.
pub(crate) struct RetainedResponses {
    /// The initiator has acknowledged every StatSN before this one.
    acked: Serial,
    unacked: VecDeque<TxItem>,
    unacked_bytes: usize,
}

impl RetainedResponses {
    pub fn new(acked: Serial) -> Self {
        RetainedResponses { acked, unacked: VecDeque::new(), unacked_bytes: 0 }
    }

    pub fn acked(&self) -> Serial {
        self.acked
    }

    pub fn held_bytes(&self) -> usize {
        self.unacked_bytes
    }

    /// Retains a response that has been sent. [`RetainedResponses::trim`] must follow.
    pub fn push(&mut self, item: TxItem) {
        self.unacked_bytes += item.payload.len();
        self.unacked.push_back(item);
    }

    /// Handles ExpStatSN, which acknowledges everything before it (RFC 7143 4.2.2.2). It is ignored if it is beyond `stat_sn`.
    #[inline]
    pub fn acknowledge(&mut self, exp_stat_sn: Serial, stat_sn: Serial) {
        if exp_stat_sn == self.acked || !exp_stat_sn.within(self.acked, stat_sn) {
            return;
        }

        self.acked = exp_stat_sn;
        if !self.unacked.is_empty() {
            self.drop_acknowledged();
        }
    }

    /// Drops the responses that were acknowledged while being sent, and then the oldest ones that exceed the limits.
    #[inline]
    pub fn trim(&mut self) {
        if self.unacked.is_empty() {
            return;
        }

        self.drop_acknowledged();
        while self.unacked.len() > UNACKED_MAX || self.unacked_bytes > UNACKED_BYTES_MAX {
            let Some(item) = self.unacked.pop_front() else { break };
            self.unacked_bytes -= item.payload.len();
        }
    }

    fn drop_acknowledged(&mut self) {
        self.unacked.retain(|item| {
            let keep = !item.stat_sn.precedes(self.acked);
            self.unacked_bytes -= if keep { 0 } else { item.payload.len() };
            keep
        });
    }

    /// Resends responses with their original numbers.
    pub fn resend_status(&mut self, pdu: &Snack, stat_sn: Serial, tx: &mut Tx, format: PduFormat) -> bool {
        let first = if pdu.beg_run == Serial(0) && pdu.run_len == 0 { self.acked } else { pdu.beg_run };
        let last = if pdu.run_len == 0 { stat_sn.minus(1) } else { first.plus(pdu.run_len - 1) };
        if !first.within(self.acked, stat_sn.minus(1)) || !last.within(first, stat_sn.minus(1)) {
            return false;
        }

        let carries_status = |o: &TxItem| match &o.kind {
            TxItemKind::Single(_) => true,
            TxItemKind::Data(p) => p.status.is_some(),
        };

        let (resend, rest): (Vec<TxItem>, Vec<TxItem>) =
            self.unacked.drain(..).partition(|o| o.stat_sn.within(first, last) && carries_status(o));
        self.unacked = rest.into();

        let wanted = last.since(first) + 1;
        let found = i32::try_from(resend.len()).unwrap_or(i32::MAX);

        for mut item in resend {
            self.unacked_bytes -= item.payload.len();
            if let TxItemKind::Data(plan) = &mut item.kind {
                // Only the last Data-In carries the status.
                let n = segments_of(plan.total, format);
                set_resend_range(plan, n - 1, 1, format);
            }

            tx.push(item);
        }

        found == wanted
    }

    /// Resends Data-In PDUs.
    pub fn resend_data_in(&mut self, pdu: &Snack, tx: &mut Tx, format: PduFormat) -> bool {
        let at = self.unacked.iter().position(|o| matches!(&o.kind, TxItemKind::Data(p) if p.itt == pdu.itt));
        let Some(mut item) = at.and_then(|at| self.unacked.remove(at)) else { return false };
        let TxItemKind::Data(plan) = &mut item.kind else { return false };
        let count = segments_of(plan.total, format);
        let run = if pdu.run_len == 0 { count.saturating_sub(pdu.beg_run.0) } else { pdu.run_len };
        let valid = run > 0 && u64::from(pdu.beg_run.0) + u64::from(run) <= u64::from(count);

        if valid {
            set_resend_range(plan, pdu.beg_run.0, run, format);
            self.unacked_bytes -= item.payload.len();
            tx.push(item);
        } else {
            self.unacked.push_front(item);
        }

        valid
    }
}

/// The responses of a session's lost connections, until their tasks are reassigned (recovery level 2).
#[derive(Default)]
pub(crate) struct OrphanedResponses(Vec<TxItem>);

impl OrphanedResponses {
    pub fn held_bytes(&self) -> usize {
        self.0.iter().map(|o| o.payload.len()).sum()
    }

    /// Takes the responses to commands that a lost connection had sent or queued.
    pub fn adopt(&mut self, sent: &mut RetainedResponses, tx: &mut Tx) {
        sent.unacked_bytes = 0;
        self.0.extend(sent.unacked.drain(..).chain(tx.take_queue()).filter(|o| o.itt().is_some()));

        let mut bytes = self.held_bytes();
        while bytes > UNACKED_BYTES_MAX || self.0.len() > UNACKED_MAX {
            bytes -= self.0.remove(0).payload.len();
        }
    }

    /// Takes the responses to the command `itt`.
    pub fn take(&mut self, itt: Tag) -> Vec<TxItem> {
        self.0.extract_if(.., |o| o.itt() == Some(itt)).collect()
    }
}

/// Adjusts a plan to send `run` Data-In PDUs, starting with number `begin`.
pub(crate) fn set_resend_range(plan: &mut DataInPlan, begin: u32, run: u32, format: PduFormat) {
    let start = u32::try_from(segment_start(begin, format)).unwrap_or(plan.total).min(plan.total);
    let mut end = start;

    for _ in 0..run {
        if end >= plan.total {
            break;
        }
        end += segment_len(end, plan.total, format);
    }

    plan.at = start;
    plan.end = end;
    plan.data_sn = begin;
}
