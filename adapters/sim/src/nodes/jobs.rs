//! The jobs that an event loop hands to other threads.

use super::{Disk, Fault, HostPath, SECOND, Site};
use crate::{MicrosRange, ensure};
use quorate_disk::memory::InjectedFault;
use quorate_node::{Queue, Task};
use std::io::ErrorKind;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

impl Site {
    /// Runs a job as a thread would: some time after it was handed over, and with its result some time later.
    /// The job of a guest works on its `volume`.
    pub(crate) fn begin_job(self: &Rc<Self>, at: usize, task: Task, volume: Option<Disk>) {
        // An altered address must not reach a real name server.
        if task.queue == Queue::LookUp && self.alter_write.borrow().is_some() {
            self.tasks.spawn(None, async move {
                std::future::pending::<()>().await;
                drop(task);
            });
            return;
        }

        let (this, queue) = (Rc::clone(self), task.queue);
        let is_of_guest = volume.is_some();
        let is_alone = is_of_guest || self.host(at).process.jobs.insert(queue);
        self.expect(ensure(is_alone, "a node has one job of a class at a time", || format!("{queue:?}")));
        self.tasks.spawn(Some(at), async move {
            let is_of_disk = queue != Queue::Application;
            let usual = if is_of_disk { this.faults.disk.sync_time } else { MicrosRange::new(1, 200) };
            let slow = if is_of_disk { this.host(at).slow_disk.at(this.now()) } else { 0 };
            this.tasks.sleep(this.delay(usual) + slow).await;
            this.until_free(at, queue).await;
            let calls = this.host(at).process.calls;
            let disk = volume.unwrap_or_else(|| this.host(at).disk.clone());
            let written_before = disk.written_bytes();
            let Some(pass_on) = this.run_job(at, task, &disk) else { return };
            let writing = this.queue_write(at, disk.written_bytes() - written_before);
            let calls = this.host(at).process.calls - calls;
            let late = match is_of_disk {
                true => this.delay(this.faults.disk.receipt_delay),
                false => calls * this.host(at).slow_application.at(this.now()),
            };
            let busy = std::mem::take(&mut this.host(at).process.busy_micros);
            this.tasks.sleep(late + busy + writing).await;
            if !is_of_guest {
                this.host(at).process.jobs.remove(&queue);
            }
            pass_on();
        });
    }

    /// Returns the time until the disks of a host have written these bytes too.
    fn queue_write(&self, at: usize, bytes: u64) -> u64 {
        let mut host = self.host(at);
        let Some(rate) = host.disk_bytes_per_second.filter(|_| bytes > 0) else { return 0 };

        host.disk_idle_at = host.disk_idle_at.max(self.now()) + bytes * SECOND / rate;
        host.disk_idle_at - self.now()
    }

    async fn until_free(&self, at: usize, queue: Queue) {
        let until = || {
            let host = self.host(at);
            host.paused_until.max(host.hung_until.get(&queue).copied().unwrap_or(0))
        };
        while until() > self.now() {
            self.tasks.sleep_until(until()).await;
        }
    }

    /// Returns `None` if the process has crashed.
    fn run_job(&self, at: usize, task: Task, disk: &Disk) -> Option<Box<dyn FnOnce()>> {
        let (queue, now, mut host) = (task.queue, self.now(), self.host(at));
        host.process.waker.as_ref()?;
        host.process.lacked_state = host.process.open_state.strong_count() == 0;
        disk.set_time(Duration::from_micros(now));
        disk.fail_opens(if now < host.short_until { 0..usize::MAX } else { 0..0 });
        if queue != Queue::Application
            && host.process.last_operation.is_none()
            && self.befalls(at, self.faults.disk.sync_failure, "has a disk that fails")
        {
            let after_operation = disk.operations() + self.below(3) as usize;
            disk.inject_fault(Some(InjectedFault { after_operation, kind: ErrorKind::Other, once: true }));
            host.process.has_failed = true;
            self.hit(Fault::SyncFailed);
        }
        // The main disk may be idle, so a pending loss of power strikes the next job of a guest's disk.
        let loses_power = host.process.last_operation.is_some()
            && queue != Queue::Application
            && !Arc::ptr_eq(disk, &host.disk);
        if loses_power {
            let after_operation = disk.operations() + self.below(8) as usize;
            disk.inject_fault(Some(InjectedFault { after_operation, kind: ErrorKind::Other, once: false }));
        }
        let storage = Arc::clone(&host.process.storage);
        // The log has segments in reserve, so a disk would seldom be full enough.
        let is_full = now < host.full_until && self.below(4) > 0;
        *storage.free_records.lock().expect("no panic holds it") =
            is_full.then(|| self.choose(&[0, 0, 1, 2]));
        storage.has_started.store(true, Ordering::Relaxed);
        drop(host);
        self.running.set(at);
        let pass_on = task.run_and_hold();
        let is_synced = !storage.has_unsynced.load(Ordering::Relaxed);
        self.expect(ensure(is_synced, "a job syncs what it has written", || format!("n{}", at + 1)));
        if storage.has_read_entries.swap(false, Ordering::Relaxed) {
            self.reach(if self.host(at).process.last_operation.is_some() {
                HostPath::ReadBeforeCrash
            } else {
                HostPath::EntriesRead
            });
        }
        if loses_power {
            self.crash(at, true, None);
        }
        self.check_power(
            at,
            if queue == Queue::Log { HostPath::CrashInLog } else { HostPath::CrashInSnapshot },
        );
        Some(pass_on)
    }

    /// Makes a host lose power in the midst of the work on its disk.
    pub(crate) fn cut_power_after(&self, at: usize, operations: usize) {
        let mut host = self.host(at);
        let after_operation = host.disk.operations() + operations;
        host.disk.inject_fault(Some(InjectedFault { after_operation, kind: ErrorKind::Other, once: false }));
        host.process.last_operation = Some(after_operation);
    }

    /// Crashes a host whose disk has reached the operation of `cut_power_after`.
    pub(crate) fn check_power(&self, at: usize, path: HostPath) {
        let host = self.host(at);
        let is_cut_off = host.process.last_operation.is_some_and(|last| host.disk.operations() > last);
        drop(host);
        if is_cut_off {
            self.reach(path);
            self.crash(at, true, None);
        }
    }
}
