//! The schedulers, each equivalent to its counterpart in `lvs_table`. They store their choice in [`Scan::best`].
//!
//! A loop over servers is split up: one function handles a few servers, and is called repeatedly until it has seen them all. This
//! saves the verifier work, because it checks every iteration of a loop, but checks a function only once.

use lvs_core::model::{SERVERS_MAX, Scheduler};
use lvs_core::table::{BUCKETS, GOLDEN_RATIO_32, MH_BUCKETS, MH_KEY};

use super::{BPF_NOEXIST, CONTEXT, CodeEmitter, FLOW, GLOBAL_STATE, RACE_ATTEMPTS_MAX, row, run_with};
use crate::bpf::asm::{
    Asm, BpfHelper, Label, MemOperand, Operand, R0, R1, R2, R3, R4, R5, R7, R8, R9, Reg, STACK,
};
use crate::bpf::layout::{
    HASH_BUCKETS_MAX, LBLC_EXPIRY_MS, LblcKey, NO_SERVER, Plan, Scan, ServerList, ServerRow, ServerSet,
    ServiceRow, Work, kind, plan, request,
};

const SCAN: MemOperand<Scan> = CONTEXT.scan();
const PLAN: MemOperand<Plan> = R7.to();
const LIST: MemOperand<ServerList> = R7.to();
/// Number of servers that a scan function examines per call.
const SERVERS_PER_CALL: usize = 16;
/// Number of hash buckets that `probes` tries per call.
const PROBES_PER_CALL: usize = 64;
/// Returned by a function that need not be called again.
const SCAN_DONE: u32 = 1;

/// In the body of a scan: the server, its weight, and its active and inactive connections. [`super::INDEX`] holds its row and R8
/// its list index.
const SERVER: MemOperand<ServerRow> = R1.to();
const WEIGHT: Reg = R2;
const ACTIVE: Reg = R3;
const INACTIVE: Reg = R4;

/// Runs a scan over `list`, starting at [`Scan::next_index`]. Clobbers R9.
fn continue_scan(a: &mut Asm, function: Label, list: MemOperand<ServerList>) -> &mut Asm {
    a.set(SCAN.best(), NO_SERVER);
    a.times(R9, SERVERS_MAX / SERVERS_PER_CALL, |a, end| {
        run_with(a, function, CONTEXT, list).jump_if(R0.is(SCAN_DONE), end)
    })
}

fn scan(a: &mut Asm, function: Label, list: MemOperand<ServerList>) -> &mut Asm {
    continue_scan(a.set(SCAN.next_index(), 0), function, list)
}

/// Points `to` at `list`, shifted so that its first slot is the slot at `index`. The index must be below [`SERVERS_MAX`].
fn shifted(a: &mut Asm, to: Reg, list: MemOperand<ServerList>, index: Reg) -> &mut Asm {
    a.point(to, list).add(to, index).add(to, index)
}

/// Records the scan's current server as the best so far, with the load in [`ACTIVE`].
fn record_best_server(a: &mut Asm) -> &mut Asm {
    a.set(SCAN.best(), super::INDEX)
        .set(SCAN.best_index(), R8)
        .set(SCAN.load(), ACTIVE)
        .set(SCAN.weight(), WEIGHT)
}

/// Records the current server as the best, unless it is worse than the best so far. `is_worse` compares the two loads, each
/// relative to its server's weight.
fn compare(a: &mut Asm, next: Label, is_worse: fn(Reg, Reg) -> crate::bpf::asm::JumpCondition) -> &mut Asm {
    a.when(SCAN.best().not(NO_SERVER), |a| {
        a.set(R4, SCAN.weight())
            .mul(R4, ACTIVE)
            .set(R5, SCAN.load())
            .mul(R5, WEIGHT)
            .jump_if(is_worse(R4, R5), next)
    });
    record_best_server(a)
}

fn overhead(a: &mut Asm) -> &mut Asm {
    a.mul(ACTIVE, lvs_core::table::overhead(1, 0)).add(ACTIVE, INACTIVE)
}

fn rotate(a: &mut Asm, register: Reg, bits: u32) -> &mut Asm {
    a.set(R0, register).shl(register, bits).shr(R0, 64 - bits).or(register, R0)
}

/// R1 = SipHash-1-3 of the 32 bits in R5, with the key that mh uses.
fn siphash(a: &mut Asm) -> &mut Asm {
    let [v0, v1, v2, v3] = [R1, R2, R3, R4];
    let round = |a: &mut Asm| {
        rotate(a.add(v0, v1).add(v2, v3), v1, 13).xor(v1, v0);
        rotate(a, v3, 16).xor(v3, v2);
        rotate(a, v0, 32).add(v0, v3).add(v2, v1);
        rotate(a, v1, 17).xor(v1, v2);
        rotate(a, v3, 21).xor(v3, v0);
        rotate(a, v2, 32);
    };

    let starts =
        [b"somepseu", b"dorandom", b"lygenera", b"tedbytes"].map(|text| u64::from_be_bytes(*text) ^ MH_KEY);
    a.each([v0, v1, v2, v3].into_iter().zip(starts), |a, (v, start)| a.wide(v, start));
    round(a.wide(R0, 4 << 56).or(R5, R0).xor(v3, R5));
    a.xor(v0, R5).xor(v2, 0xff);

    for _ in 0..3 {
        round(a);
    }

    a.xor(v0, v1).xor(v0, v2).xor(v0, v3)
}

impl CodeEmitter<'_> {
    /// Computes the hash input, so that the schedulers need not depend on the address family. R7 points to the plan.
    pub(super) fn prepare_scan(self, a: &mut Asm) -> &mut Asm {
        let key = FLOW.key();
        let fold = |a: &mut Asm, address: MemOperand<[u32; 4]>| {
            a.set(R1, 0).each(self.address_word_indexes(), |a, n| a.xor(R1, address.nth(n))).swap(R1, 32);
        };

        a.block(|a, done| {
            fold(a, self.destination(key));
            a.jump_if(PLAN.scheduler().is(Scheduler::Dh as u8), done);
            fold(a, self.source(key));

            a.jump_if(PLAN.flags().has_no_bits(plan::PORT), done)
                .set(R2, key.ports().nth(0))
                .swap(R2, 16)
                .add(R1, R2)
        })
        .set(SCAN.hashed(), R1)
    }

    pub(super) fn emit_schedulers(self, a: &mut Asm) {
        let shared = self.shared;
        let with_plan = [size_of::<Work>(), size_of::<Plan>()];
        a.function("schedule", shared.schedule, &with_plan, |a| self.schedule(a));
        a.function("turn", shared.turn, &with_plan, |a| self.round_robin(a));
        a.function("locality", shared.locality, &with_plan, |a| self.locality(a));

        a.function("probes", shared.probes, &with_plan, |a| {
            a.times(R9, PROBES_PER_CALL, |a, _| {
                a.set(R1, SCAN.next_index()).set(R2, PLAN.buckets()).when(R1.ge(R2), |a| a.exit(SCAN_DONE));
                a.add(SCAN.next_index(), 1).add(R1, SCAN.first_bucket()).rem(R1, R2).set(SCAN.level(), R1);
                run_with(a, shared.probe, CONTEXT, PLAN)
                    .when(SCAN.best().not(NO_SERVER), |a| a.exit(SCAN_DONE))
            })
            .exit(0)
        });

        a.function("probe", shared.probe, &with_plan, |a| self.probe(a));
        self.emit_scans(a);
    }

    /// Emits a function that runs `body` for the service's servers that have a nonzero weight. It skips overloaded servers,
    /// except in the scan for the most loaded server.
    fn emit_scan(
        self,
        a: &mut Asm,
        name: &'static str,
        label: Label,
        body: impl FnOnce(&mut Asm, Label) -> &mut Asm,
    ) {
        let includes_overloaded = label == self.shared.crowded;
        a.function(name, label, &[size_of::<Work>(), size_of::<ServerList>()], |a| {
            let finished = a.label();
            a.times(R9, SERVERS_PER_CALL, |a, _| {
                a.block(|a, next| {
                    a.set(R8, SCAN.next_index())
                        .jump_if(R8.ge(LIST.count()), finished)
                        .jump_if(R8.ge(SERVERS_MAX), finished);
                    shifted(a.add(SCAN.next_index(), 1), R1, LIST, R8)
                        .set(R1, R1.to::<ServerList>().slots().nth(0));
                    row(a.jump_if(R1.is(SCAN.skipped_server()), next), &self.maps.servers.map, R1, R1, next);
                    a.set(R2, SERVER.service()).jump_if(R2.not(CONTEXT.service()), next);
                    a.only(!includes_overloaded, |a| a.jump_if(SERVER.is_overloaded().not(0), next));
                    a.set(WEIGHT, SERVER.weight()).jump_if(WEIGHT.is(0), next);

                    body(a.set(ACTIVE, SERVER.load()).set32(INACTIVE, ACTIVE).shr(ACTIVE, 32), next)
                })
            });

            a.exit(0).bind_label(finished).exit(SCAN_DONE)
        });
    }

    fn emit_scans(self, a: &mut Asm) {
        let shared = self.shared;
        self.emit_scan(a, "first", shared.first, |a, next| {
            record_best_server(a.jump_if(WEIGHT.lt(SCAN.level()), next)).exit(SCAN_DONE)
        });
        self.emit_scan(a, "lc", shared.lc, |a, next| compare(overhead(a).set(WEIGHT, 1), next, Reg::ge));
        self.emit_scan(a, "wlc", shared.wlc, |a, next| compare(overhead(a), next, Reg::ge));
        self.emit_scan(a, "sed", shared.sed, |a, next| compare(a.add(ACTIVE, 1), next, Reg::ge));

        self.emit_scan(a, "nq", shared.nq, |a, next| {
            compare(
                a.when(ACTIVE.is(0), |a| record_best_server(a).exit(SCAN_DONE)).add(ACTIVE, 1),
                next,
                Reg::ge,
            )
        });

        self.emit_scan(a, "fo", shared.fo, |a, next| compare(a.set(ACTIVE, 1), next, Reg::ge));
        self.emit_scan(a, "ovf", shared.ovf, |a, next| {
            compare(a.jump_if(ACTIVE.gt(WEIGHT), next).set(ACTIVE, 1), next, Reg::ge)
        });

        // In a set, newer servers come later in the list, and the newer server wins a tie.
        self.emit_scan(a, "member", shared.member, |a, next| compare(overhead(a), next, Reg::gt));
        self.emit_scan(a, "crowded", shared.crowded, |a, next| compare(overhead(a), next, Reg::lt));
        self.emit_scan(a, "idle", shared.idle, |a, next| {
            record_best_server(a.add(ACTIVE, ACTIVE).jump_if(ACTIVE.ge(WEIGHT), next)).exit(SCAN_DONE)
        });
        self.emit_scan(a, "same", shared.same, |a, next| {
            record_best_server(a.set(R5, super::INDEX).jump_if(R5.not(SCAN.level()), next)).exit(SCAN_DONE)
        });

        a.function("shift", shared.shift, &[size_of::<Work>(), size_of::<ServerList>()], |a| {
            let slots = R1.to::<ServerList>().slots();
            a.times(R9, SERVERS_PER_CALL, |a, _| {
                a.set(R8, SCAN.next_index())
                    .when(R8.ge(SERVERS_MAX - 1), |a| a.exit(SCAN_DONE))
                    .add(SCAN.next_index(), 1);
                shifted(a, R1, LIST, R8).set(slots.nth(0), slots.nth(1))
            })
            .exit(0)
        });
    }

    fn schedule(self, a: &mut Asm) -> &mut Asm {
        use Scheduler::{Dh, Fo, Lblc, Lblcr, Lc, Mh, Nq, Ovf, Rr, Sed, Sh, Wlc, Wrr};

        let shared = self.shared;
        let case = |a: &mut Asm, schedulers: &[Scheduler], body: &dyn Fn(&mut Asm) -> &mut Asm| {
            let mask = schedulers.iter().fold(0u32, |mask, scheduler| mask | 1 << *scheduler as u32);
            a.when(R8.has(mask), |a| body(a).exit(0));
        };

        a.set(SCAN.best(), NO_SERVER)
            .set(SCAN.skipped_server(), NO_SERVER)
            .set(R8, 1)
            .shl(R8, PLAN.scheduler());

        case(a, &[Rr, Wrr], &|a| {
            a.times(R9, RACE_ATTEMPTS_MAX, |a, end| {
                run_with(a, shared.turn, CONTEXT, PLAN).jump_if(R0.is(SCAN_DONE), end)
            })
        });

        for (scheduler, function) in [
            (Wlc, shared.wlc),
            (Lc, shared.lc),
            (Sed, shared.sed),
            (Nq, shared.nq),
            (Fo, shared.fo),
            (Ovf, shared.ovf),
        ] {
            case(a, &[scheduler], &|a| scan(a, function, PLAN.list()));
        }

        case(a, &[Lblc, Lblcr], &|a| run_with(a, shared.locality, CONTEXT, PLAN));
        case(a, &[Dh, Sh, Mh], &|a| {
            a.block(|a, done| {
                a.jump_if(PLAN.buckets().is(0), done).set(SCAN.level(), 0);
                run_with(a, shared.probe, CONTEXT, PLAN).jump_if(SCAN.best().not(NO_SERVER), done);
                a.jump_if(PLAN.scheduler().is(Dh as u8), done)
                    .jump_if(PLAN.flags().has_no_bits(plan::FALLBACK), done);

                // If all servers are down, avoid computing thousands of hashes per client.
                scan(a, shared.first, PLAN.list()).jump_if(SCAN.best().is(NO_SERVER), done);
                a.set(SCAN.best(), NO_SERVER)
                    .set(SCAN.next_index(), 0)
                    .set(SCAN.first_bucket(), SCAN.bucket());

                a.times(R9, HASH_BUCKETS_MAX / PROBES_PER_CALL, |a, end| {
                    run_with(a, shared.probes, CONTEXT, PLAN).jump_if(R0.is(SCAN_DONE), end)
                })
            })
        });
        a.exit(0)
    }

    /// Looks up the client's hash bucket, using the offset in [`Scan::level`]. Selects that bucket's server if it accepts connections.
    fn probe(self, a: &mut Asm) -> &mut Asm {
        a.set(R5, SCAN.hashed()).either(
            PLAN.scheduler().is(Scheduler::Mh as u8),
            |a| siphash(a.add32(R5, SCAN.level())).set32(R1, R1).rem(R1, MH_BUCKETS),
            |a| a.set(R1, R5).mul32(R1, GOLDEN_RATIO_32).shr(R1, 24).add(R1, SCAN.level()).rem(R1, BUCKETS),
        );

        a.and(R1, HASH_BUCKETS_MAX - 1)
            .set(SCAN.bucket(), R1)
            .point(R2, PLAN.order())
            .add(R2, R1)
            .set(R2, R2.u8(0));

        a.set(R3, R1).shr(R3, 2).point(R4, PLAN.order_high()).add(R4, R3).set(R4, R4.u8(0));
        a.and(R1, 3).shl(R1, 1).shr(R4, R1).and(R4, 3).shl(R4, 8).add(R2, R4);
        shifted(a, R1, PLAN.list(), R2).set(R8, R1.to::<ServerList>().slots().nth(0));

        a.block(|a, unavailable| {
            row(a, &self.maps.servers.map, R8, R1, unavailable);
            a.jump_if(SERVER.weight().is(0), unavailable)
                .jump_if(SERVER.is_overloaded().not(0), unavailable)
                .set(SCAN.best(), R8)
        })
        .exit(0)
    }

    /// Implements rr and wrr. Returns [`SCAN_DONE`] unless another processor moved the cursor concurrently.
    fn round_robin(self, a: &mut Asm) -> &mut Asm {
        const OLD_CURSOR: MemOperand<u64> = STACK.at(-16);

        let service: MemOperand<ServiceRow> = R8.to();
        let shared = self.shared;
        let level = SCAN.level();
        let finished = a.label();

        row(a.set(R1, CONTEXT.service()).sub(R1, 1), &self.maps.services.map, R1, R8, finished);
        a.set(R1, service.cursor()).set(OLD_CURSOR, R1).set(level, R1).shr(R1, 32).set(SCAN.next_index(), R1);
        a.when(PLAN.scheduler().is(Scheduler::Rr as u8), |a| a.set(level, 0));

        a.block(|a, moved| {
            continue_scan(a, shared.first, PLAN.list()).when(SCAN.best().is(NO_SERVER), |a| {
                a.when(PLAN.scheduler().is(Scheduler::Wrr as u8), |a| {
                    scan(a.jump_if(PLAN.first_level().is(0), finished), shared.fo, PLAN.list());
                    a.set(R1, level).set(R2, PLAN.step()).when(SCAN.best().is(NO_SERVER), |a| {
                        a.set(R3, OLD_CURSOR).shr(R3, 32).all(&[R3.not(0), R1.le(R2)], |a| a.goto(finished));
                        a.set(R1, PLAN.first_level()).goto(moved)
                    });

                    a.either(R1.gt(R2), |a| a.sub(R1, R2), |a| a.set(R1, PLAN.first_level()));
                    a.set(R3, SCAN.weight()).sub(R3, 1).div(R3, R2).mul(R3, R2).add(R3, 1);
                    a.when(R3.lt(R1), |a| a.set(R1, R3)).set(level, R1)
                });
                scan(a, shared.first, PLAN.list()).jump_if(SCAN.best().is(NO_SERVER), finished)
            });
            a.set(R1, SCAN.best_index()).add(R1, 1).shl(R1, 32).or(R1, level)
        });

        a.jump_if(CONTEXT.request().is(request::PREDICT), finished);
        a.set(R2, OLD_CURSOR)
            .set(R0, R2)
            .compare_exchange(service.cursor(), R1)
            .when(R0.not(R2), |a| a.exit(0));

        a.bind_label(finished).exit(SCAN_DONE)
    }

    /// Removes the server at [`Scan::next_index`] from `set`.
    fn remove_from_server_set(self, a: &mut Asm, set: MemOperand<ServerSet>) -> &mut Asm {
        a.set(R1, set.list().count()).when(R1.not(0), |a| a.sub(R1, 1).set(set.list().count(), R1));
        continue_scan(a, self.shared.shift, set.list()).set(set.changed(), FLOW.now())
    }

    /// Picks the least loaded server in `set`, and returns from the BPF function. Falls through instead in two cases: the set has no
    /// usable server, or the picked server has more active connections than its weight while another server is less than half loaded.
    fn pick_from_server_set(self, a: &mut Asm, set: MemOperand<ServerSet>) -> &mut Asm {
        let shared = self.shared;
        let chosen = SCAN.bucket();
        let is_not_prediction = CONTEXT.request().not(request::PREDICT);
        a.when(is_not_prediction, |a| a.set(set.used(), FLOW.now()));

        a.set(R1, set.changed()).add(R1, LBLC_EXPIRY_MS).all(
            &[R1.lt(FLOW.now()), set.list().count().gt(1)],
            |a| {
                scan(a, shared.crowded, set.list()).set(SCAN.skipped_server(), SCAN.best());
                a.all(&[SCAN.best().not(NO_SERVER), is_not_prediction], |a| {
                    self.remove_from_server_set(a.set(SCAN.next_index(), SCAN.best_index()), set)
                })
            },
        );

        scan(a, shared.member, set.list()).set(SCAN.skipped_server(), NO_SERVER).set(chosen, SCAN.best());
        a.block(|a, no_usable_server| {
            row(a, &self.maps.servers.map, chosen, R1, no_usable_server);
            a.set(ACTIVE, SERVER.load()).shr(ACTIVE, 32).when(ACTIVE.gt(SERVER.weight()), |a| {
                scan(a, shared.idle, PLAN.list()).jump_if(SCAN.best().not(NO_SERVER), no_usable_server)
            });

            a.set(SCAN.best(), chosen).exit(0)
        })
    }

    /// Implements lblc and lblcr. Processors that change a set concurrently may drop one of its servers, which is then chosen
    /// again.
    fn locality(self, a: &mut Asm) -> &mut Asm {
        const LBLC_KEY: MemOperand<LblcKey> = STACK.at(-32);

        let set: MemOperand<ServerSet> = R8.to();
        let shared = self.shared;
        let chosen = SCAN.level();
        let done = a.label();

        let look_up = |a: &mut Asm, missing| {
            a.map(R1, &self.maps.sets)
                .point(R2, LBLC_KEY)
                .call(BpfHelper::MapLookup)
                .jump_if(R0.is(0), missing)
                .set(R8, R0);
        };

        row(a.set(R1, CONTEXT.service()).sub(R1, 1), &self.maps.services.map, R1, R1, done);
        a.clear(LBLC_KEY).set(LBLC_KEY.lblc_id(), R1.to::<ServiceRow>().lblc_id()).either(
            FLOW.key().kind().has(kind::INET6),
            |a| a.copy(LBLC_KEY.address(), FLOW.key().addresses().field_at(16)),
            |a| a.set(LBLC_KEY.address().nth(0), FLOW.key().addresses().nth(1)),
        );

        a.block(|a, unknown| {
            look_up(a, unknown);
            self.pick_from_server_set(a, set)
        });

        scan(a, shared.wlc, PLAN.list()).jump_if(SCAN.best().is(NO_SERVER), done);
        a.jump_if(CONTEXT.request().is(request::PREDICT), done).map(R1, &self.maps.sets).point(R2, LBLC_KEY);
        self.global_state(a, R3, GLOBAL_STATE.empty_set()).set(R4, BPF_NOEXIST).call(BpfHelper::MapUpdate);
        look_up(a, done);
        a.set(set.used(), FLOW.now()).set(chosen, SCAN.best());

        scan(a, shared.same, set.list()).when(SCAN.best().is(NO_SERVER), |a| {
            a.when(PLAN.scheduler().is(Scheduler::Lblc as u8), |a| a.set(set.list().count(), 0));
            a.when(set.list().count().ge(SERVERS_MAX), |a| {
                self.remove_from_server_set(a.set(SCAN.next_index(), 0), set)
            });
            a.set(R2, set.list().count()).and(R2, SERVERS_MAX - 1);
            shifted(a, R1, set.list(), R2).set(R1.to::<ServerList>().slots().nth(0), chosen);

            a.add(R2, 1).set(set.list().count(), R2).set(set.changed(), FLOW.now())
        });

        a.set(SCAN.best(), chosen).bind_label(done).exit(0)
    }
}
