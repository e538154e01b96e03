//! The rows of the comparison, and the daemons that each of them needs.

use std::fmt;

use clap::ValueEnum;

use super::traffic::Traffic;
use crate::peers::PeerKind;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Row {
    /// A TCP stream on the kernel fast path
    KernelTcp,
    /// 64-byte frames on the kernel fast path
    KernelFrames,
    /// A TCP stream between TAP ports
    TapTcp,
    /// 64-byte frames between TAP ports
    TapFrames,
    /// Requests of one client between TAP ports
    TapRequests,
    /// A TCP stream between TAP ports on two hosts
    OverlayTcp,
    /// 64-byte frames between TAP ports on two hosts
    OverlayFrames,
    /// Requests of one client between TAP ports on two hosts
    OverlayRequests,
    /// A TCP stream in an encrypted network
    EncryptedTcp,
    /// 64-byte frames in an encrypted network
    EncryptedFrames,
    /// A TCP stream to an external server, through the gateway's sockets
    GatewayUpload,
    /// A TCP stream from an external server, through the gateway's sockets
    GatewayDownload,
    /// 64-byte UDP frames to an external server, through the gateway's sockets
    GatewayFrames,
    /// Requests of one client to an external server, through the gateway's sockets
    GatewayRequests,
    /// 64-byte frames of 1,000 flows between two vhost-user guests
    GuestFrames,
    /// 64-byte frames from each of four vhost-user guests to the three others
    FourGuests,
    /// Overlay networks that one client creates and removes in a cluster of two nodes
    ClusterWrites,
    /// Starts of a container, from `vswitchctl run` to the container's first output
    ContainerStarts,
}

/// An arrangement of daemons. Rows with the same topology share their daemons in each round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topology {
    Peer(PeerKind),
    /// One daemon for this number of guests.
    Guests(usize),
    Cluster,
    Runtime,
}

impl Row {
    pub fn topology(self) -> Topology {
        match self {
            Row::KernelTcp | Row::KernelFrames => Topology::Peer(PeerKind::VswitchVeth),
            Row::TapTcp | Row::TapFrames | Row::TapRequests => Topology::Peer(PeerKind::Vswitch),
            Row::OverlayTcp | Row::OverlayFrames | Row::OverlayRequests => {
                Topology::Peer(PeerKind::VswitchVxlan)
            }
            Row::EncryptedTcp | Row::EncryptedFrames => Topology::Peer(PeerKind::VswitchEncrypted),
            Row::GatewayUpload | Row::GatewayDownload | Row::GatewayFrames | Row::GatewayRequests => {
                Topology::Peer(PeerKind::VswitchGateway)
            }
            Row::GuestFrames => Topology::Guests(2),
            Row::FourGuests => Topology::Guests(4),
            Row::ClusterWrites => Topology::Cluster,
            Row::ContainerStarts => Topology::Runtime,
        }
    }

    /// Returns the traffic between the stations, for the rows whose topology is a peer.
    pub fn traffic(self) -> Option<Traffic> {
        match self {
            Row::KernelTcp | Row::TapTcp | Row::OverlayTcp | Row::EncryptedTcp | Row::GatewayUpload => {
                Some(Traffic::Upload)
            }
            Row::GatewayDownload => Some(Traffic::Download),
            Row::KernelFrames
            | Row::TapFrames
            | Row::OverlayFrames
            | Row::EncryptedFrames
            | Row::GatewayFrames => Some(Traffic::Frames),
            Row::TapRequests | Row::OverlayRequests | Row::GatewayRequests => Some(Traffic::Requests),
            Row::GuestFrames | Row::FourGuests | Row::ClusterWrites | Row::ContainerStarts => None,
        }
    }

    pub fn unit(self) -> &'static str {
        match self.traffic() {
            Some(Traffic::Upload | Traffic::Download) => "Gbit/s",
            Some(Traffic::Frames) => "Mpps",
            None if matches!(self.topology(), Topology::Guests(_)) => "Mpps",
            Some(Traffic::Requests) | None => "1/s",
        }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no row is hidden").get_name())
    }
}
