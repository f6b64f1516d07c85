//! Creates a new connection: finds its service, its template and, for full NAT, its source.

use lvs_core::model::{FlowState, LOCAL_ADDRESSES_MAX};
use lvs_core::table::FULL_NAT_PORTS;

use super::entries::schedule_sync;
use super::{
    BPF_NOEXIST, CONTEXT, CodeEmitter, FLOW, GLOBAL_STATE, RACE_ATTEMPTS_MAX, UDP, row, run, run_with,
};
use crate::bpf::asm::{Asm, BpfHelper, Label, MemOperand, Operand, R0, R1, R2, R3, R7, R8, R9, STACK};
use crate::bpf::layout::{
    Entry, Flow, GlobalState, Key, NO_SERVER, Plan, ServerRow, ServiceName, TrafficCounters, Work, kind,
    method, plan, verdict, word,
};

const PLAN: MemOperand<Plan> = R7.to();
const SERVER: MemOperand<ServerRow> = R8.to();
/// The square root of the number of full NAT sources (address and port) that are tried per connection. The resulting 256 attempts are
/// enough to find a free source until 97% of all sources are in use.
const SOURCE_ATTEMPTS_SQRT: usize = 16;

/// Gives `entry` the forwarding method of [`SERVER`].
fn copy_forward_method(a: &mut Asm, entry: MemOperand<Entry>) -> &mut Asm {
    a.clear(entry).set(R1, SERVER.method()).set(entry.method(), R1).shr(R1, 8).set(entry.port(), R1)
}

/// Builds the word of `entry` from the timeout in R2, the scheduler's choice, and the state and flags in R3.
fn build_state_word(a: &mut Asm, entry: MemOperand<Entry>) -> &mut Asm {
    a.add(R2, FLOW.now())
        .shl(R2, word::EXPIRY_SHIFT)
        .set(R1, CONTEXT.scan().best())
        .shl(R1, word::SLOT_SHIFT);
    a.or(R2, R1).or(R2, R3).set(entry.word(), R2)
}

/// Runs `then` if the packet is UDP.
fn if_udp(a: &mut Asm, then: impl FnOnce(&mut Asm) -> &mut Asm) -> &mut Asm {
    a.set(R1, FLOW.key().kind()).and(R1, kind::PROTOCOL).when(R1.is(UDP), then)
}

impl CodeEmitter<'_> {
    pub(super) fn emit_new_conn_functions(self, a: &mut Asm) {
        let argument_bytes = [size_of::<Work>(), size_of::<Plan>()];
        a.function("begin", self.family_functions.begin, &argument_bytes[..1], |a| self.create_connection(a));
        a.function("choose", self.family_functions.choose, &argument_bytes, |a| self.choose(a));
        a.function("claim", self.family_functions.claim, &argument_bytes, |a| self.claim(a));
    }

    /// Sets [`Work::service`].
    fn lookup_service(self, a: &mut Asm, pass: Label) -> &mut Asm {
        const NAME: MemOperand<ServiceName> = STACK.at(-32);

        let key = FLOW.key();
        let found = a.label();
        let look_up_name = |a: &mut Asm| {
            a.map(R1, &self.maps.names).point(R2, NAME).call(BpfHelper::MapLookup).jump_if(R0.not(0), found);
        };

        // If this address family has a firewall mark service, the XDP and tc programs pass the packet to the kernel. The firewall runs
        // after these programs and may set a mark, which takes precedence over a match by address.
        self.global_state(a, R1, GLOBAL_STATE.marks().nth(self.family as usize));
        a.all(&[R1.u64(0).not(0), CONTEXT.request().is(0)], |a| a.goto(pass));
        a.clear(NAME).set(NAME.is_inet6(), u8::from(self.is_inet6()));

        a.set(R1, CONTEXT.mark()).when(R1.not(0), |a| {
            look_up_name(a.swap(R1, 32).set(NAME.address().nth(0), R1));
            a
        });

        self.copy_address(a, NAME.address(), self.destination(key)).set(NAME.protocol(), key.kind());
        look_up_name(a.set(NAME.port(), key.ports().nth(1)));
        look_up_name(a.set(NAME.port(), 0));

        a.goto(pass).bind_label(found).set(R1, R0.u32(0)).set(CONTEXT.service(), R1)
    }

    fn create_connection(self, a: &mut Asm) -> &mut Asm {
        let entry = FLOW.entry();
        let pass = a.label();
        let drop = a.label();
        self.lookup_service(a, pass);
        self.service(a, CONTEXT.service(), R8, R7, pass);

        a.when(CONTEXT.request().is(0), |a| {
            self.global_state(a, R1, GLOBAL_STATE.is_reclaiming()).jump_if(R1.u64(0).not(0), pass);
            // With one-packet scheduling, the entry is deleted immediately, and only the daemon may delete entries.
            if_udp(a, |a| a.jump_if(PLAN.flags().has(plan::ONE_PACKET), pass))
        });

        a.times(R9, RACE_ATTEMPTS_MAX, |a, chosen| {
            run_with(a, self.family_functions.choose, CONTEXT, PLAN).jump_if(R0.not(verdict::RETRY), chosen)
        });
        a.jump_if(R0.is(verdict::RETRY), drop).when(R0.not(verdict::DONE), |a| a.exit(R0));
        copy_forward_method(row(a, &self.maps.servers.map, CONTEXT.scan().best(), R8, drop), entry);

        let timeout = |state| GLOBAL_STATE.timeouts().nth(state as usize);
        self.global_state(a, R2, timeout(FlowState::None)).set(R2, R2.u64(0)).set(R3, FlowState::None as u8);
        if_udp(a, |a| {
            a.set(R3, FlowState::Udp as u64 | word::ONE_SHOT).when(
                PLAN.flags().has_no_bits(plan::ONE_PACKET),
                |a| {
                    self.global_state(a, R2, timeout(FlowState::Udp))
                        .set(R2, R2.u64(0))
                        .set(R3, FlowState::Udp as u64 | word::SHARED)
                },
            )
        });

        schedule_sync(build_state_word(a, entry), FLOW, entry);
        a.when(entry.method().is(method::FULL_NAT), |a| {
            a.block(|a, claimed| {
                a.times(R9, SOURCE_ATTEMPTS_SQRT, |a, _| {
                    run_with(a, self.family_functions.claim, CONTEXT, PLAN)
                        .jump_if(R0.is(verdict::DONE), claimed)
                });
                self.global_state(a, R1, GLOBAL_STATE.source_exhausted_row())
                    .set(R2, CONTEXT.scan().best())
                    .add(R2, 1)
                    .set(R1.u64(0), R2)
                    .goto(drop)
            })
        });

        a.when(PLAN.flags().has(plan::PERSISTENT), |a| run(a, self.family_functions.tie, FLOW));
        run(a, self.family_functions.insert, FLOW).when(R0.not(verdict::DONE), |a| {
            a.set(R9, R0)
                .when(entry.method().is(method::FULL_NAT), |a| run(a, self.family_functions.abandon, FLOW));
            a.exit(R9)
        });

        a.all(&[entry.method().is(method::NAT), entry.word().has_no_bits(word::ONE_SHOT)], |a| {
            run(a, self.family_functions.link, FLOW)
        });

        a.block(|a, counted| {
            self.point_at_counters(a, entry.word(), counted)
                .atomic_add(R1.to::<TrafficCounters>().connections(), 1)
        });

        self.queue_sync_change(a, FLOW).exit(verdict::DONE);
        a.bind_label(pass).exit(verdict::PASS).bind_label(drop).exit(verdict::DROP)
    }

    /// Sets [`crate::bpf::layout::Scan::best`] from the client's template or from the scheduler, if the table has space.
    fn choose(self, a: &mut Asm) -> &mut Asm {
        const TEMPLATE: MemOperand<Flow> = STACK.at(-104);

        let key: MemOperand<Key> = TEMPLATE.key();
        let entry = TEMPLATE.entry();
        let best = CONTEXT.scan().best();
        let state: MemOperand<GlobalState> = R1.to();

        // R9: the number of entries that the connection needs.
        a.clear(TEMPLATE).set(TEMPLATE.now(), FLOW.now()).set(best, NO_SERVER).set(R9, 1);
        if_udp(a, |a| a.when(PLAN.flags().has(plan::ONE_PACKET), |a| a.set(R9, 0)));
        a.when(PLAN.flags().has(plan::PERSISTENT), |a| {
            a.block(|a, lookup_done| {
                a.block(|a, no_template| {
                    self.template_key(a, key, FLOW.key(), PLAN);
                    self.look_up(a, key, R8, no_template);
                    self.copy_entry(a, entry, R8.to());

                    a.set(R1, entry.word()).shr(R1, word::EXPIRY_SHIFT).when(R1.le(FLOW.now()), |a| {
                        self.look_up_refcount(
                            a.jump_if(R1.is(0), no_template),
                            key,
                            entry.serial(),
                            no_template,
                        )
                        .jump_if(R1.u64(0).is(0), no_template)
                    });

                    self.server(a, entry.word(), R8, lookup_done);
                    a.set(R1, SERVER.service()).jump_if(R1.not(CONTEXT.service()), lookup_done);
                    a.set(R1, SERVER.load())
                        .shr(R1, 32)
                        .or(R1, SERVER.weight())
                        .jump_if(R1.is(0), lookup_done);

                    a.set(R1, entry.word())
                        .and(R1, word::SLOT)
                        .shr(R1, word::SLOT_SHIFT)
                        .set(best, R1)
                        .goto(lookup_done)
                });
                a.add(R9, 1)
            });
            self.template_key(a, key, FLOW.key(), PLAN)
        });

        self.global_state(a, R1, GLOBAL_STATE).add(R9, state.entries());
        a.when(R9.gt(state.capacity()), |a| a.atomic_add(state.dropped_full(), 1).exit(verdict::DROP));

        let retry = a.label();
        a.when(best.not(NO_SERVER), |a| {
            self.look_up(a, key, R8, retry).set(R9, entry.word());
            a.set(R2, PLAN.timeout_ms())
                .set(R3, R9)
                .and(R3, word::STATE)
                .or(R3, word::SHARED | word::EXPIRY_EXTENDED);

            build_state_word(a, entry)
                .set(R0, R9)
                .compare_exchange(R8.to::<Entry>().word(), R2)
                .jump_if(R0.is(word::DEAD), retry);

            a.exit(verdict::DONE)
        });

        a.when(entry.word().gt(word::DEAD), |a| a.copy(FLOW, TEMPLATE).exit(verdict::REPLACED));
        self.prepare_scan(a);
        run_with(a, self.shared.schedule, CONTEXT, PLAN)
            .when(best.is(NO_SERVER), |a| a.exit(verdict::REJECT));
        a.when(PLAN.flags().has_no_bits(plan::PERSISTENT), |a| a.exit(verdict::DONE));
        copy_forward_method(row(a, &self.maps.servers.map, best, R8, retry), entry);
        a.set(R2, PLAN.timeout_ms()).set(R3, FlowState::None as u64 | word::SHARED);
        schedule_sync(build_state_word(a, entry), TEMPLATE, entry);

        // A client's first two connections may arrive concurrently. The connection that loses the race to insert its template
        // uses the other's template.
        run(a, self.family_functions.insert, TEMPLATE).when(R0.not(verdict::DONE), |a| a.exit(R0));
        self.queue_sync_change(a, TEMPLATE).exit(verdict::DONE).bind_label(retry).exit(verdict::RETRY)
    }

    /// Tries several sources for a full NAT connection, and reserves the reply tuple of the first free source.
    fn claim(self, a: &mut Asm) -> &mut Asm {
        let entry = FLOW.entry();
        let no_source = a.label();
        self.server(a, entry.word(), R8, no_source);

        a.times(R9, SOURCE_ATTEMPTS_SQRT, |a, _| {
            a.call(BpfHelper::Random).set32(R2, R0).set(R3, R2).rem(R3, FULL_NAT_PORTS.count());
            a.add(R3, *FULL_NAT_PORTS.start()).swap(R3, 16).set(entry.port(), R3);
            a.set(R3, PLAN.local_count()).either(
                R3.is(0),
                |a| {
                    a.set(R2, SERVER.source()).jump_if(R2.is(0), no_source).sub(R2, 1).and(R2, 1);
                    a.point(R1, SERVER.sources())
                },
                |a| {
                    a.div(R2, FULL_NAT_PORTS.count())
                        .rem(R2, R3)
                        .and(R2, LOCAL_ADDRESSES_MAX - 1)
                        .point(R1, PLAN.locals())
                },
            );

            self.copy_address(a.shl(R2, 4).add(R1, R2), entry.local(), R1.to());
            self.store_reply_record(a, SERVER, BPF_NOEXIST).when(R0.is(0), |a| a.exit(verdict::DONE))
        });

        a.bind_label(no_source).exit(verdict::DROP)
    }
}
