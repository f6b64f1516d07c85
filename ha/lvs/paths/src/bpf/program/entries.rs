//! Inserts and removes table entries, together with their counters, reply records and template references.

use lvs_core::model::FlowState;

use super::{BPF_ANY, BPF_NOEXIST, CodeEmitter, FLOW, GLOBAL_STATE, TCP};
use crate::bpf::asm::{Asm, BpfHelper, MemOperand, Operand, R0, R1, R2, R3, R4, R5, R7, R8, R9, Reg, STACK};
use crate::bpf::layout::{
    Entry, Flow, Key, Plan, Reply, SYNC_TIME_SHIFT, ServerRow, kind, method, plan, verdict, word,
};
use crate::bpf::maps::key_bytes;

/// Stack slots in a function, for map keys and values.
pub(super) const KEY: MemOperand<Key> = STACK.at(-48);
const VALUE: MemOperand<Entry> = STACK.at(-96);
const REPLY: MemOperand<Reply> = VALUE.field_at(0);
/// A ring buffer flag. No wakeup is needed, because the daemon polls.
const BPF_RB_NO_WAKEUP: u32 = 1;

/// `to` = the amount that a connection with `word` adds to [`ServerRow::load`]. Clobbers R5.
pub(super) fn load_contribution(a: &mut Asm, to: Reg, word: impl Operand) -> &mut Asm {
    let active = FlowState::ALL.iter().filter(|(state, _)| lvs_core::table::is_active(*state));
    let active = active.fold(0u32, |all, (state, _)| all | 1 << *state as u32);
    a.set(R5, word).and(R5, word::STATE).set(to, active).shr(to, R5).and(to, 1).shl(to, 5);
    a.set(R5, to).set(to, 1).shl(to, R5)
}

/// Computes when `flow` must be announced to the other directors again, and stores that time in `to`. The announcement is due after
/// 3/8 of the remaining lifetime, so that even a late sweep announces the flow before half of that lifetime has passed.
pub(super) fn schedule_sync(a: &mut Asm, flow: MemOperand<Flow>, to: MemOperand<Entry>) -> &mut Asm {
    a.set(R1, flow.entry().word()).shr(R1, word::EXPIRY_SHIFT).mul(R1, 3);
    a.set(R2, flow.now()).mul(R2, 5).add(R1, R2).shr(R1, 3 + SYNC_TIME_SHIFT).set(to.next_sync_at(), R1)
}

/// Updates the overload flag in the same way as `lvs_core::table::is_overloaded`.
fn update_overload(a: &mut Asm, server: MemOperand<ServerRow>) -> &mut Asm {
    a.set(R3, server.upper()).when(R3.not(0), |a| {
        a.set(R1, server.load()).set(R2, R1).shr(R2, 32).add32(R1, R2);
        a.when(server.is_overloaded().not(0), |a| a.set(R3, server.overload_clear_threshold()));
        a.either(R1.ge(R3), |a| a.set(server.is_overloaded(), 1), |a| a.set(server.is_overloaded(), 0))
    })
}

impl CodeEmitter<'_> {
    /// Queues `flow` as a change, if it is synchronised to other directors.
    pub(super) fn queue_sync_change(self, a: &mut Asm, flow: MemOperand<Flow>) -> &mut Asm {
        a.set(R2, flow.entry().word()).and(R2, word::SHARED | word::ADOPTED);
        self.global_state(a, R1, GLOBAL_STATE.is_change_tracking_on()).all(
            &[R2.is(word::SHARED), R1.u64(0).not(0)],
            |a| {
                a.map(R1, &self.maps.change_ring)
                    .point(R2, flow)
                    .set(R3, size_of::<Flow>())
                    .set(R4, BPF_RB_NO_WAKEUP);

                a.call(BpfHelper::RingOutput);
                a.when(R0.not(0), |a| {
                    self.global_state(a, R1, GLOBAL_STATE.has_overflowed()).set(R1.u64(0), 1)
                })
            },
        )
    }

    /// Ends `flow` before it expires, here and on the other directors.
    pub(super) fn finish(self, a: &mut Asm, flow: MemOperand<Flow>) -> &mut Asm {
        super::run(a, self.family_functions.end, flow).when(R0.is(verdict::DONE), |a| {
            a.and(flow.entry().word(), (1 << word::EXPIRY_SHIFT) - 1);
            self.queue_sync_change(a, flow).set(R0, verdict::DONE)
        })
    }

    /// Sets `key` to the key of a template's reference count.
    fn build_refcount_key(self, a: &mut Asm, key: MemOperand<Key>, serial: MemOperand<u32>) -> &mut Asm {
        a.clear(key).set(key.ports().field_at::<u32>(0), serial).set(key.kind(), kind::REFCOUNT | self.kind())
    }

    /// Points R1 at the reference count of the template with `serial`, or jumps to `missing` if there is no such template.
    /// Clobbers `key`.
    pub(super) fn look_up_refcount(
        self,
        a: &mut Asm,
        key: MemOperand<Key>,
        serial: MemOperand<u32>,
        missing: super::Label,
    ) -> &mut Asm {
        self.build_refcount_key(a, key, serial);
        self.look_up(a, key, R1, missing)
    }

    /// Sets `to` to the template key for the client of `connection`.
    pub(super) fn template_key(
        self,
        a: &mut Asm,
        to: MemOperand<Key>,
        connection: MemOperand<Key>,
        plan: MemOperand<Plan>,
    ) -> &mut Asm {
        a.each(self.address_word_indexes(), |a, n| {
            a.set(R1, self.source(connection).nth(n))
                .and(R1, plan.mask().nth(n))
                .set(self.source(to).nth(n), R1)
        });

        self.copy_address(a, self.destination(to), plan.name().address());
        a.set(to.ports().nth(0), 0).set(to.ports().nth(1), plan.name().port());
        a.set(R1, plan.name().protocol()).when(R1.is(0), |a| a.set(R1, TCP));

        a.or(R1, kind::TEMPLATE | self.kind()).set(to.kind(), R1)
    }

    /// Sets [`KEY`] to the reply tuple of [`FLOW`].
    fn reply_key(self, a: &mut Asm, server: MemOperand<ServerRow>) -> &mut Asm {
        let key = FLOW.key();
        let entry = FLOW.entry();
        self.copy_address(a, self.source(KEY), server.address()).set(KEY.kind(), key.kind());
        a.set(R1, server.port())
            .when(R1.is(0), |a| a.set(R1, key.ports().nth(1)))
            .set(KEY.ports().nth(0), R1);

        a.either(
            entry.method().is(method::FULL_NAT),
            |a| {
                self.copy_address(a, self.destination(KEY), entry.local())
                    .set(KEY.ports().nth(1), entry.port())
            },
            |a| {
                self.copy_address(a, self.destination(KEY), self.source(key))
                    .set(KEY.ports().nth(1), key.ports().nth(0))
            },
        )
    }

    /// Stores [`VALUE`] under [`KEY`]. R0 receives 0 or a 32-bit error number.
    fn store(self, a: &mut Asm, flags: u32) -> &mut Asm {
        self.load_flows_map(a)
            .point(R2, KEY)
            .point(R3, VALUE)
            .set(R4, flags)
            .call(BpfHelper::MapUpdate)
            .set32(R0, R0)
    }

    fn delete(self, a: &mut Asm) -> &mut Asm {
        self.load_flows_map(a).point(R2, KEY).call(BpfHelper::MapDelete)
    }

    /// Stores a reply record that points to [`FLOW`]. Sets R0 like [`Self::store`].
    pub(super) fn store_reply_record(
        self,
        a: &mut Asm,
        server: MemOperand<ServerRow>,
        flags: u32,
    ) -> &mut Asm {
        self.reply_key(a, server).set(REPLY.word(), word::REPLY);
        self.copy_key(a, REPLY.key(), FLOW.key());
        self.store(a, flags)
    }

    /// Runs `remove` if a reply record points to [`FLOW`]. In `remove`, [`KEY`] is the reply tuple and R1 points to the record.
    fn unlink(self, a: &mut Asm, remove: impl FnOnce(&mut Asm) -> &mut Asm) -> &mut Asm {
        let reply: MemOperand<Reply> = R1.to();
        a.block(|a, done| {
            self.server(a, FLOW.entry().word(), R8, done);
            self.reply_key(a, R8.to());
            self.look_up(a, KEY, R1, done).jump_if(reply.word().not(word::REPLY), done);
            remove(a.jump_unless_equal(reply.key(), FLOW.key(), key_bytes(self.family), done))
        })
    }

    /// Adds [`FLOW`] to the counters of its server and of the table if `sign` is 1, or subtracts it if `sign` is -1.
    fn account(self, a: &mut Asm, server: MemOperand<ServerRow>, sign: i32) -> &mut Asm {
        a.either(
            FLOW.key().kind().has(kind::TEMPLATE),
            |a| a.atomic_add(server.templates(), sign),
            |a| load_contribution(a, R1, FLOW.entry().word()).mul(R1, sign).atomic_add(server.load(), R1),
        );
        self.global_state(a, R1, GLOBAL_STATE.entries()).atomic_add(R1.u64(0), sign)
    }

    /// For a connection, drops its template reference. For a template, deletes its reference count.
    fn release_binding(self, a: &mut Asm) -> &mut Asm {
        a.block(|a, done| {
            self.look_up_refcount(
                a.jump_if(FLOW.entry().serial().is(0), done),
                KEY,
                FLOW.entry().serial(),
                done,
            );
            a.either(
                FLOW.key().kind().has(kind::TEMPLATE),
                |a| self.delete(a),
                |a| a.atomic_add(R1.u64(0), -1),
            )
        })
    }

    pub(super) fn emit_entry_functions(self, a: &mut Asm) {
        let flow = [size_of::<Flow>()];
        a.function("tie", self.family_functions.tie, &flow, |a| self.link_template(a));
        a.function("insert", self.family_functions.insert, &flow, |a| self.insert(a));
        a.function("link", self.family_functions.link, &flow, |a| self.link(a));
        a.function("end", self.family_functions.end, &flow, |a| self.remove_entry(a));

        // Called if the connection could not be inserted. Marks the reserved reply record as dead, so that a later sweep deletes it.
        a.function("abandon", self.family_functions.abandon, &flow, |a| {
            self.unlink(a, |a| a.set(R1.u64(0), word::DEAD)).exit(verdict::DONE)
        });
    }

    /// Makes a connection reference its client's template, if the template has the same server. The caller stores the serial.
    fn link_template(self, a: &mut Asm) -> &mut Asm {
        let server: MemOperand<ServerRow> = R8.to();
        let plan: MemOperand<Plan> = R7.to();
        let template: MemOperand<Entry> = R9.to();
        let serial = FLOW.entry().serial();

        a.block(|a, done| {
            a.jump_if(FLOW.key().kind().has(kind::TEMPLATE), done);
            a.block(|a, unreferenced| {
                self.look_up_refcount(a.jump_if(serial.is(0), unreferenced), KEY, serial, unreferenced)
                    .goto(done)
            });

            self.server(a, FLOW.entry().word(), R8, done);
            self.service(a, server.service(), R9, R7, done)
                .jump_if(plan.flags().has_no_bits(plan::PERSISTENT), done);
            self.template_key(a, KEY, FLOW.key(), plan);
            self.look_up(a, KEY, R9, done);
            a.set(R1, template.word()).xor(R1, FLOW.entry().word()).jump_if(R1.has(word::SLOT), done);
            self.look_up_refcount(a, KEY, template.serial(), done).atomic_add(R1.u64(0), 1);

            a.set(serial, KEY.ports().field_at::<u32>(0))
        })
        .exit(verdict::DONE)
    }

    /// Inserts the entry if its key is free, and assigns a serial to a template. The entry is counted first, so that no counter
    /// ever drops below 0.
    fn insert(self, a: &mut Asm) -> &mut Asm {
        let server: MemOperand<ServerRow> = R8.to();
        a.block(|a, failed| {
            self.server(a, FLOW.entry().word(), R8, failed);
            self.account(a, server, 1);
            a.block(|a, undo| {
                a.when(FLOW.key().kind().has(kind::TEMPLATE), |a| {
                    self.global_state(a, R1, GLOBAL_STATE.serials()).set(R2, 2).fetch_add(R1.u64(0), R2);
                    a.or(R2, 1).set(FLOW.entry().serial(), R2).clear(VALUE);
                    self.build_refcount_key(a, KEY, FLOW.entry().serial());
                    self.store(a, BPF_ANY).jump_if(R0.not(0), undo)
                });

                self.copy_key(a, KEY, FLOW.key());
                self.copy_entry(a, VALUE, FLOW.entry());
                self.store(a, BPF_NOEXIST).when(R0.is(0), |a| update_overload(a, server).exit(verdict::DONE))
            });

            // `release_binding` may safely delete the new template's reference count, because no other program knows its serial.
            a.set(R7, R0).add32(R7, libc::EEXIST);
            self.account(a, server, -1);
            self.release_binding(a).when(R7.is(0), |a| a.exit(verdict::RETRY));

            self.global_state(a, R1, GLOBAL_STATE.dropped_full()).atomic_add(R1.u64(0), 1)
        })
        .exit(verdict::DROP)
    }

    /// Creates the reply record for a new entry. Two connections have the same reply tuple if a client reaches the same server from
    /// the same port through two services. The newer connection then gets the reply record. On each of its packets, the older
    /// connection recreates its own record if the tuple has become free.
    fn link(self, a: &mut Asm) -> &mut Asm {
        let server: MemOperand<ServerRow> = R8.to();
        let other: MemOperand<Reply> = R7.to();
        let displace = |a: &mut Asm, done| {
            self.look_up(a, KEY, R1, done).jump_if(R1.u64(0).is(word::REPLY), done);
            a.set(R1.to::<Entry>().is_displaced(), 1);
        };

        a.block(|a, done| {
            a.jump_if(FLOW.entry().method().gt(method::FULL_NAT), done)
                .jump_if(FLOW.key().kind().has(kind::TEMPLATE), done);
            self.server(a, FLOW.entry().word(), R8, done);
            self.store_reply_record(a, server, BPF_NOEXIST).jump_if(R0.is(0), done);

            a.block(|a, failed| {
                self.look_up(a, KEY, R7, failed).jump_if(other.word().not(word::REPLY), failed);
                a.block(|a, differs| {
                    a.jump_unless_equal(other.key(), FLOW.key(), key_bytes(self.family), differs).goto(done)
                });

                self.copy_key(a, KEY, other.key()).block(|a, gone| {
                    displace(a, gone);
                    a
                });

                // Overwrite the record in place, because a map update would free the old element.
                self.copy_key(a, other.key(), FLOW.key()).goto(done)
            });

            displace(self.copy_key(a, KEY, FLOW.key()), done);
            a
        })
        .exit(verdict::DONE)
    }

    /// Removes the entry if it still has the given word. Its tuple is freed only after all related records are gone.
    fn remove_entry(self, a: &mut Asm) -> &mut Asm {
        let entry: MemOperand<Entry> = R7.to();
        let server: MemOperand<ServerRow> = R8.to();
        a.block(|a, changed| {
            a.set(R9, FLOW.entry().word()).jump_if(R9.le(word::DEAD), changed);
            self.server(a, R9, R8, changed);
            self.copy_key(a, KEY, FLOW.key());
            self.look_up(a, KEY, R7, changed);
            a.set(R1, word::DEAD).set(R0, R9).compare_exchange(entry.word(), R1).jump_if(R0.not(R9), changed);
            self.copy_entry(a, FLOW.entry(), entry).set(FLOW.entry().word(), R9);

            let translates =
                [FLOW.entry().method().le(method::FULL_NAT), FLOW.key().kind().has_no_bits(kind::TEMPLATE)];
            a.all(&translates, |a| self.unlink(a, |a| self.delete(a)));
            self.release_binding(a);
            self.delete(self.copy_key(a, KEY, FLOW.key()));

            update_overload(self.account(a, server, -1), server).exit(verdict::DONE)
        })
        .exit(verdict::RETRY)
    }
}
