//! Obtains addresses from third-party IPAM drivers, using libnetwork's remote IPAM protocol.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Driver, DriverError};
use vswitch_proto::api::NetworkCreate;
use vswitch_proto::command::PoolRequest;
use vswitch_proto::id::MacAddr;
use vswitch_state::Network;

/// Name of the IPAM request option that carries the interface's MAC address.
const MAC: &str = "com.docker.network.endpoint.macaddress";

/// Option and value that mark a request as being for a gateway address.
const GATEWAY: (&str, &str) = ("RequestAddressType", "com.docker.network.gateway");

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocator {
    driver: String,
    pools: Vec<DriverPool>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct DriverPool {
    subnet: IpNet,
    id: String,
    /// The gateway address, if it was requested from the driver.
    gateway: Option<IpAddr>,
}

impl Allocator {
    /// Returns a network's third-party IPAM driver, or `None` if vswitch assigns the addresses.
    pub fn of(network: &Network) -> Option<Allocator> {
        serde_json::from_str(network.options.external_ipam.as_ref()?).ok()
    }

    /// Requests the subnets of a new network from the driver, which chooses or confirms them. They replace the pools in
    /// `request`.
    ///
    /// # Errors
    /// Fails if the driver refuses or does not respond. Any subnets already obtained are released.
    pub async fn begin(
        name: &str,
        request: &mut NetworkCreate,
    ) -> Result<(Allocator, Vec<PoolRequest>), DriverError> {
        let driver = Driver::find(name)?;
        driver.activate("IpamDriver").await?;

        let spaces = driver.call("IpamDriver.GetDefaultAddressSpaces", &json!({})).await?;
        let space = spaces["LocalDefaultAddressSpace"].as_str().unwrap_or_default();

        let mut allocator = Allocator { driver: name.into(), pools: Vec::new() };
        let mut pools = Vec::new();
        for ipv6 in [false, true] {
            let asked = request.pools.iter().find(|pool| pool.subnet.addr().is_ipv6() == ipv6);
            if ipv6 && asked.is_none() && !request.ipv6 {
                continue;
            }

            let text = |net: Option<IpNet>| net.map(|net| net.to_string()).unwrap_or_default();
            let wanted = json!({
                "AddressSpace": space,
                "Pool": text(asked.map(|pool| pool.subnet)),
                "SubPool": text(asked.and_then(|pool| pool.ip_range)),
                "Options": request.ipam_options,
                "V6": ipv6,
            });

            let gateway = asked.and_then(|pool| pool.gateway);
            match allocator.add_pool(&driver, &wanted, gateway).await {
                Ok(pool) => pools.push(pool),
                Err(failure) => {
                    allocator.end().await;
                    return Err(failure);
                }
            }
        }

        request.pools.clear();
        Ok((allocator, pools))
    }

    async fn add_pool(
        &mut self,
        driver: &Driver,
        wanted: &Value,
        gateway: Option<IpAddr>,
    ) -> Result<PoolRequest, DriverError> {
        let call = "IpamDriver.RequestPool";
        let given = driver.call(call, wanted).await?;
        let subnet: Option<IpNet> = given["Pool"].as_str().and_then(|text| text.parse().ok());
        let subnet = subnet
            .ok_or_else(|| driver.refusal(call, format!("its response has no subnet: {given}")))?
            .trunc();

        self.pools.push(DriverPool {
            subnet,
            id: given["PoolID"].as_str().unwrap_or_default().into(),
            gateway: None,
        });

        // As in Docker, a gateway given by the user takes precedence over the driver's.
        let told = given["Data"][GATEWAY.1].as_str().and_then(address).filter(|_| gateway.is_none());
        let gateway = match told {
            Some(gateway) => gateway,
            None => {
                let asked = json!({ GATEWAY.0: GATEWAY.1 });
                let gateway = self.ask(driver, gateway, subnet.addr().is_ipv6(), asked).await?;
                if let Some(pool) = self.pools.last_mut() {
                    pool.gateway = Some(gateway);
                }
                gateway
            }
        };

        Ok(PoolRequest { subnet, gateway: Some(gateway), ip_range: None, aux_addresses: Default::default() })
    }

    async fn ask(
        &self,
        driver: &Driver,
        wanted: Option<IpAddr>,
        ipv6: bool,
        options: Value,
    ) -> Result<IpAddr, DriverError> {
        let call = "IpamDriver.RequestAddress";
        let pool = self.pools.iter().find(|pool| pool.subnet.addr().is_ipv6() == ipv6);
        let request = json!({
            "PoolID": pool.map_or("", |pool| &pool.id),
            "Address": wanted.map(|ip| ip.to_string()).unwrap_or_default(),
            "Options": options,
        });
        let given = driver.call(call, &request).await?;
        let found = given["Address"].as_str().and_then(address);
        found.ok_or_else(|| driver.refusal(call, format!("its response has no address: {given}")))
    }

    /// Returns whether the driver needs an interface's MAC address to assign it an IP address.
    pub async fn requires_mac(&self) -> Result<bool, DriverError> {
        match Driver::find(&self.driver)?.call("IpamDriver.GetCapabilities", &json!({})).await {
            Ok(capabilities) => Ok(capabilities["RequiresMACAddress"] == true),
            // Older drivers do not have this call.
            Err(DriverError::Refused { .. }) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Requests the address `wanted`, or any free address, from the driver. `mac` is for drivers that
    /// [require](Allocator::requires_mac) it.
    pub async fn request(
        &self,
        wanted: Option<IpAddr>,
        ipv6: bool,
        mac: Option<MacAddr>,
    ) -> Result<IpAddr, DriverError> {
        let options = mac.map_or_else(|| json!({}), |mac| json!({ MAC: mac }));
        self.ask(&Driver::find(&self.driver)?, wanted, ipv6, options).await
    }

    /// Returns whether the driver assigns addresses of the given IP version.
    pub fn has(&self, ipv6: bool) -> bool {
        self.pools.iter().any(|pool| pool.subnet.addr().is_ipv6() == ipv6)
    }

    pub async fn release(&self, addresses: &[IpAddr]) -> Result<(), DriverError> {
        for address in addresses {
            if let Some(pool) = self.pools.iter().find(|pool| pool.subnet.contains(address)) {
                self.tell("IpamDriver.ReleaseAddress", json!({ "PoolID": pool.id, "Address": address }))
                    .await?;
            }
        }
        Ok(())
    }

    pub async fn end(&self) {
        for pool in &self.pools {
            let gateway: Vec<IpAddr> = pool.gateway.into_iter().collect();
            let told = match self.release(&gateway).await {
                Ok(()) => self.tell("IpamDriver.ReleasePool", json!({ "PoolID": pool.id })).await,
                Err(error) => Err(error),
            };
            if let Err(error) = told {
                tracing::warn!(%error, "cannot release a subnet to its IPAM driver");
            }
        }
    }

    /// Calls the IPAM driver. If the driver rejects the call, the error is logged instead of returned.
    async fn tell(&self, call: &str, request: Value) -> Result<(), DriverError> {
        match Driver::find(&self.driver)?.call(call, &request).await {
            Err(error) if !error.is_absence() => {
                tracing::warn!(%error, "an IPAM driver refused to release an address or subnet");
                Ok(())
            }
            told => told.map(drop),
        }
    }
}

/// Parses an IP address with an optional prefix length.
fn address(text: &str) -> Option<IpAddr> {
    text.split_once('/').map_or(text, |(address, _)| address).parse().ok()
}
