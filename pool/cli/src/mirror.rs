//! `plinth mirror`.

mod arguments;
mod tasks;

use std::ffi::OsString;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use arguments::{Command, IncomingOptions, OutgoingOptions, incoming};
use base::Entropy;
use pool_catalog::api::{
    Edit, Follower, GroupEdit, MapOptions, MirrorView, NewSnapshot, NewVolume, Outcome, SnapshotName,
    SyncMode, SyncRequest, typed,
};
use pool_catalog::mirrors::{Mirror, MirrorEdit, MirrorRole, MirrorUrl, OutgoingSettings, new_key};
use pool_catalog::{ErrorKind, PoolResult, SIZE_STEP_BYTES, Secret};
use reactor::SystemEntropy;
pub use tasks::run_task;
use tool::time::interval_text;
use tool::{Terminal, size};

use crate::operands::{ObjectPath, within};
use crate::session::{self, PROBLEM_EXIT_CODE, Session, fields, joined};

/// A command stops waiting for a transfer that has failed without progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(5);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);
const STILL_MAPPED: &str =
    "the changes so far were copied, but the volumes are still mapped at the other site; unmap them there";

/// Runs the command and returns its exit code.
pub fn main(args: &[OsString]) -> i32 {
    Terminal::run("plinth mirror", args, |args, t| session::run(args, t, execute))
}

fn execute(command: Command, session: &mut Session<'_, '_>) -> Result<()> {
    if session.client.is_remote()
        && !matches!(command, Command::List { .. } | Command::Show { .. } | Command::Remove { .. })
    {
        return Err(pool_api::requires_storage_node().into());
    }
    match command {
        Command::List { pool } => list(session, pool.as_deref()),
        Command::Show { mirror } => Site(session, mirror).show(),
        Command::Accept { mirror, options, new_key } => {
            tool::private_output()?;

            let mut site = Site(session, mirror);
            let key = site.accept(options, new_key)?;
            if let Some(error) = site.view()?.error {
                session.warn(&error.message);
                session.exit_code = PROBLEM_EXIT_CODE;
            }

            session.show(&serde_json::json!({ "key": key }), |_| key.0.clone())
        }
        Command::Create { volumes, group, name, to, options } => {
            let first = group.as_ref().or(volumes.first()).context("expected a volume or --group")?;
            let mirror =
                ObjectPath { name: name.unwrap_or_else(|| first.name.clone()), pool: first.pool.clone() };

            let group = group.as_ref().map(|group| group.name.as_str());
            let volumes = Vec::from_iter(volumes.iter().map(ToString::to_string));
            let volumes = crate::group::volumes_of(&session.client, &mirror.pool, &volumes, group)?;

            let mut site = Site(session, mirror);
            site.configure(volumes, to, &options)?;
            if let Some(group) = group {
                site.apply(Edit::Group(
                    group.to_owned(),
                    GroupEdit::Follow(Follower::Mirror(site.1.name.clone())),
                ))?;
            }
            site.show()
        }
        Command::Remove { mirror, volumes } => {
            let volumes = crate::group::volumes_of(&session.client, &mirror.pool, &volumes, None)?;
            let question = format!(
                "Stop mirroring {}? Adding a volume again needs a full copy of it.",
                joined(&volumes)
            );

            let mut site = Site(session, mirror);
            let edit = site.edit(MirrorEdit::Remove(volumes));
            site.0.confirmed_edit(&site.1.pool, edit, &question)?;
            site.show()
        }
        Command::Add { mirror, volumes } => {
            let added =
                volumes.iter().map(|volume| within(&mirror.pool, volume)).collect::<PoolResult<Vec<_>>>()?;
            let mut site = Site(session, mirror);
            let mut volumes = site.view()?.volumes;
            volumes.extend(added);

            site.create(Vec::from_iter(volumes), None, &OutgoingOptions::default())
        }
        Command::Sync { mirror, restart, verify } => {
            let mut site = Site(session, mirror);
            let mode = match (restart, verify) {
                (true, _) => SyncMode::Restart,
                (false, true) => SyncMode::Verify,
                (false, false) => SyncMode::Resume,
            };

            site.sync(mode).and_then(|()| site.show())
        }
        Command::Test { mirror, host, suffix } => Site(session, mirror).test(&host, &suffix),
        Command::Promote { mirror, host, force } => Site(session, mirror).promote(&host, force),
        Command::Failback { mirror, from, options } => {
            let mut site = Site(session, mirror);
            if site.fail_back(from, &options)? == MirrorRole::FailingBack {
                site.0.warn(&format!("{STILL_MAPPED}, and run this command again"));
                site.0.exit_code = PROBLEM_EXIT_CODE;
            }

            site.show()
        }
        Command::Delete { mirror } => Site(session, mirror).delete(),
    }
}

fn age(view: &MirrorView) -> String {
    let unit = [86_400, 3600, 60].into_iter().find(|unit| view.age_seconds >= 2 * unit).unwrap_or(1);
    view.last_copy
        .as_ref()
        .map_or("none".to_owned(), |_| format!("{} old", interval_text(view.age_seconds / unit * unit)))
}

fn list(session: &mut Session<'_, '_>, pool: Option<&str>) -> Result<()> {
    let all: Vec<MirrorView> = session.fetch(pool, typed::Mirrors)?;
    session.list(&all, ["MIRROR", "ROLE", "LAST COPY", "ADDRESS", "VOLUMES"], |view| {
        [
            format!("{}/{}", view.pool, view.name),
            view.role.to_string(),
            age(view),
            view.address.clone(),
            joined(&view.volumes),
        ]
    })?;

    for (pool, problem) in all.iter().filter_map(|view| Some((&view.pool, view.problem.as_ref()?))) {
        session.warn(&format!("{pool}: {problem}"));
        session.exit_code = PROBLEM_EXIT_CODE;
    }
    Ok(())
}

fn describe(view: &MirrorView) -> String {
    let every = interval_text(view.every_seconds);
    fields([
        ("Mirror", format!("{}/{}", view.pool, view.name)),
        ("Role", view.role.to_string()),
        ("Volumes", joined(&view.volumes)),
        (if view.keep.is_some() { "Listens on" } else { "Other site" }, view.address.clone()),
        view.keep.map_or(("Interval", every.clone()), |keep| {
            ("Retains", format!("the last copy, and {keep} that are at least {every} apart"))
        }),
        (
            "Bandwidth",
            joined(
                Some(view.bytes_per_second).filter(|limit| *limit > 0).map(|limit| size::text(limit) + "/s"),
            ),
        ),
        ("Last copy", joined(view.last_copy.iter().chain([&age(view)]))),
        ("Target age", interval_text(view.max_age_seconds)),
        (
            "Transfer",
            joined(
                view.transfer
                    .map(|now| format!("at {} of {}", size::text(now.position), size::text(now.size_bytes))),
            ),
        ),
        (
            "Last transfer",
            joined(
                view.last_transfer
                    .map(|last| format!("{} in {:.1} s", size::text(last.network_bytes), last.seconds)),
            ),
        ),
        ("Last error", joined(view.error.iter().filter(|error| error.kind == ErrorKind::Unavailable))),
        ("Problem", joined(&view.problem)),
    ])
}

/// This site's side of one mirror.
struct Site<'s, 'a, 't>(&'s mut Session<'a, 't>, ObjectPath);

impl Site<'_, '_, '_> {
    fn record(&self) -> PoolResult<Option<Mirror>> {
        self.0.client.send(&self.1.pool, typed::MirrorRecord(self.1.name.clone()))
    }

    fn view(&self) -> PoolResult<MirrorView> {
        let found = self
            .0
            .client
            .list(Some(&self.1.pool), typed::Mirrors)?
            .into_iter()
            .find(|view| view.name == self.1.name);
        found.ok_or_else(|| {
            ErrorKind::NotFound.error(format!("mirror {} does not exist; see `plinth mirror list`", self.1))
        })
    }

    fn show(&mut self) -> Result<()> {
        self.0.show(&self.view()?, describe)
    }

    fn check(&self, edit: Edit) -> PoolResult<Outcome> {
        self.0.client.send(&self.1.pool, typed::Check(edit))
    }

    fn apply(&self, edit: Edit) -> PoolResult {
        self.0.client.edit(&self.1.pool, edit).map(drop)
    }

    fn edit(&self, edit: MirrorEdit) -> Edit {
        Edit::Mirror(self.1.name.clone(), edit)
    }

    fn delete(&mut self) -> Result<()> {
        let question =
            format!("A new mirror or a failback would need a full copy. Delete mirror {}?", self.1);
        let outcome = self.0.confirmed_edit(&self.1.pool, self.edit(MirrorEdit::Delete), &question)?;

        self.0.deleted(&outcome, &format!("mirror {}", self.1))
    }

    /// Returns the key.
    fn accept(&mut self, options: IncomingOptions, replaces_key: bool) -> Result<Secret> {
        let old = self.record()?;
        let settings = options.settings(incoming(old.as_ref()));
        let retains_less = incoming(old.as_ref()).is_some_and(|old| {
            settings.keep < old.keep || settings.keep_every_seconds < old.keep_every_seconds
        });
        let key = old.filter(|_| !replaces_key).map_or_else(|| new_key(&mut SystemEntropy), |old| old.key);
        let edit = self.edit(MirrorEdit::Accept(key.clone(), settings));

        self.check(edit.clone())?;
        if retains_less {
            self.0.confirm("The retained copies will be deleted sooner. Continue?")?;
        }

        self.apply(edit)?;
        Ok(key)
    }

    fn create(
        &mut self,
        volumes: Vec<String>,
        to: Option<MirrorUrl>,
        options: &OutgoingOptions,
    ) -> Result<()> {
        self.configure(volumes, to, options)?;
        self.show()
    }

    fn configure(
        &mut self,
        volumes: Vec<String>,
        to: Option<MirrorUrl>,
        options: &OutgoingOptions,
    ) -> Result<()> {
        let old = self.record()?;
        let has_url = to.is_some();
        let (key, settings) = options.settings(to, "--to", old.as_ref())?;
        let is_added = |volume: &&String| old.as_ref().is_some_and(|old| !old.volumes.contains(*volume));
        let added = Vec::from_iter(volumes.iter().filter(is_added).cloned());
        let edit = self.edit(MirrorEdit::Create(key.clone(), settings.clone(), volumes));

        self.check(edit.clone())?;

        let pool = &self.1.pool;
        if has_url && self.0.client.send(pool, typed::Pool)?.encryption.is_some() {
            ensure!(
                pool_api::mirror::confirm_encryption(&mut pool_api::mirror_socket::connect(
                    &settings, &key
                )?)?,
                "pool {pool} is encrypted, but the receiving pool is not; create that one with --encrypt"
            );
        }

        // A volume that the destination refuses would stop all further copies.
        if !added.is_empty() {
            pool_api::mirror::check_new_volumes(
                &mut pool_api::mirror_socket::connect(&settings, &key)?,
                added,
            )?;
        }

        if has_url || old.as_ref().is_some_and(|old| old.key != key) {
            let copies = other_site(&settings, &key)?.1;
            if copies.is_empty() && old.as_ref().is_some_and(|old| old.key != key) {
                self.0.confirm(&format!("Mirror {} exists, and a second one needs another name. Replace its destination with an empty one?", self.1))?;
            }

            ensure!(
                copies.is_empty() || old.is_some(),
                "the other site already holds a copy for this key; fetch it with `plinth mirror failback`, or accept a new mirror there"
            );
        }

        Ok(self.apply(edit)?)
    }

    fn sync(&mut self, mode: SyncMode) -> Result<()> {
        let request = SyncRequest { mirror: self.1.name.clone(), ticket: SystemEntropy.next_u64(), mode };
        let progress = self.0.progress("copy the volumes");
        let started = Instant::now();
        let mut last_progress = started;
        let mut has_warned = false;

        while !self.0.client.send(&self.1.pool, typed::SyncMirror(request.clone()))? {
            let MirrorView { transfer, error, .. } = self.view()?;
            let transfer = transfer.unwrap_or_default();
            progress.set(transfer.position, transfer.size_bytes);

            match error {
                Some(error) if last_progress.elapsed() > STALL_TIMEOUT => {
                    bail!(error.kind.error(format!("{error}; the mirror keeps trying")))
                }
                Some(error)
                    if error.kind == ErrorKind::Unavailable && !std::mem::replace(&mut has_warned, true) =>
                {
                    self.0.warn(&format!("{error}; retrying"));
                }
                Some(_) => {}
                None => last_progress = Instant::now(),
            }

            // Most incremental transfers are shorter than the longest interval.
            std::thread::sleep((started.elapsed() / 8).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
        }

        progress.done();
        Ok(())
    }

    /// Checks that a volume with this name could be created for these hosts.
    fn check_new_volume(&self, name: String, hosts: &[String]) -> PoolResult<Outcome> {
        self.check(Edit::CreateVolume(NewVolume {
            name,
            hosts: hosts.to_vec(),
            size_bytes: Some(SIZE_STEP_BYTES),
            ..NewVolume::default()
        }))
    }

    fn test(&mut self, hosts: &[String], suffix: &str) -> Result<()> {
        // A change to the mirror must not keep the temporary snapshots from being deleted.
        self.0.client = self.0.client.expecting(Vec::new());

        let view = self.view()?;
        let client = self.0.client.clone();
        let pool = self.1.pool.clone();
        ensure!(
            view.role.is_receiving(),
            "mirror {} receives nothing at this site; see `plinth volume clone`",
            self.1
        );
        ensure!(view.last_copy.is_some(), "mirror {} has no complete copy yet", self.1);

        let clone = |volume: &String| client.send(&pool, typed::Volume(format!("{volume}{suffix}")));
        for volume in &view.volumes {
            ensure!(
                clone(volume).is_err(),
                "volume {volume}{suffix} already exists; delete it, or use --suffix"
            );
            self.check_new_volume(format!("{volume}{suffix}"), hosts)?;
        }

        // The next copy may replace the latest one before all volumes are cloned.
        let name = format!("test-{:08x}", SystemEntropy.next_u64() as u32);
        self.apply(Edit::CreateSnapshot(NewSnapshot {
            name: name.clone(),
            volumes: view.volumes.iter().cloned().collect(),
        }))?;

        let created = view.volumes.iter().try_for_each(|volume| {
            let (name, source) = (format!("{volume}{suffix}"), Some(format!("{volume}@{name}")));
            self.apply(Edit::CreateVolume(NewVolume {
                name,
                source,
                hosts: hosts.to_vec(),
                ..NewVolume::default()
            }))
        });

        let delete = |volume: &String| {
            self.apply(Edit::DeleteSnapshot(SnapshotName { volume: volume.clone(), name: name.clone() }))
        };
        // The snapshots are deleted even if a clone has failed.
        let deleted = view.volumes.iter().try_for_each(delete);
        created.and(deleted)?;

        self.0.list(
            &view.volumes.iter().map(clone).collect::<PoolResult<Vec<_>>>()?,
            ["CLONE", "LUN", "TARGET"],
            |clone| [format!("{pool}/{}", clone.name), clone.lun.to_string(), clone.target.clone()],
        )
    }

    fn promote(&mut self, hosts: &[String], force: bool) -> Result<()> {
        let view = self.view()?;
        ensure!(
            view.role != MirrorRole::Source,
            "this site is the source of mirror {}; run this command at its destination",
            self.1
        );

        self.check_new_volume(format!("{:x}", SystemEntropy.next_u64()), hosts)?;
        let question = match view.role {
            MirrorRole::FailingBack => "The volumes keep what the failback has fetched so far, and before-failback-* has their earlier contents. Have the other site's hosts stopped?".to_owned(),
            MirrorRole::HandingBack => "The other site is failing back, and may have finished. Is it powered off or destroyed?".to_owned(),
            _ => format!("The last copy is {}, and later writes at the other site are missing here. Have its hosts stopped?", age(&view)),
        };

        let edit = self.edit(if force { MirrorEdit::ForcePromote } else { MirrorEdit::Promote });
        self.0.confirmed_edit(&self.1.pool, edit, &question)?;

        if !hosts.is_empty() {
            // The promotion has changed the mirror's version.
            let client = self.0.client.expecting(Vec::new());
            for volume in view.volumes {
                client.edit(&self.1.pool, Edit::Map(volume, hosts.to_vec(), MapOptions::default()))?;
            }
        }
        self.show()
    }

    /// Returns this site's role afterwards.
    fn fail_back(&mut self, from: Option<MirrorUrl>, options: &OutgoingOptions) -> Result<MirrorRole> {
        let old = self.record()?;
        let (key, settings) = options.settings(from, "--from", old.as_ref())?;
        let (role, copies) = other_site(&settings, &key)?;
        role.check_sending()?;

        let Some(newest) = copies.last() else { bail!("the other site has no complete copy") };
        let edit = self.edit(MirrorEdit::FailBack(key, settings));

        if let Some(old) = old.filter(|old| old.role == MirrorRole::Source) {
            ensure!(
                role == MirrorRole::Promoted
                    || old.copies().all(|copy| copy.name != *newest) && self.record()?.as_ref() == Some(&old),
                "the failback has already finished"
            );

            self.check(edit.clone())?;
            self.0.confirm(&format!("Replace {} with the other site's data? Snapshots named before-failback-* keep the current contents.", joined(&old.volumes)))?;
        }

        self.apply(edit)?;
        self.sync(SyncMode::HandOver)?;

        Ok(self.view()?.role)
    }
}

fn other_site(settings: &OutgoingSettings, key: &Secret) -> PoolResult<(MirrorRole, Vec<String>)> {
    pool_api::mirror::status(&mut pool_api::mirror_socket::connect(settings, key)?)
}
