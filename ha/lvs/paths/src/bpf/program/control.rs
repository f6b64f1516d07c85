//! The control program, which the daemon runs. Each run takes the next [`Work`] from the request buffer and stores the result
//! there.

use lvs_core::model::Scheduling;

use super::entries::{load_contribution, schedule_sync};
use super::track::{ExitLabels, SERVER};
use super::{CodeEmitter, MAIN_CONTEXT, run, run_with};
use crate::bpf::asm::{Asm, Label, MemOperand, Operand, R0, R1, R2, R6, R7, R8, R9};
use crate::bpf::layout::{
    CONTROL_REQUESTS_MAX, Entry, Plan, SYNC_TIME_SHIFT, TEMPLATE_EXTENSION_MS, Work, kind, request, verdict,
    word,
};
use crate::bpf::sys::Map;

const ENTRY: MemOperand<Entry> = R7.to();

/// Emits the main function. The request buffer holds the index of the next request, the number of requests, and then the
/// requests.
pub(super) fn emit_main(a: &mut Asm, emitters: [CodeEmitter<'_>; 2], request_buffer: &Map) {
    let idle = a.label();
    let reply = a.label();
    a.map_value_pointer(R6, request_buffer, 0)
        .set(R1, R6.u64(0))
        .jump_if(R1.ge(R6.u64(8)), idle)
        .jump_if(R1.ge(CONTROL_REQUESTS_MAX), idle);

    a.add(R6.u64(0), 1).mul(R1, size_of::<Work>()).add(R6, R1).add(R6, 16).copy(MAIN_CONTEXT, R6.to());
    a.either(
        MAIN_CONTEXT.flow().key().kind().has(kind::INET6),
        |a| emitters[1].dispatch_request(a, reply),
        |a| emitters[0].dispatch_request(a, reply),
    );

    a.bind_label(reply).set(MAIN_CONTEXT.verdict(), R0).copy(R6.to(), MAIN_CONTEXT).bind_label(idle).exit(0);
}

impl CodeEmitter<'_> {
    /// Runs the request in [`MAIN_CONTEXT`], and jumps to `reply` with a verdict in R0.
    fn dispatch_request(self, a: &mut Asm, reply: Label) -> &mut Asm {
        let flow = MAIN_CONTEXT.flow();
        let exits = ExitLabels::new(a);
        let retry = a.label();
        let case = |a: &mut Asm, request: u8, body: &dyn Fn(&mut Asm) -> &mut Asm| {
            a.when(MAIN_CONTEXT.request().is(request), |a| body(a).goto(reply));
        };

        case(a, request::PACKET, &|a| {
            // The daemon's packets have already passed the firewall.
            self.find(a, exits, Scheduling::BeforeFirewall);
            self.advance(a, false).set(flow.entry().word(), R9).set(R0, verdict::DONE)
        });

        case(a, request::PREDICT, &|a| {
            self.service(a, MAIN_CONTEXT.service(), R8, R7, exits.pass);
            // The schedulers' helpers expect their context in R6.
            self.prepare_scan(a.set(R9, R6).point(R6, MAIN_CONTEXT)).set(R6, R9);
            run_with(a, self.shared.schedule, MAIN_CONTEXT, R7.to::<Plan>())
        });

        case(a, request::INSERT, &|a| {
            run(schedule_sync(a, flow, flow.entry()), self.family_functions.tie, flow);
            run(a, self.family_functions.insert, flow)
                .when(R0.is(verdict::DONE), |a| run(a, self.family_functions.link, flow))
        });

        case(a, request::REMOVE, &|a| run(a, self.family_functions.end, flow));
        self.look_up(a, flow.key(), R7, exits.pass)
            .set(R9, ENTRY.word())
            .jump_if(R9.le(word::DEAD), exits.pass);
        self.server(a, R9, R8, exits.pass);
        case(a, request::REPLACE, &|a| self.replace(a, retry));

        case(a, request::FINISH, &|a| {
            a.set(R1, R9).xor(R1, flow.entry().word()).jump_if(R1.has(word::SLOT), exits.pass);
            self.finish(a.set(flow.entry().word(), R9), flow)
        });

        case(a, request::SWEEP, &|a| self.sweep(a, reply, retry));
        let verdicts =
            [(exits.pass, verdict::PASS), (exits.drop, verdict::DROP), (exits.reject, verdict::REJECT)];
        let repeated =
            [(retry, verdict::RETRY), (exits.expired, verdict::EXPIRED), (exits.replaced, verdict::REPLACED)];

        a.each(verdicts.into_iter().chain(repeated), |a, (label, verdict)| {
            a.bind_label(label).set(R0, verdict).goto(reply)
        })
    }

    /// Atomically replaces the entry's word, expected in R9, with the word in [`MAIN_CONTEXT`].
    fn exchange(a: &mut Asm, retry: Label) -> &mut Asm {
        a.set(R1, MAIN_CONTEXT.flow().entry().word())
            .set(R0, R9)
            .compare_exchange(ENTRY.word(), R1)
            .jump_if(R0.not(R9), retry)
    }

    fn replace(self, a: &mut Asm, retry: Label) -> &mut Asm {
        let flow = MAIN_CONTEXT.flow();
        let entry = MAIN_CONTEXT.flow().entry();
        Self::exchange(a.jump_if(R9.not(MAIN_CONTEXT.scan().load()), retry), retry);

        schedule_sync(a, flow, ENTRY).when(flow.key().kind().has_no_bits(kind::TEMPLATE), |a| {
            load_contribution(a, R1, entry.word());
            load_contribution(a, R2, R9)
                .sub(R1, R2)
                .atomic_add(SERVER.load(), R1)
                .set(entry.serial(), ENTRY.serial());

            run(a, self.family_functions.tie, flow).set(ENTRY.serial(), entry.serial())
        });

        a.set(R0, verdict::DONE)
    }

    /// Ends an expired entry, extends a template that still has connections, and announces an entry that will outlive the other
    /// directors' copies.
    fn sweep(self, a: &mut Asm, reply: Label, retry: Label) -> &mut Asm {
        let flow = MAIN_CONTEXT.flow();
        let entry = MAIN_CONTEXT.flow().entry();
        let key = MAIN_CONTEXT.scan().field_at(0);
        self.copy_entry(a, entry, ENTRY).set(entry.word(), R9);

        a.set(R1, R9).shr(R1, word::EXPIRY_SHIFT).when(R1.le(flow.now()), |a| {
            a.block(|a, referenced| {
                a.block(|a, expired| {
                    a.jump_if(flow.key().kind().has_no_bits(kind::TEMPLATE), expired);
                    self.look_up_refcount(a, key, entry.serial(), expired)
                        .jump_if(R1.u64(0).not(0), referenced)
                });
                run(a, self.family_functions.end, flow).goto(reply)
            });

            a.set(R1, flow.now())
                .add(R1, TEMPLATE_EXTENSION_MS)
                .shl(R1, word::EXPIRY_SHIFT)
                .or(R1, word::EXPIRY_EXTENDED);

            a.set(R2, R9).and(R2, (1 << word::EXPIRY_SHIFT) - 1).or(R1, R2).set(entry.word(), R1);
            Self::exchange(a, retry).set(R9, R1)
        });

        a.set(R1, R9)
            .and(R1, word::SHARED | word::ADOPTED | word::EXPIRY_EXTENDED)
            .set(R2, flow.now())
            .shr(R2, SYNC_TIME_SHIFT);

        a.all(&[R1.is(word::SHARED | word::EXPIRY_EXTENDED), R2.ge(entry.next_sync_at())], |a| {
            Self::exchange(a.xor(entry.word(), word::EXPIRY_EXTENDED), retry);
            self.queue_sync_change(schedule_sync(a, flow, ENTRY), flow)
        });

        a.set(R0, verdict::DONE)
    }
}
