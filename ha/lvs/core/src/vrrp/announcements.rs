//! Schedules a master's address announcements.

use std::time::Duration;

use base::Mono;

use crate::model::vrrp::GarpSettings;
use crate::vrrp::ms;

/// The refresh interval if the configuration sets none. A refresh repairs the neighbours' caches after a partition that healed
/// unnoticed.
const DEFAULT_REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The delay before replying when another host claims an address. That host may be a new master whose advert arrives just after its
/// announcement.
const CLAIM_REPLY_DELAY: Duration = Duration::from_millis(50);
/// The initial pause between replies to claims. If two hosts own an address, they reply to each other with increasing pauses.
const CLAIM_REPLY_BACKOFF: Duration = Duration::from_secs(1);
const CLAIM_REPLY_BACKOFF_MAX: Duration = Duration::from_secs(16);
const REPEAT_MAX: u32 = 32;

/// The scheduled bursts, each with its time and its number of announcements.
#[derive(Debug, Default)]
pub struct AnnouncementSchedule {
    first_burst: Option<(Mono, u32)>,
    second_burst: Option<(Mono, u32)>,
    refresh: Option<(Mono, u32)>,
    /// The time of the last reply to a claim, and the pause after it.
    last_claim_reply: Option<(Mono, Duration)>,
}

impl AnnouncementSchedule {
    /// Called when the addresses are new on this host, or their link has changed.
    pub fn restart(&mut self, settings: &GarpSettings, now: Mono) {
        self.schedule_bursts(now, settings.repeat, settings.delay_ms);
    }

    /// Called when an advert arrives from another master and this router remains master.
    pub fn defend_mastership(&mut self, settings: &GarpSettings, now: Mono) {
        // Rate-limit the bursts, so that many adverts cannot cause a storm.
        let at = self.last_claim_reply.map_or(now, |(last, _)| now.max(last + CLAIM_REPLY_BACKOFF / 4));
        if self.first_burst.is_none_or(|(first_burst, _)| first_burst > at) {
            self.last_claim_reply = Some((at, CLAIM_REPLY_BACKOFF / 4));
            self.schedule_bursts(
                at,
                settings.lower_repeat.unwrap_or(settings.repeat),
                settings.lower_delay_ms.unwrap_or(settings.delay_ms),
            );
        }
    }

    /// Called when another host has claimed an address.
    pub fn defend_address(&mut self, now: Mono) {
        if self.first_burst.is_some() {
            return;
        }

        let soon = now + CLAIM_REPLY_DELAY;
        let (at, pause) = match self.last_claim_reply.filter(|(last, pause)| now < *last + *pause * 4) {
            Some((last, pause)) => (soon.max(last + pause), CLAIM_REPLY_BACKOFF_MAX.min(pause * 2)),
            None => (soon, CLAIM_REPLY_BACKOFF),
        };

        self.first_burst = Some((at, 1));
        self.last_claim_reply = Some((at, pause));
    }

    fn schedule_bursts(&mut self, at: Mono, repeat: u32, delay_ms: u32) {
        self.first_burst = Some((at, repeat));
        self.second_burst = (delay_ms > 0).then_some((at + ms(delay_ms), repeat));
    }

    /// Takes the number of announcements that are due.
    pub fn take_due(&mut self, settings: &GarpSettings, now: Mono) -> u32 {
        let rounds = [&mut self.first_burst, &mut self.second_burst, &mut self.refresh];
        let due = rounds.into_iter().filter_map(|round| round.take_if(|(at, _)| *at <= now));
        let Some(repeat) = due.map(|(_, repeat)| repeat).max() else { return 0 };
        let pause = if settings.refresh_ms == 0 { DEFAULT_REFRESH_INTERVAL } else { ms(settings.refresh_ms) };

        self.refresh = Some((now + pause, settings.refresh_repeat));
        repeat.min(REPEAT_MAX)
    }

    pub fn deadline(&self) -> Mono {
        [self.first_burst, self.second_burst, self.refresh]
            .iter()
            .flatten()
            .map(|(at, _)| *at)
            .fold(Mono::NEVER, Mono::min)
    }
}
