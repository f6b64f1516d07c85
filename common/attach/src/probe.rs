//! The health probe of an attached device.

use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base::text::shown;
use block::{BlockDevice, Channel, ChannelContext, Features, Geometry, IoError, ResizeWatcher};
use health::{FailureScope, Probe, ProbeSubject, ProbedChannel};

const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A device whose channels have health probes.
#[derive(Debug)]
struct ProbedDevice {
    device: Arc<dyn BlockDevice>,
    name: String,
}

/// Quotes `name` for use in a command that the operator may paste into a shell.
pub fn shell_word(name: &str) -> String {
    let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "/._-:,+@=".contains(c));
    if is_plain { name.to_owned() } else { format!("'{}'", name.replace('\'', "'\\''")) }
}

/// Wraps the device called `name` so that a probe monitors the kernel's requests to it.
pub fn watch(device: &Arc<dyn BlockDevice>, name: &str) -> Arc<dyn BlockDevice> {
    Arc::new(ProbedDevice { device: Arc::clone(device), name: name.to_owned() })
}

impl BlockDevice for ProbedDevice {
    fn open(&self, context: &ChannelContext) -> Result<Rc<dyn Channel>, IoError> {
        let name = shown(&self.name);
        let subject = ProbeSubject {
            name: format!("the attached device {name}"),
            scope: FailureScope::Device(self.name.clone()),
            stall_timeout: STALL_TIMEOUT,
            remedy: format!(
                "repair the storage below it, or fail its users' requests with `plinth detach --force {}`",
                shell_word(&name)
            ),
        };
        Ok(Rc::new(ProbedChannel(self.device.open(context)?, Probe::new(subject))))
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

    fn watch(&self, watcher: Weak<dyn ResizeWatcher>) {
        self.device.watch(watcher);
    }
}

#[test]
fn kernel_request_is_reported_pending_until_it_completes() -> Result<(), IoError> {
    let device: Arc<dyn BlockDevice> = Arc::new(block::MemoryDevice::new(1 << 20, 512));
    let context = ChannelContext::hostless();
    let channel = watch(&device, "probed").open(&context)?;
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
