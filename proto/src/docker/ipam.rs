//! Calls of Docker's `IpamDriver` interface.

use alloc::collections::BTreeMap;
use alloc::string::String;
use core::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{absent, null};
use crate::id::{MacAddr, Name};

/// Value of `RequestAddressType` for a gateway's address.
const GATEWAY: &str = "com.docker.network.gateway";

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct IpamCapabilities {
    #[serde(rename = "RequiresMACAddress")]
    pub requires_mac_address: bool,
    #[serde(rename = "RequiresRequestReplay")]
    pub requires_request_replay: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct AddressSpaces {
    pub local_default_address_space: &'static str,
    pub global_default_address_space: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RequestPool {
    #[serde(default, deserialize_with = "null")]
    pub address_space: String,
    /// Requested subnet (`--subnet`).
    #[serde(default, deserialize_with = "absent")]
    pub pool: Option<IpNet>,
    /// Requested range of addresses (`--ip-range`).
    #[serde(default, deserialize_with = "absent")]
    pub sub_pool: Option<IpNet>,
    /// Options given as `--ipam-opt KEY=VALUE`.
    #[serde(default, deserialize_with = "null")]
    pub options: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "null")]
    pub v6: bool,
}

impl RequestPool {
    /// Returns the subnet, if the request is for a particular one.
    pub fn subnet(&self) -> Option<IpNet> {
        self.pool.filter(|pool| !pool.addr().is_unspecified())
    }

    /// Returns the prefix length, if the request is for any subnet of that size, as in `--subnet 0.0.0.0/24`.
    pub fn size(&self) -> Option<u8> {
        let any = self.pool.filter(|pool| pool.addr().is_unspecified())?;
        Some(any.prefix_len()).filter(|length| *length > 0)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Pool {
    #[serde(rename = "PoolID")]
    pub id: String,
    #[serde(rename = "Pool")]
    pub subnet: IpNet,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleasePool {
    #[serde(rename = "PoolID")]
    pub pool: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestAddress {
    #[serde(rename = "PoolID")]
    pub pool: String,
    #[serde(rename = "Address", default, deserialize_with = "absent")]
    pub address: Option<IpAddr>,
    #[serde(rename = "Options", default, deserialize_with = "null")]
    pub options: AddressOptions,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressOptions {
    #[serde(rename = "RequestAddressType", default, deserialize_with = "null")]
    pub purpose: String,
    /// MAC address of the interface that will have the address.
    #[serde(rename = "com.docker.network.endpoint.macaddress", default, deserialize_with = "absent")]
    pub mac: Option<MacAddr>,
    /// Name of the container. Older engines omit it.
    #[serde(rename = "com.docker.network.endpoint.name", default, deserialize_with = "null")]
    pub name: String,
}

impl AddressOptions {
    pub fn is_gateway(&self) -> bool {
        self.purpose == GATEWAY
    }

    /// Returns the container's name, if Docker sent one that is valid in vswitch.
    pub fn container_name(&self) -> Option<Name> {
        self.name.parse().ok()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Address {
    /// Address with the prefix length of its pool.
    pub address: IpNet,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseAddress {
    #[serde(rename = "PoolID")]
    pub pool: String,
    #[serde(rename = "Address", default, deserialize_with = "absent")]
    pub address: Option<IpAddr>,
}
