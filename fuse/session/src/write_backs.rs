//! Waits for the pages of a file that the kernel has begun to write back.
//!
//! Before Linux 6.16, the kernel copies such a page, and then takes it for clean. No notification
//! waits for the request with the copy. This request can be in the kernel's queue, in a thread that
//! has just read it, or among those that have no answer.
//!
//! A *mark* is a request to retrieve no bytes. The kernel puts its answer at the end of the queue,
//! so all earlier requests have been read when the mark arrives.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use common::{
    env::pause_thread,
    sync::{Condvar, Mutex},
};
use handover::monotonic_ns;
use zerocopy::IntoBytes as _;

use crate::{
    abi::{self, fuse_notify_code as Code},
    device::{Device, Transfer},
};

/// If a mark has not arrived after this time, another one is sent. That fails after the file system
/// was unmounted.
const MARK_LIMIT: Duration = Duration::from_millis(100);
/// The pause between two checks whether requests have their answers.
const CHECK_EVERY: Duration = Duration::from_micros(200);
/// A second copy of a page enters the queue when the first one has its answer.
const ROUNDS_MIN: u32 = 2;
/// Programs that change other mapped files all the time must not keep a lock from being released.
const ROUNDS_MAX: u32 = 1000;

/// The numbers of marks. They are times, so that those of the previous process are smaller.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    sent: Mutex<u64>,
    arrived: Mutex<u64>,
    changed: Condvar,
}

impl Marks {
    /// Notes that a thread has read a mark.
    pub(crate) fn arrived(&self, number: u64) {
        let mut arrived = self.arrived.lock();
        *arrived = number.max(*arrived);
        self.changed.notify_all();
    }

    /// Returns when threads have read all requests that are in the queue now. Fails with `NotFound`
    /// if the kernel does not know the inode.
    fn pass(&self, device: &Device, inode: u64) -> io::Result<()> {
        loop {
            let mut sent = self.sent.lock();
            *sent = monotonic_ns().max(*sent + 1);
            let mark = abi::fuse_notify_retrieve_out {
                notify_unique: *sent,
                nodeid: inode,
                offset: 0,
                size: 0,
                padding: 0,
            };
            device.send(0, Code::FUSE_NOTIFY_RETRIEVE as i32, &[mark.as_bytes()])?;
            drop(sent);
            let is_on_its_way = |arrived: &mut u64| *arrived < mark.notify_unique;
            let arrived = &mut self.arrived.lock();
            self.changed
                .wait_while_for(arrived, is_on_its_way, MARK_LIMIT);
            if !is_on_its_way(arrived) {
                return Ok(());
            }
        }
    }

    /// Returns when threads have read and noted all requests that are in the queue now.
    fn until_noted(&self, devices: &[Arc<Device>], inode: u64) -> io::Result<()> {
        self.pass(&devices[0], inode)?;
        let reads: Vec<_> = devices.iter().map(|device| device.read()).collect();
        for (device, read) in devices.iter().zip(reads) {
            // A thread that waits for a request looks like one that has just got one. The kernel
            // gives marks to the threads in turns.
            while read.is_some() && device.read() == read {
                self.pass(&devices[0], inode)?;
            }
        }
        Ok(())
    }

    /// See `Notifier::until_written_back`.
    pub(crate) fn until_written_back(
        &self,
        devices: &[Arc<Device>],
        inode: u64,
        background_max: u16,
    ) -> io::Result<()> {
        let sum = |count: fn(&Device) -> u64| devices.iter().map(|it| count(it)).sum::<u64>();
        let write_backs = || sum(|device| device.write_backs.load(Ordering::SeqCst));
        for round in 1..=ROUNDS_MAX {
            let (answered, earlier) = (sum(Device::answered), write_backs());
            self.until_noted(devices, inode)?;
            // With too many requests in the background, the kernel keeps write-backs out of the
            // queue until others have their answers.
            let is_full = sum(Device::begun) - answered >= u64::from(background_max);
            let is_awaited = |transfer| is_full || transfer == Transfer::WriteBack(inode);
            for device in devices {
                for number in device.transfers(is_awaited) {
                    while device.is_waiting(number) {
                        pause_thread(CHECK_EVERY);
                    }
                }
                device.until_replies_are_sent();
            }
            if round >= ROUNDS_MIN && !(is_full && write_backs() > earlier) {
                break;
            }
        }
        Ok(())
    }
}
