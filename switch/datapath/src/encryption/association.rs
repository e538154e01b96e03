//! A security association: how its keys are derived, and how they protect single packets. Keys never leave this module.

use std::fmt;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ring::aead::{AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, Nonce};
use ring::agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::SecureRandom;
use vswitch_proto::id::{ClusterId, NodeId};
use vswitch_proto::key_exchange::KeyOffer;
use vswitch_proto::wire::encrypted::{Echo, HEADER_BYTES, Header, KeyIndex, Lane, OVERHEAD_BYTES, TAG_BYTES};

use super::activity::Flag;
use super::reach::{CANDIDATE_FLAG, CANDIDATES_MAX};
use super::window::ReplayWindow;

/// Number of portions in which lanes take the bytes that a key may send before it is renewed.
const CREDITS: u64 = 1 << 18;

/// HKDF salt, which ties the keys to this protocol and its version.
const SALT: &[u8] = b"vswitch encrypted overlay 1";

/// Size of an echo packet without padding, in bytes.
pub(super) const ECHO_PACKET_BYTES: usize = OVERHEAD_BYTES + Echo::BYTES;

/// Description of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Local {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The UDP address to which peers send encrypted packets. Behind a one-to-one NAT, this is the public address.
    pub address: SocketAddr,
    /// Whether the CPU has AES instructions; see [`cpu_has_aes`].
    pub has_aes: bool,
    /// MTU of the interface that carries the tunnels, which is the upper bound of every path MTU.
    pub underlay_mtu: u32,
    /// Whether other nodes can reach this node only by replying to its packets. `address` is then private.
    pub is_behind_nat: bool,
}

/// Limits on the use of one key. The defaults follow RFC 9001, appendix B.1. Byte counts include headers and tags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Age at which an association is replaced.
    pub renew_after: Duration,
    /// Number of sent bytes at which an association is replaced.
    pub renew_bytes: u64,
    /// Age at which an association stops sending and receiving.
    pub age_max: Duration,
    /// Maximum number of bytes that an association sends. Higher values than the default have no effect.
    pub bytes_max: u64,
}

const BYTES_MAX: u64 = 1 << 39;

impl Default for Limits {
    fn default() -> Limits {
        let hour = Duration::from_secs(3600);
        Limits { renew_after: hour, renew_bytes: 1 << 37, age_max: 24 * hour, bytes_max: BYTES_MAX }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cipher {
    Aes256Gcm,
    /// The cipher for two nodes of which at least one lacks AES instructions.
    ChaCha20Poly1305,
}

impl fmt::Display for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Cipher::Aes256Gcm => "AES-256-GCM",
            Cipher::ChaCha20Poly1305 => "ChaCha20-Poly1305",
        })
    }
}

/// Whether this CPU has the instructions that make AES-GCM fast.
pub fn cpu_has_aes() -> bool {
    #[cfg(target_arch = "x86_64")]
    return is_x86_feature_detected!("aes") && is_x86_feature_detected!("pclmulqdq");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    false
}

/// Reason why a key exchange fails on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ExchangeError {
    #[error("the calling node is not a known member of the cluster")]
    UnknownNode,
    #[error("the public key in the key exchange is invalid")]
    InvalidKey,
    #[error("the operating system provides no random numbers")]
    NoRandomness,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Caller,
    Responder,
}

/// This node's half of a key exchange. Completing the exchange consumes it, so its keys cannot be installed twice.
pub(super) struct Exchange {
    pub(super) offer: KeyOffer,
    role: Role,
    private_key: EphemeralPrivateKey,
}

impl Exchange {
    pub(super) fn begin(
        local: &Local,
        role: Role,
        index: KeyIndex,
        random: &dyn SecureRandom,
    ) -> Result<Exchange, ExchangeError> {
        let private_key =
            EphemeralPrivateKey::generate(&X25519, random).map_err(|_| ExchangeError::NoRandomness)?;
        let public_key = private_key.compute_public_key().expect("every X25519 private key has a public key");
        let public_key = public_key.as_ref().try_into().expect("an X25519 public key has 32 bytes");
        let offer = KeyOffer { public_key, index, address: local.address, has_aes: local.has_aes };
        Ok(Exchange { offer, role, private_key })
    }

    /// Derives the association from the offer of the node `peer`.
    pub(super) fn complete(
        self,
        now: Instant,
        local: &Local,
        limits: &Limits,
        peer: NodeId,
        theirs: &KeyOffer,
    ) -> Result<Association, ExchangeError> {
        let Exchange { offer: ours, role, private_key } = self;
        let public_key = UnparsedPublicKey::new(&X25519, theirs.public_key);
        let secret =
            agree_ephemeral(private_key, &public_key, |shared| Salt::new(HKDF_SHA256, SALT).extract(shared))
                .map_err(|_| ExchangeError::InvalidKey)?;

        let (cipher, algorithm) = match ours.has_aes && theirs.has_aes {
            true => (Cipher::Aes256Gcm, &AES_256_GCM),
            false => (Cipher::ChaCha20Poly1305, &CHACHA20_POLY1305),
        };

        let own_half = [&local.node.0.to_be_bytes()[..], &ours.transcript()].concat();
        let peer_half = [&peer.0.to_be_bytes()[..], &theirs.transcript()].concat();
        let (caller, responder, sending, receiving) = match role {
            Role::Caller => (own_half, peer_half, "caller", "responder"),
            Role::Responder => (peer_half, own_half, "responder", "caller"),
        };
        let key_of = |sender: &str| {
            let info = [&local.cluster.0[..], &caller, &responder, sender.as_bytes()];
            LessSafeKey::new(secret.expand(&info, algorithm).expect("HKDF can produce 32 bytes").into())
        };

        Ok(Association {
            role,
            cipher,
            index: ours.index,
            address: theirs.address,
            created_at: now,
            expires_at: now + limits.age_max,
            bytes_max: limits.bytes_max.min(BYTES_MAX),
            credit_bytes: limits.renew_bytes.min(limits.bytes_max).min(BYTES_MAX) / CREDITS,
            peer_index: theirs.index,
            sending_key: key_of(sending),
            receiving_key: key_of(receiving),
            sent_bytes: CacheLine::default(),
            lanes: std::array::from_fn(|_| CacheLine::default()),
            windows: [const { CacheLine(Mutex::new(ReplayWindow::new())) }; Lane::COUNT],
            is_confirmed: AtomicBool::new(false),
            has_received: Flag::default(),
            has_received_frames: Flag::default(),
            replies: Default::default(),
            echoes: Mutex::default(),
        })
    }
}

impl fmt::Debug for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exchange").field("index", &self.offer.index).finish_non_exhaustive()
    }
}

/// A value that shares no cache line with others, so that workers in different lanes do not slow each other down.
#[derive(Default)]
#[repr(align(64))]
struct CacheLine<T>(T);

/// The keys for both directions between this node and a peer, with their counters. All workers share it.
pub(super) struct Association {
    pub(super) role: Role,
    pub(super) cipher: Cipher,
    /// The index in the packets that this node receives.
    pub(super) index: KeyIndex,
    /// The peer's UDP address.
    pub(super) address: SocketAddr,
    pub(super) created_at: Instant,
    pub(super) expires_at: Instant,
    bytes_max: u64,
    /// The bytes that a lane takes ahead of time.
    credit_bytes: u64,
    peer_index: KeyIndex,
    sending_key: LessSafeKey,
    receiving_key: LessSafeKey,
    /// The bytes that were sent, and those that lanes have taken as credit.
    sent_bytes: CacheLine<AtomicU64>,
    lanes: [CacheLine<SendingLane>; Lane::COUNT],
    /// The replay window of each lane. Only workers take these locks, and only for a few bit operations per packet.
    windows: [CacheLine<Mutex<ReplayWindow>>; Lane::COUNT],
    is_confirmed: AtomicBool,
    /// Whether a packet has arrived since the last call of [`Association::take_has_received`].
    has_received: Flag,
    /// Set if that packet held frames.
    pub(super) has_received_frames: Flag,
    /// The highest sequence numbers in echo replies: first for requests without padding, then for probes.
    replies: [AtomicU64; 2],
    echoes: Mutex<Echoes>,
}

/// Information from the echo packets since the last poll about the [candidates](super::reach).
#[derive(Debug, Default)]
pub(super) struct Echoes {
    /// The sequence numbers and arrival times of the latest replies.
    pub(super) replies: [Option<(u64, Instant)>; CANDIDATES_MAX],
    /// Source address of the latest request that was not relayed, and that may have left from the peer's receiving port.
    pub(super) source: Option<SocketAddr>,
}

#[derive(Debug, Default)]
struct SendingLane {
    /// The next unused counter.
    counter: AtomicU64,
    /// The bytes that the lane may send before it must update the total, which all workers share.
    credit: AtomicU64,
}

impl Association {
    /// Whether a packet has been received with this association, which proves that the peer has installed it.
    pub(super) fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Relaxed)
    }

    /// Returns whether a packet has arrived since the last call.
    pub(super) fn take_has_received(&self) -> bool {
        self.has_received.take()
    }

    pub(super) fn sent_bytes(&self) -> u64 {
        self.sent_bytes.0.load(Relaxed)
    }

    /// Returns the highest sequence number of the probes, or of the other echo requests, that the peer has replied to.
    pub(super) fn last_reply(&self, is_probe: bool) -> u64 {
        self.replies[usize::from(is_probe)].load(Relaxed)
    }

    pub(super) fn record_reply(&self, now: Instant, reply: Echo) {
        if reply.sequence & CANDIDATE_FLAG == 0 {
            self.replies[usize::from(reply.is_probe)].fetch_max(reply.sequence, Relaxed);
            return;
        }
        let replies = &mut self.echoes().replies;
        if replies.iter().flatten().all(|(sequence, _)| *sequence != reply.sequence) {
            replies.rotate_right(1);
            replies[0] = Some((reply.sequence, now));
        }
    }

    pub(super) fn echoes(&self) -> MutexGuard<'_, Echoes> {
        self.echoes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Encrypts consecutive packets in place. Each has `bytes_each` bytes, except that the last may be shorter, and consists of
    /// room for the header, the plaintext and room for the tag. Each plaintext holds frames of `frame_bytes`, or one shorter frame.
    /// Returns `None` if the key has reached one of its limits.
    pub(super) fn encrypt(
        &self,
        now: Instant,
        lane: Lane,
        packets: &mut [u8],
        bytes_each: usize,
        frame_bytes: usize,
    ) -> Option<()> {
        let bytes = packets.len() as u64;
        let SendingLane { counter, credit } = &self.lanes[lane.index()].0;
        if now >= self.expires_at {
            return None;
        }

        if credit.try_update(Relaxed, Relaxed, |credit| credit.checked_sub(bytes)).is_err() {
            let taken = bytes + self.credit_bytes;
            if self.sent_bytes.0.fetch_add(taken, Relaxed) + taken > self.bytes_max {
                return None;
            }
            credit.fetch_add(taken - bytes, Relaxed);
        }

        let packets = packets.chunks_mut(bytes_each);
        // The byte limit keeps every counter far below 2^48.
        let first = counter.fetch_add(packets.len() as u64, Relaxed);
        for (packet, counter) in packets.zip(first..) {
            let more = ((packet.len() - OVERHEAD_BYTES).saturating_sub(1) / frame_bytes.max(1)) as u8;
            let header = Header { index: self.peer_index, lane, more, counter }.to_bytes();
            let (front, tag) = packet.split_at_mut(packet.len() - TAG_BYTES);
            front[..HEADER_BYTES].copy_from_slice(&header);
            let text = &mut front[HEADER_BYTES..];
            let computed =
                self.sending_key.seal_in_place_separate_tag(nonce(header), Aad::from(header), text).ok()?;
            tag.copy_from_slice(computed.as_ref());
        }
        Some(())
    }

    /// Builds an echo packet in `packet`, which must be zeroed and have at least [`ECHO_PACKET_BYTES`] bytes.
    pub(super) fn encrypt_echo(&self, now: Instant, echo: Echo, packet: &mut [u8]) -> Option<()> {
        packet[HEADER_BYTES..][..Echo::BYTES].copy_from_slice(&echo.to_bytes());
        self.encrypt(now, Lane::CONTROL, packet, packet.len(), packet.len())
    }

    /// Decrypts the packet at `packet` in `buffer`, and writes its plaintext at the offset `to`, which must not be after the
    /// packet's start. Returns `false` if the packet is not authentic.
    pub(super) fn decrypt(&self, header: Header, buffer: &mut [u8], packet: Range<usize>, to: usize) -> bool {
        let header = header.to_bytes();
        let ciphertext = packet.start + HEADER_BYTES - to..;
        self.receiving_key
            .open_within(nonce(header), Aad::from(header), &mut buffer[to..packet.end], ciphertext)
            .is_ok()
    }

    /// Checks the counters of up to 64 authentic packets against the lane's replay window. Returns a mask with one bit set for
    /// each packet that is new.
    pub(super) fn accept(&self, lane: Lane, counters: &[u64]) -> u64 {
        let mut window = self.windows[lane.index()].0.lock().unwrap_or_else(PoisonError::into_inner);
        let new = counters
            .iter()
            .enumerate()
            .fold(0, |new, (at, &counter)| new | u64::from(window.accept(counter)) << at);
        drop(window);

        if new != 0 {
            self.has_received.set();
            if lane != Lane::CONTROL {
                self.has_received_frames.set();
            }
            if !self.is_confirmed() {
                self.is_confirmed.store(true, Relaxed);
            }
        }
        new
    }
}

impl fmt::Debug for Association {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Association")
            .field("index", &self.index)
            .field("address", &self.address)
            .field("is_confirmed", &self.is_confirmed)
            .finish_non_exhaustive()
    }
}

fn nonce(header: [u8; HEADER_BYTES]) -> Nonce {
    let [_, _, _, _, nonce @ ..] = header;
    Nonce::assume_unique_for_key(nonce)
}
