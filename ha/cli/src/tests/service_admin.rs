//! Tests of `clusvcadm`.

use ha_conf::rm::Role;
use ha_services::manager::api::ServiceState::{Disabled, Failed, Started, Stopped};
use ha_services::manager::api::{AdminRefusal, ManagerStatus};
use serde_json::{Value, json};

use super::service_status::{TREES, failure, host_with_services, idle, instance, service, web};
use super::{CommandOutput, TestHost, ok};
use crate::clusvcadm;

/// Returns the command's output and the requests that it sent.
fn run_and_record_requests(
    before: &ManagerStatus,
    line: &str,
    after: &ManagerStatus,
) -> (CommandOutput, Vec<Value>) {
    let host = host_with_services(TREES, before);
    host.queue_reply("services.wish", json!(after));
    (run(&host, line), host.take_requests().into_iter().map(|(_, request)| request).collect())
}

fn run(host: &TestHost, line: &str) -> CommandOutput {
    host.run(clusvcadm::run, format!("clusvcadm {line}").trim_end())
}

#[test]
fn each_command_sends_matching_request() {
    let off = web(Disabled, &[]);
    let on1 = web(Started, &["web1"]);
    let on2 = web(Started, &["web2"]);
    let stopped = web(Stopped, &[]);
    let mut frozen = on1.clone();

    frozen.services[0].frozen = true;
    let s = "service:web";
    let at = |node: &str| format!("{s} is now running on {node}\n");
    let enable = |node: Option<&str>| json!({ "enable": { "service": s, "node": node } });
    let relocate = |node: Option<&str>| json!({ "move": { "service": s, "node": node } });
    let plain = |request: &str| json!({ request: { "service": s } });

    for (before, line, after, begin, end, request) in [
        (&off, "-e web", &on1, "Local machine trying to enable %", at("web1"), enable(Some("web1"))),
        (&off, "-e web -F", &on2, "Local machine trying to enable %", at("web2"), enable(None)),
        (&off, "-e web -m WEB2", &on2, "Member web2 trying to enable %", at("web2"), enable(Some("web2"))),
        (&on1, "-r service:web", &on2, "Trying to relocate %", at("web2"), relocate(None)),
        (&on1, "-r web -n web2", &on2, "Trying to relocate % to web2", at("web2"), relocate(Some("web2"))),
        (&on1, "-d web", &off, "Local machine disabling %", String::new(), plain("disable")),
        (&on1, "-s web", &stopped, "Local machine stopping %", String::new(), plain("stop")),
        (&on1, "-Z web", &frozen, "Local machine freezing %", String::new(), plain("freeze")),
        (&frozen, "-U web", &on1, "Local machine unfreezing %", String::new(), plain("unfreeze")),
        (
            &on1,
            "-R web",
            &on1,
            "Local machine trying to restart %",
            String::new(),
            json!({ "restart": { "resource": s } }),
        ),
        (
            &on1,
            "-c web",
            &on1,
            "Local machine convalescing %",
            String::new(),
            json!({ "cleanup": { "resource": s, "node": null } }),
        ),
    ] {
        let text = format!("{}...Success\n{end}", begin.replace('%', s));
        assert_eq!(run_and_record_requests(before, line, after), (ok(&text), vec![request]), "{line}");
    }

    assert_eq!(run_and_record_requests(&on1, "-q -d web", &off).0, ok(""));
    let all: Value = serde_json::from_str(&run_and_record_requests(&on1, "--json -r web", &on2).0.1).unwrap();
    assert_eq!((&all["result"], &all["service"]["owners"]), (&json!("Success"), &json!(["web2"])));
}

#[test]
fn exit_code_reflects_resulting_service_state() {
    let on1 = web(Started, &["web1"]);
    let mut back = web(Started, &["web1"]);
    back.failures.push(failure("service:web/script:log", "web2", "no\x1b[2J disk"));

    let (code, text, err) = run_and_record_requests(&on1, "-r web -m web2", &back).0;
    assert!(code == 239 && text.ends_with("...Failed; service running on original owner\n"), "{text}");
    assert!(err.contains("script:log start on web2 returned 'error' (no\\u{1b}[2J disk)"), "{err}");

    let (code, text, _) = run_and_record_requests(&on1, "-r web -m web2", &web(Started, &["web3"])).0;
    assert!(code == 0 && text.ends_with("Success\nWarning: service:web is now running on web3\n"), "{text}");

    let mut partial = on1.clone();
    partial.instances.pop();

    for (line, after, expected_code) in [
        ("-e web", &web(Stopped, &[]), 255),
        ("-d web", &web(Failed, &["web1"]), 254),
        ("-d web", &web(Disabled, &["web1"]), 255),
        ("-s web", &on1, 255),
        ("-Z web", &on1, 255),
        ("-c web", &partial, 255),
    ] {
        let (code, _, err) = run_and_record_requests(&on1, line, after).0;
        assert!(
            code == expected_code && err.contains("plinth service explain service:web"),
            "{line}: {code} {err}"
        );
    }
}

#[test]
fn promotable_clone_is_reported_on_promoted_node() {
    let status = |promoted: usize| {
        let mut instances = vec![instance("r0", "web1"), instance("r0", "web2")];
        instances[promoted].role = Some(Role::Promoted);
        ManagerStatus { services: vec![service("disk", Started, &["web1", "web2"])], instances, ..idle() }
    };

    let host =
        host_with_services(r#"<master id="disk"><primitive id="r0" agent="ocf:a:b"/></master>"#, &status(0));
    host.queue_reply("services.wish", json!(status(1)));
    assert_eq!(run(&host, "-r r0"), ok("Trying to relocate disk...Success\ndisk is now running on web2\n"));
}

#[test]
fn error_messages_and_codes_match_rgmanager() {
    for (refusal, code, message) in [
        (AdminRefusal::NoQuorum, 247, "Operation requires quorum"),
        (AdminRefusal::UnknownService, 252, "Service does not exist"),
        (AdminRefusal::UnknownNode, 244, "Target node dead / nonexistent"),
        (AdminRefusal::Running, 0, "Service is already running"),
        (AdminRefusal::NotRunning, 255, "Failure"),
        (AdminRefusal::Frozen, 245, "Failure: Service is frozen"),
        (AdminRefusal::Locked, 255, "Failure"),
        (AdminRefusal::Impossible, 241, "Service not runnable"),
        (AdminRefusal::Pending, 243, "Fencing operation pending; try again later"),
    ] {
        let host = host_with_services(TREES, &web(Started, &["web1"]));
        host.queue_failure("services.wish", refusal.kind(), "the\nreason");

        let err = if code == 0 { "" } else { "clusvcadm: the\\nreason\n" };
        assert_eq!(
            run(&host, "-r web"),
            (code, format!("Trying to relocate service:web...{message}\n"), err.into())
        );
    }

    let host = host_with_services(TREES, &web(Disabled, &[]));
    host.queue_failure("services.wish", AdminRefusal::Impossible.kind(), "web1 is not in its domain");
    host.queue_reply("services.wish", json!(web(Started, &["web2"])));
    assert!(run(&host, "-e web").1.ends_with("Success\nservice:web is now running on web2\n"));
}

#[test]
fn resource_groups_can_be_locked_and_unlocked() {
    let locked = ManagerStatus { locked: true, ..idle() };
    assert_eq!(
        run_and_record_requests(&idle(), "-l", &locked),
        (ok("Resource groups locked\n"), vec![json!("lock")])
    );
    assert_eq!(
        run_and_record_requests(&locked, "-u", &idle()),
        (ok("Resource groups unlocked\n"), vec![json!("unlock")])
    );
    assert_eq!(run_and_record_requests(&locked, "-S", &idle()), (ok("Resource groups locked\n"), vec![]));
    assert_eq!(run_and_record_requests(&idle(), "-l", &idle()).0.0, 1);
}

#[test]
fn invalid_command_line_sends_no_request() {
    let on = web(Started, &["web1"]);
    for (line, expected_code, message) in [
        ("", 1, "usage"),
        ("-d web -e web", 1, "specify only one command"),
        ("-r web web2", 1, "use -m to specify a node"),
        ("-e web -F -m web2", 1, "Cannot use '-F'"),
        ("-r web -m web9", 1, "No matches for 'web9' found"),
        ("-r web -m web", 1, "More than one possible match for 'web' found"),
        ("-M guest -m web2", 248, "Invalid operation for resource"),
    ] {
        let ((code, text, err), requests) = run_and_record_requests(&on, line, &on);
        assert!(
            code == expected_code && requests.is_empty() && (text + &err).contains(message),
            "{line}: {code} {err}"
        );
    }

    let text = run_and_record_requests(&on, "-r web -m web2.example.org", &web(Started, &["web2"])).0.1;
    assert!(
        text.contains("Closest match: 'web2'\nTrying to relocate service:web to web2...Success"),
        "{text}"
    );

    let (code, text, err) = run(&TestHost::without_daemon(), "-e web");
    assert!(
        code == 1 && text == "Could not connect to cluster service\n" && err.contains("plinthd"),
        "{err}"
    );
}
