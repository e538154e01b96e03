//! Port security settings, which control the addresses that a network's containers may use and the servers that they may run.

use core::fmt;
use core::str::FromStr;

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

impl PortSecurity {
    pub const fn as_str(self) -> &'static str {
        match self {
            PortSecurity::Registered => "registered",
            PortSecurity::Strict => "strict",
            PortSecurity::Off => "off",
        }
    }
}

impl fmt::Display for PortSecurity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("port security must be one of 'registered', 'strict' or 'off'")]
pub struct ParsePortSecurityError;

impl FromStr for PortSecurity {
    type Err = ParsePortSecurityError;

    fn from_str(text: &str) -> Result<PortSecurity, ParsePortSecurityError> {
        let all = [PortSecurity::Registered, PortSecurity::Strict, PortSecurity::Off];
        all.into_iter().find(|mode| mode.as_str() == text).ok_or(ParsePortSecurityError)
    }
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the allowed servers must be 'dhcp', 'router' or 'dhcp,router'")]
pub struct ParseServersError;

impl FromStr for Servers {
    type Err = ParseServersError;

    fn from_str(text: &str) -> Result<Servers, ParseServersError> {
        let mut servers = Servers::default();
        for name in text.split(',') {
            match name.trim() {
                "dhcp" => servers.dhcp = true,
                "router" => servers.router = true,
                _ => return Err(ParseServersError),
            }
        }
        Ok(servers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_have_one_spelling() {
        for mode in [PortSecurity::Registered, PortSecurity::Strict, PortSecurity::Off] {
            assert_eq!(mode.as_str().parse(), Ok(mode));
        }
        for text in ["", "Strict", "on", " off", "registered,strict"] {
            assert_eq!(text.parse::<PortSecurity>(), Err(ParsePortSecurityError), "{text:?}");
        }
    }

    #[test]
    fn servers_are_a_list() {
        for (text, dhcp, router) in [
            ("dhcp", true, false),
            ("router", false, true),
            ("dhcp,router", true, true),
            ("router, dhcp", true, true),
        ] {
            assert_eq!(text.parse(), Ok(Servers { dhcp, router }), "{text:?}");
        }
        for text in ["", "none", "dhcp,", "DHCP", "ra"] {
            assert_eq!(text.parse::<Servers>(), Err(ParseServersError), "{text:?}");
        }
    }
}
