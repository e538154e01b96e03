//! Packet captures of container traffic, in pcapng format for Wireshark and tcpdump.
//!
//! A packet socket in the container's namespace sees all frames, including those on the fast path, and there is no overhead while
//! no capture runs. For a virtual machine, the workers copy the frames into a queue that is read like such a socket.
//!
//! Each interface has a task that reads its socket. These tasks start and stop as endpoints are added and
//! removed. They send their pcapng blocks to the client's connection, and all stop when the client disconnects. If the client
//! reads too slowly, the sockets overflow, and the file records how many frames were lost. To receive the frames that are still
//! queued, a client stops the capture by its ID and keeps reading.
//!
//! The tasks share one thread, so they use at most one CPU. The thread has a low priority, so it yields to the workers and to
//! containers in the daemon's own cgroup. Where the cpu controller is enabled, the priority has no effect relative to other
//! cgroups (sched(7)).

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Notify, Semaphore, SemaphorePermit, mpsc, oneshot};
use tokio::task::JoinSet;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::command::NetworkKind;
use vswitch_proto::id::{ContainerId, NetworkId, PortId};
use vswitch_proto::wire::checksum::Sum;
use vswitch_proto::wire::pcapng::{self, Captured, Direction};
use vswitch_sys::lock;

use crate::control::Control;
use crate::endpoints::link::{find_link, missing_interface_advice};
use crate::host::sockets::open_packet_socket;
use crate::read::locations::Locations;
use crate::shared::{error, find_container, find_network, lookup_failed, random_bytes};
use vswitch_datapath::frame::UDP_CHECKSUM_AT;
use vswitch_dataplane::drop_samples::{DropPlace, DropSample};
use vswitch_dataplane::vm;
use vswitch_state::{Container, Interface, LookupError, Object, Snapshot, View};
use vswitch_sys::packet::{PacketSocket, ReceivedFrame, VNET_BYTES};
use vswitch_sys::process;

/// Maximum number of interfaces captured at once, across all captures. Each needs a socket and its buffer.
const INTERFACES_MAX: usize = 64;

/// Semaphore with one permit per captured interface.
static PERMITS: Semaphore = Semaphore::const_new(INTERFACES_MAX);

/// Running captures by ID, each with the signal that stops it.
static RUNNING: Mutex<BTreeMap<u64, Weak<Notify>>> = Mutex::new(BTreeMap::new());

/// Runtime of the thread that reads the capture sockets, or `None` if it could not be started for lack of file descriptors.
static READER: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let lower = || {
        if let Err(error) = process::lower_priority() {
            tracing::debug!(%error, "cannot lower the priority of the capture thread");
        }
    };
    let mut thread = Builder::new_multi_thread();
    thread.worker_threads(1).thread_name("capture").on_thread_start(lower).enable_io().build().ok()
});

/// Maximum frame size on an interface with BIG TCP, in bytes.
const FRAME_BYTES_MAX: u32 = 262_144;

/// Combined length of the two MAC addresses at the start of a frame.
const MAC_ADDRESSES_BYTES: usize = 12;

/// Size of a chunk, in bytes. A chunk is a batch of pcapng blocks that is sent to the client at once.
const CHUNK_BYTES: usize = 64 << 10;

/// Maximum number of chunks queued for the client.
const CHUNKS_MAX: usize = 16;

/// Interval between checks for newly dropped frames.
const DROPS_PAUSE: Duration = Duration::from_millis(200);

/// Limits on the size and duration of a capture.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum number of bytes captured per frame (the snap length).
    pub frame_bytes_max: u32,
    pub frames_max: u64,
    pub duration: Option<Duration>,
}

/// Interfaces whose frames are captured.
#[derive(Debug, Clone, Copy)]
enum Scope {
    Container(ContainerId),
    Network(NetworkId),
    Link(ContainerId, NetworkId),
}

/// State shared by all tasks of a capture.
#[derive(Clone)]
struct Recorder {
    chunks: mpsc::Sender<Vec<u8>>,
    frame_bytes_max: u32,
    frames_left: Arc<AtomicU64>,
    /// Signal that stops the capture.
    end: Arc<Notify>,
}

/// Starts capturing the frames of a container or network, or dropped frames. Returns the capture's ID and a channel that yields
/// the pcapng file in chunks.
///
/// # Errors
/// Fails if the container or network does not exist, or has no interface that can be captured.
pub async fn begin(
    control: &Control,
    of: Option<&str>,
    limits: Limits,
) -> Result<(u64, mpsc::Receiver<Vec<u8>>), Error> {
    let (chunks, blocks) = mpsc::channel(CHUNKS_MAX);
    let recorder = Recorder {
        chunks,
        frame_bytes_max: limits.frame_bytes_max.clamp(1, FRAME_BYTES_MAX),
        frames_left: Arc::new(AtomicU64::new(limits.frames_max)),
        end: Arc::default(),
    };
    let number = register(&recorder.end);

    let mut head = Vec::new();
    pcapng::section(&mut head);
    // The channel is still empty, so this does not block.
    let _ = recorder.chunks.send(head).await;

    let control = control.clone();
    let Some(reference) = of else {
        tokio::spawn(record_drops(control, recorder, limits.duration));
        return Ok((number, blocks));
    };

    let scope = find(&control.snapshot(), reference)?;
    let mut interfaces = Interfaces::new(control.clone(), scope, recorder.clone());
    if let Err(refused) = interfaces.follow().await {
        if refused.kind == ErrorKind::Busy || interfaces.open.is_empty() {
            // Dropping the channel's receiver makes the reader tasks exit at once, which frees their permits for the next capture.
            drop(blocks);
            interfaces.end().await;
            return Err(refused);
        }

        // A container may be starting or stopping. Its interface is tried again after each change.
        tracing::warn!("a packet capture begins without one of its interfaces: {}", refused.message);
    }

    if interfaces.open.is_empty() {
        let usual = "start a container first";
        let advice = match scope {
            Scope::Container(id) => missing_interface_advice(&control.state(), &id, usual),
            Scope::Network(_) | Scope::Link(..) => usual,
        };
        let message = format!("{reference} has no active vswitch interface: {advice}");
        return Err(error(ErrorKind::Conflict, message));
    }

    tokio::spawn(async move {
        let mut revisions = control.daemon.revisions();
        let following = async {
            while revisions.changed().await.is_ok() {
                if let Err(error) = interfaces.follow().await {
                    tracing::debug!("cannot add an interface to a packet capture: {}", error.message);
                }
            }
        };

        until_end(&recorder, limits.duration, following).await;
        interfaces.end().await;
    });

    Ok((number, blocks))
}

/// Assigns an ID to a capture, and removes finished captures from the list.
fn register(end: &Arc<Notify>) -> u64 {
    let number = u64::from_be_bytes(random_bytes());
    let mut running = lock(&RUNNING);
    running.retain(|_, end| end.strong_count() > 0);
    running.insert(number, Arc::downgrade(end));
    number
}

/// Stops a capture. The client still receives the frames captured so far and the number of lost frames.
///
/// # Errors
/// Fails if no capture has this ID.
pub fn end(number: u64) -> Result<(), Error> {
    let running = lock(&RUNNING);
    let Some(end) = running.get(&number).and_then(Weak::upgrade) else {
        return Err(error(ErrorKind::NotFound, format!("no such capture: {number}")));
    };
    end.notify_one();
    Ok(())
}

/// Runs `work` until the client disconnects or stops the capture, or a limit is reached.
async fn until_end(recorder: &Recorder, duration: Option<Duration>, work: impl Future<Output = ()>) {
    let time = async {
        match duration {
            Some(duration) => tokio::time::sleep(duration).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = work => {}
        () = time => {}
        () = recorder.end.notified() => {}
        () = recorder.chunks.closed() => {}
    }
}

/// Looks up `reference` as `CONTAINER:INTERFACE`, as a container, and then as a network.
fn find(seen: &Snapshot, reference: &str) -> Result<Scope, Error> {
    let view = seen.view();

    // The network `host` has no interfaces.
    if view.local.means_host(reference) {
        return find_container(view, reference).map(|host| Scope::Container(*host.shown_id()));
    }
    if let Some((container, link)) = reference.rsplit_once(':') {
        return find_link(seen, container, link).map(|(container, network)| Scope::Link(container, network));
    }

    match view.find_object(reference) {
        Ok(Object::Container(container)) => Ok(Scope::Container(*container.shown_id())),
        // `find_network` rejects a name that two networks share.
        Ok(Object::Network(_)) => find_network(view, reference).map(|network| Scope::Network(network.id)),
        Err(LookupError::NoObject(unknown)) => Err(lookup_failed(LookupError::NoContainer(unknown))),
        Err(other) => Err(lookup_failed(other)),
    }
}

/// Interfaces that are being captured.
struct Interfaces {
    control: Control,
    scope: Scope,
    recorder: Recorder,
    /// One sender per captured port. Dropping it stops the port's reader task.
    open: BTreeMap<PortId, oneshot::Sender<()>>,
    /// Number of interfaces opened so far.
    count: u32,
    readers: JoinSet<()>,
}

impl Interfaces {
    fn new(control: Control, scope: Scope, recorder: Recorder) -> Interfaces {
        let open = BTreeMap::new();
        let readers = JoinSet::new();
        Interfaces { control, scope, recorder, open, count: 0, readers }
    }

    /// Starts capturing new interfaces, and stops capturing removed ones.
    async fn follow(&mut self) -> Result<(), Error> {
        let seen = self.control.snapshot();
        let present = present(seen.view(), self.scope);
        self.open.retain(|port, _| present.iter().any(|(_, interface)| interface.port == *port));
        while self.readers.try_join_next().is_some() {}

        let mut blocks = Vec::new();
        let mut opened = Vec::new();
        let mut result = Ok(());
        for (container, interface) in present {
            if self.open.contains_key(&interface.port) {
                continue;
            }

            let Ok(permit) = PERMITS.try_acquire() else {
                let message = format!(
                    "at most {INTERFACES_MAX} interfaces can be captured at once: capture a single container, or stop another \
                     capture"
                );
                result = Err(error(ErrorKind::Busy, message));
                break;
            };

            let socket = match Source::open(&self.control, container, interface).await {
                Ok(socket) => socket,
                // Continue with the other interfaces.
                Err(reason) => {
                    result = Err(error(ErrorKind::Failed, reason));
                    continue;
                }
            };

            let name = format!("{} of {}", interface.name(), container.name);
            pcapng::interface(&mut blocks, &name, self.recorder.frame_bytes_max);
            opened.push((interface.port, socket, permit));
        }

        // Send all interface blocks in one chunk, before any frame: the client is not reading yet, and the channel holds only a
        // few chunks.
        if !blocks.is_empty() && self.recorder.chunks.send(blocks).await.is_err() {
            return Ok(());
        }

        let reader = READER.as_ref().map_or_else(Handle::current, |reader| reader.handle().clone());
        for (port, socket, permit) in opened {
            let (keep, end) = oneshot::channel();
            self.open.insert(port, keep);
            self.readers.spawn_on(read(socket, permit, self.count, self.recorder.clone(), end), &reader);
            self.count += 1;
        }

        result
    }

    /// Stops all reader tasks. Their final blocks report the number of lost frames.
    async fn end(mut self) {
        self.open.clear();
        while self.readers.join_next().await.is_some() {}
    }
}

/// Returns the interfaces of live containers that are within `scope`.
fn present(view: View<'_>, scope: Scope) -> Vec<(&Container, &Interface)> {
    let networks = view.networks().filter(|network| match scope {
        Scope::Network(id) | Scope::Link(_, id) => network.id == id,
        Scope::Container(_) => true,
    });
    let interfaces = networks.flat_map(|network| view.interfaces_in(&network.id));

    let engine_id = match scope {
        Scope::Container(id) => view.local.container(&id).and_then(Container::engine_id),
        Scope::Network(_) | Scope::Link(..) => None,
    };

    let of = interfaces.filter_map(|(endpoint, interface)| {
        let container = view.local.container(&endpoint.container)?;
        let is_wanted = match scope {
            Scope::Network(_) => true,
            Scope::Link(id, _) => container.id == id,
            Scope::Container(id) => [Some(id), engine_id].contains(&Some(*container.shown_id())),
        };
        (is_wanted && container.is_live()).then_some((container, interface))
    });

    // One end of a wire sees both directions, in order.
    let is_wire = |id| view.network(id).is_some_and(|network| network.kind == NetworkKind::Wire);
    of.take(if matches!(&scope, Scope::Network(id) if is_wire(id)) { 1 } else { usize::MAX }).collect()
}

/// The socket or queue from which the frames of one interface are read.
enum Source {
    Interface(PacketSocket),
    Vm(vm::Capture),
}

impl Source {
    /// Starts capturing an interface. An error gives a one-line reason.
    async fn open(control: &Control, container: &Container, interface: &Interface) -> Result<Source, String> {
        if container.kind.sockets().is_none() {
            return open_packet_socket(&control.host.namespaces, container, interface)
                .await
                .map(Source::Interface);
        }
        let port = interface.port;
        let opened = control.daemon.blocking(move |daemon| daemon.dataplane.capture_vm(port)).await;
        let opened = opened.unwrap_or_else(|| Err(io::Error::other("its socket does not exist")));
        opened
            .map(Source::Vm)
            .map_err(|e| format!("cannot capture on {} of {}: {e}", interface.name(), container.name))
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<ReceivedFrame> {
        match self {
            Source::Interface(socket) => socket.receive(buffer),
            Source::Vm(queue) => queue.receive(buffer),
        }
    }

    /// Stops queuing new frames, and returns whether that succeeded.
    fn stop(&self) -> bool {
        match self {
            Source::Interface(socket) => return socket.stop().is_ok(),
            Source::Vm(queue) => queue.stop(),
        }
        true
    }

    fn take_losses(&self) -> u32 {
        match self {
            Source::Interface(socket) => socket.take_losses(),
            Source::Vm(queue) => queue.take_losses(),
        }
    }
}

impl AsRawFd for Source {
    fn as_raw_fd(&self) -> RawFd {
        match self {
            Source::Interface(socket) => socket.as_raw_fd(),
            Source::Vm(queue) => queue.as_raw_fd(),
        }
    }
}

#[expect(deprecated, reason = "the socket is owned, so it cannot be closed while it is watched")]
fn watch(socket: Source) -> io::Result<AsyncFd<Source>> {
    AsyncFd::with_interest(socket, Interest::READABLE)
}

/// Captures the frames of one interface, holding its permit until done.
async fn read(
    socket: Source,
    permit: SemaphorePermit<'static>,
    interface: u32,
    recorder: Recorder,
    mut end: oneshot::Receiver<()>,
) {
    let Ok(socket) = watch(socket) else { return };

    let mut buffer = vec![0; VNET_BYTES + recorder.frame_bytes_max as usize];
    let mut is_open = true;
    let mut lost = 0;

    while is_open {
        // While the client is slow, leave frames in the socket, so that this task can still stop when the endpoint is removed.
        let next = async { Some((socket.readable().await.ok()?, recorder.chunks.reserve().await.ok()?)) };
        let next = tokio::select! {
            biased;
            _ = &mut end => break,
            next = next => next,
        };
        let Some((mut ready, queue)) = next else { return };

        let mut chunk = Vec::new();
        while is_open && chunk.len() < CHUNK_BYTES {
            let Some(received) = next_frame(socket.get_ref(), &mut buffer) else {
                ready.clear_ready();
                break;
            };
            is_open = recorder.record(interface, received, &mut buffer, &mut chunk);
        }

        // Report losses as they occur, because a client that disconnects never receives the final block.
        let more = u64::from(socket.get_ref().take_losses());
        lost += more;
        if more > 0 {
            pcapng::statistics(&mut chunk, interface, nanoseconds(SystemTime::now()), lost);
        }

        if !chunk.is_empty() {
            queue.send(chunk);
        }
    }

    // Include the frames that were queued before the capture stopped. Their timestamps cannot identify them: the kernel enables
    // timestamps only some time after the socket is opened, and stamps earlier frames when they are read.
    is_open &= socket.get_ref().stop();
    let mut block = Vec::new();
    while is_open && let Some(received) = next_frame(socket.get_ref(), &mut buffer) {
        is_open = recorder.record(interface, received, &mut buffer, &mut block);
    }
    lost += u64::from(socket.get_ref().take_losses());

    // Close the socket first: it keeps the container's namespace alive, and the client may be slow.
    drop((socket, permit));
    pcapng::statistics(&mut block, interface, nanoseconds(SystemTime::now()), lost);
    // This fails only if the client has disconnected.
    let _ = recorder.chunks.send(block).await;
}

/// Receives the next queued frame from a socket, without blocking.
fn next_frame(socket: &Source, buffer: &mut [u8]) -> Option<ReceivedFrame> {
    loop {
        match socket.receive(buffer) {
            Ok(received) => return Some(received),
            // The socket returns this error once when the interface goes down. Frames may still be queued after it.
            Err(error) if error.kind() == io::ErrorKind::NetworkDown => {}
            Err(_) => return None,
        }
    }
}

impl Recorder {
    /// Appends a frame to a chunk. Returns `false` if the frame limit was already reached.
    fn record(
        &self,
        interface: u32,
        received: ReceivedFrame,
        buffer: &mut [u8],
        chunk: &mut Vec<u8>,
    ) -> bool {
        if !self.takes_another() {
            return false;
        }

        let stored = received.bytes.min(buffer.len());
        let Some((header, frame)) = buffer[..stored].split_first_chunk_mut::<VNET_BYTES>() else {
            return true;
        };
        if stored == received.bytes {
            complete_checksum(header, frame);
        }

        let direction = if received.is_outgoing { Direction::Outbound } else { Direction::Inbound };
        let tagged = received.vlan_tag.and_then(|tag| with_tag(frame, tag, self.frame_bytes_max as usize));
        let tag_bytes = received.vlan_tag.map_or(0, |tag| tag.len());
        let captured = Captured {
            interface,
            at_ns: received.at.as_nanos() as u64,
            bytes: tagged.as_deref().unwrap_or(frame),
            frame_bytes: (received.bytes - VNET_BYTES + tag_bytes) as u32,
            direction: Some(direction),
            comment: "",
        };

        pcapng::frame(chunk, &captured);
        true
    }

    fn takes_another(&self) -> bool {
        let taken =
            self.frames_left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
        if !matches!(taken, Ok(2..)) {
            self.end.notify_one();
        }
        taken.is_ok()
    }
}

/// Reinserts the VLAN tag, which the kernel passes separately, and truncates the frame to `bytes_max`. Returns `None` if the
/// captured part ends before the tag's position.
fn with_tag(frame: &[u8], tag: [u8; 4], bytes_max: usize) -> Option<Vec<u8>> {
    let (addresses, rest) = frame.split_at_checked(MAC_ADDRESSES_BYTES)?;
    let mut tagged = [addresses, &tag, rest].concat();
    tagged.truncate(bytes_max);
    Some(tagged)
}

/// Fills in an offloaded checksum at the position that the frame's virtio-net header specifies.
fn complete_checksum(header: &[u8; VNET_BYTES], frame: &mut [u8]) {
    const NEEDS_CHECKSUM: u8 = 1;
    let [flags, _, _, _, _, _, start @ .., offset_low, offset_high] = header;
    let start = usize::from(u16::from_ne_bytes(*start));
    let offset = u16::from_ne_bytes([*offset_low, *offset_high]);
    let field = start + usize::from(offset);
    if flags & NEEDS_CHECKSUM == 0 || field + 2 > frame.len() {
        return;
    }
    let sum = Sum::default().bytes(&frame[start..]);
    let checksum = if offset == UDP_CHECKSUM_AT { sum.checksum_not_zero() } else { sum.checksum() };
    frame[field..field + 2].copy_from_slice(&checksum.to_be_bytes());
}

/// Captures the first bytes of each dropped frame, with the drop reason as a comment, until the capture stops.
async fn record_drops(control: Control, recorder: Recorder, duration: Option<Duration>) {
    let mut last = control.daemon.dataplane.drops_after(0).last().map_or(0, |note| note.number);

    let mut head = Vec::new();
    pcapng::interface(&mut head, "dropped frames", recorder.frame_bytes_max);
    // The channel still has free capacity, so this does not block.
    let _ = recorder.chunks.send(head).await;

    let following = async {
        // Reserve channel capacity before reading the drops, so that none are lost when the capture stops.
        while let Ok(queue) = recorder.chunks.reserve().await {
            send_drops(&control, &recorder, &mut last, queue);
            tokio::time::sleep(DROPS_PAUSE).await;
        }
    };
    until_end(&recorder, duration, following).await;

    if let Ok(queue) = recorder.chunks.reserve().await {
        send_drops(&control, &recorder, &mut last, queue);
    }
}

/// Sends the dropped frames with sequence numbers above `last` to the client, and advances `last`.
fn send_drops(control: &Control, recorder: &Recorder, last: &mut u64, queue: mpsc::Permit<'_, Vec<u8>>) {
    let seen = control.snapshot();
    let mut block = Vec::new();
    for note in control.daemon.dataplane.drops_after(*last) {
        *last = note.number;
        if !note.bytes().is_empty() && recorder.takes_another() {
            write_drop(recorder, Locations(seen.view()), &note, &mut block);
        }
    }
    if !block.is_empty() {
        queue.send(block);
    }
}

fn write_drop(recorder: &Recorder, locations: Locations<'_>, note: &DropSample, block: &mut Vec<u8>) {
    let bytes = &note.bytes()[..note.bytes().len().min(recorder.frame_bytes_max as usize)];
    let direction = match note.place {
        DropPlace::From(_) | DropPlace::FromHost(_) => Direction::Inbound,
        DropPlace::To(_) | DropPlace::ToHost(_) => Direction::Outbound,
    };
    let captured = Captured {
        interface: 0,
        at_ns: nanoseconds(note.at),
        bytes,
        frame_bytes: note.frame_bytes,
        direction: Some(direction),
        comment: &format!("{} {}", note.reason.name(), locations.drop(note.place)),
    };
    pcapng::frame(block, &captured);
}

fn nanoseconds(at: SystemTime) -> u64 {
    at.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;
    use vswitch_netlink as netlink;
    use vswitch_proto::wire::pcapng::{FRAME_BLOCK, next_block};
    use vswitch_sys::netns::NetNs;
    use vswitch_sys::process::loopback_up;

    #[test]
    fn a_partial_checksum_is_completed() {
        // A UDP packet whose checksum covers only the pseudo-header.
        let mut frame = [0; 14 + 20 + 9];
        frame[34..].copy_from_slice(&[0x9c, 0x40, 0, 53, 0, 9, 0x12, 0x34, b'x']);
        let mut header = [0; VNET_BYTES];
        let before = frame;
        complete_checksum(&header, &mut frame);
        assert_eq!(frame, before, "it is complete");
        header[0] = 1;
        header[6..8].copy_from_slice(&34u16.to_ne_bytes());
        header[8..].copy_from_slice(&6u16.to_ne_bytes());
        complete_checksum(&header, &mut frame);
        assert!(frame != before);
        let pseudo = Sum::default().number(0x1234);
        assert!(pseudo.bytes(&frame[34..]).is_intact());
        header[6..8].copy_from_slice(&u16::MAX.to_ne_bytes());
        complete_checksum(&header, &mut frame);
    }

    #[tokio::test]
    async fn frames_that_wait_at_the_end_are_recorded() {
        vswitch_needs::Need::Namespaces.require();
        let ns = NetNs::create().expect("needs root");
        ns.run(loopback_up).unwrap().unwrap();
        let socket = PacketSocket::open(&ns, 1, 1 << 20).unwrap();
        let sender = ns.run(|| UdpSocket::bind("127.0.0.1:0")).unwrap().unwrap();
        for _ in 0..3 {
            sender.send_to(b"late", sender.local_addr().unwrap()).unwrap();
        }
        // Take the interface down. The socket reports this ahead of its queued frames.
        netlink::set_up(&ns, "lo", false).unwrap();
        let (chunks, mut blocks) = mpsc::channel(CHUNKS_MAX);
        let (frames_left, end_of_all) = (Arc::new(AtomicU64::new(u64::MAX)), Arc::default());
        let recorder = Recorder { chunks, frame_bytes_max: 100, frames_left, end: end_of_all };
        let (keep, end) = oneshot::channel();
        drop(keep);
        read(Source::Interface(socket), PERMITS.acquire().await.unwrap(), 0, recorder, end).await;
        let mut rest = &*blocks.recv().await.unwrap();
        let mut frames = 0;
        while let Some((length, kind)) = next_block(rest) {
            frames += usize::from(kind == FRAME_BLOCK);
            rest = &rest[length..];
        }
        assert_eq!(frames, 6, "each is sent and received");
    }

    #[tokio::test]
    async fn a_capture_is_ended_by_its_number_while_it_goes_on() {
        let notify = Arc::default();
        let (number, other) = (register(&notify), register(&Arc::default()));
        end(number).unwrap();
        // The capture is notified even though it was not waiting at that moment.
        notify.notified().await;
        drop(notify);
        for gone in [number, other] {
            assert_eq!(end(gone).unwrap_err().kind, ErrorKind::NotFound);
        }
    }

    #[test]
    fn a_vlan_tag_follows_the_addresses() {
        let frame: Vec<u8> = (0..16).collect();
        let tagged = [&frame[..12], &[0x81, 0, 0, 7], &frame[12..]].concat();
        assert_eq!(with_tag(&frame, [0x81, 0, 0, 7], 100), Some(tagged.clone()));
        assert_eq!(with_tag(&frame, [0x81, 0, 0, 7], 14), Some(tagged[..14].to_vec()));
        assert_eq!(with_tag(&frame[..11], [0x81, 0, 0, 7], 11), None);
    }
}
