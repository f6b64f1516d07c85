//! The end-to-end suite. The cases are in this crate's library.

fn main() -> std::process::ExitCode {
    testkit::suite::main(plinth_e2e::register)
}
