//! The health probe of an attached device.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::shell_command;
use base::text::escape_unprintable;
use block::{
    BlockDevice, Channel, ChannelContext, CompletionHandler, Features, Geometry, IoError, IoErrorKind, Op,
    Request, ResizeWatcher,
};
use runtime::health::{self, FailureScope, Probe, ProbeSubject, ProbedChannel};

const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A device whose channels have health probes.
#[derive(Debug)]
struct ProbedDevice {
    device: Arc<dyn BlockDevice>,
    name: String,
}

/// Reports a health failure while a channel's writes fail with `IoErrorKind::Fenced`. Such a channel stays fenced even after its
/// storage has returned.
struct FenceReport {
    probe: Probe,
    failure: String,
    is_fenced: Cell<bool>,
}

impl CompletionHandler for FenceReport {
    fn complete(&self, _: u64, request: Request) {
        let result = request.result;
        let is_fenced = result.is_err_and(|error| error.kind == IoErrorKind::Fenced);
        if self.is_fenced.replace(is_fenced) != is_fenced {
            self.probe.set_failure(is_fenced.then(|| self.failure.clone()));
        }

        request.complete(result);
    }
}

struct FenceReportingChannel(ProbedChannel, Rc<FenceReport>);

impl Channel for FenceReportingChannel {
    fn submit(&self, mut request: Request) {
        if matches!(request.op, Op::Write { .. }) {
            request.push_frame(Rc::clone(&self.1) as Rc<dyn CompletionHandler>, 0);
        }
        self.0.submit(request);
    }
}

/// Wraps the device called `name` so that a probe monitors the kernel's requests to it.
pub fn with_probe(device: &Arc<dyn BlockDevice>, name: &str) -> Arc<dyn BlockDevice> {
    Arc::new(ProbedDevice { device: Arc::clone(device), name: name.to_owned() })
}

impl BlockDevice for ProbedDevice {
    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let name = escape_unprintable(&self.name);
        let subject = ProbeSubject {
            name: format!("the attached device {name}"),
            scope: FailureScope::Device(self.name.clone()),
            stall_timeout: STALL_TIMEOUT,
            remedy: format!(
                "repair the underlying storage, or fail its users' requests with `{}`",
                shell_command!("plinth detach --force {}", self.name)
            ),
        };

        let storage = health::StorageId::Device(self.name.clone());
        let report = FenceReport {
            probe: Probe::new(ProbeSubject { scope: FailureScope::Report, ..subject.clone() })
                .about(storage.clone()),
            failure: format!(
                "it is fenced and rejects writes; once its storage works again, unmount it and run `{}` and \
                 `{}`",
                shell_command!("plinth detach --force {}", self.name),
                shell_command!("plinth attach {}", self.name)
            ),
            is_fenced: Cell::new(false),
        };

        let channel = ProbedChannel(self.device.open(context)?, Probe::new(subject).about(storage));
        Ok(Rc::new(FenceReportingChannel(channel, Rc::new(report))))
    }

    fn geometry(&self) -> Geometry {
        self.device.geometry()
    }

    fn features(&self) -> Features {
        self.device.features()
    }

    fn refresh(&self) -> Result<Geometry, IoError> {
        self.device.refresh()
    }

    fn watch_size(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.device.watch_size(watcher);
    }

    fn lower_devices(&self) -> Vec<Arc<dyn BlockDevice>> {
        vec![Arc::clone(&self.device)]
    }
}

#[test]
fn kernel_request_is_reported_pending_until_it_completes() -> Result<(), IoError> {
    let device: Arc<dyn BlockDevice> = Arc::new(block::MemoryDevice::new(1 << 20, 512));
    let context = ChannelContext::in_memory_only();
    let channel = with_probe(&device, "probed").open(&context)?;

    let is_waiting = || {
        let is_ours =
            |reading: &&health::ProbeReading| reading.subject.scope == FailureScope::Device("probed".into());
        health::verdict().readings.iter().find(is_ours).map(|reading| reading.oldest_request.is_some())
    };

    channel.submit(block::Request::flush());
    assert_eq!(is_waiting(), Some(true));

    context.completions.run();
    assert_eq!(is_waiting(), Some(false));
    Ok(())
}

#[test]
fn fenced_channel_is_reported_until_it_is_closed() -> Result<(), IoError> {
    let gate = Arc::new(block::Gate::new(block::FencedReads::Served));
    let device = block::GatedDevice::new(Arc::new(block::MemoryDevice::new(1 << 20, 512)), Arc::clone(&gate));
    let context = ChannelContext::in_memory_only();
    let channel = with_probe(&(Arc::new(device) as Arc<dyn BlockDevice>), "gated").open(&context)?;
    let is_reported =
        || health::verdict().problems().any(|problem| problem.to_string().contains("`plinth attach gated`"));

    let write = || {
        channel.submit(Request::write(0, block::Bufs::from_buf([block::Buf::zeroed(512)]), false));
        context.completions.run();
    };

    write();
    assert!(!is_reported());
    assert!(gate.set(block::GateState::Fenced { epoch: 1 }));
    assert!(gate.set(block::GateState::Open { epoch: 2 }));

    write();
    assert!(is_reported());

    drop(channel);
    context.completions.run();
    assert!(!is_reported());
    Ok(())
}

#[cfg(test)]
mod tests {
    use world::disk::contract::{self, DEVICE_BYTES, Exceptions};

    use super::*;

    #[test]
    fn probed_device_keeps_the_device_contract() {
        contract::check(Exceptions::default(), |disks| with_probe(&disks.add(DEVICE_BYTES), "disk"));
    }
}
