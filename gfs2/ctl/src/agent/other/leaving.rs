//! A file system that has left its directory and may still be open. It is written down, for the stop or the probe that comes after an agent
//! that was killed.

use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use gfs2_fs::api::Number;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tool::Terminal;
use tool::ocf::{Failed, generic};

use crate::agent::parameters::Parameters;
use crate::mounts::Place;

/// The number is the version of what is in it.
const FOLDER: &str = "/run/plinth/agents/leaving.1";

#[derive(Serialize, Deserialize)]
pub struct Leaving {
    directory: PathBuf,
    device: PathBuf,
    pub number: Number,
    /// Tells its disk from a later one with the same number.
    sequence: String,
    /// While it is open, no other disk gets the number.
    #[serde(skip)]
    _open: Option<OwnedFd>,
}

fn open(device: &Path, more: OFlags) -> rustix::io::Result<OwnedFd> {
    rustix::fs::open(device, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC | more, Mode::empty())
}

fn sequence((major, minor): Number) -> String {
    let read = |name| fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/{name}")).ok();
    read("diskseq").or_else(|| read("../diskseq")).unwrap_or_default()
}

/// What is written down of the directory, with its file.
fn records(p: &Parameters, t: &Terminal<'_>) -> Vec<(PathBuf, Leaving)> {
    let files = fs::read_dir(t.root.join(FOLDER)).into_iter().flatten().flatten().map(|entry| entry.path());
    let all = files.filter_map(|file| {
        Some((file.clone(), serde_json::from_slice::<Leaving>(&fs::read(file).ok()?).ok()?))
    });
    all.filter(|(_, leaving)| leaving.directory == p.directory).collect()
}

impl Leaving {
    /// None where the mount is not on a block device that can be asked.
    pub fn of(place: &Place) -> Option<Leaving> {
        let (directory, device, number) = (place.at.clone(), place.source.clone(), place.number);
        Leaving { directory, device, number, sequence: sequence(number), _open: None }.opened()
    }

    pub fn find(p: &Parameters, t: &Terminal<'_>) -> Option<Leaving> {
        records(p, t).into_iter().find_map(|(_, leaving)| leaving.opened())
    }

    fn opened(self) -> Option<Leaving> {
        super::number_of(&self.device).filter(|number| *number == self.number)?;
        let open = open(&self.device, OFlags::empty()).ok();
        (open.is_some() && self.sequence == sequence(self.number)).then_some(Leaving { _open: open, ..self })
    }

    pub fn note(&self, t: &Terminal<'_>) -> Result<(), Failed> {
        let folder = t.root.join(FOLDER);
        let file = folder.join(format!("{}:{}", self.number.0, self.number.1));
        let written = fs::create_dir_all(folder).and_then(|()| fs::write(&file, serde_json::to_vec(self)?));
        written.map_err(|e| generic(format!("{}: {e}", file.display())))
    }

    pub fn forget(p: &Parameters, t: &Terminal<'_>) -> Result<(), Failed> {
        let remove = |(file, _): (PathBuf, _)| {
            fs::remove_file(&file).map_err(|e| generic(format!("{}: {e}", file.display())))
        };
        records(p, t).into_iter().try_for_each(remove)
    }

    /// A file system has its device for itself until it has written its last block.
    pub fn is_held(&self) -> bool {
        matches!(open(&self.device, OFlags::EXCL), Err(Errno::BUSY))
    }
}
