//! Fuzzes drbd.conf. Any text must be parsed, or rejected at valid line numbers. A parsed configuration must round-trip through
//! its dump.

use replicator_formats::conf::{
    ConfigDiagnostic, Configuration, LocalHost, PROBLEMS_MAX, SourceFile, dump, dump_xml, read,
};

use crate::FuzzTarget;

/// The input is one file. Each `include` yields two files: one with the same name as the including file, and an empty one.
pub const TARGET: FuzzTarget =
    FuzzTarget { name: "drbd-conf", description: "drbd.conf", input_bytes_max: 8192, run };

const NODE: LocalHost<'_> = LocalHost { name: "alice", has_address: &|address| address == "10.1.1.31" };

fn run(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let problems = match parse(&text) {
        Ok((conf, warnings)) => {
            let printed = dump(&conf, &NODE);
            let again = parse(&printed);
            let (again, _) = again.unwrap_or_else(|problems| panic!("{printed}\n{problems:#?}"));
            assert_eq!(
                strip_line_annotations(&dump(&again, &NODE)),
                strip_line_annotations(&printed),
                "the dump must round-trip"
            );
            assert_eq!(
                strip_line_annotations(&dump_xml(&again)),
                strip_line_annotations(&dump_xml(&conf)),
                "the XML dump must be unchanged by the round trip"
            );

            compute_all_options(&conf);
            warnings
        }
        Err(problems) => {
            assert!((1..=PROBLEMS_MAX + 1).contains(&problems.len()));
            problems
        }
    };

    let lines = u32::try_from(text.split('\n').count()).unwrap_or(u32::MAX);
    for problem in problems {
        assert!((1..=lines).contains(&problem.location.line) && !problem.message.is_empty(), "{problem}");
    }
}

fn parse(text: &str) -> Result<(Configuration, Vec<ConfigDiagnostic>), Vec<ConfigDiagnostic>> {
    let source = |name: &str, text: &str| SourceFile { name: name.into(), text: text.into() };
    let mut include = |_: &str, from: &str| Ok(vec![source(from, "x"), source("/empty", "")]);
    read(source("/drbd.conf", text), &mut include).map(|reading| (reading.configuration, reading.warnings))
}

/// Removes the annotations that give the line on which a resource begins.
fn strip_line_annotations(text: &str) -> String {
    let lines = text.lines().filter(|line| !line.starts_with("# defined at"));
    lines.map(|line| line.split(" conf-file-line=").next().unwrap_or(line)).collect::<Vec<_>>().join("\n")
}

/// Checks that the effective options of every volume can be computed.
fn compute_all_options(conf: &Configuration) {
    let local_host = |resource: &replicator_formats::conf::ResourceSection| NODE.host(resource).cloned();
    for resource in &conf.resources {
        let _ = (conf.resource_options(resource), conf.startup_options(resource), NODE.peer(resource, None));
        for host in &resource.hosts {
            let _ = conf.net_options(resource, host);
            for volume in &host.volumes {
                let _ = conf.disk_options(resource, volume, &local_host);
            }
        }
    }
}
