//! Entries are put into the table and taken out, with all that belongs to them: counts, replies, templates.

use lvs_model::State;

use super::{ANY, BOARD, FLOW, IF_ABSENT, TCP, Writer};
use crate::asm::{Asm, At, Helper, Operand, R0, R1, R2, R3, R4, R5, R7, R8, R9, Reg, STACK};
use crate::layout::{Entry, Flow, Key, Plan, Reply, ServerRow, TELL_SHIFT, kind, plan, verdict, way, word};
use crate::maps::key_bytes;

/// On the stack of a function, for the maps.
pub(super) const KEY: At<Key> = STACK.at(-48);
const VALUE: At<Entry> = STACK.at(-96);
const REPLY: At<Reply> = VALUE.part(0);
/// BPF_RB_NO_WAKEUP: the daemon asks.
const SILENTLY: u32 = 1;

/// `to` = what a connection with `word` adds to [`ServerRow::load`]. Spoils R5.
pub(super) fn share(a: &mut Asm, to: Reg, word: impl Operand) -> &mut Asm {
    let active = State::ALL.iter().filter(|(state, _)| lvs_table::is_active(*state));
    let active = active.fold(0u32, |all, (state, _)| all | 1 << *state as u32);
    a.set(R5, word).and(R5, word::STATE).set(to, active).shr(to, R5).and(to, 1).shl(to, 5);
    a.set(R5, to).set(to, 1).shl(to, R5)
}

/// Notes in `to` when the others must hear of `flow` again: before half of its time, with room for a sweep that is late.
pub(super) fn stamp(a: &mut Asm, flow: At<Flow>, to: At<Entry>) -> &mut Asm {
    a.set(R1, flow.entry().word()).shr(R1, word::EXPIRY_AT).mul(R1, 3);
    a.set(R2, flow.now()).mul(R2, 5).add(R1, R2).shr(R1, 3 + TELL_SHIFT).set(to.tell_at(), R1)
}

/// As `lvs_table::is_overloaded`.
fn weigh(a: &mut Asm, server: At<ServerRow>) -> &mut Asm {
    a.set(R3, server.upper()).when(R3.not(0), |a| {
        a.set(R1, server.load()).set(R2, R1).shr(R2, 32).add32(R1, R2);
        a.when(server.is_overloaded().not(0), |a| a.set(R3, server.relief()));
        a.either(R1.ge(R3), |a| a.set(server.is_overloaded(), 1), |a| a.set(server.is_overloaded(), 0))
    })
}

impl Writer<'_> {
    /// Puts `flow` among the changes, if it is one that others hear of.
    pub(super) fn tell(self, a: &mut Asm, flow: At<Flow>) -> &mut Asm {
        a.set(R2, flow.entry().word()).and(R2, word::SHARED | word::ADOPTED);
        self.board(a, R1, BOARD.is_watched()).all(&[R2.is(word::SHARED), R1.u64(0).not(0)], |a| {
            a.map(R1, &self.maps.news).point(R2, flow).set(R3, size_of::<Flow>()).set(R4, SILENTLY);
            a.call(Helper::RingOutput);
            a.when(R0.not(0), |a| self.board(a, R1, BOARD.has_overflowed()).set(R1.u64(0), 1))
        })
    }

    /// Ends `flow` before its time, here and at the others.
    pub(super) fn finish(self, a: &mut Asm, flow: At<Flow>) -> &mut Asm {
        super::run(a, self.own.end, flow).when(R0.is(verdict::DONE), |a| {
            a.and(flow.entry().word(), (1 << word::EXPIRY_AT) - 1);
            self.tell(a, flow).set(R0, verdict::DONE)
        })
    }

    /// Makes `key` that of the count of a template's connections.
    fn users_key(self, a: &mut Asm, key: At<Key>, serial: At<u32>) -> &mut Asm {
        a.clear(key).set(key.ports().part::<u32>(0), serial).set(key.kind(), kind::USERS | self.kind())
    }

    /// Goes to `missing` where there is no template with `serial`; else R1 points to the count of its connections. Spoils `key`.
    pub(super) fn users(self, a: &mut Asm, key: At<Key>, serial: At<u32>, missing: super::Label) -> &mut Asm {
        self.users_key(a, key, serial);
        self.look_up(a, key, R1, missing)
    }

    /// Makes `to` the key of the template for the client of `of`.
    pub(super) fn template_key(self, a: &mut Asm, to: At<Key>, of: At<Key>, plan: At<Plan>) -> &mut Asm {
        a.each(self.words(), |a, n| {
            a.set(R1, self.source(of).nth(n)).and(R1, plan.mask().nth(n)).set(self.source(to).nth(n), R1)
        });
        self.copy_address(a, self.destination(to), plan.name().address());
        a.set(to.ports().nth(0), 0).set(to.ports().nth(1), plan.name().port());
        a.set(R1, plan.name().protocol()).when(R1.is(0), |a| a.set(R1, TCP));
        a.or(R1, kind::TEMPLATE | self.kind()).set(to.kind(), R1)
    }

    /// Makes [`KEY`] the tuple of the replies of [`FLOW`].
    fn reply_key(self, a: &mut Asm, server: At<ServerRow>) -> &mut Asm {
        let (key, entry) = (FLOW.key(), FLOW.entry());
        self.copy_address(a, self.source(KEY), server.address()).set(KEY.kind(), key.kind());
        a.set(R1, server.port())
            .when(R1.is(0), |a| a.set(R1, key.ports().nth(1)))
            .set(KEY.ports().nth(0), R1);
        a.either(
            entry.way().is(way::FULL_NAT),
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

    /// Writes [`VALUE`] under [`KEY`]; R0 is 0 or an error's number, in 32 bits.
    fn store(self, a: &mut Asm, how: u32) -> &mut Asm {
        self.flows(a).point(R2, KEY).point(R3, VALUE).set(R4, how).call(Helper::MapUpdate).set32(R0, R0)
    }

    fn delete(self, a: &mut Asm) -> &mut Asm {
        self.flows(a).point(R2, KEY).call(Helper::MapDelete)
    }

    /// Lets the replies of [`FLOW`] lead to it; R0 as of [`Self::store`].
    pub(super) fn offer_reply(self, a: &mut Asm, server: At<ServerRow>, how: u32) -> &mut Asm {
        self.reply_key(a, server).set(REPLY.word(), word::REPLY);
        self.copy_key(a, REPLY.key(), FLOW.key());
        self.store(a, how)
    }

    /// Runs `remove` if a reply leads to [`FLOW`]; [`KEY`] is its tuple then, and R1 points to it.
    fn unlink(self, a: &mut Asm, remove: impl FnOnce(&mut Asm) -> &mut Asm) -> &mut Asm {
        let reply: At<Reply> = R1.to();
        a.block(|a, done| {
            self.server(a, FLOW.entry().word(), R8, done);
            self.reply_key(a, R8.to());
            self.look_up(a, KEY, R1, done).go_if(reply.word().not(word::REPLY), done);
            remove(a.go_unless_equal(reply.key(), FLOW.key(), key_bytes(self.family), done))
        })
    }

    /// Adds [`FLOW`] to the counts of its server and of the table, `sign` times.
    fn account(self, a: &mut Asm, server: At<ServerRow>, sign: i32) -> &mut Asm {
        a.either(
            FLOW.key().kind().has(kind::TEMPLATE),
            |a| a.atomic_add(server.templates(), sign),
            |a| share(a, R1, FLOW.entry().word()).mul(R1, sign).atomic_add(server.load(), R1),
        );
        self.board(a, R1, BOARD.entries()).atomic_add(R1.u64(0), sign)
    }

    /// A connection lets go of its template, and a template of its connections.
    fn untie(self, a: &mut Asm) -> &mut Asm {
        a.block(|a, done| {
            self.users(a.go_if(FLOW.entry().serial().is(0), done), KEY, FLOW.entry().serial(), done);
            a.either(
                FLOW.key().kind().has(kind::TEMPLATE),
                |a| self.delete(a),
                |a| a.atomic_add(R1.u64(0), -1),
            )
        })
    }

    pub(super) fn write_entries(self, a: &mut Asm) {
        let flow = [size_of::<Flow>()];
        a.function("tie", self.own.tie, &flow, |a| self.tie(a));
        a.function("insert", self.own.insert, &flow, |a| self.insert(a));
        a.function("link", self.own.link, &flow, |a| self.link(a));
        a.function("end", self.own.end, &flow, |a| self.end(a));
        // The connection could not be inserted. A sweep deletes the reply that was reserved for it.
        a.function("abandon", self.own.abandon, &flow, |a| {
            self.unlink(a, |a| a.set(R1.u64(0), word::DEAD)).exit(verdict::DONE)
        });
    }

    /// Makes a connection keep its client's template, where that leads to the same server. The caller stores the serial.
    fn tie(self, a: &mut Asm) -> &mut Asm {
        let (server, plan, template): (At<ServerRow>, At<Plan>, At<Entry>) = (R8.to(), R7.to(), R9.to());
        let serial = FLOW.entry().serial();
        a.block(|a, done| {
            a.go_if(FLOW.key().kind().has(kind::TEMPLATE), done);
            a.block(|a, loose| self.users(a.go_if(serial.is(0), loose), KEY, serial, loose).go(done));
            self.server(a, FLOW.entry().word(), R8, done);
            self.service(a, server.service(), R9, R7, done).go_if(plan.flags().lacks(plan::PERSISTENT), done);
            self.template_key(a, KEY, FLOW.key(), plan);
            self.look_up(a, KEY, R9, done);
            a.set(R1, template.word()).xor(R1, FLOW.entry().word()).go_if(R1.has(word::SLOT), done);
            self.users(a, KEY, template.serial(), done).atomic_add(R1.u64(0), 1);
            a.set(serial, KEY.ports().part::<u32>(0))
        })
        .exit(verdict::DONE)
    }

    /// Adds it where there is none; a template gets its serial. It is counted first, so that no count is ever below 0.
    fn insert(self, a: &mut Asm) -> &mut Asm {
        let server: At<ServerRow> = R8.to();
        a.block(|a, failed| {
            self.server(a, FLOW.entry().word(), R8, failed);
            self.account(a, server, 1);
            a.block(|a, undo| {
                a.when(FLOW.key().kind().has(kind::TEMPLATE), |a| {
                    self.board(a, R1, BOARD.serials()).set(R2, 2).fetch_add(R1.u64(0), R2);
                    a.or(R2, 1).set(FLOW.entry().serial(), R2).clear(VALUE);
                    self.users_key(a, KEY, FLOW.entry().serial());
                    self.store(a, ANY).go_if(R0.not(0), undo)
                });
                self.copy_key(a, KEY, FLOW.key());
                self.copy_entry(a, VALUE, FLOW.entry());
                self.store(a, IF_ABSENT).when(R0.is(0), |a| weigh(a, server).exit(verdict::DONE))
            });
            // `untie` may delete the new template's count: no other program knows its serial.
            a.set(R7, R0).add32(R7, libc::EEXIST);
            self.account(a, server, -1);
            self.untie(a).when(R7.is(0), |a| a.exit(verdict::AGAIN));
            self.board(a, R1, BOARD.dropped_full()).atomic_add(R1.u64(0), 1)
        })
        .exit(verdict::DROP)
    }

    /// Lets the replies of a new entry lead to it. Where a client has come to one server by two services from one port, the newer
    /// connection has them, and the older one asks for them with each of its packets.
    fn link(self, a: &mut Asm) -> &mut Asm {
        let (server, other): (At<ServerRow>, At<Reply>) = (R8.to(), R7.to());
        let displace = |a: &mut Asm, done| {
            self.look_up(a, KEY, R1, done).go_if(R1.u64(0).is(word::REPLY), done);
            a.set(R1.to::<Entry>().is_displaced(), 1);
        };
        a.block(|a, done| {
            a.go_if(FLOW.entry().way().gt(way::FULL_NAT), done)
                .go_if(FLOW.key().kind().has(kind::TEMPLATE), done);
            self.server(a, FLOW.entry().word(), R8, done);
            self.offer_reply(a, server, IF_ABSENT).go_if(R0.is(0), done);
            a.block(|a, failed| {
                self.look_up(a, KEY, R7, failed).go_if(other.word().not(word::REPLY), failed);
                a.block(|a, differs| {
                    a.go_unless_equal(other.key(), FLOW.key(), key_bytes(self.family), differs).go(done)
                });
                self.copy_key(a, KEY, other.key()).block(|a, gone| {
                    displace(a, gone);
                    a
                });
                // In place, because an update would free the old element.
                self.copy_key(a, other.key(), FLOW.key()).go(done)
            });
            displace(self.copy_key(a, KEY, FLOW.key()), done);
            a
        })
        .exit(verdict::DONE)
    }

    /// Removes it if it still has this word. Its tuple is free only when all else is gone.
    fn end(self, a: &mut Asm) -> &mut Asm {
        let (entry, server): (At<Entry>, At<ServerRow>) = (R7.to(), R8.to());
        a.block(|a, changed| {
            a.set(R9, FLOW.entry().word()).go_if(R9.le(word::DEAD), changed);
            self.server(a, R9, R8, changed);
            self.copy_key(a, KEY, FLOW.key());
            self.look_up(a, KEY, R7, changed);
            a.set(R1, word::DEAD).set(R0, R9).compare_exchange(entry.word(), R1).go_if(R0.not(R9), changed);
            self.copy_entry(a, FLOW.entry(), entry).set(FLOW.entry().word(), R9);
            let translates = [FLOW.entry().way().le(way::FULL_NAT), FLOW.key().kind().lacks(kind::TEMPLATE)];
            a.all(&translates, |a| self.unlink(a, |a| self.delete(a)));
            self.untie(a);
            self.delete(self.copy_key(a, KEY, FLOW.key()));
            weigh(self.account(a, server, -1), server).exit(verdict::DONE)
        })
        .exit(verdict::AGAIN)
    }
}
