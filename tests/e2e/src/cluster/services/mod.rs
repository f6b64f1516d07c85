//! Services on real nodes. Their agents write down what they do, so that nothing has to be believed of the daemons.

mod classic;
mod commands;
mod daemons;
mod failures;
mod journal;
mod pcs;
mod site;
mod stops;

use super::Case;

pub const CASES: &[Case] = &[
    ("services: four nodes stop, crash and come back; the last one runs the service", classic::four),
    ("services: what admins ask for: commands, moves, freezes, changes of the file", commands::all),
    ("services: agents fail, hang and are killed; a stop that fails fences", failures::all),
    ("services: daemons restart, are killed and cut off, and nothing runs twice", daemons::all),
    ("services: pcs and crm make, move and delete them, also on all nodes at once", pcs::all),
];
