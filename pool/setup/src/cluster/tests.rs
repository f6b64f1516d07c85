//! Tests of the `ha init` planner against simulated hosts.

use std::net::IpAddr;

use clap::Parser;
use ha_conf::draft::Element;
use ha_conf::rm::Resource;
use replicator_cli::admin::ReplicaChange;

use crate::cluster::equivalent_commands;
use crate::cluster::erasure::Erasure;
use crate::cluster::facts::{self, CLUSTER_CONF, DRBD_CONF, DiskFacts, DiskUsage, HostFacts};
use crate::cluster::ha_init::InitOptions;
use crate::cluster::networks::{self, InterfaceAddress};
use crate::cluster::replicated::{self, Advice, AllFacts, LocalData, ReplicatedSpec, ServicePlan, Workload};
use crate::cluster::resource_file::ResourceFile;
use crate::cluster::service::{ServiceAddress, ServiceSpec, open_draft};
use crate::cluster::steps::{Host, Step};

const fn disk(has_data: bool, has_metadata: bool) -> DiskFacts {
    DiskFacts {
        generations: Vec::new(),
        bytes: 1 << 30,
        has_metadata,
        is_consistent: has_metadata,
        has_data,
        may_have_data: has_data,
        start_is_used: has_data,
        is_metadata_area_used: has_metadata,
        renamed_to: None,
        usage: None,
        identity: None,
        pv_uuid: None,
        sector_bytes: 512,
        earlier_target: pool_engine::claims::EarlierTarget::None,
        replaces: None,
    }
}

const EMPTY: DiskFacts = disk(false, false);
const USED: DiskFacts = disk(true, false);
/// A disk that belongs to a replicated resource.
const REPLICATED: DiskFacts = disk(true, true);

fn options(more: &str) -> InitOptions {
    let rule = if more.contains("--initiator") { "" } else { "--initiator ALL" };

    InitOptions::parse_from(
        format!("init --peer 10.0.0.2 --disk /dev/sdb --address 10.0.0.5/24 {rule} {more}")
            .split_whitespace(),
    )
}

fn index(host: &Host) -> usize {
    if host.is_local {
        0
    } else if host.name == "10.0.0.2" {
        1
    } else {
        2
    }
}

fn shown(steps: &[(Host, Step)]) -> Vec<String> {
    let lines = steps.iter().flat_map(|(host, step)| {
        equivalent_commands::commands(step)
            .unwrap()
            .into_iter()
            .map(|text| format!("{} {text}", ["Local", "Peer", "Witness"][index(host)]))
    });
    lines.collect()
}

#[derive(Debug)]
struct Outcome {
    closing_notes: Vec<String>,
}

/// The local host, the peer and the witness.
struct SimulatedHosts([HostFacts; 3]);

impl SimulatedHosts {
    fn with(disks: [DiskFacts; 2]) -> SimulatedHosts {
        let route_addresses = Some(("10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap()));
        let [local, peer] = disks.map(|disk| HostFacts { disk, route_addresses, ..HostFacts::default() });
        SimulatedHosts([local, peer, HostFacts::default()])
    }

    fn plan_for(&self, spec: &ReplicatedSpec, workload: &dyn Workload) -> anyhow::Result<ServicePlan> {
        let [local, peer, witness] = self.0.clone();
        replicated::plan(
            spec,
            workload,
            &AllFacts { nodes: [local, peer], more_volumes: Vec::new(), witness: Some(witness) },
            &[7; 32],
            true,
        )
    }

    fn plan(&self, more: &str) -> anyhow::Result<Outcome> {
        let options = options(more);
        let spec = options.spec()?;
        Ok(Outcome { closing_notes: options.closing_notes(&spec.service, &self.plan_for(&spec, &options)?) })
    }

    fn steps(&self, more: &str) -> Vec<(Host, Step)> {
        self.plan_for(&options(more).spec().unwrap(), &options(more)).unwrap().plan.steps
    }

    fn lines(&self, more: &str) -> Vec<String> {
        shown(&self.steps(more))
    }

    /// Applies the effects of the steps that a later probe of the hosts would see.
    fn apply(&mut self, steps: &[(Host, Step)]) {
        for (host, step) in steps {
            let facts = &mut self.0[index(host)];
            match step.clone() {
                Step::WriteFile { path, text, .. } => {
                    if path.starts_with("/etc/drbd.d/") {
                        facts.resources.clone_from(&text);
                        facts.disk.usage = Some(DiskUsage::Own);
                    }
                    facts.files.insert(path, text);
                }
                Step::InstallCluster(files) => {
                    facts.files.insert(CLUSTER_CONF.into(), files.conf);
                    facts.keys.insert(ha_engine::cluster::KEY_PATH.into(), files.key.unwrap());
                }
                Step::AddWitnessKey { key, .. } => {
                    _ = facts
                        .keys
                        .insert("/etc/cluster/keys/san".into(), facts::fingerprint_or_key(key, false));
                }
                Step::StartDaemon { engines, .. } => {
                    facts.engines = Some(engines);
                    facts.serves = vec!["san".into()];
                }
                Step::WipeDisk { .. } => facts.disk = DiskFacts { usage: facts.disk.usage.take(), ..EMPTY },
                Step::Replica(_, ReplicaChange::CreateMetadata) => {
                    facts.disk = DiskFacts {
                        is_consistent: false,
                        start_is_used: facts.disk.start_is_used,
                        usage: facts.disk.usage.take(),
                        ..REPLICATED
                    }
                }
                Step::Replica(_, ReplicaChange::StartInitialSync) => facts.disk.is_consistent = true,
                Step::UpdateCluster(text) => {
                    for facts in &mut self.0[..2] {
                        facts.files.insert(CLUSTER_CONF.into(), text.clone());
                    }
                }
                _ => {}
            }
        }
    }

    fn after(disks: [DiskFacts; 2], more: &str) -> SimulatedHosts {
        let mut hosts = SimulatedHosts::with(disks);
        hosts.apply(&hosts.steps(more));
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
            hosts
                .plan(&format!("--initiator 10.0.0.0/24 {more}"))
                .unwrap()
                .closing_notes
                .iter()
                .any(|r| r.contains("fence_ack_manual")),
            more.is_empty()
        );
    }
}

#[test]
fn init_resumes_after_interruption_at_any_step() {
    let more = "--witness san1 --keep-data --overwrite";
    let full_plan = SimulatedHosts::with([USED, REPLICATED]).steps(more);
    for completed in 0..=full_plan.len() {
        let mut hosts = SimulatedHosts::with([USED, REPLICATED]);
        hosts.apply(&full_plan[..completed]);

        let rest = hosts.lines(more);
        let before = shown(&full_plan[..completed]);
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
        hosts.apply(&hosts.steps(more));
        assert_eq!(hosts.lines(more), [""; 0], "after {completed} steps");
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
fn target_needs_an_access_rule_and_gets_checksums() {
    let error = InitOptions::try_parse_from("init --peer b --disk /dev/sdb --address 10.0.0.5".split(' '))
        .unwrap_err();
    assert!(error.to_string().contains("--initiator"), "{error}");

    let has_checksums = |more| {
        SimulatedHosts::with([EMPTY; 2])
            .lines(more)
            .contains(&"Local plinth replica integrity enable san".into())
    };
    assert_eq!(["", "--no-checksums"].map(has_checksums), [true, false]);
}

#[test]
fn old_data_is_erased_unless_it_is_kept_or_the_sync_overwrites_it() {
    const UNCERTAIN: DiskFacts = {
        let mut disk = EMPTY;
        disk.may_have_data = true;
        disk
    };
    let erased = |disks, more| -> Vec<(usize, u64)> {
        let start = |(host, step)| match step {
            Step::Erase(Erasure::Unused { from, .. }) => Some((index(&host), from >> 20)),
            _ => None,
        };
        SimulatedHosts::with(disks).steps(more).into_iter().filter_map(start).collect()
    };

    assert_eq!(erased([EMPTY; 2], ""), []);
    assert_eq!(erased([USED; 2], "--overwrite"), [(0, 0), (1, 0)]);
    assert_eq!(erased([UNCERTAIN; 2], "--overwrite"), [(0, 0)]);

    let steps = SimulatedHosts::with([UNCERTAIN; 2]).steps("");
    assert!(steps[..2].iter().all(|(_, step)| matches!(step, Step::Erase(Erasure::Verify { .. }))));
    assert_eq!(erased([UNCERTAIN; 2], ""), []);
    assert_eq!(erased([USED; 2], "--keep-data --overwrite"), []);
    assert_eq!(erased([USED, DiskFacts { bytes: 2 << 30, ..USED }], "--keep-data --overwrite"), [(1, 1022)]);
}

#[test]
fn reinstalled_host_gets_config_and_data_from_its_peer() {
    let mut hosts = SimulatedHosts::after([EMPTY; 2], "");
    hosts.0[1].disk = DiskFacts { usage: Some(DiskUsage::Own), ..REPLICATED };
    hosts.0[1].keys.insert(ha_engine::cluster::KEY_PATH.into(), vec![9; 32]);
    hosts.0[0] = SimulatedHosts::with([USED; 2]).0[0].clone();
    assert!(hosts.plan("--keep-data").unwrap_err().to_string().contains("omit --keep-data"));

    let steps = hosts.steps("--overwrite");
    assert!(steps.iter().all(|(host, _)| host.is_local));
    assert!(!hosts.lines("--overwrite").iter().any(|line| line.contains("primary")));

    hosts.apply(&steps);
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
        facts.resources = facts.files["/etc/drbd.d/san.res"].clone();
        facts.disk = DiskFacts { usage: Some(DiskUsage::Other("replica san/0".into())), ..EMPTY };
    }

    assert!(hosts.plan("--name two").unwrap_err().to_string().contains("already used by another resource"));
    for facts in &mut hosts.0[..2] {
        facts.disk = EMPTY;
    }

    let mut spec = options("--name two").spec().unwrap();
    spec.disk = "/dev/sdc".into();
    spec.service.addresses = vec!["10.0.0.6".parse().unwrap()];

    let all = shown(&hosts.plan_for(&spec, &options("--name two")).unwrap().plan.steps).concat();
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

    let open = SimulatedHosts::after([EMPTY; 2], "");
    let restricted = SimulatedHosts::after([EMPTY; 2], "--initiator iqn.a");
    assert_eq!(
        [is_open(&open, "--initiator ALL"), is_open(&restricted, "--initiator iqn.a")],
        [true, false].map(Ok)
    );
    assert!(is_open(&restricted, "--initiator ALL").unwrap_err().contains("give --initiator iqn.a"));

    for hosts in [open, restricted] {
        assert!(
            is_open(&hosts, "--initiator iqn.b")
                .unwrap_err()
                .to_string()
                .contains("allowed_initiators=iqn.b")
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
        assert_eq!(hosts.steps("")[0].0.name, name);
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
        for (at, bytes) in parts.iter() {
            begin[*at..at + bytes.len()].copy_from_slice(bytes);
        }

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

    let mut old_witness = SimulatedHosts::with([EMPTY; 2]);
    old_witness.0[2].keys.insert("/etc/cluster/keys/san".into(), vec![1; 32]);

    let created = SimulatedHosts::after([EMPTY; 2], "");
    let mut other_disk = SimulatedHosts::after([EMPTY; 2], "");
    other_disk.0[1].disk.usage = Some(DiskUsage::Unused);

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
        (&old_witness, "--witness san1", "stop plinthd there, and delete /etc/cluster/keys/san"),
        (&created, "--address 10.0.0.6", "different addresses"),
        (&other_disk, "--peer-disk /dev/sdc", "other hosts or disks"),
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
    let shown = equivalent_commands::commands(&Step::UpdateCluster(text.into())).unwrap().concat();
    assert!(!shown.contains("SECRET") && shown.contains("token=\"500\""), "{shown}");
}

/// Formats its replica, as a pool does.
struct Formatting;

impl Workload for Formatting {
    fn resources(&self, service: &ServiceSpec, device: &str) -> Vec<Element> {
        options("").resources(service, device)
    }

    fn check_existing(&self, _: &str, _: &[Resource]) -> anyhow::Result<()> {
        Ok(())
    }

    fn format(&self, _: &str, _: &str) -> Option<Step> {
        Some(Step::WaitForQuorum)
    }

    fn advice(&self) -> Advice {
        options("").advice()
    }
}

#[test]
fn pool_with_data_never_skips_its_initial_sync() {
    let create = options("").spec().unwrap();
    let add_peer =
        ReplicatedSpec { data: LocalData::Served(Box::new(Step::WaitForQuorum)), ..create.clone() };
    let is_sync =
        |(_, step): &(Host, Step)| matches!(step, Step::Replica(_, ReplicaChange::StartInitialSync));
    let mut hosts = SimulatedHosts::with([USED, EMPTY]);

    let steps = hosts.plan_for(&add_peer, &Formatting).unwrap().plan.steps;
    hosts.apply(&steps[..steps.iter().position(is_sync).unwrap()]);
    assert!(hosts.plan_for(&create, &Formatting).unwrap().plan.steps.iter().any(is_sync));
}

#[test]
fn another_replica_under_the_old_name_is_not_taken_for_the_resources_disk() {
    let mut hosts = SimulatedHosts::after([EMPTY; 2], "");

    hosts.0[1].disk = DiskFacts { usage: Some(DiskUsage::Unused), ..REPLICATED };
    assert!(hosts.plan("").unwrap_err().to_string().contains("contains data"));

    hosts.0[1].disk.usage = Some(DiskUsage::Other("replica mail/0".into()));
    assert!(hosts.plan("--overwrite").unwrap_err().to_string().contains("replica mail/0"));
}

#[test]
fn new_disk_changes_only_its_own_statement() {
    let text = "# /dev/sdb\nresource r { device minor 0; meta-disk internal;\nfloating 10.0.0.1:1 { disk /dev/sdb; }\nfloating 10.0.0.2:1 {\n disk \"/dev/sdb\";\n} }";
    let mut file = ResourceFile::parse("r", text).unwrap();

    file.set_disk(1, 0, "/dev/sdc").unwrap();
    assert_eq!(file.text, text.replace("sdb\"", "sdc\""));
}

#[test]
fn volumes_are_added_and_exchange_their_disks() {
    let text = "resource r {\n device minor 0;\n meta-disk internal;\n floating 10.0.0.1:1 { disk /dev/sdb; }\n floating 10.0.0.2:1 { disk /dev/sdb; }\n}\n";
    let mut file = ResourceFile::parse("r", text).unwrap();

    file.add_volume(["/dev/sdc", "/dev/sdc"], &[]).unwrap();
    file.add_volume(["/dev/sdd", "/dev/sde"], &[]).unwrap();
    file.set_disks(&[(1, 0, "/dev/sdc"), (1, 1, "/dev/sdb")]).unwrap();

    assert_eq!(file.sides[0].disks, ["/dev/sdb", "/dev/sdc", "/dev/sdd"]);
    assert_eq!(file.sides[1].disks, ["/dev/sdc", "/dev/sdb", "/dev/sde"]);
    assert_eq!(file.volume(2).minor, 2);
}

#[test]
fn cluster_uses_each_storage_network_once() {
    let interface = |ip: String, interface: &str| InterfaceAddress {
        ip: ip.parse().unwrap(),
        prefix: 24,
        interface: interface.into(),
        mtu: 1500,
        mac: None,
    };
    let mut hosts = SimulatedHosts::with([EMPTY; 2]);
    for (n, facts) in (1..).zip(&mut hosts.0) {
        facts.interfaces =
            vec![interface(format!("10.0.0.{n}"), "eth0"), interface(format!("fd00::{n}"), "eth1")];
        facts.resolved = [("san3".into(), vec!["10.0.0.3".parse().unwrap()])].into();
    }

    hosts.apply(&hosts.steps("--witness san3 --address fd00::5 --address fd00::6"));
    let text = &hosts.0[0].files[CLUSTER_CONF];
    let conf = ha_conf::parse(text).unwrap();
    assert_eq!(conf.nodes[1].alternatives, ["fd00::2"]);
    assert_eq!(conf.quorumd.as_ref().unwrap().witness_alternatives, ["[fd00::3]:5406"]);
    assert_eq!(ha_conf::parse(&ha_conf::write(&conf)).unwrap().quorumd, conf.quorumd);

    let mut draft = open_draft(text).unwrap();
    assert!(networks::remove(&mut draft, &hosts.0[0].interfaces[1]));
    assert!(!draft.text().unwrap().contains("altname"));
}
