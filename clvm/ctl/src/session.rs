//! A command that runs: its options, settings and streams.

use std::collections::HashMap;
use std::io::{BufRead, Read};
use std::path::Path;
use std::sync::Arc;

use clvm_metadata::text::LocalTime;
use clvm_metadata::vg::{Allocation, Flags, Made, PhysicalVolume};
use clvm_metadata::{SECTOR_BYTES, Uuid, VolumeGroup};
use clvm_store::identity::Attached;
use clvm_store::look::Rules;
use clvm_store::{Conf, Device, Looked, look};
use clvm_volume::choice::Choice;
use clvm_volume::{Occasion, Refusal};
use tool::Terminal;

use crate::Open;
use crate::commands::Command;
use crate::options::Given;
use crate::units::Units;

/// What lvm2 this is like: programs look for what it can do.
pub const VERSION: &str = "2.03.17(2) (2022-11-10)";
/// The device of a PV that is not there.
const UNKNOWN: &str = "[unknown]";
/// Bytes of an answer to a question.
const ANSWER_BYTES_MAX: u64 = 256;

/// Why a command ends without its work done: lvm2's exit code, and lines for standard error.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fail {
    /// 3: bad arguments; 5: anything else.
    pub code: i32,
    /// Those that were not said yet.
    pub lines: Vec<String>,
}

/// What comes of a step.
pub type Done<T = ()> = Result<T, Fail>;

impl Fail {
    /// It could not be done.
    pub fn failed(words: impl Into<String>) -> Fail {
        Fail { code: 5, lines: vec![words.into()] }
    }

    /// All was said.
    pub fn said(code: i32) -> Fail {
        Fail { code, lines: Vec::new() }
    }
}

impl From<Refusal> for Fail {
    fn from(refusal: Refusal) -> Fail {
        let words = refusal.to_string();
        // lvm2 ends this one with a full stop when it resizes.
        Fail::failed(if matches!(refusal, Refusal::SameSize(..)) { format!("{words}.") } else { words })
    }
}

impl From<clvm_store::conf::ConfError> for Fail {
    fn from(error: clvm_store::conf::ConfError) -> Fail {
        Fail::failed(error.to_string())
    }
}

impl From<clvm_store::lock::LockError> for Fail {
    fn from(error: clvm_store::lock::LockError) -> Fail {
        Fail::failed(error.to_string())
    }
}

impl From<control::CallError> for Fail {
    fn from(error: control::CallError) -> Fail {
        Fail::failed(error.to_string())
    }
}

/// See the module.
pub struct Session<'s, 't> {
    /// Streams and environment.
    pub t: &'s mut Terminal<'t>,
    /// Which command.
    pub command: &'static Command,
    /// Options and operands.
    pub given: Given,
    /// lvm.conf.
    pub conf: Conf,
    /// How sizes are shown.
    pub units: Units,
    /// Of the machine.
    pub local: LocalTime,
    /// Before each line.
    pub prefix: String,
    /// As it was typed.
    pub line: String,
    /// What is said before anything else.
    intro: Vec<&'static str>,
    /// Of several groups with one name, the one that is changed.
    pub meant: Option<Uuid>,
    /// What `--select` or a tag chose before the lock was taken. The next lock checks it again.
    pub selected: Option<crate::chosen::Selected>,
    /// Groups of other machines, and what was said of them.
    pub foreign: Vec<(String, Fail)>,
    /// What is said once a group is done with.
    outro: Vec<String>,
    /// Groups of which was said that PVs are missing.
    told: Vec<String>,
    /// Where PVs were last that are not there now.
    last_seen: HashMap<Uuid, String>,
    /// How files and kernel devices are opened.
    pub open: &'s Open,
    /// Which devices counted as PVs in the last scan.
    pub rules: Rules,
    /// The attachments at the time of the last scan.
    pub attached: Attached,
    /// The lockspaces of shared groups that this command removed or renamed. They are left once its locks are released.
    pub stale_lockspaces: Vec<String>,
}

impl<'s, 't> Session<'s, 't> {
    /// Reads the settings for a command.
    ///
    /// # Errors
    /// They are none.
    pub fn new(
        command: &'static Command,
        given: Given,
        args: &[String],
        t: &'s mut Terminal<'t>,
        open: &'s Open,
    ) -> Done<Session<'s, 't>> {
        let dir = t.variable("LVM_SYSTEM_DIR").filter(|dir| !dir.is_empty()).map(str::to_owned);
        let over = given.values("config");
        let conf = Conf::read(&t.root, dir.as_deref().map(Path::new), &over).map_err(|error| {
            let usage = format!("Run `{} --help' for more information.", command.name);
            let what = if over.is_empty() {
                "Failed to load config."
            } else {
                "Failed to set overridden configuration entries."
            };
            Fail { code: 3, lines: vec![error.to_string(), what.to_owned(), usage] }
        })?;
        let set = conf.text("global/units");
        let units = Units::parse(given.value("units").unwrap_or(&set));
        let Some(mut units) = units else {
            let usage = format!("Run `{} --help' for more information.", command.name);
            return Err(Fail { code: 3, lines: vec!["Invalid units specification".to_owned(), usage] });
        };
        units.has_suffix = conf.is_on("global/suffix") && !given.has("nosuffix");
        let now = tool::time::now();
        let prefix = conf.text("log/prefix");
        let mut intro = Vec::new();
        if given.has("test") || conf.is_on("global/test") {
            intro.push("TEST MODE: Metadata will NOT be updated and volumes will not be (de)activated.");
        }
        if given.is_yes("driverloaded") == Some(false) && !given.has("readonly") {
            intro.push("WARNING: Activation disabled. No device-mapper interaction will be attempted.");
        }
        Ok(Session {
            t,
            command,
            given,
            conf,
            units,
            local: local(now, &tool::time::iso(now)),
            prefix,
            line: args.join(" "),
            intro,
            meant: None,
            selected: None,
            foreign: Vec::new(),
            outro: Vec::new(),
            told: Vec::new(),
            last_seen: HashMap::new(),
            open,
            rules: Rules::default(),
            attached: Attached::default(),
            stale_lockspaces: Vec::new(),
        })
    }

    /// Says what comes before anything else.
    pub fn begin_talk(&mut self) {
        for words in std::mem::take(&mut self.intro) {
            self.t.complain(&format!("{}{words}\n", self.prefix));
        }
    }

    /// Keeps a warning for the end.
    pub fn warn_later(&mut self, words: &str) {
        if !self.outro.iter().any(|known| known == words) {
            self.outro.push(words.to_owned());
        }
    }

    /// Says what was kept.
    pub fn end_talk(&mut self) {
        self.begin_talk();
        std::mem::take(&mut self.outro).iter().for_each(|words| self.warn(words));
    }

    /// Prints for people, a line at a time. `-qq` leaves that out.
    pub fn say(&mut self, words: &str) {
        self.begin_talk();
        if self.given.count("quiet") < 2 {
            let lines: String = words.split('\n').map(|line| format!("{}{line}\n", self.prefix)).collect();
            self.t.print(&lines);
        }
    }

    /// The same on standard error, always.
    pub fn warn(&mut self, words: &str) {
        self.begin_talk();
        let lines: String = words.split('\n').map(|line| format!("{}{line}\n", self.prefix)).collect();
        self.t.complain(&lines);
    }

    /// Says why something failed, and what is left of it.
    pub fn say_fail(&mut self, fail: Fail) -> Fail {
        let Fail { code, lines } = fail;
        lines.into_iter().for_each(|line| self.warn(&line));
        Fail::said(code)
    }

    /// Bad arguments.
    pub fn usage(&self, words: impl Into<String>) -> Fail {
        let usage = format!("Run `{} --help' for more information.", self.command.name);
        Fail { code: 3, lines: vec![words.into(), usage] }
    }

    /// An argument that its option does not take.
    pub fn bad_argument(&mut self, option: &str, text: &str, why: Option<&str>) -> Fail {
        self.intro.clear();
        let lines = [
            format!("Invalid argument for --{option}: {text}"),
            "Error during parsing of command line.".to_owned(),
        ];
        Fail { code: 3, lines: why.map(str::to_owned).into_iter().chain(lines).collect() }
    }

    /// Arguments that are none for this command.
    pub fn syntax(&mut self) -> Fail {
        self.intro.clear();
        let name = self.command.name;
        self.warn(&format!(
            "No command with matching syntax recognised.  Run '{name} --help' for more information."
        ));
        if self.command.has_one_way() {
            self.warn("Correct command syntax is:");
            let operands = self.command.operands.replace('/', "|");
            self.t.print(&format!("{}{name} {operands}\n\n", self.prefix));
        }
        Fail::said(3)
    }

    /// Asks a question that is answered with `y` or `n`. `--yes` does, and `-qq` says no.
    pub fn is_sure(&mut self, question: &str) -> bool {
        self.begin_talk();
        if self.given.has("yes") || self.given.count("quiet") > 1 {
            return self.given.has("yes");
        }
        self.t.complain(question);
        let mut line = String::new();
        let read = Read::take(&mut *self.t.input, ANSWER_BYTES_MAX).read_line(&mut line);
        if !matches!(read, Ok(1..)) {
            self.t.complain("[n]\n");
        }
        line.trim().eq_ignore_ascii_case("y") || line.trim().eq_ignore_ascii_case("yes")
    }

    /// `--alloc` or `--contiguous`
    pub fn policy(&self) -> Option<Allocation> {
        let contiguous = self.given.is_yes("contiguous");
        let contiguous =
            contiguous.map(|is_so| if is_so { Allocation::Contiguous } else { Allocation::Inherit });
        self.given.value("alloc").and_then(|name| name.parse().ok()).or(contiguous)
    }

    /// Where new extents may go, by the operands that name PVs.
    ///
    /// # Errors
    /// One of them names none of the group.
    pub fn choice(&self, group: &VolumeGroup, pvs: &[&str]) -> Done<Choice> {
        Ok(Choice::parse(group, pvs)?.with_sites(&self.conf.list("allocation/cling_tag_list")))
    }

    /// Nothing is to be changed.
    pub fn is_test(&self) -> bool {
        self.given.has("test") || self.conf.is_on("global/test")
    }

    /// What devices say. A PV that is not there has no name: another disk may have the one that it had.
    pub fn read(&mut self, devices: Vec<Arc<dyn Device>>) -> Looked {
        let mut looked = look::look_with(devices, look::LIMIT, &self.rules);
        self.close_attached(&looked);
        let there: Vec<Uuid> = looked.found.iter().flatten().map(|found| found.label.uuid).collect();
        for found in &mut looked.survey.groups {
            // As in lvm2, a PV that reappears and holds no extents is a full member again.
            let group = &mut found.group;
            let is_back = |pv: &PhysicalVolume| pv.flags.has(&Flags::MISSING) && there.contains(&pv.uuid);
            if group.pvs.iter().any(is_back) {
                let space = clvm_volume::space::Space::of(group);
                let unused = group
                    .pvs
                    .iter_mut()
                    .enumerate()
                    .filter(|(at, pv)| is_back(pv) && space.used_count(*at) == 0);
                unused.for_each(|(_, pv)| pv.flags.set(&Flags::MISSING, false));
            }
        }
        let pvs = looked.survey.groups.iter_mut().flat_map(|found| &mut found.group.pvs);
        for pv in pvs.filter(|pv| pv.flags.has(&Flags::MISSING) && !there.contains(&pv.uuid)) {
            self.last_seen.insert(pv.uuid, std::mem::replace(&mut pv.device, UNKNOWN.to_owned()));
        }
        looked
    }

    /// Has a group that is to be written say where its missing PVs were last, unless another PV of it is there now.
    pub fn note_last_seen(&self, group: &mut VolumeGroup) {
        for at in 0..group.pvs.len() {
            let name = self.last_seen.get(&group.pvs[at].uuid).filter(|_| group.pvs[at].device == UNKNOWN);
            if let Some(name) = name.filter(|name| group.pvs.iter().all(|other| other.device != **name)) {
                group.pvs[at].device.clone_from(name);
            }
        }
    }

    /// Says which devices lack a part of their PVs.
    pub fn tell_smaller(&mut self, looked: &Looked) {
        for pv in looked.survey.groups.iter().flat_map(|found| &found.group.pvs) {
            let Some(device) = looked.place(pv.uuid).and_then(|at| looked.devices.get(at)) else { continue };
            let sectors = device.size_bytes() / SECTOR_BYTES;
            if sectors < pv.dev_size {
                self.warn(&format!(
                    "WARNING: Device {} has size of {sectors} sectors which is smaller than corresponding PV size of {} sectors. Was device resized?",
                    device.name(),
                    pv.dev_size
                ));
            }
        }
    }

    /// Says once which PVs of a group are missing.
    pub fn tell_missing(&mut self, group: &VolumeGroup) {
        if self.told.contains(&group.uuid.to_string()) {
            return;
        }
        self.told.push(group.uuid.to_string());
        let flagged = group.pvs.iter().filter(|pv| pv.flags.has(&Flags::MISSING));
        let (missing, back): (Vec<_>, Vec<_>) = flagged.partition(|pv| pv.device == UNKNOWN);
        for pv in back {
            let (name, device) = (&group.name, &pv.device);
            self.warn(&format!("WARNING: VG {name} was changed while PV {device} was missing. If its data is intact, run: vgextend --restoremissing {name} {device}"));
        }
        missing
            .iter()
            .for_each(|pv| self.warn(&format!("WARNING: Couldn't find device with uuid {}.", pv.uuid)));
        for pv in missing {
            let last = self.last_seen.get(&pv.uuid).unwrap_or(&pv.device);
            let words = format!("is missing PV {} (last written to {last})", pv.uuid);
            self.warn(&format!("WARNING: VG {} {words}.", group.name));
        }
    }

    /// Who writes a text now.
    pub fn made(&self) -> Made {
        let system = rustix::system::uname();
        let text = |text: &std::ffi::CStr| text.to_string_lossy().into_owned();
        let parts =
            [system.sysname(), system.nodename(), system.release(), system.version(), system.machine()];
        let made = Made {
            by: format!("Plinth {}", env!("CARGO_PKG_VERSION")),
            description: format!("Write from {}.", self.line),
            host: text(system.nodename()),
            system: parts.map(text).join(" "),
            ..Made::default()
        };
        made.at(tool::time::now(), self.local)
    }

    /// Makes a change of a group, and prints what there is to know about it.
    ///
    /// # Errors
    /// It is refused.
    pub fn plan<T>(&mut self, change: impl FnOnce(&mut Occasion<'_>) -> Result<T, Refusal>) -> Done<T> {
        let (mut random, host) = (reactor::SystemEntropy, self.made().host);
        let mut occasion = Occasion::new(&mut random, tool::time::now(), &host);
        let next = change(&mut occasion);
        let notices = std::mem::take(&mut occasion.notices);
        notices.iter().for_each(|notice| self.say(notice));
        Ok(next?)
    }
}

/// How the machine's clocks differ from UTC, from a moment and how they show it.
fn local(now: u64, shown: &str) -> LocalTime {
    let offsets = (-56..=56).map(|quarters| LocalTime { offset_seconds: quarters * 900 });
    offsets.into_iter().find(|local| local.short(now).starts_with(shown)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_on_the_wall() {
        let now = 1_797_863_855;
        for offset_seconds in [0, 3600, -12600] {
            let local_time = LocalTime { offset_seconds };
            let shown = local_time.short(now);
            assert_eq!(local(now, &shown[..19]), local_time);
        }
    }
}
