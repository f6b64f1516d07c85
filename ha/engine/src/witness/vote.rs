//! The vote of a witness: asks for it, renews it, and gives it back.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use base::{Incarnation, Life, Mono, NodeId};
use ha_node::api::QuorumDisk;
use ha_node::{ClusterKey, Cx, Node};
use ha_quorum::disk::Side;
use ha_witness::holder::{Holder, News, Next};
use ha_witness::{Answer, Request, Who};
use reactor::clock;

use super::{AskError, Channel};
use crate::device::{Around, QuorumDevice};
use crate::driver::{Driver, Inbox};
use crate::hurry;
use crate::liveness::{Liveness, thread_probe};

/// To connect, and to see that the key fits.
const GREETING: Duration = Duration::from_secs(2);
/// To give the vote back at the end.
const FAREWELL: Duration = Duration::from_secs(1);
/// The node's thread waits for that, and others are to hear of it meanwhile.
const STOP: Duration = Duration::from_millis(100);
/// Of a request that waits for the witness's disk.
const WRITTEN: Duration = Duration::from_secs(2);

/// Each request has a shorter timeout, so the thread itself is stuck after this.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// What the node's thread wants, and what the witness's thread tells.
struct Post {
    side: Option<Side>,
    life: Life,
    remember: Option<(u64, Vec<u8>)>,
    stops: bool,
    online: bool,
    state: String,
}

struct Shared {
    post: Mutex<Post>,
    changed: Condvar,
}

impl Shared {
    fn post(&self) -> MutexGuard<'_, Post> {
        self.post.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// See the module.
pub(crate) struct Witness {
    server: String,
    shared: Arc<Shared>,
    ended: Receiver<()>,
}

impl Witness {
    pub fn start(server: &str, node: &Node, around: &Around) -> Witness {
        let nodes: Vec<NodeId> = node.conf().nodes.iter().map(|n| n.id).collect();
        let deadtime = node.timing().timers.deadtime;
        let state = "it was not asked yet".to_owned();
        let post = Post { side: None, life: node.life(), remember: None, stops: false, online: false, state };
        let shared = Arc::new(Shared { post: Mutex::new(post), changed: Condvar::new() });
        let (end, ended) = sync_channel(1);
        let asker = Asker {
            server: server.to_owned(),
            cluster: node.conf().name.clone(),
            key: around.key.clone(),
            holder: Holder::new(node.me(), &nodes, deadtime),
            channel: None,
            shared: Arc::clone(&shared),
            inbox: Arc::clone(&around.inbox),
            liveness: Arc::clone(&around.liveness),
            is_withheld: false,
            trouble: None,
        };
        let thread = std::thread::Builder::new().name("cluster-witness".into());
        if let Err(e) = thread.spawn(move || asker.run(&end)) {
            let why = format!("no thread asks it: {e}");
            tracing::error!("witness {server}: {why}");
            shared.post().state = why;
        }
        Witness { server: server.to_owned(), shared, ended }
    }

    fn tell(&self, f: impl FnOnce(&mut Post)) {
        f(&mut self.shared.post());
        self.shared.changed.notify_one();
    }
}

impl QuorumDevice for Witness {
    fn side(&self, side: Side, life: Life) {
        self.tell(|post| (post.side, post.life) = (Some(side), life));
    }

    fn remember(&self, number: u64, memory: Vec<u8>) {
        self.tell(|post| post.remember = Some((number, memory)));
    }

    /// A lease ends by itself, soon enough.
    fn fenced(&self, _: NodeId, _: Option<Incarnation>) {}

    fn status(&self) -> QuorumDisk {
        let post = self.shared.post();
        QuorumDisk {
            device: format!("witness {}", self.server),
            online: post.online,
            state: post.state.clone(),
            ..QuorumDisk::default()
        }
    }

    fn stop(self: Box<Self>) {
        self.tell(|post| post.stops = true);
        // It may be at a question still, and goes on for a moment, or the lease runs out.
        let _ = self.ended.recv_timeout(STOP);
    }
}

/// What the thread owns.
struct Asker {
    server: String,
    cluster: String,
    key: ClusterKey,
    holder: Holder,
    channel: Option<Channel>,
    shared: Arc<Shared>,
    inbox: Arc<Inbox>,
    liveness: Arc<Liveness>,
    /// The vote is not being renewed, because this node is unhealthy.
    is_withheld: bool,
    /// What was logged last.
    trouble: Option<String>,
}

impl Asker {
    fn run(mut self, end: &SyncSender<()>) {
        hurry();
        // If this thread stalls, the vote expires and the node goes on without it.
        let probe =
            thread_probe("the thread that renews the witness's vote", health::Scope::Report, STALL_TIMEOUT);
        while self.listen() {
            let _busy = probe.begin();
            match self.holder.next(clock::now()) {
                Next::Wait(_) => {}
                Next::Ask => self.ask(),
                Next::LetGo => self.let_go("the cluster has no use for it"),
            }
            self.remember();
        }
        if self.holder.holds(clock::now()) {
            self.give_back();
        }
        // Who waited may have given up.
        let _ = end.send(());
    }

    /// Waits for something to do. False at the end.
    fn listen(&mut self) -> bool {
        let shared = Arc::clone(&self.shared);
        let mut post = shared.post();
        loop {
            if post.stops {
                return false;
            }
            if let Some(side) = post.side.take() {
                self.holder.side(clock::now(), side);
            }
            let now = clock::now();
            let Next::Wait(until) = self.holder.next(now) else { return true };
            if post.remember.is_some() && self.holder.holds(now) {
                return true;
            }
            post = if until == Mono::NEVER {
                shared.changed.wait(post).unwrap_or_else(PoisonError::into_inner)
            } else {
                let waited = shared.changed.wait_timeout(post, until.since(now));
                waited.unwrap_or_else(PoisonError::into_inner).0
            };
        }
    }

    fn life(&self) -> Who {
        Who::from(&self.shared.post().life)
    }

    /// Does something on the node's thread.
    fn put(&self, work: impl FnOnce(&mut Node, &mut Cx<'_>) + Send + 'static) {
        let shared = Arc::clone(&self.shared);
        self.inbox.put(Box::new(move |driver: &mut Driver, cx: &mut Cx<'_>| {
            // The node may have another device by now.
            if !shared.post().stops {
                work(&mut driver.node, cx);
            }
        }));
    }

    /// The same, and waits for it. A node that has ended does nothing any more, which is as good.
    fn put_and_wait(&self, work: impl FnOnce(&mut Node, &mut Cx<'_>) + Send + 'static) {
        let (tell, told) = sync_channel(1);
        self.put(move |node, cx| {
            work(node, cx);
            // It is waited for below.
            let _ = tell.send(());
        });
        let _ = told.recv();
    }

    /// The channel that is there, or another one.
    fn channel(&mut self) -> Result<&mut Channel, AskError> {
        if self.channel.is_none() {
            self.channel = Some(Channel::open(&self.server, &self.cluster, &self.key, GREETING)?);
        }
        self.channel.as_mut().ok_or_else(|| AskError::Late(self.server.clone()))
    }

    /// Asks once. With it, whether this node had the vote.
    fn question(&mut self) -> Result<(bool, Answer), AskError> {
        self.channel()?;
        if let Some(until) = self.holder.shorten(clock::now()) {
            self.put_and_wait(move |node, cx| node.set_device(cx, Some(until)));
        }
        // After the handshake: a witness that restarted may only believe what is true while it runs.
        let by = self.life();
        let claim = self.holder.claim(clock::now(), by);
        let patience = self.holder.patience();
        Ok((claim.holds, self.channel()?.ask(&Request::Vote(claim), patience)?))
    }

    /// Lets the vote expire, so that a healthy node can take it.
    fn withhold(&mut self, problem: &str) {
        let state = format!("this node does not ask for its vote: {problem}");
        if !std::mem::replace(&mut self.is_withheld, true) {
            tracing::error!("witness {}: {state}", self.server);
        }
        self.holder.failed(clock::now());
        let mut post = self.shared.post();
        (post.online, post.state) = (false, state);
    }

    fn ask(&mut self) {
        if let Some(problem) = self.liveness.problem() {
            return self.withhold(&problem);
        }
        self.is_withheld = false;
        let kept = self.channel.is_some();
        let mut result = self.question();
        if kept && matches!(result, Err(AskError::Broken(..))) {
            // The witness closed it long ago, or has restarted.
            self.channel = None;
            result = self.question();
        }
        let (held, answer) = match result {
            Ok(answered) => answered,
            Err(e) => return self.failed(&e.to_string()),
        };
        match self.holder.answered(clock::now(), answer) {
            News::Held(until, memory) => {
                self.works("this node has its vote".into());
                self.put(move |node, cx| {
                    if let Some(memory) = memory {
                        node.recall(cx, &memory);
                    }
                    node.set_device(cx, Some(until));
                });
            }
            News::Taken(by) => {
                self.works(match by {
                    Some(by) => format!("node {by} has its vote"),
                    None => "it just started, and waits until nobody can have its vote any more".into(),
                });
                if held {
                    self.put(|node, cx| node.set_device(cx, None));
                }
            }
            News::Refused(why) => {
                self.works(format!("it refuses this node: {why}"));
                self.put(|node, cx| {
                    node.set_device(cx, None);
                    node.refused(cx);
                });
            }
            News::Failed(why) => self.failed(&why),
        }
    }

    /// Has the node's newest words kept, while it has the vote.
    fn remember(&mut self) {
        if !self.holder.holds(clock::now()) {
            return;
        }
        let Some((number, memory)) = self.shared.post().remember.take() else { return };
        let request = Request::Remember { by: self.life(), number: clock::now().as_nanos(), memory };
        match self.channel().and_then(|c| c.ask(&request, WRITTEN)) {
            Ok(Answer::Done) => self.put(move |node, cx| node.remembered(cx, number)),
            // The node asks again in the next view that needs it.
            Ok(Answer::Taken { .. }) => {}
            Ok(Answer::Failed(why)) => self.failed(&why),
            Ok(_) => self.failed("an answer to another question"),
            Err(e) => self.failed(&e.to_string()),
        }
    }

    fn works(&mut self, state: String) {
        if self.trouble.take().is_some() {
            tracing::info!("witness {}: it answers again", self.server);
        }
        let mut post = self.shared.post();
        if post.state != state {
            tracing::info!("witness {}: {state}", self.server);
        }
        (post.online, post.state) = (true, state);
    }

    fn failed(&mut self, why: &str) {
        self.channel = None;
        self.holder.failed(clock::now());
        if self.trouble.as_deref() != Some(why) {
            tracing::error!("witness: {why}");
            self.trouble = Some(why.to_owned());
        }
        let mut post = self.shared.post();
        (post.online, post.state) = (false, why.to_owned());
    }

    /// The node stops first, then the witness hears of it.
    fn let_go(&mut self, why: &str) {
        self.put_and_wait(|node, cx| node.set_device(cx, None));
        tracing::info!("witness {}: its vote is given back: {why}", self.server);
        self.give_back();
        self.holder.let_go();
        self.shared.post().state =
            "this node gave its vote back, because it would not be enough for quorum".into();
    }

    fn give_back(&mut self) {
        let request = Request::LetGo { by: self.life(), number: clock::now().as_nanos() };
        if self.channel().and_then(|c| c.ask(&request, FAREWELL)).is_err() {
            // Where the witness did not hear of that, the lease runs out.
            self.channel = None;
        }
    }
}
