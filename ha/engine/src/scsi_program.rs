//! Verifies the external `fence_scsi` program, which handles kernel disks.
//!
//! That program reports success whenever the key that it is given is absent, even if the victim has another key or the disk has
//! no reservation. So the disks are read before and after it runs, with `sg_persist`, which the program also uses.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ha_conf::Parameters;
use ha_conf::fence_agent::plain;
use ha_node::FenceRun;
use service::program::{Program, ProgramError};

use crate::scsi_keys::{ScsiKeyError, VictimKeys};

/// The exit code of sg3_utils for a unit attention, which the failed command has cleared.
const UNIT_ATTENTION: i32 = 6;
/// The maximum number of attempts for a command. A disk can have several unit attentions queued on each path.
const ATTEMPTS_MAX: usize = 20;
/// The output limit, which is far above that of a full list of keys.
const OUTPUT_BYTES_MAX: usize = 1 << 16;

/// Why a fence of kernel disks is not proven.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KernelDiskError {
    #[error("the fence_scsi program cannot be verified without `devices`; list the disks in cluster.conf")]
    NoDevices,
    #[error("sg_persist is not installed; Debian has it in the package sg3-utils")]
    NoReader,
    #[error(transparent)]
    Reader(#[from] ProgramError),
    #[error(transparent)]
    Parameter(#[from] ScsiKeyError),
    #[error("{device}: cannot read the persistent reservations: {output}")]
    Unreadable { device: String, output: String },
    #[error("{device}: {source}")]
    Key { device: String, source: ScsiKeyError },
    #[error("{device}: key {key:#x} is still registered")]
    StillRegistered { device: String, key: u64 },
    #[error(
        "{0}: the disk has no reservation for registrants, so any node can write; restart plinthd on this node to reserve it"
    )]
    NotReserved(String),
    #[error("{0}")]
    Agent(String),
}

/// The disks of one request.
pub(crate) struct KernelDisks<'a> {
    sg_persist: PathBuf,
    devices: Vec<&'a str>,
    deadline: Instant,
}

impl<'a> KernelDisks<'a> {
    /// Starts the request's timeout.
    pub fn new(run: &'a FenceRun) -> Result<Self, KernelDiskError> {
        let sg_persist = crate::fence_agents::program("sg_persist").map_err(|_| KernelDiskError::NoReader)?;
        Self::with_reader(run, sg_persist)
    }

    fn with_reader(run: &'a FenceRun, sg_persist: PathBuf) -> Result<Self, KernelDiskError> {
        let devices = run.devices();
        if devices.is_empty() {
            return Err(KernelDiskError::NoDevices);
        }
        Ok(KernelDisks { sg_persist, devices, deadline: Instant::now() + run.limit })
    }

    /// Fences a node. `remove` runs the program for one key, with a timeout.
    pub fn fence(
        &self,
        keys: &VictimKeys,
        remove: impl Fn(u64, Duration) -> Result<(), String>,
    ) -> Result<(), KernelDiskError> {
        let to_remove = |device: &str| {
            let found = keys.to_remove(&self.keys(device)?);
            found.map_err(|source| KernelDiskError::Key { device: device.into(), source })
        };
        let mut present = BTreeSet::new();
        for device in &self.devices {
            present.extend(to_remove(device)?);
        }
        for key in present {
            tracing::info!("fence_scsi: removing key {key:#x}");
            remove(key, self.time_left()).map_err(KernelDiskError::Agent)?;
        }
        for &device in &self.devices {
            if let Some(&key) = to_remove(device)?.first() {
                return Err(KernelDiskError::StillRegistered { device: device.into(), key });
            }
        }
        self.check_reserved()
    }

    /// Removes [`VictimKeys::leftover`] of this node, if a disk has it.
    pub fn remove_leftover(
        &self,
        own: &VictimKeys,
        remove: impl Fn(u64, Duration) -> Result<(), String>,
    ) -> Result<(), KernelDiskError> {
        let Some(key) = own.leftover() else { return Ok(()) };
        for device in &self.devices {
            if self.keys(device)?.contains(&key) {
                tracing::info!("fence_scsi: removing key {key:#x}");
                return remove(key, self.time_left()).map_err(KernelDiskError::Agent);
            }
        }
        Ok(())
    }

    /// Checks that only registrants can write to the disks.
    pub fn check_reserved(&self) -> Result<(), KernelDiskError> {
        for &device in &self.devices {
            // The types are "registrants only" and "all registrants".
            let output = self.read("--read-reservation", device)?;
            if !output.lines().any(|line| line.contains("type:") && line.contains("registrants")) {
                return Err(KernelDiskError::NotReserved(device.into()));
            }
        }
        Ok(())
    }

    pub fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    fn keys(&self, device: &str) -> Result<Vec<u64>, KernelDiskError> {
        let output = self.read("--read-keys", device)?;
        parse_keys(&output).ok_or_else(|| unreadable(device, &output))
    }

    fn read(&self, action: &str, device: &str) -> Result<String, KernelDiskError> {
        let arguments = ["--no-inquiry", "--in", "--readonly", action, &format!("--device={device}")];
        let mut output = String::new();
        for _ in 0..ATTEMPTS_MAX {
            let program = Program {
                path: &self.sg_persist,
                arguments: &arguments,
                variables: &[],
                input: "",
                limit: self.time_left(),
                output_bytes_max: OUTPUT_BYTES_MAX as u64,
            };
            let ended = program.run()?;
            output = ended.first(OUTPUT_BYTES_MAX);
            match ended.status.code() {
                Some(0) => return Ok(output),
                Some(UNIT_ATTENTION) => {}
                _ => break,
            }
        }
        Err(unreadable(device, &output))
    }
}

/// Returns the program's parameters for `key`.
pub(crate) fn parameters(run: &FenceRun, key: u64) -> Parameters {
    let mut parameters = run.parameters.clone();
    // The program compares the key as text with those that the disks list: lowercase, without leading zeros.
    parameters.insert("key".into(), format!("{key:x}"));
    // It splits `devices` only at commas, and takes any value of `aptpl` as true.
    parameters.entry("devices".into()).and_modify(|devices| *devices = run.devices().join(","));
    if is_aptpl_off(run) {
        parameters.remove("aptpl");
    }
    parameters
}

/// Whether the `aptpl` parameter of `fence_scsi` is set to false.
pub fn is_aptpl_off(run: &FenceRun) -> bool {
    run.parameters.get("aptpl").is_some_and(|value| matches!(value.as_str(), "0" | "no" | "off" | "false"))
}

fn unreadable(device: &str, output: &str) -> KernelDiskError {
    KernelDiskError::Unreadable { device: device.into(), output: plain(output) }
}

/// Parses the output of `sg_persist --read-keys`. Returns `None` unless the list is complete, because a missing key would appear to
/// have been removed.
fn parse_keys(output: &str) -> Option<Vec<u64>> {
    let mut lines = output.lines().map(str::trim).skip_while(|line| !line.starts_with("PR generation="));
    let summary = lines.next()?.split_once(", ")?.1;
    if summary == "there are NO registered reservation keys" {
        return Some(Vec::new());
    }
    let count: usize = summary.split_once(" registered reservation key")?.0.parse().ok()?;
    let keys: Vec<u64> =
        lines.map_while(|line| u64::from_str_radix(line.strip_prefix("0x")?, 16).ok()).collect();
    (keys.len() == count).then_some(keys)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::scsi_keys::ScsiInitiator;
    use crate::scsi_keys::tests::{PROGRAMS, request};

    /// Answers like `sg_persist`. A disk is a file of keys, and is reserved if `DISK.type` exists.
    const SG_PERSIST: &str = r#"disk=${5#--device=}
[ -f "$disk" ] || { echo "sg_persist: error opening $disk" >&2; exit 52; }
if [ -f "$disk.attention" ]; then rm "$disk.attention"; exit 6; fi
if [ "$4" = --read-keys ]; then
    echo "  PR generation=0x4, $(wc -l <"$disk") registered reservation keys follow:"; sed 's/^/    0x/' "$disk"
elif [ -f "$disk.type" ]; then
    printf '  PR generation=0x4, Reservation follows:\n    Key=0x1\n    scope: LU_SCOPE,  type: %s\n' "$(cat "$disk.type")"
else
    echo "  PR generation=0x4, there is NO reservation held"
fi"#;

    #[test]
    fn parameters_have_the_form_that_the_program_understands() {
        let run = request(&[("devices", "/dev/sdb, /dev/sdc"), ("aptpl", "0"), ("key", "0x0A3")]);
        assert_eq!(
            parameters(&run, 0xa3),
            request(&[("devices", "/dev/sdb,/dev/sdc"), ("key", "a3")]).parameters
        );
        assert_eq!(parameters(&request(&[("aptpl", "1")]), 1)["aptpl"], "1");
    }

    #[test]
    fn key_lists_are_parsed_only_if_complete() {
        let header = "  PR generation=0x6, 2 registered reservation keys follow:\n";
        assert_eq!(parse_keys(&format!("{header}    0xc1b0000\n    0x1\n")), Some(vec![0xc1b_0000, 1]));
        assert_eq!(parse_keys(&format!("{header}    0xc1b0000\n")), None);
        let one = "  PR generation=0x1, 1 registered reservation key follows:\n    0xa3\n";
        assert_eq!(parse_keys(one), Some(vec![0xa3]));
        assert_eq!(
            parse_keys("  PR generation=0x0, there are NO registered reservation keys\n"),
            Some(vec![])
        );
        assert_eq!((parse_keys(""), parse_keys("PR in: command not supported\n")), (None, None));
    }

    #[test]
    fn fence_succeeds_only_if_the_disks_reject_the_victim() {
        let _programs = PROGRAMS.lock();
        let dir = world::TestDir::new();
        let sg_persist = dir.program("sg_persist", SG_PERSIST);
        let disks = [dir.path("a"), dir.path("b")];
        let devices = format!("{},{}", disks[0].display(), disks[1].display());
        let run = request(&[("devices", &devices)]);
        // Returns the keys that the program was asked to remove. Like the real one, it succeeds for a key that is absent.
        let fence = |on_a: &str, on_b: &str, is_effective: bool| {
            for (disk, keys) in disks.iter().zip([on_a, on_b]) {
                std::fs::write(disk, format!("ddb40001\n{keys}")).unwrap();
            }
            let asked = RefCell::new(Vec::new());
            let remove = |key: u64, _| {
                asked.borrow_mut().push(key);
                for disk in disks.iter().filter(|_| is_effective) {
                    let rest = std::fs::read_to_string(disk).unwrap().replace(&format!("{key:x}\n"), "");
                    std::fs::write(disk, rest).unwrap();
                }
                Ok(())
            };
            let keys = VictimKeys::new(&run, ScsiInitiator::Kernel).unwrap();
            KernelDisks::with_reader(&run, sg_persist.clone())?.fence(&keys, remove).map(|()| asked.take())
        };
        dir.put("a.type", "Write Exclusive, registrants only");
        assert!(matches!(fence("", "", true), Err(KernelDiskError::NotReserved(_))));
        dir.put("b.type", "Write Exclusive");
        assert!(matches!(fence("ddb40003\n", "ddb40003\n", true), Err(KernelDiskError::NotReserved(_))));
        dir.put("b.type", "Write Exclusive, all registrants");
        dir.put("b.attention", "");
        assert_eq!(fence("ddb40003\n", "ddb40003\n", true).unwrap(), [0xddb4_0003]);
        assert_eq!(fence("", "", true).unwrap(), [0_u64; 0]);
        // The victim has registered through Plinth's initiator as well.
        assert_eq!(fence("ddb40003\n", "6c9d0003\n", true).unwrap(), [0x6c9d_0003, 0xddb4_0003]);
        // The victim's key was edited while the cluster was down.
        assert!(matches!(
            fence("ddb40003\n", "a3\n", true),
            Err(KernelDiskError::Key { source: ScsiKeyError::Unexplained(0xa3), .. })
        ));
        assert!(matches!(
            fence("", "ddb40003\n", false),
            Err(KernelDiskError::StillRegistered { key: 0xddb4_0003, .. })
        ));

        let leftovers = |keys: &str| {
            dir.put("b", keys);
            let asked = RefCell::new(Vec::new());
            let remove = |key: u64, _| {
                asked.borrow_mut().push(key);
                Ok(())
            };
            let own = VictimKeys::new(&run, ScsiInitiator::Kernel).unwrap();
            KernelDisks::with_reader(&run, sg_persist.clone())
                .unwrap()
                .remove_leftover(&own, remove)
                .unwrap();
            asked.take()
        };
        assert_eq!(leftovers("ddb40003\n6c9d0003\n6c9d0001\n"), [0x6c9d_0003]);
        assert_eq!(leftovers("ddb40003\n6c9d0001\n"), [0_u64; 0]);

        let check = |run: &FenceRun| KernelDisks::with_reader(run, sg_persist.clone())?.check_reserved();
        assert!(matches!(check(&request(&[("devices", "/none")])), Err(KernelDiskError::Unreadable { .. })));
        assert!(matches!(check(&request(&[])), Err(KernelDiskError::NoDevices)));
    }
}
