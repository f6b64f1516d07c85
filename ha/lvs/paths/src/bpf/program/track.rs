//! Finds a packet's connection and updates its state.

use lvs_core::model::{FlowState, Scheduling, TcpFlags};

use super::entries::{load_contribution, schedule_sync};
use super::{
    BPF_NOEXIST, CONTEXT, CodeEmitter, FLOW, GLOBAL_STATE, MAIN_CONTEXT, RACE_ATTEMPTS_MAX, UDP, row, run,
    run_with,
};
use crate::bpf::asm::{Asm, BpfHelper, Label, MemOperand, Operand, R0, R1, R2, R3, R4, R5, R7, R8, R9, Reg};
use crate::bpf::layout::{
    Entry, Reply, SERVER_ROWS, ServerRow, TrafficCounters, Work, kind, method, verdict, word,
};
use crate::bpf::maps::{STRIPES_MAX, entry_bytes};

/// Valid after [`CodeEmitter::find`].
const ENTRY: MemOperand<Entry> = R7.to();
pub(super) const SERVER: MemOperand<ServerRow> = R8.to();

/// Jump targets for a packet that is not forwarded.
#[derive(Clone, Copy)]
pub(super) struct ExitLabels {
    pub pass: Label,
    pub drop: Label,
    pub reject: Label,
    /// See [`verdict::EXPIRED`].
    pub expired: Label,
    /// See [`verdict::REPLACED`].
    pub replaced: Label,
}

impl ExitLabels {
    pub fn new(a: &mut Asm) -> ExitLabels {
        ExitLabels {
            pass: a.label(),
            drop: a.label(),
            reject: a.label(),
            expired: a.label(),
            replaced: a.label(),
        }
    }
}

/// Jumps to `other` unless the packet can open a TCP connection.
fn expect_syn(a: &mut Asm, other: Label) -> &mut Asm {
    a.set(R1, MAIN_CONTEXT.flags())
        .and(R1, TcpFlags::SYN | TcpFlags::RST)
        .jump_if(R1.not(TcpFlags::SYN), other)
}

/// Jumps to `replaced` if a client's packet must be rescheduled, although it matches the connection whose word is in R9.
fn jump_if_must_reschedule(a: &mut Asm, replaced: Label) -> &mut Asm {
    a.block(|a, keep_server| {
        a.set(R2, R9).and(R2, word::STATE);
        a.when(R2.not(FlowState::Udp as u8), |a| expect_syn(a, keep_server));
        a.jump_if(SERVER.service().is(0), replaced);

        // A connection in state `None` was created for this same packet, by an earlier program that then passed the packet on.
        a.each([FlowState::Udp, FlowState::None], |a, state| a.jump_if(R2.is(state as u8), keep_server));
        a.jump_if(SERVER.weight().is(0), replaced)
            .jump_if(MAIN_CONTEXT.flow().entry().serial().not(0), keep_server);

        a.each([FlowState::TimeWait, FlowState::Close], |a, state| a.jump_if(R2.is(state as u8), replaced))
    })
}

impl CodeEmitter<'_> {
    /// Finds or creates the connection for the packet in [`MAIN_CONTEXT`]. Afterwards, [`MAIN_CONTEXT`] holds a copy under the client's tuple, R7
    /// points to the entry, R8 points to its server, and R9 holds its word. With [`Scheduling::AfterFirewall`], every packet that
    /// could open a connection is passed.
    pub(super) fn find(self, a: &mut Asm, exits: ExitLabels, scheduling: Scheduling) -> &mut Asm {
        let flow = MAIN_CONTEXT.flow();
        let key = MAIN_CONTEXT.flow().key();
        let load_entry = |a: &mut Asm| {
            self.copy_entry(a, flow.entry(), ENTRY).set(R9, flow.entry().word());
            self.server(a, R9, R8, exits.pass);
        };

        a.block(|a, found| {
            a.block(|a, missing| {
                self.look_up(a, key, R7, missing).when(ENTRY.word().is(word::REPLY), |a| {
                    self.copy_key(a, key, R7.to::<Reply>().key()).set(MAIN_CONTEXT.is_outbound(), 1);
                    self.look_up(a, key, R7, exits.pass)
                });

                load_entry(a);
                a.set(R1, R9).shr(R1, word::EXPIRY_SHIFT).jump_if(R1.le(flow.now()), exits.expired);
                a.when(MAIN_CONTEXT.is_outbound().is(0), |a| {
                    // A SYN that reuses the ports of an old connection must pass the firewall too.
                    a.only(scheduling == Scheduling::AfterFirewall, |a| {
                        a.block(|a, other| expect_syn(a, other).goto(exits.pass))
                    });
                    jump_if_must_reschedule(a, exits.replaced)
                });

                a.jump_if(SERVER.service().not(0), found).goto(exits.drop)
            });

            if scheduling == Scheduling::AfterFirewall {
                return a.goto(exits.pass);
            }

            a.set(R1, key.kind()).and(R1, kind::PROTOCOL).when(R1.not(UDP), |a| expect_syn(a, exits.pass));
            run(a, self.family_functions.begin, MAIN_CONTEXT).jump_if(R0.is(verdict::PASS), exits.pass);
            a.jump_if(R0.is(verdict::DROP), exits.drop).jump_if(R0.is(verdict::REJECT), exits.reject);
            a.jump_if(R0.is(verdict::REPLACED), exits.replaced);
            load_entry(self.look_up(a, key, R7, exits.drop));

            a.jump_if(R9.le(word::DEAD), exits.drop)
        })
    }

    /// R3 = the word that results from applying the packet in `work` to the word `old`.
    fn next_word(self, a: &mut Asm, work: MemOperand<Work>, old: Reg) -> &mut Asm {
        a.set(R2, work.flags()).and(R2, TcpFlags::FIN | TcpFlags::SYN | TcpFlags::RST | TcpFlags::ACK);
        a.either(
            work.is_outbound().not(0),
            |a| a.add(R2, 64),
            |a| a.when(work.flow().entry().method().le(method::FULL_NAT), |a| a.add(R2, 32)),
        );

        self.global_state(a, R1, GLOBAL_STATE.transitions()).shl(R2, 3).add(R1, R2).set(R4, R1.u64(0));
        a.set(R2, old).and(R2, word::STATE).shl(R2, 2).shr(R4, R2).and(R4, word::STATE);
        self.global_state(a, R1, GLOBAL_STATE.timeouts()).set(R2, R4).shl(R2, 3).add(R1, R2);
        a.set(R3, R1.u64(0)).add(R3, work.flow().now()).shl(R3, word::EXPIRY_SHIFT).or(R3, R4);

        a.set(R2, old)
            .and(R2, word::SLOT | word::SHARED | word::ONE_SHOT)
            .or(R3, R2)
            .or(R3, word::EXPIRY_EXTENDED)
    }

    /// Points R1 at this processor's counters for the server that `entry_word` refers to.
    pub(super) fn point_at_counters(self, a: &mut Asm, entry_word: impl Operand, missing: Label) -> &mut Asm {
        a.call(BpfHelper::Processor).set(R2, R0).and(R2, STRIPES_MAX - 1).mul(R2, SERVER_ROWS);
        a.set(R1, entry_word).and(R1, word::SLOT).shr(R1, word::SLOT_SHIFT).add(R1, R2);
        row(a, &self.maps.server_counters.map, R1, R1, missing)
    }

    /// Counts the packet that [`Self::find`] looked up, and updates its connection. `is_uninterruptible` means that nothing can interrupt
    /// the program.
    pub(super) fn advance(self, a: &mut Asm, is_uninterruptible: bool) -> &mut Asm {
        let counters: MemOperand<TrafficCounters> = R1.to();
        a.block(|a, counted| {
            self.point_at_counters(a, R9, counted)
                .when(MAIN_CONTEXT.is_outbound().not(0), |a| a.add(R1, 8))
                .set(R2, MAIN_CONTEXT.bytes());

            let packets = counters.packets().nth(0);
            let bytes = counters.bytes().nth(0);

            if is_uninterruptible && self.maps.has_per_cpu_stripes {
                a.add(packets, 1).add(bytes, R2)
            } else {
                a.atomic_add(packets, 1).atomic_add(bytes, R2)
            }
        });

        self.next_word(a, MAIN_CONTEXT, R9).set(R4, R3).xor(R4, R9);
        a.block(|a, done| {
            let is_plain = [
                R4.has_no_bits(word::STATE | word::ADOPTED),
                MAIN_CONTEXT.flow().entry().is_displaced().is(0),
            ];

            a.all(&is_plain, |a| {
                // A failed exchange needs no retry, because the processor that won has also extended the entry.
                a.shr(R4, word::EXPIRY_SHIFT)
                    .jump_if(R4.is(0), done)
                    .set(R0, R9)
                    .compare_exchange(ENTRY.word(), R3)
                    .goto(done)
            });

            run_with(a, self.family_functions.step, MAIN_CONTEXT, ENTRY)
        })
    }

    /// Adjusts the server's load after the word of [`FLOW`] has changed from `old`.
    pub(super) fn adjust_server_load(self, a: &mut Asm, server: MemOperand<ServerRow>, old: Reg) -> &mut Asm {
        load_contribution(a, R1, FLOW.entry().word());
        load_contribution(a, R2, old).sub(R1, R2).when(R1.not(0), |a| a.atomic_add(server.load(), R1))
    }

    /// Emits the `step` function, which handles a packet that changes more than its connection's expiry time.
    pub(super) fn emit_step(self, a: &mut Asm) {
        let server: MemOperand<ServerRow> = R9.to();
        a.function("step", self.family_functions.step, &[size_of::<Work>(), entry_bytes(self.family)], |a| {
            let gone = a.label();
            let won = a.label();
            a.times(R9, RACE_ATTEMPTS_MAX, |a, _| {
                a.set(R8, ENTRY.word()).jump_if(R8.le(word::DEAD), gone);
                a.set(R1, R8).xor(R1, FLOW.entry().word()).jump_if(R1.has(word::SLOT), gone);
                self.next_word(a, CONTEXT, R8).set(R5, R3).xor(R5, R8).when(R5.has(word::STATE), |a| {
                    a.xor(R3, word::EXPIRY_EXTENDED)
                        .when(R4.is(FlowState::Established as u8), |a| a.or(R3, word::SHARED))
                });

                a.set(R0, R8).compare_exchange(ENTRY.word(), R3).jump_if(R0.is(R8), won)
            });

            a.goto(gone).bind_label(won).set(FLOW.entry().word(), R3);
            self.server(a, R8, R9, gone);
            self.adjust_server_load(a, server, R8);
            a.when(R8.has(word::ADOPTED), |a| {
                run(a, self.family_functions.tie, FLOW).set(ENTRY.serial(), FLOW.entry().serial())
            });
            a.set(R1, R8)
                .xor(R1, FLOW.entry().word())
                .when(R1.has(word::STATE), |a| self.queue_sync_change(schedule_sync(a, FLOW, ENTRY), FLOW));

            self.global_state(a, R1, GLOBAL_STATE.is_reclaiming()).all(
                &[R1.u64(0).is(0), ENTRY.is_displaced().not(0)],
                |a| {
                    self.store_reply_record(a, server, BPF_NOEXIST)
                        .when(R0.is(0), |a| a.set(ENTRY.is_displaced(), 0))
                },
            );

            a.bind_label(gone).exit(verdict::DONE)
        });
    }
}
