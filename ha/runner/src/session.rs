//! One stay in the group.

use std::path::PathBuf;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base::NodeId;
use ha_conf::rm::Operation;
use ha_engine::{Engine, Group};
use ha_manager::agent::{Call, Code, Outcome};
use ha_manager::{Act, Catalog, Event, GROUP, Kept, Ledger, Level, Manager, Now, Setup, Ticket};
use ha_node::group::{JoinError, News, SendError};
use reactor::clock;

use crate::alerts::Alerts;
use crate::sight::{ANSWER, Sight, is_strained};
use crate::switches::Switches;
use crate::{Runner, lock, spawn, unix_ms};

pub(crate) const LEDGER: &str = "/run/plinth/services/running";
const KEPT: &str = "/var/lib/plinth/services/wishes";
/// Between two looks at the cluster, and two renewals of what agents have leased.
const BEAT: Duration = Duration::from_millis(200);
/// One loop iteration may ask the cluster thread several times, for up to [`ANSWER`] each.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Messages that wait for room in the group.
const UNSAID_MAX: usize = 64 * 1024;
/// None may be lost, so a message waits for as long as quorum may be missing.
const SAY: Duration = Duration::from_secs(24 * 3600);
/// For the last messages, and the last wishes.
const FAREWELL: Duration = Duration::from_secs(5);
/// Between two looks for new notices, and until the log has the old ones again.
const NOTICE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(600));

/// Why a node cannot come back after a leave that was refused.
pub(crate) const UNHEARD: &str = "it has given them up, and takes them again once a quorum has heard that";

pub(crate) struct Inner {
    pub manager: Manager,
    /// Something has happened since the manager's last turn.
    pub is_due: bool,
    /// The cluster has to be looked at before the next one.
    pub must_look: bool,
    /// Wishes that are to be written; whether others are being; why the last were not.
    pub keeping: (Option<Kept>, bool, Option<String>),
    /// Counts the turns that did something.
    pub turns: u64,
    pub is_over: bool,
    /// A stop has failed since the node began to leave.
    is_stuck: bool,
}

pub(crate) struct Shared {
    inner: Mutex<Inner>,
    pub changed: Condvar,
    group: Group,
}

impl Shared {
    pub fn inner(&self) -> MutexGuard<'_, Inner> {
        lock(&self.inner)
    }

    pub fn now(&self) -> Now {
        Now { mono: clock::now(), unix_ms: unix_ms(), may_act: self.group.may_act() }
    }

    /// Has the manager do something, and take a turn.
    pub fn feed<T>(&self, with: impl FnOnce(&mut Inner, Now) -> T) -> T {
        let mut inner = self.inner();
        let result = with(&mut inner, self.now());
        inner.is_due = true;
        self.changed.notify_all();
        result
    }

    pub fn wait<'a>(
        &self,
        inner: MutexGuard<'a, Inner>,
        limit: Duration,
        waits: impl FnMut(&mut Inner) -> bool,
    ) -> MutexGuard<'a, Inner> {
        self.changed.wait_timeout_while(inner, limit, waits).unwrap_or_else(PoisonError::into_inner).0
    }

    pub fn leave(&self, detach: bool) {
        self.feed(|inner, now| {
            inner.is_stuck = false;
            inner.manager.leave(now, detach);
        });
    }

    /// The services of this node, and whether the stop of one has failed.
    pub fn what_is_left(&self) -> (Vec<String>, bool) {
        let inner = self.inner();
        (inner.manager.own_services(), inner.is_stuck)
    }

    /// The others would not know what this node does.
    fn give_up(&self, why: String) {
        tracing::error!("this node stops its services, and joins the others anew: {why}");
        self.feed(|inner, now| inner.manager.hear(now, &News::Ended { why }));
    }

    fn listen(&self) {
        while !self.inner().is_over {
            let Some(first) = self.group.next(BEAT / 4) else { continue };
            let is_last = self.feed(|inner, now| {
                let mut is_last = false;
                for news in
                    std::iter::once(first).chain(std::iter::from_fn(|| self.group.next(Duration::ZERO)))
                {
                    inner.must_look |= !matches!(news, News::Message { .. });
                    is_last = matches!(news, News::Ended { .. });
                    inner.manager.hear(now, &news);
                }
                is_last
            });
            if is_last {
                return;
            }
        }
    }

    /// None: the node has given up what it had.
    fn say(&self, queue: Receiver<Option<Vec<u8>>>) {
        for message in queue {
            match message.map(|bytes| self.group.send(&bytes, SAY)) {
                None => self.group.released(),
                // It was evicted, and hears of that.
                Some(Ok(()) | Err(SendError::NoMember)) => {}
                Some(Err(why)) => self.give_up(why.to_string()),
            }
        }
    }

    fn keep(&self, path: &std::path::Path) {
        loop {
            let mut inner = self.wait(self.inner(), SAY, |inner| inner.keeping.0.is_none() && !inner.is_over);
            let Some(kept) = inner.keeping.0.take() else {
                if inner.is_over {
                    return;
                }
                continue;
            };
            inner.keeping.1 = true;
            drop(inner);
            let error = write(path, &kept).err();
            error.iter().for_each(|why| {
                tracing::error!("what admins have asked of services is lost when all nodes restart: {why}");
            });
            let mut inner = self.inner();
            (inner.keeping.1, inner.keeping.2, inner.turns) = (false, error, inner.turns + 1);
            self.changed.notify_all();
        }
    }
}

fn write(path: &std::path::Path, value: &impl state::Stored) -> Result<(), String> {
    let folder = path.parent().unwrap_or(path);
    state::make_dir(folder).map_err(|e| format!("{}: {e}", folder.display()))?;
    // Parameters of agents may be passwords.
    state::write(path, value, 0o600).map_err(|e| e.to_string())
}

/// What the log has been told, and when all of it; when, and at which turn, it was looked for more.
struct Notices {
    told: Vec<String>,
    repeated: Instant,
    looked: Instant,
    turn: u64,
}

pub(crate) struct Session<'a> {
    pub shared: Arc<Shared>,
    runner: &'a Runner,
    engine: Arc<Engine>,
    ledger: PathBuf,
    unsaid: SyncSender<Option<Vec<u8>>>,
    alerts: Alerts,
    /// Those that have to end before the group is left.
    threads: Vec<JoinHandle<()>>,
    notices: Notices,
    switches: Switches,
}

impl<'a> Session<'a> {
    /// None where the node has nothing to do with services.
    pub fn begin(
        runner: &'a Runner,
        engine: Arc<Engine>,
        me: NodeId,
        catalog: Catalog,
    ) -> Result<Option<Session<'a>>, String> {
        let (ledger_path, kept_path) = (runner.root.join(LEDGER), runner.root.join(KEPT));
        let ledger: Ledger = state::read(&ledger_path).map_err(|e| e.to_string())?.unwrap_or_default();
        if !catalog.has_services() && ledger.is_empty() {
            catalog.mistake().into_iter().for_each(|mistake| {
                tracing::warn!("no service is run, as cluster.conf has a mistake: {mistake}");
            });
            return Ok(None);
        }
        let kept = state::read(&kept_path)
            .map_err(|e| format!("{e}; take it away, and this node learns it from the others"))?;
        let group = engine.join(GROUP, ANSWER).map_err(|e| e.to_string())?.map_err(|e| match e {
            JoinError::Joined(_) => UNHEARD.to_owned(),
            e => e.to_string(),
        })?;
        let now = Now { mono: clock::now(), unix_ms: unix_ms(), may_act: false };
        let manager = Manager::new(now, Setup { me, catalog, kept: kept.unwrap_or_default(), ledger });
        let inner = Inner {
            manager,
            is_due: true,
            must_look: true,
            keeping: Default::default(),
            turns: 0,
            is_over: false,
            is_stuck: false,
        };
        let shared = Arc::new(Shared { inner: Mutex::new(inner), changed: Condvar::new(), group });
        let (unsaid, queue) = sync_channel(UNSAID_MAX);
        let alerts = Alerts::start(&runner.root)?;
        let notices = Notices { told: Vec::new(), repeated: Instant::now(), looked: Instant::now(), turn: 0 };
        let mut session = Session {
            shared,
            runner,
            engine,
            ledger: ledger_path,
            unsaid,
            alerts,
            threads: Vec::new(),
            notices,
            switches: Switches::default(),
        };
        let agents = Arc::clone(&runner.agents);
        session.beside("services-news", Shared::listen)?;
        session.beside("services-say", move |shared| shared.say(queue))?;
        session.beside("services-keep", move |shared| shared.keep(&kept_path))?;
        session.beside("services-lease", move |shared| {
            while !shared.wait(shared.inner(), BEAT, |inner| !inner.is_over).is_over {
                if shared.group.may_act() {
                    agents.renew();
                }
            }
        })?;
        Ok(Some(session))
    }

    fn beside(&mut self, name: &str, body: impl FnOnce(&Shared) + Send + 'static) -> Result<(), String> {
        let shared = Arc::clone(&self.shared);
        self.threads.push(spawn(name, move || body(&shared))?);
        Ok(())
    }

    /// Until the manager parts.
    pub fn run(mut self) {
        let (shared, mut looked) = (Arc::clone(&self.shared), Instant::now());
        // Without this thread the node neither monitors its services nor takes part in a failover.
        let probe = health::Probe::new(health::Subject {
            name: "the service manager's thread".into(),
            scope: health::Scope::Node,
            stall_timeout: STALL_TIMEOUT,
            remedy: "restart the daemon with `systemctl kill -s KILL plinthd; systemctl start plinthd`"
                .into(),
        });
        loop {
            probe.set_oldest(Some(Instant::now()));
            let inner = shared.inner();
            let limit =
                inner.manager.deadline().since(clock::now()).min(BEAT.saturating_sub(looked.elapsed()));
            let mut inner = shared.wait(inner, limit, |inner| !inner.is_due);
            if std::mem::take(&mut inner.must_look) || looked.elapsed() >= BEAT {
                let version = inner.manager.config_version();
                drop(inner);
                self.look(version);
                looked = Instant::now();
                continue;
            }
            if !std::mem::take(&mut inner.is_due) && clock::now() < inner.manager.deadline() {
                continue;
            }
            let mut acts = inner.manager.poll(shared.now());
            // In the same breath: who waits for a wish must not miss that it is still to be written.
            for act in acts.extract_if(.., |act| matches!(act, Act::Keep(_))) {
                inner.keeping.0 = if let Act::Keep(kept) = act { Some(kept) } else { None };
            }
            inner.turns += 1;
            shared.changed.notify_all();
            drop(inner);
            if !acts.into_iter().all(|act| self.carry_out(act)) {
                return;
            }
        }
    }

    fn look(&mut self, version: u64) {
        let Some(mut sight) = Sight::of(&self.engine, version) else {
            // No plan is made by what was so before: the node hears that it has left, or is asked again.
            if self.engine.is_running() {
                self.shared.inner().must_look = true;
                std::thread::sleep(BEAT / 4);
            }
            return;
        };
        for (node, agents) in &sight.fenced_at_startup {
            if agents.iter().all(|agent| self.switches.is_confirmed(agent)) {
                sight.signs.entry(*node).or_insert(ha_manager::Sign::PoweredOff);
            }
        }
        let catalog = sight.text.as_deref().map(Catalog::read).transpose();
        let catalog = catalog
            .inspect_err(|why| tracing::error!("cluster.conf of the cluster is not understood: {why}"))
            .unwrap_or_default();
        let mut inner = self.shared.inner();
        inner.is_due |= inner.manager.see(self.shared.now(), &sight.signs) || catalog.is_some();
        catalog.into_iter().for_each(|catalog| inner.manager.configure(catalog));
        drop(inner);
        if sight.version != version {
            self.runner.note_configuration(sight.version);
        }
        self.remind();
    }

    /// What stands on top of the status is in the log, too, for as long as it holds.
    fn remind(&mut self) {
        let (inner, notices) = (self.shared.inner(), &mut self.notices);
        if notices.repeated.elapsed() >= NOTICE.1 {
            (notices.told, notices.repeated) = (Vec::new(), Instant::now());
        } else if notices.looked.elapsed() < NOTICE.0 || inner.turns == notices.turn {
            return;
        }
        let all = inner.manager.status(self.shared.now()).notices;
        (notices.looked, notices.turn) = (Instant::now(), inner.turns);
        drop(inner);
        all.iter()
            .filter(|one| !notices.told.contains(one))
            .for_each(|one| tracing::warn!("Services: {one}"));
        notices.told = all;
    }

    /// False at the end.
    fn carry_out(&mut self, act: Act) -> bool {
        match act {
            Act::Say(bytes) => self.queue(Some(bytes)),
            Act::Release => self.queue(None),
            Act::Run(ticket, call) => self.run_agent(ticket, call),
            Act::Note(ledger) => {
                if let Err(why) = write(&self.ledger, &ledger) {
                    tracing::error!(
                        "the next daemon will find only those services that are still configured: {why}"
                    );
                }
            }
            Act::Fence(node) => {
                let asked =
                    self.engine.ask(ANSWER, move |own, _, cx| own.fence(cx, node).map_err(|e| e.to_string()));
                if let Err(why) = asked.map_err(|e| e.to_string()).and_then(|result| result) {
                    tracing::error!("node {node} is not fenced: {why}");
                }
            }
            Act::Announce => self.runner.agents.announce(),
            Act::Tell(event) => self.tell(&event),
            Act::Keep(_) => {}
            Act::Part => return false,
        }
        true
    }

    fn queue(&self, message: Option<Vec<u8>>) {
        if self.unsaid.try_send(message).is_err() {
            self.shared.give_up(format!("more than {UNSAID_MAX} messages wait for the group"));
        }
    }

    fn run_agent(&self, ticket: Ticket, call: Call) {
        // An agent that hangs keeps nobody in the group.
        let (shared, agents) = (Arc::downgrade(&self.shared), Arc::clone(&self.runner.agents));
        let answer = move |outcome: &Outcome| {
            let is_strained = outcome.code == Code::Late && is_strained();
            shared.upgrade().inspect(|shared| {
                shared.feed(|inner, now| inner.manager.answered(now, ticket, outcome, is_strained));
            });
        };
        let (other, is_look) = (answer.clone(), call.operation == Operation::Monitor);
        if let Err(why) = spawn("agent", move || answer(&agents.run(&call))) {
            // That says nothing of the resource.
            other(&Outcome::because(if is_look { Code::Late } else { Code::Error }, &why));
            std::thread::sleep(BEAT);
        }
    }

    fn tell(&mut self, event: &Event) {
        match event.level() {
            Level::Info => tracing::info!("{event}"),
            Level::Warning => tracing::warn!("{event}"),
            Level::Error => tracing::error!("{event}"),
        }
        match event {
            Event::Result { operation: Operation::Stop, code, expected, .. } if code != expected => {
                self.shared.inner().is_stuck = true;
            }
            // What was said long ago may just have come to matter.
            Event::Node { is_member: false, .. } => self.notices.told.clear(),
            _ => {}
        }
        self.alerts.tell(event);
    }
}

impl Drop for Session<'_> {
    fn drop(&mut self) {
        self.shared.feed(|inner, _| inner.is_over = true);
        self.unsaid = sync_channel(0).0;
        let until = Instant::now() + FAREWELL;
        while !self.threads.iter().all(JoinHandle::is_finished) && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
