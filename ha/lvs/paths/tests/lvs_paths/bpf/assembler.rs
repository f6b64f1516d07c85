//! Tests that assembled programs behave as written.

use lvs_paths::bpf::asm::{Asm, Operand, R0, R1, R2, R3, R6, STACK};
use lvs_paths::bpf::sys::{Program, ProgramType};

#[test]
fn loops_branches_and_calls_compute_correctly_needs_root() {
    let mut a = Asm::new();
    let double = a.label();
    a.set(R6, 0).set(R2, 0).emit_loop(|a, again, end| {
        a.add(R2, 1).jump_if(R2.gt(9), end).jump_if(R2.has_no_bits(1), again).add(R6, R2)
    });
    a.set(STACK.u64(-8), R6).point(R1, STACK.u64(-8)).run(double).exit(R0);
    a.function("double", double, &[8], |a| a.set(R3, R6.u64(0)).add(R3, R3).exit(R3));

    let program = Program::load(ProgramType::Tc, "sum", &a.finish().unwrap()).expect("this test needs root");
    assert_eq!(program.run(&[0; 64], &mut [0; 64], 1).unwrap().verdict, 2 * (1 + 3 + 5 + 7 + 9));
}

#[test]
fn load_error_includes_verifier_log_needs_root() {
    let mut a = Asm::new();
    a.exit(R3);
    let refusal = Program::load(ProgramType::Xdp, "wrong", &a.finish().unwrap()).unwrap_err().to_string();
    assert!(refusal.contains("R3 !read_ok"), "{refusal}");
}
