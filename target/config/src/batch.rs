//! Batches: many requests that form one change, as `tgt-admin` sends them.
//!
//! A batch consists of groups, each of which succeeds or fails as a whole. The successful groups are persisted with one write and
//! take effect atomically, so no login sees a half-changed target. A failed group is retried after the others, because they may
//! have freed what it needs, such as a target ID or a disk that moves to another target.
//!
//! A batch names the configuration revision that it was planned against. If a target has changed since then, requests for that
//! target are refused, because a stale plan must not undo changes that it did not know about.

use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::ControlState;
use super::backend::Backend;
use super::change::PersistFn;
use super::error::{MgmtError, TgtError};
use crate::mgmt::{MgmtRequest, MgmtResponse, Mode, Op, verb};

/// Maximum number of passes over a batch's groups. Failed groups are retried only if another group succeeded in the last pass.
const ROUNDS_MAX: usize = 8;

/// Groups of requests that are applied as one change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Batch {
    /// The revision that the batch was planned against.
    #[serde(rename = "seen")]
    pub base_revision: u64,
    /// The targets that targets.conf lists. They now belong to that file, and are deleted when it no longer lists them.
    pub listed: Vec<String>,
    /// Whether to end the sessions whose initiators may no longer log in to their target.
    pub force: bool,
    /// The requests, in groups that each succeed or fail as a whole.
    pub groups: Vec<Vec<MgmtRequest>>,
}

/// The result of a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchResult {
    /// The revision before the batch.
    #[serde(rename = "met")]
    pub previous_revision: u64,
    /// The revision after the batch.
    pub revision: u64,
    /// For each group, why it failed, or `None` if it succeeded.
    pub failed: Vec<Option<FailedGroup>>,
    /// Sessions whose initiators may no longer log in.
    pub excluded: Vec<ExcludedSession>,
    /// Warnings from the requests that succeeded.
    #[serde(rename = "remarks")]
    pub warnings: Vec<String>,
}

/// A failed group. None of its requests took effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedGroup {
    /// The index of the refused request, from 0.
    pub request: usize,
    /// tgt's error number.
    pub code: u32,
    /// The reason.
    pub detail: String,
}

/// A session whose initiator may no longer log in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExcludedSession {
    /// The target's name.
    pub target: String,
    /// The initiator's name.
    pub initiator: String,
    /// The initiator's address.
    pub address: Option<IpAddr>,
}

pub(super) fn is_batch(request: &MgmtRequest) -> bool {
    request.payload.split(' ').next() == Some(verb::BATCH)
}

impl Batch {
    /// Wraps the batch in a management request.
    pub fn request(&self) -> serde_json::Result<MgmtRequest> {
        let payload = format!("{} {}", verb::BATCH, serde_json::to_string(self)?);
        Ok(MgmtRequest { payload, ..MgmtRequest::new(Mode::Plinth, Op::Plinth) })
    }
}

impl ControlState {
    pub(super) fn batch_request(
        &mut self,
        request: &MgmtRequest,
        backend: &mut dyn Backend,
        persist: PersistFn<'_>,
    ) -> MgmtResponse {
        let text = request.payload.strip_prefix(verb::BATCH).unwrap_or_default();
        let batch: Batch =
            serde_json::from_str(text).map_err(|e| MgmtError::invalid(format!("invalid batch: {e}")))?;
        let done = self.batch(&batch, backend, persist)?;

        serde_json::to_string(&done).map_err(|e| MgmtError::new(TgtError::Unknown, e.to_string()))
    }

    /// Applies a batch. An error means that it could not be persisted, and that none of it took effect.
    pub fn batch(
        &mut self,
        batch: &Batch,
        backend: &mut dyn Backend,
        persist: PersistFn<'_>,
    ) -> Result<BatchResult, MgmtError> {
        let previous_revision = self.revision;
        let before = self.publisher.clone();
        self.transaction.base_revision = Some(batch.base_revision);

        let done = self.change(backend, persist, |control, backend| {
            let done = control.apply_groups(&batch.groups, backend);
            control.mark_from_file(&batch.listed);
            Ok(done)
        });

        self.transaction.base_revision = None;
        let (failed, warnings) = done?;
        let forced = if batch.force { &batch.listed[..] } else { &[] };
        let sessions = self.publisher.excluded_sessions(&before, forced, backend);
        let excluded = sessions.iter().map(|(target, session)| ExcludedSession {
            target: target.name.clone(),
            initiator: session.initiator.clone(),
            address: session.connections.first().map(|c| c.address.to_canonical()),
        });

        let excluded = excluded.collect();
        for (target, session) in sessions.iter().filter(|_| batch.force) {
            backend.drop_sessions(target.tid, Some(session.sid));
        }

        Ok(BatchResult { previous_revision, revision: self.revision, failed, excluded, warnings })
    }

    /// Applies the groups. Returns why each failed group failed, and the warnings of the others.
    fn apply_groups(
        &mut self,
        groups: &[Vec<MgmtRequest>],
        backend: &mut dyn Backend,
    ) -> (Vec<Option<FailedGroup>>, Vec<String>) {
        let mut failed: Vec<Option<FailedGroup>> = vec![None; groups.len()];
        let mut warnings = Vec::new();
        let mut pending: Vec<(usize, &Vec<MgmtRequest>)> = groups.iter().enumerate().collect();

        for _ in 0..ROUNDS_MAX {
            let tried = pending.len();
            pending.retain(|(at, group)| {
                let result = self.apply_group(group, backend);
                let failed = failed.get_mut(*at);

                match result {
                    Ok(texts) => {
                        warnings.extend(texts);
                        if let Some(slot) = failed {
                            *slot = None;
                        }
                        false
                    }
                    Err(failure) => {
                        if let Some(slot) = failed {
                            *slot = Some(failure.clone());
                        }
                        true
                    }
                }
            });

            if pending.is_empty() || pending.len() == tried {
                break;
            }
        }

        (failed, warnings)
    }

    fn apply_group(
        &mut self,
        requests: &[MgmtRequest],
        backend: &mut dyn Backend,
    ) -> Result<Vec<String>, FailedGroup> {
        let mut current_index = 0;
        let mut texts = Vec::new();
        let done = self.with_savepoint(backend, |control, backend| {
            for (at, request) in requests.iter().enumerate() {
                current_index = at;
                let mode = Mode::from_wire(request.mode).filter(|m| *m != Mode::Plinth);
                let op =
                    Op::from_wire(request.op).filter(|o| !matches!(o, Op::Show | Op::Stats | Op::Plinth));
                let (Some(mode), Some(op)) = (mode, op) else {
                    return Err(MgmtError::invalid(
                        "a batch may only contain requests that change the configuration",
                    ));
                };

                control.check_driver(request, Some(mode))?;
                texts.push(control.dispatch(mode, op, request, backend)?);
            }
            Ok(())
        });

        texts.retain(|text| !text.is_empty());
        let failed = |refusal: MgmtError| FailedGroup {
            request: current_index,
            code: refusal.error.code(),
            detail: refusal.detail,
        };

        done.map(|()| texts).map_err(failed)
    }

    /// Marks the named targets as belonging to targets.conf.
    fn mark_from_file(&mut self, names: &[String]) {
        let names: std::collections::BTreeSet<&str> = names.iter().map(String::as_str).collect();
        let new = |t: &&mut Arc<super::Target>| {
            !t.from_file && t.service.is_none() && names.contains(t.name.as_str())
        };
        for target in self.conf.targets.values_mut().filter(new) {
            Arc::make_mut(target).from_file = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::backend::{ConnectionView, SessionView, TargetSnapshot, Tid};
    use super::super::fake_backend::FakeBackend;
    use super::*;

    struct Daemon {
        control: ControlState,
        backend: FakeBackend,
    }

    fn r(mode: Mode, op: Op, tid: Tid, payload: &str) -> MgmtRequest {
        MgmtRequest { tid, lun: 1, payload: payload.into(), ..MgmtRequest::new(mode, op) }
    }

    fn create_target_requests(tid: Tid, name: &str, path: &str) -> Vec<MgmtRequest> {
        vec![
            r(Mode::Target, Op::New, tid, &format!("targetname={name}")),
            r(Mode::Device, Op::New, tid, &format!("path={path}")),
            r(Mode::Target, Op::Bind, tid, "initiator-address=ALL"),
        ]
    }

    impl Daemon {
        fn new(groups: &[Vec<MgmtRequest>]) -> Self {
            let mut backend = FakeBackend::default();
            backend.exclusive = true;

            let mut d = Daemon { control: ControlState::new([7; 16]), backend };
            assert_eq!(d.failures(groups), "");
            d
        }

        fn batch(&mut self, groups: &[Vec<MgmtRequest>], force: bool) -> BatchResult {
            let batch = Batch {
                base_revision: self.control.revision,
                force,
                groups: groups.to_vec(),
                listed: vec![],
            };

            let before = self.backend.published;
            let text = self.control.apply(&batch.request().unwrap(), &mut self.backend).response.unwrap();

            // A deleted target is unpublished first, so that its sessions cannot reach a new target with the same ID.
            let deletes = |r: &MgmtRequest| r.mode == Mode::Target.to_wire() && r.op == Op::Delete.to_wire();
            let max_snapshots = 1 + usize::from(groups.iter().flatten().any(deletes));
            assert!(
                self.backend.published <= before + max_snapshots,
                "an intermediate state was published to logins"
            );

            serde_json::from_str(&text).unwrap()
        }

        fn failures(&mut self, groups: &[Vec<MgmtRequest>]) -> String {
            let failed = self.batch(groups, false).failed;
            failed
                .into_iter()
                .enumerate()
                .filter_map(|(at, f)| Some(format!("{at}: {} ", f?.detail)))
                .collect()
        }

        fn paths(&self) -> Vec<(String, String)> {
            let saved = self.control.saved();
            let unit = |t: &super::super::SavedTarget| {
                let paths: Vec<_> = t.luns.iter().filter_map(|l| l.0.path.clone()).collect();
                (t.name.clone(), paths.join(" "))
            };

            saved.targets.iter().map(unit).collect()
        }

        fn snapshot(&self, tid: Tid) -> Arc<TargetSnapshot> {
            Arc::clone(self.backend.snapshot.as_ref().unwrap().target(tid).unwrap())
        }
    }

    #[test]
    fn failed_group_is_rolled_back_without_affecting_others() {
        let mut d = Daemon::new(&[create_target_requests(1, "iqn.a", "/a")]);
        let units = d.backend.units.len();
        let mut fails_late = create_target_requests(3, "iqn.c", "/c");
        fails_late.push(r(Mode::Target, Op::Update, 3, "zork=1"));

        let text = d.failures(&[
            create_target_requests(2, "iqn.b", "/missing"),
            fails_late,
            create_target_requests(4, "iqn.d", "/d"),
        ]);

        assert!(text.starts_with("0: /missing: No such file") && text.contains("1: zork=1"), "{text}");
        let expected = [("iqn.a", "/a"), ("iqn.d", "/d")].map(|(a, b)| (a.to_owned(), b.to_owned()));
        assert_eq!(d.paths(), expected);
        assert_eq!(d.backend.units.len(), units + 2);

        // A request for an ID that is in use must not affect the target that has it.
        assert!(d.failures(&[create_target_requests(1, "iqn.e", "/e")]).contains("tid 1 is already in use"));
        assert_eq!(d.paths(), expected);
    }

    #[test]
    fn batch_moves_disks_and_tids_between_targets() {
        let mut d = Daemon::new(&[
            create_target_requests(1, "iqn.a", "/a"),
            create_target_requests(2, "iqn.b", "/b"),
        ]);

        let unit = |op, tid, payload: &str| r(Mode::Device, op, tid, payload);

        // The first group needs the disk that the second one releases.
        let take = vec![unit(Op::Delete, 1, ""), unit(Op::New, 1, "path=/b")];
        let give = vec![unit(Op::Delete, 2, "")];
        assert_eq!(d.failures(&[take, give]), "");
        assert_eq!(d.paths(), [("iqn.a".into(), "/b".into()), ("iqn.b".into(), String::new())]);

        let group =
            [vec![r(Mode::Target, Op::Delete, 1, "")], create_target_requests(1, "iqn.c", "/b")].concat();
        assert_eq!(d.failures(&[group]), "");
        assert_eq!(d.paths()[1], ("iqn.c".into(), "/b".into()));

        // A LUN that was closed early for a group that then failed is reopened.
        let failing =
            vec![unit(Op::Delete, 1, ""), unit(Op::New, 1, "path=/b"), unit(Op::Update, 1, "zork=1")];
        assert!(d.failures(&[failing]).starts_with("0: "));
        assert_eq!(d.paths()[1], ("iqn.c".into(), "/b".into()));

        let handles: Vec<_> = d.snapshot(1).luns.iter().map(|(_, handle)| *handle).collect();
        assert!(handles.iter().all(|h| d.backend.units.contains_key(h)), "{handles:?}");
    }

    #[test]
    fn password_change_never_disables_authentication() {
        let account = |op, payload: &str| r(Mode::Account, op, 1, payload);
        let first = [account(Op::New, "user=joe,password=one"), account(Op::Bind, "user=joe")];
        let mut d = Daemon::new(&[[create_target_requests(1, "iqn.a", "/a"), first.to_vec()].concat()]);

        let change = [
            account(Op::Delete, "user=joe"),
            account(Op::New, "user=joe,password=two"),
            account(Op::Bind, "user=joe"),
        ];

        // `batch` checks that logins see only one snapshot.
        assert_eq!(d.failures(&[change.to_vec()]), "");
        assert_eq!(d.snapshot(1).auth.incoming[0].password.0, "two");

        // If the change stops after its first step, as it can with tgt's tools, the target admits nobody.
        d.control.apply(&change[0], &mut d.backend).response.unwrap();
        assert!(d.snapshot(1).auth.is_closed());

        d.control.apply(&change[1], &mut d.backend).response.unwrap();
        assert!(d.snapshot(1).auth.is_closed());

        d.control.apply(&change[2], &mut d.backend).response.unwrap();
        assert!(!d.snapshot(1).auth.is_closed() && !d.snapshot(1).auth.is_open());

        d.control.apply(&account(Op::Unbind, "user=joe"), &mut d.backend).response.unwrap();
        assert!(d.snapshot(1).auth.is_open(), "unbinding the last account must disable authentication");
    }

    #[test]
    fn excluded_sessions_are_reported_and_closed_only_with_force() {
        let account = |op, payload: &str| r(Mode::Account, op, 1, payload);
        let rule = |op, rule: &str| r(Mode::Target, op, 1, &format!("initiator-address={rule}"));
        let joe = [account(Op::New, "user=joe,password=one"), account(Op::Bind, "user=joe")];
        for (change, excludes) in [
            (vec![rule(Op::Bind, "10.0.0.0/8")], false),
            (vec![rule(Op::Bind, "10.0.0.0/8"), rule(Op::Unbind, "ALL")], true),
            (joe.to_vec(), true),
            (vec![r(Mode::Target, Op::Update, 1, "MaxBurstLength=4096")], false),
        ] {
            for force in [false, true] {
                let mut d = Daemon::new(&[
                    create_target_requests(1, "iqn.a", "/a"),
                    create_target_requests(2, "iqn.b", "/b"),
                ]);

                let address = "127.0.0.1".parse().unwrap();
                let connections = vec![ConnectionView {
                    cid: 0,
                    address,
                    local: (address, 3260).into(),
                    account: None,
                    stats: Default::default(),
                }];

                let initiator = "iqn.i".to_owned();
                let view = SessionView {
                    sid: 1,
                    initiator,
                    alias: None,
                    cluster: None,
                    connections,
                    negotiated: vec![],
                };
                d.backend.sessions.insert(1, vec![view.clone()]);
                d.backend.sessions.insert(2, vec![view]);

                let excluded = d.batch(std::slice::from_ref(&change), force).excluded;
                let names: Vec<_> = excluded.iter().map(|e| e.target.as_str()).collect();
                assert_eq!(names, if excludes { vec!["iqn.a"] } else { vec![] }, "{change:?}");

                let left = |tid| d.backend.sessions.get(&tid).map_or(0, Vec::len);
                assert_eq!((left(1), left(2)), (usize::from(!(excludes && force)), 1), "{change:?}");

                if excludes && !force {
                    // Repeating the batch with --force after the warning still ends the session.
                    let batch = Batch { force: true, listed: vec!["iqn.a".into()], ..Batch::default() };
                    let done = d.control.batch(&batch, &mut d.backend, &mut |_| Ok(())).unwrap();
                    assert_eq!((done.excluded.len(), d.backend.sessions.get(&1).map_or(0, Vec::len)), (1, 0));
                }
            }
        }
    }

    #[test]
    fn stale_batch_is_rejected_only_for_changed_targets() {
        let mut d = Daemon::new(&[
            create_target_requests(1, "iqn.a", "/a"),
            create_target_requests(2, "iqn.b", "/b"),
        ]);

        let base_revision = d.control.revision;
        let offline = |tid| vec![r(Mode::Target, Op::Update, tid, "state=offline")];
        assert_eq!(d.failures(&[offline(2)]), "");

        let groups = vec![offline(1), vec![r(Mode::Target, Op::Delete, 2, "")]];
        let done = d.control.batch(
            &Batch { base_revision, groups, ..Batch::default() },
            &mut d.backend,
            &mut |_| Ok(()),
        );

        let done = done.unwrap();
        assert!(done.previous_revision != base_revision && done.failed[0].is_none());
        assert!(done.failed[1].as_ref().unwrap().detail.contains("target 2 was changed by another request"));
        assert_eq!(d.paths().len(), 2);
    }

    #[test]
    fn batch_rejects_read_only_and_malformed_requests() {
        let mut d = Daemon::new(&[]);
        for request in [MgmtRequest::new(Mode::Target, Op::Show), MgmtRequest::new(Mode::Plinth, Op::Plinth)]
        {
            assert!(
                d.failures(&[vec![request]]).contains("only contain requests that change the configuration")
            );
        }

        let bad = MgmtRequest { payload: "batch {".into(), ..MgmtRequest::new(Mode::Plinth, Op::Plinth) };
        assert_eq!(
            d.control.apply(&bad, &mut d.backend).response.unwrap_err().error,
            TgtError::InvalidRequest
        );
    }
}
