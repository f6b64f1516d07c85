//! Runs the tutorials in docs/start/cluster-tutorials.md as written, and tests the second one's four nodes with faults under
//! load.

mod faults;
mod http;
mod io;
pub mod machines;
mod page;
mod table;
mod typist;

pub use page::fits;

use anyhow::Result;

use super::{Case, World};
pub use faults::USUAL_FAULTS;
use machines::Machines;

pub const CASES: &[Case] = &[
    ("e2e::walks::two_nodes", 2, two),
    ("e2e::walks::four_nodes", 4, four),
    ("e2e::walks::faults_under_load", 4, faults::all),
];

fn two(world: &World) -> Result<()> {
    typist::follow(&Machines::start(world, "two", 2)?, &page::chapter("Two nodes")?)
}

fn four(world: &World) -> Result<()> {
    typist::follow(&Machines::start(world, "four", 4)?, &page::chapter("Four nodes")?)
}
