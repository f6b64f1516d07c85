//! The node's iSCSI target. One of its workers runs on the node's reactor, and the others reach that reactor's devices through a
//! relay.

use std::fmt;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use anyhow::{Context as _, Result};
use base::{Root, lock, shell_command};
use clvm_api::helper::Volumes;
use linux::disks;
use prometheus_client::encoding::DescriptorEncoder;
use runtime::service::ShutdownReceiver;
use runtime::task;
use target_engine::persist::ConfigStore;
use target_engine::tgtd::{METRICS_PREFIX, TargetDaemon, TargetHandle, TgtdOptions};

use super::context::NodeContext;
use super::running::target::RunningTarget;
use super::status::{DaemonStatus, Problems};
use super::subsystem::{EnablingConfig, Subsystem};

/// The target's optional configuration file.
pub const TARGETS_CONF: &str = "/etc/tgt/targets.conf";

/// The subsystem that runs the target.
pub struct Target;

/// Held while the target starts, because a service may request a start at any time.
#[derive(Default)]
struct TargetStartLock(Mutex<()>);

/// Why targets.conf was not applied when the daemon last read it.
#[derive(Default)]
struct TargetsConfError(Mutex<Option<String>>);

impl Subsystem for Target {
    fn name(&self) -> &'static str {
        "target"
    }

    fn configuration(&self) -> Option<EnablingConfig> {
        Some(EnablingConfig {
            description: "The iSCSI target",
            is_enabled_by: |root| {
                root.join(TARGETS_CONF).exists() || ConfigStore::default_path(root, 0).exists()
            },
            advice: format!("create {TARGETS_CONF}"),
        })
    }

    fn is_required(&self) -> bool {
        true
    }

    fn start(&self, context: &Arc<NodeContext>) -> Result<()> {
        let running = context.state::<RunningTarget>();
        let starting = context.state::<TargetStartLock>();
        let _guard = lock(&starting.0);

        if !self.is_running(context) {
            let daemon = self.start_daemon(context).context("cannot start the target")?;
            *lock(&running.0) = Some(daemon);
        }
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        lock(&context.state::<RunningTarget>().0).is_some()
    }

    fn read_files(&self, context: &NodeContext) -> anyhow::Result<()> {
        let daemon = context.state::<RunningTarget>().handle();
        let result = daemon.map_or(Ok(()), |daemon| apply_targets_conf(&context.root, daemon));

        *lock(&context.state::<TargetsConfError>().0) = result.as_ref().err().map(ToString::to_string);
        result
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        if let Some(error) = &*lock(&context.state::<TargetsConfError>().0) {
            let error = error.trim_end_matches('.').replace('\n', " ");
            problems.failures.push(format!("{error}; fix that, then run `plinth reload`"));
        }

        status.target = context.state::<RunningTarget>().handle().and_then(|daemon| daemon.summary());
        problems.missing.extend(status.target.iter().flat_map(|t| &t.failed_portals).map(|portal| {
            format!(
                "the target cannot listen on {portal}: another program is using the port (see `ss -ltnp`), or this host does not have \
                 the address; fix that, or run `{}`", shell_command!("tgtadm --mode portal --op delete --param portal={}", portal))
        }));
        let targets = status.target.iter().flat_map(|t| &t.targets);
        let units = targets.flat_map(|t| t.units.iter().map(move |u| (t, u)));
        for (target, unit) in units.filter(|(_, unit)| unit.missing) {
            let store = unit.path.as_deref().unwrap_or("the backing store");
            let hint = missing_store_hint(store);

            let problem = format!("{} LUN {}: {store} is missing{hint}", target.name, unit.lun);
            if let Some(path) = &unit.path {
                problems.subjects.add(path, &problem);
            }

            problems.without_device.push(problem);
        }
    }

    fn metrics_prefix(&self) -> &'static str {
        METRICS_PREFIX
    }

    fn metrics(&self, context: &NodeContext, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let metrics = lock(&context.state::<RunningTarget>().0).as_ref().map(TargetDaemon::metrics);
        metrics.map_or(Ok(()), |metrics| metrics.encode(encoder))
    }

    fn stop(&self, context: &NodeContext, _limit: Duration) {
        // It is safe to close these disks now, because I/O errors no longer reach any client. The attached devices have been left to
        // the next daemon, and the target's sessions end next.
        remote::close_unhealthy_disks();
        if let Some(daemon) = context.state::<RunningTarget>().take() {
            daemon.stop();
        }
    }
}

impl Target {
    fn start_daemon(&self, context: &Arc<NodeContext>) -> Result<TargetDaemon> {
        let shutdown = ShutdownReceiver::default();
        let options = TgtdOptions {
            control_port: 0,
            threads: context.settings.threads,
            pid_file: None,
            iscsi: context.settings.iscsi.clone(),
            persist: true,
            slow_request_ms: 2000,
            spin: true,
            root: context.root.clone(),
            registry: Arc::clone(&context.registry),
            reactor: Some(context.reactor.clone()),
            services: context.state(),
        };

        let daemon = TargetDaemon::start_in(
            Some(super::lun_state::ledger_store(context)),
            options,
            shutdown.sender(),
        )?;

        let name = self.name();
        let context = Arc::downgrade(context);
        let body = move || {
            let reason = match shutdown.wait() {
                Ok(()) => "stopped by tgtadm; run `plinth reload` to start it again".to_owned(),
                Err(e) => format!("{e:#}"),
            };
            on_target_stopped(name, &context, reason);
        };

        task::detach("target-stop", body)?;
        Ok(daemon)
    }
}

/// The end of the message about a missing backing store.
fn missing_store_hint(store: &str) -> String {
    match Volumes::at(store) {
        Some(volume) => format!(
            "; if it is a logical volume, run `{}`, and enable the unit plinth-volumes to activate local volumes at boot",
            shell_command!("lvchange -ay {}", volume.to_string())
        ),
        None if disks::is_kernel_name(store) => "; see `plinth disk list` and `plinth doctor`".to_owned(),
        None => String::new(),
    }
}

/// Cleans up after the target has stopped on its own.
fn on_target_stopped(name: &'static str, context: &Weak<NodeContext>, reason: String) {
    let Some(context) = context.upgrade() else { return };
    // Remove it first, so that status and other requests do not wait for its sessions to end.
    if let Some(daemon) = context.state::<RunningTarget>().take() {
        tracing::info!(%reason, "the target stopped");
        context.set_stopped(name, reason);
        daemon.stop();
    }
}

/// Applies targets.conf. If the file defines targets, it is authoritative. Otherwise, the targets that tgtadm created are left
/// unchanged.
fn apply_targets_conf(root: &Root, daemon: TargetHandle) -> Result<()> {
    let path = root.join(TARGETS_CONF);
    if !path.exists() {
        return Ok(());
    }

    let (code, out, err) = tool::Terminal::capture(root, "", |t| target_cli::update_target(daemon, t));
    let output = out + &err;
    anyhow::ensure!(code == 0, "cannot apply {}:\n{}", path.display(), output.trim_end());

    for line in output.lines().filter(|line| !line.is_empty()) {
        tracing::info!("{line}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::mpsc::channel;

    use block::{BlockDevice, ChannelContext, Features, Geometry, IoError, NullDevice, ResizeWatcher};
    use target_config::mgmt::{MgmtRequest, Mode, Op};

    use super::*;
    use crate::node::context::NodeSettings;

    /// A device that blocks a change to its LUN for as long as `gate` is locked.
    #[derive(Debug)]
    struct BlockingDevice {
        device: NullDevice,
        gate: Mutex<()>,
        is_blocked: AtomicBool,
    }

    impl BlockDevice for BlockingDevice {
        fn geometry(&self) -> Geometry {
            self.device.geometry()
        }
        fn features(&self) -> Features {
            self.device.features()
        }
        fn open(&self, context: &ChannelContext) -> Result<std::rc::Rc<dyn block::Channel>, IoError> {
            self.device.open(context)
        }
        fn refresh(&self) -> Result<Geometry, IoError> {
            if std::thread::current().name() == Some("change") {
                self.is_blocked.store(true, Ordering::Release);
                drop(lock(&self.gate));
            }
            Ok(self.geometry())
        }
        fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
            self.device.watch_size(watcher);
        }

        fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
            Vec::new()
        }
    }

    #[test]
    fn fencing_does_not_wait_for_a_config_change() {
        let dir = world::TestDir::new();
        let port = testkit::ports::reserve_port();
        let settings =
            NodeSettings { iscsi: format!("portal=127.0.0.1:{port}"), threads: 1, ..NodeSettings::default() };
        let context = Arc::new(NodeContext::new(dir.root().clone(), settings).unwrap());
        let device = NullDevice::new(1 << 20, 512);
        let slow =
            Arc::new(BlockingDevice { device, gate: Mutex::default(), is_blocked: AtomicBool::new(false) });

        context.registry.insert("slow", Arc::clone(&slow) as _).unwrap();
        Target.start(&context).unwrap();

        let running = context.state::<RunningTarget>();
        let daemon = running.handle().unwrap();
        let apply_request = |mode, op, lun, payload: &str| {
            let request = MgmtRequest { tid: 1, lun, payload: payload.into(), ..MgmtRequest::new(mode, op) };
            daemon.apply(&request).unwrap();
        };

        apply_request(Mode::Target, Op::New, 0, "targetname=iqn.2026-01.com.example:t");
        apply_request(Mode::Device, Op::New, 1, "path=slow");

        let hold = lock(&slow.gate);
        std::thread::scope(|s| {
            let change = || apply_request(Mode::Device, Op::Update, 1, "readonly=1");
            std::thread::Builder::new().name("change".into()).spawn_scoped(s, change).unwrap();

            while !slow.is_blocked.load(Ordering::Acquire) {
                std::thread::yield_now();
            }

            let query_status =
                || Target.status(&context, &mut DaemonStatus::default(), &mut Problems::default());
            let status_thread = s.spawn(query_status);
            std::thread::sleep(Duration::from_millis(100));
            assert!(
                !status_thread.is_finished(),
                "the status request should wait for the configuration change"
            );

            let (sender, receiver) = channel();
            let running = &running;
            s.spawn(move || sender.send(running.admission().is_some()));

            let admission = receiver.recv_timeout(Duration::from_secs(20));
            drop(hold);
            assert_eq!(admission, Ok(true));
        });

        Target.stop(&context, Duration::from_secs(10));
    }
}
