//! Predicts whether Docker Engine will take back a new endpoint's IPv6 address.
//!
//! Since version 29, Docker frees that address if one of the endpoint's sysctls removes it from the interface. It tells only the IPAM
//! driver, which may give the address to the next container at once. An endpoint's addresses cannot change later, so unless that driver
//! is vswitch, the endpoint must not get the address in the first place.

use std::time::Duration;

use tokio::time::timeout;
use vswitch_proto::docker::CreateEndpoint;

use super::conflicts::has_other_ipam;
use super::engine::EngineClient;
use crate::control::Control;

/// Endpoint option with the sysctls of the interface, separated by commas.
const SYSCTLS_OPTION: &str = "com.docker.network.endpoint.sysctls";

/// The API version of Docker 29.0.
const DOCKER_29: (u32, u32) = (1, 52);

/// Maximum time to wait for Docker's version. Docker does not answer while it restarts its containers at startup.
const VERSION_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether Docker may give the endpoint's IPv6 address to another container, without the consent of vswitch.
pub async fn frees_ipv6(control: &Control, request: &CreateEndpoint) -> bool {
    let is_disabled = request.options.get(SYSCTLS_OPTION).is_some_and(|sysctls| disables_ipv6(sysctls));
    if !is_disabled || request.interface.ipv6.is_none() {
        return false;
    }

    let seen = control.snapshot();
    let Some((_, network)) = seen.view().docker_network(&request.network) else { return false };
    if !has_other_ipam(&seen.local, network) {
        return false;
    }

    // Older engines keep the address, and the oldest ignore the sysctls.
    let engine = EngineClient::new(control.daemon.config.docker_host.clone());
    let version = timeout(VERSION_TIMEOUT, engine.api_version()).await.ok().flatten();
    version.is_none_or(|version| version >= DOCKER_29)
}

/// Returns whether any of the sysctls disables IPv6. If a later one enables it again, the address does not come back.
fn disables_ipv6(sysctls: &str) -> bool {
    sysctls.split(',').filter_map(|sysctl| sysctl.split_once('=')).any(|(name, value)| {
        let is_set = value.trim().parse::<i32>().is_ok_and(|number| number != 0);
        is_set && name.starts_with("net.ipv6.conf.") && name.ends_with(".disable_ipv6")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_nonzero_disable_ipv6_disables_ipv6() {
        assert!(disables_ipv6("net.ipv6.conf.IFNAME.disable_ipv6=1"));
        assert!(disables_ipv6("net.ipv4.conf.IFNAME.log_martians=1,net.ipv6.conf.ifname.disable_ipv6=2"));
        assert!(!disables_ipv6("net.ipv6.conf.IFNAME.disable_ipv6=0,net.ipv6.conf.IFNAME.accept_ra=1"));
        assert!(!disables_ipv6("net.ipv6.conf.IFNAME.disable_ipv6"));
        assert!(!disables_ipv6(""));
    }
}
