//! One thread's channel to a volume's underlying devices.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use block::{
    Channel, ChannelContext, FastRead, Features, IoError, IoErrorKind, Notifiable, Op, Request, check,
    check_range,
};

use crate::map::range_mapping::{RangeTarget, modifies_data};
use crate::map::split_request::SplitRequest;
use crate::map::table_view::{CurrentTable, TableView, serve_zero_or_error};

/// One thread's channel to a volume. It maps requests through the current table.
pub(crate) struct TableChannel {
    current: Arc<CurrentTable>,
    context: ChannelContext,
    view: RefCell<Rc<TableView>>,
    /// Writes that the guard has not admitted yet, each with the byte range that remains to be admitted.
    waiting: RefCell<Vec<(Request, Range<u64>)>>,
}

impl TableChannel {
    pub fn open(current: &Arc<CurrentTable>, context: &ChannelContext) -> Result<Rc<TableChannel>, IoError> {
        let view = TableView::new(current);
        (0..view.target_channels.len())
            .try_for_each(|target| view.target_channel(target, context).map(drop))?;

        let current = Arc::clone(current);
        let view = RefCell::new(Rc::new(view));
        let channel =
            Rc::new(TableChannel { current, context: context.clone(), view, waiting: RefCell::default() });
        let notifiable = Rc::downgrade(&channel);

        context.notifications.add(notifiable);
        Ok(channel)
    }

    #[cold]
    fn reload_table(&self) {
        let view = Rc::new(TableView::new(&self.current));
        // Drop the old view outside the borrow, because closing its channels may have further effects.
        let old = self.view.replace(view);
        drop(old);
    }

    /// Passes a write on if the guard admits it. Otherwise queues it until the guard calls back.
    #[cold]
    fn submit_through_guard(&self, view: &Rc<TableView>, request: Request, mut bytes: Range<u64>) {
        if view
            .guard
            .as_ref()
            .is_none_or(|guard| guard.admits(&mut bytes, &self.context.notifications.notifier()))
        {
            return self.dispatch(view, request);
        }
        self.waiting.borrow_mut().push((request, bytes));
    }

    /// Submits a request to the one target that covers all of it, or else splits it.
    fn dispatch(&self, view: &Rc<TableView>, mut request: Request) {
        let result = match view.table.contiguous_target(request.offset, request.len) {
            Some((RangeTarget::Device(target), target_offset)) => {
                request.copy_hint = request.copy_hint.and_then(|hint| {
                    let (device, source) = view.table.contiguous_target(hint.source, request.len)?;
                    (device == RangeTarget::Device(target)).then_some(block::CopyHint { source, ..hint })
                });

                match view.target_channel(target, &self.context) {
                    Ok(target) => return target.submit(request, target_offset),
                    Err(e) => Err(e),
                }
            }
            Some((to, _)) => serve_zero_or_error(to, &mut request),
            None if request.len == 0 => Ok(()),
            None => return SplitRequest::split(view, &self.context, request),
        };
        self.context.completions.push(request, result);
    }
}

/// The volume's gate sends a notification when it reopens. The notification makes even an idle channel release the old table, and with
/// it the disks that the volume no longer uses.
impl Notifiable for TableChannel {
    fn on_notify(self: Rc<Self>) {
        if self.current.generation() != self.view.borrow().generation {
            self.reload_table();
        }
        for (request, bytes) in self.waiting.take() {
            self.submit_through_guard(&self.view.borrow(), request, bytes);
        }
    }
}

impl Drop for TableChannel {
    fn drop(&mut self) {
        for (request, _) in self.waiting.take() {
            self.context.completions.push(request, Err(IoErrorKind::Gone.into()));
        }
    }
}

impl Channel for TableChannel {
    fn read_now(&self, offset: u64, len: u32, lend: bool) -> Option<FastRead> {
        let view = self.view.borrow();
        if self.current.generation() != view.generation || !view.table.geometry.has(offset, len.into()) {
            return None;
        }
        let (RangeTarget::Device(target), at) = view.table.contiguous_target(offset, len.into())? else {
            return None;
        };

        view.target_channels[target].get()?.channel.read_now(at, len, lend)
    }

    fn submit(&self, request: Request) {
        if self.current.generation() != self.view.borrow().generation {
            self.reload_table();
        }

        let view = self.view.borrow();
        if request.op == Op::Flush {
            return SplitRequest::flush(&view, &self.context, request);
        }

        let features = Features { read_only: view.table.read_only, ..Features::default() };
        let check = if view.table.sole_device().is_some() { check_range } else { check };

        match check(&request, &view.table.geometry, features) {
            Ok(()) if view.guard.is_some() && modifies_data(request.op) => {
                let bytes = request.offset..request.offset + request.len;
                self.submit_through_guard(&view, request, bytes);
            }
            Ok(()) => self.dispatch(&view, request),
            Err(e) => self.context.completions.push(request, Err(e)),
        }
    }
}
