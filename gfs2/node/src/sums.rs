//! What a node has counted of totals and quotas: how other nodes hear of it, and the log.

use std::time::Duration;

use gfs2_core::{FileSystem, Glock, Quotas, Refused, Stop, quota};
use gfs2_ondisk::Owner;

use crate::attempt::Doer;
use crate::host::Level;
use crate::node::{Error, Node};
use crate::tasks::Topic;

/// Between two looks at what only this node knows of totals and quotas.
const SUMS: Duration = Duration::from_secs(1);
/// Between two looks whether a glock that a freeze waits for is barred.
const BARRED: Duration = Duration::from_millis(100);
/// Between two lines about the same quota, and lines about any within that time.
const WARNED: Duration = Duration::from_secs(10);
const WARNED_MAX: usize = 64;

impl Node {
    pub(crate) async fn fold_quotas(&self) -> Result<(), Error> {
        self.until_done(Doer::OWN, quota::fold).await
    }

    /// After each try of a change.
    pub(crate) fn warn_of_quota(&self, stop: Option<&Stop>) {
        let is_over = matches!(stop, None | Some(Stop::Refused(Refused::Quota)));
        let Some((owner, is_refused)) = self.fs.borrow_mut().take_beyond().filter(|_| is_over) else {
            return;
        };
        let (now, mut warned) = (self.host.now(), self.warned.borrow_mut());
        warned.retain(|_, when| now.since(*when) < WARNED);
        if warned.len() < WARNED_MAX && !warned.contains_key(&(owner, is_refused)) {
            warned.insert((owner, is_refused), now);
            let what = if is_refused { "exceeded" } else { "warning" };
            let (kind, id) = match owner {
                Owner::User(id) => ("user", id),
                Owner::Group(id) => ("group", id),
            };
            self.log(Level::Warning, format!("quota {what} for {kind} {id}"));
        }
    }

    /// Tells other nodes of this one's changes of totals and quotas.
    pub(crate) async fn keep_sums(&self) -> Result<(), Error> {
        let mut fails = [false; 2];
        let mut tell = |which: usize, folded: Result<(), Error>| {
            if let (false, Err(e), Ok(())) =
                (std::mem::replace(&mut fails[which], folded.is_err()), folded, self.alive())
            {
                let what = ["quotas", "totals"][which];
                self.log(
                    Level::Warning,
                    format!("other nodes do not hear of this one's changes of {what}: {e}"),
                );
            }
        };
        let (mut totals_at, mut quotas_at) = (self.host.now(), self.host.now());
        loop {
            self.sleep(SUMS).await?;
            // To ask for more of the common files would cost users their share of them until the fence.
            self.until(Topic::State, || self.recovery.borrow().feared.is_empty()).await?;
            let (now, (totals, quotas)) = (self.host.now(), self.fs.borrow().has_sums());
            let is_enforced = self.is_shared() && self.fs.borrow().options().quotas == Quotas::On;
            if quotas && (is_enforced || now.since(quotas_at) >= self.settings.quota_quantum) {
                quotas_at = now;
                tell(0, self.fold_quotas().await);
            }
            if totals && now.since(totals_at) >= self.settings.statfs_quantum {
                totals_at = now;
                tell(1, self.change(Doer::OWN, quota::fold_totals).await);
            }
        }
    }

    /// The last change before another node's freeze, when all others have stopped. fsck.gfs2 does not look at the nodes' own totals: to
    /// it, a copy with some is damaged.
    pub(crate) async fn fold_before_freeze(&self) -> Result<(), Error> {
        self.entry(Glock::Freeze, |entry| entry.launders = true);
        let folded = self.fold_unless_barred().await;
        self.entry(Glock::Freeze, |entry| entry.launders = false);
        if let Err(e) = folded {
            self.alive()?;
            self.log(Level::Warning, format!("this node's sums stay in its files: {e}"));
        }
        Ok(())
    }

    /// Who bars new glocks may wait for the freeze to end, which waits for this.
    async fn fold_unless_barred(&self) -> Result<(), Error> {
        // Gives the glock that it lacks.
        let once = |fs: &mut FileSystem| {
            // Who freezes or unmounts by itself has said its last word.
            if !fs.has_sums().0 || self.is_frozen.get() {
                return Ok(None);
            }
            match fs.change(self.host.time(), quota::fold_totals) {
                Err(Stop::Lock(glock, mode)) => Ok(Some((glock, mode))),
                folded => folded.map(|_| None),
            }
        };
        while let Some((glock, mode)) =
            self.attempt(Doer { launders: Some(Glock::Freeze), ..Doer::OWN }, once).await?
        {
            while !self
                .before(Topic::Glock(glock), self.host.now() + BARRED, || self.request(glock, mode))
                .await?
            {
                if self.recovery.borrow().bars() {
                    return Ok(());
                }
            }
        }
        self.changed();
        Ok(())
    }

    /// Both, now.
    pub async fn fold_sums(&self) -> Result<(), Error> {
        if self.fs.borrow().has_sums().1 {
            self.fold_quotas().await?;
        }
        if self.fs.borrow().has_sums().0 {
            self.change(Doer::OWN, quota::fold_totals).await?;
        }
        Ok(())
    }
}
