//! Connects queue pairs of this host's devices, transfers data in all ways, and compares it.
//!
//! Usage: `loopback [DEVICE [DEVICE]]`. Without arguments, both sides use the first device with an
//! active port. The program prints what it did. Its exit status is 0 only if everything worked.
#![allow(clippy::print_stdout, reason = "this is a program for a terminal")]

use std::{
    env,
    error::Error,
    process::ExitCode,
    ptr::NonNull,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use rdma::{
    Access, Completion, CompletionQueue, Connection, Context, Data, Endpoint, MemoryRegion,
    MemoryWindow, Operation, Port, PortState, ProtectionDomain, QueuePair, QueuePairOptions,
    ReceiveRequest, RemoteMemory, RequestError, Segment, SendRequest,
};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

const MIB: usize = 1 << 20;
/// The memory of each side, and the length of each kind of transfer.
const MEMORY_BYTES: usize = 8 * MIB;
/// The length of one request.
const PART_BYTES: usize = MIB;
const PARTS: usize = MEMORY_BYTES / PART_BYTES;

/// How long to wait for a completion. Emulated machines are slow.
const PATIENCE: Timespec = Timespec {
    tv_sec: 60,
    tv_nsec: 0,
};

/// One end of a connection, with memory of its own. The memory consists of atomic integers, so that
/// reading it is defined also while a device writes.
struct Side {
    context: Arc<Context>,
    port: Port,
    domain: Arc<ProtectionDomain>,
    completions: Arc<CompletionQueue>,
    memory: Arc<[AtomicU64]>,
    region: Arc<MemoryRegion>,
    queue_pair: QueuePair,
}

impl Side {
    fn new(device: &str, remote_access: Access) -> Outcome<Self> {
        let context = Context::open(device)?;
        let active = |port: &Port| port.state == PortState::Active;
        let port = context.ports()?.into_iter().find(active);
        let port = port.ok_or_else(|| format!("{device} has no active port"))?;
        let domain = ProtectionDomain::new(&context)?;
        let completions = CompletionQueue::new(&context, 128, 0)?;
        let memory: Arc<[AtomicU64]> = (0..MEMORY_BYTES / 8).map(|_| AtomicU64::new(0)).collect();
        let start = NonNull::from(&*memory).cast();
        let access = Access::LOCAL_WRITE | Access::BIND_WINDOWS | remote_access;
        // SAFETY: the region owns a reference to the memory, which is only accessed as atomic
        // integers.
        let region = unsafe {
            MemoryRegion::register(&domain, start, MEMORY_BYTES, access, memory.clone())
        }?;
        let options = QueuePairOptions {
            port: port.number,
            send_requests: 64,
            receive_requests: 64,
            segments: 2,
            inline_bytes: 64,
            remote_access: Access::REMOTE_READ | Access::REMOTE_WRITE,
        };
        Ok(Self {
            queue_pair: QueuePair::new(&domain, &completions, &completions, options)?,
            context,
            port,
            domain,
            completions,
            memory,
            region,
        })
    }

    fn endpoint(&self) -> Outcome<Endpoint> {
        Ok(Endpoint {
            queue_pair: self.queue_pair.number(),
            packet_sequence: self.queue_pair.number() & 0xffff,
            lid: self.port.lid,
            gid: self.port.preferred_gid().ok_or("no GID")?.address,
        })
    }

    fn connect(&self, peer: &Self) -> Outcome {
        let gid = self.port.preferred_gid().ok_or("no GID")?;
        let mtu = self.port.active_mtu.min(peer.port.active_mtu);
        let sequence = self.endpoint()?.packet_sequence;
        let mut connection = Connection::new(peer.endpoint()?, sequence, gid.index, mtu);
        // 0.27 s, so that an emulated machine can answer in time.
        connection.timeout = 16;
        Ok(self.queue_pair.connect(&connection)?)
    }

    /// Fills the memory with numbers that depend on `seed`.
    fn fill(&self, seed: u64) {
        for (index, word) in (seed << 32..).zip(&*self.memory) {
            word.store(index, Ordering::Relaxed);
        }
    }

    fn expect(&self, seed: u64) -> Outcome {
        let mut words = (seed << 32..).zip(&*self.memory);
        match words.position(|(index, word)| word.load(Ordering::Relaxed) != index) {
            Some(position) => Err(format!("wrong data at byte {}", position * 8).into()),
            None => Ok(()),
        }
    }

    fn part(&self, index: usize) -> Outcome<[Segment; 1]> {
        let segment = self.region.segment(index * PART_BYTES, PART_BYTES);
        Ok([segment.ok_or("outside of the region")?])
    }

    fn send(&self, id: u64, operation: Operation<'_>, data: Data<'_>) -> Outcome {
        let request = SendRequest {
            id,
            operation,
            data,
            signaled: true,
            fenced: false,
        };
        // SAFETY: the region exists as long as the queue pair, and its memory consists of atomic
        // integers.
        Ok(unsafe { self.queue_pair.post_send(&[request]) }?)
    }

    /// Posts a RECV for each part of the memory.
    fn receive(&self) -> Outcome {
        for index in 0..PARTS {
            let request = ReceiveRequest {
                id: index as u64,
                segments: &self.part(index)?,
            };
            // SAFETY: as in `send`.
            unsafe { self.queue_pair.post_receive(&[request]) }?;
        }
        Ok(())
    }

    /// Waits for `count` completions, with notifications.
    fn wait(&self, count: usize) -> Outcome<Vec<Completion>> {
        let mut finished = Vec::new();
        let mut batch = [Completion::default(); 16];
        loop {
            finished.extend(self.completions.poll(&mut batch)?);
            if finished.len() >= count {
                return Ok(finished);
            }
            self.completions.request_notification()?;
            let late = self.completions.poll(&mut batch)?;
            if !late.is_empty() {
                finished.extend(late);
                continue;
            }
            let mut readable = [PollFd::new(&self.completions, PollFlags::IN)];
            match poll(&mut readable, Some(&PATIENCE)) {
                Ok(0) => {
                    let message = format!("{} of {count} completions arrived", finished.len());
                    return Err(message.into());
                }
                Ok(_) => self.completions.take_notifications()?,
                Err(Errno::INTR) => continue,
                Err(error) => return Err(error.into()),
            };
        }
    }

    /// Waits for `count` requests, which must succeed.
    fn wait_for_success(&self, count: usize) -> Outcome {
        for completion in self.wait(count)? {
            completion.result()?;
        }
        Ok(())
    }
}

fn connected(devices: &[String; 2], remote_access: Access) -> Outcome<(Side, Side)> {
    let near = Side::new(&devices[0], remote_access)?;
    let far = Side::new(&devices[1], remote_access)?;
    near.connect(&far)?;
    far.connect(&near)?;
    Ok((near, far))
}

fn list() -> Outcome<Vec<String>> {
    let mut active = Vec::new();
    for device in rdma::devices()? {
        let context = Context::open(&device.name)?;
        println!("{device:?}: {:?}", context.limits()?);
        for port in context.ports()? {
            println!("  {port:?}");
            if port.state == PortState::Active {
                active.push(device.name.clone());
            }
        }
    }
    Ok(active)
}

fn messages(near: &Side, far: &Side) -> Outcome {
    near.fill(1);
    far.receive()?;
    for index in 0..PARTS {
        near.send(0, Operation::Send, Data::Segments(&near.part(index)?))?;
    }
    near.wait_for_success(PARTS)?;
    for completion in far.wait(PARTS)? {
        let length = completion.result()?.length;
        if length as usize != PART_BYTES {
            return Err(format!("a message has {length} bytes").into());
        }
    }
    far.expect(1)?;
    println!("SEND and RECV: {PARTS} messages of {PART_BYTES} bytes are equal");

    far.receive()?;
    let text = *b"a message without registered memory";
    near.send(0, Operation::SendWithImmediate(77), Data::Inline(&text))?;
    near.wait_for_success(1)?;
    let done = far.wait(1)?[0].result()?;
    let words = far.memory.iter().map(|word| word.load(Ordering::Relaxed));
    let received: Vec<u8> = words.take(8).flat_map(u64::to_le_bytes).collect();
    if done.immediate != Some(77) || !received.starts_with(&text) {
        return Err(format!("wrong inline message: {done:?}").into());
    }
    println!(
        "SEND of inline data with a number: {} bytes are equal",
        text.len()
    );
    Ok(())
}

fn transfers(near: &Side, far: &Side) -> Outcome {
    let remote = far.region.remote();
    near.fill(2);
    for index in 0..PARTS {
        let target = remote.at((index * PART_BYTES) as u64);
        near.send(
            0,
            Operation::Write(target),
            Data::Segments(&near.part(index)?),
        )?;
    }
    near.wait_for_success(PARTS)?;
    far.expect(2)?;
    println!("WRITE: {MEMORY_BYTES} bytes are equal");

    far.fill(3);
    for index in 0..PARTS {
        let source = remote.at((index * PART_BYTES) as u64);
        near.send(
            0,
            Operation::Read(source),
            Data::Segments(&near.part(index)?),
        )?;
    }
    near.wait_for_success(PARTS)?;
    near.expect(3)?;
    println!("READ: {MEMORY_BYTES} bytes are equal");
    Ok(())
}

/// Lets `near` read memory of `far` through a window, and checks that it cannot do so again after
/// the invalidation.
fn window(near: &Side, far: &Side) -> Outcome {
    let windows = far.context.limits()?.windows;
    if windows == 0 {
        println!("windows: not supported by {}", far.context.name());
        return Ok(());
    }
    far.fill(4);
    let mut window = MemoryWindow::new(&far.domain)?;
    let mut bound: Vec<RemoteMemory> = Vec::new();
    for _ in 0..2 {
        let binding = window.bind(&far.region, 0, MEMORY_BYTES, Access::REMOTE_READ);
        let binding = binding.ok_or("outside of the region")?;
        let remote = binding.remote();
        far.send(0, Operation::Bind(binding), Data::EMPTY)?;
        far.wait_for_success(1)?;
        near.fill(0);
        for index in 0..PARTS {
            let source = remote.at((index * PART_BYTES) as u64);
            near.send(
                0,
                Operation::Read(source),
                Data::Segments(&near.part(index)?),
            )?;
        }
        near.wait_for_success(PARTS)?;
        near.expect(4)?;
        far.send(0, Operation::Invalidate(remote.key), Data::EMPTY)?;
        far.wait_for_success(1)?;
        let key = remote.key;
        println!("READ through a window with key {key:#x}: {MEMORY_BYTES} bytes are equal");
        bound.push(remote);
    }
    if bound[0].key == bound[1].key {
        return Err("two bindings have the same key".into());
    }
    let invalidated = Operation::Read(bound[1]);
    near.send(0, invalidated, Data::Segments(&near.part(0)?))?;
    match near.wait(1)?[0].result() {
        Err(RequestError::RemoteAccess) => println!("READ with an invalidated key: refused"),
        result => return Err(format!("READ with an invalidated key: {result:?}").into()),
    }
    Ok(())
}

/// Destroys the queue pair of `far` and checks that all requests of `near` fail.
fn death(near: &Side, far: Side) -> Outcome {
    drop(far);
    near.receive()?;
    for index in 0..PARTS {
        near.send(0, Operation::Send, Data::Segments(&near.part(index)?))?;
    }
    let results = near.wait(2 * PARTS)?;
    let results: Vec<_> = results.iter().map(Completion::result).collect();
    let count = |error| {
        results
            .iter()
            .filter(|result| **result == Err(error))
            .count()
    };
    let (unanswered, flushed) = (count(RequestError::NoAnswer), count(RequestError::Flushed));
    if (unanswered, flushed) != (1, 2 * PARTS - 1) {
        return Err(format!("after the death of the peer: {results:?}").into());
    }
    println!("death of the peer: 1 request without an answer, {flushed} requests flushed");
    Ok(())
}

fn run() -> Outcome {
    let active = list()?;
    let mut arguments = env::args().skip(1);
    let first = arguments.next().or_else(|| active.first().cloned());
    let first = first.ok_or("no device has an active port")?;
    let second = arguments.next().unwrap_or_else(|| first.clone());
    let devices = [first, second];
    println!("connecting {} and {}", devices[0], devices[1]);

    let remote_access = Access::REMOTE_READ | Access::REMOTE_WRITE;
    let (near, far) = connected(&devices, remote_access)?;
    messages(&near, &far)?;
    transfers(&near, &far)?;
    // The last message used one of the RECVs. The others are flushed.
    far.queue_pair.fail()?;
    for completion in far.wait(PARTS - 1)? {
        if completion.result() != Err(RequestError::Flushed) {
            return Err(format!("not flushed: {completion:?}").into());
        }
    }
    println!("failing a queue pair: {} requests flushed", PARTS - 1);
    death(&near, far)?;

    let (near, far) = connected(&devices, Access::LOCAL_READ)?;
    window(&near, &far)
}

fn main() -> ExitCode {
    match run() {
        Ok(()) => {
            println!("everything worked");
            ExitCode::SUCCESS
        }
        Err(error) => {
            println!("failed: {error}");
            ExitCode::FAILURE
        }
    }
}
