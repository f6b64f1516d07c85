//! Probes that use scripts and files on the director.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lvs_core::model::WEIGHT_MAX;
use lvs_core::model::desired::Script;

use crate::checks::blocking::run_blocking;
use crate::checks::failure::{ProbeFailure, ProbeResult, director_side_failure, fail};
use crate::checks::system_files::read_file_prefix;

const NUMBER_BYTES_MAX: usize = 128;

pub(super) async fn script(script: &Script, sets_weight: bool, limit: Duration) -> ProbeResult<Option<u32>> {
    // If the check is cancelled, this guard is dropped and the script is killed.
    let cancel_guard = Arc::new(());
    let script = script.clone();
    let weak_guard = Arc::downgrade(&cancel_guard);
    match run_blocking(move || {
        Ok(crate::checks::script::run(&script, limit, || weak_guard.strong_count() > 0)?)
    })
    .await?
    {
        0 => Ok(None),
        code @ 2.. if sets_weight => Ok(Some(code.unsigned_abs() - 2)),
        code => fail(format!("exit code {code}")),
    }
}

pub(super) async fn file(path: &str, factor: i32, reverse: bool, weight: u32) -> ProbeResult<Option<u32>> {
    let path = path.to_owned();
    let number = run_blocking(move || match read_file_prefix(&path, NUMBER_BYTES_MAX) {
        Ok(text) => parse_number(&String::from_utf8_lossy(&text))
            .ok_or(ProbeFailure::DirectorSide(format!("{path} does not contain a number"))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(director_side_failure(&path, error)),
    });

    let number = number.await?;
    let weight_delta = number.saturating_mul(i64::from(factor) * if reverse { -1 } else { 1 });
    if (factor == 0 && (number != 0) != reverse) || weight_delta <= i32::MIN.into() {
        return fail(format!("the file's value is {number}"));
    }

    Ok((weight_delta != 0)
        .then(|| weight_delta.saturating_add(weight.into()).clamp(0, WEIGHT_MAX.into()) as u32))
}

fn parse_number(text: &str) -> Option<i64> {
    let word = text.split_whitespace().next().unwrap_or("0");
    word.strip_prefix("0x").map_or(word.parse(), |digits| i64::from_str_radix(digits, 16)).ok()
}

pub(super) async fn maintenance(paths: &[String]) -> ProbeResult {
    let paths = paths.to_vec();
    run_blocking(move || match paths.iter().find(|path| Path::new(path).exists()) {
        Some(path) => fail(format!("in maintenance: {} exists", base::text::escape_unprintable(path))),
        None => Ok(()),
    })
    .await
}
