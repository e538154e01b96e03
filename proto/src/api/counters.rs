//! Definitions of the data plane's counters, one line per counter.
//!
//! The API types, the per-worker counters, their totals and the output of `vswitchctl stats` are all generated from these tables.
//! Drop reasons have their own table (`DropReason` in `vswitch-datapath`).

use serde::{Deserialize, Serialize};

/// Description of one counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counter {
    /// Name of the counter, used as its JSON key.
    pub name: &'static str,
    /// Row or column label in tables. Counters that share a label have different units.
    pub label: &'static str,
    pub unit: Unit,
    pub help: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    Frames,
    Datagrams,
    Bytes,
    Bits,
    Nanoseconds,
    Events,
}

macro_rules! counters {
    ($(#[$about:meta])* $Table:ident, $Key:ident {
        $($(#[doc = $help:literal])+ $Counter:ident = $name:ident: $unit:ident $label:literal,)*
    }) => {
        $(#[$about])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        #[serde(default)]
        pub struct $Table {
            $($(#[doc = $help])+ pub $name: u64,)*
        }

        #[doc = concat!("Names a counter of [`", stringify!($Table), "`].")]
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[repr(usize)]
        pub enum $Key {
            $($(#[doc = $help])+ $Counter,)*
        }

        impl $Table {
            /// All counters, in the order of [`Self::values`].
            pub const COUNTERS: &'static [Counter] = &[$(Counter {
                name: stringify!($name),
                label: $label,
                unit: Unit::$unit,
                help: concat!($($help),+).trim_ascii(),
            }),*];
            pub const COUNT: usize = Self::COUNTERS.len();

            pub fn values(&self) -> [u64; Self::COUNT] {
                [$(self.$name),*]
            }
        }

        impl From<[u64; $Table::COUNT]> for $Table {
            fn from([$($name),*]: [u64; $Table::COUNT]) -> $Table {
                $Table { $($name),* }
            }
        }

        impl From<$Key> for usize {
            fn from(key: $Key) -> usize {
                key as usize
            }
        }
    };
}

counters! {
    /// Traffic between ports and the switch since the daemon started.
    TrafficStats, TrafficCounter {
        /// Frames received from ports.
        RxFrames = rx_frames: Frames "received",
        /// Bytes in the frames received from ports.
        RxBytes = rx_bytes: Bytes "received",
        /// Frames sent to ports. A flooded frame is counted once per port.
        TxFrames = tx_frames: Frames "sent",
        /// Bytes in the frames sent to ports.
        TxBytes = tx_bytes: Bytes "sent",
        /// Broadcast, multicast and unknown unicast frames that were flooded.
        FloodedFrames = flooded_frames: Frames "flooded",
        /// Reads that stalled because all buffers of a worker were in use.
        BufferShortages = buffer_shortages: Events "stalled",
    }
}

counters! {
    /// VXLAN traffic to and from other hosts since the daemon started. Byte counts cover UDP payloads only.
    TunnelStats, TunnelCounter {
        /// VXLAN packets received from other hosts.
        RxDatagrams = rx_datagrams: Datagrams "received",
        /// UDP payload bytes in the VXLAN packets received from other hosts.
        RxBytes = rx_bytes: Bytes "received",
        /// VXLAN packets sent to other hosts.
        TxDatagrams = tx_datagrams: Datagrams "sent",
        /// UDP payload bytes in the VXLAN packets sent to other hosts.
        TxBytes = tx_bytes: Bytes "sent",
        /// System calls that sent several VXLAN packets at once with UDP segmentation offload (GSO).
        SegmentedSends = segmented_sends: Events "GSO sends",
        /// UDP GSO sends that the kernel rejected. Their packets were then sent one at a time.
        RefusedSends = refused_sends: Events "GSO sends rejected",
        /// Frames created by coalescing several TCP segments received over VXLAN.
        CoalescedFrames = coalesced_frames: Frames "frames merged from segments",
        /// Number of times that a worker postponed reading a VXLAN socket, because the socket had used more than its share of CPU
        /// time.
        RxDeferred = rx_deferred: Events "reads deferred",
        /// VXLAN packets that the kernel dropped because the socket's receive buffer was full.
        RxOverflows = rx_overflows: Datagrams "dropped by the kernel",
    }
}

counters! {
    /// Traffic between containers and hosts outside their networks since the daemon started. Byte counts cover payloads only.
    GatewayStats, GatewayCounter {
        /// Flows opened, both outbound from containers and inbound to published ports.
        OpenedFlows = opened_flows: Events "flows opened",
        /// Flows that were offloaded to the kernel instead of being proxied through a host socket.
        TranslatedFlows = translated_flows: Events "flows offloaded",
        /// Flows that are currently open.
        PresentFlows = present_flows: Events "flows open",
        /// Packets dropped because they would have opened a forbidden flow or exceeded the flow limit.
        RefusedFlows = refused_flows: Events "flows refused",
        /// Outbound connections that the host failed to establish on behalf of a container.
        FailedConnects = failed_connects: Events "connections failed",
        /// Payload bytes that containers sent through the gateway.
        SentBytes = sent_bytes: Bytes "sent",
        /// Payload bytes that containers received through the gateway.
        ReceivedBytes = received_bytes: Bytes "received",
        /// Datagrams that containers sent through the gateway.
        SentDatagrams = sent_datagrams: Datagrams "datagrams sent",
        /// Datagrams that containers received through the gateway.
        ReceivedDatagrams = received_datagrams: Datagrams "datagrams received",
        /// DNS queries forwarded to upstream DNS servers.
        ForwardedQueries = forwarded_queries: Events "DNS queries forwarded",
        /// Idle flows evicted before their timeout because a flow limit was reached.
        DisplacedFlows = displaced_flows: Events "idle flows evicted",
    }
}

counters! {
    /// Traffic counters of one port, from the switch's point of view: `rx` counts what the container sent.
    PortCounters, PortCounter {
        /// Frames received from the port.
        RxFrames = rx_frames: Frames "rx frames",
        /// Bytes in the frames received from the port.
        RxBytes = rx_bytes: Bytes "rx bytes",
        /// Frames sent to the port.
        TxFrames = tx_frames: Frames "tx frames",
        /// Bytes in the frames sent to the port.
        TxBytes = tx_bytes: Bytes "tx bytes",
        /// Frames received from the port that were dropped for any reason.
        RxDropped = rx_dropped: Frames "rx dropped",
        /// Frames addressed to the port that its interface did not accept.
        TxDropped = tx_dropped: Frames "tx dropped",
        /// Frames, VXLAN packets and replies that the switch sent as a result of frames from the port.
        RxOutputs = rx_outputs: Frames "outputs",
        /// Number of times that a worker postponed reading the port, because the port had used more than its share of CPU time.
        RxDeferred = rx_deferred: Events "deferred",
    }
}

counters! {
    /// Counters of an impaired interface since the impairment was set.
    ImpairmentStats, ImpairmentCounter {
        /// Frames offered to the link.
        Frames = frames: Frames "frames",
        /// Frames dropped to simulate packet loss.
        Lost = lost: Frames "lost",
        /// Frames in which a bit was flipped to simulate corruption.
        Corrupted = corrupted: Frames "corrupted",
        /// Frames dropped because the impairment queue was full.
        Overflowed = overflowed: Frames "overflowed",
        /// Frames that left the impairment queue and were forwarded.
        Released = released: Frames "forwarded",
        /// Total delay of the forwarded frames in nanoseconds, excluding time spent waiting for the rate limit.
        DelayNs = delay_ns: Nanoseconds "delay",
        /// Bits in the frames that had to wait for the rate limit.
        QueuedBits = queued_bits: Bits "queued",
        /// Nanoseconds taken to transmit the frames that had to wait for the rate limit.
        QueuedNs = queued_ns: Nanoseconds "queued",
        /// Copies of frames that were added to simulate duplication.
        Duplicated = duplicated: Frames "duplicated",
        /// Frames that CoDel dropped.
        CodelDropped = codel_dropped: Frames "dropped by CoDel",
        /// Frames that CoDel marked with ECN instead of dropping them.
        CodelMarked = codel_marked: Frames "marked by CoDel",
        /// Frames that were lost because vswitchd did not read them in time.
        Missed = missed: Frames "missed",
        /// Frames that vswitchd read or forwarded more than 2 ms too late.
        Late = late: Frames "late",
        /// Total time by which those frames were late, in nanoseconds.
        LateNs = late_ns: Nanoseconds "late",
        /// Longest time by which one of those frames was late, in nanoseconds.
        LateMaxNs = late_max_ns: Nanoseconds "latest",
        /// Frames that are at the bottleneck now, including the one that is being transmitted.
        BacklogFrames = backlog_frames: Frames "backlog",
        /// Bytes in the frames that are at the bottleneck now.
        BacklogBytes = backlog_bytes: Bytes "backlog",
        /// Total time that the forwarded frames spent at the bottleneck, in nanoseconds.
        QueuingNs = queuing_ns: Nanoseconds "queuing",
        /// Bits in the forwarded frames, except for the first frame after each pause in the traffic.
        ActiveBits = active_bits: Bits "active",
        /// Nanoseconds between the forwarded frames, except for pauses in the traffic.
        ActiveNs = active_ns: Nanoseconds "active",
    }
}

impl ImpairmentStats {
    /// Returns the mean delay per frame in microseconds, or `None` if no frame has been forwarded.
    pub fn mean_delay_us(&self) -> Option<u64> {
        Some(self.delay_ns.checked_div(self.released)? / 1_000)
    }

    /// Returns the mean time per frame at the bottleneck in microseconds, or `None` if no frame has been forwarded.
    pub fn mean_queuing_us(&self) -> Option<u64> {
        Some(self.queuing_ns.checked_div(self.released)? / 1_000)
    }

    /// Returns the throughput in bits per second that the receiver has seen, apart from pauses in the traffic.
    pub fn bits_per_s(&self) -> Option<u64> {
        let bits = u128::from(self.active_bits) * 1_000_000_000;
        u64::try_from(bits.checked_div(self.active_ns.into())?).ok()
    }
}
