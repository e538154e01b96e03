//! Finds the options with which a network allows its containers more than the defaults do.
//!
//! A vswitch network can outlive the Docker or Podman network that created it. A user who removes such an option from a Compose file
//! expects to lose the permission, so a request that omits it must not get the old network.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::{
    EGRESS_ALLOW_OPTION, EGRESS_LOOPBACK_OPTION, OptionValues, PORT_SECURITY_OPTION, SERVERS_OPTION,
};
use crate::address::{canonical, names_metadata};
use crate::security::{PortSecurity, Servers};

/// Returns a `-o` flag for each of a network's `stored` options that grants a permission and is missing from `asked`. `is_internal` is
/// whether the request's containers get no outbound access anyway.
pub fn omitted_flags(
    stored: &BTreeMap<String, String>,
    asked: &BTreeMap<String, String>,
    is_internal: bool,
) -> Vec<String> {
    let values = OptionValues::parse(stored);
    let has_egress = values.egress && !is_internal;
    let allows_metadata = values.egress_allow.iter().any(|prefix| names_metadata(&canonical(*prefix)));
    let permissions = [
        (EGRESS_LOOPBACK_OPTION, has_egress && values.egress_loopback),
        (EGRESS_ALLOW_OPTION, has_egress && allows_metadata),
        (SERVERS_OPTION, values.servers != Servers::default()),
        (PORT_SECURITY_OPTION, values.port_security == PortSecurity::Off),
    ];

    let mut flags = Vec::new();
    for (option, is_granted) in permissions {
        if is_granted
            && !asked.contains_key(option)
            && let Some(value) = stored.get(option)
        {
            flags.push(format!("-o {option}={}", value.replace(' ', "")));
        }
    }
    flags
}

/// Checks that a request for the existing network `name` has no [`omitted_flags`].
///
/// # Errors
/// Returns a message with the flags to add.
pub fn check_none_omitted(
    name: &str,
    stored: &BTreeMap<String, String>,
    asked: &BTreeMap<String, String>,
    is_internal: bool,
) -> Result<(), String> {
    let flags = omitted_flags(stored, asked, is_internal).join(" ");
    if flags.is_empty() {
        return Ok(());
    }

    Err(format!(
        "the existing vswitch network {name} allows more than you asked for: add {flags} to accept that, or stop using the network on \
         every host and run `vswitchctl network rm {name}`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(text: &str) -> BTreeMap<String, String> {
        let pairs = text.split_whitespace().filter_map(|option| option.split_once('='));
        pairs.map(|(name, value)| (name.into(), value.into())).collect()
    }

    #[test]
    fn only_options_that_grant_a_permission_must_be_repeated() {
        for (stored, is_required, is_required_if_internal) in [
            ("vswitch.egress.loopback=on", true, false),
            ("vswitch.egress.allow=192.0.2.1,169.254.0.0/16", true, false),
            ("vswitch.servers=dhcp", true, true),
            ("vswitch.port-security=off", true, true),
            ("vswitch.egress.loopback=off", false, false),
            ("vswitch.egress.loopback=on vswitch.egress=off", false, false),
            ("vswitch.egress.allow=0.0.0.0/0", false, false),
            ("vswitch.port-security=strict encrypted=true vswitch.isolate=on", false, false),
        ] {
            let flags =
                |asked, is_internal| omitted_flags(&options(stored), &options(asked), is_internal).concat();
            let expected = |is_required| if is_required { format!("-o {stored}") } else { String::new() };

            assert_eq!(flags("", false), expected(is_required));
            assert_eq!(flags("", true), expected(is_required_if_internal));
            assert_eq!(flags(stored, false), "");
        }
    }
}
