//! The fast path: a READ or WRITE that its LUN completes synchronously creates no task. It goes straight from the received bytes
//! to the send queue.
//!
//! Among the commands that arrive in one socket receive, a fast-path command may overtake only reads and writes with the SIMPLE
//! attribute. It never overtakes a write to the same blocks. After any other kind of PDU, the rest of the receive takes the slow path.
//! Commands from earlier receives have already begun.

use std::ops::Range;

use block::{FastRead, Pool};
use iscsi::pdu::{
    BHS_LEN, DIGEST_LEN, RequestPdu, Residual, ResponsePdu, ScsiCommand, ScsiResponse, ScsiResponseCode,
    TargetSequenceNumbers, TaskAttribute,
};
use iscsi::serial::Serial;

use crate::scsi::{self, Status};
use crate::session::api::SessionId;
use crate::session::conn::{Conn, ConnectionPhase};
use crate::session::rx::DIRECT_MIN;
use crate::session::session_state::{CmdSnVerdict, Session, SessionKind, TargetSessionState};
use crate::session::tx::{DataInPlan, Payload, TxItem, TxItemKind};

/// Minimum Data-In size for a zero-copy page loan. Each lent segment costs two system calls, so smaller segments are cheaper to copy.
const LENT_SEGMENT_MIN: u32 = 64 * 1024;
/// The number of large copied reads that are sent together, limited by `BATCHED_BYTES_MAX`. Sending each read separately costs 25%
/// more.
const BATCHED_READS: u32 = 4;
const BATCHED_BYTES_MAX: u32 = 1 << 20;
/// After this many consecutive commands have fallen back to the slow path, the rest of the receive skips the fast path.
pub(crate) const DECLINED_MAX: u32 = 4;

/// The sessions' LUNs, for the fast path. A command either completes with GOOD and all bytes transferred, or is declined.
pub trait FastPathUnits {
    /// Tries a READ of `len` bytes. `lend` allows a zero-copy loan of pages.
    fn read(
        &mut self,
        session: SessionId,
        lun: u64,
        cdb: &[u8; 16],
        len: u32,
        lend: bool,
    ) -> Option<FastRead>;
    /// Tries a WRITE. Returns whether it completed.
    fn write(&mut self, session: SessionId, lun: u64, cdb: &[u8; 16], data: &[u8]) -> bool;
}

/// The outcome for the next PDU.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FastPathOutcome {
    Completed,
    /// The PDU has not fully arrived yet.
    Missing,
    /// Enough data is queued for sending.
    Full,
    /// The PDU takes the slow path, and later commands may overtake it.
    Declined,
    /// The PDU takes the slow path, and must not be overtaken.
    Other,
}

/// Whether the session can use the fast path: a new command would not have to wait, and its reply need not be retained for recovery.
pub(crate) fn is_steady_state(conn: &Conn, session: &Session) -> bool {
    (conn.phase, session.kind, session.state)
        == (ConnectionPhase::Full, SessionKind::Normal, TargetSessionState::LoggedIn)
        && !conn.rx.is_input_suspended
        && !conn.retains_responses
        && session.conns.len() == 1
        && session.held.is_empty()
        && session.order.is_free()
        && session.barriers.is_empty()
        && session.jobs.is_empty()
}

/// Answers consecutive commands. Returns why it stopped, and whether it answered any.
pub(crate) fn serve_commands(
    conn: &mut Conn,
    session: &mut Session,
    pool: &Pool,
    units: &mut dyn FastPathUnits,
    bytes_max: usize,
) -> (FastPathOutcome, bool) {
    if !conn.rx.is_between_pdus() {
        return match conn.rx.request {
            Some(RequestPdu::ScsiCommand(pdu)) if is_simple_read_write(&pdu) => {
                (defer_write_to_slow_path(conn, &pdu), false)
            }
            _ => (FastPathOutcome::Other, false),
        };
    }

    let mut any = false;
    loop {
        match serve_next_command(conn, session, pool, units, bytes_max) {
            FastPathOutcome::Completed => any = true,
            next => return (next, any),
        }
    }
}

fn is_simple_read_write(pdu: &ScsiCommand) -> bool {
    let opcodes = if pdu.write { [0x2a, 0x8a, 0xaa] } else { [0x28, 0x88, 0xa8] };
    opcodes.contains(&pdu.cdb[0])
        && pdu.read != pdu.write
        && matches!(pdu.attribute, TaskAttribute::Simple | TaskAttribute::Untagged)
        && !pdu.immediate
        && pdu.ahs_len == 0
}

#[inline]
fn serve_next_command(
    conn: &mut Conn,
    session: &mut Session,
    pool: &Pool,
    units: &mut dyn FastPathUnits,
    bytes_max: usize,
) -> FastPathOutcome {
    let bytes = conn.rx.staging.bytes();
    let format = conn.format;
    let head = BHS_LEN + if format.header_digest { DIGEST_LEN } else { 0 };
    let Some(bhs) = bytes.first_chunk::<BHS_LEN>().filter(|_| bytes.len() >= head) else {
        return FastPathOutcome::Missing;
    };

    let Ok(RequestPdu::ScsiCommand(pdu)) = RequestPdu::parse(bhs) else { return FastPathOutcome::Other };
    if !is_simple_read_write(&pdu)
        || (format.header_digest && iscsi::digest::header(bhs, &[]) != bytes[BHS_LEN..head])
        || session.admit(pdu.cmd_sn, false) != CmdSnVerdict::InOrder
        || (!session.tasks.is_empty() && session.tasks.contains_key(&pdu.itt.0))
    {
        return FastPathOutcome::Other;
    }

    let len = pdu.expected_len;
    let batch_bytes = if pdu.read && !conn.tx.ends_with_loan() {
        len.saturating_mul(BATCHED_READS).min(BATCHED_BYTES_MAX)
    } else {
        0
    };
    if conn.tx.queued_bytes() >= bytes_max.max(batch_bytes as usize) {
        return FastPathOutcome::Full;
    }

    let item = if pdu.write {
        let params = &session.info.params;
        let len_max = params.first_burst_len.min(conn.max_recv_segment).min(DIRECT_MIN);
        let is_whole =
            pdu.final_ && pdu.data_len == len && len <= len_max && len % 4 == 0 && params.immediate_data;

        // A write must not overtake earlier tasks.
        if !is_whole || format.data_digest || !session.tasks.is_empty() {
            return defer_write_to_slow_path(conn, &pdu);
        }

        let Some(data) = bytes.get(head..head + len as usize) else { return FastPathOutcome::Missing };
        if !units.write(session.id, pdu.lun, &pdu.cdb, data) {
            return defer_write_to_slow_path(conn, &pdu);
        }

        TxItem::single(good_response(&pdu), Payload::None, conn.next_stat_sn())
    } else {
        let overlaps = |(lun, written): &(u64, Range<u64>)| {
            let read = scsi::blocks_of(&pdu.cdb);
            read.start < written.end && written.start < read.end && iscsi::lun::same(*lun, pdu.lun)
        };
        if conn.rx.deferred_write_ranges.iter().any(overlaps) {
            return FastPathOutcome::Declined;
        }

        let lend = !format.data_digest && format.max_segment.min(format.max_burst) >= LENT_SEGMENT_MIN;
        let copy = |buf| Payload::Bufs(block::Bufs::from_buf([buf]));
        let payload = match units.read(session.id, pdu.lun, &pdu.cdb, len, lend) {
            None => return FastPathOutcome::Declined,
            Some(FastRead::Bytes(buf)) => copy(buf),
            Some(FastRead::Zeroes) if format.data_digest => copy(pool.get_zeroed(len as usize)),
            Some(FastRead::Zeroes) => Payload::Zeroes(len),
            Some(FastRead::ZeroCopy(loan)) => Payload::Lent(Some(loan), len),
        };

        let status = Some((Status::Good as u8, Residual::None));
        let max_burst = format.max_burst;
        let plan = DataInPlan { itt: pdu.itt, total: len, max_burst, at: 0, end: len, data_sn: 0, status };
        TxItem {
            kind: TxItemKind::Data(plan),
            payload,
            stat_sn: conn.next_stat_sn(),
            retain: false,
            skip_digests: false,
        }
    };

    conn.tx.push(item);
    conn.rx.staging.consume(head + pdu.data_len as usize);
    conn.retained.acknowledge(pdu.exp_stat_sn, conn.stat_sn.minus(1));

    session.exp_cmd_sn = session.exp_cmd_sn.next();
    let stats = &mut session.info.stats;
    stats.pdus_in += 1;
    stats.commands += 1;
    stats.responses += 1;
    stats.bytes_in += u64::from(pdu.data_len);

    FastPathOutcome::Completed
}

/// Leaves a write to the slow path, and records its blocks so that no read overtakes it.
fn defer_write_to_slow_path(conn: &mut Conn, pdu: &ScsiCommand) -> FastPathOutcome {
    if conn.rx.deferred_write_ranges.len() >= base::limits::COMMANDS_PER_SESSION_MAX as usize {
        return FastPathOutcome::Other;
    }

    conn.rx.deferred_write_ranges.push((pdu.lun, scsi::blocks_of(&pdu.cdb)));
    FastPathOutcome::Declined
}

fn good_response(command: &ScsiCommand) -> iscsi::pdu::Bhs {
    let pdu = ScsiResponse {
        response: ScsiResponseCode::Completed,
        status: Status::Good as u8,
        itt: command.itt,
        snack_tag: 0,
        sn: TargetSequenceNumbers::default(),
        exp_data_sn: Serial(0),
        bidi_residual: Residual::None,
        residual: Residual::None,
        data_len: 0,
    };

    let mut bhs = [0; BHS_LEN];
    ResponsePdu::Scsi(pdu).encode(&mut bhs);
    bhs
}
