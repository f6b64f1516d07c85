//! The walks of docs/walks.md, typed as they stand there; and the four nodes of the second one under load, while faults happen.

mod faults;
mod http;
mod io;
mod machines;
mod page;
mod table;
mod typist;

pub use page::fits;

use anyhow::Result;

use super::{Case, World};
pub use faults::USUAL_FAULTS;
use machines::Machines;

pub const CASES: &[Case] = &[
    ("walk: two nodes, a mirrored disk and a clustered volume group", two),
    ("walk: four nodes, a quorum disk, GFS2 and a service", four),
    ("walk: faults of the four nodes under fio and HTTP", faults::all),
];

fn two(world: &World) -> Result<()> {
    typist::follow(&Machines::start(world, "two", 2)?, &page::chapter("Two nodes")?)
}

fn four(world: &World) -> Result<()> {
    typist::follow(&Machines::start(world, "four", 4)?, &page::chapter("Four nodes")?)
}
