//! Parses the objects that instances and servers track (`vrrp_script`, `track_file`, `vrrp_track_process`), and the lists that
//! refer to them.

use std::collections::BTreeMap;

use super::keywords::KeywordAction::Set;
use super::keywords::{KeywordArgs, KeywordTable};
use crate::conf::diagnostics::{Error, Notices, Result, SourceLocation, hint};
use crate::conf::value::{self, COUNT_MAX};
use crate::model::desired::Script;
use crate::model::vrrp::{
    ArgumentMatch, Track, Tracked, TrackedFile, TrackedProcess, TrackedScript, VrrpConfig,
};

/// The maximum weight of a tracked object. Weights are added to an instance's priority.
const WEIGHT_MAX: i32 = 254;

/// The definitions of all objects that can be tracked.
#[derive(Default)]
pub(super) struct TrackerDefinitions {
    /// Each definition's weight, and whether it has `reverse`.
    weights: BTreeMap<Tracked, (i32, bool)>,
    locations: BTreeMap<Tracked, SourceLocation>,
    /// The scripts that cannot run, each with its error. The error is reported only if something tracks the script.
    unusable: BTreeMap<Tracked, Error>,
    pub scripts: BTreeMap<String, TrackedScript>,
    pub files: BTreeMap<String, TrackedFile>,
    pub processes: BTreeMap<String, TrackedProcess>,
}

pub(super) struct TrackerDraft<T> {
    definition: T,
    weight: (i32, Option<bool>),
    user: Option<(Option<String>, Option<String>)>,
}

pub(super) const SCRIPT: KeywordTable<TrackerDraft<TrackedScript>> = KeywordTable {
    name: "vrrp_script",
    parts: &[&[
        ("script", Set(|d, a| command(a).map(|script| d.definition.script = script))),
        ("interval", Set(|d, a| a.seconds(1).map(|ms| d.definition.interval_ms = ms))),
        (
            "timeout",
            Set(|d, a| a.seconds(0).map(|ms| d.definition.timeout_ms = Some(ms).filter(|ms| *ms > 0))),
        ),
        ("weight", Set(|d, a| a.weight(WEIGHT_MAX - 1).map(|weight| d.weight = weight))),
        ("rise", Set(|d, a| a.number(1..=COUNT_MAX).map(|n| d.definition.rise = n))),
        ("fall", Set(|d, a| a.number(1..=COUNT_MAX).map(|n| d.definition.fall = n))),
        ("user", Set(|d, a| a.user().map(|user| d.user = Some(user)))),
        ("init_fail", Set(|d, a| a.parse_bool().map(|on| d.definition.starts_failed = on))),
    ]],
};

/// Parses the value of `script` or `misc_path`.
pub(super) fn command(args: &mut KeywordArgs<'_>) -> Result<Script> {
    let script = args.command()?;
    match args.optional() {
        Some(_) => {
            Err(args.error("quote the program together with its arguments, or it would run without them"))
        }
        None => Ok(script),
    }
}

pub(super) const FILE: KeywordTable<TrackerDraft<TrackedFile>> = KeywordTable {
    name: "track_file",
    parts: &[&[
        ("file", Set(|d, a| a.text().map(|path| d.definition.path = path))),
        ("weight", Set(|d, a| a.weight(i32::MAX).map(|weight| d.weight = weight))),
        (
            "init_file",
            Set(|d, a| {
                d.definition.initial =
                    Some(a.maybe(|text| value::number(text, i32::MIN..=i32::MAX).ok()).unwrap_or(0).into());
                d.definition.overwrites = a.one_of(&["overwrite"]).is_some();
                Ok(())
            }),
        ),
    ]],
};

pub(super) const PROCESS: KeywordTable<TrackerDraft<TrackedProcess>> = KeywordTable {
    name: "vrrp_track_process",
    parts: &[&[
        (
            "process",
            Set(|d, a| {
                d.definition.args =
                    [a.text()?].into_iter().chain(std::iter::from_fn(|| a.optional())).collect();
                Ok(())
            }),
        ),
        (
            "param_match",
            Set(|d, a| {
                let kinds = [("initial", ArgumentMatch::Initial), ("partial", ArgumentMatch::Partial)];
                d.definition.arguments =
                    Some(if a.has_more() { a.choice(&kinds)? } else { ArgumentMatch::Exact });
                Ok(())
            }),
        ),
        ("weight", Set(|d, a| a.weight(WEIGHT_MAX).map(|weight| d.weight = weight))),
        ("quorum", Set(|d, a| a.number(1..=65_535).map(|n| d.definition.quorum = n))),
        ("quorum_max", Set(|d, a| a.number(0..=65_535).map(|n| d.definition.quorum_max = n))),
        ("fork_delay", Set(|d, a| a.seconds(0).map(|ms| d.definition.up_delay_ms = ms))),
        ("terminate_delay", Set(|d, a| a.seconds(0).map(|ms| d.definition.down_delay_ms = ms))),
        (
            "delay",
            Set(|d, a| {
                a.seconds(0).map(|ms| (d.definition.up_delay_ms, d.definition.down_delay_ms) = (ms, ms))
            }),
        ),
        ("full_command", Set(|d, a| a.parse_bool().map(|on| d.definition.full_command = on))),
    ]],
};

impl TrackerDefinitions {
    fn parse_definition<T>(
        &mut self,
        args: &mut KeywordArgs<'_>,
        kind: fn(String) -> Tracked,
        table: &KeywordTable<TrackerDraft<T>>,
        definition: T,
    ) -> Result<(String, TrackerDraft<T>)> {
        let name = args.text()?;
        let object = kind(name.clone());
        if self.weights.contains_key(&object) {
            return Err(args.error(format!("{object} is already defined")));
        }

        let mut draft = TrackerDraft {
            definition,
            weight: (matches!(object, Tracked::File(_)).into(), None),
            user: None,
        };

        args.block(table, &mut draft)?;
        self.locations.insert(object.clone(), args.location());
        self.weights.insert(object, (draft.weight.0, draft.weight.1.unwrap_or(false)));

        Ok((name, draft))
    }

    pub fn script(&mut self, args: &mut KeywordArgs<'_>) -> Result {
        let (name, TrackerDraft { mut definition, user, .. }) =
            self.parse_definition(args, Tracked::Script, &SCRIPT, TrackedScript::new(Script::default()))?;
        if definition.script.args.is_empty() {
            return Err(args.error("script is missing"));
        }

        if let Some(user_and_group) = user {
            (definition.script.user, definition.script.group) = user_and_group;
        }

        if let Err(error) = args.validate_script(&definition.script) {
            self.unusable.insert(Tracked::Script(name.clone()), error);
        }

        self.scripts.insert(name, definition);
        Ok(())
    }

    pub fn file(&mut self, args: &mut KeywordArgs<'_>) -> Result {
        let (name, TrackerDraft { definition, .. }) =
            self.parse_definition(args, Tracked::File, &FILE, TrackedFile::default())?;
        if !definition.path.starts_with('/') {
            return Err(args.error("requires a file with an absolute path"));
        }

        self.files.insert(name, definition);
        Ok(())
    }

    pub fn process(&mut self, args: &mut KeywordArgs<'_>) -> Result {
        let (name, TrackerDraft { mut definition, .. }) =
            self.parse_definition(args, Tracked::Process, &PROCESS, TrackedProcess::new(Vec::new()))?;

        // `quorum_max 0` means that no such process may run.
        definition.quorum =
            if definition.quorum_max == 0 && definition.quorum == 1 { 0 } else { definition.quorum };

        if definition.args.is_empty() || definition.quorum > definition.quorum_max {
            return Err(args.error("requires a process, and a quorum that does not exceed quorum_max"));
        }

        if definition.args.len() > 1 {
            definition.arguments.get_or_insert(ArgumentMatch::Exact);
        }

        definition.full_command |= definition.arguments.is_some();
        self.processes.insert(name, definition);
        Ok(())
    }

    /// Resolves a reference to a definition. If the reference has no weight, the definition's weight applies.
    pub fn resolve(&self, reference: &TrackerReference) -> Result<Track> {
        if let Some(error) = self.unusable.get(&reference.object) {
            return Err(error.clone());
        }

        let kind = std::mem::discriminant(&reference.object);
        let name = name_of(&reference.object);
        let (weight, is_reversed) = match self.weights.get(&reference.object) {
            Some(weight) => *weight,
            None if matches!(reference.object, Tracked::Interface(_)) => (0, false),
            None => {
                let known =
                    self.weights.keys().filter(|other| std::mem::discriminant(*other) == kind).map(name_of);
                return Err(reference.location.error(format!(
                    "{} is not defined{}",
                    reference.object,
                    hint(name, known)
                )));
            }
        };

        let (weight, reverse) = reference.weight.unwrap_or((weight, None));
        Ok(Track { object: reference.object.clone(), weight, is_reversed: reverse.unwrap_or(is_reversed) })
    }

    /// Moves the definitions that `config`'s instances and groups track into `config`. Reports the scripts and processes that nothing
    /// tracks.
    pub fn move_into(mut self, config: &mut VrrpConfig, notices: &mut Notices) {
        let tracks = config
            .instances
            .iter()
            .flat_map(|owner| &owner.tracks)
            .chain(config.groups.iter().flat_map(|owner| &owner.tracks));

        for track in tracks {
            self.locations.remove(&track.object);
            match &track.object {
                Tracked::Interface(_) => {}
                Tracked::Script(name) => config.scripts.extend(self.scripts.remove_entry(name)),
                Tracked::File(name) => config.files.extend(self.files.remove_entry(name)),
                Tracked::Process(name) => config.processes.extend(self.processes.remove_entry(name)),
            }
        }

        for (object, location) in
            self.locations.iter().filter(|(object, _)| !matches!(object, Tracked::File(_)))
        {
            notices.record(location, format!("{object} is unused: no instance or group tracks it"));
        }
    }
}

fn name_of(object: &Tracked) -> &str {
    let (Tracked::Interface(name) | Tracked::Script(name) | Tracked::File(name) | Tracked::Process(name)) =
        object;
    name
}

/// An entry of `track_script` or a similar list.
pub(super) struct TrackerReference {
    pub object: Tracked,
    pub weight: Option<(i32, Option<bool>)>,
    pub location: SourceLocation,
}

/// Reads `track_interface`, `track_script`, `track_file` or `track_process`.
pub(super) fn list(into: &mut Vec<TrackerReference>, args: &mut KeywordArgs<'_>) -> Result {
    args.list(|entry| {
        let object = match &*entry.keyword.raw {
            "track_interface" => Tracked::Interface(entry.parse(value::interface)?),
            "track_script" => Tracked::Script(entry.text()?),
            "track_file" => Tracked::File(entry.text()?),
            _ => Tracked::Process(entry.text()?),
        };

        let location = entry.last_value_location();
        let weight = entry.one_of(&["weight"]).map(|_| entry.weight(WEIGHT_MAX)).transpose()?;
        into.push(TrackerReference { object, weight, location });
        Ok(())
    })
}
