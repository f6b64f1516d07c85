//! How much a resync or a verify has under way: as much as the link and the disks take while nobody uses the device, and otherwise so
//! little that users hardly wait for it.
//!
//! ```text
//!   nobody else:  ▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮▮   a full window all the time
//!   users:        ▮▮····▮▮····▮▮····▮▮··   one window, answered to the end, and then nothing for longer than that took
//! ```
//!
//! What stands in a queue, wherever that is, shows in the time that answers take. The first request of a window that goes out when nothing
//! is under way tells how long the way and the disks take by themselves. The window grows while answers come soon enough after that, and
//! shrinks while they do not: by so much with each answer that it is right once all of it was answered.

use std::time::Duration;

use base::Mono;

use super::{BLOCK_BYTES, Volume};

/// Somebody who came that recently may come again.
const LULL: Duration = Duration::from_secs(1);
/// What may stand in queues while nobody uses the device: the first one who does waits for it. Beside users it is so small a part of what
/// everything takes without a queue.
const QUEUE_MAX: Duration = Duration::from_millis(50);
const QUEUE_PART: u32 = 4;
const QUEUE_MIN: Duration = Duration::from_micros(25);
/// A window that is larger than this has to be of use: what waits in a queue leaves the processor's cache. Then the queue is so many times as
/// long as an answer and a flush take.
const WINDOW_CACHED: u64 = 2 << 20;
const QUEUE_TIMES: u32 = 8;
/// How often nothing is under way for a moment although nobody else is there.
const PROBE_IDLE: Duration = Duration::from_secs(10);

/// How much longer than a window users are alone after it.
const REST: u32 = 3;

const WINDOW_MIN: u64 = 4 * BLOCK_BYTES;
const WINDOW_FIRST: u64 = 64 * BLOCK_BYTES;
const REQUEST_MAX: u64 = 1 << 20;
/// The same beside users: a thread does not stop in the middle of one for them.
const REQUEST_BESIDE_MAX: u64 = 128 << 10;
/// Requests that make up a window.
const PARTS: u64 = 4;

/// See the module.
#[derive(Clone, Copy, Debug)]
pub(super) struct Window {
    bytes: u64,
    /// How long an answer takes without a queue, and since when that is known.
    alone: Option<Duration>,
    probed: Mono,
    /// How long the disk's last flush took: what it covers is under way until then.
    flush: Duration,
    /// The next answer tells how long one takes without a queue.
    is_probing: bool,
    /// Of a window that goes out beside users: when it began, and what of it was not asked for yet.
    turn: Option<(Mono, u64)>,
    /// Until then users are alone.
    rests: Option<Mono>,
    /// When it is to be asked again, if nothing is answered before.
    due: Option<Mono>,
}

/// Who is to be spared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Others {
    Nobody,
    /// Users of either node. The resync or verify goes on at so many bytes a second all the same.
    Users {
        bytes_per_second: u64,
    },
}

impl Default for Window {
    fn default() -> Self {
        let (alone, turn, rests, due) = (None, None, None, None);
        Window {
            bytes: WINDOW_FIRST,
            alone,
            flush: Duration::ZERO,
            probed: Mono::ZERO,
            is_probing: false,
            turn,
            rests,
            due,
        }
    }
}

impl Window {
    /// When [`Window::next`] may say something else, without an answer.
    pub fn due(&self) -> Option<Mono> {
        self.due
    }

    /// That moment is there; whoever still wants to go on asks anew.
    pub fn is_up(&mut self) {
        self.due = None;
    }

    /// How much the next request asks for at most; `None` while so many `open` bytes are enough.
    pub fn next(&mut self, now: Mono, others: Others, open: u64) -> Option<u64> {
        let most = if others == Others::Nobody { REQUEST_MAX } else { REQUEST_BESIDE_MAX };
        let part = 1 << (self.bytes / PARTS).clamp(WINDOW_MIN, most).ilog2();
        match others {
            Others::Nobody => {
                (self.turn, self.rests, self.due) = (None, None, None);
                let is_due = self.alone.is_none() || now.since(self.probed) >= PROBE_IDLE;
                if open == 0 {
                    self.is_probing = is_due;
                    return Some(if is_due { WINDOW_MIN } else { part });
                }
                (!self.is_probing && !is_due && open + part <= self.bytes).then_some(part)
            }
            Others::Users { bytes_per_second } => self.next_beside(now, bytes_per_second, open, part),
        }
    }

    fn next_beside(&mut self, now: Mono, least: u64, open: u64, part: u64) -> Option<u64> {
        if let Some((_, left)) = self.turn.as_mut().filter(|(_, left)| *left >= part) {
            *left -= part;
            return Some(part);
        }
        if open > 0 {
            return None;
        }
        if let Some((began, _)) = self.turn.take() {
            let took = now.since(began);
            let most = Duration::from_micros(self.bytes.saturating_mul(1_000_000) / least.max(1));
            self.rests = Some(now + (took * REST).min(most.saturating_sub(took)));
        }
        self.due = self.rests.filter(|until| now < *until);
        if self.due.is_some() {
            return None;
        }
        self.rests = None;
        self.is_probing = true;
        self.turn = Some((now, self.bytes.saturating_sub(WINDOW_MIN)));
        Some(WINDOW_MIN)
    }

    /// A flush of what was written took so long.
    pub fn flushed(&mut self, took: Duration) {
        self.flush = took;
    }

    /// The answer to a request for so many bytes came after so long.
    pub fn answered(&mut self, now: Mono, others: Others, bytes: u64, took: Duration, bytes_max: u64) {
        if std::mem::take(&mut self.is_probing) {
            (self.alone, self.probed) = (Some(took), now);
        }
        let alone = self.alone.unwrap_or(took);
        let (queue, least) = match others {
            Others::Nobody if took < QUEUE_MAX && self.bytes >= WINDOW_CACHED => {
                (((alone + self.flush) * QUEUE_TIMES).min(QUEUE_MAX), WINDOW_CACHED)
            }
            Others::Nobody => (QUEUE_MAX, 0),
            Others::Users { bytes_per_second } => {
                let least = took.as_micros().saturating_mul(bytes_per_second.into()) / 1_000_000;
                ((alone / QUEUE_PART).clamp(QUEUE_MIN, QUEUE_MAX), u64::try_from(least).unwrap_or(u64::MAX))
            }
        };
        let took = (took.as_nanos() as u64).max(1);
        let wanted = ((alone + queue).as_nanos() as u64).clamp(took / 2, took.saturating_mul(2));
        let change = u128::from(bytes) * u128::from(wanted) / u128::from(took);
        let grown = (self.bytes + u64::try_from(change).unwrap_or(u64::MAX)).saturating_sub(bytes);
        self.bytes = grown.max(least).max(WINDOW_MIN).min(bytes_max.max(WINDOW_MIN));
    }
}

impl Volume {
    /// A user of either node is here.
    pub(super) fn user_came(&mut self, now: Mono) {
        self.last_user = Some(now);
    }

    /// Whom a resync or a verify has to spare.
    pub(super) fn others(&self, now: Mono) -> Others {
        match self.config.resync_least_bytes_per_second {
            Some(bytes_per_second) if self.last_user.is_some_and(|last| now.since(last) < LULL) => {
                Others::Users { bytes_per_second }
            }
            _ => Others::Nobody,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MAX: u64 = 16 << 20;

    /// A way that takes so many bytes in a second, and so long besides.
    struct Way {
        bytes_per_second: u64,
        delay: Duration,
    }

    /// Asks for as much as the window takes, for `time`: bytes a second, and how long the queue was at the end.
    fn run(window: &mut Window, way: &Way, others: Others, from: Mono, time: Duration) -> (u64, Duration) {
        let (mut now, mut free, mut open, mut done) = (from, from, 0, 0);
        let mut under_way: VecDeque<(Mono, Mono, u64)> = VecDeque::new();
        let mut queue = Duration::ZERO;
        while now < from + time {
            while let Some(bytes) = window.next(now, others, open) {
                queue = free.since(now);
                free = free.max(now) + Duration::from_nanos(bytes * 1_000_000_000 / way.bytes_per_second);
                under_way.push_back((free + way.delay, now, bytes));
                open += bytes;
            }
            let Some((at, asked, bytes)) = under_way.pop_front() else {
                now = window.due().unwrap();
                continue;
            };
            now = at;
            open -= bytes;
            done += bytes;
            window.answered(now, others, bytes, now.since(asked), MAX);
        }
        (done * 1_000_000 / time.as_micros() as u64, queue)
    }

    #[test]
    fn a_way_is_filled_and_its_users_hardly_wait() {
        let users = Others::Users { bytes_per_second: 250 << 10 };
        let ways = [
            // A memory's, a disk's, a slow link's, and one around the world.
            (2_000 << 20, Duration::from_micros(100)),
            (150 << 20, Duration::from_millis(4)),
            (10 << 20, Duration::from_millis(1)),
            (10 << 20, Duration::from_millis(150)),
        ];
        for (bytes_per_second, delay) in ways {
            let (way, mut window) = (Way { bytes_per_second, delay }, Window::default());
            let start = Mono::from_nanos(1_000_000_000);
            let time = Duration::from_secs(30);
            let (speed, queue) = run(&mut window, &way, Others::Nobody, start, time);
            let most = bytes_per_second.min(MAX * 1_000 / delay.as_millis().max(1) as u64);
            assert!(speed > most * 8 / 10, "{speed} of {most}");
            assert!(queue <= QUEUE_MAX * 2, "{queue:?}");
            // Somebody comes.
            let (speed, queue) = run(&mut window, &way, users, start + time, time);
            let piece = Duration::from_nanos(WINDOW_MIN * 1_000_000_000 / bytes_per_second);
            assert!(queue <= (delay + piece).min(QUEUE_MAX) * 4, "{queue:?} beside {delay:?}");
            assert!(speed > most / 20, "{speed} of {most} beside users");
        }
    }

    #[test]
    fn a_quick_way_has_a_small_window_unless_its_disk_flushes_slowly() {
        let way = Way { bytes_per_second: 2_000 << 20, delay: Duration::from_micros(100) };
        for (flush, wanted) in [(Duration::ZERO, WINDOW_CACHED), (Duration::from_millis(5), MAX)] {
            let mut window = Window::default();
            window.flushed(flush);
            run(&mut window, &way, Others::Nobody, Mono::from_nanos(1), Duration::from_secs(1));
            assert!((wanted..wanted * 3 / 2).contains(&window.bytes), "{} with {flush:?}", window.bytes);
        }
    }

    #[test]
    fn a_full_way_leaves_the_least_speed() {
        let (mut window, least) = (Window::default(), 250 << 10);
        let (users, mut now) = (Others::Users { bytes_per_second: least }, Mono::from_nanos(1));
        assert!(window.next(now, users, 0).is_some());
        window.answered(now, users, WINDOW_MIN, Duration::from_millis(1), MAX);
        for _ in 0..1000 {
            // Whatever is asked for, users' own data stand before it.
            now = now + Duration::from_secs(1);
            window.answered(now, users, WINDOW_MIN, Duration::from_secs(1), MAX);
        }
        assert_eq!(window.bytes, least);
    }
}
