//! GFS2 with real daemons and real mounts.

mod agent;
mod backup;
mod calls;
mod content;
mod guards;
mod load;
mod locks;
mod posix;
mod rig;
mod scripts;
mod situations;
mod stories;
mod sys;

use super::Case;
pub use rig::CALM;
use rig::apart;
pub use rig::{at_once, comes};
pub use sys::own_mounts;

pub const CASES: &[Case] = &[
    ("gfs2: POSIX calls do what they do on ext4: alone, on one node, in turns", |w| apart(w, posix::suite)),
    ("gfs2: random names end as on ext4: on one node, on any, on all at once", |w| apart(w, posix::random)),
    ("gfs2: random content is its model's: on one node, on any, on all at once", |w| apart(w, content::all)),
    ("gfs2: locks of fcntl and flock count on all nodes", |w| apart(w, locks::all)),
    ("gfs2: inode numbers, handles, appends, mappings and quotas of two nodes", |w| {
        apart(w, situations::all)
    }),
    ("gfs2: an image is mounted once, read-only where it is that, and closed before what it lies on", |w| {
        apart(w, guards::all)
    }),
    ("gfs2: Pacemaker's agent starts a clone, and stops it in spite of users", |w| apart(w, agent::all)),
    ("gfs2: a damaged inode costs no other node anything", |w| apart(w, situations::damaged)),
    ("gfs2: a volume grows, is frozen and copied; nodes withdraw and stop", |w| apart(w, stories::kept)),
    ("gfs2: kill -9 of one node and of all: what was synced is there", |w| apart(w, stories::killed)),
    ("gfs2: a fence that fails blocks only what the dead node had", |w| apart(w, stories::unfenced)),
    ("backup: a GFS2 that all nodes write to is copied as of one moment, and restored", |w| {
        apart(w, backup::restored)
    }),
    ("backup: nodes die and join meanwhile: it fails, and nobody else does", |w| apart(w, backup::killed)),
    ("gfs2: four nodes and a quorum disk: three die, the last one writes", |w| apart(w, stories::last_one)),
];
