//! Logs slow commands, at most a few per second.

use std::time::Duration;

use base::Mono;

const LOGS_PER_SECOND_MAX: u32 = 10;

pub(super) struct SlowLog {
    /// 0 disables the logging.
    threshold_ms: u64,
    second: u64,
    /// The number of slow commands in `second`.
    count: u32,
}

impl SlowLog {
    pub fn new(threshold_ms: u64) -> Self {
        SlowLog { threshold_ms, second: 0, count: 0 }
    }

    #[inline]
    pub fn is_slow(&self, latency: Duration) -> bool {
        self.threshold_ms > 0 && latency.as_millis() >= u128::from(self.threshold_ms)
    }

    #[cold]
    pub fn log(&mut self, now: Mono, initiator: &str, unit: &str, cdb: &[u8], took: Duration) {
        let second = now.as_nanos() / 1_000_000_000;
        if self.second != second {
            if self.count > LOGS_PER_SECOND_MAX {
                tracing::warn!(
                    suppressed = self.count - LOGS_PER_SECOND_MAX,
                    "more slow commands in the same second were not logged"
                );
            }
            (self.second, self.count) = (second, 0);
        }

        self.count += 1;
        if self.count <= LOGS_PER_SECOND_MAX {
            tracing::warn!(
                lun = %unit,
                %initiator,
                cdb = %format_args!("{cdb:02x?}"),
                elapsed_ms = %took.as_millis(),
                "slow command"
            );
        }
    }
}
