//! Tests of the `ha init` planner against simulated hosts.

use super::facts::{DiskFacts, HostFacts};
use super::files::{CLUSTER_CONF, DRBD_CONF};
use super::plan::{InitPlan, check, plan};
use super::*;

const EMPTY: DiskFacts = DiskFacts {
    bytes: 1 << 30,
    has_metadata: false,
    is_consistent: false,
    has_data: false,
    start_is_used: false,
    is_metadata_area_used: false,
};
const USED: DiskFacts = DiskFacts { has_data: true, start_is_used: true, ..EMPTY };
/// A disk that belongs to a replicated resource.
const REPLICATED: DiskFacts =
    DiskFacts { has_metadata: true, is_consistent: true, is_metadata_area_used: true, ..USED };

fn options(more: &str) -> InitOptions {
    let line = format!("ha init --peer 10.0.0.2 --disk /dev/sdb --address 10.0.0.5/24 {more}");
    match Arguments::try_parse_from(line.split_whitespace()).unwrap().command {
        Command::Init(options) => *options,
        Command::Step => unreachable!(),
    }
}

/// The local host, the peer and the witness.
struct SimulatedHosts([HostFacts; 3]);

impl SimulatedHosts {
    fn with(disks: [DiskFacts; 2]) -> SimulatedHosts {
        let route_addresses = Some(("10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap()));
        let [local, peer] = disks.map(|disk| HostFacts { disk, route_addresses, ..HostFacts::default() });
        SimulatedHosts([local, peer, HostFacts::default()])
    }

    fn plan(&self, more: &str) -> anyhow::Result<InitPlan> {
        let (options, [local, peer, witness]) = (options(more), &self.0);
        check(&options)?;
        plan(&options, local, peer, options.witness.as_ref().map(|_| witness), [7; 32])
    }

    /// Returns one line for each step that is shown to the user.
    fn lines(&self, more: &str) -> Vec<String> {
        let line = |step: &Step| Some(format!("{:?} {}", step.at, step.action.text()?.lines().next()?));
        self.plan(more).unwrap().steps.iter().filter_map(line).collect()
    }

    /// Applies the effects of a step that a later probe of the hosts would see.
    fn apply_step(&mut self, Step { at, action }: &Step) {
        let facts = &mut self.0[*at as usize];
        match action {
            StepAction::Write { path, text, .. } => drop(facts.files.insert(path.clone(), text.clone())),
            StepAction::Key { path, key } => {
                facts
                    .keys
                    .insert(path.clone(), files::fingerprint_or_key(key.clone(), *at != HostRole::Witness));
            }
            StepAction::WaitForEngines(engines) => {
                (facts.engines, facts.serves) = (Some(engines.clone()), vec!["san".into()]);
            }
            StepAction::Run { args, .. } => match args.join(" ").as_str() {
                line if line.starts_with("dd ") => facts.disk = EMPTY,
                line if line.ends_with("wipe-md") => facts.disk = USED,
                "drbdadm -- --force create-md san" => {
                    facts.disk = DiskFacts {
                        has_metadata: true,
                        has_data: true,
                        is_metadata_area_used: true,
                        ..facts.disk
                    }
                }
                "drbdadm primary --force san" => facts.disk.is_consistent = true,
                line if line.starts_with("rm ") => drop(facts.files.remove(&args[1])),
                line if line.starts_with("ccs_tool update") => {
                    let text = facts.files[&args[2]].clone();
                    self.0[..2]
                        .iter_mut()
                        .for_each(|facts| drop(facts.files.insert(CLUSTER_CONF.into(), text.clone())));
                }
                _ => {}
            },
            StepAction::WaitForService(_) => {}
        }
    }

    fn after(disks: [DiskFacts; 2], more: &str) -> SimulatedHosts {
        let mut hosts = SimulatedHosts::with(disks);
        hosts.plan(more).unwrap().steps.iter().for_each(|step| hosts.apply_step(step));
        hosts
    }
}

#[test]
fn generated_config_is_valid_for_every_tiebreaker() {
    for (more, agent) in
        [("--witness san1", "fence_plinth"), ("--quorum-disk /dev/sdc", "fence_scsi"), ("", "two_node")]
    {
        let hosts =
            SimulatedHosts::after([EMPTY; 2], &format!("--address fd00::5 --initiator 10.0.0.0/24 {more}"));
        let text = &hosts.0[1].files[CLUSTER_CONF];
        let reading = ha_conf::rm::read(text).unwrap();
        assert!(text.contains(agent) && text.contains("10.0.0.5:3260 [fd00::5]:3260"), "{text}");
        assert_eq!((reading.rm.resources.len(), reading.warnings), (5, Vec::new()), "{text}");
        assert_eq!(
            hosts.plan(more).unwrap().closing_notes.iter().any(|r| r.contains("fence_ack_manual")),
            more.is_empty()
        );
    }
}

#[test]
fn init_resumes_after_interruption_at_any_step() {
    let more = "--witness san1 --keep-data --overwrite";
    let full_plan = SimulatedHosts::with([USED, REPLICATED]).plan(more).unwrap();
    for completed in 0..=full_plan.steps.len() {
        let mut hosts = SimulatedHosts::with([USED, REPLICATED]);
        full_plan.steps[..completed].iter().for_each(|step| hosts.apply_step(step));
        let rest = hosts.lines(more);
        let before: Vec<String> = full_plan.steps[..completed]
            .iter()
            .filter_map(|step| Some(format!("{:?} {}", step.at, step.action.text()?)))
            .collect();
        let count = |prefix: &str| before.iter().chain(&rest).filter(|line| line.starts_with(prefix)).count();
        let counts = [
            "Local dd",
            "Local drbdadm -- --force create-md",
            "Peer dd",
            "Peer drbdadm -- --force",
            "Local drbdadm primary",
        ]
        .map(count);
        assert_eq!(counts, [0, 1, 1, 1, 1], "after {completed} steps: {rest:#?}");
        hosts.plan(more).unwrap().steps.iter().for_each(|step| hosts.apply_step(step));
        assert_eq!(hosts.lines(more), [""; 0], "after {completed} steps");
        assert!(!hosts.0[0].files.contains_key(files::PENDING_CLUSTER_CONF), "after {completed} steps");
    }
}

#[test]
fn existing_data_is_overwritten_only_with_an_explicit_option() {
    let small = DiskFacts { bytes: 1 << 20, ..EMPTY };
    for (disks, more, expected) in [
        ([USED, EMPTY], "", "10.0.0.1: /dev/sdb contains data"),
        ([EMPTY, USED], "--keep-data", "10.0.0.2: /dev/sdb contains data"),
        ([EMPTY, REPLICATED], "", "10.0.0.2: /dev/sdb contains data"),
        (
            [DiskFacts { is_metadata_area_used: true, ..USED }, EMPTY],
            "--keep-data --overwrite",
            "grow the disk",
        ),
        ([USED, small], "--keep-data", "the data needs"),
    ] {
        let message = SimulatedHosts::with(disks).plan(more).unwrap_err().to_string();
        assert!(message.contains(expected), "{more}: {message}");
    }
}

#[test]
fn reinstalled_host_gets_config_and_data_from_its_peer() {
    let mut hosts = SimulatedHosts::after([EMPTY; 2], "");
    hosts.0[1].disk = REPLICATED;
    hosts.0[1].keys.insert(ha_engine::KEY_PATH.into(), vec![9; 32]);
    hosts.0[0] = SimulatedHosts::with([USED; 2]).0[0].clone();
    assert!(hosts.plan("--keep-data").unwrap_err().to_string().contains("omit --keep-data"));
    let plan = hosts.plan("--overwrite").unwrap();
    assert!(plan.steps.iter().all(|step| step.at == HostRole::Local));
    assert!(!hosts.lines("--overwrite").iter().any(|line| line.contains("primary")));
    plan.steps.iter().for_each(|step| hosts.apply_step(step));
    assert_eq!(
        (&hosts.0[0].keys, &hosts.0[0].files[CLUSTER_CONF]),
        (&hosts.0[1].keys, &hosts.0[1].files[CLUSTER_CONF])
    );
}

#[test]
fn replaced_disk_gets_metadata_before_resource_cleanup() {
    let mut hosts = SimulatedHosts::after([EMPTY; 2], "");
    hosts.0[1].disk = EMPTY;
    let lines = hosts.lines("");
    let position = |end: &str| lines.iter().position(|line| line.starts_with("Peer") && line.ends_with(end));
    let created = position("create-md san");
    assert!(created.is_some() && created < position("pcs resource cleanup san-disk-clone"), "{lines:?}");
}

#[test]
fn a_second_service_gets_a_minor_and_a_port_of_its_own() {
    let mut hosts = SimulatedHosts::after([EMPTY; 2], "");
    for facts in &mut hosts.0[..2] {
        (facts.resources, facts.disk) = (facts.files["/etc/drbd.d/san.res"].clone(), EMPTY);
    }
    assert!(hosts.plan("--name two").unwrap_err().to_string().contains("already used by another resource"));
    let mut options = options("--name two");
    (options.disk, options.address) = ("/dev/sdc".into(), vec!["10.0.0.6".parse().unwrap()]);
    let plan = plan(&options, &hosts.0[0], &hosts.0[1], None, [1; 32]).unwrap();
    let all: String = plan.steps.iter().filter_map(|step| step.action.text()).collect();
    assert!(
        all.contains("minor 1;") && all.contains("10.0.0.2:7790") && all.contains("config_version=\"3\""),
        "{all}"
    );
}

#[test]
fn repeated_init_reports_the_existing_initiator_acl() {
    let is_open = |hosts: &SimulatedHosts, more| {
        hosts
            .plan(more)
            .map(|plan| plan.closing_notes[0].contains("Any initiator"))
            .map_err(|e| e.to_string())
    };
    let (open, restricted) =
        (SimulatedHosts::after([EMPTY; 2], ""), SimulatedHosts::after([EMPTY; 2], "--initiator iqn.a"));
    assert_eq!(
        [is_open(&open, ""), is_open(&restricted, ""), is_open(&restricted, "--initiator iqn.a")],
        [true, false, false].map(Ok)
    );
    for hosts in [open, restricted] {
        assert!(
            is_open(&hosts, "--initiator iqn.b")
                .unwrap_err()
                .to_string()
                .contains("allowed_initiators='iqn.b'")
        );
    }
}

#[test]
fn names_and_addresses_are_validated_on_each_host() {
    let ip = |text: &str| vec![text.parse::<IpAddr>().unwrap()];
    let error_after = |at: usize, change: &dyn Fn(&mut HostFacts)| {
        let mut hosts = SimulatedHosts::with([EMPTY; 2]);
        change(&mut hosts.0[at]);
        hosts.plan("--witness san3").unwrap_err().to_string()
    };
    for (message, expected) in [
        (
            error_after(1, &|f| f.resolved = [("san3".into(), Vec::new())].into()),
            "10.0.0.2 cannot resolve san3",
        ),
        (
            error_after(1, &|f| f.resolved = [("10.0.0.2".into(), ip("10.0.0.9"))].into()),
            "is not one of the peer's addresses",
        ),
        (
            error_after(1, &|f| f.local_names = ["san3".into()].into()),
            "the witness san3 is the node 10.0.0.2; it must be a third",
        ),
        (error_after(0, &|f| f.local_names = ["10.0.0.2".into()].into()), "is this host"),
        (error_after(2, &|f| f.assigned_addresses = ip("10.0.0.5")), "san3 already has the address 10.0.0.5"),
        (
            error_after(1, &|f| f.off_subnet_addresses = ip("10.0.0.5")),
            "no interface of 10.0.0.2 is in the subnet",
        ),
    ] {
        assert!(message.contains(expected), "{message}");
    }
    let mut hosts = SimulatedHosts::with([EMPTY; 2]);
    (hosts.0[0].host, hosts.0[0].local_names) = ("san1".into(), ["san1".into()].into());
    for (found, name) in [(Vec::new(), "10.0.0.1"), (ip("10.0.0.9"), "10.0.0.1"), (ip("10.0.0.1"), "san1")] {
        hosts.0[1].resolved = [("san1".into(), found)].into();
        assert_eq!(hosts.plan("").unwrap().name_of(HostRole::Local), name);
    }
}

#[test]
fn reinstalled_host_needs_enough_capacity_for_the_data() {
    let mut hosts = SimulatedHosts::after([EMPTY; 2], "");
    (hosts.0[0].replica_bytes, hosts.0[1]) =
        (EMPTY.capacity(), SimulatedHosts::with([EMPTY; 2]).0[1].clone());
    assert!(hosts.plan("").is_ok());
    hosts.0[1].disk.bytes -= 1 << 20;
    assert!(
        hosts
            .plan("")
            .unwrap_err()
            .to_string()
            .contains("/dev/sdb on 10.0.0.2 is too small: it has 1072693248 bytes")
    );
}

#[test]
fn used_size_is_read_from_superblock_or_partition_table() {
    let used_end = |parts: &[(usize, &[u8])]| {
        let mut begin = vec![0; 68 << 10];
        parts.iter().for_each(|(at, bytes)| begin[*at..at + bytes.len()].copy_from_slice(bytes));
        facts::used_end_offset(&begin, 64 << 20)
    };
    assert_eq!(used_end(&[(1080, &[0x53, 0xef]), (1028, &[0, 0, 1])]), 64 << 20, "ext2");
    let second: [(usize, &[u8]); 4] =
        [(466, &[0x83]), (470, &[0, 8]), (474, &[0, 0xf8, 1]), (510, &[0x55, 0xaa])];
    assert_eq!([used_end(&second), used_end(&second[..3]), used_end(&[])], [64 << 20, 0, 0]);
}

#[test]
fn invalid_setup_is_rejected_before_any_step() {
    let fresh = SimulatedHosts::with([EMPTY; 2]);
    let mut address_taken = SimulatedHosts::with([EMPTY; 2]);
    address_taken.0[1].assigned_addresses = vec!["10.0.0.5".parse().unwrap()];
    let mut foreign = SimulatedHosts::with([EMPTY; 2]);
    foreign.0[0].files.insert(DRBD_CONF.into(), "global { }".into());
    let created = SimulatedHosts::after([EMPTY; 2], "");
    for (hosts, more, expected) in [
        (&fresh, "--name a/b", "--name"),
        (&fresh, "--witness 10.0.0.2", "third host"),
        (&fresh, "--peer-disk sdb", "absolute path"),
        (&fresh, "--quorum-disk /dev/sdb", "must be different from the replicated disk"),
        (&fresh, "--address 10.0.0.5", "twice"),
        (&fresh, "--initiator host", "--initiator"),
        (&fresh, "--iqn iqn.a\"b", "--iqn"),
        (&address_taken, "", "10.0.0.2 already has the address"),
        (&foreign, "", "must contain the line"),
        (&created, "--address 10.0.0.6", "different addresses"),
        (&created, "--peer-disk /dev/sdc", "other hosts or disks"),
        (&created, "--witness san1", "does not use this witness or quorum disk"),
    ] {
        let message = hosts.plan(more).unwrap_err().to_string();
        assert!(message.contains(expected), "{more}: {message}");
    }
    assert!(
        ["10.0.0.5/33", "0.0.0.0", "san", "fd00::5/"]
            .iter()
            .all(|text| text.parse::<ServiceAddress>().is_err())
    );
}

#[test]
fn diskless_replica_is_attached_even_after_an_interrupted_run() {
    let mut hosts = SimulatedHosts::after([EMPTY; 2], "");
    hosts.0[1].is_diskless = true;
    assert_eq!(hosts.lines(""), ["Peer drbdadm attach san"]);
    hosts.0[1].disk = EMPTY;
    assert_eq!(
        hosts.lines(""),
        [
            "Peer drbdadm -- --force create-md san",
            "Peer drbdadm attach san",
            "Peer pcs resource cleanup san-disk-clone"
        ]
    );
}

#[test]
fn printed_files_contain_no_passwords() {
    let text = r#"<fencedevice passwd="SECRET"/><params incoming_password="a SECRET" incoming_accounts='u:SECRET'/>
        net { shared-secret "SECRET"; } <totem token="500"/>"#;
    let shown =
        StepAction::Write { path: CLUSTER_CONF.into(), text: text.into(), mode: 0o600 }.text().unwrap();
    assert!(!shown.contains("SECRET") && shown.contains("token=\"500\""), "{shown}");
}

#[test]
fn pool_with_data_never_skips_its_initial_sync() {
    let pool = InitOptions { is_pool: true, ..options("") };
    let steps = |options: &InitOptions, hosts: &SimulatedHosts| {
        plan(options, &hosts.0[0], &hosts.0[1], None, [7; 32]).unwrap().steps
    };
    let (mut hosts, promotion) =
        (SimulatedHosts::with([USED, EMPTY]), StepAction::run("drbdadm primary --force san"));
    let add_peer = steps(&InitOptions { keep_data: true, is_served: true, ..pool.clone() }, &hosts);
    add_peer.iter().take_while(|step| step.action != promotion).for_each(|step| hosts.apply_step(step));
    assert!(steps(&pool, &hosts).iter().any(|step| step.action == promotion));
}
