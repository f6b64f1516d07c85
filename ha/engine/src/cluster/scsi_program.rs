//! Verifies the external `fence_scsi` program, which handles kernel disks.
//!
//! That program reports success whenever the given key is absent, even if the victim has another key or the disk has no reservation.
//! This module therefore reads the disks before and after the program runs. It does so with `sg_persist`, which the program also uses.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use base::{SharedSort, lock};
use ha_cluster::node::FenceRun;
use ha_conf::Parameters;
use ha_conf::fence_agent::sanitize;
use runtime::service::program::{Program, ProgramError};

use crate::cluster::agent_program::{AgentProgramError, find_program};
use crate::cluster::scsi_keys::{REGISTRATION_WINDOW, ScsiInitiator, ScsiKeyError, VictimKeys};

/// The exit code of sg3_utils for a unit attention, which the failed command has cleared.
const UNIT_ATTENTION: i32 = 6;
/// The maximum number of attempts for a command. A disk can have several unit attentions queued on each path.
const ATTEMPTS_MAX: usize = 20;
/// The output limit, which is far above that of a full list of keys.
const OUTPUT_BYTES_MAX: usize = 1 << 16;
/// The directory in which the kernel describes block devices.
const SYS_BLOCK: &str = "/sys/class/block";

/// Why a `fence_scsi` action on kernel disks failed, or could not be verified.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KernelDiskError {
    #[error("the fence_scsi program cannot be verified without `devices`; list the disks in cluster.conf")]
    NoDevices,
    #[error("sg_persist is not installed; Debian has it in the package sg3-utils")]
    SgPersistMissing,
    #[error(transparent)]
    SgPersist(#[from] ProgramError),
    #[error(transparent)]
    Parameter(#[from] ScsiKeyError),
    #[error("{device}: cannot read the persistent reservations: {output}")]
    Unreadable { device: String, output: String },
    #[error("{device}: sg_persist {action} failed: {output}")]
    CommandFailed { device: String, action: &'static str, output: String },
    #[error("{device}: {source}")]
    Key { device: String, source: ScsiKeyError },
    #[error("{device}: key {key:#x} is still registered")]
    StillRegistered { device: String, key: u64 },
    #[error(
        "{0}: the disk has no reservation for registrants, so any node can write; restart plinthd on this node to reserve it"
    )]
    NotReserved(String),
    #[error(
        "{0}: this node's key is not registered on every path; once all paths work, restart plinthd on this node"
    )]
    NotRegistered(String),
    #[error(transparent)]
    Agent(AgentProgramError),
}

/// The disks on which this node has claimed its keys since it joined.
#[derive(Default)]
pub(crate) struct ClaimedDisks(Mutex<BTreeSet<String>>);

/// The disks of one request.
pub(crate) struct KernelDisks<'a> {
    run: &'a FenceRun,
    sg_persist: PathBuf,
    devices: Vec<&'a str>,
    deadline: Instant,
}

impl<'a> KernelDisks<'a> {
    /// Locates `sg_persist` for the disks of `run`. The request's timeout starts now.
    pub fn new(run: &'a FenceRun) -> Result<Self, KernelDiskError> {
        let sg_persist = find_program("sg_persist").map_err(|_| KernelDiskError::SgPersistMissing)?;
        Self::with_sg_persist(run, sg_persist)
    }

    fn with_sg_persist(run: &'a FenceRun, sg_persist: PathBuf) -> Result<Self, KernelDiskError> {
        let devices = run.devices();
        if devices.is_empty() {
            return Err(KernelDiskError::NoDevices);
        }

        Ok(KernelDisks { run, sg_persist, devices, deadline: Instant::now() + run.limit })
    }

    /// Fences a node. `remove` runs the program for one key, with a timeout.
    pub fn fence(
        &self,
        keys: &VictimKeys,
        remove: impl Fn(u64, Duration) -> Result<(), AgentProgramError>,
    ) -> Result<(), KernelDiskError> {
        let to_remove = |device: &str| {
            let found = keys.to_remove(&self.read_keys(device)?);
            found.map_err(|source| KernelDiskError::Key { device: device.into(), source })
        };

        let mut present = BTreeSet::new();
        for device in &self.devices {
            present.extend(to_remove(device)?);
        }

        for key in present {
            tracing::info!(key = %format_args!("{key:#x}"), "fence_scsi: removing key");
            remove(key, self.time_left()).map_err(KernelDiskError::Agent)?;
        }

        for &device in &self.devices {
            if let Some(&key) = to_remove(device)?.first() {
                return Err(KernelDiskError::StillRegistered { device: device.into(), key });
            }
        }

        self.check_reserved()
    }

    /// Registers this node and claims its keys (see [`VictimKeys::claimed`]). `register` runs the program, with a timeout.
    pub fn unfence(
        &self,
        local_keys: &VictimKeys,
        claimed: &ClaimedDisks,
        register: impl Fn(Duration) -> Result<(), KernelDiskError>,
    ) -> Result<(), KernelDiskError> {
        let is_joining = self.run.registrations.is_joining;
        let needs_claim = |device: &&str| is_joining || !lock(&claimed.0).contains(*device);
        let keys_to_claim = self.devices.iter().copied().filter(needs_claim);
        let keys_to_claim: Result<BTreeMap<_, _>, KernelDiskError> =
            keys_to_claim.map(|device| Ok((device, local_keys.claimed(&self.read_keys(device)?)))).collect();

        // Run the program even if a disk is unreadable, because its error describes the cause better.
        register(self.time_left())?;
        let keys_to_claim = keys_to_claim?;

        // Register each path here too. The program skips registration whenever the reservation is held under this node's key, even if
        // the holder is another registrant with the same key.
        let mut paths = BTreeSet::new();
        let mut claims = Vec::new();

        for &device in &self.devices {
            let registered = self.register(device, local_keys.primary)?;
            let keys = keys_to_claim.get(device).filter(|keys| !keys.is_empty());
            claims.extend(registered.first().cloned().zip(keys.cloned()));
            paths.extend(registered);
        }

        if !claims.is_empty() {
            if !is_joining {
                std::thread::sleep(REGISTRATION_WINDOW);
            }
            self.claim(&paths, local_keys, &claims)?;
        }

        lock(&claimed.0).extend(keys_to_claim.into_keys().map(String::from));
        Ok(())
    }

    /// Removes all registrations of the claimed keys, except those of this node's `paths`. Each entry of `claims` is a path to a
    /// disk and the keys to claim on it. All disks are handled together, because two of them can be paths to the same LUN. Every
    /// command fails if this node has been fenced.
    fn claim(
        &self,
        paths: &BTreeSet<String>,
        local_keys: &VictimKeys,
        claims: &[(String, Vec<u64>)],
    ) -> Result<(), KernelDiskError> {
        let primary = local_keys.primary;
        let temporary = local_keys.temporary();
        paths.iter().try_for_each(|path| self.reserve_out(path, "--register", primary, temporary))?;

        for (path, keys) in claims {
            let registered = self.read_keys(path)?;
            for &key in keys.iter().filter(|key| registered.contains(key)) {
                tracing::info!(%path, key = %format_args!("{key:#x}"), "fence_scsi: removing earlier registrations of the key");
                self.reserve_out(path, "--preempt-abort", temporary, key)?;
            }
        }

        paths.iter().try_for_each(|path| self.reserve_out(path, "--register", temporary, primary))
    }

    /// Registers the working paths of `device`, and returns them.
    fn register(&self, device: &str, key: u64) -> Result<Vec<String>, KernelDiskError> {
        let mut registered = Vec::new();
        let mut failure = None;

        for path in paths(Path::new(SYS_BLOCK), device) {
            match self.reserve_out(&path, "--register-ignore", 0, key) {
                Ok(()) => registered.push(path),
                Err(error) => {
                    tracing::warn!(%error, "fence_scsi: cannot register a path");
                    failure = Some(error);
                }
            }
        }

        failure.filter(|_| registered.is_empty()).map_or(Ok(registered), Err)
    }

    /// Sends a PERSISTENT RESERVE OUT command through `path`, which is registered with `reservation_key`.
    fn reserve_out(
        &self,
        path: &str,
        action: &'static str,
        reservation_key: u64,
        action_key: u64,
    ) -> Result<(), KernelDiskError> {
        let reservation_key = format!("--param-rk={reservation_key:x}");
        let action_key = format!("--param-sark={action_key:x}");
        let mut arguments = vec!["--out", action, &reservation_key, &action_key];

        if action == "--preempt-abort" {
            arguments.push("--prout-type=5");
        } else if self.run.parameters.contains_key("aptpl") && !is_aptpl_off(self.run) {
            arguments.push("--param-aptpl");
        }

        let result = self.sg_persist(&arguments, path)?;
        result.map(drop).map_err(|output| KernelDiskError::CommandFailed {
            device: path.into(),
            action,
            output,
        })
    }

    /// Checks that this node could fence another one: the disks are reserved, and each path of this node is a registrant.
    pub fn check_ready(&self) -> Result<(), KernelDiskError> {
        self.check_reserved()?;
        let run = self.run;
        let me = self.run.by.node;

        // Handle requests whose target is this node itself, which a drill also makes.
        let configured = run.other_keys.iter().filter(|(node, _)| *node == me).map(|(_, key)| key.as_ref());
        let configured = configured.chain((run.node == me).then(|| run.parameters.get("key")));
        let local_keys: Vec<u64> =
            configured.filter_map(|key| ScsiInitiator::Kernel.key(run, me, key).ok()).collect();

        for &device in &self.devices {
            let registered = self.read_keys(device)?.iter().filter(|key| local_keys.contains(key)).count();
            if registered < paths(Path::new(SYS_BLOCK), device).len() {
                return Err(KernelDiskError::NotRegistered(device.into()));
            }
        }
        Ok(())
    }

    /// Checks that only registrants can write to the disks.
    fn check_reserved(&self) -> Result<(), KernelDiskError> {
        for &device in &self.devices {
            // Accept the reservation types "registrants only" and "all registrants".
            let output = self.reserve_in("--read-reservation", device)?;
            if !output.lines().any(|line| line.contains("type:") && line.contains("registrants")) {
                return Err(KernelDiskError::NotReserved(device.into()));
            }
        }
        Ok(())
    }

    pub fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    fn read_keys(&self, device: &str) -> Result<Vec<u64>, KernelDiskError> {
        let output = self.reserve_in("--read-keys", device)?;
        parse_keys(&output).ok_or_else(|| unreadable(device, &output))
    }

    fn reserve_in(&self, action: &str, device: &str) -> Result<String, KernelDiskError> {
        self.sg_persist(&["--in", "--readonly", action], device)?
            .map_err(|output| unreadable(device, &output))
    }

    /// Sends one command to `device`. The inner result is `Ok` if the command succeeded, and holds its output in either case.
    fn sg_persist(&self, arguments: &[&str], device: &str) -> Result<Result<String, String>, ProgramError> {
        let device = format!("--device={device}");
        let arguments = [&["--no-inquiry"], arguments, &[device.as_str()]].concat();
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

            let finished = program.run()?;
            output = finished.first(OUTPUT_BYTES_MAX);

            match finished.status.code() {
                Some(0) => return Ok(Ok(output)),
                Some(UNIT_ATTENTION) => {}
                _ => break,
            }
        }

        Ok(Err(sanitize(&output)))
    }
}

/// Returns the paths of a multipath device, each of which is a separate registrant. For any other device, returns the device
/// itself.
fn paths(sys_block: &Path, device: &str) -> Vec<String> {
    let resolved = std::fs::canonicalize(device).unwrap_or_else(|_| device.into());
    let slaves = sys_block.join(resolved.file_name().unwrap_or_default()).join("slaves");
    let slaves = std::fs::read_dir(slaves).into_iter().flatten().flatten();
    let mut found: Vec<String> =
        slaves.flat_map(|slave| paths(sys_block, &format!("/dev/{}", slave.file_name().display()))).collect();

    found.shared_sort();
    if found.is_empty() { vec![resolved.display().to_string()] } else { found }
}

/// Returns the program's parameters for `key`.
pub(crate) fn parameters(run: &FenceRun, key: u64) -> Parameters {
    let mut parameters = run.parameters.clone();

    // The program compares keys as text, so use the form that `sg_persist` prints: lowercase, without leading zeros.
    parameters.insert("key".into(), format!("{key:x}"));

    // The program splits `devices` only at commas, and treats any value of `aptpl` as true.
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
    KernelDiskError::Unreadable { device: device.into(), output: sanitize(output) }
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
    use crate::cluster::scsi_keys::tests::{PROGRAMS, request};

    /// A mock of `sg_persist`. A disk is a file of keys, and is reserved if `DISK.type` exists.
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

            let requested = RefCell::new(Vec::new());
            let remove = |key: u64, _| {
                requested.borrow_mut().push(key);
                for disk in disks.iter().filter(|_| is_effective) {
                    let rest = std::fs::read_to_string(disk).unwrap().replace(&format!("{key:x}\n"), "");
                    std::fs::write(disk, rest).unwrap();
                }
                Ok(())
            };

            let keys = VictimKeys::new(&run, ScsiInitiator::Kernel).unwrap();
            KernelDisks::with_sg_persist(&run, sg_persist.clone())?
                .fence(&keys, remove)
                .map(|()| requested.take())
        };
        dir.write_file("a.type", "Write Exclusive, registrants only");
        assert!(matches!(fence("", "", true), Err(KernelDiskError::NotReserved(_))));
        dir.write_file("b.type", "Write Exclusive");
        assert!(matches!(fence("ddb40003\n", "ddb40003\n", true), Err(KernelDiskError::NotReserved(_))));
        dir.write_file("b.type", "Write Exclusive, all registrants");
        dir.write_file("b.attention", "");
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

        let check = |run: &FenceRun| KernelDisks::with_sg_persist(run, sg_persist.clone())?.check_ready();
        dir.write_file("b", "b2\n");
        assert!(matches!(check(&run), Err(KernelDiskError::NotRegistered(_))));
        dir.write_file("b", "ddb40001\n");
        check(&run).unwrap();
        assert!(matches!(check(&request(&[("devices", "/none")])), Err(KernelDiskError::Unreadable { .. })));
        assert!(matches!(check(&request(&[])), Err(KernelDiskError::NoDevices)));
    }

    /// A mock of both `sg_persist` and `fence_scsi` that tracks registrations by path. The file `DISK.PATH` holds a path's key, and
    /// this node's path is called `own`.
    const REGISTRANTS: &str = r#"for word; do case $word in
    --device=*) disk=${word#*=};; --param-rk=*) own=${word#*=};; --param-sark=*) key=${word#*=};;
    --read-keys|--register|--register-ignore|--preempt-abort) action=$word;;
esac; done
case $action in
--read-keys) echo "PR generation=0x1, $(cat "$disk".* | wc -l) registered reservation keys follow:"; sed 's/^/0x/' "$disk".*;;
--register-ignore) echo "$key" >"$disk.own";;
--register) grep -qx "$own" "$disk.own" && echo "$key" >"$disk.own" || exit 24;;
--preempt-abort) grep -qx "$own" "$disk.own" && lost=$(grep -lx "$key" "$disk".*) && rm $lost || exit 24;;
*) eval "$(grep -E '^(key|devices)=')"; echo "$key" >"$devices.own";;
esac"#;

    #[test]
    fn unfencing_removes_other_registrants_of_the_nodes_keys() {
        let _programs = PROGRAMS.lock();
        let dir = world::TestDir::new();
        let program = dir.program("program", REGISTRANTS);
        let claimed = ClaimedDisks::default();
        let mut run = request(&[("devices", &dir.path("disk").display().to_string())]);

        run.verb = ha_cluster::node::DeviceAction::On;
        run.by.node = run.node;

        let registrants = [("member", "ddb40001\n"), ("swapped", "ddb40003\n"), ("pacemaker", "6c9d0003\n")];
        let mut survivors = |is_joining, claimed: &ClaimedDisks| {
            for (path, key) in registrants {
                dir.write_file(&format!("disk.{path}"), key);
            }

            run.registrations.is_joining = is_joining;
            let disks = KernelDisks::with_sg_persist(&run, program.clone());
            crate::cluster::fence_agents::run_scsi(&program, &run, "web3", disks, claimed).unwrap();
            assert_eq!(std::fs::read_to_string(dir.path("disk.own")).unwrap(), "ddb40003\n");

            registrants.map(|(path, _)| dir.path(&format!("disk.{path}")).exists())
        };

        assert_eq!(survivors(true, &claimed), [true, false, false]);
        assert_eq!(survivors(false, &claimed), [true; 3], "a disk in use is not claimed twice");
        assert_eq!(survivors(true, &claimed), [true, false, false], "a node claims whenever it joins");
        assert_eq!(survivors(false, &ClaimedDisks::default()), [true, false, false], "the disk is new");
    }

    #[test]
    fn multipath_device_has_the_paths_of_its_slaves() {
        let dir = world::TestDir::new();
        for slave in ["dm-901/slaves/dm-900", "dm-900/slaves/sdzy", "dm-900/slaves/sdzx"] {
            std::fs::create_dir_all(dir.path(slave)).unwrap();
        }

        assert_eq!(paths(&dir.path(""), "/dev/dm-901"), ["/dev/sdzx", "/dev/sdzy"]);
        assert_eq!(paths(&dir.path(""), "/dev/sdzx"), ["/dev/sdzx"]);
    }
}
