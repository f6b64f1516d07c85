//! Listens on the cluster's administration channel (ha_admin::channel).

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use base::lock;
use ha_admin::channel::credentials::accepted_by_daemon;
use ha_admin::channel::server::{OWN_PROGRAM, Server, Service};
use ha_admin::channel::stream::DAEMON_PORT;
use ha_admin::files::is_channel_enabled;

use super::context::NodeContext;
use super::running::client_keys::ClientKeys;
use super::subsystem::{EnablingConfig, Subsystem};

/// The subsystem that serves the requests of other hosts.
pub struct Admin;

type AdminState = Mutex<Option<Server>>;

impl Subsystem for Admin {
    fn name(&self) -> &'static str {
        "admin"
    }

    fn configuration(&self) -> Option<EnablingConfig> {
        Some(EnablingConfig {
            description: "Administration channel between the hosts of a cluster",
            is_enabled_by: is_channel_enabled,
            advice: "run `plinth cluster invite` or `plinth cluster join`".to_owned(),
        })
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        let state = context.state::<AdminState>();
        let mut server = lock(&state);
        if server.is_some() {
            return Ok(());
        }

        let client_keys = context.state::<ClientKeys>();
        client_keys.read_own_cluster(&context.root);

        let service = Service {
            root: context.root.clone(),
            accepted: accepted_by_daemon,
            check_client_keys: Box::new(move || client_keys.admission()),
            program: OWN_PROGRAM.into(),
        };
        let started = Server::start(context.settings.admin, DAEMON_PORT, service)
            .with_context(|| format!("cannot listen on TCP port {DAEMON_PORT}"))?;

        tracing::info!(address = %started.address()?, "administration channel listening");
        *server = Some(started);
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        lock(&context.state::<AdminState>()).is_some()
    }

    fn stop(&self, context: &NodeContext, _limit: Duration) {
        lock(&context.state::<AdminState>()).take();
    }
}
