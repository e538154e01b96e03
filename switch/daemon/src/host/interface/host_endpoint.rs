//! Manages the interfaces that connect the host itself to networks. They are named `vsw-` plus the network name. In networks
//! without IP addresses, the user can choose the name.

use std::fs;
use std::os::unix::fs::MetadataExt;

use ipnet::IpNet;
use vswitch_proto::api::{Error, ErrorKind};
use vswitch_proto::id::InterfaceName;

use super::InterfaceError;
use crate::config::Config;
use crate::host::namespaces::adoption::{Adoptable, host_namespace};
use crate::shared::{blocking, error};
use vswitch_netlink::{self as netlink, Link};
use vswitch_state::default_pools::overlapping;

const PREFIX: &str = "vsw-";

const NAME_BYTES_MAX: usize = 15;

/// Minimum prefix length of the host routes that are checked for overlaps. Shorter prefixes come from VPNs that route all
/// traffic, and do not identify a particular network.
pub const PREFIX_LEN_MIN: u8 = 8;

/// Checks that a new interface with these addresses would take no traffic from one of the host's routes. The host may have acquired
/// such a route since it was connected, for example by booting in another LAN.
pub fn check_routes(addresses: &[IpNet]) -> Result<(), InterfaceError> {
    let mut routes = netlink::own_routes_beside(is_host_interface)?;
    routes.retain(|route| route.prefix_len() >= PREFIX_LEN_MIN);

    let subnets: Vec<IpNet> = addresses.iter().map(IpNet::trunc).collect();
    match overlapping(&subnets, &routes) {
        Some((subnet, route)) => Err(InterfaceError::Overlap { subnet, route }),
        None => Ok(()),
    }
}

pub fn is_host_interface(link: &Link) -> bool {
    link.is_ours && link.name.starts_with(PREFIX)
}

/// Returns the signature that distinguishes this vswitchd's host interfaces from those of another vswitchd. It consists of the
/// device and inode numbers of the data directory.
pub fn signature(config: &Config) -> String {
    let (device, inode) = fs::metadata(&config.data_dir).map_or((0, 0), |found| (found.dev(), found.ino()));
    format!("{device:x}.{inode:x}")
}

/// Returns the host's namespace and the name for a new interface in it. The name is `asked` if given, and is otherwise
/// derived from the network name.
pub async fn choose_name(
    network: String,
    asked: Option<InterfaceName>,
) -> Result<(Adoptable, InterfaceName), Error> {
    blocking(move || {
        let found = host_namespace()?;
        if !found.namespace.is_in_reach() {
            let message = "connecting the host to a network requires vswitchd to run as root; to reach a container's \
                service without root, use: vswitchctl forward CONTAINER PORT";
            return Err(error(ErrorKind::Conflict, message));
        }

        let failed = |reason: String| error(ErrorKind::Failed, reason);
        let links = netlink::links(&found.namespace).map_err(|reason| failed(reason.to_string()))?;
        let is_taken = |name: &str| links.iter().any(|link| link.name == name);

        if let Some(name) = asked {
            if is_taken(name.as_str()) {
                let message =
                    format!("this host already has an interface named {name}: choose another name");
                return Err(error(ErrorKind::Conflict, message));
            }
            return Ok((found, name));
        }

        let name = free_name(&network, is_taken);
        let name = name.ok_or_else(|| {
            failed(format!(
                "the interface name {PREFIX}{network} and all its numbered variants are in use"
            ))
        })?;
        Ok((found, name))
    }).await
}

/// Returns an unused interface name for a network. The name is truncated to fit, and gets a numeric suffix if needed.
fn free_name(network: &str, is_taken: impl Fn(&str) -> bool) -> Option<InterfaceName> {
    let numbers = (1..100).map(|number: u8| number.to_string());
    std::iter::once(String::new()).chain(numbers).find_map(|number| {
        let whole = format!("{PREFIX}{network}");
        // Network names are ASCII, so any byte offset is a character boundary.
        let name = format!("{}{number}", whole.get(..NAME_BYTES_MAX - number.len()).unwrap_or(&whole));
        name.parse().ok().filter(|_| !is_taken(&name))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_interfaces_are_short_and_free() {
        let taken = ["vsw-blue", "vsw-a-long-name", "vsw-a-long-nam1"];
        for (network, name) in [
            ("red", "vsw-red"),
            ("blue", "vsw-blue1"),
            ("a-long-name-of-a-network", "vsw-a-long-nam2"),
            ("elevenbytes", "vsw-elevenbytes"),
        ] {
            let found = free_name(network, |name| taken.contains(&name)).unwrap();
            assert_eq!(found.as_str(), name);
        }
        assert_eq!(free_name("blue", |_| true), None);
    }
}
