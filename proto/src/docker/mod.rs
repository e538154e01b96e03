//! Requests that Docker Engine sends to its network and IPAM plugin, and the plugin's responses.
//!
//! The protocol is that of libnetwork (see its `docs/remote.md` and `docs/ipam.md`): HTTP POST over a unix
//! socket, JSON with Go's field names, and a separate path for every call.
//!
//! | path | request | response |
//! | --- | --- | --- |
//! | `/Plugin.Activate` | | [`Manifest`] |
//! | `/NetworkDriver.GetCapabilities` | | [`DriverCapabilities`] |
//! | `/NetworkDriver.CreateNetwork` | [`CreateNetwork`] | [`Nothing`] |
//! | `/NetworkDriver.DeleteNetwork` | [`DeleteNetwork`] | [`Nothing`] |
//! | `/NetworkDriver.CreateEndpoint` | [`CreateEndpoint`] | [`EndpointCreated`] |
//! | `/NetworkDriver.EndpointOperInfo` | [`Endpoint`] | [`OperInfo`] |
//! | `/NetworkDriver.Join` | [`Join`] | [`Joined`] |
//! | `/NetworkDriver.Leave`, `DeleteEndpoint` | [`Endpoint`] | [`Nothing`] |
//! | `/NetworkDriver.ProgramExternalConnectivity` | [`ProgramConnectivity`] | [`Nothing`] |
//! | `/NetworkDriver.RevokeExternalConnectivity` | [`Endpoint`] | [`Nothing`] |
//! | `/NetworkDriver.DiscoverNew`, `DiscoverDelete` | | [`Nothing`] |
//! | `/IpamDriver.GetCapabilities` | | [`IpamCapabilities`] |
//! | `/IpamDriver.GetDefaultAddressSpaces` | | [`AddressSpaces`] |
//! | `/IpamDriver.RequestPool` | [`RequestPool`] | [`Pool`] |
//! | `/IpamDriver.ReleasePool` | [`ReleasePool`] | [`Nothing`] |
//! | `/IpamDriver.RequestAddress` | [`RequestAddress`] | [`Address`] |
//! | `/IpamDriver.ReleaseAddress` | [`ReleaseAddress`] | [`Nothing`] |
//!
//! For an absent value, Docker Engine omits the field or sends `null` or an empty string. All three are parsed as
//! absent; values that are present are checked against their type.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Display;
use core::str::FromStr;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

mod driver;
mod ipam;

pub use driver::*;
pub use ipam::*;

/// Media type of requests and responses.
pub const MEDIA_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";

/// Option for `-o` and `--ipam-opt` that names the cluster network behind a Docker network.
pub const NETWORK_OPTION: &str = "vswitch.network";

/// Option for `-o` that turns a network without IP addresses into a wire.
pub const WIRE_OPTION: &str = "vswitch.wire";

/// Address space of pools that this plugin allocates.
pub const ADDRESS_SPACE: &str = "vswitch";

/// Address space of Docker's built-in `null` IPAM driver, whose networks have no IP addresses.
pub const NO_ADDRESS_SPACE: &str = "null";

/// Interfaces that the plugin implements.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Manifest {
    pub implements: [&'static str; 2],
}

/// Empty response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Nothing {}

/// A call from Docker Engine to the plugin that changes or reads the state of networks, endpoints or address pools.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    CreateNetwork(CreateNetwork),
    DeleteNetwork(DeleteNetwork),
    CreateEndpoint(CreateEndpoint),
    DeleteEndpoint(Endpoint),
    Join(Join),
    Leave(Endpoint),
    ProgramConnectivity(ProgramConnectivity),
    RevokeConnectivity(Endpoint),
    EndpointOperInfo(Endpoint),
    RequestPool(RequestPool),
    ReleasePool(ReleasePool),
    RequestAddress(RequestAddress),
    ReleaseAddress(ReleaseAddress),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Answer {
    Nothing(Nothing),
    EndpointCreated(EndpointCreated),
    Joined(Joined),
    OperInfo(OperInfo),
    Pool(Pool),
    Address(Address),
}

impl Answer {
    pub const NOTHING: Answer = Answer::Nothing(Nothing {});
}

/// Parses a string field. Returns `None` if the field is missing, `null` or empty.
fn absent<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(d: D) -> Result<Option<T>, D::Error> {
    match Option::<String>::deserialize(d)? {
        Some(text) if !text.is_empty() => text.parse().map(Some).map_err(D::Error::custom),
        _ => Ok(None),
    }
}

/// Deserializes a field. Returns the default value if the field is missing or `null`.
fn null<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(d: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(d)?.unwrap_or_default())
}

#[cfg(test)]
mod tests;
