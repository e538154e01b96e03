//! Port security settings, which control the addresses that a network's containers may use and the servers that they may run.

/// Rules for the source addresses in frames from containers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PortSecurity {
    /// Registered addresses (those of endpoints and of the gateway) can only be used by their owner. All
    /// other addresses can be used by any container.
    #[default]
    Registered,
    /// A container can use only its own registered addresses.
    Strict,
    /// Only the gateway's MAC address is protected.
    Off,
}

/// Network configuration servers (DHCP servers and IPv6 routers) that containers are allowed to run. By default, none are
/// allowed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Servers {
    /// Whether containers may run DHCPv4 and DHCPv6 servers.
    pub dhcp: bool,
    /// Whether containers may act as IPv6 routers by sending router advertisements and redirects.
    pub router: bool,
}
