//! Asks `smartctl` about a disk, and interprets its JSON. The fields and exit bits are those of smartctl(8), from 7.0 on.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use base::text::escape_unprintable;
use runtime::service::program::{Program, ProgramError};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(30);
const OUTPUT_BYTES_MAX: usize = 1 << 20;
/// The exit status that `--nocheck` is given for a sleeping disk. smartctl never sets these two bits together itself.
const ASLEEP_STATUS: u64 = 3;
const FAILING_BIT: u64 = 1 << 3;
const PREFAILURE_BIT: u64 = 1 << 4;
/// The attributes Current_Pending_Sector and Offline_Uncorrectable. Some disks use their numbers for other things.
const UNREADABLE_ATTRIBUTES: [&str; 2] = ["Current_Pending_Sector", "Offline_Uncorrectable"];
const WORN_PERCENT: u64 = 95;

/// The bits of Critical Warning, in NVMe's SMART / Health Information log.
const NVME_TEMPERATURE_BIT: u64 = 1 << 1;
const NVME_WARNINGS: [(u64, &str); 4] = [
    (1 << 3, "it has become read-only"),
    (1 << 0, "it is running out of spare blocks"),
    (1 << 2, "its reliability is degraded"),
    (1 << 4, "its protection against power loss has failed"),
];

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reading {
    Healthy,
    /// The disk predicts its failure, or is worn out.
    Failing(String),
    /// A condition that may pass, with its remedy.
    Suspect(&'static str),
    Asleep,
    Unknown(String),
}

fn failure(report: &Value, status: u64) -> Option<String> {
    let nvme = &report["nvme_smart_health_information_log"];
    let warnings = nvme["critical_warning"].as_u64().unwrap_or(0);
    let has_failed = report["smart_status"]["passed"] == false || status & FAILING_BIT != 0;

    if let Some((_, text)) = NVME_WARNINGS.iter().find(|(bit, _)| warnings & bit != 0) {
        Some((*text).to_owned())
    } else if has_failed && warnings != NVME_TEMPERATURE_BIT {
        Some("it predicts its own failure".to_owned())
    } else if status & PREFAILURE_BIT != 0 {
        Some("a SMART attribute has reached its failure threshold".to_owned())
    } else {
        let used = nvme["percentage_used"].as_u64().filter(|percent| *percent >= WORN_PERCENT);
        used.map(|percent| format!("it has used {percent}% of its endurance"))
    }
}

/// Old errors in the disk's logs and counters are ignored, because they never go away.
fn interpret(report: &Value) -> Reading {
    let status = report["smartctl"]["exit_status"].as_u64().unwrap_or(0);
    let warnings = report["nvme_smart_health_information_log"]["critical_warning"].as_u64().unwrap_or(0);
    let has_unreadable_sectors =
        report["ata_smart_attributes"]["table"].as_array().into_iter().flatten().any(|row| {
            UNREADABLE_ATTRIBUTES.iter().any(|name| row["name"] == *name)
                && row["raw"]["value"].as_u64() > Some(0)
        });

    if status == ASLEEP_STATUS {
        Reading::Asleep
    } else if let Some(cause) = failure(report, status) {
        Reading::Failing(cause)
    } else if warnings & NVME_TEMPERATURE_BIT != 0 {
        Reading::Suspect("is outside its temperature range; check its cooling")
    } else if has_unreadable_sectors {
        Reading::Suspect("has unreadable sectors; scrub its data, and replace it if they remain")
    } else if report["smart_status"]["passed"] == true {
        Reading::Healthy
    } else {
        let message = report["smartctl"]["messages"][0]["string"].as_str();
        Reading::Unknown(escape_unprintable(message.unwrap_or("it does not support SMART")).into_owned())
    }
}

/// Checks the disk at `path`, unless it sleeps. Detecting the type of a SATA disk could wake it, so `is_sata` states it.
pub fn read(path: &str, is_sata: bool) -> Reading {
    let nocheck = format!("--nocheck=standby,{ASLEEP_STATUS}");
    let device = if is_sata { "--device=sat" } else { "--device=auto" };
    let program = Program {
        path: Path::new("smartctl"),
        arguments: &["--json", "--health", "--attributes", &nocheck, device, path],
        variables: &[],
        input: "",
        limit: TIMEOUT,
        output_bytes_max: OUTPUT_BYTES_MAX as u64,
    };

    match program.run().map(|output| serde_json::from_str(&output.first(OUTPUT_BYTES_MAX))) {
        Ok(Ok(report)) => interpret(&report),
        Ok(Err(_)) => {
            Reading::Unknown("smartctl prints no JSON; install smartmontools 7.0 or later".to_owned())
        }
        Err(ProgramError::System { source, .. }) if source.kind() == ErrorKind::NotFound => {
            Reading::Unknown("smartctl is missing; install smartmontools".to_owned())
        }
        Err(error) => Reading::Unknown(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ata(status: u64, passed: bool, name: &str, raw: u64) -> Reading {
        interpret(&json!({
            "smartctl": { "exit_status": status },
            "smart_status": { "passed": passed },
            "ata_smart_attributes": { "table": [{ "name": name, "raw": { "value": raw } }] },
        }))
    }

    fn nvme(warning: u64, used: u64) -> Reading {
        interpret(&json!({
            "smartctl": { "exit_status": if warning == 0 { 0 } else { 8 } },
            "smart_status": { "passed": warning == 0 },
            "nvme_smart_health_information_log": { "critical_warning": warning, "percentage_used": used, "media_errors": 3 },
        }))
    }

    #[test]
    fn present_faults_are_found() {
        assert!(matches!(ata(8, false, "Power_On_Hours", 9), Reading::Failing(_)));
        assert!(matches!(ata(16, true, "Power_On_Hours", 9), Reading::Failing(_)));
        assert!(matches!(ata(0, true, "Current_Pending_Sector", 8), Reading::Suspect(_)));

        assert_eq!(nvme(3, 1), Reading::Failing("it is running out of spare blocks".to_owned()));
        assert_eq!(nvme(0, 97), Reading::Failing("it has used 97% of its endurance".to_owned()));
        assert!(matches!(nvme(2, 1), Reading::Suspect(_)));
    }

    #[test]
    fn past_errors_are_no_problem() {
        assert_eq!(ata(4 | 32 | 64 | 128, true, "Reallocated_Sector_Ct", 2), Reading::Healthy);
        assert_eq!(nvme(0, 40), Reading::Healthy);
    }

    #[test]
    fn disk_without_an_answer_is_not_healthy() {
        let unsupported = json!({ "smartctl": { "exit_status": 1, "messages": [{ "string": "Unable to detect device type" }] } });

        assert_eq!(interpret(&unsupported), Reading::Unknown("Unable to detect device type".to_owned()));
        assert_eq!(interpret(&json!({ "smartctl": { "exit_status": 3 } })), Reading::Asleep);
    }
}
