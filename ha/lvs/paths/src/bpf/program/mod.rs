//! Generates three programs from one source: the XDP program, the tc program, and the control program through which the daemon
//! changes the table. Entries are therefore always created, changed and ended by the same instructions.
//!
//! ```text
//!   frames ───▶ find ──▶ next hop, size ──▶ advance ──▶ rewrite ──▶ redirect
//!   control ─┘   └─ begin ─ choose ─ schedule    └─ step
//!      └─ end
//! ```
//!
//! Only the control program ends entries; see [`crate::bpf::reclaim`].
//!
//! In a function, R6 points to its [`Work`], or to the [`Flow`] at the start of that struct. All stack frames in a call chain
//! share 512 bytes, and Linux 6.1 accepts map keys and values only from the stack.

mod control;
mod entries;
mod frames;
mod new_connection;
mod rewrite;
mod schedule;
mod track;

use std::io;

use lvs_core::model::{Family, FlowState, Scheduling};

use crate::bpf::asm::{Asm, BpfHelper, Bytecode, Label, MemOperand, Operand, R0, R1, R2, R6, Reg, STACK};
use crate::bpf::layout::{Entry, Flow, Key, ServiceRow, Work, kind, word};
use crate::bpf::maps::{FAMILIES, GLOBAL_STATE, Maps, address_words, entry_bytes, key_bytes};
use crate::bpf::sys::{Map, ProgramType};

/// The stack slot for a row's key, in every function.
const INDEX: MemOperand<u32> = STACK.at(-4);
/// The context of a called function.
const CONTEXT: MemOperand<Work> = R6.to();
const FLOW: MemOperand<Flow> = CONTEXT.flow();
/// The context of the main function, on its stack.
const MAIN_CONTEXT: MemOperand<Work> = STACK.at(-8 - size_of::<Work>() as i16);

/// The states of a connection whose handshake has not completed.
pub(crate) const HANDSHAKE_STATES: [FlowState; 4] =
    [FlowState::None, FlowState::SynRecv, FlowState::SynSent, FlowState::SynAck];

const TCP: u32 = 6;
const UDP: u32 = 17;
const BPF_ANY: u32 = 0;
const BPF_NOEXIST: u32 = 1;
/// Maximum number of attempts for an operation that races with other processors.
const RACE_ATTEMPTS_MAX: usize = 4;

macro_rules! functions {
    ($name:ident: $($function:ident)*) => {
        #[derive(Clone, Copy)]
        struct $name { $($function: Label,)* }

        impl $name {
            fn new(a: &mut Asm) -> $name {
                $name { $($function: a.label(),)* }
            }
        }
    };
}
// The labels of the functions that are emitted once per address family:
// - `begin` creates a connection, `choose` picks its server, and `claim` reserves a source for full NAT.
// - `step` changes a connection's state.
// - `tie` makes a connection reference its template, `insert` stores an entry, and `link` stores its reply record.
// - `end` removes an entry, and `abandon` gives back the reply record of a connection that was not inserted.
functions!(FamilyFunctions: begin choose claim step tie insert link end abandon);
// The labels of the functions that all address families share. `options` is in `rewrite`, and the others are in `schedule`.
functions!(SharedFunctions: schedule turn probes probe locality first lc wlc sed nq fo ovf member crowded idle same shift options);

/// Emits code for one address family.
#[derive(Clone, Copy)]
struct CodeEmitter<'a> {
    maps: &'a Maps,
    family: Family,
    family_functions: FamilyFunctions,
    shared: SharedFunctions,
}

/// `number` as a 16-bit load would read it from a packet.
const fn be(number: u16) -> u16 {
    number.to_be()
}

impl CodeEmitter<'_> {
    fn is_inet6(self) -> bool {
        self.family == Family::Inet6
    }

    fn address_word_indexes(self) -> std::ops::Range<usize> {
        0..address_words(self.family)
    }

    fn kind(self) -> u32 {
        if self.is_inet6() { kind::INET6 } else { 0 }
    }

    fn load_flows_map(self, a: &mut Asm) -> &mut Asm {
        a.map(R1, &self.maps.flows[self.family as usize])
    }

    fn source(self, key: MemOperand<Key>) -> MemOperand<[u32; 4]> {
        key.addresses().field_at(0)
    }

    fn destination(self, key: MemOperand<Key>) -> MemOperand<[u32; 4]> {
        key.addresses().field_at(4 * address_words(self.family))
    }

    fn copy_address(self, a: &mut Asm, to: MemOperand<[u32; 4]>, from: MemOperand<[u32; 4]>) -> &mut Asm {
        a.copy_first(to, from, 4 * address_words(self.family))
    }

    fn copy_key(self, a: &mut Asm, to: MemOperand<Key>, from: MemOperand<Key>) -> &mut Asm {
        a.copy_first(to, from, key_bytes(self.family))
    }

    fn copy_entry(self, a: &mut Asm, to: MemOperand<Entry>, from: MemOperand<Entry>) -> &mut Asm {
        a.copy_first(to, from, entry_bytes(self.family))
    }

    /// Points `to` at a field of [`GLOBAL_STATE`].
    fn global_state<T>(self, a: &mut Asm, to: Reg, part: MemOperand<T>) -> &mut Asm {
        a.map_value_pointer(to, &self.maps.global_state.map, part.offset())
    }

    /// Points `to` at the entry for `key`.
    fn look_up(self, a: &mut Asm, key: MemOperand<Key>, to: Reg, missing: Label) -> &mut Asm {
        self.load_flows_map(a)
            .point(R2, key)
            .call(BpfHelper::MapLookup)
            .jump_if(R0.is(0), missing)
            .set(to, R0)
    }

    /// Points `to` at the server row that `entry_word` refers to.
    fn server(self, a: &mut Asm, entry_word: impl Operand, to: Reg, missing: Label) -> &mut Asm {
        a.set(R1, entry_word).and(R1, word::SLOT).shr(R1, word::SLOT_SHIFT);
        row(a, &self.maps.servers.map, R1, to, missing)
    }

    /// Points `row_to` and `plan_to` at a service's row and plan. `number` is the row plus 1.
    fn service(
        self,
        a: &mut Asm,
        number: impl Operand,
        row_to: Reg,
        plan_to: Reg,
        missing: Label,
    ) -> &mut Asm {
        a.set(R1, number).sub(R1, 1);
        row(a, &self.maps.services.map, R1, row_to, missing);
        row(a, &self.maps.plans, row_to.to::<ServiceRow>().plan(), plan_to, missing)
    }
}

/// Points `to` at the value for `index` in a map with integer keys.
fn row<'a>(a: &'a mut Asm, map: &Map, index: impl Operand, to: Reg, missing: Label) -> &'a mut Asm {
    a.set(INDEX, index)
        .map(R1, map)
        .point(R2, INDEX)
        .call(BpfHelper::MapLookup)
        .jump_if(R0.is(0), missing)
        .set(to, R0)
}

/// Calls `function` with one argument.
fn run<T>(a: &mut Asm, function: Label, first: MemOperand<T>) -> &mut Asm {
    a.point(R1, first).run(function)
}

/// Calls `function` with two arguments.
fn run_with<T, U>(a: &mut Asm, function: Label, first: MemOperand<T>, second: MemOperand<U>) -> &mut Asm {
    a.point(R2, second).point(R1, first).run(function)
}

/// Emits `main`, followed by the functions, each before those that it calls.
fn assemble(maps: &Maps, main: impl FnOnce(&mut Asm, [CodeEmitter<'_>; 2])) -> io::Result<Bytecode> {
    let a = &mut Asm::new();
    let shared = SharedFunctions::new(a);
    let emitters = FAMILIES.map(|family| CodeEmitter {
        maps,
        family,
        family_functions: FamilyFunctions::new(a),
        shared,
    });

    main(a, emitters);
    for emitter in emitters {
        emitter.emit_new_conn_functions(a);
        emitter.emit_step(a);
        emitter.emit_entry_functions(a);
    }

    emitters[0].emit_schedulers(a);
    rewrite::emit_tcp_option_check(a, shared.options);
    std::mem::take(a).finish()
}

/// The program that forwards frames at `hook`.
pub(crate) fn forwarding_program(
    maps: &Maps,
    hook: ProgramType,
    scheduling: Scheduling,
) -> io::Result<Bytecode> {
    assemble(maps, |a, emitters| frames::emit_main(a, emitters, hook, scheduling))
}

/// The program that takes the next request from `request_buffer`.
pub(crate) fn control_program(maps: &Maps, request_buffer: &Map) -> io::Result<Bytecode> {
    assemble(maps, |a, emitters| control::emit_main(a, emitters, request_buffer))
}
