//! The state of a vhost-user connection, for a network device with one pair of queues.
//!
//! The caller reads the socket and owns the file descriptors. For each request, it:
//!
//! 1. stops the rings if [`Session::affects_rings`] says so, and reports their positions with [`Session::set_position`];
//! 2. calls [`Session::handle`], and keeps the request's file descriptors;
//! 3. starts each ring for which [`Session::layout`] returns a layout;
//! 4. sends the reply, if there is one.
//!
//! A ring starts at the position that its used ring records in guest memory, so stopping and starting it loses nothing.

use vswitch_proto::wire::vhost_user::{Region, Request, RingAddresses};
use vswitch_proto::wire::vnet_hdr::{self, F_NEEDS_CSUM, GSO_NONE, GSO_TCPV4, GSO_TCPV6};

/// Index of the ring that carries frames to the guest.
pub const TO_GUEST: usize = 0;

/// Index of the ring that carries frames from the guest.
pub const FROM_GUEST: usize = 1;

// Feature bits (Virtio 1.2, sections 5.1.3 and 6).
const CSUM: u64 = 1;
const GUEST_CSUM: u64 = 1 << 1;
const GUEST_TSO4: u64 = 1 << 7;
const GUEST_TSO6: u64 = 1 << 8;
const HOST_TSO4: u64 = 1 << 11;
const HOST_TSO6: u64 = 1 << 12;
const MRG_RXBUF: u64 = 1 << 15;
const ANY_LAYOUT: u64 = 1 << 27;
const INDIRECT_DESC: u64 = 1 << 28;
const EVENT_IDX: u64 = 1 << 29;
const PROTOCOL_FEATURES: u64 = 1 << 30;
const VERSION_1: u64 = 1 << 32;
const RING_PACKED: u64 = 1 << 34;
const IN_ORDER: u64 = 1 << 35;

/// The features that the device offers. Never remove one: a running guest that uses it could not reconnect after an upgrade.
const OFFERED: u64 = (CSUM | HOST_TSO4 | HOST_TSO6 | GUEST_CSUM | GUEST_TSO4 | GUEST_TSO6)
    | (MRG_RXBUF | ANY_LAYOUT | INDIRECT_DESC | EVENT_IDX | PROTOCOL_FEATURES | VERSION_1 | IN_ORDER);

/// The protocol features MQ and REPLY_ACK. Without MQ, QEMU never starts a guest that is configured with several queues. With it,
/// the guest starts and uses one pair, because the device does not offer VIRTIO_NET_F_MQ.
const OFFERED_PROTOCOL: u64 = 1 | 1 << 3;

/// Number of queue pairs that a front end may configure. All but the first are ignored.
const QUEUE_PAIRS_MAX: u64 = 128;

/// The features that the guest's driver has accepted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Features(u64);

impl Features {
    /// Returns the size of the virtio-net header. Legacy drivers omit its last field.
    #[inline]
    pub fn header_bytes(self) -> usize {
        if self.0 & (VERSION_1 | MRG_RXBUF) == 0 { 10 } else { vnet_hdr::HEADER_BYTES }
    }

    /// Whether a frame to the guest may span several receive buffers.
    #[inline]
    pub fn merges_buffers(self) -> bool {
        self.0 & MRG_RXBUF != 0
    }

    pub fn has_event_index(self) -> bool {
        self.0 & EVENT_IDX != 0
    }

    /// Whether the guest may send partial checksums. If not, its virtio-net headers have no meaning.
    #[inline]
    pub fn sends_offloads(self) -> bool {
        self.0 & CSUM != 0
    }

    /// Returns the virtio-net header with which the guest can receive a frame, or `None` if the frame must first be segmented or
    /// have its checksum completed.
    #[inline]
    pub fn header_for(self, header: &[u8; vnet_hdr::HEADER_BYTES]) -> Option<[u8; vnet_hdr::HEADER_BYTES]> {
        let needed = match header[1] {
            GSO_NONE if header[0] & F_NEEDS_CSUM == 0 && self.0 & GUEST_CSUM == 0 => {
                return Some([0; vnet_hdr::HEADER_BYTES]);
            }
            GSO_NONE => GUEST_CSUM,
            GSO_TCPV4 => GUEST_CSUM | GUEST_TSO4,
            GSO_TCPV6 => GUEST_CSUM | GUEST_TSO6,
            _ => return None,
        };
        (self.0 & needed == needed).then_some(*header)
    }
}

/// The reason why a request is not acceptable. It ends the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    #[error("a vhost-user request has {found} file descriptors instead of {expected}")]
    Descriptors { expected: usize, found: usize },
    #[error("packed rings are not supported")]
    Packed,
    #[error("the size of a ring is {0}, but must be a power of two up to 32768")]
    RingSize(u32),
    #[error("a ring has no eventfd for notifications")]
    NoKick,
    #[error("a ring is outside the shared memory")]
    RingAddress,
}

/// The position of a ring in the guest's physical memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RingLayout {
    /// Number of descriptors, a power of two.
    pub size: u16,
    pub addresses: RingAddresses,
}

#[derive(Debug, Clone, Copy, Default)]
struct Ring {
    size: u32,
    /// Addresses in the front end's process.
    addresses: RingAddresses,
    position: u32,
    is_started: bool,
    is_enabled: bool,
}

/// The configuration that a front end has sent over one connection.
#[derive(Debug, Default)]
pub struct Session {
    features: Option<Features>,
    regions: Vec<Region>,
    /// The two rings, and a third entry that absorbs the requests for all other rings.
    rings: [Ring; 3],
    has_call: bool,
    has_several_queues: bool,
}

impl Session {
    /// Whether the rings must be stopped before this request is handled.
    pub fn affects_rings(request: &Request) -> bool {
        !matches!(request, Request::GetFeatures | Request::GetProtocolFeatures | Request::GetQueueNum)
    }

    /// Records the position at which a ring has stopped.
    pub fn set_position(&mut self, ring: usize, position: u16) {
        self.rings[ring].position = position.into();
    }

    /// Applies a request that arrived with `descriptors` file descriptors. Returns the body of its reply, if it has one.
    pub fn handle(&mut self, request: &Request, descriptors: usize) -> Result<Option<[u8; 8]>, SessionError> {
        if descriptors != request.descriptors() {
            return Err(SessionError::Descriptors { expected: request.descriptors(), found: descriptors });
        }

        match *request {
            Request::GetFeatures => return Ok(Some(OFFERED.to_ne_bytes())),
            Request::GetProtocolFeatures => return Ok(Some(OFFERED_PROTOCOL.to_ne_bytes())),
            Request::GetQueueNum => return Ok(Some(QUEUE_PAIRS_MAX.to_ne_bytes())),
            Request::GetVringBase { ring: index } => {
                let ring = self.ring(index);
                ring.is_started = false;
                let mut reply = [0; 8];
                reply.copy_from_slice([index, ring.position].map(u32::to_ne_bytes).as_flattened());
                return Ok(Some(reply));
            }
            Request::SetFeatures(bits) if bits & RING_PACKED != 0 => return Err(SessionError::Packed),
            Request::SetFeatures(bits) => {
                self.features = Some(Features(bits & OFFERED));
                // Without protocol features, there is no request that enables a ring.
                self.rings.iter_mut().for_each(|ring| ring.is_enabled |= bits & PROTOCOL_FEATURES == 0);
            }
            Request::ResetOwner => self.rings = Default::default(),
            Request::SetMemTable(ref regions) => self.regions.clone_from(regions),
            Request::SetVringNum { ring, size } => self.ring(ring).size = size,
            Request::SetVringAddr { ring, addresses } => self.ring(ring).addresses = addresses,
            Request::SetVringBase { ring, position } => self.ring(ring).position = position,
            Request::SetVringKick { has_descriptor: false, .. } => return Err(SessionError::NoKick),
            Request::SetVringKick { ring, .. } => self.ring(ring).is_started = true,
            Request::SetVringCall { ring, .. } => {
                self.has_call = true;
                self.has_several_queues |= ring as usize > FROM_GUEST;
            }
            // QEMU enables rings before it sets the features, although the specification forbids that.
            Request::SetVringEnable { ring, is_enabled } => self.ring(ring).is_enabled = is_enabled,
            Request::SetOwner | Request::SetProtocolFeatures(_) | Request::SetVringErr { .. } => {}
        }
        Ok(None)
    }

    fn ring(&mut self, index: u32) -> &mut Ring {
        &mut self.rings[(index as usize).min(FROM_GUEST + 1)]
    }

    /// Returns the layout of the ring [`TO_GUEST`] or [`FROM_GUEST`], or `None` if the ring must not run.
    pub fn layout(&self, ring: usize) -> Result<Option<RingLayout>, SessionError> {
        let Ring { size, addresses, is_started, is_enabled, .. } = self.rings[ring];
        if !is_started || !is_enabled {
            return Ok(None);
        }

        let valid_size = u16::try_from(size).ok().filter(|size| size.is_power_of_two());
        let translate = |address: u64| {
            let in_region = |region: &Region| {
                let offset = address.checked_sub(region.user_address).filter(|at| *at < region.bytes)?;
                region.guest_address.checked_add(offset)
            };
            self.regions.iter().find_map(in_region).ok_or(SessionError::RingAddress)
        };
        Ok(Some(RingLayout {
            size: valid_size.ok_or(SessionError::RingSize(size))?,
            addresses: RingAddresses {
                descriptors: translate(addresses.descriptors)?,
                used: translate(addresses.used)?,
                available: translate(addresses.available)?,
            },
        }))
    }

    /// Returns the features of the guest's driver.
    ///
    /// Before version 8, QEMU reports none if the driver accepted them while the socket was disconnected. That would mean a legacy
    /// driver, but the used rings of such a driver start on a page. If they do not, the card can work only with a guess, which is
    /// what Linux accepts, apart from the receive offloads that a user may have turned off.
    pub fn features(&self) -> Features {
        let is_legacy =
            || self.rings[..=FROM_GUEST].iter().all(|ring| ring.addresses.used.is_multiple_of(4096));
        match self.features.unwrap_or_default() {
            Features(0 | PROTOCOL_FEATURES) if !is_legacy() => {
                Features(VERSION_1 | MRG_RXBUF | EVENT_IDX | CSUM)
            }
            features => features,
        }
    }

    /// Whether the front end has begun to start the device, but has shared no memory. QEMU stops at that point if the guest's
    /// memory is private.
    pub fn lacks_shared_memory(&self) -> bool {
        self.features.is_some() && self.has_call && self.regions.is_empty()
    }

    /// Whether the front end has configured more than one pair of queues.
    pub fn has_several_queues(&self) -> bool {
        self.has_several_queues
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_feature_of_an_earlier_version_is_withdrawn() {
        assert_eq!(OFFERED & 0x9_7800_9983, 0x9_7800_9983);
        assert_eq!(OFFERED_PROTOCOL & 9, 9);
    }

    #[test]
    fn a_ring_runs_while_it_is_started_and_enabled() {
        let mut session = Session::default();
        let mut send = |request: Request| {
            let reply = session.handle(&request, request.descriptors()).unwrap();
            (reply, session.layout(FROM_GUEST).unwrap(), session.lacks_shared_memory())
        };
        // QEMU sends the requests in this order.
        send(Request::SetVringCall { ring: 1, has_descriptor: true });
        assert_eq!(send(Request::SetVringEnable { ring: 1, is_enabled: true }), (None, None, false));
        assert_eq!(send(Request::SetFeatures(OFFERED)), (None, None, true));
        let region = Region { guest_address: 0x1000, bytes: 0x1000, user_address: 0x7000, file_offset: 0 };
        send(Request::SetMemTable(vec![region]));
        send(Request::SetVringNum { ring: 1, size: 8 });
        send(Request::SetVringBase { ring: 1, position: 5 });
        let at = |base| RingAddresses { descriptors: base, used: base + 0x200, available: base + 0x100 };
        send(Request::SetVringAddr { ring: 1, addresses: at(0x7000) });
        let running = (None, Some(RingLayout { size: 8, addresses: at(0x1000) }), false);
        assert_eq!(send(Request::SetVringKick { ring: 1, has_descriptor: true }), running);
        assert_eq!(send(Request::SetVringEnable { ring: 3, is_enabled: false }), running);
        assert_eq!(send(Request::SetVringEnable { ring: 1, is_enabled: false }).1, None);
        assert_eq!(send(Request::SetVringEnable { ring: 1, is_enabled: true }), running);
        let (reply, layout, _) = send(Request::GetVringBase { ring: 1 });
        assert_eq!((&reply.unwrap()[4..], layout), (&5u32.to_ne_bytes()[..], None));
    }

    #[test]
    fn a_guest_receives_only_the_offloads_that_it_accepted() {
        let header = |flags, gso_type| [flags, gso_type, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let frames = [(2, GSO_NONE), (1, GSO_NONE), (1, GSO_TCPV4), (1, GSO_TCPV6), (1, 0x81), (1, 5)];
        let flags = |bits| frames.map(|(f, gso)| Features(bits).header_for(&header(f, gso)).map(|h| h[0]));
        assert_eq!(flags(0), [Some(0), None, None, None, None, None]);
        assert_eq!(flags(GUEST_CSUM | GUEST_TSO4), [Some(2), Some(1), Some(1), None, None, None]);
        assert_eq!(flags(OFFERED), [Some(2), Some(1), Some(1), Some(1), None, None]);
    }
}
