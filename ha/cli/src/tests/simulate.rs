//! Tests of `crm_simulate`.

use ha_services::manager::api::ExplainReply;
use ha_services::planner::{PlannerState, explain};
use serde_json::json;

use super::service_status::{configuration, host_with_services, idle};
use crate::crm_simulate;

const RM: &str = r#"<primitive id="site" agent="lsb:httpd"/><location rsc="site" node="web2" score="50"/>"#;

#[test]
fn live_check_shows_scores_and_pending_actions() {
    let host = host_with_services(RM, &idle());
    let rm = ha_conf::rm::read(&configuration(RM)).unwrap().rm;
    let explanation = explain(&rm, &PlannerState::empty(&rm), 0);
    host.queue_reply(
        "services.explain",
        json!(ExplainReply { explanation, failover_plans: vec![], budget: None }),
    );

    host.queue_reply("services.preview", json!([["start site on web2"]]));
    let (code, out, err) = host.run(crm_simulate::run, "crm_simulate -sL");
    assert_eq!(code, 0, "{err}");
    assert!(
        out.contains("* site allocation score on web1: 0\n  * site allocation score on web2: 50\n"),
        "{out}"
    );
    assert!(out.ends_with("Transition Summary:\n  * start site on web2\n"), "{out}");
    assert!(!host.run(crm_simulate::run, "crm_simulate -L").1.contains("score"));

    for line in ["crm_simulate -s", "crm_simulate -L -x cib.xml"] {
        assert_eq!(host.run(crm_simulate::run, line).0, 64);
    }
}
