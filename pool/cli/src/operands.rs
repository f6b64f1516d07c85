//! Parses the names of objects and sizes.

use std::fmt;
use std::str::FromStr;

use pool_catalog::api::SnapshotName;
use pool_catalog::{ErrorKind, PoolError, PoolResult, SIZE_STEP_BYTES, names};

/// `POOL/NAME`: a volume or a schedule.
#[derive(Clone, Debug)]
pub struct ObjectPath {
    pub pool: String,
    pub name: String,
}

impl FromStr for ObjectPath {
    type Err = PoolError;

    fn from_str(text: &str) -> PoolResult<ObjectPath> {
        let (pool, name) = text
            .split_once('/')
            .ok_or_else(|| ErrorKind::Invalid.error("expected POOL/NAME, such as tank/db"))?;
        names::check_pool(pool).and_then(|()| names::check("object", name))?;

        Ok(ObjectPath { pool: pool.to_owned(), name: name.to_owned() })
    }
}

impl fmt::Display for ObjectPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.pool, self.name)
    }
}

/// `POOL/VOLUME@NAME`.
#[derive(Clone, Debug)]
pub struct SnapshotPath {
    pub pool: String,
    pub snapshot: SnapshotName,
}

impl FromStr for SnapshotPath {
    type Err = PoolError;

    fn from_str(text: &str) -> PoolResult<SnapshotPath> {
        let parts = text.split_once('@').filter(|(volume, _)| volume.contains('/'));
        let (volume, name) = parts
            .ok_or_else(|| ErrorKind::Invalid.error("expected POOL/VOLUME@NAME, such as tank/db@monday"))?;
        let ObjectPath { pool, name: volume } = volume.parse()?;

        names::check("snapshot", name)
            .map(|()| SnapshotPath { pool, snapshot: SnapshotName { volume, name: name.to_owned() } })
    }
}

impl fmt::Display for SnapshotPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.pool, self.snapshot)
    }
}

pub fn pool_name(text: &str) -> PoolResult<String> {
    names::check_pool(text).map(|()| text.to_owned())
}

/// Removes `POOL/` from the name of an object that must be in `pool`.
pub fn within(pool: &str, path: &str) -> PoolResult<String> {
    match path.split_once('/') {
        Some((other, _)) if other != pool => {
            Err(ErrorKind::Invalid.error(format!("{path:?} must be in pool {pool}")))
        }
        parts => Ok(parts.map_or(path, |(_, name)| name).to_owned()),
    }
}

/// Parses a volume's size. A small number most likely lacks its unit, and a relative size would not be safe to repeat.
pub fn volume_size(text: &str) -> PoolResult<u64> {
    match text.parse::<tool::size::Size>().map_err(|e| ErrorKind::Invalid.error(e))?.0 {
        bytes if bytes >= SIZE_STEP_BYTES && !text.starts_with('+') => Ok(bytes),
        _ => Err(ErrorKind::Invalid.error("expected an absolute size of at least 1M, such as 100G")),
    }
}

/// Parses a local date with an optional time, or an interval from now, into Unix seconds.
pub fn future_time(text: &str) -> PoolResult<u64> {
    if let Ok(seconds) = tool::time::interval(text) {
        return Ok(tool::time::now().saturating_add(seconds));
    }

    local_time(text).ok_or_else(|| {
        ErrorKind::Invalid
            .error("expected a date such as 2030-12-31 or \"2030-12-31 18:00\", or an interval such as 30d")
    })
}

/// The Unix time at which a clock in UTC shows this year, month, day, hour, minute and second.
fn as_utc([year, month, day, hour, minute, second]: [i32; 6]) -> Option<i64> {
    let small = |number: i32| u8::try_from(number).ok();
    let date = time::Date::from_calendar_date(year, small(month)?.try_into().ok()?, small(day)?).ok()?;

    Some(date.with_hms(small(hour)?, small(minute)?, small(second)?).ok()?.as_utc().unix_timestamp())
}

fn local_time(text: &str) -> Option<u64> {
    let (date, clock) = text.split_once([' ', 'T']).unwrap_or((text, "0:0"));
    let numbers = |text: &str, separator| {
        text.split(separator).map(|part| part.parse().ok()).collect::<Option<Vec<i32>>>()
    };
    let wanted = match (&numbers(date, '-')?[..], &numbers(clock, ':')?[..]) {
        (&[year, month, day], &[hour, minute]) => as_utc([year, month, day, hour, minute, 0]),
        (&[year, month, day], &[hour, minute, second]) => as_utc([year, month, day, hour, minute, second]),
        _ => None,
    }?;

    // The zone's offset depends on the result, so the second step corrects for daylight saving time.
    let corrected = |guess: i64| {
        let shown = reactor::clock::local(guess.try_into().ok()?);
        let shown = as_utc([
            shown.year.try_into().ok()?,
            shown.month,
            shown.day,
            shown.hour,
            shown.minute,
            shown.second,
        ])?;
        Some(guess + wanted - shown)
    };
    corrected(corrected(wanted)?)?.try_into().ok()
}

/// Parses a limit in bytes per second. A small number most likely lacks its unit, and would make the host's commands time out.
pub fn bandwidth(text: &str) -> PoolResult<tool::size::Size> {
    const BARE_NUMBER_MIN: u64 = 64 << 10;

    match text.parse::<u64>() {
        Ok(1..BARE_NUMBER_MIN) => Err(ErrorKind::Invalid.error(format!("expected a unit, as in {text}M"))),
        _ => text.parse().map_err(|e| ErrorKind::Invalid.error(e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_in_local_time_and_must_exist() {
        let shown = |text| future_time(text).map(tool::time::iso).ok();

        assert_eq!(shown("2031-07-04").as_deref(), Some("2031-07-04 00:00:00"));
        assert_eq!(shown("2031-01-04T18:05").as_deref(), Some("2031-01-04 18:05:00"));
        assert_eq!(
            ["2031-02-30", "2031-07", "07/04/2031", "2031-07-04 25:00", "30"].map(shown),
            [const { None }; 5]
        );
    }
}
